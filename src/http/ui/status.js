// What every view knows about the node: its health, its cluster, and whether it has lost writes.

import { getJson, path, poll } from './api.js';
import { setNodeTime } from './format.js';
import { may, roots, setSite } from './session.js';

const POLL_MS = 2000;
const RECHECK_MS = 30_000;
/** A frozen node or a dead link gives no error, only silence. */
const SILENCE_MS = 5000;

/** Dispatches `change` after each poll. */
export const status = Object.assign(new EventTarget(), {
  isConnected: true,
  /** Why the node is not ready, as `{code, detail}`. */
  unready: null,
  /** The last response of `/cluster`. */
  cluster: null,
  hasLostWrites: false,
});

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
  const ask = async (target) => {
    try {
      return await getJson(target, AbortSignal.timeout(SILENCE_MS));
    } catch (error) {
      if (error.name === 'TimeoutError' || error.code === 'unreachable') throw error;
      if (error.code === 'rate_limited') return {};
      return { unready: { code: error.code, detail: error.message } };
    }
  };
  const [health, cluster] = await Promise.all([
    ask('/health/readable'),
    may.seeCluster() && ask('/cluster'),
  ]);
  if (cluster.node) {
    status.cluster = cluster;
    setSite(cluster.site);
    setNodeTime(cluster.node.fingerprint_at);
  }
  announce({ isConnected: true, unready: health.unready ?? cluster.unready });
}

/** Whether this node has other members or a hub, and reaches none of them. */
export function isCutOff() {
  if (!status.cluster) return false;
  const { site, members, node } = status.cluster;
  if (site) return !site.connected;
  const peers = members.filter(({ id }) => id !== node.id);
  return peers.length > 0 && !peers.some(({ connected, state }) => connected && state === 'alive');
}

/** Only sites have version 8 UUIDs. */
const isSiteId = (id) => id[14] === '8';
const siteNames = new Map();
let listing = null;

/** Looks up the sites among `ids` for `nodeName`. The list is long, so each id gets one try. */
export async function learnNames(ids) {
  const unknown = ids.filter((id) => id && isSiteId(id) && !siteNames.has(id));
  if (unknown.length === 0 || !may.manageSites()) return;
  // The rows of a folder ask at the same time.
  listing ??= getJson('/sites').finally(() => (listing = null));
  const { sites } = await listing.catch(() => ({ sites: [] }));
  for (const id of unknown) siteNames.set(id, null);
  for (const site of sites) siteNames.set(site.id, site.name);
}

/** Returns the name of the node with this id, or the end of the id if that is not known. */
export function nodeName(id) {
  return (
    status.cluster?.members.find((member) => member.id === id)?.name ??
    siteNames.get(id) ??
    `${isSiteId(id) ? 'site' : 'node'} …${id.slice(-8)}`
  );
}

/** Whether the node itself serves HTTPS. The page's own scheme may be a proxy's. */
export const servesHttps = () =>
  Boolean(status.cluster?.node.certificates.some(({ door }) => door === 'http'));

/** Returns the base URL of a member, assuming that all members use the same scheme. */
export function memberUrl(member) {
  return `${servesHttps() ? 'https' : 'http'}://${member.http}`;
}
