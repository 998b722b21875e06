//! The proposer's choices: whether to forward, prepare or continue, and what the replies mean.
//!
//! The voter that proposed last is the register's *distinguished proposer*. It skips the prepare,
//! and the other voters forward their batches to it. Forwarding is only an optimisation, which
//! keeps the voters from outbidding each other's ballots. A voter that gets no prompt answer
//! proposes by itself, and safety never depends on which voter proposes.

use std::collections::BTreeMap;

use super::{Ballot, Proposal, Seat, Vote, VoteSummary, VoterConfig, VoterReply};

/// After each refusal, a proposer skips this many more rounds, so that it cannot lose for ever.
const ROUNDS_PER_REFUSAL: u64 = 4;

/// What a proposer knows when it has to choose.
#[derive(Clone, Debug, Default)]
pub struct Situation {
    /// Its own vote.
    pub vote: Vote,
    /// See [`VoteSummary::seen`].
    pub seen: u64,
    /// The other voters that are likely to answer within a few of its own attempts' time.
    pub prompt: Vec<Seat>,
    /// Whether it has batches from other voters, which are never passed on.
    pub has_forwarded: bool,
    /// Whether a lifetime begins or ends. That takes fresh clock readings, which a prepare gives.
    pub needs_clocks: bool,
}

/// What a proposer has to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProposerStep {
    /// Send the batch to the distinguished proposer. Without a prompt answer, choose again.
    Forward(Seat),
    /// Wait for a random one to four attempts' time, and choose again.
    Pause,
    /// Ask all voters to promise this ballot.
    Prepare(Ballot),
    /// Decide the batches on this state, and ask all voters to accept the result.
    Propose(Ballot, Base),
    /// The proposal has been chosen.
    Chosen(Ballot),
    /// Another proposer is at work. Decline the forwarded batches, and choose again.
    Yield,
    /// No voter has all the writes that were chosen.
    Lost,
}

/// The state that a proposal builds on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Base {
    /// The proposer's own vote, which must still have this ballot.
    Own(Option<Ballot>),
    /// A newer state from another voter.
    Sent(Box<Proposal>),
}

/// Takes the batches of one register to a decision.
#[derive(Debug)]
pub struct Proposer<'a> {
    config: &'a VoterConfig,
    seat: Seat,
    /// Its last chosen ballot. A majority's promise for it may still stand.
    kept: Option<Ballot>,
    /// The highest ballot that it knows of.
    highest: Ballot,
    /// The distinguished proposer's ballot at the last forward, without its step.
    forwarded_to: Option<Ballot>,
    refusals: u64,
    owes_pause: bool,
    /// How many writes are known to have been chosen before the current request was sent.
    chosen_before: u64,
    /// The ballot in question, and who has granted it.
    ballot: Ballot,
    promises: BTreeMap<Seat, (VoteSummary, Option<Box<Proposal>>)>,
    accepts: Vec<Seat>,
    has_missed_writes: bool,
}

impl<'a> Proposer<'a> {
    /// Creates the proposer of the voter in `seat`. `kept` is the ballot of the last
    /// [`ProposerStep::Chosen`] of this process, and must not be used twice.
    pub fn new(config: &'a VoterConfig, seat: Seat, kept: Option<Ballot>) -> Self {
        debug_assert!(usize::from(seat) < config.voters.len(), "only a voter proposes");
        Self {
            config,
            seat,
            // The voters of a new epoch have promised it nothing.
            kept: kept.filter(|kept| config.has_made(*kept)),
            highest: config.first_ballot(),
            forwarded_to: None,
            refusals: 0,
            owes_pause: false,
            chosen_before: 0,
            ballot: Ballot::default(),
            promises: BTreeMap::new(),
            accepts: Vec::new(),
            has_missed_writes: false,
        }
    }

