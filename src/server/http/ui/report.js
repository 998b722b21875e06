// One lost write beside the key's current value, and the ways to settle the conflict.

import { path, unless } from './api.js';
import { combine, showProposal } from './combine.js';
import { sideBySide } from './diff.js';
import { button, h, notice, show, toast } from './dom.js';
import { expiryOf, hasPassed, mergeExpiry, offerExpiry, ttlFor } from './expiry.js';
import { name, time } from './format.js';
import { keyHref } from './links.js';
import { confirmDrift } from './managed.js';
import { may, refusal } from './session.js';
import { learnNames, nodeName, rememberName } from './status.js';
import { forms, fromEnvelope, readValue, showValue } from './value.js';
import { jsonBody, reportWrite, write } from './write.js';

const CAUSES = {
  concurrent: 'Two nodes wrote this key without seeing each other’s write.',
  unknown: 'The winning write may not have seen the lost one.',
  let_go:
    'The other nodes no longer have this value. It was deleted, or a restore or a cloned site undid it.',
};

/**
 * A report's path in the API, which also serves as its id.
 * @param {Api.LostWrite} item
 */
export const reportPath = ({ key, lost, site }, route = 'superseded') =>
  path(route, key, { uuid: lost.uuid, site });

/**
 * A report never changes, so its path is its version.
 * @param {string} id
 */
export const dismiss = (id) => write({ method: 'DELETE', target: id });

/** @param {Bytes} bytes */
const base64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(''));

export class Report {
  element = h('section', { class: 'card stack', tabindex: -1 });
  /** Identifies what is on screen. */
  #shown = '';
  /** @type {Stored | null} */
  #current = null;
  #list;

  /** @param {{onSettled(): void, reload(): void}} list */
  constructor(list) {
    this.#list = list;
  }

  /** @param {Api.LostWrite} item @param {AbortSignal} signal */
  async load(item, signal) {
    const current = await readValue(item.key, {
      signal,
      consistency: 'local',
      known: this.#current,
    });
    const lost = fromEnvelope(item.lost);
    const base = item.base === undefined ? undefined : fromEnvelope(item.base);
    const state = JSON.stringify([
      current?.uuid,
      item.unverified,
      !lost?.bytes,
      hasPassed(lost?.expiresAt),
      !base?.bytes,
    ]);
    if (state === this.#shown) return;
    rememberName(item.lost.origin, item.lost_by);
    rememberName(item.winner?.origin, item.won_by);
    await learnNames([current?.origin, base?.origin]);
    // A stolen site could invent a report to get a value into a key that it may not write.
    const proposal = item.unverified ? {} : await combine(base, current, lost, signal);
    const { merged } = proposal;
    const maySettle = may.write(item.key);
    const mayRestore = maySettle && !item.unverified && may.swap(item.key);
    const isWinner = current?.uuid === fromEnvelope(item.winner)?.uuid;
    const kept = isWinner ? 'the winner' : 'the current value';
    const ofBoth = offerExpiry(mergeExpiry(base, expiryOf(current), lost), current, lost);
    const ofLost = offerExpiry(expiryOf(lost), lost && current);
    const keepBoth = () =>
      merged && this.#resolve(item, current, merged, ofBoth.expiry, 'Kept both changes.');
    const restore = () =>
      this.#resolve(item, current, lost, ofLost.expiry, 'Restored the lost write.');
    const sides = sideBySide(
      {
        title: 'Lost',
        value: lost,
        by: item.lost,
        action: mayRestore &&
          (!lost || lost.bytes) && [ofLost.statement, button('Restore the lost write', restore)],
      },
      {
        title: isWinner ? 'Won' : 'Current value',
        value: current,
        by: isWinner ? item.winner : null,
        action:
          maySettle &&
          (item.unverified
            ? button('Dismiss', () => this.#dismiss(item, 'Dismissed the report.'))
            : button(`Keep ${kept}`, () => this.#keep(item, current, `Kept ${kept}.`))),
      },
    );
    show(
      this.element,
      heading(item),
      item.unverified
        ? notice(
            'warn',
            h('strong', {}, 'Unverified. '),
            'The site is not allowed to write this key, and could have made this up. You can only dismiss this report.',
          )
        : [
            !isWinner && notice('plain', 'The write that won is not the key’s current value here.'),
            !mayRestore &&
              notice(
                'plain',
                refusal(item.key) ?? 'Settling a conflict needs the write permission.',
              ),
          ],
      h(
        'div',
        { class: 'stack', 'data-version': state },
        sides,
        showProposal(
          base,
          proposal,
          mayRestore && [
            ofBoth.statement,
            button('Keep both changes', keepBoth, { class: 'primary' }),
          ],
        ),
      ),
      await showBase(base),
    );
    [this.#shown, this.#current] = [state, current];
  }

  /**
   * Writes the key and dismisses the report, in one commit.
   * @param {Api.LostWrite} item
   * @param {Stored | null} seen
   * @param {Value | null} value
   * @param {import('./expiry.js').Expiry} expiry The one that the card states.
   * @param {string} done
   */
  async #resolve(item, seen, value, expiry, done) {
    if (!(await confirmDrift(item.key))) return;
    if (hasPassed(expiry.at)) return this.#lookAgain('That value has just expired');
    const change = value?.bytes
      ? { data_base64: base64(value.bytes), content_type: value.type, ttl: ttlFor(expiry, seen) }
      : { delete: true };
    const sent = write({
      method: 'POST',
      target: reportPath(item, 'resolve'),
      ...jsonBody({ expected: seen ? { uuid: seen.uuid } : { absent: true }, ...change }),
    });
    const isWritten = await unless(['report_not_found'], sent.then(Boolean));
    if (isWritten === false) return this.#lookAgain();
    this.#list.onSettled();
    if (isWritten) reportWrite(item.key, done);
    else toast('This conflict has already been settled. The key shows how.', 'warn');
  }

  /** @param {Api.LostWrite} item @param {Stored | null} seen @param {string} done */
  async #keep(item, seen, done) {
    const current = await readValue(item.key, { consistency: 'local', known: seen });
    if (current?.uuid === seen?.uuid) await this.#dismiss(item, done);
    else this.#lookAgain();
  }

  /** @param {Api.LostWrite} item @param {string} done */
  async #dismiss(item, done) {
    await dismiss(reportPath(item));
    this.#list.onSettled();
    toast(done);
  }

  #lookAgain(why = 'The key has just changed') {
    this.#list.reload();
    toast(`${why}, so the conflict is still open. Look at it again.`, 'warn');
  }
}

/** @param {Api.LostWrite} item */
function heading({ key, causal, at, site, member, txn }) {
  return h(
    'div',
    {},
    h('h2', {}, h('a', { href: keyHref(key) }, name(key))),
    h(
      'p',
      { class: 'muted' },
      CAUSES[causal],
      ' Detected ',
      time(at),
      site ? [' by site ', name(site)] : member && [' by ', name(member)],
      '.',
      txn && ' The lost write was part of a transaction.',
    ),
  );
}

/** @param {Stored | null | undefined} base */
async function showBase(base) {
  if (!base?.bytes) {
    const unknown = 'The value that both started from is not known.';
    return h('p', { class: 'muted' }, base === null ? 'Each side created the key.' : unknown);
  }
  const written = ['written ', time(base.timestamp), ' on ', name(nodeName(base.origin))];
  return h(
    'details',
    { class: 'base' },
    h('summary', {}, h('span', {}, 'Both started from the value ', written), h('span', {})),
    await showValue(base, forms(base)[0]),
  );
}
