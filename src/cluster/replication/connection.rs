//! What the tasks of the connection to one peer share.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

use super::offer_queue::OfferQueue;
use super::pacer::{InitialState, Pacer};
use super::timing::LAN_ROUND_TRIP;
use crate::lanes::{Lane, PerLane};
use crate::peer::Link;
use kvs_core::model::Member;

/// A transfer never waits for one whose large values take this many times longer. The same applies
/// to round trips, if they are longer than they can be on a LAN.
const SLOWER_BY: u32 = 10;

/// A link, its [`Pacer`], and the signals that wake its tasks.
pub(super) struct PeerConnection {
    pub(super) link: Arc<dyn Link>,
    /// Whether this node dialed.
    pub(super) is_dialed: bool,
    pub(super) opened_at: Instant,
    pacer: Mutex<Pacer>,
    /// Signals that [`Pacer::next_session`] may have a new answer.
    pub(super) schedule_changed: Notify,
    /// Signals that a heartbeat is due.
    pub(super) heartbeat_due: Notify,
    /// Signals that the summary may have changed.
    pub(super) summary_changed: Notify,
    /// Held by the running session. A pair has only one at a time.
    pub(super) session: tokio::sync::Mutex<()>,
    /// Whether this node's own session is running, or waiting for `session`.
    pub(super) is_initiating: AtomicBool,
    /// The large values that have yet to be offered to the peer.
    pub(super) offers: PerLane<OfferQueue>,
    /// Has a permit for each lane, which bounds the memory for the peer's offers.
    pub(super) incoming_offers: Semaphore,
}

impl PeerConnection {
    pub(super) fn new(link: Arc<dyn Link>, now: Instant, initial: InitialState) -> Self {
        Self {
            link,
            is_dialed: initial.is_dialed,
            opened_at: now,
            pacer: Mutex::new(Pacer::new(now, initial)),
            schedule_changed: Notify::new(),
            heartbeat_due: Notify::new(),
            summary_changed: Notify::new(),
            session: tokio::sync::Mutex::new(()),
            is_initiating: AtomicBool::new(false),
            offers: PerLane::default(),
            incoming_offers: Semaphore::new(Lane::ALL.len()),
        }
    }

    pub(super) fn peer(&self) -> &Member {
        self.link.peer()
    }

    pub(super) fn round_trip(&self) -> Duration {
        self.link.round_trip()
    }

    /// Locks the pacer. The list of connections locks pacers too, so do not use it meanwhile.
    pub(super) fn pacer(&self) -> MutexGuard<'_, Pacer> {
        self.pacer.lock()
    }

    /// Asks for a complete session that begins after this call.
    pub(super) fn request_session(&self) {
        self.pacer().request_session();
        self.schedule_changed.notify_one();
    }

    /// Whether a transfer on this connection should wait for one of the same data on `other`.
    pub(super) fn waits_for(&self, other: &Self) -> bool {
        let round_trip_max = (self.round_trip() * SLOWER_BY).max(LAN_ROUND_TRIP);
        let own = self.pacer().chunk_time();
        let theirs = other.pacer().chunk_time();
        let is_slower = own.zip(theirs).is_some_and(|(own, theirs)| theirs > own * SLOWER_BY);
        !is_slower && other.pacer().is_live() && other.round_trip() <= round_trip_max
    }

    pub(super) fn is_stale(&self) -> bool {
        self.pacer().is_stale(self.link.received())
    }
}
