// A write expires when the user was told that it would. If that time passes first, they are asked again.

import { ask, h, notice } from './dom.js';
import { now, time } from './format.js';

/**
 * A value expires `at` a time, `after` a duration that the user has typed, or else never.
 * @typedef {{at?: string | null, after?: string}} Expiry
 */

/** @param {string | null | undefined} at */
export const hasPassed = (at) => Date.parse(at ?? '') <= now();

/** @param {Value | null | undefined} value @returns {Expiry} */
export const expiryOf = (value) => ({ at: value?.expiresAt });

/** @param {Value | null | undefined} value @param {Expiry} expiry */
export const hasExpiry = (value, { at, after }) =>
  !after && Object.is(Date.parse(at ?? ''), Date.parse(value?.expiresAt ?? ''));

/**
 * Takes our expiry if we have changed it, and otherwise theirs.
 * @param {Value | null | undefined} base
 * @param {Expiry} ours
 * @param {Value | null} theirs
 */
export const mergeExpiry = (base, ours, theirs) =>
  theirs && hasExpiry(base, ours) ? expiryOf(theirs) : ours;

/**
 * The `ttl` of a write that replaces `current`. A time that has just passed must not become never.
 * @param {Expiry} expiry
 * @param {Value | null} current
 */
export function ttlFor({ at, after }, current) {
  if (!at) return after;
  if (hasExpiry(current, { at })) return 'keep';
  return `${Math.max(Math.ceil(Date.parse(at) - now()), 1)}ms`;
}

/**
 * Returns the `expiry` that a write can get now, and a `statement` of it. That is left out only if
 * neither the write nor the `others` beside it expire.
 * @param {Expiry} wanted
 * @param {(Value | null | undefined)[]} others
 * @returns {{expiry: Expiry, statement: Content}}
 */
export function offerExpiry(wanted, ...others) {
  const { at, after } = wanted;
  if (at && hasPassed(at)) {
    const warning = ['It expired ', time(at), '. If you restore it, it will never expire.'];
    return { expiry: {}, statement: notice('warn', warning) };
  }
  const when = at ? ['expire ', time(at)] : after ? `expire after ${after}` : 'never expire';
  const matters = at || after || others.some((value) => value?.expiresAt);
  return { expiry: wanted, statement: matters && h('p', {}, 'The key will ', when, '.') };
}

/**
 * Asks whether to write, and states the expiry. Resolves to the choice, and the expiry to use.
 * @param {Parameters<typeof ask>[0]} question
 * @param {Expiry} wanted
 * @param {(Value | null)[]} others
 */
export async function askToWrite(question, wanted, others) {
  while (true) {
    const { expiry, statement } = offerExpiry(wanted, ...others);
    const choice = await ask({ ...question, body: [question.body, statement] });
    if (!choice || !hasPassed(expiry.at)) return { choice, expiry };
  }
}
