//! The settings, workload and faults of a simulation.
//!
//! A plan is plain data generated up front, so it can be printed and saved as a test. The run
//! derives its delays, losses and requests from the same seed.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::client::LARGE_BYTES;
use crate::clock::EPOCH_US;
use crate::topology::Topology;

/// How long tombstones are kept by default.
pub const DAY: Duration = Duration::from_secs(24 * 3600);
const SECOND: Duration = Duration::from_secs(1);
/// The approximate size of a record with a small value.
const RECORD_BYTES: usize = 300;
pub const YEAR_US: i64 = 365 * 24 * HOUR_US;
pub const HOUR_US: i64 = 3600 * 1_000_000;

#[derive(Clone, Debug)]
pub struct Plan {
    /// Seeds all randomness during the run.
    pub seed: u64,
    /// The number of nodes.
    pub nodes: usize,
    /// Number of initial nodes. The rest are added by [`Event::Join`].
    pub founders: usize,
    pub topology: Topology,
    pub noise: Noise,
    pub load: Load,
    /// Whether commits are pushed. If not, only sessions replicate records.
    pub push: bool,
    /// How many commits a slow peer can be behind before it misses pushes.
    pub push_queue_max: usize,
    /// Maximum commit latency of a healthy disk.
    pub disk_ms_max: u64,
    /// Maximum clock skew at which nodes still exchange data.
    pub clock_drift_max: Duration,
    /// The retention time and size limit for dead records.
    pub tombstones_kept: Duration,
    pub dead_bytes_max: u64,
    /// How long a down member is remembered.
    pub forget_after: Duration,
    /// Size limit for remembered requests.
    pub idempotency_bytes_max: u64,
    /// How many earlier revisions of a key are stored.
    pub history_depth: u32,
    /// Whether each node has a client that mirrors it with a watch.
    pub mirrored: bool,
    /// Whether commits survive a power loss (`durability = "sync"`) or only a crash.
    pub synced: bool,
    /// Each node's initial clock skew in microseconds.
    pub skews: Vec<i64>,
    /// How long the faults and clients run.
    pub lasting: Duration,
    /// The faults in chronological order.
    pub events: Vec<(Duration, Event)>,
}

/// Continuous background faults in the network.
#[derive(Clone, Debug)]
pub struct Noise {
    /// Fraction of packets lost. Stream chunks are retransmitted.
    pub loss: f64,
    /// Fraction of datagrams that arrive twice.
    pub duplicated: f64,
    /// Fraction of datagrams that are reordered by a tenfold delay.
    pub overtaken: f64,
    /// Probability per chunk that the connection breaks.
    pub broken: f64,
    /// The longest ordinary delay.
    pub delay_ms_max: u64,
}

impl Noise {
    /// A network without faults.
    pub fn quiet() -> Self {
        Self { loss: 0.0, duplicated: 0.0, overtaken: 0.0, broken: 0.0, delay_ms_max: 5 }
    }
}

/// The client workload on each node.
#[derive(Clone, Debug)]
pub struct Load {
    pub clients: usize,
    pub keys: u32,
    /// Maximum pause between a client's requests.
    pub pause_ms_max: u64,
    /// Fraction of values that are large.
    pub large: f64,
    /// Fraction of writes that set or keep a TTL.
    pub ending: f64,
    /// Fraction of requests that are transactions.
    pub txns: f64,
    /// Fraction of requests that have an id and can be retried.
    pub named: f64,
    /// Fraction of turns spent retrying an earlier request.
    pub retried: f64,
    /// Fraction of conditional requests that wait.
    pub waiting: f64,
    /// Fraction of writes to live values that are touches.
    pub touching: f64,
}

