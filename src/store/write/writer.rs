//! The single writer. It collects jobs into a batch, runs them in order, commits the batch with one
//! sync, and then publishes it.
//!
//! All clients and peers share one queue, so writes to the same key are serialized instead of
//! conflicting and retrying. The Merkle tree, the feed and the responses all wait for the commit:
//! nothing is visible before it is durable.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::job::{HeldResponse, Job};
use super::shedding::WriteShedder;
use super::waiting::Parked;
use crate::batch::{CommitError, Pending, WriteBatch};
use crate::engine::StorageError;
use crate::shared::Shared;
use crate::state::disk::{CHECK_AFTER_BYTES, CHECK_EVERY};
use crate::types::{StorageFault, WriteError};
use kvs_runtime::blocking;

/// A batch stops taking jobs once it has read and written this many bytes.
const BATCH_BYTES_MAX: usize = 1 << 20;
const BATCH_JOBS_MAX: usize = 1024;
/// Under overload, a batch also stops taking jobs after this long, to keep latency down.
const BATCH_TIME_MAX: Duration = Duration::from_millis(10);
/// How long a shutdown may spend on saving the Merkle tree.
const SAVE_TIME_MAX: Duration = Duration::from_secs(3);

/// A point at which [`Writer::run`] can pause a batch.
#[cfg(any(test, feature = "test-util"))]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// The first job has arrived, but nothing has been decided.
    BeforeCommit,
    /// The commit has finished or failed, but nothing has been published.
    AfterCommit,
    /// The Merkle tree is updated and the responses are sent.
    Published,
}

/// Makes every change to the data. Each store has exactly one.
pub struct Writer {
    pub(super) shared: Arc<Shared>,
    pub(super) queue: mpsc::Receiver<Job>,
    pub(super) parked: Parked,
    /// The pause before the next attempt to reopen storage.
    pub(super) recovery_pause: Duration,
    /// When the last recovery ended, and the number of the last commit then.
    pub(super) recovered_at: Option<(Instant, u64)>,
    /// Whether the recovery that is about to begin is for damage that only a read has met.
    pub(super) can_commit: bool,
    /// Responses that are waiting for the current batch's commit.
    responses: Vec<HeldResponse>,
    /// Whether the current batch has had anything to commit.
    has_written: bool,
    shedder: WriteShedder,
    /// Counters by kind and outcome, cached because registry lookups are slow.
    counters: BTreeMap<[&'static str; 2], Counter>,
    /// The gauges for live and dead records.
    records: [Gauge; 2],
    bytes_since_check: usize,
    disk_checked_at: Option<Instant>,
}

impl Writer {
    pub(crate) fn new(shared: Arc<Shared>, queue: mpsc::Receiver<Job>) -> Self {
        let gauge = |state| shared.metrics.store_records.get_or_create_owned(&[("state", state)]);
        let writer = Self {
            records: ["live", "dead"].map(gauge),
            shared,
            queue,
            parked: Parked::default(),
            recovery_pause: Duration::ZERO,
            recovered_at: None,
            can_commit: false,
            responses: Vec::new(),
            has_written: false,
            shedder: WriteShedder::default(),
            counters: BTreeMap::new(),
            bytes_since_check: 0,
            disk_checked_at: None,
        };
        writer.count_records();
        writer
    }

    /// Runs jobs on this thread until the store has been [closed](crate::Store::close), or every
    /// handle has been dropped.
    pub fn run_blocking(self) {
        blocking::allow(|| self.run_all());
    }

    fn run_all(mut self) {
        while let Some(first) = self.next_job() {
            self.begin();
            let committed = self.commit(first);
            if let Err(error) = self.publish(committed) {
                self.recover_blocking(error);
            }
        }
        self.save_tree();
        if let Err(error) = self.shared.engine.flush()
            && !matches!(error, StorageError::Reopening)
        {
            tracing::warn!(%error, "the latest writes stay in the write-ahead log");
        }
        if self.shared.is_closed.load(Ordering::SeqCst) {
            self.shared.engine.release();
        }
    }

    /// Waits for a job. Once the store has been closed, it only returns those that are queued.
    fn next_job(&mut self) -> Option<Job> {
        if self.refuse_jobs_if_closed() {
            self.queue.try_recv().ok()
        } else {
            self.queue.blocking_recv()
        }
    }

