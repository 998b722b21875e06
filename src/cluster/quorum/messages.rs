//! The messages on a stream of [RPCs](super::forward).

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use kvs_core::model::TextPrefix;
use kvs_core::proto::quorum::{Ballot, ConfigId, Register, Voter};
use kvs_store::{Answer, StrongBatch, StrongRequest};

/// Its format is frozen.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Rpc {
    /// From a node that does not vote. It is sent once, and the voter treats it as its own.
    Request(Register, Box<StrongRequest>),
    /// From a voter. It may be sent to several, and be proposed by the sender too.
    Batch(Register, Arc<StrongBatch>),
    /// See [`QuorumShared::find_registers`](super::QuorumShared::find_registers).
    Registers(TextPrefix),
    /// To check that a majority of these nodes answers.
    Reach(Vec<Voter>),
    /// To fetch the registers ahead of a change of voters.
    Fetch,
    /// Like [`Self::Request`], but the voter keeps the reply.
    Write {
        id: WriteId,
        register: Register,
        request: Box<StrongRequest>,
        /// Earlier writes whose replies have arrived.
        answered: Vec<WriteId>,
    },
    /// For the reply to a write. If the voter has not received the write yet, it will decline it.
    Outcome(WriteId),
    /// From a voter that is stopping. The receiver sends it no more requests, and replies once the
    /// earlier ones are answered.
    Drain,
}

/// Its format is frozen.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum RpcReply {
    /// The node has done nothing that could still take effect, unless the RPC was a batch.
    Declined,
    /// For each request its answer, or `None` if it has to be made again.
    Answers(Vec<Option<Answer>>),
    Registers(Vec<Register>),
    Done,
    NoQuorum(String),
    OutcomeUnknown,
    /// Answers [`Rpc::Outcome`] for a write that was declined. [`Self::Declined`] would only be about
    /// the question.
    NoEffect,
}

/// Its format is frozen.
#[derive(Serialize, Deserialize)]
pub(super) enum RpcMessage {
    Call {
        number: u64,
        config: ConfigId,
        /// The receiver's uptime after which nothing may be proposed for it. A duration would not
        /// include the time in transit, and wall clocks can be wrong.
        deadline: u64,
        rpc: Rpc,
    },
    Reply(u64, RpcReply),
    Health(VoterHealth),
    /// The receiver lacks the state with this ballot, which is so large that it has to
    /// [fetch](super::catch_up) it.
    CatchUp(Register, Ballot),
    /// Two processes have run as this voter. Needs protocol 14.
    CopiedVoter {
        /// Identifies the generation in which that happened. Two rival foundings can share a number.
        seed: u64,
        name: String,
    },
}

/// Its format is frozen.
#[derive(Serialize, Deserialize)]
pub(super) struct RpcFrame {
    /// The sender's monotonic clock, in milliseconds since it started.
    pub(super) uptime: u64,
    pub(super) messages: Vec<bytes::Bytes>,
}

/// Names one relayed write at one voter.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct WriteId {
    /// The voter's uptime at which it forgets the write. It cannot begin the write any later.
    pub(super) expires: u64,
    pub(super) random: [u8; 16],
}

/// What a voter can do for strong requests.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VoterHealth {
    /// It has the registers, a working disk and a good clock.
    pub(super) can_vote: bool,
    /// It is connected to a majority of the voters.
    pub(super) reaches_majority: bool,
    /// It is connected to a majority that can vote, and has room to publish writes.
    pub(super) can_decide: bool,
    /// How long its disk takes for a commit.
    pub(super) commit_time: Duration,
    /// How many voters it reaches only over a slow link, or not at all. This is `None` unless it
    /// has a fast majority without them.
    pub(super) bad_links: Option<usize>,
}

impl VoterHealth {
    /// This holds until a voter says otherwise.
    pub(super) const ASSUMED: Self = Self {
        can_vote: true,
        reaches_majority: true,
        can_decide: true,
        commit_time: Duration::ZERO,
        bad_links: Some(0),
    };
}