/// A scheduled fault. Nodes are identified by slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A link is cut in one direction.
    OneWay { from: usize, to: usize, lasting: Duration },
    /// The nodes whose bits are set are cut off from the others.
    Halves { mask: u32, lasting: Duration },
    /// One node is cut off from all others.
    Isolated { at: usize, lasting: Duration },
    /// Each node in turn is cut off from all others.
    Rolling { each: Duration },
    /// A link goes up and down repeatedly.
    Flapping { a: usize, b: usize, each: Duration, times: u32 },
    /// A node is cut off from all others, except for brief contacts.
    Contacts { at: usize, apart: Duration, contact: Duration, times: u32 },
    /// A node's peer connections are blocked, but gossip still works.
    Blocked { at: usize, lasting: Duration },
    /// A node freezes, along with its traffic, disk and clients.
    Paused { at: usize, lasting: Duration },
    /// A process is killed, and started again later.
    Killed { at: usize, absent: Duration },
    /// A process is killed and its unsynced commits are lost.
    PowerLost { at: usize, absent: Duration },
    /// A process shuts down gracefully and restarts later.
    Stopped { at: usize, absent: Duration },
    /// A process is killed, and comes back as a new node with an empty disk.
    Emptied { at: usize, absent: Duration },
    /// A copy of a node's disk is saved.
    Copied { at: usize },
    /// A process is killed and its disk is rolled back to the saved copy.
    SetBack { at: usize, absent: Duration },
    /// A process is killed and restarts on a copy of another node's disk.
    Cloned { at: usize, of: usize, absent: Duration },
    /// A process is killed, and its disk loses a run of commits but keeps the later ones.
    CommitsLost { at: usize, absent: Duration },
    /// An operator runs `kvs sync`.
    Synced { at: usize },
    /// All clocks jump forward by two days.
    DaysPass,
    /// A node leaves the cluster if its writes are replicated, and restarts later.
    Left { at: usize, absent: Duration },
    /// The next commit fails, but still takes effect if `applied` is set.
    CommitFails { at: usize, applied: bool },
    /// The disk cannot be read.
    Unreadable { at: usize, lasting: Duration },
    /// Commits take up to `ms_max`.
    Slow { at: usize, lasting: Duration, ms_max: u64 },
    /// The wall clock jumps.
    ClockStep { at: usize, by_us: i64 },
    /// A new node joins.
    Join { at: usize },
}

impl Plan {
    /// Draws a plan. Half of them have slow links, brief contacts or unadvertised addresses.
    pub fn draw(seed: u64) -> Self {
        let mut plan = Self::draw_for_mesh(seed);
        // A separate generator leaves the rest of the plan as it is.
        let mut rng = StdRng::seed_from_u64(seed.wrapping_mul(37).wrapping_add(11));
        if rng.random_bool(0.5) {
            plan.topology = Topology::draw(&mut rng, plan.nodes);
            plan.events.extend(plan.draw_edge_events(&mut rng));
        }
        if rng.random_bool(0.4) {
            plan.tombstones_kept = *pick(&mut rng, &[10 * SECOND, 30 * SECOND]);
            plan.load.ending = 0.4;
            plan.events.extend(plan.draw_shared_error(&mut rng));
        }
        plan.events.sort_by_key(|(at, _)| *at);
        plan
    }

    /// Whether a member may drop out of another's list.
    pub fn forgets_members(&self) -> bool {
        self.forget_after < DAY || self.events.iter().any(|it| matches!(it.1, Event::Left { .. }))
    }