    /// Closes the queue if the store has been closed, and tells whether it has.
    pub(super) fn refuse_jobs_if_closed(&mut self) -> bool {
        let is_closed = self.shared.is_closed.load(Ordering::SeqCst);
        if is_closed {
            self.queue.close();
        }
        is_closed
    }

    /// Runs jobs as an async task, for the single-threaded simulator. `pause` can delay a batch at
    /// each [`Moment`] to imitate a slow disk or a busy machine. It only ends when every handle
    /// has been dropped.
    #[cfg(any(test, feature = "test-util"))]
    pub async fn run(mut self, mut pause: impl AsyncFnMut(Moment)) {
        while let Some(first) = self.queue.recv().await {
            self.begin();
            pause(Moment::BeforeCommit).await;
            let committed = blocking::allow(|| self.commit(first));
            pause(Moment::AfterCommit).await;
            if let Err(error) = blocking::allow(|| self.publish(committed)) {
                self.recover(error).await;
            }
            pause(Moment::Published).await;
        }
        blocking::allow(|| self.save_tree());
    }

    fn begin(&self) {
        self.shared.disk().busy_since = Some(self.shared.clock.instant());
    }

    /// Saves the rest of the Merkle tree, as far as time allows, to speed up the next start.
    fn save_tree(&mut self) {
        let until = self.shared.clock.instant() + SAVE_TIME_MAX;
        while self.shared.should_save_tree(0) && self.shared.clock.instant() < until {
            let committed = self.commit(Job::Run(Box::new(|batch| {
                batch.ok()?.save_merkle_spans();
                None
            })));
            if committed.is_err() || self.publish(committed).is_err() {
                tracing::warn!("cannot save the Merkle tree; the next start will be slower");
                return;
            }
        }
    }

    /// Runs `first` and the jobs queued behind it as one batch, and commits it.
    fn commit(&mut self, first: Job) -> Result<Pending, CommitError> {
        debug_assert!(self.responses.is_empty(), "the last batch has not been published");
        let shared = Arc::clone(&self.shared);
        let Shared { metrics, clock, .. } = &*shared;
        if let Err(error) = self.check_disk().and_then(|()| shared.engine.check_writable()) {
            self.parked.reject(first, WriteError::Failed(error.clone()));
            return Err(CommitError::Unknown(error));
        }
        let mut batch = WriteBatch::new(&shared);
        let mut next = Some(first);
        let mut taken = 0;
        let now = clock.instant();
        // Later jobs go into the next batch. Taking them too would delay this one, and leave the
        // other threads with nothing to do during the sync. A long queue is drained instead, so
        // that only jobs the writer had no time for count as a backlog.
        let waiting = 1 + self.queue.len();
        let jobs_max =
            if self.shedder.has_backlog(waiting, now) { BATCH_JOBS_MAX } else { waiting };
        while let Some(job) = next {
            let arrived_at = match &job {
                Job::Request(request) => request.arrived_at,
                Job::EndWait { .. } | Job::Run(_) => None,
            };
            if self.shedder.rejects(arrived_at, now) {
                metrics.store_crowded.inc();
                self.parked.reject(job, WriteError::Overloaded);
            } else {
                taken += 1;
                self.parked.run(&mut batch, job, &mut self.responses);
                batch.finish_job();
            }
            let has_time =
                !self.shedder.is_sustained(now) || clock.instant() - now < BATCH_TIME_MAX;
            let has_room = batch.overlay.bytes < BATCH_BYTES_MAX && taken < jobs_max;
            let is_open = has_room && has_time && batch.overlay.failure.is_none();
            next = if is_open { self.queue.try_recv().ok() } else { None };
        }
        let left = self.queue.len();
        self.bytes_since_check += batch.overlay.bytes;
        metrics.store_parked.set(i64::try_from(self.parked.len()).unwrap_or(i64::MAX));
        let size = u32::try_from(self.responses.len()).unwrap_or(u32::MAX);
        metrics.store_group_writes.observe(f64::from(size));
        let began = clock.instant();
        self.has_written = batch.has_changes();
        let result = batch.commit();
        let ended = clock.instant();
        if self.has_written {
            metrics.store_commit_seconds.observe((ended - began).as_secs_f64());
        }
        if self.shedder.end_batch((taken, left), now, ended) {
            shared.admission.cooldown.begin(ended);
        }
        result
    }

