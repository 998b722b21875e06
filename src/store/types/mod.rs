//! The store's request and response types.

pub(crate) mod error;
pub(crate) mod replay;
mod settings;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use error::{BackupError, NotReady, StorageFault, WriteError};
use kvs_core::model::patch::{Allowance, Patch, PatchError};
use kvs_core::model::record::RecordHash;
use kvs_core::model::{
    Condition, Content, ContentType, Header, Key, Prefix, Receipt, Record, TextPrefix, Timestamp,
};
use kvs_core::model::{NodeId, SiteNumber};
use kvs_core::proto::wire::HeaderOnly;
pub(crate) use replay::{RequestId, RetryCheck};
pub use settings::{AuditSettings, Settings};

/// The lifetime of a new value.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lifetime {
    /// Never expires.
    #[default]
    Unbounded,
    /// Inherits the expiry time of the live value it replaces, if any.
    Keep,
    /// Expires this long after the write.
    For(Duration),
}

/// A change to one key.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Creates or replaces the value.
    Put {
        /// The value's type, size and hash.
        content: Content,
        /// The value.
        body: Bytes,
        /// When it expires.
        lifetime: Lifetime,
    },
    /// Replaces a live value with a tombstone.
    Delete,
    /// Edits a JSON value. A missing value is treated as `{}`.
    Patch(Box<PatchChange>),
    /// Changes the lifetime of a live value.
    Touch(Lifetime),
}

/// How much JSON one request's patches may scan outside the writer: a few seconds of work.
pub(crate) const PATCH_WORK_BYTES: usize = 1 << 30;

type PatchResult = Result<(Content, Bytes), PatchError>;

/// A change that depends on the value that it replaces.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PatchChange {
    /// The edit.
    pub patch: Arc<Patch>,
    /// When the new value expires.
    pub lifetime: Lifetime,
    /// The size limit for the new value, in bytes.
    pub value_bytes_max: usize,
    /// The live record that the patch was applied to ahead of time, and the result.
    #[serde(skip)]
    pub(super) prepared: Option<(Option<RecordHash>, PatchResult)>,
}

impl PatchChange {
    /// Creates a change that applies `patch`.
    pub fn new(patch: Patch, lifetime: Lifetime, value_bytes_max: usize) -> Self {
        Self { patch: Arc::new(patch), lifetime, value_bytes_max, prepared: None }
    }

    pub(super) fn allowance(&self) -> Allowance {
        Allowance { value_bytes_max: self.value_bytes_max, work_bytes: PATCH_WORK_BYTES }
    }

    pub(super) fn prepared_for(&self, live: Option<RecordHash>) -> Option<&PatchResult> {
        self.prepared.as_ref().filter(|(base, _)| *base == live).map(|(_, result)| result)
    }
}

impl Change {
    /// Creates a put. Hashing `body` takes about 1 ms per MiB.
    pub fn put(content_type: ContentType, body: Bytes, lifetime: Lifetime) -> Self {
        Self::Put { content: Content::value(content_type, &body), body, lifetime }
    }

    /// Returns what makes it the same change in a retry: neither the bytes, which the content
    /// describes, nor a limit, which may differ between nodes.
    pub(super) fn normalized(&self) -> Self {
        let mut change = self.clone();
        match &mut change {
            Self::Put { body, .. } => body.clear(),
            Self::Patch(change) => change.value_bytes_max = 0,
            Self::Delete | Self::Touch(_) => {}
        }
        change
    }

    /// Returns a patch's `test` operations as a condition.
    pub fn tests(&self) -> Option<Condition> {
        match self {
            Self::Patch(change) if change.patch.has_test() => {
                Some(Condition::Tests(change.patch.clone(), change.allowance()))
            }
            _ => None,
        }
    }

    /// Whether applying this change requires the value of the `live` record.
    pub(super) fn needs_value(&self, live: &Header) -> bool {
        matches!(self, Self::Patch(change) if change.prepared_for(Some(live.hash())).is_none())
    }

