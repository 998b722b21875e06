//! The store: all access to this node's data goes through [`Store`].
//!
//! Reads go straight to the caches and the [`engine`] (`read`). Every change, whether from a client, a peer or
//! expiry, goes through a single writer (`write`) and becomes visible only once it is durable.
//! `families` defines what is stored, one file per kind of data, and `types` has the request and
//! response types. `damage` and [`repair`] deal with a disk that has lost data.
//!
//! [`Store`] itself has what clients ask for: reads, writes and transactions. Everything else has a
//! handle of its own:
//!
//! | handle | for |
//! |---|---|
//! | [`SyncSessions`] | replication between members |
//! | [`Votes`] | the quorum and its strong keys |
//! | [`HubSide`], [`SiteSide`], [`SharedRanges`] | the exchange between a site and its hub |
//! | [`Clocks`] | clocks that may be wrong |
//! | [`Feed`] | watching changes |
//! | [`LossReports`] | writes that have lost a merge |
//! | [`StoredSystemSet`] | revocations and gossip keys |
//! | [`WriteAdmission`], [`Disk`] | whether the node takes writes, and whether it can |
//! | [`Maintenance`] | background tasks |

#![cfg_attr(
    not(any(test, feature = "test-util")),
    expect(unreachable_pub, reason = "`layout` exports these to tests")
)]

mod admission;
pub mod audit;
pub mod backup;
mod clocks;
mod damage;
mod disk;
pub mod engine;
mod error;
mod families;
pub mod feed;
mod fitness;
mod maintenance;
mod pinned;
mod read;
pub mod repair;
mod replay;
mod session;
mod settings;
mod sites;
mod system;
mod types;
pub mod verify;
mod votes;
mod write;

#[cfg(any(test, feature = "test-util"))]
pub mod testing;
#[cfg(test)]
mod tests;

/// The parts of the disk format that the simulator and fuzzers inspect.
#[cfg(any(test, feature = "test-util"))]
pub mod layout {
    pub use super::families::log::entry_number as report_number;
    pub use super::families::meta::{GRANT, Grant, decode as decode_meta, encode as encode_meta};
    pub use super::families::records::blob_key;
    pub use super::families::stored::{
        Body, LocalFlags, Revisions, Stored, Touched, ValueName, decode_summary, value_name,
    };
}

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;

use admission::AdmissionState;
pub use admission::WriteAdmission;
use audit::{AuditLog, Author};
use clocks::ClockState;
pub use clocks::{ClockReading, ClockVote, Clocks, VoterTime};
pub use damage::{Damage, visit_values};
use disk::DiskState;
pub use disk::{Disk, Obstacle};
use engine::Engine;
#[cfg(any(test, feature = "test-util"))]
pub use engine::memory;
pub use engine::{StorageError, rocks};
pub use error::WriteError;
use families::context::CausalState;
use families::feed::Window;
pub use families::identity;
use families::merkle::SavedTree;
pub use families::reports::LossReports;
pub use families::votes::QuorumView;
use families::{CachedMeta, meta};
use feed::{Feed, FeedState};
pub use fitness::{Duty, Unfit};
use identity::{Identity, OpenError};
pub use kvs_core::model::status::NodeMode;
use kvs_core::model::{Key, NodeId};
use kvs_core::proto::merkle::ElementKey;
use kvs_runtime::blocking;
use kvs_runtime::clock::Clock;
use kvs_runtime::telemetry::Metrics;
pub use maintenance::Maintenance;
pub use pinned::Pinned;
pub use read::children::{ChildEntry, ChildPlace};
use read::large::LargeReads;
use read::merkle::{Root, Tree};
use read::recent::Recent;
pub use read::site_reports::{SiteReport, SiteReports};
use session::SyncState;
pub use session::{ContextSnapshot, Exchange, ExchangeError, SyncSessions};
pub use settings::Settings;
use sites::SitesState;
pub use sites::lost::LostWrite;
pub use sites::on_site::FollowResult;
pub use sites::outbox::OutboxBatch;
pub use sites::quota::{OverQuota, Usage};
pub use sites::{HubSide, SharedRanges, SiteSide};
pub use system::StoredSystemSet;
use system::SystemState;
pub use types::{
    Applied, CURRENT_BYTES_MAX, Causal, Change, Counts, Entry, Lifetime, Operation,
    OperationResult, Outcome, Page, PatchChange, Revision, Superseded, SupersededPage, Txn,
    TxnDone, Write,
};
use votes::VoteState;
pub use votes::{
    Answer, Decision, NewRecords, ReplicaPage, Selection, StrongAttempt, StrongBatch,
    StrongRefusal, StrongRequest, Task, Verdict, Votes, visit_votes,
};
use write::job::Job;
pub use write::shedding::OverloadDetector;
pub use write::waiting::Wait;
pub use write::writer;
use writer::Writer;

