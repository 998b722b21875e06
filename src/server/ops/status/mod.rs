//! The status of the node and its cluster: members, health and metrics.
//!
//! These use the latest information from gossip and replication and never contact another node.

mod metrics;
mod readiness;

use std::collections::BTreeMap;

use super::Ops;
use super::shared::access::Caller;
use super::shared::error::Error;
use super::shared::handles::Handles;
use super::shared::strong::NO_VOTERS_HERE;
use kvs_client::api::{self, Cluster, Node};
use kvs_cluster::site::{Site, Uplink};
use kvs_core::model::member::{PeerStatus, Reach};
use kvs_core::model::status::{QuorumStatus, StorageRoom};
use kvs_core::model::{Member, MemberState, NodeId, Prefix, Timestamp, quoted};
use kvs_store::backup::BackupError;
use kvs_store::{NodeMode, ReadyFor};
pub(crate) use metrics::MetricsFormat;

/// The damage itself would name keys to any token.
const UNREPAIRED: &str = "some keys cannot be read until this node reaches a peer; see its log";

/// What a node says about itself and its cluster.
#[derive(Clone, Copy)]
pub(crate) struct NodeStatus<'a> {
    ops: &'a Ops,
}

impl<'a> NodeStatus<'a> {
    pub(crate) fn new(ops: &'a Ops) -> Self {
        Self { ops }
    }

    /// Returns this node's view of the cluster.
    pub(crate) async fn cluster(self, caller: &Caller) -> Result<Cluster, Error> {
        caller.check_token()?;
        let mut cluster = status(&self.ops.node).await;
        cluster.node.anonymous = self.ops.access.describe_anonymous(caller);
        if caller.may_read_metrics() {
            cluster.node.tokens = self.ops.access.tokens();
            let counts = self.ops.store().reports().count_by_member().await.ok();
            for member in cluster.members.iter_mut().chain([&mut cluster.node.member]) {
                let id = NodeId::from_u128(member.id.as_u128());
                member.lost_writes = counts.as_ref().map(|it| it.get(&id).copied().unwrap_or(0));
            }
        } else {
            // The growth of the disk would tell a write-only token about values.
            cluster.node.storage.free_bytes = None;
            cluster.node.storage.used_bytes = None;
        }
        if let Some(error) = cluster.site.as_mut().and_then(|site| site.error.as_mut())
            && let Some(key) = self.ops.node.site.as_ref().and_then(|site| site.status().waiting)
            && (caller.is_admin() || caller.may_read(&key))
        {
            *error = format!("{error}. One of them is to `{}`", quoted(key.as_str()));
        }
        Ok(cluster)
    }

    pub(crate) fn mode(self, caller: &Caller) -> Result<NodeMode, Error> {
        caller.check_token()?;
        Ok(self.ops.store().admission().mode())
    }

    pub(crate) async fn quorum(self, caller: &Caller) -> Result<QuorumStatus, Error> {
        caller.check_token()?;
        self.ops.check_not_site(NO_VOTERS_HERE)?;
        Ok(self.ops.node.quorum.status().await?)
    }
}

/// Takes the snapshot that both `/cluster` and `/metrics` report.
async fn status(node: &Handles) -> Cluster {
    let Handles { store, me, clock, .. } = node;
    let (room, counts) = store.blocking(|store| (store.disk().space(), store.counts())).await;
    let members = all_members(&node.members.borrow(), me);
    let peers = node.peers.borrow().clone();
    let fingerprint = store.fingerprint();
    let now = clock.now();
    let describe = |member: &Member, member_state| {
        if member.id == me.id {
            return api::MemberBody {
                fingerprint: Some(hex(&fingerprint)),
                fingerprint_at: Some(now.rfc3339()),
                unseen: Some(0),
                ..member_body(me, MemberState::Alive, me.started_at, None)
            };
        }
        let since = node.since.borrow().get(&member.id).copied().unwrap_or(now);
        let body = member_body(member, member_state, since, peers.get(&member.id));
        api::MemberBody { unseen: store.sessions().unseen(member.id), ..body }
    };
    let others: Vec<_> = members.iter().filter(|(member, _)| member.id != me.id).cloned().collect();
    let has_data = node.check_readiness(ReadyFor::FullCopy).is_ok();
    let cluster = Cluster {
        cluster_id: node.cluster_id,
        node: node_body(node, describe(me, MemberState::Alive), room),
        members: members.iter().map(|(member, state)| describe(member, *state)).collect(),
        fingerprint: hex(&fingerprint),
        keys: counts.keys,
        tombstones: counts.tombstones,
        converged: if has_data { converged(&others, &peers, fingerprint) } else { Some(false) },
        unreplicated: store.sessions().unreplicated(others.iter().map(|(member, _)| member.id)),
        site: None,
    };
    match &node.site {
        Some(site) => site_status(node, site.status(), cluster),
        None => cluster,
    }
}

