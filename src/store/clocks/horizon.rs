//! The garbage collection horizon: the time that is certain enough to destroy data by. Nothing in
//! this file reads a clock.
//!
//! Agreement between clocks is enough to exchange data, but not to destroy any, because any number
//! of them can be wrong together. For that, a time must have lasted.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use kvs_core::model::Timestamp;

/// The two clocks are read one after the other, so a smaller difference between them is noise.
pub(crate) const STEP_MIN: Duration = Duration::from_secs(1);
/// How long a time must last while the disk is full. The node takes no writes until then.
const PROBATION_ON_FULL_DISK: Duration = Duration::from_secs(600);
/// The most running time that a restart takes from a probation period, if there are dead records.
const UNSAVED_MAX: Duration = Duration::from_secs(600);
/// The age cutoff advances in steps of this length, so that all nodes drop the same records.
const DROP_STEP: Duration = Duration::from_secs(60);

/// How long a time must last, if dead records are `kept` for that long.
pub(crate) fn probation(kept: Duration, is_disk_full: bool) -> Duration {
    if is_disk_full { kept.min(PROBATION_ON_FULL_DISK) } else { kept }
}

/// A time that has certainly been reached, unless the clock was ahead for a whole probation period.
///
/// It advances with the monotonic clock and never passes the wall clock. When the wall clock is
/// further ahead, after a step or a restart, that time is put on probation. The horizon moves there
/// once the node has run for `storage.tombstones_kept` without seeing it taken back.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GcHorizon {
    pub time: Timestamp,
    /// The time on probation, which advances in the same way, and how long it has lasted.
    candidate: Timestamp,
    lasted: Duration,
    /// From then on, a probation period only runs while a peer confirms the clock.
    pub has_had_peer: bool,
}

impl GcHorizon {
    /// Lets `elapsed` pass, after which the wall clock shows `clock`.
    pub(super) fn advance(
        &mut self,
        elapsed: Duration,
        clock: Timestamp,
        is_confirmed: bool,
        probation: Duration,
    ) {
        self.time = self.time.plus(elapsed).min(clock);
        self.candidate = self.candidate.plus(elapsed).min(clock);
        if is_confirmed || !self.has_had_peer {
            self.lasted = self.lasted.saturating_add(elapsed);
        }
        if self.lasted >= probation {
            self.time = self.candidate;
        }
        if self.candidate.since(self.time) < STEP_MIN {
            self.candidate = clock;
            self.lasted = Duration::ZERO;
        }
        debug_assert!(self.time <= clock, "the horizon is ahead of the clock");
    }

    /// Whether `clock` has taken back the time on probation.
    pub(super) fn is_refuted_by(&self, clock: Timestamp) -> bool {
        self.candidate.since(clock) >= STEP_MIN
    }

    /// Whether a restart with the `stored` horizon would lose too much of a `probation`.
    pub(super) fn has_outgrown(&self, stored: &Self, probation: Duration) -> bool {
        self.time.distance(stored.time) >= UNSAVED_MAX.min(probation / 4)
    }

    /// The records that died by this time have certainly been `kept` for long enough.
    pub(crate) fn cutoff(&self, kept: Duration) -> Timestamp {
        let step = Timestamp::ZERO.plus(kept.min(DROP_STEP)).micros().max(1);
        Timestamp::saturating(self.time.minus(kept).micros() / step * step)
    }
}
