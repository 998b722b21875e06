// The keys of a folder that were deleted, changed or created since some time, and the way back.

import { asProblem, forEachItem, getJson, path, request } from './api.js';
import { kvsCommand, quote } from './command.js';
import { ask, badge, button, empty, field, h, show, table } from './dom.js';
import { expiryOf, hasPassed, ttlFor } from './expiry.js';
import { count, localTime, name, number, time } from './format.js';
import { examples, keyHref, trail } from './links.js';
import { live } from './live.js';
import { foldersWithManifest, managedFolder } from './managed.js';
import { remember, rowsIn } from './place.js';
import { may, readOnlyNotice } from './session.js';
import { connection } from './status.js';
import { restore } from './swap.js';
import { fromEnvelope, readValue } from './value.js';
import { reportWrite, writeKey } from './write.js';

const PAGE_ROWS = 50;
/** The page needs two requests for each key. The command line is much faster. */
const RESTORED_MAX = 10_000;
const AGES = { '1m': '1 min', '10m': '10 min', '1h': '1 h', '12h': '12 h' };
/** @type {Record<ReturnType<typeof kindOf>, Tone>} */
const TONES = {
  Deleted: 'bad',
  Expired: 'plain',
  Changed: 'warn',
  Created: 'good',
  Unknown: 'plain',
};

/** @param {Api.DiffItem} item */
function kindOf({ then, now, unknown }) {
  if (unknown) return 'Unknown';
  if (!then) return 'Created';
  if (now) return 'Changed';
  return hasPassed(fromEnvelope(then)?.expiresAt) ? 'Expired' : 'Deleted';
}

/**
 * Lists the keys that differ, until there are more than `wanted`.
 * @param {string} folder
 * @param {string} at
 * @param {{wanted: number, onlyDeleted: boolean, signal?: AbortSignal}} options
 */
async function differences(folder, at, { wanted, onlyDeleted, signal }) {
  /** @type {Api.DiffItem[]} */
  const items = [];
  /** @type {Api.Routes['diff'] | undefined} */
  let page;
  do {
    const query = { at: page?.at ?? at, after: page?.next };
    page = await getJson(path('diff', folder.slice(0, -1), query), signal);
    items.push(...page.items.filter((item) => !onlyDeleted || !item.now));
  } while (page.next && items.length <= wanted);
  return { at: page.at, items };
}

/** @param {string} folder @param {string} at */
const revertCommand = (folder, at) =>
  kvsCommand(`revert --to ${quote(at)}`, connection(), folder.slice(0, -1));

/** @param {string} folder @param {string} at */
const rollbackAdvice = (folder, at) =>
  h(
    'div',
    { class: 'notice finding plain' },
    h('p', {}, name(folder), ' is managed by kvs apply. To roll its sites back to these files:'),
    revertCommand(folder, at),
  );

/**
 * Shows the pane. Returns a function to call with each key that changes, or none if any may have.
 * @param {Element} place
 * @param {string} folder
 * @param {URLSearchParams} query
 * @param {AbortSignal} signal
 * @returns {(changed?: string) => void}
 */
