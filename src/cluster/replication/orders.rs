//! The operators who are waiting for the report of a session.
//!
//! Unlike a plain request for a session, an *order* gets an answer. It also belongs to a peer and
//! not to a connection, so it can wait for a dial.

use std::collections::BTreeMap;
use std::sync::Mutex;

use tokio::sync::oneshot;

use super::lock;
use kvs_core::model::NodeId;
use kvs_core::model::member::SyncReport;

/// The limit on orders that wait for one peer.
const ORDERS_MAX: usize = 16;

/// The orders for each peer, oldest first.
#[derive(Default)]
pub(super) struct Orders(Mutex<BTreeMap<NodeId, Vec<oneshot::Sender<SyncReport>>>>);

impl Orders {
    /// Adds an order. If too many are waiting, it is answered with an error at once.
    pub(super) fn place(&self, id: NodeId) -> oneshot::Receiver<SyncReport> {
        let (order, answer) = oneshot::channel();
        let mut all = lock(&self.0);
        let orders = all.entry(id).or_default();
        if orders.len() < ORDERS_MAX {
            orders.push(order);
        } else {
            let why = "too many sync requests are queued for this peer; try again later";
            let _ = order.send(SyncReport::failed(id, why));
        }
        answer
    }

    pub(super) fn count(&self, id: NodeId) -> usize {
        lock(&self.0).get(&id).map_or(0, Vec::len)
    }

    /// Sends `report` to the oldest `count` orders for its peer.
    pub(super) fn answer(&self, count: usize, report: &SyncReport) {
        let mut all = lock(&self.0);
        let Some(orders) = all.get_mut(&report.id) else { return };
        for order in orders.drain(..count.min(orders.len())) {
            let _ = order.send(report.clone());
        }
        if orders.is_empty() {
            all.remove(&report.id);
        }
    }

    /// Answers all orders for a peer with an error.
    pub(super) fn fail(&self, id: NodeId, why: &str) {
        self.answer(ORDERS_MAX, &SyncReport::failed(id, why));
    }
}
