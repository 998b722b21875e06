//! The policy of one connection: whether it is alive, when a sync session is due, and how much to
//! send.
//!
//! The connection's tasks tell the [`Pacer`] what has happened and when, and ask it what to do. It
//! reads no clock and waits for nothing, so a test can take it through any history step by step.
//!
//! Pushes are fast but can miss writes, whereas a sync session finds every difference. Any write
//! may therefore be left out of the pushes, as long as a session is requested afterwards. The pacer
//! keeps that request until a session that *began after the request* has compared every key.

use std::time::Duration;

use rand::{Rng, RngExt};
use tokio::time::Instant;

use super::timing::{LAN_ROUND_TRIP, LONG_PAUSE, PAUSE, SHORT_PAUSE, SLOW};
use crate::pacing::{Backoff, Silence};

/// Silence is measured in quarters of the heartbeat interval.
const TICKS_PER_HEARTBEAT: u32 = 4;
/// A busy machine can stall for a moment. So however frequent the heartbeats are, it takes this
/// much silence to replace a connection, or to close it.
const REPLACED_AFTER_MIN: Duration = Duration::from_secs(3);
const CLOSED_AFTER_MIN: Duration = Duration::from_secs(10);

/// The bounds on unacknowledged pushes. The upper one is below the stream's flow control window, so
/// that a heartbeat can always be sent.
const WINDOW_BYTES_MIN: usize = 32 << 10;
const WINDOW_BYTES_MAX: usize = 1 << 20;
/// The target size of a frame of pushes in a large window.
const FRAME_BYTES_MAX: usize = 256 << 10;
/// The size of the batches of a session that may be duplicating another.
const TRIAL_BYTES: usize = 32 << 10;

/// What is known about a connection when it opens.
#[derive(Clone, Copy)]
pub(super) struct InitialState {
    /// Whether this node dialed.
    pub(super) is_dialed: bool,
    /// Whether this node is in its initial sync, and so has much to fetch.
    pub(super) is_syncing: bool,
    /// The same for the peer, as far as gossip knows.
    pub(super) is_peer_syncing: bool,
    /// The interval between heartbeats.
    pub(super) heartbeat: Duration,
    pub(super) round_trip: Duration,
    /// [`Link::received`](crate::peer::Link::received).
    pub(super) received: u64,
}

/// What the peer's silence means, from the shortest to the longest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Liveness {
    /// Something has arrived since the last tick.
    Heard,
    Quiet,
    /// From here on, each tick sends a heartbeat.
    Overdue,
    /// The peer no longer counts as connected.
    Silent,
    /// It is time to close the connection.
    Lost,
}

/// Whether the peer has sent its first summary.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FirstSummary {
    Awaited,
    /// It did so on the connection that this one has replaced.
    Inherited,
    Arrived,
}

/// When to start a session, unless something else happens first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextSession {
    Now,
    At(Instant),
    NotDue,
}

/// The beginning of a session, which determines the requests that it can serve.
#[derive(Clone, Copy)]
pub(super) struct SessionStart {
    pub(super) at: Instant,
    requests: u64,
}

/// How a session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SessionEnd {
    /// The session compared every key.
    Done,
    /// Another session has to finish first.
    Busy,
    /// This node cannot store records for now, usually because it is low on disk space.
    Paused,
    /// The peer cannot store records for now.
    PeerPaused,
    /// Syncing is blocked until a clock is corrected.
    WrongClock,
    /// The session failed, or the peer violated the protocol.
    Failed,
}

/// Whether a session is moving records. Those with other peers may have to wait for their turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Moving {
    Since(Instant),
    /// It has ended, but counts until then.
    Until(Instant),
    No,
}

/// What the next frame of pushes may contain.
#[derive(Clone, Copy)]
pub(super) struct PushAllowance {
    /// The target size. A frame exceeds it by at most one record.
    pub(super) frame_bytes: usize,
    /// If writes have waited for longer than this, all but the latest are left to a session.
    pub(super) age_max: Duration,
}

