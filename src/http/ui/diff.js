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

function comparable(value) {
  if (!value?.bytes || value.size === 0) return [];
  return linesOf(value) ?? hexLines(value.bytes);
}

/** Returns the lines of both as `{text, kind}`, where `kind` is `same`, `old` or `new`. */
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

/** Starts each long changed line shortly before it first differs from its counterpart. */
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

/** Replaces each long run of unchanged lines with a `gap`. */
function folded(rows) {
  const isNearChange = (index) =>
    rows
      .slice(Math.max(index - CONTEXT_LINES, 0), index + CONTEXT_LINES + 1)
      .some((row) => row.kind !== 'same');
  const kept = [];
  rows.forEach((row, index) => {
    if (rows.length <= 12 || isNearChange(index)) kept.push(row);
    else if (kept.at(-1)?.kind === 'gap') kept.at(-1).lines++;
    else kept.push({ kind: 'gap', lines: 1 });
  });
  return aligned(kept);
}

function listing(rows, label) {
  const line = ({ kind, text, lines }) => {
    if (kind === 'gap') return h('span', { class: 'gap' }, count(lines, 'unchanged line'));
    const shown =
      readable(text.slice(0, LINE_CHARS_MAX).replace(/\r$/, '')) +
      (text.length > LINE_CHARS_MAX ? '…' : '');
    return h({ same: 'span', old: 'del', new: 'ins' }[kind], {}, shown || ' ');
  };
  return h(
    'pre',
    { class: 'value diff', tabindex: 0, role: 'group', 'aria-label': label },
    rows.slice(0, ROWS_MAX).map(line),
    rows.length > ROWS_MAX &&
      h('span', { class: 'gap' }, `${count(rows.length - ROWS_MAX, 'more line')} not shown`),
  );
}

const remark = (text) => h('p', { class: 'value muted' }, text);

function caveat(...values) {
  const isPartial = (value) =>
    value?.bytes &&
    (!isWhollyLoaded(value) || (linesOf(value) === null && value.size > HEX_BYTES_MAX));
  return values.some(isPartial) && h('p', { class: 'muted' }, 'Only the beginning is compared.');
}

/** Shows what changed from `before` to `after`. */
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

/** Shows two values next to each other. Each side is `{title, value, action, absence}`. */
export function sideBySide(left, right) {
  const rows = folded(compare(comparable(left.value), comparable(right.value)));
  const side = ({ title, value, action, absence }, otherKind) => {
    let content = remark(absence || 'No value: the key is deleted.');
    if (value?.bytes && value.size > 0)
      content = listing(
        rows.filter(({ kind }) => kind !== otherKind),
        title,
      );
    else if (value)
      content = remark(
        value.size === 0 ? 'The value is empty.' : 'The value is too large to show.',
      );
    return h(
      'div',
      { class: 'side' },
      h('h3', {}, title),
      h(
        'p',
        { class: 'muted' },
        value?.origin && [
          'Written ',
          time(value.timestamp),
          ' on ',
          name(nodeName(value.origin)),
          ' · ',
        ],
        value && [name(value.type), ' · ', size(value.size)],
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

/** Shows the `merged` value of two changes, compared with the `base` that both started from. */
export function together(base, merged, action) {
  return h(
    'div',
    { class: 'side together' },
    h('h3', {}, 'Both changes'),
    h('p', { class: 'muted' }, 'They touch different fields, so you can keep both.'),
    difference(base, merged),
    h('div', {}, action),
  );
}
