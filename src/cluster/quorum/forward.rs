//! RPCs to other nodes. Most forward a request to a voter, or a batch to its register's
//! distinguished proposer.
//!
//! An RPC can take as long as the quorum does, so RPCs have a stream of their own, where they hold
//! up neither the votes nor each other. Each end opens one when it first needs it, and sends both
//! its calls and its replies there.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::channel::{
    ASK_AGAIN_MAX, ASK_AGAIN_MIN, ChannelError, FRAME_BYTES, FRAME_MESSAGES_MAX, RETRY_DELAY,
};
use super::{FETCH_WAIT, Peer, QuorumError, QuorumShared, TIME_LEFT_DIVISOR};
use crate::peer::{Link, Stream, StreamKind, printable};
use kvs_core::model::{NodeId, TextPrefix};
use kvs_core::proto::quorum::{ConfigId, Register, RequestKind, Voter, VoterRequest};
use kvs_core::proto::wire;
use kvs_store::{Answer, QuorumView, StrongBatch, StrongRefusal, StrongRequest, Verdict};

/// How many RPCs a node runs for one peer at a time.
const RPCS_MAX: usize = 8192;
/// A voter gives up on a request early by this share of the timeout, so that its reply arrives in
/// time.
const MARGIN_DIVISOR: u32 = 10;
/// A write can only be sent to one voter, which must have shown this recently that it is running.
const HEARD_WITHIN: Duration = Duration::from_secs(1);

/// Its format is frozen.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Rpc {
    /// From a node that does not vote. It is sent once, and the voter treats it as its own.
    Request(Register, Box<StrongRequest>),
    /// From a voter. It may be sent to several, and be proposed by the sender too.
    Batch(Register, Arc<StrongBatch>),
    /// See [`QuorumShared::find_registers`].
    Registers(TextPrefix),
    /// To check that a majority of these nodes answers.
    Reach(Vec<Voter>),
    /// To fetch the registers ahead of a change of voters.
    Fetch,
}

/// Its format is frozen.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum RpcReply {
    /// The node has done nothing that could still take effect, unless the RPC was a batch.
    Declined,
    /// For each request its answer, or `None` if it has to be made again.
    Answers(Vec<Option<Answer>>),
    Registers(Vec<Register>),
    Done,
    NoQuorum(String),
    OutcomeUnknown,
}

impl From<QuorumError> for RpcReply {
    fn from(error: QuorumError) -> Self {
        match error {
            QuorumError::NoQuorum(why) => Self::NoQuorum(why),
            _ => Self::OutcomeUnknown,
        }
    }
}

/// Its format is frozen.
#[derive(Serialize, Deserialize)]
pub(super) enum RpcMessage {
    Call {
        number: u64,
        config: ConfigId,
        /// The receiver's uptime after which nothing may be proposed for it. A duration would not
        /// include the time in transit, and wall clocks can be wrong.
        deadline: u64,
        rpc: Rpc,
    },
    Reply(u64, RpcReply),
}

/// An encoded [`RpcMessage`], and the memory that it takes.
pub(super) type Encoded = (bytes::Bytes, OwnedSemaphorePermit);

/// Its format is frozen.
#[derive(Serialize, Deserialize)]
pub(super) struct RpcFrame {
    /// The sender's monotonic clock, in milliseconds since it started.
    uptime: u64,
    messages: Vec<bytes::Bytes>,
}

/// The RPCs that this node has sent on one connection.
pub(super) struct PendingRpcs {
    outbox: mpsc::UnboundedSender<Encoded>,
    awaited: Mutex<BTreeMap<u64, oneshot::Sender<RpcReply>>>,
    count: AtomicU64,
}

impl PendingRpcs {
    pub(super) fn new() -> (Self, mpsc::UnboundedReceiver<Encoded>) {
        let (outbox, messages) = mpsc::unbounded_channel();
        (Self { outbox, awaited: Mutex::default(), count: 0.into() }, messages)
    }

    /// Ends all waits, because the connection has ended.
    pub(super) fn close(&self) {
        self.awaited.lock().clear();
    }
}

/// Forgets an RPC that nobody waits for any longer.
struct Awaited<'a>(&'a PendingRpcs, u64);

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        self.0.awaited.lock().remove(&self.1);
    }
}

impl Peer {
    /// Returns `false` if the message will never leave.
    fn enqueue(&self, message: &RpcMessage) -> bool {
        let message = wire::encode(message);
        let Some(permit) = self.channel.reserve(size_of::<Encoded>() + message.len()) else {
            return false;
        };
        self.rpcs.outbox.send((message.into(), permit)).is_ok()
    }
}