    /// Its name in the audit log.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Put { .. } => "put",
            Self::Delete => "delete",
            Self::Patch(_) => "patch",
            Self::Touch(_) => "touch",
        }
    }
}

/// A client's write to one key.
///
/// Its format is frozen.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Write {
    /// The key to write.
    pub key: Key,
    /// The change to make.
    pub change: Change,
    /// Checked atomically with the write, which is rejected unless all of them hold.
    pub conditions: Vec<Condition>,
    /// An idempotency key, which also becomes the new version's uuid. While the request is
    /// remembered, a retry returns the original response.
    pub uuid: Option<Uuid>,
}

impl Write {
    /// Its name in the audit log.
    pub(crate) fn kind(&self) -> &'static str {
        let is_swap = self.conditions.iter().any(|c| matches!(c, Condition::Expect(_)));
        if is_swap && !matches!(self.change, Change::Delete) { "swap" } else { self.change.kind() }
    }
}

/// Reads and writes that are applied atomically.
///
/// Its format is frozen.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Txn {
    /// The conditions and the keys they apply to.
    pub compare: Vec<(Key, Condition)>,
    /// Run in order if all conditions hold. No key may be written twice.
    pub success: Vec<Operation>,
    /// Run in order if any condition fails. No key may be written twice.
    pub failure: Vec<Operation>,
    /// See [`Write::uuid`]. All writes in the transaction share it.
    pub uuid: Option<Uuid>,
    /// The limit on the total size of the values returned by reads and patches. A transaction or
    /// retry that exceeds it is rejected.
    pub content_bytes_max: usize,
}

impl Txn {
    /// Every key that it compares, changes or reads.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        let operations = self.success.iter().chain(&self.failure).map(Operation::key);
        self.compare.iter().map(|(key, _)| key).chain(operations)
    }

    /// The operations that run if these conditions have `failed`.
    pub(super) fn branch(&self, failed: &[u32]) -> &[Operation] {
        if failed.is_empty() { &self.success } else { &self.failure }
    }

    /// Whether neither branch changes a key.
    pub fn is_read_only(&self) -> bool {
        self.changes().next().is_none()
    }

    /// Whether a condition inspects a value, which can take long.
    pub fn compares_values(&self) -> bool {
        self.compare.iter().any(|(_, condition)| condition.needs_body())
    }

    /// The changes in both branches.
    pub(super) fn changes(&self) -> impl Iterator<Item = &Change> {
        self.success.iter().chain(&self.failure).filter_map(Operation::change)
    }

    /// The number of value bytes it writes.
    pub fn content_bytes(&self) -> usize {
        let operations = self.success.iter().chain(&self.failure);
        operations.map(Operation::content_bytes).sum()
    }

    /// Returns the keys that it has written, each with its name in the audit log.
    pub(crate) fn written(&self, done: &TxnDone) -> Vec<(&'static str, Key)> {
        let operations = self.branch(&done.failed);
        let written = operations.iter().zip(&done.results).filter_map(|step| match step {
            (_, OperationResult::Appended(key, _)) => Some((APPEND, key.clone())),
            (Operation::Get(_) | Operation::Append(..), _)
            | (_, OperationResult::Deleted(false)) => None,
            (Operation::Write(key, change), _) => Some((change.kind(), key.clone())),
        });
        written.collect()
    }
}

/// One step of a transaction. It sees the effects of earlier steps.
///
/// Its format is frozen.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Operation {
    /// Changes a key. Deleting a missing key succeeds and does nothing.
    Write(Key, Change),
    /// Reads the live value of a key.
    Get(Key),
    /// Puts a value under a new key in this folder, as the next entry of a log.
    Append(Key, Change),
}

/// The name of [`Operation::Append`] in the audit log.
pub(crate) const APPEND: &str = "append";

impl Operation {
    pub(crate) fn are_several_writes(operations: &[Self]) -> bool {
        operations.iter().filter_map(Self::change).count() > 1
    }