fn site_status(node: &Handles, uplink: Uplink, mut cluster: Cluster) -> Cluster {
    for member in cluster.members.iter_mut().chain([&mut cluster.node.member]) {
        // A site listens on neither.
        member.gossip.clear();
        member.peer.clear();
    }
    let scope = node.store.site().served_scope();
    let texts = |prefixes: &[Prefix]| prefixes.iter().map(|it| it.as_str().to_owned()).collect();
    let unsent = node.store.site().unsent();
    Cluster {
        converged: Some(uplink.is_connected && uplink.is_up_to_date && unsent == 0),
        unreplicated: Some(unsent),
        site: Some(api::OwnSite {
            name: node.me.name.clone(),
            read: texts(scope.read()),
            write: texts(scope.write()),
            private_statuses: true,
            connected: uplink.is_connected,
            hub: uplink.hub,
            address: uplink.address.map(|address| address.to_string()),
            last_contact_at: uplink.last_contact_at.map(Timestamp::rfc3339),
            last_sync_at: uplink.last_sync_at.map(Timestamp::rfc3339),
            error: uplink.error,
        }),
        ..cluster
    }
}

/// Says why this node's clock is wrong. A site's is wrong if it disagrees with its hub's.
fn clock_error(node: &Handles) -> Option<String> {
    let uplink = node.site.as_ref().map(Site::status).filter(|uplink| uplink.has_wrong_clock);
    let advice = "this site's clock disagrees with its hub's; correct it (check NTP)";
    node.store.clocks().error().or(uplink.map(|_| advice.to_owned()))
}

/// Returns the members sorted by name, adding this node if gossip does not list it yet.
fn all_members(known: &[(Member, MemberState)], me: &Member) -> Vec<(Member, MemberState)> {
    let mut members = known.to_vec();
    if !members.iter().any(|(member, _)| member.id == me.id) {
        members.push((me.clone(), MemberState::Alive));
    }
    members.sort_by(|(a, _), (b, _)| (&a.name, a.id).cmp(&(&b.name, b.id)));
    members
}

/// Returns whether every alive member in `others` last reported `fingerprint`, or `None` if none
/// differs but one is not connected.
fn converged(
    others: &[(Member, MemberState)],
    peers: &BTreeMap<NodeId, PeerStatus>,
    fingerprint: [u8; 32],
) -> Option<bool> {
    let mut converged = Some(true);
    for (member, _) in others.iter().filter(|(_, state)| *state == MemberState::Alive) {
        match peers.get(&member.id).map(|status| (status.reach, status.summary)) {
            Some((_, Some(last))) if last.summary.fingerprint != fingerprint => return Some(false),
            Some((Reach::Reached, Some(_))) => {}
            _ => converged = None,
        }
    }
    converged
}

fn node_body(node: &Handles, member: api::MemberBody, storage: StorageRoom) -> Node {
    let Handles { waits_for, seeds, gossip_key, certificates, .. } = node;
    let mut seeds = seeds.borrow().clone();
    // Seeds are contacted rarely, so the member list is the first to show that one is gone.
    for seed in seeds.iter_mut().filter(|seed| seed.error.is_none()) {
        let members = node.members.borrow();
        let at_seed = members.iter().filter(|(member, _)| seed.addresses.contains(&member.gossip));
        let is_gone = at_seed.map(|(_, state)| state.is_up()).max() == Some(false);
        if is_gone {
            seed.error = Some("no answer".to_owned());
        }
    }
    let syncing = *node.syncing.borrow();
    let clock_error = clock_error(node);
    // A wrong clock says nothing about the timestamps.
    let high_ahead =
        if clock_error.is_none() { node.store.clocks().high_water_lead() } else { None };
    let stalled = node.store.disk().is_backup_stalled().then(|| BackupError::Stalled.to_string());
    Node {
        member,
        unready: node
            .check_readiness(ReadyFor::Writes)
            .err()
            .map(|error| error.detail.into_owned()),
        syncing,
        waits_for: if syncing { waits_for.borrow().clone() } else { String::new() },
        clock_error,
        high_ahead_ms: high_ahead.and_then(|ahead| u64::try_from(ahead.as_millis()).ok()),
        damage: node.store.disk().postpones_repair().then(|| UNREPAIRED.to_owned()),
        divergence: node.quorum.divergence(),
        backup_overdue: stalled.or(node.backups.borrow().overdue.clone()),
        seeds,
        gossip_key: gossip_key.borrow().clone(),
        certificates: certificates.iter().map(|life| life.borrow().clone()).collect(),
        tokens: None,
        anonymous: None,
        open: node.config.open_member_warning().map(str::to_owned),
        mode: node.store.admission().mode(),
        storage,
    }
}

