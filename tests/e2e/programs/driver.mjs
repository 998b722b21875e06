// Makes the calls of test_table.py with the JavaScript client. driver.py describes the protocol.

import { createInterface } from 'node:readline';
import { Client, KvsError } from 'kvs-client';

async function run(db, { call, key, value, expected, txn }) {
  if (call === 'read') return db.read(key);
  if (call === 'list') return Object.fromEntries(await db.list(key));
  if (call === 'put') return db.put(key, value);
  if (call === 'delete') return db.delete(key);
  if (call === 'cas') {
    const fields = Object.values(expected ?? {});
    const swap = await db.cas(key, fields.length === 2 ? expected : fields[0], value);
    return { swapped: swap.swapped, version: swap.version ?? null, value: swap.value ?? null };
  }
  if (call === 'update') return db.update(key, (old = '') => old + value);
  return (await db.txn(txn)).succeeded;
}

async function answer(db, request) {
  try {
    console.log(JSON.stringify({ id: request.id, result: (await run(db, request)) ?? null }));
  } catch (error) {
    if (!(error instanceof KvsError)) throw error;
    console.log(JSON.stringify({ id: request.id, error: error.code }));
  }
}

const clients = {};
for await (const line of createInterface({ input: process.stdin })) {
  const request = JSON.parse(line);
  answer((clients[request.client] ??= new Client({ url: request.url })), request);
}
