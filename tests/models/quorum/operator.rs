//! What operators and faults do to a quorum, and what a node does about it by itself.

use std::rc::Rc;

use crate::Rule;
use crate::attempt::Attempt;
use crate::copies::Decided;
use crate::history::Response;
use crate::proposer::Task;
use crate::state::{
    Ballot, CONFIG, Disk, Head, KEYS, NODES, REGISTERS, Record, State, Vote, Voter, VoterConfig,
    is_majority, register_of,
};
use crate::world::{Process, World};

impl World {
    /// Begins the next generation, with the founder as its only voter. It reaches `peers`.
    pub fn found(&mut self, founder: usize, peers: &[usize]) {
        if !self.is_confirmed(founder) {
            return;
        }
        let mut votes = self.nodes[founder].disk.votes.clone();
        for peer in peers {
            self.sync(founder, *peer);
            for (vote, theirs) in votes.iter_mut().zip(&self.nodes[*peer].disk.votes) {
                vote.adopt(theirs);
            }
        }
        if !self.obeys(Rule::Gather) {
            votes = Default::default();
        }
        let values = [0, 1].map(|it| self.surviving_values(founder, it, &votes[it].state));
        let is_revived = values.iter().flatten().any(|it| self.has_seen_replaced(founder, it));
        self.check(!is_revived, "a recovery revives a value whose end the founder has seen");
        let high_water = self.nodes[founder].disk.store.high_water;
        let known = votes.iter().map(|vote| vote.state.head.latest).fold(high_water, i64::max);
        let floor = if self.obeys(Rule::Floor) { known } else { 0 };
        let generation = self.config(founder).generation + 1;
        let voters = vec![self.voter(founder)];
        let config =
            Rc::new(VoterConfig { generation, epoch: 1, floor, voters, previous: Vec::new() });
        self.enact(founder, config.clone());
        peers.iter().for_each(|peer| self.learn(*peer, config.clone()));
        self.nodes[founder].disk.ready = 1;
        self.nodes[founder].disk.votes = Default::default();
        for (register, values) in values.into_iter().enumerate() {
            if !values.is_empty() || votes[register].accepted.is_some() {
                self.restart_register(founder, register, values);
            }
        }
    }

    /// Returns the newest record of each key in the replica and the `voted` state.
    fn surviving_values(&self, node: usize, register: usize, voted: &State) -> Vec<Record> {
        let store = &self.nodes[node].disk.store;
        let is_ahead = !store.covers(self.actor(node, register), voted.head.count);
        let newest = |key| {
            let copied = store.value(key).filter(|_| self.obeys(Rule::Adopt));
            let is_later = store.records[key].is_some_and(|it| it.timestamp > voted.head.latest);
            let is_seen = voted.value(key).is_some_and(|it| store.context.contains(&it.dot));
            if !is_ahead || is_later || is_seen {
                return copied;
            }
            voted.value(key).or(copied.map(|it| Record { value: None, ends: None, ..it }))
        };
        (0..KEYS).filter(|key| register_of(*key) == register).filter_map(newest).collect()
    }

    /// Whether the node has seen a later write of this value's key.
    fn has_seen_replaced(&self, node: usize, old: &Record) -> bool {
        let context = &self.nodes[node].disk.store.context;
        let mut later = context.range(old.dot..(old.dot.0 + 1, 0)).filter(|it| **it != old.dot);
        old.value.is_some()
            && later.any(|dot| self.published.get(dot).is_some_and(|it| it.key == old.key))
    }

    fn restart_register(&mut self, node: usize, register: usize, values: Vec<Record>) {
        let (config, actor) = (self.config(node), self.actor(node, register));
        let state =
            State { head: Head { latest: config.floor, ..Head::default() }, ..State::default() };
        let now = self.now + self.nodes[node].offset;
        let mut attempt =
            Attempt { state, made: Vec::new(), actor, earliest: now, latest: now, is_rising: true };
        for record in values {
            attempt.write(record);
        }
        let Attempt { state, made, .. } = attempt;
        self.adopted.extend(state.values().into_iter().map(|it| (config.generation, it)));
        let ballot = Ballot { generation: config.generation, ..Ballot::default() };
        let decided = Decided { register, actor, ballot, head: state.head, made };
        self.nodes[node].disk.votes[register] =
            Vote { promised: ballot, accepted: Some(ballot), state: Rc::new(state) };
        self.publish(node, decided);
    }

    /// Has a node store a configuration that it has founded or had chosen.
    pub fn enact(&mut self, node: usize, config: Rc<VoterConfig>) {
        let first = self.configs.entry(config.rank()).or_insert_with(|| config.clone()).clone();
        self.check(first == config, "one epoch has two configurations");
        self.learn(node, config);
    }

