// One key: its value, what is known about it, and its history.

import { getJson, path, pause, unless } from './api.js';
import { ask, badge, button, empty, facts, h, notice, show } from './dom.js';
import { draftAt } from './drafts.js';
import { editor } from './editor.js';
import { name, size, time, visible } from './format.js';
import { historyCard } from './history.js';
import { keyHref, trail } from './links.js';
import { live } from './live.js';
import { may, readOnlyNotice } from './session.js';
import { learnNames, nodeName, status } from './status.js';
import { swapKey } from './swap.js';
import { forms, isStrong, readValue, readWhole, showValue } from './value.js';
import { reportWrite } from './write.js';

const FORM_LABELS = { json: 'JSON', text: 'Text', image: 'Image', hex: 'Hex' };
/** How long the voters have to answer before the page shows this node's copy of a strong key. */
const VOTERS_MS = 300;

/**
 * Shows a key. Returns a function to call with each key that changes, or none if any may have.
 * @param {Element} place
 * @param {string} key
 * @param {URLSearchParams} query
 * @param {AbortSignal} signal
 * @returns {((changed?: string) => void) | null}
 */
export function keyPane(place, key, query, signal) {
  if (!may.read(key)) {
    show(place, h('div', { class: 'card' }, trail(key), empty('Your token cannot read this key.')));
    return null;
  }
  const slot = h('div', {});
  const main = h('div', { class: 'card stack' }, trail(key), slot);
  const history = historyCard(key, signal);
  show(place, main, history.element);
  /** Identifies what is on screen. */
  let shown = '';
  /** No watch tells when a write has been sent, or when the voters are back. */
  let isPending = false;
  /** @type {ReturnType<typeof editor> | undefined} */
  let onLatest;

  /** @param {Stored | null} value */
  const edit = async (value) => {
    onLatest ??= editor(place, { key, value });
    onLatest(value);
  };
  /** @param {Stored | null} value @param {boolean} isCopy */
  const view = async (value, isCopy) => {
    const isUnsent = Boolean(value) && (await checkUnsent(key, signal));
    isPending = isUnsent || isCopy;
    const state = `${value?.uuid} ${isCopy} ${isUnsent}`;
    await learnNames([value?.origin]);
    if (state !== shown) {
      const [heading, ...rest] = value
        ? await present(key, value, isUnsent, query, signal)
        : absent(key);
      const caveat =
        'This is the copy on this node, which may be behind. The voters have not confirmed it yet.';
      show(main, heading, isCopy && notice('warn', caveat), readOnlyNotice(key), rest);
    }
    shown = state;
    await history.load(value);
  };
  // A draft must stay within reach, even if it can no longer be saved.
  const isEditing = query.has('edit') && (may.swap(key) || draftAt(keyHref(key, { edit: '' })));
  const reload = live(signal, () => read(key, signal, isEditing ? edit : view), { slot });
  status.addEventListener('change', () => isPending && reload(), { signal });
  return (changed) => (changed === undefined || changed === key) && reload();
}

/**
 * Calls `use` with a key's value. If the voters are slow or away, this node's copy comes first.
 * @param {string} key
 * @param {AbortSignal} signal
 * @param {(value: Stored | null, isCopy: boolean) => Promise<void>} use
 */
async function read(key, signal, use) {
  if (!isStrong(key)) return use(await readValue(key, { signal }), false);
  const asked = unless(
    ['no_quorum', 'feature_disabled'],
    readValue(key, { signal }).then((value) => ({ value })),
  );
  if (!(await Promise.race([asked, pause(VOTERS_MS)])))
    await use(await readValue(key, { signal, consistency: 'local' }), true);
  const answer = await asked;
  if (answer) await use(answer.value, false);
}

/**
 * Whether this node is a site whose hub lacks the key's latest value.
 * @param {string} key
 * @param {AbortSignal} signal
 */
async function checkUnsent(key, signal) {
  if (!status.cluster?.site) return false;
  const latest = getJson(path('history', key, { limit: 1 }), signal);
  const history = await unless(['feature_disabled', 'key_not_found'], latest);
  return Boolean(history?.revisions[0]?.unsent);
}

/** @param {string} key */
function scope(key) {
  return isStrong(key) ? badge('strong', 'Strong') : badge('plain', 'Local');
}

/** @param {string} key */
function absent(key) {
  const create =
    may.swap(key) && h('a', { class: 'button', href: keyHref(key, { edit: '' }) }, 'Create it');
  return [
    trail(key, scope(key)),
    empty(
      'This key has no value',
      h('p', {}, 'It was deleted, has expired or was never written.'),
      create,
    ),
  ];
}

/**
 * @param {string} key
 * @param {Stored} value
 * @param {boolean} isUnsent
 * @param {URLSearchParams} query
 * @param {AbortSignal} signal
 */
async function present(key, value, isUnsent, query, signal) {
  const offered = forms(value);
  const form = offered.find((form) => form === query.get('as')) ?? offered[0];
  /** @param {Form} id */
  const choice = (id) =>
    h(
      'a',
      { href: keyHref(key, { as: id }), 'aria-current': id === form && 'true' },
      FORM_LABELS[id],
    );
  const shown = form === 'image' ? await readWhole(key, value, signal) : value;
  return [
    h(
      'div',
      { class: 'heading' },
      trail(key, scope(key), isUnsent && badge('warn', 'Not sent yet')),
      h(
        'div',
        { class: 'actions', 'data-version': value.uuid },
        may.swap(key) &&
          h('a', { class: 'button primary', href: keyHref(key, { edit: '' }) }, 'Edit'),
        button('Download', () => download(key, value)),
        may.swap(key) && button('Delete', () => remove(key, value), { class: 'danger' }),
      ),
    ),
    facts(
      ['Type', name(value.type)],
      ['Size', size(value.size)],
      ['Written', time(value.timestamp), ' on ', name(nodeName(value.origin))],
      ['Expires', value.expiresAt ? time(value.expiresAt) : 'Never'],
    ),
    h(
      'div',
      { class: 'heading' },
      h('div', { class: 'choices', role: 'group', 'aria-label': 'Show as' }, offered.map(choice)),
      h('span', { class: 'muted version' }, `Version ${value.uuid}`),
    ),
    await showValue(shown, form),
  ];
}

/** @param {string} key @param {Stored} value */
async function download(key, value) {
  const { bytes } = await readWhole(key, value);
  // With its own type, a value could be opened as a document of this origin.
  const href = URL.createObjectURL(new Blob([bytes], { type: 'application/octet-stream' }));
  h('a', { href, download: visible(key.split('/').at(-1) ?? key) }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

/** @param {string} key @param {Stored} value */
async function remove(key, value) {
  const body = h('p', {}, name(key), ' will be deleted on every node.');
  if (!(await ask({ title: 'Delete this key?', body, yes: 'Delete', danger: true }))) return;
  if (await swapKey(key, value, null)) reportWrite(key, 'Deleted.');
}
