//! The [`Store`] handle, which reads the shared state and sends jobs to the writer.
//!
//! Each submodule adds the methods or the handle for one purpose.

pub(crate) mod admission;
pub mod audit;
pub mod backup;
pub(crate) mod clocks;
pub(crate) mod disk;
pub mod feed;
mod holds;
pub(crate) mod log;
mod maintenance;
mod members;
mod migration;
pub(crate) mod read;
pub(crate) mod readiness;
pub(crate) mod reports;
pub(crate) mod session;
pub(crate) mod sites;
pub(crate) mod system;
pub(crate) mod votes;
mod write;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::{mpsc, oneshot};

use crate::batch::WriteBatch;
use crate::engine::{Engine, Family, OpenError};
use crate::shared::Shared;
use crate::state::{Author, Identity};
use crate::types::{Counts, Settings, WriteError};
use crate::write::job::{Job, Probe, respond};
use crate::write::writer::Writer;
use kvs_runtime::blocking;
use kvs_runtime::clock::Clock;
use kvs_runtime::telemetry::Metrics;

/// The capacity of the writer's queue. Senders wait while it is full.
const QUEUE_JOBS_MAX: usize = 1024;

/// A handle to this node's data. Cheap to clone.
#[derive(Clone)]
pub struct Store {
    pub(crate) shared: Arc<Shared>,
    jobs: mpsc::Sender<Job>,
    /// The client that the audit log attributes this handle's writes to.
    author: Option<Arc<Author>>,
    /// Whether a writer that has fallen behind may reject this handle's writes.
    may_be_shed: bool,
    /// Whether this handle's writes repeat an attempt that may have reached some node.
    is_retry: bool,
    /// See [`Self::cancel_if`].
    is_cancelled: Option<Probe>,
    /// See [`Self::drop_on_hang_up`].
    has_hung_up: Option<Probe>,
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Store")
    }
}

impl Store {
    /// Opens the store, reading the records that the saved Merkle tree does not cover. The caller
    /// must run the returned writer, or writes will never complete.
    ///
    /// # Errors
    /// Fails if the data needs a `repair` or belongs to a different cluster.
    pub fn open(
        engine: Arc<dyn Engine>,
        clock: Clock,
        metrics: Arc<Metrics>,
        settings: &Settings,
    ) -> Result<(Self, Writer), OpenError> {
        let shared = Shared::open(engine, clock, metrics, settings)?;
        let (jobs, queue) = mpsc::channel(QUEUE_JOBS_MAX);
        let writer = Writer::new(shared.clone(), queue);
        let store = Self {
            shared,
            jobs,
            author: None,
            may_be_shed: true,
            is_retry: false,
            is_cancelled: None,
            has_hung_up: None,
        };
        Ok((store, writer))
    }

    /// Makes [`Writer::run_blocking`] finish the queued jobs, release the database and return, even
    /// if other handles are left. Their writes then fail with [`WriteError::ShuttingDown`].
    pub fn close(self) {
        self.shared.is_closed.store(true, Ordering::SeqCst);
        // This wakes the writer. If the queue is full, the writer is awake anyway.
        let _ = self.jobs.try_send(Job::Run(Box::new(|_| None)));
    }

    /// The persistent identity of this node.
    pub fn identity(&self) -> Identity {
        self.shared.identity
    }

    /// Returns a handle whose writes never fail with [`WriteError::Overloaded`].
    #[must_use]
    pub fn never_shed(self) -> Self {
        Self { may_be_shed: false, ..self }
    }

    /// Returns a handle for a write whose earlier attempt may have reached some node. If this node
    /// does not know the write's uuid, the new version gets a fresh one.
    #[must_use]
    pub fn for_retry(self) -> Self {
        Self { is_retry: true, ..self }
    }

    /// Returns a handle that asks `is_cancelled` just before it gives a write or a transaction to the
    /// writer. Until then, a request can queue for a long time to have its values compared or
    /// patched. A cancelled request fails with [`WriteError::ShuttingDown`].
    #[must_use]
    pub fn cancel_if(self, is_cancelled: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { is_cancelled: Some(Arc::new(is_cancelled)), ..self }
    }

