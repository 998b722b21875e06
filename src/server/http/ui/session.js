// The token, and what it and a site's scope allow. The node enforces the rights; the page only
// avoids offering more.

import { NEW_TOKEN, command } from './command.js';
import { button, h, notice, part, show, whileBusy } from './dom.js';
import { sentence } from './format.js';

// sessionStorage belongs to this tab, and ends with it.
let token = sessionStorage.getItem('token');
/** @type {string[]} */
let scopes = [];
/** @type {Promise<void> | null} */
let signingIn = null;
/**
 * The prefixes that this node may `read` and `write`, if it is a site.
 * @type {Api.Scope | undefined}
 */
let site;

export const currentToken = () => token;

/** @param {Api.Scope} [scope] */
export function setSite(scope) {
  site = scope;
}

/**
 * Fetches a path of the API. It is relative, so that a proxy may serve the node under a prefix.
 * @param {string} path
 * @param {RequestOptions} options
 */
export function fetchAs(path, options = {}, bearer = token) {
  const headers = { ...options.headers, ...(bearer && { authorization: `Bearer ${bearer}` }) };
  return fetch(`..${path}`, { ...options, headers, cache: 'no-store' });
}

/** @param {string} jwt @returns {{sub: string, scope: string}} */
function claimsOf(jwt) {
  const binary = atob(jwt.split('.')[1].replaceAll('-', '+').replaceAll('_', '/'));
  return JSON.parse(new TextDecoder().decode(Uint8Array.from(binary, (c) => c.charCodeAt(0))));
}

/** A node without token keys accepts no token at all, and its refusal says how to open it. */
async function whyClosed() {
  const { detail = '' } = await (await fetchAs('/cluster')).json().catch(() => ({}));
  return detail.includes('--anonymous-scopes') ? sentence(detail) : undefined;
}

/** Finds out what the user may do, and asks for a token if the answer is nothing. */
export async function openSession() {
  /** @param {string} path */
  const isOpen = async (path) => (await fetchAs(path, { method: 'HEAD' })).status !== 401;
  if (!token) {
    if (await isOpen('/cluster')) {
      scopes = ['admin'];
      return;
    }
    if (await isOpen('/ls/?limit=1')) sessionStorage.setItem('anonymous', 'read:');
    else await signIn(await whyClosed());
  }
  scopes = [sessionStorage.getItem('anonymous'), token && claimsOf(token).scope]
    .join(' ')
    .split(' ');
}

/** @param {string[]} kinds */
function prefixes(...kinds) {
  if (scopes.includes('admin')) return [''];
  const granted = scopes.map((scope) => scope.split(/:(.*)/));
  return granted
    .filter(([kind]) => kinds.includes(kind))
    .map(([, prefix]) => decodeURIComponent(prefix).replace(/\/$/, ''));
}

/**
 * Whether `path` is `prefix` or lies under it.
 * @param {string} prefix
 * @param {string} path
 */
export const covers = (prefix, path) => prefix === '' || `${path}/`.startsWith(`${prefix}/`);

/** @param {string[]} kinds @param {string} path */
const allows = (kinds, path) => prefixes(...kinds).some((prefix) => covers(prefix, path));

/** @param {string} path */
const siteWrites = (path) => !site || site.write.some((prefix) => covers(prefix, path));

/**
 * Only Consul's API writes its sessions.
 * @param {string} path
 */
const isReserved = (path) => covers('strong/.consul', path);

/**
 * Says why the user cannot write a key.
 * @param {string} key
 */
export const refusal = (key) =>
  isReserved(key)
    ? 'This key is reserved for Consul’s sessions.'
    : `${siteWrites(key) ? 'Your token' : 'This site'} cannot write this key.`;

export const may = {
  seeCluster: () => Boolean(token) || scopes.includes('admin'),
  merge: () => Boolean(token) || scopes.includes('admin'),
  seeMetrics: () => scopes.includes('admin') || scopes.includes('metrics'),
  manageSites: () => scopes.includes('admin') && !site,
  /** @param {string} path */
  read: (path) => allows(['read'], path),
  // Every write of the page names a version, which is all that the `cas` scope asks for.
  /** @param {string} path */
  swap: (path) => allows(['write', 'cas'], path) && siteWrites(path) && !isReserved(path),
  /** @param {string} path */
  write: (path) => allows(['write'], path),
};

/** The widest prefixes that the user may read. */
export function roots() {
  const all = [...new Set(prefixes('read'))].sort();
  return all.filter((own) => !all.some((other) => other !== own && covers(other, own)));
}

/**
 * The prefix to suggest for a new key in `folder`, or `undefined` if none can be written there.
 * @param {string} folder
 */
export function writablePrefix(folder) {
  if (may.swap(folder)) return folder;
  const candidates = [...prefixes('write', 'cas'), ...(site?.write ?? [])];
  return candidates.find((prefix) => covers(folder, prefix) && may.swap(prefix));
}

export function account() {
  if (scopes.includes('admin') && !token) return null;
  if (!token) return button('Sign in', () => signIn());
  const signOut = () => {
    sessionStorage.clear();
    location.reload();
  };
  return button('Sign out', signOut, { title: `Signed in as ${claimsOf(token).sub}` });
}

/**
 * Asks for a token until the node accepts one. The view is only hidden, so no edit is lost.
 * @param {string} [reason]
 */
export function signIn(reason) {
  signingIn ??= new Promise((resolve) => {
    const place = part('#sign-in');
    show(
      place,
      signInForm(reason, (accepted) => {
        const hasSameRights = token && claimsOf(token).scope === claimsOf(accepted).scope;
        token = accepted;
        sessionStorage.setItem('token', accepted);
        if (!hasSameRights) return location.reload();
        place.replaceChildren();
        signingIn = null;
        resolve();
      }),
    );
    document.title = 'Sign in · kvs';
    place.querySelector('input')?.focus();
  });
  return signingIn;
}

/** @param {string | undefined} reason @param {(token: string) => void} accept */
function signInForm(reason, accept) {
  const input = h('input', { type: 'password', required: true, autocomplete: 'off' });
  const submit = h('button', { class: 'primary' }, 'Sign in');
  const problem = h('div', { role: 'alert' }, reason && notice('bad', reason));
  const check = async () => {
    const offered = input.value.trim();
    /** @param {string} text */
    const reject = (text) => show(problem, notice('bad', text));
    if (!/^[\w-]+\.[\w-]+\.[\w-]+$/.test(offered)) {
      return reject('That is not a token. A token has three parts, separated by dots.');
    }
    try {
      const response = await fetchAs('/cluster', {}, offered);
      if (response.ok) accept(offered);
      else reject(sentence((await response.json()).detail));
    } catch {
      reject('The node is not responding. Try again.');
    }
  };
  /** @param {Event} event */
  const onsubmit = (event) => {
    event.preventDefault();
    whileBusy(submit, check);
  };
  return h(
    'form',
    { class: 'card stack', onsubmit },
    h('h1', {}, 'Sign in'),
    h(
      'p',
      { class: 'muted' },
      'This node requires a token. The page remembers it until you close this tab.',
    ),
    problem,
    h('label', {}, 'Token', input),
    submit,
    !token && scopes.length > 0 && button('Continue without a token', () => location.reload()),
    h('p', { class: 'muted' }, 'An administrator can create one where they ran deploy/cluster.sh:'),
    command(`${NEW_TOKEN} 12h`),
  );
}
