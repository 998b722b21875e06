//! The storage engine interface.
//!
//! Nodes use [`rocks`], while the simulator and many tests use `memory`. All writes come from a
//! single writer, one commit at a time. During a [`blocking::attempt`], a read that would need the
//! disk fails with [`StorageError::WouldBlock`].

#[cfg(any(test, feature = "test-util"))]
pub mod memory;
mod open_error;
pub(crate) mod pinned;
pub mod rocks;

use std::ops::ControlFlow;
use std::path::PathBuf;

use bytes::Bytes;

use kvs_runtime::blocking;
use kvs_runtime::telemetry::EngineStats;
pub use open_error::OpenError;
pub use pinned::Pinned;

/// A separate key space, stored as a column family in RocksDB.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    /// The current record for each key. Small values are stored inline.
    Records,
    /// Large values.
    Values,
    /// Earlier revisions of each key.
    History,
    /// An index of values that are not yet marked as expired, by expiry time.
    Expiry,
    /// An index of values that are marked as expired, by expiry time.
    Expired,
    /// An index of tombstones, by timestamp.
    Tombstones,
    /// The writes this node has seen, and its local actors.
    CausalContext,
    /// Recent requests, kept to recognize retries.
    Requests,
    /// Recent changes, by feed position.
    Feed,
    /// Reports of superseded writes, and their values.
    Reports,
    /// Saved parts of the Merkle tree, by their first key.
    Merkle,
    /// The node's identity, member list and other metadata.
    Meta,
}

impl Family {
    /// All families. The order determines their ids on disk, so add new ones at the end.
    pub const ALL: [Self; 12] = [
        Self::Records,
        Self::Values,
        Self::History,
        Self::Expiry,
        Self::Expired,
        Self::Tombstones,
        Self::CausalContext,
        Self::Requests,
        Self::Feed,
        Self::Reports,
        Self::Merkle,
        Self::Meta,
    ];

    /// The family's name on disk.
    pub fn name(self) -> &'static str {
        match self {
            Self::Records => "records",
            Self::Values => "values",
            Self::History => "history",
            Self::Expiry => "expiry",
            Self::Expired => "expired",
            Self::Tombstones => "tombstones",
            Self::CausalContext => "context",
            Self::Requests => "requests",
            Self::Feed => "feed",
            Self::Reports => "superseded",
            Self::Merkle => "merkle",
            Self::Meta => "meta",
        }
    }
}

/// The entry with the number of the latest commit. Each commit writes it last.
pub(super) const LAST_COMMIT: (Family, &[u8]) = (Family::CausalContext, &[]);

/// Why stored data could not be accessed. If a commit fails, its outcome is unknown until
/// [`Engine::reopen`] succeeds.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StorageError {
    /// The engine failed.
    #[error("storage failed: {0}")]
    Engine(String),
    /// Another process is using the directory. Nothing was changed.
    #[error("{path} is in use by another process; stop it, or use a different node.data_dir")]
    Locked {
        /// The directory.
        path: String,
    },
    /// The process has run out of file descriptors.
    #[error("out of file descriptors: {0}")]
    NoDescriptor(String),
    /// A commit could not read an entry in [`Changes::expected`]. Nothing was written.
    #[error(transparent)]
    Unchecked(Box<Self>),
    /// Storage is being reopened after a failure.
    #[error("storage is reopening")]
    Reopening,
    /// The data is not in memory, which says nothing about whether it exists.
    #[error("the read would have to wait for the disk")]
    WouldBlock,
    /// The disk is full.
    #[error("the disk is full: {0}")]
    Full(String),
    /// The record cannot be sent to a peer until the next session confirms the clock.
    #[error("no peer has confirmed the clock since the record was written")]
    Unconfirmed,
    /// The value has only expired by this node's clock, which is outnumbered.
    #[error(
        "this node's clock is ahead, and hides the key's value; use another node, and check NTP"
    )]
    Hidden,
    /// The engine's files are damaged or incomplete.
    #[error("the data files are damaged: {0}")]
    Corrupt(String),
    /// An entry is malformed, or one that it refers to is missing.
    #[error("the record for key {key:?} is damaged: {problem}")]
    Damaged {
        /// The record's key, or the name of the damaged entry.
        key: String,
        /// A description of the damage.
        problem: String,
    },
}

impl StorageError {
    pub(super) fn damaged(name: &str, problem: impl Into<String>) -> Self {
        Self::Damaged { key: name.to_owned(), problem: problem.into() }
    }

    /// Whether stored data has been lost, so that trying again will not help.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Corrupt(_) | Self::Damaged { .. })
    }
}

/// Ends the [`blocking::attempt`] that this thread is making.
fn would_block() -> StorageError {
    blocking::give_up();
    StorageError::WouldBlock
}