/// Makes the decisions for one connection.
pub(super) struct Pacer {
    initial: InitialState,

    first_summary: FirstSummary,
    silence: Silence,
    liveness: Liveness,

    /// How many requests for a session there have been.
    requests: u64,
    /// The last complete session, whichever side started it.
    synced: Option<SessionStart>,
    paused_until: Instant,
    /// The number of waiters that may not cut the pause short.
    waiters_deferred: usize,
    /// For sessions that fail or have to wait.
    backoff: Backoff,
    /// The number of consecutive sessions that have failed.
    failures: u32,

    moving: Moving,
    /// Whether there is much to exchange with the peer. The next complete session clears it.
    has_backlog: bool,
    /// How long each chunk of the peer's latest large values took to arrive.
    chunk_time: Option<Duration>,

    window_bytes: usize,
    in_flight_bytes: usize,
}

impl Pacer {
    pub(super) fn new(now: Instant, initial: InitialState) -> Self {
        // One side starts the first session, since two at once would cost a brief contact a round
        // trip. Fetching is much faster than sending, so a new node goes before the dialer.
        let InitialState { is_dialed, is_syncing, is_peer_syncing, .. } = initial;
        let goes_first = if is_syncing == is_peer_syncing { is_dialed } else { is_syncing };
        let head_start = LAN_ROUND_TRIP + 2 * initial.round_trip;
        Self {
            initial,
            first_summary: FirstSummary::Awaited,
            silence: Silence { received: initial.received, lasted: Duration::ZERO },
            liveness: Liveness::Heard,
            requests: 0,
            synced: None,
            paused_until: if goes_first { now } else { now + head_start },
            waiters_deferred: 0,
            backoff: Backoff::default(),
            failures: 0,
            moving: Moving::No,
            has_backlog: is_syncing,
            chunk_time: None,
            window_bytes: WINDOW_BYTES_MIN,
            in_flight_bytes: 0,
        }
    }
}

/// Whether the connection is alive.
impl Pacer {
    /// This connection takes the place of another one to the same process.
    pub(super) fn inherit_from(&mut self, old: &Self) {
        if old.first_summary != FirstSummary::Awaited {
            self.first_summary = FirstSummary::Inherited;
        }
    }

    pub(super) fn first_summary_arrived(&mut self) {
        self.first_summary = FirstSummary::Arrived;
    }

    pub(super) fn tick_interval(&self) -> Duration {
        self.initial.heartbeat / TICKS_PER_HEARTBEAT
    }

    /// A [`Self::tick_interval`] has passed. `received` grows whenever something arrives.
    pub(super) fn tick(&mut self, received: u64, round_trip: Duration) -> Liveness {
        self.silence.tick(self.tick_interval(), received);
        let liveness = self.liveness_after(round_trip);
        if self.liveness >= Liveness::Silent && liveness < Liveness::Silent {
            // The peer's clock was forgotten in the meantime, and only a session measures it.
            self.request_session();
        }
        self.liveness = liveness;
        liveness
    }

    fn liveness_after(&self, round_trip: Duration) -> Liveness {
        let InitialState { heartbeat, is_dialed, .. } = self.initial;
        let tick = self.tick_interval();
        // One heartbeat and its acknowledgement serve both ends, so the dialer goes first.
        let due = if is_dialed { heartbeat.saturating_sub(tick) } else { heartbeat };
        let overdue_max = heartbeat + tick / 2 + 2 * round_trip;
        match self.silence.lasted {
            Duration::ZERO => Liveness::Heard,
            silence if silence < due => Liveness::Quiet,
            silence if silence < overdue_max => Liveness::Overdue,
            silence if silence < CLOSED_AFTER_MIN.max(2 * overdue_max) => Liveness::Silent,
            _ => Liveness::Lost,
        }
    }

    /// Whether data flows.
    pub(super) fn is_live(&self) -> bool {
        self.first_summary != FirstSummary::Awaited && !self.is_silent()
    }

