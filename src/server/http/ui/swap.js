// Replaces what the user has seen. If it has changed meanwhile, this shows both, and lets them choose.

import { asProblem } from './api.js';
import { combine, showProposal } from './combine.js';
import { difference, sideBySide } from './diff.js';
import { h } from './dom.js';
import { askToWrite, expiryOf, hasExpiry, mergeExpiry, ttlFor } from './expiry.js';
import { name } from './format.js';
import { confirmDrift } from './managed.js';
import { may } from './session.js';
import { isSameBytes, readValue } from './value.js';
import { writeKey } from './write.js';

/** @typedef {import('./expiry.js').Expiry} Expiry */

/**
 * A key, or a site's settings.
 * @typedef {object} Subject
 * @property {string} noun
 * @property {string} name
 * @property {() => Promise<Versioned | null>} read
 * @property {(expected: Versioned | null, value: Value | null, ttl?: string) => Promise<boolean>} write
 */

/**
 * Replaces `seen` with `value`. Either is `null` for no value. Resolves to whether the subject has
 * the user's change.
 * @param {Subject} subject
 * @param {Versioned | null} seen
 * @param {Value | null} value
 * @param {Expiry} wanted
 */
export async function swap(subject, seen, value, wanted = {}) {
  let isWritten = await subject.write(seen, value, ttlFor(wanted, seen));
  while (!isWritten) {
    const current = await subject.read();
    if (isAsWanted(current, value, wanted) && (seen || !value)) return true;
    /** @type {import('./combine.js').Proposal} */
    const proposal = await combine(seen, value, current).catch((error) => ({
      remark: `They cannot be combined now. ${asProblem(error).message}`,
    }));
    const question = {
      title: `This ${subject.noun} ${seen ? 'has changed' : 'already exists'}`,
      body: [
        h(
          'p',
          {},
          name(subject.name),
          seen ? ' is not what it was when you last saw it.' : ' already has a value.',
          ' It stays as it is now, unless you choose otherwise.',
        ),
        showProposal(seen, proposal),
        sideBySide(
          { title: 'Current value', value: current },
          {
            title: seen ? 'Your change' : 'Your value',
            value: value && { ...value, expiresAt: null },
          },
        ),
      ],
      no: 'Keep the current value',
      yes: value ? 'Replace it with mine' : 'Delete it anyway',
      better: proposal.merged && 'Keep both changes',
      danger: true,
    };
    const { choice, expiry } = await (value
      ? askToWrite(question, seen ? mergeExpiry(seen, wanted, current) : wanted, [seen, current])
      : askToWrite(question, {}, []));
    if (!choice) return false;
    const chosen = (choice === 'better' && proposal.merged) || value;
    isWritten = await subject.write(current, chosen, ttlFor(expiry, current));
  }
  return true;
}

/**
 * Whether there is nothing left to write, perhaps thanks to an attempt whose answer was lost.
 * @param {Value | null} current
 * @param {Value | null} value
 * @param {Expiry} expiry
 */
function isAsWanted(current, value, expiry) {
  if (!current || !value) return current === value;
  return (
    current.size === value.size &&
    isSameBytes(current.bytes, value.bytes) &&
    current.type === value.type &&
    hasExpiry(current, expiry)
  );
}

/** @param {string} key @returns {Subject} */
const keySubject = (key) => ({
  noun: 'key',
  name: key,
  read: async () => {
    if (!may.read(key)) throw new Error('This key already exists, and your token cannot read it.');
    return readValue(key);
  },
  write: (expected, value, ttl) => writeKey(key, expected, value, ttl),
});

/**
 * @param {string} key
 * @param {Versioned | null} seen
 * @param {Value | null} value
 * @param {Expiry} [expiry]
 */
export const swapKey = async (key, seen, value, expiry) =>
  (await confirmDrift(key)) && swap(keySubject(key), seen, value, expiry);

/**
 * Shows what an earlier value would change, and writes it again if the user agrees. Resolves to
 * whether it wrote.
 * @param {string} key
 * @param {Versioned | null} seen
 * @param {Value | null} value
 */
export async function restore(key, seen, value) {
  if (!(await confirmDrift(key, { isRestore: true }))) return false;
  const effect = value ? ' will change like this:' : ' had no value then, so it will be deleted.';
  const question = {
    title: 'Restore this key?',
    body: [h('p', {}, name(key), effect), difference(seen, value)],
    yes: value ? 'Restore it' : 'Delete it',
  };
  const { choice, expiry } = await askToWrite(question, expiryOf(value), value ? [seen] : []);
  return Boolean(choice) && swap(keySubject(key), seen, value, expiry);
}
