// Keyv: one interface for many stores.
import assert from 'node:assert/strict';
import KeyvRedis from '@keyv/redis';
import Keyv from 'keyv';
import { FIRST, SECOND, awaitKill, soon, url } from './turns.mjs';

const [first, second] = [FIRST, SECOND].map((port) => {
  const store = new Keyv(new KeyvRedis(url(port)), { namespace: 'app' });
  store.on('error', () => {});
  return store;
});
await first.set('page', { title: 'start' }, 600_000);
await first.set('other', 1);
await soon(async () => (await second.get('other')) === 1);
assert.deepEqual(await second.get(['page', 'other', 'none']), [{ title: 'start' }, 1, undefined]);

await awaitKill();
assert.deepEqual(await second.get('page'), { title: 'start' });
assert.equal(await second.delete('page'), true);
assert.equal(await second.has('page'), false);
await second.clear();
assert.equal(await second.get('other'), undefined);
process.exit(0);
