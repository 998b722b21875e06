//! Runs membership state machines in virtual time over an unreliable network.
//!
//! A seed always produces the same trace. Invariants are checked after every event. Datagrams are
//! not encrypted, since that has no effect on the protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use kvs_core::model::member::Connected;
use kvs_core::model::{Member, NodeId, Timestamp};
use kvs_core::proto::membership::{DATAGRAM_BYTES_MAX, Membership, MembershipError};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The default of `gossip.probe_period`.
pub const PERIOD: Duration = Duration::from_secs(1);
/// The wall clock at the start.
pub const EPOCH: u64 = 1_800_000_000_000_000;
/// Encryption overhead per datagram.
const SEAL_BYTES: usize = 45;
/// The schedule of discovery pings to the seeds in probe periods, as in `gossip`.
const SEEDS_STARTING: usize = 10;
const SEEDS_OFTEN: usize = 2;
const SEEDS_SLOWLY: usize = 30;

/// One run of a node, from start to stop.
struct Node {
    me: Member,
    machine: Membership,
    /// Unique to this run.
    life: u64,
    started: Duration,
    seeds: Vec<u16>,
    ticks: usize,
    /// The earliest scheduled wake-up.
    wake: Option<Duration>,
    /// `None` until [`Net::reconnect`], so that gossip alone has to judge the members.
    connected: Option<Connected>,
}

impl Node {
    fn connect(&mut self, now: Duration, peers: impl IntoIterator<Item = Member>) {
        let connected = self.connected.get_or_insert_default();
        connected.extend(peers.into_iter().map(|peer| (peer.id, peer)));
        self.machine.set_connected(now.checked_sub(self.started).unwrap(), connected);
    }

    /// Returns the seeds to ping in this period. A real node that isn't alone is connected.
    fn due_seeds(&self) -> Vec<u16> {
        let is_alone = self.machine.is_alone();
        if self.seeds.is_empty() || (is_alone && self.ticks < SEEDS_STARTING) {
            return self.seeds.clone();
        }
        let every = if is_alone { SEEDS_OFTEN } else { SEEDS_SLOWLY };
        let turn = self.seeds[self.ticks / every % self.seeds.len()];
        Vec::from_iter(self.ticks.is_multiple_of(every).then_some(turn))
    }
}

enum Event {
    Arrive { from: u16, to: u16, bytes: Vec<u8> },
    Wake { port: u16, life: u64 },
    Seeds { port: u16, life: u64 },
    Connect { port: u16, peer: Member },
}

/// Datagram and byte counts, including encryption but not IP and UDP headers.
#[derive(Clone, Copy, Default)]
pub struct Traffic {
    pub datagrams: u64,
    pub bytes: u64,
}

/// A cluster in one thread. The node at port `p` has the id `p` unless a test says otherwise.
pub struct Net {
    pub now: Duration,
    /// The fraction of datagrams to drop.
    pub loss: f64,
    pub sent: Traffic,
    nodes: BTreeMap<u16, Node>,
    /// Events by time, then by number.
    events: BTreeMap<(Duration, u64), Event>,
    number: u64,
    /// Directed links that are cut.
    cut: BTreeSet<(u16, u16)>,
    /// Incarnations that must never declare each other down.
    healthy: BTreeMap<NodeId, u64>,
    rng: StdRng,
    seed: u64,
    trace: blake3::Hasher,
}

fn address(port: u16) -> SocketAddr {
    SocketAddr::from(([10, 20, 30, 40], port))
}

fn id(id: u16) -> NodeId {
    NodeId::from_u128(id.into())
}

/// A member with a name and addresses of realistic length.
pub fn member(of: u16, port: u16, started: Duration) -> Member {
    let at = |time: Duration| Timestamp::saturating(EPOCH).plus(time);
    Member {
        id: id(of),
        name: format!("edge-{of:03}.fra.example.net"),
        joined_at: at(Duration::ZERO),
        started_at: at(started),
        gossip: address(port),
        peer: address(port + 10_000),
        http: address(port + 20_000),
        software: "0.6.0".into(),
    }
}

impl Net {
    pub fn new(seed: u64, loss: f64) -> Self {
        Self {
            now: Duration::ZERO,
            loss,
            sent: Traffic::default(),
            nodes: BTreeMap::new(),
            events: BTreeMap::new(),
            number: 0,
            cut: BTreeSet::new(),
            healthy: BTreeMap::new(),
            rng: StdRng::seed_from_u64(seed),
            seed,
            trace: blake3::Hasher::new(),
        }
    }

    /// Starts `count` nodes on ports 1 and up, seeded with the first three, and lets them settle.
    pub fn cluster(count: u16, seed: u64, loss: f64) -> Self {
        let mut net = Self::new(seed, loss);
        for port in 1..=count {
            net.start(port, port, &[1, 2, 3], &[]);
        }
        net.run_until(60, "all are members to all", Net::is_full);
        net.run(10);
        net.run_until(10, "all are still members to all", Net::is_full);
        net
    }

