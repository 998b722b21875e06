//! Tests membership in virtual time over a seeded, lossy network.

mod discovery;

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use proptest::prelude::proptest;
use proptest::sample::Index;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::model::Timestamp;

const PERIOD: Duration = Duration::from_secs(1);
/// The wall clock at the start of every test.
const EPOCH: u64 = 1_700_000_000_000_000;
/// The source port of replayed datagrams.
const ATTACKER: u16 = 999;

fn address(port: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], port))
}

fn member(id: u128, port: u16) -> Member {
    Member {
        id: NodeId::from_u128(id),
        name: format!("n{id}"),
        joined_at: Timestamp::saturating(EPOCH),
        started_at: Timestamp::ZERO,
        gossip: address(port),
        peer: address(port + 1000),
        http: address(port + 2000),
        software: "0.6.0".into(),
    }
}

fn id(id: u128) -> NodeId {
    NodeId::from_u128(id)
}

struct Node {
    machine: Membership,
    started: Duration,
    /// Nodes can only reach others on the same island.
    island: u8,
}

/// A datagram in flight: arrival time, sequence number, source and destination ports, payload.
type Flight = (Duration, u64, u16, u16, Vec<u8>);

/// A single-threaded cluster. Nodes share one IP address and are identified by port.
struct Net {
    now: Duration,
    nodes: BTreeMap<u16, Node>,
    wire: BinaryHeap<Reverse<Flight>>,
    sent: u64,
    /// Every delivered datagram, with its destination port.
    arrived: Vec<(u16, Vec<u8>)>,
    /// The port of each node that found a member to dial, and that member.
    found: BTreeSet<(u16, NodeId)>,
    rng: StdRng,
    loss: f64,
}

impl Net {
    fn new(seed: u64, loss: f64) -> Self {
        Self {
            now: Duration::ZERO,
            nodes: BTreeMap::new(),
            wire: BinaryHeap::new(),
            sent: 0,
            arrived: Vec::new(),
            found: BTreeSet::new(),
            rng: StdRng::seed_from_u64(seed),
            loss,
        }
    }

    /// Starts `count` nodes, numbered from 1, and waits until they have all joined.
    fn cluster(count: u16, seed: u64, loss: f64) -> Self {
        let mut net = Self::new(seed, loss);
        for port in 1..=count {
            net.start(u128::from(port), port, &[]);
        }
        // Retry every period until another node responds, as `gossip` does.
        for _ in 0..20 {
            for port in 2..=count {
                if net.nodes[&port].machine.is_alone() {
                    net.discover(port, 1);
                }
            }
            net.run(1);
        }
        net.run_until(10, "all nodes see each other", |net| net.all_alive(count.into()));
        net
    }

    fn start(&mut self, id: u128, port: u16, known: &[Member]) {
        let wall = EPOCH + u64::try_from(self.now.as_micros()).unwrap();
        self.start_at(id, port, known, wall);
    }

    fn start_at(&mut self, id: u128, port: u16, known: &[Member], wall: u64) {
        let rng = StdRng::from_rng(&mut self.rng);
        let machine = Membership::new(member(id, port), wall, PERIOD, known, rng).unwrap();
        self.nodes.insert(port, Node { machine, started: self.now, island: 0 });
    }

    fn discover(&mut self, from: u16, to: u16) {
        let now = self.now;
        let node = self.nodes.get_mut(&from).unwrap();
        node.machine.discover(now.saturating_sub(node.started), address(to));
        self.drain(from);
    }

    fn leave(&mut self, port: u16) {
        let now = self.now;
        let node = self.nodes.get_mut(&port).unwrap();
        node.machine.leave(now.saturating_sub(node.started));
        self.drain(port);
    }

    fn drain(&mut self, from: u16) {
        while let Some(found) = self.nodes.get_mut(&from).unwrap().machine.poll_found() {
            self.found.insert((from, found.member.id));
        }
        while let Some((to, bytes)) = self.nodes.get_mut(&from).unwrap().machine.poll_output() {
            self.send(from, to.port(), bytes);
        }
    }