    pub fn draw_for_mesh(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let nodes = *pick(&mut rng, &[2, 3, 3, 3, 4, 5, 7]);
        let founders = rng.random_range(1.max(nodes / 2)..=nodes);
        let push = rng.random_bool(0.8);
        // Occasional long runs allow for long outages.
        let lasting = Duration::from_secs(*pick(&mut rng, &[10, 20, 20, 30, 30, 120]));
        let mut plan = Self {
            seed,
            nodes,
            founders,
            topology: Topology::default(),
            noise: Noise::draw(&mut rng),
            load: Load::draw(&mut rng, push, lasting),
            push,
            push_queue_max: *pick(&mut rng, &[2, 16, 64]),
            disk_ms_max: *pick(&mut rng, &[0, 2, 10]),
            clock_drift_max: Duration::from_secs(*pick(&mut rng, &[2, 5, 10])),
            tombstones_kept: *pick(&mut rng, &[SECOND, SECOND, 4 * SECOND, DAY, DAY]),
            dead_bytes_max: *pick(&mut rng, &[0, 2 << 10, 1 << 30, 1 << 30, 1 << 30, 1 << 30]),
            forget_after: *pick(&mut rng, &[10 * SECOND, 7 * DAY, 7 * DAY]),
            idempotency_bytes_max: *pick(&mut rng, &[4 << 10, 1 << 30, 1 << 30, 1 << 30, 1 << 30]),
            history_depth: *pick(&mut rng, &[0, 1, 3, 3, 8]),
            mirrored: seed % 4 == 1,
            synced: rng.random_bool(0.8),
            skews: (0..nodes).map(|_| draw_skew(&mut rng)).collect(),
            lasting,
            events: Vec::new(),
        };
        plan.events = plan.draw_events(&mut rng);
        plan.load.touching = if seed % 2 == 1 { [0.1, 0.4][nodes % 2] } else { 0.0 };
        plan
    }

    pub fn draw_events(&self, rng: &mut StdRng) -> Vec<(Duration, Event)> {
        let seconds = self.lasting.as_secs();
        let count = rng.random_range(0..=seconds.min(30));
        // Bias each seed towards a few kinds of fault, so that some runs stress them heavily.
        let favourites: [u32; 4] = std::array::from_fn(|_| rng.random_range(0..KINDS));
        let mut events: Vec<_> = (0..count)
            .map(|_| {
                let at = Duration::from_millis(rng.random_range(0..seconds * 1000));
                let favourite = rng.random_bool(0.6);
                let kind =
                    if favourite { *pick(rng, &favourites) } else { rng.random_range(0..KINDS) };
                (at, self.draw_event(rng, kind))
            })
            .collect();
        for at in self.founders..self.nodes {
            let when = Duration::from_millis(rng.random_range(0..seconds * 1000));
            events.push((when, Event::Join { at }));
        }
        events.extend(self.draw_block());
        events.extend(self.draw_copies(rng));
        events.extend(self.draw_wrong_clocks(rng));
        events.extend(self.draw_lost_commits(rng));
        events.sort_by_key(|(at, _)| *at);
        events
    }

    /// May wipe a node while its connections are blocked. Uses a separate generator so that the
    /// rest of the plan is unaffected.
    fn draw_block(&self) -> Vec<(Duration, Event)> {
        let mut rng = StdRng::seed_from_u64(self.seed.wrapping_mul(31).wrapping_add(7));
        if !rng.random_bool(0.3) {
            return Vec::new();
        }
        let at = rng.random_range(0..self.nodes);
        let begin = Duration::from_millis(rng.random_range(0..self.lasting.as_secs() * 500));
        let lasting = Duration::from_secs(rng.random_range(1..40));
        let absent = Duration::from_millis(rng.random_range(10..12_000));
        let emptied = rng.random_bool(0.7).then_some((begin, Event::Emptied { at, absent }));
        [(begin, Event::Blocked { at, lasting })].into_iter().chain(emptied).collect()
    }

    /// May give routers new addresses, and leave nodes with only brief contacts.
    fn draw_edge_events(&self, rng: &mut StdRng) -> Vec<(Duration, Event)> {
        let mut events = Vec::new();
        for _ in 0..*pick(rng, &[0, 0, 1, 2]) {
            let contacts = Event::Contacts {
                at: rng.random_range(0..self.nodes),
                apart: Duration::from_millis(rng.random_range(500..15_000)),
                contact: Duration::from_millis(rng.random_range(200..5_000)),
                times: rng.random_range(2..10),
            };
            events.push((self.draw_moment(rng) / 2, contacts));
        }
        events
    }

