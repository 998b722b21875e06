//! Why the store refuses a write, or cannot read.

use super::ask::Entry;
use super::engine::EngineError;
use crate::model::Key;
use crate::model::patch::PatchError;

/// Why a write was refused. Unless a variant says otherwise, nothing changed.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// A condition does not hold.
    #[error("the condition does not hold")]
    PreconditionFailed {
        /// The live value at the moment of the decision, with its bytes up to
        /// [`CURRENT_BYTES_MAX`](super::CURRENT_BYTES_MAX).
        current: Option<Box<Entry>>,
    },
    /// There is no live value to delete or to touch.
    #[error("no live value")]
    NotFound,
    /// The client's uuid is taken: by another request that is still remembered, by a version of the
    /// key that this node gave it to, or by the version that the request expects.
    #[error("the uuid belongs to another request")]
    OtherRequest,
    /// The reads of a transaction give more than
    /// [`Txn::content_bytes_max`](super::Txn::content_bytes_max), or its conditions look into more
    /// than [`Settings::compared_bytes_max`](super::Settings::compared_bytes_max).
    #[error("the contents are too large together")]
    ContentTooLarge,
    /// A patch does not fit the value, or that is no JSON.
    #[error("{0}")]
    Patch(PatchError),
    /// A `test` of a patch does not hold.
    #[error("a test of the patch does not hold")]
    TestFailed {
        /// The number of the operation.
        operation: usize,
        /// The live value, as in [`Self::PreconditionFailed`].
        current: Option<Box<Entry>>,
    },
    /// A patch would make a value of more than this many bytes.
    #[error("the patched value would be larger than {0} bytes")]
    ValueTooLarge(usize),
    /// The value is too large to be patched by the writer; it must be made before.
    #[error("the value is too large to be patched now")]
    PatchNeedsWork,
    /// An operation of a transaction refuses all of it.
    #[error("operation {operation}: {why}")]
    InOperation {
        /// The number of the operation, in the list that was to be done.
        operation: usize,
        /// The key of the operation.
        key: Key,
        /// Why.
        why: Box<WriteError>,
    },
    /// More writes come than this node can do, and this one has waited for a while.
    #[error("more writes come than this node can do")]
    Crowded,
    /// More values lie in a range than may be deleted in one step.
    #[error("too many values are to be deleted in one step")]
    RangeTooLarge,
    /// The mode of this node is [`NodeMode::ReadOnly`](super::NodeMode::ReadOnly).
    #[error("the mode of this node is read_only")]
    ReadOnly,
    /// The disk is full. The node accepts writes again by itself once there is room.
    #[error("the disk is full, and nothing was written: {0}")]
    StorageFull(String),
    /// The node is stopping.
    #[error("the node is shutting down")]
    ShuttingDown,
    /// Reading failed before the decision.
    #[error("storage failed, and nothing was written: {0}")]
    Failed(ReadError),
    /// Storage failed during the commit: the write may or may not have happened.
    #[error("storage failed, and whether the write took place is unknown: {0}")]
    OutcomeUnknown(String),
}

impl WriteError {
    /// Its name in the metric of writes.
    pub(super) fn label(&self) -> &'static str {
        match self {
            Self::PreconditionFailed { .. } | Self::TestFailed { .. } => "precondition_failed",
            Self::InOperation { why, .. } => why.label(),
            Self::Crowded => "crowded",
            Self::NotFound => "not_found",
            Self::Patch(_) => "misfit",
            Self::OtherRequest => "other_request",
            Self::ContentTooLarge
            | Self::RangeTooLarge
            | Self::PatchNeedsWork
            | Self::ValueTooLarge(_) => "too_much",
            Self::ReadOnly => "read_only",
            Self::ShuttingDown | Self::StorageFull(_) | Self::Failed(_) => "failed",
            Self::OutcomeUnknown(_) => "unknown",
        }
    }
}

/// Why a read failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ReadError {
    /// The engine failed.
    #[error("storage failed: {0}")]
    Engine(String),
    /// The process has no file descriptor left to open a file of the data.
    #[error("no file descriptor is left: {0}")]
    NoDescriptor(String),
    /// Storage failed earlier, and is being opened again.
    #[error("storage is being opened again")]
    Reopening,
    /// Storage cannot be opened until there is room on the disk.
    #[error("there is no room on the disk: {0}")]
    Full(String),
    /// The record cannot go to a peer before the next session has opened.
    #[error("a record was written by a clock that no peer has confirmed yet")]
    Unconfirmed,
    /// The disk holds other bytes than were written.
    #[error("the record of key {key:?} is damaged: {problem}")]
    Damaged {
        /// The key of the record, as far as it is readable, or what else was read.
        key: String,
        /// What is wrong.
        problem: String,
    },
}

impl ReadError {
    /// What `name` holds, or was to hold, has this `problem`.
    pub(super) fn damaged(name: &str, problem: impl Into<String>) -> Self {
        Self::Damaged { key: name.to_owned(), problem: problem.into() }
    }
}

impl From<EngineError> for ReadError {
    fn from(e: EngineError) -> Self {
        match e {
            EngineError::Full(error) => Self::Full(error),
            EngineError::NoDescriptor(error) => Self::NoDescriptor(error),
            EngineError::Reopening => Self::Reopening,
            EngineError::Failed(error) => Self::Engine(error),
            EngineError::Locked { .. } => Self::Engine(e.to_string()),
        }
    }
}