    fn send(&mut self, from: u16, to: u16, bytes: Vec<u8>) {
        assert!(bytes.len() <= DATAGRAM_BYTES_MAX);
        let island = |port| self.nodes.get(&port).map(|node| node.island);
        let lost = self.rng.random_bool(self.loss);
        let delay = Duration::from_micros(self.rng.random_range(500..20_000));
        if !lost && island(from) == island(to) {
            self.sent += 1;
            self.wire.push(Reverse((self.now + delay, self.sent, from, to, bytes)));
        }
    }

    /// Handles the next arrival or timeout; returns false when that is after `end`.
    fn step(&mut self, end: Duration) -> bool {
        let due = |(port, node): (&u16, &Node)| {
            node.machine.next_timeout().map(|due| (due + node.started, *port))
        };
        let timeout = self.nodes.iter().filter_map(due).min();
        let arrival = self.wire.peek().map(|Reverse((at, _, _, to, _))| (*at, *to));
        let Some((at, port)) = [timeout, arrival].into_iter().flatten().min() else { return false };
        if at > end {
            return false;
        }
        self.now = self.now.max(at);
        if arrival == Some((at, port)) {
            let Some(Reverse((_, _, from, _, bytes))) = self.wire.pop() else { return false };
            let now = self.now;
            self.arrived.push((port, bytes.clone()));
            if let Some(node) = self.nodes.get_mut(&port) {
                match node.machine.handle_datagram(now.saturating_sub(node.started), &bytes) {
                    Ok(Some(reply)) => self.send(port, from, reply),
                    // Only another process with the same id is refused.
                    Ok(None) | Err(MembershipError::SameId(_)) => {}
                    Err(error) => panic!("{error}"),
                }
            }
        } else {
            let node = self.nodes.get_mut(&port).unwrap();
            node.machine.handle_timeout(self.now.saturating_sub(node.started)).unwrap();
        }
        if self.nodes.contains_key(&port) {
            self.drain(port);
        }
        true
    }

    fn run(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        while self.step(end) {}
        self.now = end;
        self.nodes.values().for_each(|node| node.machine.check_invariants());
    }

    /// Runs until `done` is true, checking every 100 ms. Returns the elapsed time.
    fn run_until(&mut self, seconds: u64, what: &str, done: impl Fn(&Self) -> bool) -> Duration {
        let start = self.now;
        while !done(self) {
            assert!(
                self.now.saturating_sub(start) < Duration::from_secs(seconds),
                "timed out after {seconds} s: {what}"
            );
            let end = self.now + Duration::from_millis(100);
            while self.step(end) {}
            self.now = end;
            self.nodes.values().for_each(|node| node.machine.check_invariants());
        }
        self.now.saturating_sub(start)
    }

    fn states(&self, port: u16) -> Vec<(NodeId, MemberState)> {
        self.nodes[&port].machine.members().into_iter().map(|(m, s)| (m.id, s)).collect()
    }

    fn state(&self, port: u16, of: u128) -> Option<MemberState> {
        self.states(port).into_iter().find(|(who, _)| *who == id(of)).map(|(_, state)| state)
    }

    /// Whether each of the nodes at `ports` sees `of` in `state`.
    fn seen(&self, ports: impl IntoIterator<Item = u16>, of: u128, state: MemberState) -> bool {
        ports.into_iter().all(|port| self.state(port, of) == Some(state))
    }

    fn all_alive(&self, count: u128) -> bool {
        (1..=count).all(|of| self.seen(self.nodes.keys().copied(), of, MemberState::Alive))
    }
}

#[test]
fn nodes_join_by_one_seed() {
    let mut net = Net::new(1, 0.0);
    for port in 1..=10 {
        net.start(port.into(), port, &[]);
        net.discover(port, 1);
    }
    let took = net.run_until(5, "all nodes see each other", |net| net.all_alive(10));
    assert!(took <= Duration::from_secs(3), "{took:?}");
    let members = net.nodes[&3].machine.members();
    assert_eq!(members.len(), 10);
    assert!(members.is_sorted_by_key(|(member, _)| member.id));
    assert_eq!(members[6], (member(7, 7), MemberState::Alive));
}

#[test]
fn a_suspicion_shows_before_the_death() {
    let mut net = Net::cluster(3, 2, 0.0);
    net.nodes.remove(&3);
    net.run_until(4, "suspect", |net| net.state(1, 3) == Some(MemberState::Suspect));
    net.run_until(8, "down", |net| net.state(1, 3) == Some(MemberState::Down));
}

