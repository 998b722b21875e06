// One key: its value, what is known about it, and its history.

import { getJson, path, reloader, unless } from './api.js';
import { ask, badge, button, empty, facts, h, loading, notice, show, toast } from './dom.js';
import { editor } from './editor.js';
import { name, size, time, visible } from './format.js';
import { historyCard } from './history.js';
import { keyHref, trail } from './links.js';
import { may } from './session.js';
import { learnNames, nodeName, status } from './status.js';
import { forms, isStrong, readValue, readWhole, showValue } from './value.js';
import { swap } from './write.js';

const FORM_LABELS = { json: 'JSON', text: 'Text', image: 'Image', hex: 'Hex' };

/** Shows a key. Returns a function to call with each key that changes, or none if any may have. */
export function keyPane(place, key, query, signal) {
  if (!may.read(key)) {
    show(place, h('div', { class: 'card' }, trail(key), empty('Your token cannot read this key.')));
    return null;
  }
  const main = h('div', { class: 'card stack' }, trail(key), loading());
  const fail = (error) => {
    // Once there is a value, it stays, and the banner explains why it may be out of date.
    if (shown === undefined) show(main, trail(key), notice('bad', error.message));
  };
  /** The version on screen, or `null` if the key has no value. */
  let shown;
  let reload;
  if (query.has('edit') && may.swap(key)) {
    show(place, main);
    let onNewer;
    reload = reloader(
      signal,
      async () => {
        const value = await readValue(key, signal);
        if (shown === undefined) onNewer = editor(place, { key, value });
        shown = value?.uuid ?? null;
        onNewer(value);
      },
      fail,
    );
  } else {
    const history = historyCard(key, signal);
    show(place, main, history.element);
    // No watch tells when a write has been sent.
    let isUnsent;
    status.addEventListener('change', () => isUnsent && reload(), { signal });
    reload = reloader(
      signal,
      async () => {
        const value = await readValue(key, signal);
        isUnsent = Boolean(value) && (await checkUnsent(key, signal));
        const state = value && `${value.uuid} ${value.isCopy} ${isUnsent}`;
        await learnNames([value?.origin]);
        if (state !== shown)
          show(
            main,
            value ? await present(key, { ...value, isUnsent }, query, signal) : absent(key),
          );
        shown = state;
        await history.load(value);
      },
      fail,
    );
  }
  reload();
  return (changed) => (changed === undefined || changed === key) && reload();
}

/** Whether this node is a site whose hub lacks the key's latest value. */
async function checkUnsent(key, signal) {
  if (!status.cluster?.site) return false;
  const latest = getJson(path('history', key, { limit: 1 }), signal);
  const history = await unless(['feature_disabled', 'key_not_found'], latest);
  return Boolean(history?.revisions[0]?.unsent);
}

function scope(key) {
  return isStrong(key) ? badge('strong', 'Strong') : badge('plain', 'Local');
}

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

async function present(key, value, query, signal) {
  const offered = forms(value);
  const form = offered.includes(query.get('as')) ? query.get('as') : offered[0];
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
      trail(key, scope(key), value.isUnsent && badge('warn', 'Not sent yet')),
      h(
        'div',
        { class: 'actions', 'data-version': value.uuid },
        may.swap(key) &&
          h('a', { class: 'button primary', href: keyHref(key, { edit: '' }) }, 'Edit'),
        button('Download', () => download(key, value)),
        may.swap(key) && button('Delete', () => remove(key, value), { class: 'danger' }),
      ),
    ),
    value.isCopy &&
      notice(
        'warn',
        'No majority of the voters is answering. This is the copy on this node, which may be behind.',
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

async function download(key, value) {
  const { bytes } = await readWhole(key, value);
  // With its own type, a value could be opened as a document of this origin.
  const href = URL.createObjectURL(new Blob([bytes], { type: 'application/octet-stream' }));
  h('a', { href, download: visible(key.split('/').at(-1)) }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

async function remove(key, value) {
  const body = h('p', {}, name(key), ' will be deleted on every node.');
  if (!(await ask({ title: 'Delete this key?', body, yes: 'Delete', danger: true }))) return;
  if (await swap(key, value.uuid, null)) toast('Deleted.');
}