/// The capacity of the writer's queue. Senders wait while it is full.
const QUEUE_JOBS_MAX: usize = 1024;

/// State shared by the writer and all handles of a [`Store`].
struct Shared {
    engine: Arc<dyn Engine>,
    clock: Clock,
    metrics: Arc<Metrics>,
    settings: Settings,
    merkle_key: ElementKey,
    identity: Identity,
    /// See [`meta::FORMER_IDS`].
    former_ids: Vec<NodeId>,

    // These mirror the disk and are updated after each commit.
    tree: RwLock<Tree>,
    root: Mutex<Root>,
    saved_tree: Mutex<SavedTree>,
    causal_state: Mutex<CausalState>,
    cached_meta: Mutex<CachedMeta>,
    recent: Recent,
    scans: Mutex<read::changed::RunningScans>,
    /// The number of reopenings. Each one ends all sessions.
    reopenings: AtomicU64,

    // Each of these belongs to the module that defines it.
    admission: AdmissionState,
    audit: Option<AuditLog>,
    clocks: ClockState,
    disk: Mutex<DiskState>,
    feed: FeedState,
    sites: SitesState,
    sync: SyncState,
    system: SystemState,
    votes: VoteState,

    /// See [`Store::repaired`].
    repaired: CancellationToken,
    /// Wakes the sweep when a new value expires sooner than any it knew about.
    due_earlier: Notify,

    // These limit how many operations of each kind run at once.
    backups: backup::Worker,
    backup_lists: backup::Worker,
    comparisons: Semaphore,
    read_only_comparisons: Semaphore,
    large_reads: LargeReads,
    reading_threads: blocking::Pool,
}

/// A handle to this node's data. Cheap to clone.
#[derive(Clone)]
pub struct Store {
    shared: Arc<Shared>,
    jobs: mpsc::Sender<Job>,
    /// The client that the audit log attributes this handle's writes to.
    author: Option<Arc<Author>>,
    /// Whether a writer that has fallen behind may reject this handle's writes.
    may_be_shed: bool,
    /// Whether this handle's writes repeat an attempt that may have reached some node.
    is_retry: bool,
    /// See [`Self::unless`].
    is_cancelled: Option<Arc<dyn Fn() -> bool + Send + Sync>>,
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
    /// Fails if the data needs a [`repair`] or belongs to a different cluster.
    pub fn open(
        engine: Arc<dyn Engine>,
        clock: Clock,
        metrics: Arc<Metrics>,
        settings: &Settings,
    ) -> Result<(Self, Writer), OpenError> {
        let identity = identity::open(engine.as_ref(), &clock, settings)?;
        let merkle_key = ElementKey::new(&settings.merkle_key);
        let (saved_tree, leaves) = SavedTree::load(engine.as_ref(), &merkle_key)?;
        let tree = Tree::complete(engine.as_ref(), &merkle_key, leaves, &saved_tree.gaps())?;
        let window = Window::open(engine.as_ref(), &clock, settings.boot.as_deref(), 1)?;
        let mut cached_meta = CachedMeta::load(engine.as_ref())?;
        cached_meta.marker =
            cached_meta.marker.vouch(settings.merkle_key, tree.merkle.root().all)?;
        let causal_state = CausalState::load(engine.as_ref())?;
        let clocks = ClockState::load(engine.as_ref(), &clock, settings, &causal_state.stored)?;
        let shared = Arc::new(Shared {
            settings: settings.clone(),
            merkle_key,
            identity,
            former_ids: meta::get(engine.as_ref(), meta::FORMER_IDS)?.unwrap_or_default(),
            root: tree.root(engine.as_ref()).into(),
            tree: tree.into(),
            saved_tree: saved_tree.into(),
            causal_state: causal_state.into(),
            cached_meta: Mutex::default(),
            recent: Recent::new(settings.recent_bytes_max, &clock),
            scans: Mutex::default(),
            reopenings: 0.into(),
            audit: settings.audit.as_ref().map(AuditLog::open),
            disk: DiskState::new(settings.free_bytes_min, metrics.clone()).into(),
            admission: AdmissionState::new(clock.instant()),
            clocks,
            feed: FeedState::new(window, settings.feed_entries_max),
            sites: SitesState::load(engine.as_ref(), settings)?,
            sync: SyncState::load(engine.as_ref())?,
            system: SystemState::load(engine.as_ref())?,
            votes: VoteState::load(engine.as_ref())?,
            repaired: CancellationToken::new(),
            due_earlier: Notify::new(),
            backups: backup::Worker::default(),
            backup_lists: backup::Worker::default(),
            comparisons: Semaphore::new(write::COMPARISONS_MAX),
            read_only_comparisons: Semaphore::new(1),
            large_reads: LargeReads::default(),
            reading_threads: blocking::Pool::new(settings.reading_threads_max),
            engine,
            clock,
            metrics,
        });
        shared.publish_cached_meta(&cached_meta);
        shared.init_disk_state();
        let (jobs, queue) = mpsc::channel(QUEUE_JOBS_MAX);
        let writer = Writer::new(shared.clone(), queue);
        let store = Self {
            shared,
            jobs,
            author: None,
            may_be_shed: true,
            is_retry: false,
            is_cancelled: None,
        };
        Ok((store, writer))
    }

