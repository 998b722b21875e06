//! The store: the one door to this node's data.
//!
//! Reads go to the engine (`read`). Every change, of a client, from a peer or by expiry, passes
//! the one writer (`write`), which decides, commits with sync, and only then lets anybody see it
//! ([`feed`]). [`backup`] copies all of it meanwhile. `ask` holds what can be asked and answered,
//! `disk` the engines and the bytes, `expiry` the sweep, `context` the writes that this node has
//! seen, `session` what a peer may change. Knows nothing of HTTP or of connections.

mod ask;
pub mod audit;
pub mod backup;
mod context;
mod disk;
mod due;
pub mod engine;
mod error;
mod expiry;
pub mod feed;
mod import;
mod mode;
mod read;
mod session;
mod settings;
mod state;
mod system;
pub mod verify;
mod write;

#[cfg(test)]
pub(crate) mod tests;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use tokio::sync::{Notify, mpsc};

use crate::clock::Clock;
use crate::model::member::KnownMember;
use crate::model::{Key, NodeId};
use crate::proto::digest::ElementKey;
use crate::telemetry::Metrics;
pub use ask::{
    Applied, CURRENT_BYTES_MAX, Causal, Change, Counts, Entry, Lifetime, Operation,
    OperationResult, Outcome, Page, PatchChange, Revision, Superseded, SupersededPage, Txn,
    TxnDone, Write, Written,
};
use audit::{AuditLog, Author};
use context::Knowledge;
pub use disk::{identity, layout};
use due::Due;
use engine::{Engine, Family};
pub use engine::{memory, rocks};
pub use error::{ReadError, WriteError};
pub use expiry::Swept;
use feed::{Feed, Watchers, Window};
use identity::{Identity, OpenError};
use import::ImportFate;
pub use import::{Imported, ImportedRecord};
use layout::Extent;
use mode::ModeState;
pub use mode::NodeMode;
pub use read::children::{ChildEntry, ChildPlace, Children};
use read::digest::Tree;
use read::large::LargeReads;
use read::recent::Recent;
use session::Witnesses;
pub use session::{Exchange, ExchangeError, Opening};
pub use settings::Settings;
use state::DiskState;
pub use state::{Obstacle, StorageRoom};
use system::SystemState;
pub(crate) use write::Overrun;
pub use write::Wait;
use write::durable::Durable;
use write::job::Job;
pub use write::writer;
use write::{Rest, Rules};
use writer::Writer;

/// How many jobs wait in the writer's queue; further ones wait before it.
const QUEUE_JOBS_MAX: usize = 1024;

/// The state that all handles of a [`Store`] and its writer share.
struct Shared {
    engine: Arc<dyn Engine>,
    clock: Clock,
    tree: RwLock<Tree>,
    feed: Feed,
    /// Who learns changes as they come.
    watchers: Watchers,
    identity: Identity,
    /// Held while a backup is made.
    backups: Mutex<()>,
    /// The ids that it had before it was restored or renamed, the oldest first.
    former_ids: Vec<NodeId>,
    knowledge: Mutex<Knowledge>,
    witnesses: Mutex<Witnesses>,
    is_filled: AtomicBool,
    opened_at: tokio::time::Instant,
    system: SystemState,
    /// Whether there are other members: set by the node, read by the writer.
    others: AtomicBool,
    /// When new writes are refused, as too many come.
    rest: Rest,
    /// Bounds how many requests compare contents at once.
    comparisons: tokio::sync::Semaphore,
    due: Mutex<Due>,
    /// Wakes the sweep when a value expires earlier than it knew.
    due_earlier: Notify,
    disk: DiskState,
    mode: ModeState,
    large_reads: LargeReads,
    recent: Recent,
    /// Which remembered requests there are.
    requests: Mutex<Extent>,
    /// Which reports of superseded writes there are.
    reports: Mutex<Extent>,
    /// `None`: there is no audit log.
    audit: Option<AuditLog>,
    rules: Rules,
}

/// A handle to the data of this node. Cheap to clone.
#[derive(Clone)]
pub struct Store {
    shared: Arc<Shared>,
    jobs: mpsc::Sender<Job>,
    /// Who asks through this handle.
    author: Option<Arc<Author>>,
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Store")
    }
}

