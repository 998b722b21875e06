// What every view knows about the node: its health, its cluster, and whether it has lost writes.

import { asProblem, getJson, path, poll } from './api.js';
import { setNodeTime } from './format.js';
import { may, roots, setSite } from './session.js';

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

/** Dispatches `change` after each poll. */
export const status = new Status();

/** @param {Partial<Status>} news */
export function announce(news) {
  Object.assign(status, news).dispatchEvent(new Event('change'));
}

/** Resolves after the first check, because a site offers other views and actions than a member. */
export async function followStatus() {
  await new Promise((resolve) => {
    poll(POLL_MS, null, () =>
      check()
        .catch(() => announce({ isConnected: false }))
        .then(resolve),
    );
  });
  let checkedAt = 0;
  poll(POLL_MS, null, async () => {
    // A report includes its values, so don't fetch the same one over and over.
    if (status.hasLostWrites && Date.now() < checkedAt + RECHECK_MS) return;
    checkedAt = Date.now();
    const pages = await Promise.all(
      roots().map((root) => getJson(path('superseded', root, { limit: 1 }))),
    );
    announce({ hasLostWrites: pages.some(({ items }) => items.length > 0) });
  });
}

async function check() {
  /** @type {Api.Unready | undefined} */
  let refusal;
  /** @param {unknown} error */
  const onError = (error) => {
    const { code, message } = asProblem(error);
    if (code === 'unreachable') throw error;
    if (code !== 'rate_limited') refusal ??= { code, detail: message };
    return null;
  };
  const silence = AbortSignal.timeout(SILENCE_MS);
  const [health, cluster] = await Promise.all([
    getJson('/health/readable', silence).catch(onError),
    may.seeCluster() && getJson('/cluster', silence).catch(onError),
  ]);
  if (cluster) {
    status.cluster = cluster;
    setSite(cluster.site);
    setNodeTime(cluster.node.fingerprint_at);
  }
  announce({ isConnected: true, unready: health?.unready ?? refusal });
}

/** Whether this node has other members or a hub, and reaches none of them. */
export function isCutOff() {
  if (!status.cluster) return false;
  const { site, members, node } = status.cluster;
  if (site) return !site.connected;
  const peers = members.filter(({ id }) => id !== node.id);
  return peers.length > 0 && !peers.some(({ connected, state }) => connected && state === 'alive');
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

/**
 * Returns the base URL of a member, assuming that all members use the same scheme.
 * @param {Api.Member} member
 */
export function memberUrl(member) {
  return `${servesHttps() ? 'https' : 'http'}://${member.http}`;
}
