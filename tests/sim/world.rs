//! Runs one plan: nodes, clients and faults, with the auditor at every step.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kvs::clock::Source as _;
use kvs::config::Config;
use kvs::model::{Content, Header, Key, MemberState, Prefix, Timestamp, Version};
use kvs::proto::digest::{Digest, ElementKey};
use kvs::proto::reconcile::SessionLimits;
use kvs::proto::secret::Secret;
use kvs::store::engine::Family;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use tokio::time::Instant;

use crate::audit::{Audit, Replay, Rules, Tally as Audited};
use crate::client::{Client, lock, look};
use crate::clock::SimClock;
use crate::disk::{Disk, Host, Journal};
use crate::faults::Action;
use crate::mirror::Mirror;
use crate::network::{Network, Tally};
use crate::node::{BLOB_THRESHOLD_BYTES, BOOTSTRAP_WAIT, Common, Node, Source, Up, address};
use crate::panics;
use crate::plan::Plan;
use crate::story::Story;

/// How often the auditor checks all nodes.
const STEP: Duration = Duration::from_millis(500);
/// One of so many checks reads everything again, which takes as long as the rest.
const THOROUGH_EVERY: u64 = 4;
/// How long the nodes can take to agree after the faults, in virtual time: a suspicion, the waits
/// of dialers, and a few rounds of sessions.
const AGREE: Duration = Duration::from_secs(90);
/// How long they must then stay unchanged.
const STAY: Duration = Duration::from_secs(10);

/// Limits with which sessions of a few records do what they otherwise do with many: they compare
/// by sketches, and leave values behind.
const SMALL: SessionLimits = SessionLimits {
    listed_max: 4,
    sketched_min: 4,
    sketched_max: 64,
    blocks_max: 4,
    outlined_bytes_min: 64,
    ..SessionLimits::STANDARD
};

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// A hash of everything that happened.
    pub trace: String,
    /// What the auditor counted.
    pub audited: Audited,
    /// Acknowledged writes that lost a merge against a write that did not know them, as their nodes
    /// report.
    pub lost_merges: u64,
    /// What the network counted.
    pub network: Tally,
    /// How many times each kind of fault took place.
    pub faults: BTreeMap<&'static str, u64>,
    /// How long the nodes took to agree after the faults.
    pub agreed_after: Duration,
    /// How many ends of a wait for first data were checked against a node that served.
    pub waits_ended: u64,
    /// How many changes the watching clients learned.
    pub watched: u64,
}

pub struct World {
    pub plan: Plan,
    pub common: Common,
    pub nodes: Vec<Node>,
    /// Copies of disks, and what had happened on them.
    pub copies: BTreeMap<usize, (Disk, Replay)>,
    /// How much time has passed at once on all clocks.
    pub skipped_us: i64,
    pub audit: Arc<Mutex<Audit>>,
    pub rng: StdRng,
    pub start: Instant,
    pub faults: BTreeMap<&'static str, u64>,
    /// The actions to come, by their times and then in the order in which they were added.
    pub agenda: BTreeMap<(Instant, u64), Action>,
    pub decided: u64,
    /// Whether the faults ended long ago.
    has_rested: bool,
    /// How many ends of a wait for first data were checked.
    waits_ended: RefCell<u64>,
}

/// Runs one plan to its end.
///
/// # Panics
/// When a promise does not hold; the message has the story.
pub fn run(plan: Plan) -> Outcome {
    // Made inside of the runtime, where time is virtual.
    in_virtual_time(plan.seed, async { World::new(plan).run().await })
}

/// Runs what `seed` leads to in one thread, over virtual time.
pub fn in_virtual_time<T>(seed: u64, work: impl Future<Output = T>) -> T {
    panics::watch();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime");
    let guard = SeedOnPanic(seed);
    let outcome = runtime.block_on(work);
    drop(guard);
    outcome
}

struct SeedOnPanic(u64);

impl Drop for SeedOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("seed {0}: KVS_SIM_SEED={0} cargo test --test sim one_seed", self.0);
        }
    }
}

