//! The state that all tasks of replication share.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};

use super::lag::Lag;
use super::stream::StreamError;
use crate::clock::Clock;
use crate::config;
use crate::model::member::{HeldReport, PeerStatus, Reach, Report};
use crate::model::{Member, MemberState, NodeId, Timestamp};
use crate::peer::Dialer;
use crate::proto::membership::MEMBERS_MAX;
use crate::proto::reconcile::{Replica, SessionLimits};
use crate::store::{ExchangeError, Store, WriteError};
use crate::telemetry::Metrics;

/// Beyond this many peers, those that this node never dialed are forgotten.
const PEERS_MAX: usize = 2 * MEMBERS_MAX;
/// Reports that arrive over two streams can overtake each other by at most this.
const REPORTS_APART_MAX: Duration = Duration::from_secs(60);
/// The skew of a clock is wrong by up to half a round trip, so a slower one tells nothing.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(5);
/// A session that has brought this many records makes other sessions wait.
const LARGE_SESSION_RECORDS: u64 = 1000;
/// How many runs of peers' contexts all sessions may hold together; about 100 bytes each.
pub(super) const RUNS_HELD_MAX: usize = 1 << 20;

/// Handles for the task of a peer or of a stream. Cheap to clone.
#[derive(Clone)]
pub(super) struct Shared {
    pub(super) store: Store,
    pub(super) dialer: Arc<dyn Dialer>,
    pub(super) settings: Arc<config::SyncConfig>,
    pub(super) limits: SessionLimits,
    pub(super) clock: Clock,
    pub(super) metrics: Arc<Metrics>,
    /// Takes the peers with which this node has to begin a session soon.
    pub(super) due: mpsc::Sender<NodeId>,
    pub(super) peers: watch::Sender<BTreeMap<NodeId, PeerStatus>>,
    pub(super) syncing: watch::Sender<bool>,
    pub(super) lags: Arc<Mutex<BTreeMap<NodeId, Lag>>>,
    /// Has a single permit; see [`Turn`].
    pub(super) turn: Arc<Semaphore>,
    /// Set while the session that has the turn is large.
    pub(super) large: Arc<AtomicBool>,
    /// Has [`RUNS_HELD_MAX`] permits.
    pub(super) runs: Arc<Semaphore>,
    /// All members and their states, from gossip.
    pub(super) members: watch::Receiver<Vec<(Member, MemberState)>>,
}

impl Shared {
    /// What this node reports to its peers about its store.
    pub(super) fn report(&self) -> Report {
        let (root, now) = (self.store.root(), self.clock.now());
        Report {
            fingerprint: root.fingerprint(),
            records: root.count,
            syncing: self.is_syncing(),
            now,
        }
    }

    /// Ends the wait for the first data, for good.
    pub(super) async fn serve(&self) -> Result<(), WriteError> {
        self.store.set_filled().await?;
        self.metrics.syncing.set(0);
        self.syncing.send_if_modified(std::mem::take);
        Ok(())
    }

    /// Asks for a session with a peer, unless the last one failed: then the next is scheduled.
    pub(super) fn session_due(&self, id: NodeId) {
        if self.status(id).error.is_none() {
            // a full channel: sessions are due anyway
            let _ = self.due.try_send(id);
        }
    }

    /// Why a merge failed. A full disk is the cause of whatever storage says meanwhile.
    pub(super) fn merge_error(&self, error: ExchangeError) -> StreamError {
        self.store.merge_pause().map_or(error.into(), StreamError::Paused)
    }

    /// Why this node refuses `peer`; `None` when it does not.
    pub(super) fn check_name(&self, peer: &Member) -> Result<(), StreamError> {
        let members = self.members.borrow();
        let Some(rival) = peer.rival(&members) else { return Ok(()) };
        Err(StreamError::Refused(format!(
            "another member named {} runs (id {}, at {}) and came first; give the later one \
             another node.name and a certificate for it, or stop the earlier one: the later one \
             may join once that is down",
            rival.name, rival.id, rival.gossip,
        )))
    }

    fn change(&self, id: NodeId, change: impl FnOnce(&mut PeerStatus)) {
        self.peers.send_modify(|peers| {
            // a peer that comes under ever new ids takes no more room than the members do
            if peers.len() >= PEERS_MAX && !peers.contains_key(&id) {
                peers.retain(|_, status| status.reach != Reach::Untried);
            }
            change(peers.entry(id).or_default());
        });
    }

    /// Changes what the peer `id` has not confirmed. Wakes nobody: it happens with each push.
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

    /// What is known of the peer `id`.
    pub(super) fn status(&self, id: NodeId) -> PeerStatus {
        self.peers.borrow().get(&id).cloned().unwrap_or_default()
    }

