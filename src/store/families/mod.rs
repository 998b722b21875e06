//! Everything the store keeps on disk, one file per family. Each file defines its family's keys,
//! writes and checks for `kvs verify`.
//!
//! | file | contents |
//! |---|---|
//! | [`records`] | the current record of each key, and large values |
//! | [`history`] | earlier revisions |
//! | [`expiry`] | indexes by time, and the sweep that uses them |
//! | [`context`] | the writes this node has seen |
//! | [`requests`] | responses kept for retries |
//! | [`reports`] | writes that lost a merge |
//! | [`feed`] | recent changes, in commit order |
//! | [`merkle`] | saved parts of the Merkle tree, for a quick start |
//! | [`commits`] | the marker that shows that no commit is missing |
//! | [`votes`] | the configuration of voters, and this node's votes |
//! | [`meta`] | single values, including the node's [`identity`] |
//!
//! Requests, reports and the feed are all built on [`log`].
//!
//! Code that writes takes the narrowest of these types that is sufficient:
//!
//! - An [`Overlay`] has the raw entries, and nothing in memory. That is enough for the history, the
//!   indexes and the quotas.
//! - An [`Acceptor`](votes::Acceptor) also has the votes.
//! - A [`WriteBatch`] changes records, and keeps all that is derived from them in step. Client
//!   writes, merges and the sweep are functions that use one.

pub(crate) mod check;
mod codec;
pub(crate) mod commits;
pub(crate) mod context;
pub(crate) mod expiry;
pub(crate) mod feed;
mod header;
pub(crate) mod history;
pub mod identity;
pub(crate) mod log;
pub(crate) mod merkle;
pub(crate) mod meta;
pub(crate) mod overlay;
pub(crate) mod records;
pub(crate) mod reports;
pub(crate) mod requests;
pub(crate) mod stored;
pub(crate) mod votes;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use super::audit::{AuditedWrite, Author};
use super::clocks::site_time::SiteTime;
use super::engine::{Engine, Family};
use super::read::merkle::Summand;
use super::{Causal, Shared, StorageError};
use commits::CommitMarker;
use context::Stamps;
use expiry::Due;
use feed::{FeedBlock, FeedEntry};
use kvs_core::model::status::NodeMode;
use kvs_core::model::{Key, Timestamp, Version};
use kvs_core::proto::context::CausalContext;
use kvs_core::proto::merkle::Delta;
use log::Log;
use overlay::Overlay;
use records::RecordSlot;

/// A sequence of jobs that commit atomically. Each job sees the changes of earlier ones.
///
/// A job reads and decides first, which can fail, and writes afterwards. Methods that write return
/// no errors: if storage fails during one, the whole batch fails at its commit. A rejected job
/// therefore changes nothing, and a half-finished write never reaches the disk.
pub(crate) struct WriteBatch<'a> {
    pub shared: &'a Shared,
    pub overlay: Overlay<'a>,
    pub pending: Pending,
    /// What the clock showed when the batch started.
    pub clock: Timestamp,
    /// The time by which expiry is judged. It equals `clock` unless that is implausible.
    pub now: Timestamp,
    /// How long the process had been running then, by the monotonic clock.
    pub uptime: Duration,
    /// Whether the most recent peer's clock confirms the local one.
    pub is_confirmed: bool,
    /// The context as of the previous commit.
    pub context: Arc<CausalContext>,
    /// The client behind the current job, for the audit log.
    pub author: Option<Arc<Author>>,
    audited: Vec<AuditedWrite>,
}

/// A batch's changes to in-memory state. The writer publishes them after the commit.
#[derive(Default)]
pub(crate) struct Pending {
    /// Every record the batch has read. The commit keeps only those it changed.
    pub records: BTreeMap<Key, RecordSlot>,
    /// Keeps the changed records out of the cache.
    pub skips_cache: bool,
    pub cached_meta: CachedMeta,
    pub stamps: Stamps,
    pub quorum: votes::VoteChanges,
    /// Forces the totals to disk even if the context is unchanged.
    pub stores_totals: bool,
    /// Set if the batch has corrected a site's time.
    pub correction: Option<SiteTime>,
    /// Dots to add to the context.
    pub seen: CausalContext,
    /// Dots to remove from the context.
    pub forgotten: CausalContext,
    new_actors: Vec<u64>,
    /// The internal records that have yet to be written or deleted for reports.
    pub shared_reports: Vec<(Key, Option<bytes::Bytes>)>,
    pub feed: Vec<FeedEntry>,
    feed_blocks: Vec<FeedBlock>,
    feed_log: Log,
    pub spans: merkle::SpanChanges,
    /// The changes to the Merkle tree, in key order.
    pub deltas: Vec<Delta<Summand>>,
    // The remaining fields only feed metrics.
    pub reported: Vec<Causal>,
    pub collected: u64,
    pub let_go: u64,
}

/// Small values that are cached in memory. Each batch works on a copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CachedMeta {
    pub marker: CommitMarker,
    pub requests: Log,
    pub reports: Log,
    /// No earlier report is of the kind `let_go`. Not stored.
    pub let_go_from: u64,
    pub mode: NodeMode,
    /// Not stored: after a restart the sweep starts from the beginning.
    pub due: Due,
}

