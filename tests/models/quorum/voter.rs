//! What a voter answers, and how it comes to vote in an epoch.

use std::rc::Rc;

use crate::Rule;
use crate::state::{
    Ballot, Body, Message, NODES, Proposal, REGISTERS, Vote, VoterConfig, is_majority,
};
use crate::world::World;

impl Vote {
    fn accept(&mut self, proposal: &Proposal) {
        let state = Rc::make_mut(&mut self.state);
        state.head = proposal.head;
        if proposal.base.is_none() {
            state.rows.clear();
        }
        for (name, row) in &proposal.rows {
            match row {
                Some(row) => state.rows.insert(*name, row.clone()),
                None => state.rows.remove(name),
            };
        }
        (self.promised, self.accepted) = (proposal.ballot, Some(proposal.ballot));
    }

    /// Takes over a newer state, regardless of promises.
    pub fn adopt(&mut self, other: &Self) {
        if let Some(ballot) = other.accepted.filter(|_| other.accepted > self.accepted) {
            *self = Self { promised: self.promised.max(ballot), ..other.clone() };
        }
    }
}

impl World {
    pub fn vote(&mut self, request: &Message) {
        let (node, theirs) = (request.to, &request.config);
        let disk = &self.nodes[node].disk;
        let is_served = disk.config == *theirs
            || (!self.obeys(Rule::Seal) && disk.config.generation == theirs.generation);
        if !is_served || disk.ready < theirs.epoch || !theirs.voters.contains(&self.voter(node)) {
            return;
        }
        let (seen, needs_base) = (self.seen(node, request.register), self.obeys(Rule::Base));
        let vote = &mut self.nodes[node].disk.votes[request.register];
        let reply = match &request.body {
            Body::Read => Body::Shown(vote.clone(), seen),
            Body::Count(list) => Body::Counted(*list, vote.state.head.count),
            Body::Prepare(ballot) if *ballot > vote.promised => {
                vote.promised = *ballot;
                Body::Shown(vote.clone(), seen)
            }
            Body::Accept(proposal) if proposal.ballot >= vote.promised => {
                if vote.accepted == Some(proposal.ballot) {
                    Body::Accepted
                } else if needs_base && proposal.base.is_some() && proposal.base != vote.accepted {
                    Body::Behind
                } else {
                    vote.accept(proposal);
                    Body::Accepted
                }
            }
            _ => Body::Refused(vote.promised),
        };
        self.reply(request, reply);
    }

    /// Sends this node's whole vote to a voter that is behind, as an accept that comes late.
    pub fn repeat_vote(&mut self, behind: &Message) {
        let vote = &self.nodes[behind.to].disk.votes[behind.register];
        let Some(ballot) = vote.accepted.filter(|it| self.has_made(behind.to, *it)) else { return };
        let whole = Body::Accept(Proposal::new(ballot, &vote.state, &Vote::default()));
        // It answers the pending request only if it is the state in question.
        let is_asked = self.is_proposing(behind.to, behind.register, ballot);
        self.reply(
            &Message { tag: if is_asked { behind.tag } else { 0 }, ..behind.clone() },
            whole,
        );
    }

    /// Whether `ballot` is of the node's epoch.
    pub fn has_made(&self, node: usize, ballot: Ballot) -> bool {
        !self.obeys(Rule::Epoch) || self.config(node).rank() == (ballot.generation, ballot.epoch)
    }

    pub fn learn(&mut self, node: usize, new: Rc<VoterConfig>) {
        let old = self.config(node);
        if new.rank() <= old.rank() {
            return;
        }
        if new.generation > old.generation {
            self.crash(node);
            self.nodes[node].disk.ready = 0;
            if self.obeys(Rule::Generation) {
                self.nodes[node].disk.votes = Default::default();
            }
        }
        if new.generation == old.generation && !new.names(self.nodes[node].disk.id) {
            // Nobody will fetch from it any more.
            self.nodes[node].disk.ready = 0;
            self.nodes[node].disk.votes = Default::default();
        }
        if !self.obeys(Rule::Fetch) {
            self.nodes[node].disk.ready = new.epoch;
        }
        self.nodes[node].disk.config = new;
        self.nodes[node].process.fetched = Default::default();
        self.nodes[node].process.queues.iter_mut().for_each(|queue| queue.end_epoch());
        self.spread_config(node);
        self.fetch(node);
    }

    pub fn spread_config(&mut self, node: usize) {
        (0..NODES).for_each(|to| self.send((node, to), 0, 0, Body::VoterConfig));
    }

    pub fn fetch(&mut self, node: usize) {
        let config = self.config(node);
        if !self.has_seat(node) || self.votes(node) {
            return;
        }
        for to in 0..NODES {
            if config.voters.iter().chain(&config.previous).any(|voter| voter.0 == to) {
                (0..REGISTERS).for_each(|register| self.send((node, to), register, 0, Body::Fetch));
            }
        }
    }

    /// Has a node that is about to become a voter copy the votes of `source`, while those can still
    /// change. That only saves time, so safety must not depend on what it gets.
    pub fn fetch_ahead(&mut self, node: usize, source: usize) {
        if self.votes(node) || !self.votes(source) || self.config(node) != self.config(source) {
            return;
        }
        let fetched = self.nodes[source].disk.votes.clone();
        for (vote, theirs) in self.nodes[node].disk.votes.iter_mut().zip(&fetched) {
            vote.adopt(theirs);
        }
    }

    /// Takes a register from a voter that is `ready` for that epoch.
    pub fn take_page(&mut self, page: &Message, ready: u64, vote: &Vote) {
        let config = &page.config;
        let is_late = self.votes(page.to) && self.obeys(Rule::LatePage);
        let is_source = ready + 1 >= config.epoch || !self.obeys(Rule::Source);
        if is_late || !is_source || !self.has_seat(page.to) {
            return;
        }
        let may_cut_short = self.obeys(Rule::Shortcut);
        let node = &mut self.nodes[page.to];
        node.disk.votes[page.register].adopt(vote);
        node.process.fetched[page.register].insert(page.from, ready == config.epoch);
        let has_all = node.process.fetched.iter().all(|sources| {
            let old = config.previous.iter().filter(|voter| sources.contains_key(&voter.0)).count();
            is_majority(old, &config.previous) || (may_cut_short && sources.values().any(|it| *it))
        });
        if has_all {
            node.disk.ready = config.epoch;
        }
    }
}
