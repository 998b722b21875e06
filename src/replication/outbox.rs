//! What other tasks give the push stream of one connection to send.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;
use tokio::time::Instant;

use super::lock;
use crate::proto::wire::Pushed;

/// The limit on writes that are waiting to be passed on to one peer.
const RELAYED_BYTES_MAX: usize = 2 << 20;

#[derive(Default)]
pub(super) struct Outbox {
    relayed: Mutex<Relayed>,
    /// Signals that there are writes to pass on.
    pub(super) has_relayed: Notify,
    /// Signals that a heartbeat is due.
    pub(super) heartbeat_due: Notify,
    /// Signals that the links or the report may have changed.
    pub(super) has_news: Notify,
}

/// Writes from other peers that are waiting to be passed on.
#[derive(Default)]
struct Relayed {
    /// Each with the time at which it was queued.
    queue: VecDeque<(Arc<Pushed>, Instant)>,
    bytes: usize,
}

impl Outbox {
    /// Queues writes to pass on. Returns `false` if they don't fit.
    pub(super) fn relay(&self, records: &[Arc<Pushed>], now: Instant) -> bool {
        let mut relayed = lock(&self.relayed);
        let bytes = relayed.bytes + records.iter().map(|record| record.size()).sum::<usize>();
        if bytes > RELAYED_BYTES_MAX {
            return false;
        }
        relayed.queue.extend(records.iter().map(|record| (record.clone(), now)));
        relayed.bytes = bytes;
        self.has_relayed.notify_one();
        true
    }

    /// Returns when the oldest of the writes to pass on was queued.
    pub(super) fn relayed_since(&self) -> Option<Instant> {
        lock(&self.relayed).queue.front().map(|(_, queued_at)| *queued_at)
    }

    /// Takes about `most` bytes of the writes to pass on.
    pub(super) fn take_relayed(&self, most: usize) -> Vec<Arc<Pushed>> {
        let mut relayed = lock(&self.relayed);
        let left = relayed.bytes.saturating_sub(most);
        let mut records = Vec::new();
        while relayed.bytes > left
            && let Some((record, _)) = relayed.queue.pop_front()
        {
            relayed.bytes -= record.size();
            records.push(record);
        }
        if !relayed.queue.is_empty() {
            self.has_relayed.notify_one();
        }
        records
    }
}
