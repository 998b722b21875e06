//! Takes one register's batches to a decision. The [`Proposer`] chooses each step, and a round
//! carries it out.
//!
//! An *attempt* applies the batches to the newest state and has a majority accept the result. A
//! failed attempt may still have reached a voter. So may a copy of a batch that was forwarded to
//! another proposer. The register's dedup entries make sure that a batch takes effect only once.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::channel::{ASK_AGAIN_MAX, ASK_AGAIN_MIN};
use super::forward::MARGIN_DIVISOR;
use super::messages::{Rpc, RpcReply};
use super::route::ATTEMPTS_PER_TIMEOUT_MIN;
use super::{POLL_EVERY, Peer, QuorumError, QuorumShared};
use kvs_core::proto::quorum::{
    Ballot, Base, Proposer, ProposerStep, Register, RequestKind, Situation, Vote, VoterConfig,
    VoterReply, VoterRequest,
};
use kvs_store::{
    Answer, Decision, QuorumView, StrongAttempt, StrongBatch, StrongRequest, VoterTime, WriteError,
};

const VOTES_LOST: &str = "the voters have lost strong writes that were acknowledged, probably because \
                          a disk was set back; start any absent voter, or run `kvs quorum recover \
                          --force`";

/// The answer to each request of a batch, or `None` if the request has to be made again.
pub(super) type Answers = Vec<Option<Answer>>;

/// A request of this node.
pub(super) struct OwnRequest {
    pub(super) request: StrongRequest,
    pub(super) start_by: Instant,
    pub(super) deadline: Instant,
    /// Receives the answer, or `None` if the request has to be made again.
    pub(super) respond: oneshot::Sender<Result<Option<Answer>, QuorumError>>,
}

/// Another voter's batch. Dropping it declines it.
pub(super) struct ForwardedBatch {
    pub(super) batch: Arc<StrongBatch>,
    pub(super) deadline: Instant,
    pub(super) respond: oneshot::Sender<Answers>,
}

