// Gives a site a key, and shows its join string. The private half never leaves the browser.

import { getJson, path, unless } from './api.js';
import { command, quote } from './command.js';
import { ask, button, h, show } from './dom.js';
import { name } from './format.js';
import { putSite } from './settings.js';

/**
 * The keys that have not been shown yet, by site. The node may have one although it never answered.
 * @type {Map<string, Awaited<ReturnType<typeof newKey>>>}
 */
const unshown = new Map();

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
 * Adds a site or replaces its key, and returns its join string.
 * @param {string} siteName
 * @param {string | null} expected The site's version, or `null` for a new site.
 * @param {Partial<Api.SiteSettings>} settings
 */
export async function issueKey(siteName, expected, settings) {
  const key = unshown.get(siteName) ?? (await newKey());
  unshown.set(siteName, key);
  const change = { ...settings, public_key: key.publicKey };
  let site = await putSite(siteName, expected, change);
  if (!site) {
    const current = await unless(['site_not_found'], getJson(path('sites', siteName)));
    // An earlier attempt has succeeded, but only the answer to a write has the rest of the string.
    if (current?.public_key === key.publicKey)
      site = await putSite(siteName, current.version, change);
  }
  unshown.delete(siteName);
  if (site) return site.join_prefix + key.seed;
  throw new Error(
    expected
      ? 'The site has just changed, so its join string was not replaced. Look at it again.'
      : 'A site with this name already exists.',
  );
}

/** @param {string} siteName @param {string} join */
export async function showJoinString(siteName, join) {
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
