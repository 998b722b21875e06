//! The [`WriteBatch`], which changes records and keeps all that is derived from them in step.
//!
//! Client writes, merges and the sweep are functions of later layers that use a batch.

mod base;
mod clocks;
pub(crate) mod context;
mod records;
mod report_rows;
pub(crate) mod reports;
mod restamp;
mod site_time;
mod subjects;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::clocks::{SiteTime, Stamps};
use crate::engine::{Family, StorageError};
use crate::format::feed::{BLOCK_ENTRIES_MAX, encode_block};
use crate::format::records::has_value;
use crate::format::{Cause, FeedEntry, Log, Overlay, RecordSum, Stored, Summand, meta};
use crate::shared::Shared;
use crate::state::{
    AuditedWrite, Author, CachedMeta, FeedBlock, SpanChanges, VoteChanges, restored,
};
use crate::types::{Causal, Change, WriteError};
pub(crate) use clocks::Stamp;
use kvs_core::model::internal::RESTORED;
use kvs_core::model::{Header, Key, Timestamp, Version};
use kvs_core::proto::context::CausalContext;
use kvs_core::proto::merkle::Delta;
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
    pub quorum: VoteChanges,
    /// Forces the totals to disk even if the context is unchanged.
    pub stores_totals: bool,
    /// Set if the batch has corrected a site's time.
    pub correction: Option<SiteTime>,
    /// Dots to add to the context.
    pub seen: CausalContext,
    /// Dots to remove from the context.
    pub forgotten: CausalContext,
    new_actors: Vec<u64>,
    /// The internal records that are written at the end of the current job.
    pub deferred: Vec<(Key, Option<bytes::Bytes>)>,
    /// The new `let_go` reports of a member, with their numbers.
    let_go: Vec<(u64, bytes::Bytes)>,
    pub feed: Vec<FeedEntry>,
    /// The parts of `feed` that are units.
    pub units: Vec<Range<usize>>,
    pub feed_blocks: Vec<FeedBlock>,
    pub feed_log: Log,
    pub spans: SpanChanges,
    /// The changes to the Merkle tree, in key order.
    pub deltas: Vec<Delta<Summand>>,
    // The remaining fields only feed metrics.
    pub reported: Vec<Causal>,
    pub collected: u64,
    pub held_dropped: u64,
    pub discarded: u64,
}

