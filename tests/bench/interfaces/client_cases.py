"""Single calls through the Python clients, against redis-py."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from importlib import import_module
from itertools import count, cycle
from statistics import quantiles
from typing import Any

import peernode

from .lab import ALL_CPU, VALUE, Case, Lab, Side, pids_of, repeated, rest

KEY = "key"
CALLS = 600
NEAR_CACHE_BYTES = 64 << 20
MEMBERS = 100
RATE_LIMIT = "local n = redis.call('HINCRBY', KEYS[1], 'n', 1) redis.call('EXPIRE', KEYS[1], 60) return n"
_scores = count()
REDIS_COMMANDS: dict[str, Callable[[Any], object]] = {
    "hset": lambda client: client.hset("hash", "m1", next(_scores)),
    "hgetall": lambda client: client.hgetall("hash"),
    "zadd": lambda client: client.zadd("board", {"m1": next(_scores)}),
    "zrange": lambda client: client.zrevrange("board", 0, 9, withscores=True),
    "lua": lambda client: client.eval(RATE_LIMIT, 1, "limit"),
}


def gets(size: int, lab: Lab) -> Iterator[Side]:
    lab.single.client.put(KEY, bytes(size))
    yield Side("peernode", repeated(CALLS, lab.single.client.get, KEY), [lab.single.node.pid])
    for peer in lab.redises:
        peer.client.set(KEY, bytes(size))
        yield Side(peer.name, repeated(CALLS, peer.client.get, KEY), [peer.process.pid])


def puts(size: int, lab: Lab) -> Iterator[Side]:
    calls = CALLS // 2 if size <= len(VALUE) else CALLS // 30
    yield Side("peernode", repeated(calls, lab.single.client.put, KEY, bytes(size)), [lab.single.node.pid])
    for peer in lab.redises:
        yield Side(peer.name, repeated(calls, peer.client.set, KEY, bytes(size)), [peer.process.pid])


def cache_gets(lab: Lab) -> Iterator[Side]:
    client = lab.single.client
    fill = partial(client.cache_put, KEY, VALUE, ttl=600)
    yield Side("peernode", repeated(CALLS, client.cache_get, KEY), [lab.single.node.pid], fill)
    for peer in lab.redises:
        fill = partial(peer.client.set, KEY, VALUE, ex=600)
        yield Side(peer.name, repeated(CALLS, peer.client.get, KEY), [peer.process.pid], fill)


def near_gets(lab: Lab) -> Iterator[Side]:
    """Hits of the near cache, against the client-side cache of redis-py where it supports the server."""
    lab.single.client.put(KEY, VALUE)
    cached = lab.case.enter_context(peernode.connect_sync(lab.single.node.path, near=NEAR_CACHE_BYTES))
    yield Side("peernode", repeated(20 * CALLS, cached.get, KEY), [lab.single.node.pid])
    for peer in lab.redises:
        redis, config = import_module("redis"), import_module("redis.cache").CacheConfig()
        peer.client.set(KEY, VALUE)
        caching = redis.Redis(unix_socket_path=str(peer.process.path), protocol=3, cache_config=config)
        try:
            lab.case.enter_context(caching).get(KEY)
        except redis.ConnectionError:  # it requires Redis 7.4
            continue
        yield Side(peer.name, repeated(CALLS, caching.get, KEY), [peer.process.pid])


def near_changes(lab: Lab) -> Iterator[Side]:
    """How long the near cache serves an old value after its node has received another node's write."""
    cached = lab.case.enter_context(peernode.connect_sync(lab.nodes[0].path, near=NEAR_CACHE_BYTES))
    writer, values = lab.connect(lab.nodes[1]), (b"%d" % number for number in count())

    def change_ms() -> float:
        writer.put(KEY, value := next(values), acks=2)
        began_s = time.perf_counter()
        while (item := cached.get(KEY)) is None or item.value != value:
            pass
        return (time.perf_counter() - began_s) * 1000

    yield Side(
        "peernode", lambda: quantiles([change_ms() for _ in range(100)], n=100, method="inclusive")[-1]
    )