    /// Gives any number of clocks the same error, for less than `tombstones_kept`. Some of those
    /// nodes may restart meanwhile.
    fn draw_shared_error(&self, rng: &mut StdRng) -> Vec<(Duration, Event)> {
        let by_us = *pick(rng, &[20_000_000, HOUR_US, YEAR_US, YEAR_US, -HOUR_US]);
        let begin = self.draw_moment(rng);
        let lasting = self.tombstones_kept.mul_f64(rng.random_range(0.1..0.95));
        let share = *pick(rng, &[0.5, 0.8, 1.0]);
        let mut events = Vec::new();
        for at in 0..self.nodes {
            if !rng.random_bool(share) {
                continue;
            }
            events.push((begin, Event::ClockStep { at, by_us }));
            events.push((begin + lasting, Event::ClockStep { at, by_us: -by_us }));
            if rng.random_bool(0.3) {
                events.push((begin, Event::Killed { at, absent: lasting / 8 }));
            }
        }
        events
    }

    fn draw_moment(&self, rng: &mut StdRng) -> Duration {
        Duration::from_millis(rng.random_range(0..self.lasting.as_secs() * 1000))
    }

    /// May copy disks and later restore them to the same node or another one.
    fn draw_copies(&self, rng: &mut StdRng) -> Vec<(Duration, Event)> {
        let mut events = Vec::new();
        for _ in 0..*pick(rng, &[0, 0, 1, 1, 3]) {
            let of = rng.random_range(0..self.nodes);
            let (a, b) = (self.draw_moment(rng), self.draw_moment(rng));
            let absent = Duration::from_millis(rng.random_range(10..5_000));
            let at = (of + rng.random_range(1..self.nodes)) % self.nodes;
            let uses = [Event::SetBack { at: of, absent }, Event::Cloned { at, of, absent }];
            events.extend([(a.min(b), Event::Copied { at: of }), (a.max(b), *pick(rng, &uses))]);
        }
        events
    }

    fn draw_lost_commits(&self, rng: &mut StdRng) -> Vec<(Duration, Event)> {
        let count = *pick(rng, &[0, 0, 1, 1, 2, 5]);
        let draw = |_| {
            let at = rng.random_range(0..self.nodes);
            let absent = Duration::from_millis(rng.random_range(10..5_000));
            (self.draw_moment(rng), Event::CommitsLost { at, absent })
        };
        (0..count).map(draw).collect()
    }

    /// May set clocks far off for a while, sometimes two by the same amount. Their writes may
    /// reappear through a disk copy.
    fn draw_wrong_clocks(&self, rng: &mut StdRng) -> Vec<(Duration, Event)> {
        const STEPS_US: [i64; 7] =
            [15_000_000, -15_000_000, 2 * HOUR_US, -HOUR_US, YEAR_US, 300 * YEAR_US, -EPOCH_US];
        let mut events = Vec::new();
        for _ in 0..*pick(rng, &[0, 0, 0, 1, 1, 3]) {
            let (first, by_us) = (rng.random_range(0..self.nodes), *pick(rng, &STEPS_US));
            let begin = self.draw_moment(rng);
            for at in (first..self.nodes).take(*pick(rng, &[1, 1, 1, 2])) {
                let end = begin + Duration::from_millis(rng.random_range(10..8_000));
                events.push((begin, Event::ClockStep { at, by_us }));
                events.push((end, Event::ClockStep { at, by_us: -by_us }));
                if rng.random_bool(0.2) {
                    let later = end + self.draw_moment(rng) / 2;
                    events.push((end, Event::Copied { at }));
                    events.push((later, Event::SetBack { at, absent: SECOND }));
                }
            }
        }
        events
    }

