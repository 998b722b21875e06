//! Replication: pushes fresh commits to every reachable peer, and reconciles with peers.
//!
//! [`Replication::run`] owns one task per peer (`link`) and one per stream that a peer opened
//! (`serve`). Records from peers go through the store's one writer like all others, and are never
//! forwarded. Must not know HTTP, gossip, or how frames travel.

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
use std::time::Duration;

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

/// A request for a session with every reachable peer. Receives one report per peer.
pub type SyncRequest = oneshot::Sender<Vec<SyncReport>>;

/// Orders that may wait for one peer's task.
const ORDERS_MAX: usize = 16;
/// How often a node that waits for its first data checks whether to go on waiting.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The inputs and outputs of replication.
pub struct Replication {
    /// Receives merged records and gives fresh ones.
    pub store: Store,
    /// Opens connections to members.
    pub dialer: Arc<dyn Dialer>,
    /// Streams that peers opened.
    pub incoming: mpsc::Receiver<Incoming>,
    /// All members and their states, from gossip.
    pub members: watch::Receiver<Vec<(Member, MemberState)>>,
    /// This node, which is left out of the peers.
    pub me: Member,
    /// The keys of `[sync]`.
    pub settings: config::SyncConfig,
    /// How much a session handles at once.
    pub limits: SessionLimits,
    /// Time and entropy.
    pub clock: Clock,
    /// Counts sessions and records.
    pub metrics: Arc<Metrics>,
    /// Receives each peer's status when it changes.
    pub peers: watch::Sender<BTreeMap<NodeId, PeerStatus>>,
    /// Requests for sessions now.
    pub requests: mpsc::Receiver<SyncRequest>,
    /// Which seeds answer, from gossip.
    pub seeds: watch::Receiver<Vec<SeedAnswer>>,
    /// Whether this node still waits for its first data, as an empty node with seeds does. Becomes
    /// `false` here, once.
    pub syncing: watch::Sender<bool>,
    /// The members that wait for their first data themselves, from gossip.
    pub syncing_members: watch::Receiver<BTreeSet<NodeId>>,
    /// Receives what this node waits for, in words; empty when there is nothing to say.
    pub waits_for: watch::Sender<String>,
}

