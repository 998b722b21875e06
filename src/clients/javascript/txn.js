// Transactions.

import { KvsError } from './error.js';
import { checked } from './options.js';
import { send } from './retry.js';
import { expectation, isPlain, isStrong, json } from './value.js';

const LISTS = /** @type {const} */ (['compare', 'success', 'failure']);

/**
 * @param {import('./nodes.js').Nodes} nodes
 * @param {import('./index.js').Txn} lists
 * @param {AbortSignal} [signal]
 */
export async function runTxn(nodes, lists, signal) {
  const { compare = [], success = [], failure = [] } = checked(lists, ...LISTS);
  const operations = [...success, ...failure];
  const keys = [...compare.map(({ key = '' }) => key), ...keysOf(operations)];
  const reply = await send(nodes, {
    method: 'POST',
    path: '/txn',
    kind: operations.some(isWrite) ? 'write' : 'read',
    isStrong: keys.some(isStrong),
    body: json({ compare: compare.map(withExpectation), success, failure }),
    seen: nodes.seen.of(keys),
    signal,
  });
  const hasSucceeded = reply.body?.succeeded;
  const appended = reply.body?.results?.filter((/** @type {object} */ it) => 'append' in it) ?? [];
  const writes = [...(hasSucceeded ? success : failure).filter(isWrite), ...appended];
  nodes.seen.remember(keysOf(writes), reply);
  // As with a swap, an earlier attempt may be why the comparisons have failed.
  if (reply.inDoubt && !keys.some(isStrong) && !hasSucceeded) {
    throw new KvsError('outcome_unknown', 'an earlier attempt may have run the transaction');
  }
  return reply.body;
}

/**
 * Lets `expected` be anything that `cas` accepts.
 * @param {import('./value.js').Fields} fields
 */
export function withExpectation(fields) {
  if (!('expected' in fields) || isPlain(fields.expected)) return fields;
  return { ...fields, expected: expectation(fields.expected) };
}

/** @type {(operations: object[]) => string[]} an append has no key until it has run */
const keysOf = (operations) => operations.flatMap(Object.values).flatMap(({ key }) => key ?? []);
/** @type {(operation: object) => boolean} */
const isWrite = (operation) => !('get' in operation);
