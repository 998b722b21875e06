//! Who is connected to whom, as far as this node can see: its own connections and theirs.
//!
//! Three things follow from that: the route to each member, the peers to which a write is passed
//! on, and the sessions that would move the same records twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::time::Instant;

use super::connection::{Connection, LAN_ROUND_TRIP_MAX};
use crate::model::member::{Route, Routes};
use crate::model::{Member, NodeId};
use crate::proto::membership::MEMBERS_MAX;
use crate::proto::wire::{LinkChange, WireError};

/// The limit on sessions that move records at the same time. Each holds up to 4 MiB of records.
const MOVING_MAX: usize = 32;
/// A session never waits for one whose round trips take this many times longer, and longer than
/// they can on a LAN.
const SLOWER_BY: u32 = 10;

/// Whether a session with a neighbour is moving records.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Moving {
    Since(Instant),
    /// It has ended, but counts until then.
    Until(Instant),
    No,
}

struct Neighbour {
    connection: Arc<Connection>,
    /// Whom it is connected to. `None` until it has said so.
    links: Option<BTreeSet<NodeId>>,
    is_silent: bool,
    moving: Moving,
}

impl Neighbour {
    /// Whether data flows.
    fn is_live(&self) -> bool {
        self.links.is_some() && !self.is_silent
    }

    fn lists(&self, id: NodeId) -> bool {
        self.links.as_ref().is_some_and(|links| links.contains(&id))
    }

    fn id(&self) -> NodeId {
        self.connection.peer().id
    }

    fn is_linked_to(&self, other: &Self) -> bool {
        self.lists(other.id()) || other.lists(self.id())
    }
}

pub(super) struct Neighbours {
    me: NodeId,
    all: BTreeMap<NodeId, Neighbour>,
    /// The members that neighbours list.
    listed: BTreeMap<NodeId, Member>,
    /// The latest process of each member that is known to have shut down.
    stopped: BTreeMap<NodeId, Member>,
}

impl Neighbours {
    pub(super) fn new(me: NodeId) -> Self {
        Self { me, all: BTreeMap::new(), listed: BTreeMap::new(), stopped: BTreeMap::new() }
    }

    pub(super) fn connection(&self, id: NodeId) -> Option<&Arc<Connection>> {
        self.all.get(&id).map(|neighbour| &neighbour.connection)
    }

    pub(super) fn connections(&self) -> impl Iterator<Item = &Arc<Connection>> {
        self.all.values().map(|neighbour| &neighbour.connection)
    }

    /// The connections over which data flows.
    pub(super) fn live(&self) -> impl Iterator<Item = &Arc<Connection>> {
        self.all.values().filter(|it| it.is_live()).map(|neighbour| &neighbour.connection)
    }

    /// Adds a connection in place of any other to the same member.
    pub(super) fn insert(&mut self, connection: Arc<Connection>) {
        let peer = connection.peer();
        // The route survives the change, unless the peer has restarted.
        let old = self.all.remove(&peer.id).filter(|old| old.connection.peer() == peer);
        let links = old.and_then(|old| old.links);
        self.all
            .insert(peer.id, Neighbour { connection, links, is_silent: false, moving: Moving::No });
    }

    /// Removes a connection. Returns `false` if it has been replaced already.
    pub(super) fn remove(&mut self, connection: &Connection, has_stopped: bool) -> bool {
        if self.entry(connection).is_none() {
            return false;
        }
        self.all.remove(&connection.peer().id);
        if has_stopped {
            self.note_stop(connection.peer().clone());
        }
        true
    }

    fn entry(&mut self, connection: &Connection) -> Option<&mut Neighbour> {
        let neighbour = self.all.get_mut(&connection.peer().id)?;
        std::ptr::eq(&raw const *neighbour.connection, connection).then_some(neighbour)
    }

    fn note_stop(&mut self, member: Member) {
        if self.stopped.len() >= MEMBERS_MAX {
            self.stopped.pop_first();
        }
        self.stopped.insert(member.id, member);
    }

    fn has_stopped(&self, member: &Member) -> bool {
        self.stopped.get(&member.id).is_some_and(|it| it.started_at == member.started_at)
    }

    pub(super) fn set_silent(&mut self, connection: &Connection, is_silent: bool) {
        if let Some(neighbour) = self.entry(connection) {
            neighbour.is_silent = is_silent;
        }
    }

    pub(super) fn set_moving(&mut self, connection: &Connection, moving: Moving) {
        if let Some(neighbour) = self.entry(connection) {
            neighbour.moving = moving;
        }
    }