impl QuorumShared {
    /// Sends an RPC once, and waits for the reply. Returns `None` if the connection ends first.
    pub(super) async fn send(
        &self,
        to: &Peer,
        config: ConfigId,
        rpc: Rpc,
        deadline: Instant,
    ) -> Option<RpcReply> {
        let slack = self.timeout / MARGIN_DIVISOR + (deadline - self.clock.instant()) / 100;
        if to.channel.uptime_by(deadline, slack).is_none() {
            // Any reply brings a reading of its monotonic clock.
            to.channel.ask(VoterRequest { config, kind: RequestKind::Status }).await;
        }
        let Some(deadline) = to.channel.uptime_by(deadline, slack) else {
            return Some(RpcReply::Declined);
        };
        let awaited = Awaited(&to.rpcs, to.rpcs.count.fetch_add(1, Relaxed));
        let (reply, replied) = oneshot::channel();
        to.rpcs.awaited.lock().insert(awaited.1, reply);
        if !to.enqueue(&RpcMessage::Call { number: awaited.1, config, deadline, rpc }) {
            return Some(RpcReply::Declined);
        }
        to.channel.note_asked(self.clock.instant());
        replied.await.ok()
    }

    /// Returns the connected voter that is likely to answer first.
    pub(super) fn nearest_voter(&self, view: &QuorumView, but: &[NodeId]) -> Option<Arc<Peer>> {
        let now = self.clock.instant();
        let voters = view.config.voters.iter().filter(|voter| !but.contains(&voter.id));
        voters
            .filter_map(|voter| self.peer(voter.id))
            .min_by_key(|peer| (peer.channel.is_unfit(), peer.channel.delay(now)))
    }

    /// Returns once another voter is likely to answer before `voter`. It checks after each `pause`.
    async fn await_nearer(&self, voter: &Peer, view: &QuorumView, but: &[NodeId], pause: Duration) {
        loop {
            sleep(pause).await;
            let nearest = self.nearest_voter(view, but);
            if nearest.is_some_and(|nearest| nearest.channel.id != voter.channel.id) {
                return;
            }
        }
    }

    /// Sends an RPC to the nearest voter that is willing to run it. Returns `None` if nothing has
    /// happened, and the configuration has changed or this node has recovered. An RPC that
    /// `has_effect` is only ever accepted by one voter.
    pub(super) async fn relay(
        &self,
        view: &QuorumView,
        rpc: &Rpc,
        has_effect: bool,
        deadline: Instant,
    ) -> Result<Option<RpcReply>, QuorumError> {
        debug_assert!(!matches!(rpc, Rpc::Batch(..)), "a declined batch may still take effect");
        let their_deadline = deadline - self.timeout / MARGIN_DIVISOR;
        let mut declined = Vec::new();
        let mut pause = ASK_AGAIN_MIN;
        let mut patience = self.patience(&view.config);
        while self.store.votes().view().config_id == view.config_id && !self.may_propose(view) {
            if self.clock.instant() + self.timeout / TIME_LEFT_DIVISOR > their_deadline {
                return Err(self.no_quorum());
            }
            let Some(voter) = self.nearest_voter(view, &declined) else {
                declined.clear();
                sleep(pause).await;
                pause = ASK_AGAIN_MAX.min(2 * pause);
                continue;
            };
            // A silent voter may only be slow. Each one gets longer than the last, or none might finish.
            let wait = patience;
            patience = self.timeout.min(2 * patience);

            if has_effect && !voter.channel.was_heard_within(HEARD_WITHIN, self.clock.instant()) {
                let status = VoterRequest { config: view.config_id, kind: RequestKind::Status };
                tokio::select! {
                    biased;
                    _ = voter.channel.ask(status) => {}
                    () = self.await_nearer(&voter, view, &declined, wait) => continue,
                    () = sleep_until(their_deadline) => continue,
                }
            }
            // A write stays with its voter. A second one would put it in another batch, and no
            // dedup entry would show that the two are the same.
            let reply = tokio::select! {
                biased;
                it = self.send(&voter, view.config_id, rpc.clone(), their_deadline) => it,
                () = self.await_nearer(&voter, view, &declined, wait), if !has_effect => continue,
                () = sleep_until(deadline) => None,
            };
            match reply {
                Some(RpcReply::NoQuorum(why)) => {
                    return Err(QuorumError::NoQuorum(printable(&why)));
                }
                Some(RpcReply::OutcomeUnknown) | None if has_effect => {
                    // Until then it may still be proposed, after a write that the client makes next.
                    sleep_until(deadline).await;
                    return Err(QuorumError::OutcomeUnknown);
                }
                Some(RpcReply::Declined | RpcReply::OutcomeUnknown) | None => {
                    declined.push(voter.channel.id);
                }
                reply => return Ok(reply),
            }
        }
        Ok(None)
    }

