//! What connections say about members. That takes precedence over gossip, which cannot reach a
//! member behind NAT and is too impatient for a slow link.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::member::{Route, Routes};
use crate::model::{Member, MemberState, NodeId};

/// How many probe periods a member stays suspect after its route is lost. Noticing the loss takes
/// about three more, so a dead node is down as soon as gossip alone would have found it.
const SUSPECT_PERIODS: u32 = 4;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Evidence {
    Route(Route),
    /// It had a route until this time.
    Lost(Duration),
    /// It answered a knock, so a connection should follow by about this time.
    Answered {
        at: Duration,
        is_syncing: bool,
    },
}

/// The members whose state does not depend on gossip.
pub(super) struct RouteTable {
    members: BTreeMap<NodeId, (Member, Evidence)>,
    grace: Duration,
}

impl RouteTable {
    pub(super) fn new(probe_period: Duration) -> Self {
        Self { members: BTreeMap::new(), grace: probe_period * SUSPECT_PERIODS }
    }

    /// Replaces all routes.
    pub(super) fn set(&mut self, now: Duration, routes: &Routes) {
        for (id, (member, evidence)) in &mut self.members {
            let is_usable = matches!(evidence, Evidence::Route(Route::Direct | Route::Via(_)));
            match routes.get(id) {
                // A stop is only news about a listed process. Otherwise it would undo `forget`.
                Some((stopped, Route::Stopped)) if stopped.started_at == member.started_at => {
                    *evidence = Evidence::Route(Route::Stopped);
                }
                _ if is_usable => *evidence = Evidence::Lost(now),
                _ => {}
            }
        }
        for (id, (member, route)) in routes {
            if *route != Route::Stopped {
                self.members.insert(*id, (member.clone(), Evidence::Route(*route)));
            }
        }
    }

    /// Returns the route over which data reaches a member, if there is one.
    pub(super) fn route(&self, id: NodeId) -> Option<Route> {
        match self.members.get(&id)? {
            (_, Evidence::Route(route)) if *route != Route::Stopped => Some(*route),
            _ => None,
        }
    }

    pub(super) fn has_connection(&self) -> bool {
        self.members.values().any(|(_, evidence)| *evidence == Evidence::Route(Route::Direct))
    }

    /// Records that a member answered a knock and should be connected `by` then. If it cannot be,
    /// gossip judges it from then on, so that it does not come and go with every knock.
    pub(super) fn answered(
        &mut self,
        by: Duration,
        member: &Member,
        is_syncing: bool,
        is_new: bool,
    ) {
        let was_away = matches!(
            self.members.get(&member.id),
            Some((_, Evidence::Lost(_) | Evidence::Route(Route::Stopped)))
        );
        if is_new || was_away {
            let evidence = Evidence::Answered { at: by, is_syncing };
            self.members.insert(member.id, (member.clone(), evidence));
        }
    }

    /// Drops the answers that no connection has followed.
    pub(super) fn expire(&mut self, now: Duration) {
        self.members.retain(|_, (_, evidence)| match evidence {
            Evidence::Answered { at, .. } => now < *at + self.grace,
            _ => true,
        });
    }

    pub(super) fn forget(&mut self, id: NodeId) {
        self.members.remove(&id);
    }

    pub(super) fn states(&self, now: Duration) -> impl Iterator<Item = (&Member, MemberState)> {
        self.members.values().map(move |(member, evidence)| {
            let state = match *evidence {
                Evidence::Route(Route::Stopped) => MemberState::Stopped,
                Evidence::Route(_) | Evidence::Answered { .. } => MemberState::Alive,
                Evidence::Lost(at) if now < at + self.grace => MemberState::Suspect,
                Evidence::Lost(_) => MemberState::Down,
            };
            (member, state)
        })
    }

    /// The members whose answer said that they are in their initial sync.
    pub(super) fn syncing(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().filter_map(|(id, (_, evidence))| {
            matches!(evidence, Evidence::Answered { is_syncing: true, .. }).then_some(*id)
        })
    }
}
