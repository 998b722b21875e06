//! RPCs to other nodes. Most forward a request to a voter, or a batch to its register's
//! distinguished proposer.
//!
//! An RPC can take as long as the quorum does, so RPCs have a stream of their own, where they hold
//! up neither the votes nor each other. Each end opens one when it first needs it, and sends both
//! its calls and its replies there.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::task::TaskTracker;

use super::channel::{ChannelError, FRAME_BYTES, FRAME_MESSAGES_MAX, RETRY_DELAY};
use super::messages::{Rpc, RpcFrame, RpcMessage, RpcReply};
use super::route::Route;
use super::{FETCH_WAIT, Peer, QuorumError, QuorumLink, QuorumShared};
use crate::peer::{Link, Stream, StreamKind};
use kvs_core::model::Member;
use kvs_core::proto::quorum::{ConfigId, RequestKind, VoterRequest};
use kvs_core::proto::wire;

/// How many RPCs a node runs for one peer at a time.
const RPCS_MAX: usize = 8192;
/// A voter gives up on a request early by this share of the timeout, so that its reply arrives in
/// time.
pub(super) const MARGIN_DIVISOR: u32 = 10;

impl From<QuorumError> for RpcReply {
    fn from(error: QuorumError) -> Self {
        match error {
            QuorumError::NoQuorum(why) => Self::NoQuorum(why),
            _ => Self::OutcomeUnknown,
        }
    }
}

/// An encoded [`RpcMessage`], and the memory that it takes.
pub(super) type Encoded = (bytes::Bytes, OwnedSemaphorePermit);

/// The RPCs that are under way on one connection.
pub(super) struct PendingRpcs {
    outbox: mpsc::UnboundedSender<Encoded>,
    awaited: Mutex<BTreeMap<u64, oneshot::Sender<RpcReply>>>,
    count: AtomicU64,
    /// This node's calls. It is closed once the peer has said that it is stopping.
    sent: TaskTracker,
    /// The peer's calls.
    pub(super) served: TaskTracker,
}

impl PendingRpcs {
    pub(super) fn new() -> (Self, mpsc::UnboundedReceiver<Encoded>) {
        let (outbox, messages) = mpsc::unbounded_channel();
        let (awaited, sent, served) = Default::default();
        (Self { outbox, awaited, count: 0.into(), sent, served }, messages)
    }

    /// Ends all waits, because the connection has ended.
    pub(super) fn close(&self) {
        self.awaited.lock().clear();
    }
}

/// Forgets an RPC that nobody waits for any longer.
struct RpcGuard<'a>(&'a PendingRpcs, u64);

impl Drop for RpcGuard<'_> {
    fn drop(&mut self) {
        self.0.awaited.lock().remove(&self.1);
    }
}

impl Peer {
    /// Returns `false` if the message will never leave.
    pub(super) fn enqueue(&self, message: &RpcMessage) -> bool {
        let message = wire::encode(message);
        let Some(permit) = self.channel.reserve(size_of::<Encoded>() + message.len()) else {
            return false;
        };
        self.rpcs.outbox.send((message.into(), permit)).is_ok()
    }
}

impl QuorumShared {
    /// Sends an RPC once, and waits for the reply. Returns `None` if the connection ends first.
    pub(super) async fn send_rpc(
        &self,
        to: &Peer,
        config: ConfigId,
        rpc: Rpc,
        deadline: Instant,
    ) -> Option<RpcReply> {
        // Two nodes that stop together must not wait for each other's drain.
        let _call = (!matches!(rpc, Rpc::Drain)).then(|| to.rpcs.sent.token());
        if to.rpcs.sent.is_closed() && !matches!(rpc, Rpc::Drain | Rpc::Outcome(_)) {
            return Some(RpcReply::Declined);
        }
        let slack = self.timeout / MARGIN_DIVISOR + (deadline - self.clock.instant()) / 100;
        if to.channel.uptime_by(deadline, slack).is_none() {
            // Any reply brings a reading of its monotonic clock.
            to.channel.ask(VoterRequest { config, kind: RequestKind::Status }).await;
        }
        let Some(deadline) = to.channel.uptime_by(deadline, slack) else {
            return Some(RpcReply::Declined);
        };
        let awaited = RpcGuard(&to.rpcs, to.rpcs.count.fetch_add(1, Relaxed));
        let (reply, replied) = oneshot::channel();
        to.rpcs.awaited.lock().insert(awaited.1, reply);
        if !to.enqueue(&RpcMessage::Call { number: awaited.1, config, deadline, rpc }) {
            return Some(RpcReply::Declined);
        }
        to.channel.on_request_sent(self.clock.instant());
        replied.await.ok()
    }