    /// Sends this node's messages to a peer. Those on a stream that fails are lost.
    pub(super) async fn run_rpc_sender(
        &self,
        link: &dyn Link,
        peer: &Peer,
        mut outbox: mpsc::UnboundedReceiver<Encoded>,
    ) -> Infallible {
        let mut open: Option<Stream> = None;
        while let Some((first, _permit)) = outbox.recv().await {
            let mut bytes = first.len();
            let mut messages = vec![first];
            while bytes < FRAME_BYTES
                && messages.len() < FRAME_MESSAGES_MAX
                && let Ok((message, _)) = outbox.try_recv()
            {
                bytes += message.len();
                messages.push(message);
            }
            let send = async {
                let mut stream = match open.take() {
                    Some(stream) => stream,
                    None => link.open(StreamKind::Forward).await?,
                };
                let frame = wire::encode(&RpcFrame { uptime: self.uptime(), messages });
                stream.send(&frame).await.map(|()| stream)
            };
            match send.await {
                Ok(stream) => open = Some(stream),
                Err(error) => {
                    tracing::debug!(peer = %peer.channel.name, %error, "cannot forward");
                    sleep(RETRY_DELAY).await;
                }
            }
            peer.channel.note_round_trip(link);
        }
        std::future::pending().await
    }

    /// Serves a peer's calls, and delivers its replies to the callers on this node.
    pub(super) async fn serve_rpcs(
        self: &Arc<Self>,
        peer: &Arc<Peer>,
        stream: &mut Stream,
    ) -> Result<(), ChannelError> {
        let mut running = JoinSet::new();
        while let Some(frame) = stream.receive().await? {
            let RpcFrame { uptime, messages } = wire::decode(&frame)?;
            peer.channel.note_heard(uptime, self.clock.instant());
            while running.try_join_next().is_some() {}
            for message in messages {
                match wire::decode(&message)? {
                    RpcMessage::Reply(number, reply) => {
                        if let Some(awaited) = peer.rpcs.awaited.lock().remove(&number) {
                            let _ = awaited.send(reply);
                        }
                    }
                    RpcMessage::Call { number, .. } if running.len() >= RPCS_MAX => {
                        peer.enqueue(&RpcMessage::Reply(number, RpcReply::Declined));
                    }
                    RpcMessage::Call { number, config, deadline, rpc } => {
                        // The uptime is rounded down, which must not extend the deadline.
                        let left =
                            Duration::from_millis(deadline.saturating_sub(self.uptime() + 1));
                        let deadline =
                            self.clock.instant() + left.min(FETCH_WAIT.max(self.timeout));
                        let shared = Arc::clone(self);
                        let peer = Arc::clone(peer);
                        running.spawn(async move {
                            let reply = shared.run_rpc(config, rpc, deadline).await;
                            peer.enqueue(&RpcMessage::Reply(number, reply));
                        });
                    }
                }
            }
        }
        Ok(())
    }

    async fn decide_relayed(
        &self,
        view: &QuorumView,
        register: Register,
        mut request: StrongRequest,
        deadline: Instant,
    ) -> RpcReply {
        // Without room, no fitter voter is left. Nobody could publish a new write, so no watcher or
        // backup would get it. A retry is still answered.
        let no_room =
            self.store.votes().check_room(&request.task).err().filter(|_| request.is_admitted);
        request.is_admitted &= no_room.is_none();
        let start_by = self.latest_start(deadline);
        match (self.decide_here(view, register, &request, start_by, deadline).await, no_room) {
            (
                Ok(Some(Answer {
                    verdict: Verdict::Refused(_, StrongRefusal::NotAdmitted), ..
                })),
                Some(why),
            ) => RpcReply::NoQuorum(format!("no voter has room; on {}, {why}", self.name)),
            (Ok(Some(answer)), _) => RpcReply::Answers(vec![Some(answer)]),
            (Ok(None), _) => RpcReply::Declined,
            (Err(error), _) => error.into(),
        }
    }

    pub(super) async fn run_rpc(&self, config: ConfigId, rpc: Rpc, deadline: Instant) -> RpcReply {
        let view = self.store.votes().view();
        let has_config = view.config_id == config;
        let may_propose = has_config && self.may_propose(&view);
        // Another voter may be better connected.
        let may_decide = may_propose && self.voters_in_reach(&view.config) >= view.config.needed();
        match rpc {
            Rpc::Request(register, request) if may_decide => {
                self.decide_relayed(&view, register, *request, deadline).await
            }
            Rpc::Batch(register, batch) if may_propose => {
                let answers = self.decide_forwarded(register, batch, deadline).await;
                answers.map_or(RpcReply::Declined, RpcReply::Answers)
            }
            Rpc::Registers(prefix) if may_decide => {
                match timeout_at(deadline, self.ask_for_registers(&view, &prefix)).await {
                    Ok(Some(registers)) => RpcReply::Registers(registers),
                    Ok(None) => RpcReply::Declined,
                    Err(_) => self.no_quorum().into(),
                }
            }
            Rpc::Reach(nodes) => {
                if self.reaches_majority(&nodes).await {
                    RpcReply::Done
                } else {
                    RpcReply::Declined
                }
            }
            Rpc::Fetch if has_config => match timeout(FETCH_WAIT, self.fetch_ahead(&view)).await {
                Ok(Ok(())) => RpcReply::Done,
                _ => RpcReply::Declined,
            },
            _ => RpcReply::Declined,
        }
    }
}
