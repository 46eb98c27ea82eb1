// redlock: locks of the cluster, by ioredis.
import assert from 'node:assert/strict';
import Redis from 'ioredis';
import Redlock from 'redlock';
import { FIRST, SECOND, awaitKill, url } from './turns.mjs';

const [first, second] = [FIRST, SECOND].map((port) => {
  const client = new Redis(url(port));
  client.on('error', () => {});
  return new Redlock([client], { retryCount: 0 });
});
let held = await first.lock('lock:redlock', 600_000);
await assert.rejects(second.lock('lock:redlock', 600_000));
held = await held.extend(600_000);
await held.unlock();
held = await second.lock('lock:redlock', 600_000);
await assert.rejects(first.lock('lock:redlock', 600_000));

await awaitKill();
held = await held.extend(600_000);
await held.unlock();
process.exit(0);
