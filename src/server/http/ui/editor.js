// The form that creates or replaces a value, from typed text or from a file.

import { badge, button, field, h, notice, show, whileBusy } from './dom.js';
import { draftAt, drafting, dropDraft, sendDraft } from './drafts.js';
import { expiryOf } from './expiry.js';
import { name, size, time } from './format.js';
import { keyHref, trail } from './links.js';
import { readOnlyNotice, refusal } from './session.js';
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
import { reportWrite, wasInDoubt } from './write.js';

/** Far above the default of `limits.value_bytes_max`, but small enough to hold in a tab. */
const FILE_BYTES_MAX = 256 << 20;
/** A line with more characters outside ASCII can take a browser minutes to lay out. */
const LINE_CHARS_MAX = 10_000;
/** More than any window has room for. A value can have too many lines to number them all. */
const LINE_NUMBERS = 300;

/**
 * Shows the form for the `value` of a `key`, or for a new key in a `folder`. Returns a function to
 * call with the key's latest value.
 * @param {Element} place
 * @param {{key?: string, value?: Stored | null, folder?: string}} target
 */
export function editor(place, { key, value: latest = null, folder = '' }) {
  const href = key ? keyHref(key, { edit: '' }) : keyHref(folder, { new: '' });
  const news = h('div', { role: 'status' });
  /** @type {Versioned | null} */
  let seen;

  function open() {
    seen = (draftAt(href) ?? { seen: latest }).seen;
    const { form, onShown } = newForm(href, key ?? folder, key, seen, news);
    place.replaceChildren(form);
    const mark = drafting(href, form, { label: key ?? 'a new key', seen, onDiscard: open });
    if (mark) news.before(mark);
    onShown();
    onLatest(latest);
  }

  /** @param {Stored | null} value */
  function onLatest(value) {
    latest = value;
    const text = wasInDoubt(value?.uuid)
      ? 'Your save has arrived after all.'
      : 'This key has changed since you began. When you save, you will see both values and can choose.';
    show(news, value?.uuid !== seen?.uuid && notice('warn', text));
  }

  open();
  return onLatest;
}

/**
 * Names the line ends in a text: `LF`, `CRLF`, `mixed`, or '' if it has none.
 * @param {string} text
 */
function lineEnds(text) {
  const found = [...new Set(text.match(/\r\n?|\n/g))].join('|');
  return { '': '', '\n': 'LF', '\r\n': 'CRLF' }[found] ?? 'mixed';
}

/**
 * Returns the text of a value, or `null` if a text area would change it or choke on it.
 * @param {Value} value
 */
