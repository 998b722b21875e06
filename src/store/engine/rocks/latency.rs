//! Tells a slow disk from one that is fast, or whose files the operating system has cached.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

/// Several times the cost of a lookup in a cached file, and less than a read from a network disk.
const SLOW: Duration = Duration::from_micros(200);
/// One slow lookup outweighs this many fast ones. Lookups are counted rather than averaged, because
/// a busy machine holds up a few of them for milliseconds.
const SLOW_WEIGHT: u32 = 8;
const SCORE_MAX: u32 = 32 * SLOW_WEIGHT;

/// A leaky bucket that slow lookups fill and fast ones drain.
#[derive(Default)]
pub(super) struct Latency(AtomicU32);

impl Latency {
    pub(super) fn record(&self, lookup: Duration) {
        let _ = self.0.try_update(Relaxed, Relaxed, |score| {
            if lookup < SLOW {
                score.checked_sub(1)
            } else {
                Some(SCORE_MAX.min(score + SLOW_WEIGHT))
            }
        });
    }

    pub(super) fn is_high(&self) -> bool {
        self.0.load(Relaxed) > SCORE_MAX / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_follows_the_share_of_slow_lookups() {
        let latency = Latency::default();
        for (one_in, is_high) in [(20, false), (5, true), (20, false), (1, true), (1000, false)] {
            for lookup in 1..=500 {
                latency.record(if lookup % one_in == 0 { 50 * SLOW } else { SLOW / 10 });
            }
            assert_eq!(latency.is_high(), is_high, "one in {one_in}");
        }
    }
}
