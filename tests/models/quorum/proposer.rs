//! How a voter takes its requests to a decision.
//!
//! Whether it forwards a batch, and when it stops waiting, is left to chance. Safety must not depend
//! on either.

use std::collections::BTreeMap;
use std::rc::Rc;

use crate::Rule;
use crate::copies::Decided;
use crate::history::{Operation, Response};
use crate::state::{
    Answers, Ballot, Batch, Body, Message, Proposal, Record, Vote, VoterConfig, is_majority,
    register_of,
};
use crate::world::World;

/// What a round does besides deciding batches.
#[derive(Clone)]
pub enum Task {
    Settle,
    Elect(Rc<VoterConfig>),
    Correct(Record),
}

#[derive(Default)]
pub struct Queue {
    tries: Vec<usize>,
    forwarded: Vec<Rc<Batch>>,
    /// The last ballot that this process has had chosen.
    kept: Option<Ballot>,
    /// The highest round that it has used or heard of.
    pub highest: u64,
    pub round: Option<Round>,
}

#[derive(Default)]
pub struct Round {
    pub own: Option<Rc<Batch>>,
    pub forwarded: Vec<Rc<Batch>>,
    pub task: Option<Task>,
    is_in_doubt: bool,
    pub phase: Phase,
    tag: u64,
    /// The vote of each voter that has granted the request, and what its replica had seen.
    replies: BTreeMap<usize, (Vote, u64)>,
}

#[derive(Clone, Default)]
pub enum Phase {
    #[default]
    Pause,
    Read,
    Prepare(Ballot),
    /// With the batches' answers, and the configuration that the state names.
    Accept(Decided, Vec<(Rc<Batch>, Answers)>, Option<Rc<VoterConfig>>),
}

impl Queue {
    pub fn end_epoch(&mut self) {
        self.kept = None;
        self.forwarded.clear();
        self.round.iter_mut().for_each(Round::pause);
    }
}

impl Round {
    /// Closes the pending request, and declines the forwarded batches.
    fn pause(&mut self) {
        self.forwarded.clear();
        (self.phase, self.tag) = (Phase::Pause, 0);
    }
}

impl World {
    pub fn queue(&mut self, node: usize, register: usize) -> &mut Queue {
        &mut self.nodes[node].process.queues[register]
    }

    pub fn round(&mut self, node: usize, register: usize) -> &mut Round {
        self.queue(node, register).round.as_mut().expect("a round is under way")
    }

    pub fn is_proposing(&self, node: usize, register: usize, ballot: Ballot) -> bool {
        let phase = self.nodes[node].process.queues[register].round.as_ref().map(|it| &it.phase);
        matches!(phase, Some(Phase::Accept(decided, ..)) if decided.ballot == ballot)
    }

    pub fn enqueue(&mut self, node: usize, at: usize) {
        let register = register_of(self.history[at].request.key);
        self.queue(node, register).tries.push(at);
        self.begin(node, register, None);
    }

    pub fn host(&mut self, node: usize, register: usize, batch: Rc<Batch>) {
        self.queue(node, register).forwarded.push(batch);
        self.begin(node, register, None);
    }

    /// Starts a round, if there is work and none is under way.
    pub fn begin(&mut self, node: usize, register: usize, task: Option<Task>) {
        let queue = self.queue(node, register);
        let is_idle = queue.tries.is_empty() && queue.forwarded.is_empty() && task.is_none();
        if queue.round.is_some() || is_idle {
            return;
        }
        let (tries, forwarded) =
            (std::mem::take(&mut queue.tries), std::mem::take(&mut queue.forwarded));
        let own = self.batch(node, tries);
        let is_plain = own.is_some() && forwarded.is_empty() && task.is_none();
        let mut tries = own.iter().flat_map(|batch| &batch.tries);
        let only_reads = tries.all(|at| self.history[*at].request.operation == Operation::Get);
        self.queue(node, register).round = Some(Round { own, forwarded, task, ..Round::default() });
        if is_plain && only_reads {
            self.ask(node, register, Phase::Read, &Body::Read);
        } else {
            self.choose(node, register);
        }
    }