impl Replication {
    /// What all tasks share.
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
            lags: Arc::default(),
            members: self.members.clone(),
        }
    }

    /// Runs until `stop`. Its tasks end when the future does.
    pub async fn run(self, stop: CancellationToken) {
        let (due, mut due_now) = mpsc::channel(ORDERS_MAX);
        let shared = self.shared(due);
        let mut links = PeerLinks::new(self.me.clone(), shared.clone());
        // whether this node has yet to serve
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
        let mut glance = Box::pin(tokio::time::sleep(Duration::ZERO));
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
                // one of them may have begun to serve, and this node can follow it
                Ok(()) = syncing_members.changed(), if shared.is_syncing() => {
                    links.order_all();
                }
                () = &mut next => {
                    links.sync_one();
                    next.set(tokio::time::sleep(links.jittered(self.settings.interval)));
                }
                () = &mut glance, if shared.is_syncing() => {
                    let (syncing, seeds) = (syncing_members.borrow(), self.seeds.borrow());
                    if links.look(&mut rule, &syncing, &seeds, &self.waits_for) {
                        links.start_serving();
                    }
                    glance.set(tokio::time::sleep(LOOK_EVERY));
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

/// The deadline of a [`SyncRequest`], for all peers together.
const SYNC_WAIT: Duration = Duration::from_secs(30);

/// The running task of one peer.
struct PeerTask {
    /// The peer as it was when the task began; a changed address needs a new task.
    member: Member,
    /// When the task began. Earlier reports may be those of an earlier process.
    since: std::time::Instant,
    orders: mpsc::Sender<Order>,
    task: tokio::task::AbortHandle,
}

impl PeerTask {
    /// Orders a session.
    fn order(&self) {
        // a full queue: sessions with this peer are due anyway
        let _ = self.orders.try_send(None);
    }
}

/// The tasks of replication.
struct PeerLinks {
    /// One task per reachable peer.
    running: BTreeMap<NodeId, PeerTask>,
    /// Members that run under the name of one that came first.
    refused: BTreeSet<NodeId>,
    /// The member that came first under the name of this node, and so keeps it out.
    rival: Option<Member>,
    /// Whether [`Self::start_serving`] was called.
    is_starting: bool,
    /// These tasks, and those that serve streams and requests.
    tasks: JoinSet<()>,
    rng: StdRng,
    me: Member,
    shared: Shared,
}

impl PeerLinks {
    /// No task yet, for the node `me`.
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

    /// Starts a task for each reachable peer and aborts those of the others. A suspected peer keeps
    /// its task, because it may refute the suspicion.
    fn follow(&mut self, members: &[(Member, MemberState)]) {
        let others = || members.iter().filter(|(member, _)| member.id != self.me.id);
        self.shared.store.set_others(others().next().is_some());
        let up: Vec<&Member> = others()
            .filter(|(_, state)| state.is_up())
            .map(|(member, _)| member)
            // an earlier node had this node's address and is gone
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
    }

    /// Notes which members run under one name, and says so once: the one that came later is
    /// refused, be it another node or this one.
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
                tracing::info!("{name} ({id}) joins once {first}, whose place it took, is down");
            } else {
                tracing::warn!(
                    "refuses the member {name} ({id}) at {gossip}: {name} ({first}) at {} runs \
                     under the same name and came first; give one of the two another node.name",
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
                "the other members refuse this node: {} ({}) at {} runs under its name and came \
                 first; give this node another node.name and a certificate for it, or stop the \
                 other one",
                rival.name,
                rival.id,
                rival.gossip
            );
        }
        self.rival = rival.cloned();
    }

    /// Stores that this node serves, and then does. Tries again while storage fails.
    fn start_serving(&mut self) {
        if std::mem::replace(&mut self.is_starting, true) {
            return;
        }
        let shared = self.shared.clone();
        self.tasks.spawn(async move {
            while let Err(error) = shared.serve().await {
                tracing::warn!(%error, "cannot store that this node serves; trying again in 5 s");
                tokio::time::sleep(Duration::from_secs(5)).await;
            }
        });
    }

    /// Orders a session with one peer.
    fn order(&self, id: NodeId) {
        if let Some(running) = self.running.get(&id) {
            running.order();
        }
    }

    /// Orders a session with every peer.
    fn order_all(&self) {
        self.running.values().for_each(PeerTask::order);
    }

    /// Decides whether this node has waited for its first data long enough.
    fn look(
        &self,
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
                error: status.error,
            }
        };
        let candidates: Vec<_> = self.running.iter().map(candidate).collect();
        let advice = rule.look(self.shared.clock.instant(), &candidates, seeds, own.records == 0);
        advice.ask.into_iter().for_each(|id| self.order(id));
        if advice.say {
            tracing::warn!("this node waits for its first data: {}", advice.waits_for);
        }
        if *waits_for.borrow() != advice.waits_for {
            waits_for.send_replace(advice.waits_for);
        }
        advice.serve
    }

    /// Orders a session with one random peer.
    fn sync_one(&mut self) {
        if self.running.is_empty() {
            return;
        }
        let at = self.rng.random_range(0..self.running.len());
        if let Some(running) = self.running.values().nth(at) {
            running.order();
        }
    }

    /// Orders a session with every peer, and answers once all have ended or the deadline passed.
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
                    _ if !sent => failed("too many requests wait for this peer; try again later"),
                    Ok(Ok(report)) => report,
                    Ok(Err(_)) => failed("the peer left the cluster"),
                    Err(_) => {
                        failed("no session has ended within 30 s; one that goes on is not cut")
                    }
                });
            }
            // the client may have disconnected
            let _ = request.send(reports);
        });
    }
}

/// Logs the panic of a task. Ending otherwise is normal.
fn log_panic(ended: Result<(), tokio::task::JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        tracing::error!(%error, "a replication task panicked; this is a bug, please report it");
    }
}

impl SyncReport {
    /// The report of a session that never began.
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

/// Serves one stream to its end, and tells the peer why a session failed.
async fn serve(shared: Shared, incoming: Incoming) {
    let Incoming { from, kind, mut stream } = incoming;
    let result = match kind {
        StreamKind::Push => push::merge_pushes(&shared, &from, &mut stream).await,
        StreamKind::System => system::answer(&shared, &mut stream).await,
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
        // a session of its own makes this node show and log it, too
        shared.session_due(from.id);
        return end_with(&mut stream, &Response::Refused(stop)).await;
    }
    match result {
        // the initiator ends a session early when it has to wait for its turn
        Ok(()) | Err(StreamError::Ended) => {}
        Err(StreamError::Peer(PeerError::Unreachable(why))) => {
            tracing::debug!(peer = %from.name, why, "a stream ended");
        }
        Err(StreamError::Refused(why)) => {
            // the log tells it once, where the members are followed
            shared.metrics.peer_refused.get_or_create(&[("reason", "name")]).inc();
            if kind == StreamKind::Session {
                end_with(&mut stream, &Response::Failed(why)).await;
            }
        }
        Err(error) => {
            // `peer::framing` has already counted truncated and oversized frames
            if error.is_malformed() {
                shared.metrics.peer_refused.get_or_create(&[("reason", "malformed")]).inc();
            }
            tracing::warn!(peer = %from.name, %error, "ended a stream of this peer");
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