impl World {
    pub fn new(plan: Plan) -> Self {
        // Not the generator that drew the plan, so that a written-down plan plays the same.
        let mut rng = StdRng::seed_from_u64(!plan.seed);
        let start = Instant::now();
        let mut entropy = [0; 64];
        rng.fill_bytes(&mut entropy);
        let mut config = Config::defaults().expect("valid defaults");
        config.sync.interval = Duration::from_secs(2);
        config.sync.bootstrap_wait = BOOTSTRAP_WAIT;
        config.sync.push = plan.push;
        config.sync.push_queue_max = plan.push_queue_max;
        config.sync.clock_drift_max = plan.clock_drift_max;
        config.limits.idempotency_bytes_max = plan.idempotency_bytes_max;
        config.revision_history_depth = plan.history_depth;
        config.storage.tombstones_kept = plan.tombstones_kept;
        config.storage.dead_bytes_max = plan.dead_bytes_max;
        config.gossip.forget_after = plan.forget_after;
        let (journal, synced) = (Journal::default(), plan.synced);
        let nodes = (0..plan.nodes).map(|slot| {
            let clock = SimClock::new(start, plan.skews[slot], StdRng::from_rng(&mut rng));
            let disk =
                Disk::new(Host { slot, synced, clock: clock.clone(), journal: journal.clone() });
            let mut node = Node::new(slot, clock, disk, plan.disk_ms_max);
            node.mirror = plan.mirrored.then(Mirror::default);
            node
        });
        let nodes: Vec<Node> = nodes.collect();
        let clocks = nodes.iter().map(|node| node.clock.clone()).collect();
        let rules = Rules {
            clock_drift_max: plan.clock_drift_max,
            remembers: plan.idempotency_bytes_max > 1 << 20,
            dead_kept: (plan.dead_bytes_max > 1 << 20).then_some(plan.tombstones_kept),
            history_depth: plan.history_depth,
        };
        let common = Common {
            network: Network::new(rng.random(), plan.noise.clone()),
            config,
            limits: if plan.seed.is_multiple_of(2) { SMALL } else { SessionLimits::STANDARD },
            secret: Arc::new(Secret::from_entropy(entropy)),
            seeds: (0..2).map(|slot| address(slot).to_string()).collect(),
        };
        let mut story = Story::new(start);
        story.add(None, format!("{plan:?}"));
        let audit = Arc::new(Mutex::new(Audit::new(story, clocks, journal, rules)));
        let (faults, agenda, copies) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let waits_ended = RefCell::default();
        Self {
            plan,
            common,
            nodes,
            copies,
            audit,
            rng,
            start,
            faults,
            agenda,
            decided: 0,
            has_rested: false,
            skipped_us: 0,
            waits_ended,
        }
    }

    pub fn network(&self) -> &Network {
        &self.common.network
    }

    /// Adds a line about nodes and network to the trace and the story.
    pub fn report(&self, text: String) {
        self.network().note(&text);
        lock(&self.audit).story.add(None, text);
    }

    async fn run(mut self) -> Outcome {
        (0..self.plan.founders).for_each(|slot| self.start(slot));
        for (at, event) in self.plan.events.clone() {
            self.plan_at(self.start + at, Action::Begin(event));
        }
        self.trouble().await;
        self.end_faults().await;
        let agreed_after = self.agree().await;
        self.stay().await;
        self.has_rested = true;
        self.wait_until("watchers know all values", Self::mirrors_are_equal).await;
        self.audit_all();
        self.audit_the_end().await;
        self.wait_until_the_dead_are_gone().await;
        self.wait_until("watchers know all values", Self::mirrors_are_equal).await;
        self.audit_all();
        let fingerprint = self.up().map(|up| up.store.fingerprint()).next();
        self.network().note(&format!("{fingerprint:?} {agreed_after:?}"));
        let audit = lock(&self.audit);
        let (audited, lost_merges) = (audit.tally, audit.lost_merges());
        let (trace, network) = (self.network().trace(), self.network().tally());
        let waits_ended = *self.waits_ended.borrow();
        let faults = self.faults.clone();
        let watched = self.nodes.iter().filter_map(|node| node.mirror.as_ref());
        let watched = watched.map(Mirror::changes).sum();
        Outcome { trace, audited, lost_merges, network, faults, agreed_after, waits_ended, watched }
    }

    /// Runs faults and clients until their time is over.
    async fn trouble(&mut self) {
        let end = self.start + self.plan.lasting;
        let (mut look, mut looks) = (Instant::now(), 0_u64);
        while Instant::now() < end {
            let next = self.agenda.first_key_value().map_or(end, |((at, _), _)| *at);
            tokio::time::sleep_until(next.min(look).min(end)).await;
            while let Some(entry) = self.agenda.first_entry()
                && entry.key().0 <= Instant::now()
            {
                let action = entry.remove();
                self.act(action).await;
            }
            self.check_panics();
            self.end_leavers();
            if Instant::now() >= look {
                looks += 1;
                self.audit_shown(looks.is_multiple_of(THOROUGH_EVERY));
                look = Instant::now() + STEP;
            }
        }
    }

