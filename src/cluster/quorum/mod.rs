//! Reads and writes of the strong keys, which a majority of the voters decides.
//! [`proto::quorum`](kvs_core::proto::quorum) explains the protocol.
//!
//! - `decide` takes one request to the node that decides it. `peers` has the connected nodes.
//! - `queue` gathers a voter's requests for each register into batches.
//! - `round` takes the batches of one register to a decision.
//! - `channel` carries requests to the voters, and theirs to this node's store.
//! - `forward` carries calls that have another node do the work. `messages` has their formats.
//! - `relay` uses those for the requests of a node that does not vote.
//! - `list` reads the keys under a prefix, mostly from this node's replica.
//! - `catch_up` fetches the large states that this voter has missed.
//! - `route` chooses where a request is decided, from what `health` knows of the voters.
//! - `voters` founds the quorum and changes its configuration, which `status` describes.
//! - `upkeep` keeps this node's vote in order.
//! - `divergence` reports a copy of a voter to every member.

mod catch_up;
mod channel;
mod decide;
mod divergence;
mod forward;
mod health;
mod list;
mod messages;
mod peers;
mod queue;
mod relay;
mod round;
mod route;
mod status;
#[cfg(test)]
mod tests;
mod upkeep;
mod voters;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore, mpsc, watch};
use tokio::time::Instant;

use catch_up::{Staging, WantedRegisters};
use channel::Channel;
pub use channel::ChannelError;
use forward::PendingRpcs;
use kvs_core::model::{Key, Member, NodeId, Receipt, Timestamp};
use kvs_core::proto::quorum::Register;
use kvs_runtime::clock::Clock;
use kvs_runtime::config::Config;
use kvs_runtime::telemetry::Metrics;
use kvs_store::audit::Author;
use kvs_store::{
    Entry, NotReady, Selection, Store, StrongRequest, Task, Txn, TxnDone, Verdict, Write,
    WriteError,
};
use list::Unseen;
pub use list::{ListPage, Pages};
use messages::{VoterHealth, WriteId};
pub use queue::QuorumRunner;
use queue::RoundInput;
use relay::Outcomes;

/// How many registers one request works on at a time.
const REGISTERS_AT_ONCE: usize = 128;
/// The capacity of the queue of requests. Senders wait while it is full.
const REQUESTS_MAX: usize = 1024;
/// How many read-only transactions may hold the values of a group until they have compared them.
const SNAPSHOTS_MAX: usize = 32;
/// The size of the largest request, which has to fit in a frame together with others.
const REQUEST_BYTES_MAX: usize = 4 << 20;
/// A request is only begun with this share of the timeout left. After an outage, the oldest request
/// of every batch would otherwise leave no time for an attempt.
const TIME_LEFT_DIVISOR: u32 = 5;
const POLL_EVERY: Duration = Duration::from_millis(100);
/// How long a node may take to fetch the registers.
const FETCH_WAIT: Duration = Duration::from_secs(120);