    /// Starts or restarts node `of` at `port`.
    pub fn start(&mut self, of: u16, port: u16, seeds: &[u16], known: &[Member]) {
        self.start_at(of, port, seeds, known, self.wall());
    }

    /// Returns the true wall-clock time.
    pub fn wall(&self) -> u64 {
        EPOCH + u64::try_from(self.now.as_micros()).unwrap()
    }

    /// Starts node `of` at `port` with its wall clock set to `wall`.
    pub fn start_at(&mut self, of: u16, port: u16, seeds: &[u16], known: &[Member], wall: u64) {
        let rng = StdRng::from_rng(&mut self.rng);
        let (me, period) = (member(of, port, self.now), PERIOD);
        let machine = Membership::new(me.clone(), wall, period, known, rng).unwrap();
        self.number += 1;
        let life = self.number;
        let seeds = seeds.iter().copied().filter(|seed| *seed != port).collect();
        let node = Node {
            me,
            machine,
            life,
            started: self.now,
            seeds,
            ticks: 0,
            wake: None,
            connected: None,
        };
        self.nodes.insert(port, node);
        self.schedule(self.now, Event::Seeds { port, life });
        self.settle(port);
    }

    /// Kills the node at `port` without notifying its peers.
    pub fn kill(&mut self, port: u16) {
        let node = self.nodes.remove(&port).unwrap();
        self.healthy.remove(&node.me.id);
    }

    /// The ports of the running nodes.
    pub fn ports(&self) -> Vec<u16> {
        self.nodes.keys().copied().collect()
    }

    pub fn machine(&self, port: u16) -> &Membership {
        &self.nodes[&port].machine
    }

    /// The generations of the running nodes, by port.
    pub fn incarnations(&self) -> Vec<u64> {
        self.nodes.values().map(|node| node.machine.generation()).collect()
    }

    /// Partitions `some` from the other nodes.
    pub fn part(&mut self, some: &[u16]) {
        for port in self.ports().into_iter().filter(|port| !some.contains(port)) {
            for one in some {
                self.cut.extend([(port, *one), (*one, port)]);
            }
        }
    }

    /// Cuts the link from one node to another, in this direction only.
    pub fn cut(&mut self, from: u16, to: u16) {
        self.cut.insert((from, to));
    }

    pub fn heal(&mut self) {
        self.cut.clear();
    }

    /// Heals the network, and adds connections as real nodes have them. Pairs that were not cut have
    /// one already, and the others need a probe period after one has found the other.
    pub fn reconnect(&mut self) {
        let cut = std::mem::take(&mut self.cut);
        let all = self.latest();
        for port in self.ports() {
            let is_linked = |other| !cut.contains(&(port, other)) && !cut.contains(&(other, port));
            let peers = all.iter().filter(|peer| is_linked(peer.gossip.port()));
            let node = self.nodes.get_mut(&port).unwrap();
            node.connect(self.now, peers.cloned());
            self.settle(port);
        }
    }

    /// Asserts from now on that no running node is declared down or renews its identity.
    pub fn all_must_stay(&mut self) {
        let life = |node: &Node| (node.me.id, node.machine.generation());
        self.healthy = self.nodes.values().map(life).collect();
        self.ports().into_iter().for_each(|port| self.audit(port));
    }

    fn schedule(&mut self, at: Duration, event: Event) {
        self.number += 1;
        self.events.insert((at, self.number), event);
    }

    /// Sends the outputs of the node at `port`, sets its wake-up, and checks its view.
    fn settle(&mut self, port: u16) {
        while let Some((to, bytes)) = self.nodes.get_mut(&port).unwrap().machine.poll_output() {
            assert!(bytes.len() <= DATAGRAM_BYTES_MAX);
            self.send(port, to.port(), bytes);
        }
        while let Some(found) = self.nodes.get_mut(&port).unwrap().machine.poll_found() {
            let Node { me, connected, .. } = &self.nodes[&port];
            if connected.as_ref().is_some_and(|peers| !peers.contains_key(&found.member.id)) {
                for (port, peer) in [(found.at.port(), me.clone()), (port, found.member)] {
                    self.schedule(self.now + PERIOD, Event::Connect { port, peer });
                }
            }
        }
        let node = self.nodes.get_mut(&port).unwrap();
        let (life, started) = (node.life, node.started);
        if let Some(due) = node.machine.next_timeout().map(|due| started + due)
            && node.wake.is_none_or(|wake| due < wake)
        {
            node.wake = Some(due);
            self.schedule(due, Event::Wake { port, life });
        }
        self.audit(port);
    }