impl Store {
    /// Opens what `engine` holds: checks format, identity and cluster, and builds the digest from
    /// all records, unless the last writer has ended in order and left it. Run the writer, or no
    /// write will be answered.
    ///
    /// # Errors
    /// When the data is damaged, of a newer format, or another cluster's.
    pub fn open(
        engine: Arc<dyn Engine>,
        clock: Clock,
        metrics: Arc<Metrics>,
        settings: &Settings,
    ) -> Result<(Self, Writer), OpenError> {
        let note = engine.take_note();
        let identity = identity::open(engine.as_ref(), &clock, settings.cluster, &settings.name)?;
        let digest_key = ElementKey::new(&settings.digest_key);
        let tree = match note.and_then(|note| Tree::of_note(&note, &digest_key)) {
            Some(tree) => tree,
            None => Tree::build(engine.as_ref(), &digest_key)?,
        };
        let requests: Extent = meta(engine.as_ref(), layout::REMEMBERED)?.unwrap_or_default();
        let reports: Extent = meta(engine.as_ref(), layout::REPORTS)?.unwrap_or_default();
        let (boot, feed_bytes_max) = (settings.boot.as_deref(), settings.feed_bytes_max);
        let window = Window::open(engine.as_ref(), &clock, boot, feed_bytes_max)?;
        let former_ids = meta(engine.as_ref(), layout::FORMER_IDS)?.unwrap_or_default();
        let knowledge = Knowledge::load(engine.as_ref())?;
        let is_filled =
            meta::<()>(engine.as_ref(), layout::FILLED)?.is_some() || !knowledge.actors.is_empty();
        let audit = settings.audit_bytes_max.map(|most| AuditLog::open(engine.as_ref(), most));
        let audit = audit.transpose()?;
        let system = SystemState::open(engine.as_ref())?;
        let mode = ModeState::open(engine.as_ref(), metrics.clone())?;
        let recent = Recent::new(settings.recent_bytes_max, &clock);
        let opened_at = clock.instant();
        let rest = Rest::new(opened_at);
        let shared = Arc::new(Shared {
            engine,
            clock,
            tree: RwLock::new(tree),
            watchers: Watchers::new(window.latest()),
            feed: Feed::new(window, settings.feed_entries_max),
            identity,
            backups: Mutex::default(),
            former_ids,
            knowledge: knowledge.into(),
            witnesses: Mutex::default(),
            is_filled: is_filled.into(),
            opened_at,
            system,
            others: AtomicBool::new(false),
            rest,
            comparisons: tokio::sync::Semaphore::new(write::COMPARISONS_MAX),
            due: Mutex::default(),
            due_earlier: Notify::new(),
            large_reads: LargeReads::default(),
            recent,
            disk: DiskState::new(settings.free_bytes_min, metrics.clone()),
            mode,
            requests: requests.into(),
            reports: reports.into(),
            audit,
            rules: Rules::of(settings),
        });
        shared.begin_disk_state();
        let (jobs, queue) = mpsc::channel(QUEUE_JOBS_MAX);
        let writer = Writer::new(shared.clone(), queue, metrics);
        Ok((Self { shared, jobs, author: None }, writer))
    }