/// Why a strong request failed.
#[derive(Debug, thiserror::Error)]
pub enum QuorumError {
    /// This node knows of no quorum.
    #[error("there are no voters")]
    Disabled,
    /// The request had no effect and never will. The text says why.
    #[error("{0}")]
    NoQuorum(String),
    /// The voters may or may not have accepted the request.
    #[error("the outcome is unknown")]
    OutcomeUnknown,
    /// The request was decided, and rejected.
    #[error(transparent)]
    Rejected(#[from] WriteError),
    /// A founding could destroy strong keys. The text says why, and what to do instead.
    #[error("{0}")]
    Unsafe(&'static str),
}

/// A handle to the strong keys. Cheap to clone.
#[derive(Clone)]
pub struct Quorum(Arc<QuorumShared>);

/// What the handles and all tasks share.
struct QuorumShared {
    store: Store,
    clock: Clock,
    metrics: Arc<Metrics>,
    id: NodeId,
    name: String,
    is_standalone: bool,
    /// `quorum.timeout` and `sync.interval`.
    timeout: Duration,
    interval: Duration,
    syncing: watch::Receiver<bool>,
    work: mpsc::Sender<(Register, RoundInput)>,
    snapshots: Semaphore,
    /// In the order of connecting.
    peers: Mutex<Vec<Arc<Peer>>>,
    started_at: Instant,
    /// The two parts of the number of this node's next batch.
    start: OnceCell<u64>,
    batches: AtomicU64,
    /// How long an accept has recently taken, in microseconds.
    accept_micros: AtomicU64,
    staging: Staging,
    outcomes: Outcomes,
    unseen: Mutex<Unseen>,
    without_route_since: Mutex<Option<Instant>>,
    /// `None` until this process has had a route to a majority.
    had_route_at: Mutex<Option<Instant>>,
    is_stopping: AtomicBool,
}

/// The quorum's part of one connection.
#[derive(Clone)]
pub struct QuorumLink {
    shared: Arc<QuorumShared>,
    peer: Arc<Peer>,
}

/// A node that this one is connected to.
struct Peer {
    channel: Channel,
    rpcs: PendingRpcs,
    /// Tells this process from the others that have had its id.
    started_at: Timestamp,
    /// Whether a heartbeat has gone unanswered.
    is_silent: AtomicBool,
    health: Mutex<VoterHealth>,
    wanted: WantedRegisters,
    /// Limits the states that this node is sending to the peer, in bytes.
    sending: Semaphore,
    unseen: Mutex<Unseen>,
    /// The relayed writes whose replies the peer need not keep any longer.
    answered: Mutex<Vec<WriteId>>,
}

impl Quorum {
    /// Creates the handle of the node `me`. The caller must run the [`QuorumRunner`]. `syncing` says
    /// whether the node is in its initial sync.
    pub fn new(
        store: &Store,
        me: &Member,
        config: &Config,
        clock: &Clock,
        metrics: &Arc<Metrics>,
        syncing: watch::Receiver<bool>,
    ) -> (Self, QuorumRunner) {
        let (work, queued) = mpsc::channel(REQUESTS_MAX);
        let shared = Arc::new(QuorumShared {
            store: store.clone(),
            clock: clock.clone(),
            metrics: metrics.clone(),
            id: me.id,
            name: me.name.clone(),
            is_standalone: !config.clustering_enabled && store.site().scope().is_none(),
            timeout: config.quorum.timeout,
            interval: config.sync.interval,
            syncing,
            work,
            snapshots: Semaphore::new(SNAPSHOTS_MAX),
            peers: Mutex::default(),
            started_at: clock.instant(),
            start: OnceCell::new(),
            batches: 0.into(),
            accept_micros: 0.into(),
            staging: Staging::default(),
            outcomes: Outcomes::default(),
            unseen: Mutex::default(),
            without_route_since: Mutex::default(),
            had_route_at: Mutex::default(),
            is_stopping: false.into(),
        });
        (Self(shared.clone()), QuorumRunner { shared, queued })
    }

    /// Returns the value of a strong key. It reflects every write that was acknowledged before the
    /// call, on any node.
    ///
    /// # Errors
    /// See [`QuorumError`].
    pub async fn read(&self, key: &Key) -> Result<Option<Entry>, QuorumError> {
        let read = self.0.read(|config| config.register(key), Selection::Key(key.clone())).await;
        Ok(self.0.count_outcome("read", read)?.pop().map(|(_, entry)| entry))
    }

    /// Like [`Self::read`], for a snapshot of some keys of one [group](Key::group). Leaves out those
    /// without a value.
    ///
    /// # Errors
    /// See [`QuorumError`].
    pub async fn read_group(&self, keys: BTreeSet<Key>) -> Result<Vec<(Key, Entry)>, QuorumError> {
        let first = first_of_group(keys.iter())?.clone();
        self.0.count_outcome("read", self.0.read_keys(&first, keys).await)
    }

    /// Writes a strong key, and returns once a majority has stored the write and this node's
    /// replica shows it. Dropping the future cancels it only if it has not been proposed yet.
    ///
    /// # Errors
    /// See [`QuorumError`].
    pub async fn write(
        &self,
        write: Write,
        author: Option<Arc<Author>>,
    ) -> Result<Receipt, QuorumError> {
        self.try_write(write, false, author).await
    }

    /// Like [`Self::write`]. If it `is_waiting`, a failed condition is [`WriteError::NotYet`], and
    /// the write can be tried again with the same uuid.
    ///
    /// # Errors
    /// See [`QuorumError`].
    pub async fn try_write(
        &self,
        write: Write,
        is_waiting: bool,
        author: Option<Arc<Author>>,
    ) -> Result<Receipt, QuorumError> {
        match self.change(write.key.clone(), Task::Write(write), is_waiting, author).await? {
            Verdict::Written(receipt) => Ok(receipt),
            _ => Err(QuorumError::OutcomeUnknown),
        }
    }

    /// Like [`Self::try_write`], for a transaction on the keys of one [group](Key::group).
    ///
    /// # Errors
    /// See [`QuorumError`].
    pub async fn txn(
        &self,
        txn: Txn,
        is_waiting: bool,
        author: Option<Arc<Author>>,
    ) -> Result<TxnDone, QuorumError> {
        let first = first_of_group(txn.keys())?.clone();
        if txn.is_read_only() {
            return self.0.count_outcome("read", self.read_only_txn(&first, txn, is_waiting).await);
        }
        match self.change(first, Task::Txn(txn), is_waiting, author).await? {
            Verdict::Ran(done) => Ok(done),
            _ => Err(QuorumError::OutcomeUnknown),
        }
    }

    /// Reads the keys and compares them on this node, so the register neither waits nor remembers.
    async fn read_only_txn(
        &self,
        first: &Key,
        mut txn: Txn,
        is_waiting: bool,
    ) -> Result<TxnDone, QuorumError> {
        if is_waiting {
            txn.failure.clear();
        }
        let _place = if txn.compares_values() {
            let place = tokio::time::timeout(self.0.timeout, self.0.snapshots.acquire());
            Some(place.await.map_err(|_| WriteError::Overloaded)?)
        } else {
            None
        };
        let values = self.0.read_keys(first, txn.keys().cloned().collect()).await?;
        let done = self.0.store.txn_on_values(txn, values).await?;
        if is_waiting && !done.failed.is_empty() {
            return Err(WriteError::NotYet(None).into());
        }
        Ok(done)
    }

    async fn change(
        &self,
        key: Key,
        task: Task,
        is_waiting: bool,
        author: Option<Arc<Author>>,
    ) -> Result<Verdict, QuorumError> {
        let QuorumShared { store, id, .. } = &*self.0;
        if task.size() > REQUEST_BYTES_MAX {
            return Err(WriteError::ContentTooLarge.into());
        }
        let origin = author.as_ref().and_then(|author| author.site_id).unwrap_or(*id);
        // A retry changes nothing, so it succeeds even while new writes are rejected.
        let admitted = store.votes().admit(&task);
        let request = StrongRequest { task, origin, is_admitted: admitted.is_ok(), is_waiting };
        let change = async {
            if admitted.is_err() && !request.task.has_uuid() {
                return Err(WriteError::ReadOnly.into());
            }
            let answer = self.0.decide(|config| config.register(&key), &request).await?;
            let store = author.map_or_else(|| store.clone(), |author| store.with_author(author));
            let audit = store.votes().audit(&request.task, &answer);
            if let Some(Err(error)) = self.0.unless_hanging(audit).await {
                tracing::warn!(%error, "cannot add a strong write to the audit log");
            }
            Ok(answer.verdict.into_result()?)
        };
        // The voters only know that the request was not admitted. This node knows why.
        let result = match (change.await, admitted) {
            (Err(QuorumError::Rejected(WriteError::ReadOnly)), Err(why)) => Err(why.into()),
            (result, _) => result,
        };
        self.0.count_outcome("write", result)
    }
}

/// Fails unless there are `keys`, and they are all in one group.
fn first_of_group<'a>(mut keys: impl Iterator<Item = &'a Key>) -> Result<&'a Key, WriteError> {
    let first = keys.next().filter(|key| key.group().is_some());
    first.filter(|first| keys.all(|key| key.group() == first.group())).ok_or(WriteError::StrongKey)
}

impl QuorumShared {
    fn uptime(&self) -> u64 {
        u64::try_from((self.clock.instant() - self.started_at).as_millis()).unwrap_or(u64::MAX)
    }

    /// The last moment at which to begin a request that has just arrived. It may come from a node
    /// with a much shorter timeout.
    fn latest_start(&self, deadline: Instant) -> Instant {
        let left = deadline - self.clock.instant();
        deadline - (self.timeout / TIME_LEFT_DIVISOR).min(left / 2)
    }

    /// Waits for a condition that nothing announces, such as a disk that hangs.
    async fn poll_until(&self, holds: impl Fn() -> bool) {
        loop {
            self.clock.tick(POLL_EVERY).await;
            if holds() {
                return;
            }
        }
    }

    /// Runs `work`, which needs the writer, until this node steps aside because its disk hangs.
    async fn unless_hanging<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let steps_aside = || {
            let survey = self.survey(&self.store.votes().view());
            survey.fitness == Err(NotReady::Hanging) && !survey.route(&[]).makes_batches()
        };
        tokio::select! {
            biased;
            done = work => Some(done),
            () = self.poll_until(steps_aside) => None,
        }
    }
}