    /// Returns a handle whose requests with a uuid are dropped if their client `has_hung_up`,
    /// because the client may have made a newer write elsewhere since. The writer asks just before
    /// it runs such a request, which then fails with [`WriteError::ShuttingDown`].
    #[must_use]
    pub fn drop_on_hang_up(self, has_hung_up: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { has_hung_up: Some(Arc::new(has_hung_up)), ..self }
    }

    /// Waits until a repair has cost the data its id or its context. This store then stays closed,
    /// and the node has to open a new one.
    pub fn repaired(&self) -> impl Future<Output = ()> + use<> {
        self.shared.repaired.clone().cancelled_owned()
    }

    /// The fingerprint of the whole store.
    pub fn fingerprint(&self) -> [u8; 32] {
        self.shared.root.lock().sum.fingerprint()
    }

    /// Counts the records. Up to 10,000 expired values that the sweep has not reached yet are
    /// counted as dead, provided that storage is readable. May block.
    pub fn counts(&self) -> Counts {
        let Counts { keys, tombstones } = self.shared.root.lock().counts;
        // A sweep may have run between the two reads.
        let due = self.shared.count_unswept().unwrap_or_default().min(keys);
        Counts { keys: keys - due, tombstones: tombstones + due }
    }

    /// Runs `work` on a blocking thread, or inline on a single-threaded runtime such as the
    /// simulator's.
    pub async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let store = self.clone();
        blocking::run(move || work(&store)).await
    }

    /// Runs a short read on this thread if all that it needs is in memory, and otherwise repeats it
    /// on a blocking thread. So `work` must not change anything.
    pub async fn read<T: Send + 'static>(&self, work: impl Fn(&Self) -> T + Send + 'static) -> T {
        match blocking::attempt(|| work(self)) {
            Some(result) => result,
            // Boxed to keep the future of a cached read small.
            None => Box::pin(self.read_from_disk(work)).await,
        }
    }

    /// Like [`Self::blocking`], on a limited number of threads. A slow disk then leaves enough of
    /// them for other work. On a fast disk, reads that arrive together share a thread.
    async fn read_from_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let (store, threads) = (self.clone(), &self.shared.reading_threads);
        let work = move || work(&store);
        if self.shared.engine.has_slow_reads() {
            threads.run(work).await
        } else {
            threads.run_batched(work).await
        }
    }

    /// The handle for background tasks.
    pub fn maintenance(&self) -> Maintenance {
        Maintenance { store: self.clone() }
    }

    pub(crate) async fn put_meta(
        &self,
        name: &'static str,
        value: Vec<u8>,
    ) -> Result<(), WriteError> {
        self.run(None, move |batch| {
            batch.overlay.put(Family::Meta, name.as_bytes(), &value);
            Ok(())
        })
        .await
    }

    /// Runs `work` in the writer and returns its result once its changes are durable and published.
    /// If `kind` is set, the job is counted in the writes metric under that label.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        kind: Option<&'static str>,
        work: impl FnOnce(&mut WriteBatch<'_>) -> Result<T, WriteError> + Send + 'static,
    ) -> Result<T, WriteError> {
        let (reply, response) = oneshot::channel();
        let author = self.author.clone();
        let job = Job::Run(Box::new(move |batch| match batch {
            Ok(batch) => {
                batch.author = author;
                Some(respond(kind, reply, work(batch)))
            }
            Err(why) => {
                let _ = reply.send(Err(why));
                None
            }
        }));
        self.jobs.send(job).await.map_err(|_| WriteError::ShuttingDown)?;
        response.await.map_err(writer_failed)?
    }
}

/// The store's background tasks. Unlike the other handles it owns its store, so they can be spawned.
#[derive(Debug)]
pub struct Maintenance {
    pub(super) store: Store,
}

/// The writer replies to every job unless it panics.
fn writer_failed(_: oneshot::error::RecvError) -> WriteError {
    WriteError::OutcomeUnknown("the writer has failed".to_owned())
}