#[test]
fn a_restarted_node_comes_back_quickly_and_shows_once() {
    // Before, during and after failure detection.
    for away in [0, 3, 30] {
        let mut net = Net::cluster(5, away, 0.0);
        net.nodes.remove(&2);
        net.run(away);
        net.start(2, 2, &[]);
        net.discover(2, 1);
        net.run_until(3, "all see the restarted node", |net| net.all_alive(5));
        for _ in 0..40 {
            net.run(1);
            assert!(net.all_alive(5), "it stays alive");
            assert!((1..=5).all(|port| net.states(port).len() == 5), "it is listed once");
        }
    }
}

#[test]
fn a_node_that_moved_shows_once_under_its_new_address() {
    let mut net = Net::cluster(5, 1, 0.0);
    net.nodes.remove(&2);
    net.start(2, 20, &[]);
    net.discover(20, 1);
    net.run_until(3, "all see the moved node", |net| net.all_alive(5));
    net.run(30);
    for port in [1, 3, 4, 5, 20] {
        let members = net.nodes[&port].machine.members();
        assert_eq!(members.len(), 5);
        assert_eq!(members[1], (member(2, 20), MemberState::Alive));
    }
}

#[test]
fn a_restart_with_an_earlier_clock_still_replaces_the_old_identity() {
    for away in [0, 30] {
        let mut net = Net::cluster(5, away, 0.0);
        net.nodes.remove(&2);
        net.run(away);
        net.start_at(2, 2, &[], 7);
        net.discover(2, 1);
        net.run_until(5, "all see the restarted node", |net| net.all_alive(5));
        let generation = net.nodes[&2].machine.generation();
        assert!(generation > EPOCH && generation < EPOCH + 1000, "{generation}");
        net.run(30);
        assert!(net.all_alive(5));
    }
}

/// An attacker can record sealed datagrams and replay them to any node.
#[test]
fn repeated_datagrams_neither_revive_nor_kill() {
    for seed in 0..10 {
        let mut net = Net::cluster(5, seed, 0.0);
        net.leave(4);
        net.run(1);
        net.nodes.remove(&4);
        net.nodes.remove(&5);
        let settled = |net: &Net| {
            net.seen(1..=3, 4, MemberState::Stopped) && net.seen(1..=3, 5, MemberState::Down)
        };
        net.run_until(20, "one has left and one is down", settled);
        let lives = |net: &Net| [1, 2, 3].map(|port| net.nodes[&port].machine.generation());
        let before = lives(&net);
        let old = std::mem::take(&mut net.arrived);
        for (at, (_, bytes)) in old.iter().enumerate() {
            let to = u16::try_from(at % 3 + 1).unwrap();
            net.sent += 1;
            net.wire.push(Reverse((net.now, net.sent, ATTACKER, to, bytes.clone())));
            if at % 100 == 0 {
                net.run(1);
                assert!(net.seen(1..=3, 4, MemberState::Stopped), "a stopped node revived");
                assert!((1..=3).all(|of| net.seen(1..=3, of, MemberState::Alive)), "a node died");
            }
        }
        net.run_until(20, "the cluster settles again", settled);
        assert_eq!(before, lives(&net), "nobody had to renew itself");
    }
}

#[test]
fn a_node_that_was_cut_off_comes_back_by_itself() {
    for (seed, cut) in [(1, 10), (2, 60), (3, 1000)] {
        let mut net = Net::cluster(5, seed, 0.0);
        net.nodes.get_mut(&5).unwrap().island = 1;
        net.run(cut);
        if cut > 20 {
            assert!((1..=4).all(|of| net.state(5, of) == Some(MemberState::Down)));
            assert!(net.seen(1..=4, 5, MemberState::Down));
        }
        net.nodes.get_mut(&5).unwrap().island = 0;
        net.run_until(8, "all nodes see each other", |net| net.all_alive(5));
    }
}

