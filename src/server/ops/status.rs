//! The status of the node and its cluster: members, health and metrics.
//!
//! These use the latest information from gossip and replication and never contact another node.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::SignedDuration;

use super::LostWrites;
use super::Ops;
use super::shared::access::Caller;
use super::shared::error::Error;
use super::shared::handles::Handles;
use super::shared::strong::NO_VOTERS_HERE;
use kvs_client::api::code::Code;
use kvs_client::api::{self, Cluster, Health, Node, Replication, Unready};
use kvs_cluster::site::{self, Site, SiteState, SiteView, Uplink};
use kvs_core::model::member::{PeerStatus, Reach};
use kvs_core::model::status::{QuorumStatus, StorageRoom};
use kvs_core::model::{Member, MemberState, NodeId, Prefix, Timestamp, quoted};
use kvs_runtime::clock::Clock;
use kvs_runtime::telemetry::{NodeStats, PeerStats, SiteStats, TokenStats};
use kvs_store::backup::BackupError;
use kvs_store::{NodeMode, NotReady, ReadyFor, StorageFault};

/// A site gets a series of its own if its writes are this far behind, and it is among the worst.
const BEHIND_MIN: Duration = Duration::from_secs(3600);
const BEHIND_SITES_MAX: usize = 20;

/// The damage itself would name keys to any token.
const UNREPAIRED: &str = "some keys cannot be read until this node reaches a peer; see its log";

