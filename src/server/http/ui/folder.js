// A folder as a table of its keys, in which short values can be changed.
//
// A scan would also fetch all subfolders and whole values. So the table lists the folder, and reads
// the beginning of each value whose version it does not have yet.

import { forEachItem, hasFolder, hasKey, listFolder } from './api.js';
import { badge, button, empty, h, notice, show, whileBusy } from './dom.js';
import { draftAt, dropDraft, keepDraft, sendDraft } from './drafts.js';
import { deleteFolder } from './erase.js';
import { expiryOf } from './expiry.js';
import { name, size, time, visible } from './format.js';
import { keyHref, trail } from './links.js';
import { live } from './live.js';
import { MANIFEST } from './managed.js';
import { remember, rowsIn } from './place.js';
import { rolloutHref } from './rollout.js';
import { covers, may, readOnlyNotice, roots } from './session.js';
import { learnNames, nodeName, status } from './status.js';
import { swapKey } from './swap.js';
import { isStrong, newValue, readValue, textOf } from './value.js';
import { reportWrite } from './write.js';

const PAGE_ROWS = 50;
const POLL_MS = 2000;
const SHORT_BYTES_MAX = 200;

/**
 * Shows a folder. Returns a function to call with each key that changes, or none if any may have.
 * @param {Element} place
 * @param {string} folder
 * @param {URLSearchParams} query
 * @param {AbortSignal} signal
 * @returns {(changed?: string) => void}
 */
export function folderPane(place, folder, query, signal) {
  const prefix = folder.slice(0, -1);
  const isReadable = may.read(prefix);
  /** @type {Map<string, Row>} */
  const rows = new Map();
  let wanted = rowsIn(query, PAGE_ROWS);
  const body = h('tbody', {});
  const titles = ['Key', 'Value', 'Written', 'By'].map((title) => h('th', { scope: 'col' }, title));
  const table = h(
    'table',
    { class: 'folder', hidden: true },
    h('thead', {}, h('tr', {}, titles)),
    body,
  );
  const [slot, state] = [h('div', {}), h('div', {})];
  const source = h(
    'p',
    { class: 'muted', hidden: !isStrong(folder) },
    'This list shows the copies on this node, which can lag behind the voters.',
  );
  const managed = notice(
    'plain',
    'This folder is managed by kvs apply. ',
    h('a', { href: rolloutHref(prefix) }, 'See its rollout'),
  );
  managed.hidden = true;
  const remove = button('Delete folder', () => deleteFolder(prefix), {
    class: 'danger',
    hidden: true,
  });
  const heading = h(
    'div',
    { class: 'heading' },
    trail(folder, isStrong(folder) && badge('strong', 'Strong')),
    h(
      'div',
      { class: 'actions' },
      isReadable &&
        !isStrong(folder) &&
        h('a', { class: 'button', href: keyHref(folder, { at: '' }) }, 'Deleted keys'),
      remove,
    ),
  );
  show(
    place,
    h(
      'div',
      { class: 'card stack' },
      heading,
      isReadable && readOnlyNotice(folder),
      managed,
      table,
      slot,
      state,
      source,
    ),
  );

  /**
   * Adds and removes single rows, so that the focus and anything that was typed stay.
   * @param {Child[]} children
   */
  function arrange(children) {
    const ids = new Set(children.map(({ id }) => id));
    for (const [id, row] of rows) {
      if (ids.has(id) || row.isEditing) continue;
      row.element.remove();
      rows.delete(id);
    }
    let previous;
    for (const child of children) {
      const row = rows.get(child.id) ?? new Row(child, reload);
      row.child = child;
      if (!rows.has(child.id))
        body.insertBefore(row.element, previous ? previous.element.nextSibling : body.firstChild);
      rows.set(child.id, row);
      previous = row;
    }
  }

  async function load() {
    const { children, hasMore } = await (isReadable
      ? listFolder(prefix, wanted, signal)
      : listRoots(prefix, signal));
    arrange(children);
    managed.hidden = !rows.has(folder + MANIFEST);
    table.hidden = rows.size === 0;
    remove.hidden = table.hidden || !prefix || !isReadable || !may.swap(folder);
    show(
      state,
      table.hidden &&
        empty(
          isReadable ? 'This folder is empty' : 'There are no keys here that your token can read',
        ),
      hasMore &&
        button('Show more', () => {
          remember({ rows: (wanted += PAGE_ROWS) });
          reload('now');
        }),
    );
    await forEachItem([...rows.values()], (row) => row.load(signal));
  }
  // The view's one watch covers only one of the prefixes that such a list is made of.
  const reload = live(signal, load, { slot, everyMs: isReadable ? Infinity : POLL_MS });
  const onStatus = () => {
    // No watch tells when a write has been sent.
    if ([...rows.values()].some(({ child }) => child.isUnsent)) reload();
  };
  status.addEventListener('change', onStatus, { signal });
  return (changed) => (changed === undefined || changed.startsWith(folder)) && reload();
}

/**
 * Lists what the token can read under a prefix that it cannot read as a whole.
 * @param {string} prefix
 * @param {AbortSignal} signal
 */