    fn send(&mut self, from: u16, to: u16, bytes: Vec<u8>) {
        let trace = &mut self.trace;
        trace.update(&self.now.as_nanos().to_le_bytes());
        trace.update(&[from.to_le_bytes(), to.to_le_bytes()].concat());
        trace.update(&bytes);
        self.sent.datagrams += 1;
        self.sent.bytes += u64::try_from(bytes.len() + SEAL_BYTES).unwrap();
        if self.cut.contains(&(from, to)) {
            return;
        }
        let copies = if self.rng.random_ratio(1, 100) { 2 } else { 1 };
        for _ in 0..copies {
            // A few datagrams are delayed by more than a whole probe.
            let micros = match self.rng.random_ratio(1, 50) {
                true => 200_000..800_000,
                false => 500..50_000,
            };
            let delay = Duration::from_micros(self.rng.random_range(micros));
            if !self.rng.random_bool(self.loss) {
                self.schedule(self.now + delay, Event::Arrive { from, to, bytes: bytes.clone() });
            }
        }
    }

    /// Checks the invariants of the node at `port`.
    fn audit(&self, port: u16) {
        let Node { machine, me, .. } = &self.nodes[&port];
        let Some(life) = self.healthy.get(&me.id) else { return };
        assert_eq!(machine.generation(), *life, "the node at {port} renewed itself");
        let mut active = 0;
        for (member, state) in machine.gossiped_members() {
            if !state.is_up() {
                let healthy = self.healthy.contains_key(&member.id);
                assert!(!healthy, "{} is down to the node at {port}", member.name);
            } else {
                active += 1;
            }
        }
        assert!(active + 1 >= self.healthy.len(), "the node at {port} forgot a member");
    }

    fn handle(&mut self, event: Event) {
        let now = self.now;
        let port = match &event {
            Event::Arrive { to, .. } => *to,
            Event::Wake { port, .. } | Event::Seeds { port, .. } | Event::Connect { port, .. } => {
                *port
            }
        };
        let Some(node) = self.nodes.get_mut(&port) else { return };
        let at = now.checked_sub(node.started).unwrap();
        match event {
            Event::Arrive { from, bytes, .. } => match node.machine.handle_datagram(at, &bytes) {
                Ok(Some(reply)) => self.send(port, from, reply),
                // These errors come from datagrams that predate a restart.
                Ok(None) | Err(MembershipError::SameId(_) | MembershipError::Misdirected) => {}
                Err(error) => panic!("{error}"),
            },
            Event::Connect { peer, .. } => node.connect(now, [peer]),
            Event::Wake { life, .. } if life != node.life || node.wake != Some(now) => return,
            Event::Wake { .. } => node.wake = None,
            Event::Seeds { life, .. } if life != node.life => return,
            Event::Seeds { life, .. } => {
                for seed in node.due_seeds() {
                    node.machine.discover(at, address(seed));
                }
                node.ticks += 1;
                self.schedule(now + PERIOD, Event::Seeds { port, life });
            }
        }
        self.nodes.get_mut(&port).unwrap().machine.handle_timeout(at).unwrap();
        self.settle(port);
    }

    fn run_to(&mut self, end: Duration) {
        while let Some(entry) = self.events.first_entry()
            && entry.key().0 <= end
        {
            let ((at, _), event) = entry.remove_entry();
            self.now = at;
            self.handle(event);
        }
        self.now = end;
    }

    pub fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.run_to(self.now + Duration::from_secs(1));
            self.nodes.values().for_each(|node| node.machine.check_invariants());
        }
    }

    /// Runs until `done`, checking every 100 ms, and returns the elapsed time.
    pub fn run_until(&mut self, seconds: u64, what: &str, done: fn(&Self) -> bool) -> Duration {
        let (start, limit) = (self.now, Duration::from_secs(seconds));
        while !done(self) {
            let took = self.now.checked_sub(start).unwrap();
            assert!(took < limit, "not in {seconds} s: {what}");
            self.run_to(self.now + Duration::from_millis(100));
        }
        self.now.checked_sub(start).unwrap()
    }

    /// Returns whether every running node considers exactly the running nodes alive or suspect.
    pub fn is_full(&self) -> bool {
        let running: BTreeSet<NodeId> = self.nodes.values().map(|node| node.me.id).collect();
        self.nodes.keys().all(|port| self.active_at(*port) == running)
    }

    /// Returns the members that the node considers alive or suspect, including itself.
    pub fn active_at(&self, port: u16) -> BTreeSet<NodeId> {
        let Node { machine, me, .. } = &self.nodes[&port];
        let active = machine.gossiped_members().filter(|(_, state)| state.is_up());
        active.map(|(member, _)| member.id).chain([me.id]).collect()
    }

    /// Returns the latest generation of each running node, ordered by id.
    pub fn latest(&self) -> Vec<Member> {
        let latest = |node: &Node| (node.me.id, node.me.clone());
        self.nodes.values().map(latest).collect::<BTreeMap<_, _>>().into_values().collect()
    }

    /// A hash of all datagrams sent so far.
    pub fn trace(&self) -> blake3::Hash {
        self.trace.finalize()
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let (seed, now) = (self.seed, self.now);
            eprintln!("seed {seed}, after {now:?}: set KVS_SIM_FIRST={seed}");
        }
    }
}
