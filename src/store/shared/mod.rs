//! [`Shared`] joins the engine with the state in memory. It can read, but it changes no records.

mod history;
mod read;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::clocks::ClockState;
use crate::engine::{Engine, Family, OpenError, StorageError};
use crate::format::expiry::read_index;
use crate::format::meta;
use crate::state::reports::ReportIndex;
use crate::state::{
    AdmissionState, AuditLog, BackupWorker, CachedMeta, CausalState, DiskState, FeedState,
    FeedWindow, Holds, Identity, LargeReads, PatchTurns, RecordCache, Root, RunEnds, RunningScans,
    SavedTree, SitesState, SyncState, SystemState, Tree, VoteState, identity,
};
use crate::types::{Change, Settings, WriteError};
use kvs_core::model::status::NodeMode;
use kvs_core::model::{NodeId, Timestamp};
use kvs_core::proto::merkle::ElementKey;
use kvs_runtime::blocking;
use kvs_runtime::clock::Clock;
use kvs_runtime::telemetry::Metrics;
pub(crate) use read::Caching;

const DUE_COUNTED_MAX: usize = 10_000;

/// How many requests may compare or patch values at once. Each can use several times the value's
/// size in memory.
const COMPARISONS_MAX: usize = 2;

/// The state that the writer shares with all readers.
pub(crate) struct Shared {
    pub engine: Arc<dyn Engine>,
    pub clock: Clock,
    pub metrics: Arc<Metrics>,
    pub settings: Settings,
    pub merkle_key: ElementKey,
    pub identity: Identity,
    /// See [`meta::FORMER_IDS`].
    pub former_ids: Vec<NodeId>,
    /// What the clock showed when the store was opened.
    pub opened_at: Timestamp,

    // These mirror the disk and are updated after each commit.
    pub tree: RwLock<Tree>,
    pub root: Mutex<Root>,
    pub saved_tree: Mutex<SavedTree>,
    pub causal_state: Mutex<CausalState>,
    pub cached_meta: Mutex<CachedMeta>,
    pub recent: RecordCache,
    pub scans: Mutex<RunningScans>,
    /// The number of reopenings. Each one ends all sessions.
    pub reopenings: AtomicU64,

    // Each of these belongs to the module that defines it.
    pub admission: AdmissionState,
    pub audit: Option<AuditLog>,
    pub clocks: ClockState,
    pub disk: Mutex<DiskState>,
    pub feed: FeedState,
    pub holds: Mutex<Arc<Holds>>,
    pub report_index: Arc<tokio::sync::Mutex<ReportIndex>>,
    pub run_ends: Mutex<RunEnds>,
    pub sites: SitesState,
    pub sync: SyncState,
    pub system: SystemState,
    pub votes: VoteState,

    /// See [`Store::repaired`](crate::Store::repaired).
    pub repaired: CancellationToken,
    /// See [`Store::close`](crate::Store::close).
    pub is_closed: AtomicBool,
    /// Wakes the sweep when a new value expires sooner than any it knew about.
    pub due_earlier: Notify,
    /// See [`Reports::added`](crate::Reports::added).
    pub reported: Notify,

    // These limit how many operations of each kind run at once.
    pub backups: BackupWorker,
    pub backup_lists: BackupWorker,
    pub comparisons: Semaphore,
    pub read_only_comparisons: Semaphore,
    pub patch_turns: PatchTurns,
    pub large_reads: LargeReads,
    pub reading_threads: blocking::Pool,
}

impl Shared {
    pub(crate) fn open(
        engine: Arc<dyn Engine>,
        clock: Clock,
        metrics: Arc<Metrics>,
        settings: &Settings,
    ) -> Result<Arc<Self>, OpenError> {
        let identity = identity::open(engine.as_ref(), &clock, settings)?;
        let merkle_key = ElementKey::new(&settings.merkle_key);
        let (saved_tree, leaves) = SavedTree::load(engine.as_ref(), &merkle_key)?;
        let tree = Tree::complete(engine.as_ref(), &merkle_key, leaves, &saved_tree.gaps())?;
        let window = FeedWindow::open(engine.as_ref(), &clock, settings.boot.as_deref(), 1)?;
        let mut cached_meta = CachedMeta::load(engine.as_ref())?;
        cached_meta.marker =
            cached_meta.marker.verify_sum(settings.merkle_key, tree.merkle.root().all)?;
        let causal_state = CausalState::load(engine.as_ref())?;
        let clocks = ClockState::load(engine.as_ref(), &clock, settings, &causal_state.stored)?;
        let shared = Arc::new(Self {
            settings: settings.clone(),
            merkle_key,
            identity,
            former_ids: meta::get(engine.as_ref(), meta::FORMER_IDS)?.unwrap_or_default(),
            opened_at: clock.now(),
            root: tree.root(engine.as_ref()).into(),
            tree: tree.into(),
            saved_tree: saved_tree.into(),
            causal_state: causal_state.into(),
            cached_meta: Mutex::default(),
            recent: RecordCache::new(settings.recent_bytes_max, &clock),
            scans: Mutex::default(),
            reopenings: 0.into(),
            audit: settings.audit.as_ref().map(AuditLog::open),
            disk: DiskState::new(settings.free_bytes_min, metrics.clone()).into(),
            admission: AdmissionState::new(clock.instant()),
            clocks,
            feed: FeedState::new(window, settings.feed_entries_max),
            holds: Arc::new(Holds::none()).into(),
            report_index: Arc::default(),
            run_ends: Mutex::default(),
            sites: SitesState::load(engine.as_ref(), settings)?,
            sync: SyncState::load(engine.as_ref())?,
            system: SystemState::load(engine.as_ref())?,
            votes: VoteState::load(engine.as_ref())?,
            repaired: CancellationToken::new(),
            is_closed: false.into(),
            due_earlier: Notify::new(),
            reported: Notify::new(),
            backups: BackupWorker::default(),
            backup_lists: BackupWorker::default(),
            comparisons: Semaphore::new(COMPARISONS_MAX),
            read_only_comparisons: Semaphore::new(1),
            patch_turns: PatchTurns::default(),
            large_reads: LargeReads::default(),
            reading_threads: blocking::Pool::new(settings.reading_threads_max),
            engine,
            clock,
            metrics,
        });
        shared.publish_cached_meta(&cached_meta);
        shared.init_disk_state();
        Ok(shared)
    }

