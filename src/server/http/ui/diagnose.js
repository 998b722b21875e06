// Says what is wrong with the cluster, and what to type.

import { command, kvsCommand, quote } from './command.js';
import { h } from './dom.js';
import { count, now, number, sentence, span, time, visible } from './format.js';
import { rolloutHref } from './rollout.js';
import { connection, isCutOff, memberUrl, servesHttps, silentMembers, status } from './status.js';

const RENEW_BEFORE_MS = 30 * 86_400_000;
const ROTATE_BEFORE_MS = 365 * 86_400_000;
const NAMES_MAX = 5;

/**
 * Returns findings, the worst first.
 * @param {Api.Cluster} cluster
 * @param {Fleet} fleet
 * @param {Api.Quorum | null} [quorum]
 */
export function diagnose(cluster, fleet, quorum) {
  const { unready, hasLostWrites } = status;
  const peers = cluster.members.filter((member) => member.id !== cluster.node.id);
  const { certificates, tokens } = cluster.node;
  const caExpiry = certificates.find(({ door }) => door === 'peer')?.authority_expires_at;
  const findings = [
    ...ofNode(cluster, unready),
    ...ofPeers(cluster.node, peers),
    ...ofQuorum(quorum),
    ...ofFleet(fleet),
    ...ofAuthority(caExpiry),
    ...certificates.flatMap((certificate) => ofCertificate(certificate, caExpiry)),
    ...ofTokens(tokens?.expiring ?? []),
  ];
  if (cluster.site && !cluster.node.syncing) findings.push(uplink(cluster.site, cluster));
  if (hasLostWrites) {
    findings.push({
      tone: 'warn',
      title: 'Some writes lost a merge',
      text: 'They were accepted, but later replaced by writes that had not seen them.',
      link: h('a', { href: '#/lost' }, 'Review the lost writes'),
    });
  }
  if (findings.length === 0) return [allIsWell(cluster, peers)];
  return findings.sort((a, b) => Number(b.tone === 'bad') - Number(a.tone === 'bad'));
}

/** @param {Api.Cluster} cluster @param {Api.Member[]} peers @returns {Finding} */
function allIsWell(cluster, peers) {
  if (peers.length === 0) {
    return {
      tone: 'good',
      title: 'This node is ready',
      text: 'It is the only member of its cluster.',
    };
  }
  const text = cluster.converged
    ? 'Every node that reports to this one has the same data.'
    : 'The nodes have not yet confirmed that they have the same data.';
  return { tone: 'good', title: `All ${peers.length + 1} nodes are up`, text };
}

/** @param {string} words */
const kvs = (words) => kvsCommand(words, connection());

/** @param {{name: string}[]} members */
function names(members) {
  const shown = members.slice(0, NAMES_MAX).map((member) => visible(member.name));
  if (members.length > NAMES_MAX) shown.push(`${members.length - NAMES_MAX} more`);
  return new Intl.ListFormat('en').format(shown);
}

/**
 * A site is made to work offline, so that alone is no warning.
 * @param {Api.OwnSite} site
 * @param {Api.Cluster} cluster
 * @returns {Finding}
 */
function uplink(site, { unreplicated, converged }) {
  const unsent = unreplicated ? `It has ${count(unreplicated, 'write')} to send. ` : '';
  const error = site.error && sentence(site.error);
  if (!site.connected) {
    return {
      tone: 'plain',
      title: 'This site is offline',
      text: ['It keeps serving its local keys. ', unsent, error],
    };
  }
  return {
    tone: error ? 'warn' : 'good',
    title: `This site is connected to ${visible(site.hub ?? 'its hub')}`,
    text: [unsent, error || (converged ? 'It is up to date.' : 'It is catching up.')],
  };
}

