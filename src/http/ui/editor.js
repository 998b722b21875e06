// The form that creates or replaces a value, from typed text or from a file.

import { badge, button, field, h, notice, show, toast, whileBusy } from './dom.js';
import { name, size, time } from './format.js';
import { keyHref, trail } from './links.js';
import { may, refusal } from './session.js';
import {
  forms,
  indented,
  isJsonType,
  isStrong,
  isWhollyLoaded,
  jsonError,
  textOf,
} from './value.js';
import { swap } from './write.js';

const TEXT = 'text/plain; charset=utf-8';
const BINARY = 'application/octet-stream';
/** Far above the default of `limits.value_bytes_max`, but small enough to hold in a tab. */
const FILE_BYTES_MAX = 256 << 20;
/** A line with more characters outside ASCII can take a browser minutes to lay out. */
const LINE_CHARS_MAX = 10_000;

/** Unsaved forms by key or folder. They survive a visit to another view, with their version. */
const drafts = new Map();
addEventListener('beforeunload', (event) => drafts.size > 0 && event.preventDefault());

/**
 * Shows the form for the `value` of a `key`, or for a new key in a `folder`. Returns a function to
 * call with the key's latest value.
 */
export function editor(place, { key, value, folder }) {
  const id = key ?? folder;
  const form = drafts.get(id) ?? newForm(id, key, value);
  show(place, form.element);
  const first = form.element.querySelector('.first');
  first.focus();
  if (!key) first.setSelectionRange(first.value.length, first.value.length);
  return form.onLatest;
}

/** Returns the text of a value, or `null` if a text area would change it or choke on it. */
function editableText(value) {
  const text = isWhollyLoaded(value) ? textOf(value) : null;
  const hasMixedBreaks = text?.includes('\r') && /\r(?!\n)|(?<!\r)\n/.test(text);
  const isSlow = (line) => line.replace(/[ -~]/g, '').length > LINE_CHARS_MAX;
  return hasMixedBreaks || text?.split('\n').some(isSlow) ? null : text;
}

function newForm(id, key, value) {
  const original = value ? editableText(value) : '';
  const input = (attributes) =>
    h('input', {
      spellcheck: 'false',
      autocomplete: 'off',
      autocapitalize: 'off',
      ...attributes,
    });
  // An input would drop a line break, and name another folder.
  const keyInput = input({ value: /[\r\n]/.test(id) ? '' : id, required: true, class: 'first' });
  const text = h('textarea', { spellcheck: 'false', rows: 12, class: key && 'first' }, original);
  const file = h('input', {
    type: 'file',
    required: original === null,
    class: original === null && 'first',
  });
  const type = input({
    value: value?.type ?? TEXT,
    required: true,
    list: 'types',
    pattern: '[ -~]+',
  });
  const ttl = input({ value: value?.expiresAt ? 'keep' : '', placeholder: 'Never' });
  const textField = field('Value', text);
  const news = h('div', { role: 'status' });
  const problem = h('div', { role: 'alert' });
  const submit = h('button', { class: 'primary' }, value ? 'Save' : 'Create');

  const indent =
    value &&
    original &&
    forms(value).includes('json') &&
    button('Indent JSON', () => {
      const invalid = jsonError(text.value);
      if (invalid) throw new Error(`The value is not valid JSON (${invalid}).`);
      text.value = indented(text.value).join('');
    });

  file.addEventListener('change', () => {
    const [chosen] = file.files;
    textField.hidden = Boolean(chosen);
    if (!chosen) return;
    type.value = chosen.type || BINARY;
    if (!key && /(^|\/)$/.test(keyInput.value)) keyInput.value += chosen.name;
  });

  async function content() {
    const [chosen] = file.files;
    if (chosen?.size > FILE_BYTES_MAX)
      throw new Error(`The file is ${size(chosen.size)}, which is too large for a value.`);
    if (chosen) return new Uint8Array(await chosen.arrayBuffer());
    const invalid = isJsonType(type.value) && jsonError(text.value);
    if (invalid)
      throw new Error(
        `The value is not valid JSON (${invalid}). Correct it, or change the content type.`,
      );
    // A text area turns every line break into \n.
    return new TextEncoder().encode(
      original.includes('\r\n') ? text.value.replaceAll('\n', '\r\n') : text.value,
    );
  }

  const leave = (target) => {
    drafts.delete(id);
    if (element.isConnected) location.assign(keyHref(target));
  };
  async function save() {
    show(problem);
    const target = key ?? keyInput.value;
    if (!may.swap(target)) throw new Error(refusal(target));
    const bytes = await content();
    const next = { bytes, size: bytes.length, type: type.value };
    // Whatever was typed during a slow write would be lost.
    const lock = (isLocked) =>
      [keyInput, text, type, ttl].forEach((control) =>
        control.toggleAttribute('readonly', isLocked),
      );
    lock(true);
    if (
      !(await swap(target, value?.uuid, next, ttl.value.trim() || null).finally(() => lock(false)))
    )
      return;
    toast(value ? 'Saved.' : 'Created.');
    leave(target);
  }
  const onsubmit = (event) => {
    event.preventDefault();
    whileBusy(submit, save).catch((error) => show(problem, notice('bad', error.message)));
  };

  const element = h(
    'form',
    { class: 'card stack', onsubmit, oninput: () => drafts.set(id, form) },
    key ? trail(key, isStrong(key) && badge('strong', 'Strong')) : h('h1', {}, 'New key'),
    news,
    !key &&
      field('Key', keyInput, [
        'Use / for folders. Writes need a majority of the voters if the key starts with ',
        name('strong/'),
        '.',
      ]),
    original === null
      ? notice('plain', 'This value cannot be edited as text. You can replace it with a file.')
      : textField,
    field(original === null ? 'Upload a file' : 'Or upload a file', file),
    h(
      'div',
      { class: 'pair' },
      field('Content type', type),
      field(
        'Expires after',
        ttl,
        value?.expiresAt
          ? ['With “keep”, it expires ', time(value.expiresAt), '.']
          : 'Such as 30s, 10m, 12h or 7d.',
      ),
    ),
    h(
      'datalist',
      { id: 'types' },
      [TEXT, 'application/json', BINARY].map((type) => h('option', { value: type })),
    ),
    problem,
    h(
      'div',
      { class: 'actions' },
      submit,
      button('Cancel', () => leave(id)),
      indent,
    ),
  );

  const onLatest = (latest) =>
    show(
      news,
      latest?.uuid !== value?.uuid &&
        notice(
          'warn',
          'This key has changed since you began. When you save, you will see both values and can choose.',
        ),
    );
  const form = { element, onLatest };
  return form;
}
