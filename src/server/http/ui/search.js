// Finds the keys that contain a text. The node has no index for that, so the page reads the keys
// as a stream and shows the matches as they arrive.

import { hasFolder, hasKey, lines, path, reloader, request } from './api.js';
import { button, h, notice, show } from './dom.js';
import { count, name, number } from './format.js';
import { keyHref } from './links.js';
import { covers } from './session.js';

const MATCHES_MAX = 200;
/** About 30 MB. The user decides whether the link can carry more. */
const KEYS_UNASKED_MAX = 100_000;

/**
 * Returns the `element` with the results, and `onChange` to keep them current.
 * @param {string} root
 * @param {string} text
 * @param {AbortSignal} signal
 */
export function search(root, text, signal) {
  const progress = h('p', { class: 'muted', role: 'status' }, 'Searching…');
  const more = h('div', {});
  const list = h('ul', { class: 'matches' });
  /** @type {Map<string, Element>} */
  const found = new Map();
  /** @param {string} key */
  const add = (key) => {
    if (found.has(key) || found.size >= MATCHES_MAX) return;
    const link = h('a', { href: keyHref(key, { filter: text }) }, name(key));
    found.set(key, list.appendChild(h('li', {}, link)));
  };
  const needle = text.toLowerCase();
  /** @type {OnChange} */
  const onChange = (kind, key) => {
    if (key === undefined) return;
    if (kind === 'put') {
      if (key.toLowerCase().includes(needle)) add(key);
    } else {
      found.get(key)?.remove();
      found.delete(key);
    }
  };

  let keysMax = KEYS_UNASKED_MAX;
  const run = reloader(
    signal,
    async () => {
      show(more);
      if (covers(root, text) && (await hasKey(text, signal))) add(text);
      const folder = await namedFolder(root, text, signal);
      const headers = { accept: 'application/x-ndjson' };
      let read = 0;
      const target = path('scan', folder, { consistency: 'local' });
      for await (const batch of lines(await request(target, { headers, signal }))) {
        for (const line of batch) onChange('put', JSON.parse(line).key);
        read += batch.length;
        if (found.size >= MATCHES_MAX)
          return show(progress, `The first ${MATCHES_MAX} matches. Type more to narrow them down.`);
        if (read >= keysMax) {
          show(progress, `${matches(found.size)} in the first ${number(read)} keys.`);
          return show(
            more,
            button('Search all keys', () => {
              keysMax = Infinity;
              show(progress, 'Searching…');
              run();
            }),
          );
        }
      }
      show(
        progress,
        folder === root
          ? `${matches(found.size)} in ${count(read, 'key')}.`
          : [matches(found.size), ' under ', name(folder), '.'],
      );
    },
    (error) => show(more, notice('bad', error.message)),
  );
  run();
  return { element: h('div', { class: 'search' }, progress, more, list), onChange };
}

/** @param {number} n */
const matches = (n) => (n === 1 ? '1 match' : `${n || 'No'} matches`);

/**
 * A text that starts with the path of a folder only needs that folder searched.
 * @param {string} root
 * @param {string} text
 * @param {AbortSignal} signal
 */
async function namedFolder(root, text, signal) {
  const folder = text.slice(0, Math.max(text.lastIndexOf('/'), 0));
  return folder && covers(root, folder) && (await hasFolder(folder, signal)) ? folder : root;
}
