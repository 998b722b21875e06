// Asks the node to merge two changes of a JSON object, and shows what it proposes.

import { asProblem, request } from './api.js';
import { difference } from './diff.js';
import { h } from './dom.js';
import { name } from './format.js';
import { may } from './session.js';
import { forms, indented, newValue, textOf } from './value.js';

/**
 * Has the `merged` value, or the `fields` that both sides changed, or else a `remark`.
 * @typedef {{merged?: Value, fields?: string[], remark?: string}} Proposal
 */

/**
 * Returns the text of a value if it is a whole JSON object.
 * @param {Value | null | undefined} value
 */
function objectText(value) {
  const text = value && forms(value).includes('json') ? textOf(value) : null;
  return text && /^\s*\{/.test(text) ? text : null;
}

/**
 * Proposes a value with the changes that `ours` and `theirs` each made to `base`, in our layout.
 * @param {Value | null | undefined} base `null` if each side created the key, and `undefined` if
 *   that is unknown.
 * @param {Value | null} ours
 * @param {Value | null} theirs
 * @param {AbortSignal} [signal]
 * @returns {Promise<Proposal>}
 */
export async function combine(base, ours, theirs, signal) {
  const [baseText, ourText, theirText] = [base, ours, theirs].map(objectText);
  if (!ours || !theirs || !ourText || !theirText || !may.merge()) return {};
  if (base !== null && !baseText)
    return { remark: 'They cannot be combined without a JSON object that both started from.' };
  // The texts go in as they are, because `JSON.parse` would round large numbers.
  const body = `{${base ? `"base":${baseText},` : ''}"ours":${ourText},"theirs":${theirText}}`;
  let text;
  try {
    const headers = { 'content-type': 'application/json' };
    text = await (await request('/merge', { method: 'POST', headers, body, signal })).text();
  } catch (error) {
    const problem = asProblem(error);
    if (problem.isTemporary) throw problem;
    const { fields } = problem;
    return fields ? { fields } : { remark: `They cannot be combined. ${problem.message}` };
  }
  /** @param {string} json */
  const isMerged = (json) => indented(json).join('') === indented(text).join('');
  if (isMerged(ourText) || isMerged(theirText))
    return { remark: 'The content of one already has all the changes of the other.' };
  const ending = ourText.slice(ourText.trimEnd().length);
  const type = ours.type === base?.type ? theirs.type : ours.type;
  return { merged: newValue(text.trimEnd() + ending, type) };
}

/**
 * @param {Value | null | undefined} base
 * @param {Proposal} proposal
 * @param {Content} [action]
 */
export function showProposal(base, { merged, fields, remark }, action) {
  if (fields) {
    /** @param {string} pointer @param {number} index */
    const field = (pointer, index) => [
      index > 0 && ', ',
      pointer ? h('code', {}, name(pointer)) : 'the whole value',
    ];
    const text = ['Both changed ', fields.map(field), ', so they cannot be combined.'];
    return h('p', { class: 'clash' }, text);
  }
  if (!merged) return remark && h('p', { class: 'muted' }, remark);
  return h(
    'div',
    { class: 'side together' },
    h('h3', {}, 'Both changes'),
    h('p', { class: 'muted' }, 'They touch different fields, so you can keep both.'),
    difference(base ?? null, merged),
    h('div', {}, action),
  );
}
