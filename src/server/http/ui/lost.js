// The Lost writes view: writes that this node or a site accepted and that later lost a merge.

import { forEachItem, getJson, path, poll, request } from './api.js';
import { sideBySide, together } from './diff.js';
import { ask, button, empty, focus, h, loading, notice, show, toast } from './dom.js';
import { count, name, time } from './format.js';
import { commonAncestor } from './history.js';
import { keyHref } from './links.js';
import { merge, objectText } from './merge.js';
import { may, roots } from './session.js';
import { announce, learnNames, memberUrl, status } from './status.js';
import { fromEnvelope, parseExactly } from './value.js';
import { reportWrite, restore } from './write.js';

const POLL_MS = 2000;
const PAGE_ITEMS = 20;
const CAUSES = {
  concurrent: 'Two nodes wrote this key without seeing each other’s write.',
  unknown: 'The winning write may not have seen the lost one.',
  let_go: 'The other nodes no longer have this value. It was deleted, or a restore or a cloned site undid it.',
};

/** @param {Element} place @param {AbortSignal} signal */
export function lostView(place, signal) {
  const others = h('p', { class: 'muted' });
  const state = h('div', {}, loading());
  const list = h('div', { class: 'stack' });
  const more = h('div', {});
  const dropped = h('div', {});
  const all = button('Dismiss all', () => dismissAll(signal, onResolved), { hidden: true });
  show(
    place,
    h(
      'div',
      {},
      h('div', { class: 'heading' }, h('h1', {}, 'Lost writes'), all),
      h(
        'p',
        { class: 'muted' },
        'If two nodes write a key at once, the later write wins, and the other is kept here.',
      ),
      others,
    ),
    dropped,
    state,
    list,
    more,
  );

  const showOthers = () => {
    const peers =
      status.cluster?.members.filter((member) => member.id !== status.cluster?.node.id) ?? [];
    /** @param {Api.Member} member @param {number} index */
    const link = (member, index) => [
      index > 0 && ', ',
      h('a', { href: `${memberUrl(member)}/ui/#/lost` }, name(member.name)),
    ];
    show(
      others,
      peers.length > 0 && [
        'Each member lists its own and those of all sites. See also ',
        peers.map(link),
        '.',
      ],
    );
  };
  status.addEventListener('change', showOthers, { signal });
  showOthers();

  /** @type {Map<string, string>} Where the next page begins, by prefix. */
  const cursors = new Map();
  /**
   * The reports on screen, by id. A member that has restarted sends the sites' reports again.
   * @type {Map<string, {key: string, element: Element}>}
   */
  const shown = new Map();
  /** @type {Set<string>} A response that was on its way may still list these. */
  const resolved = new Set();
  let wanted = PAGE_ITEMS;
  /** @type {boolean | undefined} */
  let hadLostWrites;
  const showState = () => {
    const hasLostWrites = list.children.length > 0;
    all.hidden = shown.size < 2 || ![...shown.values()].some(({ key }) => may.write(key));
    show(
      state,
      !hasLostWrites &&
        h(
          'div',
          { class: 'card' },
          empty('No lost writes', h('p', {}, 'No write is waiting for a decision.')),
        ),
    );
    show(
      more,
      list.children.length >= wanted &&
        button('Show more', () => {
          wanted += PAGE_ITEMS;
          show(more, loading());
        }),
    );
    if (hasLostWrites !== hadLostWrites) announce({ hasLostWrites });
    hadLostWrites = hasLostWrites;
  };
  /** @param {string} id */
  function onResolved(id) {
    shown.get(id)?.element.remove();
    shown.delete(id);
    resolved.add(id);
    showState();
  }
  async function load() {
    for (const root of roots()) {
      const limit = wanted - list.children.length;
      if (limit <= 0) break;
      const response = await request(
        path('superseded', root, { limit, since: cursors.get(root), exact: true }),
        { signal },
      );
      /** @type {Api.LostPage} */
      const page = parseExactly(await response.text());
      await learnNames(page.items.flatMap(({ lost, winner }) => [lost.origin, winner?.origin]));
      cursors.set(root, page.next);
      for (const item of page.items) {
        const id = reportPath(item);
        if (shown.has(id) || resolved.has(id)) continue;
        const element = list.appendChild(report(item, signal, onResolved));
        shown.set(id, { key: item.key, element });
      }
      if (page.truncated)
        show(
          dropped,
          notice(
            'warn',
            'This list is incomplete. Older reports were dropped to stay within storage.superseded_bytes_max, or a site has more than 1,000.',
          ),
        );
    }
    showState();
  }
  poll(POLL_MS, signal, () =>
    load().catch((error) => {
      if (list.children.length === 0) show(state, notice('bad', error.message));
    }),
  );
}