    fn check_disk(&mut self) -> Result<(), StorageError> {
        let now = self.shared.clock.instant();
        let is_due = self.disk_checked_at.is_none_or(|at| now - at >= CHECK_EVERY);
        let is_gone = self.shared.disk().fault() == Some(StorageFault::Gone);
        if is_due || is_gone || self.bytes_since_check >= CHECK_AFTER_BYTES {
            self.bytes_since_check = 0;
            self.disk_checked_at = Some(now);
            self.shared.check_disk()?;
        }
        Ok(())
    }

    /// Updates in-memory state and sends the responses. After an error, storage must be reopened.
    fn publish(&mut self, committed: Result<Pending, CommitError>) -> Result<(), StorageError> {
        let has_written = std::mem::take(&mut self.has_written);
        self.shared.disk().end_batch(has_written, self.shared.clock.instant());
        let mut batch = match committed.map_err(|error| self.resolve_commit_outcome(error)) {
            Ok(batch) => batch,
            Err(failure) => {
                self.respond(Some(&failure));
                self.parked.is_stale = true;
                return match failure {
                    CommitError::Nothing(_) => self.check_damage(),
                    CommitError::Unknown(error) | CommitError::NoDescriptor { error, .. } => {
                        Err(error)
                    }
                };
            }
        };
        let shared = Arc::clone(&self.shared);
        batch.correction.inspect(|it| shared.clocks.publish(*it));
        shared.publish_cached_meta(&batch.cached_meta);
        let votes = std::mem::take(&mut batch.quorum);
        let indexed =
            shared.votes.publish(shared.engine.as_ref(), votes, batch.deleted_strong_keys());
        for causal in &batch.reported {
            shared.metrics.superseded.get_or_create(&[("causal", causal.name())]).inc();
            shared.reported.notify_one();
        }
        shared.metrics.store_collected.inc_by(batch.collected);
        shared.metrics.store_held_dropped.inc_by(batch.held_dropped);
        shared.metrics.let_go.inc_by(batch.discarded);
        let entries = batch.records.iter_mut().map(|(key, slot)| (key.clone(), slot.raw.take()));
        shared.recent.end_change(entries.take_while(|_| !batch.skips_cache));
        // The tree's lock and its update can wait for the disk too.
        self.begin();
        // Readers of the Merkle tree block from here on, so it is safe to respond before updating
        // it.
        let mut tree = shared.tree.write();
        let mut root = shared.root.lock();
        root.apply(&batch.deltas);
        shared.scans.lock().end_change();
        // This must happen under the locks: a session must never see sums that are older than its
        // copy of the context.
        batch.publish_context(&mut shared.causal_state.lock());
        shared.feed.window().publish(batch.feed_log, &batch.feed_blocks);
        shared.saved_tree.lock().publish(&mut batch.spans);
        shared.feed.broadcast(batch.feed, &batch.units);
        drop(root);
        if !batch.seen.is_empty() {
            shared.sync.progress.notify_waiters();
        }
        self.respond(None);
        let updated = tree.apply(shared.engine.as_ref(), &batch.deltas);
        drop(tree);
        shared.disk().end_batch(false, shared.clock.instant());
        self.parked.is_stale |= updated.is_err();
        self.count_records();
        updated.and(indexed).and_then(|()| self.check_damage())
    }

    fn respond(&mut self, failure: Option<&CommitError>) {
        let writes = &self.shared.metrics.store_writes;
        for response in self.responses.drain(..) {
            response(failure, &mut |kind, outcome| {
                self.counters
                    .entry([kind, outcome])
                    .or_insert_with(|| {
                        writes.get_or_create_owned(&[("kind", kind), ("outcome", outcome)])
                    })
                    .inc();
            });
        }
    }

    pub(super) fn count_records(&self) {
        let counts = self.shared.root.lock().counts;
        for (gauge, count) in self.records.iter().zip([counts.keys, counts.tombstones]) {
            gauge.set(i64::try_from(count).unwrap_or(i64::MAX));
        }
    }
}
