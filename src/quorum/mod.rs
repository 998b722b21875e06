//! Reads and writes of the strong keys, which a majority of the voters decides.
//!
//! The node that a client asks proposes by itself, so a dead voter delays nobody.
//! [`proto::quorum`](crate::proto::quorum) explains the protocol.
//!
//! - `queue` gathers the requests for each register into batches.
//! - `batch` is the proposer, which takes one batch through its attempts.
//! - `channel` carries questions to the voters, and theirs to this node's store.
//! - `voters` founds the quorum, changes its roster and keeps this node's vote in order.

mod batch;
mod channel;
mod queue;
mod voters;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::{mpsc, oneshot, watch};

use crate::clock::Clock;
use crate::config::Config;
use crate::model::{Content, Key, Member, NodeId, Receipt, Record, TextPrefix};
use crate::proto::quorum::{Register, Reply, State, Topic, Voter};
use crate::store::audit::Author;
use crate::store::{Entry, Standing, Store, StrongWrite, Write, WriteError};
use crate::telemetry::Metrics;
use batch::{Request, Task};
use channel::Channel;
pub use channel::ChannelError;
pub use queue::QuorumRunner;
pub use voters::{NamedVoter, QuorumStatus, VoterState};

/// The most keys in a [`Quorum::list`].
pub const LISTED_KEYS_MAX: usize = 1000;
/// How many registers one request works on at a time.
const REGISTERS_AT_ONCE: usize = 128;
/// The capacity of the queue of requests. Senders wait while it is full.
const REQUESTS_MAX: usize = 1024;

/// See [`Quorum::pages`].
pub type Pages<'a> = BoxStream<'a, Result<Vec<(Key, Entry)>, QuorumError>>;

/// Why a strong request failed.
#[derive(Debug, thiserror::Error)]
pub enum QuorumError {
    /// No voters are configured.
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
    /// A list would exceed one of its limits.
    #[error("the list is too large")]
    ListTooLarge,
    /// A recovery was requested, but a majority of the voters is answering.
    #[error("the quorum is working")]
    NotLost,
}

/// A handle to the strong keys. Cheap to clone.
#[derive(Clone)]
pub struct Quorum(Arc<Shared>);

impl std::fmt::Debug for Quorum {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Quorum")
    }
}

/// What the handles and all tasks share.
struct Shared {
    store: Store,
    clock: Clock,
    metrics: Arc<Metrics>,
    id: NodeId,
    name: String,
    /// `quorum.timeout`, `sync.interval` and `sync.clock_drift_max`.
    timeout: Duration,
    interval: Duration,
    clock_drift_max: Duration,
    syncing: watch::Receiver<bool>,
    requests: mpsc::Sender<(Register, Request)>,
    /// The channel to this node's own store, and those to its peers in the order of connecting.
    own_channel: Arc<Channel>,
    channels: Mutex<Vec<Arc<Channel>>>,
    /// The random part of this process's ballots.
    process: u64,
    /// The highest round that this process has used or heard of.
    round: AtomicU64,
    /// How long an attempt has recently taken, in microseconds.
    attempt_micros: AtomicU64,
}

impl Quorum {
    /// Creates the handle of the node `me`. The caller must run the [`QuorumRunner`]. `syncing` says
    /// whether the node is in its initial sync.
    #[must_use]
    pub fn new(
        store: &Store,
        me: &Member,
        config: &Config,
        clock: &Clock,
        metrics: &Arc<Metrics>,
        syncing: watch::Receiver<bool>,
    ) -> (Self, QuorumRunner) {
        let (requests, queued) = mpsc::channel(REQUESTS_MAX);
        let (own_channel, own_questions) = Channel::new(me);
        let shared = Arc::new(Shared {
            store: store.clone(),
            clock: clock.clone(),
            metrics: metrics.clone(),
            id: me.id,
            name: me.name.clone(),
            timeout: config.quorum.timeout,
            interval: config.sync.interval,
            clock_drift_max: config.sync.clock_drift_max,
            syncing,
            requests,
            own_channel,
            channels: Mutex::default(),
            process: u64::from_le_bytes(clock.random()),
            round: 0.into(),
            attempt_micros: 0.into(),
        });
        (Self(shared.clone()), QuorumRunner { shared, queued, own_questions })
    }

    /// Returns the value of a strong key. It reflects every write that was acknowledged before the
    /// call, on any node.
    ///
    /// # Errors
    /// See [`QuorumError`].
    pub async fn read(&self, key: &Key) -> Result<Option<Entry>, QuorumError> {
        let state = self.0.counted("read", self.0.submit(Register::of(key), Task::Read).await)?;
        let entry = |it: &Record| Entry { header: it.header.clone(), body: Some(it.body.clone()) };
        Ok(state.value(key).map(entry))
    }

    /// Writes a strong key, and returns once a majority has stored the write and this node's copy
    /// shows it. Dropping the future cancels it only if it has not been proposed yet.
    ///
    /// # Errors
    /// See [`QuorumError`].
    pub async fn write(
        &self,
        write: Write,
        author: Option<Arc<Author>>,
    ) -> Result<Receipt, QuorumError> {
        let write = Arc::new(StrongWrite::new(write, author));
        let register = write.register();
        self.0.counted("write", self.0.submit(register, |reply| Task::Write(write, reply)).await)
    }

