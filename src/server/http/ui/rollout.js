// How far each `kvs apply` has come: a summary for the first screen, and a view for one prefix.

import { encodeKey, getJson, path, unless } from './api.js';
import { badge, button, empty, h, notice, renewer, show, svg, table } from './dom.js';
import { count, name, now, number, sentence, time, visible } from './format.js';
import { keyHref } from './links.js';
import { live } from './live.js';
import { remember, rowsIn } from './place.js';
import { may } from './session.js';
import { byUrgency, healthBadge } from './site.js';
import { status, vouched } from './status.js';

const POLL_MS = 1000;
const SUMMARY_POLL_MS = 4000;
const PAGE_ROWS = 100;
const DRIFT_ROWS = 20;
/** @type {Record<string, [Tone, string]>} */
const STATES = {
  running: ['good', 'Running'],
  last_ran: ['plain', 'Last ran it'],
  failed: ['bad', 'Failed'],
  pending: ['warn', 'Pending'],
  away: ['plain', 'Away'],
  never: ['plain', 'Never connected'],
};
const ORDER = byUrgency(['failed', 'pending', 'away', 'last_ran', 'running', 'never']);

/**
 * Tells the sites that have never connected from those that are away. They hold up no rollout.
 * @param {Api.Rollout} rollout
 */
const withNewSites = (rollout) => ({
  ...rollout,
  sites: rollout.sites.map((site) =>
    site.state === 'away' && !site.last_contact_at ? { ...site, state: 'never' } : site,
  ),
});

/** @param {string} prefix */
export const rolloutHref = (prefix) => `#/rollout/${encodeKey(prefix)}`;

/** @param {{state: string}[]} sites @param {string} state */
const inState = (sites, state) => sites.filter((site) => site.state === state).length;

/** @param {Api.Rollout} rollout */
function progress({ manifest, sites, drift }) {
  let x = 0;
  const shares = Object.entries(STATES).map(([state, [tone]]) => {
    const width = inState(sites, state);
    x += width;
    return svg('rect', { class: tone, x: x - width, width, height: 1 });
  });
  const running = inState(sites, 'running');
  const others = ['last_ran', 'failed', 'pending', 'away', 'never'].map((state) => {
    const [n, [tone, title]] = [inState(sites, state), STATES[state]];
    return n > 0 && badge(tone, `${number(n)} ${title.toLowerCase()}`);
  });
  const box = { viewBox: `0 0 ${x} 1`, preserveAspectRatio: 'none', 'aria-hidden': 'true' };
  const text = `${number(running)} of ${count(x, 'site')} ${running === 1 ? 'runs' : 'run'} `;
  return [
    svg('svg', { class: 'shares', ...box }, shares),
    h(
      'p',
      { class: 'actions' },
      h('span', {}, text, h('b', {}, name(manifest?.label ?? ''))),
      others,
      drift.length > 0 && badge('bad', 'Drift'),
    ),
  ];
}

/**
 * The sites and their rollouts. It stays empty in a cluster without sites.
 * @param {AbortSignal} signal
 * @param {(fleet: Fleet) => void} onLoad
 */
export function fleetSummary(signal, onLoad) {
  const place = h('div', {});
  const load = async () => {
    const listed = may.manageSites()
      ? await unless(['feature_disabled'], getJson('/sites', signal))
      : null;
    const sites = listed?.sites.map(vouched) ?? [];
    const rollouts = new Map();
    for (const prefix of (await getJson('/rollouts', signal)).prefixes) {
      const found = await unless(['too_many_operations'], getJson(path('rollout', prefix), signal));
      if (found?.manifest) rollouts.set(prefix, withNewSites(found));
    }
    onLoad({ sites, rollouts });
    const rows = [...rollouts].map(([prefix, rollout]) => {
      const link = h('a', { href: rolloutHref(prefix) }, name(`${prefix}/`));
      return h('div', { class: 'progress' }, link, progress(rollout));
    });
    /** @type {[Tone, number, string][]} */
    const groups = [
      ['good', inState(sites, 'connected'), 'connected'],
      ['plain', inState(sites, 'away'), 'away'],
      ['warn', inState(sites, 'unknown'), 'out of sight'],
      ['plain', inState(sites, 'never'), 'never connected'],
      ['bad', sites.filter(({ health }) => health === 'failing').length, 'failing'],
      ['warn', sites.filter(({ health }) => health === 'warning').length, 'with a warning'],
    ];
    const heading = h(
      'div',
      { class: 'actions' },
      h('h2', {}, listed ? h('a', { href: '#/sites' }, count(sites.length, 'site')) : 'Rollouts'),
      groups.map(([tone, n, text]) => n > 0 && badge(tone, `${number(n)} ${text}`)),
    );
    show(
      place,
      sites.length + rows.length > 0 && h('section', { class: 'card stack' }, heading, rows),
    );
  };
  // With thousands of sites, these requests would keep the node busy.
  if (!status.cluster?.site) live(signal, load, { everyMs: SUMMARY_POLL_MS, restMaxMs: 30_000 });
  return place;
}

