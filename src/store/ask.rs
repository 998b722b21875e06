//! The requests that the store takes, and its answers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::feed::FeedPosition;
use crate::model::patch::{Patch, PatchError};
use crate::model::record::RecordHash;
use crate::model::{Condition, Content, ContentType, Header, Key, Timestamp};

/// The lifetime of a new value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub enum Lifetime {
    /// It lives until it is replaced.
    #[default]
    Unbounded,
    /// It expires when the live value that it replaces would have; without one, it lives until it
    /// is replaced.
    Keep,
    /// It expires this long after the write.
    For(Duration),
}

/// The change of one key that a client asks for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum Change {
    /// Puts a value, whether or not the key has one.
    Put {
        /// Type, size and hash of the value.
        content: Content,
        /// The value.
        #[serde(skip)]
        body: Bytes,
        /// When it expires.
        lifetime: Lifetime,
    },
    /// Replaces a live value by a tombstone.
    Delete,
    /// Edits a JSON value; a key without one counts as `{}`.
    Patch(Box<PatchChange>),
    /// Gives a live value a new lifetime.
    Touch(Lifetime),
}

/// A value that was made before the decision: of which record, `None` if there was no live value,
/// and what came of it.
pub(in crate::store) type MadeValue = (Option<RecordHash>, Result<(Content, Bytes), PatchError>);

/// A change that depends on the value that it replaces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PatchChange {
    /// The edit.
    pub patch: Arc<Patch>,
    /// When the new value expires.
    pub lifetime: Lifetime,
    /// How large the new value may be, in bytes.
    #[serde(skip)]
    pub value_bytes_max: usize,
    /// The new value, where it was made before the decision, and the record that it was made of.
    #[serde(skip)]
    pub(in crate::store) made: Option<MadeValue>,
}

impl PatchChange {
    /// A patch.
    #[must_use]
    pub fn new(patch: Patch, lifetime: Lifetime, value_bytes_max: usize) -> Self {
        Self { patch: Arc::new(patch), lifetime, value_bytes_max, made: None }
    }
}

impl Change {
    /// Puts `body`, and hashes it: about 1 ms for each MiB.
    #[must_use]
    pub fn put(content_type: ContentType, body: Bytes, lifetime: Lifetime) -> Self {
        Self::Put { content: Content::value(content_type, &body), body, lifetime }
    }
}

/// A client's write of one key.
#[derive(Clone, Debug)]
pub struct Write {
    /// The key to write.
    pub key: Key,
    /// The change to make.
    pub change: Change,
    /// All must hold, or the write is refused. Decided in one step with the write.
    pub conditions: Vec<Condition>,
    /// The uuid that the client gives the write; it becomes the version's. While it is remembered,
    /// the same write under the same uuid is made once and gets the same answer.
    pub uuid: Option<Uuid>,
}

/// A write that was accepted and is durable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Written {
    /// The new record's header.
    pub header: Header,
    /// Uuid and timestamp of the live value that it replaced, if there was one.
    pub previous: Option<(Uuid, Timestamp)>,
    /// What a patch has made. It is missing in the answer to a retry where it is large; the version
    /// names it.
    #[serde(skip)]
    pub patched: Option<Bytes>,
}

/// Writes and reads that are decided in one step: all or nothing.
#[derive(Clone, Debug)]
pub struct Txn {
    /// The conditions, each on its key.
    pub compare: Vec<(Key, Condition)>,
    /// The operations when all conditions hold, in order. No key may be written twice.
    pub success: Vec<Operation>,
    /// The operations when one does not hold, in order. No key may be written twice.
    pub failure: Vec<Operation>,
    /// The uuid that the client gives it, as in [`Write::uuid`]. All its writes share it.
    pub uuid: Option<Uuid>,
    /// How many bytes of content its reads and patches may give together; beyond, the transaction
    /// is refused. A retry is refused, too, where the first answer held more that this node still
    /// keeps.
    pub content_bytes_max: usize,
}

impl Txn {
    /// How many bytes of content it puts.
    #[must_use]
    pub fn content_bytes(&self) -> usize {
        let operations = self.success.iter().chain(&self.failure);
        operations.map(Operation::content_bytes).sum()
    }
}

/// One operation of a transaction. It sees the effects of those before it.
#[derive(Clone, Debug, Serialize)]
pub enum Operation {
    /// Changes a key. Deleting one without a live value changes nothing and succeeds.
    Write(Key, Change),
    /// Reads the live value of a key.
    Get(Key),
}

impl Operation {
    /// How many bytes of content it puts.
    #[must_use]
    pub fn content_bytes(&self) -> usize {
        match self {
            Self::Write(_, Change::Put { body, .. }) => body.len(),
            Self::Write(..) | Self::Get(_) => 0,
        }
    }

    /// Whether it is a patch that has a `test`, which is a condition.
    #[must_use]
    pub fn has_test(&self) -> bool {
        self.tests().is_some()
    }

    /// The condition of a patch that has a `test`.
    pub(in crate::store) fn tests(&self) -> Option<(Key, Condition)> {
        match self {
            Self::Write(key, Change::Patch(change)) if change.patch.has_test() => {
                Some((key.clone(), change.tests()))
            }
            _ => None,
        }
    }

    /// The key that it changes or reads.
    #[must_use]
    pub fn key(&self) -> &Key {
        match self {
            Self::Write(key, _) | Self::Get(key) => key,
        }
    }
}

