//! Carries requests to the voters, and answers those of other nodes.
//!
//! Each end of a connection opens one stream, and has one frame of requests in flight on it.
//! Requests that come up meanwhile share the next frame, and therefore share one sync of the
//! voter's disk. The stream also spreads the configuration and each node's fitness. Otherwise it is
//! silent while no strong key is in use.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};

use super::messages::RpcMessage;
use super::{Peer, QuorumLink, QuorumShared};
use crate::pacing::Backoff;
use crate::peer::{Link, PeerError, Stream, StreamKind};
use kvs_core::model::{NodeId, Timestamp};
use kvs_core::proto::quorum::{
    ConfigId, Register, RequestKind, VoterReplies, VoterReply, VoterRequest, VoterRequests,
};
use kvs_core::proto::wire::{self, WireError};
use kvs_store::{QuorumView, WriteError};

/// The memory for what waits to be sent to one node. Beyond that, it counts as unable to answer.
const BACKLOG_BYTES_MAX: usize = 32 << 20;
/// A frame takes no more messages once it has reached one of these.
pub(super) const FRAME_BYTES: usize = 1 << 20;
pub(super) const FRAME_MESSAGES_MAX: usize = 1024;
/// The bounds on the pause before a voter that could not answer is asked again.
pub(super) const ASK_AGAIN_MIN: Duration = Duration::from_millis(5);
pub(super) const ASK_AGAIN_MAX: Duration = Duration::from_millis(250);
/// The delay before reopening a failed stream.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How soon an idle peer is told that this node has become unfit, or has recovered.
const FITNESS_TOLD_EVERY: Duration = Duration::from_secs(1);
/// Two monotonic clocks drift apart by less than one part in this many.
const DRIFT_DIVISOR: u32 = 2000;

/// Why a stream of the quorum ended.
#[derive(Debug, thiserror::Error)]
pub enum ChannelError {
    /// The connection failed, or the peer closed the stream.
    #[error(transparent)]
    Peer(#[from] PeerError),
    /// The peer sent an invalid message.
    #[error(transparent)]
    Malformed(#[from] WireError),
    /// A configuration could not be stored.
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl ChannelError {
    pub(super) fn closed() -> Self {
        PeerError::Unreachable("the peer closed the stream".to_owned()).into()
    }
}

/// The way to one node, for as long as a connection lasts.
pub(super) struct Channel {
    pub(super) id: NodeId,
    pub(super) name: String,
    /// The peer's view, once the peer has sent it and this node has stored its configuration.
    pub(super) view: watch::Sender<Option<QuorumView>>,
    requests: mpsc::UnboundedSender<PendingRequest>,
    /// Bounds all that waits to be sent, in bytes.
    budget: Arc<Semaphore>,
    heard: Mutex<LastReply>,
}

#[derive(Default)]
struct LastReply {
    /// The peer's wall clock and monotonic clock, each with the moment at which it arrived.
    clock: Option<(Timestamp, Instant)>,
    uptime: Option<(Duration, Instant)>,
    round_trip: Duration,
    is_unfit: bool,
    /// When this node first asked for something since the last frame arrived.
    asked_at: Option<Instant>,
}

struct PendingRequest {
    request: VoterRequest,
    reply: Option<oneshot::Sender<VoterReply>>,
    _permit: Option<OwnedSemaphorePermit>,
}

/// The receiving end of a [`Channel`].
pub(super) struct RequestBacklog {
    queue: mpsc::UnboundedReceiver<PendingRequest>,
    /// The requests for the next frame.
    next: VecDeque<PendingRequest>,
    /// The registers for which the peer needs a whole state.
    behind: BTreeMap<Register, ConfigId>,
}

impl Channel {
    pub(super) fn new(link: &dyn Link) -> (Self, RequestBacklog) {
        let (requests, queue) = mpsc::unbounded_channel();
        let channel = Self {
            id: link.peer().id,
            name: link.peer().name.clone(),
            view: watch::Sender::new(None),
            requests,
            budget: Arc::new(Semaphore::new(BACKLOG_BYTES_MAX)),
            heard: LastReply { round_trip: link.round_trip(), ..LastReply::default() }.into(),
        };
        (channel, RequestBacklog { queue, next: VecDeque::new(), behind: BTreeMap::new() })
    }

    pub(super) fn reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.budget).try_acquire_many_owned(u32::try_from(bytes).ok()?).ok()
    }

    /// Asks once. Without a reply, this waits for as long as the connection lasts.
    pub(super) async fn ask(&self, request: VoterRequest) -> VoterReply {
        let Some(permit) = self.reserve(size_of::<PendingRequest>() + request.size()) else {
            return VoterReply::Unable;
        };
        let (reply, replied) = oneshot::channel();
        let _ = self.requests.send(PendingRequest {
            request,
            reply: Some(reply),
            _permit: Some(permit),
        });
        replied.await.unwrap_or(VoterReply::Unable)
    }

    pub(super) fn on_request_sent(&self, now: Instant) {
        self.heard.lock().asked_at.get_or_insert(now);
    }

    pub(super) fn on_reply(&self, uptime: u64, now: Instant) {
        let heard = &mut *self.heard.lock();
        heard.uptime = Some((Duration::from_millis(uptime), now));
        heard.asked_at = None;
    }

    pub(super) fn update_round_trip(&self, link: &dyn Link) {
        let round_trip = link.round_trip();
        self.heard.lock().round_trip = round_trip;
    }

    pub(super) fn round_trip(&self) -> Duration {
        self.heard.lock().round_trip
    }

    /// How long an answer is likely to take. It grows while the peer is silent, long before the
    /// connection is given up.
    pub(super) fn expected_delay(&self, now: Instant) -> Duration {
        let heard = self.heard.lock();
        heard.round_trip.max(heard.asked_at.map_or(Duration::ZERO, |at| now - at))
    }

    /// Whether the peer has said that it cannot decide requests.
    pub(super) fn is_unfit(&self) -> bool {
        self.heard.lock().is_unfit
    }

    pub(super) fn was_heard_within(&self, span: Duration, now: Instant) -> bool {
        self.heard.lock().uptime.is_some_and(|(_, at)| now - at <= span)
    }

    /// Returns what the peer's clock shows at least, unless it has been stepped.
    pub(super) fn clock(&self, now: Instant) -> Option<Timestamp> {
        self.heard.lock().clock.map(|(shown, at)| shown.plus(now - at))
    }

    /// Returns an uptime that the peer reaches before `deadline`, unless the last reading is so old
    /// that this would give away more than `slack`.
    pub(super) fn uptime_by(&self, deadline: Instant, slack: Duration) -> Option<u64> {
        let (uptime, at) = self.heard.lock().uptime?;
        let drift = (deadline - at) / DRIFT_DIVISOR;
        if drift > slack {
            return None;
        }
        // The reading was taken before it arrived, so its delay only makes the result earlier.
        let by = uptime.saturating_add(deadline - at).saturating_sub(drift);
        u64::try_from(by.as_millis()).ok()
    }
}

impl RequestBacklog {
    /// Waits until there is something to send. Cancel safe.
    async fn ready(&mut self) {
        if self.next.is_empty() && self.behind.is_empty() {
            self.next.extend(self.queue.recv().await);
        }
    }

