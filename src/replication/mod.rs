//! Pushes new commits to every reachable peer and runs sessions with them.
//!
//! [`Replication::run`] owns one task per peer and one per incoming stream. Records from peers go
//! through the store's writer like any other write, and are not pushed onward.

mod bootstrap;
mod lag;
mod leave;
mod link;
mod push;
mod session;
mod shared;
mod stream;
mod system;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt as _;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::clock::Clock;
use crate::config;
use crate::model::member::{PeerStatus, SeedAnswer, SyncReport};
use crate::model::{Member, MemberState, NodeId};
use crate::peer::{Dialer, Incoming, PeerError, Stream, StreamKind};
use crate::proto::reconcile::SessionLimits;
use crate::proto::wire::Response;
use crate::store::Store;
use crate::telemetry::Metrics;
use bootstrap::{Bootstrap, Candidate};
pub use leave::{LeaveError, leave};
use link::{Order, PeerLink};
use shared::{RUNS_HELD_MAX, Shared};
use stream::{SessionEnd, StreamError, send};

/// The capacity of each queue of session requests.
const ORDERS_MAX: usize = 16;
/// How often to reevaluate the bootstrap rule during the initial sync.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The overall timeout for a [`SyncRequest`].
const SYNC_WAIT: Duration = Duration::from_secs(30);

/// A request for a session with every reachable peer. Receives one report per peer.
pub type SyncRequest = oneshot::Sender<Vec<SyncReport>>;

/// The inputs and outputs of replication.
pub struct Replication {
    /// The local store.
    pub store: Store,
    /// Opens connections to members.
    pub dialer: Arc<dyn Dialer>,
    /// Streams that peers opened.
    pub incoming: mpsc::Receiver<Incoming>,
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
}

impl Replication {
    fn shared(&self, due: mpsc::Sender<NodeId>) -> Shared {
        Shared {
            store: self.store.clone(),
            dialer: self.dialer.clone(),
            settings: Arc::new(self.settings.clone()),
            limits: self.limits,
            clock: self.clock.clone(),
            metrics: self.metrics.clone(),
            due,
            turn: Arc::new(Semaphore::new(1)),
            large: Arc::default(),
            runs: Arc::new(Semaphore::new(RUNS_HELD_MAX)),
            peers: self.peers.clone(),
            syncing: self.syncing.clone(),
            misses_member: Arc::new(self.store.must_sync().into()),
            lags: Arc::default(),
            members: self.members.clone(),
            first_opened: Arc::default(),
        }
    }

    /// Runs until `stop`. Dropping the future aborts all replication tasks.
    pub async fn run(self, stop: CancellationToken) {
        let (due, mut due_now) = mpsc::channel(ORDERS_MAX);
        let shared = self.shared(due);
        let mut links = PeerLinks::new(self.me.clone(), shared.clone());
        let mut waits = shared.is_syncing();
        self.metrics.syncing.set(i64::from(waits));
        if !waits && !self.store.is_filled() {
            links.start_serving();
        }
        let wait = &self.settings;
        let began = self.clock.instant();
        let mut rule = Bootstrap::new(began, wait.bootstrap_wait, wait.serve_alone);
        let (mut incoming, mut requests) = (self.incoming, self.requests);
        let (mut members, mut syncing_members) = (self.members, self.syncing_members);
        members.mark_changed();
        let mut serves = self.syncing.subscribe();
        let mut poll = Box::pin(tokio::time::sleep(Duration::ZERO));
        let mut next = Box::pin(tokio::time::sleep(links.jittered(self.settings.interval)));
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                changed = members.changed() => {
                    if changed.is_err() {
                        break;
                    }
                    let now = members.borrow_and_update().clone();
                    links.follow(&now);
                }
                Some(stream) = incoming.recv() => {
                    links.tasks.spawn(serve(shared.clone(), stream));
                }
                Some(id) = due_now.recv() => links.order(id),
                Some(request) = requests.recv() => links.sync_all(request),
                // A member may have started serving, so try to sync from it.
                Ok(()) = syncing_members.changed(), if shared.is_syncing() => {
                    links.order_all();
                }
                () = &mut next => {
                    links.sync_one();
                    next.set(tokio::time::sleep(links.jittered(self.settings.interval)));
                }
                () = &mut poll, if shared.is_syncing() => {
                    let (syncing, seeds) = (syncing_members.borrow(), self.seeds.borrow());
                    if links.look(&mut rule, &syncing, &seeds, &self.waits_for) {
                        links.start_serving();
                    }
                    poll.set(tokio::time::sleep(POLL_INTERVAL));
                }
                _ = serves.changed(), if waits => {
                    waits = false;
                    self.waits_for.send_replace(String::new());
                }
                Some(ended) = links.tasks.join_next() => {
                    log_panic(ended);
                    links.running.retain(|_, running| !running.task.is_finished());
                    let now = members.borrow().clone();
                    links.follow(&now);
                }
            }
        }
    }
}

