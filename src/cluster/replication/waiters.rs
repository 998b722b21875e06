//! The operators who are waiting for the result of a sync session.
//!
//! An operator's request for a sync session is called an *order*. Unlike other requests for a
//! session, an order is answered with the result. It belongs to a peer and not to a connection, so
//! it can wait while the peer is being dialed.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use kvs_core::model::NodeId;
use kvs_core::model::member::SyncResult;

/// The limit on orders that wait for one peer.
const WAITERS_MAX: usize = 16;

/// The orders for each peer, oldest first.
#[derive(Default)]
pub(super) struct SyncWaiters(Mutex<BTreeMap<NodeId, Vec<oneshot::Sender<SyncResult>>>>);

impl SyncWaiters {
    /// Adds an order. If too many are waiting, it is answered with an error at once.
    pub(super) fn add(&self, id: NodeId) -> oneshot::Receiver<SyncResult> {
        let (waiter, answer) = oneshot::channel();
        let mut all = self.0.lock();
        let waiters = all.entry(id).or_default();
        if waiters.len() < WAITERS_MAX {
            waiters.push(waiter);
        } else {
            let why = "too many sync requests are queued for this peer; try again later";
            let _ = waiter.send(SyncResult::failed(id, why));
        }
        answer
    }

    pub(super) fn count(&self, id: NodeId) -> usize {
        self.0.lock().get(&id).map_or(0, Vec::len)
    }

    /// Sends `result` to the oldest `count` waiters for its peer.
    pub(super) fn answer(&self, count: usize, result: &SyncResult) {
        let mut all = self.0.lock();
        let Some(waiters) = all.get_mut(&result.id) else { return };
        for waiter in waiters.drain(..count.min(waiters.len())) {
            let _ = waiter.send(result.clone());
        }
        if waiters.is_empty() {
            all.remove(&result.id);
        }
    }

    /// Answers all orders for a peer with an error.
    pub(super) fn fail(&self, id: NodeId, why: &str) {
        self.answer(WAITERS_MAX, &SyncResult::failed(id, why));
    }
}