export function pastPane(place, folder, query, signal) {
  let at = query.get('at') ?? '';
  let wanted = rowsIn(query, PAGE_ROWS);
  const onlyDeleted = query.has('deleted');
  /** @param {string} at @param {boolean} isNarrow */
  const href = (at, isNarrow = onlyDeleted, to = folder) =>
    keyHref(to, { at, ...(isNarrow && { deleted: '' }) });
  const folderInput = h('input', { value: folder, spellcheck: 'false', autocapitalize: 'off' });
  const timeInput = h('input', { type: 'datetime-local', step: 1, required: true });
  /** @param {Event} event */
  const onsubmit = (event) => {
    event.preventDefault();
    const isEdited = timeInput.value !== timeInput.defaultValue;
    const chosen = isEdited ? new Date(timeInput.value).toISOString() : at;
    location.assign(href(chosen, onlyDeleted, folderInput.value.replace(/([^/])$/, '$1/')));
  };
  const ages = Object.entries(AGES).map(([age, text]) =>
    h('a', { href: href(age) }, `${text} ago`),
  );
  const [slot, found] = [h('div', {}), h('div', { class: 'stack' })];
  show(
    place,
    h(
      'div',
      { class: 'card stack past' },
      h(
        'div',
        { class: 'heading' },
        trail(folder, badge('plain', 'Deleted and changed keys')),
        h('a', { class: 'button', href: keyHref(folder) }, 'Current keys'),
      ),
      h(
        'form',
        { class: 'since', onsubmit },
        field('Folder', folderInput),
        field('Since, in your time zone', timeInput),
        h('button', {}, 'Show'),
        h('div', { class: 'choices', role: 'group', 'aria-label': 'Since' }, ages),
      ),
      readOnlyNotice(folder),
      slot,
      found,
    ),
  );

  async function load() {
    const options = { wanted, onlyDeleted, signal };
    const { items, at: exact } = await differences(folder, at || '1h', options).catch((error) => {
      // Unless the user has chosen a time, a young node shows as much as it knows.
      const { earliest } = asProblem(error);
      if (at || !earliest) throw error;
      return differences(folder, earliest, options);
    });
    // A duration would slide, and show another past with each load.
    if (at !== exact) remember({ at: (at = exact) });
    timeInput.defaultValue = localTime(at);
    const above = await managedFolder(folder, signal);
    const managed = above ? [above] : foldersWithManifest(items);
    /** @param {string} key */
    const mayRestore = (key) => may.swap(key) && !managed.some((it) => key.startsWith(it));
    /** @type {Columns<Api.DiffItem>} */
    const columns = {
      Key: ({ key }) => h('a', { href: keyHref(key) }, name(key.slice(folder.length))),
      Since: (item) => badge(TONES[kindOf(item)], kindOf(item)),
      'Earlier value': ({ then, unknown }) =>
        unknown ? 'Not in this node’s history' : then && ['Written ', time(then.timestamp)],
      Action: (item) =>
        !item.unknown &&
        mayRestore(item.key) &&
        button(
          [item.then ? 'Restore' : 'Delete', h('span', { class: 'unseen' }, ' ', name(item.key))],
          () => restoreKey(item, at),
        ),
    };
    /** @param {string} text @param {boolean} isNarrow */
    const choice = (text, isNarrow) =>
      h(
        'a',
        { href: href(at, isNarrow), 'aria-current': isNarrow === onlyDeleted && 'true' },
        text,
      );
    const all = onlyDeleted ? 'Restore all deleted keys' : 'Restore the folder';
    const none = onlyDeleted
      ? 'No key of that time is missing'
      : 'The values are as they were then';
    show(
      found,
      managed.map((it) => rollbackAdvice(it, at)),
      h(
        'div',
        { class: 'heading' },
        h(
          'div',
          { class: 'choices', role: 'group', 'aria-label': 'Show' },
          choice('All changes', false),
          choice('Only deleted', true),
        ),
        items.some(({ key }) => mayRestore(key)) &&
          button(all, () => restoreFolder(folder, at, onlyDeleted), { class: 'primary' }),
      ),
      items.length > 0
        ? table(columns, items.slice(0, wanted))
        : empty(
            none,
            !onlyDeleted && h('p', {}, 'Expiries are not compared.'),
            h('p', {}, 'To find a key that was created after that, choose a later time.'),
          ),
      items.length > wanted && h('div', {}, button('Show more', showMore)),
    );
  }

  function showMore() {
    wanted += PAGE_ROWS;
    remember({ rows: wanted });
    reload('now');
  }

  const reload = live(signal, load, { slot });
  return (changed) => (changed === undefined || changed.startsWith(folder)) && reload();
}

