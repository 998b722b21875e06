// The revisions of a key that this node has seen, each with what it changed.

import { path, request, unless } from './api.js';
import { difference } from './diff.js';
import { badge, button, card, h, show } from './dom.js';
import { localTime, name, size, time, visible } from './format.js';
import { may } from './session.js';
import { nodeName } from './status.js';
import { restore } from './swap.js';
import { fromEnvelope, parseExactly, readWhole } from './value.js';
import { reportWrite } from './write.js';

/** @type {Record<string, [Tone, string]>} */
const OUTCOMES = {
  current: ['good', 'Current'],
  superseded: ['warn', 'Lost a merge'],
  expired: ['plain', 'Expired'],
};

/** @param {string} key @param {AbortSignal} signal @returns {Promise<Api.Revision[]>} */
async function readHistory(key, signal) {
  const response = await unless(
    ['feature_disabled', 'key_not_found'],
    request(path('history', key, { exact: true }), { signal }),
  );
  return response ? parseExactly(await response.text()).revisions : [];
}

/**
 * Returns the card's `element`, and a function to `load` it for the value on screen.
 * @param {string} key
 * @param {AbortSignal} signal
 */
export function historyCard(key, signal) {
  const element = h('div', {});
  /** @type {Map<string, boolean>} Whether the user has opened or closed a revision, by uuid. */
  const chosen = new Map();
  /** @type {Map<string, string>} What the user compares a revision with, by uuid. */
  const compared = new Map();
  /** @type {string | undefined} */
  let shown;

  /**
   * @param {Api.Revision} revision
   * @param {number} index
   * @param {Api.Revision[]} revisions
   * @param {Stored | null} current
   */
  function entry(revision, index, revisions, current) {
    const value = fromEnvelope(revision);
    // A write that lost a merge is not what the next one changed.
    const earlier = revisions.slice(index + 1);
    const parent = earlier.find(({ uuid }) => uuid === revision.parent) ?? earlier[0];
    const isCurrent = revision.outcome === 'current';
    /** @param {Stored | null} target @param {string} done */
    const bringBack = (target, done) => async () => {
      const whole = target && (await readWhole(key, target));
      if (await restore(key, current, whole)) reportWrite(key, done);
    };
    const action = isCurrent
      ? parent && button('Undo this change', bringBack(fromEnvelope(parent), 'Undone.'))
      : value && button('Restore this value', bringBack(value, 'Restored.'));

    const body = h('div', { class: 'stack' });
    const changes = h('div', {});
    const others = revisions.filter((other) => other !== revision);
    const baseline = () =>
      others.find(({ uuid }) => uuid === compared.get(revision.uuid)) ?? parent;
    const compare = () => show(changes, difference(fromEnvelope(baseline()), value));
    /** @param {Api.Revision} other */
    const option = (other) => {
      const role =
        other === parent ? ' (the one before)' : other.outcome === 'current' ? ' (current)' : '';
      const text = `${localTime(other.timestamp).replace('T', ' ')} on ${visible(nodeName(other.origin))}`;
      return h('option', { value: other.uuid, selected: other === baseline() }, text + role);
    };
    const onchange = () => {
      compared.set(revision.uuid, choice.value);
      compare();
    };
    const choice = h(
      'select',
      { onchange },
      !parent && h('option', { value: '' }, 'No value'),
      others.map(option),
    );
    // Comparing takes time, so wait until the user asks.
    const fill = () => {
      if (body.hasChildNodes()) return;
      compare();
      show(
        body,
        changes,
        h(
          'div',
          { class: 'heading' },
          may.swap(key) && action,
          others.length > 0 && h('label', { class: 'compare' }, 'Compared with', choice),
        ),
      );
    };
    const isOpen = chosen.get(revision.uuid) ?? index === 0;
    const onclick = () => {
      chosen.set(revision.uuid, !details.open);
      fill();
    };
    const details = h(
      'details',
      { open: isOpen, 'data-version': revision.uuid, 'data-current': current?.uuid },
      h(
        'summary',
        { onclick },
        h(
          'span',
          {},
          value ? 'Written ' : 'Deleted ',
          time(revision.timestamp),
          ' on ',
          name(nodeName(revision.origin)),
        ),
        value && OUTCOMES[revision.outcome] && badge(...OUTCOMES[revision.outcome]),
        h('span', { class: 'muted' }, value && size(value.size)),
      ),
      body,
    );
    if (isOpen) fill();
    return details;
  }

  /** @param {Stored | null} current */
  async function load(current) {
    const revisions = await readHistory(key, signal);
    const state = JSON.stringify([current?.uuid, revisions]);
    if (state === shown) return;
    shown = state;
    show(
      element,
      revisions.length > 0 &&
        card(
          'History on this node',
          revisions.map((revision, index) => entry(revision, index, revisions, current)),
        ),
    );
  }
  return { element, load };
}
