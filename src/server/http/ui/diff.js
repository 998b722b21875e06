// Shows how two values differ, line by line. `null` stands for no value.

import { h } from './dom.js';
import { count, name, size, time } from './format.js';
import { nodeName } from './status.js';
import { HEX_BYTES_MAX, hexLines, isWhollyLoaded, linesOf, readable, textOf } from './value.js';

/** The search for common lines is quadratic. Beyond this, the lines in between count as changed. */
const CELLS_MAX = 4_000_000;
const ROWS_MAX = 300;
const LINE_CHARS_MAX = 400;
const CHANGED_CHARS_MAX = 2000;
const CONTEXT_CHARS = 60;
const CONTEXT_LINES = 3;
/** How far to look for the line that a changed one was made from. */
const NEAR_LINES = 10;

const TAGS = /** @type {const} */ ({ same: 'span', old: 'del', new: 'ins' });

/** @typedef {{kind: 'same' | 'old' | 'new', text: string, opposite?: {texts: string[], index: number}}} Line */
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
 * Counts the characters that two texts share at their start, and then at their end.
 * @param {string} one
 * @param {string} other
 */
function sharedEnds(one, other) {
  const most = Math.min(one.length, other.length);
  let [start, end] = [0, 0];
  while (start < most && one[start] === other[start]) start++;
  while (start + end < most && one.at(-1 - end) === other.at(-1 - end)) end++;
  return { start, end };
}

/**
 * Gives each changed line the lines that stand about opposite it, in the same run of changes.
 * @param {Line[]} rows
 */
function paired(rows) {
  /** @type {Record<'old' | 'new', string[]>} */
  let run = { old: [], new: [] };
  for (const row of rows) {
    if (row.kind === 'same') run = { old: [], new: [] };
    else
      row.opposite = {
        texts: run[row.kind === 'old' ? 'new' : 'old'],
        index: run[row.kind].push(row.text) - 1,
      };
  }
  return rows;
}

/** @param {string} text @param {number} head @param {number} tail */
function shortened(text, head, tail) {
  const hidden = text.length - head - tail;
  if (hidden <= CONTEXT_CHARS) return readable(text);
  const gap = h('span', { class: 'gap' }, `⟨${count(hidden, 'character')}⟩`);
  return [readable(text.slice(0, head)), gap, readable(text.slice(text.length - tail))];
}

/**
 * Shows a line. Of a long one that has changed, it marks and keeps the part that differs.
 * @param {Line} line
 */
function lineContent({ text: whole, opposite }) {
  const text = whole.replace(/\r$/, '');
  if (!opposite || text.length <= LINE_CHARS_MAX) return shortened(text || ' ', LINE_CHARS_MAX, 0);
  const { texts, index } = opposite;
  const { start, end } = texts
    .slice(Math.max(index - NEAR_LINES, 0), index + NEAR_LINES + 1)
    .map((other) => sharedEnds(text, other.replace(/\r$/, '')))
    .reduce((a, b) => (b.start + b.end > a.start + a.end ? b : a), { start: 0, end: 0 });
  const changed = text.slice(start, text.length - end);
  return [
    shortened(text.slice(0, start), 0, CONTEXT_CHARS),
    h('mark', {}, shortened(changed, CHANGED_CHARS_MAX / 2, CHANGED_CHARS_MAX / 2)),
    shortened(text.slice(text.length - end), CONTEXT_CHARS, 0),
  ];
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
  paired(rows).forEach((row, index) => {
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
    return h(TAGS[row.kind], {}, lineContent(row));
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
  const texts = values.map((value) => (value && textOf(value)) ?? '');
  const ends = texts.filter((text) => text.includes('\n')).map((text) => text.includes('\r\n'));
  return [
    values.some(isPartial) && h('p', { class: 'muted' }, 'Only the beginning is compared.'),
    new Set(ends).size > 1 &&
      h('p', { class: 'muted' }, 'One has CRLF line ends, and the other LF.'),
  ];
}

/**
 * Describes a change that no line shows. JSON is compared as if it had one layout.
 * @param {Value | null} before
 * @param {Value | null} after
 */
function withoutChangedLines(before, after) {
  if (!before) return after ? 'The key is created with an empty value.' : 'The key has no value.';
  if (!after) return 'The key’s empty value is deleted.';
  return textOf(before) === textOf(after) ? 'No lines changed.' : 'Only the layout changes.';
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
    isSame ? remark(withoutChangedLines(before, after)) : listing(folded(rows), 'Changes'),
    before &&
      after &&
      before.type !== after.type &&
      h('p', {}, 'The type changes from ', name(before.type), ' to ', name(after.type), '.'),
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
