//! Code shared by the *pacers* of members and sites, which decide whether a connection is alive and
//! when a sync session is due. Nothing here reads a clock.

use std::collections::VecDeque;
use std::time::Duration;

use kvs_core::proto::wire;
use kvs_store::feed::FeedEntry;

/// When a slow link has to skip pushes, it still carries this much of the latest small writes.
const LATEST_BYTES: usize = 2 << 10;

/// Estimates the size of the push of a write. If the value is larger than `value_bytes_max`, the
/// push has only its header.
pub(crate) fn pushed_bytes(entry: &FeedEntry, value_bytes_max: u64) -> usize {
    let size = entry.header.content.size();
    let is_sent = !entry.is_touch && size <= value_bytes_max;
    wire::record_bytes(entry.key.as_bytes().len(), if is_sent { size } else { 0 })
}

/// The latest of some writes, up to [`LATEST_BYTES`] in all.
pub(crate) struct LatestWrites<T>(VecDeque<(T, usize)>);

impl<T> Default for LatestWrites<T> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<T> LatestWrites<T> {
    /// Adds a write of this size, unless it is too large, and drops the oldest to make room.
    pub(crate) fn push(&mut self, write: T, bytes: usize) {
        if bytes <= LATEST_BYTES {
            self.0.push_back((write, bytes));
        }
        while self.0.iter().map(|(_, bytes)| bytes).sum::<usize>() > LATEST_BYTES {
            self.0.pop_front();
        }
    }

    /// Returns them with their sizes, oldest first.
    pub(crate) fn into_iter(self) -> impl Iterator<Item = (T, usize)> {
        self.0.into_iter()
    }
}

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
