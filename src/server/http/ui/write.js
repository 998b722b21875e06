// The one function through which the page changes anything.

import { asProblem, path, request } from './api.js';
import { toast } from './dom.js';
import { now } from './format.js';
import { isCutOff, status } from './status.js';
import { isSameBytes, isStrong } from './value.js';

/** How long a node may take to notice that its links are dead. */
const NOTICING_MS = 30_000;
/** How long a write may go unanswered, plus the time for its body on a slow link. */
const ANSWER_MS = 30_000;
const SLOW_BYTES_PER_MS = 16;
/** The voters forget a uuid after this long. The same request is then taken for a new wish. */
const RETRYING_MS = 600_000;
/** The refusals which mean that the expected version is not the current one. */
const CONFLICTS = ['precondition_failed', 'key_not_found', 'site_exists', 'site_not_found'];

/**
 * The last write to each path, if its outcome is unknown.
 * @type {Map<string, {uuid: string, head: string, body?: Bytes, at: number}>}
 */
const inDoubt = new Map();

/** A version 7 uuid, by the node's clock, because the voters refuse one from another time. */
function newUuid() {
  const random = crypto.getRandomValues(new Uint8Array(19));
  const digits = Array.from(random, (byte) => (byte % 16).toString(16)).join('');
  const time = Math.floor(now()).toString(16).padStart(12, '0');
  const hex = `${time}7${digits.slice(0, 3)}${'89ab'[random[3] % 4]}${digits.slice(4)}`;
  return hex.replace(/(.{8})(.{4})(.{4})(.{4})/, '$1-$2-$3-$4-');
}

/**
 * Sends a change. There are three outcomes:
 *
 * - It was made. This resolves to the response.
 * - It was not made. This resolves to `null` if the version is no longer the `expected` one, and
 *   otherwise fails with the node's reason.
 * - Nobody knows. This fails, and says so. The same call can then be repeated: it gets the same
 *   uuid, so the node does not make the change twice.
 * @param {Change} change
 */
export async function write({ method, target, expected, type, body, takesUuid = true }) {
  const [place] = target.split('?');
  const head = JSON.stringify([method, target, expected, type]);
  const last = inDoubt.get(place);
  const isRetry =
    last?.head === head && isSameBytes(last.body, body) && Date.now() < last.at + RETRYING_MS;
  const attempt = isRetry ? last : { uuid: newUuid(), head, body, at: Date.now() };
  inDoubt.delete(place);
  const headers = {
    ...(type && { 'content-type': type }),
    ...(expected && { 'if-match': `"${expected}"` }),
    ...(expected === null && { 'if-none-match': '*' }),
    ...(takesUuid && { 'idempotency-key': attempt.uuid }),
    ...(takesUuid && isRetry && { 'kvs-retry': 'true' }),
  };
  const silenceMs = ANSWER_MS + (body?.length ?? 0) / SLOW_BYTES_PER_MS;
  try {
    return await request(target, { method, headers, body, silenceMs });
  } catch (error) {
    const problem = asProblem(error);
    if (problem.code === 'already_stored') return new Response('{}');
    if (CONFLICTS.includes(problem.code)) return null;
    // That a retry was turned away says nothing about the attempt before it.
    if (!problem.leavesDoubt && !(isRetry && problem.isTemporary)) throw problem;
    inDoubt.set(place, attempt);
    throw new Error(
      `The outcome is unknown. ${problem.message} It is safe to try again: the change will not be made twice.`,
      { cause: error },
    );
  }
}

/**
 * Whether this version was made by a write whose answer never came.
 * @param {string | undefined} uuid
 */
export const wasInDoubt = (uuid) => [...inDoubt.values()].some((it) => it.uuid === uuid);

/**
 * Stores or deletes a key if it has the `expected` version, or none. Resolves to whether it did.
 * @param {string} key
 * @param {{uuid: string} | null} expected
 * @param {Value | null} value
 * @param {string} [ttl]
 */
export async function writeKey(key, expected, value, ttl) {
  const response = await write({
    method: value ? 'PUT' : 'DELETE',
    target: path('kv', key, { ttl: value && ttl }),
    expected: expected?.uuid ?? null,
    type: value?.type,
    body: value?.bytes ?? undefined,
  });
  return Boolean(response);
}

/** @param {object} fields */
export const jsonBody = (fields) => ({
  type: 'application/json',
  body: new TextEncoder().encode(JSON.stringify(fields)),
});

/**
 * Reports that a write to a key or folder is `done`, and warns if only this node has it.
 * @param {string} key
 * @param {string} done
 * @param {Content} [link]
 */
export function reportWrite(key, done, link) {
  if (isStrong(key)) return toast(done);
  if (isCutOff())
    return toast(
      `${done} This node is cut off, so the change has not been sent yet.`,
      'warn',
      link,
    );
  toast(done, 'good', link);
  const settled = new AbortController();
  setTimeout(() => settled.abort(), NOTICING_MS);
  const recheck = () => {
    // A status without unsent changes may be older than the write, so keep watching.
    if (!isCutOff() || status.cluster?.unreplicated === 0) return;
    settled.abort();
    toast('This node is cut off, so your last change may not have been sent yet.', 'warn');
  };
  status.addEventListener('change', recheck, { signal: settled.signal });
}