    /// The persistent identity of this node.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.shared.identity
    }

    /// Sets whether there are other members. Without any, the own clock judges the age of records.
    pub fn set_others(&self, others: bool) {
        self.shared.others.store(others, Ordering::Relaxed);
    }

    /// Whether a write would be refused now with [`WriteError::Crowded`]. Asked before its body is
    /// read, it saves that work.
    #[must_use]
    pub fn is_crowded(&self) -> bool {
        self.shared.rest.goes_on(self.shared.clock.instant())
    }

    /// Makes the known members durable.
    ///
    /// # Errors
    /// When the node is stopping or storage failed.
    pub async fn put_members(&self, members: &[KnownMember]) -> Result<(), WriteError> {
        let value = layout::encode_meta(&members);
        self.put_meta(layout::MEMBERS, value).await
    }

    /// The members of the last [`Self::put_members`].
    ///
    /// # Errors
    /// When storage fails or the entry is damaged.
    pub fn members(&self) -> Result<Vec<KnownMember>, ReadError> {
        Ok(meta(self.shared.engine.as_ref(), layout::MEMBERS)?.unwrap_or_default())
    }

    /// Whether the node has served from this data before.
    #[must_use]
    pub fn is_filled(&self) -> bool {
        self.shared.is_filled.load(Ordering::Relaxed)
    }

    /// Records on disk that the node serves.
    ///
    /// # Errors
    /// When the node is stopping or storage failed.
    pub async fn set_filled(&self) -> Result<(), WriteError> {
        if !self.is_filled() {
            self.put_meta(layout::FILLED, layout::encode_meta(&())).await?;
            self.shared.is_filled.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Whether the writer has stopped, so that nothing can be written.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.jobs.is_closed()
    }

    /// The fingerprint of the whole store.
    #[must_use]
    pub fn fingerprint(&self) -> [u8; 32] {
        self.shared.tree().digest.root().all.fingerprint()
    }

    /// How many records there are. Expired values that were not swept yet count as dead, but no
    /// more than ten thousand of them, and none while storage fails.
    #[must_use]
    pub fn counts(&self) -> Counts {
        let Counts { keys, tombstones } = self.shared.tree().counts;
        // some may have been swept, and counted, in between
        let due = self.shared.count_due().unwrap_or_default().min(keys);
        Counts { keys: keys - due, tombstones: tombstones + due }
    }

    /// Checks the digest's sums against each other and, with `settled`, digest, counts, the
    /// feed's window, the reports and the context against the disk. `settled` demands
    /// that no write is under way.
    ///
    /// # Panics
    /// When an invariant does not hold, or the store cannot be read: for tests and the simulator.
    #[expect(clippy::expect_used, reason = "the caller knows that the store can be read")]
    pub fn check_invariants(&self, settled: bool) {
        let tree = self.shared.tree();
        tree.digest.check_invariants();
        if settled {
            let engine = self.shared.engine.as_ref();
            let scanned = Tree::build(engine, &tree.element_key()).expect("the store can be read");
            tree.digest.check_against(&scanned.digest);
            assert_eq!(tree.counts, scanned.counts, "the counts are not those of the records");
            let window = self.shared.feed.window().check_invariants(engine);
            window.expect("the feed can be read");
            self.shared.check_reports().expect("the reports can be read");
            self.shared.check_audit();
            let stored = Knowledge::load(engine).expect("the context can be read");
            assert_eq!(stored.context, self.context(), "memory and disk hold different contexts");
            self.shared.recent.check_invariants(engine).expect("the records can be read");
        }
    }

    /// Checks that the storage answers.
    ///
    /// # Errors
    /// When it fails, or is being opened again.
    pub fn check_readable(&self) -> Result<(), ReadError> {
        self.shared.engine.get(Family::Meta, layout::IDENTITY.as_bytes())?;
        Ok(())
    }

    /// Computes the fingerprint from every record, for comparison with [`Self::fingerprint`], while
    /// nobody writes.
    ///
    /// # Errors
    /// When storage fails or a record is damaged.
    pub fn recomputed_fingerprint(&self) -> Result<[u8; 32], ReadError> {
        let key = self.shared.tree().element_key();
        let tree = Tree::build(self.shared.engine.as_ref(), &key)?;
        Ok(tree.digest.root().all.fingerprint())
    }

    /// Runs `work`, which may read a lot, without holding up others: on a blocking thread, or in
    /// place on a runtime of one thread (the simulator's).
    pub async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let store = self.clone();
        let runtime = tokio::runtime::Handle::current();
        if runtime.runtime_flavor() == tokio::runtime::RuntimeFlavor::CurrentThread {
            return work(&store);
        }
        match runtime.spawn_blocking(move || work(&store)).await {
            Ok(result) => result,
            Err(failed) => match failed.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                // only a runtime that shuts down cancels, and it will not poll this future again
                Err(_) => std::future::pending().await,
            },
        }
    }
}

impl Shared {
    fn tree(&self) -> std::sync::RwLockReadGuard<'_, Tree> {
        self.tree.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn requests(&self) -> MutexGuard<'_, Extent> {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn reports(&self) -> MutexGuard<'_, Extent> {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Brings expiry, remembered requests and reports to what a group has made durable.
    fn follow(&self, durable: &Durable) {
        if let Some(requests) = durable.requests {
            *self.requests() = requests;
        }
        if let Some(reports) = durable.reports {
            *self.reports() = reports;
        }
        if let Some((log, queue)) = self.audit.as_ref().zip(durable.audit) {
            log.set_queue(queue);
        }
        if let Some(mode) = durable.mode {
            self.mode.set(mode);
        }
        self.set_due(durable.due);
    }

    fn knowledge(&self) -> MutexGuard<'_, Knowledge> {
        self.knowledge.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn node(&self) -> NodeId {
        self.identity.node
    }
}

/// The meta entry `name`, if there is one.
fn meta<T: serde::de::DeserializeOwned>(
    engine: &dyn Engine,
    name: &str,
) -> Result<Option<T>, ReadError> {
    let entry = engine.get(Family::Meta, name.as_bytes())?;
    entry.map(|bytes| layout::decode_meta(name, &bytes)).transpose()
}

fn missing_value(key: &Key) -> ReadError {
    ReadError::Damaged { key: key.to_string(), problem: "its value is missing".to_owned() }
}

fn checked_key(bytes: &[u8]) -> Result<Key, ReadError> {
    Key::from_bytes(bytes).map_err(|error| ReadError::Damaged {
        key: String::from_utf8_lossy(bytes).into_owned(),
        problem: error.to_string(),
    })
}
