//! What all replication tasks share: this node's handles, and what it tells its peers about itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::sync::CancellationToken;

use super::connection::PeerConnection;
use super::connections::PeerConnections;
use super::in_transit::InTransit;
use super::lag::Lag;
use super::pacer::InitialState;
use super::partial::TransferBuffers;
use super::status::Statuses;
use super::stream::StreamError;
use super::waiters::SyncWaiters;
use crate::hub_links::HubLinks;
use crate::peer::Link;
use crate::quorum::Quorum;
use crate::units::Failures;
use kvs_core::model::member::{Connected, StoreSummary};
use kvs_core::model::{Header, Member, MemberState, NodeId, Timestamp};
use kvs_core::proto::context::RUNS_STORED_MAX;
use kvs_core::proto::reconcile::{Replica, SessionLimits};
use kvs_runtime::clock::Clock;
use kvs_runtime::config;
use kvs_runtime::telemetry::Metrics;
use kvs_store::{ClockVote, Store, WriteError};

/// The budget for peers' context runs across all sessions. Each run takes about 100 bytes.
pub(super) const RUNS_HELD_MAX: usize = 2 * RUNS_STORED_MAX;

/// What every replication task needs.
pub(super) struct ReplicationShared {
    pub(super) me: Member,
    pub(super) store: Store,
    pub(super) quorum: Quorum,
    pub(super) hubs: HubLinks,
    pub(super) settings: config::SyncConfig,
    /// The interval between heartbeats.
    pub(super) heartbeat: Duration,
    pub(super) limits: SessionLimits,
    pub(super) clock: Clock,
    pub(super) metrics: Arc<Metrics>,
    pub(super) statuses: Statuses,
    pub(super) syncing: watch::Sender<bool>,
    /// Whether the initial sync is waiting for a member that is not connected.
    pub(super) has_absent_member: AtomicBool,
    pub(super) connections: Mutex<PeerConnections>,
    /// Signals that `connected` may be out of date.
    pub(super) connections_changed: Notify,
    /// The members whose connections carry data.
    pub(super) connected: watch::Sender<Connected>,
    pub(super) waiters: SyncWaiters,
    /// The sessions with each peer that have lost deferred records, since the last complete one.
    pub(super) failures: Mutex<BTreeMap<NodeId, Failures>>,
    pub(super) buffers: TransferBuffers,
    /// The large values that this node is fetching, and those that it is sending.
    pub(super) arriving: Arc<InTransit>,
    pub(super) leaving: Arc<InTransit>,
    /// The memory for peers' contexts. Has [`RUNS_HELD_MAX`] permits.
    pub(super) runs: Arc<Semaphore>,
    /// All members and their states, from gossip.
    pub(super) members: watch::Receiver<Vec<(Member, MemberState)>>,
    /// The members that are in their initial sync, from gossip.
    pub(super) syncing_members: watch::Receiver<BTreeSet<NodeId>>,
    pub(super) is_duplicate: CancellationToken,
}

impl ReplicationShared {
    /// Summarizes the local store for peers.
    pub(super) fn summary(&self) -> StoreSummary {
        let root = self.store.sessions().root();
        let fingerprint = root.fingerprint();
        let syncing = self.is_syncing();
        StoreSummary {
            fingerprint,
            records: root.count,
            syncing,
            misses_member: syncing && self.misses_member(fingerprint),
            now: self.clock.now(),
        }
    }

    /// Whether some member may have data that this node lacks. Peers that cannot reach that member
    /// rely on that, so it has to be true from the moment that the member is connected.
    fn misses_member(&self, fingerprint: [u8; 32]) -> bool {
        let may_have_more = |id: NodeId| {
            let summary = self.statuses.get(id).summary.map(|held| held.summary);
            !summary.is_some_and(|summary| summary.syncing && summary.fingerprint == fingerprint)
        };
        self.has_absent_member.load(Ordering::Relaxed)
            || self.connections().live().any(|connection| may_have_more(connection.peer().id))
    }

