//! Tests the context rules by running real sync sessions between real stores, one message at a
//! time.
//!
//! After each schedule, the clocks are corrected and all nodes sync. They must then be identical,
//! and no overwritten value may have come back. The highest write that was never overwritten must
//! survive, and every other lost write must have been reported by its origin.
//!
//! `KVS_SIM_SEEDS` sets the number of random schedules. Two-node schedules are tested exhaustively
//! up to the length `KVS_RULES_DEPTH`.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::format::CommitMarker;
use kvs_core::model::Dot;
use kvs_core::model::member::StoreSummary;
use kvs_core::proto::reconcile::{Initiator, Replica, Responder, SessionLimits, Step};
use kvs_core::proto::wire::{HeaderOnly, Request, Response};

const DRIFT: u64 = 6;
const KEPT: u64 = 20;
const KEYS: [&str; 2] = ["a", "b"];

struct Node {
    engine: Arc<Memory>,
    clock: Arc<Fixed>,
    store: Store,
    /// How many seconds its clock is ahead.
    skew: i64,
    has_met_peer: bool,
    /// Every write the node has ever stored, so that the checks need not trust its context.
    held: BTreeSet<Dot>,
}

impl Node {
    fn new(seed: u64, settings: &Settings) -> Self {
        let (engine, clock) = (Arc::new(Memory::default()), Fixed::still(START, seed));
        let store = start(&engine, &clock, settings);
        Self { engine, clock, store, skew: 0, has_met_peer: false, held: BTreeSet::new() }
    }

    fn header(&self, at: &str) -> Option<Header> {
        self.store.record_now(&key(at)).unwrap().map(|record| record.header)
    }

    fn now(&self) -> Timestamp {
        self.store.shared.now()
    }

    fn is_far_off(&self) -> bool {
        self.skew.unsigned_abs() > DRIFT / 2
    }

    fn reports(&self) -> Vec<Report> {
        self.store.reports().own_now().items
    }
}

fn start(engine: &Arc<Memory>, clock: &Arc<Fixed>, settings: &Settings) -> Store {
    static METRICS: std::sync::LazyLock<Arc<Metrics>> = std::sync::LazyLock::new(Metrics::new);
    let clock = Clock::from_source(clock.clone());
    let (store, writer) = Store::open(engine.clone(), clock, METRICS.clone(), settings).unwrap();
    tokio::spawn(writer.run(async |_| {}));
    store
}

type Fallible<T> = Result<T, Box<dyn std::error::Error>>;

enum Message {
    Request(Request),
    Response(Response),
    /// One side asks for the values that it lacks, before the session ends.
    Fetch(usize),
    /// The records that this side asked for, and the keys that no longer have one.
    Values(usize, Vec<(Key, Record)>, Vec<HeaderOnly>),
}

/// The initiator comes first in each pair.
struct Session {
    ends: [usize; 2],
    sides: [Option<Exchange>; 2],
    /// The keys whose values were left out and have to be fetched.
    lacking: [Vec<Key>; 2],
    initiator: Initiator,
    under_way: Option<Message>,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    /// Node, key, and a lifetime in seconds.
    Put(usize, usize, Option<u64>),
    Delete(usize, usize),
    Sweep(usize),
    /// Delivers a push, possibly not for the first time.
    Push(usize),
    Open(usize, usize),
    /// Delivers the next message of this session.
    Step(usize),
    /// Runs a session to completion.
    Sync(usize, usize),
    Cut(usize),
    Restart(usize),
    Skew(usize, i64),
    Pass(u64),
}

struct Made {
    key: &'static str,
    node: usize,
    header: Header,
    saw: BTreeSet<Dot>,
    /// How far the clock that set its lifetime was ahead.
    ahead: Duration,
}

/// Receiver, the sender's clock, the write, and what it replaced.
type Pushed = (usize, Timestamp, (Key, Record), Option<Dot>);

struct World {
    nodes: Vec<Node>,
    settings: Settings,
    limits: SessionLimits,
    writes: BTreeMap<Dot, Made>,
    pushes: Vec<Pushed>,
    sessions: Vec<Session>,
    /// Two nodes agreed on a wrong time, so values with a TTL may have looked expired in a merge.
    shared_wrong_clock: bool,
    /// For how many seconds some clock has been far off.
    wrong_for: u64,
    /// The values that a node dropped by a clock that no peer had ever checked.
    dropped_alone: BTreeSet<Dot>,
}

