//! What the clocks of the nodes allow.

use std::time::Duration;

use kvs::model::Timestamp;
use tokio::time::Instant;

use super::Audit;

/// How long a record can take from a comparison of clocks to the disk of a node that is paused.
const UNDER_WAY_MAX: Duration = Duration::from_secs(30);

/// How far delays can distort a comparison of clocks.
const BLUR: Duration = Duration::from_secs(1);

impl Audit {
    /// The latest time on which two clocks can have agreed by `at`.
    pub(super) fn shared_time(&self, at: Instant) -> Timestamp {
        let mut times: Vec<_> = self.clocks.iter().map(|clock| clock.furthest(at)).collect();
        times.sort_unstable();
        times[times.len() - 2].plus(self.rules.clock_drift_max + BLUR)
    }

    /// Whether the clock of a node can have agreed with another one shortly before `at`.
    pub(super) fn agreed_lately(&self, slot: usize, at: Instant) -> bool {
        let skews = |slot: usize| self.clocks[slot].skews_within(UNDER_WAY_MAX, at);
        let (own, most) = (skews(slot), self.rules.clock_drift_max + BLUR);
        let mut others = (0..self.clocks.len()).filter(|other| *other != slot).flat_map(skews);
        // A push tells the clock at which it was sent, so after a delay a clock that is ahead looks
        // closer than it is. One that is behind never does.
        let agrees = |own: i64, other: i64| {
            let delay = if other > own { UNDER_WAY_MAX } else { Duration::ZERO };
            Duration::from_micros(own.abs_diff(other)) <= most + delay
        };
        others.any(|other| own.iter().any(|own| agrees(*own, other)))
    }
}
