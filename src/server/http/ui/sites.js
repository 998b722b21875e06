// The Sites view: a list of all sites, or one of them.

import { getJson } from './api.js';
import { button, empty, h, renewer, show, table } from './dom.js';
import { count, name, number, sentence } from './format.js';
import { siteHref } from './links.js';
import { live } from './live.js';
import { remember, rowsIn } from './place.js';
import { NEW_SITE_HREF, byUrgency, describe, doubtNotice, newSitePane, sitePane } from './site.js';
import { vouched } from './status.js';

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
    // The advice after the semicolon is on the site's own page, with what its commands need.
    site.problems.length > 0 &&
      h('p', { class: 'trouble' }, sentence(site.problems[0].split('; ')[0])),
  ],
  ...describe,
};
const ORDER = byUrgency(['unknown', 'away', 'connected', 'never']);

/**
 * Returns a function that takes the view to a URL.
 * @param {Element} place
 * @param {AbortSignal} signal
 * @returns {Follow}
 */
export function sitesView(place, signal) {
  const renew = renewer(signal);
  return ({ path, query }) => {
    const paneSignal = renew();
    const pane = h('section', { class: 'stack', tabindex: -1 });
    place.replaceChildren(pane);
    pane.focus({ preventScroll: true });
    if (path) sitePane(pane, path, paneSignal);
    else if (query.has('new')) newSitePane(pane);
    else listPane(pane, query, paneSignal);
  };
}

/** @param {Element} place @param {URLSearchParams} query @param {AbortSignal} signal */
function listPane(place, query, signal) {
  const wanted = {
    text: query.get('filter') ?? '',
    group: Object.keys(GROUPS).find((group) => group === query.get('show')) ?? 'All',
    rows: rowsIn(query, PAGE_ROWS),
  };
  /** @type {Api.Site[]} */
  let sites;
  /** @param {Partial<typeof wanted>} change */
  const choose = (change) => {
    Object.assign(wanted, { rows: PAGE_ROWS }, change);
    const { text, group, rows } = wanted;
    remember({
      filter: text,
      show: group === 'All' ? '' : group,
      rows: rows > PAGE_ROWS ? rows : '',
    });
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
  const [slot, list] = [h('div', {}), h('div', { class: 'stack' })];
  show(
    place,
    h(
      'div',
      { class: 'heading' },
      h('h1', {}, 'Sites'),
      h('a', { class: 'button primary', href: NEW_SITE_HREF }, 'Add a site'),
    ),
    h('div', { class: 'card stack' }, tools, slot, list),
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
      doubtNotice(sites),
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

  const load = async () => {
    sites = (await getJson('/sites', signal)).sites.map(vouched).sort(ORDER);
    render();
  };
  live(signal, load, { everyMs: POLL_MS, slot });
}

/** @param {string} text @returns {(site: Api.Site) => boolean} */
function matcher(text) {
  const needle = text.trim().toLowerCase();
  return (site) =>
    [site.name, site.hub, site.software, ...site.read, ...site.write].some((field) =>
      field?.toLowerCase().includes(needle),
    );
}
