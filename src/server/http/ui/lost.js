// The Lost writes view: writes that a member or a site accepted, and that later lost a merge.

import { forEachItem, path, request } from './api.js';
import { ask, button, empty, focus, h, notice, renewer, show, toast } from './dom.js';
import { count } from './format.js';
import { live } from './live.js';
import { remember, rowsIn } from './place.js';
import { Report, dismiss, reportPath } from './report.js';
import { may, roots } from './session.js';
import { announce, status } from './status.js';
import { parseExactly } from './value.js';

/** No watch tells of a report that somebody else has settled. */
const POLL_MS = 2000;
const PAGE_ITEMS = 20;

/** @param {Element} place @param {AbortSignal} signal @returns {Follow} */
export function lostView(place, signal) {
  const renew = renewer(signal);
  return ({ query }) => listPane(place, rowsIn(query, PAGE_ITEMS), renew());
}

/**
 * Yields the pages of the reports that the user may read.
 * @param {number | null} limit
 * @param {AbortSignal} signal
 */
async function* pages(limit, signal) {
  for (const root of roots()) {
    /** @type {Api.LostPage | undefined} */
    let page;
    do {
      const target = path('superseded', root, { limit, since: page?.next, exact: true });
      const text = await (await request(target, { signal })).text();
      page = /** @type {Api.LostPage} */ (parseExactly(text));
      yield page;
    } while (page.items.length > 0);
  }
}

/** @param {Element} place @param {number} wanted @param {AbortSignal} signal */
function listPane(place, wanted, signal) {
  const [slot, state, more] = [h('div', {}), h('div', {}), h('div', {})];
  const list = h('div', { class: 'stack' });
  const all = button('Dismiss all', () => dismissAll(signal, onSettled), { hidden: true });
  const whose = status.cluster?.site ? 'this site' : 'all members and sites';
  place.replaceChildren(
    h(
      'div',
      {},
      h('div', { class: 'heading' }, h('h1', {}, 'Lost writes'), all),
      h(
        'p',
        { class: 'muted' },
        `If two nodes write a key at once, the later write wins. These are the writes of ${whose} that lost.`,
      ),
    ),
    state,
    list,
    slot,
    more,
  );

  /** @type {Map<string, Report>} The reports on screen, by id. */
  const shown = new Map();
  /** @type {Set<string>} A response that was on its way may still list these. */
  const settled = new Set();

  /** @param {string} id */
  function remove(id) {
    const element = shown.get(id)?.element;
    if (element?.contains(document.activeElement))
      focus(element.nextSibling ?? element.closest('main'));
    element?.remove();
    shown.delete(id);
  }

  /** @param {string} id */
  function onSettled(id) {
    settled.add(id);
    remove(id);
    reload('now');
  }

  async function load() {
    settled.clear();
    /** @type {Map<string, Api.LostWrite>} */
    const items = new Map();
    let isTruncated = false;
    for await (const page of pages(PAGE_ITEMS + 1, signal)) {
      for (const item of page.items) items.set(reportPath(item), item);
      isTruncated ||= page.truncated;
      if (items.size > wanted) break;
    }
    const first = new Map([...items].slice(0, wanted));
    for (const id of shown.keys()) if (!first.has(id)) remove(id);
    /** @type {Map<string, Report>} */
    const loaded = new Map();
    await forEachItem([...first], async ([id, item]) => {
      const report =
        shown.get(id) ??
        new Report({ onSettled: () => onSettled(id), reload: () => reload('now') });
      await report.load(item, signal);
      loaded.set(id, report);
    });
    // New reports go to the end, so that no button moves away under the pointer.
    for (const id of first.keys()) {
      const report = loaded.get(id);
      if (!report || shown.has(id) || settled.has(id)) continue;
      shown.set(id, report);
      list.append(report.element);
    }
    all.hidden = items.size < 2 || ![...items.values()].some(({ key }) => may.write(key));
    show(
      state,
      isTruncated &&
        notice(
          'warn',
          'This list is incomplete. Older reports were dropped to stay within storage.superseded_bytes_max, or a site has more than 1,000.',
        ),
      items.size === 0 &&
        h(
          'div',
          { class: 'card' },
          empty('No lost writes', h('p', {}, 'No write is waiting for a decision.')),
        ),
    );
    show(more, items.size > wanted && button('Show more', showMore));
    if (status.hasLostWrites !== items.size > 0) announce({ hasLostWrites: items.size > 0 });
  }

  function showMore() {
    wanted += PAGE_ITEMS;
    remember({ rows: wanted });
    reload('now');
  }

  const reload = live(signal, load, { everyMs: POLL_MS, slot });
}

/**
 * Counts the reports first, so that one that arrives after the question stays.
 * @param {AbortSignal} signal
 * @param {(id: string) => void} onSettled
 */
async function dismissAll(signal, onSettled) {
  /** @type {Set<string>} */
  const ids = new Set();
  for await (const { items } of pages(null, signal))
    for (const item of items) if (may.write(item.key)) ids.add(reportPath(item));
  const writes = count(ids.size, 'lost write');
  const body = h('p', {}, 'Every key keeps its current value. You cannot undo this.');
  if (!(await ask({ title: `Dismiss ${writes}?`, body, yes: 'Dismiss', danger: true }))) return;
  await forEachItem([...ids], async (id) => {
    await dismiss(id);
    onSettled(id);
  });
  toast(`Dismissed ${writes}.`);
}