    fn bytes(&self) -> usize {
        self.next.iter().map(|asked| asked.request.size()).sum()
    }

    /// Returns the requests for the next frame.
    fn next_frame(&mut self) -> Vec<VoterRequest> {
        let mut bytes = self.bytes();
        while bytes < FRAME_BYTES
            && self.next.len() < FRAME_MESSAGES_MAX
            && let Ok(asked) = self.queue.try_recv()
        {
            // A majority may have answered by now. An accept still keeps this voter up to date.
            let is_awaited = asked.reply.as_ref().is_some_and(|reply| !reply.is_closed());
            if is_awaited || matches!(asked.request.kind, RequestKind::Accept(..)) {
                bytes += asked.request.size();
                self.next.push_back(asked);
            }
        }
        self.next.iter().map(|asked| asked.request.clone()).collect()
    }

    fn deliver(&mut self, replies: Vec<VoterReply>) {
        for reply in replies {
            let Some(PendingRequest { request, reply: to, .. }) = self.next.pop_front() else {
                return;
            };
            if let (RequestKind::Accept(register, _), VoterReply::Behind) = (request.kind, &reply) {
                self.behind.insert(register, request.config);
            }
            if let Some(to) = to {
                let _ = to.send(reply);
            }
        }
    }
}

impl QuorumShared {
    /// Sends this node's requests and view to a peer.
    pub(super) async fn run_request_sender(
        &self,
        link: &dyn Link,
        peer: &Peer,
        mut backlog: RequestBacklog,
    ) -> ! {
        loop {
            let Err(error) = self.send_requests(link, peer, &mut backlog).await;
            tracing::debug!(peer = %peer.channel.name, %error, "cannot reach a voter; trying again");
            // The callers get `Unable`, and decide for themselves whether to ask again.
            backlog.next.clear();
            sleep(RETRY_DELAY).await;
        }
    }

