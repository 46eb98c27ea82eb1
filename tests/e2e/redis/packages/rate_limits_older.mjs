// Older releases of rate-limit-redis: each has other words for its scripts.
import assert from 'node:assert/strict';
import Redis from 'ioredis';
import { FIRST, SECOND, awaitKill, soon, url } from './turns.mjs';

const clients = [FIRST, SECOND].map((port) => new Redis(url(port)).on('error', () => {}));
const survivors = [];
for (const release of [3, 4, 5]) {
  const { default: RedisStore } = await import(`rate-limit-redis-${release}`);
  const prefix = `rl${release}:`;
  const [first, second] = clients.map((it) => new RedisStore({ prefix, sendCommand: (...words) => it.call(...words) }));
  for (const store of [first, second]) await store.init({ windowMs: 600_000 });
  assert.equal((await first.increment('ada')).totalHits, 1);
  await soon(async () => (await clients[1].get(`${prefix}ada`)) === '1');
  survivors.push(second);
}

await awaitKill();
for (const store of survivors) assert.equal((await store.increment('ada')).totalHits, 2);
process.exit(0);