/// A handle to a running [`PeerLink`].
struct PeerTask {
    /// The member entry that the task was started with. Any change restarts the task.
    member: Member,
    /// When the task started. Older reports may come from the peer's previous run.
    since: std::time::Instant,
    orders: mpsc::Sender<Order>,
    task: tokio::task::AbortHandle,
}

impl PeerTask {
    fn order(&self) {
        // If the queue is full, a session is already pending.
        let _ = self.orders.try_send(None);
    }
}

struct PeerLinks {
    /// One task per reachable peer.
    running: BTreeMap<NodeId, PeerTask>,
    /// Members rejected because an older member has the same name.
    refused: BTreeSet<NodeId>,
    /// An older member that has this node's name.
    rival: Option<Member>,
    /// Whether [`Self::start_serving`] was called.
    is_starting: bool,
    /// All tasks, including those that serve streams and sync requests.
    tasks: JoinSet<()>,
    rng: StdRng,
    me: Member,
    shared: Shared,
}

impl PeerLinks {
    fn new(me: Member, shared: Shared) -> Self {
        Self {
            running: BTreeMap::new(),
            refused: BTreeSet::new(),
            rival: None,
            is_starting: false,
            tasks: JoinSet::new(),
            rng: shared.clock.rng(),
            me,
            shared,
        }
    }

    /// Varies `interval` by up to 25% so that nodes do not all sync at the same moment.
    fn jittered(&mut self, interval: Duration) -> Duration {
        interval.mul_f64(self.rng.random_range(0.75..1.25))
    }

    /// Starts a task for each reachable peer and aborts the rest. A suspect peer keeps its task,
    /// because it may still be alive.
    fn follow(&mut self, members: &[(Member, MemberState)]) {
        let others = || members.iter().filter(|(member, _)| member.id != self.me.id);
        self.shared.store.set_others(others().next().is_some());
        let up: Vec<&Member> = others()
            .filter(|(_, state)| state.is_up())
            .map(|(member, _)| member)
            // A member at this node's own address must be a stale entry.
            .filter(|member| !member.shares_address(&self.me))
            .collect();
        self.note_rivals(members, &up);
        let up = up.into_iter().filter(|member| !self.refused.contains(&member.id));
        let reachable: BTreeMap<NodeId, &Member> = up.map(|member| (member.id, member)).collect();
        self.running.retain(|id, running| {
            let stays = reachable.get(id).is_some_and(|member| **member == running.member);
            if !stays {
                running.task.abort();
                self.shared.disconnected(*id);
            }
            stays
        });
        for id in &self.refused {
            let refused = members.iter().find(|(member, _)| member.id == *id);
            if let Some(why) = refused.and_then(|(member, _)| self.shared.check_name(member).err())
            {
                self.shared.dialed(*id, Some(&format!("refused: {why}")));
            }
        }
        for (id, member) in reachable {
            if self.running.contains_key(&id) {
                continue;
            }
            let (orders, queue) = mpsc::channel(ORDERS_MAX);
            let link = PeerLink::new(self.shared.clone(), member.clone(), queue);
            let task = self.tasks.spawn(link.run());
            let since = self.shared.clock.instant().into_std();
            self.running.insert(id, PeerTask { member: member.clone(), since, orders, task });
        }
        self.shared.store.set_absent(self.absent().len());
    }