/**
 * A report's path in the API, which also serves as its id.
 * @param {Api.LostWrite} item
 */
const reportPath = ({ key, lost, site }) => path('superseded', key, { uuid: lost.uuid, site });

/**
 * Counts the reports first, so that one that arrives after the question stays.
 * @param {AbortSignal} signal
 * @param {(id: string) => void} onResolved
 */
async function dismissAll(signal, onResolved) {
  /** @type {Set<string>} */
  const ids = new Set();
  for (const root of roots()) {
    /** @type {Api.LostPage | undefined} */
    let page;
    do {
      page = await getJson(path('superseded', root, { since: page?.next }), signal);
      for (const item of page.items) if (may.write(item.key)) ids.add(reportPath(item));
    } while (page.items.length > 0);
  }
  const writes = count(ids.size, 'lost write');
  const body = h('p', {}, 'Every key keeps its current value. You cannot undo this.');
  if (!(await ask({ title: `Dismiss ${writes}?`, body, yes: 'Dismiss', danger: true }))) return;
  await forEachItem([...ids], async (id) => {
    await request(id, { method: 'DELETE' });
    onResolved(id);
  });
  toast(`Dismissed ${writes}.`);
}

/**
 * @param {Api.LostWrite} item
 * @param {AbortSignal} signal
 * @param {(id: string) => void} onResolved
 */
function report(item, signal, onResolved) {
  const lost = fromEnvelope(item.lost);
  const winner = fromEnvelope(item.winner);
  const resolve = async () => {
    await request(reportPath(item), { method: 'DELETE' });
    focus(element.nextSibling ?? element.closest('main'));
    onResolved(reportPath(item));
  };
  /** @param {string} done */
  const dismiss = (done) => resolve().then(() => toast(done));
  /** @param {Value | null} value @param {string} done */
  const keep = async (value, done) => {
    if (!(await restore(item.key, winner, value))) return;
    await resolve();
    reportWrite(item.key, done);
  };
  const mayResolve = may.write(item.key);
  // A stolen site could invent a report to get a value into a key that it may not write.
  const mayRestore = mayResolve && !item.unverified && may.swap(item.key) && (!lost || lost.bytes);
  const element = h(
    'section',
    { class: 'card stack', tabindex: -1 },
    h(
      'div',
      {},
      h('h2', {}, h('a', { href: keyHref(item.key) }, name(item.key))),
      h(
        'p',
        { class: 'muted' },
        CAUSES[item.causal],
        ' Detected ',
        time(item.at),
        item.site && [' by site ', name(item.site)],
        '.',
        item.txn && ' The lost write was part of a transaction.',
      ),
    ),
    item.unverified &&
      notice(
        'warn',
        h('strong', {}, 'Unverified. '),
        'The site is not allowed to write this key, and could have made this up. You can only dismiss this report.',
      ),
    sideBySide(
      {
        title: 'Lost',
        value: lost,
        action:
          mayRestore &&
          button('Restore the lost write', () => keep(lost, 'Restored the lost write.')),
      },
      {
        title: 'Won',
        value: winner,
        action:
          mayResolve &&
          (item.unverified
            ? button('Dismiss', () => dismiss('Dismissed the report.'))
            : button('Keep the winner', () => dismiss('Kept the winner.'))),
      },
    ),
  );
  /** @param {Value | null} base */
  const offerBoth = (base) => {
    const merged = merge(base, winner, lost);
    if (merged) {
      const keepBoth = () =>
        keep({ ...merged, expiresAt: winner?.expiresAt }, 'Kept both changes.');
      element.append(
        together(base, merged, button('Keep both changes', keepBoth, { class: 'primary' })),
      );
    } else if (!base) {
      element.append(
        h(
          'p',
          { class: 'muted' },
          'The page cannot combine these writes, because it cannot find a value that both started from.',
        ),
      );
    }
  };
  if (mayRestore && item.winner && objectText(lost) && objectText(winner))
    commonAncestor(item.lost, item.winner, signal).then(offerBoth, () => offerBoth(null));
  return element;
}
