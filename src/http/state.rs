//! State shared by all request handlers.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};

use axum::response::Response;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::access::{AccessControl, PublicKeys};
use super::answer::error::Error;
use super::answer::{self, JSON};
use super::server::https::Https;
use super::server::limits::{
    AnswerBudget, AnswerPermit, BodyBudget, Budget, LARGE_BYTES_MIN, PERMIT_WAIT, Waits,
};
use super::server::turns::Turns;
use crate::clock::Clock;
use crate::config::{Config, LimitsConfig};
use crate::model::member::{CertificateLife, PeerStatus, SeedAnswer, SyncReport};
use crate::model::{Member, MemberState, NodeId, Timestamp};
use crate::store::{Store, WriteError};
use crate::telemetry::Metrics;

/// Extra memory needed to parse a JSON body, as a multiple of its size.
pub(crate) const PARSING_FACTOR: usize = 2;

/// How many maximum-size JSON bodies can be parsed concurrently.
const PARSED_AT_ONCE: usize = 2;

/// Total memory for a large JSON body, as a multiple of its size. Decoded base64 is kept alongside
/// the body until the request ends.
const BODY_FACTOR: usize = 2;
/// The length of the shortest list entry, `{"get":{"key":"a"}},`.
const ENTRY_TEXT_BYTES_MIN: usize = 20;
/// Memory overhead per parsed list entry.
const ENTRY_BYTES: usize = 512;
/// A transaction has the most lists: `compare`, `success` and `failure`.
pub(crate) const LISTS_MAX: usize = 3;

/// Estimates the memory for a JSON body of `size` bytes with up to `entries_max` list entries.
pub(crate) fn parsed_bytes(size: usize, entries_max: usize) -> usize {
    let entries = entries_max.min(size / ENTRY_TEXT_BYTES_MIN) * ENTRY_BYTES;
    entries + if size < LARGE_BYTES_MIN { size } else { BODY_FACTOR * size }
}

/// An upper bound on the memory for a single request body.
fn body_bytes_max(limits: &LimitsConfig) -> usize {
    let entries_max = LISTS_MAX * limits.txn_operations_max;
    limits.value_bytes_max.max(parsed_bytes(limits.body_bytes_max, entries_max))
}

/// The API's handles to the rest of the node.
pub struct State {
    /// The local store.
    pub store: Store,
    /// The node's configuration.
    pub config: Arc<Config>,
    /// The registry behind `/metrics`.
    pub metrics: Arc<Metrics>,
    /// The source of time and of request ids.
    pub clock: Clock,
    /// This node's membership record.
    pub me: Member,
    /// `None` if clustering is disabled.
    pub cluster_id: Option<Uuid>,
    /// The member list from gossip.
    pub members: watch::Receiver<Vec<(Member, MemberState)>>,
    /// The replication status of each peer.
    pub peers: watch::Receiver<BTreeMap<NodeId, PeerStatus>>,
    /// Starts a session with every alive peer and replies once all sessions have finished.
    pub sync: mpsc::Sender<oneshot::Sender<Vec<SyncReport>>>,
    /// `true` until the initial sync completes. Reads and writes are rejected in the meantime.
    pub syncing: watch::Receiver<bool>,
    /// Asks the node to leave the cluster.
    pub leave: mpsc::Sender<LeaveRequest>,
    /// Describes what the initial sync is waiting for. May be empty.
    pub waits_for: watch::Receiver<String>,
    /// When each member entered its current state.
    pub since: watch::Receiver<BTreeMap<NodeId, Timestamp>>,
    /// The status of each seed.
    pub seeds: watch::Receiver<Vec<SeedAnswer>>,
    /// Describes a gossip key rotation or problem. Empty while all members use the same key.
    pub gossip_key: watch::Receiver<String>,
    /// The HTTPS and peer certificates, if configured.
    pub certificates: Vec<watch::Receiver<CertificateLife>>,
    /// The TLS setup, or `None` for plain HTTP.
    pub https: Option<Https>,
    /// The keys that verify tokens, or `None` if authentication is disabled.
    pub keys: Option<watch::Receiver<Arc<PublicKeys>>>,
}

/// A request to leave the cluster. On success, the node exits after responding.
pub struct LeaveRequest {
    /// Leave even if no other member has all of this node's writes.
    pub force: bool,
    /// Receives the outcome. The inner error explains why the writes are not replicated.
    pub answer: oneshot::Sender<Result<Result<(), String>, WriteError>>,
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("State").field("me", &self.me.id).finish_non_exhaustive()
    }
}

