// The form that creates or replaces a value, from typed text or from a file.

import { badge, button, field, h, notice, show, whileBusy } from './dom.js';
import { name, size, time } from './format.js';
import { keyHref, trail } from './links.js';
import { may, refusal } from './session.js';
import { swapKey } from './swap.js';
import {
  BINARY,
  TEXT,
  checkJson,
  forms,
  indented,
  isStrong,
  isWhollyLoaded,
  newValue,
  textOf,
  typeFor,
} from './value.js';
import { reportWrite } from './write.js';

/** Far above the default of `limits.value_bytes_max`, but small enough to hold in a tab. */
const FILE_BYTES_MAX = 256 << 20;
/** A line with more characters outside ASCII can take a browser minutes to lay out. */
const LINE_CHARS_MAX = 10_000;
/** More than any window has room for. A value can have too many lines to number them all. */
const LINE_NUMBERS = 300;

/** @typedef {{element: Element, onLatest(latest: Stored | null): void, onShown(): void}} Draft */

/**
 * Unsaved forms by key or folder. They survive a visit to another view, with their version.
 * @type {Map<string, Draft>}
 */
const drafts = new Map();
addEventListener('beforeunload', (event) => drafts.size > 0 && event.preventDefault());

/**
 * Shows the form for the `value` of a `key`, or for a new key in a `folder`. Returns a function to
 * call with the key's latest value.
 * @param {Element} place
 * @param {{key?: string, value?: Stored | null, folder?: string}} target
 */
export function editor(place, { key, value = null, folder = '' }) {
  const id = key ?? folder;
  const form = drafts.get(id) ?? newForm(id, key, value);
  show(place, form.element);
  form.onShown();
  return form.onLatest;
}

/**
 * Returns the text of a value, or `null` if a text area would change it or choke on it.
 * @param {Value} value
 */
function editableText(value) {
  const text = isWhollyLoaded(value) ? textOf(value) : null;
  const hasMixedBreaks = text?.includes('\r') && /\r(?!\n)|(?<!\r)\n/.test(text);
  /** @param {string} line */
  const isSlow = (line) => line.replace(/[ -~]/g, '').length > LINE_CHARS_MAX;
  return hasMixedBreaks || text?.split('\n').some(isSlow) ? null : text;
}

/**
 * Puts line numbers beside a text area whose lines do not wrap.
 * @param {HTMLTextAreaElement} area
 */
function numbered(area) {
  const numbers = h('pre', {});
  const update = () => {
    const lines = area.value.split('\n').length;
    const height = parseFloat(getComputedStyle(area).lineHeight);
    const above = Math.max(Math.floor(area.scrollTop / height) - 1, 0);
    const length = Math.min(lines - above, LINE_NUMBERS);
    numbers.textContent = Array.from({ length }, (_, index) => above + index + 1).join('\n');
    numbers.style.top = `${above * height - area.scrollTop}px`;
    element.style.setProperty('--digits', String(String(lines).length));
  };
  area.addEventListener('input', update);
  area.addEventListener('scroll', update);
  const element = h(
    'div',
    { class: 'numbered' },
    h('div', { 'aria-hidden': 'true' }, numbers),
    area,
  );
  return { element, update };
}

