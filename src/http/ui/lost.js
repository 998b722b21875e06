// The Lost writes view: writes that this node or a site accepted and that later lost a merge.

import { path, poll, request } from './api.js';
import { sideBySide } from './diff.js';
import { button, empty, h, loading, notice, show, toast } from './dom.js';
import { name, time } from './format.js';
import { keyHref } from './links.js';
import { may, roots } from './session.js';
import { announce, learnNames, memberUrl, status } from './status.js';
import { fromEnvelope, parseExactly } from './value.js';
import { restore } from './write.js';

const POLL_MS = 2000;
const PAGE_ITEMS = 20;
const CAUSES = {
  concurrent: 'Two nodes wrote this key without seeing each other’s write.',
  unknown: 'The winning write may not have seen the lost one.',
  let_go: 'Other nodes deleted this key while this one was away.',
  refused: 'The site’s scope changed before it sent this write, so its hub refused it.',
};

export function lostView(place, signal) {
  const others = h('p', { class: 'muted' });
  const state = h('div', {}, loading());
  const list = h('div', { class: 'stack' });
  const more = h('div', {});
  const dropped = h('div', {});
  show(
    place,
    h(
      'div',
      {},
      h('h1', {}, 'Lost writes'),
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
      status.cluster?.members.filter((member) => member.id !== status.cluster.node.id) ?? [];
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

  /** Where the next page begins, by prefix. */
  const cursors = new Map();
  /** A member that has restarted sends the sites' reports again. */
  const shown = new Set();
  let wanted = PAGE_ITEMS;
  let hadLostWrites;
  const showState = () => {
    const hasLostWrites = list.children.length > 0;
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
  async function load() {
    for (const root of roots()) {
      const limit = wanted - list.children.length;
      if (limit <= 0) break;
      const response = await request(
        path('superseded', root, { limit, since: cursors.get(root), exact: true }),
        { signal },
      );
      const page = parseExactly(await response.text());
      await learnNames(page.items.flatMap(({ lost, winner }) => [lost.origin, winner?.origin]));
      cursors.set(root, page.next);
      for (const item of page.items) {
        const id = JSON.stringify([item.key, item.lost.uuid, item.site]);
        if (!shown.has(id)) list.append(report(item, showState));
        shown.add(id);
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

function report(item, onResolved) {
  const lost = fromEnvelope(item.lost);
  const winner = fromEnvelope(item.winner);
  const resolve = async (done) => {
    await request(path('superseded', item.key, { uuid: item.lost.uuid, site: item.site }), {
      method: 'DELETE',
    });
    (element.nextSibling ?? element.closest('main')).focus({ preventScroll: true });
    element.remove();
    toast(done);
    onResolved();
  };
  const keepLost = async () => {
    if (await restore(item.key, winner?.uuid, lost)) await resolve('Restored the lost write.');
  };
  const mayResolve = may.dismiss(item.key);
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
        action: mayRestore && button('Restore the lost write', keepLost),
      },
      {
        title: 'Won',
        value: winner,
        absence: item.causal === 'refused' && 'The key stayed as it was on the members.',
        action:
          mayResolve &&
          (item.unverified || item.causal === 'refused'
            ? button('Dismiss', () => resolve('Dismissed the report.'))
            : button('Keep the winner', () => resolve('Kept the winner.'))),
      },
    ),
  );
  return element;
}
