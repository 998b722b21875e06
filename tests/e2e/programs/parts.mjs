// Uses one part of the JavaScript client for test_clients.py.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { setTimeout as sleep } from 'node:timers/promises';
import { Client, KvsError } from 'kvs-client';

const db = new Client();
const [action, key] = process.argv.slice(2);
try {
  if (action === 'values') {
    const bytes = [Buffer.from('hi'), Buffer.of(255)];
    const values = ['grün\n\u2028', '', ...bytes, { n: [1] }, 'x'.repeat(100_000)];
    for (const [number, value] of values.entries()) {
      await db.put(`${key}/${number}`, value, { ttl: 600 });
      assert.deepEqual(await db.get(`${key}/${number}`), value);
    }
    const mirror = await db.mirror(key);
    assert.deepEqual([...mirror.all().values()], values);
    mirror.close();
    const numbers = [2n ** 64n + 1n, 2 ** 64, -0, 0.1];
    await db.put('numbers', numbers);
    assert.deepEqual(await db.get('numbers'), numbers);
    const others = [new Map([[1, 2]]), new Set([1]), new Date(), new Int16Array(1), NaN, '\ud800'];
    for (const bad of [...others, ...others.map((it) => ({ it })), [undefined], bytes, () => {}]) {
      await assert.rejects(db.put(key, bad), TypeError);
    }
    assert.equal(await db.get(key), undefined);
    await db.delete(`${key}/0`);
    await db.delete(`${key}/0`);
    assert.deepEqual([...(await db.list(key)).values()], values.slice(1));
  } else if (action === 'txn') {
    console.log((await db.txn(JSON.parse(key))).succeeded);
  } else if (action === 'count') {
    console.log((await db.list(key)).size);
  } else if (action === 'append') {
    await db.update(key, (text = '') => `${text}x`);
  } else if (action === 'add') {
    await db.update(key, (old) => ({ ...old, n: old.n + 1 })).catch(() => console.log('refused'));
  } else if (action === 'hold') {
    const stop = new AbortController();
    process.on('SIGTERM', () => stop.abort(new KvsError('cancelled', 'by a signal')));
    const work = ({ token, signal }) => {
      console.log(token);
      return once(signal, 'abort');
    };
    await db.lock(key, work, { signal: stop.signal });
  } else if (action === 'follow') {
    const mirror = await db.mirror(key, (it) => {
      console.log(...[...it.all().keys()].sort());
      assert(!it.all().has('app/bad'));
    });
    while (mirror.all()) await sleep(50);
  }
  console.log('ok');
} catch (error) {
  if (!(error instanceof KvsError)) throw error;
  console.log(error.code);
}