    pub(crate) fn is_site(&self) -> bool {
        self.settings.site.is_some()
    }

    pub(crate) fn is_member(&self) -> bool {
        self.settings.cluster.is_some() && !self.is_site()
    }

    /// Whether this is the node's current id, or an earlier one.
    pub(crate) fn has_had_id(&self, id: NodeId) -> bool {
        id == self.identity.node || self.former_ids.contains(&id)
    }

    /// The Merkle tree stays locked while its leaves are read, so this can wait for the disk.
    pub(crate) fn tree(&self) -> RwLockReadGuard<'_, Tree> {
        debug_assert!(blocking::may_wait(), "only the root can be read without waiting");
        self.tree.read()
    }

    /// Rejects changes while the node is leaving or read-only. When disk space is low, only deletes
    /// are allowed.
    pub(super) fn admit<'c>(
        &self,
        mode: NodeMode,
        changes: impl IntoIterator<Item = &'c Change>,
    ) -> Result<(), WriteError> {
        for change in changes {
            if self.admission.is_leaving() {
                return Err(WriteError::ShuttingDown);
            }
            if mode == NodeMode::ReadOnly {
                return Err(WriteError::ReadOnly);
            }
            if !matches!(change, Change::Delete) {
                return self.require_space();
            }
        }
        Ok(())
    }

    pub(super) fn disk(&self) -> MutexGuard<'_, DiskState> {
        self.disk.lock()
    }

    /// Fails if free space is below the configured reserve.
    pub(super) fn require_space(&self) -> Result<(), WriteError> {
        self.disk().low().map_or(Ok(()), |low| Err(WriteError::StorageFull(low.to_string())))
    }

    pub(super) fn init_disk_state(&self) {
        // Any error will surface again on the first write.
        let _ = self.check_disk();
        if let Some(full @ StorageError::Full(_)) = self.engine.check_writable().err() {
            self.disk().set_recovering(Some(&full));
        }
    }

    /// Checks free space. Fails if the data directory is missing or inaccessible.
    pub(super) fn check_disk(&self) -> Result<(), StorageError> {
        let free_bytes = self.engine.free_bytes();
        self.disk().update(free_bytes.as_ref().copied());
        free_bytes.map(drop)
    }

    /// The time by which expiry is judged: the clock, or the latest known time while the clock is
    /// implausible.
    pub(super) fn now(&self) -> Timestamp {
        let clock = self.clock.now();
        if self.clocks.rules.is_plausible(clock) {
            return clock;
        }
        self.causal_state.lock().stamps.totals.known_time()
    }

    pub(crate) fn cached_meta(&self) -> CachedMeta {
        *self.cached_meta.lock()
    }

    pub(crate) fn publish_cached_meta(&self, new: &CachedMeta) {
        let old = std::mem::replace(&mut *self.cached_meta.lock(), *new);
        if new.due.expiry < old.due.expiry {
            self.due_earlier.notify_one();
        }
        if new.mode != old.mode {
            report_mode(new.mode, &self.metrics);
        }
    }

    /// Whether any expiry marks may be out of date.
    pub(crate) fn is_sweep_due(&self) -> bool {
        let now = self.now();
        let next_expiry = self.cached_meta().due.expiry;
        next_expiry <= now || self.may_revive(now)
    }

    /// Whether a value that is marked as expired may be live at `now`.
    pub(crate) fn may_revive(&self, now: Timestamp) -> bool {
        self.cached_meta().due.marked_to.is_none_or(|to| to > now)
    }

    /// Counts expired values that are not marked yet, up to [`DUE_COUNTED_MAX`].
    pub(crate) fn count_unswept(&self) -> Result<u64, StorageError> {
        let from = self.cached_meta().due.expiry;
        let due = read_index(&*self.engine, Family::Expiry, from, self.now(), DUE_COUNTED_MAX)?;
        Ok(due.iter().filter(|(_, key, _)| !key.is_internal()).count() as u64)
    }

    /// Whether a start would read more than `limit` records, and storage can accept spans.
    pub(crate) fn should_save_tree(&self, limit: u64) -> bool {
        let records = self.root.lock().sum.count;
        let unsaved = records.saturating_sub(self.saved_tree.lock().records);
        records > self.settings.unsaved_records_max
            && unsaved > limit
            && self.disk().fault().is_none()
    }
}

/// Logs a switch to `mode` and updates the metric.
fn report_mode(mode: NodeMode, metrics: &Metrics) {
    metrics.read_only.set((mode == NodeMode::ReadOnly).into());
    match mode {
        NodeMode::Normal => tracing::info!("the mode is normal: accepting client writes"),
        NodeMode::ReadOnly => tracing::info!(
            "the mode is read_only: rejecting client writes until you run `kvs mode normal`"
        ),
    }
}
