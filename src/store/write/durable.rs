//! What a group has made durable, which memory then follows; or why it was not committed.

use bytes::Bytes;

use super::view::Leaf;
use crate::model::Key;
use crate::store::audit::queue::AuditQueue;
use crate::store::context::Learnt;
use crate::store::disk::layout::Extent;
use crate::store::due::Due;
use crate::store::feed::WindowChange;
use crate::store::{Causal, NodeMode, ReadError};

/// Why a group was not committed.
pub(super) enum CommitError {
    /// Nothing of it was written.
    Nothing(ReadError),
    /// Whether it was written is unknown until the store is opened again.
    Unknown(ReadError),
    /// Unknown, too, for want of a file descriptor, which opening the store again gives back: the
    /// group was written if the feed then holds the position `at`.
    NoDescriptor { error: ReadError, at: u64 },
}

/// The record of one key before and after a group.
pub(in crate::store) struct RecordDelta {
    pub key: Key,
    pub old: Option<Leaf>,
    pub new: Option<Leaf>,
}

/// What a group has made durable, and what memory must follow.
#[derive(Default)]
pub(in crate::store) struct Durable {
    pub deltas: Vec<RecordDelta>,
    /// The new entries of these records; `None` where one is gone.
    pub entries: Vec<(Key, Option<Bytes>)>,
    pub feed: WindowChange,
    /// Which remembered requests there are, where that changed.
    pub requests: Option<Extent>,
    /// Which reports of superseded writes there are, where that changed.
    pub reports: Option<Extent>,
    /// The new ones among them.
    pub superseded: Vec<Causal>,
    pub learnt: Learnt,
    /// What the store holds of the audit log, where that changed.
    pub audit: Option<AuditQueue>,
    /// The mode of the node, where it was written.
    pub mode: Option<NodeMode>,
    pub due: Due,
}
