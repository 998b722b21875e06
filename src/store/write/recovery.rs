//! Recovery from a storage failure. The writer keeps trying to reopen storage and rejects all jobs
//! until it succeeds.
//!
//! Clients whose commit failed are told that the outcome is unknown. If their writes did reach the
//! disk, they become visible after recovery, and the next sync session replicates them.
//!
//! If the failure was caused by [damage](crate::Damage), the database is repaired first. If the
//! repair would lose records, a member first waits for a peer to fetch them from, because it cannot
//! serve between the repair and that sync.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::mpsc::error::TryRecvError;
use tokio::time::Instant;

use super::writer::Writer;
use crate::batch::CommitError;
use crate::engine::{Family, StorageError};
use crate::format::meta;
use crate::repair::{Kept, auto_repair};
use crate::state::disk::CHECK_EVERY;
use crate::state::{CachedMeta, CausalState, FeedWindow, Identity, SavedTree, Tree};
use crate::types::WriteError;

/// The most recovered changes to broadcast. Readers fetch any others from disk.
const BROADCAST_MAX: usize = 1024;
/// The bounds of the exponential backoff between attempts.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The backoff starts over once storage has worked for this long, or for this many commits.
const STABLE_AFTER: Duration = Duration::from_secs(10);
const STABLE_COMMITS: u64 = 16;
/// The pause after a repair that found no room or a failing disk.
const REPAIR_AGAIN: Duration = Duration::from_secs(15);
/// The pause if trying again is of no use.
const UNTIL_STOPPED: Duration = Duration::from_secs(365 * 86_400);
/// How often the paused writer thread checks for jobs to reject.
const POLL_EVERY: Duration = Duration::from_millis(10);

fn is_full(why: &StorageError) -> bool {
    matches!(why, StorageError::Full(_))
}

fn log_failure(why: &StorageError) {
    if is_full(why) {
        tracing::error!(%why, "the disk is full; rejecting writes until you free some space");
    } else if why.is_damage() {
        tracing::error!(%why, "found damage; repairing the database");
    } else {
        tracing::error!(%why, "storage failed; rejecting writes until it has been reopened");
    }
}

fn rejection(why: &StorageError) -> WriteError {
    match why {
        StorageError::Full(why) => WriteError::StorageFull(why.clone()),
        why => WriteError::Failed(why.clone()),
    }
}

impl Writer {
    /// Blocks until storage has been reopened, or no more jobs can arrive.
    pub(super) fn recover_blocking(&mut self, mut why: StorageError) {
        let mut next = self.begin_recovery(&mut why);
        while let Some(until) = next {
            self.refuse_jobs_if_closed();
            match self.queue.try_recv() {
                Ok(job) => self.parked.reject(job, rejection(&why)),
                Err(TryRecvError::Disconnected) => return,
                Err(TryRecvError::Empty) if self.shared.clock.instant() < until => {
                    std::thread::sleep(POLL_EVERY);
                }
                Err(TryRecvError::Empty) => next = self.try_reopen(&mut why),
            }
        }
    }

    /// The async version of [`Self::recover_blocking`].
    #[cfg(any(test, feature = "test-util"))]
    pub(super) async fn recover(&mut self, mut why: StorageError) {
        use kvs_runtime::blocking::allow;

        let mut next = allow(|| self.begin_recovery(&mut why));
        while let Some(until) = next {
            match tokio::time::timeout_at(until, self.queue.recv()).await {
                Ok(Some(job)) => self.parked.reject(job, rejection(&why)),
                Ok(None) => return,
                Err(_) => next = allow(|| self.try_reopen(&mut why)),
            }
        }
    }

    /// Fails if a read has run into damage that recovery should look at.
    pub(super) fn check_damage(&mut self) -> Result<(), StorageError> {
        match self.shared.engine.damage() {
            Some(damage) if !self.shared.disk().awaits_peer() => {
                self.can_commit = true;
                Err(damage)
            }
            _ => Ok(()),
        }
    }

    /// Like [`Self::try_reopen`], but first pauses if the last recovery did not last.
    fn begin_recovery(&mut self, why: &mut StorageError) -> Option<Instant> {
        log_failure(why);
        let now = self.shared.clock.instant();
        let commit = self.shared.cached_meta().marker.number;
        let is_stable = |(at, then)| now - at >= STABLE_AFTER || commit >= then + STABLE_COMMITS;
        if self.recovered_at.is_none_or(is_stable) {
            self.recovery_pause = Duration::ZERO;
            return self.try_reopen(why);
        }
        self.shared.disk().set_recovering(Some(why));
        Some(self.back_off())
    }

