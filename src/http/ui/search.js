// Finds the keys that contain a text. The node has no index for that, so the page reads the keys
// as a stream and shows the matches as they arrive.

import { getJson, lines, path, reloader, request, unless } from './api.js';
import { button, h, notice, show } from './dom.js';
import { count, name, number } from './format.js';
import { keyHref } from './links.js';
import { covers } from './session.js';

const MATCHES_MAX = 200;
/** About 30 MB. The user decides whether the link can carry more. */
const KEYS_UNASKED_MAX = 100_000;
const NOT_A_KEY = ['key_not_found', 'bad_key', 'key_too_long'];

/** Returns the `element` with the results, and `onChange` to keep them current. */
export function search(root, text, signal) {
  const progress = h('p', { class: 'muted', role: 'status' }, 'Searching…');
  const more = h('div', {});
  const list = h('ul', { class: 'matches' });
  const found = new Map();
  const add = (key) => {
    if (found.has(key) || found.size >= MATCHES_MAX) return;
    found.set(key, h('li', {}, h('a', { href: keyHref(key, { filter: text }) }, name(key))));
    list.append(found.get(key));
  };
  const needle = text.toLowerCase();
  const onChange = (kind, key) => {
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
      if (await isKey(root, text, signal)) add(text);
      const folder = await namedFolder(root, text, signal);
      const headers = { accept: 'application/x-ndjson' };
      let read = 0;
      for await (const batch of lines(await request(path('scan', folder), { headers, signal }))) {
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

const matches = (n) => (n === 1 ? '1 match' : `${n || 'No'} matches`);

async function isKey(root, text, signal) {
  const read = async () => request(path('kv', text, { consistency: 'local' }), { signal });
  const response = covers(root, text) && (await unless(NOT_A_KEY, read()));
  response?.body?.cancel();
  return Boolean(response);
}

/** A text that starts with the path of a folder only needs that folder searched. */
async function namedFolder(root, text, signal) {
  const folder = text.slice(0, Math.max(text.lastIndexOf('/'), 0));
  const list = async () => getJson(path('ls', folder, { limit: 1 }), signal);
  const page = folder && covers(root, folder) && (await unless(NOT_A_KEY, list()));
  return page?.children?.length > 0 ? folder : root;
}
