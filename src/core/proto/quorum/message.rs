//! The messages on a quorum stream. The side that opened it sends [`VoterRequests`] and waits for the
//! [`VoterReplies`] before it sends more.

use serde::{Deserialize, Serialize};

use super::{Ballot, ConfigId, Proposal, Register, VoterConfig};
use crate::model::{TextPrefix, Timestamp};
use crate::proto::list::list;

/// A frame for a voter.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterRequests {
    /// The sender's configuration and [`VoterStatus::ready`], in the first frame and after each
    /// change.
    pub view: Option<(VoterConfig, u64)>,
    /// Whether the sender's disk or clock keeps it from deciding requests.
    pub is_unfit: bool,
    /// The requests.
    #[serde(deserialize_with = "list")]
    pub requests: Vec<VoterRequest>,
}

/// A frame from a voter.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterReplies {
    /// The voter's clock when it sent the frame.
    pub clock: Timestamp,
    /// Its monotonic clock, in milliseconds since it started.
    pub uptime: u64,
    /// In the order of the requests. If the frame is full, the rest have to be sent again.
    #[serde(deserialize_with = "list")]
    pub replies: Vec<VoterReply>,
}

/// One request to a voter.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterRequest {
    /// The configuration that the sender is working under.
    pub config: ConfigId,
    /// What it wants.
    pub kind: RequestKind,
}

/// What a voter can be asked.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestKind {
    /// Which ballot it has accepted.
    Read(Register),
    /// Keeps the number of a retired request.
    Reserved1,
    /// To accept a proposal.
    Accept(Register, Box<Proposal>),
    /// Which registers may contain keys under a prefix.
    Registers(TextPrefix),
    /// Whether it votes. Any node answers this, under any configuration, unless it is leaving.
    Status,
    /// For its accepted states from register `from` on, unless the sender has them or newer ones.
    Fetch {
        /// The first register.
        from: Register,
        /// The ballots that the sender has accepted.
        #[serde(deserialize_with = "list")]
        known: Vec<(Register, Ballot)>,
    },
    /// To promise a ballot, and to say which it has accepted.
    BoundedPrepare {
        /// The register.
        register: Register,
        /// The ballot to promise.
        ballot: Ballot,
        /// The ballot that the sender has accepted. A voter with a higher one sends its state,
        /// unless that is [large](Proposal::is_large).
        known: Option<Ballot>,
    },
    /// How many writes it has accepted in each register.
    Counts {
        /// The position in an earlier reply of the same process, or 0. The voter leaves out the
        /// registers that have not changed since.
        since: u64,
    },
}

/// A voter's reply.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VoterReply {
    /// It cannot answer now. It may have another configuration, still be fetching, or have a disk
    /// failure.
    Unable,
    /// It has promised this higher ballot.
    Refused(Ballot),
    /// It lacks the base of the proposal, and needs a whole state.
    Behind,
    /// It has accepted the proposal.
    Accepted,
    /// Grants a read, or a prepare with the whole state if the sender lacks it.
    Shown(VoteSummary, Option<Box<Proposal>>),
    /// Answers [`RequestKind::Registers`].
    Registers(#[serde(deserialize_with = "list")] Vec<Register>),
    /// Answers [`RequestKind::Status`].
    Status(VoterStatus),
    /// Answers [`RequestKind::Fetch`].
    Page(StatePage),
    /// Answers [`RequestKind::Counts`] with the present position, and the counts.
    Counts(u64, #[serde(deserialize_with = "list")] Vec<(Register, u64)>),
}

/// How far a voter has come with a register.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteSummary {
    /// The ballot that it has accepted.
    pub accepted: Option<Ballot>,
    /// The number of writes in that state.
    pub count: u64,
    /// The number of the latest write that its replica has seen. Only chosen writes reach a
    /// replica.
    pub seen: u64,
}

/// A node's part in the quorum.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterStatus {
    /// The configuration that it has stored.
    pub config: ConfigId,
    /// The latest epoch in which it had all registers, or 0.
    pub ready: u64,
    /// Whether it has found a register that lacks writes which were chosen.
    pub votes_lost: bool,
}

/// Some of a voter's accepted states.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatePage {
    /// The whole states, in the order of their registers.
    #[serde(deserialize_with = "list")]
    pub proposals: Vec<(Register, Proposal)>,
    /// Where to continue, or `None` at the end.
    pub next: Option<Register>,
}

impl VoterRequest {
    /// Estimates the encoded size.
    pub fn size(&self) -> usize {
        64 + match &self.kind {
            RequestKind::Accept(_, proposal) => proposal.size(),
            RequestKind::Registers(prefix) => prefix.as_str().len(),
            RequestKind::Fetch { known, .. } => 40 * known.len(),
            RequestKind::Read(_)
            | RequestKind::Reserved1
            | RequestKind::BoundedPrepare { .. }
            | RequestKind::Counts { .. }
            | RequestKind::Status => 0,
        }
    }
}

impl VoterReply {
    /// Estimates the encoded size. A register in a list counts for enough that a frame also stays
    /// within the limit on items.
    pub fn size(&self) -> usize {
        64 + match self {
            Self::Shown(_, proposal) => proposal.as_deref().map_or(0, Proposal::size),
            Self::Registers(registers) => 256 * registers.len(),
            Self::Counts(_, counts) => 256 * counts.len(),
            Self::Page(page) => page.proposals.iter().map(|(_, proposal)| proposal.size()).sum(),
            Self::Unable | Self::Refused(_) | Self::Behind | Self::Accepted | Self::Status(_) => 0,
        }
    }
}