/** @param {Api.Cluster} cluster @param {Api.Unready} [unready] @returns {Generator<Finding>} */
function* ofNode({ node, site }, unready) {
  if (node.syncing && site) {
    yield {
      tone: 'warn',
      title: 'This site is waiting for its first sync',
      text: [
        sentence(node.waits_for || 'it has no data yet'),
        ' The Sites view on a member shows the other end.',
      ],
    };
  } else if (node.syncing) {
    yield {
      tone: 'warn',
      title: 'This node is waiting for its first sync',
      text: [
        sentence(node.waits_for || 'it has no data yet'),
        ' To serve without that data, restart it with the setting sync.serve_alone = true.',
      ],
    };
  } else if (node.clock_error) {
    yield {
      tone: 'bad',
      title: 'The clock of this node is wrong',
      text: [sentence(node.clock_error), ' On its host, run as root:'],
      command: command('timedatectl set-ntp true'),
    };
  } else if (unready?.code === 'storage_full') {
    yield {
      tone: 'bad',
      title: 'The disk is full',
      text: 'Free some space on this host, and the node recovers by itself. To see the disks, run:',
      command: command('df -h'),
    };
  } else if (unready?.detail.includes('kvs repair')) {
    yield {
      tone: 'bad',
      title: 'The data files are damaged',
      text: 'The other nodes are not affected. If this one does not repair itself, its log has the command that does. To read the log of the service, run as root:',
      command: command('journalctl -u kvs -n 50'),
    };
  } else if (unready) {
    yield {
      tone: 'bad',
      title: 'This node is not ready',
      text: 'Its log has the details. To read the log of the service, run as root:',
      command: command('journalctl -u kvs -n 50'),
    };
  }
  if (node.damage) {
    yield { tone: 'bad', title: 'The data files are damaged', text: `Effect: ${node.damage}.` };
  }
  if (node.divergence) {
    yield { tone: 'bad', title: 'A voter was copied', text: sentence(node.divergence) };
  }
  if (node.backup_overdue) {
    yield { tone: 'warn', title: 'A backup is overdue', text: `Cause: ${node.backup_overdue}.` };
  }
  if (node.high_ahead_ms) {
    yield {
      tone: 'warn',
      title: `Timestamps are ${span(node.high_ahead_ms)} in the future`,
      text: 'Some clocks were wrong. See “Timestamps are in the future” in deploy/docs/RUNBOOKS.md.',
    };
  }
  if (node.mode === 'read_only') {
    yield {
      tone: 'warn',
      title: 'This node is read-only',
      text: 'To accept writes again, run:',
      command: kvs('mode normal'),
    };
  }
  if (node.gossip_key)
    yield { tone: 'warn', title: 'Gossip key status', text: sentence(node.gossip_key) };
}

/** @param {Api.OwnNode} node @param {Api.Member[]} peers @returns {Generator<Finding>} */
function* ofPeers(node, peers) {
  const silent = silentMembers();
  const stopped = peers.filter(({ state }) => state === 'stopped');
  const running = peers.filter(({ state }) => state === 'alive');
  /** @param {Api.Member[]} members */
  const is = (members) => `${names(members)} ${members.length === 1 ? 'is' : 'are'}`;
  if (silent.length > 0) {
    const unseen = Math.max(...silent.map((member) => member.unseen ?? 0));
    yield {
      tone: 'bad',
      title:
        running.length > 0
          ? `${is(silent)} not responding`
          : `This node is cut off from ${names(silent)}`,
      text: [
        'Local keys keep working, and the nodes merge when they meet again. ',
        unseen > 0 && `This node has ${count(unseen, 'write')} to pass on. `,
        `To check whether ${visible(silent[0].name)} is running:`,
      ],
      // Its certificate may not name its IP address, and this request carries nothing secret.
      command: command(
        `curl ${servesHttps() ? '-k ' : ''}${quote(`${memberUrl(silent[0])}/health/ready`)}`,
      ),
    };
  }
  if (stopped.length > 0) {
    yield {
      tone: 'warn',
      title: `${is(stopped)} stopped`,
      text: 'A node catches up by itself when it returns. If it is installed as a service, run this as root on its host:',
      command: command('systemctl start kvs'),
    };
  }
  for (const { name, error = '' } of running.filter((member) => member.error).slice(0, NAMES_MAX)) {
    yield {
      tone: 'bad',
      title: `No sync with ${visible(name)}`,
      text: [sentence(error), ' To try again and see the details:'],
      command: kvs('sync'),
    };
  }
  if (peers.length === 0 && node.seeds.some((seed) => seed.error)) {
    const failures = node.seeds
      .filter((seed) => seed.error)
      .map(({ seed, error }) => `${seed}: ${error}`);
    yield {
      tone: 'bad',
      title: 'This node has not found its cluster',
      text: [sentence(failures.join('; ')), ' Check gossip.seeds, and that UDP can reach them:'],
      command: kvs('status'),
    };
  }
}

/** @param {Api.Quorum | null} [quorum] @returns {Generator<Finding>} */
function* ofQuorum(quorum) {
  if (!quorum) return;
  if (quorum.votes_lost) {
    yield {
      tone: 'bad',
      title: 'The voters have lost strong writes',
      text: 'Some keys under strong/ fail, probably because a disk was set back. Start any absent voter, then see “Votes were lost” in the runbooks. To list the voters:',
      command: kvs('quorum'),
    };
  }
  const missing = quorum.voters.filter(({ state }) => state !== 'voting');
  if (2 * missing.length < quorum.voters.length) return;
  yield {
    tone: 'bad',
    title: 'Strong keys have no majority',
    text:
      quorum.epoch === 0
        ? 'The quorum is being founded. If that was interrupted, it has to be repeated. To see how far it is:'
        : `Requests under strong/ fail until a majority is back. Missing: ${names(missing)}. This node may just be cut off, so look at another node’s page too. To list the voters:`,
    command: kvs('quorum'),
  };
}