    /// What it writes, unless it only reads.
    pub fn change(&self) -> Option<&Change> {
        match self {
            Self::Write(_, change) | Self::Append(_, change) => Some(change),
            Self::Get(_) => None,
        }
    }

    /// The number of value bytes it writes.
    pub fn content_bytes(&self) -> usize {
        if let Some(Change::Put { body, .. }) = self.change() { body.len() } else { 0 }
    }

    /// Whether this is a patch with a `test` operation.
    pub fn has_test(&self) -> bool {
        self.tests().is_some()
    }

    pub(super) fn tests(&self) -> Option<(Key, Condition)> {
        let Self::Write(key, change) = self else { return None };
        change.tests().map(|tests| (key.clone(), tests))
    }

    /// The key that it changes or reads, or the folder that it appends to.
    pub fn key(&self) -> &Key {
        match self {
            Self::Write(key, _) | Self::Get(key) | Self::Append(key, _) => key,
        }
    }
}

/// A transaction that was accepted and is durable.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnDone {
    /// The indexes of the failed conditions in [`Txn::compare`], ascending. If this is empty, the
    /// `success` branch ran.
    pub failed: Vec<u32>,
    /// The result of each operation, in order.
    pub results: Vec<OperationResult>,
}

impl TxnDone {
    /// The number of value bytes it contains.
    pub fn content_bytes(&self) -> usize {
        self.results.iter().map(OperationResult::content_bytes).sum()
    }
}

/// The result of an operation.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperationResult {
    /// The uuid and timestamp of the new version.
    Put(Uuid, Timestamp),
    /// Whether there was a live value to delete.
    Deleted(bool),
    /// The live value, if any. A retry omits the bytes if the node no longer has them.
    Got(Option<Box<Entry>>),
    /// The patched value. A retry may omit the bytes, as for [`Self::Got`].
    Patched(Box<Entry>),
    /// The new entry.
    Appended(Key, Box<Receipt>),
}

impl OperationResult {
    pub(crate) fn entry_mut(&mut self) -> Option<&mut Entry> {
        match self {
            Self::Got(Some(entry)) | Self::Patched(entry) => Some(entry),
            Self::Got(None) | Self::Put(..) | Self::Deleted(_) | Self::Appended(..) => None,
        }
    }

    /// The number of value bytes it contains.
    pub fn content_bytes(&self) -> usize {
        match self {
            Self::Got(Some(entry)) | Self::Patched(entry) => entry.content_bytes(),
            Self::Got(None) | Self::Put(..) | Self::Deleted(_) | Self::Appended(..) => 0,
        }
    }
}

/// A live value, with or without its bytes.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The record's header.
    pub header: Header,
    /// The value, if it was requested.
    pub body: Option<Bytes>,
}

impl Entry {
    /// The number of value bytes it contains.
    pub fn content_bytes(&self) -> usize {
        self.body.as_ref().map_or(0, Bytes::len)
    }
}

/// A current or earlier version of a key on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revision {
    /// The header, which may be a tombstone.
    pub header: Header,
    /// The value, or `None` if it exceeds the requested size. Empty for a tombstone.
    pub body: Option<Bytes>,
    /// How many times its lifetime was changed.
    pub touched: u64,
    /// Whether it is still current, and if not, why.
    pub outcome: Outcome,
    /// The uuid of the write that replaced it.
    pub by: Option<Uuid>,
}

impl Revision {
    /// The number of value bytes it contains.
    pub fn content_bytes(&self) -> usize {
        self.body.as_ref().map_or(0, Bytes::len)
    }
}

/// The status of a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It is the key's current value or tombstone.
    Current,
    /// Another write replaced it.
    Replaced,
    /// It lost a merge to a concurrent write and was reported.
    Superseded,
    /// It expired before anything replaced it.
    Expired,
}

/// The node that has made a report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reporter {
    /// This node, under its current id or an earlier one.
    Own,
    /// Another member, with its name.
    Member(NodeId, String),
    /// A site, which may have made it up.
    Site(SiteNumber),
}

