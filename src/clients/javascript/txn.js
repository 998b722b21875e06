// Transactions.

import { KvsError } from './error.js';
import { send } from './retry.js';
import { isStrong, json } from './value.js';

/**
 * @param {import('./nodes.js').Nodes} nodes
 * @param {import('./index.js').Txn} lists
 * @param {AbortSignal} [signal]
 */
export async function runTxn(nodes, lists, signal) {
  const { compare = [], success = [], failure = [] } = lists;
  const operations = [...success, ...failure];
  const keys = [...compare.map(({ key = '' }) => key), ...keysOf(operations)];
  const reply = await send(nodes, {
    method: 'POST',
    path: '/txn',
    kind: operations.some(isWrite) ? 'conditional' : 'read',
    isStrong: keys.some(isStrong),
    body: json(lists),
    seen: nodes.seen.of(keys),
    signal,
  });
  const hasSucceeded = reply.body?.succeeded;
  nodes.seen.remember(keysOf((hasSucceeded ? success : failure).filter(isWrite)), reply.seen);
  // As with a swap, an earlier attempt may be why the comparisons have failed.
  if (reply.inDoubt && !keys.some(isStrong) && !hasSucceeded) {
    throw new KvsError('outcome_unknown', 'an earlier attempt may have run the transaction');
  }
  return reply.body;
}

/** @type {(operations: object[]) => string[]} */
const keysOf = (operations) => operations.flatMap(Object.values).map(({ key = '' }) => key);
/** @type {(operation: object) => boolean} */
const isWrite = (operation) => !('get' in operation);
