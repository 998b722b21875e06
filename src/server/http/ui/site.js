// One site: what the members know about it, and the forms that add, change and remove it.

import { asProblem, getJson, path, poll, request } from './api.js';
import { command, quote } from './command.js';
import {
  ask,
  badge,
  button,
  facts,
  field,
  h,
  loading,
  notice,
  show,
  toast,
  whileBusy,
} from './dom.js';
import { count, name, sentence, size, time, visible } from './format.js';

const POLL_MS = 2000;
/** A node reads no larger status. */
const REPORT_BYTES_MAX = 4096;
const MIB = 1 << 20;
/** @type {Record<Api.Site['state'], [Tone, string]>} */
const STATES = {
  connected: ['good', 'Connected'],
  away: ['plain', 'Away'],
  never: ['plain', 'Never connected'],
};
/** @type {Record<Api.Health, [Tone, string]>} The worst comes first. */
const HEALTHS = {
  failing: ['bad', 'Failing'],
  warning: ['warn', 'Warning'],
  unknown: ['plain', 'Unknown'],
  good: ['good', 'Good'],
};
const BLANK = { read: [], write: [], hubs: [] };

/** @param {string} siteName */
export const siteHref = (siteName) => `#/sites/${encodeURIComponent(siteName)}`;

/** @param {{health: Api.Health}} site */
export const healthBadge = ({ health }) => badge(...HEALTHS[health]);

/** @param {{health: Api.Health}} a @param {{health: Api.Health}} b */
export const worstFirst = (a, b) =>
  Object.keys(HEALTHS).indexOf(a.health) - Object.keys(HEALTHS).indexOf(b.health);

/** @type {Columns<Api.Site>} What the list and a site's own page both show, by title. */
export const describe = {
  State: ({ state }) => badge(...STATES[state]),
  Health: healthBadge,
  Hub: ({ hub }) => hub && name(hub),
  'Last contact': ({ state, last_contact_at: at }) =>
    state === 'connected' ? 'Now' : at && time(at),
  Data: ({ state, up_to_date: isUpToDate }) =>
    ({
      connected: isUpToDate ? 'Up to date' : 'Catching up',
      away: 'Unknown',
      never: null,
    })[state],
  Version: ({ software }) => software && name(software),
  'Lost writes': ({ lost_writes: lost }) =>
    lost > 0 && h('a', { href: '#/lost' }, badge('warn', count(lost, 'write'))),
};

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
  const input = h('input', { required: true, spellcheck: 'false', autocapitalize: 'none' });
  /** @param {Partial<Api.SiteSettings>} settings */
  const add = async (settings) => {
    const siteName = input.value.trim();
    await issueKey(siteName, settings, 'if-none-match');
    location.assign(siteHref(siteName));
  };
  const top = [
    heading('Add a site'),
    field('Name', input, 'Letters, digits, dots and hyphens, such as shop-7.'),
  ];
  show(place, settingsForm(top, BLANK, 'Add', add));
  input.focus();
}

/** @param {Element} place @param {string} siteName @param {AbortSignal} signal */
export function sitePane(place, siteName, signal) {
  const about = h('div', { class: 'card stack pane' }, heading(name(siteName)), loading());
  show(place, about);
  /** @param {Partial<Api.SiteSettings>} settings */
  const save = async (settings) => {
    await put(siteName, settings, 'if-match');
    toast('Saved. A site that is away gets the change when it connects.');
  };
  /** @type {Element | undefined} */
  let form;
  poll(POLL_MS, signal, async () => {
    try {
      const site = await getJson(path('sites', siteName), signal);
      // The site must stay removable, whatever it has put in its reports.
      const errors = site.health === 'failing' && (await reported(site, signal).catch(() => null));
      show(about, summary(site, errors));
      form ??= place.appendChild(settingsForm(h('h2', {}, 'Settings'), site, 'Save', save));
    } catch (error) {
      const { isTemporary, message } = asProblem(error);
      if (!form || !isTemporary) show(about, heading(name(siteName)), notice('bad', message));
      throw error;
    }
  });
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
  return [
    heading(
      name(site.name),
      button('New join string', () => rekey(site.name)),
      button('Remove', () => remove(site.name), { class: 'danger' }),
    ),
    site.problems.map((problem) => notice('warn', sentence(problem))),
    errors,
    facts(
      ...known.filter(([, about]) => about),
      ['Stored', `${size(site.used_bytes)} of ${size(site.quota_bytes)}`],
      ['Deleted keys', size(site.dead_bytes)],
      ['History', size(site.history_bytes)],
    ),
  ];
}

/**
 * Calls `send` with only the fields that were edited, so that it undoes nobody else's change.
 * @param {Content} top
 * @param {Api.SiteSettings} site
 * @param {string} verb
 * @param {(edited: Partial<Api.SiteSettings>) => Promise<void>} send
 */