impl Reporter {
    /// Its number, if it is another node that is a site.
    pub fn site(&self) -> Option<SiteNumber> {
        if let Self::Site(site) = self { Some(*site) } else { None }
    }
}

/// A report that a write lost a merge to a concurrent write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// Who has made it.
    pub by: Reporter,
    /// The key that was written.
    pub key: Key,
    /// The local time of the merge.
    pub at: Timestamp,
    /// Whether the writes are known to be concurrent.
    pub causal: Causal,
    /// The transaction that the lost write belonged to, if any.
    pub txn: Option<Uuid>,
    /// The lost write. Its value is included unless it was damaged, or dropped to make room.
    pub lost: Entry,
    /// The winning write, if any. Its value is omitted if it exceeds [`CURRENT_BYTES_MAX`] or has
    /// left the history.
    pub winner: Option<Entry>,
    /// What the key held before the two writes went apart.
    pub base: Base,
}

/// The latest common ancestor of a lost write and its winner.
///
/// Its format is frozen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Base {
    /// It had left the history, was too large, or has been dropped to make room.
    #[default]
    Unknown,
    /// The key did not exist.
    Absent,
    /// This version, with its value.
    Value(Box<Entry>),
}

/// A report has its base only if the two values together are at most this large.
pub const BASE_BYTES_MAX: usize = 2 << 20;

impl Base {
    /// The version, if there is one.
    pub fn entry(&self) -> Option<&Entry> {
        if let Self::Value(entry) = self { Some(entry) } else { None }
    }

    /// The number of value bytes it contains.
    pub fn content_bytes(&self) -> usize {
        self.entry().map_or(0, Entry::content_bytes)
    }
}

impl Report {
    /// The number of value bytes it contains.
    pub fn content_bytes(&self) -> usize {
        let winner = self.winner.as_ref().map_or(0, Entry::content_bytes);
        self.lost.content_bytes() + winner + self.base.content_bytes()
    }
}

/// How a lost write relates to the winner.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Causal {
    /// Neither writer had seen the other's write.
    Concurrent,
    /// The order is unknown, because the winner is gone or its ancestry does not go back far
    /// enough. Also used when a clock correction cut the value's lifetime short.
    Unknown,
    /// Another node's value, which a peer had deleted while this node was away, or which a site's
    /// clone had claimed. On a site, one that the members have lost.
    LetGo,
}

impl Causal {
    /// Its name in responses and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Concurrent => "concurrent",
            Self::Unknown => "unknown",
            Self::LetGo => "let_go",
        }
    }
}

/// A page of reports.
#[derive(Clone, Debug)]
pub struct ReportPage {
    /// The reports, oldest first.
    pub items: Vec<Report>,
    /// The position to continue from. It is set even on the last page.
    pub next: FeedPosition,
    /// Whether some reports may have been dropped to stay within the size limit.
    pub truncated: bool,
}

/// The result of merging a batch of records from a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MergeResult {
    /// Records that were new, or replaced an older one.
    pub replaced: u64,
    /// Records that were already here or lost to a newer one.
    pub kept: u64,
    /// Keys whose winning record arrived without a value that this node needs, or would exceed the
    /// cap on a site's runs.
    pub lacking: Vec<Key>,
    /// Live values that were removed because the peer had seen and discarded them.
    pub discarded: u64,
    /// What a session still has to merge, because the batch was full.
    pub postponed: (Vec<(Key, Record)>, Vec<HeaderOnly>),
    /// Keys that stay empty because this node had already discarded the peer's record.
    pub absent: Vec<Key>,
    /// Keys for which a session has brought an older record than this node has.
    pub newer: Vec<Key>,
    /// Changes that were skipped because disk space is low.
    pub refused: u64,
    /// The records and removals that have to wait for the rest of their transactions.
    pub deferred: Vec<(Key, Option<Record>)>,
}