    /// Returns the values under a strong prefix, one register at a time and in no order. They
    /// reflect every write that was acknowledged before the call, but they are not a snapshot.
    ///
    /// # Errors
    /// See [`QuorumError`].
    pub async fn pages(&self, prefix: TextPrefix) -> Result<Pages<'_>, QuorumError> {
        let registers = self.0.counted("list", self.0.find_registers(&prefix).await)?;
        let reads = stream::iter(registers).map(|register| self.0.submit(register, Task::Read));
        let page = move |state: Arc<State>| {
            let mut page = Vec::new();
            for (key, Record { header, body }) in &state.records {
                if prefix.covers(key) && header.content != Content::Tombstone {
                    let entry = Entry { header: header.clone(), body: Some(body.clone()) };
                    page.push((key.clone(), entry));
                }
            }
            page
        };
        Ok(reads.buffer_unordered(REGISTERS_AT_ONCE).map_ok(page).boxed())
    }

    /// Returns all [`Self::pages`] at once. The bytes are included if `bytes_max` is set.
    ///
    /// # Errors
    /// Fails with [`QuorumError::ListTooLarge`] beyond [`LISTED_KEYS_MAX`] keys or `bytes_max`.
    pub async fn list(
        &self,
        prefix: &TextPrefix,
        bytes_max: Option<usize>,
    ) -> Result<BTreeMap<Key, Entry>, QuorumError> {
        let mut pages = self.pages(prefix.clone()).await?;
        let mut listed = BTreeMap::new();
        let mut bytes = 0;
        while let Some(page) = pages.next().await {
            for (key, Entry { header, body }) in page? {
                bytes += body.as_ref().map_or(0, Bytes::len);
                listed.insert(key, Entry { header, body: bytes_max.and(body) });
            }
            if listed.len() > LISTED_KEYS_MAX || bytes_max.is_some_and(|max| bytes > max) {
                return Err(QuorumError::ListTooLarge);
            }
        }
        Ok(listed)
    }
}

impl Shared {
    /// Fails unless there are voters.
    fn standing(&self) -> Result<Standing, QuorumError> {
        let standing = self.store.standing();
        if standing.roster.voters.is_empty() { Err(QuorumError::Disabled) } else { Ok(standing) }
    }

    /// Queues a task for `register`, and waits for its result.
    async fn submit<T>(
        &self,
        register: Register,
        task: impl FnOnce(batch::Responder<T>) -> Task,
    ) -> Result<T, QuorumError> {
        self.standing()?;
        let (reply, response) = oneshot::channel();
        let request = Request { task: task(reply), deadline: self.clock.instant() + self.timeout };
        let sent = self.requests.send((register, request)).await;
        sent.map_err(|_| WriteError::ShuttingDown)?;
        response.await.unwrap_or(Err(QuorumError::OutcomeUnknown))
    }

    /// Makes an attempt that changes nothing, which finishes any that a dead proposer has left.
    async fn settle(&self, register: Register) -> Result<Arc<State>, QuorumError> {
        self.submit(register, Task::Settle).await
    }

    /// Returns every register that may have a key under `prefix`. For each acknowledged write, one
    /// voter of any majority has either published it or knows that it has not.
    async fn find_registers(&self, prefix: &TextPrefix) -> Result<BTreeSet<Register>, QuorumError> {
        let ask = async {
            loop {
                let standing = self.store.standing();
                tokio::select! {
                    biased;
                    Ok(replies) = self.ask_voters(&standing, Topic::Registers(prefix.clone())) => {
                        return replies;
                    }
                    () = self.roster_replaced(&standing) => {}
                }
            }
        };
        self.standing()?;
        let replies =
            tokio::time::timeout(self.timeout, ask).await.map_err(|_| self.no_quorum())?;
        let mut registers = BTreeSet::from_iter(self.store.strong_registers(prefix).await);
        for reply in replies {
            if let Reply::Registers(named) = reply {
                registers.extend(named);
            }
        }
        Ok(registers)
    }

    async fn roster_replaced(&self, standing: &Standing) {
        self.store.await_standing(|now| now.roster_id != standing.roster_id).await;
    }

    /// Explains why the voters did not answer in time.
    fn no_quorum(&self) -> QuorumError {
        let roster = self.store.standing().roster;
        let names: Vec<_> = roster.voters.iter().map(|voter| voter.name.as_str()).collect();
        let names = names.join(", ");
        let has_lost_votes = |voter: &&Voter| {
            let by_name = Voter { name: voter.name.clone(), id: None };
            self.channel(voter).is_none() && self.channel(&by_name).is_some()
        };
        let lost = roster.voters.iter().filter(has_lost_votes).count();
        QuorumError::NoQuorum(if roster.voters.len() - lost < roster.needed() {
            format!(
                "too many of the voters ({names}) have been emptied, restored or repaired to regain \
                 their votes; see `kvs quorum recover --help`"
            )
        } else if roster.is_founded() {
            format!("no majority of the voters ({names}) answered within quorum.timeout")
        } else {
            format!(
                "the quorum has not been founded yet, which needs all of {names} to be running, \
                 connected to each other and configured with the same quorum.voters"
            )
        })
    }

    fn counted<T>(
        &self,
        kind: &'static str,
        result: Result<T, QuorumError>,
    ) -> Result<T, QuorumError> {
        let outcome = match &result {
            Ok(_) => "done",
            Err(QuorumError::NoQuorum(_)) => "no_quorum",
            Err(QuorumError::OutcomeUnknown) => "unknown",
            Err(_) => "rejected",
        };
        self.metrics.quorum_requests.get_or_create(&[("kind", kind), ("outcome", outcome)]).inc();
        result
    }
}
