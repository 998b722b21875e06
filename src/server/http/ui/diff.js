// Shows how two values differ, line by line. `null` stands for no value.

import { h } from './dom.js';
import { count, name, size, time } from './format.js';
import { nodeName } from './status.js';
import { HEX_BYTES_MAX, hexLines, isWhollyLoaded, linesOf, readable } from './value.js';

/** The search for common lines is quadratic. Beyond this, the lines in between count as changed. */
const CELLS_MAX = 4_000_000;
const ROWS_MAX = 300;
const LINE_CHARS_MAX = 400;
const CONTEXT_LINES = 3;

const TAGS = /** @type {const} */ ({ same: 'span', old: 'del', new: 'ins' });

/** @typedef {{kind: 'same' | 'old' | 'new', text: string}} Line */
/** @typedef {Line | {kind: 'gap', lines: number}} Row */
/**
 * @typedef {object} Side
 * @property {string} title
 * @property {Value | Stored | null} value
 * @property {Api.Write | null} [by] The write, which for a delete is all that names its node.
 * @property {Content} [action]
 */

/** @param {Value | null} value */
function comparable(value) {
  if (!value?.bytes || value.size === 0) return [];
  return linesOf(value) ?? hexLines(value.bytes);
}

/**
 * Returns the lines of both, each marked with where it occurs.
 * @param {string[]} before
 * @param {string[]} after
 */
function compare(before, after) {
  let start = 0;
  while (start < Math.min(before.length, after.length) && before[start] === after[start]) start++;
  let end = 0;
  while (
    start + end < Math.min(before.length, after.length) &&
    before.at(-1 - end) === after.at(-1 - end)
  )
    end++;
  const old = before.slice(start, before.length - end);
  const fresh = after.slice(start, after.length - end);

  // common[i * width + j] is the length of the longest common subsequence from old[i] and fresh[j].
  const width = fresh.length + 1;
  const isSmall = (old.length + 1) * width <= CELLS_MAX;
  const common = new Uint16Array(isSmall ? (old.length + 1) * width : 0);
  for (let i = old.length - 1; isSmall && i >= 0; i--) {
    for (let j = fresh.length - 1; j >= 0; j--) {
      const at = i * width + j;
      common[at] =
        old[i] === fresh[j]
          ? common[at + width + 1] + 1
          : Math.max(common[at + width], common[at + 1]);
    }
  }

  /** @param {string} text @returns {Line} */
  const same = (text) => ({ text, kind: 'same' });
  const rows = before.slice(0, start).map(same);
  for (let i = 0, j = 0; i < old.length || j < fresh.length;) {
    const dropsOld =
      i < old.length &&
      (j === fresh.length || !(common[i * width + j + 1] > common[(i + 1) * width + j]));
    if (old[i] === fresh[j]) {
      rows.push(same(old[i++]));
      j++;
    } else {
      rows.push(dropsOld ? { text: old[i++], kind: 'old' } : { text: fresh[j++], kind: 'new' });
    }
  }
  return rows.concat(before.slice(before.length - end).map(same));
}

/**
 * Starts each long changed line shortly before it first differs from its counterpart.
 * @param {Line[]} rows
 */
function aligned(rows) {
  const fresh = rows.filter(({ kind }) => kind === 'new');
  rows
    .filter(({ kind }) => kind === 'old')
    .slice(0, fresh.length)
    .forEach((old, index) => {
      let same = 0;
      while (same < old.text.length && old.text[same] === fresh[index].text[same]) same++;
      if (same < LINE_CHARS_MAX / 2) return;
      for (const row of [old, fresh[index]])
        row.text = `…${row.text.slice(same - LINE_CHARS_MAX / 10)}`;
    });
  return rows;
}

/**
 * Replaces each long run of unchanged lines with a `gap`.
 * @param {Line[]} rows
 */
function folded(rows) {
  /** @param {number} index */
  const isNearChange = (index) =>
    rows
      .slice(Math.max(index - CONTEXT_LINES, 0), index + CONTEXT_LINES + 1)
      .some((row) => row.kind !== 'same');
  /** @type {Row[]} */
  const kept = [];
  aligned(rows).forEach((row, index) => {
    const last = kept.at(-1);
    if (rows.length <= 12 || isNearChange(index)) kept.push(row);
    else if (last?.kind === 'gap') last.lines++;
    else kept.push({ kind: 'gap', lines: 1 });
  });
  return kept;
}

/** @param {Row[]} rows @param {string} label */
function listing(rows, label) {
  /** @param {Row} row */
  const line = (row) => {
    if (row.kind === 'gap') return h('span', { class: 'gap' }, count(row.lines, 'unchanged line'));
    const { kind, text } = row;
    const shown =
      readable(text.slice(0, LINE_CHARS_MAX).replace(/\r$/, '')) +
      (text.length > LINE_CHARS_MAX ? '…' : '');
    return h(TAGS[kind], {}, shown || ' ');
  };
  return h(
    'pre',
    { class: 'value diff', tabindex: 0, role: 'group', 'aria-label': label },
    rows.slice(0, ROWS_MAX).map(line),
    rows.length > ROWS_MAX &&
      h('span', { class: 'gap' }, `${count(rows.length - ROWS_MAX, 'more line')} not shown`),
  );
}

/** @param {Content} text */
const remark = (text) => h('p', { class: 'value muted' }, text);

/** @param {(Value | null)[]} values */
function caveat(...values) {
  /** @param {Value | null} value */
  const isPartial = (value) =>
    value?.bytes &&
    (!isWhollyLoaded(value) || (linesOf(value) === null && value.size > HEX_BYTES_MAX));
  return values.some(isPartial) && h('p', { class: 'muted' }, 'Only the beginning is compared.');
}

/**
 * Shows what changed from `before` to `after`.
 * @param {Value | null} before
 * @param {Value | null} after
 */
export function difference(before, after) {
  if ([before, after].some((value) => value && !value.bytes)) {
    return remark(
      'This value or the one before it is too large to compare, or is no longer stored.',
    );
  }
  const rows = compare(comparable(before), comparable(after));
  const isSame = rows.every((row) => row.kind === 'same');
  return [
    isSame ? remark('No lines changed.') : listing(folded(rows), 'Changes'),
    caveat(before, after),
  ];
}

/**
 * Shows two values next to each other.
 * @param {Side} left
 * @param {Side} right
 */
export function sideBySide(left, right) {
  const rows = folded(compare(comparable(left.value), comparable(right.value)));
  /** @param {Side} side @param {'old' | 'new'} otherKind */
  const side = ({ title, value, by, action }, otherKind) => {
    const written = value && 'origin' in value ? value : by;
    /** @type {Element} */
    let content = remark('No value: the key is deleted.');
    if (value?.bytes && value.size > 0)
      content = listing(
        rows.filter(({ kind }) => kind !== otherKind),
        title,
      );
    else if (value)
      content = remark(
        value.size === 0
          ? 'The value is empty.'
          : 'The value is too large to show, or is no longer stored.',
      );
    return h(
      'div',
      { class: 'side' },
      h('h3', {}, title),
      h(
        'p',
        { class: 'muted' },
        written && [
          value ? 'Written ' : 'Deleted ',
          time(written.timestamp),
          ' on ',
          name(nodeName(written.origin)),
          value && ' · ',
        ],
        value?.type && [name(value.type), ' · ', size(value.size)],
        value?.expiresAt && [' · expiry ', time(value.expiresAt)],
      ),
      content,
      h('div', {}, action),
    );
  };
  return [
    h('div', { class: 'sides' }, side(left, 'new'), side(right, 'old')),
    caveat(left.value, right.value),
  ];
}