impl World {
    /// The bits of `variant` select immediate tombstone removal and the comparison method.
    fn new(nodes: u64, variant: u64) -> Self {
        let choose = |bit: u64, usual| if variant >> bit & 1 == 0 { usual } else { 0 };
        let settings = Settings {
            clock_drift_max: Duration::from_secs(DRIFT),
            tombstones_kept: Duration::from_secs(KEPT),
            dead_bytes_max: choose(0, u64::MAX),
            feed_entries_max: 1,
            recent_bytes_max: 4096,
            ..Settings::default()
        };
        let limits = SessionLimits {
            header_only_bytes_min: 1 + choose(1, 100),
            listed_max: 1 + choose(2, 20),
            sketched_min: 1 + choose(3, 1000),
            ..SessionLimits::STANDARD
        };
        let nodes = (0..nodes).map(|n| Node::new(variant << 8 | n, &settings)).collect();
        Self {
            nodes,
            settings,
            limits,
            writes: BTreeMap::new(),
            pushes: Vec::new(),
            sessions: Vec::new(),
            shared_wrong_clock: false,
            wrong_for: 0,
            dropped_alone: BTreeSet::new(),
        }
    }

    /// Returns whether the event did anything.
    async fn play(&mut self, event: Event) -> bool {
        let did = match event {
            Event::Put(n, k, life) => {
                let life =
                    life.map_or(Lifetime::Unbounded, |s| Lifetime::For(Duration::from_secs(s)));
                let body = Bytes::from(self.writes.len().to_string());
                self.write(n, plain(KEYS[k], Change::put(ContentType::json(), body, life))).await
            }
            Event::Delete(n, k) => self.write(n, delete(KEYS[k])).await,
            Event::Sweep(n) => self.sweep(n).await,
            Event::Push(at) => {
                let Some((to, now, record, replaced)) = self.pushes.get(at).cloned() else {
                    return false;
                };
                let node = &self.nodes[to];
                let before = node.store.sessions().context();
                if node.store.clocks().accepts_push(now) {
                    self.shared_wrong_clock |= node.is_far_off();
                    node.store
                        .sessions()
                        .apply_pushed(vec![record], Vec::new(), Vec::from_iter(replaced))
                        .await
                        .unwrap();
                }
                before != node.store.sessions().context()
            }
            Event::Open(a, b) => {
                if a == b || self.sessions.len() >= self.nodes.len() {
                    return false;
                }
                let Ok(session) = self.open(a, b).await else { return false };
                self.sessions.push(session);
                true
            }
            Event::Step(at) | Event::Cut(at) if at >= self.sessions.len() => false,
            Event::Step(at) => {
                let mut session = self.sessions.remove(at);
                if let Ok(false) = self.step(&mut session).await {
                    self.sessions.insert(at, session);
                }
                true
            }
            Event::Cut(at) => {
                self.sessions.remove(at);
                true
            }
            Event::Sync(a, b) => {
                let before = self.state();
                a != b && self.sync(a, b).await.is_ok() && before != self.state()
            }
            Event::Restart(n) => {
                self.sessions.retain(|session| !session.ends.contains(&n));
                let node = &mut self.nodes[n];
                node.store = start(&node.engine, &node.clock, &self.settings);
                // Let the old writer save its Merkle tree while it is still accurate.
                tokio::task::yield_now().await;
                true
            }
            Event::Skew(n, skew) => {
                self.sessions.retain(|session| !session.ends.contains(&n));
                let node = &mut self.nodes[n];
                node.clock
                    .set(node.now().micros().saturating_add_signed((skew - node.skew) * 1_000_000));
                node.skew = skew;
                true
            }
            Event::Pass(seconds) => {
                for node in &self.nodes {
                    let watch = node.store.run(None, |batch| {
                        batch.advance_horizon();
                        Ok(())
                    });
                    watch.await.unwrap();
                }
                if self.nodes.iter().any(Node::is_far_off) {
                    self.wrong_for += seconds;
                }
                self.nodes.iter().for_each(|node| node.clock.pass(Duration::from_secs(seconds)));
                true
            }
        };
        self.observe();
        did
    }

