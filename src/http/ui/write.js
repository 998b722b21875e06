// Every write of the page is a swap, so it can never replace a value that the user has not seen.

import { path, request, unless } from './api.js';
import { sideBySide } from './diff.js';
import { ask, h, toast } from './dom.js';
import { name, now, time } from './format.js';
import { isCutOff, status } from './status.js';
import { isStrong, readValue } from './value.js';

/** How long a node may take to notice that its links are dead. */
const NOTICING_MS = 30_000;

/** Reports that a write to a key or folder is `done`, and warns if only this node has it. */
export function reportWrite(key, done) {
  if (isStrong(key)) return toast(done);
  if (isCutOff())
    return toast(`${done} This node is cut off, so the change has not been sent yet.`, 'warn');
  toast(done);
  const settled = new AbortController();
  setTimeout(() => settled.abort(), NOTICING_MS);
  const recheck = () => {
    if (!isCutOff()) return;
    settled.abort();
    if (status.cluster?.unreplicated !== 0)
      toast('This node is cut off, so your last change may not have been sent yet.', 'warn');
  };
  status.addEventListener('change', recheck, { signal: settled.signal });
}

/**
 * Stores `value` under `key`, or deletes the key if it is `null`. `expected` is the version that
 * the user has seen, or `undefined` for none. If the key has changed, it shows both and asks.
 * Resolves to whether it wrote.
 */
export async function swap(key, expected, value, ttl) {
  for (;;) {
    const headers = expected ? { 'if-match': `"${expected}"` } : { 'if-none-match': '*' };
    const options = value
      ? {
          method: 'PUT',
          headers: { ...headers, 'content-type': value.type },
          body: value.bytes,
        }
      : { method: 'DELETE', headers };
    const sent = request(path('kv', key, { ttl: value && ttl }), options);
    if (await unless(['precondition_failed', 'key_not_found'], sent)) return true;

    const current = await readValue(key);
    if (!current && !value) return true;
    if (ttl === 'keep' && !current?.expiresAt) {
      throw new Error(
        'This key has changed, and no longer has an expiry to keep. Choose another lifetime.',
      );
    }
    if (!(await confirmOverwrite(key, current, value))) return false;
    expected = current?.uuid;
  }
}

function confirmOverwrite(key, current, value) {
  return ask({
    title: 'This key has changed',
    body: [
      h(
        'p',
        {},
        name(key),
        ' is not what it was when you last saw it. Nothing has been written yet.',
      ),
      sideBySide({ title: 'Current value', value: current }, { title: 'Your change', value }),
    ],
    no: 'Keep the current value',
    yes: value ? 'Replace it with mine' : 'Delete it anyway',
    danger: true,
  });
}

/** Writes an earlier value again, with its expiry. Resolves to whether it wrote. */
export async function restore(key, expected, value) {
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
  return swap(key, expected, value, leftMs > 0 ? `${Math.ceil(leftMs)}ms` : null);
}
