// Deletes a folder. A value that is written after the question stays, unless the user says otherwise.

import { forEachItem, getJson, path, request, unless } from './api.js';
import { ask, h } from './dom.js';
import { count, name, now, number } from './format.js';
import { examples, keyHref } from './links.js';
import { confirmDrift } from './managed.js';
import { may } from './session.js';
import { isStrong } from './value.js';
import { reportWrite, write, writeKey } from './write.js';

/** @param {string} prefix */
export async function deleteFolder(prefix) {
  const folder = `${prefix}/`;
  const { hash } = location;
  const at = new Date(now()).toISOString();
  if (!(await confirmDrift(folder))) return;
  // The node refuses a prefix delete of strong keys, and from a token that may only swap.
  const deleted = await (isStrong(folder) || !may.write(prefix)
    ? keyByKey(prefix)
    : atOnce(prefix));
  if (deleted === null) return;
  const undo = h('a', { href: keyHref(folder, { at, deleted: '' }) }, 'Undo');
  reportWrite(folder, `Deleted ${count(deleted, 'key')}.`, undo);
  if (location.hash === hash) location.assign(keyHref(prefix.replace(/[^/]*$/, '')));
}

/** @param {string} prefix @param {Api.ScanPage} page */
function confirmDelete(prefix, { items, next }) {
  const keys = `${next ? 'more than ' : ''}${count(items.length, 'key')}`;
  return ask({
    title: 'Delete this folder?',
    body: [
      h('p', {}, `This deletes ${keys} under `, name(`${prefix}/`), ' on every node.'),
      examples(items),
    ],
    yes: `Delete ${keys}`,
    danger: true,
  });
}

/**
 * Resolves to the number of deleted keys, or to `null` if the user cancels.
 * @param {string} prefix
 * @returns {Promise<number | null>}
 */
async function atOnce(prefix) {
  const target = path('scan', prefix);
  const listed = await request(target);
  if (!(await confirmDelete(prefix, await listed.json()))) return null;
  // A proxy that compresses makes the tag weak, and a node with a full disk may send none.
  const tag = listed.headers.get('etag')?.split('"')[1];
  /** @param {string} [expected] */
  const erase = (expected) => write({ method: 'DELETE', target, expected, takesUuid: false });
  let response = tag ? await unless(['too_many_operations'], erase(tag)) : null;
  if (!response) {
    const body = h(
      'p',
      {},
      name(`${prefix}/`),
      ' has just changed, or is too large to check for changes.',
    );
    if (
      !(await ask({
        title: 'The folder has not been deleted yet',
        body,
        yes: 'Delete it anyway',
        danger: true,
      }))
    )
      return null;
    response = await erase();
  }
  return (await response?.json())?.deleted ?? 0;
}

/**
 * Like `atOnce`, but can fail halfway.
 * @param {string} prefix
 */
async function keyByKey(prefix) {
  const items = [];
  /** @type {Api.ScanPage | undefined} */
  let page;
  do {
    page = await getJson(path('scan', prefix, { after: page?.next }));
    items.push(...page.items.filter(({ key }) => may.swap(key)));
  } while (page.next);
  if (!(await confirmDelete(prefix, { items }))) return null;
  let deleted = 0;
  let why = 'The rest had changed in the meantime.';
  await forEachItem(items, async (item) => {
    if (await writeKey(item.key, item, null)) deleted++;
  }).catch((error) => (why = error.message));
  if (deleted < items.length)
    throw new Error(`Deleted ${number(deleted)} of ${count(items.length, 'key')}. ${why}`);
  return deleted;
}
