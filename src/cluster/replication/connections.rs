//! This node's connections, and the rule by which their sync sessions take turns to transfer
//! records.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::Instant;

use super::connection::PeerConnection;
use super::pacer::Moving;
use super::timing::LAN_ROUND_TRIP;
use kvs_core::model::NodeId;

/// The limit on sessions that move records at the same time. Each holds up to 4 MiB of records.
const MOVING_MAX: usize = 32;
/// A session never waits for one whose round trips take this many times longer, and longer than
/// they can on a LAN.
const SLOWER_BY: u32 = 10;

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

    /// Adds a connection in place of any other to the same member.
    pub(super) fn insert(&mut self, connection: Arc<PeerConnection>) {
        let id = connection.peer().id;
        // The peer still counts as connected, unless it has restarted.
        if let Some(old) = self.get(id)
            && old.peer() == connection.peer()
        {
            connection.pacer().replaced(&old.pacer());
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
        let keeps_turn = connection.pacer().keeps_turn(now);
        if !keeps_turn && self.must_wait(connection.peer().id, now) {
            return false;
        }
        connection.pacer().turn_granted(now);
        true
    }

    /// Returns whether a session with `id` has to wait for one that began to move records earlier.
    ///
    /// The peers have the same records, so sessions with two would move everything twice. A session
    /// on a LAN does not wait until it turns out to be large.
    pub(super) fn must_wait(&self, id: NodeId, now: Instant) -> bool {
        let Some(own) = self.get(id) else { return false };
        let ours = own.pacer().moving();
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
        if earlier.len() >= MOVING_MAX {
            return true;
        }
        if earlier.is_empty() || own.pacer().is_cheap(own.round_trip()) {
            return false;
        }
        let round_trip_max = (own.round_trip() * SLOWER_BY).max(LAN_ROUND_TRIP);
        earlier.iter().any(|other| other.pacer().is_live() && other.round_trip() <= round_trip_max)
    }
}