impl MergeResult {
    /// Whether every record was merged.
    pub fn is_complete(&self) -> bool {
        self.lacking.is_empty() && self.refused == 0 && self.deferred.is_empty()
    }

    /// Adds the result of merging what was postponed.
    pub(super) fn extend(&mut self, next: Self) {
        let Self {
            replaced,
            kept,
            lacking,
            discarded,
            postponed,
            absent,
            newer,
            refused,
            deferred,
        } = next;
        self.replaced += replaced;
        self.kept += kept;
        self.lacking.extend(lacking);
        self.discarded += discarded;
        self.postponed = postponed;
        self.absent.extend(absent);
        self.newer.extend(newer);
        self.refused += refused;
        self.deferred.extend(deferred);
    }

    /// Fails if anything was refused, so that the batch does not count as received.
    pub(super) fn require_all(self) -> Result<Self, WriteError> {
        if self.refused > 0 {
            return Err(WriteError::StorageFull("only deletes are being merged".to_owned()));
        }
        Ok(self)
    }
}

/// The size of the largest value that is included in a rejection, in bytes.
pub const CURRENT_BYTES_MAX: u64 = 64 << 10;

/// A page of a listing. By default, the items are the live values of a scan.
#[derive(Clone, Debug)]
pub struct Page<Item = (Key, Entry), Cursor = Key> {
    /// The items, in key order.
    pub items: Vec<Item>,
    /// The place to continue after, or `None` at the end. A short page need not be the last.
    pub next: Option<Cursor>,
}

/// The number of records, by state. Internal keys are not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Live values.
    pub keys: u64,
    /// Tombstones and expired values.
    pub tombstones: u64,
}

impl Counts {
    pub(crate) fn add(&mut self, key: &[u8], is_dead: bool) {
        *self.of(is_dead) += u64::from(!Key::names_internal(key));
    }

    pub(crate) fn remove(&mut self, key: &[u8], is_dead: bool) {
        if Key::names_internal(key) {
            return;
        }
        let count = self.of(is_dead);
        assert!(*count > 0, "record count underflow");
        *count -= 1;
    }

    fn of(&mut self, is_dead: bool) -> &mut u64 {
        if is_dead { &mut self.tombstones } else { &mut self.keys }
    }
}

/// A reader's place in the feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FeedPosition {
    /// Positions are only comparable within an epoch. A new one starts when the node's id changes,
    /// or when changes that a reader has seen may have been lost.
    pub epoch: u64,
    /// The position of the last change read, or zero at the start.
    pub position: u64,
}

impl FeedPosition {
    /// Parses the [`fmt::Display`] format.
    pub fn parse(text: &str) -> Option<Self> {
        let (epoch, number) = text.split_once('-')?;
        let is_hex = |b: u8| b.is_ascii_digit() || (b'a'..=b'f').contains(&b);
        let is_number = number.bytes().all(|b| b.is_ascii_digit());
        if epoch.len() != 16 || !epoch.bytes().all(is_hex) || !is_number {
            return None;
        }
        Some(Self { epoch: u64::from_str_radix(epoch, 16).ok()?, position: number.parse().ok()? })
    }
}

impl fmt::Display for FeedPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{}", self.epoch, self.position)
    }
}

/// The keys that a subscription, a list or a delete covers.
#[derive(Clone, Debug)]
pub enum Scope {
    /// One key.
    Key(Key),
    /// Every key under a prefix.
    Below(Prefix),
    /// Every key that starts with a text.
    Starting(TextPrefix),
}

impl Scope {
    /// Returns the inclusive lower bound of its keys, and the exclusive upper one if there is any.
    pub(crate) fn bounds(&self) -> (Vec<u8>, Option<Vec<u8>>) {
        match self {
            Self::Key(key) => (key.as_bytes().to_vec(), Some([key.as_bytes(), &[0]].concat())),
            Self::Below(prefix) => (prefix.first(), prefix.end()),
            Self::Starting(prefix) => (prefix.as_str().into(), prefix.end()),
        }
    }
}
