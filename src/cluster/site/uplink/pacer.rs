//! The policy of a site's connection: whether its hub is alive, and when a sync session is due.
//!
//! Like a member's pacer, this [`Pacer`] is told what has happened. It reads no clock and waits for
//! nothing. A request for a sync session is satisfied only by a session that *began after the
//! request*.
//!
//! The hub stores a site's dots (write ids) as *runs* of consecutive dots, and the number of runs
//! has a *cap*. To join runs, the site *claims* the dots between them: it asks the hub to count
//! those dots as seen. A claim of the site's whole past is called a *floor*. See "Why a site costs
//! the same at any age" in `src/design/sites.md`.

use std::time::Duration;

use crate::pacing::{Backoff, Silence};
use crate::site::{AT_CAP, OUT_OF_SCOPE, heartbeat_interval, idle_timeout};
use kvs_core::model::Key;
use kvs_core::proto::site::{Floor, SessionEnd};
use kvs_runtime::config::SyncConfig;

/// How often [`Pacer::tick`] has to be called.
pub(super) const TICK: Duration = Duration::from_millis(500);
/// A hub counts as silent if it owes an answer for this long, besides a few round trips.
const ANSWER_WAIT: Duration = Duration::from_secs(2);
/// While all is well, a site has one session in this many sync intervals.
const IDLE_INTERVALS: u32 = 6;
/// The time between those on a metered link. It is also the longest pause after an error.
const METERED_IDLE: Duration = Duration::from_secs(900);

/// What a tick calls for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Liveness {
    /// Something has arrived since the last tick.
    Heard,
    Quiet,
    HeartbeatDue,
    /// It is time to close the connection.
    Lost,
}

/// Why the site and its hub will still differ after the present session.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SyncError {
    #[error("this site's disk is full")]
    DiskFull,
    #[error("the hub is behind this site's last one")]
    HubBehind,
    #[error("writes are waiting: {0}")]
    Waiting(String),
    /// Any token can read this text, so it does not name the key.
    #[error("{OUT_OF_SCOPE}")]
    OutOfScope(Key),
    #[error("{AT_CAP}")]
    AtCap,
}

/// How things have gone since the latest session began.
#[derive(Clone, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts about the session")]
pub(super) struct Outcome {
    pub sync_error: Option<SyncError>,
    /// Whether some record of the hub's has not been stored.
    pub has_missed: bool,
    /// Whether the site has kept a record that is newer than the hub's.
    pub is_ahead: bool,
    /// The size of the smallest value that the hub has postponed.
    postponed_size: Option<u64>,
    is_at_cap: bool,
    /// Whether some of the site's writes have been postponed, or have been left to the next session.
    is_held_up: bool,
    /// Whether the hub has taken a claim or a part of the backlog.
    has_progressed: bool,
}

impl Outcome {
    pub(super) fn is_complete(&self) -> bool {
        self.sync_error.is_none() && !self.has_missed && !self.is_held_up
    }

    pub(super) fn is_held_up(&self) -> bool {
        self.is_held_up
    }

    pub(super) fn session_end(&self) -> SessionEnd {
        match self.sync_error {
            _ if self.is_complete() => SessionEnd::Complete,
            Some(SyncError::OutOfScope(_)) => SessionEnd::OutOfScope,
            _ => SessionEnd::Incomplete,
        }
    }
}

/// Makes the decisions for one connection.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts about the connection")]
pub(super) struct Pacer {
    heartbeat: Duration,
    /// The pauses after a complete session, and after the first one that is not.
    idle: Duration,
    retry_min: Duration,

    silence: Silence,
    /// `received` when the site last sent something, and how long it has waited for an answer.
    received_at_send: Option<u64>,
    unanswered: Duration,
    is_silent: bool,

    /// How many requests for a session there have been.
    requests: u64,
    /// That number when the latest session began, and when the latest comparison did.
    begun: u64,
    compared: u64,
    /// That number when the last finished session began, if it was complete.
    synced: Option<u64>,
    outcome: Outcome,
    retry: Backoff,
    claims_floor: bool,

    /// Whether the hub lacks a record that the site got from another.
    hub_lacks_record: bool,
    is_hub_cut_off: bool,
    /// Whether the last request that the hub ran found no quorum.
    has_missed_quorum: bool,
}

impl Pacer {
    pub(super) fn new(settings: &SyncConfig) -> Self {
        let idle = match (settings.push, settings.metered) {
            (false, _) => settings.interval,
            (true, false) => settings.interval * IDLE_INTERVALS,
            (true, true) => METERED_IDLE,
        };
        let heartbeat = heartbeat_interval(settings.metered);
        Self { heartbeat, idle, retry_min: settings.interval / 2, ..Self::default() }
    }
}

/// Whether the hub is worth staying with.
impl Pacer {
    /// The site has sent something. `received` is as in [`Self::tick`].
    pub(super) fn on_sent(&mut self, received: u64) {
        self.received_at_send = Some(received);
    }

