// The Cluster view. A site knows no members, so it shows its hub and its scope instead.

import { getJson, unless } from './api.js';
import { charts } from './charts.js';
import { diagnose } from './diagnose.js';
import { badge, card, facts, h, loading, show, table } from './dom.js';
import { count, name, number, size, span, time } from './format.js';
import { live } from './live.js';
import { map, standing } from './map.js';
import { fleetSummary } from './rollout.js';
import { may } from './session.js';
import { memberUrl, status } from './status.js';

/** Asking for the quorum sends a message to each voter, so do it less often than the rest. */
const QUORUM_POLL_MS = 4000;

/** @param {Element} place @param {AbortSignal} signal */
export function clusterView(place, signal) {
  const verdict = h('div', { class: 'stack' }, loading());
  const overview = h('div', { class: 'overview' });
  const members = h('div', {});
  /** @type {Fleet} */
  let fleet = { sites: [], rollouts: new Map() };
  show(
    place,
    h('h1', { class: 'unseen' }, 'Cluster'),
    verdict,
    fleetSummary(signal, (loaded) => {
      fleet = loaded;
      render();
    }),
    overview,
    may.seeMetrics() && charts(signal),
    members,
  );

  /**
   * `undefined` until it is known, and `null` if there are no voters.
   * @type {Api.Quorum | null | undefined}
   */
  let quorum;
  const render = () => {
    const { cluster } = status;
    if (!cluster) return;
    show(verdict, status.isConnected && diagnose(cluster, fleet, quorum).map(finding));
    show(
      overview,
      cluster.site
        ? card('Hub and scope', siteFacts(cluster.site))
        : card(['Links, as ', name(cluster.node.name), ' sees them'], map(cluster, quorum)),
      card('This node', nodeFacts(cluster, quorum)),
    );
    show(members, !cluster.site && card('Members', memberTable(cluster, quorum)));
  };
  status.addEventListener('change', render, { signal });
  const askVoters = async () => {
    quorum = await unless(['feature_disabled'], getJson('/quorum', signal));
    render();
  };
  if (!status.cluster?.site) live(signal, askVoters, { everyMs: QUORUM_POLL_MS });
  render();
}

/** @param {Finding} finding */
function finding({ tone, title, text, command, link }) {
  return h(
    'div',
    { class: `notice finding ${tone}` },
    h('h2', {}, title),
    h('p', {}, text, ' ', link),
    command,
  );
}

/** @param {Api.OwnSite} site */
function siteFacts(site) {
  /** @param {string[]} list */
  const prefixes = (list) =>
    list.length === 0
      ? 'Nothing'
      : list.map((prefix) => h('p', {}, prefix ? name(prefix) : 'All keys'));
  return facts(
    ['Link', site.connected ? badge('good', 'Connected') : badge('plain', 'Offline')],
    site.hub && ['Hub', name(site.hub), site.address && [' at ', name(site.address)]],
    !site.connected && site.last_contact_at && ['Last contact', time(site.last_contact_at)],
    site.last_sync_at && ['Last sync', time(site.last_sync_at)],
    ['Read only', prefixes(site.read.filter((prefix) => !site.write.includes(prefix)))],
    ['Read and write', prefixes(site.write)],
  );
}

/** @param {Api.Cluster} cluster @param {Api.Quorum | null} [quorum] */
function nodeFacts({ node, keys, unreplicated, members, site }, quorum) {
  const { used_bytes: used, free_bytes: free, writable } = node.storage;
  const room = [used != null && `${size(used)} used`, free != null && `${size(free)} free`];
  const doors = { peer: 'Peer certificate', http: 'HTTPS certificate' };
  return facts(
    ['Keys', number(keys)],
    (site || members.length > 1) && [
      site ? 'Not sent yet' : 'Only on this node',
      unreplicated == null ? 'Unknown' : count(unreplicated, 'write'),
    ],
    !site && ['Strong keys', majority(quorum)],
    [
      'Disk',
      !writable && [badge('bad', 'Not writable'), ' '],
      room.filter(Boolean).join(', ') || (writable && 'Writable'),
    ],
    [
      'Clock',
      node.clock_error
        ? badge('bad', 'Wrong')
        : `${node.fingerprint_at.slice(0, 16).replace('T', ' ')} UTC`,
    ],
    ...node.certificates.map(({ door, expires_at }) => [doors[door], 'Expires ', time(expires_at)]),
    ['Started', time(node.since)],
    ['Version', name(node.software)],
  );
}

/** @param {Api.Quorum | null} [quorum] */
function majority(quorum) {
  if (!quorum) return quorum === null ? 'No voters yet' : 'Asking the voters…';
  const voting = quorum.voters.filter(({ state }) => state === 'voting').length;
  const verdict =
    2 * voting > quorum.voters.length ? badge('good', 'Majority') : badge('bad', 'No majority');
  return [verdict, ` ${voting} of ${count(quorum.voters.length, 'voter')}`];
}

/** @param {Api.Cluster} cluster @param {Api.Quorum | null} [quorum] */
function memberTable(cluster, quorum) {
  /** @param {Api.Member} member */
  const isSelf = (member) => member.id === cluster.node.id;
  /** @type {(describe: (peer: Api.Member) => Content) => (member: Api.Member) => Content} */
  const ofPeers = (describe) => (member) => (isSelf(member) ? null : describe(member));
  /** @type {Record<string, [Tone, string]>} */
  const votes = {
    voting: ['strong', 'Voting'],
    fetching: ['warn', 'Catching up'],
    unfit: ['bad', 'Unfit'],
    absent: ['bad', 'Absent'],
  };
  /** @type {Columns<Api.Member>} */
  const columns = {
    Node: (member) =>
      isSelf(member)
        ? name(member.name)
        : h('a', { href: `${memberUrl(member)}/ui/` }, name(member.name)),
    Link: (member) => badge(standing(cluster, member).tone, standing(cluster, member).label),
    Data: ofPeers(({ connected, fingerprint }) => {
      if (!connected || !fingerprint) return 'Unknown';
      return fingerprint === cluster.fingerprint ? 'Same' : 'Differs';
    }),
    'Writes behind': ofPeers(({ unseen }) => {
      if (unseen == null) return 'Unknown';
      return unseen > 0 ? badge('warn', count(unseen, 'write')) : 'None';
    }),
    Vote: (member) => {
      const voter = quorum?.voters.find((voter) => voter.name === member.name);
      return voter && badge(...votes[voter.state]);
    },
    Clock: ofPeers(({ clock_skew_ms: skew }) => {
      if (skew == null) return null;
      return Math.abs(skew) < 100
        ? 'In step'
        : `${span(Math.abs(skew))} ${skew > 0 ? 'ahead' : 'behind'}`;
    }),
    'Last sync': ofPeers((member) => member.last_sync_at && time(member.last_sync_at)),
    Version: ({ software }) => software && name(software),
  };
  return table(columns, cluster.members);
}
