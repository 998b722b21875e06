// Deletes a folder. A value that is written after the question stays, unless the user says otherwise.

import { forEachItem, getJson, path, request, unless } from './api.js';
import { ask, h } from './dom.js';
import { count, name, number } from './format.js';
import { examples, keyHref } from './links.js';
import { foldersWithManifest, managedFolder, warnOfDrift } from './managed.js';
import { may } from './session.js';
import { isStrong } from './value.js';
import { reportWrite, write, writeKey } from './write.js';

const PAGES_SEARCHED_MAX = 10;

/** @typedef {{deleted: number, before: string | null}} Deletion */

/** @param {string} prefix */
export async function deleteFolder(prefix) {
  const folder = `${prefix}/`;
  const { hash } = location;
  const managed = (await managedFolder(folder)) ?? (await managedWithin(prefix));
  if (managed && !(await warnOfDrift(managed))) return;
  // The node refuses a prefix delete of strong keys, and from a token that may only swap.
  const deletion = await (isStrong(folder) || !may.write(prefix)
    ? keyByKey(prefix)
    : atOnce(prefix));
  if (!deletion) return;
  const { deleted, before: at } = deletion;
  // For a managed folder, that page only names the command.
  const label = managed ? 'How to undo this' : 'Undo';
  const undo = at && h('a', { href: keyHref(folder, { at, deleted: '' }) }, label);
  reportWrite(folder, `Deleted ${count(deleted, 'key')}.`, undo);
  if (location.hash === hash) location.assign(keyHref(prefix.replace(/[^/]*$/, '')));
}

/**
 * Finds a folder under `prefix` that `kvs apply` manages.
 * @param {string} prefix
 */
async function managedWithin(prefix) {
  /** @type {Api.ScanPage | undefined} */
  let page;
  for (let pages = 0; pages < PAGES_SEARCHED_MAX; pages++) {
    page = await getJson(path('scan', prefix, { after: page?.next, consistency: 'local' }));
    const [found] = foldersWithManifest(page.items.filter(({ key }) => !isStrong(key)));
    if (found || !page.next) return found;
  }
}

/**
 * Asks the node for the time that an undo goes back to, because the page's clock lags behind its
 * writes. Resolves to `null` if the node has no past to offer, which must not prevent the delete.
 * @param {string} prefix
 */
const undoTime = (prefix) =>
  getJson(path('diff', prefix, { at: '1ms', limit: 1 })).then(
    ({ at }) => at,
    () => null,
  );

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
 * Resolves to `null` if the user cancels.
 * @param {string} prefix
 * @returns {Promise<Deletion | null>}
 */
async function atOnce(prefix) {
  const target = path('scan', prefix);
  const listed = await request(target);
  if (!(await confirmDelete(prefix, await listed.json()))) return null;
  // A proxy that compresses makes the tag weak, and a node with a full disk may send none.
  const tag = listed.headers.get('etag')?.split('"')[1];
  /** @param {string} [expected] */
  const erase = async (expected) => {
    const before = await undoTime(prefix);
    const response = await write({ method: 'DELETE', target, expected, takesUuid: false });
    return response && { deleted: (await response.json()).deleted ?? 0, before };
  };
  const deletion = tag && (await unless(['too_many_operations'], erase(tag)));
  if (deletion) return deletion;
  const isAgreed = await ask({
    title: 'The folder has not been deleted yet',
    body: h(
      'p',
      {},
      name(`${prefix}/`),
      ' has just changed, or is too large to check for changes.',
    ),
    yes: 'Delete it anyway',
    danger: true,
  });
  return isAgreed ? erase() : null;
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
  const before = await undoTime(prefix);
  let deleted = 0;
  let why = 'The rest had changed in the meantime.';
  await forEachItem(items, async (item) => {
    if (await writeKey(item.key, item, null)) deleted++;
  }).catch((error) => (why = error.message));
  if (deleted < items.length)
    throw new Error(`Deleted ${number(deleted)} of ${count(items.length, 'key')}. ${why}`);
  return { deleted, before };
}