    fn draw_event(&self, rng: &mut StdRng, kind: u32) -> Event {
        let at = rng.random_range(0..self.nodes);
        let other = (at + rng.random_range(1..self.nodes)) % self.nodes;
        let longest = self.lasting.as_secs() * 400;
        let lasting = Duration::from_millis(rng.random_range(100..longest));
        let absent = Duration::from_millis(rng.random_range(10..longest));
        let short = Duration::from_millis(rng.random_range(50..3_000));
        match kind {
            0 => Event::OneWay { from: at, to: other, lasting },
            1 => Event::Halves { mask: rng.random_range(1..(1 << self.nodes) - 1), lasting },
            2 => Event::Isolated { at, lasting },
            3 => Event::Rolling { each: short },
            4 => Event::Flapping { a: at, b: other, each: short, times: rng.random_range(2..10) },
            5 => Event::Paused { at, lasting: lasting / 2 },
            6 => Event::Killed { at, absent },
            7 => Event::PowerLost { at, absent },
            8 => Event::Stopped { at, absent },
            9 => Event::Emptied { at, absent },
            10 | 13 => Event::CommitFails { at, applied: rng.random() },
            11 => Event::Unreadable { at, lasting: lasting / 2 },
            12 => Event::Slow { at, lasting, ms_max: rng.random_range(10..2_000) },
            14 => Event::Left { at, absent },
            15 | 16 => Event::Synced { at },
            17 if rng.random_bool(0.3) => Event::DaysPass,
            _ => Event::ClockStep { at, by_us: draw_step(rng) },
        }
    }
}

/// Number of random event kinds, not counting joins.
const KINDS: u32 = 18;

impl Noise {
    pub fn draw(rng: &mut StdRng) -> Self {
        // Keep the rate low for most seeds and high for a few.
        let mut part = |most: f64| {
            let scale = *pick(rng, &[0.0, 0.1, 0.3, 1.0]);
            rng.random_range(0.0..=1.0) * scale * most
        };
        let (loss, duplicated, overtaken, broken) = (part(0.5), part(0.3), part(0.3), part(0.02));
        Self { loss, duplicated, overtaken, broken, delay_ms_max: *pick(rng, &[1, 5, 30, 100]) }
    }
}

impl Load {
    /// Estimates the size of all records once every key has been written.
    pub fn stored_bytes(&self) -> usize {
        let large = (f64::from(self.keys) * self.large).ceil() as usize;
        self.keys as usize * RECORD_BYTES + large * LARGE_BYTES
    }

    fn draw(rng: &mut StdRng, push: bool, lasting: Duration) -> Self {
        // Write less in long runs and without pushes, so that sessions can keep up.
        let calm = !push || lasting > Duration::from_secs(60);
        Self {
            clients: rng.random_range(1..4),
            keys: *pick(rng, &[1, 10, 40, 40, 300]),
            pause_ms_max: if calm { 400 } else { *pick(rng, &[20, 50, 100]) },
            large: *pick(rng, &[0.0, 0.02, 0.1]),
            ending: *pick(rng, &[0.0, 0.1, 0.4]),
            txns: *pick(rng, &[0.0, 0.2, 0.5]),
            named: *pick(rng, &[0.0, 0.2, 0.6]),
            retried: *pick(rng, &[0.0, 0.1, 0.2]),
            waiting: *pick(rng, &[0.0, 0.3, 0.8]),
            touching: 0.0,
        }
    }
}

/// Most clocks are nearly right, some are off, and a few are off by a year.
fn draw_skew(rng: &mut StdRng) -> i64 {
    match rng.random_range(0..30) {
        0 => *pick(rng, &[-YEAR_US, YEAR_US]),
        1..4 => rng.random_range(-120_000_000..120_000_000),
        _ => rng.random_range(-500_000..500_000),
    }
}

fn draw_step(rng: &mut StdRng) -> i64 {
    match rng.random_range(0..6) {
        0 => *pick(rng, &[-YEAR_US, YEAR_US]),
        5 => rng.random_range(-5 * HOUR_US..5 * HOUR_US),
        1 => rng.random_range(-120_000_000..120_000_000),
        _ => rng.random_range(-2_000_000..2_000_000),
    }
}

pub fn pick<'a, T>(rng: &mut StdRng, from: &'a [T]) -> &'a T {
    &from[rng.random_range(0..from.len())]
}
