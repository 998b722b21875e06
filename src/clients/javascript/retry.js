// Decides where a request may be repeated, and what the client knows in the end.

import { randomUUID } from 'node:crypto';

import { KvsError, only } from './error.js';
import { seenHeader } from './seen.js';
import { sleep } from './transport.js';

export const PAUSE_MS = 100;
// Buffers hide the progress of an upload, so a body gets the time that it needs at this rate.
export const UPLOAD_BYTES_PER_MS = 10;
// The voters give every attempt of a strong write the same one of these answers.
const FINAL = ['precondition_failed', 'patch_failed', 'not_json'];
// After one of these answers, no earlier attempt had an effect that is still wanted.
const GONE = ['key_not_found', 'report_not_found'];

/**
 * @typedef {object} Request
 * @property {string} method
 * @property {string} path
 * @property {'read' | 'write'} kind If the key of a write is local, only the node that got it knows
 *   whether it has run.
 * @property {boolean} isStrong
 * @property {import('./value.js').Body} [body]
 * @property {import('./seen.js').SeenToken[]} [seen] The writes that the node must have.
 * @property {Record<string, string>} [headers]
 * @property {import('./value.js').OnInexact} [onInexact]
 * @property {boolean} [isAnyJson]
 * @property {boolean} [needsUuid] Whether a write gets a uuid, which is the default.
 * @property {boolean} [skipsQueue]
 * @property {number} [timeoutMs] Replaces the client's setting.
 * @property {number} [retryForMs] Replaces the client's setting.
 * @property {AbortSignal} [signal]
 * @property {boolean} [ref]
 */

/**
 * Repeats a request until a node answers, as far as that is safe. The reply has no `body` if an
 * earlier attempt has stored the write, and is `inDoubt` if one may have.
 * @param {import('./nodes.js').Nodes} nodes
 * @param {Request} request
 * @returns {Promise<{ body?: any, seen?: string, node: number, inDoubt: boolean }>}
 */
export async function send(nodes, request) {
  const { kind, isStrong, needsUuid = true, signal, retryForMs = nodes.retryForMs } = request;
  signal?.throwIfAborted();
  let began = performance.now();
  let uuid = '';
  let node = 0;
  let inDoubt = false;
  let isRedated = false;
  let error;
  for (let isFirst = true; ; isFirst = false) {
    const lane = request.skipsQueue ? undefined : nodes.lane(isStrong, inDoubt);
    try {
      if (lane) began = await lane.enter(began, retryForMs, nodes.timeoutMs, signal);
    } catch (failure) {
      error = only(failure);
      break;
    }
    try {
      // Neither of these may grow stale in the queue.
      if (isFirst) node = isStrong ? nodes.strong : nodes.local;
      if (isFirst && kind !== 'read' && needsUuid) uuid = uuid7();
      const reply = await attempt(nodes, node, request, uuid, inDoubt);
      lane?.report();
      return { ...reply, node, inDoubt };
    } catch (failure) {
      error = only(failure);
      if (!signal?.aborted) lane?.report(error);
    } finally {
      lane?.leave();
    }
    if (error.code === 'already_stored') return { seen: error.seen, node, inDoubt: true };
    const isOver = performance.now() - began >= retryForMs;
    if (error.freshUuid && !inDoubt && !(isOver && isRedated)) {
      uuid = error.freshUuid;
      isRedated = true;
      continue;
    }
    inDoubt ||= kind !== 'read' && error.inDoubt;
    if (!error.isTemporary) break;
    if (signal?.aborted || (inDoubt && !isStrong)) {
      if (isOver && !signal?.aborted) nodes.leave(node, isStrong);
      else nodes.suspect(node, isStrong);
      // A proxy that has lost its node would send the retry to another.
      if (error.code === 'unavailable' && error.status) break;
    } else if (!error.isBusy) {
      // A node that lacks one of our writes is still right for the other keys.
      if (error.code !== 'not_seen_yet') nodes.leave(node, isStrong);
      node = nodes.after(node);
    }
    if (isOver || !(await sleep(PAUSE_MS, request))) break;
  }
  const isSettled = GONE.includes(error.code) || (isStrong && FINAL.includes(error.code));
  if (inDoubt && !isSettled) {
    throw new KvsError('outcome_unknown', `the write may have taken effect (${error.message})`);
  }
  signal?.throwIfAborted();
  throw error;
}

/**
 * @param {import('./nodes.js').Nodes} nodes
 * @param {number} node
 * @param {Request} request
 * @param {string} uuid
 * @param {boolean} inDoubt
 */
async function attempt(nodes, node, request, uuid, inDoubt) {
  const { body, seen = [], signal, ref, timeoutMs = nodes.timeoutMs } = request;
  const uploadMs = Buffer.byteLength(body?.data ?? '') / UPLOAD_BYTES_PER_MS;
  if (uploadMs > timeoutMs) {
    // A frozen node would otherwise look like a slow upload.
    await nodes.health(node, timeoutMs, { signal, ref }).catch((error) => {
      if (!error.status) throw Object.assign(error, { inDoubt: false });
    });
  }
  return nodes.endpoints[node].fetch(request.method, request.path, {
    data: body?.data,
    headers: {
      ...request.headers,
      'content-type': body?.type,
      'idempotency-key': uuid,
      'kvs-retry': inDoubt ? 'true' : '',
      'kvs-seen': seenHeader(seen),
    },
    timeoutMs: timeoutMs + uploadMs,
    onInexact: request.onInexact,
    isAnyJson: request.isAnyJson,
    signal,
    ref,
  });
}

/** The date in this kind of uuid lets the voters refuse a retry that they have forgotten. */
export function uuid7() {
  const date = Date.now().toString(16).padStart(12, '0');
  return `${date.slice(0, 8)}-${date.slice(8)}-7${randomUUID().slice(15)}`;
}