impl Pending {
    /// The strong keys that the batch has left without a value.
    pub(crate) fn deleted_strong_keys(&self) -> impl Iterator<Item = &Key> {
        let strong = self.records.iter().filter(|(key, _)| key.is_strong());
        strong.filter(|(_, slot)| !has_value(slot.now.as_deref())).map(|(key, _)| key)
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
        debug_assert!(self.pending.deferred.is_empty(), "the last job has not been finished");
        self.finish_let_go().unwrap_or_else(|error| self.overlay.fail(error));
        let old = self.shared.cached_meta();
        let new = self.pending.cached_meta;
        if new.requests != old.requests {
            self.overlay.put_meta(meta::REQUESTS, &new.requests);
        }
        if new.reports != old.reports {
            self.overlay.put_meta(meta::REPORTS, &new.reports);
        }
        if self.overlay.has_changes() {
            self.store_forgotten_until(old.forgotten_until);
        }
        let stamps = &mut self.pending.stamps;
        if stamps.raised.0 != stamps.totals.high_water {
            stamps.raised = (stamps.totals.high_water, self.uptime);
        }
        self.finish_records();
        self.note_restore();
        let changed = self.pending.records.keys();
        self.pending.spans.finish_spans(&self.shared.saved_tree, &mut self.overlay, changed);
        self.finish_context();
        self.finish_feed();
        if let Some(error) = self.overlay.failure {
            return Err(CommitError::Nothing(error));
        }
        // Before the commit, or a kill in between would leave a stored write without its line.
        if let Some(log) = &self.shared.audit {
            log.writes.lock().append(&self.audited);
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

    fn store_forgotten_until(&mut self, stored: Option<Timestamp>) {
        let mut until = self.pending.cached_meta.forgotten_until.unwrap_or(self.shared.opened_at);
        // It was set by a clock that was ahead. Whatever was removed then, was removed before now.
        if until > self.now.plus(self.shared.settings.clock_drift_max) {
            until = self.now;
        }
        self.pending.cached_meta.forgotten_until = Some(until);
        if stored != Some(until) {
            self.overlay.put_meta(meta::FORGOTTEN_UNTIL, &until);
        }
    }

    /// Copies the time of the cluster's restore, if this batch stores its record.
    fn note_restore(&mut self) {
        let found = self.pending.records.iter().find(|(key, _)| key.as_str() == RESTORED);
        let found = found.and_then(|(key, slot)| Some((key.clone(), slot.now.clone()?)));
        let Some((key, stored)) = found else { return };
        match self.value(&key, &stored).map(|value| restored::parse(&value)) {
            Ok(Some(at)) => {
                self.pending.cached_meta.restored_at = Some(at);
                self.overlay.put_meta(meta::RESTORED_AT, &at);
            }
            Ok(None) => {}
            Err(error) => self.overlay.fail(error),
        }
    }

    /// Works out how the Merkle tree changes, and writes the marker.
    pub(super) fn finish_commit(&mut self) {
        let merkle_key = &self.shared.merkle_key;
        for (key, slot) in &self.pending.records {
            let summand = |stored: &Stored| Summand {
                element: merkle_key.element(key.as_bytes(), &stored.header.hash()),
                is_dead: stored.is_dead(),
            };
            let old = slot.before.as_deref().map(summand);
            let new = slot.now.as_deref().map(summand);
            if let Some(RecordSum { sum, .. }) = &mut self.pending.cached_meta.marker.records {
                if let Some(old) = &old {
                    sum.remove(&old.element);
                }
                if let Some(new) = &new {
                    sum.add(&new.element);
                }
            }
            // A record that was added and removed within the batch never reaches the Merkle tree.
            if old.is_some() || new.is_some() {
                self.pending.deltas.push(Delta { key: key.as_bytes().into(), old, new });
            }
        }
        self.pending.cached_meta.marker.advance(&mut self.overlay);
    }

    /// Adds a change to the feed.
    pub(crate) fn announce(&mut self, key: &Key, header: &Header, cause: Cause) {
        self.pending.feed.push(self.next_change(key, header, cause));
    }

    pub(super) fn next_change(&self, key: &Key, header: &Header, cause: Cause) -> FeedEntry {
        let position = self.pending.feed_log.next + self.pending.feed.len() as u64;
        FeedEntry::new(position, key.clone(), header.clone(), cause)
    }

    /// Writes the batch's changes and drops older blocks that exceed the size limit.
    pub(super) fn finish_feed(&mut self) {
        let Pending { feed, feed_blocks, feed_log: log, .. } = &mut self.pending;
        // The newest block always stays, because the next position is recovered from it.
        if feed.is_empty() {
            return;
        }
        for entries in feed.chunks(BLOCK_ENTRIES_MAX) {
            let block = encode_block(entries);
            feed_blocks.push(FeedBlock { first: log.next, size: block.len() as u64 });
            log.append(&mut self.overlay, Family::Feed, entries.len() as u64, &block);
        }
        let window = self.shared.feed.window();
        let successors = window.blocks.iter().chain(&*feed_blocks).skip(1);
        for (block, next) in window.blocks.iter().zip(successors) {
            if log.bytes <= self.shared.settings.feed_bytes_max {
                break;
            }
            log.pop(&mut self.overlay, Family::Feed, next.first - block.first, block.size);
        }
    }

    /// Saves the next missing parts of the Merkle tree.
    pub(crate) fn save_merkle_spans(&mut self) {
        let tree = self.shared.tree();
        self.pending.spans.save_spans(&tree, &mut self.shared.saved_tree.lock(), &mut self.overlay);
    }

    /// Calls `Shared::admit` with the mode as of this batch.
    pub(crate) fn admit<'c>(
        &self,
        changes: impl IntoIterator<Item = &'c Change>,
    ) -> Result<(), WriteError> {
        self.shared.admit(self.pending.cached_meta.mode, changes)
    }
}