    /// A [`TICK`] has passed. `received` grows whenever something arrives on the link.
    pub(super) fn tick(&mut self, received: u64, round_trip: Duration) -> Liveness {
        let silence = self.silence.tick(TICK, received);
        if silence.is_zero() {
            self.unanswered = Duration::ZERO;
        }
        let expects_answer = self.received_at_send == Some(received);
        if expects_answer {
            self.unanswered += TICK;
        }
        let overdue = self.unanswered.saturating_sub(4 * round_trip);
        self.is_silent = overdue > ANSWER_WAIT;
        if silence.is_zero() {
            Liveness::Heard
        } else if overdue > idle_timeout(false) {
            Liveness::Lost
        } else if silence >= self.heartbeat && !expects_answer {
            Liveness::HeartbeatDue
        } else {
            Liveness::Quiet
        }
    }

    pub(super) fn is_silent(&self) -> bool {
        self.is_silent
    }

    pub(super) fn set_hub_cut_off(&mut self, is_cut_off: bool) {
        self.is_hub_cut_off = is_cut_off;
    }

    pub(super) fn set_missed_quorum(&mut self, has_missed: bool) {
        self.has_missed_quorum = has_missed;
    }

    pub(super) fn has_missed_quorum(&self) -> bool {
        self.has_missed_quorum
    }

    pub(super) fn is_hub_behind(&self) -> bool {
        self.hub_lacks_record || self.is_hub_cut_off || self.has_missed_quorum
    }
}

/// When a session is due.
impl Pacer {
    /// Asks for a session that begins after this call.
    pub(super) fn request_session(&mut self) {
        self.requests += 1;
    }

    pub(super) fn is_session_due(&self) -> bool {
        self.requests > self.begun
    }

    /// Whether a long session should compare the keys again, without waiting for the next one.
    pub(super) fn is_comparison_due(&self) -> bool {
        self.requests > self.compared
    }

    pub(super) fn session_began(&mut self) {
        self.begun = self.requests;
        self.outcome = Outcome::default();
    }

    pub(super) fn comparison_began(&mut self) {
        self.compared = self.requests;
    }

    /// Whether the present session should claim a floor.
    pub(super) fn claims_floor(&self) -> bool {
        self.claims_floor
    }

    /// Returns the pause before the next session, unless one is requested.
    pub(super) fn session_ended(&mut self, floor: Floor) -> Duration {
        debug_assert!(self.compared >= self.begun, "every session compares the keys");
        // If a floor has not helped, another one straight away would not either.
        self.claims_floor = floor == Floor::Now && !self.claims_floor;
        if self.claims_floor || (self.outcome.is_at_cap && self.outcome.has_progressed) {
            self.request_session();
        }
        let is_complete = self.outcome.is_complete();
        self.synced = is_complete.then_some(self.begun);
        self.hub_lacks_record &= !is_complete;
        if !is_complete || floor == Floor::Later {
            return self.retry.next(self.retry_min, self.idle.min(METERED_IDLE));
        }
        self.retry = Backoff::default();
        self.idle
    }

    /// Whether the last session was complete, and there has been no error since.
    pub(super) fn was_complete(&self) -> bool {
        self.synced.is_some()
    }

    pub(super) fn is_up_to_date(&self) -> bool {
        self.synced == Some(self.requests) && self.outcome.is_complete()
    }
}

/// What did not get through.
impl Pacer {
    pub(super) fn outcome(&self) -> Outcome {
        self.outcome.clone()
    }

    pub(super) fn on_error(&mut self, sync_error: SyncError) {
        self.outcome.has_missed |= sync_error == SyncError::DiskFull;
        self.outcome.is_held_up |= matches!(sync_error, SyncError::Waiting(_) | SyncError::AtCap);
        self.outcome.is_ahead |= sync_error == SyncError::HubBehind;
        self.hub_lacks_record |= self.outcome.is_ahead;
        // The cap is often only a result of the other error.
        if sync_error != SyncError::AtCap || self.outcome.sync_error.is_none() {
            self.outcome.sync_error = Some(sync_error);
        }
        // One session shows the problem at once. Later ones try again after a pause.
        if self.synced.take().is_some() {
            self.request_session();
        }
    }

    /// A write has been replaced by one that belongs in another queue. The session may no longer be
    /// waiting for that.
    pub(super) fn write_moved(&mut self) {
        self.outcome.is_held_up = true;
        self.request_session();
    }

    /// A value of the hub's has to be fetched again.
    pub(super) fn value_missed(&mut self) {
        self.outcome.has_missed = true;
    }

    pub(super) fn value_postponed(&mut self, size: u64, why: String) {
        // Deletes are always worth sending.
        let size = size.max(1);
        self.outcome.postponed_size = Some(self.outcome.postponed_size.unwrap_or(size).min(size));
        self.on_error(SyncError::Waiting(why));
    }