    fn batch(&mut self, node: usize, mut tries: Vec<usize>) -> Option<Rc<Batch>> {
        tries.retain(|at| self.history[*at].deadline > self.now || !self.obeys(Rule::Deadline));
        let deadline = tries.iter().map(|at| self.history[*at].deadline).min()?;
        self.nodes[node].process.batches += 1;
        let (voter, here) = (self.voter(node), &self.nodes[node]);
        let start = if self.obeys(Rule::Start) { here.disk.starts } else { 0 };
        let (number, epoch) = ((start, here.process.batches), here.disk.config.epoch);
        Some(Rc::new(Batch { voter, number, epoch, deadline, tries }))
    }

    /// Goes on with a round that has no pending request, or has waited long enough.
    pub fn choose(&mut self, node: usize, register: usize) {
        let (config, vote) = (self.config(node), self.nodes[node].disk.votes[register].clone());
        let must_forward = !self.votes(node) || self.percent(self.forwarding);
        let is_behind = vote.state.head.count < self.seen(node, register);
        let kept = self.queue(node, register).kept.take();
        let round = self.round(node, register);
        if let Some(own) = round.own.clone().filter(|_| must_forward) {
            round.pause();
            round.is_in_doubt = true;
            let (distinguished, _) = self.pick(&config.voters);
            self.send((node, distinguished), register, 0, Body::Forward(own));
        } else if !self.votes(node) {
            self.finish(node, register, Vec::new());
        } else if let Some(kept) = kept.filter(|it| vote.accepted == Some(*it) && !is_behind) {
            let step = kept.step + u64::from(self.obeys(Rule::Step));
            self.propose(node, register, Ballot { step, ..kept }, &vote);
        } else {
            let (generation, epoch) = (config.generation, config.epoch);
            let epoch = if self.obeys(Rule::Epoch) { epoch } else { 0 };
            let queue = self.queue(node, register);
            queue.highest = queue.highest.max(vote.promised.round) + 1;
            let ballot =
                Ballot { generation, epoch, round: queue.highest, proposer: node, step: 0 };
            self.ask(node, register, Phase::Prepare(ballot), &Body::Prepare(ballot));
        }
    }

    fn ask(&mut self, node: usize, register: usize, phase: Phase, request: &Body) {
        let tag = self.unique();
        let round = self.round(node, register);
        (round.phase, round.tag, round.replies) = (phase, tag, BTreeMap::new());
        for (to, _) in &self.config(node).voters {
            self.send((node, *to), register, tag, request.clone());
        }
    }

    pub fn hear(&mut self, reply: &Message) {
        let (node, register, config) = (reply.to, reply.register, self.config(reply.to));
        let queue = self.queue(node, register);
        let Some(round) = queue.round.as_mut().filter(|it| it.tag == reply.tag) else { return };
        let granted = match (&reply.body, &round.phase) {
            (_, Phase::Pause) => return,
            (Body::Refused(higher), _) => {
                queue.highest = queue.highest.max(higher.round);
                return round.pause();
            }
            (Body::Shown(vote, seen), _) => (vote.clone(), *seen),
            _ => Default::default(),
        };
        round.replies.insert(reply.from, granted);
        let own = round.replies.get(&node).map(|(vote, _)| vote.accepted);
        if !is_majority(round.replies.len(), &config.voters) || own.is_none() {
            return;
        }
        let votes = || round.replies.values().map(|(vote, _)| vote);
        let mut newest = votes().max_by_key(|vote| vote.accepted).expect("a majority").clone();
        let all_agree = votes().all(|vote| vote.accepted == newest.accepted);
        let is_whole = round.replies.values().all(|(_, seen)| *seen <= newest.state.head.count);
        let phase = round.phase.clone();
        let is_whole = is_whole || !self.obeys(Rule::CopiesCheck);
        match phase {
            Phase::Read if is_whole && (all_agree || !self.obeys(Rule::Agree)) => {
                self.read(node, register, &newest);
            }
            Phase::Read => self.choose(node, register),
            Phase::Prepare(ballot) if is_whole => {
                // A state from another voter is sent whole.
                newest.accepted.take_if(|newest| own != Some(Some(*newest)));
                self.propose(node, register, ballot, &newest);
            }
            // A voter that has yet to answer may still have the missing writes.
            Phase::Prepare(_) | Phase::Pause => {}
            Phase::Accept(decided, answers, next) => {
                self.queue(node, register).kept = Some(decided.ballot);
                self.nodes[node].process.unpublished.push(decided);
                if let Some(next) = next {
                    self.enact(node, next);
                }
                self.finish(node, register, answers);
            }
        }
    }

