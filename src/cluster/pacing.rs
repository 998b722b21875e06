//! Code shared by the *pacers* of members and sites, which decide whether a connection is alive and
//! when a sync session is due. Nothing here reads a clock.

use std::time::Duration;

/// How long a link has been silent. It counts ticks instead of time, so that a stall of
/// this process does not count.
#[derive(Clone, Copy, Default)]
pub(crate) struct Silence {
    /// [`Link::received`](crate::peer::Link::received), as of the last tick.
    pub received: u64,
    pub lasted: Duration,
}

impl Silence {
    /// Notes that an `interval` has passed, and returns the length of the silence.
    pub(crate) fn tick(&mut self, interval: Duration, received: u64) -> Duration {
        let lasted =
            if received == self.received { self.lasted + interval } else { Duration::ZERO };
        *self = Self { received, lasted };
        lasted
    }
}

/// Exponential backoff. The default is the state after a success.
#[derive(Clone, Copy, Default)]
pub(crate) struct Backoff(Duration);

impl Backoff {
    /// Returns twice the previous pause, within the bounds.
    pub(crate) fn next(&mut self, min: Duration, max: Duration) -> Duration {
        self.0 = (2 * self.0).max(min).min(max);
        self.0
    }
}