function settingsForm(top, site, verb, send) {
  /** @param {string[]} list */
  const area = (list) =>
    h('textarea', { rows: 3, spellcheck: 'false', autocapitalize: 'none' }, list.join('\n'));
  /** @param {string} text */
  const lines = (text) =>
    text
      .split('\n')
      .map((line) => line.trim())
      .filter(Boolean);
  // A blank line must not grant everything, so the empty prefix is spelled `/`.
  /** @param {string[]} list */
  const prefixArea = (list) => area(list.map((prefix) => prefix || '/'));
  /** @param {string} text */
  const prefixes = (text) => lines(text).map((line) => (line === '/' ? '' : line));
  const [read, write, hubs] = [
    prefixArea(site.read),
    prefixArea(site.write),
    area(site.default_hubs ? [] : site.hubs),
  ];
  const quota = h('input', {
    type: 'number',
    min: 0,
    step: 'any',
    required: true,
    value: (site.quota_bytes ?? 256 * MIB) / MIB,
  });
  /** @type {[string, HTMLInputElement | HTMLTextAreaElement, (text: string) => unknown][]} */
  const settings = [
    ['read', read, prefixes],
    ['write', write, prefixes],
    ['hubs', hubs, lines],
    ['quota_bytes', quota, (text) => Math.round(Number(text) * MIB)],
  ];
  const problem = h('div', { role: 'alert' });
  const submit = h('button', { class: 'primary' }, verb);
  const save = async () => {
    show(problem);
    const edited = settings
      .map(([key, input, parse]) => ({ key, input, parse, text: input.value }))
      .filter(({ input, text }) => text !== input.defaultValue);
    await send(Object.fromEntries(edited.map(({ key, parse, text }) => [key, parse(text)])));
    for (const { input, text } of edited) input.defaultValue = text;
  };
  /** @param {Event} event */
  const onsubmit = (event) => {
    event.preventDefault();
    whileBusy(submit, save).catch((error) => show(problem, notice('bad', error.message)));
  };
  return h(
    'form',
    { class: 'card stack', onsubmit },
    top,
    h(
      'div',
      { class: 'pair' },
      field('Read only', read, 'One prefix per line, such as config. A single / means all keys.'),
      field(
        'Read and write',
        write,
        'Such as shops/7. Anyone who steals the site can change these keys.',
      ),
      field(
        'Hubs',
        hubs,
        'One HOST[:PORT] or https:// URL per line. Leave it empty to use the members’ own addresses.',
      ),
      field(
        'Quota in MiB',
        quota,
        'How much the site may store on the members, including history.',
      ),
    ),
    problem,
    h('div', { class: 'actions' }, submit),
  );
}

/**
 * @param {string} siteName
 * @param {Partial<Api.SiteSettings>} settings
 * @param {string} condition
 * @returns {Promise<{join_prefix: string}>}
 */
async function put(siteName, settings, condition) {
  const response = await request(path('sites', siteName), {
    method: 'PUT',
    headers: { [condition]: '*', 'content-type': 'application/json' },
    body: JSON.stringify(settings),
  });
  return response.json();
}

async function newKey() {
  try {
    const pair = await crypto.subtle.generateKey('Ed25519', true, ['sign', 'verify']);
    const bytes = new Uint8Array(await crypto.subtle.exportKey('raw', pair.publicKey));
    return {
      publicKey: Array.from(bytes, (byte) => byte.toString(16).padStart(2, '0')).join(''),
      seed: (await crypto.subtle.exportKey('jwk', pair.privateKey)).d,
    };
  } catch {
    throw new Error(
      'To make a key, the page needs a recent browser, and HTTPS or localhost. Use `kvs site add` or `kvs site rekey` instead.',
    );
  }
}

/**
 * Gives a site a new key, and shows its join string. The private half never leaves the browser.
 * @param {string} siteName
 * @param {Partial<Api.SiteSettings>} settings
 * @param {string} condition
 */
async function issueKey(siteName, settings, condition) {
  const { publicKey, seed } = await newKey();
  const site = await put(siteName, { ...settings, public_key: publicKey }, condition);
  const join = site.join_prefix + seed;
  const file = `${siteName}.join`;
  const href = URL.createObjectURL(new Blob([`${join}\n`], { type: 'application/octet-stream' }));
  const outcome = h('span', { class: 'muted', role: 'status' });
  const copy = () =>
    navigator.clipboard.writeText(join).then(
      () => show(outcome, 'Copied.'),
      () => show(outcome, 'Select the text to copy it.'),
    );
  await ask({
    title: `Join string for ${siteName}`,
    body: [
      h(
        'p',
        {},
        'Save it now, and keep it secret. It contains the site’s key, and is shown only once.',
      ),
      h('code', { class: 'command join' }, join),
      h(
        'div',
        { class: 'offers' },
        button('Copy', copy),
        h('a', { class: 'button', href, download: file }, 'Download'),
        outcome,
      ),
      h('p', {}, 'Copy it to the site as ', name(file), ', and run this in the same directory:'),
      command(`kvs serve --join ${quote(`./${file}`)} --data-dir ${quote(`./${siteName}`)}`),
    ],
    yes: 'Done',
    no: null,
  });
  URL.revokeObjectURL(href);
}

/** @param {string} siteName */
async function rekey(siteName) {
  const body = h(
    'p',
    {},
    name(siteName),
    ' will be locked out until you start it with the new one.',
  );
  if (await ask({ title: 'Replace the join string?', body, yes: 'Replace it', danger: true }))
    await issueKey(siteName, {}, 'if-match');
}

/** @param {string} siteName */
async function remove(siteName) {
  const body = h(
    'p',
    {},
    name(siteName),
    ' will be locked out for good. The writes that it has already sent will stay.',
  );
  if (!(await ask({ title: 'Remove this site?', body, yes: 'Remove', danger: true }))) return;
  await request(path('sites', siteName), { method: 'DELETE' });
  toast(`Removed ${siteName}.`);
  location.assign('#/sites');
}
