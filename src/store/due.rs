//! The position of the sweep in its indexes, which every group of writes keeps up to date.

use super::context::ClockReading;
use super::engine::Family;
use crate::model::Timestamp;

/// Where the sweep stands. Deleted entries leave traces in an engine, which a search from the start
/// of an index would step over each time.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Due {
    /// The indexes of these names have no earlier entry.
    pub expiry: Timestamp,
    expired: Timestamp,
    tombstones: Timestamp,
    /// No marked value expires later; `None` if unknown.
    pub marked_to: Option<Timestamp>,
    pub reading: Option<ClockReading>,
    /// The earlier of the last two readings.
    pub trusted: Timestamp,
}

impl Due {
    pub fn start(&mut self, family: Family) -> &mut Timestamp {
        match family {
            Family::Expiry => &mut self.expiry,
            Family::Expired => &mut self.expired,
            _ => &mut self.tombstones,
        }
    }

    /// Notes a new entry of an index.
    pub fn add(&mut self, family: Family, at: Timestamp) {
        let start = self.start(family);
        *start = at.min(*start);
    }
}
