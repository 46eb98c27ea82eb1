// The throttler of NestJS: one limit for all servers.
import assert from 'node:assert/strict';
import 'reflect-metadata';
import { ThrottlerStorageRedisService } from '@nest-lab/throttler-storage-redis';
import Redis from 'ioredis';
import { FIRST, SECOND, awaitKill, soon, url } from './turns.mjs';

const clients = [FIRST, SECOND].map((port) => new Redis(url(port)).on('error', () => {}));
const [first, second] = clients.map((client) => new ThrottlerStorageRedisService(client));
const blocks = async (storage) => (await storage.increment('ada', 600_000, 3, 600_000, 'default')).isBlocked;

assert.deepEqual([await blocks(first), await blocks(first)], [false, false]);
await soon(async () => (await clients[1].get('{ada:default}:hits')) === '2');

await awaitKill();
assert.deepEqual([await blocks(second), await blocks(second)], [false, true]);
process.exit(0);