    /// The persistent identity of this node.
    #[must_use]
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
    pub fn unless(self, is_cancelled: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { is_cancelled: Some(Arc::new(is_cancelled)), ..self }
    }

    /// Waits until a repair has cost the data its id or its context. This store then stays closed,
    /// and the node has to open a new one.
    pub fn repaired(&self) -> impl Future<Output = ()> + use<> {
        self.shared.repaired.clone().cancelled_owned()
    }

    /// The fingerprint of the whole store.
    #[must_use]
    pub fn fingerprint(&self) -> [u8; 32] {
        self.shared.root.lock().sum.fingerprint()
    }

    /// Counts the records. Up to 10,000 expired values that the sweep has not reached yet are
    /// counted as dead, provided that storage is readable. May block.
    #[must_use]
    pub fn counts(&self) -> Counts {
        let Counts { keys, tombstones } = self.shared.root.lock().counts;
        // A sweep may have run between the two reads.
        let due = self.shared.count_due().unwrap_or_default().min(keys);
        Counts { keys: keys - due, tombstones: tombstones + due }
    }

    /// Recomputes [`Self::fingerprint`] from all records. No write may be in progress.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn recomputed_fingerprint(&self) -> Result<[u8; 32], StorageError> {
        let tree = Tree::build(self.shared.engine.as_ref(), &self.shared.merkle_key)?;
        Ok(tree.merkle.root().all.fingerprint())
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
}

impl Store {
    /// The handle for replication.
    #[must_use]
    pub fn sessions(&self) -> SyncSessions<'_> {
        SyncSessions { store: self }
    }

    /// The handle for the quorum.
    #[must_use]
    pub fn votes(&self) -> Votes<'_> {
        Votes { store: self }
    }

    /// The handle for a hub.
    #[must_use]
    pub fn hub(&self) -> HubSide<'_> {
        HubSide { store: self }
    }

    /// The handle for a site.
    #[must_use]
    pub fn site(&self) -> SiteSide<'_> {
        SiteSide { store: self }
    }

    /// The handle for the reads that a hub and a site have in common.
    #[must_use]
    pub fn shared_ranges(&self) -> SharedRanges<'_> {
        SharedRanges { store: self }
    }

    /// The handle for the clock rules.
    #[must_use]
    pub fn clocks(&self) -> Clocks<'_> {
        Clocks { store: self }
    }

    /// The handle for the feed.
    #[must_use]
    pub fn feed(&self) -> Feed<'_> {
        Feed { store: self }
    }

    /// The handle for reports of lost writes.
    #[must_use]
    pub fn reports(&self) -> LossReports<'_> {
        LossReports { store: self }
    }

    /// The handle for the system set.
    #[must_use]
    pub fn system_set(&self) -> StoredSystemSet<'_> {
        StoredSystemSet { store: self }
    }

    /// The handle for stopping clients' writes.
    #[must_use]
    pub fn admission(&self) -> WriteAdmission<'_> {
        WriteAdmission { store: self }
    }

    /// The handle for the disk.
    #[must_use]
    pub fn disk(&self) -> Disk<'_> {
        Disk { store: self }
    }

    /// The handle for background tasks.
    #[must_use]
    pub fn maintenance(&self) -> Maintenance {
        Maintenance { store: self.clone() }
    }
}

impl Shared {
    fn is_site(&self) -> bool {
        self.settings.site.is_some()
    }

    /// The Merkle tree stays locked while its leaves are read, so this can wait for the disk.
    fn tree(&self) -> RwLockReadGuard<'_, Tree> {
        debug_assert!(blocking::may_wait(), "only the root can be read without waiting");
        self.tree.read()
    }
}

fn missing_value(key: &Key) -> StorageError {
    StorageError::Damaged { key: key.to_string(), problem: "its value is missing".to_owned() }
}

fn checked_key(bytes: &[u8]) -> Result<Key, StorageError> {
    Key::from_bytes(bytes).map_err(|error| StorageError::Damaged {
        key: String::from_utf8_lossy(bytes).into_owned(),
        problem: error.to_string(),
    })
}