    /// Detects duplicate names and logs each conflict once. The newer member is rejected, even if
    /// it is this node.
    fn note_rivals(&mut self, members: &[(Member, MemberState)], up: &[&Member]) {
        let mut refused = BTreeSet::new();
        for member in up {
            let Some(rival) = member.rival(members) else { continue };
            refused.insert(member.id);
            if self.refused.contains(&member.id) {
                continue;
            }
            let Member { name, id, gossip, .. } = member;
            let first = rival.id;
            if member.shares_address(rival) {
                tracing::info!(
                    "{name} ({id}) will join once its predecessor {first} is marked down"
                );
            } else {
                tracing::warn!(
                    "refusing member {name} ({id}) at {gossip}: the older member {name} ({first}) \
                     at {} has the same name; change node.name on one of them",
                    rival.gossip
                );
            }
        }
        for gone in self.refused.difference(&refused) {
            self.shared.disconnected(*gone);
        }
        self.refused = refused;
        let rival = self.me.rival(members).filter(|rival| !rival.shares_address(&self.me));
        if let Some(rival) = rival
            && self.rival.as_ref().is_none_or(|known| known.id != rival.id)
        {
            tracing::warn!(
                "the other members refuse this node because the older member {} ({}) at {} has \
                 the same name; change this node's node.name and certificate, or stop the other \
                 node",
                rival.name,
                rival.id,
                rival.gossip
            );
        }
        self.rival = rival.cloned();
    }

    /// Marks the store as filled and starts serving, retrying on storage errors.
    fn start_serving(&mut self) {
        if std::mem::replace(&mut self.is_starting, true) {
            return;
        }
        let shared = self.shared.clone();
        self.tasks.spawn(async move {
            while let Err(error) = shared.serve().await {
                tracing::warn!(%error, "cannot finish the initial sync; retrying in 5 s");
                tokio::time::sleep(Duration::from_secs(5)).await;
            }
        });
    }

    fn order(&self, id: NodeId) {
        if let Some(running) = self.running.get(&id) {
            running.order();
        }
    }

    fn order_all(&self) {
        self.running.values().for_each(PeerTask::order);
    }

    /// Applies the bootstrap rule and returns whether this node may start serving.
    fn look(
        &mut self,
        rule: &mut Bootstrap,
        syncing: &BTreeSet<NodeId>,
        seeds: &[SeedAnswer],
        waits_for: &watch::Sender<String>,
    ) -> bool {
        let own = self.shared.report();
        let rank = |member: &Member| (member.joined_at, member.id);
        let candidate = |(id, running): (&NodeId, &PeerTask)| {
            let status = self.shared.status(*id);
            let held = status.report.filter(|held| held.received >= running.since);
            let equal = held.is_some_and(|held| held.report.fingerprint == own.fingerprint);
            Candidate {
                id: *id,
                name: running.member.name.clone(),
                address: running.member.peer,
                gossip: running.member.gossip,
                is_older: rank(&running.member) < rank(&self.me),
                syncing: syncing.contains(id),
                reach: status.reach,
                equal: equal && status.last_sync_at.is_some(),
                misses_member: held.is_some_and(|held| held.report.misses_member),
                error: status.error,
            }
        };
        let candidates: Vec<_> = self.running.iter().map(candidate).collect();
        let store = &self.shared.store;
        if !store.must_sync() && (own.records > 0 || candidates.iter().any(|it| !it.syncing)) {
            // If this fails, the records that follow still show it after a restart.
            self.tasks.spawn(store.require_sync().map(drop));
        }
        let absent = store.must_sync().then(|| self.absent());
        let misses_member = absent.as_ref().is_some_and(|absent| !absent.is_empty());
        self.shared.misses_member.store(misses_member, Ordering::Relaxed);
        let advice = rule.look(self.shared.clock.instant(), &candidates, seeds, absent.as_ref());
        advice.ask.into_iter().for_each(|id| self.order(id));
        if advice.say {
            tracing::warn!("waiting for the initial sync: {}", advice.waits_for);
        }
        if *waits_for.borrow() != advice.waits_for {
            waits_for.send_replace(advice.waits_for);
        }
        advice.serve
    }

    /// Returns the names of the other members that this node cannot sync with. A name counts, not an
    /// id, because a member that lost its disk comes back with a new id.
    fn absent(&self) -> BTreeSet<String> {
        let members = self.shared.members.borrow();
        let mut names: BTreeSet<_> = members.iter().map(|(it, _)| it.name.clone()).collect();
        for present in self.running.values().map(|running| &running.member).chain([&self.me]) {
            names.remove(&present.name);
        }
        names
    }

