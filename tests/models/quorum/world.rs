//! The nodes, the network and the clients, and the judge that watches them.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::Rule;
use crate::copies::Decided;
use crate::history::{Call, Operation, Response, is_linearizable};
use crate::list::List;
use crate::proposer::Queue;
use crate::session::Session;
use crate::state::{
    Body, DRIFT, Disk, Dot, KEYS, Message, NODES, REGISTERS, Record, Request, Voter, VoterConfig,
};

/// What a crash takes.
#[derive(Default)]
pub struct Process {
    pub batches: u64,
    pub queues: [Queue; REGISTERS],
    /// How far off each node's clock was at its last message.
    pub offsets: [Option<i64>; NODES],
    pub unpublished: Vec<Decided>,
    /// By their indexes in the history.
    pub lists: BTreeMap<usize, List>,
    pub sessions: Vec<Session>,
    /// For each register, who has handed it over, and whether that voter was ready in this epoch.
    pub fetched: [BTreeMap<usize, bool>; REGISTERS],
}

#[derive(Default)]
pub struct Node {
    pub disk: Disk,
    pub backup: Option<Disk>,
    pub process: Process,
    /// How far its clock is off.
    pub offset: i64,
}

/// One try of a request.
pub struct Try {
    pub request: Request,
    /// The node that the client asked.
    pub node: usize,
    pub generation: u64,
    pub began: i64,
    pub deadline: i64,
    /// When the client was answered, and with what. `None` says that nothing was written.
    pub outcome: Option<(i64, Option<Response>)>,
    /// Whether any voter has proposed to write or remember it. The judge leaves out those in doubt
    /// that cannot have had an effect, which keeps its search short.
    pub was_proposed: bool,
}

pub struct World {
    pub rng: StdRng,
    pub dropped: Option<Rule>,
    pub now: i64,
    pub timeout: i64,
    /// The chance in percent that a voter forwards its batch.
    pub forwarding: usize,
    /// Pairs of nodes that can never connect.
    pub apart: Vec<(usize, usize)>,
    pub nodes: Vec<Node>,
    pub net: Vec<Message>,
    serial: u64,

    // Only the judge knows the rest.
    pub history: Vec<Try>,
    pub configs: BTreeMap<(u64, u64), Rc<VoterConfig>>,
    pub published: BTreeMap<Dot, Record>,
    /// The values that each generation began with.
    pub adopted: Vec<(u64, Record)>,
    pub may_expire_early: bool,
    pub fault: Option<&'static str>,
}

fn duration(ticks: i64) -> Duration {
    Duration::from_millis(ticks.unsigned_abs())
}

impl World {
    pub fn new(seed: u64, dropped: Option<Rule>) -> Self {
        let mut world = Self {
            rng: StdRng::seed_from_u64(seed),
            dropped,
            now: 10 * DRIFT,
            timeout: DRIFT,
            forwarding: 0,
            apart: Vec::new(),
            nodes: (0..NODES).map(|_| Node::default()).collect(),
            net: Vec::new(),
            serial: 0,
            history: Vec::new(),
            configs: BTreeMap::new(),
            published: BTreeMap::new(),
            adopted: Vec::new(),
            may_expire_early: false,
            fault: None,
        };
        for node in 0..NODES {
            world.nodes[node].disk.id = world.unique();
        }
        world
    }

    pub fn obeys(&self, rule: Rule) -> bool {
        self.dropped != Some(rule)
    }

    pub fn check(&mut self, holds: bool, otherwise: &'static str) {
        if !holds {
            self.fault.get_or_insert(otherwise);
        }
    }