/// A transaction that was accepted and is durable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnDone {
    /// The indexes in [`Txn::compare`] of the conditions that did not hold, ascending. Where there
    /// are none, the operations of `success` were made, else those of `failure`.
    pub failed: Vec<u32>,
    /// The result of each operation, in order.
    pub results: Vec<OperationResult>,
}

impl TxnDone {
    /// How many bytes of content the results hold.
    #[must_use]
    pub fn content_bytes(&self) -> usize {
        self.results.iter().map(OperationResult::content_bytes).sum()
    }
}

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperationResult {
    /// A value was put; uuid and timestamp of its version.
    Put(Uuid, Timestamp),
    /// Whether there was a live value to delete.
    Deleted(bool),
    /// The live value, if there is one. Its bytes are missing in the answer to a retry where this
    /// node no longer keeps them.
    Got(Option<Box<Entry>>),
    /// A value was patched; the new one. Its bytes are missing as in [`Self::Got`].
    Patched(Box<Entry>),
}

impl OperationResult {
    /// How many bytes of content it holds.
    #[must_use]
    pub fn content_bytes(&self) -> usize {
        match self {
            Self::Got(Some(entry)) | Self::Patched(entry) => entry.content_bytes(),
            Self::Got(None) | Self::Put(..) | Self::Deleted(_) => 0,
        }
    }
}

/// A live value, with or without its bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The header of its record.
    pub header: Header,
    /// Its bytes, where they were asked for.
    pub body: Option<Bytes>,
}

impl Entry {
    /// How many bytes of content it holds.
    #[must_use]
    pub fn content_bytes(&self) -> usize {
        self.body.as_ref().map_or(0, Bytes::len)
    }
}

/// A record of a key as this node saw it, current or earlier.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revision {
    /// Its header. That of a tombstone says that the key was deleted.
    pub header: Header,
    /// Its bytes, empty for a tombstone. `None` where they are larger than asked for.
    pub body: Option<Bytes>,
    /// How often it got a new lifetime.
    pub touched: u64,
    /// What became of it.
    pub outcome: Outcome,
    /// The uuid of the write that replaced it.
    pub by: Option<Uuid>,
}

impl Revision {
    /// How many bytes of content it holds.
    #[must_use]
    pub fn content_bytes(&self) -> usize {
        self.body.as_ref().map_or(0, Bytes::len)
    }
}

/// What became of a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It is what the key has now; also said of a tombstone.
    Current,
    /// Another write replaced it.
    Replaced,
    /// It lost a merge against a write that did not know it, which this node has reported.
    Superseded,
    /// It expired, before any other write replaced it.
    Expired,
}

/// A report: a client's write on this node lost a merge against a write that did not know it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Superseded {
    /// The key of both.
    pub key: Key,
    /// When this node merged them, by its clock.
    pub at: Timestamp,
    /// Whether it is certain that the winner did not know the lost write.
    pub causal: Causal,
    /// The uuid of the transaction that the lost write was a part of, if it was.
    pub txn: Option<Uuid>,
    /// The lost write; its bytes are missing only where the disk had damaged them.
    pub lost: Entry,
    /// The write that took its place, if one did; its bytes are missing above
    /// [`CURRENT_BYTES_MAX`], and where this node no longer keeps that version.
    pub winner: Option<Entry>,
}

impl Superseded {
    /// How many bytes of content it holds.
    #[must_use]
    pub fn content_bytes(&self) -> usize {
        self.lost.content_bytes() + self.winner.as_ref().map_or(0, Entry::content_bytes)
    }
}

/// What a lost write and its winner have to do with each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Causal {
    /// Neither knew the other.
    Concurrent,
    /// The winner is gone, or its ancestry was cut: it may have known the lost write.
    Unknown,
    /// Another node's value, which a peer had deleted while this node was away.
    LetGo,
}

impl Causal {
    /// Its name in answers and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Concurrent => "concurrent",
            Self::Unknown => "unknown",
            Self::LetGo => "let_go",
        }
    }
}

/// A page of the reports of superseded writes.
#[derive(Clone, Debug)]
pub struct SupersededPage {
    /// In the order of the merges.
    pub items: Vec<Superseded>,
    /// Where the next page begins, also after the latest report.
    pub next: FeedPosition,
    /// Whether reports may be missing before or between these: older ones are dropped for room.
    pub truncated: bool,
}

/// How a batch of records from a peer was merged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// Records that were new, or replaced an older one.
    pub replaced: u64,
    /// Records that this node held already, or that lost against a newer one.
    pub kept: u64,
    /// The keys of touches that would have been taken, of a value that is not here.
    pub lacking: Vec<Key>,
    /// Live values that went because the peer had let them go, with nothing in their place.
    pub let_go: u64,
    /// The keys of live values that would have gone the same way, and were spared for now.
    pub spared: Vec<Key>,
    /// The keys that hold nothing although a record came: this node had let it go.
    pub absent: Vec<Key>,
}

/// The largest value, in bytes, that comes with a refusal.
pub const CURRENT_BYTES_MAX: u64 = 64 << 10;

/// A page of a scan.
#[derive(Clone, Debug)]
pub struct Page {
    /// Live values in key order.
    pub items: Vec<(Key, Entry)>,
    /// The last key that was visited, when more may follow; `None` at the end. Values that expire
    /// while the page is read are visited and left out, so a page may be short, or empty, and not
    /// the last.
    pub next: Option<Key>,
}

/// How many records there are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Live values.
    pub keys: u64,
    /// Dead records.
    pub tombstones: u64,
}