    /// Requests a session with a random peer.
    fn sync_one(&mut self) {
        if self.running.is_empty() {
            return;
        }
        let at = self.rng.random_range(0..self.running.len());
        if let Some(running) = self.running.values().nth(at) {
            running.order();
        }
    }

    /// Requests a session with every peer, and replies when they have all finished or timed out.
    fn sync_all(&mut self, request: SyncRequest) {
        let clock = self.shared.clock.clone();
        let mut answers = Vec::new();
        for (id, running) in &self.running {
            let (answer, answered) = oneshot::channel();
            let sent = running.orders.try_send(Some(answer));
            answers.push((*id, sent.is_ok(), answered));
        }
        self.tasks.spawn(async move {
            let mut reports = Vec::new();
            let deadline = clock.instant() + SYNC_WAIT;
            for (id, sent, answered) in answers {
                let failed = |why: &str| SyncReport::failed(id, why.to_owned());
                reports.push(match tokio::time::timeout_at(deadline, answered).await {
                    _ if !sent => {
                        failed("too many sync requests are queued for this peer; try again later")
                    }
                    Ok(Ok(report)) => report,
                    Ok(Err(_)) => failed("the peer left the cluster"),
                    Err(_) => failed("timed out after 30 s; any running session continues"),
                });
            }
            // The client may have disconnected.
            let _ = request.send(reports);
        });
    }
}

fn log_panic(ended: Result<(), tokio::task::JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        tracing::error!(%error, "a replication task panicked; this is a bug, please report it");
    }
}

impl SyncReport {
    /// Creates a report that contains only an error.
    fn failed(id: NodeId, error: String) -> Self {
        Self {
            id,
            rounds: 0,
            bytes_sent: 0,
            bytes_received: 0,
            records_sent: 0,
            records_received: 0,
            duration_ms: 0,
            error: Some(error),
        }
    }
}

/// Serves an incoming stream until it closes. If a session fails, sends the reason to the peer.
async fn serve(shared: Shared, incoming: Incoming) {
    let Incoming { from, kind, mut stream } = incoming;
    let result = match kind {
        StreamKind::Push => push::merge_pushes(&shared, &from, &mut stream).await,
        StreamKind::System => system::answer(&shared, &from, &mut stream).await,
        StreamKind::Session => {
            let result = session::respond(&shared, &from, &mut stream).await;
            let outcome = match result {
                Err(StreamError::Ended) => SessionEnd::Busy,
                _ => SessionEnd::from(&result),
            };
            let labels = [("side", "serve"), ("outcome", outcome.label())];
            shared.metrics.sync_sessions.get_or_create(&labels).inc();
            result
        }
    };
    if let Err(error) = &result
        && let Some(stop) = error.stop()
    {
        // Start an outgoing session so that the problem also appears in this node's status and log.
        shared.session_due(from.id);
        return end_with(&mut stream, &Response::Refused(stop)).await;
    }
    match result {
        // The initiator ends a session early when it has to wait for its turn.
        Ok(()) | Err(StreamError::Ended) => {}
        Err(StreamError::Peer(PeerError::Unreachable(why))) => {
            tracing::debug!(peer = %from.name, why, "a stream ended");
        }
        Err(StreamError::Refused(why)) => {
            // `note_rivals` has already logged this.
            shared.metrics.peer_refused.get_or_create(&[("reason", "name")]).inc();
            if kind == StreamKind::Session {
                end_with(&mut stream, &Response::Failed(why)).await;
            }
        }
        Err(error) => {
            // `peer::framing` has already counted truncated and oversized frames.
            if error.is_malformed() {
                shared.metrics.peer_refused.get_or_create(&[("reason", "malformed")]).inc();
            }
            tracing::warn!(peer = %from.name, %error, "closed a stream from this peer");
            if kind == StreamKind::Session {
                end_with(&mut stream, &Response::Failed(error.to_string())).await;
            }
        }
    }
}

async fn end_with(stream: &mut Stream, answer: &Response) {
    let _ = send(stream, answer).await;
    let _ = stream.finish().await;
}

#[cfg(test)]
mod tests;
