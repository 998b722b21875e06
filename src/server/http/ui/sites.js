// The Sites view: a list of all sites, or one of them.

import { asProblem, getJson, poll } from './api.js';
import { button, empty, h, loading, notice, renewer, show, table } from './dom.js';
import { count, name, number, sentence } from './format.js';
import { describe, newSitePane, siteHref, sitePane, worstFirst } from './site.js';

/** The list of 1,000 sites is about 400 kB. */
const POLL_MS = 4000;
const PAGE_ROWS = 100;
/** @type {Record<string, (site: Api.Site) => boolean>} */
const GROUPS = {
  All: () => true,
  Connected: ({ state }) => state === 'connected',
  Away: ({ state }) => state === 'away',
  'Never connected': ({ state }) => state === 'never',
  // Being away is normal.
  'Needs attention': ({ problems }) => problems.length > 0,
};
/** @type {Columns<Api.Site>} */
const COLUMNS = {
  Site: (site) => [
    h('a', { href: siteHref(site.name) }, name(site.name)),
    site.health === 'failing' && h('p', { class: 'trouble' }, sentence(site.problems[0])),
  ],
  ...describe,
};
/** Puts shop-9 before shop-10. */
const order = new Intl.Collator('en', { numeric: true });

/** @typedef {{text: string, group: string, rows: number}} Wanted */

/**
 * Returns a function that takes the view to a URL.
 * @param {Element} place
 * @param {AbortSignal} signal
 * @returns {Follow}
 */
export function sitesView(place, signal) {
  const renew = renewer(signal);
  // The search survives a visit to one of its results.
  const wanted = { text: '', group: 'All', rows: PAGE_ROWS };
  return ({ path, query }) => {
    const paneSignal = renew();
    const pane = h('section', { class: 'stack', tabindex: -1 });
    place.replaceChildren(pane);
    pane.focus({ preventScroll: true });
    if (path) sitePane(pane, path, paneSignal);
    else if (query.has('new')) newSitePane(pane);
    else listPane(pane, wanted, paneSignal);
  };
}

/** @param {Element} place @param {Wanted} wanted @param {AbortSignal} signal */
function listPane(place, wanted, signal) {
  /** @type {Api.Site[]} */
  let sites;
  /** @param {Partial<Wanted>} change */
  const choose = (change) => {
    Object.assign(wanted, { rows: PAGE_ROWS }, change);
    if (sites) render();
  };
  const search = h('input', {
    type: 'search',
    'aria-label': 'Search sites',
    placeholder: 'Name, prefix, hub or version',
    spellcheck: 'false',
    value: wanted.text,
    oninput: () => choose({ text: search.value }),
  });
  const groups = h('div', { class: 'choices', role: 'group', 'aria-label': 'Show' });
  const tools = h('div', { class: 'heading', hidden: true }, groups, search);
  const list = h('div', { class: 'stack' }, loading());
  show(
    place,
    h(
      'div',
      { class: 'heading' },
      h('h1', {}, 'Sites'),
      h('a', { class: 'button primary', href: '#/sites?new' }, 'Add a site'),
    ),
    h('div', { class: 'card stack' }, tools, list),
  );

  function render() {
    tools.hidden = sites.length === 0;
    if (tools.hidden) {
      const text = 'A site dials out to a member, and holds only the keys that you choose for it.';
      return show(list, empty('No sites yet', h('p', {}, text)));
    }
    const found = sites.filter(matcher(wanted.text));
    /** @param {[string, (site: Api.Site) => boolean]} entry */
    const choice = ([group, has]) =>
      h(
        'button',
        { 'aria-pressed': String(group === wanted.group), onclick: () => choose({ group }) },
        `${group} `,
        h('b', {}, number(found.filter(has).length)),
      );
    show(groups, Object.entries(GROUPS).map(choice));
    const chosen = found.filter(GROUPS[wanted.group]);
    show(
      list,
      chosen.length > 0 ? table(COLUMNS, chosen.slice(0, wanted.rows)) : empty('No site matches'),
      chosen.length > wanted.rows &&
        h(
          'div',
          { class: 'heading' },
          h(
            'p',
            { class: 'muted' },
            `The first ${number(wanted.rows)} of ${count(chosen.length, 'site')}`,
          ),
          button('Show more', () => choose({ rows: 2 * wanted.rows })),
        ),
    );
  }

  poll(POLL_MS, signal, async () => {
    try {
      ({ sites } = await getJson('/sites', signal));
    } catch (error) {
      const { code, message } = asProblem(error);
      // Once there is a list, it stays, and the banner explains why it may be out of date.
      if (!sites) show(list, notice(code === 'feature_disabled' ? 'plain' : 'bad', message));
      throw error;
    }
    sites.sort((a, b) => worstFirst(a, b) || order.compare(a.name, b.name));
    render();
  });
}

/** @param {string} text @returns {(site: Api.Site) => boolean} */
function matcher(text) {
  const needle = text.trim().toLowerCase();
  return (site) =>
    [site.name, site.hub, site.software, ...site.read, ...site.write].some((field) =>
      field?.toLowerCase().includes(needle),
    );
}
