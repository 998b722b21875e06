//! The data and messages of CASPaxos (Rystsov, arXiv:1802.07000), which decides the strong keys.
//!
//! The keys hash into [`Register`]s. To change one, a node asks a majority of the voters to promise
//! a [`Ballot`], takes the newest [`State`] that they report, changes it, and asks a majority to
//! accept the result. Any node can do that at any time, so there is no leader and no log.
//!
//! This module has the voter's rule ([`Vote`]), the state, the [`Roster`] of voters and the
//! messages. The proposer is in [`crate::quorum`].

mod message;
mod roster;
mod state;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::context::Run;
use crate::model::{Invalid, Key};
pub use message::{Page, Question, Questions, Replies, Reply, Topic, VoterStatus};
pub use roster::{Roster, RosterId, Voter};
pub use state::{Mark, STATE_BYTES_MAX, STRONG_VALUE_BYTES_MAX, State};

/// The number of registers for keys.
const REGISTERS: u16 = 4096;

/// A share of the strong keys that is decided as one value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "u16")]
pub struct Register(u16);

impl Register {
    /// The lowest register.
    pub const FIRST: Self = Self(0);
    /// The register that decides the next roster. It has no keys.
    pub const ROSTER: Self = Self(REGISTERS);

    /// Returns the register that contains `key`.
    #[must_use]
    pub fn of(key: &Key) -> Self {
        let [low, high, ..] = *blake3::hash(key.as_bytes()).as_bytes();
        Self(u16::from_le_bytes([low, high]) % REGISTERS)
    }

    /// Returns every register but [`Self::ROSTER`].
    pub fn for_keys() -> impl Iterator<Item = Self> {
        (0..REGISTERS).map(Self)
    }

    /// Its number, from 0 to 4,096.
    #[must_use]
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
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ballot {
    /// The epoch of the roster that it was made under.
    pub epoch: u64,
    /// Rises with each prepare.
    pub round: u64,
    /// The random id of the proposer's process.
    pub process: u64,
    /// Rises with each state that is proposed under the same promise.
    pub step: u64,
}

/// A state that is proposed for a register, or that a voter has accepted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// Its ballot.
    pub ballot: Ballot,
    /// See [`State::writes`].
    pub writes: Option<Run>,
    /// The encoded [`State`]. Voters do not look inside.
    pub state: Bytes,
}

/// What a voter has said about one register, without the accepted state itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    /// The highest ballot that it has promised or accepted.
    pub promised: Ballot,
    /// The ballot of the accepted proposal.
    pub accepted: Option<Ballot>,
    /// The writes of that proposal.
    pub writes: Option<Run>,
}

impl Vote {
    /// Promises to accept nothing below `ballot`. Returns `false` if it has to refuse.
    pub fn promise(&mut self, ballot: Ballot) -> bool {
        let is_higher = ballot > self.promised;
        self.promised = self.promised.max(ballot);
        is_higher
    }

    /// Accepts a proposal. Returns `false` if a promise forbids that.
    pub fn accept(&mut self, proposal: &Proposal) -> bool {
        let is_allowed = proposal.ballot >= self.promised;
        if is_allowed {
            self.adopt(proposal);
        }
        is_allowed
    }

    /// Takes over what another voter has accepted. Returns `false` if that is not newer.
    pub fn adopt(&mut self, proposal: &Proposal) -> bool {
        let is_newer = Some(proposal.ballot) > self.accepted;
        if is_newer {
            self.promised = self.promised.max(proposal.ballot);
            self.accepted = Some(proposal.ballot);
            self.writes = proposal.writes;
        }
        is_newer
    }
}