    /// Ends the processes of nodes that have left.
    fn end_leavers(&mut self) {
        for slot in 0..self.plan.nodes {
            let left = |up: &Up| up.left.lock().expect("one thread").take();
            if let Some(absent) = self.nodes[slot].up.as_ref().and_then(left) {
                self.take_down(slot);
                self.report(format!("node {slot} has left"));
                *self.faults.entry("left in order").or_default() += 1;
                if Instant::now() < self.start + self.plan.lasting {
                    self.plan_after(absent, Action::Start(slot));
                } else {
                    self.start_with(slot, 0);
                }
            }
        }
    }

    /// Ends all faults. Nodes that are up stay up: they must recover by themselves.
    async fn end_faults(&mut self) {
        self.report("all faults end".to_owned());
        self.agenda.clear();
        self.common.network.heal();
        for slot in 0..self.plan.nodes {
            self.nodes[slot].disk.heal();
            let quick = self.plan.disk_ms_max;
            self.nodes[slot].disk_ms_max.store(quick, std::sync::atomic::Ordering::Relaxed);
            if let Some(up) = &mut self.nodes[slot].up {
                up.stop_clients().await;
            }
        }
        self.check_panics();
        for slot in 0..self.plan.nodes {
            if self.nodes[slot].up.is_none() {
                self.start_with(slot, 0);
            }
        }
        for (node, skew) in self.nodes.iter().zip(&self.plan.skews) {
            node.clock.set(self.skipped_us + skew % 500_000);
        }
        self.agenda.clear();
    }