    /// Permanently marks the initial sync as complete.
    pub(super) async fn mark_bootstrapped(&self) -> Result<(), WriteError> {
        self.store.sessions().mark_bootstrapped().await?;
        self.metrics.syncing.set(0);
        if self.syncing.send_if_modified(std::mem::take) {
            // Peers in their own initial sync are waiting for this summary.
            self.wake_pushers();
        }
        Ok(())
    }

    /// Has every push stream check whether its peer needs a new summary.
    pub(super) fn wake_pushers(&self) {
        self.connections().iter().for_each(|it| it.summary_changed.notify_one());
    }

    /// Creates the state for a new link.
    pub(super) fn new_connection(&self, link: Arc<dyn Link>, is_dialed: bool) -> PeerConnection {
        let initial = InitialState {
            is_dialed,
            is_syncing: self.is_syncing(),
            is_peer_syncing: self.syncing_members.borrow().contains(&link.peer().id),
            heartbeat: self.heartbeat,
            round_trip: link.round_trip(),
            received: link.received(),
        };
        PeerConnection::new(link, self.clock.instant(), initial)
    }

    pub(super) fn connections(&self) -> MutexGuard<'_, PeerConnections> {
        self.connections.lock()
    }

    /// Notes that the peer has not got some of this node's writes.
    pub(super) fn leave_to_session(&self, connection: &PeerConnection) {
        self.statuses.change_lag(connection.peer().id, Lag::on_missed);
        connection.request_session();
    }

    /// Requests a session, if the peer is connected.
    pub(super) fn request_session(&self, id: NodeId) {
        if let Some(connection) = self.connections().get(id) {
            connection.request_session();
        }
    }

    /// Rejects a peer's timestamp if it is so late that new writes could run out of timestamps.
    pub(super) fn check_timestamp(&self, at: Timestamp) -> Result<(), StreamError> {
        if self.store.clocks().accepts_timestamp(at) {
            Ok(())
        } else {
            Err(StreamError::OutOfRange(at))
        }
    }

    /// Applies [`Self::check_timestamp`] to records.
    pub(super) fn check_timestamps<'a>(
        &self,
        headers: impl Iterator<Item = &'a Header>,
    ) -> Result<(), StreamError> {
        self.check_timestamp(headers.map(|it| it.version.timestamp).max().unwrap_or_default())
    }

    /// Returns whether the clocks allow a session with a peer whose clock shows `peer`.
    pub(super) async fn await_clocks(&self, peer: Timestamp) -> bool {
        let vote = self.store.clocks().await_vote(peer, &self.members).await;
        if vote == ClockVote::Undecided {
            self.recheck_clocks();
        }
        vote == ClockVote::Passed
    }

    /// Returns the error for a session that a clock has stopped.
    pub(super) fn clock_error(&self) -> StreamError {
        // If several clocks were corrected at once, only old readings outnumber this one.
        if self.store.clocks().error().is_some() {
            self.recheck_clocks();
        }
        StreamError::Clocks
    }

    /// Requests a session with every peer, which measures their clocks again.
    fn recheck_clocks(&self) {
        self.connections().iter().for_each(|it| it.request_session());
    }

    pub(super) fn is_syncing(&self) -> bool {
        *self.syncing.borrow()
    }

    /// Records that a peer's clock read `theirs` half a `round_trip` ago.
    pub(super) fn record_clock_sample(&self, id: NodeId, theirs: Timestamp, round_trip: Duration) {
        let Some(theirs) = self.store.clocks().measure(id, theirs, round_trip) else { return };
        let millis = |t: Timestamp| i64::try_from(t.micros() / 1000).unwrap_or(i64::MAX);
        let skew_ms = millis(theirs) - millis(self.clock.now());
        self.statuses.set_clock_skew(id, skew_ms);
    }
}
