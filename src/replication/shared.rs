//! State shared by all replication tasks, including the status of each peer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, Semaphore, oneshot, watch};

use super::connection::Connection;
use super::connections::Connections;
use super::lag::Lag;
use super::lock;
use super::outage::Outages;
use super::partial::Partials;
use super::stream::StreamError;
use crate::clock::Clock;
use crate::config;
use crate::model::member::{Connected, HeldReport, PeerStatus, Reach, Report, SyncReport};
use crate::model::{Header, Key, Member, MemberState, NodeId, Record, Timestamp};
use crate::peer::Link;
use crate::proto::context::RUNS_STORED_MAX;
use crate::proto::membership::MEMBERS_MAX;
use crate::proto::reconcile::{Replica, SessionLimits};
use crate::proto::wire::{WireError, WireRecord};
use crate::quorum::Quorum;
use crate::store::{ClockVote, ExchangeError, Store, WriteError};
use crate::telemetry::Metrics;

/// Above this many peers, entries for those that were never dialed are evicted.
const PEERS_MAX: usize = 2 * MEMBERS_MAX;
/// The maximum reordering expected between reports on different streams.
const REPORTS_APART_MAX: Duration = Duration::from_secs(60);
/// The most bytes that a task hashes itself.
const HASHED_INLINE_MAX: usize = 512 << 10;
/// The budget for peers' context runs across all sessions. Each run takes about 100 bytes.
pub(super) const RUNS_HELD_MAX: usize = 2 * RUNS_STORED_MAX;

/// Receives the report of a session that an operator asked for.
pub(super) type Order = oneshot::Sender<SyncReport>;

/// What every replication task needs.
pub(super) struct Shared {
    pub(super) me: Member,
    pub(super) store: Store,
    pub(super) quorum: Quorum,
    pub(super) settings: config::SyncConfig,
    /// The interval between heartbeats.
    pub(super) heartbeat: Duration,
    pub(super) limits: SessionLimits,
    pub(super) clock: Clock,
    pub(super) metrics: Arc<Metrics>,
    pub(super) peers: watch::Sender<BTreeMap<NodeId, PeerStatus>>,
    pub(super) syncing: watch::Sender<bool>,
    /// Whether the initial sync is waiting for a member that is not connected.
    pub(super) has_absent_member: AtomicBool,
    pub(super) connections: Mutex<Connections>,
    /// Signals that `connected` may be out of date.
    pub(super) connections_changed: Notify,
    /// The members whose connections carry data.
    pub(super) connected: watch::Sender<Connected>,
    /// Tells the main task that `connected` has changed. A second waiter on that channel would be woken
    /// in random order, which the simulator could not replay.
    pub(super) connected_published: Notify,
    /// The orders for each peer, oldest first. They outlast a change of connection.
    pub(super) orders: Mutex<BTreeMap<NodeId, Vec<Order>>>,
    pub(super) outages: Mutex<Outages>,
    pub(super) lags: Mutex<BTreeMap<NodeId, Lag>>,
    pub(super) partials: Partials,
    /// The memory for peers' contexts. Has [`RUNS_HELD_MAX`] permits.
    pub(super) runs: Arc<Semaphore>,
    /// All members and their states, from gossip.
    pub(super) members: watch::Receiver<Vec<(Member, MemberState)>>,
}

impl Shared {
    /// Summarizes the local store for peers.
    pub(super) fn report(&self) -> Report {
        let root = self.store.root();
        let fingerprint = root.fingerprint();
        let syncing = self.is_syncing();
        Report {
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
            let report = self.status(id).report.map(|held| held.report);
            !report.is_some_and(|report| report.syncing && report.fingerprint == fingerprint)
        };
        self.has_absent_member.load(Ordering::Relaxed)
            || self.connections().live().any(|connection| may_have_more(connection.peer().id))
    }

    /// Permanently marks the initial sync as complete.
    pub(super) async fn serve(&self) -> Result<(), WriteError> {
        self.store.sessions().set_filled().await?;
        self.metrics.syncing.set(0);
        if self.syncing.send_if_modified(std::mem::take) {
            // Peers in their own initial sync are waiting for this report.
            self.wake_pushers();
        }
        Ok(())
    }

    /// Has every push stream check whether its peer needs a new report.
    pub(super) fn wake_pushers(&self) {
        self.connections().iter().for_each(|it| it.has_news.notify_one());
    }