fn member_body(
    member: &Member,
    state: MemberState,
    since: Timestamp,
    peer: Option<&PeerStatus>,
) -> api::MemberBody {
    let summary = peer.and_then(|peer| peer.summary);
    let silence = match state {
        MemberState::Alive | MemberState::Stopped => None,
        MemberState::Suspect => Some("no recent response".to_owned()),
        MemberState::Down => Some("not responding".to_owned()),
    };
    api::MemberBody {
        id: member.id.uuid(),
        name: member.name.clone(),
        state,
        since: since.rfc3339(),
        joined_at: member.joined_at.rfc3339(),
        gossip: member.gossip.to_string(),
        peer: member.peer.to_string(),
        http: member.http.to_string(),
        software: member.software.clone(),
        fingerprint: summary.map(|held| hex(&held.summary.fingerprint)),
        fingerprint_at: summary.map(|held| held.at.rfc3339()),
        unseen: None,
        last_sync_at: peer.and_then(|peer| peer.last_sync_at).map(Timestamp::rfc3339),
        clock_skew_ms: peer.and_then(|peer| peer.clock_skew_ms),
        lost_writes: None,
        connected: peer.is_some_and(|peer| peer.reach == Reach::Reached),
        error: peer.and_then(|peer| peer.error.clone()).or(silence),
    }
}

fn hex(fingerprint: &[u8; 32]) -> String {
    blake3::Hash::from_bytes(*fingerprint).to_hex().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvs_core::model::member::{ReceivedSummary, StoreSummary};

    /// Creates a member named `n{id}`.
    fn member(id: u128) -> Member {
        let at = std::net::SocketAddr::from(([127, 0, 0, 1], 1));
        Member {
            id: NodeId::from_u128(id),
            name: format!("n{id}"),
            joined_at: Timestamp::ZERO,
            started_at: Timestamp::ZERO,
            gossip: at,
            peer: at,
            http: at,
            software: String::new(),
        }
    }

    #[test]
    fn this_node_is_always_a_member_and_names_ascend() {
        let known = [(member(10), MemberState::Down), (member(1), MemberState::Alive)];
        let ids: Vec<_> = all_members(&known, &member(2)).iter().map(|(m, _)| m.id).collect();
        assert_eq!(ids, [1, 10, 2].map(NodeId::from_u128));
        assert_eq!(all_members(&known, &member(1)).len(), 2);
    }

    #[test]
    fn convergence_considers_only_alive_members() {
        let states = [MemberState::Alive, MemberState::Alive, MemberState::Suspect];
        let members: Vec<_> = (1..).map(member).zip(states).collect();
        let check = |reach, fingerprint| {
            let summary = StoreSummary { fingerprint, ..StoreSummary::default() };
            let summary = Some(ReceivedSummary { summary, at: Timestamp::ZERO });
            let peer = PeerStatus { summary, reach, ..PeerStatus::default() };
            converged(&members[1..], &[(NodeId::from_u128(2), peer)].into(), [1; 32])
        };
        assert_eq!(check(Reach::Reached, [1; 32]), Some(true), "the suspect one does not count");
        assert_eq!(check(Reach::Reached, [2; 32]), Some(false));
        assert_eq!(check(Reach::Unreached, [1; 32]), None, "a stale match proves nothing");
        assert_eq!(check(Reach::Unreached, [2; 32]), Some(false), "a stale mismatch counts");
        assert_eq!(converged(&members[1..], &BTreeMap::new(), [1; 32]), None, "no report yet");
        assert_eq!(converged(&[], &BTreeMap::new(), [1; 32]), Some(true));
    }
}