    fn state(&self) -> impl PartialEq + use<> {
        self.nodes
            .iter()
            .map(|n| (n.store.sessions().root(), n.store.sessions().context()))
            .collect::<Vec<_>>()
    }

    /// Records new and restamped writes, along with the versions their origin had seen.
    fn observe(&mut self) {
        for (n, node) in self.nodes.iter_mut().enumerate() {
            for key in KEYS {
                let Some(header) = node.header(key) else { continue };
                node.held.insert(header.dot);
                if self.writes.get(&header.dot).is_some_and(|made| made.header == header) {
                    continue;
                }
                let (context, mut saw) = (node.store.sessions().context(), BTreeSet::new());
                for (dot, write) in self.writes.iter().filter(|(_, write)| write.key == key) {
                    if context.contains(*dot) || node.held.contains(dot) {
                        saw.extend(write.saw.iter().chain([dot]));
                    }
                }
                saw.remove(&header.dot);
                let ahead = Duration::from_secs(node.skew.try_into().unwrap_or(0));
                self.writes.insert(header.dot, Made { key, node: n, header, saw, ahead });
            }
        }
    }

    async fn write(&mut self, n: usize, write: Write) -> bool {
        let (node, key) = (&self.nodes[n], write.key.clone());
        let replaced = node.header(key.as_str()).map(|header| header.dot);
        if node.store.write(write).await.is_err() {
            return false;
        }
        if let Ok(Some(record)) = node.store.sessions().record(&key) {
            for to in (0..self.nodes.len()).filter(|to| *to != n) {
                self.pushes.insert(0, (to, node.now(), (key.clone(), record.clone()), replaced));
            }
        }
        true
    }

    async fn sweep(&mut self, n: usize) -> bool {
        let node = &self.nodes[n];
        let before = KEYS.map(|key| (key, node.header(key)));
        let has_dropped = node.store.maintenance().sweep().await.unwrap().dropped > 0;
        // A node that has never had a peer has only its own clock to go by.
        if !node.has_met_peer && self.wrong_for >= KEPT {
            let gone = before.into_iter().filter(|(key, _)| node.header(key).is_none());
            let expired =
                gone.filter_map(|(_, header)| header).filter(|it| !it.is_live(node.now()));
            self.dropped_alone.extend(expired.map(|header| header.dot));
        }
        has_dropped
    }

    /// Opens a session and compares the roots.
    async fn open(&mut self, a: usize, b: usize) -> Fallible<Session> {
        let [x, y] = [&self.nodes[a], &self.nodes[b]];
        let of_y = y.store.sessions().open(x.now()).await?.ok_or("clocks")?;
        let of_x = x.store.sessions().open(y.now()).await?.ok_or("clocks")?;
        self.shared_wrong_clock |= x.is_far_off() || y.is_far_off();
        let at_x = x
            .store
            .sessions()
            .exchange(y.store.identity().node, &of_x, of_y.context.clone(), of_y.high_water)
            .await?;
        let at_y = y
            .store
            .sessions()
            .exchange(x.store.identity().node, &of_y, of_x.context, of_x.high_water)
            .await?;
        self.nodes[a].has_met_peer = true;
        self.nodes[b].has_met_peer = true;
        let initiator = Initiator::new(self.limits, at_x.theirs());
        let mut session = Session {
            ends: [a, b],
            sides: [Some(at_x), Some(at_y)],
            lacking: Default::default(),
            initiator,
            under_way: None,
        };
        self.observe();
        for _ in 0..2 {
            self.step(&mut session).await?;
        }
        Ok(session)
    }