/// The replies that other voters still owe for this node's batch, although it has stopped waiting.
#[derive(Default)]
struct LateReplies(Mutex<FuturesUnordered<BoxFuture<'static, Option<Answers>>>>);

impl LateReplies {
    /// Returns the first answers. Adding a reply wakes nobody, so poll this after whatever adds them.
    async fn answers(&self) -> Answers {
        poll_fn(|context| {
            while let Poll::Ready(Some(reply)) = self.0.lock().poll_next_unpin(context) {
                if let Some(answers) = reply {
                    return Poll::Ready(answers);
                }
            }
            Poll::Pending
        })
        .await
    }
}

pub(super) struct Round {
    shared: Arc<QuorumShared>,
    register: Register,
    /// This node's batch, and the earliest deadline in it.
    own: Option<(Arc<StrongBatch>, Instant)>,
    forwarded: Vec<ForwardedBatch>,
    /// The ballot of the last state that this process has had chosen.
    kept: Option<Ballot>,
    /// Whether this node's batch has been proposed or forwarded.
    is_in_doubt: bool,
    late: Arc<LateReplies>,
    /// What is to blame if time runs out, unless that is a missing majority.
    timeout_reason: Option<String>,
}

impl Round {
    /// Runs a round, and returns the ballot that the next one may continue from.
    pub(super) async fn run(
        shared: Arc<QuorumShared>,
        register: Register,
        own: Vec<OwnRequest>,
        forwarded: Vec<ForwardedBatch>,
        kept: Option<Ballot>,
    ) -> Option<Ballot> {
        let view = shared.store.votes().view();
        let deadline = own.iter().map(|it| it.deadline).min();
        let (requests, waiting): (Vec<_>, Vec<_>) =
            own.into_iter().map(|it| (it.request, (it.start_by, it.respond))).unzip();
        let effects: Vec<_> = requests.iter().map(|it| it.task.has_effect()).collect();
        let batch = shared.next_batch(&view, requests).await;
        let own = batch.map(Arc::new).zip(deadline);
        let mut round = Self {
            shared,
            register,
            own,
            forwarded,
            kept,
            is_in_doubt: false,
            late: Arc::default(),
            timeout_reason: None,
        };
        let answers = round.decide(view).await;
        // Answers come from a chosen state, whose dedup entry stops every other copy of the batch.
        // A request that they leave out can therefore be made again.
        let is_in_doubt = answers.is_none() && round.is_in_doubt;
        let mut answers = answers.unwrap_or_default().into_iter();
        for ((start_by, respond), has_effect) in waiting.into_iter().zip(effects) {
            let _ = respond.send(match (answers.next().flatten(), &round.timeout_reason) {
                (Some(answer), _) => Ok(Some(answer)),
                (None, _) if is_in_doubt && has_effect => Err(QuorumError::OutcomeUnknown),
                (None, Some(why)) if round.shared.clock.instant() >= start_by => {
                    Err(QuorumError::NoQuorum(why.clone()))
                }
                (None, _) => Ok(None),
            });
        }
        round.kept
    }

    /// Returns the answers to this node's batch, or `None` if it has to give up.
    async fn decide(&mut self, mut view: QuorumView) -> Option<Answers> {
        let shared = Arc::clone(&self.shared);
        let late = Arc::clone(&self.late);
        let forwarded_deadline = self.forwarded.iter().map(|pending| pending.deadline).max();
        let deadline = self.own.as_ref().map(|(_, deadline)| *deadline).or(forwarded_deadline)?;
        loop {
            let outcome = tokio::select! {
                biased;
                // Nothing may be proposed after the deadline, so that comes first.
                () = sleep_until(deadline) => return None,
                outcome = self.reach_consensus(&view) => outcome,
                answers = late.answers() => Some(RoundOutcome::Answered(answers)),
                _ = shared.store.votes().await_view(|now| *now != view) => None,
            };
            match outcome {
                Some(RoundOutcome::Chosen(decision)) => {
                    return Some(self.publish_decision(*decision).await);
                }
                Some(RoundOutcome::Answered(answers)) => return Some(answers),
                None => self.forwarded.clear(),
            }
            view = shared.store.votes().view();
            if !self.is_in_doubt {
                return None;
            }
            // A batch in doubt has to keep its number. As a new batch, it could take effect twice.
            let (batch, _) = self.own.as_ref()?;
            if !batch.is_valid_under(&view.config) {
                // Until then, a copy may still be proposed under the old configuration.
                sleep_until(deadline).await;
                return None;
            }
        }
    }

    /// Returns `None` if only forwarded batches were left and they have been declined, or if this node
    /// has begun or ceased to be the route of its requests.
    async fn reach_consensus(&mut self, view: &QuorumView) -> Option<RoundOutcome> {
        let shared = Arc::clone(&self.shared);
        let config = &*view.config;
        let seat = match config.seat(shared.id) {
            Some(seat) if shared.may_propose(view) => seat,
            _ => return self.delegate_batch(view).await,
        };
        // Taking `kept` makes sure that no step is used twice, even if this future is dropped.
        let mut proposer = Proposer::new(config, seat, self.kept.take());
        let mut next = None;
        let mut time = Err(String::new());
        loop {
            let now = shared.clock.instant();
            self.forwarded.retain(|it| it.deadline > now && it.batch.is_valid_under(config));
            self.batches().next()?;
            let step = next.take().unwrap_or_else(|| {
                time = shared.voter_time(config, self.register);
                proposer.next_step(&self.situation(view, time.as_ref().ok()))
            });
            next = match step {
                ProposerStep::Forward(distinguished) => {
                    let distinguished = config.voters.get(usize::from(distinguished))?;
                    let Some(distinguished) = shared.peer(distinguished.id) else { continue };
                    match self.forward(&distinguished, view).await {
                        Some(answers) => return Some(RoundOutcome::Answered(answers)),
                        None => None,
                    }
                }
                ProposerStep::Pause => {
                    let [random] = shared.clock.random();
                    let attempts = 1.0 + 3.0 * f64::from(random) / 255.0;
                    sleep(shared.survey(view).attempt_time().mul_f64(attempts)).await;
                    None
                }
                ProposerStep::Prepare(_) if !shared.may_propose(view) => return None,
                ProposerStep::Prepare(ballot) => {
                    // A prepare that lacks the state would only interrupt the voters that have it.
                    if shared.is_catching_up(self.register) {
                        if let Some(answers) = self.forward_to_each(view).await {
                            return Some(RoundOutcome::Answered(answers));
                        }
                        self.own.as_ref()?;
                    }
                    let known = shared.accepted_ballot(self.register);
                    let kind =
                        RequestKind::BoundedPrepare { register: self.register, ballot, known };
                    let prepare = self.broadcast(view, (kind, None), &mut proposer);
                    let step = shared.while_proposing(view, pin!(prepare)).await?;
                    // The promises have brought fresh readings of the voters' clocks.
                    time = shared.voter_time(config, self.register);
                    Some(step)
                }
                ProposerStep::Propose(ballot, base) => {
                    let attempt = self.propose(view, (ballot, base), &time, &mut proposer);
                    match shared.while_proposing(view, pin!(attempt)).await? {
                        Some(decision) => return Some(RoundOutcome::Chosen(Box::new(decision))),
                        None => Some(ProposerStep::Yield),
                    }
                }
                ProposerStep::Yield | ProposerStep::Chosen(_) => {
                    shared.count_attempt("refused");
                    self.forwarded.clear();
                    None
                }
                ProposerStep::Lost => {
                    self.forwarded.clear();
                    sleep(ASK_AGAIN_MAX).await;
                    None
                }
            };
        }
    }

    fn batches(&self) -> impl Iterator<Item = &Arc<StrongBatch>> {
        let own = self.own.iter().map(|(batch, _)| batch);
        own.chain(self.forwarded.iter().map(|pending| &pending.batch))
    }

    /// Returns this node's vote and the number of writes that its replica has seen. The promise is
    /// raised to any ballot that the node was too far behind to accept, so it shows who is proposing.
    fn latest_known(&self, config: &VoterConfig) -> (Vote, u64) {
        let (mut vote, seen) = self.shared.store.votes().vote(config, self.register);
        // Rounds and seats mean something else in another epoch.
        let missed = self.shared.missed_ballot(self.register).filter(|it| config.has_made(*it));
        vote.promised = missed.into_iter().fold(vote.promised, Ord::max);
        (vote, seen)
    }

    fn situation(&self, view: &QuorumView, time: Option<&VoterTime>) -> Situation {
        let (vote, seen) = self.latest_known(&view.config);
        let may_expire =
            time.is_none_or(|time| vote.head.ends.is_some_and(|at| at <= time.earliest));
        Situation {
            vote,
            seen,
            prompt: self.shared.survey(view).responsive_voters(),
            has_forwarded: !self.forwarded.is_empty(),
            needs_clocks: may_expire || self.batches().any(|it| it.sets_lifetime()),
        }
    }

    /// Sends this node's batch to another voter. Returns `None` without prompt answers.
    async fn forward(&mut self, to: &Arc<Peer>, view: &QuorumView) -> Option<Answers> {
        debug_assert!(
            self.forwarded.is_empty(),
            "forwarded batches would wait for an answer that never comes"
        );
        let (batch, deadline) = self.own.clone()?;
        // This is never taken back. Even a voter that declines the batch may have proposed it.
        self.is_in_doubt = true;
        self.shared.count_attempt("forwarded");
        let rpc = Rpc::Batch(self.register, batch);
        let (shared, peer, config) = (Arc::clone(&self.shared), Arc::clone(to), view.config_id);
        let mut reply = Box::pin(async move {
            match shared.send_rpc(&peer, config, rpc, deadline).await? {
                RpcReply::Answers(answers) => Some(answers),
                _ => None,
            }
        });
        tokio::select! {
            biased;
            answers = &mut reply => return answers,
            () = self.proposer_timeout(to, view) => {}
        }
        self.late.0.lock().push(reply);
        None
    }

    /// Returns once it is time to do without `proposer`. Interrupting it would waste its work, so the
    /// wait starts afresh whenever it makes progress. It may never have got the batch, so the wait
    /// at most doubles.
    async fn proposer_timeout(&self, proposer: &Peer, view: &QuorumView) {
        let (shared, config) = (&self.shared, &view.config);
        let seat = config.seat(proposer.channel.id);
        let began = shared.clock.instant();
        let (mut last, mut moved_at) = (self.latest_known(config), began);
        loop {
            // The timeout grows if the disks turn out to be slow.
            let wait = shared.survey(view).proposer_timeout();
            let (now, limit) = (shared.clock.instant(), moved_at.min(began + wait) + wait);
            if now >= limit {
                return;
            }
            sleep_until(limit.min(now + POLL_EVERY)).await;
            let state @ (vote, _) = self.latest_known(config);
            if state != last && Some(vote.promised.seat) == seat {
                (last, moved_at) = (state, shared.clock.instant());
            }
        }
    }

    /// Has other voters decide the batch of a node that cannot vote at present.
    async fn delegate_batch(&mut self, view: &QuorumView) -> Option<RoundOutcome> {
        while !self.shared.may_propose(view) {
            if let Some(answers) = self.forward_to_each(view).await {
                return Some(RoundOutcome::Answered(answers));
            }
            self.own.as_ref()?;
            sleep(10 * ASK_AGAIN_MIN).await;
        }
        None
    }

    /// Declines the forwarded batches, and forwards this node's batch to one voter after another.
    async fn forward_to_each(&mut self, view: &QuorumView) -> Option<Answers> {
        self.forwarded.clear();
        let mut tried = Vec::new();
        loop {
            let voter = self.shared.peer(self.shared.survey(view).nearest_voter(&tried)?)?;
            tried.push(voter.channel.id);
            if let Some(answers) = self.forward(&voter, view).await {
                return Some(answers);
            }
        }
    }

    /// Asks all voters, until the proposer has heard enough. The others may get a `shorter` form of
    /// the request.
    async fn broadcast(
        &mut self,
        view: &QuorumView,
        (kind, shorter): (RequestKind, Option<RequestKind>),
        proposer: &mut Proposer<'_>,
    ) -> ProposerStep {
        let (shared, register, config) = (&*self.shared, self.register, view.config_id);
        let request = &VoterRequest { config, kind };
        let shorter = shorter.map(|kind| VoterRequest { config, kind });
        let calls = view.config.seats().map(|(seat, voter)| {
            let request = shorter.as_ref().filter(|_| voter.id != shared.id).unwrap_or(request);
            shared.ask_until_answered(voter.id, request).map(move |reply| (seat, voter.id, reply))
        });
        let mut calls: FuturesUnordered<_> = calls.collect();
        // A voter whose state this node lacks, and how long to hope for a majority without it.
        let mut ahead = None;
        while let Some((seat, id, mut reply)) = match ahead {
            Some((_, _, until)) => timeout_at(until, calls.next()).await.ok().flatten(),
            None => calls.next().await,
        } {
            if let RequestKind::BoundedPrepare { known, .. } = request.kind
                && let VoterReply::Shown(summary, state @ None) = &mut reply
                && let Some(ballot) =
                    summary.accepted.filter(|it| id != shared.id && Some(*it) > known)
            {
                *state = shared.staging.state(config, register, ballot);
                if state.is_none() {
                    // Leaving a promise out is as safe as losing it.
                    let until = shared.clock.instant() + shared.survey(view).attempt_time();
                    ahead.get_or_insert((id, ballot, until));
                    continue;
                }
            }
            let step = proposer.on_reply(seat, reply);
            if proposer.has_missed_writes() {
                self.timeout_reason = Some(VOTES_LOST.to_owned());
                if shared.store.votes().note_lost(self.register, true) {
                    tracing::error!(register = self.register.number(), "{VOTES_LOST}");
                }
            }
            if let Some(step) = step {
                return step;
            }
        }
        // Only a faulty voter gives a reply that does not fit the request.
        let Some((id, ballot, _)) = ahead else { return ProposerStep::Lost };
        if let Some(peer) = shared.peer(id) {
            shared.catch_up_with(&peer, register, ballot);
        }
        ProposerStep::Yield
    }

    /// Returns the decision if it has been chosen.
    async fn propose(
        &mut self,
        view: &QuorumView,
        (ballot, base): (Ballot, Base),
        time: &Result<VoterTime, String>,
        proposer: &mut Proposer<'_>,
    ) -> Option<Decision> {
        debug_assert!(view.config.has_made(ballot), "promises do not outlast their epoch");
        debug_assert!(
            self.batches().all(|batch| batch.is_valid_under(&view.config)),
            "the register may have dropped the dedup entry of this batch"
        );
        let shared = Arc::clone(&self.shared);
        let register = self.register;
        // Building on another voter's state gives a whole one, but that voter only needs the changes.
        let large_base = match &base {
            Base::Sent(state) if state.is_large() => Some(state.clone()),
            _ => None,
        };
        let decided = match time.clone() {
            Ok(time) => {
                let config = view.config.clone();
                let batches = self.batches().cloned().collect();
                let what = StrongAttempt { config, register, ballot, base, batches, time };
                shared.store.votes().decide(what).await.map_err(|error| error.to_string())
            }
            Err(why) => Err(why),
        };
        let decision = match decided {
            Ok(decision) => decision?,
            Err(why) => {
                self.timeout_reason = Some(why);
                self.forwarded.clear();
                self.own.as_ref()?;
                sleep(ASK_AGAIN_MAX).await;
                return None;
            }
        };
        // Even a rejection needs the accept. A write in doubt could surface after it.
        self.timeout_reason = None;
        self.is_in_doubt = true;
        let began = shared.clock.instant();
        let accept = |proposal| RequestKind::Accept(register, Box::new(proposal));
        let changes = large_base.map(|base| accept(decision.proposal.changes_since(&base)));
        let kinds = (accept(decision.proposal.clone()), changes);
        let ProposerStep::Chosen(chosen) = self.broadcast(view, kinds, proposer).await else {
            return None;
        };
        debug_assert_eq!(chosen, decision.proposal.ballot);
        shared.count_attempt("chosen");
        shared.record_accept_time(shared.clock.instant() - began);
        self.kept = Some(chosen);
        Some(decision)
    }

    /// Whether another node is about to give up on one of the requests. It would then have to report
    /// an unknown outcome, only because the publishing is slow.
    fn is_answer_due(&self) -> bool {
        let QuorumShared { clock, id, timeout, .. } = &*self.shared;
        let relayed =
            self.own.iter().filter(|(it, _)| it.requests.iter().any(|it| it.origin != *id));
        let deadlines = self.forwarded.iter().map(|it| it.deadline).chain(relayed.map(|it| it.1));
        deadlines.min().is_some_and(|at| at <= clock.instant() + *timeout / MARGIN_DIVISOR)
    }

    /// Publishes a chosen state and answers the forwarded batches. Returns the answers to this
    /// node's batch.
    async fn publish_decision(&mut self, decision: Decision) -> Answers {
        let Decision { proposal, mut answers, made, next_config } = decision;
        debug_assert_eq!(answers.len(), self.batches().count(), "answers are matched by position");
        let store = &self.shared.store;
        let _ = store.votes().note_lost(self.register, false);
        let published = if let Some(next) = next_config {
            store.votes().learn_config(next).await.map(|()| true)
        } else {
            let publish =
                store.votes().publish(self.register, proposal.ballot, proposal.head, made);
            tokio::select! {
                biased;
                published = self.shared.unless_hanging(publish) => published.unwrap_or(Ok(false)),
                () = self.shared.poll_until(|| self.is_answer_due()) => Ok(false),
            }
        };
        if !matches!(published, Ok(true)) {
            // No replica may have a record that its publisher lacks.
            answers.iter_mut().flatten().flatten().for_each(|answer| answer.records.clear());
        }
        // The state has been chosen all the same, and the voters will publish it.
        if let Err(error @ (WriteError::Failed(_) | WriteError::OutcomeUnknown(_))) = published {
            tracing::warn!(%error, "cannot store what the voters have decided");
        }
        let mut answers = answers.into_iter();
        let own = if self.own.is_some() { answers.next() } else { None };
        for (pending, answers) in self.forwarded.drain(..).zip(answers) {
            let _ = pending.respond.send(answers);
        }
        own.unwrap_or_default()
    }
}

enum RoundOutcome {
    /// This node's own proposal has been chosen.
    Chosen(Box<Decision>),
    /// Another voter has had this node's batch decided.
    Answered(Answers),
}

impl QuorumShared {
    /// Numbers the requests as this node's next batch. Returns `None` if it cannot make one.
    async fn next_batch(
        &self,
        view: &QuorumView,
        requests: Vec<StrongRequest>,
    ) -> Option<StrongBatch> {
        let config = &view.config;
        if requests.is_empty() || !config.is_founded() || config.seat(self.id).is_none() {
            return None;
        }
        let Ok(start) = self.unless_hanging(self.count_start()).await? else {
            sleep(ASK_AGAIN_MAX).await;
            return None;
        };
        let number = (*start, self.batches.fetch_add(1, Relaxed));
        Some(StrongBatch { voter: self.id, number, made_in: (config.seed, config.epoch), requests })
    }

    /// Runs a step that needs this node's own vote, until the node steps aside.
    async fn while_proposing<T>(
        &self,
        view: &QuorumView,
        step: Pin<&mut impl Future<Output = T>>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            done = step => Some(done),
            () = self.poll_until(|| !self.may_propose(view)) => None,
        }
    }

    pub(super) async fn count_start(&self) -> Result<&u64, WriteError> {
        self.start.get_or_try_init(|| self.store.votes().next_incarnation()).await
    }

    fn count_attempt(&self, outcome: &'static str) {
        self.metrics.quorum_attempts.get_or_create(&[("outcome", outcome)]).inc();
    }

    /// Updates a moving average, which includes the time that disks and queues take.
    fn record_accept_time(&self, took: Duration) {
        let took = took.min(self.timeout / ATTEMPTS_PER_TIMEOUT_MIN);
        let average = (7 * Duration::from_micros(self.accept_micros.load(Relaxed)) + took) / 8;
        self.accept_micros.store(u64::try_from(average.as_micros()).unwrap_or(u64::MAX), Relaxed);
    }

    /// Returns the time by the voters whose clocks agree with this node's, if they are a majority.
    pub(super) fn voter_time(
        &self,
        config: &VoterConfig,
        register: Register,
    ) -> Result<VoterTime, String> {
        if register == Register::CONFIG {
            // The voters can be changed whatever the clocks show.
            return Ok(VoterTime::default());
        }
        self.store.clocks().voter_time(self.voter_clocks(config), config.needed())
    }
}