    pub fn unique(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    pub fn below(&mut self, end: usize) -> usize {
        self.rng.random_range(0..end)
    }

    pub fn percent(&mut self, chance: usize) -> bool {
        self.below(100) < chance
    }

    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.rng).expect("there is a choice")
    }

    pub fn config(&self, node: usize) -> Rc<VoterConfig> {
        self.nodes[node].disk.config.clone()
    }

    pub fn voter(&self, node: usize) -> Voter {
        (node, self.nodes[node].disk.id)
    }

    pub fn has_seat(&self, node: usize) -> bool {
        self.nodes[node].disk.config.voters.contains(&self.voter(node))
    }

    pub fn votes(&self, node: usize) -> bool {
        let disk = &self.nodes[node].disk;
        self.has_seat(node) && disk.ready == disk.config.epoch
    }

    pub fn reaches(&self, a: usize, b: usize) -> bool {
        !self.apart.contains(&(a, b)) && !self.apart.contains(&(b, a))
    }

    pub fn send(&mut self, (from, to): (usize, usize), register: usize, tag: u64, body: Body) {
        let (config, offset) = (self.config(from), self.nodes[from].offset);
        if self.reaches(from, to) {
            self.net.push(Message { from, to, config, offset, register, tag, body });
        }
    }

    pub fn reply(&mut self, to: &Message, body: Body) {
        self.send((to.to, to.from), to.register, to.tag, body);
    }

    pub fn deliver(&mut self, message: &Message) {
        let (node, register) = (message.to, message.register);
        self.nodes[node].process.offsets[message.from] = Some(message.offset);
        let has_config = self.config(node) == message.config;
        match &message.body {
            Body::Read | Body::Count(_) | Body::Prepare(_) | Body::Accept(_) => self.vote(message),
            Body::Counted(list, count) => self.take_count(message, *list, *count),
            Body::Shown(..) | Body::Accepted | Body::Refused(_) => self.hear(message),
            Body::Behind if has_config => self.repeat_vote(message),
            Body::Fetch if has_config => {
                let disk = &self.nodes[node].disk;
                self.reply(message, Body::Page(disk.ready, disk.votes[register].clone()));
            }
            Body::Page(ready, vote) if has_config => self.take_page(message, *ready, vote),
            Body::Relay(at) if has_config && self.votes(node) => self.enqueue(node, *at),
            Body::Relayed(at, response) => self.end(*at, *response),
            Body::Forward(batch) if has_config => self.host(node, register, batch.clone()),
            Body::Forwarded(number, answers) => self.take_answers(message, *number, answers),
            Body::Push(record, replaced) => {
                self.receive(node, *record);
                self.nodes[node].disk.store.context.extend(replaced);
            }
            Body::VoterConfig => self.learn(node, message.config.clone()),
            _ => {}
        }
    }

    /// Has a client send a request to a node. Returns its index in the history.
    pub fn submit(&mut self, node: usize, request: Request) -> usize {
        let at = self.begin_try(node, request);
        self.ask_register(node, at);
        at
    }

    pub fn begin_try(&mut self, node: usize, request: Request) -> usize {
        self.now += 1;
        let (config, at) = (self.config(node), self.history.len());
        self.history.push(Try {
            request,
            node,
            generation: config.generation,
            began: self.now,
            deadline: self.now + self.timeout,
            outcome: None,
            was_proposed: false,
        });
        at
    }

    pub fn ask_register(&mut self, node: usize, at: usize) {
        let config = self.config(node);
        if self.has_seat(node) {
            self.enqueue(node, at);
        } else if config.voters.is_empty() {
            self.end(at, None);
        } else {
            for _ in 0..if self.obeys(Rule::RelayOnce) { 1 } else { 2 } {
                let (voter, _) = self.pick(&config.voters);
                self.send((node, voter), 0, 0, Body::Relay(at));
            }
        }
    }

    /// Answers a client, unless that has happened.
    pub fn end(&mut self, at: usize, response: Option<Response>) {
        self.now += 1;
        self.history[at].outcome.get_or_insert((self.now, response));
    }

    pub fn response(&self, at: usize) -> Option<Response> {
        self.history[at].outcome?.1
    }

    /// Ends what has passed its deadline.
    pub fn time_out(&mut self) {
        for node in 0..NODES {
            for register in 0..REGISTERS {
                self.give_up_if_late(node, register);
            }
        }
        let in_doubt = self.obeys(Rule::Honest).then_some(Response::InDoubt);
        for at in 0..self.history.len() {
            if self.history[at].outcome.is_none() && self.history[at].deadline < self.now {
                self.end(at, in_doubt);
            }
        }
    }

    /// Checks that some order explains each key's history in each generation.
    pub fn judge(&mut self) {
        for (generation, key) in (1..=2).flat_map(|it| (0..KEYS).map(move |key| (it, key))) {
            let adopted = self.adopted.iter().filter(|it| (it.0, it.1.key) == (generation, key));
            let first = adopted.map(|(_, record)| Call {
                request: 0,
                operation: Operation::Put(record.value.expect("a value")),
                lifetime: record.ends.map(|_| Duration::ZERO),
                began: Duration::ZERO,
                ended: Duration::ZERO,
                response: Response::Wrote(record.version, record.value),
            });
            let tries = self.history.iter();
            let tries = tries.filter(|it| (it.generation, it.request.key) == (generation, key));
            let calls: Vec<_> = first.chain(tries.filter_map(|it| self.call(it))).collect();
            self.check(is_linearizable(&calls), "no order explains a history");
        }
    }

    fn call(&self, made: &Try) -> Option<Call> {
        let Request { operation, date, lifetime, .. } = made.request;
        let (ended, response) = made.outcome.unwrap_or((i64::MAX, Some(Response::InDoubt)));
        let response = response.filter(|it| *it != Response::InDoubt || made.was_proposed)?;
        Some(Call {
            request: date.unsigned_abs(),
            operation,
            lifetime: lifetime.map(|it| duration(if self.may_expire_early { 0 } else { it })),
            began: duration(made.began),
            ended: duration(ended),
            response,
        })
    }
}
