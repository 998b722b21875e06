//! Keeps one connection to every member that can be reached, and replicates over it. New writes are
//! pushed at once, and anti-entropy sessions repair what the pushes have missed.
//!
//! Gossip says whom to dial, and [`Replication::run`] starts one task per connection. Records from
//! peers go through the store's writer like any other write. Pushes of small values are not passed
//! on, so two members that cannot reach each other converge through their sessions with a third.
//!
//! Start with `pacer`, which decides when a connection has a sync session and how much it sends.
//! The tasks in `link`, `push`, `schedule` and `session` report to it and do the I/O. Large values
//! take a path of their own, in `offers` and `values`.

mod bootstrap;
mod connection;
mod connections;
mod dial;
mod duplicates;
mod in_transit;
mod lag;
mod leave;
mod link;
mod offer_queue;
mod offers;
mod outage;
mod pacer;
mod partial;
mod push;
mod push_receiver;
mod schedule;
mod session;
mod shared;
mod status;
mod stream;
mod system;
mod timing;
mod transfer;
mod values;
mod waiters;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::hub_links::HubLinks;
use crate::peer::{Closed, Dialer, Link};
use crate::quorum::Quorum;
use bootstrap::{Bootstrap, Candidate};
use dial::Dials;
use duplicates::NewLink;
use kvs_core::model::member::{
    Connected, Found, PeerStatus, Reach, SeedAnswer, StoreSummary, SyncResult,
};
use kvs_core::model::{Member, MemberState, NodeId};
use kvs_core::proto::membership::MEMBERS_MAX;
use kvs_core::proto::reconcile::SessionLimits;
use kvs_runtime::clock::Clock;
use kvs_runtime::config;
use kvs_runtime::telemetry::Metrics;
use kvs_store::Store;
pub use leave::{LeaveError, leave};
use partial::TransferBuffers;
use shared::{RUNS_HELD_MAX, ReplicationShared};
use status::Statuses;
use timing::{ANSWER_WAIT, LAN_ROUND_TRIP, PAUSE, SHORT_PAUSE, SLOW};
use waiters::SyncWaiters;

/// The number of probe periods between heartbeats.
const PERIODS_PER_HEARTBEAT: u32 = 2;
/// While the fingerprints match, a node has one session in this many sync intervals. It still needs
/// those to compare clocks and contexts.
const IDLE_INTERVALS: u32 = 3;
/// Why a [`SyncRequest`] failed for a peer that stopped being a member meanwhile.
const PEER_GONE: &str = "the peer is down or has left the cluster";

/// A request for a session with every reachable peer. Receives one result per peer.
pub type SyncRequest = oneshot::Sender<Vec<SyncResult>>;

/// The inputs and outputs of replication.
pub struct Replication {
    /// The local store.
    pub store: Store,
    /// Gets a stream on each connection.
    pub quorum: Quorum,
    /// Gets the connections too.
    pub hubs: HubLinks,
    /// Opens connections to members.
    pub dialer: Arc<dyn Dialer>,
    /// Connections that peers opened.
    pub incoming: mpsc::Receiver<Arc<dyn Link>>,
    /// The members to dial, from gossip.
    pub found: mpsc::Receiver<Found>,
    /// Publishes the members whose connections carry data.
    pub connected: watch::Sender<Connected>,
    /// `gossip.probe_period`, which sets the pace of heartbeats.
    pub probe_period: Duration,
    /// All members and their states, from gossip.
    pub members: watch::Receiver<Vec<(Member, MemberState)>>,
    /// This node.
    pub me: Member,
    /// The `[sync]` settings.
    pub settings: config::SyncConfig,
    /// Batch sizes for sessions.
    pub limits: SessionLimits,
    /// The source of time and randomness.
    pub clock: Clock,
    /// Counts sessions and records.
    pub metrics: Arc<Metrics>,
    /// Publishes the status of each peer.
    pub peers: watch::Sender<BTreeMap<NodeId, PeerStatus>>,
    /// Requests to sync immediately.
    pub requests: mpsc::Receiver<SyncRequest>,
    /// The status of each seed, from gossip.
    pub seeds: watch::Receiver<Vec<SeedAnswer>>,
    /// Whether this node is still in its initial sync. Replication clears it when the node can
    /// serve.
    pub syncing: watch::Sender<bool>,
    /// The members that are still in their initial sync, from gossip.
    pub syncing_members: watch::Receiver<BTreeSet<NodeId>>,
    /// Publishes what is blocking the initial sync, or an empty string.
    pub waits_for: watch::Sender<String>,
    /// Cancelled when a peer has another process with this node's name. This node must then stop at
    /// once.
    pub is_duplicate: CancellationToken,
}

