// Finds the keys that contain a text. The node has no index for that, so the page reads the keys
// as a stream and shows the matches as they arrive.

import { hasFolder, hasKey, lines, path, request } from './api.js';
import { button, h, show } from './dom.js';
import { name, number } from './format.js';
import { keyHref } from './links.js';
import { live } from './live.js';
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
  const [slot, more] = [h('div', {}), h('div', {})];
  const list = h('ul', { class: 'matches' });
  const needle = text.toLowerCase();
  let folder = root;
  let keysMax = KEYS_UNASKED_MAX;
  /** @type {Set<string>} */
  const found = new Set();
  /** @type {Set<string>} Deleted during the scan, which may still have them. */
  const gone = new Set();
  /** @type {'running' | 'whole' | 'enough matches' | 'enough keys'} */
  let scan = 'running';

  function render() {
    const matches = found.size === 1 ? '1 match' : `${found.size || 'No'} matches`;
    const texts = {
      running: 'Searching…',
      whole: [matches, folder !== root && [' under ', name(folder)], '.'],
      'enough matches': `The first ${number(found.size)} matches. Type more to narrow them down.`,
      'enough keys': `${matches} in the first ${number(keysMax)} keys.`,
    };
    /** @param {string} key */
    const item = (key) => h('li', {}, h('a', { href: keyHref(key, { filter: text }) }, name(key)));
    show(progress, texts[scan]);
    show(more, scan === 'enough keys' && button('Search all keys', searchAll));
    show(list, [...found].sort().map(item));
  }

  function searchAll() {
    [keysMax, scan] = [Infinity, 'running'];
    render();
    reload('now');
  }

  /** @param {string} key */
  const isMatch = (key) => covers(folder, key) && key.toLowerCase().includes(needle);

  /** @param {string} key Returns whether that is news. */
  function add(key) {
    if (!isMatch(key) || gone.has(key) || found.has(key)) return false;
    if (found.size < MATCHES_MAX) return Boolean(found.add(key));
    const isNews = scan !== 'enough matches';
    scan = 'enough matches';
    return isNews;
  }

  /** @returns {Promise<typeof scan>} */
  async function readKeys() {
    const headers = { accept: 'application/x-ndjson' };
    const target = path('scan', folder, { consistency: 'local' });
    let read = 0;
    for await (const batch of lines(await request(target, { headers, signal }))) {
      if (batch.filter((line) => add(JSON.parse(line).key)).length > 0) render();
      read += batch.length;
      if (scan === 'enough matches') return scan;
      if (read >= keysMax) return 'enough keys';
    }
    return 'whole';
  }

  async function load() {
    folder = await namedFolder(root, text, signal);
    scan = 'running';
    found.clear();
    gone.clear();
    if (covers(root, text) && (await hasKey(text, signal))) add(text);
    scan = await readKeys();
    gone.clear();
    render();
  }

  const reload = live(signal, load, { slot });
  /** @type {OnChange} */
  const onChange = (kind, key) => {
    if (key === undefined) return reload();
    if (!isMatch(key)) return;
    if (kind === 'put') gone.delete(key);
    else if (scan === 'running') gone.add(key);
    if (!(kind === 'put' ? add(key) : found.delete(key))) return;
    // A match that there was no room for takes the place of the one that is gone.
    if (kind !== 'put' && scan === 'enough matches') reload();
    render();
  };
  return { element: h('div', { class: 'search' }, progress, more, list, slot), onChange };
}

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
