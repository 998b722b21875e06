// Every write of the page is a swap, so it can never replace a value that the user has not seen.

import { hasKey, path, request, unless } from './api.js';
import { sideBySide, together } from './diff.js';
import { ask, h, toast } from './dom.js';
import { name, now, time } from './format.js';
import { merge } from './merge.js';
import { may } from './session.js';
import { isCutOff, status } from './status.js';
import { isStrong, readValue } from './value.js';

/** How long a node may take to notice that its links are dead. */
const NOTICING_MS = 30_000;

/**
 * Reports that a write to a key or folder is `done`, and warns if only this node has it.
 * @param {string} key
 * @param {string} done
 */
export function reportWrite(key, done) {
  if (isStrong(key)) return toast(done);
  if (isCutOff())
    return toast(`${done} This node is cut off, so the change has not been sent yet.`, 'warn');
  toast(done);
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

/**
 * Warns if `kvs apply` manages a key, or a folder that ends with `/`. Resolves to whether to go on.
 * @param {string} key
 */
export async function confirmDrift(key) {
  if (isStrong(key)) return true;
  for (let end = key.lastIndexOf('/'); end > 0; end = key.lastIndexOf('/', end - 1)) {
    const folder = key.slice(0, end + 1);
    const head = `${folder}.kvs-manifest/head`;
    if (!may.read(head) || !(await unless(['out_of_scope'], hasKey(head)))) continue;
    const body = [
      h('p', {}, 'Sites that follow ', name(folder), ' will not run a change that you make here.'),
      h(
        'p',
        {},
        'It can hold up the rollout, and the next apply undoes it. Change the files instead.',
      ),
    ];
    const title = 'This folder is managed by kvs apply';
    return Boolean(await ask({ title, body, yes: 'Change it anyway', danger: true }));
  }
  return true;
}

/**
 * Stores `value` under `key`, or deletes the key if it is `null`. `seen` is the value that the user
 * started from, or `null` for none. If the key has changed, it shows both and asks. Resolves to
 * whether it wrote.
 * @param {string} key
 * @param {Stored | null} seen
 * @param {Value | null} value
 * @param {string | null} [ttl]
 */
export async function swap(key, seen, value, ttl) {
  if (!(await confirmDrift(key))) return false;
  let isWritten = await writeIf(key, seen?.uuid, value, ttl);
  while (!isWritten) {
    if (!may.read(key)) throw new Error('This key already exists, and your token cannot read it.');
    const current = await readValue(key);
    if (!current && !value) return true;
    if (ttl === 'keep' && !current?.expiresAt) {
      throw new Error(
        'This key has changed, and no longer has an expiry to keep. Choose another lifetime.',
      );
    }
    const merged = merge(seen, value, current);
    const choice = await askAboutConflict(key, { seen, value, current, merged });
    if (!choice) return false;
    // An expiry that the other change added is a part of that change.
    const addedTtl = current?.expiresAt && !seen?.expiresAt ? 'keep' : null;
    isWritten =
      choice === 'better'
        ? await writeIf(key, current?.uuid, merged, ttl ?? addedTtl)
        : await writeIf(key, current?.uuid, value, ttl);
  }
  return true;
}

/**
 * Writes or deletes a key if it has the `expected` version, or none. Resolves to whether it did.
 * @param {string} key
 * @param {string | undefined} expected
 * @param {Value | null} value
 * @param {string | null} [ttl]
 */
export async function writeIf(key, expected, value, ttl) {
  const headers = { [expected ? 'if-match' : 'if-none-match']: expected ? `"${expected}"` : '*' };
  if (value) headers['content-type'] = value.type;
  const options = { method: value ? 'PUT' : 'DELETE', headers, body: value?.bytes };
  const sent = request(path('kv', key, { ttl: value && ttl }), options);
  return Boolean(await unless(['precondition_failed', 'key_not_found'], sent));
}

/**
 * @param {string} key
 * @param {Record<'seen' | 'value' | 'current' | 'merged', Value | null>} values
 */
function askAboutConflict(key, { seen, value, current, merged }) {
  const news = seen ? ' is not what it was when you last saw it.' : ' already has a value.';
  return ask({
    title: seen ? 'This key has changed' : 'This key already exists',
    body: [
      h('p', {}, name(key), news, ' Nothing has been written yet.'),
      merged && together(seen, merged),
      sideBySide(
        { title: 'Current value', value: current },
        { title: seen ? 'Your change' : 'Your value', value },
      ),
    ],
    no: 'Keep the current value',
    yes: value ? 'Replace it with mine' : 'Delete it anyway',
    better: merged && 'Keep both changes',
    danger: true,
  });
}

/**
 * Writes an earlier value again, with its expiry. Resolves to whether it wrote.
 * @param {string} key
 * @param {Stored | null} seen
 * @param {Value | null} value
 */
export async function restore(key, seen, value) {
  const leftMs = value?.expiresAt ? Date.parse(value.expiresAt) - now() : 0;
  if (value?.expiresAt && leftMs <= 0) {
    const body = h(
      'p',
      {},
      'It expired ',
      time(value.expiresAt),
      '. If you restore it, it will never expire.',
    );
    if (!(await ask({ title: 'Restore an expired value?', body, yes: 'Restore it' }))) return false;
  }
  return swap(key, seen, value, leftMs > 0 ? `${Math.ceil(leftMs)}ms` : null);
}