impl Replication {
    fn shared(&self) -> ReplicationShared {
        ReplicationShared {
            me: self.me.clone(),
            store: self.store.clone(),
            quorum: self.quorum.clone(),
            hubs: self.hubs.clone(),
            settings: self.settings.clone(),
            heartbeat: self.probe_period * PERIODS_PER_HEARTBEAT,
            limits: self.limits,
            clock: self.clock.clone(),
            metrics: self.metrics.clone(),
            statuses: Statuses::new(
                self.peers.clone(),
                self.store.clone(),
                self.clock.clone(),
                self.metrics.clone(),
            ),
            syncing: self.syncing.clone(),
            has_absent_member: self.store.sessions().must_sync().into(),
            connections: Mutex::default(),
            connections_changed: Notify::new(),
            connected: self.connected.clone(),
            waiters: SyncWaiters::default(),
            failures: Mutex::default(),
            buffers: TransferBuffers::default(),
            arriving: Arc::default(),
            leaving: Arc::default(),
            runs: Arc::new(Semaphore::new(RUNS_HELD_MAX)),
            members: self.members.clone(),
            syncing_members: self.syncing_members.clone(),
            is_duplicate: self.is_duplicate.clone(),
        }
    }

    /// Runs until `stop`. Dropping the future aborts all replication tasks.
    pub async fn run(mut self, stop: CancellationToken) {
        let shared = Arc::new(self.shared());
        let mut peers = Peers::new(shared.clone(), self.dialer);
        peers.tasks.spawn(publish_connected(shared.clone()));
        let mut waits = shared.is_syncing();
        self.metrics.syncing.set(i64::from(waits));
        if !waits && !self.store.sessions().is_bootstrapped() {
            peers.start_serving();
        }
        let config::SyncConfig { interval, bootstrap_wait, serve_alone, .. } = self.settings;
        let mut rule = Bootstrap::new(self.clock.instant(), bootstrap_wait, serve_alone);
        // Gossip may have published the members before this task started.
        self.members.mark_changed();
        let mut serves = self.syncing.subscribe();
        let mut connected = self.connected.subscribe();
        let mut poll = Box::pin(sleep(Duration::ZERO));
        let mut next = Box::pin(sleep(peers.jittered(interval)));
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => break deliver_last_writes(&shared).await,
                changed = self.members.changed() => {
                    if changed.is_err() {
                        break;
                    }
                    let members = self.members.borrow_and_update().clone();
                    peers.on_members_changed(&members);
                }
                Ok(()) = connected.changed() => {
                    let members = self.members.borrow().clone();
                    peers.on_members_changed(&members);
                }
                Some(link) = self.incoming.recv() => peers.on_link(link, false),
                Some(link) = peers.dials.next_link() => peers.on_link(link, true),
                Some(ended) = peers.contenders.join_next() => match ended {
                    Ok(Some(new)) => peers.add_connection(new),
                    ended => log_panic(ended),
                },
                Some(found) = self.found.recv() => peers.dials.on_found(found),
                Some(request) = self.requests.recv() => peers.sync_all(request),
                () = &mut next => {
                    peers.sync_one();
                    next.set(sleep(peers.jittered(interval)));
                }
                () = &mut poll, if shared.is_syncing() => {
                    let syncing = self.syncing_members.borrow();
                    let seeds = self.seeds.borrow();
                    if peers.poll_bootstrap(&mut rule, &syncing, &seeds, &self.waits_for) {
                        peers.start_serving();
                    }
                    poll.set(sleep(SHORT_PAUSE));
                }
                _ = serves.changed(), if waits => {
                    waits = false;
                    self.waits_for.send_replace(String::new());
                }
                Some(ended) = peers.tasks.join_next() => log_panic(ended),
            }
        }
        shared.connections().iter().for_each(|it| it.link.close(Closed::ShuttingDown));
    }
}