    /// Returns whether the session has ended.
    async fn step(&self, session: &mut Session) -> Fallible<bool> {
        let [a, b] = session.ends.map(|n| &self.nodes[n].store);
        let Session { sides: [at_a, at_b], lacking, initiator, under_way, .. } = session;
        let summary = StoreSummary::default();
        match under_way.take() {
            Some(Message::Request(Request::End { .. })) if !lacking[1].is_empty() => {
                *under_way = Some(Message::Fetch(1));
                return Ok(false);
            }
            Some(Message::Fetch(side)) => {
                let (mut records, mut absent) = (Vec::new(), Vec::new());
                for key in lacking[side].drain(..) {
                    match [b, a][side].sessions().record(&key)? {
                        Some(record) => records.push((key, record)),
                        None => absent.push((key, None)),
                    }
                }
                *under_way = Some(Message::Values(side, records, absent));
                return Ok(false);
            }
            Some(Message::Values(side, records, absent)) => {
                let exchange = if side == 0 { at_a } else { at_b }.as_mut().unwrap();
                exchange.apply(records, absent).await?;
                *under_way = Some(Message::Request(Request::End { summary }));
                return Ok(false);
            }
            Some(Message::Request(request)) => {
                let side = at_b.as_mut().unwrap();
                let responder = Responder { summary, seen: side.theirs(), limits: self.limits };
                let response = match responder.respond(request, &b.sessions())? {
                    Step::Send(response) => response,
                    Step::Done(_) => {
                        side.finish().await?;
                        Response::Ended(summary)
                    }
                    Step::Apply(records) => {
                        side.apply(records, Vec::new()).await.map(|_| Response::Stored)?
                    }
                    Step::ApplyHeaders(headers) => {
                        lacking[1].extend(side.apply(Vec::new(), headers).await?.lacking);
                        Response::Stored
                    }
                };
                if matches!(response, Response::Ended(_)) {
                    *at_b = None;
                }
                *under_way = Some(Message::Response(response));
                return Ok(false);
            }
            Some(Message::Response(response)) => initiator.handle(&a.sessions(), response)?,
            None => {}
        }
        loop {
            let (records, headers) = match initiator.poll(&a.sessions(), summary)? {
                Step::Apply(records) => (records, Vec::new()),
                Step::ApplyHeaders(headers) => (Vec::new(), headers),
                Step::Send(Request::End { .. }) if !lacking[0].is_empty() => {
                    *under_way = Some(Message::Fetch(0));
                    return Ok(false);
                }
                Step::Send(request) => {
                    *under_way = Some(Message::Request(request));
                    return Ok(false);
                }
                Step::Done(_) => {
                    at_a.take().unwrap().finish().await?;
                    return Ok(true);
                }
            };
            let applied = at_a.as_mut().unwrap().apply(records, headers).await?;
            initiator.queue_absent(&applied.absent);
            initiator.queue_newer(&applied.newer);
            lacking[0].extend(applied.lacking);
        }
    }

    async fn sync(&mut self, a: usize, b: usize) -> Fallible<()> {
        let mut session = self.open(a, b).await?;
        while !self.step(&mut session).await? {}
        // The reports that the session has caused, under `.kvs/`, travel in the next one.
        let [a, b] = [a, b].map(|n| self.nodes[n].store.sums(b"/", None).unwrap().all);
        assert_eq!(a, b, "after a complete session");
        Ok(())
    }

    async fn judge(mut self) -> Result<(), String> {
        while self.play(Event::Step(0)).await {}
        for n in 0..self.nodes.len() {
            self.play(Event::Skew(n, 0)).await;
        }
        // The first node collects everything in one round and distributes it in the next.
        for _ in 0..2 {
            for n in 1..self.nodes.len() {
                self.sync(0, n).await.map_err(|e| e.to_string())?;
            }
        }
        let soon = if self.shared_wrong_clock && self.wrong_for >= KEPT {
            Timestamp::MAX
        } else {
            self.nodes[0].now().plus(Duration::from_secs(DRIFT))
        };
        for key in KEYS {
            let left = self.nodes[0].header(key);
            if self.nodes.iter().any(|node| node.header(key) != left) {
                return Err(format!("{key} differs"));
            }
            let writes = || self.writes.values().filter(|write| write.key == key);
            let is_replaced =
                |header: &Header| writes().any(|write| write.saw.contains(&header.dot));
            if left
                .as_ref()
                .is_some_and(|left| left.content != Content::Tombstone && is_replaced(left))
            {
                return Err(format!("{key} is back: {left:?}"));
            }
            let last = || writes().filter(|write| !is_replaced(&write.header));
            let greatest = last().map(|write| write.header.version).max();
            let is_live = |write: &&Made| write.header.is_live(soon.plus(write.ahead));
            for Made { node, header, .. } in last().filter(is_live) {
                if left.as_ref() == Some(header) || self.dropped_alone.contains(&header.dot) {
                    continue;
                }
                if greatest == Some(header.version) {
                    return Err(format!("the greatest write of {key} is lost: {header:?}"));
                }
                if self.shared_wrong_clock && header.expires_at.is_some() {
                    continue;
                }
                if !self.nodes[*node].reports().iter().any(|summary| summary.lost.header == *header)
                {
                    return Err(format!("a write of {key} was silently lost: {header:?}"));
                }
            }
        }
        Ok(())
    }
}