#[test]
fn all_nodes_can_restart_at_once_and_know_each_other_from_before() {
    let mut net = Net::cluster(6, 5, 0.1);
    let known: Vec<Member> = (1..=6).map(|port| member(port.into(), port)).collect();
    net.run(10);
    net.nodes.clear();
    for port in 1..=6 {
        net.start(port.into(), port, &known);
        let down = net.states(port).into_iter().filter(|(_, s)| *s == MemberState::Down);
        assert_eq!(down.count(), 5, "initially down");
    }
    net.run_until(5, "all nodes see each other", |net| net.all_alive(6));
}

/// This also confirms that foca 2.0.0 still sends the false message. If it stops, remove the
/// workaround in [`Membership::filter_turn_undead`].
#[test]
fn a_refuted_suspicion_does_not_kill() {
    let mut net = Net::cluster(2, 1, 0.0);
    net.nodes.get_mut(&2).unwrap().island = 1;
    net.run_until(10, "suspect", |net| net.state(1, 2) == Some(MemberState::Suspect));
    net.nodes.get_mut(&2).unwrap().island = 0;
    net.run_until(3, "refuted", |net| net.state(1, 2) == Some(MemberState::Alive));
    let Node { machine, started, .. } = net.nodes.get_mut(&1).unwrap();
    let later = net.now.saturating_sub(*started) + PERIOD * 10;
    machine.effects.now = later;
    let mut ran_out = 0;
    while let Some(event) = machine.effects.pop_due(later) {
        if let timer @ foca::Timer::ChangeSuspectToDown { .. } = event {
            machine.foca.handle_timer(timer, &mut machine.effects).unwrap();
            ran_out += 1;
        }
    }
    assert_eq!(ran_out, 1, "the refuted suspicion still times out");
    let (to, news) = machine.effects.sends.back().cloned().expect("foca sends a message");
    let message = wire::decode_header(&mut news.as_slice()).unwrap().message;
    assert!(to.member.id == id(2) && matches!(message, Message::TurnUndead { .. }));
    machine.flush();
    assert_eq!(machine.poll_output(), None, "the healthy node receives nothing");
    assert_eq!(net.state(1, 2), Some(MemberState::Alive));
}

/// Regression test for a suspicion that is no longer gossiped and whose accuser is gone.
#[test]
fn an_old_suspicion_ends_when_its_member_answers() {
    let mut net = Net::cluster(3, 1, 0.0);
    for port in [1, 3] {
        let Membership { foca, effects, .. } = &mut net.nodes.get_mut(&port).unwrap().machine;
        let held = foca.iter_members().find(|member| member.id().member.id == id(2)).unwrap();
        let suspect =
            foca::Member::new(held.id().clone(), held.incarnation(), foca::State::Suspect);
        foca.apply_many([suspect].into_iter(), false, effects).unwrap();
        assert_eq!(net.state(port, 2), Some(MemberState::Suspect));
    }
    let lives = net.nodes[&2].machine.generation();
    net.run_until(5, "refuted", |net| net.seen([1, 3], 2, MemberState::Alive));
    assert_eq!(net.nodes[&2].machine.generation(), lives, "it does not renew itself");
}

#[test]
fn a_departure_is_visible_immediately_and_persists() {
    let mut net = Net::cluster(10, 8, 0.0);
    net.leave(3);
    let others = || (1..=10).filter(|port| *port != 3);
    let what = "all see the node as stopped";
    let took = net.run_until(2, what, |net| net.seen(others(), 3, MemberState::Stopped));
    assert!(took <= Duration::from_millis(100), "{took:?}");
    assert_eq!(net.nodes[&3].machine.next_timeout(), None);
    assert_eq!(net.state(3, 3), Some(MemberState::Stopped));
    net.run(60);
    assert!(net.seen(others(), 3, MemberState::Stopped));
    assert!(others().all(|of| net.seen(others(), of.into(), MemberState::Alive)));
}

#[test]
fn a_forgotten_member_stays_out_of_the_list_until_it_returns() {
    let mut net = Net::cluster(4, 8, 0.0);
    net.leave(3);
    net.nodes.remove(&4);
    net.run_until(30, "it is down", |net| net.seen(1..=1, 4, MemberState::Down));
    for away in [3, 4] {
        net.nodes.get_mut(&1).unwrap().machine.forget(id(away));
    }
    // Node 2 is still gossiping about them.
    net.run(60);
    assert_eq!((net.state(1, 3), net.state(1, 4)), (None, None));
    net.start(3, 3, &[member(2, 2)]);
    net.start(4, 4, &[member(2, 2)]);
    net.run_until(10, "they are back", |net| net.all_alive(4));
}