/// Gives the pushes a moment to arrive, so that a client that fails over finds its latest writes.
async fn deliver_last_writes(shared: &ReplicationShared) {
    let deadline = shared.clock.instant() + SLOW;
    let lacks_writes = |id: &NodeId| shared.store.sessions().unseen(*id) > Some(0);
    while shared.settings.push
        && shared.clock.instant() < deadline
        && shared.connected.borrow().keys().any(lacks_writes)
    {
        sleep(LAN_ROUND_TRIP / 4).await;
    }
}

/// Publishes who is connected whenever that changes.
async fn publish_connected(shared: Arc<ReplicationShared>) {
    loop {
        let has_peer = !shared.connected.borrow().is_empty();
        shared.store.disk().allow_lossy_repair(has_peer || shared.settings.serve_alone);
        shared.connections_changed.notified().await;
        shared.hubs.set_live(shared.connections().live().map(|it| &it.link));
        let connected: Connected =
            shared.connections().live().map(|it| (it.peer().id, it.peer().clone())).collect();
        if *shared.connected.borrow() != connected {
            shared.statuses.set_connected(&connected);
            shared.connected.send_replace(connected);
            shared.wake_pushers();
        }
    }
}

/// The state of the main replication task.
struct Peers {
    /// The other members that are up.
    up: BTreeMap<NodeId, Member>,
    /// New links that wait because another process has their name.
    contenders: JoinSet<Option<NewLink>>,
    met: duplicates::Processes,
    /// Whether [`Self::start_serving`] was called.
    is_starting: bool,
    dials: Dials,
    /// The tasks of the connections, and those that answer sync requests.
    tasks: JoinSet<()>,
    rng: StdRng,
    shared: Arc<ReplicationShared>,
}

impl Drop for Peers {
    fn drop(&mut self) {
        // This covers connections whose task has not started yet.
        self.shared.connections().iter().for_each(|it| it.link.close(Closed::Lost));
    }
}

impl Peers {
    fn new(shared: Arc<ReplicationShared>, dialer: Arc<dyn Dialer>) -> Self {
        Self {
            up: BTreeMap::new(),
            contenders: JoinSet::new(),
            met: duplicates::Processes::default(),
            is_starting: false,
            dials: Dials::new(shared.clone(), dialer),
            tasks: JoinSet::new(),
            rng: shared.clock.rng(),
            shared,
        }
    }

    /// Varies `interval` by up to 25% so that nodes do not all sync at the same moment.
    fn jittered(&mut self, interval: Duration) -> Duration {
        interval.mul_f64(self.rng.random_range(0.75..1.25))
    }

    /// Takes a link whose handshake has just ended.
    fn on_link(&mut self, link: Arc<dyn Link>, is_dialed: bool) {
        self.add_connection(NewLink { link, is_dialed, heard_at: self.shared.clock.instant() });
    }

    /// Starts using a new connection. It replaces any other to the same member, unless the two have
    /// crossed. Then both ends keep the one that the lesser id dialed.
    fn add_connection(&mut self, new: NewLink) {
        let (shared, link) = (&self.shared, &*new.link);
        if link.peer().name == shared.me.name {
            // Only a third member can tell which of the two came first.
            return link.close(Closed::Lost);
        }
        if let Some(old) = duplicates::duplicate_peer(shared, link.peer()) {
            let is_original = self.met.is_original(link, &old);
            let is_contested = is_original || !duplicates::is_gone(&old, link);
            if is_contested && !self.met.has_run_since(&new, &old) {
                self.contenders.spawn(duplicates::probe(shared.clone(), new));
                return;
            }
            if is_original {
                self.tasks.spawn(duplicates::reject_duplicate(shared, &*old.link, link.peer()));
            } else if is_contested {
                let shared = shared.clone();
                self.contenders.spawn(async move {
                    duplicates::may_take_over(&shared, &old, &*new.link).await.then_some(new)
                });
                return;
            }
            if old.peer().id != link.peer().id {
                old.link.close(Closed::Lost);
            }
        }
        let NewLink { link, is_dialed, heard_at } = new;
        let connection = Arc::new(shared.new_connection(link, is_dialed));
        let peer = connection.peer();
        let old = shared.connections().get(peer.id).cloned();
        let is_unwanted = match &old {
            Some(old) => {
                let has_crossed = old.is_dialed != is_dialed
                    && old.peer().started_at == peer.started_at
                    && connection.opened_at - old.opened_at < 2 * SLOW + 4 * old.round_trip();
                has_crossed && old.is_dialed == (shared.me.id < peer.id)
            }
            None => shared.connections().iter().count() >= MEMBERS_MAX,
        };
        if is_unwanted {
            return connection.link.close(Closed::Lost);
        }
        tracing::debug!(peer = %peer.name, is_dialed, "connected");
        self.met.insert(peer, heard_at);
        // Insert before closing. If the old connection ended while it was still listed, it would
        // fail the peer's orders.
        shared.connections().insert(connection.clone());
        shared.connections_changed.notify_one();
        if let Some(old) = old {
            old.link.close(Closed::Lost);
        }
        self.tasks.spawn(link::run(shared.clone(), connection));
    }