/// [`State`] plus the limits shared by all requests.
pub(crate) struct App {
    pub(crate) state: State,
    /// Memory for request bodies.
    pub(crate) bodies: BodyBudget,
    /// Memory for parsing. A request that already has a `bodies` permit could deadlock if it waited
    /// on the same budget again.
    pub(crate) parsing: Budget,
    /// Memory for unsent responses. Kept separate so that slow readers cannot block writers.
    pub(crate) answers: AnswerBudget,
    /// Writes that keep running after their client has disconnected.
    pub(crate) detached: Mutex<JoinSet<()>>,
    pub(crate) access: AccessControl,
    /// Limits on watches and blocking requests.
    pub(crate) waits: Waits,
    pub(crate) turns: Turns,
    /// Cancels watches and blocking requests on shutdown.
    pub(crate) stop: CancellationToken,
}

impl State {
    /// Creates the state of a node without a cluster, TLS or authentication.
    #[must_use]
    pub fn standalone(
        store: Store,
        config: Arc<Config>,
        metrics: Arc<Metrics>,
        clock: Clock,
        me: Member,
    ) -> Self {
        Self {
            store,
            config,
            metrics,
            clock,
            me,
            cluster_id: None,
            members: watch::channel(Vec::new()).1,
            peers: watch::channel(BTreeMap::new()).1,
            sync: mpsc::channel(1).0,
            syncing: watch::channel(false).1,
            leave: mpsc::channel(1).0,
            waits_for: watch::channel(String::new()).1,
            since: watch::channel(BTreeMap::new()).1,
            seeds: watch::channel(Vec::new()).1,
            gossip_key: watch::channel(String::new()).1,
            certificates: Vec::new(),
            https: None,
            keys: None,
        }
    }
}

impl App {
    pub(crate) fn new(state: State, stop: CancellationToken) -> Self {
        let (limits, proxies) = (&state.config.limits, &state.config.http.trusted_proxies);
        let parsing_bytes_max = PARSED_AT_ONCE * PARSING_FACTOR * limits.body_bytes_max;
        Self {
            bodies: BodyBudget::new(limits.body_memory_bytes_max, body_bytes_max(limits), proxies),
            parsing: Budget::new(parsing_bytes_max, PERMIT_WAIT),
            answers: AnswerBudget::new(limits.answer_memory_bytes_max, proxies),
            detached: Mutex::new(JoinSet::new()),
            access: AccessControl::new(
                state.keys.clone(),
                state.store.watch_system(),
                &state.config,
                &state.clock,
            ),
            waits: Waits::new(limits),
            turns: Turns::new(state.clock.clone()),
            stop,
            state,
        }
    }

    /// Runs `work` inline if `bytes` is small, or else on a blocking thread so that it does not
    /// stall other requests.
    pub(crate) async fn work<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        if bytes < LARGE_BYTES_MIN { work() } else { self.state.store.blocking(|_| work()).await }
    }

    /// Fails with `syncing` until the initial sync completes.
    pub(crate) fn check_serving(&self) -> Result<(), Error> {
        if !*self.state.syncing.borrow() {
            return Ok(());
        }
        Err(Error::Syncing(self.state.waits_for.borrow().clone()))
    }

    /// Fails with `feature_disabled` if a write is conditional and `cas_enabled` is off.
    pub(crate) fn check_cas(&self, is_conditional: bool) -> Result<(), Error> {
        if is_conditional && !self.state.config.cas_enabled {
            return Err(Error::FeatureDisabled("cas_enabled = true"));
        }
        Ok(())
    }

    /// Responds with the JSON that `render` produces from `bytes` of content. The response keeps
    /// as much of `permit` as it needs until it has been sent.
    pub(crate) async fn large_json(
        &self,
        bytes: usize,
        permit: Option<AnswerPermit>,
        render: impl FnOnce() -> Result<Vec<u8>, Error> + Send + 'static,
    ) -> Result<Response, Error> {
        let text = self.work(bytes, render).await?;
        Ok(answer::ok(JSON, answer::with_fitting_permit(&self.answers, text, permit)))
    }

    /// Fails with `overloaded` while writes arrive faster than the store can handle them.
    pub(crate) fn check_taking_writes(&self) -> Result<(), Error> {
        if self.state.store.is_crowded() {
            self.state.metrics.store_crowded.inc();
            return Err(Error::TooManyWrites);
        }
        Ok(())
    }
}