    /// Asks the voter `node` to propose other voters.
    pub fn set_voters(&mut self, node: usize, names: &[usize]) {
        let old = self.config(node);
        let voters: Vec<_> = names.iter().map(|name| self.voter(*name)).collect();
        let reaches = |from: usize, all: &[Voter]| {
            is_majority(all.iter().filter(|to| self.reaches(from, to.0)).count(), all)
        };
        let can_work = names.iter().all(|it| reaches(*it, &old.voters) && reaches(*it, &voters));
        if can_work || !self.obeys(Rule::Reach) {
            self.elect(node, &old, voters);
        }
    }

    fn elect(&mut self, node: usize, old: &VoterConfig, voters: Vec<Voter>) {
        let next =
            VoterConfig { epoch: old.epoch + 1, voters, previous: old.voters.clone(), ..*old };
        if *self.config(node) == *old {
            self.begin(node, CONFIG, Some(Task::Elect(Rc::new(next))));
        }
    }

    /// Does what a node does from time to time: fetch, regain its vote, settle and correct.
    pub fn run_maintenance(&mut self, node: usize) {
        let (config, me) = (self.config(node), self.voter(node));
        if config.generation == 0 && !self.obeys(Rule::Asked) {
            return self.found(node, &[]);
        }
        self.fetch(node);
        if config.voters.iter().any(|voter| voter.0 == node && *voter != me) {
            let voters =
                config.voters.iter().map(|it| if it.0 == node { me } else { *it }).collect();
            let able: Vec<_> =
                (0..NODES).filter(|it| self.votes(*it) && self.config(*it) == config).collect();
            let asked = if able.is_empty() { node } else { self.pick(&able) };
            return self.elect(asked, &config, voters);
        }
        for register in (0..REGISTERS).filter(|_| self.votes(node)).collect::<Vec<_>>() {
            let (actor, disk) = (self.actor(node, register), &self.nodes[node].disk);
            let state = &disk.votes[register].state;
            let is_unsettled = !disk.store.covers(actor, state.head.count)
                || state.head.count < self.seen(node, register)
                || state.next_config().is_some_and(|next| next.epoch > config.epoch);
            let mut values = (0..KEYS).filter_map(|key| disk.store.records[key]);
            let is_orphan = |it: &Record| register_of(it.key) == register && it.dot.0 < actor;
            let correct =
                values.find(is_orphan).filter(|_| self.obeys(Rule::Orphans)).map(Task::Correct);
            let settle = (is_unsettled && self.obeys(Rule::Settle)).then_some(Task::Settle);
            self.begin(node, register, correct.or(settle));
        }
    }

    pub fn crash(&mut self, node: usize) {
        // Its clients never learn when the others stop working on their requests.
        for made in self.history.iter_mut().filter(|made| made.node == node) {
            made.outcome.get_or_insert((i64::MAX, Some(Response::InDoubt)));
        }
        for other in &mut self.nodes {
            other.process.sessions.retain(|session| session.peer != node);
        }
        let is_durable = self.obeys(Rule::Durable);
        let node = &mut self.nodes[node];
        node.process = Process::default();
        node.disk.starts += 1;
        for vote in node.disk.votes.iter_mut().filter(|_| !is_durable) {
            vote.promised = vote.accepted.unwrap_or_default();
        }
    }

    /// Repairs a node that has lost a record, but no vote.
    pub fn lose_record(&mut self, node: usize, key: usize) {
        self.crash(node);
        let store = &mut self.nodes[node].disk.store;
        store.records[key] = None;
        store.context.clear();
    }

    /// Empties a node, or restores it from its backup.
    pub fn lose_disk(&mut self, node: usize) {
        self.crash(node);
        let (id, is_restored) = (self.unique(), self.percent(50));
        let old = self.nodes[node].backup.clone().filter(|_| is_restored);
        self.nodes[node].disk = match old {
            Some(old) if !self.obeys(Rule::NewId) => old,
            Some(Disk { config, store, .. }) => Disk { id, config, store, ..Disk::default() },
            None => Disk { id, ..Disk::default() },
        };
    }

    pub fn newest_config(&self) -> Rc<VoterConfig> {
        self.configs.values().last().cloned().unwrap_or_default()
    }

    /// Whether the newest configuration can work, even `without` that node's disk.
    pub fn can_work(&self, without: Option<usize>) -> bool {
        let config = self.newest_config();
        let count = |voters: &[Voter], epoch: u64| {
            let has = |voter: &&Voter| {
                let disk = &self.nodes[voter.0].disk;
                let is_ready = disk.config.generation == config.generation && disk.ready >= epoch;
                disk.id == voter.1 && Some(voter.0) != without && (epoch == 0 || is_ready)
            };
            voters.iter().filter(has).count()
        };
        let is_known = (0..NODES).any(|node| Some(node) != without && self.config(node) == config);
        let has_registers = count(&config.voters, config.epoch) > 0
            || is_majority(count(&config.previous, config.epoch - 1), &config.previous);
        is_known && has_registers && is_majority(count(&config.voters, 0), &config.voters)
    }
}