    /// Takes note of who is up.
    fn on_members_changed(&mut self, members: &[(Member, MemberState)]) {
        let shared = self.shared.clone();
        let connected = shared.connected.borrow().clone();
        // Without a connection, a member with this node's address or a running name is a stale entry.
        let is_stale = |member: &Member| {
            let mut running = connected.values().chain([&shared.me]);
            member.shares_address(&shared.me) || running.any(|it| it.name == member.name)
        };
        let up = members.iter().filter(|(_, state)| state.is_up()).map(|(member, _)| member);
        let up = up.filter(|member| connected.contains_key(&member.id) || !is_stale(member));
        let up: BTreeMap<_, _> = up.map(|member| (member.id, member.clone())).collect();
        for gone in self.up.keys().filter(|id| !up.contains_key(id)) {
            shared.waiters.fail(*gone, PEER_GONE);
            if !shared.statuses.is_reached(*gone) {
                shared.statuses.on_disconnected(*gone);
            }
        }
        self.up = up;
        shared.statuses.outages().retain(|id| {
            let is_listed = members.iter().any(|(member, _)| member.id == id);
            self.up.contains_key(&id)
                || (is_listed && shared.statuses.get(id).reach != Reach::Untried)
        });
    }

    /// Marks the store as filled and starts serving, retrying on storage errors.
    fn start_serving(&mut self) {
        if std::mem::replace(&mut self.is_starting, true) {
            return;
        }
        let shared = self.shared.clone();
        self.tasks.spawn(async move {
            while let Err(error) = shared.mark_bootstrapped().await {
                tracing::warn!(%error, "cannot finish the initial sync; retrying in 5 s");
                sleep(5 * PAUSE).await;
            }
        });
    }

    /// Applies the bootstrap rule and returns whether this node may start serving.
    fn poll_bootstrap(
        &mut self,
        rule: &mut Bootstrap,
        syncing: &BTreeSet<NodeId>,
        seeds: &[SeedAnswer],
        waits_for: &watch::Sender<String>,
    ) -> bool {
        let own = self.shared.summary();
        let candidates: Vec<_> =
            self.up.values().map(|member| self.candidate(member, &own, syncing)).collect();
        let store = &self.shared.store;
        if !store.sessions().must_sync()
            && (own.records > 0 || candidates.iter().any(|it| !it.syncing))
        {
            // If this fails, the records that follow still show it after a restart.
            self.tasks.spawn(store.sessions().require_sync().map(drop));
        }
        let absent = store.sessions().must_sync().then(|| self.absent_members());
        let has_absent_member = absent.as_ref().is_some_and(|absent| !absent.is_empty())
            || candidates.iter().any(|it| !it.syncing && it.reach != Reach::Reached);
        self.shared.has_absent_member.store(has_absent_member, Ordering::Relaxed);
        let advice =
            rule.evaluate(self.shared.clock.instant(), &candidates, seeds, absent.as_ref());
        advice.ask.into_iter().for_each(|id| self.shared.request_session(id));
        if advice.should_log {
            tracing::warn!("waiting for the initial sync: {}", advice.waits_for);
        }
        if *waits_for.borrow() != advice.waits_for {
            waits_for.send_replace(advice.waits_for);
        }
        advice.serve
    }