    /// Tries to reopen storage. On failure, updates `why` and returns when to try again.
    fn try_reopen(&mut self, why: &mut StorageError) -> Option<Instant> {
        self.shared.disk().set_recovering(Some(why));
        let can_commit = std::mem::take(&mut self.can_commit);
        if why.is_damage()
            && let Some(pause) = self.repair()
        {
            if can_commit && self.shared.disk().postpones_repair {
                self.shared.disk().set_recovering(None);
                return None;
            }
            return Some(self.shared.clock.instant() + pause);
        }
        let failure = self.reopen().err();
        self.shared.disk().set_recovering(failure.as_ref());
        let now = self.shared.clock.instant();
        let Some(failure) = failure else {
            tracing::info!("storage is open again; accepting writes");
            self.recovered_at = Some((now, self.shared.cached_meta().marker.number));
            return None;
        };
        if failure.is_damage() || is_full(&failure) != is_full(why) {
            log_failure(&failure);
        }
        *why = failure;
        Some(self.back_off())
    }

    fn back_off(&mut self) -> Instant {
        self.recovery_pause = (self.recovery_pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        self.shared.clock.instant() + self.recovery_pause
    }

    /// If a commit ran out of file descriptors, reopens storage once to learn whether anything was
    /// written.
    pub(super) fn resolve_commit_outcome(&self, error: CommitError) -> CommitError {
        let CommitError::NoDescriptor { error, at } = error else { return error };
        if self.reopen().is_ok() && self.shared.feed.window().log.next <= at {
            tracing::warn!(%error, "rejected a group of writes; nothing was written");
            return CommitError::Nothing(error);
        }
        CommitError::Unknown(error)
    }

    /// Reopens the engine and reloads all in-memory state.
    fn reopen(&self) -> Result<(), StorageError> {
        let shared = &self.shared;
        let engine = self.shared.engine.as_ref();
        // The records may no longer be those that the contexts of running sessions describe.
        shared.reopenings.fetch_add(1, Ordering::SeqCst);
        engine.reopen()?;
        shared.recent.clear();
        shared.check_disk()?;
        let identity: Option<Identity> = meta::get(engine, meta::IDENTITY)?;
        if identity != Some(shared.identity) {
            return Err(StorageError::Corrupt("they belong to another node".to_owned()));
        }
        let key = &shared.merkle_key;
        let tree = Tree::build(engine, key)?;
        *shared.saved_tree.lock() = SavedTree::load(engine, key)?.0;
        // If the feed was dropped, skipping a position tells its readers that they missed something.
        let begin_min = shared.feed.window().log.next + 1;
        let window =
            FeedWindow::open(engine, &shared.clock, shared.settings.boot.as_deref(), begin_min)?;
        let mut cached_meta = CachedMeta::load(engine)?;
        let sum = tree.merkle.root().all;
        cached_meta.marker = cached_meta.marker.verify_sum(shared.settings.merkle_key, sum)?;
        shared.publish_cached_meta(&cached_meta);
        shared.votes.reload(engine)?;
        let causal_state = CausalState::load(engine)?;
        let published = std::mem::replace(&mut *shared.feed.window(), window).latest();
        // Without a broadcast, readers would not notice these changes until the next write.
        let recovered = shared.feed.read(engine, published, BROADCAST_MAX)?;
        let root = tree.root(engine);
        *shared.tree.write() = tree;
        *shared.root.lock() = root;
        // The Merkle tree must never be older than the context, so it goes first.
        *shared.causal_state.lock() = causal_state;
        self.count_records();
        shared.feed.broadcast(recovered.unwrap_or_default(), &[]);
        Ok(())
    }

    /// Repairs the database. Returns how long to wait if this store cannot go on with it.
    fn repair(&self) -> Option<Duration> {
        let shared = &self.shared;
        if shared.disk().awaits_peer() {
            return Some(CHECK_EVERY);
        }
        let is_member = shared.is_member();
        // A site goes on serving after any repair.
        let may_lose = shared.is_site() || shared.disk().may_lose_records;
        shared.disk().postpones_repair = false;
        match auto_repair(shared.engine.as_ref(), &shared.clock, may_lose) {
            Ok(Kept::Everything) => None,
            Ok(Kept::CausalContext | Kept::Votes | Kept::Records) => {
                shared.repaired.cancel();
                Some(UNTIL_STOPPED)
            }
            Err(error) if error.is_damage() && is_member && !may_lose => {
                tracing::error!(
                    "{error}; this node serves the other keys, and repairs itself once it reaches \
                     a peer; if it has none, restore a backup, or start it with sync.serve_alone = \
                     true to give up the damaged keys"
                );
                shared.disk().postpones_repair = true;
                Some(CHECK_EVERY)
            }
            Err(error) if error.is_damage() => {
                tracing::error!(
                    "{error}; this node only serves what it can read; stop it, and run `kvs repair \
                     --data-dir DIR` to keep that, or restore a backup"
                );
                Some(UNTIL_STOPPED)
            }
            // The old database is closed by now, and a start completes the exchange of directories.
            Err(error)
                if matches!(shared.engine.get(Family::Meta, b""), Err(StorageError::Reopening)) =>
            {
                tracing::error!(%error, "cannot switch to the repaired database");
                shared.repaired.cancel();
                Some(UNTIL_STOPPED)
            }
            Err(error) => {
                tracing::error!(%error, "cannot repair the database; retrying in {REPAIR_AGAIN:?}");
                Some(REPAIR_AGAIN)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use parking_lot::Mutex;
    use tokio::task::JoinHandle;

    use crate::engine::memory::Memory;
    use crate::engine::{Changes, Engine, Family, ScanVisitor};
    use crate::{Change, Lifetime, StorageError, Store, Write, WriteError};
    use kvs_core::model::{ContentType, Key};
    use kvs_runtime::clock::{Clock, Fixed};
    use kvs_runtime::telemetry::Metrics;

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Fault {
        /// The next commit fails, but is still written if `applied` is set.
        Commit { applied: bool },
        /// Like `Commit`, with an error about file descriptors.
        NoDescriptor { applied: bool },
        /// Reopening fails.
        Reopen { full: bool },
        /// The writer cannot read earlier revisions.
        History,
        /// Every scan fails.
        Scan,
    }

    #[derive(Debug, Default)]
    struct Failing {
        memory: Memory,
        faults: Mutex<Vec<Fault>>,
        reopened: Mutex<u32>,
    }

    impl Failing {
        fn set(&self, faults: &[Fault]) {
            *self.faults.lock() = faults.to_vec();
        }

        /// Finds the fault that `which` matches, and clears it if `once` is set.
        fn has<T>(&self, once: bool, which: impl Fn(Fault) -> Option<T>) -> Option<T> {
            let mut faults = self.faults.lock();
            let at = faults.iter().position(|fault| which(*fault).is_some())?;
            let found = which(faults[at]);
            if once {
                faults.remove(at);
            }
            found
        }

        fn has_tree(&self) -> bool {
            self.get(Family::Merkle, b"").unwrap().is_some()
        }

        fn times_opened(&self) -> u32 {
            *self.reopened.lock()
        }
    }

    impl Engine for Failing {
        fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
            if family == Family::History && self.faults.lock().contains(&Fault::History) {
                return Err(StorageError::Engine("a test".to_owned()));
            }
            self.memory.get(family, key)
        }

        fn scan(
            &self,
            family: Family,
            from: &[u8],
            to: Option<&[u8]>,
            visit: &mut ScanVisitor<'_>,
        ) -> Result<(), StorageError> {
            if self.faults.lock().contains(&Fault::Scan) {
                return Err(StorageError::Engine("a test".to_owned()));
            }
            self.memory.scan(family, from, to, visit)
        }

        fn commit(&self, changes: &Changes) -> Result<(), StorageError> {
            let fails = self.has(true, |fault| match fault {
                Fault::Commit { applied } => {
                    Some((applied, StorageError::Engine("a test".to_owned())))
                }
                Fault::NoDescriptor { applied } => {
                    Some((applied, StorageError::NoDescriptor("a test".to_owned())))
                }
                _ => None,
            });
            if fails.as_ref().is_none_or(|(applied, _)| *applied) {
                self.memory.commit(changes)?;
            }
            fails.map_or(Ok(()), |(_, error)| Err(error))
        }

        fn reopen(&self) -> Result<(), StorageError> {
            *self.reopened.lock() += 1;
            let full = self.has(false, |fault| match fault {
                Fault::Reopen { full } => Some(full),
                _ => None,
            });
            match full {
                Some(true) => Err(StorageError::Full("a test".to_owned())),
                Some(false) => Err(StorageError::Engine("a test".to_owned())),
                None => Ok(()),
            }
        }
    }

    fn open() -> (Arc<Failing>, Store, JoinHandle<()>) {
        let engine = Arc::new(Failing::default());
        let mut settings = crate::tests::settings();
        settings.unsaved_records_max = 0;
        let clock = Clock::from_source(Fixed::new(1_800_000_000_000_000, 1));
        let (store, writer) =
            Store::open(engine.clone(), clock, Metrics::new(), &settings).expect("it opens");
        (engine, store, tokio::spawn(writer.run(async |_| {})))
    }

    async fn put(store: &Store, at: &str) -> Result<(), WriteError> {
        let body = Bytes::from_static(b"value");
        let change = Change::put(ContentType::octet_stream(), body, Lifetime::Unbounded);
        let key = Key::parse(at).unwrap();
        let write = Write { key, change, conditions: Vec::new(), uuid: None };
        store.write(write).await.map(drop)
    }

    #[tokio::test(start_paused = true)]
    async fn a_disk_that_cannot_be_read_resets_a_watcher_only_once() {
        let (engine, store, _writer) = open();
        let mut watcher = store.feed().watch(kvs_core::model::Prefix::all(), None);
        put(&store, "a").await.unwrap();
        engine.set(&[Fault::Scan]);
        assert!(watcher.next().await.is_err());
        let next = tokio::time::timeout(std::time::Duration::from_secs(60), watcher.next()).await;
        assert!(next.is_err(), "it does not wait for the next change");
    }

    async fn is_there(store: &Store, at: &str) -> bool {
        store.get(&Key::parse(at).unwrap()).await.unwrap().is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn the_store_recovers_from_a_failed_commit() {
        for applied in [false, true] {
            let (engine, store, writer) = open();
            put(&store, "before").await.unwrap();
            let mut feed = store.feed().read_from_now();
            engine.set(&[Fault::Commit { applied }]);
            let unknown = put(&store, "unknown").await.unwrap_err();
            assert!(matches!(unknown, WriteError::OutcomeUnknown(_)), "{unknown}");
            put(&store, "after").await.unwrap();
            assert_eq!(engine.times_opened(), 1);
            assert_eq!(is_there(&store, "unknown").await, applied);
            assert_eq!(store.counts().keys, 2 + u64::from(applied));
            assert_eq!(
                store.sessions().context().count(),
                store.counts().keys,
                "one dot for each write"
            );
            assert_eq!(store.fingerprint(), store.recomputed_fingerprint().unwrap());
            if applied {
                // The write reached the disk even though its commit failed.
                assert_eq!(feed.next().await.unwrap().key.as_bytes(), b"unknown");
            }
            assert_eq!(feed.next().await.unwrap().key.as_bytes(), b"after");
            store.check_invariants(true);
            drop((store, feed));
            writer.await.unwrap();
            assert!(engine.has_tree(), "the tree is saved after recovery");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reopening_resolves_a_commit_that_ran_out_of_descriptors() {
        let (engine, store, writer) = open();
        put(&store, "before").await.unwrap();
        engine.set(&[Fault::NoDescriptor { applied: false }]);
        let refused = put(&store, "refused").await.unwrap_err();
        let nothing = WriteError::Failed(StorageError::NoDescriptor(String::new()));
        assert_eq!(std::mem::discriminant(&refused), std::mem::discriminant(&nothing), "{refused}");
        assert!(refused.to_string().contains("nothing was written"), "{refused}");
        assert!(!is_there(&store, "refused").await);
        assert_eq!(engine.times_opened(), 1);
        put(&store, "after").await.unwrap();
        engine.set(&[Fault::NoDescriptor { applied: true }]);
        let unknown = put(&store, "applied").await.unwrap_err();
        assert!(matches!(unknown, WriteError::OutcomeUnknown(_)), "{unknown}");
        engine.set(&[Fault::NoDescriptor { applied: false }, Fault::Reopen { full: false }]);
        let unknown = put(&store, "unknown").await.unwrap_err();
        assert!(matches!(unknown, WriteError::OutcomeUnknown(_)), "{unknown}");
        engine.set(&[]);
        tokio::time::sleep(super::PAUSE_MAX * 2).await;
        put(&store, "last").await.unwrap();
        assert!(is_there(&store, "applied").await && !is_there(&store, "unknown").await);
        store.check_invariants(true);
        drop(store);
        writer.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn reopening_backs_off_while_every_commit_fails() {
        let (engine, store, _writer) = open();
        for _ in 0..1000 {
            engine.set(&[Fault::Commit { applied: false }]);
            assert!(put(&store, "a").await.is_err());
            tokio::time::sleep(std::time::Duration::from_millis(60)).await;
        }
        assert!((10..20).contains(&engine.times_opened()), "{} in a minute", engine.times_opened());
    }

    #[tokio::test(start_paused = true)]
    async fn reads_work_and_writes_are_rejected_until_storage_reopens() {
        let (engine, store, writer) = open();
        put(&store, "before").await.unwrap();
        engine.set(&[Fault::Commit { applied: false }, Fault::Reopen { full: true }]);
        put(&store, "unknown").await.unwrap_err();
        for _ in 0..3 {
            let refused = put(&store, "refused").await.unwrap_err();
            assert!(matches!(refused, WriteError::StorageFull(_)), "{refused}");
        }
        assert!(is_there(&store, "before").await);
        let attempts = engine.times_opened();
        tokio::time::sleep(super::PAUSE_MAX * 3).await;
        assert!(engine.times_opened() > attempts, "reopening is retried");
        engine.set(&[Fault::Reopen { full: false }]);
        tokio::time::sleep(super::PAUSE_MAX * 2).await;
        let refused = put(&store, "refused").await.unwrap_err();
        assert!(matches!(refused, WriteError::Failed(_)), "{refused}");
        engine.set(&[]);
        tokio::time::sleep(super::PAUSE_MAX * 2).await;
        put(&store, "after").await.unwrap();
        assert!(!is_there(&store, "refused").await && !is_there(&store, "unknown").await);
        drop(store);
        writer.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_store_that_cannot_be_opened_lets_the_node_stop_and_leaves_no_saved_tree() {
        let (engine, store, writer) = open();
        put(&store, "before").await.unwrap();
        engine.set(&[Fault::Commit { applied: true }, Fault::Reopen { full: false }]);
        put(&store, "unknown").await.unwrap_err();
        drop(store);
        writer.await.unwrap();
        assert!(!engine.has_tree(), "the tree may be incomplete");
    }

    #[tokio::test]
    async fn a_read_error_in_the_middle_of_a_write_leaves_nothing_behind() {
        let (engine, store, _writer) = open();
        for _ in 0..=crate::tests::settings().history_depth {
            // Only revisions with large values are read when they are dropped.
            store.write(crate::tests::put("full", &[0; 100])).await.unwrap();
        }
        engine.set(&[Fault::History]);
        let (failed, next) = tokio::join!(biased; put(&store, "full"), put(&store, "next"));
        assert!(matches!(failed, Err(WriteError::Failed(_))), "{failed:?}");
        next.unwrap();
        engine.set(&[]);
        assert_eq!((store.sessions().context().count(), store.feed().position().position), (5, 5));
        assert_eq!(crate::verify::tests::verified(engine.as_ref()).1, []);
        store.check_invariants(true);
    }

    #[tokio::test]
    async fn the_engine_rejects_a_swap_that_was_decided_on_a_stale_record() {
        use crate::tests::{self, expecting};
        let (engine, store, _writer) = open();
        put(&store, "a").await.unwrap();
        // The record stays in the cache.
        engine.commit(&Changes::from_iter([(Family::Records, b"a".into(), None)])).unwrap();
        let swap = expecting(tests::put("a", b"new"), kvs_core::model::Expected::Exists);
        store.write(swap).await.unwrap_err();
        assert_eq!(engine.get(Family::Records, b"a").unwrap(), None);
    }

    #[tokio::test]
    async fn a_recovered_change_is_broadcast_without_another_write() {
        let (engine, store, writer) = open();
        put(&store, "a").await.unwrap();
        let mut reader = store.feed().read_from_now();
        engine.set(&[Fault::Commit { applied: true }]);
        assert!(put(&store, "b").await.is_err(), "the outcome is unknown");
        let change = tokio::time::timeout(std::time::Duration::from_secs(30), reader.next()).await;
        assert_eq!(change.expect("the change is broadcast").unwrap().key, Key::parse("b").unwrap());
        drop((store, reader));
        writer.await.unwrap();
    }
}
