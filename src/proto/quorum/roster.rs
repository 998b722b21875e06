//! Who the voters are.
//!
//! A voter serves only the roster that it has stored, so storing the next one ends the old epoch.
//! The voters of the new epoch then fetch the registers before they vote.

use serde::{Deserialize, Serialize};

use crate::model::member::VOTERS_MAX;
use crate::model::{Member, NodeId};
use crate::proto::list::list;
use crate::proto::wire;

/// A hash that identifies a roster.
pub type RosterId = u64;

/// A node that votes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Voter {
    /// Its `node.name`.
    pub name: String,
    /// Its id, or `None` before the founding. A node that may have lost a vote has a new id, so it
    /// is no longer this voter.
    pub id: Option<NodeId>,
}

/// The voters of one epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    /// Rises with each recovery. Nothing carries over from an earlier generation.
    pub generation: u64,
    /// Rises with each change of voters. Epoch 0 only decides the roster of epoch 1.
    pub epoch: u64,
    /// In the order of their names. Empty if strong keys are turned off.
    #[serde(deserialize_with = "list")]
    pub voters: Vec<Voter>,
    /// The voters of the epoch before.
    #[serde(deserialize_with = "list")]
    pub previous: Vec<Voter>,
}

impl Roster {
    /// Returns the roster that founds a generation.
    #[must_use]
    pub fn founding(generation: u64, names: &[String]) -> Self {
        let mut voters: Vec<_> =
            names.iter().map(|name| Voter { name: name.clone(), id: None }).collect();
        voters.sort_by(|a, b| a.name.cmp(&b.name));
        Self { generation, epoch: 0, voters, previous: Vec::new() }
    }

    /// Returns a roster for the next epoch.
    #[must_use]
    pub fn followed_by(&self, mut voters: Vec<Voter>) -> Self {
        voters.sort_by(|a, b| a.name.cmp(&b.name));
        let previous = if self.is_founded() { self.voters.clone() } else { Vec::new() };
        Self { generation: self.generation, epoch: self.epoch.saturating_add(1), voters, previous }
    }

    /// Returns its hash.
    #[must_use]
    pub fn id(&self) -> RosterId {
        let hash = blake3::hash(&wire::encode(self));
        hash.as_bytes().first_chunk().copied().map_or(0, u64::from_le_bytes)
    }

    /// Whether a node that has `current` must store this roster instead. What a node derives from
    /// its own configuration replaces nothing.
    #[must_use]
    pub fn replaces(&self, current: &Self) -> bool {
        let rank = |roster: &Self| (roster.generation, roster.epoch, roster.id());
        let names: Vec<_> = self.voters.iter().map(|voter| voter.name.clone()).collect();
        let is_valid = Member::check_voters(&names).is_ok() && self.previous.len() <= VOTERS_MAX;
        is_valid && (self.generation > 0 || self.is_founded()) && rank(self) > rank(current)
    }

    /// Whether its voters can decide keys.
    #[must_use]
    pub fn is_founded(&self) -> bool {
        self.epoch > 0
    }

    /// The number of voters that have to agree. A founding needs all of them, so that voters who
    /// have lost their disks cannot found a second quorum.
    #[must_use]
    pub fn needed(&self) -> usize {
        if self.is_founded() { self.voters.len() / 2 + 1 } else { self.voters.len() }
    }

    /// Whether the node is one of the voters.
    #[must_use]
    pub fn has_voter(&self, node: NodeId) -> bool {
        self.voters.iter().any(|voter| voter.id == Some(node))
    }

    /// Whether the node voted in the epoch before.
    #[must_use]
    pub fn had_voter(&self, node: NodeId) -> bool {
        self.previous.iter().any(|voter| voter.id == Some(node))
    }
}
