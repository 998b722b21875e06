//! Bounds on what the nodes' clocks permit.

use std::time::Duration;

use kvs::model::Timestamp;
use tokio::time::Instant;

use super::Audit;

/// Maximum delay between a clock check and the commit, allowing for a paused node.
const UNDER_WAY_MAX: Duration = Duration::from_secs(30);

/// Maximum error that network delays add to a clock check.
const BLUR: Duration = Duration::from_secs(1);

impl Audit {
    /// Returns the latest time that two clocks could have agreed on by `at`.
    pub(super) fn shared_time(&self, at: Instant) -> Timestamp {
        let mut times: Vec<_> = self.clocks.iter().map(|clock| clock.furthest(at)).collect();
        times.sort_unstable();
        times[times.len() - 2].plus(self.rules.clock_drift_max + BLUR)
    }

    /// Returns whether a node's clock could have agreed with another shortly before `at`.
    pub(super) fn agreed_lately(&self, slot: usize, at: Instant) -> bool {
        let skews = |slot: usize| self.clocks[slot].skews_within(UNDER_WAY_MAX, at);
        let (own, most) = (skews(slot), self.rules.clock_drift_max + BLUR);
        let mut others = (0..self.clocks.len()).filter(|other| *other != slot).flat_map(skews);
        // A push carries its send time, so a delay makes a fast clock look closer than it is. That
        // never happens with a slow clock.
        let agrees = |own: i64, other: i64| {
            let delay = if other > own { UNDER_WAY_MAX } else { Duration::ZERO };
            Duration::from_micros(own.abs_diff(other)) <= most + delay
        };
        others.any(|other| own.iter().any(|own| agrees(*own, other)))
    }
}
