//! Replication: pushes fresh commits to every reachable peer, and reconciles with peers.
//!
//! [`Replication::run`] owns one task per peer (`link`) and one per stream that a peer opened
//! (`serve`). Records from peers go through the store's one writer like all others, and are never
//! forwarded. Must not know HTTP, gossip, or how frames travel.

mod bootstrap;
mod ended;
mod intake;
mod interruption;
mod lag;
mod leave;
mod link;
mod links;
mod opening;
mod pull;
mod push;
mod serve;
mod shared;
mod status;
mod system;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::clock::Clock;
use crate::config;
use crate::model::member::{PeerStatus, SeedAnswer, SyncReport};
use crate::model::{Member, MemberState, NodeId};
use crate::peer::{Dialer, Incoming};
use crate::proto::reconcile::SessionLimits;
use crate::store::Store;
use crate::telemetry::Metrics;
use bootstrap::Bootstrap;
use intake::Intake;
pub use leave::{LeaveError, Leaving};
use links::{PeerLinks, log_panic};
use shared::Shared;
use status::Status;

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
            intake: Intake::new(self.syncing.subscribe()),
            status: Status::new(self.peers.clone(), self.syncing.clone(), self.metrics.clone()),
            members: self.members.clone(),
        }
    }

    /// Runs until `stop`. Its tasks end when the future does.
    pub async fn run(self, stop: CancellationToken) {
        let (due, mut due_now) = mpsc::channel(ORDERS_MAX);
        let shared = self.shared(due);
        let mut links = PeerLinks::new(self.me.clone(), shared.clone());
        // whether this node has yet to serve
        let mut waits = shared.status.is_syncing();
        if !waits && !self.store.is_filled() {
            links.start_serving();
        }
        let wait = &self.settings;
        let began = self.clock.instant();
        let mut rule = Bootstrap::new(began, wait.bootstrap_wait, wait.serve_alone);
        let (mut incoming, mut requests) = (self.incoming, self.requests);
        let (mut members, mut syncing_members) = (self.members, self.syncing_members);
        members.mark_changed();
        let mut serves = Box::pin(shared.status.serves());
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
                Some(stream) = incoming.recv() => links.serve(stream),
                Some(id) = due_now.recv() => links.order(id),
                Some(request) = requests.recv() => links.sync_all(request),
                // one of them may have begun to serve, and this node can follow it
                Ok(()) = syncing_members.changed(), if shared.status.is_syncing() => {
                    links.order_all();
                }
                () = &mut next => {
                    links.sync_one();
                    next.set(tokio::time::sleep(links.jittered(self.settings.interval)));
                }
                () = &mut glance, if shared.status.is_syncing() => {
                    let (syncing, seeds) = (syncing_members.borrow(), self.seeds.borrow());
                    if links.look(&mut rule, &syncing, &seeds, &self.waits_for) {
                        links.start_serving();
                    }
                    glance.set(tokio::time::sleep(LOOK_EVERY));
                }
                () = &mut serves, if waits => {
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

#[cfg(test)]
mod tests;
