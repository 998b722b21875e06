// Uses one part of the JavaScript client for test_clients.py.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { setTimeout as sleep } from 'node:timers/promises';
import { Client, KvsError } from 'kvs-client';

// A stall of the machine must not look like the failure of a node.
const db = new Client({ timeout: 60, retryFor: 60 });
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
    // An abort also drops the values that the watch has buffered.
    const stop = new AbortController();
    const watch = await db.watch(key, { signal: stop.signal });
    assert.deepEqual((await watch.next()).value.value, values[0]);
    stop.abort();
    await assert.rejects(watch.next(), { name: 'AbortError' });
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
    console.log((await db.list(key, { limit: 1001 })).size);
  } else if (action === 'arguments') {
    const db = new Client(key);
    const version = await db.put('k', 1);
    const signal = AbortSignal.timeout(600_000);
    for (const call of [
      () => db.put('k', 2, 60),
      () => db.put('k', 2, 'EX', 60),
      () => db.put('k', 2, { EX: 60 }),
      () => db.put('k', 2, { ttl: '1m' }),
      () => db.put('k', 2, signal),
      () => db.get('k', 'default'),
      () => db.delete('k', version),
      () => db.cas('k', { ...version, text: '0' }, 2),
      () => db.update('k', () => {}),
      () => db.update('k', (n) => n + 1, { default: 0 }),
      () => db.update('k', (n) => n + 1, undefined, 60),
      () => db.increment('k', 5),
      () => db.increment('k', { ttl: -1 }),
      () => db.patch('k', '{"n": 2}'),
      () => db.list('k', { limit: 0 }),
      () => db.watch('k', () => {}),
      () => db.mirror('k', { signal }),
      () => db.lock('strong/l', { ttl: 5 }),
      () => db.lock('strong/l', () => {}, { wait: 5 }),
      () => db.txn({ success: [] }, { ttl: 5 }),
      () => new Client(key, { token: 'token' }),
      () => new Client({ urls: key }),
      () => new Client(`${key}?timeout=1`),
      () => new Client({ token: 'token', tokenFile: process.argv[1] }),
    ]) {
      await assert.rejects(async () => call(), TypeError, String(call));
    }
    await assert.rejects(
      db.update('other', () => db.update('other', () => 1)),
      /keeps updating/,
    );
    for (const expected of [version, version.uuid, version.timestamp, undefined]) {
      const outcome = await db.txn({ compare: [{ key: 'k', expected }] });
      assert.equal(outcome.succeeded, expected !== undefined);
    }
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