/// Fails unless this thread may wait for the disk.
pub(super) fn require_wait() -> Result<(), StorageError> {
    if blocking::may_wait() { Ok(()) } else { Err(would_block()) }
}

/// Separates damage, which a repair works around, from the errors that stop it.
pub(super) fn or_damage<T>(
    result: Result<T, StorageError>,
) -> Result<Result<T, StorageError>, StorageError> {
    match result {
        Err(error) if !error.is_damage() => Err(error),
        result => Ok(result),
    }
}

/// A scan callback, which receives each key and value.
pub type ScanVisitor<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;
/// Selects entries by their keys.
pub type KeyFilter<'a> = dyn Fn(&[u8]) -> bool + 'a;

/// Writes the contents of a new database, and returns whether the old files are worth keeping.
pub type Fill<'a> = dyn FnMut(&dyn Engine) -> Result<bool, StorageError> + 'a;

/// An entry's family and key, and its value unless it is absent.
pub type EngineEntry = (Family, Vec<u8>, Option<Bytes>);

/// The contents of one commit.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    /// The entries to write or remove, in order.
    pub writes: Vec<EngineEntry>,
    /// The entries that a decision was based on. The commit fails unless they still match.
    pub expected: Vec<EngineEntry>,
    /// Whether to sync this commit even if the engine does not sync every one.
    pub must_sync: bool,
}

impl Changes {
    /// Compares the expected entries with those that `get` returns.
    fn check<V: AsRef<[u8]>>(
        &self,
        get: impl Fn(Family, &[u8]) -> Result<Option<V>, StorageError>,
    ) -> Result<(), StorageError> {
        for (family, key, expected) in &self.expected {
            let found = get(*family, key).map_err(|error| StorageError::Unchecked(error.into()))?;
            if found.as_ref().map(V::as_ref) != expected.as_deref() {
                let text = "a record changed between a swap's decision and its commit";
                return Err(StorageError::Engine(text.to_owned()));
            }
        }
        Ok(())
    }
}

/// Reads an entry of [`Family::Values`].
pub type ValueLookup<'a> = dyn Fn(&[u8]) -> Result<Option<Bytes>, StorageError> + 'a;
/// See [`Engine::scan_with_values`].
pub type RecordVisitor<'a> = dyn FnMut(&[u8], &[u8], &ValueLookup<'_>) -> ScanStep + 'a;

/// How a scan goes on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScanStep {
    /// With the next entry.
    Next,
    /// With the first entry from this key on, in the same snapshot. The key must be after the
    /// current one.
    Seek(Vec<u8>),
    /// Not at all.
    Stop,
}

