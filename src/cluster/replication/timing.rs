//! The time scales of replication, from which most of its waits are derived.

use std::time::Duration;

/// The longest round trip on a LAN. A longer one is a sign of distance, or of a queue.
pub(super) const LAN_ROUND_TRIP: Duration = Duration::from_millis(20);
/// Data that takes longer than this to arrive is on a slow link, or there is a lot of it.
pub(super) const SLOW: Duration = Duration::from_secs(1);
/// How long a peer may take to answer. It may have to merge a frame of records first.
pub(super) const ANSWER_WAIT: Duration = Duration::from_secs(30);

/// The pause before trying again while someone is waiting for the result.
pub(super) const SHORT_PAUSE: Duration = Duration::from_millis(100);
/// The usual pause before trying again.
pub(super) const PAUSE: Duration = Duration::from_secs(1);
/// The pause before repeating something that is not urgent, such as a warning.
pub(super) const LONG_PAUSE: Duration = Duration::from_secs(10);
