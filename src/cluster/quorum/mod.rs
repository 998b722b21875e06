//! Reads and writes of the strong keys, which a majority of the voters decides.
//! [`proto::quorum`](kvs_core::proto::quorum) explains the protocol.
//!
//! - `queue` gathers a voter's requests for each register into batches.
//! - `round` takes the batches of one register to a decision.
//! - `channel` carries requests to the voters, and theirs to this node's store.
//! - `forward` carries calls that have another node do the work. `messages` has their formats.
//! - `relay` uses those for the requests of a node that does not vote.
//! - `list` reads the keys under a prefix, mostly from this node's replica.
//! - `catch_up` fetches the large states that this voter has missed.
//! - `route` chooses where a request is decided, from what `health` knows of the voters.
//! - `voters` founds the quorum, changes its configuration and keeps this node's vote in order.
//! - `divergence` reports a copy of a voter to every member.

mod catch_up;
mod channel;
mod divergence;
mod forward;
mod health;
mod list;
mod messages;
mod queue;
mod relay;
mod round;
mod route;
#[cfg(test)]
mod tests;
mod voters;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::peer::Link;
use catch_up::{SENDING_BYTES_MAX, Staging, WantedRegisters};
use channel::Channel;
pub use channel::ChannelError;
use forward::PendingRpcs;
use kvs_core::model::{Key, Member, NodeId, Receipt, Record, Timestamp};
use kvs_core::proto::quorum::{
    Register, RequestKind, Voter, VoterConfig, VoterReply, VoterRequest, is_chosen,
};
use kvs_runtime::clock::Clock;
use kvs_runtime::config::Config;
use kvs_runtime::telemetry::Metrics;
use kvs_store::audit::Author;
use kvs_store::{
    Answer, Entry, NotReady, QuorumView, Selection, Store, StrongBatch, StrongRequest, Task, Txn,
    TxnDone, Verdict, Write, WriteError,
};
use list::Unseen;
pub use list::{ListPage, Pages};
use messages::{Rpc, RpcReply, VoterHealth, WriteId};
pub use queue::QuorumRunner;
use queue::RoundInput;
use relay::Outcomes;
use round::{Answers, ForwardedBatch, OwnRequest};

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

/// Lists a peer for as long as its connection is in use.
struct PeerGuard(QuorumLink);

impl Drop for PeerGuard {
    fn drop(&mut self) {
        let QuorumLink { shared, peer } = &self.0;
        shared.peers.lock().retain(|other| !Arc::ptr_eq(other, peer));
        peer.rpcs.close();
    }
}

/// The quorum's part of one connection.
#[derive(Clone)]
pub struct QuorumLink {
    shared: Arc<QuorumShared>,
    peer: Arc<Peer>,
}

impl QuorumLink {
    /// Notes whether a heartbeat has gone unanswered. A silent peer is no route to a majority.
    pub fn set_silent(&self, is_silent: bool) {
        self.peer.is_silent.store(is_silent, Relaxed);
    }

    /// Runs `exchange`, which takes data from the peer, for as long as the peer is not known to belong
    /// to another quorum. Each would replace the other's strong keys in the replicas.
    ///
    /// # Errors
    /// Returns the explanation for an operator.
    pub async fn unless_foreign<T>(&self, exchange: impl Future<Output = T>) -> Result<T, String> {
        let store = &self.shared.store;
        let mut told = self.peer.channel.view.subscribe();
        if store.votes().view().config.exists() {
            // Its configuration is on the way. This handle keeps the sender alive.
            let _ = told.wait_for(Option::is_some).await;
        }
        let is_foreign = |theirs: &Option<QuorumView>| {
            theirs.as_ref().is_some_and(|it| it.config.is_foreign_to(&store.votes().view().config))
        };
        let foreign = async { drop(told.wait_for(is_foreign).await) };
        tokio::select! {
            biased;
            () = foreign => Err(self.shared.explain_foreign(&self.peer.channel)),
            done = exchange => Ok(done),
        }
    }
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