    /// Waits until the nodes are `done`; returns how long that took.
    pub async fn wait_until(&mut self, what: &str, done: impl Fn(&Self) -> bool) -> Duration {
        let began = Instant::now();
        while !done(self) {
            self.check_panics();
            self.end_leavers();
            lock(&self.audit).follow_commits();
            if began.elapsed() > AGREE {
                let what = format!("waited in vain until {what}:\n{}", self.describe());
                lock(&self.audit).violated(None, &what);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        began.elapsed()
    }

    /// Waits until the nodes agree; returns how long that took.
    pub async fn agree(&mut self) -> Duration {
        self.wait_until("the nodes agree", Self::all_agree).await
    }

    /// Checks that nodes which agree keep their values, and move no more records.
    pub async fn stay(&mut self) {
        let dropped = self.dropped();
        // Lets transfers end that were under way when the nodes came to agree. What a process sent
        // before it lost its disk may reach some nodes, and a session brings it to the rest.
        tokio::time::sleep(STAY / 2).await;
        self.wait_until("all are reached", |it| it.all_agree() && it.all_are_reached()).await;
        let (moved, end) = (self.records_moved(), Instant::now() + STAY);
        let then = self.nodes[0].clock.now().plus(STAY);
        let before = self.live_at(&self.nodes[0], then);
        while Instant::now() < end {
            self.check_panics();
            let agree = self.all_hold_the_same() || !self.up().all(Up::is_settled);
            let moves = self.records_moved() - moved;
            // Each node drops the dead in its own time.
            let rests = (agree && moves == 0) || self.dropped() > dropped;
            let is_same = self.nodes.iter().all(|node| self.live_at(node, then) == before);
            if !rests || !is_same {
                let what = format!(
                    "nodes that agreed go on changing (agree: {agree}, {moves} records moved, \
                     same values: {is_same}):\n{}",
                    self.describe()
                );
                lock(&self.audit).violated(None, &what);
            }
            tokio::time::sleep(STEP).await;
        }
    }

    fn dropped(&self) -> u64 {
        let mut audit = lock(&self.audit);
        audit.follow_commits();
        audit.tally.dropped
    }

    /// Whether no attempt of a node to reach another one that runs has failed last.
    fn all_are_reached(&self) -> bool {
        self.up().all(|up| {
            let peers = up.peers.borrow();
            let is_well = |id| peers.get(&id).is_none_or(|peer| peer.error.is_none());
            self.up().all(|other| is_well(other.identity.node))
        })
    }

    /// The values of a node that are still live `then`.
    fn live_at(&self, node: &Node, then: Timestamp) -> BTreeMap<Key, Version> {
        let live = |key: Key| {
            let header = self.held_by(node, &key).filter(|header| header.is_live(then))?;
            Some((key, header.version))
        };
        lock(&self.audit).keys().into_iter().filter_map(live).collect()
    }

    /// Lets days pass, and waits until no node holds what was dead before.
    async fn wait_until_the_dead_are_gone(&mut self) {
        let (now, keys) = (self.nodes[0].clock.now(), lock(&self.audit).keys());
        self.report("days pass".to_owned());
        self.pass_days();
        // What two wrong clocks agreed on goes when its time has come.
        let is_due = |header: Header| match header.content {
            Content::Tombstone => header.version.timestamp <= now,
            Content::Value { .. } => !header.is_live(now),
        };
        let are_gone = |world: &Self| {
            let mut held = keys.iter().filter_map(|key| world.held_by(&world.nodes[0], key));
            world.all_agree() && !held.any(is_due)
        };
        self.wait_until("the dead are gone", are_gone).await;
    }

    fn records_moved(&self) -> u64 {
        let counted = |up: &Up| {
            let received = [("direction", "received")];
            let pushed = up.metrics.push_records.get_or_create(&received).get();
            let in_sessions = up.metrics.sync_records.get_or_create(&received).get();
            pushed + in_sessions
        };
        self.up().map(counted).sum()
    }

    /// Starts a node with its clients.
    pub fn start(&mut self, slot: usize) {
        self.start_with(slot, self.plan.load.clients);
    }

    fn start_with(&mut self, slot: usize, clients: usize) {
        let node = &mut self.nodes[slot];
        if !node.start(&self.common, &mut self.rng) {
            // Tries again later, as a supervisor does.
            self.plan_at(Instant::now() + STEP, Action::Start(slot));
            return;
        }
        // None of its tasks has run yet.
        self.audit_start(slot);
        let sources = self.sources(slot);
        if let Some(up) = &mut self.nodes[slot].up {
            up.sources = sources;
        }
        for _ in 0..clients {
            let rng = StdRng::from_rng(&mut self.rng);
            let (audit, network) = (self.audit.clone(), self.common.network.clone());
            let Some(up) = &mut self.nodes[slot].up else { continue };
            let client = Client {
                store: up.store.clone(),
                audit,
                network,
                rng,
                slot,
                nodes: self.plan.nodes,
                load: self.plan.load.clone(),
                no_more: up.no_more.clone(),
                syncing: up.syncing.clone(),
            };
            up.clients.spawn(client.run());
        }
        let id = self.nodes[slot].up.as_ref().map(|up| up.identity.node.to_string());
        self.report(format!("node {slot} starts as {}", id.unwrap_or_default()));
    }

    /// What the other nodes hold, if the node waits for its first data and all others serve.
    fn sources(&self, slot: usize) -> Vec<Source> {
        let waits = |up: &&Up| *up.syncing.borrow();
        if self.nodes[slot].up.as_ref().filter(waits).is_none() {
            return Vec::new();
        }
        let keys = lock(&self.audit).keys();
        let source = |node: &Node| {
            // What was committed and is not published yet, sessions do not see.
            let up = node.up.as_ref().filter(|up| !waits(up) && up.is_settled())?;
            if !node.disk.is_readable() {
                return None;
            }
            // What lies ahead may get another timestamp.
            let lasts = |header: &Header| header.version.timestamp <= up.store.high();
            let version =
                |key: &Key| Some((key.clone(), self.held_by(node, key).filter(lasts)?.version));
            let held = keys.iter().filter_map(version).collect();
            Some(Source { id: up.identity.node, process: up.metrics.clone(), held })
        };
        let others = self.nodes.iter().filter(|node| node.slot != slot && node.up.is_some());
        // One that does not serve yet may do so soon, and be the one that it gets all from.
        others.map(source).collect::<Option<_>>().unwrap_or_default()
    }

    /// Checks that a node which has ended its wait for first data holds all that one of the others
    /// held, where these are still the same and it saw each of them up and serving then.
    fn audit_wait(&self, node: &Node, up: &Up) {
        let full = up.full.lock().expect("one thread").take().unwrap_or_default();
        let runs = |source: &Source| {
            let same = |other: &Up| Arc::ptr_eq(&other.metrics, &source.process);
            full.contains(&source.id) && self.up().any(same)
        };
        let others = self.up().count() - 1;
        let all = up.sources.len() == others && full.len() == others;
        if !all || others == 0 || !up.sources.iter().all(runs) {
            return;
        }
        let has = |(key, version): (&Key, &Version)| {
            let held = self.held_by(node, key);
            held.is_some_and(|header| header.version >= *version)
                || lock(&self.audit).is_dropped(key, *version)
        };
        if !up.sources.iter().any(|source| source.held.iter().all(has)) {
            let lacks = |source: &Source| {
                source.held.iter().find(|held| !has(*held)).map(|(key, at)| (key.clone(), *at))
            };
            let lacks: Vec<_> = up.sources.iter().map(lacks).collect();
            let what = format!(
                "node {} serves without the data of {full:?}, which it sees: {lacks:?}\n{}",
                node.slot,
                self.describe()
            );
            let about = lacks.iter().flatten().next().map(|(key, _)| key.clone());
            lock(&self.audit).violated(about.as_ref(), &what);
        }
        *self.waits_ended.borrow_mut() += 1;
    }

    /// Kills the process; returns whether it was up.
    pub fn take_down(&mut self, slot: usize) -> bool {
        let was_up = self.nodes[slot].up.take().is_some();
        self.common.network.detach(address(slot));
        was_up
    }

    fn check_panics(&self) {
        if panics::seen() {
            lock(&self.audit).violated(None, "a task of a node has panicked, see above");
        }
        // A node whose storage failed goes on by itself.
        if self.up().any(Up::has_ended) {
            lock(&self.audit).violated(None, "the writer of a node has ended");
        }
    }

    pub fn up(&self) -> impl Iterator<Item = &Up> {
        self.nodes.iter().filter_map(|node| node.up.as_ref())
    }

    /// Whether each node serves, sees all others alive, and holds the same records.
    fn all_agree(&self) -> bool {
        let seen = |id| self.up().all(|up| up.sees(id) == Some(MemberState::Alive));
        self.up().all(|up| seen(up.identity.node) && up.serves() && up.is_settled())
            && self.all_hold_the_same()
    }

    fn all_hold_the_same(&self) -> bool {
        let print = |node: &Node| node.up.as_ref().map(|up| up.store.fingerprint());
        let prints: Vec<_> = self.nodes.iter().map(print).collect();
        prints.iter().all(|print| print.is_some() && *print == prints[0])
    }

    /// Whether each copy that a client keeps has what its node shows.
    fn mirrors_are_equal(&self) -> bool {
        let keys = lock(&self.audit).keys();
        self.nodes.iter().all(|node| {
            let (Some(mirror), Some(up)) = (&node.mirror, &node.up) else { return true };
            let shown = |key: &Key| Some((key.clone(), look(&up.store, key)?.1?.version));
            mirror.is_equal(&keys.iter().filter_map(shown).collect())
        })
    }

    fn describe(&self) -> String {
        let describe = |node: &Node| match &node.up {
            Some(up) => {
                let (counts, syncing) = (up.store.counts(), *up.syncing.borrow());
                let sees: Vec<_> = self.up().map(|other| up.sees(other.identity.node)).collect();
                let peers = up.peers.borrow().clone();
                let errors: Vec<_> =
                    peers.values().map(|peer| (peer.reach, peer.error.clone())).collect();
                format!(
                    "node {}: {counts:?}, syncing: {syncing}, waits for {:?}, sees {sees:?}, \
                     errors {errors:?}, high {:?}",
                    node.slot,
                    up.waits_for.borrow(),
                    up.store.high()
                )
            }
            None => format!("node {} is down", node.slot),
        };
        let mut lines: Vec<_> = self.nodes.iter().map(describe).collect();
        let versions = |key: &Key| {
            let held = self.nodes.iter().map(|node| self.held_by(node, key));
            held.map(|held| held.map(|header| header.version)).collect::<Vec<_>>()
        };
        let shown = lock(&self.audit).keys().into_iter().map(|key| (versions(&key), key));
        let differ = shown.filter(|(held, _)| held.windows(2).any(|pair| pair[0] != pair[1]));
        lines.extend(differ.map(|(held, key)| format!("they differ on {key}: {held:?}")));
        lines.join("\n")
    }

    /// Checks the invariants of each node, and what it shows for each key against all promises.
    fn audit_all(&mut self) {
        self.audit_shown(true);
    }

    /// The same; what a node keeps besides its records only where it `is_thorough`.
    fn audit_shown(&mut self, is_thorough: bool) {
        for node in self.nodes.iter().filter(|node| node.disk.is_readable()) {
            let Some(up) = &node.up else { continue };
            let check = || up.store.check_invariants(is_thorough && up.is_settled());
            if catch_unwind(AssertUnwindSafe(check)).is_err() {
                let what = format!("an invariant of node {} does not hold, see above", node.slot);
                lock(&self.audit).violated(None, &what);
            }
            let held = self.audit_node(node.slot, up);
            if is_thorough {
                let page = up.store.superseded_now(&Prefix::all(), None, usize::MAX, usize::MAX);
                lock(&self.audit).reports(node.slot, &page.expect("the disk can be read"));
            }
            lock(&self.audit).shows_whole(node.slot, &held);
            if up.is_settled() && up.store.fingerprint() != self.fingerprint(&held) {
                let what = format!("the digest of node {} is wrong", node.slot);
                lock(&self.audit).violated(None, &what);
            }
        }
        for node in self.nodes.iter().filter(|node| node.disk.is_readable()) {
            if let Some(up) = &node.up {
                self.audit_wait(node, up);
            }
        }
    }

    /// The fingerprint of these records.
    fn fingerprint(&self, held: &BTreeMap<Key, Header>) -> [u8; 32] {
        let key = ElementKey::new(&self.common.secret.digest_key());
        let mut digest = Digest::new(key.clone());
        for (at, header) in held {
            digest.append(at.as_bytes(), &key.element(at.as_bytes(), &header.hash()));
        }
        digest.root().fingerprint()
    }

    /// Checks what one node shows for each key; returns its records.
    fn audit_node(&self, slot: usize, up: &Up) -> BTreeMap<Key, Header> {
        let mut audit = lock(&self.audit);
        audit.follow_commits();
        let (mut held, mut dead) = (BTreeMap::new(), 0);
        for key in audit.keys() {
            let (record, live) = look(&up.store, &key).expect("the disk can be read");
            audit.looked(slot, &key, record.as_ref(), live.as_ref());
            let Some(record) = record else { continue };
            // After a clock went back, the counts follow with the next sweep.
            let may_lag = !self.has_rested && record.header.expires_at.is_some();
            dead += u64::from(live.is_none() || (may_lag && self.nodes[slot].disk.is_marked(&key)));
            held.insert(key, record.header);
        }
        let counts = up.store.counts();
        let live = held.len() as u64 - dead;
        if up.is_settled() && (counts.keys, counts.tombstones) != (live, dead) {
            let what = format!("node {slot} counts {counts:?}, not {live} and {dead}");
            audit.violated(None, &what);
        }
        held
    }

    /// Checks what a starting node has stored, before any peer sends it something.
    fn audit_start(&self, slot: usize) {
        let Some(up) = &self.nodes[slot].up else { return };
        lock(&self.audit).starts(slot, up.identity.node);
        // Without clients of the plan the auditor knows no request.
        if self.plan.load.clients > 0 {
            let held = self.audit_node(slot, up);
            lock(&self.audit).starts_whole(slot, &held);
        }
    }

    fn held_by(&self, node: &Node, key: &Key) -> Option<Header> {
        let up = node.up.as_ref()?;
        Some(up.store.record_now(key).expect("the disk can be read")?.header)
    }

    async fn audit_the_end(&self) {
        let keys = lock(&self.audit).keys();
        for node in &self.nodes {
            // a value may be dropped while the others are counted
            let mut attempts = 0;
            while !self.audit_what_is_kept(node, &keys).await {
                attempts += 1;
                assert!(attempts < 100, "the values of node {} never rest", node.slot);
            }
        }
    }

    /// Compares revisions and large values of a node with what it was asked to keep; answers
    /// whether no large value was freed meanwhile, so that they could be counted.
    async fn audit_what_is_kept(&self, node: &Node, keys: &BTreeSet<Key>) -> bool {
        let Some(up) = &node.up else { return true };
        let (kept, mut apart) = (node.disk.count(Family::Values), 0);
        for key in keys {
            let current = up.store.record_now(key).expect("the disk can be read");
            let revisions = up.store.history(key, usize::MAX, u64::MAX).await;
            let revisions = revisions.expect("the disk can be read");
            lock(&self.audit).recalled(node.slot, key, current.as_ref(), &revisions);
            let bodies = revisions.iter().filter_map(|revision| revision.body.as_ref());
            apart += bodies.filter(|body| body.len() >= BLOB_THRESHOLD_BYTES).count();
        }
        if kept != node.disk.count(Family::Values) {
            return false;
        }
        if kept != apart {
            let what = format!("node {} stores {kept} large values, not {apart}", node.slot);
            lock(&self.audit).violated(None, &what);
        }
        true
    }
}
