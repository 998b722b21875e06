//! The one writer: gathers jobs into groups, decides them in order, commits each group with one
//! sync, then publishes it.
//!
//! Jobs of all connections and peers come through one queue. Since a group is one transaction,
//! durability costs one sync a group, and writes of one key are decided in order instead of by a
//! storm of retries. Digest, feed and answers follow the commit: nothing is readable, nor sent to
//! anybody, before it is durable.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::counts::AnswerCounts;
use super::crowding::Crowding;
use super::durable::{CommitError, Durable, RecordDelta};
use super::group::Group;
use super::job::{Decided, Job};
use super::parked::Parked;
use super::view::Leaf;
use crate::proto::digest::Delta;
use crate::store::engine::Engine;
use crate::store::read::digest::{Summand, Tree};
use crate::store::state::{LOOK_AFTER_BYTES, LOOK_EVERY};
use crate::store::{ReadError, Shared, WriteError};
use crate::telemetry::Metrics;

/// A group takes no further job once it has read and written this many bytes (or one larger job).
const GROUP_BYTES_MAX: usize = 1 << 20;
/// Nor more than this many jobs.
const GROUP_JOBS_MAX: usize = 1024;
/// Nor, in a crowd, once it has decided for so long: all who wait for the next one wait for it.
const GROUP_TIME_MAX: Duration = Duration::from_millis(10);

/// A group after its commit, which may have failed, and the answers that wait for it.
struct Committed {
    decided: Vec<Decided>,
    result: Result<Durable, CommitError>,
}

/// Where [`Writer::run`] can hold up a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// Its first job has come; nothing is decided yet.
    BeforeCommit,
    /// It is durable, or failed to become so; neither the digest nor any client knows.
    AfterCommit,
    /// It is published.
    Published,
}

/// Owns every change of the data. There is one for each store.
pub struct Writer {
    pub(super) shared: Arc<Shared>,
    pub(super) queue: mpsc::Receiver<Job>,
    metrics: Arc<Metrics>,
    counts: AnswerCounts,
    /// How many records are live, and how many dead.
    records: [Gauge; 2],
    /// How much was written since the writer last looked at the disk.
    unlooked_bytes: usize,
    looked_at: Option<Instant>,
    /// Requests whose conditions do not hold yet.
    pub(super) parked: Parked,
    crowding: Crowding,
}

impl Writer {
    pub(in crate::store) fn new(
        shared: Arc<Shared>,
        queue: mpsc::Receiver<Job>,
        metrics: Arc<Metrics>,
    ) -> Self {
        let (unlooked_bytes, looked_at, parked) = (0, None, Parked::default());
        let crowding = Crowding::default();
        let counts = AnswerCounts::new(Arc::clone(&metrics));
        let gauge = |state| metrics.store_records.get_or_create_owned(&[("state", state)]);
        let records = ["live", "dead"].map(gauge);
        let writer = Self {
            shared,
            queue,
            metrics,
            counts,
            records,
            unlooked_bytes,
            looked_at,
            parked,
            crowding,
        };
        writer.count_records();
        writer
    }

    /// Serves jobs on this thread until every store handle is gone.
    pub fn run_blocking(mut self) {
        while let Some(first) = self.queue.blocking_recv() {
            let group = self.commit(first);
            if let Err(error) = self.publish(group) {
                self.recover_blocking(error);
            }
        }
        self.leave_note();
    }

    /// Serves jobs as a task, for a runtime of one thread (the simulator's). `hold` can delay each
    /// group at each [`Moment`], as a slow disk or a busy machine would.
    pub async fn run(mut self, mut hold: impl AsyncFnMut(Moment)) {
        while let Some(first) = self.queue.recv().await {
            hold(Moment::BeforeCommit).await;
            let group = self.commit(first);
            hold(Moment::AfterCommit).await;
            if let Err(error) = self.publish(group) {
                self.recover(error).await;
            }
            hold(Moment::Published).await;
        }
        self.leave_note();
    }

    /// Leaves the digest to the next start. While storage takes no writes there may be no room, and
    /// after a commit of unknown outcome it may not be that of the data.
    fn leave_note(&self) {
        if self.shared.disk.obstacle().is_some() {
            return;
        }
        let left = self.shared.tree().to_note().map(|note| self.shared.engine.leave_note(&note));
        if let Some(Err(error)) = left {
            tracing::warn!(%error, "the digest was not kept; the next start reads all records");
        }
    }

