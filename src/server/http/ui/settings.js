// The form with a site's settings. They are saved like a key whose value is a JSON object.

import { getJson, path } from './api.js';
import { drafting, draftAt, dropDraft, sendDraft } from './drafts.js';
import { button, field, focus, h, notice, show, toast, whileBusy } from './dom.js';
import { siteHref } from './links.js';
import { swap } from './swap.js';
import { isSameBytes, newValue, textOf } from './value.js';
import { jsonBody, write } from './write.js';

const MIB = 1 << 20;
/** @type {Api.SiteSettings} */
export const DEFAULTS = { read: [], write: [], hubs: [], quota_bytes: 256 * MIB };

/**
 * @param {string} siteName
 * @param {string | null} expected
 * @param {Partial<Api.SiteSettings> & {public_key?: string}} settings
 * @returns {Promise<(Api.Site & {join_prefix: string}) | null>} `null` if it has another version.
 */
export async function putSite(siteName, expected, settings) {
  const target = path('sites', siteName);
  const response = await write({ method: 'PUT', target, expected, ...jsonBody(settings) });
  return response && response.json();
}

/** The node keeps prefixes as a sorted set. @param {string[]} prefixes */
const sorted = (prefixes) => [...new Set(prefixes)].sort();

/** @param {Api.SiteSettings} settings */
const asValue = ({ read, write, hubs, quota_bytes }) =>
  newValue(JSON.stringify({ read: sorted(read), write: sorted(write), hubs, quota_bytes }), '');

/** @param {Value | null} value @returns {Api.SiteSettings} */
const fromValue = (value) => JSON.parse((value && textOf(value)) ?? '{}');

/** @param {Api.Site} site @returns {Versioned} */
const settingsOf = (site) => ({
  ...asValue({ ...site, hubs: site.default_hubs ? [] : site.hubs }),
  uuid: site.version,
});

/**
 * Shows the form. Returns a function to call with the latest state of the site.
 * @param {Element} place
 * @param {Api.Site} latest
 */
export function settingsEditor(place, latest) {
  const href = siteHref(latest.name);
  const news = h('div', { role: 'status' });
  /** @type {Versioned} */
  let seen;
  /** @type {Value | null} What was sent last, until the node answers. */
  let unanswered = null;

  /** @type {import('./swap.js').Subject} */
  const subject = {
    noun: 'site',
    name: latest.name,
    read: async () => settingsOf((latest = await getJson(path('sites', latest.name)))),
    async write(expected, value) {
      // Only what was edited is sent, because members merge concurrent changes setting by setting.
      const old = new Map(Object.entries(fromValue(expected)));
      const edited = Object.entries(fromValue(value)).filter(
        ([name, setting]) => JSON.stringify(setting) !== JSON.stringify(old.get(name)),
      );
      unanswered = value;
      const saved = await putSite(latest.name, expected?.uuid ?? null, Object.fromEntries(edited));
      unanswered = null;
      latest = saved ?? latest;
      return Boolean(saved);
    },
  };

  /** @param {Api.SiteSettings} settings */
  async function save(settings) {
    const dropSent = sendDraft(href);
    if (!(await swap(subject, seen, asValue(settings)))) return;
    toast('Saved. A site that is away gets the change when it connects.');
    dropSent();
    if (place.isConnected) reopen();
  }

  function startAgain() {
    dropDraft(href);
    reopen();
  }

  function reopen() {
    open();
    focus(place.querySelector('button.primary'));
  }

  function open() {
    seen = draftAt(href)?.seen ?? settingsOf(latest);
    const form = settingsForm([h('h2', {}, 'Settings'), news], fromValue(seen), 'Save', save);
    place.replaceChildren(form);
    const mark = drafting(href, form, { label: latest.name, seen, onDiscard: startAgain });
    if (mark) news.before(mark);
    onLatest(latest);
  }

  /** @param {Api.Site} site */
  function onLatest(site) {
    latest = site;
    // A new join string makes a new version, but changes nothing that this form shows.
    if (isSameBytes(settingsOf(site).bytes, seen.bytes)) seen.uuid = site.version;
    const text = isSameBytes(settingsOf(site).bytes, unanswered?.bytes)
      ? 'Your save has arrived.'
      : 'This site has changed, so this form is out of date. When you save, you will see both and can choose.';
    show(
      news,
      site.version !== seen.uuid &&
        h(
          'div',
          { class: 'notice warn heading' },
          h('p', {}, text),
          button('Start again from the current settings', startAgain),
        ),
    );
  }

  open();
  return onLatest;
}

/**
 * Trims new lines only. An `old` prefix without its space would be another prefix.
 * @param {string} text
 * @param {string[]} old
 */
const lines = (text, old) =>
  text
    .split('\n')
    .map((line) => (old.includes(line) ? line : line.trim()))
    .filter(Boolean);

/**
 * @param {Content} top
 * @param {Api.SiteSettings} settings
 * @param {string} verb
 * @param {(settings: Api.SiteSettings) => Promise<void>} send
 */
export function settingsForm(top, settings, verb, send) {
  /** @param {'read' | 'write' | 'hubs'} name */
  const area = (name) =>
    h(
      'textarea',
      { name, rows: 3, spellcheck: 'false', autocapitalize: 'none' },
      // A blank line must not grant everything, so the empty prefix is spelled `/`.
      settings[name].map((entry) => entry || '/').join('\n'),
    );
  /** @param {HTMLTextAreaElement} control @param {string[]} old */
  const list = (control, old) =>
    // Reading an untouched list back would change a prefix that has a line break.
    control.value === control.defaultValue
      ? old
      : lines(control.value, old).map((line) => (line === '/' ? '' : line));
  const [read, write, hubs] = [area('read'), area('write'), area('hubs')];
  const quota = h('input', {
    name: 'quota',
    type: 'number',
    min: 0,
    step: 'any',
    required: true,
    value: settings.quota_bytes / MIB,
  });
  const problem = h('div', { role: 'alert' });
  const submit = h('button', { class: 'primary' }, verb);
  const save = () => {
    show(problem);
    return send({
      read: list(read, settings.read),
      write: list(write, settings.write),
      hubs: list(hubs, settings.hubs),
      quota_bytes: Math.round(Number(quota.value) * MIB),
    });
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
        'The limit on the live values that the site has written. History does not count, and deleted keys have room of their own.',
      ),
    ),
    problem,
    h('div', { class: 'actions' }, submit),
  );
}
