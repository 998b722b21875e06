//! The store's error types.

use uuid::Uuid;

use super::engine::StorageError;
use super::types::{CURRENT_BYTES_MAX, Entry};
use kvs_core::model::patch::PatchError;
use kvs_core::model::{Dot, Header, Key};

/// Why a write failed. Nothing was changed, except possibly for [`Self::OutcomeUnknown`].
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// A condition does not hold.
    #[error("the condition does not hold")]
    PreconditionFailed {
        /// The live value at the time. Its bytes are included up to
        /// [`CURRENT_BYTES_MAX`].
        current: Option<Box<Entry>>,
    },
    /// Internal: the conditions of a waiting strong request do not hold yet. It has the header of the
    /// live value, if there is just one.
    #[error("the condition does not hold yet")]
    NotYet(Option<Box<Header>>),
    /// There is no live value to delete or to touch.
    #[error("no live value")]
    NotFound,
    /// The client's uuid is already used by a different remembered request, by a version that this
    /// node generated, or by the expected version.
    #[error("the uuid belongs to another request")]
    OtherRequest,
    /// A version of the key already has the client's uuid, but this node does not remember the
    /// request. It has the dot of the key's current record.
    #[error("a write with this uuid has already been stored")]
    AlreadyStored(Dot),
    /// The request exceeds [`Txn::content_bytes_max`](super::Txn::content_bytes_max) or
    /// [`Settings::compared_bytes_max`](super::Settings::compared_bytes_max).
    #[error("the combined size of the values is too large")]
    ContentTooLarge,
    /// The patch cannot be applied, or the value is not JSON.
    #[error("{0}")]
    Patch(PatchError),
    /// A `test` operation in the patch failed.
    #[error("a test in the patch failed")]
    TestFailed {
        /// Its index in the patch.
        operation: usize,
        /// The live value, as in [`Self::PreconditionFailed`].
        current: Option<Box<Entry>>,
    },
    /// The patched value would exceed this many bytes.
    #[error("the patched value would be larger than {0} bytes")]
    ValueTooLarge(usize),
    /// Internal: the patch is too expensive for the writer and must be prepared first.
    #[error("the value is too large to patch right now")]
    PatchNeedsWork,
    /// One operation failed, so the whole transaction was rejected.
    #[error("operation {operation}: {why}")]
    InOperation {
        /// Its index in the branch that ran.
        operation: usize,
        /// The operation's key.
        key: Key,
        /// The operation's error.
        why: Box<WriteError>,
    },
    /// A local write or a prefix delete names a key under `strong/`, or a transaction names one
    /// together with keys outside its group.
    #[error("only a quorum can write under strong/")]
    StrongKey,
    /// The write would make the strong keys in its register too large. These are the largest.
    #[error("the key's register is full")]
    RegisterFull(Vec<Key>),
    /// A strong request has a uuid that is older than what its register remembers. A client
    /// that has not sent it before can use this one instead.
    #[error("the uuid may have been used already")]
    UuidForgotten(Option<Uuid>),
    /// A strong request has a uuid that is dated in the future. This one would do.
    #[error("the uuid is dated in the future")]
    UuidAhead(Uuid),
    /// The node is overloaded and the write was queued for too long.
    #[error("this node is overloaded with writes")]
    Overloaded,
    /// The range has too many values to delete atomically.
    #[error("too many values to delete in one step")]
    RangeTooLarge,
    /// The node is in [`NodeMode::ReadOnly`](super::NodeMode::ReadOnly).
    #[error("this node is in read_only mode")]
    ReadOnly,
    /// The disk is full. Writes resume automatically once there is space.
    #[error("the disk is full, and nothing was written: {0}")]
    StorageFull(String),
    /// The node is stopping.
    #[error("the node is shutting down")]
    ShuttingDown,
    /// Storage failed before the commit.
    #[error("storage failed, and nothing was written: {0}")]
    Failed(StorageError),
    /// Storage failed during the commit: the write may or may not have happened.
    #[error("storage failed, and the outcome of the write is unknown: {0}")]
    OutcomeUnknown(String),
}

impl WriteError {
    /// Returns the current value in a rejection, if it is small enough to include its bytes.
    pub(super) fn current_to_fill(&mut self) -> Option<&mut Entry> {
        let (Self::PreconditionFailed { current } | Self::TestFailed { current, .. }) = self else {
            return None;
        };
        current.as_deref_mut().filter(|entry| entry.header.content.size() <= CURRENT_BYTES_MAX)
    }

    /// The `outcome` label in the writes metric.
    pub(super) fn label(&self) -> &'static str {
        match self {
            Self::PreconditionFailed { .. } | Self::TestFailed { .. } | Self::NotYet(_) => {
                "precondition_failed"
            }
            Self::InOperation { why, .. } => why.label(),
            Self::Overloaded => "crowded",
            Self::NotFound => "not_found",
            Self::Patch(_) => "misfit",
            Self::OtherRequest | Self::UuidForgotten(_) | Self::UuidAhead(_) => "other_request",
            Self::AlreadyStored(_) => "already_stored",
            Self::StrongKey => "strong_prefix",
            Self::ContentTooLarge
            | Self::RegisterFull(_)
            | Self::RangeTooLarge
            | Self::PatchNeedsWork
            | Self::ValueTooLarge(_) => "too_much",
            Self::ReadOnly => "read_only",
            Self::ShuttingDown | Self::StorageFull(_) | Self::Failed(_) => "failed",
            Self::OutcomeUnknown(_) => "unknown",
        }
    }
}

impl From<StorageError> for WriteError {
    fn from(error: StorageError) -> Self {
        Self::Failed(error)
    }
}
