//! The state of the connection to one peer.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use super::lock;
use crate::model::Member;
use crate::peer::Link;

/// Longer round trips are a sign of distance, or of a queue.
pub(super) const LAN_ROUND_TRIP_MAX: Duration = Duration::from_millis(20);
/// A busy machine can stall for a moment, so a shorter silence never has a connection replaced.
const REPLACED_AFTER_MIN: Duration = Duration::from_secs(3);

/// What the tasks of one connection share.
pub(super) struct Connection {
    pub(super) link: Arc<dyn Link>,
    /// Whether this node dialed.
    pub(super) is_dialed: bool,
    pub(super) opened_at: Instant,
    /// The interval between heartbeats.
    pub(super) heartbeat: Duration,
    /// Signals that a heartbeat is due.
    pub(super) heartbeat_due: Notify,
    /// Signals that the report may have changed.
    pub(super) has_news: Notify,
    /// Held by the running session. A pair has only one at a time.
    pub(super) session: tokio::sync::Mutex<()>,
    /// Whether this node's own session is running, or waiting for `session`.
    pub(super) is_initiating: AtomicBool,
    /// Signals that `state` or the peer's orders may call for a session.
    pub(super) session_due: Notify,
    pub(super) state: Mutex<ConnectionState>,
}

#[derive(Clone, Copy, Default)]
pub(super) struct ConnectionState {
    /// Whether the first report of the peer has arrived.
    pub(super) has_greeted: bool,
    /// Whether there is much to exchange with the peer. The next whole session clears it.
    pub(super) has_backlog: bool,
    /// Whether a session has shown that the link takes large values quickly.
    pub(super) is_fast: bool,
    /// [`Link::received`] at the last tick, and for how long it had not changed by then.
    received: u64,
    silence: Duration,
    /// How many requests for a session there have been, and how many came before the last whole one.
    pub(super) requests: u64,
    pub(super) requests_served: u64,
    /// When the last whole session began, whichever side started it.
    pub(super) synced_at: Option<Instant>,
}

impl Connection {
    pub(super) fn new(
        link: Arc<dyn Link>,
        is_dialed: bool,
        heartbeat: Duration,
        has_backlog: bool,
        now: Instant,
    ) -> Self {
        let state =
            ConnectionState { has_backlog, received: link.received(), ..Default::default() };
        Self {
            link,
            is_dialed,
            opened_at: now,
            heartbeat,
            heartbeat_due: Notify::new(),
            has_news: Notify::new(),
            session: tokio::sync::Mutex::new(()),
            is_initiating: AtomicBool::new(false),
            session_due: Notify::new(),
            state: Mutex::new(state),
        }
    }

    pub(super) fn peer(&self) -> &Member {
        self.link.peer()
    }

    pub(super) fn round_trip(&self) -> Duration {
        self.link.round_trip()
    }

    pub(super) fn state(&self) -> ConnectionState {
        *lock(&self.state)
    }

    /// Whether sessions are likely to be over in a moment, so that they need not wait for others.
    pub(super) fn is_cheap(&self) -> bool {
        self.round_trip() <= LAN_ROUND_TRIP_MAX && !self.state().has_backlog
    }

    /// Asks for a whole session that begins after this call.
    pub(super) fn request_session(&self) {
        lock(&self.state).requests += 1;
        self.session_due.notify_one();
    }

    pub(super) fn greeted(&self) {
        lock(&self.state).has_greeted = true;
        self.session_due.notify_one();
    }

    /// Whether it has been silent for so long that a new connection would recover sooner. QUIC
    /// doubles the pause before each retransmission.
    pub(super) fn is_stale(&self) -> bool {
        let ConnectionState { received, silence, .. } = self.state();
        silence >= self.heartbeat.max(REPLACED_AFTER_MIN) && self.link.received() == received
    }

    /// Returns how long nothing has arrived, given that this was last called a `tick` ago. Counting
    /// ticks instead of time keeps a pause of this process from counting.
    pub(super) fn measure_silence(&self, tick: Duration) -> Duration {
        let received = self.link.received();
        let mut state = lock(&self.state);
        let is_heard = std::mem::replace(&mut state.received, received) != received;
        state.silence = if is_heard { Duration::ZERO } else { state.silence + tick };
        state.silence
    }
}
