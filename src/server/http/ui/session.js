// The token, and what it and a site's scope allow. The node enforces the rights; the page only
// avoids offering more.

import { isClosed, showClosedPort } from './closed.js';
import { NEW_TOKEN, command } from './command.js';
import { button, h, notice, part, show, whileBusy } from './dom.js';
import { sentence } from './format.js';

// sessionStorage belongs to this tab, and ends with it.
let token = sessionStorage.getItem('token');
/** @type {string[]} */
let scopes = [];
/** @type {Promise<void> | null} */
let signingIn = null;
/** Whether the user has a token, or the anonymous permissions that stand in for one. */
let isTrusted = false;
/** Whether a token could give the user more than they have without one. */
let acceptsTokens = false;
/**
 * What the node allows anybody: a `site` has a scope, and any node can be read-only.
 * @type {{site?: Api.Scope, isReadOnly?: boolean}}
 */
let limits = {};

export const currentToken = () => token;

/** Returns whether they have changed. @param {typeof limits} latest */
export function setLimits(latest) {
  const hasChanged = JSON.stringify(latest) !== JSON.stringify(limits);
  limits = latest;
  return hasChanged;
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

/** Finds out what the user may do, and asks for a token if the answer is nothing. */
export async function openSession() {
  if (!token) {
    const response = await fetchAs('/cluster');
    const body = await response.json();
    if (response.ok) {
      const { anonymous } = /** @type {Api.Cluster} */ (body).node;
      scopes = (anonymous?.scope ?? 'admin').split(/\s+/);
      acceptsTokens = Boolean(anonymous?.accepts_tokens);
      isTrusted = true;
      return;
    }
    if (response.status !== 401) throw new Error(body.detail);
    acceptsTokens = true;
    const listed = await fetchAs('/ls/?limit=1', { method: 'HEAD' });
    if (listed.status !== 401) sessionStorage.setItem('anonymous', 'read:');
    else await signIn(isClosed(body.detail) ? body.detail : undefined);
  }
  isTrusted = Boolean(token);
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

/**
 * Says why the user cannot write a key, if they cannot. Every write of the page names a version,
 * which is all that the `cas` scope asks for.
 * @param {string} key
 */
export function refusal(key) {
  if (covers('strong/.consul', key)) return 'These keys are reserved for Consul’s sessions.';
  if (limits.site && !limits.site.write.some((prefix) => covers(prefix, key)))
    return 'This site’s scope does not let it write here. Make the change on a member.';
  if (!allows(['write', 'cas'], key))
    return token
      ? 'Your token may not write here.'
      : 'Requests without a token may not write here.';
  if (limits.isReadOnly)
    return 'This node is in read-only mode. The Cluster view says how to end it.';
}

/**
 * Says why nothing can be written at a key or in a folder, if that is so.
 * @param {string} path
 */
export function readOnlyNotice(path) {
  const isFolder = path === '' || path.endsWith('/');
  const key = path.replace(/\/$/, '');
  const why = isFolder && writablePrefix(key) !== undefined ? undefined : refusal(key);
  return why && notice('plain', h('strong', {}, 'Read-only. '), why);
}

export const may = {
  seeCluster: () => isTrusted,
  merge: () => isTrusted,
  seeMetrics: () => scopes.includes('admin') || scopes.includes('metrics'),
  manageSites: () => scopes.includes('admin') && !limits.site,
  /** @param {string} path */
  read: (path) => allows(['read'], path),
  /** @param {string} path */
  swap: (path) => !refusal(path),
  /** @param {string} path */
  write: (path) => allows(['write'], path) && !limits.isReadOnly,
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
  const candidates = [...prefixes('write', 'cas'), ...(limits.site?.write ?? [])];
  return candidates.find((prefix) => covers(folder, prefix) && may.swap(prefix));
}

export function account() {
  if (!token)
    return acceptsTokens && !scopes.includes('admin') && button('Sign in', () => signIn());
  const signOut = () => {
    sessionStorage.clear();
    [token, scopes] = [null, []];
    // With a draft, the browser lets the user refuse the reload. They are signed out all the same.
    signIn();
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
    for (const dialog of document.querySelectorAll('dialog')) dialog.close('');
    if (isClosed(reason)) return void showClosedPort(place);
    show(
      place,
      signInForm(reason, (accepted) => {
        const hasSameRights = token && claimsOf(token).scope === claimsOf(accepted).scope;
        token = accepted;
        sessionStorage.setItem('token', accepted);
        if (!hasSameRights) return location.reload();
        place.replaceChildren();
        document.title = title;
        signingIn = null;
        resolve();
      }),
    );
    const { title } = document;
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