def async_gets(tasks: int, lab: Lab) -> Iterator[Side]:
    runner, each = lab.case.enter_context(asyncio.Runner()), max(10, CALLS // tasks)

    async def load(get: Callable[[str], Awaitable[object]]) -> int:
        async def work() -> None:
            for _ in range(each):
                assert await get(KEY)

        await asyncio.gather(*(work() for _ in range(tasks)))
        return tasks * each

    async def ours() -> int:
        async with peernode.connect(lab.single.node.path) as client:
            return await load(client.get)

    lab.single.client.put(KEY, VALUE)
    yield Side("peernode", lambda: runner.run(ours()), [lab.single.node.pid])
    for peer in lab.redises:
        peer.client.set(KEY, VALUE)
        client = import_module("redis.asyncio").Redis(
            unix_socket_path=str(peer.process.path), max_connections=tasks
        )
        lab.case.callback(lambda client=client: runner.run(client.aclose()))
        yield Side(peer.name, lambda client=client: runner.run(load(client.get)), [peer.process.pid])


def pooled(method: str, calls: int, arguments: tuple[object, ...], lab: Lab) -> Iterator[Side]:
    """`Cluster` over three nodes, against a plain client of each node in turn."""
    cluster, pids = peernode.Cluster([str(node.path) for node in lab.nodes]), pids_of(lab.nodes)
    lab.case.enter_context(cluster).put(KEY, VALUE, acks=2)
    rest(pids)
    plain = cycle([getattr(lab.connect(node), method) for node in lab.nodes])
    yield Side("peernode", repeated(calls, getattr(cluster, method), *arguments), pids)
    yield Side("plain clients", repeated(calls, lambda: next(plain)(*arguments)), pids)


def events(lab: Lab) -> Iterator[Side]:
    """One event at a time, from a publisher to a subscriber."""

    def deliver(publish: Callable[[str, bytes], object], received: Iterator[object]) -> None:
        publish("news", VALUE)
        next(received)

    client = lab.single.client
    ours = iter(lab.case.enter_context(client.subscribe("news")))
    yield Side("peernode", repeated(CALLS // 2, deliver, client.publish, ours), [lab.single.node.pid])
    for peer in lab.redises:
        subscriber = lab.case.enter_context(peer.client.pubsub())
        subscriber.subscribe("news")
        next(theirs := subscriber.listen())  # the confirmation
        yield Side(peer.name, repeated(CALLS // 2, deliver, peer.client.publish, theirs), [peer.process.pid])


def redis_command(name: str, lab: Lab) -> Iterator[Side]:
    """A command of redis-py over TCP, on collections of `MEMBERS` members."""
    ports = [(peer.name, peer.port, peer.process.pid) for peer in lab.redises]
    members = {f"m{number}": number for number in range(MEMBERS)}
    for server, port, pid in (
        [("peernode", lab.single.redis_port, lab.single.node.pid), *ports] if ports else ()
    ):
        client = lab.case.enter_context(import_module("redis").Redis("127.0.0.1", port))
        client.hset("hash", mapping=members)
        client.zadd("board", members)
        yield Side(server, repeated(CALLS // 4, REDIS_COMMANDS[name], client), [pid])


CASES = {
    "python-get": Case(ALL_CPU, partial(gets, 100)),
    "python-put": Case(ALL_CPU, partial(puts, 100)),
    "python-get-250kB": Case(ALL_CPU, partial(gets, 250_000)),
    "python-put-250kB": Case(ALL_CPU, partial(puts, 250_000)),
    "cache-get": Case(ALL_CPU, cache_gets),
    "near-get": Case(ALL_CPU, near_gets),
    "near-change": Case("ms, p99", near_changes, "5 at most"),
    "asyncio-get": Case(ALL_CPU, partial(async_gets, 1)),
    "asyncio-get-100-tasks": Case(ALL_CPU, partial(async_gets, 100)),
    "cluster-get": Case(ALL_CPU, partial(pooled, "get", 3 * CALLS, (KEY,)), "1.8x at most"),
    "cluster-put": Case(ALL_CPU, partial(pooled, "put", CALLS // 4, (KEY, VALUE))),
    "events": Case(ALL_CPU, events),
    **{f"redis-{name}": Case(ALL_CPU, partial(redis_command, name)) for name in REDIS_COMMANDS},
}