    /// Chooses how to go on, while no request is pending.
    pub fn next_step(&mut self, situation: &Situation) -> ProposerStep {
        let Situation { vote, seen, prompt, .. } = situation;
        self.highest = self.highest.max(vote.promised);
        self.chosen_before = self.chosen_before.max(*seen);
        self.promises.clear();
        self.accepts.clear();

        // Without a majority in reach, an accept would only turn a clean failure into a doubt.
        if let Some(kept) = self.kept.take()
            && kept == self.highest
            && !situation.needs_clocks
            && prompt.len() + 1 >= self.config.needed()
            && vote.head.count() >= self.chosen_before
        {
            // Ballots name states, so the next state needs a ballot of its own.
            self.ballot = Ballot { step: kept.step + 1, ..kept };
            return ProposerStep::Propose(self.ballot, Base::Own(Some(kept)));
        }
        // Round 0 means that nobody has proposed in this epoch. The step is left out, or a proposer
        // that is busy but does not answer would count as a new one each time.
        let distinguished = Ballot { step: 0, ..self.highest };
        if distinguished.round > 0
            && prompt.contains(&distinguished.seat)
            && !situation.has_forwarded
            && self.forwarded_to != Some(distinguished)
        {
            self.forwarded_to = Some(distinguished);
            return ProposerStep::Forward(distinguished.seat);
        }
        if std::mem::take(&mut self.owes_pause) {
            return ProposerStep::Pause;
        }
        let round = self.highest.round.saturating_add(1 + ROUNDS_PER_REFUSAL * self.refusals);
        self.ballot = Ballot { round, seat: self.seat, ..self.config.first_ballot() };
        self.highest = self.highest.max(self.ballot);
        ProposerStep::Prepare(self.ballot)
    }

    /// Takes a voter's reply to the pending request. Returns `None` while more are needed.
    pub fn on_reply(&mut self, from: Seat, reply: VoterReply) -> Option<ProposerStep> {
        debug_assert!(usize::from(from) < self.config.voters.len(), "only voters are counted");
        match reply {
            VoterReply::Refused(higher) => {
                self.highest = self.highest.max(higher);
                self.refusals += 1;
                // The first ballot is only a guess. The pause must not grow, or a voter could starve.
                self.owes_pause = self.refusals > 1;
                Some(ProposerStep::Yield)
            }
            VoterReply::Shown(summary, state) => {
                self.promises.insert(from, (summary, state));
                self.count_promises()
            }
            VoterReply::Accepted if !self.accepts.contains(&from) => {
                self.accepts.push(from);
                // The next proposal is decided on the own rows, so the own vote has to be among them.
                if self.accepts.len() < self.config.needed() || !self.accepts.contains(&self.seat) {
                    return None;
                }
                Some(ProposerStep::Chosen(self.ballot))
            }
            _ => None,
        }
    }

    /// Whether a majority has lacked writes that were chosen, so that some voter has lost its votes.
    pub fn has_missed_writes(&self) -> bool {
        self.has_missed_writes
    }

    fn count_promises(&mut self) -> Option<ProposerStep> {
        // Without its own promise on disk, this node could use the ballot again after a restart.
        let own = self.promises.get(&self.seat)?.0;
        if self.promises.len() < self.config.needed() {
            return None;
        }
        let (&source, &(newest, _)) =
            self.promises.iter().max_by_key(|(_, (summary, _))| summary.accepted)?;
        let seen = self.promises.values().map(|(summary, _)| summary.seen).max()?;
        if newest.count < self.chosen_before {
            self.has_missed_writes = true;
            if self.promises.len() < self.config.voters.len() {
                // A voter that has yet to answer may still have them.
                return None;
            }
            return Some(ProposerStep::Lost);
        }
        if newest.count < seen {
            // That write may have been chosen between two of the replies. Asking again will tell.
            self.chosen_before = seen;
            return Some(ProposerStep::Yield);
        }
        let base = if newest.accepted == own.accepted {
            Base::Own(own.accepted)
        } else {
            Base::Sent(self.promises.get_mut(&source)?.1.take()?)
        };
        Some(ProposerStep::Propose(self.ballot, base))
    }
}

/// Whether the replies of a majority to a read prove that the state they show is the current one.
pub fn is_chosen(config: &VoterConfig, showings: &[VoteSummary]) -> bool {
    let Some(first) = showings.first() else { return false };
    // Voters may all have fetched a ballot of an earlier epoch that was never chosen.
    showings.len() >= config.needed()
        && first.accepted.is_none_or(|ballot| config.has_made(ballot))
        && showings.iter().all(|it| it.accepted == first.accepted && it.seen <= it.count)
}
