//! The requests to a register, and their responses. Both are sent between nodes.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::types::{Change, Entry, Lifetime, Txn, TxnDone, Write, WriteError};
use kvs_core::model::patch::PatchError;
use kvs_core::model::{Header, Key, NodeId, Receipt, Record, TextPrefix, Timestamp, Version};
use kvs_core::proto::quorum::{ConfigId, VoterConfig};

/// A register stores why a patch has failed, and that text quotes a path of any length.
const MISFIT_CHARS_MAX: usize = 256;

/// Some of the keys of a register.
///
/// Its format is frozen.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Selection {
    /// One key.
    Key(Key),
    /// Those that start with a text.
    Starting(TextPrefix),
    /// Several keys.
    Keys(BTreeSet<Key>),
}

/// Something for one register to decide.
///
/// Its format is frozen.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Task {
    /// Returns values.
    Read(Selection),
    /// Changes one key.
    Write(Write),
    /// Runs a transaction on the keys of a group.
    Txn(Txn),
    /// Nothing. The attempt finishes what a dead proposer has left, and brings all voters up to date.
    Settle,
    /// Makes the replicas show what the register has, although one has an orphan with this
    /// timestamp.
    Correct(Key, Timestamp),
    /// Proposes a successor to the configuration with this id, unless one has been chosen already.
    Elect(ConfigId, Box<VoterConfig>),
}

/// A task, and what the node that the client asked has to add.
///
/// Its format is frozen.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StrongRequest {
    /// The task.
    pub task: Task,
    /// That node, or the site that has forwarded the request to it.
    pub origin: NodeId,
    /// Whether it accepts the changes. If not, only a retry can succeed.
    pub is_admitted: bool,
    /// Whether it will be made again if a condition fails. It then gets [`WriteError::NotYet`].
    pub is_waiting: bool,
}

/// The requests that a voter has gathered for one register. It has one batch under way at a time.
///
/// The register remembers the number of each voter's last batch, so a batch takes effect once,
/// however many copies of it are proposed.
///
/// Its format is frozen.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StrongBatch {
    /// The voter.
    pub voter: NodeId,
    /// The [start](crate::Votes::next_incarnation) of its process, and a counter.
    pub number: (u64, u64),
    /// The seed and epoch of its configuration at the time.
    pub made_in: (u64, u64),
    /// The requests.
    pub requests: Vec<StrongRequest>,
}

/// What has become of a request.
///
/// Its format is frozen.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Answer {
    /// What the client is told.
    pub verdict: Verdict,
    /// The version that the request has written, unless it was a retry.
    pub version: Option<Version>,
    /// The records that it has written, for a node whose replica may not have them yet.
    pub records: Vec<(Key, Record)>,
}

/// The result of a task.
///
/// Its format is frozen.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Verdict {
    /// Answers [`Task::Read`].
    Values(Vec<(Key, Record)>),
    /// Answers [`Task::Write`].
    Written(Receipt),
    /// Answers [`Task::Txn`].
    Ran(TxnDone),
    /// Answers the other tasks.
    Done,
    /// Nothing was changed. In a transaction, this may name the operation that failed.
    Refused(Option<(usize, Key)>, StrongRefusal),
}

/// The kinds of [`WriteError`] that a register can answer with.
///
/// Its format is frozen.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each is described at its `WriteError`")]
pub enum StrongRefusal {
    PreconditionFailed(Option<Box<Entry>>),
    TestFailed(usize, Option<Box<Entry>>),
    NotFound,
    OtherRequest,
    UuidForgotten(Option<Uuid>),
    UuidAhead(Uuid),
    ContentTooLarge,
    ValueTooLarge(usize),
    Patch(PatchError),
    RegisterFull(Vec<Key>),
    NotAdmitted,
    NotYet(Option<Box<Header>>),
}

impl Task {
    /// The changes that it may make.
    pub(crate) fn changes(&self) -> Vec<&Change> {
        match self {
            Self::Write(write) => vec![&write.change],
            Self::Txn(txn) => txn.changes().collect(),
            Self::Read(_) | Self::Settle | Self::Correct(..) | Self::Elect(..) => Vec::new(),
        }
    }

    /// Whether it must not be decided twice.
    pub fn is_write(&self) -> bool {
        matches!(self, Self::Write(_) | Self::Txn(_))
    }

    /// Whether it has a client's uuid, and so may be a retry.
    pub fn has_uuid(&self) -> bool {
        self.uuid().is_some()
    }

    /// Whether no retry can make it write twice. The register refuses a version 7 uuid that it may
    /// have forgotten, but cannot tell that of other kinds.
    pub fn is_idempotent(&self) -> bool {
        self.uuid().is_some_and(|uuid| uuid.get_version() == Some(uuid::Version::SortRand))
    }

    fn uuid(&self) -> Option<Uuid> {
        match self {
            Self::Write(write) => write.uuid,
            Self::Txn(txn) => txn.uuid,
            Self::Read(_) | Self::Settle | Self::Correct(..) | Self::Elect(..) => None,
        }
    }

    /// Whether it matters to the caller if the outcome is unknown.
    pub fn has_effect(&self) -> bool {
        self.is_write() || matches!(self, Self::Elect(..))
    }

    /// Its encoded size.
    pub fn size(&self) -> usize {
        let mut size = bincode::enc::write::SizeWriter::default();
        // Counting cannot fail.
        let _ = bincode::serde::encode_into_writer(self, &mut size, bincode::config::standard());
        size.bytes_written
    }
}

