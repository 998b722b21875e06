//! Gets one request decided, on this voter or on another, or explains why that is not possible.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::messages::{Rpc, RpcReply};
use super::queue::RoundInput;
use super::round::{Answers, ForwardedBatch, OwnRequest};
use super::{QuorumError, QuorumShared, REQUEST_BYTES_MAX};
use kvs_core::model::{Key, Record};
use kvs_core::proto::quorum::{
    Register, RequestKind, Voter, VoterConfig, VoterReply, VoterRequest, is_chosen,
};
use kvs_store::{
    Answer, Entry, NotReady, QuorumView, Selection, StrongBatch, StrongRequest, Task, Verdict,
    WriteError,
};

impl QuorumShared {
    /// Waits until the quorum has been founded, unless nobody is known to be founding it. Fails at
    /// once on a node that has long been cut off.
    pub(super) async fn await_founding(
        &self,
        deadline: Instant,
    ) -> Result<QuorumView, QuorumError> {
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

    pub(super) async fn read(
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
    pub(super) async fn read_keys(
        &self,
        first: &Key,
        keys: BTreeSet<Key>,
    ) -> Result<Vec<(Key, Entry)>, QuorumError> {
        if keys.iter().map(|key| key.as_bytes().len()).sum::<usize>() > REQUEST_BYTES_MAX {
            return Err(WriteError::ContentTooLarge.into());
        }
        self.read(|config| config.register(first), Selection::Keys(keys)).await
    }

    pub(super) async fn run_task(
        &self,
        register: impl Fn(&VoterConfig) -> Register,
        task: Task,
    ) -> Result<Verdict, QuorumError> {
        let request = StrongRequest { task, origin: self.id, is_admitted: true, is_waiting: false };
        Ok(self.decide(register, &request).await?.verdict)
    }

    /// Has the voters decide a request.
    pub(super) async fn decide(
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
    pub(super) async fn decide_here(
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
    pub(super) async fn decide_forwarded(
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
    pub(super) async fn ask_others(
        &self,
        view: &QuorumView,
        kind: RequestKind,
    ) -> Option<Vec<VoterReply>> {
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
    pub(super) fn no_quorum_error(&self) -> QuorumError {
        self.explain_no_quorum("answered within quorum.timeout")
    }

    /// Says that no majority of the voters `does` something, unless there is a deeper cause.
    pub(super) fn explain_no_quorum(&self, does: &str) -> QuorumError {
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

    pub(super) fn count_outcome<T>(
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
