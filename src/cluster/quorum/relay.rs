//! Relays requests to a voter when this node cannot decide them, for example because it does not
//! vote.
//!
//! Once a voter has accepted a relayed write, the write cannot be sent to another voter, because it
//! could run twice. The reply must therefore not get lost. The voter keeps the reply in case the
//! caller reconnects, and waits for its callers to get their replies before it stops.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::{BoxFuture, Shared, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::channel::{ASK_AGAIN_MAX, ASK_AGAIN_MIN};
use super::forward::MARGIN_DIVISOR;
use super::messages::{Rpc, RpcReply, WriteId};
use super::route::Route;
use super::{Peer, Quorum, QuorumError, QuorumShared, TIME_LEFT_DIVISOR};
use crate::pacing::Backoff;
use crate::peer::printable;
use kvs_core::model::NodeId;
use kvs_core::proto::quorum::{ConfigId, Register, RequestKind, VoterRequest};
use kvs_store::{Answer, QuorumView, StrongRefusal, StrongRequest, Verdict};

/// A write can only be sent to one voter, which must have shown this recently that it is running.
const HEARD_WITHIN: Duration = Duration::from_secs(1);
/// How long a stopping voter waits for a peer that has no request under way and does not answer.
const DRAIN_WAIT: Duration = Duration::from_secs(1);
/// How often a caller checks whether its voter has connected again.
const RECONNECT_POLL: Duration = Duration::from_millis(20);

/// The replies to relayed writes, until their callers have them or the ids expire.
#[derive(Default)]
pub(super) struct Outcomes(Mutex<OutcomeTable>);

#[derive(Default)]
struct OutcomeTable {
    replies: BTreeMap<WriteId, Shared<BoxFuture<'static, RpcReply>>>,
    expired_before: u64,
}

impl Outcomes {
    /// Returns the reply to a write. If the write is not known, the reply is that of `first`.
    pub(super) async fn get_or_run(
        &self,
        id: WriteId,
        first: impl Future<Output = RpcReply> + Send + 'static,
    ) -> RpcReply {
        let reply = {
            let mut table = self.0.lock();
            if id.expires < table.expired_before {
                return RpcReply::OutcomeUnknown;
            }
            // As a task of its own, the write outlives the connection.
            let spawn = || tokio::spawn(first).map(|it| it.unwrap_or(RpcReply::OutcomeUnknown));
            table.replies.entry(id).or_insert_with(|| spawn().boxed().shared()).clone()
        };
        reply.await
    }

    pub(super) fn forget(&self, ids: &[WriteId]) {
        let mut table = self.0.lock();
        for id in ids {
            table.replies.remove(id);
        }
    }

    pub(super) fn expire(&self, uptime: u64) {
        let mut table = self.0.lock();
        table.expired_before = uptime;
        table.replies.retain(|id, _| id.expires >= uptime);
    }
}

impl Quorum {
    /// Sends the peers' further requests to other voters, and waits until the peers have the replies
    /// to their earlier ones. This node goes on voting, and on deciding its own clients' requests.
    pub async fn drain(&self, within: Duration) {
        let shared = &self.0;
        shared.is_stopping.store(true, Relaxed);
        let view = shared.store.votes().view();
        if !view.config.names(shared.id) {
            return;
        }
        let deadline = shared.clock.instant() + within.min(shared.timeout);
        let peers = shared.peers.lock().clone();
        let drains = peers.iter().map(async |peer| {
            let gives_up = async {
                peer.rpcs.served.close();
                peer.rpcs.served.wait().await;
                sleep(DRAIN_WAIT + 2 * peer.channel.round_trip()).await;
            };
            tokio::select! {
                biased;
                _ = shared.send_rpc(peer, view.config_id, Rpc::Drain, deadline) => {}
                () = gives_up => {}
            }
        });
        let _ = timeout_at(deadline, join_all(drains)).await;
    }
}

impl QuorumShared {
    /// Returns once another voter is likely to answer before `voter`.
    async fn await_faster_voter(&self, voter: &Peer, view: &QuorumView, but: &[NodeId]) {
        let wait = self.survey(view).failover_timeout();
        loop {
            sleep(wait).await;
            if self
                .survey(view)
                .nearest_voter(but)
                .is_some_and(|nearest| nearest != voter.channel.id)
            {
                return;
            }
        }
    }

