//! This node's connections: which of them carry data, and whose turn it is to move records.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::Instant;

use super::connection::{Connection, LAN_ROUND_TRIP_MAX};
use crate::model::NodeId;

/// The limit on sessions that move records at the same time. Each holds up to 4 MiB of records.
const MOVING_MAX: usize = 32;
/// A session never waits for one whose round trips take this many times longer, and longer than
/// they can on a LAN.
const SLOWER_BY: u32 = 10;

/// Whether a session with a peer is moving records.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Moving {
    Since(Instant),
    /// It has ended, but counts until then.
    Until(Instant),
    No,
}

struct Entry {
    connection: Arc<Connection>,
    /// Whether its first report has arrived.
    has_greeted: bool,
    is_silent: bool,
    moving: Moving,
}

impl Entry {
    /// Whether data flows.
    fn is_live(&self) -> bool {
        self.has_greeted && !self.is_silent
    }

    fn id(&self) -> NodeId {
        self.connection.peer().id
    }
}

#[derive(Default)]
pub(super) struct Connections {
    all: BTreeMap<NodeId, Entry>,
}

impl Connections {
    pub(super) fn get(&self, id: NodeId) -> Option<&Arc<Connection>> {
        self.all.get(&id).map(|entry| &entry.connection)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Connection>> {
        self.all.values().map(|entry| &entry.connection)
    }

    /// The connections over which data flows.
    pub(super) fn live(&self) -> impl Iterator<Item = &Arc<Connection>> {
        self.all.values().filter(|it| it.is_live()).map(|entry| &entry.connection)
    }

    /// Adds a connection in place of any other to the same member.
    pub(super) fn insert(&mut self, connection: Arc<Connection>) {
        let peer = connection.peer();
        // The peer still counts as connected, unless it has restarted.
        let old = self.all.remove(&peer.id).filter(|old| old.connection.peer() == peer);
        let has_greeted = old.is_some_and(|old| old.has_greeted);
        let id = peer.id;
        self.all
            .insert(id, Entry { connection, has_greeted, is_silent: false, moving: Moving::No });
    }

    /// Removes a connection. Returns `false` if it has been replaced already.
    pub(super) fn remove(&mut self, connection: &Connection) -> bool {
        self.entry(connection).is_some() && self.all.remove(&connection.peer().id).is_some()
    }

    fn entry(&mut self, connection: &Connection) -> Option<&mut Entry> {
        let entry = self.all.get_mut(&connection.peer().id)?;
        std::ptr::eq(&raw const *entry.connection, connection).then_some(entry)
    }

    pub(super) fn set_greeted(&mut self, connection: &Connection) {
        if let Some(entry) = self.entry(connection) {
            entry.has_greeted = true;
        }
    }

    pub(super) fn set_silent(&mut self, connection: &Connection, is_silent: bool) {
        if let Some(entry) = self.entry(connection) {
            entry.is_silent = is_silent;
        }
    }

    pub(super) fn set_moving(&mut self, connection: &Connection, moving: Moving) {
        if let Some(entry) = self.entry(connection) {
            entry.moving = moving;
        }
    }

    /// Returns whether a session with `id` has to wait for one that began to move records earlier.
    ///
    /// The peers have the same records, so sessions with two would move everything twice. A session
    /// on a LAN does not wait until it turns out to be large.
    pub(super) fn must_wait(&self, id: NodeId, now: Instant) -> bool {
        let Some(own) = self.all.get(&id) else { return false };
        let is_earlier = |other: &&Entry| match (other.moving, own.moving) {
            (Moving::Since(theirs), Moving::Since(ours)) => (theirs, other.id()) < (ours, id),
            (Moving::Since(_), _) => true,
            (Moving::Until(_), Moving::Since(_)) | (Moving::No, _) => false,
            (Moving::Until(end), _) => now < end,
        };
        let moving: Vec<_> =
            self.all.values().filter(|it| it.id() != id).filter(is_earlier).collect();
        if moving.len() >= MOVING_MAX {
            return true;
        }
        if moving.is_empty() || own.connection.is_cheap() {
            return false;
        }
        let round_trip_max = (own.connection.round_trip() * SLOWER_BY).max(LAN_ROUND_TRIP_MAX);
        moving
            .iter()
            .any(|other| other.is_live() && other.connection.round_trip() <= round_trip_max)
    }
}