    /// Describes a member for the bootstrap rule. Gossip says who is `syncing` until they send a
    /// summary.
    fn candidate(
        &self,
        member: &Member,
        own: &StoreSummary,
        syncing: &BTreeSet<NodeId>,
    ) -> Candidate {
        let me = &self.shared.me;
        let status = self.shared.statuses.get(member.id);
        let summary = match status.summary {
            Some(held) if status.reach == Reach::Reached => Some(held.summary),
            _ => None,
        };
        let equal = summary.is_some_and(|summary| summary.fingerprint == own.fingerprint);
        Candidate {
            id: member.id,
            name: member.name.clone(),
            address: member.peer,
            gossip: member.gossip,
            is_older: (member.joined_at, member.id) < (me.joined_at, me.id),
            syncing: summary.map_or(syncing.contains(&member.id), |summary| summary.syncing),
            reach: status.reach,
            equal: equal && status.last_sync_at.is_some(),
            misses_member: summary.is_some_and(|summary| summary.misses_member),
            error: status.error,
        }
    }

    /// Returns the names of the other members that this node cannot sync with. A name counts, not an
    /// id, because a member that lost its disk comes back with a new id.
    fn absent_members(&self) -> BTreeSet<String> {
        let members = self.shared.members.borrow();
        let mut names: BTreeSet<_> = members.iter().map(|(it, _)| it.name.clone()).collect();
        for present in self.up.values().chain([&self.shared.me]) {
            names.remove(&present.name);
        }
        names
    }

    /// Requests a session with a random peer, unless there is nothing to learn from one.
    fn sync_one(&mut self) {
        let shared = &self.shared;
        let now = shared.clock.instant();
        let live: Vec<_> = shared.connections().live().cloned().collect();
        let idle_pause = shared.settings.interval * IDLE_INTERVALS;
        let has_synced = live.iter().any(|it| it.pacer().has_synced_within(now, idle_pause));
        let worthwhile =
            live.iter().filter(|it| !has_synced || !shared.statuses.is_equal(it.peer().id));
        if let Some(connection) = worthwhile.choose(&mut self.rng) {
            connection.request_session();
        }
    }

    /// Requests a session with every peer, and replies when they have all finished or timed out.
    fn sync_all(&mut self, request: SyncRequest) {
        let shared = self.shared.clone();
        let mut members = self.up.clone();
        let connected: Vec<_> = shared.connections().live().map(|it| it.peer().clone()).collect();
        // Gossip may still list the old id of an emptied node, and not yet the newest connections.
        let running = || connected.iter().chain([&shared.me]);
        members.retain(|_, member| running().all(|node| node.name != member.name));
        members.extend(connected.into_iter().map(|peer| (peer.id, peer)));
        let mut answers = Vec::new();
        for (id, member) in members {
            // The order comes first, so that the task that the request wakes finds it.
            answers.push((id, shared.waiters.add(id)));
            shared.request_session(id);
            if shared.members.borrow().contains(&(member.clone(), MemberState::Alive)) {
                self.dials.dial_now(member);
            }
        }
        let clock = shared.clock.clone();
        self.tasks.spawn(async move {
            let mut results = Vec::new();
            let deadline = clock.instant() + ANSWER_WAIT;
            for (id, answered) in answers {
                results.push(match tokio::time::timeout_at(deadline, answered).await {
                    Ok(Ok(result)) => result,
                    Ok(Err(_)) => SyncResult::failed(id, PEER_GONE),
                    Err(_) => SyncResult::failed(
                        id,
                        "timed out after 30 s; any running session continues",
                    ),
                });
            }
            // The client may have disconnected.
            let _ = request.send(results);
        });
    }
}

/// Takes `count` permits, or returns `None` if that would have to wait.
pub(crate) fn try_acquire(budget: &Arc<Semaphore>, count: usize) -> Option<OwnedSemaphorePermit> {
    budget.clone().try_acquire_many_owned(u32::try_from(count).ok()?).ok()
}

pub(crate) fn log_panic<T>(ended: Result<T, tokio::task::JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        tracing::error!(%error, "a replication task panicked; this is a bug, please report it");
    }
}

#[cfg(test)]
mod tests;