impl CachedMeta {
    pub(crate) fn load(engine: &dyn Engine) -> Result<Self, StorageError> {
        Ok(Self {
            marker: CommitMarker::load(engine)?,
            requests: meta::get(engine, meta::REQUESTS)?.unwrap_or_default(),
            reports: meta::get(engine, meta::REPORTS)?.unwrap_or_default(),
            let_go_from: 0,
            mode: meta::get(engine, meta::MODE)?.unwrap_or_default(),
            due: Due::default(),
        })
    }
}

impl Shared {
    pub(crate) fn cached_meta(&self) -> CachedMeta {
        *self.cached_meta.lock()
    }

    pub(crate) fn publish_cached_meta(&self, new: &CachedMeta) {
        let old = std::mem::replace(&mut *self.cached_meta.lock(), *new);
        if new.due.expiry < old.due.expiry {
            self.due_earlier.notify_one();
        }
        if new.mode != old.mode {
            meta::report_mode(new.mode, &self.metrics);
        }
    }
}

pub(crate) enum CommitError {
    /// Nothing was written.
    Nothing(StorageError),
    /// The outcome is unknown until storage is reopened.
    Unknown(StorageError),
    /// The process ran out of file descriptors. Reopening storage frees some; the batch was written
    /// if the feed then contains position `at`.
    NoDescriptor { error: StorageError, at: u64 },
}

impl<'a> WriteBatch<'a> {
    pub(crate) fn new(shared: &'a Shared) -> Self {
        let clock = shared.clock.now();
        let uptime = shared.clocks.uptime();
        let cached_meta = shared.cached_meta();
        let feed_log = shared.feed.window().log;
        let causal_state = shared.causal_state.lock();
        let mut stamps = causal_state.stamps;
        let now = if shared.clocks.rules.is_plausible(clock) {
            stamps.totals.clock = stamps.totals.clock.max(clock);
            stamps.totals.before_jump =
                shared.clocks.before_jump(clock, stamps.totals.horizon.time);
            clock
        } else {
            stamps.totals.known_time()
        };
        Self {
            shared,
            overlay: Overlay::new(shared.engine.as_ref()),
            pending: Pending { cached_meta, stamps, feed_log, ..Pending::default() },
            clock,
            now,
            uptime,
            is_confirmed: stamps.peer_clock.is_some_and(|peer| shared.clocks.confirms(peer, clock)),
            context: causal_state.context.clone(),
            author: None,
            audited: Vec::new(),
        }
    }

    /// Adds a line for an accepted write, if auditing is enabled.
    pub(crate) fn audit(&mut self, kind: &'static str, key: &Key, version: Version) {
        self.audit_as(kind, key, (version.uuid, Some(version.timestamp)), false);
    }

    pub(crate) fn audit_as(
        &mut self,
        kind: &'static str,
        key: &Key,
        (uuid, timestamp): (uuid::Uuid, Option<Timestamp>),
        replayed: bool,
    ) {
        // The node's own bookkeeping would drown out the clients.
        if self.shared.audit.is_none() || (key.is_internal() && self.author.is_none()) {
            return;
        }
        self.audited.push(AuditedWrite {
            at: self.now.rfc3339(),
            kind,
            author: self.author.clone().unwrap_or_default(),
            key: key.clone(),
            uuid,
            timestamp,
            replayed,
        });
    }

    pub(crate) fn has_changes(&self) -> bool {
        self.overlay.has_changes() || self.pending.stores_context()
    }

    /// Makes the batch's changes durable.
    pub(crate) fn commit(mut self) -> Result<Pending, CommitError> {
        // This writes records, so it comes before everything that is derived from them.
        self.finish_shared_reports();
        let old = self.shared.cached_meta();
        let new = self.pending.cached_meta;
        if new.requests != old.requests {
            self.overlay.put_meta(meta::REQUESTS, &new.requests);
        }
        if new.reports != old.reports {
            self.overlay.put_meta(meta::REPORTS, &new.reports);
        }
        self.finish_records();
        self.pending.spans.finish_spans(self.shared, &mut self.overlay, &self.pending.records);
        self.finish_context();
        self.finish_feed();
        if let Some(error) = self.overlay.failure {
            return Err(CommitError::Nothing(error));
        }
        // Before the commit, or a kill in between would leave a stored write without its line.
        if let Some(log) = &self.shared.audit {
            log.append(&self.audited);
        }
        if self.overlay.has_changes() {
            self.finish_commit();
            self.shared.disk().note_values(self.overlay.value_bytes);
            // Readers can see the changes before the engine returns, so warn them first.
            let keys: Arc<[Key]> = self.pending.records.keys().cloned().collect();
            self.shared.scans.lock().begin_change(keys.clone());
            self.shared.recent.begin_change(&keys);
            self.overlay.commit().map_err(|error| match (&error, self.pending.feed.first()) {
                (StorageError::NoDescriptor(_), Some(first)) => {
                    CommitError::NoDescriptor { error, at: first.position }
                }
                (StorageError::Unchecked(cause), _) => {
                    self.shared.recent.end_change(std::iter::empty());
                    CommitError::Nothing((**cause).clone())
                }
                _ => CommitError::Unknown(error),
            })?;
        }
        Ok(self.pending)
    }
}

/// Like [`Engine::scan`], for a visitor that can fail. Continues while `visit` returns `true`.
pub(crate) fn scan_while(
    engine: &dyn Engine,
    family: Family,
    from: &[u8],
    to: Option<&[u8]>,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<bool, StorageError>,
) -> Result<(), StorageError> {
    let mut last = Ok(true);
    engine.scan(family, from, to, &mut |key, value| {
        last = visit(key, value);
        if matches!(last, Ok(true)) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    last.map(drop)
}