    /// Creates the state for a new link.
    pub(super) fn connection(&self, link: Arc<dyn Link>, is_dialed: bool) -> Connection {
        Connection::new(link, is_dialed, self.heartbeat, self.is_syncing(), self.clock.instant())
    }

    pub(super) fn connections(&self) -> MutexGuard<'_, Connections> {
        lock(&self.connections)
    }

    /// Changes the connections in a way that may affect who counts as connected.
    pub(super) fn change_connections<T>(&self, change: impl FnOnce(&mut Connections) -> T) -> T {
        let result = change(&mut self.connections());
        self.connections_changed.notify_one();
        result
    }

    /// Requests a session now, if the peer is connected.
    pub(super) fn order(&self, id: NodeId) {
        if let Some(connection) = self.connections().get(id) {
            connection.request_session();
        }
    }

    /// Answers all orders for a peer with an error.
    pub(super) fn fail_orders(&self, id: NodeId, why: &str) {
        for order in lock(&self.orders).remove(&id).unwrap_or_default() {
            let _ = order.send(SyncReport::failed(id, why.to_owned()));
        }
    }

    /// Requests a session, unless the last one failed and a retry is already scheduled.
    pub(super) fn session_due(&self, id: NodeId) {
        if self.status(id).error.is_none() {
            self.order(id);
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
    pub(super) fn check_time<'a>(
        &self,
        headers: impl Iterator<Item = &'a Header>,
    ) -> Result<(), StreamError> {
        self.check_timestamp(headers.map(|it| it.version.timestamp).max().unwrap_or_default())
    }

    /// Verifies that the values of a peer's records match their headers.
    pub(super) async fn checked(
        &self,
        records: Vec<WireRecord>,
    ) -> Result<Vec<(Key, Record)>, WireError> {
        // Hashing large values would block the runtime.
        let is_large = records.iter().map(WireRecord::size).sum::<usize>() > HASHED_INLINE_MAX;
        let check = |_: &Store| records.into_iter().map(WireRecord::checked).collect();
        if is_large { self.store.blocking(check).await } else { check(&self.store) }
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
    pub(super) fn refuse_clocks(&self) -> StreamError {
        // If several clocks were corrected at once, only old readings outnumber this one.
        if self.store.clocks().error().is_some() {
            self.recheck_clocks();
        }
        StreamError::Clocks
    }

    /// Requests a session with every peer, which measures their clocks again.
    fn recheck_clocks(&self) {
        let peers: Vec<_> = self.peers.borrow().keys().copied().collect();
        for id in peers {
            self.session_due(id);
        }
    }

    /// Converts a merge error. While the disk is full, that is reported as the cause.
    pub(super) fn merge_error(&self, error: ExchangeError) -> StreamError {
        self.store.disk().merge_pause().map_or(error.into(), StreamError::Paused)
    }

    /// Returns the older member that has the name of `member`, if it is this node or is connected.
    pub(super) fn rival(&self, member: &Member) -> Option<Member> {
        member.rival(self.connected.borrow().values().chain([&self.me])).cloned()
    }

    /// Fails if an older running member has the same name as `peer`.
    pub(super) fn check_name(&self, peer: &Member) -> Result<(), StreamError> {
        let Some(rival) = self.rival(peer) else { return Ok(()) };
        if peer.shares_address(&rival) {
            let why = format!(
                "{} has a new id; syncing resumes once its old one is marked down",
                peer.name
            );
            return Err(StreamError::Refused(why));
        }
        Err(StreamError::Refused(format!(
            "an older member named {} is running (id {}, at {}); change the newer node's \
             node.name and certificate, or stop the older one and wait until it is marked down",
            rival.name, rival.id, rival.gossip,
        )))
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

    /// Updates a peer's lag, passing the current time to `change`. This runs on every push, so it
    /// doesn't wake watchers.
    pub(super) fn lags(&self, id: NodeId, change: impl FnOnce(&mut Lag, Instant)) {
        let mut lags = lock(&self.lags);
        if lags.len() >= PEERS_MAX && !lags.contains_key(&id) {
            lags.retain(|_, lag| lag.since().is_some());
        }
        let lag = lags.entry(id).or_default();
        change(lag, self.clock.instant().into_std());
        let since = lag.since();
        self.peers.send_if_modified(|peers| {
            peers.entry(id).or_default().unconfirmed_since = since;
            false
        });
    }

    pub(super) fn status(&self, id: NodeId) -> PeerStatus {
        self.peers.borrow().get(&id).cloned().unwrap_or_default()
    }

    pub(super) fn is_syncing(&self) -> bool {
        *self.syncing.borrow()
    }

    /// Shows in the peers' status who is connected.
    pub(super) fn show_connected(&self, connected: &Connected) {
        let mut ids: BTreeSet<_> = self.peers.borrow().keys().copied().collect();
        ids.extend(connected.keys());
        for id in ids {
            match (self.is_reached(id), connected.contains_key(&id)) {
                // A connection alone doesn't clear an error. That takes a session.
                (false, true) => self.change(id, |status| status.reach = Reach::Reached),
                (true, false) => self.disconnected(id),
                _ => {}
            }
        }
    }

    /// Forgets what was only true of the last connection to a peer, or of the attempts to make one.
    pub(super) fn disconnected(&self, id: NodeId) {
        self.store.clocks().forget(id);
        lock(&self.outages).forget(id);
        self.change(id, |status| {
            status.reach = Reach::Untried;
            status.error = None;
            status.clock_skew_ms = None;
        });
    }

    /// Records why a member cannot be dialed, unless it is connected anyway.
    pub(super) fn unreached(&self, member: &Member, why: &str, reason: &'static str) {
        if !self.is_reached(member.id) {
            self.change(member.id, |status| status.reach = Reach::Unreached);
            self.set_error(member.id, why);
            lock(&self.outages).begin(member, why, reason, self.clock.instant());
        }
    }

    /// Records why data cannot be exchanged with a peer. The next whole session clears it.
    pub(super) fn set_error(&self, id: NodeId, error: &str) {
        self.change(id, |status| status.error = Some(error.to_owned()));
    }

    pub(super) fn clear_error(&self, id: NodeId) {
        self.change(id, |status| status.error = None);
    }

    /// Whether the latest report of a peer shows this node's fingerprint.
    pub(super) fn is_equal(&self, id: NodeId) -> bool {
        let report = self.peers.borrow().get(&id).and_then(|status| status.report);
        report.is_some_and(|held| held.report.fingerprint == self.store.fingerprint())
    }

    pub(super) fn is_reached(&self, id: NodeId) -> bool {
        self.peers.borrow().get(&id).is_some_and(|status| status.reach == Reach::Reached)
    }

    /// Records that a peer was heard, so that its latest report is still current.
    pub(super) fn heard(&self, id: NodeId) {
        self.peers.send_if_modified(|peers| {
            if let Some(held) = peers.get_mut(&id).and_then(|status| status.report.as_mut()) {
                held.at = self.clock.now();
            }
            false
        });
    }

    /// Records a report that has just arrived.
    pub(super) fn reported(&self, id: NodeId, report: Report) {
        self.change(id, |status| replace_older(&mut status.report, report, &self.clock));
    }

    /// Records that a peer's clock read `theirs` half a `round_trip` ago.
    pub(super) fn compared_clocks(&self, id: NodeId, theirs: Timestamp, round_trip: Duration) {
        let Some(theirs) = self.store.clocks().measure(id, theirs, round_trip) else { return };
        let millis = |t: Timestamp| i64::try_from(t.micros() / 1000).unwrap_or(i64::MAX);
        let skew_ms = millis(theirs) - millis(self.clock.now());
        self.change(id, |status| status.clock_skew_ms = Some(skew_ms));
    }

    /// Records a whole session. Each side has now seen everything the other had at `began`.
    pub(super) fn finished(&self, id: NodeId, report: Report, began: Instant) {
        self.lags(id, |lag, _| lag.session(began));
        lock(&self.outages).end(id, self.clock.instant());
        self.change(id, |status| {
            status.error = None;
            replace_older(&mut status.report, report, &self.clock);
            status.last_sync_at = Some(self.clock.now());
            status.synced_from = Some(began);
        });
    }
}

/// Replaces `latest` unless `report` arrived out of order. A backward jump of [`REPORTS_APART_MAX`]
/// or more is treated as a clock correction and accepted.
fn replace_older(latest: &mut Option<HeldReport>, report: Report, clock: &Clock) {
    let overtaken = |latest: &Report| {
        report.now < latest.now && latest.now.since(report.now) < REPORTS_APART_MAX
    };
    if !latest.is_some_and(|latest| overtaken(&latest.report)) {
        *latest = Some(HeldReport { report, at: clock.now() });
    }
}
