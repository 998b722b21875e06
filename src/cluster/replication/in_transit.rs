//! Tracks which large values are arriving at this node or leaving it, so that a second copy can wait
//! for the first.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use kvs_core::model::{Dot, NodeId};

/// The writes whose values are arriving at a node, or those whose values are leaving it.
#[derive(Default)]
pub(super) struct InTransit {
    /// Counts the transfers of each write with each peer.
    transfers: Mutex<BTreeMap<(Dot, NodeId), usize>>,
    pub(super) transfer_ended: Notify,
    /// Values that have left, and until when their receiver may still be relaying them.
    relayed_until: Mutex<BTreeMap<Dot, Instant>>,
}

/// Marks a value as in transit until it is dropped.
pub(super) struct TransitGuard {
    in_transit: Arc<InTransit>,
    dot: Dot,
    peer: NodeId,
}

/// Values that were sent, but may still be in a buffer.
pub(super) struct SentValues {
    pub(super) guards: Vec<TransitGuard>,
    pub(super) began: Instant,
}

impl SentValues {
    /// The peer's next message shows that the values have arrived. It gets as long again to relay
    /// them, or the others would get their copies from this node just before it offers them.
    pub(super) fn on_delivered(self, now: Instant) {
        let Some(TransitGuard { in_transit, .. }) = self.guards.first() else { return };
        let mut relayed_until = in_transit.relayed_until.lock();
        relayed_until.retain(|_, until| now < *until);
        relayed_until.extend(self.guards.iter().map(|guard| (guard.dot, now + (now - self.began))));
    }
}

impl InTransit {
    /// Begins a transfer with `peer`, unless there is one with a peer that it `waits_for`.
    pub(super) fn begin(
        self: &Arc<Self>,
        dot: Dot,
        peer: NodeId,
        waits_for: impl Fn(NodeId) -> bool,
    ) -> Option<TransitGuard> {
        let mut transfers = self.transfers.lock();
        let all_peers = (dot, NodeId::from_u128(0))..=(dot, NodeId::from_u128(u128::MAX));
        if transfers.range(all_peers).any(|((_, other), _)| waits_for(*other)) {
            return None;
        }
        *transfers.entry((dot, peer)).or_default() += 1;
        Some(TransitGuard { in_transit: self.clone(), dot, peer })
    }

    pub(super) fn is_being_relayed(&self, dot: Dot, now: Instant) -> bool {
        self.relayed_until.lock().get(&dot).is_some_and(|until| now < *until)
    }
}

impl Drop for TransitGuard {
    fn drop(&mut self) {
        let Self { in_transit, dot, peer } = self;
        if let Entry::Occupied(mut transfers) = in_transit.transfers.lock().entry((*dot, *peer)) {
            *transfers.get_mut() -= 1;
            if *transfers.get() == 0 {
                transfers.remove();
            }
        }
        in_transit.transfer_ended.notify_waiters();
    }
}
