//! This node's connections, and the rule by which their sync sessions take turns to transfer
//! records.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::Instant;

use super::connection::PeerConnection;
use super::pacer::Moving;
use kvs_core::model::NodeId;

/// The limit on sessions that move records at the same time. Each holds up to 4 MiB of records.
const MOVING_MAX: usize = 32;
/// How many peers a large value is relayed to.
const RELAYS_MAX: usize = 2;

#[derive(Default)]
pub(super) struct PeerConnections {
    all: BTreeMap<NodeId, Arc<PeerConnection>>,
}

impl PeerConnections {
    pub(super) fn get(&self, id: NodeId) -> Option<&Arc<PeerConnection>> {
        self.all.get(&id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<PeerConnection>> {
        self.all.values()
    }

    /// The connections over which data flows.
    pub(super) fn live(&self) -> impl Iterator<Item = &Arc<PeerConnection>> {
        self.iter().filter(|it| it.pacer().is_live())
    }

    /// Whether the node `me` relays the large values of `origin` to `peer`. Each node relays to the
    /// next ids after its own, so a value reaches every member even if its origin sends one copy.
    pub(super) fn relays_to(&self, me: NodeId, origin: NodeId, peer: NodeId) -> bool {
        let ring = self.all.range(me..).chain(self.all.range(..me));
        let others = ring.filter(|(id, it)| **id != origin && it.pacer().is_live());
        others.take(RELAYS_MAX).any(|(id, _)| *id == peer)
    }

    /// Adds a connection in place of any other to the same member.
    pub(super) fn insert(&mut self, connection: Arc<PeerConnection>) {
        let id = connection.peer().id;
        // The peer still counts as connected, unless it has restarted.
        if let Some(old) = self.get(id)
            && old.peer() == connection.peer()
        {
            connection.pacer().inherit_from(&old.pacer());
        }
        self.all.insert(id, connection);
    }

    /// Removes a connection. Returns `false` if it has been replaced already.
    pub(super) fn remove(&mut self, connection: &PeerConnection) -> bool {
        let id = connection.peer().id;
        let is_current = self.get(id).is_some_and(|it| std::ptr::eq(Arc::as_ptr(it), connection));
        if is_current {
            self.all.remove(&id);
        }
        is_current
    }

    /// Lets the session on `connection` move records, or returns `false` if it has to wait. This
    /// takes `&mut self` so that two sessions cannot both find that nobody else is moving.
    pub(super) fn take_turn(&mut self, connection: &PeerConnection, now: Instant) -> bool {
        connection.pacer().turn_wanted(now);
        if self.must_wait(connection.peer().id, now) {
            return false;
        }
        connection.pacer().turn_granted(now);
        true
    }

    /// Returns whether a session with `id` has to wait for one that began earlier.
    ///
    /// The peers have the same records, so sessions with two would move everything twice. A session
    /// on a LAN does not wait until it turns out to be large.
    pub(super) fn must_wait(&self, id: NodeId, now: Instant) -> bool {
        let Some(own) = self.get(id) else { return false };
        let ours = own.pacer().moving();
        let moving = self.iter().filter(|it| matches!(it.pacer().moving(), Moving::Since(_)));
        if !matches!(ours, Moving::Since(_)) && moving.count() >= MOVING_MAX {
            return true;
        }
        let others = self.iter().filter(|other| other.peer().id != id);
        let earlier: Vec<_> = others
            .filter(|other| match (other.pacer().moving(), ours) {
                // The id breaks a tie, so that exactly one of the two goes on.
                (Moving::Since(theirs), Moving::Since(ours)) => {
                    (theirs, other.peer().id) < (ours, id)
                }
                (Moving::Since(_), _) => true,
                (Moving::Until(_), Moving::Since(_)) | (Moving::No, _) => false,
                (Moving::Until(end), _) => now < end,
            })
            .collect();
        if earlier.is_empty() || own.pacer().is_cheap(own.round_trip()) {
            return false;
        }
        earlier.iter().any(|other| own.waits_for(other))
    }
}