    async fn send_requests(
        &self,
        link: &dyn Link,
        peer: &Peer,
        backlog: &mut RequestBacklog,
    ) -> Result<!, ChannelError> {
        let channel = &peer.channel;
        let mut stream = link.open(StreamKind::Quorum).await?;
        let mut told = None;
        let mut was_unfit = false;
        let summary = |view: &QuorumView| Some((view.config_id, view.ready));
        loop {
            tokio::select! {
                biased;
                () = backlog.ready() => {}
                _ = self.store.votes().await_view(|view| summary(view) != told) => {}
                () = self.clock.tick(FITNESS_TOLD_EVERY) => {}
            }
            self.add_whole_states(peer, backlog).await?;
            let requests = backlog.next_frame();
            let is_empty = requests.is_empty();
            // Taken after the requests, so that it is at least as new as theirs.
            let now = self.store.votes().view();
            let view =
                if summary(&now) == told { None } else { Some(((*now.config).clone(), now.ready)) };
            told = summary(&now);
            let is_unfit = self.fitness().is_err() || self.is_stopping.load(Relaxed);
            if std::mem::replace(&mut was_unfit, is_unfit) == is_unfit && is_empty && view.is_none()
            {
                continue;
            }
            channel.on_request_sent(self.clock.instant());
            stream.send(&wire::encode(&VoterRequests { view, is_unfit, requests })).await?;

            let frame = stream.receive().await?.ok_or_else(ChannelError::closed)?;
            let VoterReplies { clock, uptime, replies } = wire::decode(&frame)?;
            let now = self.clock.instant();
            channel.heard.lock().clock = Some((clock, now));
            channel.on_reply(uptime, now);
            channel.update_round_trip(link);
            if replies.is_empty() && !is_empty {
                return Err(WireError("no request was answered".to_owned()).into());
            }
            backlog.deliver(replies);
        }
    }

    /// Repeats this node's own votes to a voter that is behind. To that voter they are only accepts
    /// that come late, and the changes that follow can build on them.
    async fn add_whole_states(
        &self,
        peer: &Peer,
        backlog: &mut RequestBacklog,
    ) -> Result<(), WriteError> {
        let mut bytes = backlog.bytes();
        while bytes < FRAME_BYTES
            && let Some((register, config)) = backlog.behind.pop_first()
        {
            let Some(state) = self.store.votes().accepted_if_small(register).await? else {
                if let Some(ballot) = self.accepted_ballot(register) {
                    peer.enqueue(&RpcMessage::CatchUp(register, ballot));
                }
                continue;
            };
            let request =
                VoterRequest { config, kind: RequestKind::Accept(register, Box::new(state)) };
            bytes += request.size();
            // It goes first, because the changes that are waiting may need it as their base.
            backlog.next.push_front(PendingRequest { request, reply: None, _permit: None });
        }
        Ok(())
    }

    /// Asks a node once, which may be this one.
    pub(super) async fn ask(&self, node: NodeId, request: VoterRequest) -> VoterReply {
        if node == self.id {
            return self
                .store
                .votes()
                .answer(vec![request])
                .await
                .pop()
                .unwrap_or(VoterReply::Unable);
        }
        match self.peer(node) {
            Some(peer) => peer.channel.ask(request).await,
            None => VoterReply::Unable,
        }
    }

    /// Asks a node until it answers.
    pub(super) async fn ask_until_answered(
        &self,
        node: NodeId,
        request: &VoterRequest,
    ) -> VoterReply {
        let mut backoff = Backoff::default();
        loop {
            let reply = self.ask(node, request.clone()).await;
            if !matches!(reply, VoterReply::Unable | VoterReply::Behind) {
                return reply;
            }
            sleep(backoff.next(ASK_AGAIN_MIN, ASK_AGAIN_MAX)).await;
        }
    }
}

impl QuorumLink {
    /// Serves a stream of requests that the peer has opened.
    ///
    /// # Errors
    /// See [`ChannelError`].
    pub async fn serve_requests(&self, stream: &mut Stream) -> Result<(), ChannelError> {
        let Self { shared, peer } = self;
        let channel = &peer.channel;
        while let Some(frame) = stream.receive().await? {
            let VoterRequests { view, is_unfit, mut requests } = wire::decode(&frame)?;
            channel.heard.lock().is_unfit = is_unfit;
            if let Some((config, ready)) = view {
                // This comes first: the requests may be for this configuration, and whoever waits
                // for the peer's view expects to find it stored.
                shared.store.votes().learn_config(config.clone()).await?;
                let own = shared.store.votes().view().config;
                let is_foreign = config.is_foreign_to(&own);
                let is_newcomer = own.is_standalone && !config.is_standalone && config.is_founded();
                channel.view.send_replace(Some(QuorumView::new(config, ready)));
                if is_foreign {
                    let advice = shared.explain_foreign(channel);
                    tracing::warn!("{advice}");
                    if is_newcomer {
                        shared.store.votes().note_foreign_quorum(advice);
                    }
                }
            }
            shared.expand_staged_accepts(&mut requests);
            let replies = shared.store.votes().answer(requests).await;
            let replies =
                VoterReplies { clock: shared.clock.now(), uptime: shared.uptime(), replies };
            stream.send(&wire::encode(&replies)).await?;
        }
        Ok(())
    }
}