#[derive(Clone, Copy)]
pub(crate) enum MetricsFormat {
    Prometheus,
    OpenMetrics,
}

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
            let counts = LostWrites::count_by_member(self.ops).await.ok();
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

    /// Fails unless this node can serve reads and writes, or only lacks the room that its peers lack too.
    pub(crate) fn check_ready(self) -> Result<Health, Error> {
        self.ops.check_running()?;
        if self.is_last_resort() {
            return Ok(self.health("readable", self.unready_reason()));
        }
        self.ops.node.check_readiness(ReadyFor::Writes)?;
        Ok(self.health("ready", None))
    }

    /// Fails unless this node is ready, and can also serve strong keys.
    pub(crate) fn check_strong_ready(self) -> Result<Health, Error> {
        let ready = self.check_ready()?;
        self.check_quorum()?;
        Ok(ready)
    }

    fn check_quorum(self) -> Result<(), Error> {
        // A balancer expects 503, whatever the cause.
        let unavailable = |detail| Error::new(Code::NoQuorum, detail);
        match &self.ops.node.site {
            Some(site) if site.status().is_connected => Ok(()),
            Some(_) => Err(unavailable("this site is not connected to a hub".into())),
            None => self
                .ops
                .node
                .quorum
                .check_health()
                .map_err(|it| unavailable(Error::from(it).detail)),
        }
    }

    /// Whether this member is below its reserve, and none that it reaches is fit. Equal disks fill
    /// together, and a balancer must not block the deletes that cure that.
    fn is_last_resort(self) -> bool {
        let node = &self.ops.node;
        let verdict = node.store.check_readiness(ReadyFor::Writes, *node.syncing.borrow());
        matches!(verdict, Err(NotReady::Storage(StorageFault::Low { .. })))
            && node.config.clustering_enabled
            && !node.quorum.has_fit_peer(&node.syncing_members.borrow())
    }

    /// Fails unless this node can serve reads.
    pub(crate) fn check_readable(self) -> Result<Health, Error> {
        self.ops.check_running()?;
        self.ops.node.check_readiness(ReadyFor::Reads)?;
        // Reads fail while storage is being reopened.
        self.ops.store().disk().check_readable()?;
        let replication = Some(self.replication());
        Ok(Health { replication, ..self.health("readable", self.unready_reason()) })
    }

    fn replication(self) -> Replication {
        let Handles { site, members, seeds, peers, me, .. } = &self.ops.node;
        let strong = self.check_quorum().is_ok();
        if let Some(Uplink { is_connected, is_up_to_date, .. }) = site.as_ref().map(Site::status) {
            let caught_up = is_connected && is_up_to_date;
            return Replication { site: true, connected: is_connected, caught_up, strong };
        }
        let has_seeds = !seeds.borrow().is_empty();
        let is_alone = !has_seeds && members.borrow().iter().all(|(member, _)| member.id == me.id);
        let peers = peers.borrow();
        let reached = || peers.values().filter(|peer| peer.reach == Reach::Reached);
        Replication {
            site: false,
            connected: is_alone || reached().next().is_some(),
            caught_up: is_alone || reached().any(|peer| peer.is_synced),
            strong,
        }
    }

    fn unready_reason(self) -> Option<Unready> {
        self.ops.node.check_readiness(ReadyFor::Writes).err().map(|error| Unready {
            code: error.code.info().name.to_owned(),
            detail: error.detail.into_owned(),
        })
    }

    fn health(self, status: &str, unready: Option<Unready>) -> Health {
        let mode =
            Some(self.ops.store().admission().mode()).filter(|mode| *mode != NodeMode::Normal);
        Health { status: status.to_owned(), unready, mode, replication: None }
    }

    pub(crate) async fn metrics_text(
        self,
        caller: &Caller,
        format: MetricsFormat,
    ) -> Result<String, Error> {
        caller.check_metrics()?;
        self.ops.node.quorum.update_metrics();
        let stats = self.stats().await;
        Ok(match format {
            MetricsFormat::Prometheus => self.ops.metrics().encode_prometheus(&stats),
            MetricsFormat::OpenMetrics => self.ops.metrics().encode_open_metrics(&stats),
        })
    }

    /// Returns `None` unless this is a member that can read its storage.
    async fn site_stats(self) -> Option<SiteStats> {
        let hub = self.ops.node.hub.as_ref()?;
        let views = hub.sites().await.ok()?;
        let (now, me) = (self.ops.clock().now(), &self.ops.node.me.name);
        // A site's own hub has the current time, and speaks for it.
        let is_elsewhere =
            |view: &SiteView| view.state == SiteState::Connected && view.hub.as_ref() != Some(me);
        let writers = views.iter().filter(|view| {
            view.record.scope.writes_under(&Prefix::all()) && view.state != SiteState::Never
        });
        let mut behind: Vec<_> = (writers.filter(|view| !is_elsewhere(view)))
            .filter_map(|view| Some((view.record.name.clone(), now.since(view.complete_until?))))
            .filter(|(_, age)| *age > BEHIND_MIN)
            .collect();
        behind.sort_by_key(|(_, age)| std::cmp::Reverse(*age));
        behind.truncate(BEHIND_SITES_MAX);
        Some(SiteStats {
            behind,
            all: views.len() as u64,
            connected: hub.counts().1 as u64,
            failing: views.iter().filter(|view| view.health() == site::Health::Failing).count()
                as u64,
            near_cap: views.iter().filter(|view| view.is_nearing_cap).count() as u64,
            near_quota: views.iter().filter(|it| it.usage.is_near(it.record.quota_bytes)).count()
                as u64,
            lost_writes: views.iter().map(|view| view.lost_writes).sum(),
        })
    }

    /// Gathers the metrics that are computed on demand.
    async fn stats(self) -> NodeStats {
        let engine = self.ops.store().blocking(|store| store.disk().engine_stats()).await;
        // A date in the future would silence alerts about the backup's age.
        let made_at =
            self.ops.node.backups.borrow().made_at.filter(|at| *at <= self.ops.clock().now());
        let backup_at = self.ops.config().backup.dir.as_ref().map(|_| made_at.map_or(0.0, seconds));
        if self.ops.is_site() {
            self.ops.metrics().clock_skewed.set(clock_error(&self.ops.node).is_some().into());
        }
        let sites = self.site_stats().await;
        let cluster = status(&self.ops.node).await;
        // Without this, a node that is cut off from all the others would look healthy.
        let any_down = cluster.members.iter().any(|member| member.state == MemberState::Down);
        let others = cluster.members.into_iter().filter(|it| it.id != self.ops.node_id().uuid());
        let expiring = self.ops.access.tokens().into_iter().flat_map(|tokens| tokens.expiring);
        NodeStats {
            version: crate::VERSION,
            is_ready: self.check_ready().is_ok_and(|health| health.unready.is_none()),
            unreplicated: cluster.unreplicated,
            has_converged: if any_down { Some(false) } else { cluster.converged },
            peers: others.map(|member| peer_stats(&self.ops.node, member)).collect(),
            used_bytes: cluster.node.storage.used_bytes,
            high_ahead: Duration::from_millis(cluster.node.high_ahead_ms.unwrap_or_default()),
            feed: self.ops.store().feed().size(),
            sites,
            has_hub: self.ops.node.site.as_ref().map(|site| site.status().is_connected),
            engine,
            backup_at,
            is_backup_overdue: cluster.node.backup_overdue.is_some(),
            expiring_tokens: expiring.map(|token| token_stats(token, self.ops.clock())).collect(),
        }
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

impl Handles {
    pub(super) fn check_caught_up(&self) -> Result<(), Error> {
        let detail = "this node has restarted, and is catching up with the other members; nothing \
                      was read or written, so use another node, or try again in a few seconds";
        if *self.catching_up.borrow() { Err(Error::fixed(Code::Syncing, detail)) } else { Ok(()) }
    }

    /// Fails if this node is unfit for `purpose`.
    pub(super) fn check_readiness(&self, purpose: ReadyFor) -> Result<(), Error> {
        let verdict = self.store.check_readiness(purpose, *self.syncing.borrow());
        // Only its hub can tell a site that its clock is wrong.
        let of_hub =
            || clock_error(self).filter(|_| purpose == ReadyFor::Writes).map(NotReady::Clock);
        let Some(unfit) = verdict.err().or_else(of_hub) else {
            return if purpose == ReadyFor::Writes { self.check_caught_up() } else { Ok(()) };
        };
        let code = match unfit {
            NotReady::Storage(StorageFault::Full | StorageFault::Low { .. }) => Code::StorageFull,
            NotReady::Storage(_) | NotReady::Hanging | NotReady::Unreadable => Code::Overloaded,
            NotReady::Syncing | NotReady::Foreign(_) | NotReady::Clock(_) => Code::Syncing,
            NotReady::Leaving => Code::ShuttingDown,
        };
        Err(Error::new(code, unfit.to_string()))
    }
}

fn token_stats(token: api::ExpiringToken, clock: &Clock) -> TokenStats {
    let whole_seconds = |at: Timestamp| i64::try_from(at.seconds()).unwrap_or(i64::MAX);
    let end = Timestamp::from_rfc3339(&token.expires_at).unwrap_or_default();
    let seconds_left = whole_seconds(end) - whole_seconds(clock.now());
    TokenStats { subject: token.sub, id: token.jti, seconds_left }
}

fn peer_stats(node: &Handles, member: api::MemberBody) -> PeerStats {
    let id = NodeId::from_u128(member.id.as_u128());
    let status = node.peers.borrow().get(&id).cloned().unwrap_or_default();
    PeerStats {
        id: member.id.to_string(),
        name: member.name,
        is_up: member.state == MemberState::Alive && status.reach == Reach::Reached,
        lag: lag(&status, member.unseen, node.me.started_at, &node.clock).as_secs_f64(),
        synced_at: status.last_sync_at.map(seconds),
        clock_skew: member.clock_skew_ms.map(|ms| SignedDuration::from_millis(ms).as_secs_f64()),
    }
}

/// Returns the age of the oldest push that a member has not confirmed. If it is unreachable, the
/// `unseen` writes that could not be pushed count too.
fn lag(status: &PeerStatus, unseen: Option<u64>, started_at: Timestamp, clock: &Clock) -> Duration {
    match status.unconfirmed_since {
        Some(since) => clock.instant().into_std().saturating_duration_since(since),
        None if status.reach == Reach::Reached || unseen == Some(0) => Duration::ZERO,
        // Nothing is pushed without a connection, so the write's time is not known.
        None => clock.now().since(status.summary.map_or(started_at, |held| held.at)),
    }
}

fn seconds(at: Timestamp) -> f64 {
    Duration::from_micros(at.micros()).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvs_core::model::member::{ReceivedSummary, StoreSummary};
    use kvs_runtime::clock::Fixed;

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
    fn the_lag_keeps_growing_while_a_member_is_unreachable() {
        let time = Fixed::still(0, 1);
        let clock = Clock::from_source(time.clone());
        time.pass(Duration::from_secs(100));
        let heard = Some(ReceivedSummary { summary: StoreSummary::default(), at: clock.now() });
        time.pass(Duration::from_secs(10));
        let pushed = Some(clock.instant().into_std());
        time.pass(Duration::from_secs(1));
        let seconds = |reach, summary, unconfirmed_since, unseen| {
            let status = PeerStatus { summary, reach, unconfirmed_since, ..PeerStatus::default() };
            lag(&status, unseen, Timestamp::ZERO, &clock).as_secs()
        };
        assert_eq!(seconds(Reach::Reached, heard, None, Some(1)), 0, "about to be pushed");
        assert_eq!(seconds(Reach::Reached, heard, pushed, Some(1)), 1);
        for reach in [Reach::Untried, Reach::Unreached] {
            assert_eq!(seconds(reach, heard, pushed, Some(1)), 1, "lost after the push");
            assert_eq!(seconds(reach, heard, None, Some(1)), 11, "lost before the write");
            assert_eq!(seconds(reach, heard, None, Some(0)), 0, "it has missed nothing");
            assert_eq!(seconds(reach, None, None, None), 111, "not heard since the start");
        }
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
