// Replaces what the user has seen. If it has changed meanwhile, this shows both, and lets them choose.

import { asProblem } from './api.js';
import { combine, showProposal } from './combine.js';
import { difference, sideBySide } from './diff.js';
import { ask, h, notice } from './dom.js';
import { name, now, time } from './format.js';
import { confirmDrift } from './managed.js';
import { may } from './session.js';
import { isSameBytes, readValue } from './value.js';
import { writeKey } from './write.js';

/**
 * A key, or a site's settings.
 * @typedef {object} Subject
 * @property {string} noun
 * @property {string} name
 * @property {() => Promise<Versioned | null>} read
 * @property {(expected: Versioned | null, value: Value | null, ttl?: string | null) => Promise<boolean>} write
 */

/**
 * Replaces `seen` with `value`. Either is `null` for no value. Resolves to whether the subject has
 * the user's change.
 * @param {Subject} subject
 * @param {Versioned | null} seen
 * @param {Value | null} value
 * @param {string | null} [ttl]
 */
export async function swap(subject, seen, value, ttl) {
  let isWritten = await subject.write(seen, value, ttl);
  while (!isWritten) {
    const current = await subject.read();
    if (isAsWanted(current, value, ttl) && (seen || !value)) return true;
    if (ttl === 'keep' && !current?.expiresAt) {
      throw new Error(
        'This key has changed, and no longer has an expiry to keep. Choose another lifetime.',
      );
    }
    /** @type {import('./combine.js').Proposal} */
    const proposal = await combine(seen, value, current).catch((error) => ({
      remark: `They cannot be combined now. ${asProblem(error).message}`,
    }));
    const choice = await ask({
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
          { title: seen ? 'Your change' : 'Your value', value },
        ),
      ],
      no: 'Keep the current value',
      yes: value ? 'Replace it with mine' : 'Delete it anyway',
      better: proposal.merged && 'Keep both changes',
      danger: true,
    });
    if (!choice) return false;
    // An expiry that the other change added is a part of that change.
    const addedTtl = current?.expiresAt && !seen?.expiresAt ? 'keep' : null;
    isWritten =
      choice === 'better' && proposal.merged
        ? await subject.write(current, proposal.merged, ttl ?? addedTtl)
        : await subject.write(current, value, ttl);
  }
  return true;
}

/**
 * Whether there is nothing left to write, perhaps thanks to an attempt whose answer was lost.
 * @param {Value | null} current
 * @param {Value | null} value
 * @param {string | null} [ttl]
 */
function isAsWanted(current, value, ttl) {
  if (!current || !value) return current === value;
  return (
    current.size === value.size &&
    isSameBytes(current.bytes, value.bytes) &&
    current.type === value.type &&
    (current.expiresAt ? ttl === 'keep' : !ttl)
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
 * @param {string | null} [ttl]
 */
export const swapKey = async (key, seen, value, ttl) =>
  (await confirmDrift(key)) && swap(keySubject(key), seen, value, ttl);

/** @param {{expiresAt?: string | null} | null} value */
export const hasExpired = (value) => Date.parse(value?.expiresAt ?? '') <= now();

/**
 * The `ttl` with which an earlier value expires when it would have, or never if that has passed.
 * @param {Value | null} value
 */
export function remainingTtl(value) {
  const leftMs = Math.ceil(Date.parse(value?.expiresAt ?? '') - now());
  return leftMs > 0 ? `${leftMs}ms` : null;
}

/** @param {Value | null} value */
export const expiryWarning = (value) =>
  value?.expiresAt &&
  hasExpired(value) &&
  notice(
    'warn',
    'It expired ',
    time(value.expiresAt),
    '. If you restore it, it will never expire.',
  );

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
  const isAgreed = await ask({
    title: 'Restore this key?',
    body: [
      h('p', {}, name(key), effect),
      difference(seen, value),
      expiryWarning(value) ||
        ((seen?.expiresAt || value?.expiresAt) &&
          value &&
          h(
            'p',
            {},
            'It will ',
            value.expiresAt ? ['expire ', time(value.expiresAt)] : 'never expire',
            '.',
          )),
    ],
    yes: value ? 'Restore it' : 'Delete it',
  });
  return Boolean(isAgreed) && swap(keySubject(key), seen, value, remainingTtl(value));
}
