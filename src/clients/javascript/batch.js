// Batches: many independent reads or writes in one request.

import { KvsError } from './error.js';
import { send } from './retry.js';
import { withExpectation } from './txn.js';
import { entryOf, json, versionOf } from './value.js';

/** @typedef {import('./value.js').Fields} Fields */

/**
 * @param {import('./nodes.js').Nodes} nodes
 * @param {Fields[]} operations
 * @param {AbortSignal} [signal]
 */
export async function runBatch(nodes, operations, signal) {
  if (!Array.isArray(operations)) throw new TypeError('a batch is an array of operations');
  const reply = await send(nodes, {
    method: 'POST',
    path: '/batch',
    kind: operations.every((it) => it.get) ? 'read' : 'write',
    isStrong: false,
    body: json({ operations: operations.map(withExpectation) }),
    seen: nodes.seen.of(operations.flatMap((it) => (it.get ?? it.put ?? it.delete)?.key ?? [])),
    signal,
  });
  /** @type {Fields[]} */
  const results = reply.body.results;
  const written = results.flatMap((it) => (it.put ?? it.delete)?.key ?? []);
  nodes.seen.remember(written, reply);
  return results.map(resultOf);
}

/** @type {(result: Fields) => import('./index.js').BatchResult} */
function resultOf({ get, put, delete: deleted, error }) {
  if (!error) return get ? entryOf(get) : versionOf(put ?? deleted);
  return error.code === 'key_not_found' ? undefined : new KvsError(error.code, error.detail);
}