    /// Starts to use a connection. It is in use until the returned future is dropped.
    pub fn connect(&self, link: Arc<dyn Link>) -> (QuorumLink, impl Future<Output = !> + use<>) {
        let (channel, backlog) = Channel::new(&*link);
        let (rpcs, outbox) = PendingRpcs::new();
        let peer = Peer {
            channel,
            rpcs,
            started_at: link.peer().started_at,
            is_silent: false.into(),
            health: VoterHealth::ASSUMED.into(),
            wanted: WantedRegisters::default(),
            sending: Semaphore::new(SENDING_BYTES_MAX as usize),
            unseen: Mutex::default(),
            answered: Mutex::default(),
        };
        let handle = QuorumLink { shared: self.0.clone(), peer: Arc::new(peer) };
        self.0.peers.lock().push(handle.peer.clone());
        // The guard is made outside the future, which may be dropped before it is ever polled.
        let guard = PeerGuard(handle.clone());
        let run = async move {
            let guard = guard;
            let QuorumLink { shared, peer } = &guard.0;
            tokio::select! {
                biased;
                never = shared.run_request_sender(&*link, peer, backlog) => never,
                never = shared.run_rpc_sender(&*link, peer, outbox) => never,
                never = shared.run_health_sender(peer) => never,
                never = shared.run_divergence_sender(peer) => never,
                never = shared.run_catch_ups(&*link, peer) => never,
            }
        };
        (handle, run)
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
    /// Returns the newest connection to a node.
    fn peer(&self, id: NodeId) -> Option<Arc<Peer>> {
        self.peers.lock().iter().rfind(|peer| peer.channel.id == id).cloned()
    }

    /// Returns the connections to the other voters.
    fn voter_peers(&self, config: &VoterConfig) -> impl Iterator<Item = Arc<Peer>> {
        config.voters.iter().filter_map(|voter| self.peer(voter.id))
    }

    fn peer_named(&self, name: &str) -> Option<Arc<Peer>> {
        self.peers.lock().iter().rfind(|peer| peer.channel.name == name).cloned()
    }

    fn explain_foreign(&self, peer: &Channel) -> String {
        let is_newcomer = |config: &VoterConfig| config.is_standalone || config.voters.is_empty();
        let theirs = peer.view.borrow().as_ref().is_some_and(|it| is_newcomer(&it.config));
        let newcomer = match (is_newcomer(&self.store.votes().view().config), theirs) {
            (true, false) => &self.name,
            (false, true) => &peer.name,
            _ => "the newcomer",
        };
        format!(
            "{} and {} have strong keys from two different quorums, so they exchange no data; start \
             {newcomer} with an empty node.data_dir, and add the keys that only it had with `kvs \
             export --from DIR PREFIX | kvs import - --if-absent`",
            self.name, peer.name
        )
    }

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

    /// Returns the clocks of the other voters that are connected.
    fn voter_clocks(&self, config: &VoterConfig) -> Vec<Timestamp> {
        let now = self.clock.instant();
        self.voter_peers(config).filter_map(|peer| peer.channel.clock(now)).collect()
    }

    /// Only an attempt can expire a value, but one clock is enough to ask for that.
    fn latest_clock(&self, config: &VoterConfig) -> Timestamp {
        self.voter_clocks(config).into_iter().fold(self.clock.now(), Ord::max)
    }

    /// Waits until all connected peers have sent their configurations.
    async fn await_peer_configs(&self) {
        let peers = self.peers.lock().clone();
        for peer in peers {
            let _ = peer.channel.view.subscribe().wait_for(Option::is_some).await;
        }
    }

    /// Waits until the quorum has been founded, unless nobody is known to be founding it. Fails at
    /// once on a node that has long been cut off.
    async fn await_founding(&self, deadline: Instant) -> Result<QuorumView, QuorumError> {
        if let Err(NotReady::Foreign(why)) = self.fitness() {
            return Err(QuorumError::NoQuorum(why));
        }
        if !self.is_standalone && self.store.votes().view().config.voters.is_empty() {
            // A node that has just joined may not have been told of the quorum yet.
            let _ = timeout_at(deadline, self.await_peer_configs()).await;
            if self.store.votes().view().config.voters.is_empty() {
                return Err(QuorumError::Disabled);
            }
        }
        let founded = self.store.votes().await_view(|view| view.config.is_founded());
        let view = timeout_at(deadline, founded).await.map_err(|_| self.no_quorum_error())?;
        if self.is_cut_off(&view) {
            return Err(self.explain_no_quorum("has been reachable for quorum.timeout"));
        }
        Ok(view)
    }

    async fn read(
        &self,
        register: impl Fn(&VoterConfig) -> Register,
        selection: Selection,
    ) -> Result<Vec<(Key, Entry)>, QuorumError> {
        let Verdict::Values(values) = self.run_task(register, Task::Read(selection)).await? else {
            return Err(QuorumError::NoQuorum("a voter is faulty".to_owned()));
        };
        Ok(values
            .into_iter()
            .map(|(key, Record { header, body })| (key, Entry { header, body: Some(body) }))
            .collect())
    }

    /// Reads `keys` from the register of the `first`.
    async fn read_keys(
        &self,
        first: &Key,
        keys: BTreeSet<Key>,
    ) -> Result<Vec<(Key, Entry)>, QuorumError> {
        if keys.iter().map(|key| key.as_bytes().len()).sum::<usize>() > REQUEST_BYTES_MAX {
            return Err(WriteError::ContentTooLarge.into());
        }
        self.read(|config| config.register(first), Selection::Keys(keys)).await
    }

    async fn run_task(
        &self,
        register: impl Fn(&VoterConfig) -> Register,
        task: Task,
    ) -> Result<Verdict, QuorumError> {
        let request = StrongRequest { task, origin: self.id, is_admitted: true, is_waiting: false };
        Ok(self.decide(register, &request).await?.verdict)
    }

    /// Has the voters decide a request.
    async fn decide(
        &self,
        register: impl Fn(&VoterConfig) -> Register,
        request: &StrongRequest,
    ) -> Result<Answer, QuorumError> {
        let deadline = self.clock.instant() + self.timeout;
        match self.decide_once(&register, request, deadline).await {
            Err(QuorumError::OutcomeUnknown) => {}
            known => return known,
        }
        // This is the retry that the client would make. Only a final verdict also stops the first try.
        if request.task.is_idempotent()
            && let retry = Box::pin(self.decide_once(&register, request, deadline))
            && let Ok(Ok(answer)) = timeout_at(deadline, retry).await
            && answer.verdict.is_final()
        {
            return Ok(answer);
        }
        // Until then it may still be proposed, after a write that the client makes next.
        sleep_until(deadline).await;
        Err(QuorumError::OutcomeUnknown)
    }

    async fn decide_once(
        &self,
        register: impl Fn(&VoterConfig) -> Register,
        request: &StrongRequest,
        deadline: Instant,
    ) -> Result<Answer, QuorumError> {
        let start_by = self.latest_start(deadline);
        loop {
            let view = self.await_founding(deadline).await?;
            // The hash that assigns the registers is keyed by the configuration, so it is only
            // known now.
            let register = register(&view.config);
            let answer = if self.survey(&view).route(&[]).makes_batches() {
                self.decide_here(&view, register, request, start_by, deadline).await?
            } else {
                let rpc = Rpc::Request(register, Box::new(request.clone()));
                match self.relay(&view, &rpc, deadline).await? {
                    Some(RpcReply::Answers(mut answers)) => {
                        Some(answers.pop().flatten().ok_or(QuorumError::OutcomeUnknown)?)
                    }
                    Some(_) => return Err(QuorumError::OutcomeUnknown),
                    None => None,
                }
            };
            if let Some(answer) = answer {
                self.update_replica(&answer).await;
                return Ok(answer);
            }
        }
    }

    /// Waits until this node's replica shows what a request has written. If that fails, replication
    /// brings it.
    async fn update_replica(&self, answer: &Answer) {
        self.unless_hanging(self.store.votes().merge_published(answer.records.clone())).await;
    }

    /// Decides a request as a voter. Returns `None` if it has had no effect, and has to be made again.
    async fn decide_here(
        &self,
        view: &QuorumView,
        register: Register,
        request: &StrongRequest,
        start_by: Instant,
        deadline: Instant,
    ) -> Result<Option<Answer>, QuorumError> {
        if let Task::Read(selection) = &request.task
            && view.votes(self.id)
        {
            let read = timeout_at(deadline, self.read_without_promise(view, register, selection));
            if let Some(values) = read.await.map_err(|_| self.no_quorum_error())? {
                return Ok(Some(Verdict::Values(values).into()));
            }
        }
        let (respond, response) = oneshot::channel();
        let own = Box::new(OwnRequest { request: request.clone(), start_by, deadline, respond });
        let sent = self.work.send((register, RoundInput::Own(own))).await;
        sent.map_err(|_| WriteError::ShuttingDown)?;
        // There is no timeout here, because only the round knows whether the request is in doubt.
        response.await.unwrap_or(Err(QuorumError::OutcomeUnknown))
    }

    /// Decides another voter's batch, or returns `None` to decline it.
    async fn decide_forwarded(
        &self,
        register: Register,
        batch: Arc<StrongBatch>,
        deadline: Instant,
    ) -> Option<Answers> {
        let (respond, response) = oneshot::channel();
        self.work
            .send((register, RoundInput::Forwarded(ForwardedBatch { batch, deadline, respond })))
            .await
            .ok()?;
        response.await.ok()
    }

    /// Reads from this node's vote, if a majority shows that it is the current state. Otherwise it
    /// takes an attempt to tell.
    async fn read_without_promise(
        &self,
        view: &QuorumView,
        register: Register,
        selection: &Selection,
    ) -> Option<Vec<(Key, Record)>> {
        let config = &view.config;
        let (vote, seen) = self.store.votes().vote(config, register);
        let values = self.store.votes().read(register, vote, selection).await.ok()??;
        let mut showings = vec![vote.summary(seen)];
        for reply in self.ask_others(view, RequestKind::Read(register)).await? {
            let VoterReply::Shown(summary, _) = reply else { return None };
            showings.push(summary);
        }
        let now = self.latest_clock(config);
        let are_live = values.iter().all(|(_, record)| record.header.is_live(now));
        (is_chosen(config, &showings) && are_live).then_some(values)
    }

    /// Returns the replies of as many other voters as make a majority with this one, or `None` if its
    /// view has changed.
    async fn ask_others(&self, view: &QuorumView, kind: RequestKind) -> Option<Vec<VoterReply>> {
        debug_assert!(view.votes(self.id), "this node counts towards the majority");
        let request = VoterRequest { config: view.config_id, kind };
        let others = view.config.voters.iter().filter(|voter| voter.id != self.id);
        let calls: FuturesUnordered<_> =
            others.map(|voter| self.ask_until_answered(voter.id, &request)).collect();
        tokio::select! {
            biased;
            _ = self.store.votes().await_view(|now| now != view) => None,
            replies = calls.take(view.config.needed() - 1).collect() => Some(replies),
        }
    }

    /// Whether a node with the voter's name is in reach, but is no longer that voter.
    fn has_new_id(&self, voter: &Voter) -> bool {
        let is_name_in_use = voter.name == self.name || self.peer_named(&voter.name).is_some();
        is_name_in_use && voter.id != self.id && self.peer(voter.id).is_none()
    }

    /// Explains why the voters did not answer in time.
    fn no_quorum_error(&self) -> QuorumError {
        self.explain_no_quorum("answered within quorum.timeout")
    }

    /// Says that no majority of the voters `does` something, unless there is a deeper cause.
    fn explain_no_quorum(&self, does: &str) -> QuorumError {
        let config = self.store.votes().view().config;
        let names: Vec<_> = config.voters.iter().map(|voter| voter.name.as_str()).collect();
        let names = names.join(", ");
        let lost = config.voters.iter().filter(|voter| self.has_new_id(voter)).count();
        QuorumError::NoQuorum(if !config.is_founded() {
            format!(
                "{names} is founding the quorum; if that was interrupted, repeat `kvs quorum init` \
                 or `kvs quorum recover`"
            )
        } else if config.voters.len() - lost < config.needed() {
            format!(
                "too many of the voters ({names}) have been emptied, restored or repaired to regain \
                 their votes; see `kvs quorum recover --help`"
            )
        } else if let Err(unfit) = self.fitness() {
            format!("{unfit}; and no majority of the other voters {does}")
        } else {
            format!("no majority of the voters ({names}) {does}")
        })
    }

    fn count_outcome<T>(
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
