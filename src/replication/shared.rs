//! State shared by all replication tasks, including peer status and session admission.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};

use super::lag::Lag;
use super::stream::StreamError;
use crate::clock::{Clock, EARLIEST};
use crate::config;
use crate::model::member::{HeldReport, PeerStatus, Reach, Report};
use crate::model::{Member, MemberState, NodeId, Timestamp};
use crate::peer::Dialer;
use crate::proto::context::RUNS_STORED_MAX;
use crate::proto::membership::MEMBERS_MAX;
use crate::proto::reconcile::{Replica, SessionLimits};
use crate::store::{ExchangeError, Store, WriteError};
use crate::telemetry::Metrics;

/// Above this many peers, entries for those that were never dialed are evicted.
const PEERS_MAX: usize = 2 * MEMBERS_MAX;
/// The maximum reordering expected between reports on different streams.
const REPORTS_APART_MAX: Duration = Duration::from_secs(60);
/// Skew samples from slower round trips are discarded, since they can be off by half the round
/// trip.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(5);
/// How long the first sessions after a start wait for the clocks of the other members.
const CLOCKS_WAIT: Duration = Duration::from_secs(3);
const CLOCKS_POLL: Duration = Duration::from_millis(5);
/// Once a session has received this many records, incoming sessions are asked to wait.
const LARGE_SESSION_RECORDS: u64 = 1000;
/// The budget for peers' context runs across all sessions. Each run takes about 100 bytes.
pub(super) const RUNS_HELD_MAX: usize = 2 * RUNS_STORED_MAX;

/// The handles that every replication task needs. Cheap to clone.
#[derive(Clone)]
pub(super) struct Shared {
    pub(super) store: Store,
    pub(super) dialer: Arc<dyn Dialer>,
    pub(super) settings: Arc<config::SyncConfig>,
    pub(super) limits: SessionLimits,
    pub(super) clock: Clock,
    pub(super) metrics: Arc<Metrics>,
    /// Queues a session with the given peer.
    pub(super) due: mpsc::Sender<NodeId>,
    pub(super) peers: watch::Sender<BTreeMap<NodeId, PeerStatus>>,
    pub(super) syncing: watch::Sender<bool>,
    /// See [`Report::misses_member`].
    pub(super) misses_member: Arc<AtomicBool>,
    pub(super) lags: Arc<Mutex<BTreeMap<NodeId, Lag>>>,
    /// Has a single permit; see [`Turn`].
    pub(super) turn: Arc<Semaphore>,
    /// Set while the session that has the turn is large.
    pub(super) large: Arc<AtomicBool>,
    /// Has [`RUNS_HELD_MAX`] permits.
    pub(super) runs: Arc<Semaphore>,
    /// All members and their states, from gossip.
    pub(super) members: watch::Receiver<Vec<(Member, MemberState)>>,
    /// When the first session of this process was opened.
    pub(super) first_opened: Arc<OnceLock<tokio::time::Instant>>,
}

impl Shared {
    /// Summarizes the local store for peers.
    pub(super) fn report(&self) -> Report {
        let (root, now) = (self.store.root(), self.clock.now());
        Report {
            fingerprint: root.fingerprint(),
            records: root.count,
            syncing: self.is_syncing(),
            misses_member: self.is_syncing() && self.misses_member.load(Ordering::Relaxed),
            removed: 0,
            now,
        }
    }

    /// Permanently marks the initial sync as complete.
    pub(super) async fn serve(&self) -> Result<(), WriteError> {
        self.store.set_filled().await?;
        self.metrics.syncing.set(0);
        self.syncing.send_if_modified(std::mem::take);
        Ok(())
    }

    /// Requests a session, unless the last one failed and a retry is already scheduled.
    pub(super) fn session_due(&self, id: NodeId) {
        if self.status(id).error.is_none() {
            // If the queue is full, a session is already pending.
            let _ = self.due.try_send(id);
        }
    }

    /// Rejects a peer's timestamp if it is so late that new writes could run out of timestamps.
    pub(super) fn check_time(&self, at: Timestamp) -> Result<(), StreamError> {
        if at < ceiling(self.clock.now()) { Ok(()) } else { Err(StreamError::OutOfRange(at)) }
    }

    /// Waits briefly after a start, until enough clocks agree that this one cannot be outnumbered.
    /// Otherwise two nodes with the same wrong clock could sync before they hear from the rest.
    pub(super) async fn await_clocks(&self) {
        let deadline = *self.first_opened.get_or_init(|| self.clock.instant()) + CLOCKS_WAIT;
        let members = self.members.borrow().len();
        let is_settled = |peers: &BTreeMap<NodeId, PeerStatus>| {
            let skews = peers.values().filter_map(|status| status.clock_skew_ms);
            let skews = skews.map(|ms| Duration::from_millis(ms.unsigned_abs()));
            let agreeing = 1 + skews.filter(|skew| *skew <= self.settings.clock_drift_max).count();
            2 * agreeing >= members
        };
        // A watch channel wakes its waiters in random order, which the simulator could not replay.
        while self.clock.instant() < deadline && !is_settled(&self.peers.borrow()) {
            tokio::time::sleep(CLOCKS_POLL).await;
        }
    }

    /// Requests a session with every peer, which measures their clocks again.
    pub(super) fn recheck_clocks(&self) {
        let peers: Vec<_> = self.peers.borrow().keys().copied().collect();
        for id in peers {
            self.session_due(id);
        }
    }

