//! Publishes what is known about each peer: its latest summary, its lag and its errors.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::lag::Lag;
use super::outage::Outages;
use kvs_core::model::member::{Connected, PeerStatus, Reach, ReceivedSummary, StoreSummary};
use kvs_core::model::{Member, NodeId};
use kvs_core::proto::membership::MEMBERS_MAX;
use kvs_runtime::clock::Clock;
use kvs_runtime::telemetry::Metrics;
use kvs_store::Store;

/// Above this many peers, entries for those that were never dialed are evicted.
const PEERS_MAX: usize = 2 * MEMBERS_MAX;
/// The maximum reordering expected between summaries on different streams.
const SUMMARIES_APART_MAX: Duration = Duration::from_secs(60);

/// The status of each peer. It outlasts the peer's connections.
pub(super) struct Statuses {
    peers: watch::Sender<BTreeMap<NodeId, PeerStatus>>,
    lags: Mutex<BTreeMap<NodeId, Lag>>,
    outages: Mutex<Outages>,
    store: Store,
    clock: Clock,
}

impl Statuses {
    pub(super) fn new(
        peers: watch::Sender<BTreeMap<NodeId, PeerStatus>>,
        store: Store,
        clock: Clock,
        metrics: Arc<Metrics>,
    ) -> Self {
        let outages = Mutex::new(Outages::new(metrics));
        Self { peers, lags: Mutex::default(), outages, store, clock }
    }

    pub(super) fn outages(&self) -> MutexGuard<'_, Outages> {
        self.outages.lock()
    }

    pub(super) fn get(&self, id: NodeId) -> PeerStatus {
        self.peers.borrow().get(&id).cloned().unwrap_or_default()
    }

    pub(super) fn is_reached(&self, id: NodeId) -> bool {
        self.peers.borrow().get(&id).is_some_and(|status| status.reach == Reach::Reached)
    }

    /// Whether the latest summary of a peer shows this node's fingerprint.
    pub(super) fn is_equal(&self, id: NodeId) -> bool {
        let summary = self.peers.borrow().get(&id).and_then(|status| status.summary);
        summary.is_some_and(|held| held.summary.fingerprint == self.store.fingerprint())
    }

    /// Shows in the peers' status who is connected.
    pub(super) fn set_connected(&self, connected: &Connected) {
        // The ids are copied because `change` would deadlock while the map is borrowed.
        let mut ids: BTreeSet<_> = self.peers.borrow().keys().copied().collect();
        ids.extend(connected.keys());
        for id in ids {
            match (self.is_reached(id), connected.contains_key(&id)) {
                // A connection alone doesn't clear an error. That takes a session.
                (false, true) => self.change(id, |status| status.reach = Reach::Reached),
                (true, false) => self.on_disconnected(id),
                _ => {}
            }
        }
    }

    /// Forgets what was only true of the last connection to a peer, or of the attempts to make one.
    pub(super) fn on_disconnected(&self, id: NodeId) {
        self.store.clocks().forget(id);
        self.change(id, |status| {
            status.reach = Reach::Untried;
            status.is_synced = false;
            status.cannot_sync = false;
            status.error = None;
            status.clock_skew_ms = None;
        });
    }

    /// Records why a member cannot be dialed, unless it is connected anyway.
    pub(super) fn on_dial_failed(&self, member: &Member, why: &str, reason: &'static str) {
        if !self.is_reached(member.id) {
            self.change(member.id, |status| status.reach = Reach::Unreached);
            self.set_error(member.id, why);
            self.outages().begin(member, why, reason, self.clock.instant());
        }
    }

    /// Records that sessions with a connected member fail for a lasting reason.
    pub(super) fn on_sync_failed(&self, member: &Member, why: &str, reason: &'static str) {
        self.change(member.id, |status| status.cannot_sync = true);
        self.outages().begin(member, why, reason, self.clock.instant());
    }

    /// Records why data cannot be exchanged with a peer. The next complete session clears it.
    pub(super) fn set_error(&self, id: NodeId, error: &str) {
        self.change(id, |status| status.error = Some(error.to_owned()));
    }

    /// Records that a peer was heard, so that its latest summary is still current.
    pub(super) fn on_heard(&self, id: NodeId) {
        self.peers.send_if_modified(|peers| {
            if let Some(held) = peers.get_mut(&id).and_then(|status| status.summary.as_mut()) {
                held.at = self.clock.now();
            }
            false
        });
    }

    /// Records a summary that has just arrived.
    pub(super) fn on_summary(&self, id: NodeId, summary: StoreSummary) {
        self.change(id, |status| replace_older(&mut status.summary, summary, &self.clock));
    }

    /// Records a complete session. Each side has now seen everything the other had at `began`, except
    /// for strong writes whose dots have to wait for another session.
    pub(super) fn on_session_complete(&self, id: NodeId, summary: StoreSummary, began: Instant) {
        self.change_lag(id, |lag, _| lag.on_session_complete(began));
        self.outages().end(id, self.clock.instant());
        self.change(id, |status| {
            status.error = None;
            replace_older(&mut status.summary, summary, &self.clock);
            status.last_sync_at = Some(self.clock.now());
            status.synced_from = Some(began);
            status.is_synced = true;
            status.cannot_sync = false;
        });
    }

    /// Updates a peer's lag, passing the current time to `change`. This runs on every push, so it
    /// doesn't wake watchers.
    pub(super) fn change_lag(&self, id: NodeId, change: impl FnOnce(&mut Lag, Instant)) {
        let mut lags = self.lags.lock();
        if lags.len() >= PEERS_MAX && !lags.contains_key(&id) {
            lags.retain(|_, lag| lag.oldest_unconfirmed().is_some());
        }
        let lag = lags.entry(id).or_default();
        change(lag, self.clock.instant().into_std());
        let since = lag.oldest_unconfirmed();
        self.peers.send_if_modified(|peers| {
            peers.entry(id).or_default().unconfirmed_since = since;
            false
        });
    }

    pub(super) fn set_clock_skew(&self, id: NodeId, skew_ms: i64) {
        self.change(id, |status| status.clock_skew_ms = Some(skew_ms));
    }

    fn change(&self, id: NodeId, change: impl FnOnce(&mut PeerStatus)) {
        self.peers.send_modify(|peers| {
            // Don't let a peer grow this map by reconnecting under new ids.
            if peers.len() >= PEERS_MAX && !peers.contains_key(&id) {
                peers.retain(|_, status| status.reach != Reach::Untried);
            }
            change(peers.entry(id).or_default());
        });
    }
}

/// Replaces `latest` unless `summary` has arrived out of order. A backward jump of
/// [`SUMMARIES_APART_MAX`] or more is treated as a clock correction and accepted.
fn replace_older(latest: &mut Option<ReceivedSummary>, summary: StoreSummary, clock: &Clock) {
    let overtaken = |latest: &StoreSummary| {
        summary.now < latest.now && latest.now.since(summary.now) < SUMMARIES_APART_MAX
    };
    if !latest.is_some_and(|latest| overtaken(&latest.summary)) {
        *latest = Some(ReceivedSummary { summary, at: clock.now() });
    }
}