/** @param {Fleet} fleet @returns {Generator<Finding>} */
function* ofFleet({ sites, rollouts }) {
  const link = sites.length > 0 && h('a', { href: '#/sites' }, 'See the sites');
  // Without the admin scope, only the rollouts name any sites.
  const known = [...sites, ...[...rollouts.values()].flatMap((rollout) => rollout.sites)];
  /** @param {{name: string}[]} list */
  const distinct = (list) => [...new Map(list.map((site) => [site.name, site])).values()];
  const failing = distinct(known.filter((it) => it.health === 'failing' || it.state === 'failed'));
  if (failing.length > 0) {
    const share = `${number(failing.length)} of ${count(distinct(known).length, 'site')}`;
    yield {
      tone: 'bad',
      title: `${share} ${failing.length === 1 ? 'is' : 'are'} failing`,
      text: `Check ${names(failing)}.`,
      link,
    };
  }
  /** @param {{state: string}[]} list @param {string[]} states */
  const has = (list, ...states) => list.some(({ state }) => states.includes(state));
  const deserted = [...rollouts].filter(
    ([, it]) => has(it.sites, 'last_ran', 'away', 'pending') && !has(it.sites, 'running'),
  );
  const seemsDeserted = has(sites, 'away', 'unknown') && !has(sites, 'connected');
  if ((seemsDeserted || deserted.length > 0) && (isCutOff() || silentMembers().length > 0)) {
    yield {
      tone: 'warn',
      title: 'This member cannot tell how the sites are',
      text: 'They may be connected to a member that this one does not reach. Look at that member’s page.',
      link,
    };
  } else if (seemsDeserted) {
    yield {
      tone: 'warn',
      title: 'No site is connected',
      text: 'Unless the sites are switched off, check the last apply, and that they can reach their hubs.',
      link,
    };
  } else if (deserted.length > 0) {
    // A site can choose a prefix, so its name must not become part of the advice.
    yield {
      tone: 'warn',
      title: `${count(deserted.length, 'rollout')} without a running site`,
      text: 'If the sites are away, check that the last apply has not cut them off.',
      link: h('a', { href: rolloutHref(deserted[0][0]) }, 'See the rollout'),
    };
  }
}

/** @param {string} [expiry] @returns {Generator<Finding>} */
function* ofAuthority(expiry) {
  if (!expiry) return;
  const left = Date.parse(expiry) - now();
  if (left >= ROTATE_BEFORE_MS) return;
  yield {
    tone: left > 0 ? 'warn' : 'bad',
    title: ['The cluster’s CA', left > 0 ? ' expires ' : ' expired ', time(expiry)],
    text: [
      'Renewing certificates does not extend the CA. ',
      left > 0 && 'Sites that are away must connect before it expires. ',
      'To replace it, run this where you installed the cluster from:',
    ],
    command: command('deploy/cluster.sh rotate-certs'),
  };
}

/** @param {Api.Certificate} certificate @param {string} [caExpiry] @returns {Finding | []} */
function ofCertificate({ door, expires_at: expiry, error }, caExpiry) {
  const title = `The ${door === 'http' ? 'HTTPS' : 'peer'} certificate`;
  const left = Date.parse(expiry) - now();
  if (error)
    return { tone: 'warn', title: `${title} could not be reloaded`, text: sentence(error) };
  if (left > RENEW_BEFORE_MS) return [];
  // Renewing cannot extend a certificate that ends with its CA.
  if (caExpiry && Date.parse(expiry) === Date.parse(caExpiry)) return [];
  return {
    tone: left > 0 ? 'warn' : 'bad',
    title: [title, left > 0 ? ' expires ' : ' expired ', time(expiry)],
    text: 'Nodes pick up new certificates without a restart. To renew them all, run this where you installed the cluster from:',
    command: command('deploy/cluster.sh renew-certs'),
  };
}

/** @param {Api.ExpiringToken[]} tokens @returns {Generator<Finding>} */
function* ofTokens(tokens) {
  const soonest = [...tokens].sort((a, b) => Date.parse(a.expires_at) - Date.parse(b.expires_at));
  for (const { sub, jti, expires_at: expiry } of soonest.slice(0, NAMES_MAX)) {
    const left = Date.parse(expiry) - now();
    yield {
      tone: left > 0 ? 'warn' : 'bad',
      title: [`A token of ${visible(sub)}`, left > 0 ? ' expires ' : ' expired ', time(expiry)],
      text: `A client used token ${visible(jti)} on this node in the past day. Renewing it keeps its subject, and thus its locks. To see how:`,
      command: command('kvs token renew --help'),
    };
  }
}