function editableText(value) {
  const text = isWhollyLoaded(value) ? textOf(value) : null;
  /** @param {string} line */
  const isSlow = (line) => line.replace(/[ -~]/g, '').length > LINE_CHARS_MAX;
  return lineEnds(text ?? '') === 'mixed' || text?.split('\n').some(isSlow) ? null : text;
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

/**
 * @param {string} href
 * @param {string} id The key, or else the folder.
 * @param {string | undefined} key
 * @param {Versioned | null} value
 * @param {Element} news
 */
function newForm(href, id, key, value, news) {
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
  const keyInput = input({ name: 'key', value: /[\r\n]/.test(id) ? '' : id, required: true });
  const text = h(
    'textarea',
    {
      name: 'text',
      'aria-label': 'Value',
      spellcheck: 'false',
      autocapitalize: 'off',
      wrap: 'off',
    },
    original,
  );
  const file = h('input', { name: 'file', type: 'file', required: original === null });
  const type = input({ name: 'type', required: true, list: 'types', pattern: '[ -~]+' });
  const ownEnds = lineEnds(original ?? '');
  // A text area turns every line end into LF, so this remembers how to turn them back.
  const ends = input({ name: 'ends', hidden: true, value: ownEnds || 'LF' });
  const ttl = input({
    name: 'ttl',
    value: value?.expiresAt ? 'keep' : '',
    placeholder: 'Never (or 5m, 7d)',
  });
  const lines = numbered(text);
  const pasted = h('div', { role: 'status' });
  const problem = h('div', { role: 'alert' });
  const submit = h('button', { class: 'primary' }, value ? 'Save' : 'Create');

  const indent =
    value &&
    original &&
    forms(value).includes('json') &&
    button('Indent JSON', () => {
      checkJson(text.value);
      text.value = indented(text.value).join('') + (text.value.endsWith('\n') ? '\n' : '');
      text.dispatchEvent(new Event('input', { bubbles: true }));
    });

  // An input shows its default only until the user types in it.
  const suggestType = () => {
    const chosen = file.files?.[0];
    lines.element.hidden = Boolean(chosen);
    type.defaultValue = value
      ? value.type
      : typeFor(key ?? keyInput.value, chosen ? chosen.type || BINARY : TEXT);
  };
  suggestType();
  keyInput.addEventListener('input', suggestType);
  file.addEventListener('input', () => {
    const chosen = file.files?.[0];
    if (chosen && !key && /(^|\/)$/.test(keyInput.value)) keyInput.value += chosen.name;
    suggestType();
  });

  /** @param {DataTransfer | null} data @param {string} staying */
  function onInsert(data, staying) {
    const found = lineEnds(data?.getData('text/plain') ?? '');
    if (!found) return;
    if (!ownEnds && found !== 'mixed' && !staying.includes('\n')) ends.value = found;
    const change = `The pasted text has ${found} line ends. They will be saved as ${ends.value}, like all lines of this value. To keep every byte, upload a file.`;
    if (found !== ends.value) show(pasted, notice('warn', change));
    else if (!staying) show(pasted);
  }
  text.addEventListener('paste', ({ clipboardData }) =>
    onInsert(
      clipboardData,
      text.value.slice(0, text.selectionStart) + text.value.slice(text.selectionEnd),
    ),
  );
  text.addEventListener('drop', ({ dataTransfer }) => onInsert(dataTransfer, text.value));

  async function content() {
    const chosen = file.files?.[0];
    if (!chosen) return ends.value === 'CRLF' ? text.value.replaceAll('\n', '\r\n') : text.value;
    if (chosen.size > FILE_BYTES_MAX)
      throw new Error(`The file is ${size(chosen.size)}, which is too large for a value.`);
    return new Uint8Array(await chosen.arrayBuffer());
  }

  /** @param {string} target */
  const leave = (target) => element.isConnected && location.assign(keyHref(target));
  function cancel() {
    dropDraft(href);
    leave(id);
  }
  async function save() {
    show(problem);
    const target = key ?? keyInput.value;
    const why = refusal(target);
    if (why) throw new Error(why);
    const dropSent = sendDraft(href);
    const next = newValue(await content(), type.value);
    const after = ttl.value.trim() || undefined;
    const expiry = after === 'keep' ? expiryOf(value) : { after };
    // Whatever was typed during a slow write would be lost.
    /** @param {boolean} isLocked */
    const lock = (isLocked) =>
      [keyInput, text, type, ttl].forEach((control) =>
        control.toggleAttribute('readonly', isLocked),
      );
    lock(true);
    if (!(await swapKey(target, value, next, expiry).finally(() => lock(false)))) return;
    reportWrite(target, value ? 'Saved.' : 'Created.');
    dropSent();
    leave(target);
  }
  /** @param {Event} event */
  const onsubmit = (event) => {
    event.preventDefault();
    whileBusy(submit, save).catch((error) => show(problem, notice('bad', error.message)));
  };

  const element = h(
    'form',
    { class: 'card stack editor', onsubmit },
    h(
      'div',
      { class: 'heading' },
      key ? trail(key, isStrong(key) && badge('strong', 'Strong')) : h('h1', {}, 'New key'),
      h('div', { class: 'actions' }, indent, button('Cancel', cancel), submit),
    ),
    news,
    key && readOnlyNotice(key),
    pasted,
    problem,
    ends,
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

  const onShown = () => {
    suggestType();
    lines.update();
    if (key) return (original === null ? file : text).focus();
    keyInput.focus();
    keyInput.setSelectionRange(keyInput.value.length, keyInput.value.length);
  };
  return { form: element, onShown };
}