    /// Sends this node's messages to a peer. Those on a stream that fails are lost.
    pub(super) async fn run_rpc_sender(
        &self,
        link: &dyn Link,
        peer: &Peer,
        mut outbox: mpsc::UnboundedReceiver<Encoded>,
    ) -> ! {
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
            peer.channel.update_round_trip(link);
        }
        std::future::pending().await
    }

    async fn run_peers_rpc(
        self: Arc<Self>,
        peer: &Peer,
        config: ConfigId,
        rpc: Rpc,
        deadline: Instant,
    ) -> RpcReply {
        match rpc {
            Rpc::Write { id, register, request, answered } => {
                self.outcomes.forget(&answered);
                let (shared, rpc) = (self.clone(), Rpc::Request(register, request));
                let write = async move { shared.run_rpc(config, rpc, deadline).await };
                self.outcomes.get_or_run(id, Box::pin(write)).await
            }
            Rpc::Outcome(id) => {
                match self.outcomes.get_or_run(id, async { RpcReply::Declined }).await {
                    RpcReply::Declined => RpcReply::NoEffect,
                    reply => reply,
                }
            }
            Rpc::Drain => {
                peer.rpcs.sent.close();
                peer.rpcs.sent.wait().await;
                RpcReply::Done
            }
            rpc => self.run_rpc(config, rpc, deadline).await,
        }
    }

    pub(super) async fn run_rpc(&self, config: ConfigId, rpc: Rpc, deadline: Instant) -> RpcReply {
        let view = self.store.votes().view();
        let has_config = view.config_id == config;
        let voters = self.survey(&view);
        let may_propose =
            has_config && voters.route(&[]) == Route::Here && !self.is_stopping.load(Relaxed);
        // Another voter may be better connected.
        let may_decide = may_propose && voters.reaches_majority();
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
                    Err(_) => self.no_quorum_error().into(),
                }
            }
            Rpc::Reach(nodes) => {
                if self.reaches_majority(&nodes).await {
                    RpcReply::Done
                } else {
                    RpcReply::Declined
                }
            }
            Rpc::Fetch if has_config => {
                match timeout(FETCH_WAIT, self.prefetch_registers(&view)).await {
                    Ok(Ok(())) => RpcReply::Done,
                    _ => RpcReply::Declined,
                }
            }
            _ => RpcReply::Declined,
        }
    }
}

impl QuorumLink {
    /// Serves the peer's calls, and delivers its replies to the callers on this node.
    ///
    /// # Errors
    /// See [`ChannelError`].
    pub async fn serve_forwards(&self, stream: &mut Stream) -> Result<(), ChannelError> {
        let Self { shared, peer } = self;
        let mut running = JoinSet::new();
        while let Some(frame) = stream.receive().await? {
            let RpcFrame { uptime, messages } = wire::decode(&frame)?;
            peer.channel.on_reply(uptime, shared.clock.instant());
            while running.try_join_next().is_some() {}
            for message in messages {
                match wire::decode(&message)? {
                    RpcMessage::Reply(number, reply) => {
                        if let Some(awaited) = peer.rpcs.awaited.lock().remove(&number) {
                            let _ = awaited.send(reply);
                        }
                    }
                    RpcMessage::Health(health) => *peer.health.lock() = health,
                    RpcMessage::CatchUp(register, ballot) => {
                        shared.catch_up_with(peer, register, ballot);
                    }
                    RpcMessage::CopiedVoter { seed, name } => {
                        // The calls that follow must not wait for the disk.
                        if running.len() < RPCS_MAX && Member::check_name(&name).is_ok() {
                            let shared = Arc::clone(shared);
                            running
                                .spawn(async move { shared.report_copied_voter(seed, name).await });
                        }
                    }
                    RpcMessage::Call { number, .. } if running.len() >= RPCS_MAX => {
                        peer.enqueue(&RpcMessage::Reply(number, RpcReply::Declined));
                    }
                    RpcMessage::Call { number, config, deadline, rpc } => {
                        // The uptime is rounded down, which must not extend the deadline.
                        let left =
                            Duration::from_millis(deadline.saturating_sub(shared.uptime() + 1));
                        let deadline =
                            shared.clock.instant() + left.min(FETCH_WAIT.max(shared.timeout));
                        let shared = Arc::clone(shared);
                        let peer = Arc::clone(peer);
                        running.spawn(async move {
                            let _call = peer.rpcs.served.token();
                            let reply = shared.run_peers_rpc(&peer, config, rpc, deadline).await;
                            peer.enqueue(&RpcMessage::Reply(number, reply));
                        });
                    }
                }
            }
        }
        Ok(())
    }
}