/** @param {Api.DiffItem} item @param {string} at */
async function readThen({ key, then }, at) {
  const value = fromEnvelope(then);
  if (!value) return null;
  const bytes = new Uint8Array(await (await request(path('kv', key, { at }))).arrayBuffer());
  return { ...value, bytes, size: bytes.length };
}

/** @param {Api.DiffItem} item @param {string} at */
async function restoreKey(item, at) {
  const [seen, value] = await Promise.all([readValue(item.key), readThen(item, at)]);
  if (await restore(item.key, seen, value)) reportWrite(item.key, 'Restored.');
}

/**
 * Finds the managed folders among the items. After drift, a manifest is not among the items itself.
 * @param {Api.DiffItem[]} items
 */
async function managedAmong(items) {
  const managed = new Set(foldersWithManifest(items));
  const parents = new Set(items.map(({ key }) => key.slice(0, key.lastIndexOf('/') + 1)));
  await forEachItem([...parents], async (parent) => {
    const folder = await managedFolder(parent);
    if (folder) managed.add(folder);
  });
  return [...managed];
}

/**
 * Shows what would change, and then swaps each key against the version in that preview.
 * @param {string} folder
 * @param {string} at
 * @param {boolean} onlyDeleted
 */
async function restoreFolder(folder, at, onlyDeleted) {
  const { items } = await differences(folder, at, { wanted: RESTORED_MAX, onlyDeleted });
  if (items.length > RESTORED_MAX) {
    const advice = `More than ${count(RESTORED_MAX, 'key')} differ. To undo all changes, run:`;
    const body = [h('p', {}, advice), revertCommand(folder, at)];
    return void (await ask({ title: 'Too many keys for the page', body, yes: 'Close', no: null }));
  }
  const managed = await managedAmong(items);
  /** @param {Api.DiffItem} item */
  const fate = (item) => {
    if (managed.some((it) => item.key.startsWith(it))) return 'Left to kvs apply';
    if (item.unknown) return 'Left alone, because this node does not know their past';
    if (!may.swap(item.key)) return 'Left alone, because they are read-only here';
    if (hasPassed(fromEnvelope(item.then)?.expiresAt))
      return 'Left alone, because that value has expired';
    if (!item.then) return 'To delete, because they did not exist then';
    return item.now ? 'To change back' : 'To bring back';
  };
  const groups = [...Map.groupBy(items, fate)].sort(([a], [b]) => b.localeCompare(a));
  const changes = groups.flatMap(([title, group]) => (title.startsWith('To ') ? group : []));
  const isAgreed = await ask({
    title: changes.length > 0 ? 'Restore this folder?' : 'The page can restore none of these keys',
    body: [
      h(
        'p',
        {},
        name(folder || 'Everything'),
        ' is compared with ',
        localTime(at).replace('T', ' '),
        '.',
      ),
      groups.map(([title, group]) =>
        h('div', {}, h('h3', {}, `${title}: ${count(group.length, 'key')}`), examples(group)),
      ),
      managed.map((it) => rollbackAdvice(it, at)),
    ],
    ...(changes.length > 0
      ? { yes: `Restore ${count(changes.length, 'key')}`, danger: true }
      : { yes: 'Close', no: null }),
  });
  if (!isAgreed || changes.length === 0) return;
  let [restored, expired, changed] = [0, 0, 0];
  let failure = '';
  await forEachItem(changes, async (item) => {
    const value = await readThen(item, at);
    if (hasPassed(value?.expiresAt)) expired++;
    else if (await writeKey(item.key, item.now, value, ttlFor(expiryOf(value), null))) restored++;
    else changed++;
  }).catch((error) => (failure = error.message));
  if (restored < changes.length) {
    const report = [
      `Restored ${number(restored)} of ${count(changes.length, 'key')}.`,
      expired > 0 && `${count(expired, 'value')} had expired by then.`,
      failure || (changed > 0 && 'The rest had changed in the meantime, and are still listed.'),
    ];
    throw new Error(report.filter(Boolean).join(' '));
  }
  reportWrite(folder, `Restored ${count(restored, 'key')}.`);
}