fn number(name: &str, usual: u64) -> u64 {
    std::env::var(name).map_or(usual, |text| text.parse().unwrap())
}

fn draw(rng: &mut StdRng, world: &World) -> Event {
    let nodes = &world.nodes;
    let [n, other, k, session] =
        [nodes.len(), nodes.len(), KEYS.len(), world.sessions.len().max(1)]
            .map(|end| rng.random_range(0..end));
    match rng.random_range(0..36) {
        0..3 => Event::Put(n, k, None),
        3 | 4 => Event::Put(n, k, Some(rng.random_range(5..300))),
        5..8 => Event::Delete(n, k),
        8..11 => Event::Sweep(n),
        11..14 => Event::Push(rng.random_range(0..6)),
        14..16 => Event::Open(n, other),
        16 => Event::Sync(n, other),
        17 => Event::Cut(session),
        18 => {
            if k == 0 {
                Event::Restart(n)
            } else {
                Event::Pass(KEPT + DRIFT)
            }
        }
        19 => Event::Skew(n, [30, 60, 400, -30, -300][rng.random_range(0..5)]),
        20 if k == 0 => Event::Skew(n, nodes[other].skew),
        20..22 => Event::Skew(n, rng.random_range(-3..=3)),
        22..24 => Event::Pass(1),
        _ => Event::Step(session),
    }
}

#[tokio::test]
async fn random_schedules_lose_nothing_and_bring_nothing_back() {
    for seed in 0..number("KVS_SIM_SEEDS", 1500) {
        let mut rng = StdRng::seed_from_u64(seed);
        let (mut world, mut story) = (World::new(rng.random_range(2..=4), seed), Vec::new());
        for _ in 0..rng.random_range(20..160) {
            let event = draw(&mut rng, &world);
            if world.play(event).await {
                story.push(event);
            }
        }
        assert_eq!(world.judge().await, Ok(()), "seed {seed}: {story:?}");
    }
}

#[tokio::test]
async fn all_short_two_node_schedules_lose_and_resurrect_nothing() {
    use Event::{Cut, Delete, Open, Push, Put, Skew, Step, Sweep, Sync};
    let start = [Skew(0, 2), Put(0, 0, None), Sync(0, 1)];
    let events =
        |n| [Put(n, 0, None), Delete(n, 0), Sweep(n), Push(n), Open(n, 1 - n), Step(n), Cut(n)];
    let (depth, mut played) = (number("KVS_RULES_DEPTH", 4), 0);
    let mut open = vec![start.to_vec()];
    while let Some(story) = open.pop() {
        let (mut world, mut did) = (World::new(2, 1), false);
        for event in &story {
            did = world.play(*event).await;
        }
        if !did {
            continue;
        }
        assert_eq!(world.judge().await, Ok(()), "{story:?}");
        played += 1;
        if ((story.len() - start.len()) as u64) < depth {
            open.extend((0..2).flat_map(events).map(|event| [&story[..], &[event]].concat()));
        }
    }
    println!("{played} schedules of up to {depth} events");
}

