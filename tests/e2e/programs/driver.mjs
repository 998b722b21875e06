// Makes the calls of the tests with the JavaScript client. driver.py describes the protocol.

import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';
import { ABSENT, Client, KvsError, UNKNOWN } from 'kvs-client';

async function holdLock(db, { key, ttl, wait, hold = 0 }, signal) {
  let held;
  const work = async (lease) => {
    const began = Date.now();
    await sleep(hold * 1000, null, lease).catch(() => {});
    held = [began / 1000, Date.now() / 1000, lease.token];
  };
  await db.lock(key, work, { ttl, timeout: wait, signal }).catch((error) => {
    if (!held) throw error;
  });
  return held;
}

async function consume(db, request, signal) {
  const { key, follow = false, gap_wait: gapWait, skip = [], limit, fails } = request;
  const [entries, gaps] = [[], []];
  const plain = ({ first, count }) => [first, count];
  const onGap = request.on_gap ? (gap) => gaps.push(plain(gap)) : undefined;
  try {
    for await (const entry of await db.consume(key, { follow, gapWait, onGap, signal })) {
      entries.push([entry.id, entry.value, entry.late, entry.missing.map(plain)]);
      if (!skip.includes(entry.value)) entry.ack();
      if (entries.length === limit && fails) throw new RangeError();
      if (entries.length === limit) break;
    }
  } catch (error) {
    if (!(error instanceof RangeError)) throw error;
  }
  return { entries, gaps };
}

async function complete(db, { key, until, wait }) {
  const found = await db.complete(key, { until: until && new Date(until * 1000), wait });
  const unix = (time) => time && time / 1000;
  const row = (it) => [it.name, it.state, unix(it.completeUntil), it.unsent, it.mayHaveLost];
  return [found.complete, unix(found.until), found.sites, found.behind.map(row)];
}

function sideText(side) {
  if (typeof side === 'symbol') return side === ABSENT ? 'ABSENT' : 'UNKNOWN';
  return JSON.stringify(side, (_, it) => (typeof it === 'bigint' ? JSON.rawJSON(`${it}`) : it));
}

function sideOf(text) {
  const exactly = (_, it, { source }) => (it > Number.MAX_SAFE_INTEGER ? BigInt(source) : it);
  return { ABSENT, UNKNOWN }[text] ?? JSON.parse(text, exactly);
}

async function reports(db, { key, follow, limit }) {
  const rows = [];
  for await (const it of await db.reports(key, { follow })) {
    const sides = [it.base, it.lost, it.winner].map(sideText);
    const names = [it.site, it.member, it.lostBy, it.wonBy];
    rows.push([it.key, ...sides, it.causal, ...names, it.unverified]);
    if (rows.length === limit) break;
  }
  return rows;
}

async function resolve(db, { key, answer }) {
  const runs = [];
  const count = await db.resolve(key, (base, lost, current) => {
    runs.push([base, lost, current].map(sideText));
    if (answer === 'merge') return db.merge(base, current, lost);
    return answer === 'lost' ? lost : UNKNOWN;
  });
  return [count, runs];
}

function batchRow(result) {
  if (result instanceof KvsError) return result.code;
  return result && ('value' in result ? [result.value] : 'written');
}

function run(session, request) {
  const { db } = session;
  const { call, key, value, ttl, deadline } = request;
  const signal = deadline ? AbortSignal.timeout(Math.ceil(deadline * 1000)) : undefined;
  const fields = Object.values(request.expected ?? {});
  const expected = fields.length === 2 ? request.expected : fields[0];
  const swapped = ({ swapped, version = null, value = null }) => ({ swapped, version, value });
  let { nested, by, limit, local, quorum, after_key: afterKey } = request;
  const at = request.at && new Date(request.at);
  const append = async (old = '') => {
    if (nested) await db.update(nested, (old = '') => `${old}nested`);
    nested = undefined;
    return old + value;
  };
  return {
    read: () => db.read(key, { signal }).then((it) => it && { ...it, expiresAt: undefined }),
    get: () => db.get(key, { at }),
    expiry: () => db.read(key).then(({ expiresAt }) => expiresAt && expiresAt / 1000),
    list: () => db.list(key, { signal }).then(Object.fromEntries),
    put: () => db.put(key, value, { ttl, signal }),
    delete: () => db.delete(key, { signal }),
    delete_prefix: () => db.deletePrefix(key),
    cas: () => db.cas(key, expected, value, { signal }).then(swapped),
    delete_if: () => db.deleteIf(key, expected, { signal }).then(swapped),
    update: () => db.update(key, append, { ttl, signal }),
    increment: () => db.increment(key, { by, ttl, signal }),
    patch: () => db.patch(key, request.patch, { ttl, signal }),
    async entries() {
      const found = await db.list(key, { versions: true, limit, local, quorum, afterKey, at });
      return [...found].map(([key, it]) => [key, it.value, it.version]);
    },
    touch: () => db.touch(key, ttl ?? null, { signal }),
    history: async () => (await db.history(key)).map((it) => [it.value, it.version, it.deleted]),
    txn: async () => (await db.txn(request.txn, { signal })).succeeded,
    batch: async () => (await db.batch(request.operations)).map(batchRow),
    lock: () => holdLock(db, request, signal),
    async watch() {
      if (session.watch) return Object.values((await session.watch.next()).value);
      session.watch = await db.watch(key, { changesOnly: request.changes_only });
    },
    mirror: async () => Object.fromEntries((session.mirror ??= await db.mirror(key)).all()),
    append: () => db.append(key, value, { signal }),
    consume: () => consume(db, request, signal),
    complete: () => complete(db, request),
    reports: () => reports(db, request),
    async dismiss() {
      const twice = async (report) => [await db.dismiss(report), await db.dismiss(report)];
      return Array.fromAsync(await db.reports(key), twice);
    },
    merge: () => db.merge(...request.sides.map(sideOf)).then(sideText),
    resolve: () => resolve(db, request),
    copies: () => db.waitForCopies(key, { copies: by, wait: ttl }),
    connected: () => db.isConnected(),
    mirror_connected: () => session.mirror.isConnected(),
  }[call]();
}

async function answer(session, request) {
  try {
    console.log(JSON.stringify({ id: request.id, result: (await run(session, request)) ?? null }));
  } catch (error) {
    const isCancelled = error.name === 'TimeoutError';
    if (!isCancelled && !(error instanceof KvsError)) throw error;
    const some = (list) => (list?.length ? list : undefined);
    const earliest = error.earliest && error.earliest / 1000;
    const parts = { keys: some(error.keys), earliest, fields: some(error.fields) };
    const code = isCancelled ? 'cancelled' : error.code;
    console.log(JSON.stringify({ id: request.id, error: code, ...parts }));
  }
}

const sessions = {};
for await (const line of createInterface({ input: process.stdin })) {
  const request = JSON.parse(line);
  const { client, url, timeout, retry_for: retryFor } = request;
  answer((sessions[client] ??= { db: new Client({ url, timeout, retryFor }) }), request);
}
