//! The large values and transactions that wait to be offered to one peer.

use std::collections::{BTreeSet, VecDeque};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use kvs_core::model::{Dot, Header, Key};
use kvs_core::proto::list::LIST_ITEMS_MAX;
use kvs_core::proto::wire;

/// A lane takes no more writes once this many wait in it. They are left to a session.
const QUEUED_MAX: usize = 4096;
/// The target size of the values that are asked for at once. It matches a stream's window.
pub(super) const BATCH_BYTES: usize = 2 << 20;

/// A write that has yet to be offered.
pub(super) struct QueuedWrite {
    pub(super) key: Key,
    pub(super) header: Header,
    pub(super) replaced: Option<Dot>,
}

/// A single write, or writes that have to be in one offer.
pub(super) struct QueuedUnit {
    pub(super) writes: Vec<QueuedWrite>,
    /// When it was queued. `None` if it is another member's, and is only being relayed.
    pub(super) own_since: Option<Instant>,
}

/// The units that wait in one lane, oldest first.
#[derive(Default)]
pub(super) struct OfferQueue {
    /// With the number of their writes.
    units: Mutex<(VecDeque<QueuedUnit>, usize)>,
    pub(super) changed: Notify,
}

impl OfferQueue {
    /// Returns `false` if the queue is full. Otherwise calls `on_queued` before anyone can take the unit.
    pub(super) fn push(&self, unit: QueuedUnit, on_queued: impl FnOnce()) -> bool {
        let (units, count) = &mut *self.units.lock();
        // One offer can take the whole queue.
        if *count >= QUEUED_MAX || *count + unit.writes.len() > LIST_ITEMS_MAX {
            return false;
        }
        on_queued();
        *count += unit.writes.len();
        units.push_back(unit);
        self.changed.notify_one();
        true
    }

    /// Takes the units for one offer. It includes all that only write the same keys, so that a key that
    /// keeps changing does not fill the queue.
    pub(super) fn take_batch(&self) -> VecDeque<QueuedUnit> {
        let (units, count) = &mut *self.units.lock();
        let (mut keys, mut bytes) = (BTreeSet::new(), 0);
        for unit in units.iter() {
            if bytes >= BATCH_BYTES {
                break;
            }
            for QueuedWrite { key, header, .. } in &unit.writes {
                if keys.insert(key.clone()) {
                    bytes += wire::record_bytes(key.as_bytes().len(), header.content.size());
                }
            }
        }
        let is_taken = |unit: &QueuedUnit| unit.writes.iter().all(|it| keys.contains(&it.key));
        let taken;
        (taken, *units) = units.drain(..).partition(is_taken);
        *count = units.iter().map(|unit| unit.writes.len()).sum();
        taken
    }
}
