// Turns names, numbers and times into text.

import { h } from './dom.js';

/** Characters that are invisible, or that reorder the text around them. */
const HIDDEN = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;
/** @type {[number, string][]} */
const SPANS = [
  [86_400_000, 'd'],
  [3_600_000, 'h'],
  [60_000, 'min'],
  [1000, 's'],
];

let nodeAheadMs = 0;

/**
 * Expiry is judged by the node's clock, so the page counts by that clock too.
 * @param {string} at
 */
export function setNodeTime(at) {
  nodeAheadMs = Date.parse(at) - Date.now();
}

export const now = () => Date.now() + nodeAheadMs;

/**
 * Spells out hidden characters, except those in `kept`, so that text cannot pose as other text.
 * @param {string} text
 */
export function visible(text, kept = '') {
  /** @param {string} character */
  const code = (character) => character.codePointAt(0)?.toString(16).toUpperCase().padStart(4, '0');
  return text.replace(HIDDEN, (found) => (kept.includes(found) ? found : `⟨U+${code(found)}⟩`));
}

/** @param {string} text */
export const name = (text) => h('bdi', { class: 'name' }, visible(text));

/** @param {number} n */
export const number = (n) => n.toLocaleString('en', { maximumFractionDigits: n < 10 ? 1 : 0 });

/** @param {number} n @param {string} noun */
export const count = (n, noun) => `${number(n)} ${noun}${n === 1 ? '' : 's'}`;

/** @param {number} bytes */
export function size(bytes) {
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB'];
  const power = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), units.length - 1);
  return `${number(bytes / 1024 ** power)}\u00a0${units[power]}`;
}

/** @param {number} ms */
export function span(ms) {
  const [length, unit] = SPANS.find(([length]) => ms >= 2 * length) ?? [1, ''];
  return unit ? `${number(Math.floor(ms / length))} ${unit}` : `${number(ms)} ms`;
}

/** @param {string} at */
function relative(at) {
  const ahead = Date.parse(at) - now();
  if (Math.abs(ahead) < 2000) return 'just now';
  return ahead > 0 ? `in ${span(ahead)}` : `${span(-ahead)} ago`;
}

/**
 * Shows an RFC 3339 time or a version's timestamp, such as "5 min ago".
 * @param {string | number} at
 */
export function time(at) {
  const exact = new Date(typeof at === 'number' ? at / 1000 : at).toISOString();
  return h('time', { datetime: exact, title: exact }, relative(exact));
}

/**
 * Spells a time in the browser's zone, as `2027-01-07T10:00:00`.
 * @param {string | number} at An RFC 3339 time, or a version's timestamp.
 */
export function localTime(at) {
  const date = new Date(typeof at === 'number' ? at / 1000 : at);
  return new Date(date.getTime() - 60_000 * date.getTimezoneOffset()).toISOString().slice(0, 19);
}

export function refreshTimes() {
  for (const element of document.getElementsByTagName('time')) {
    const text = relative(element.dateTime);
    if (element.textContent !== text) element.textContent = text;
  }
}

/**
 * Makes a sentence of a message from the node.
 * @param {string} text
 */
export function sentence(text) {
  // A message may start with a name, which must keep its case.
  const start = text.replace(/^[a-z](?=[a-z]* )/, (letter) => letter.toUpperCase());
  return visible(/[.?]$/.test(start) ? start : `${start}.`);
}