    /// Gathers `first` and the jobs that wait behind it, decides them, and commits.
    fn commit(&mut self, first: Job) -> Committed {
        if let Err(error) = self.look_at_disk() {
            return self.refused(first, error);
        }
        let shared = Arc::clone(&self.shared);
        let opened = match shared.engine.opened() {
            Ok(opened) => opened,
            Err(error) => return self.refused(first, error.into()),
        };
        let mut group = Group::new(&shared, opened.as_ref());
        let (mut decided, mut taken) = (Vec::new(), 0);
        let (mut next, now) = (Some(first), shared.clock.instant());
        while let Some(job) = next {
            if self.crowding.refuses(job.asked_at(), now) {
                self.metrics.store_crowded.inc();
                job.refuse(WriteError::Crowded);
            } else {
                taken += 1;
                self.parked.decide(&mut group, &shared, job, &mut decided);
            }
            let has_time =
                !self.crowding.is_lasting(now) || shared.clock.instant() - now < GROUP_TIME_MAX;
            let has_room = group.bytes() < GROUP_BYTES_MAX && taken < GROUP_JOBS_MAX;
            next = if has_room && has_time { self.queue.try_recv().ok() } else { None };
        }
        let left = self.queue.len();
        self.unlooked_bytes += group.bytes();
        let parked = i64::try_from(self.parked.len()).unwrap_or(i64::MAX);
        self.metrics.store_parked.set(parked);
        let size = u32::try_from(decided.len()).unwrap_or(u32::MAX);
        self.metrics.store_group_writes.observe(f64::from(size));
        let (began, has_changes) = (shared.clock.instant(), group.has_changes());
        let result = group.commit();
        if has_changes {
            self.metrics.store_commit_seconds.observe(began.elapsed().as_secs_f64());
        }
        let ended = shared.clock.instant();
        if self.crowding.end_group((taken, left), now, ended) {
            shared.rest.begin(ended);
        }
        Committed { decided, result }
    }

    /// The group of a job with which none could begin.
    fn refused(&mut self, job: Job, why: ReadError) -> Committed {
        self.parked.refuse(job, WriteError::Failed(why.clone()));
        Committed { decided: Vec::new(), result: Err(CommitError::Unknown(why)) }
    }

    /// Looks at the disk after a while, and after much was written.
    fn look_at_disk(&mut self) -> Result<(), ReadError> {
        let now = self.shared.clock.instant();
        let is_due = self.looked_at.is_none_or(|at| now - at >= LOOK_EVERY);
        if is_due || self.unlooked_bytes >= LOOK_AFTER_BYTES {
            (self.unlooked_bytes, self.looked_at) = (0, Some(now));
            self.shared.look_at_disk()?;
        }
        Ok(())
    }

    /// Brings memory to what was committed, and answers. After an error nobody knows what the disk
    /// holds until the store is opened again.
    fn publish(&mut self, group: Committed) -> Result<(), ReadError> {
        let durable = match group.result.map_err(|error| self.find_out(error)) {
            Ok(durable) => durable,
            Err(failure) => {
                for decided in group.decided {
                    decided.send(Some(&failure), &mut self.counts);
                }
                self.parked.forget_state();
                return match failure {
                    CommitError::Nothing(_) => Ok(()),
                    CommitError::Unknown(error) | CommitError::NoDescriptor { error, .. } => {
                        Err(error)
                    }
                };
            }
        };
        let shared = Arc::clone(&self.shared);
        shared.follow(&durable);
        for causal in &durable.superseded {
            self.metrics.superseded.get_or_create(&[("causal", causal.name())]).inc();
        }
        shared.recent.end_change(durable.entries.into_iter());
        // from here on whoever asks for the digest waits for it, so that clients can have their
        // answers while it follows
        let mut tree = shared.tree.write().unwrap_or_else(PoisonError::into_inner);
        // under that lock, so that no session sees sums that are older than its copy of the context
        shared.knowledge().follow(durable.learnt);
        shared.feed.publish(durable.feed);
        for decided in group.decided {
            decided.send(None, &mut self.counts);
        }
        let followed = follow_digest(&mut tree, shared.engine.as_ref(), durable.deltas);
        drop(tree);
        if followed.is_err() {
            self.parked.forget_state();
        }
        self.count_records();
        followed
    }

    pub(super) fn count_records(&self) {
        let counts = self.shared.tree().counts;
        for (gauge, count) in self.records.iter().zip([counts.keys, counts.tombstones]) {
            gauge.set(i64::try_from(count).unwrap_or(i64::MAX));
        }
    }
}

/// Brings digest and counts to what was committed.
fn follow_digest(
    tree: &mut Tree,
    engine: &dyn Engine,
    changes: Vec<RecordDelta>,
) -> Result<(), ReadError> {
    let mut deltas = Vec::with_capacity(changes.len());
    for RecordDelta { key, old, new } in changes {
        if let Some(old) = old {
            tree.counts.remove(old.is_dead);
        }
        if let Some(new) = new {
            tree.counts.add(new.is_dead);
        }
        let key = key.as_bytes();
        let summand = |leaf: Leaf| {
            let element = tree.digest.element(key, &leaf.hash);
            Summand { element, is_dead: leaf.is_dead }
        };
        deltas.push(Delta { key: key.into(), old: old.map(summand), new: new.map(summand) });
    }
    tree.follow(engine, &deltas)
}