/** @type {Columns<Api.SiteProgress>} */
const COLUMNS = {
  Site: (site) => name(site.name),
  State: ({ state }) => badge(...STATES[state]),
  Health: healthBadge,
  'Last contact': ({ last_contact_at: at }) =>
    at && (Date.parse(at) > now() - 2000 ? 'Now' : time(at)),
  Reason: ({ reason }) => {
    if (!reason) return null;
    const [first, ...output] = reason.split('\n');
    return [
      sentence(first.replace(/:$/, '')),
      output.length > 0 && h('pre', { class: 'value' }, visible(output.join('\n'), '\n')),
    ];
  },
};

/** @param {string} prefix @param {Api.Rollout} rollout */
function driftNotice(prefix, { drift }) {
  /** @type {Content[]} */
  const items = drift.slice(0, DRIFT_ROWS).map(({ name: file, kind }) => {
    if (kind === 'inconsistent') return 'The manifest was edited, or mixes two applies.';
    const link = h('a', { href: keyHref(`${prefix}/${file}`) }, name(file));
    return [link, kind === 'missing' ? ' is missing.' : ` was ${kind}.`];
  });
  if (drift.length > DRIFT_ROWS) items.push(`And ${number(drift.length - DRIFT_ROWS)} more.`);
  return notice(
    'bad',
    h('strong', {}, 'The keys have drifted from the manifest. '),
    'Sites will not run these changes. To repair this, run kvs apply again.',
    h(
      'ul',
      {},
      items.map((item) => h('li', {}, item)),
    ),
  );
}

/** @param {Element} place @param {AbortSignal} signal @returns {Follow} */
export function rolloutView(place, signal) {
  const renew = renewer(signal);
  return ({ path: prefix, query }) => {
    const paneSignal = renew();
    const [slot, body] = [h('div', {}), h('div', { class: 'stack' })];
    const heading = h(
      'div',
      { class: 'heading' },
      h('h1', {}, 'Rollout of ', name(`${prefix}/`)),
      h(
        'div',
        { class: 'actions' },
        h('a', { class: 'button', href: keyHref(`${prefix}/`) }, 'Show the files'),
        h('a', { class: 'button', href: keyHref(`${prefix}/`, { at: '' }) }, 'Roll back'),
      ),
    );
    place.replaceChildren(h('section', { class: 'stack' }, heading, slot, body));
    let rows = rowsIn(query, PAGE_ROWS);
    const showMore = () => {
      remember({ rows: (rows *= 2) });
      reload('now');
    };
    const load = async () => {
      const rollout = withNewSites(await getJson(path('rollout', prefix), paneSignal));
      const { manifest, sites, drift } = rollout;
      if (!manifest) return show(body, empty('Nothing has been applied to this prefix'));
      sites.sort(ORDER);
      show(
        body,
        drift.length > 0 && driftNotice(prefix, rollout),
        h(
          'div',
          { class: 'card stack' },
          h(
            'p',
            { class: 'muted' },
            name(manifest.author),
            ' applied ',
            name(manifest.label),
            ' ',
            time(manifest.applied_at),
            '.',
          ),
          sites.length > 0
            ? [progress(rollout), table(COLUMNS, sites.slice(0, rows))]
            : empty(
                status.cluster?.site
                  ? 'Only members know the sites'
                  : 'No site may read this prefix',
              ),
          sites.length > rows && button('Show more', showMore),
        ),
      );
    };
    const reload = live(paneSignal, load, { everyMs: POLL_MS, slot });
  };
}