    /// Answers a batch of reads from the vote that a majority has shown, if that will do.
    fn read(&mut self, node: usize, register: usize, vote: &Vote) {
        let is_fresh = vote.accepted.is_none_or(|ballot| self.has_made(node, ballot));
        let batch = self.round(node, register).own.clone().expect("it has the reads");
        let key = |at: &usize| self.history[*at].request.key;
        let values: Vec<_> = batch.tries.iter().map(|at| vote.state.value(key(at))).collect();
        let now = self.now + self.nodes[node].offset;
        let has_ended = values.iter().flatten().any(|it| it.ends.is_some_and(|at| at <= now));
        if has_ended || (!is_fresh && self.obeys(Rule::Fresh)) {
            return self.choose(node, register);
        }
        let answers = values.into_iter().map(|value| Some(crate::attempt::saw(value))).collect();
        self.finish(node, register, vec![(batch, answers)]);
    }

    fn propose(&mut self, node: usize, register: usize, ballot: Ballot, base: &Vote) {
        let Some((state, decided, answers)) = self.attempt(node, register, ballot, &base.state)
        else {
            return self.round(node, register).pause();
        };
        if decided.made.is_empty() && !answers.is_empty() && !self.obeys(Rule::Refusal) {
            return self.finish(node, register, answers);
        }
        if !self.obeys(Rule::Chosen) {
            self.nodes[node].process.unpublished.push(decided.clone());
        }
        let whole = Vote::default();
        let proposal = Proposal::new(ballot, &state, base.accepted.map_or(&whole, |_| base));
        self.round(node, register).is_in_doubt = true;
        let phase = Phase::Accept(decided, answers, state.next_config());
        self.ask(node, register, phase, &Body::Accept(proposal));
    }

    pub fn take_answers(&mut self, report: &Message, number: (u64, u64), answers: &Answers) {
        let round = self.queue(report.to, report.register).round.as_ref();
        let own = round.and_then(|round| round.own.clone());
        if let Some(own) = own.filter(|own| own.number == number && own.voter.1 == report.tag) {
            self.finish(report.to, report.register, vec![(own, answers.clone())]);
        }
    }

    fn finish(&mut self, node: usize, register: usize, answers: Vec<(Rc<Batch>, Answers)>) {
        let round = self.queue(node, register).round.take().expect("a round is under way");
        for (batch, answers) in answers {
            if round.own.as_ref().is_none_or(|own| !Rc::ptr_eq(own, &batch)) {
                let (to, id) = batch.voter;
                self.send((node, to), register, id, Body::Forwarded(batch.number, answers));
                continue;
            }
            for (at, answer) in batch.tries.iter().zip(answers) {
                match answer {
                    Some(response) => self.respond(node, *at, Some(response)),
                    None => self.queue(node, register).tries.push(*at),
                }
            }
        }
        self.begin(node, register, None);
    }

    fn respond(&mut self, node: usize, at: usize, response: Option<Response>) {
        match self.history[at].node {
            asked if asked == node => self.end(at, response),
            asked => self.send((node, asked), 0, 0, Body::Relayed(at, response)),
        }
    }

    pub fn give_up_if_late(&mut self, node: usize, register: usize) {
        let (now, is_honest) = (self.now, self.obeys(Rule::Honest));
        let Some(round) = &self.queue(node, register).round else { return };
        let Some(own) = round.own.clone().filter(|own| own.deadline <= now) else { return };
        let response = (round.is_in_doubt && is_honest).then_some(Response::InDoubt);
        own.tries.iter().for_each(|at| self.respond(node, *at, response));
        self.finish(node, register, Vec::new());
    }
}
