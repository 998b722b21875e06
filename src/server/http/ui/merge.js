// Combines two changes of a JSON object. It works on the text, because `JSON.parse` would round
// large numbers, reorder fields and drop the layout.

import { JSON_TOKEN, forms, newValue, textOf } from './value.js';

/** Each level reads its text again, so objects nested deeper than this count as one field. */
const DEPTH_MAX = 20;
const CONFLICT = Symbol('conflict');

/**
 * Returns the text of a value if it is a whole JSON object.
 * @param {Value | null} value
 */
export function objectText(value) {
  const text = value && forms(value).includes('json') ? textOf(value) : null;
  return text && /^\s*\{/.test(text) ? text : null;
}

/**
 * Returns a value with the changes that `ours` and `theirs` each made to `base`, in our layout.
 * Returns `null` if they disagree about a field, or if one of them already has all the changes.
 * @param {Value | null} base
 * @param {Value | null} ours
 * @param {Value | null} theirs
 */
export function merge(base, ours, theirs) {
  const [baseText, ourText, theirText] = [base, ours, theirs].map(objectText);
  if (!base || !ours || !theirs || !baseText || !ourText || !theirText) return null;
  const text = combine(baseText, ourText, theirText, 0);
  if (text === CONFLICT || isSame(text, ourText) || isSame(text, theirText)) return null;
  return newValue(text, ours.type === base.type ? theirs.type : ours.type);
}

/** @param {string} json */
const compact = (json) => json.replace(/("(?:[^"\\]+|\\.)*")|\s+/gs, '$1');

/** @param {string} one @param {string} other */
const isSame = (one, other) => compact(one) === compact(other);

/**
 * Merges JSON texts. The empty text stands for a field that is absent.
 * @param {string} base
 * @param {string} ours
 * @param {string} theirs
 * @param {number} depth
 * @returns {string | typeof CONFLICT}
 */
function combine(base, ours, theirs, depth) {
  if (isSame(base, theirs) || isSame(ours, theirs)) return ours;
  if (isSame(base, ours)) return theirs;
  const [old, our, their] = [base, ours, theirs].map(fieldsOf);
  if (!old || !our || !their || depth === DEPTH_MAX) return CONFLICT;
  const indents = [...our.values()].map(({ indent }) => indent);
  /** @type {string[]} */
  const merged = [];
  for (const [name, field] of new Map([...our, ...their, ...our])) {
    const [before, mine, other] = [old, our, their].map((fields) => fields.get(name)?.text ?? '');
    const text = combine(before, mine, other, depth + 1);
    if (text === CONFLICT) return CONFLICT;
    if (text) merged.push((indents[merged.length] ?? indents.at(-1) ?? '') + field.label + text);
  }
  const lastFieldEnd = ours.slice(0, ours.lastIndexOf('}')).trimEnd().length;
  return `{${merged.join(',')}${ours.slice(lastFieldEnd)}`;
}

/**
 * Splits valid JSON into its fields by name, unless it isn't an object or repeats a name.
 * @param {string} json
 */
function fieldsOf(json) {
  if (!/^\s*\{/.test(json)) return null;
  /** @type {Map<string, {indent: string, label: string, text: string}>} */
  const fields = new Map();
  let start = json.indexOf('{') + 1;
  let depth = 0;
  for (const { 0: token, index } of json.matchAll(JSON_TOKEN)) {
    if (depth === 1 && (token === ',' || token === '}')) {
      const field = json.slice(start, index).trimEnd();
      const [, indent, label, quoted, text] =
        field.match(/^(\s*)(("(?:[^"\\]+|\\.)*")\s*:\s*)(.*)/s) ?? [];
      const name = JSON.parse(quoted);
      if (fields.has(name)) return null;
      fields.set(name, { indent, label, text });
      start = index + 1;
    }
    if (token === '{' || token === '[') depth++;
    if (token === '}' || token === ']') depth--;
  }
  return fields;
}