    /// Sends an RPC to the nearest voter that is willing to run it. Returns `None` if nothing has
    /// happened, and the configuration has changed or this node has recovered. A request that
    /// has an effect is only ever accepted by one voter.
    pub(super) async fn relay(
        &self,
        view: &QuorumView,
        rpc: &Rpc,
        deadline: Instant,
    ) -> Result<Option<RpcReply>, QuorumError> {
        debug_assert!(!matches!(rpc, Rpc::Batch(..)), "a declined batch may still take effect");
        let has_effect = matches!(rpc, Rpc::Request(_, request) if request.task.has_effect());
        let their_deadline = deadline - self.timeout / MARGIN_DIVISOR;
        let mut declined = Vec::new();
        let mut backoff = Backoff::default();
        // A read that has gone to a second voter still takes the reply of the first.
        let (mut replies, mut awaited) = (FuturesUnordered::new(), BTreeSet::new());
        let send = async |voter: Arc<Peer>| {
            (voter.channel.id, self.send_relayed(&voter, view.config_id, rpc, their_deadline).await)
        };
        while self.store.votes().view().config_id == view.config_id {
            let voter = match self.survey(view).route(&declined) {
                Route::Here => break,
                Route::Through(voter, _) => self.peer(voter),
                Route::None(_) => None,
            };
            let is_late = self.clock.instant() + self.timeout / TIME_LEFT_DIVISOR > their_deadline;
            if self.clock.instant() >= deadline || (is_late && replies.is_empty()) {
                return Err(self.no_quorum_error());
            }
            let Some(voter) = voter else {
                declined.clear();
                sleep(backoff.next(ASK_AGAIN_MIN, ASK_AGAIN_MAX)).await;
                continue;
            };
            if has_effect && !voter.channel.was_heard_within(HEARD_WITHIN, self.clock.instant()) {
                let status = VoterRequest { config: view.config_id, kind: RequestKind::Status };
                tokio::select! {
                    biased;
                    _ = voter.channel.ask(status) => {}
                    () = self.await_faster_voter(&voter, view, &declined) => continue,
                    () = sleep_until(their_deadline) => continue,
                }
            }
            if !is_late && awaited.insert(voter.channel.id) {
                replies.push(send(voter.clone()));
            }
            // A write stays with its voter. A second one would put it in another batch, and no
            // dedup entry would show that the two are the same.
            let (from, reply) = tokio::select! {
                biased;
                Some(reply) = replies.next() => reply,
                () = self.await_faster_voter(&voter, view, &declined), if !has_effect => continue,
                () = sleep_until(deadline) => (voter.channel.id, None),
            };
            awaited.remove(&from);
            match reply {
                Some(RpcReply::NoQuorum(why)) => {
                    return Err(QuorumError::NoQuorum(printable(&why)));
                }
                Some(RpcReply::OutcomeUnknown) | None if has_effect => {
                    return Err(QuorumError::OutcomeUnknown);
                }
                Some(RpcReply::Declined | RpcReply::OutcomeUnknown) | None => {
                    declined.push(from);
                }
                reply => return Ok(reply),
            }
        }
        Ok(None)
    }

    /// Sends an RPC to one voter. If the connection ends during a write, this asks the same process
    /// what has become of the write. Returns `None` if that stays unknown.
    async fn send_relayed(
        &self,
        voter: &Peer,
        config: ConfigId,
        rpc: &Rpc,
        deadline: Instant,
    ) -> Option<RpcReply> {
        let (register, request) = match rpc.clone() {
            Rpc::Request(register, it) if it.task.has_effect() => (register, it),
            rpc => return self.send_rpc(voter, config, rpc, deadline).await,
        };
        // A write that can be repeated elsewhere needs time left for that.
        let wait = if request.task.is_idempotent() { self.timeout / 3 } else { self.timeout };
        let Some(expires) = voter.channel.uptime_by(deadline + self.timeout, self.timeout) else {
            return Some(RpcReply::Declined);
        };
        let id = WriteId { expires, random: self.clock.random() };
        let answered = std::mem::take(&mut *voter.answered.lock());
        let write = Rpc::Write { id, register, request, answered };
        if let Some(reply) = self.send_rpc(voter, config, write, deadline).await {
            voter.answered.lock().push(id);
            return Some(reply);
        }
        let ask = async {
            loop {
                sleep(RECONNECT_POLL).await;
                let Some(again) = self.peer(voter.channel.id) else { continue };
                if again.started_at != voter.started_at {
                    return None;
                }
                match self.send_rpc(&again, config, Rpc::Outcome(id), deadline).await {
                    Some(RpcReply::NoEffect) => return Some(RpcReply::Declined),
                    Some(RpcReply::Declined) | None => {}
                    reply => return reply,
                }
            }
        };
        tokio::time::timeout(wait, ask).await.ok()?
    }

    pub(super) async fn decide_relayed(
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
}
