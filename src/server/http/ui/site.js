// One site: what the members know about it, and the ways to add, change and remove it.

import { getJson, path, request, unless } from './api.js';
import { shellSetup } from './command.js';
import { ask, badge, button, empty, facts, field, h, notice, show, toast } from './dom.js';
import { drafting, dropDraft } from './drafts.js';
import { count, name, sentence, size, time, visible } from './format.js';
import { issueKey, showJoinString } from './join.js';
import { siteHref } from './links.js';
import { live } from './live.js';
import { DEFAULTS, settingsEditor, settingsForm } from './settings.js';
import { connection, vouched } from './status.js';
import { write } from './write.js';

const POLL_MS = 2000;
/** A node reads no larger status. */
const REPORT_BYTES_MAX = 4096;
export const NEW_SITE_HREF = '#/sites?new';
/** @type {Record<Api.Site['state'], [Tone, string]>} */
const STATES = {
  connected: ['good', 'Connected'],
  away: ['plain', 'Away'],
  never: ['plain', 'Never connected'],
  unknown: ['warn', 'Cannot tell'],
};
/** @type {Record<Api.Health, [Tone, string]>} */
const HEALTHS = {
  failing: ['bad', 'Failing'],
  warning: ['warn', 'Warning'],
  unknown: ['plain', 'Unknown'],
  good: ['good', 'Good'],
};

/** @param {{health: Api.Health}} site */
export const healthBadge = ({ health }) => badge(...HEALTHS[health]);

/** Puts shop-9 before shop-10. */
const names = new Intl.Collator('en', { numeric: true });

/**
 * Sorts sites that have a problem first, and otherwise by their place in `states`.
 * @param {string[]} states
 */
export function byUrgency(states) {
  /** @typedef {{name: string, state: string, health: Api.Health}} Sorted */
  /** @param {Sorted} site */
  const trouble = ({ state, health }) =>
    [state === 'failed', health === 'failing', health === 'warning', true].indexOf(true);
  return (/** @type {Sorted} */ a, /** @type {Sorted} */ b) =>
    trouble(a) - trouble(b) ||
    states.indexOf(a.state) - states.indexOf(b.state) ||
    names.compare(a.name, b.name);
}

/** @param {Api.Site} site */
const mayHaveWritten = ({ state, write, unsent }) =>
  Boolean(unsent) || (write.length > 0 && state !== 'never');

/** @param {Api.Site} site */
function unsentWrites({ state, unsent }) {
  if (unsent == null) return 'Unknown';
  const figure = unsent > 0 ? count(unsent, 'write') : 'None';
  return state === 'connected' ? figure : `${figure} at last contact`;
}

/** @type {Columns<Api.Site>} What the list and a site's own page both show, by title. */
export const describe = {
  State: ({ state }) => badge(...STATES[state]),
  Health: healthBadge,
  Hub: ({ hub }) => hub && name(hub),
  'Last contact': ({ state, last_contact_at: at }) =>
    state === 'connected' ? 'Now' : at && time(at),
  Data: ({ state, up_to_date: isUpToDate }) => {
    if (state === 'connected') return isUpToDate ? 'Up to date' : 'Catching up';
    return state !== 'never' && 'Unknown';
  },
  Unsent: (site) => mayHaveWritten(site) && unsentWrites(site),
  'Complete until': (site) =>
    mayHaveWritten(site) && (site.complete_until ? time(site.complete_until) : 'Unknown'),
  Version: ({ software }) => software && name(software),
  'Lost writes': ({ lost_writes: lost }) =>
    lost > 0 && h('a', { href: '#/lost' }, badge('warn', count(lost, 'write'))),
};

/** @param {Api.Site[]} sites */
export const doubtNotice = (sites) =>
  sites.some(({ state }) => state === 'unknown') &&
  notice(
    'warn',
    h('strong', {}, 'This member cannot tell. '),
    'A site may be connected to a member that this one does not reach. Look at that member’s page.',
  );

/** @param {Content} title @param {Content[]} actions */
function heading(title, ...actions) {
  return h(
    'div',
    { class: 'heading' },
    h(
      'div',
      { class: 'trail' },
      h('p', {}, h('a', { href: '#/sites' }, 'Sites'), ' /'),
      h('h1', {}, title),
    ),
    h('div', { class: 'actions' }, actions),
  );
}

/** @param {Element} place */
export function newSitePane(place) {
  const input = h('input', {
    name: 'site',
    required: true,
    spellcheck: 'false',
    autocapitalize: 'none',
  });
  /** @param {Api.SiteSettings} settings */
  const add = async (settings) => {
    const siteName = input.value.trim();
    const join = await issueKey(siteName, null, settings);
    dropDraft(NEW_SITE_HREF);
    await showJoinString(siteName, join);
    location.assign(siteHref(siteName));
  };
  const top = heading('Add a site');
  const nameField = field('Name', input, 'Letters, digits, dots and hyphens, such as shop-7.');
  const form = settingsForm([top, nameField], DEFAULTS, 'Add', add);
  place.replaceChildren(form);
  const onDiscard = () => newSitePane(place);
  const mark = drafting(NEW_SITE_HREF, form, { label: 'a new site', seen: null, onDiscard });
  if (mark) top.after(mark);
  input.focus();
}

