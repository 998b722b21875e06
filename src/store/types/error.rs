//! The store's error types.

use std::io;
use std::path::PathBuf;

use uuid::Uuid;

use super::{CURRENT_BYTES_MAX, Entry};
use crate::engine::{OpenError, StorageError};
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
    /// The request exceeds [`Txn::content_bytes_max`](crate::Txn::content_bytes_max) or
    /// [`Settings::compared_bytes_max`](crate::Settings::compared_bytes_max).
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
    /// The node is in [`NodeMode::ReadOnly`](crate::NodeMode::ReadOnly).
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
    /// Attributes this error to one operation of a transaction.
    pub(crate) fn in_operation(self, operation: usize, key: Key) -> Self {
        Self::InOperation { operation, key, why: Box::new(self) }
    }

    /// Returns the current value in a rejection, if it is small enough to include its bytes.
    pub(crate) fn current_to_fill(&mut self) -> Option<&mut Entry> {
        let (Self::PreconditionFailed { current } | Self::TestFailed { current, .. }) = self else {
            return None;
        };
        current.as_deref_mut().filter(|entry| entry.header.content.size() <= CURRENT_BYTES_MAX)
    }

    /// The `outcome` label in the writes metric.
    pub(crate) fn label(&self) -> &'static str {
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

/// Deducts a value's size from the remainder of `Txn::content_bytes_max`.
pub(crate) fn charge(header: &Header, bytes_left: &mut usize) -> Result<(), WriteError> {
    let size = usize::try_from(header.content.size()).unwrap_or(usize::MAX);
    *bytes_left = bytes_left.checked_sub(size).ok_or(WriteError::ContentTooLarge)?;
    Ok(())
}

/// Why storage is not accepting writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StorageFault {
    /// The data directory is missing or has been replaced. Reads may fail too.
    #[error("the data directory is gone or has been replaced; put it back or restart the node")]
    Gone,
    /// The disk is full.
    #[error("the disk is full; this node only serves reads until space is freed")]
    Full,
    /// Free space is below the configured reserve. Deletes are still accepted.
    // Anybody can read this text, and the free space would reveal the size of each write.
    #[error(
        "the free disk space is less than storage.free_bytes_min ({free_bytes_min}); until space \
         is freed, this node only serves reads and deletes, and other merges are paused"
    )]
    Low {
        /// The configured reserve, in bytes.
        free_bytes_min: u64,
    },
    /// Storage failed and is being reopened.
    #[error("storage failed; writes are rejected until it has been reopened")]
    Failed,
    /// Storage is damaged. It is being repaired, or cannot be.
    #[error(
        "the data files are damaged; if this node does not repair itself, its log says why and how \
         to run `kvs repair`"
    )]
    Damaged,
}

/// What is wrong with a node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotReady {
    /// It is empty, or has only a part of the data.
    #[error("this node is waiting for its initial sync")]
    Syncing,
    /// It has come into a cluster with a quorum of its own. The text says what to do.
    #[error("{0}")]
    Foreign(String),
    /// Its storage takes no writes.
    #[error("{0}")]
    Storage(StorageFault),
    /// A commit has not returned.
    #[error("this node's disk is not responding; check the device and the system's log")]
    Hanging,
    /// Its probe reads keep failing, or one hangs.
    #[error("this node's disk fails its reads; check the device and the system's log")]
    Unreadable,
    /// Its clock is wrong, in the way described.
    #[error("{0}")]
    Clock(String),
    /// It is handing over its writes.
    #[error("this node is leaving the cluster")]
    Leaving,
}

/// Why a backup or restore failed. It may leave a `.partial` directory behind, which the next
/// attempt removes.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The node may lack data, and its backup would push out a good one.
    #[error(transparent)]
    NotReady(#[from] NotReady),
    /// A backup with this name already exists.
    #[error("{0} already exists; choose another name")]
    Exists(PathBuf),
    /// The backup's disk has stopped answering.
    #[error("backup.dir is not responding; check its device or its mount")]
    Stalled,
    /// The backup would stop the node's writes.
    #[error(
        "a backup would leave less than storage.free_bytes_min on the data's disk; make room, lower \
         backup.keep, or put backup.dir on another disk"
    )]
    NoRoom,
    /// The database cannot be copied, or its copy cannot be read.
    #[error("cannot copy the database: {0}")]
    Engine(#[from] StorageError),
    /// A file or directory cannot be read or written.
    #[error(transparent)]
    File(#[from] io::Error),
    /// The copy cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The directory has no usable manifest.
    #[error(
        "{0} is not a backup: `backup.json` is missing, damaged or from a newer version of kvs; \
         use a directory created by `kvs backup`"
    )]
    NoBackup(PathBuf),
    /// A backup was given in place of a data directory.
    #[error(
        "{0} is a backup, and changing it would ruin it; run `kvs restore {0} --data-dir DIR`, or \
         if it is damaged, run `kvs repair` on a copy without `backup.json`"
    )]
    IsBackup(PathBuf),
    /// A file in the backup does not match the manifest.
    #[error("{0} is {1}; use another backup")]
    Damaged(PathBuf, &'static str),
    /// The restore target already contains a database.
    #[error("{0} already contains a node's data; use an empty directory")]
    NotEmpty(PathBuf),
    /// The new cluster would have the same id as the old one.
    #[error(
        "this secret file belongs to the cluster that was backed up; create a new one with `kvs \
         gossip-key new` so that old members cannot join the new cluster"
    )]
    SameCluster,
    /// The node's data failed verification.
    #[error("found {found} inconsistent entries (first: {first}); see `kvs verify`")]
    Disagrees {
        /// The number of inconsistent entries.
        found: u64,
        /// The first inconsistency.
        first: String,
    },
}
