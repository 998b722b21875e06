//! This node's connections, and the rule by which their sync sessions take turns to transfer
//! records.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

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
/// A peer is starved if its last complete session began this long ago. Its turn then interrupts
/// another transfer, so a shorter time would waste more of a slow link.
const STARVED_AFTER: Duration = Duration::from_secs(30);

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

    /// A session has received records over `connection`. If that was slow, this reserves a turn for
    /// each starved peer, so that the next session on `connection` gives way to it.
    pub(super) fn reserve_turns(&self, connection: &PeerConnection, now: Instant) {
        if !connection.pacer().is_turn_long(now) {
            return;
        }
        for other in self.live().filter(|other| other.peer().id != connection.peer().id) {
            let mut pacer = other.pacer();
            if !pacer.has_synced_within(now, STARVED_AFTER) {
                pacer.reserve_turn(now);
            }
        }
    }

    /// Returns whether a session with `id` has to wait for one whose turn is earlier.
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
        let our_time = own.pacer().turn_time(now);
        let others = self.iter().filter(|other| other.peer().id != id);
        let earlier: Vec<_> = others
            .filter(|other| {
                let theirs = other.pacer();
                match (theirs.moving(), ours) {
                    // The id breaks a tie, so that exactly one of the two goes on.
                    (Moving::Since(_), Moving::Since(_)) => {
                        (theirs.turn_time(now), other.peer().id) < (our_time, id)
                    }
                    (Moving::Since(_), _) => theirs.turn_time(now) <= our_time,
                    (Moving::Until(_), Moving::Since(_)) | (Moving::No, _) => false,
                    (Moving::Until(end), _) => now < end,
                }
            })
            .collect();
        if earlier.is_empty() || own.pacer().is_cheap(own.round_trip()) {
            return false;
        }
        let round_trip_max = (own.round_trip() * SLOWER_BY).max(LAN_ROUND_TRIP);
        earlier.iter().any(|other| other.pacer().is_live() && other.round_trip() <= round_trip_max)
    }
}