    /// Converts a merge error. While the disk is full, that is reported as the cause.
    pub(super) fn merge_error(&self, error: ExchangeError) -> StreamError {
        self.store.merge_pause().map_or(error.into(), StreamError::Paused)
    }

    /// Fails if an older running member has the same name as `peer`.
    pub(super) fn check_name(&self, peer: &Member) -> Result<(), StreamError> {
        let members = self.members.borrow();
        let Some(rival) = peer.rival(&members) else { return Ok(()) };
        if peer.shares_address(rival) {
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
        let mut lags = self.lags.lock().unwrap_or_else(PoisonError::into_inner);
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

    /// Records the result of a connection attempt.
    pub(super) fn dialed(&self, id: NodeId, error: Option<&str>) {
        if error.is_some() {
            self.store.set_peer_clock(id, None);
        }
        self.change(id, |status| match error {
            // Keep any previous error until a session succeeds.
            None => status.reach = Reach::Reached,
            Some(error) => {
                status.reach = Reach::Unreached;
                status.error = Some(error.to_owned());
                // The last measurement may no longer be accurate.
                status.clock_skew_ms = None;
            }
        });
    }

    /// Records why the latest session failed, or `None` if it succeeded.
    pub(super) fn set_error(&self, id: NodeId, error: Option<String>) {
        self.change(id, |status| status.error = error);
    }

    /// Resets the connection status of a peer that is no longer being dialed.
    pub(super) fn disconnected(&self, id: NodeId) {
        self.store.set_peer_clock(id, None);
        self.change(id, |status| {
            (status.reach, status.error, status.clock_skew_ms) = (Reach::Untried, None, None);
        });
    }

    /// Records a report that has just arrived.
    pub(super) fn reported(&self, id: NodeId, report: Report) {
        self.change(id, |status| replace_older(&mut status.report, report, &self.clock));
    }

    /// Records that a peer's clock read `theirs` in response to a request sent at `asked`.
    pub(super) fn compared_clocks(&self, id: NodeId, theirs: Timestamp, asked: Instant) {
        let round_trip = self.clock.instant().into_std() - asked;
        if round_trip > ROUND_TRIP_MAX {
            return;
        }
        let theirs = theirs.plus(round_trip / 2);
        self.store.set_peer_clock(id, Some(theirs));
        let millis = |t: Timestamp| i64::try_from(t.micros() / 1000).unwrap_or(i64::MAX);
        let skew_ms = millis(theirs) - millis(self.clock.now());
        self.change(id, |status| status.clock_skew_ms = Some(skew_ms));
    }

    /// Records a whole session. Each side has now seen everything the other had at `began`.
    pub(super) fn finished(&self, id: NodeId, report: Report, began: Instant) {
        self.lags(id, |lag, _| lag.session(began));
        self.change(id, |status| {
            replace_older(&mut status.report, report, &self.clock);
            status.last_sync_at = Some(self.clock.now());
        });
    }

    /// Returns whether incoming sessions that would transfer records should wait.
    pub(super) fn is_busy(&self) -> bool {
        let moving = self.turn.available_permits() == 0;
        self.large.load(Ordering::Relaxed) || (moving && self.is_syncing())
    }

    /// Reserves memory for part of a peer's context, or returns `None` if the budget is exhausted.
    pub(super) fn reserve_runs(&self, runs: usize) -> Option<OwnedSemaphorePermit> {
        self.runs.clone().try_acquire_many_owned(u32::try_from(runs).ok()?).ok()
    }

    pub(super) fn try_take_turn(&self) -> Option<Turn> {
        let permit = self.turn.clone().try_acquire_owned().ok()?;
        Some(Turn { _permit: permit, large: self.large.clone() })
    }

    #[expect(clippy::expect_used, reason = "nothing closes the semaphore")]
    pub(super) async fn take_turn(&self) -> Turn {
        let permit = self.turn.clone().acquire_owned().await.expect("an open semaphore");
        Turn { _permit: permit, large: self.large.clone() }
    }
}

/// The first timestamp that is too late to accept from a peer while the clock shows `now`.
///
/// A peer can raise *high* to just below any limit, and this node's next writes would then exceed
/// a fixed one. This limit rises by 250,000 timestamps a second, which is faster than a cluster
/// writes, and slow enough to stay below [`Timestamp::MAX`] for any plausible clock.
fn ceiling(now: Timestamp) -> Timestamp {
    Timestamp::YEAR_2201.plus(now.since(EARLIEST) / 4)
}

/// Replaces `latest` unless `report` arrived out of order. A backward jump of [`REPORTS_APART_MAX`]
/// or more is treated as a clock correction and accepted.
fn replace_older(latest: &mut Option<HeldReport>, report: Report, clock: &Clock) {
    let overtaken = |latest: &Report| {
        report.now < latest.now && latest.now.since(report.now) < REPORTS_APART_MAX
    };
    if !latest.is_some_and(|latest| overtaken(&latest.report)) {
        let received = clock.instant().into_std();
        *latest = Some(HeldReport { report, at: clock.now(), received });
    }
}

/// Permission for an outgoing session to transfer records, released on drop. Only one exists at a
/// time, so that a lagging node doesn't download the same records from several peers.
pub(super) struct Turn {
    _permit: OwnedSemaphorePermit,
    large: Arc<AtomicBool>,
}

impl Turn {
    /// Reports how many records the session has received so far.
    pub(super) fn note_received(&self, records: u64) {
        if records >= LARGE_SESSION_RECORDS {
            self.large.store(true, Ordering::Relaxed);
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        // Reset this before the permit is released to the next session.
        self.large.store(false, Ordering::Relaxed);
    }
}