    /// Whether a heartbeat has gone unanswered.
    pub(super) fn is_silent(&self) -> bool {
        self.liveness >= Liveness::Silent
    }

    /// Whether it has been silent for so long that a new connection would recover sooner. QUIC
    /// doubles the pause before each retransmission.
    pub(super) fn is_stale(&self, received: u64) -> bool {
        received == self.silence.received
            && self.silence.lasted >= self.initial.heartbeat.max(REPLACED_AFTER_MIN)
    }
}

/// When a session is due.
impl Pacer {
    /// Asks for a complete session that begins after this call. This never shortens a pause, so it
    /// can be called for every missed write.
    pub(super) fn request_session(&mut self) {
        self.requests += 1;
    }

    /// `waiters` counts the operators who are waiting for the result of a session with this peer.
    pub(super) fn next_session(&self, now: Instant, waiters: usize) -> NextSession {
        let is_ready = self.initial.is_dialed || self.first_summary == FirstSummary::Arrived;
        let served = self.synced.map_or(0, |start| start.requests);
        let is_wanted = self.requests > served || waiters > 0;
        if !is_ready || !is_wanted {
            NextSession::NotDue
        } else if now >= self.paused_until || waiters > self.waiters_deferred {
            NextSession::Now
        } else {
            NextSession::At(self.paused_until)
        }
    }

    /// Call this on either side, before the session takes its snapshot of the context.
    pub(super) fn session_start(&self, now: Instant) -> SessionStart {
        SessionStart { at: now, requests: self.requests }
    }

    /// A session has compared every key, whichever side started it.
    pub(super) fn session_completed(&mut self, start: SessionStart) {
        debug_assert!(
            self.synced.is_none_or(|last| last.requests <= start.requests),
            "a connection has one session at a time"
        );
        // A later request stays open. Its write may be in a range that had been compared already.
        self.synced = Some(start);
        self.has_backlog = false;
    }

    /// This node's own attempt at a session has ended. `waiters` was counted when it began.
    pub(super) fn attempt_ended(
        &mut self,
        now: Instant,
        end: SessionEnd,
        waiters: usize,
        rng: &mut impl Rng,
    ) {
        let pause = match end {
            SessionEnd::Done => {
                self.backoff = Backoff::default();
                Duration::ZERO
            }
            SessionEnd::Busy | SessionEnd::Failed => {
                // Jitter keeps nodes that turn each other away from doing so again.
                self.backoff.next(SHORT_PAUSE, 4 * PAUSE).mul_f64(rng.random_range(0.5..1.0))
            }
            SessionEnd::Paused | SessionEnd::WrongClock => PAUSE,
            // The peer starts its own session when it recovers.
            SessionEnd::PeerPaused => LONG_PAUSE,
        };
        self.paused_until = now + pause;
        // A busy session leaves its waiters unanswered. If they ended the pause, there would be
        // none.
        self.waiters_deferred = if end == SessionEnd::Busy { waiters } else { 0 };
        self.failures = if end == SessionEnd::Failed { self.failures + 1 } else { 0 };
    }

    /// Whether the last attempt was for an operator, and had to give way to another session.
    pub(super) fn has_deferred_waiters(&self) -> bool {
        self.waiters_deferred > 0
    }

    /// Whether failures are worth a warning. A single one is normal when a peer stops.
    pub(super) fn keeps_failing(&self) -> bool {
        self.failures > 1
    }

    /// Whether a complete session began within the last `period`.
    pub(super) fn has_synced_within(&self, now: Instant, period: Duration) -> bool {
        self.synced.is_some_and(|start| now < start.at + period)
    }
}

/// How much a session may move.
impl Pacer {
    pub(super) fn moving(&self) -> Moving {
        self.moving
    }

    /// The session is about to move its first records, or more of them.
    pub(super) fn turn_wanted(&mut self, now: Instant) {
        self.has_backlog |= self.is_turn_long(now);
    }

