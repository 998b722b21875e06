// What every view knows about the node: its health, its cluster, and whether it has lost writes.

import { asProblem, getJson, path, request } from './api.js';
import { setNodeTime } from './format.js';
import { live } from './live.js';
import { currentToken, may, roots, setLimits } from './session.js';

const POLL_MS = 2000;
const RECHECK_MS = 30_000;
/** A frozen node or a dead link gives no error, only silence. */
const SILENCE_MS = 5000;

class Status extends EventTarget {
  isConnected = true;
  /** @type {Api.Unready | undefined} Why the node is not ready. */
  unready;
  /** @type {Api.Cluster | undefined} The last response of `/cluster`. */
  cluster;
  hasLostWrites = false;
}

/** Dispatches `change` after each poll, and `limits` when the node allows other writes than before. */
export const status = new Status();

/** @param {Partial<Status>} news */
export function announce(news) {
  Object.assign(status, news).dispatchEvent(new Event('change'));
}

/** Resolves after the first check, because a site offers other views and actions than a member. */
export async function followStatus() {
  const { signal } = new AbortController();
  await new Promise((resolve) => {
    live(signal, () => check().finally(() => resolve(null)), { everyMs: POLL_MS, restMaxMs: 0 });
  });
  let checkedAt = 0;
  const checkLostWrites = async () => {
    // A report includes its values, so don't fetch the same one over and over.
    if (status.hasLostWrites && Date.now() < checkedAt + RECHECK_MS) return;
    const pages = await Promise.all(
      roots().map((root) => getJson(path('superseded', root, { limit: 1 }), signal)),
    );
    checkedAt = Date.now();
    announce({ hasLostWrites: pages.some(({ items }) => items.length > 0) });
  };
  live(signal, checkLostWrites, { everyMs: POLL_MS });
}

async function check() {
  // With a signal, a refusal for too many requests is not tried again in silence.
  const options = { silenceMs: SILENCE_MS, signal: new AbortController().signal };
  /** @param {string} target */
  const get = async (target) => (await request(target, options)).json();
  /** @param {unknown} error @returns {{unready?: Api.Unready}} */
  const asUnready = (error) => {
    const { code, message } = asProblem(error);
    if (['unreachable', 'rate_limited'].includes(code)) throw error;
    return { unready: { code, detail: message } };
  };
  try {
    /** @type {[{unready?: Api.Unready}, Api.Cluster | false]} */
    const [{ unready }, cluster] = await Promise.all([
      get('/health/readable').catch(asUnready),
      may.seeCluster() && get('/cluster'),
    ]);
    if (cluster) {
      const { site, node } = cluster;
      status.cluster = cluster;
      setNodeTime(node.fingerprint_at);
      const scope = site && { read: site.read, write: site.write };
      if (setLimits({ site: scope, isReadOnly: node.mode === 'read_only' }))
        status.dispatchEvent(new Event('limits'));
    }
    announce({ isConnected: true, unready });
  } catch (error) {
    announce({ isConnected: asProblem(error).code !== 'unreachable' });
    throw error;
  }
}

/** Whether this node has other members or a hub, and reaches none of them. */
export function isCutOff() {
  if (!status.cluster) return false;
  const { site, members, node } = status.cluster;
  if (site) return !site.connected;
  const peers = members.filter(({ id }) => id !== node.id);
  return peers.length > 0 && !peers.some(({ connected, state }) => connected && state === 'alive');
}

/** The members that may be running without this node knowing what happens there. */
export const silentMembers = () =>
  status.cluster?.members.filter(({ state }) => state === 'down' || state === 'suspect') ?? [];

/**
 * Gives a site the state `unknown` if it may be connected to a member that this one does not reach.
 * @param {Api.Site} site
 * @returns {Api.Site}
 */
export function vouched(site) {
  const isHere = site.state === 'connected' && site.hub === status.cluster?.node.name;
  if (isHere || !(isCutOff() || silentMembers().some(({ name }) => name === site.hub))) return site;
  return { ...site, state: 'unknown', health: site.health === 'good' ? 'unknown' : site.health };
}

/**
 * Only sites have version 8 UUIDs.
 * @param {string} id
 */
const isSiteId = (id) => id[14] === '8';
/** @type {Map<string, string | null>} */
const names = new Map();
/** @type {Promise<Api.Routes['sites']> | null} */
let listing = null;

/**
 * Looks up the sites among `ids` for `nodeName`. The list is long, so each id gets one try.
 * @param {(string | undefined)[]} ids
 */
export async function learnNames(ids) {
  const unknown = ids
    .filter((id) => id !== undefined)
    .filter((id) => isSiteId(id) && !names.has(id));
  if (unknown.length === 0 || !may.manageSites()) return;
  // The rows of a folder ask at the same time.
  listing ??= getJson('/sites').finally(() => (listing = null));
  const { sites } = await listing.catch(() => ({ sites: [] }));
  for (const id of unknown) names.set(id, null);
  for (const site of sites) names.set(site.id, site.name);
}

/** @param {string | undefined} id @param {string | undefined} name */
export function rememberName(id, name) {
  if (id && name) names.set(id, name);
}

/**
 * Returns the name of the node with this id, or the end of the id if that is not known.
 * @param {string} id
 */
export function nodeName(id) {
  return (
    status.cluster?.members.find((member) => member.id === id)?.name ??
    names.get(id) ??
    `${isSiteId(id) ? 'site' : 'node'} …${id.slice(-8)}`
  );
}

/** Whether the node itself serves HTTPS. The page's own scheme may be a proxy's. */
export const servesHttps = () =>
  Boolean(status.cluster?.node.certificates.some(({ door }) => door === 'http'));

/** What a command needs to ask this node. */
export const connection = () => ({ needsToken: Boolean(currentToken()), needsCa: servesHttps() });

/**
 * Returns the base URL of a member, assuming that all members use the same scheme.
 * @param {Api.Member} member
 */
export function memberUrl(member) {
  return `${servesHttps() ? 'https' : 'http'}://${member.http}`;
}