#[test]
fn members_that_have_forgotten_each_other_meet_again_through_a_third() {
    let mut net = Net::cluster(4, 8, 0.0);
    for port in [2, 4] {
        net.nodes.get_mut(&port).unwrap().island = 1;
    }
    // Each side gossips about the other until it has nothing more to say.
    net.run(60);
    net.nodes.retain(|port, _| *port <= 2);
    for (port, other) in [(1, 2), (2, 1)] {
        let node = net.nodes.get_mut(&port).unwrap();
        node.machine.forget(id(other));
        node.island = 0;
    }
    net.run(10);
    assert_eq!((net.state(1, 2), net.state(2, 1)), (None, None));
    // The new member has never seen them down, so it gives neither a reason to renew its identity.
    net.start(5, 5, &[member(1, 1), member(2, 2)]);
    let sees = |net: &Net, port, other| net.seen(port..=port, other, MemberState::Alive);
    net.run_until(30, "they see each other", |net| sees(net, 1, 2) && sees(net, 2, 1));
}

#[test]
fn the_syncing_state_spreads_without_causing_suspicion() {
    let mut net = Net::cluster(6, 3, 0.0);
    let lives = |net: &Net| net.nodes[&4].machine.generation();
    let before = lives(&net);
    for syncing in [true, false] {
        let now = net.now;
        let node = net.nodes.get_mut(&4).unwrap();
        node.machine.set_syncing(now.saturating_sub(node.started), syncing);
        net.drain(4);
        let expected = BTreeSet::from_iter(syncing.then(|| id(4)));
        net.run_until(3, "all see the new stage", |net| {
            let others = net.nodes.iter().filter(|(port, _)| **port != 4);
            others.into_iter().all(|(_, node)| node.machine.syncing() == expected)
        });
        for _ in 0..20 {
            net.run(1);
            assert!(net.all_alive(6));
        }
    }
    assert_eq!(lives(&net), before + 2, "one renewal per change");
    // A node that joins later finds out too.
    let now = net.now;
    let node = net.nodes.get_mut(&4).unwrap();
    node.machine.set_syncing(now.saturating_sub(node.started), true);
    net.drain(4);
    net.run(5);
    net.start(7, 7, &[]);
    net.discover(7, 1);
    net.run_until(5, "node 7 knows", |net| {
        net.nodes[&7].machine.syncing() == BTreeSet::from([id(4)])
    });
}

#[test]
fn a_datagram_in_another_format_is_rejected() {
    let mut machine = lone();
    let mut bytes = from_stranger(&machine, Message::Announce, &[]);
    bytes[0] = 1;
    let error = machine.handle_datagram(Duration::ZERO, &bytes).unwrap_err();
    assert_eq!(error, MembershipError::Format(1));
    assert!(error.to_string().contains("run the same release"), "{error}");
}

/// A datagram from a stranger to `machine`.
fn from_stranger(machine: &Membership, message: Message, updates: &[Update]) -> Vec<u8> {
    let src = MemberIdentity { member: member(9, 9), generation: 1, stage: Stage::Serving };
    let dst = machine.foca.identity().clone();
    let mut bytes = Vec::new();
    let header = DatagramHeader { src, src_incarnation: 0, dst, message };
    wire::encode_header(&header, &mut bytes).unwrap();
    if !updates.is_empty() {
        bytes.extend(u16::try_from(updates.len()).unwrap().to_be_bytes());
        for update in updates {
            wire::encode_update(update, &mut bytes).unwrap();
        }
    }
    bytes
}

#[test]
fn each_suspicion_is_refuted_once() {
    let mut machine = lone();
    let answers = [0, 0, 1, 0, 1].map(|incarnation| {
        let me = machine.foca.identity().clone();
        let suspicion = Update::new(me, incarnation, foca::State::Suspect);
        let ping = from_stranger(&machine, Message::Ping(0), &[suspicion]);
        machine.handle_datagram(Duration::ZERO, &ping).unwrap();
        std::iter::from_fn(|| machine.poll_output()).count()
    });
    // The first ping is also the first sign of its sender, which therefore gets a discovery ping.
    assert_eq!(answers, [3, 1, 2, 1, 1], "a repeat only gets the ack");
}

