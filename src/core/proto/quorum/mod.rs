//! The rules of CASPaxos (Rystsov, arXiv:1802.07000), which decides the strong keys.
//!
//! The keys hash into [`Register`]s. To change a register, a voter asks a majority to promise a
//! [`Ballot`], takes the newest state that they report, changes it, and asks a majority to accept
//! the result. Any voter can do that at any time, so there is no leader and no log.
//!
//! A state is a [`Head`] and some [`Row`]s, and a [`Proposal`] carries only the rows that change.
//! This module has the voter's rule ([`Vote`]), the [`Proposer`]'s choices, the [`VoterConfig`] and
//! the messages. `kvs_cluster::quorum` drives them, and `src/design/quorum.md` says why each rule is
//! needed.

mod config;
mod diff;
mod message;
mod proposer;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::context::Run;
use super::list::long_list;
use crate::model::{Dot, Invalid, Timestamp};
pub use config::{ConfigId, Voter, VoterConfig, majority_of};
pub use diff::{DiffRequest, StateDiff};
pub use message::{
    RequestKind, StatePage, VoteSummary, VoterReplies, VoterReply, VoterRequest, VoterRequests,
    VoterStatus,
};
pub use proposer::{Base, Proposer, ProposerStep, Situation, is_chosen};

/// The number of registers for keys.
const REGISTERS: u16 = 4096;
const SMALL_STATE_BYTES_MAX: usize = 16 << 10;
/// The maximum size of a strong key's value.
pub const STRONG_VALUE_BYTES_MAX: usize = 512 << 10;

/// A voter's position in the configuration.
pub type Seat = u8;

/// A named part of a state, or `None` to remove it. Voters do not look inside.
pub type Row = (String, Option<Bytes>);

/// A share of the strong keys that is decided as one value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "u16")]
pub struct Register(u16);

impl Register {
    /// The lowest register.
    pub const FIRST: Self = Self(0);
    /// The register that decides the next configuration. It has no keys.
    pub const CONFIG: Self = Self(REGISTERS);

    /// Returns every register but [`Self::CONFIG`].
    pub fn for_keys() -> impl Iterator<Item = Self> {
        (0..REGISTERS).map(Self)
    }

    /// Its number, from 0 to 4,096.
    pub fn number(self) -> u16 {
        self.0
    }
}

impl TryFrom<u16> for Register {
    type Error = Invalid;
    fn try_from(number: u16) -> Result<Self, Invalid> {
        if number <= REGISTERS { Ok(Self(number)) } else { Err(Invalid("no such register")) }
    }
}

/// Orders the proposals for a register. It contains no time, so wrong clocks cannot disturb it.
///
/// A proposer's own promise is on its disk before it proposes, so it never uses a ballot twice.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ballot {
    /// The generation of the configuration that it was made under.
    pub generation: u64,
    /// The epoch of that configuration.
    pub epoch: u64,
    /// Rises with each prepare.
    pub round: u64,
    /// The proposer.
    pub seat: Seat,
    /// Rises with each state that is proposed under the same promise.
    pub step: u64,
}

/// The part of a state that every proposal carries. It sums up the rows, so that a request has to
/// read only those that it names.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// The dot of the latest write. The register is the actor, so its dots have no gaps, whichever
    /// voter proposed them.
    pub last: Option<Dot>,
    /// The timestamp of the latest write. It outlives deletes, so a key's timestamps always rise.
    pub latest: Timestamp,
    /// The size of the values.
    pub bytes: u64,
    /// No value expires earlier.
    pub ends: Option<Timestamp>,
    /// How many requests with a client's uuid are remembered. A long response counts as several.
    pub remembered: u64,
    /// None of them is dated earlier.
    pub remembered_since: Option<Timestamp>,
    /// A version 7 uuid up to this date may have been used and forgotten.
    pub forgotten: Timestamp,
}

impl Head {
    /// The number of writes that have led to this state.
    pub fn count(&self) -> u64 {
        self.last.map_or(0, |last| last.counter.get())
    }

    /// Estimates the size of the state.
    pub fn size(&self) -> u64 {
        self.bytes.saturating_add(self.remembered.saturating_mul(128))
    }

    /// Whether the head alone shows that the state is [large](Proposal::is_large).
    pub fn is_large(&self) -> bool {
        self.size() > SMALL_STATE_BYTES_MAX as u64
    }

    /// The dots of those writes.
    pub fn writes(&self) -> Option<Run> {
        self.last.map(Run::up_to)
    }
}

/// A state that is proposed for a register, or that a voter has accepted.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// Its ballot.
    pub ballot: Ballot,
    /// The ballot of the state that `rows` change, or `None` if they are the whole state.
    pub base: Option<Ballot>,
    /// The new head.
    pub head: Head,
    /// The new rows.
    #[serde(deserialize_with = "long_list")]
    pub rows: Vec<Row>,
}

impl Proposal {
    /// Whether sending this whole state could hold up the requests for other registers.
    pub fn is_large(&self) -> bool {
        self.head.is_large() || self.size() > SMALL_STATE_BYTES_MAX
    }

    /// Estimates the encoded size. A row counts for enough that a frame also stays within the limit
    /// on items.
    pub fn size(&self) -> usize {
        256 + self.rows.iter().map(row_size).sum::<usize>()
    }
}

fn row_size((name, value): &Row) -> usize {
    128 + name.len() + value.as_ref().map_or(0, Bytes::len)
}

/// What a voter has said about one register, without the rows.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    /// The highest ballot that it has promised or accepted.
    pub promised: Ballot,
    /// The ballot of the accepted proposal.
    pub accepted: Option<Ballot>,
    /// The head of that proposal.
    pub head: Head,
}

impl Vote {
    /// Promises to accept nothing below `ballot`. Returns `false` if it has to refuse.
    pub fn promise(&mut self, ballot: Ballot) -> bool {
        // Even an equal ballot is refused, so that no two prepares can succeed with the same one.
        let is_higher = ballot > self.promised;
        self.promised = self.promised.max(ballot);
        is_higher
    }

    /// Accepts a proposal, unless a promise forbids that or its base is missing.
    pub fn accept(&mut self, proposal: &Proposal) -> VoterReply {
        if proposal.ballot < self.promised {
            return VoterReply::Refused(self.promised);
        }
        // A voter that was behind gets the same ballot twice: as a whole state, and as changes.
        let is_repeated = self.accepted == Some(proposal.ballot);
        if is_repeated || self.adopt(proposal) { VoterReply::Accepted } else { VoterReply::Behind }
    }

    /// Takes over a proposal regardless of promises. Returns `false` if it is not newer, or if its
    /// base is missing.
    pub fn adopt(&mut self, proposal: &Proposal) -> bool {
        let has_base = proposal.base.is_none() || proposal.base == self.accepted;
        if !has_base || Some(proposal.ballot) <= self.accepted {
            return false;
        }
        self.promised = self.promised.max(proposal.ballot);
        self.accepted = Some(proposal.ballot);
        self.head = proposal.head;
        true
    }

    /// Describes the vote of a node that has `seen` the register's writes up to that count.
    pub fn summary(&self, seen: u64) -> VoteSummary {
        VoteSummary { accepted: self.accepted, count: self.head.count(), seen }
    }
}
