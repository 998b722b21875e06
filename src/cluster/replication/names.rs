//! Of two running members with the same name, refuses the newer one.

use std::collections::BTreeSet;

use super::shared::Shared;
use super::stream::StreamError;
use kvs_core::model::{Member, NodeId};

/// Returns the older member that has the name of `member`, if it is this node or is connected.
fn rival_of(shared: &Shared, member: &Member) -> Option<Member> {
    member.rival(shared.connected.borrow().values().chain([&shared.me])).cloned()
}

/// Fails if an older running member has the same name as `peer`.
pub(super) fn check_name(shared: &Shared, peer: &Member) -> Result<(), StreamError> {
    let Some(rival) = rival_of(shared, peer) else { return Ok(()) };
    if peer.shares_address(&rival) {
        let why =
            format!("{} has a new id; syncing resumes once its old one is marked down", peer.name);
        return Err(StreamError::Refused(why));
    }
    Err(StreamError::Refused(format!(
        "an older member named {} is running (id {}, at {}); change the newer node's \
         node.name and certificate, or stop the older one and wait until it is marked down",
        rival.name, rival.id, rival.gossip,
    )))
}

/// The conflicts that have been found and logged.
#[derive(Default)]
pub(super) struct NameConflicts {
    /// Members rejected because an older member has the same name.
    refused: BTreeSet<NodeId>,
    /// An older member that has this node's name.
    rival: Option<Member>,
}

impl NameConflicts {
    pub(super) fn is_refused(&self, id: NodeId) -> bool {
        self.refused.contains(&id)
    }

    /// Detects duplicate names and logs each conflict once. The newer member is rejected, even if
    /// it is this node.
    pub(super) fn update(&mut self, shared: &Shared, up: &[&Member]) {
        let mut refused = BTreeSet::new();
        for member in up {
            let Some(rival) = rival_of(shared, member) else { continue };
            refused.insert(member.id);
            if self.refused.contains(&member.id) {
                continue;
            }
            let Member { name, id, gossip, .. } = member;
            let first = rival.id;
            if member.shares_address(&rival) {
                tracing::info!(
                    "{name} ({id}) will join once its predecessor {first} is marked down"
                );
            } else {
                tracing::warn!(
                    "refusing member {name} ({id}) at {gossip}: the older member {name} ({first}) \
                     at {} has the same name; change node.name on one of them",
                    rival.gossip
                );
            }
        }
        for gone in self.refused.difference(&refused) {
            shared.statuses.clear_error(*gone);
            shared.request_session(*gone);
        }
        self.refused = refused;
        let me = &shared.me;
        let rival = rival_of(shared, me).filter(|rival| !rival.shares_address(me));
        if let Some(rival) = &rival
            && self.rival.as_ref().is_none_or(|known| known.id != rival.id)
        {
            tracing::warn!(
                "the other members refuse this node because the older member {} ({}) at {} has \
                 the same name; change this node's node.name and certificate, or stop the other \
                 node",
                rival.name,
                rival.id,
                rival.gossip
            );
        }
        self.rival = rival;
    }
}