/// Two nodes share `count` values. Node 0 then deletes every other one and drops the tombstones.
async fn half_gone(count: u64) -> World {
    let mut world = World::new(2, 1);
    let store = world.nodes[0].store.clone();
    for n in 0..count {
        store.write(put(&format!("k/{n}"), b"v")).await.unwrap();
    }
    world.sync(0, 1).await.unwrap();
    for n in (0..count).step_by(2) {
        store.write(delete(&format!("k/{n}"))).await.unwrap();
    }
    while store.maintenance().sweep().await.unwrap().more {}
    world
}

#[tokio::test]
async fn reusing_a_dot_loses_neither_write() {
    // With the same seed and steps, the second world acts as a snapshot of the first.
    let [mut world, mut snapshot] = [half_gone(2).await, half_gone(2).await];
    for world in [&mut world, &mut snapshot] {
        world.play(Event::Put(0, 0, None)).await;
        world.play(Event::Pass(2 * KEPT)).await;
    }
    world.play(Event::Delete(0, 0)).await;
    world.play(Event::Sweep(0)).await;
    snapshot.play(Event::Put(0, 1, None)).await;
    for at in ["before/1", "before/2"] {
        world.nodes[0].store.write(put(at, b"v")).await.unwrap();
    }
    world.sync(0, 1).await.unwrap();
    world.nodes[0] = snapshot.nodes.remove(0);
    let written = world.nodes[0].store.write(put("after", b"v")).await.unwrap();
    assert_eq!(written.dot, world.nodes[1].header("before/1").unwrap().dot);
    assert!(world.sync(0, 1).await.unwrap_err().to_string().contains("new actor"));
    world.sync(0, 1).await.unwrap();
    assert_eq!(world.nodes[1].store.counts().keys, 5);
    assert_eq!(world.nodes[1].header("a"), None, "deleted since the snapshot");
    world.nodes[0].store.check_invariants(true);
}

#[tokio::test]
async fn a_value_that_was_deleted_and_written_again_is_not_called_concurrent() {
    use Event::{Delete, Pass, Put, Sweep, Sync};
    let mut world = World::new(2, 1);
    // Node 1 has seen the first key, but not the second.
    for event in [Put(0, 0, None), Sync(0, 1), Put(0, 1, None), Delete(1, 0), Pass(KEPT + 1)] {
        world.play(event).await;
    }
    for event in [Sweep(1), Put(1, 0, None), Put(1, 1, None), Sync(0, 1)] {
        world.play(event).await;
    }
    let reports: Vec<_> = world.nodes[0].reports().iter().map(|summary| summary.causal).collect();
    assert_eq!(reports, [Causal::Unknown, Causal::Concurrent]);
}

#[tokio::test]
async fn a_push_identifies_the_write_it_replaced() {
    let mut world = World::new(2, 1);
    for event in [
        Event::Sync(0, 1),
        Event::Put(0, 0, None),
        Event::Delete(0, 0),
        Event::Push(0),
        Event::Sweep(1),
        Event::Push(1),
    ] {
        world.play(event).await;
    }
    assert_eq!((world.pushes.len(), world.nodes[1].header("a")), (2, None));
}

#[tokio::test]
async fn a_record_that_cannot_be_read_ends_the_session() {
    let mut world = World::new(2, 0);
    world.play(Event::Put(0, 0, None)).await;
    let node = &world.nodes[0];
    node.store.write(put("large", &[7; 5000])).await.unwrap();
    let at = layout::blob_key(&key("large"), &layout::value_name(&node.header("large").unwrap()));
    let delete = node.store.run(None, move |batch| {
        batch.overlay.delete(Family::Values, &at);
        Ok(())
    });
    delete.await.unwrap();
    for (a, b) in [(0, 1), (1, 0)] {
        assert!(world.sync(a, b).await.unwrap_err().to_string().contains("damaged"));
    }
    assert_eq!(world.nodes[1].store.sessions().context().count(), 0);
}