    /// Whether this node still waits for its first data.
    pub(super) fn is_syncing(&self) -> bool {
        *self.syncing.borrow()
    }

    /// Records the end of an attempt to connect to the peer `id`.
    pub(super) fn dialed(&self, id: NodeId, error: Option<&str>) {
        self.change(id, |status| match error {
            // a session must show that the connection works
            None => status.reach = Reach::Reached,
            Some(error) => {
                status.reach = Reach::Unreached;
                status.error = Some(error.to_owned());
                // nobody knows how its clock stands now
                status.clock_skew_ms = None;
            }
        });
    }

    /// Records why the latest session failed, or `None` if it succeeded.
    pub(super) fn set_error(&self, id: NodeId, error: Option<String>) {
        self.change(id, |status| status.error = error);
    }

    /// Forgets what is true only of a peer to which this node connects.
    pub(super) fn disconnected(&self, id: NodeId) {
        self.change(id, |status| {
            (status.reach, status.error, status.clock_skew_ms) = (Reach::Untried, None, None);
        });
    }

    /// Records a report of the peer `id` that arrives now.
    pub(super) fn reported(&self, id: NodeId, report: Report) {
        self.change(id, |status| replace_older(&mut status.report, report, &self.clock));
    }

    /// Records the skew of a peer's clock, which showed `theirs` at some instant between `before`
    /// and `after` of this node's clock.
    pub(super) fn compared_clocks(
        &self,
        id: NodeId,
        theirs: Timestamp,
        before: Timestamp,
        after: Timestamp,
    ) {
        // a pause of this process, or a step of its clock, says nothing about that of the peer
        if after < before || after.since(before) > ROUND_TRIP_MAX {
            return;
        }
        let millis = |t: Timestamp| i64::try_from(t.micros() / 1000).unwrap_or(i64::MAX);
        let middle = i64::midpoint(millis(before), millis(after));
        self.change(id, |status| status.clock_skew_ms = Some(millis(theirs) - middle));
    }

    /// Records a complete session with a peer: each side has every record that the other had when
    /// it began, at `began`.
    pub(super) fn finished(&self, id: NodeId, report: Report, began: Instant) {
        self.lags(id, |lag, _| lag.session(began));
        self.change(id, |status| {
            replace_older(&mut status.report, report, &self.clock);
            status.last_sync_at = Some(self.clock.now());
        });
    }

    /// Whether a peer should wait before it begins a session that moves records.
    pub(super) fn is_busy(&self) -> bool {
        let moving = self.turn.available_permits() == 0;
        self.large.load(Ordering::Relaxed) || (moving && self.is_syncing())
    }

    /// Room for so many runs of a peer's context, if there is any.
    pub(super) fn reserve_runs(&self, runs: usize) -> Option<OwnedSemaphorePermit> {
        self.runs.clone().try_acquire_many_owned(u32::try_from(runs).ok()?).ok()
    }

    /// The turn, if it is free.
    pub(super) fn try_take_turn(&self) -> Option<Turn> {
        let permit = self.turn.clone().try_acquire_owned().ok()?;
        Some(Turn { _permit: permit, large: self.large.clone() })
    }

    /// Waits for the turn.
    #[expect(clippy::expect_used, reason = "nothing closes the semaphore")]
    pub(super) async fn take_turn(&self) -> Turn {
        let permit = self.turn.clone().acquire_owned().await.expect("an open semaphore");
        Turn { _permit: permit, large: self.large.clone() }
    }
}

/// Replaces `latest` unless `report` is older: reports arrive over several streams and can overtake
/// each other. A step back by [`REPORTS_APART_MAX`] or more means that the peer's clock was set, so
/// such a report counts as newer.
fn replace_older(latest: &mut Option<HeldReport>, report: Report, clock: &Clock) {
    let overtaken = |latest: &Report| {
        report.now < latest.now && latest.now.since(report.now) < REPORTS_APART_MAX
    };
    if !latest.is_some_and(|latest| overtaken(&latest.report)) {
        let received = clock.instant().into_std();
        *latest = Some(HeldReport { report, at: clock.now(), received });
    }
}

/// The right to move records in a session that this node drives. Dropping it passes it on.
pub(super) struct Turn {
    _permit: OwnedSemaphorePermit,
    large: Arc<AtomicBool>,
}

impl Turn {
    /// Notes that the session has brought `records` so far.
    pub(super) fn has_brought(&self, records: u64) {
        if records >= LARGE_SESSION_RECORDS {
            self.large.store(true, Ordering::Relaxed);
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        // before the permit is released, so that the next holder starts with false
        self.large.store(false, Ordering::Relaxed);
    }
}