#[test]
fn a_node_that_left_ignores_gossip_that_it_is_down() {
    let mut net = Net::cluster(2, 8, 0.0);
    net.leave(1);
    let machine = &mut net.nodes.get_mut(&1).unwrap().machine;
    let before = machine.generation();
    let identity = machine.foca.identity().clone();
    let end = Update::new(identity, 0, foca::State::Down);
    let news = from_stranger(machine, Message::Gossip, &[end]);
    machine.handle_datagram(net.now, &news).unwrap();
    assert_eq!((machine.poll_output(), machine.generation()), (None, before));
}

#[test]
fn a_renewed_node_keeps_probing_without_responses() {
    let mut net = Net::cluster(2, 8, 0.0);
    net.nodes.remove(&2);
    let machine = &mut net.nodes.get_mut(&1).unwrap().machine;
    let before = machine.generation();
    let news = from_stranger(machine, Message::TurnUndead { known: 0 }, &[]);
    machine.handle_datagram(net.now, &news).unwrap();
    assert_eq!(machine.generation(), before + 1);
    net.run_until(20, "down", |net| net.state(1, 2) == Some(MemberState::Down));
    net.run_until(20, "down", |net| net.state(1, 9) == Some(MemberState::Down));
}

#[test]
fn two_processes_with_one_id_are_noticed_and_do_not_flood() {
    let mut net = Net::cluster(3, 9, 0.0);
    net.start(2, 20, &[]);
    net.discover(20, 1);
    let before = net.sent;
    let mut noticed = false;
    for _ in 0..60 {
        net.run(1);
        noticed |= [2, 20].iter().any(|port| net.nodes[port].machine.overtaken > OVERTAKEN_MAX);
    }
    assert!(noticed);
    let in_a_second = (net.sent - before) / 60;
    assert!(in_a_second < 200, "{in_a_second} datagrams a second");
}

/// A member with the longest name, software version and addresses.
fn large(id: u128) -> Member {
    let v6 = |port| SocketAddr::from(([0xfd00, 1, 2, 3, 4, 5, 6, 7], port));
    Member {
        id: NodeId::from_u128(id | 0xff << 120),
        name: "n".repeat(63),
        joined_at: Timestamp::MAX,
        started_at: Timestamp::ZERO,
        gossip: v6(65_535),
        peer: v6(65_534),
        http: v6(65_533),
        software: "1".repeat(32),
    }
}

#[test]
fn the_longest_names_fit_and_longer_ones_are_rejected() {
    let identity =
        |id| MemberIdentity { member: large(id), generation: u64::MAX, stage: Stage::Serving };
    let message = Message::PingReq(identity(3), 255);
    let header = DatagramHeader { src: identity(1), src_incarnation: 9, dst: identity(2), message };
    let mut bytes = Vec::new();
    wire::encode_header(&header, &mut bytes).unwrap();
    assert!(bytes.len() + 2 + 191 <= DATAGRAM_BYTES_MAX, "{} and an update", bytes.len());
    assert_eq!(wire::decode(&bytes).unwrap().0, header);

    for change in [
        |m: &mut Member| m.name.push('n'),
        |m: &mut Member| m.name.clear(),
        |m: &mut Member| m.name = "a b".into(),
        |m: &mut Member| m.software.push('1'),
        |m: &mut Member| m.software = "\n".into(),
        |m: &mut Member| m.gossip.set_port(0),
        |m: &mut Member| m.id = NodeId::from_u128(0),
    ] {
        let mut header = header.clone();
        change(&mut header.src.member);
        let mut bytes = Vec::new();
        wire::encode_header(&header, &mut bytes).unwrap();
        assert_eq!(wire::decode(&bytes).unwrap_err(), header.src.check().unwrap_err());
        let rng = StdRng::seed_from_u64(1);
        assert!(Membership::new(header.src.member, 1, PERIOD, &[], rng).is_err());
    }
}

