// redis-semaphore: its mutex is a lock of the cluster, its semaphore a sorted set.
import assert from 'node:assert/strict';
import Redis from 'ioredis';
import { Mutex, Semaphore } from 'redis-semaphore';
import { FIRST, SECOND, awaitKill, soon, url } from './turns.mjs';

const [first, second] = [FIRST, SECOND].map((port) => new Redis(url(port)).on('error', () => {}));
const once = { acquireAttemptsLimit: 1, lockTimeout: 600_000, refreshInterval: 0 };

const mutex = new Mutex(first, 'job', { ...once, identifier: 'mine' });
assert.ok(await mutex.tryAcquire());
assert.ok(!(await new Mutex(second, 'job', once).tryAcquire()));
assert.ok(await new Semaphore(first, 'pool', 2, once).tryAcquire());
await soon(async () => (await second.zcard('semaphore:pool')) === 1);

await awaitKill();
await new Mutex(second, 'job', { ...once, identifier: 'mine', acquiredExternally: true }).release();
assert.ok(await new Mutex(second, 'job', once).tryAcquire());
const last = new Semaphore(second, 'pool', 2, once);
assert.ok(await last.tryAcquire());
assert.ok(!(await new Semaphore(second, 'pool', 2, once).tryAcquire()));
await last.release();
assert.ok(await new Semaphore(second, 'pool', 2, once).tryAcquire());
process.exit(0);