/** @param {Element} place @param {string} siteName @param {AbortSignal} signal */
export function sitePane(place, siteName, signal) {
  const [slot, settings] = [h('div', {}), h('div', {})];
  const about = h('div', { class: 'card stack pane' }, heading(name(siteName)), slot);
  show(place, about, settings);
  /** @type {ReturnType<typeof settingsEditor> | undefined} */
  let onLatest;
  const load = async () => {
    const found = await unless(['site_not_found'], getJson(path('sites', siteName), signal));
    settings.hidden = !found;
    if (!found) {
      dropDraft(siteHref(siteName));
      return show(about, heading(name(siteName)), empty('There is no such site'));
    }
    const site = vouched(found);
    // The site must stay removable, whatever it has put in its reports.
    const errors = site.health === 'failing' && (await reported(site, signal).catch(() => null));
    show(about, summary(site, errors));
    onLatest ??= settingsEditor(settings, site);
    onLatest(site);
  };
  live(signal, load, { everyMs: POLL_MS, slot });
}

/**
 * Quotes the errors in the reports of a site's followers.
 * @param {Api.Site} site
 * @param {AbortSignal} signal
 */
async function reported(site, signal) {
  const errors = [];
  for (const key of site.failed_statuses) {
    const response = await request(path('kv', key), { signal }).catch(() => null);
    if (!response) continue;
    const bytes = Number(response.headers.get('content-length') ?? Infinity);
    if (response.headers.get('kvs-origin') !== site.id || bytes > REPORT_BYTES_MAX) {
      await response.body?.cancel();
      continue;
    }
    const error = (await response.json().catch(() => null))?.error;
    if (typeof error !== 'string') continue;
    errors.push(h('pre', { class: 'value', tabindex: 0 }, visible(`${key}: ${error}`, '\n')));
  }
  return errors.length > 0 && [h('h2', {}, 'The site reports'), errors];
}

/** @param {Api.Site} site @param {Content} errors */
function summary(site, errors) {
  const known = Object.entries(describe).map(([title, of]) => [title, of(site)]);
  const top = heading(
    name(site.name),
    button('New join string', () => rekey(site.name)),
    button('Remove', () => remove(site.name), { class: 'danger' }),
  );
  return [
    top,
    doubtNotice([site]),
    site.problems.map((problem) => notice('warn', sentence(problem))),
    site.problems.some((problem) => problem.includes('`kvs ')) && shellSetup(connection()),
    errors,
    facts(
      ...known.filter(([, about]) => about),
      ['Stored', `${size(site.used_bytes)} of ${size(site.quota_bytes)}`],
      ['Deleted keys', size(site.dead_bytes)],
      ['History', size(site.history_bytes)],
    ),
  ];
}

/** @param {string} siteName */
async function rekey(siteName) {
  const { version } = await getJson(path('sites', siteName));
  const body = h(
    'p',
    {},
    name(siteName),
    ' will be locked out until you start it with the new one.',
  );
  if (await ask({ title: 'Replace the join string?', body, yes: 'Replace it', danger: true }))
    await showJoinString(siteName, await issueKey(siteName, version, {}));
}

/** @param {Api.Site} site */
function unsentWarning(site) {
  const { unsent, state, complete_until: until } = site;
  if (!mayHaveWritten(site) || (state === 'connected' && unsent === 0)) return null;
  return notice(
    'bad',
    h(
      'strong',
      {},
      unsent
        ? `It last reported ${count(unsent, 'unsent write')}. `
        : 'It may have unsent writes. ',
    ),
    until
      ? ['What it wrote since ', time(until), ' may be only on its disk, and will never arrive. ']
      : 'What it has not sent is only on its disk, and will never arrive. ',
    'Let it connect first, or keep its data directory.',
  );
}

/** @param {string} siteName */
async function remove(siteName) {
  const target = path('sites', siteName);
  // The question is about the site as it is now, which the pane may not show yet.
  const site = vouched(await getJson(target));
  const body = [
    h(
      'p',
      {},
      name(siteName),
      ' will be locked out for good. The writes that it has already sent will stay.',
    ),
    unsentWarning(site),
  ];
  if (!(await ask({ title: 'Remove this site?', body, yes: 'Remove', danger: true }))) return;
  const isRemoved =
    (await write({ method: 'DELETE', target, expected: site.version })) ||
    !(await unless(['site_not_found'], getJson(target)));
  if (!isRemoved)
    throw new Error('The site has just changed, so it was not removed. Look at it again.');
  dropDraft(siteHref(siteName));
  toast(`Removed ${siteName}.`);
  location.assign('#/sites');
}