#[test]
fn the_schema_is_pinned() {
    kvs_schema::Schema::default()
        .bincode::<wire::DatagramHeader>()
        .bincode::<wire::DiscoveryAnswer>()
        .bincode::<wire::Message>()
        .bincode::<wire::Stage>()
        .check("gossip");
}

#[test]
fn the_bytes_are_golden() {
    let src = MemberIdentity { member: member(1, 1), generation: 5, stage: Stage::Serving };
    let dst = MemberIdentity { member: member(2, 2), generation: 300, stage: Stage::Serving };
    let header =
        DatagramHeader { src, src_incarnation: 1, dst, message: Message::TurnUndead { known: 7 } };
    let mut bytes = Vec::new();
    wire::encode_header(&header, &mut bytes).unwrap();
    assert_eq!(
        hex(&bytes),
        "0200000000000000000000000000000001026e31fd00401e18240a060000000a00000101000a000001fbe9\
         03000a000001fbd10705302e362e3005000100000000000000000000000000000002026e32fd00401e18240a\
         060000000a00000102000a000001fbea03000a000001fbd20705302e362e30fb2c01000907"
    );
    let identity = MemberIdentity { member: large(3), generation: 1, stage: Stage::Serving };
    let mut bytes = Vec::new();
    let update = Update::new(identity, 2, foca::State::Suspect);
    wire::encode_update(&update, &mut bytes).unwrap();
    let v6 = "01fd000001000200030004000500060007fb";
    let expected = format!(
        "ff0000000000000000000000000000033f{}fdffffffffffff1f0000{v6}ffff{v6}feff{v6}fdff20{}\
         01000201",
        "6e".repeat(63),
        "31".repeat(32)
    );
    assert_eq!(hex(&bytes), expected);
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |hex, byte| hex + &format!("{byte:02x}"))
}

#[test]
fn members_beyond_the_limit_are_rejected_and_known_ones_are_not() {
    let rng = StdRng::seed_from_u64(1);
    let mut machine = Membership::new(member(1, 1), 1, PERIOD, &[], rng).unwrap();
    let mut announce = |of: u128| {
        let src = MemberIdentity { member: member(of, 2), generation: 1, stage: Stage::Serving };
        let dst = MemberIdentity::anyone_at(address(1));
        let header = DatagramHeader { src, src_incarnation: 0, dst, message: Message::Announce };
        let mut bytes = Vec::new();
        wire::encode_header(&header, &mut bytes).unwrap();
        let result = machine.handle_datagram(Duration::ZERO, &bytes);
        while machine.poll_output().is_some() {}
        result
    };
    let limit = u128::try_from(MEMBERS_MAX).unwrap();
    for of in 2..=limit + 1 {
        announce(of).unwrap();
    }
    assert_eq!(announce(limit + 2), Err(MembershipError::TooManyMembers));
    announce(2).unwrap();
}

proptest! {
    #[test]
    fn any_bytes_give_an_error_and_no_panic(mut bytes: Vec<u8>, kind in 1..=4_u8) {
        if let Some(first) = bytes.first_mut() {
            *first = kind;
        }
        let mut machine = lone();
        assert!(machine.handle_datagram(Duration::ZERO, &bytes).is_err());
    }

    #[test]
    fn a_damaged_datagram_gives_no_panic(at: Index, to: u8, cut: Index) {
        let mut net = Net::cluster(3, 1, 0.0);
        net.run(1);
        let mut machine = lone();
        let sent: Vec<_> = std::iter::from_fn(|| net.wire.pop()).take(5).collect();
        for Reverse((.., bytes)) in sent {
            let mut damaged = bytes.clone();
            damaged[at.index(bytes.len())] = to;
            let _ = machine.handle_datagram(Duration::ZERO, &damaged);
            let short = &bytes[..cut.index(bytes.len())];
            assert!(machine.handle_datagram(Duration::ZERO, short).is_err());
            let mut longer = bytes;
            longer.push(to);
            assert!(machine.handle_datagram(Duration::ZERO, &longer).is_err());
            while machine.poll_output().is_some() {}
        }
    }
}

fn lone() -> Membership {
    Membership::new(member(1, 1), 1, PERIOD, &[], StdRng::seed_from_u64(1)).unwrap()
}
