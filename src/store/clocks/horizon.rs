//! The garbage collection horizon: the time that is certain enough to destroy data by. Nothing in
//! this file reads a clock.
//!
//! Agreement between clocks is enough to exchange data, but not to destroy any, because any number
//! of them can be wrong together. For that, a time must have lasted.

use std::time::Duration;

use crate::format::GcHorizon;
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

/// Lets `elapsed` pass, after which the wall clock shows `clock`.
pub(crate) fn advance(
    horizon: &mut GcHorizon,
    elapsed: Duration,
    clock: Timestamp,
    is_confirmed: bool,
    probation: Duration,
) {
    horizon.time = horizon.time.plus(elapsed).min(clock);
    horizon.candidate = horizon.candidate.plus(elapsed).min(clock);
    if is_confirmed || !horizon.has_had_peer {
        horizon.lasted = horizon.lasted.saturating_add(elapsed);
    }
    if horizon.lasted >= probation {
        horizon.time = horizon.candidate;
    }
    if horizon.candidate.since(horizon.time) < STEP_MIN {
        horizon.candidate = clock;
        horizon.lasted = Duration::ZERO;
    }
    debug_assert!(horizon.time <= clock, "the horizon is ahead of the clock");
}

/// Whether `clock` has taken back the time on probation.
pub(crate) fn is_refuted_by(horizon: &GcHorizon, clock: Timestamp) -> bool {
    horizon.candidate.since(clock) >= STEP_MIN
}

/// Whether a restart with the `stored` horizon would lose too much of a `probation`.
pub(crate) fn has_outgrown(horizon: &GcHorizon, stored: &GcHorizon, probation: Duration) -> bool {
    horizon.time.distance(stored.time) >= UNSAVED_MAX.min(probation / 4)
}

/// The records that died by this time have certainly been `kept` for long enough.
pub(crate) fn cutoff(horizon: &GcHorizon, kept: Duration) -> Timestamp {
    let step = Timestamp::ZERO.plus(kept.min(DROP_STEP)).micros().max(1);
    Timestamp::saturating(horizon.time.minus(kept).micros() / step * step)
}
