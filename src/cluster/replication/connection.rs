//! What the tasks of the connection to one peer share.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::pacer::{InitialState, Pacer};
use crate::peer::Link;
use kvs_core::model::Member;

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

    pub(super) fn is_stale(&self) -> bool {
        self.pacer().is_stale(self.link.received())
    }
}
