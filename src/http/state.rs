//! What the handlers of all requests share: the node as the API sees it, and the memory budgets.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};

use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::access::{AccessControl, PublicKeys};
use super::answer::error::{Error, Unavailable};
use super::server::https::Https;
use super::server::limits::{
    AnswerBudget, BodyBudget, Budget, LARGE_BYTES_MIN, PERMIT_WAIT, Waits,
};
use crate::clock::Clock;
use crate::config::{Config, LimitsConfig};
use crate::model::member::{CertificateLife, ClockOff, PeerStatus, SeedAnswer, SyncReport};
use crate::model::{Member, MemberState, NodeId, Timestamp};
use crate::store::{Store, WriteError};
use crate::telemetry::Metrics;

/// How many times its size a JSON body takes while it is parsed, besides the body itself.
pub(crate) const PARSING_FACTOR: usize = 2;

/// How many of the largest JSON bodies are parsed at once.
const PARSED_AT_ONCE: usize = 2;

/// How many times its size a large JSON body takes, itself included: bytes that are decoded from
/// base64 stay until the end of the request.
const BODY_FACTOR: usize = 2;
/// The least text of an entry of a list, as in `{"get":{"key":"a"}},`.
const ENTRY_TEXT_BYTES_MIN: usize = 20;
/// The memory of an entry besides its text and content.
const ENTRY_BYTES: usize = 512;
/// The most lists in a body.
const LISTS_MAX: usize = 3;

/// The memory of a JSON body of this size whose lists have at most `entries_max` entries together.
pub(crate) fn parsed_bytes(size: usize, entries_max: usize) -> usize {
    let entries = entries_max.min(size / ENTRY_TEXT_BYTES_MIN) * ENTRY_BYTES;
    entries + if size < LARGE_BYTES_MIN { size } else { BODY_FACTOR * size }
}

/// The most memory that one body takes.
fn body_bytes_max(limits: &LimitsConfig) -> usize {
    let entries_max = LISTS_MAX * limits.txn_operations_max;
    limits.value_bytes_max.max(parsed_bytes(limits.body_bytes_max, entries_max))
}

/// What the API serves, and what the other parts of the node report to it.
pub struct State {
    /// The data.
    pub store: Store,
    /// The settings of this node.
    pub config: Arc<Config>,
    /// Counts requests and connections; `/metrics` shows them all.
    pub metrics: Arc<Metrics>,
    /// Time, and entropy for request ids.
    pub clock: Clock,
    /// This node as the other members know it.
    pub me: Member,
    /// The cluster that this node belongs to; `None` without clustering.
    pub cluster_id: Option<Uuid>,
    /// All members that gossip knows.
    pub members: watch::Receiver<Vec<(Member, MemberState)>>,
    /// What replication knows of each peer.
    pub peers: watch::Receiver<BTreeMap<NodeId, PeerStatus>>,
    /// Requests a session with every alive peer. The reports are sent when all sessions have
    /// ended.
    pub sync: mpsc::Sender<oneshot::Sender<Vec<SyncReport>>>,
    /// `true` while this node waits for its first data and refuses reads and writes.
    pub syncing: watch::Receiver<bool>,
    /// Lets this node leave the cluster.
    pub leave: mpsc::Sender<LeaveRequest>,
    /// What else the API shows of the cluster.
    pub outlook: Outlook,
    /// The certificate of this door; `None` where it speaks plain HTTP.
    pub https: Option<Https>,
    /// The public keys of tokens; `None` where requests are not authenticated.
    pub keys: Option<watch::Receiver<Arc<PublicKeys>>>,
}

/// A request to leave the cluster. If it succeeds, the node ends after the answer.
pub struct LeaveRequest {
    /// Leave although no other member has seen all writes of this node.
    pub force: bool,
    /// Receives the outcome: the text says why no other member has seen them.
    pub answer: oneshot::Sender<Result<Result<(), String>, WriteError>>,
}

/// What the parts of the node report about its place in the cluster.
pub struct Outlook {
    /// What a node waits for that waits for its first data, in words; empty when there is nothing
    /// to say.
    pub waits_for: watch::Receiver<String>,
    /// Since when each member has been in its state.
    pub since: watch::Receiver<BTreeMap<NodeId, Timestamp>>,
    /// Which seeds answer.
    pub seeds: watch::Receiver<Vec<SeedAnswer>>,
    /// What is to be known of the gossip key, in words; empty while all members use one.
    pub gossip_key: watch::Receiver<String>,
    /// The certificate of each door that has one.
    pub certificates: Vec<watch::Receiver<CertificateLife>>,
}

impl Default for Outlook {
    /// That of a node without a cluster.
    fn default() -> Self {
        Self {
            waits_for: watch::channel(String::new()).1,
            gossip_key: watch::channel(String::new()).1,
            since: watch::channel(BTreeMap::new()).1,
            seeds: watch::channel(Vec::new()).1,
            certificates: Vec::new(),
        }
    }
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("State").field("me", &self.me.id).finish_non_exhaustive()
    }
}

/// [`State`] and the limits that all requests share.
pub(crate) struct App {
    pub(crate) state: State,
    /// Memory for the bodies of requests.
    pub(crate) bodies: BodyBudget,
    /// Memory for parsing bodies. Separate: its holders never wait for more, so no deadlock.
    pub(crate) parsing: Budget,
    /// Memory for answers until they are sent. Separate, so slow readers cannot block writers.
    pub(crate) answers: AnswerBudget,
    /// Writes whose client left before the answer; they run to their end.
    pub(crate) detached: Mutex<JoinSet<()>>,
    /// Who may do what.
    pub(crate) access: AccessControl,
    /// The limits of requests that wait, and of watches.
    pub(crate) waits: Waits,
    /// Ends these.
    pub(crate) stop: CancellationToken,
}

/// How a handler receives the [`App`].
pub(crate) type Ctx = axum::extract::State<Arc<App>>;

impl State {
    /// How this node's clock disagrees with those of its alive peers, if it does with most.
    pub(crate) fn clock_off(&self) -> Option<ClockOff> {
        let (members, peers) = (self.members.borrow(), self.peers.borrow());
        let alive = members.iter().filter(|(_, state)| *state == MemberState::Alive);
        let others = alive.map(|(member, _)| member.id).filter(|id| *id != self.me.id);
        let most = self.config.sync.clock_drift_max;
        ClockOff::judge(others.map(|id| peers.get(&id)), most)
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
            stop,
            state,
        }
    }

    /// Runs `work` on `bytes` of content: in place where that is quick, otherwise on a thread
    /// where it holds up no other request.
    pub(crate) async fn work<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        if bytes < LARGE_BYTES_MIN { work() } else { self.state.store.blocking(|_| work()).await }
    }

    /// Refuses reads and writes as `syncing` until this node has its first data.
    pub(crate) fn check_serving(&self) -> Result<(), Error> {
        if !*self.state.syncing.borrow() {
            return Ok(());
        }
        let waits_for = self.state.outlook.waits_for.borrow().clone();
        Err(if waits_for.is_empty() {
            Unavailable::Syncing.into()
        } else {
            Error::WaitsFor(waits_for)
        })
    }

    /// Refuses writes while more come than this node can do.
    pub(crate) fn check_taking_writes(&self) -> Result<(), Error> {
        if self.state.store.is_crowded() {
            self.state.metrics.store_crowded.inc();
            return Err(Unavailable::TooManyWrites.into());
        }
        Ok(())
    }
}
