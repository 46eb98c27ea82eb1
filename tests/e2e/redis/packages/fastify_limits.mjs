// @fastify/rate-limit: one limit for all servers.
import assert from 'node:assert/strict';
import rateLimit from '@fastify/rate-limit';
import Fastify from 'fastify';
import Redis from 'ioredis';
import { FIRST, SECOND, awaitKill, soon, url } from './turns.mjs';

async function serverAt(port) {
  const [app, redis] = [Fastify(), new Redis(url(port)).on('error', () => {})];
  await app.register(rateLimit, { max: 3, timeWindow: 600_000, redis });
  app.get('/', async () => 'hello');
  return [async () => (await app.inject('/')).statusCode, redis];
}

const [[first], [second, redis]] = [await serverAt(FIRST), await serverAt(SECOND)];
assert.deepEqual([await first(), await first()], [200, 200]);
await soon(async () => (await redis.get('fastify-rate-limit-127.0.0.1')) === '2');

await awaitKill();
assert.deepEqual([await second(), await second()], [200, 429]);
process.exit(0);
