//! What nodes store and send. Times are in ticks of the schedule.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use crate::history::{Operation, Response};

pub const NODES: usize = 5;
pub const KEYS: usize = 3;
/// The register that decides the next configuration. Those below it have the keys.
pub const CONFIG: usize = 2;
pub const REGISTERS: usize = 3;
/// `sync.clock_drift_max`.
pub const DRIFT: i64 = 20_000;
/// Good clocks are off by up to this much, which is more than most lifetimes.
pub const SKEW: i64 = 400;

/// A node's index and its id.
pub type Voter = (usize, u64);
/// An actor and a count.
pub type Dot = (u64, u64);
/// The response to each request of a batch, or `None` if it has to be made again.
pub type Answers = Vec<Option<Response>>;

pub fn register_of(key: usize) -> usize {
    key % CONFIG
}

pub fn is_majority(count: usize, of: &[Voter]) -> bool {
    2 * count > of.len()
}

/// The default stands for a node that knows of no quorum.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct VoterConfig {
    pub generation: u64,
    pub epoch: u64,
    pub floor: i64,
    pub voters: Vec<Voter>,
    pub previous: Vec<Voter>,
}

impl VoterConfig {
    pub fn rank(&self) -> (u64, u64) {
        (self.generation, self.epoch)
    }

    pub fn names(&self, id: u64) -> bool {
        self.voters.iter().chain(&self.previous).any(|voter| voter.1 == id)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ballot {
    pub generation: u64,
    pub epoch: u64,
    pub round: u64,
    pub proposer: usize,
    pub step: u64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Record {
    pub key: usize,
    pub dot: Dot,
    pub timestamp: i64,
    /// The timestamp with which a client wrote it. Only the quorum's own rewrites have another.
    pub version: u64,
    /// `None` in a tombstone.
    pub value: Option<i64>,
    pub ends: Option<i64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Name {
    Key(usize),
    /// By the voter's id.
    DedupEntry(u64),
    /// A uuid is its date.
    Uuid(i64),
    NextConfig,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Row {
    Value(Record),
    DedupEntry((u64, u64), Answers),
    Response(Response),
    VoterConfig(Rc<VoterConfig>),
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Head {
    pub count: u64,
    pub latest: i64,
    pub forgotten: i64,
}

#[derive(Clone, Debug, Default)]
pub struct State {
    pub head: Head,
    pub rows: BTreeMap<Name, Row>,
}

impl State {
    pub fn value(&self, key: usize) -> Option<Record> {
        let Some(Row::Value(record)) = self.rows.get(&Name::Key(key)) else { return None };
        Some(*record)
    }

    pub fn values(&self) -> Vec<Record> {
        (0..KEYS).filter_map(|key| self.value(key)).collect()
    }

    pub fn next_config(&self) -> Option<Rc<VoterConfig>> {
        let Some(Row::VoterConfig(config)) = self.rows.get(&Name::NextConfig) else { return None };
        Some(config.clone())
    }
}

#[derive(Debug)]
pub struct Proposal {
    pub ballot: Ballot,
    /// The ballot of the state that `rows` change, or `None` if they are the whole state.
    pub base: Option<Ballot>,
    pub head: Head,
    pub rows: Vec<(Name, Option<Row>)>,
}

impl Proposal {
    /// Describes `state` by how it differs from the accepted `base`.
    pub fn new(ballot: Ballot, state: &State, base: &Vote) -> Rc<Self> {
        let (old, new) = (&base.state.rows, &state.rows);
        let names: BTreeSet<_> = old.keys().chain(new.keys()).collect();
        let changed = names.into_iter().filter(|name| old.get(name) != new.get(name));
        let rows = changed.map(|name| (*name, new.get(name).cloned())).collect();
        Rc::new(Self { ballot, base: base.accepted, head: state.head, rows })
    }
}

#[derive(Clone, Debug, Default)]
pub struct Vote {
    pub promised: Ballot,
    pub accepted: Option<Ballot>,
    pub state: Rc<State>,
}

/// A node's replica of the strong keys.
#[derive(Clone, Default)]
pub struct Store {
    pub records: [Option<Record>; KEYS],
    /// The dots of the records that have been replaced or are here.
    pub context: BTreeSet<Dot>,
    /// The latest timestamp that this replica or a peer has had, even if its record is gone.
    pub high_water: i64,
}

#[derive(Clone, Default)]
pub struct Disk {
    pub id: u64,
    pub starts: u64,
    pub config: Rc<VoterConfig>,
    /// The latest epoch in which it had all registers.
    pub ready: u64,
    pub votes: [Vote; REGISTERS],
    pub store: Store,
}

/// What a client asks for.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    pub key: usize,
    pub operation: Operation,
    /// The date of the first try, which also serves as the uuid if it `has_uuid`.
    pub date: i64,
    pub has_uuid: bool,
    pub lifetime: Option<i64>,
}

/// A voter's requests for one register.
#[derive(Debug)]
pub struct Batch {
    pub voter: Voter,
    pub number: (u64, u64),
    pub epoch: u64,
    pub deadline: i64,
    /// Indexes into the history.
    pub tries: Vec<usize>,
}

#[derive(Clone, Debug)]
pub enum Body {
    Read,
    Prepare(Ballot),
    Accept(Rc<Proposal>),
    /// The voter's vote, and how many of the register's writes its replica has seen.
    Shown(Vote, u64),
    Accepted,
    Refused(Ballot),
    Behind,
    /// Asks how many writes the voter has accepted, for the list with this index in the history.
    Count(usize),
    Counted(usize, u64),
    Fetch,
    /// The voter's `ready`, and its vote.
    Page(u64, Vote),
    Relay(usize),
    /// The response to a relayed try, or `None` if it has had no effect.
    Relayed(usize, Option<Response>),
    Forward(Rc<Batch>),
    Forwarded((u64, u64), Answers),
    /// A record, and the dot of the one that it replaced.
    Push(Record, Option<Dot>),
    VoterConfig,
}

#[derive(Clone, Debug)]
pub struct Message {
    pub from: usize,
    pub to: usize,
    pub config: Rc<VoterConfig>,
    /// How far the sender's clock is off.
    pub offset: i64,
    pub register: usize,
    /// Pairs a reply with its request.
    pub tag: u64,
    pub body: Body,
}