    /// Applies what a neighbour says about its links. Its list starts afresh if `is_first`.
    pub(super) fn apply(
        &mut self,
        connection: &Connection,
        changes: Vec<LinkChange>,
        is_first: bool,
    ) -> Result<(), WireError> {
        for change in &changes {
            if let LinkChange::Connected(member) = change {
                member.check().map_err(|error| WireError(error.to_string()))?;
            }
        }
        let Some(neighbour) = self.entry(connection) else { return Ok(()) };
        let mut links = neighbour.links.take().filter(|_| !is_first).unwrap_or_default();
        for change in changes {
            match change {
                LinkChange::Connected(member) => {
                    if self.listed.len() < MEMBERS_MAX || self.listed.contains_key(&member.id) {
                        links.insert(member.id);
                        self.listed.insert(member.id, member);
                    }
                }
                LinkChange::Lost(id) => drop(links.remove(&id)),
                LinkChange::Stopped(id, started_at) => {
                    let member = self.listed.get(&id).filter(|it| it.started_at == started_at);
                    if let (true, Some(member)) = (links.remove(&id), member) {
                        self.note_stop(member.clone());
                    }
                }
            }
        }
        if let Some(neighbour) = self.entry(connection) {
            neighbour.links = Some(links);
        }
        Ok(())
    }

    /// Returns what the neighbour `to` has to be told, and updates `told` accordingly.
    pub(super) fn changes(
        &self,
        to: NodeId,
        told: &mut BTreeMap<NodeId, Member>,
    ) -> Vec<LinkChange> {
        let mut changes = Vec::new();
        told.retain(|id, member| {
            let is_live = self.all.get(id).is_some_and(Neighbour::is_live);
            if !is_live && self.has_stopped(member) {
                changes.push(LinkChange::Stopped(*id, member.started_at));
            } else if !is_live {
                changes.push(LinkChange::Lost(*id));
            }
            is_live
        });
        for member in self.live().map(|connection| connection.peer()) {
            if member.id != to && told.get(&member.id) != Some(member) {
                told.insert(member.id, member.clone());
                changes.push(LinkChange::Connected(member.clone()));
            }
        }
        changes
    }

    /// Computes the route to each member. Of several neighbours, the one with the least id is named,
    /// because that is the one that passes writes on.
    pub(super) fn routes(&mut self) -> Routes {
        self.listed.retain(|id, _| self.all.values().any(|neighbour| neighbour.lists(*id)));
        let stopped = self.stopped.values().map(|member| (member, Route::Stopped));
        let relayed = self.listed.values().filter_map(|member| {
            let via = self.all.values().find(|it| it.is_live() && it.lists(member.id))?;
            let is_news = member.id != self.me && !self.has_stopped(member);
            is_news.then_some((member, Route::Via(via.id())))
        });
        let direct = self.live().map(|connection| (connection.peer(), Route::Direct));
        // Later entries replace earlier ones.
        let all = stopped.chain(relayed).chain(direct);
        all.map(|(member, route)| (member.id, (member.clone(), route))).collect()
    }

    /// Returns the peers that are not connected to the neighbour `id`.
    pub(super) fn beyond(&self, id: NodeId) -> impl Iterator<Item = &Arc<Connection>> {
        let near = self.all.get(&id);
        let is_beyond =
            move |it: &&Neighbour| it.id() != id && !near.is_some_and(|n| n.lists(it.id()));
        self.all.values().filter(|it| it.is_live()).filter(is_beyond).map(|it| &it.connection)
    }

    /// Returns the peers to which this node passes on what `sender` pushes: those that are not
    /// connected to it, unless they have a common neighbour with a lesser id.
    pub(super) fn relayed_from(&self, sender: NodeId) -> Vec<Arc<Connection>> {
        let Some(links) = self.all.get(&sender).and_then(|it| it.links.as_ref()) else {
            return Vec::new();
        };
        let is_mine = |connection: &&Arc<Connection>| {
            let target = self.all.get(&connection.peer().id);
            !links.range(..self.me).any(|lesser| target.is_some_and(|it| it.lists(*lesser)))
        };
        self.beyond(sender).filter(is_mine).cloned().collect()
    }

    /// Returns whether a session with `id` has to wait for one that began to move records earlier.
    ///
    /// Peers that are connected to each other have the same records, so sessions with both would
    /// move everything twice. Peers that are not, such as the sites of a hub, don't wait. Neither
    /// does a session on a LAN, until it turns out to be large.
    pub(super) fn must_wait(&self, id: NodeId, now: Instant) -> bool {
        let Some(own) = self.all.get(&id) else { return false };
        let is_earlier = |other: &&Neighbour| match (other.moving, own.moving) {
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
        moving.iter().any(|other| {
            other.is_live()
                && other.is_linked_to(own)
                && other.connection.round_trip() <= round_trip_max
        })
    }
}