/** @param {string} id @param {string | undefined} key @param {Stored | null} value */
function newForm(id, key, value) {
  const original = value ? editableText(value) : '';
  /** @param {Attributes} attributes */
  const input = (attributes) =>
    h('input', {
      spellcheck: 'false',
      autocomplete: 'off',
      autocapitalize: 'off',
      ...attributes,
    });
  // An input would drop a line break, and name another folder.
  const keyInput = input({ value: /[\r\n]/.test(id) ? '' : id, required: true });
  const text = h(
    'textarea',
    { 'aria-label': 'Value', spellcheck: 'false', autocapitalize: 'off', wrap: 'off' },
    original,
  );
  const file = h('input', { type: 'file', required: original === null });
  const type = input({ required: true, list: 'types', pattern: '[ -~]+' });
  const ttl = input({
    value: value?.expiresAt ? 'keep' : '',
    placeholder: 'Never (or 5m, 7d)',
  });
  const lines = numbered(text);
  const news = h('div', { role: 'status' });
  const problem = h('div', { role: 'alert' });
  const submit = h('button', { class: 'primary' }, value ? 'Save' : 'Create');

  const indent =
    value &&
    original &&
    forms(value).includes('json') &&
    button('Indent JSON', () => {
      checkJson(text.value);
      text.value = indented(text.value).join('');
      lines.update();
    });

  // An input shows its default only until the user types in it.
  const suggestType = () => {
    const chosen = file.files?.[0];
    type.defaultValue = typeFor(
      key ?? keyInput.value,
      chosen ? chosen.type || BINARY : (value?.type ?? TEXT),
    );
  };
  suggestType();
  keyInput.addEventListener('input', suggestType);
  file.addEventListener('change', () => {
    const chosen = file.files?.[0];
    lines.element.hidden = Boolean(chosen);
    if (chosen && !key && /(^|\/)$/.test(keyInput.value)) keyInput.value += chosen.name;
    suggestType();
  });

  async function content() {
    const chosen = file.files?.[0];
    // A text area turns every line break into \n.
    if (!chosen)
      return original?.includes('\r\n') ? text.value.replaceAll('\n', '\r\n') : text.value;
    if (chosen.size > FILE_BYTES_MAX)
      throw new Error(`The file is ${size(chosen.size)}, which is too large for a value.`);
    return new Uint8Array(await chosen.arrayBuffer());
  }

  /** @param {string} target */
  const leave = (target) => {
    drafts.delete(id);
    if (element.isConnected) location.assign(keyHref(target));
  };
  async function save() {
    show(problem);
    const target = key ?? keyInput.value;
    if (!may.swap(target)) throw new Error(refusal(target));
    const next = newValue(await content(), type.value);
    // Whatever was typed during a slow write would be lost.
    /** @param {boolean} isLocked */
    const lock = (isLocked) =>
      [keyInput, text, type, ttl].forEach((control) =>
        control.toggleAttribute('readonly', isLocked),
      );
    lock(true);
    if (!(await swapKey(target, value, next, ttl.value.trim() || null).finally(() => lock(false))))
      return;
    reportWrite(target, value ? 'Saved.' : 'Created.');
    leave(target);
  }
  /** @param {Event} event */
  const onsubmit = (event) => {
    event.preventDefault();
    whileBusy(submit, save).catch((error) => show(problem, notice('bad', error.message)));
  };

  const element = h(
    'form',
    { class: 'card stack editor', onsubmit, oninput: () => drafts.set(id, form) },
    h(
      'div',
      { class: 'heading' },
      key ? trail(key, isStrong(key) && badge('strong', 'Strong')) : h('h1', {}, 'New key'),
      h(
        'div',
        { class: 'actions' },
        indent,
        button('Cancel', () => leave(id)),
        submit,
      ),
    ),
    news,
    problem,
    !key &&
      field('Key', keyInput, [
        'Use / for folders. Writes need a majority of the voters if the key starts with ',
        name('strong/'),
        '.',
      ]),
    original === null
      ? notice('plain', 'This value cannot be edited as text. You can replace it with a file.')
      : lines.element,
    h(
      'div',
      { class: 'options' },
      field('Content type', type),
      field(
        'Expires after',
        ttl,
        value?.expiresAt && ['With “keep”, it expires ', time(value.expiresAt), '.'],
      ),
      field(original === null ? 'Upload a file' : 'Or upload a file', file),
    ),
    h(
      'datalist',
      { id: 'types' },
      [TEXT, 'application/json', BINARY].map((type) => h('option', { value: type })),
    ),
  );

  /** @param {Stored | null} latest */
  const onLatest = (latest) =>
    show(
      news,
      latest?.uuid !== value?.uuid &&
        notice(
          'warn',
          'This key has changed since you began. When you save, you will see both values and can choose.',
        ),
    );
  const onShown = () => {
    lines.update();
    if (key) return (original === null ? file : text).focus();
    keyInput.focus();
    keyInput.setSelectionRange(keyInput.value.length, keyInput.value.length);
  };
  /** @type {Draft} */
  const form = { element, onLatest, onShown };
  return form;
}
