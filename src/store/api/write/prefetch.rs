//! Brings what a job will read into memory before the writer gets to the job.
//!
//! The writer reads one record after another, so on a slow disk, every write would wait for the
//! reads of all those before it. A prefetch decides nothing: the writer still makes each read
//! itself, and goes to the disk if the entry has been evicted again. While the disk is fast, that
//! would only double the work, so nothing is prefetched.

use std::pin::Pin;

use futures_util::future::join_all;
use uuid::Uuid;

use crate::api::Store;
use crate::engine::{Family, StorageError};
use crate::format::{history, requests};
use crate::shared::Shared;
use crate::types::{Change, Operation, Txn, Write};
use kvs_core::model::Key;
use kvs_runtime::blocking;

/// Looking up more keys than this would hold up a worker thread, even if all are in memory.
const INLINE_KEYS_MAX: usize = 64;
/// One job's reads are shared among at most this many threads.
const THREADS_MAX: usize = 16;
/// A thread is only worth waking for this many keys, if the operating system has cached the files.
const THREAD_KEYS_MIN: usize = 4;

/// What the writer will read for one key, besides its record.
#[derive(Clone)]
pub(crate) struct Prefetch {
    key: Key,
    /// The revision that a write pushes out of the history.
    is_written: bool,
    /// The record in the engine, which checks it at the commit and has no access to the store's cache.
    is_compared: bool,
    /// The value, if it is small.
    needs_value: bool,
    /// An earlier request with this uuid.
    uuid: Option<Uuid>,
}

impl Prefetch {
    fn record(key: &Key) -> Self {
        let key = key.clone();
        Self { key, is_written: false, is_compared: false, needs_value: false, uuid: None }
    }

    fn change(key: &Key, change: &Change, uuid: Option<Uuid>) -> Self {
        let needs_value = matches!(change, Change::Patch(_) | Change::Touch(_));
        Self { is_written: true, needs_value, uuid, ..Self::record(key) }
    }

    pub(super) fn of_write(Write { key, change, conditions, uuid }: &Write) -> Vec<Self> {
        vec![Self { is_compared: !conditions.is_empty(), ..Self::change(key, change, *uuid) }]
    }

    pub(super) fn of_txn(txn: &Txn) -> Vec<Self> {
        let compared = txn.compare.iter();
        let compared = compared.map(|(key, _)| Self { is_compared: true, ..Self::record(key) });
        let operations = txn.success.iter().chain(&txn.failure).map(|operation| match operation {
            Operation::Get(key) => Self { needs_value: true, ..Self::record(key) },
            Operation::Write(key, change) => Self::change(key, change, txn.uuid),
            Operation::Append(folder, _) => Self::record(folder),
        });
        compared.chain(operations).collect()
    }

    /// For records from a peer, a site or a hub.
    pub(crate) fn of_merge<'a>(keys: impl Iterator<Item = &'a Key>) -> Vec<Self> {
        keys.map(|key| Self { is_written: true, ..Self::record(key) }).collect()
    }

    fn read(&self, shared: &Shared) -> Result<(), StorageError> {
        let (key, engine) = (&self.key, shared.engine.as_ref());
        if let Some(uuid) = self.uuid {
            engine.get(Family::Requests, &requests::request_key(uuid, key.as_bytes()))?;
        }
        let Some(stored) = shared.stored(key)? else { return Ok(()) };
        if self.is_compared {
            engine.get(Family::Records, key.as_bytes())?;
        }
        if self.is_written {
            history::prefetch_oldest(engine, key, stored.revisions)?;
        }
        if self.needs_value {
            shared.with_small_value(key, stored)?;
        }
        Ok(())
    }
}

impl Store {
    /// Prefetches while a client's `request` waits in the writer's queue. If it joined the queue only
    /// afterwards, a later write could overtake it, and the writer would not see its backlog.
    pub(super) async fn with_prefetch<T>(
        &self,
        reads: impl FnOnce() -> Vec<Prefetch>,
        mut request: Pin<&mut impl Future<Output = T>>,
    ) -> T {
        tokio::select! {
            biased;
            () = self.prefetch(reads) => request.await,
            done = &mut request => done,
        }
    }

    /// Makes these reads side by side. Errors are left for the writer to find.
    pub(crate) async fn prefetch(&self, reads: impl FnOnce() -> Vec<Prefetch>) {
        if !self.shared.engine.has_slow_reads() {
            return;
        }
        let mut reads = reads();
        if reads.len() <= INLINE_KEYS_MAX {
            reads.retain(|it| blocking::attempt(|| it.read(&self.shared)).is_none());
        }
        let parts = reads.chunks(reads.len().div_ceil(THREADS_MAX).max(THREAD_KEYS_MIN));
        let read = |part: Vec<Prefetch>| {
            self.read_from_disk(move |store| part.iter().try_for_each(|it| it.read(&store.shared)))
        };
        join_all(parts.map(<[_]>::to_vec).map(read)).await;
    }
}