impl StrongBatch {
    /// Whether the register still knows if it has applied this batch. It forgets a voter two epochs
    /// after its last one.
    pub fn is_valid_under(&self, config: &VoterConfig) -> bool {
        let (seed, epoch) = self.made_in;
        seed == config.seed && config.epoch <= epoch.saturating_add(1) && config.names(self.voter)
    }

    /// Whether it may give a value a time to live.
    pub fn sets_lifetime(&self) -> bool {
        self.changes().any(|change| {
            let lifetime = match change {
                Change::Put { lifetime, .. } | Change::Touch(lifetime) => *lifetime,
                Change::Patch(change) => change.lifetime,
                Change::Delete => Lifetime::Unbounded,
            };
            matches!(lifetime, Lifetime::For(_))
        })
    }

    pub(crate) fn changes(&self) -> impl Iterator<Item = &Change> {
        self.requests.iter().flat_map(|request| request.task.changes())
    }
}

impl Verdict {
    /// Converts a rejection. Any other error is returned as it is.
    pub(super) fn of_error(error: WriteError) -> Result<Self, WriteError> {
        let (operation, error) = match error {
            WriteError::InOperation { operation, key, why } => (Some((operation, key)), *why),
            error => (None, error),
        };
        let refusal = match error {
            WriteError::PreconditionFailed { current } => {
                StrongRefusal::PreconditionFailed(current)
            }
            WriteError::TestFailed { operation, current } => {
                StrongRefusal::TestFailed(operation, current)
            }
            WriteError::NotYet(current) => StrongRefusal::NotYet(current),
            WriteError::NotFound => StrongRefusal::NotFound,
            WriteError::OtherRequest => StrongRefusal::OtherRequest,
            WriteError::UuidForgotten(fresh) => StrongRefusal::UuidForgotten(fresh),
            WriteError::UuidAhead(fresh) => StrongRefusal::UuidAhead(fresh),
            WriteError::ContentTooLarge => StrongRefusal::ContentTooLarge,
            WriteError::ValueTooLarge(bytes) => StrongRefusal::ValueTooLarge(bytes),
            WriteError::Patch(PatchError::Misfit(at, why)) => {
                let why = why.chars().take(MISFIT_CHARS_MAX).collect();
                StrongRefusal::Patch(PatchError::Misfit(at, why))
            }
            WriteError::Patch(error) => StrongRefusal::Patch(error),
            WriteError::RegisterFull(keys) => StrongRefusal::RegisterFull(keys),
            WriteError::ReadOnly => StrongRefusal::NotAdmitted,
            error => return Err(error),
        };
        Ok(Self::Refused(operation, refusal))
    }

    /// Turns a refusal into its error.
    ///
    /// # Errors
    /// Fails with [`WriteError::ReadOnly`] if the request was not admitted, for whatever reason.
    pub fn into_result(self) -> Result<Self, WriteError> {
        let Self::Refused(operation, refusal) = self else { return Ok(self) };
        let why = match refusal {
            StrongRefusal::PreconditionFailed(current) => {
                WriteError::PreconditionFailed { current }
            }
            StrongRefusal::TestFailed(operation, current) => {
                WriteError::TestFailed { operation, current }
            }
            StrongRefusal::NotYet(current) => WriteError::NotYet(current),
            StrongRefusal::NotFound => WriteError::NotFound,
            StrongRefusal::OtherRequest => WriteError::OtherRequest,
            StrongRefusal::UuidForgotten(fresh) => WriteError::UuidForgotten(fresh),
            StrongRefusal::UuidAhead(fresh) => WriteError::UuidAhead(fresh),
            StrongRefusal::ContentTooLarge => WriteError::ContentTooLarge,
            StrongRefusal::ValueTooLarge(bytes) => WriteError::ValueTooLarge(bytes),
            StrongRefusal::Patch(error) => WriteError::Patch(error),
            StrongRefusal::RegisterFull(keys) => WriteError::RegisterFull(keys),
            StrongRefusal::NotAdmitted => WriteError::ReadOnly,
        };
        Err(match operation {
            Some((operation, key)) => why.in_operation(operation, key),
            None => why,
        })
    }

    /// Whether every other try of the request has to get it too. A limit or a wait can pass.
    pub fn is_final(&self) -> bool {
        use StrongRefusal::{NotFound, Patch, PreconditionFailed, TestFailed, ValueTooLarge};
        let Self::Refused(_, why) = self else { return true };
        matches!(
            why,
            PreconditionFailed(_) | TestFailed(..) | NotFound | Patch(_) | ValueTooLarge(_)
        )
    }

    /// If a condition or a patch's test has failed, returns the value that it failed on.
    pub(super) fn failed_on(&mut self) -> Option<&mut Option<Box<Entry>>> {
        use StrongRefusal::{PreconditionFailed, TestFailed};
        let Self::Refused(_, PreconditionFailed(it) | TestFailed(_, it)) = self else {
            return None;
        };
        Some(it)
    }

    /// The number of value bytes it contains, and an allowance for the rest.
    pub(super) fn size(&self) -> usize {
        256 + match self {
            Self::Values(values) => values.iter().map(|(_, it)| 256 + it.body.len()).sum(),
            Self::Written(receipt) => receipt.patched.as_ref().map_or(0, bytes::Bytes::len),
            Self::Ran(done) => 256 * done.results.len() + done.content_bytes(),
            Self::Refused(
                _,
                StrongRefusal::PreconditionFailed(it) | StrongRefusal::TestFailed(_, it),
            ) => it.as_deref().map_or(0, Entry::content_bytes),
            Self::Done | Self::Refused(..) => 0,
        }
    }
}

impl From<Verdict> for Answer {
    fn from(verdict: Verdict) -> Self {
        Self { verdict, version: None, records: Vec::new() }
    }
}