async function listRoots(prefix, signal) {
  const children = [];
  for (const root of roots().filter((root) => covers(prefix, root))) {
    const label = prefix ? root.slice(prefix.length + 1) : root;
    if (await hasKey(root, signal)) children.push({ id: root, label });
    if (await hasFolder(root, signal)) children.push({ id: `${root}/`, label });
  }
  return { children, hasMore: false };
}

class Row {
  isEditing = false;
  /** @type {Stored | null} */
  #value = null;
  #reload;
  #mark = h('span', {});
  #content = h('td', {});
  #age = h('td', { class: 'muted' });
  #writer = h('td', { class: 'muted' });

  /** @param {Child} child @param {() => void} reload */
  constructor(child, reload) {
    this.child = child;
    this.#reload = reload;
    const link = h(
      'a',
      { href: keyHref(child.id) },
      name(child.label),
      child.id.endsWith('/') && '/',
    );
    this.element = h(
      'tr',
      {},
      h('th', { scope: 'row' }, link, this.#mark),
      this.#content,
      this.#age,
      this.#writer,
    );
  }

  /** @param {AbortSignal} [signal] */
  async load(signal) {
    const { id, uuid, isUnsent } = this.child;
    if (id.endsWith('/')) return;
    show(this.#mark, isUnsent && badge('warn', 'Not sent'));
    if (uuid && uuid === this.#value?.uuid) return;
    const value = await readValue(id, { signal, consistency: 'local', bytesMax: SHORT_BYTES_MAX });
    await learnNames([value?.origin]);
    this.#value = value;
    show(this.#age, value && time(value.timestamp));
    show(this.#writer, value && name(nodeName(value.origin)));
    if (!this.isEditing) this.#showValue();
  }

  #showValue() {
    const value = this.#value;
    // `show` would keep a button that looks the same, but edits an older version.
    show(this.#content, value && h('div', { 'data-uuid': value.uuid }, this.#preview(value)));
  }

  /** @param {Stored} value */
  #preview(value) {
    const text = textOf(value);
    if (text === null)
      return h('span', { class: 'preview muted' }, name(value.type), ' · ', size(value.size));
    // Values from `echo` or from a file end with a line break, which an edit keeps.
    const line = text.replace(/\r?\n$/, '');
    const isWhole = value.size <= SHORT_BYTES_MAX;
    const shown = line
      ? h('code', {}, visible(line.replace(/\s*[\n\t]\s*/g, ' ')), !isWhole && '…')
      : h('span', { class: 'muted' }, 'Empty');
    if (!isWhole || visible(line) !== line || !may.swap(this.child.id))
      return h('span', { class: 'preview' }, shown);
    return button(shown, () => this.#edit(value, line, text.slice(line.length)), {
      class: 'preview',
      title: 'Change this value',
    });
  }

  /** @param {Stored} value @param {string} line @param {string} ending */
  #edit(value, line, ending) {
    const { id: key, label } = this.child;
    const href = keyHref(key, { edit: '' });
    if (draftAt(href)) return location.assign(href);
    const input = h('input', {
      value: line,
      'aria-label': `Value of ${visible(label)}`,
      spellcheck: 'false',
      autocapitalize: 'off',
    });
    const submit = h('button', { class: 'primary' }, 'Save');
    const problem = h('div', { role: 'alert' });
    const close = () => {
      const hadFocus = form.contains(document.activeElement);
      this.isEditing = false;
      this.#showValue();
      if (hadFocus) this.element.querySelector('a')?.focus();
      this.#reload();
    };
    const cancel = () => {
      dropDraft(href);
      close();
    };
    const save = async () => {
      const dropSent = sendDraft(href);
      const next = newValue(input.value + ending, value.type);
      show(problem);
      input.readOnly = true;
      const swapped = swapKey(key, value, next, expiryOf(value));
      if (!(await swapped.finally(() => (input.readOnly = false)))) return;
      reportWrite(key, 'Saved.');
      dropSent();
      // The old value must not come back until the table next loads.
      this.#value = null;
      await this.load().catch(() => {});
      if (form.isConnected) close();
    };
    const form = h('form', {}, input, submit, button('Cancel', cancel), problem);
    // If the user leaves, the editor continues this draft.
    form.addEventListener('input', () =>
      keepDraft(href, { label: key, seen: value, form, fields: { text: input.value + ending } }),
    );
    form.addEventListener('keydown', (event) => event.key === 'Escape' && cancel());
    /** An input would join the lines. @param {Event} event @param {DataTransfer | null} data */
    const refuseLines = (event, data) => {
      if (!/[\r\n][^\r\n]/.test(data?.getData('text/plain') ?? '')) return;
      event.preventDefault();
      const link = h('a', { href }, 'Open the editor');
      show(problem, notice('warn', 'Several lines do not fit here, so nothing was pasted. ', link));
    };
    input.addEventListener('paste', (event) => refuseLines(event, event.clipboardData));
    input.addEventListener('drop', (event) => refuseLines(event, event.dataTransfer));
    form.addEventListener('submit', (event) => {
      event.preventDefault();
      whileBusy(submit, save).catch((error) => show(problem, notice('bad', error.message)));
    });
    this.isEditing = true;
    show(this.#content, form);
    input.focus();
    input.select();
  }
}