    pub(super) fn is_turn_long(&self, now: Instant) -> bool {
        matches!(self.moving, Moving::Since(since) if now - since > SLOW)
    }

    pub(super) fn turn_granted(&mut self, now: Instant) {
        if !matches!(self.moving, Moving::Since(_)) {
            self.moving = Moving::Since(now);
        }
    }

    /// The session has stopped moving records, for good or while it fetches large values.
    pub(super) fn turn_ended(&mut self, now: Instant) {
        let Moving::Since(_) = self.moving else { return };
        // After a slow session, the peer gets a moment to pass on what it has received. Otherwise
        // the others would get that over the slow link as well.
        self.moving = if self.is_turn_long(now) { Moving::Until(now + SLOW) } else { Moving::No };
    }

    /// Whether sessions are likely to be over in a moment, so that they need not wait for others.
    pub(super) fn is_cheap(&self, round_trip: Duration) -> bool {
        round_trip <= LAN_ROUND_TRIP && !self.has_backlog
    }

    /// The size of a session's next batch. One that has not waited for others sends less than
    /// `usual`, in case it turns out to be moving the same records over a slow link.
    pub(super) fn batch_bytes(&self, round_trip: Duration, usual: usize) -> usize {
        if self.is_cheap(round_trip) { usual.min(TRIAL_BYTES) } else { usual }
    }
}

/// How fast large values arrive.
impl Pacer {
    pub(super) fn chunks_received(&mut self, time_for_each: Duration) {
        self.chunk_time = Some(time_for_each);
    }

    pub(super) fn chunk_time(&self) -> Option<Duration> {
        self.chunk_time
    }
}

/// How much may be pushed.
impl Pacer {
    /// Frames that were sent on an earlier stream will never be acknowledged.
    pub(super) fn push_stream_opened(&mut self) {
        self.window_bytes = WINDOW_BYTES_MIN;
        self.in_flight_bytes = 0;
    }

    pub(super) fn may_push(&self) -> bool {
        self.in_flight_bytes < self.window_bytes
    }

    pub(super) fn push_allowance(&self) -> PushAllowance {
        let is_congested = self.window_bytes < FRAME_BYTES_MAX && self.in_flight_bytes > 0;
        PushAllowance {
            frame_bytes: FRAME_BYTES_MAX.min(self.window_bytes / 2),
            age_max: if is_congested { 2 * SLOW } else { Duration::MAX },
        }
    }

    pub(super) fn push_sent(&mut self, bytes: usize) {
        debug_assert!(self.may_push(), "the window is exceeded by at most one frame");
        self.in_flight_bytes += bytes;
    }

    /// Grows the window to what the link has carried in half of [`SLOW`], at the rate of an offer
    /// whose headers had `bytes`. Otherwise transactions that are too long for the first window would
    /// always be offered, at several times the cost of a push.
    pub(super) fn offer_confirmed(&mut self, bytes: usize, took: Duration) {
        let carried = bytes as u128 * (SLOW / 2).as_micros() / took.as_micros().max(1);
        let carried = usize::try_from(carried).unwrap_or(usize::MAX);
        // A short offer can pass in a burst that the link allows.
        if bytes >= WINDOW_BYTES_MIN / 2 {
            self.window_bytes = carried.clamp(self.window_bytes, WINDOW_BYTES_MAX);
        }
    }

    pub(super) fn push_acknowledged(&mut self, bytes: usize, took: Duration) {
        debug_assert!(bytes <= self.in_flight_bytes, "the frame was sent on this stream");
        // A trickle of small writes says nothing about how much the link can take.
        let is_window_used = self.in_flight_bytes >= self.window_bytes / 2;
        if took < SLOW && is_window_used {
            self.window_bytes = WINDOW_BYTES_MAX.min(self.window_bytes + bytes);
        } else if took > 2 * SLOW {
            self.window_bytes = WINDOW_BYTES_MIN.max(self.window_bytes / 2);
        }
        self.in_flight_bytes -= bytes;
    }
}

#[cfg(test)]
mod tests;