/// [`Engine::scan_with_values`] for an engine that does not change meanwhile.
fn scan_unchanging(
    engine: &(impl Engine + ?Sized),
    from: &[u8],
    to: Option<&[u8]>,
    visit: &mut RecordVisitor<'_>,
) -> Result<(), StorageError> {
    let values = |at: &[u8]| engine.get(Family::Values, at);
    let mut step = ScanStep::Next;
    engine.scan(Family::Records, from, to, &mut |key, record| {
        if !matches!(&step, ScanStep::Seek(sought) if key < sought.as_slice()) {
            step = visit(key, record, &values);
        }
        if step == ScanStep::Stop { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })
}

/// A transactional, ordered key-value engine.
pub trait Engine: Send + Sync + 'static {
    /// Reads one entry.
    ///
    /// # Errors
    /// Fails on a storage error.
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError>;

    /// Visits a snapshot of `[from, to)` in key order. If `to` is `None`, the range is unbounded.
    ///
    /// # Errors
    /// Fails on a storage error.
    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut ScanVisitor<'_>,
    ) -> Result<(), StorageError>;

    /// Like [`Self::scan`] of the records, for a visitor that also looks up entries of
    /// [`Family::Values`] in the same snapshot. The default only suits an engine that cannot change
    /// during a scan.
    ///
    /// # Errors
    /// Fails on a storage error.
    fn scan_with_values(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut RecordVisitor<'_>,
    ) -> Result<(), StorageError> {
        scan_unchanging(self, from, to, visit)
    }

    /// Checks that the disk answers reads, which a cache could hide. Damage to one file does not
    /// fail this check.
    ///
    /// # Errors
    /// Fails if nothing could be read.
    fn probe_reads(&self) -> Result<(), StorageError> {
        self.get(LAST_COMMIT.0, LAST_COMMIT.1).map(drop)
    }

    /// Whether many of the latest lookups have had to wait for the disk. An engine that cannot tell
    /// assumes so.
    fn has_slow_reads(&self) -> bool {
        true
    }

    /// Returns keys that split a family into roughly equal parts for a parallel scan. The list is
    /// empty if the family is small or the engine cannot estimate sizes.
    fn cuts(&self, _family: Family, _parts: usize) -> Vec<Vec<u8>> {
        Vec::new()
    }

    /// Checks that the engine is open for writing.
    ///
    /// # Errors
    /// Fails if it is closed or read-only.
    fn check_writable(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Makes all `changes` durable and visible, or none of them.
    ///
    /// # Errors
    /// Fails if an expectation does not hold, or on a storage error. After a storage error, the
    /// changes may or may not have been applied.
    fn commit(&self, changes: &Changes) -> Result<(), StorageError>;

    /// Closes and reopens the engine, which resolves the outcome of a failed commit. Concurrent
    /// reads fail immediately with [`StorageError::Reopening`] or [`StorageError::Full`].
    ///
    /// # Errors
    /// Fails on a full disk or a storage error. Reads may then still return the previous state, but
    /// writes fail until a reopen succeeds.
    fn reopen(&self) -> Result<(), StorageError>;

    /// Moves all commits out of the write-ahead log, where one flipped bit would cost all later ones.
    ///
    /// # Errors
    /// Fails on a full disk or a storage error.
    fn flush(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Closes the engine for good once running reads have finished, so that its files can be opened
    /// again while this value still exists. Later reads fail.
    fn release(&self) {}

    /// Returns the damage that a read or commit has run into, until [`Self::replace`] succeeds.
    fn damage(&self) -> Option<StorageError> {
        None
    }

    /// The last commit that was made, according to a source that damage to the data does not affect.
    fn watermark(&self) -> Option<u64> {
        None
    }

    /// Replaces the whole database with the one that `fill` writes, which can still read the old
    /// one. Returns where the old files are, if they were kept. Call [`Self::reopen`] to use it.
    ///
    /// # Errors
    /// Fails if `fill` does or there is no room for both databases. The old one then stays.
    fn replace(&self, _fill: &mut Fill<'_>) -> Result<Option<PathBuf>, StorageError> {
        Err(StorageError::Engine("this engine cannot be repaired".to_owned()))
    }

    /// Gathers the entries that damage may be hiding, if the engine has a way to do so. They can be
    /// out of date. Each value costs memory, so those that are not `wanted` may be left out.
    ///
    /// # Errors
    /// Fails on a full disk or a storage error.
    fn salvaged(&self, _wanted: &KeyFilter<'_>) -> Result<Option<Box<dyn Engine>>, StorageError> {
        Ok(None)
    }

    /// Creates a point-in-time copy beside the database, in place of any earlier one. Does not block
    /// writes.
    ///
    /// # Errors
    /// Fails on a full disk or a storage error, or if the engine is not backed by files.
    fn checkpoint(&self) -> Result<rocks::Checkpoint, StorageError> {
        Err(StorageError::Engine("there are no files to copy".to_owned()))
    }

    /// The free disk space, if known.
    ///
    /// # Errors
    /// Fails if the data directory has been removed or replaced.
    fn free_bytes(&self) -> Result<Option<u64>, StorageError> {
        Ok(None)
    }

    /// The total size of the data files, or `None` if the engine is not backed by files.
    ///
    /// # Errors
    /// Fails if the data directory cannot be read.
    fn used_bytes(&self) -> Result<Option<u64>, StorageError> {
        Ok(None)
    }

    /// Starts due background work and adapts it to the free disk space. Call this regularly.
    fn fit_to_disk(&self) {}

    /// Returns the space of deleted entries to the file system. This can take a long time, so it
    /// checks `is_cancelled` between steps. Does not block writes.
    ///
    /// # Errors
    /// Fails on a storage error, or if there is not enough space to work in.
    fn compact(&self, _is_cancelled: &dyn Fn() -> bool) -> Result<(), StorageError> {
        Ok(())
    }

    /// Like [`Self::compact`], for only the families that hold large values.
    ///
    /// # Errors
    /// See [`Self::compact`].
    fn compact_values(&self, _is_cancelled: &dyn Fn() -> bool) -> Result<(), StorageError> {
        Ok(())
    }

    /// The part of [`Self::compact`] that writes may never bring about. It does nothing unless much
    /// space is wasted.
    ///
    /// # Errors
    /// See [`Self::compact`].
    fn defragment(&self, _is_cancelled: &dyn Fn() -> bool) -> Result<(), StorageError> {
        Ok(())
    }

    /// Rewrites all files, so that none has the bytes of an entry that was removed before this call.
    /// Does not block writes.
    ///
    /// # Errors
    /// Fails if any such file may be left, as after a cancellation or without room to work in.
    fn wipe(&self, _is_cancelled: &dyn Fn() -> bool) -> Result<(), StorageError> {
        Ok(())
    }

    /// Engine statistics, if available.
    fn stats(&self) -> Option<EngineStats> {
        None
    }
}
