//! The quorum's configuration, which says who the voters are.
//!
//! A voter serves only the configuration that it has stored, so storing the next configuration ends
//! the old epoch. The voters of the new epoch then fetch the registers before they vote.
//!
//! A quorum begins with a *founder*. In epoch 0 nobody votes, while the founder gathers what the
//! others know. In epoch 1 it is the only voter, and from there the configuration changes as usual.

use serde::{Deserialize, Serialize};

use super::{Ballot, REGISTERS, Register, Seat};
use crate::model::member::VOTERS_MAX;
use crate::model::site::SITE_ACTOR;
use crate::model::{Key, Member, NodeId, Timestamp};
use crate::proto::list::list;
use crate::proto::wire;

/// A hash that identifies a configuration.
pub type ConfigId = u64;

/// Returns how many of `count` voters are a majority.
pub fn majority_of(count: usize) -> usize {
    count / 2 + 1
}

/// A node that votes.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Voter {
    /// Its `node.name`.
    pub name: String,
    /// Its id. A node that may have lost a vote has a new one, so it is no longer this voter.
    pub id: NodeId,
}

/// The voters of one epoch. The default has none, and stands for a node that knows of no quorum.
///
/// Its format is frozen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterConfig {
    /// Identifies the quorum across recoveries, once it has had voters in this cluster.
    pub lineage: Option<u64>,
    /// Identifies the strong keys, also across a restore. It is the key of the hash that assigns the
    /// registers, so clients must never see it.
    pub secret: [u8; 32],
    /// Rises with each founding.
    pub generation: u64,
    /// Drawn at each founding. The registers' actors derive from it.
    pub seed: u64,
    /// When the generation replaced an earlier one.
    pub recovered_at: Option<Timestamp>,
    /// All writes of the generation are timestamped later, and all that its founder knew of are
    /// not.
    pub floor: Timestamp,
    /// Whether a node without clustering has founded it for itself.
    pub is_standalone: bool,
    /// Rises with each change of voters.
    pub epoch: u64,
    /// In the order of their names.
    #[serde(deserialize_with = "list")]
    pub voters: Vec<Voter>,
    /// The voters of the epoch before.
    #[serde(deserialize_with = "list")]
    pub previous: Vec<Voter>,
}

impl VoterConfig {
    /// Returns epoch 0 of the next generation. `secret` is only used if there is no quorum yet.
    #[must_use]
    pub fn founding(&self, founder: Voter, secret: [u8; 32], seed: u64, now: Timestamp) -> Self {
        Self {
            lineage: self.lineage,
            secret: if self.exists() { self.secret } else { secret },
            generation: self.generation.saturating_add(1),
            seed,
            recovered_at: self.exists().then_some(now),
            voters: vec![founder],
            ..Self::default()
        }
    }

    /// Returns what is left of the quorum on a node that has taken its keys to a new cluster. It has
    /// no voters and waits for a founding, but its keys cannot be mixed with those of another.
    #[must_use]
    pub fn vacated(&self, now: Timestamp) -> Self {
        let Self { secret, floor, .. } = *self;
        Self { secret, floor, recovered_at: Some(now), ..Self::default() }
    }

    /// Returns a configuration for the next epoch.
    #[must_use]
    pub fn followed_by(&self, mut voters: Vec<Voter>) -> Self {
        voters.sort_by(|a, b| a.name.cmp(&b.name));
        let epoch = self.epoch.saturating_add(1);
        let lineage = self.lineage.or(Some(self.seed));
        let previous = self.voters.clone();
        Self { lineage, epoch, voters, previous, is_standalone: false, ..*self }
    }

    /// Returns its hash.
    pub fn id(&self) -> ConfigId {
        let hash = blake3::hash(&wire::encode(self));
        hash.as_bytes().first_chunk().copied().map_or(0, u64::from_le_bytes)
    }

    /// Whether a node that has `current` must store this configuration instead.
    pub fn replaces(&self, current: &Self) -> bool {
        let names: Vec<_> = self.voters.iter().map(|voter| voter.name.clone()).collect();
        let is_vacated = self.generation == 0 && !self.is_founded() && self.exists();
        let is_valid = (is_vacated && names.is_empty() || Member::check_voters(&names).is_ok())
            && self.previous.len() <= VOTERS_MAX;
        is_valid && !self.is_foreign_to(current) && self.rank() > current.rank()
    }

    /// Of two foundings, one that has finished wins. The seed comes before the epoch, or they would
    /// overtake each other with every change of voters.
    fn rank(&self) -> impl Ord + use<> {
        let age = (self.lineage.is_some(), self.exists(), self.generation);
        (age, self.is_founded(), self.seed, self.epoch, self.id())
    }

    /// Whether the quorum may ever have decided something. Until then, another may take its place.
    pub fn exists(&self) -> bool {
        self.is_founded() || self.recovered_at.is_some()
    }

    /// Whether its voters can decide keys.
    pub fn is_founded(&self) -> bool {
        self.epoch > 0
    }

    /// Whether the two belong to different quorums, whose keys must not be mixed.
    pub fn is_foreign_to(&self, other: &Self) -> bool {
        let have_parted = self.lineage.zip(other.lineage).is_some_and(|(a, b)| a != b);
        self.exists() && other.exists() && (self.secret != other.secret || have_parted)
    }

    /// The number of voters that have to agree.
    pub fn needed(&self) -> usize {
        majority_of(self.voters.len())
    }

    /// Returns the voters with their seats.
    pub fn seats(&self) -> impl Iterator<Item = (Seat, &Voter)> {
        (0..=Seat::MAX).zip(&self.voters)
    }

    /// Returns the node's seat, if it is one of the voters.
    pub fn seat(&self, node: NodeId) -> Option<Seat> {
        self.seats().find(|(_, voter)| voter.id == node).map(|(seat, _)| seat)
    }

    /// Whether the node is a voter in this epoch, or was in the one before.
    pub fn names(&self, node: NodeId) -> bool {
        self.voters.iter().chain(&self.previous).any(|voter| voter.id == node)
    }

    /// A ballot of this epoch that is below all that are proposed in it.
    pub fn first_ballot(&self) -> Ballot {
        Ballot { generation: self.generation, epoch: self.epoch, ..Ballot::default() }
    }

    /// Whether `ballot` was made in this epoch.
    pub fn has_made(&self, ballot: Ballot) -> bool {
        (ballot.generation, ballot.epoch) == (self.generation, self.epoch)
    }

    /// Returns the register that contains `key`.
    pub fn register(&self, key: &Key) -> Register {
        self.register_named(key.group().unwrap_or(key.as_str()))
    }

    /// Returns the register of a group, or of a key outside any.
    pub fn register_named(&self, name: &str) -> Register {
        let [low, high, ..] = *blake3::keyed_hash(&self.secret, name.as_bytes()).as_bytes();
        Register(u16::from_le_bytes([low, high]) % REGISTERS)
    }

    /// Returns the actor of a register's writes in this generation.
    pub fn actor(&self, register: Register) -> u64 {
        // Sessions compare contexts in buckets of neighbouring actors, so these are spread out.
        self.seed.wrapping_add(u64::from(register.0).wrapping_mul(0x9e37_79b9_7f4a_7c15))
            & !SITE_ACTOR
    }
}
