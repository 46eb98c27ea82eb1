<?php
// Symfony: a lock that one server has taken holds on another, and what was cached under a tag is dropped there.
require 'Symfony/Component/Cache/autoload.php';
require 'Symfony/Component/Lock/autoload.php';

use Symfony\Component\Cache\Adapter\RedisTagAwareAdapter;
use Symfony\Component\Lock\{Key, LockFactory, Store\RedisStore};

[$first, $second] = array_map(
    fn($port) => RedisTagAwareAdapter::createConnection("redis://127.0.0.1:$port/$argv[3]"),
    [$argv[1], $argv[2]],
);
$key = new Key('report');
assert((new LockFactory(new RedisStore($first)))->createLockFromKey($key, 600, false)->acquire());
$cache = new RedisTagAwareAdapter($first);
foreach (['ada' => 'people', 'grace' => 'people', 'oak' => 'trees'] as $name => $tag) {
    assert($cache->save($cache->getItem($name)->set($name)->tag($tag)));
}
assert($first->wait(2, 20000) === 2);

echo "ready\n";
assert(fgets(STDIN));
$locks = new LockFactory(new RedisStore($second));
assert(!$locks->createLock('report')->acquire());
$held = $locks->createLockFromKey($key, 600, false);
$held->refresh();
$held->release();
assert($locks->createLock('report')->acquire());
$cache = new RedisTagAwareAdapter($second);
assert($cache->invalidateTags(['people']));
assert(array_map([$cache, 'hasItem'], ['ada', 'grace', 'oak']) === [false, false, true]);