#[tokio::test]
async fn removed_large_values_do_not_evict_the_report_of_a_lost_write() {
    let mut world = World::new(2, 1);
    world.settings.superseded_bytes_max = 6 << 20;
    world.play(Event::Restart(1)).await;
    let (store, keys) = (world.nodes[0].store.clone(), ["k/1", "k/2", "k/3", "k/4"]);
    for at in keys {
        store.write(put(at, &vec![7; 4 << 20])).await.unwrap();
    }
    for event in [Event::Put(1, 0, None), Event::Pass(1), Event::Put(0, 0, None), Event::Sync(0, 1)]
    {
        world.play(event).await;
    }
    for at in keys {
        store.write(delete(at)).await.unwrap();
    }
    store.maintenance().sweep().await.unwrap();
    world.sync(0, 1).await.unwrap();
    let reports: Vec<_> = world.nodes[1].reports().iter().map(|summary| summary.causal).collect();
    assert_eq!(reports, [Causal::Concurrent, Causal::LetGo]);
}

#[tokio::test]
async fn values_that_give_way_to_older_writes_are_reported_in_small_batches() {
    let mut world = World::new(3, 1);
    let [hub, away] = [0, 2].map(|n| world.nodes[n].store.clone());
    let keys: Vec<_> = (10..22).map(|n| format!("k/{n}")).collect();
    for at in &keys {
        away.write(put(at, b"older")).await.unwrap();
    }
    for at in keys.iter().step_by(2) {
        away.write(delete(at)).await.unwrap();
    }
    world.play(Event::Pass(1)).await;
    for at in &keys {
        hub.write(put(at, &vec![7; 4 << 20])).await.unwrap();
    }
    world.sync(0, 1).await.unwrap();
    let held = |node: &Node| keys.iter().map(|at| node.header(at)).collect::<Vec<_>>();
    let [newer, older] = [1, 2].map(|n| held(&world.nodes[n]));
    for at in &keys {
        hub.write(delete(at)).await.unwrap();
    }
    hub.maintenance().sweep().await.unwrap();
    world.sync(0, 2).await.unwrap();
    let commits = |node: &Node| CommitMarker::load(&*node.engine).unwrap().number;
    let before = commits(&world.nodes[1]);
    world.sync(0, 1).await.unwrap();

    let node = &world.nodes[1];
    assert_eq!(held(node), older);
    let mut reports = node.reports();
    reports.sort_by_key(|it| it.key.clone());
    assert!(reports.iter().all(|it| it.causal == Causal::LetGo));
    let sides = |it: Report| (Some(it.lost.header), it.winner.map(|winner| winner.header));
    assert_eq!(reports.into_iter().map(sides).unzip(), (newer, older));
    assert!(commits(node) - before >= 6, "two copies fill a batch");
}

#[tokio::test]
async fn a_touch_without_its_value_is_not_seen() {
    let mut world = World::new(2, 0);
    world.play(Event::Put(0, 0, None)).await;
    let put = world.nodes[0].header("a").unwrap();
    let touch =
        write_header(&world.nodes[0].store, plain("a", Change::Touch(Lifetime::Unbounded))).await;
    world.nodes[1]
        .store
        .sessions()
        .apply_pushed(Vec::new(), vec![(key("a"), touch.clone())], vec![put.dot])
        .await
        .unwrap();
    world.sync(0, 1).await.unwrap();
    assert_eq!(world.nodes[1].header("a"), Some(touch));
}

#[tokio::test]
async fn after_a_rollback_only_a_write_that_the_winner_never_saw_is_reported() {
    // With the same seed and steps, the second world acts as a snapshot of the first.
    let [mut world, mut snapshot] = [World::new(2, 0), World::new(2, 0)];
    for world in [&mut world, &mut snapshot] {
        for event in [Event::Put(0, 0, None), Event::Put(0, 1, None), Event::Sync(0, 1)] {
            world.play(event).await;
        }
    }
    for event in [Event::Pass(1), Event::Put(0, 0, None), Event::Put(0, 1, None), Event::Sync(0, 1)]
    {
        world.play(event).await;
    }
    world.nodes[0] = snapshot.nodes.remove(0);
    for event in [Event::Skew(0, -300), Event::Restart(0), Event::Put(0, 1, None)] {
        world.play(event).await;
    }
    for event in [Event::Skew(0, 0), Event::Restart(0), Event::Sync(0, 1)] {
        world.play(event).await;
    }
    let reported: Vec<_> =
        world.nodes[0].reports().into_iter().map(|summary| summary.key).collect();
    assert_eq!(reported, [key("b")]);
}