    /// The hub has postponed a record because its dot would add a run.
    pub(super) fn cap_reached(&mut self) {
        self.outcome.is_at_cap = true;
        self.on_error(SyncError::AtCap);
    }

    /// Whether nothing but the cap has kept a session with a floor from getting anywhere.
    pub(super) fn is_stuck_at_cap(&self) -> bool {
        let Outcome { sync_error, has_progressed, .. } = &self.outcome;
        self.claims_floor && *sync_error == Some(SyncError::AtCap) && !has_progressed
    }

    /// Without this, a site at its quota or cap would send all of its values in every session.
    pub(super) fn is_worth_sending(&self, size: u64, adds_run: bool) -> bool {
        self.outcome.postponed_size.is_none_or(|postponed| size < postponed)
            && !(adds_run && self.outcome.is_at_cap)
    }

    /// The hub has taken a claim or a part of the backlog.
    pub(super) fn on_progress(&mut self) {
        self.outcome.has_progressed = true;
    }

    /// The hub may now have room for the writes that are waiting.
    pub(super) fn on_room_freed(&mut self) {
        if self.outcome.sync_error.is_some() {
            self.request_session();
        }
    }
}

#[cfg(test)]
mod tests {
    use kvs_runtime::config::Config;

    use super::*;

    fn pacer(metered: bool) -> Pacer {
        let interval = Duration::from_secs(4);
        Pacer::new(&SyncConfig { metered, interval, ..Config::defaults().unwrap().sync })
    }

    /// Returns the seconds until the next one.
    fn session(pacer: &mut Pacer, meanwhile: impl FnOnce(&mut Pacer)) -> u64 {
        pacer.session_began();
        pacer.comparison_began();
        meanwhile(pacer);
        pacer.session_ended(Floor::Unwanted).as_secs()
    }

    #[test]
    fn a_request_during_a_session_needs_another_even_if_the_keys_were_compared_again() {
        let pacer = &mut pacer(false);
        session(pacer, |pacer| {
            pacer.request_session();
            assert!(pacer.is_comparison_due());
            pacer.comparison_began();
            assert!(!pacer.is_comparison_due());
        });
        assert!(pacer.is_session_due());
        session(pacer, |pacer| assert!(!pacer.is_up_to_date()));
        assert!(!pacer.is_session_due());
        session(pacer, |pacer| assert!(pacer.is_up_to_date(), "this one is routine"));
    }

    #[test]
    fn a_lasting_error_is_shown_at_once_and_then_retried_ever_more_rarely() {
        let pacer = &mut pacer(false);
        let postpone = |pacer: &mut Pacer| pacer.value_postponed(100, "quota".to_owned());
        assert_eq!(session(pacer, |_| {}), 24);
        postpone(pacer);
        assert!(pacer.is_session_due() && !pacer.is_up_to_date());
        assert_eq!([(); 6].map(|()| session(pacer, postpone)), [2, 4, 8, 16, 24, 24]);
        assert!(!pacer.is_session_due());
        assert_eq!([99, 100].map(|size| pacer.is_worth_sending(size, true)), [true, false]);
        pacer.on_room_freed();
        assert!(pacer.is_session_due());
        session(pacer, |pacer| assert!(pacer.is_worth_sending(100, true)));
        assert_eq!(session(pacer, postpone), 2);
    }

    #[test]
    fn a_floor_is_claimed_at_once_but_not_twice_in_a_row() {
        let pacer = &mut pacer(false);
        let steps = [Floor::Later, Floor::Now, Floor::Now].map(|floor| {
            pacer.session_began();
            pacer.comparison_began();
            (pacer.session_ended(floor).as_secs(), pacer.claims_floor(), pacer.is_session_due())
        });
        assert_eq!(steps, [(2, false, false), (24, true, true), (24, false, false)]);
    }

    #[test]
    fn only_an_unanswered_message_counts_against_the_hub() {
        for (is_metered, quiet_ticks) in [(false, 7), (true, 49)] {
            let pacer = &mut pacer(is_metered);
            let ticks = |pacer: &mut Pacer, wanted| {
                (0..100).take_while(|_| pacer.tick(1, Duration::ZERO) == wanted).count()
            };
            assert_eq!(pacer.tick(1, Duration::ZERO), Liveness::Heard);
            assert_eq!(ticks(pacer, Liveness::Quiet), quiet_ticks);
            assert_eq!(ticks(pacer, Liveness::HeartbeatDue), 100);
            assert!(!pacer.is_silent());
            pacer.on_sent(1);
            assert_eq!(ticks(pacer, Liveness::Quiet), 32);
            assert_eq!((pacer.tick(1, Duration::ZERO), pacer.is_silent()), (Liveness::Lost, true));
            assert_eq!(
                (pacer.tick(2, Duration::ZERO), pacer.is_silent()),
                (Liveness::Heard, false)
            );
        }
    }
}
