//! Runs a plan and audits the nodes at every step.

mod checks;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kvs_core::model::{CaHash, Content, Header, Key, MemberState, Timestamp, Version};
use kvs_core::proto::context::SITE_RUNS_MAX;
use kvs_core::proto::reconcile::SessionLimits;
use kvs_core::proto::secret::Secret;
use kvs_runtime::clock::Source as _;
use kvs_runtime::config::Config;
use kvs_server::node::StopReason;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::audit::{Audit, Replay, Rules, Tally as Audited};
use crate::client::{Client, lock, look};
use crate::clock::SimClock;
use crate::consistency::Checks;
use crate::disk::{Disk, Host, Journal};
use crate::faults::Action;
use crate::many::Counts;
use crate::mirror::Mirror;
use crate::network::{Network, Tally};
use crate::node::{BOOTSTRAP_WAIT, Common, Node, Source, Up};
use crate::panics;
use crate::plan::{DAY, Plan};
use crate::timeline::Timeline;

/// How often the auditor checks all nodes.
const STEP: Duration = Duration::from_millis(500);
/// Only every nth check rereads everything, because that is expensive.
const THOROUGH_EVERY: u64 = 4;
/// Virtual time allowed for convergence: a suspicion timeout, dial backoff and a few sessions.
const AGREE: Duration = Duration::from_secs(90);
/// How long they must then stay unchanged.
const STAY: Duration = Duration::from_secs(10);

/// Tiny limits that make small data sets exercise sketches and deferred values.
const SMALL: SessionLimits = SessionLimits {
    listed_max: 4,
    sketched_min: 4,
    sketched_max: 64,
    blocks_max: 4,
    header_only_bytes_min: 64,
    ..SessionLimits::STANDARD
};

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// A hash of everything that happened.
    pub trace: String,
    /// The auditor's coverage counters.
    pub audited: Audited,
    /// The checks of atomic visibility.
    pub checks: Checks,
    /// Acknowledged writes reported as having lost to a concurrent write.
    pub lost_merges: u64,
    /// Network statistics.
    pub network: Tally,
    /// How many times each kind of fault took place, and the features of the topology.
    pub faults: BTreeMap<&'static str, u64>,
    /// Number of initial syncs that were verified.
    pub waits_ended: u64,
    /// Number of events that watchers received.
    pub watched: u64,
}

impl Outcome {
    pub fn counts(self) -> Counts {
        let Self { audited, network, mut faults, .. } = self;
        faults.extend([
            ("acknowledged requests", audited.acked),
            ("swaps", audited.swapped),
            ("transactions", audited.txns),
            ("transactions checked", self.checks.atomic),
            ("foreseen results", audited.foreseen),
            ("repeated responses", audited.repeated),
            ("outcomes learned from a retry", audited.resolved),
            ("mismatched retries", audited.mismatched),
            ("retries that were already stored", audited.already_stored),
            ("expired values", audited.expired),
            ("dropped records", audited.dropped),
            ("values let go", audited.let_go),
            ("restamps", audited.restamped),
            ("revisions", audited.revisions),
            ("watched changes", self.watched),
            ("initial syncs", self.waits_ended),
            ("runs with a lost merge", self.lost_merges.min(1)),
            ("runs with lost packets", network.lost.min(1)),
            ("runs with duplicate packets", network.duplicated.min(1)),
            ("packets in full queues", network.overflowed),
            ("broken connections", network.broken),
        ]);
        faults
    }
}

pub struct World {
    pub plan: Plan,
    pub common: Common,
    pub nodes: Vec<Node>,
    /// Saved disk copies and their histories.
    pub copies: BTreeMap<usize, (Disk, Replay)>,
    /// Total time skipped by advancing all clocks.
    pub skipped_us: i64,
    pub audit: Arc<Mutex<Audit>>,
    pub rng: StdRng,
    pub start: Instant,
    pub faults: BTreeMap<&'static str, u64>,
    /// Pending actions, ordered by time and then by insertion.
    pub agenda: BTreeMap<(Instant, u64), Action>,
    pub decided: u64,
    /// Whether the cluster has had time to settle since the last fault.
    has_rested: bool,
    /// Number of initial syncs that were verified.
    waits_ended: RefCell<u64>,
}

/// Runs a plan to completion.
///
/// # Panics
/// On a violation. The message includes the timeline.
pub fn run(plan: Plan) -> Outcome {
    // Create the world inside the runtime so that it uses virtual time.
    in_virtual_time(plan.seed, async { World::new(plan).run().await })
}

/// Runs `work` on one thread in virtual time.
pub fn in_virtual_time<T>(seed: u64, work: impl Future<Output = T>) -> T {
    panics::watch();
    let mut builder = tokio::runtime::Builder::new_current_thread();
    // tokio wakes the waiters of a `watch` channel in a random order.
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    let runtime = builder.enable_time().start_paused(true).build().expect("a runtime");
    let guard = SeedOnPanic(seed);
    let outcome = runtime.block_on(work);
    drop(guard);
    outcome
}

struct SeedOnPanic(u64);

impl Drop for SeedOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "seed {0}: KVS_SIM_SEED={0} cargo test --test sim one_seed -- --include-ignored",
                self.0
            );
        }
    }
}

impl World {
    pub fn new(plan: Plan) -> Self {
        // Use a separate generator so that a saved plan replays identically.
        let mut rng = StdRng::seed_from_u64(!plan.seed);
        let start = Instant::now();
        let mut entropy = [0; 64];
        rng.fill_bytes(&mut entropy);
        let mut config = Config::defaults().expect("valid defaults");
        config.clustering_enabled = true;
        config.sync.interval = Duration::from_secs(2);
        config.sync.bootstrap_wait = BOOTSTRAP_WAIT;
        config.sync.push = plan.push;
        config.sync.clock_drift_max = plan.clock_drift_max;
        config.limits.idempotency_bytes_max = plan.idempotency_bytes_max;
        config.revision_history_depth = plan.history_depth;
        config.storage.tombstones_kept = plan.tombstones_kept;
        config.storage.dead_bytes_max = plan.dead_bytes_max;
        config.gossip.seeds = plan.topology.seeds().into_iter().take(plan.founders).collect();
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
            tombstones_kept: plan.tombstones_kept,
            is_short_of_room: plan.dead_bytes_max <= 1 << 20,
            forgets_members: plan.forgets_members(),
            history_depth: plan.history_depth,
        };
        let common = Common {
            push_queue_max: plan.push_queue_max,
            network: Network::new(
                rng.random(),
                plan.noise.clone(),
                plan.topology.clone(),
                plan.nodes,
            ),
            config,
            limits: if plan.seed.is_multiple_of(2) { SMALL } else { SessionLimits::STANDARD },
            site_runs_max: if plan.seed.is_multiple_of(2) { 4 } else { SITE_RUNS_MAX },
            secret: watch::Sender::new(Secret::from_entropy(entropy)),
            authorities: watch::Sender::new(vec![CaHash::default()]),
            topology: plan.topology.clone(),
        };
        let mut timeline = Timeline::new(start);
        timeline.add(None, format!("{plan:?}"));
        let audit = Arc::new(Mutex::new(Audit::new(timeline, clocks, journal, rules)));
        let faults = plan.topology.features().into_iter().map(|feature| (feature, 1)).collect();
        let (agenda, copies) = (BTreeMap::new(), BTreeMap::new());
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

    /// Adds a node or network event to the trace and the timeline.
    pub fn report(&self, text: String) {
        self.network().note(&text);
        lock(&self.audit).timeline.add(None, text);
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
        let checks = audit.consistency.checks.clone();
        Outcome { trace, audited, checks, lost_merges, network, faults, waits_ended, watched }
    }

    /// Runs the faults and clients for the plan's duration.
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

    /// Stops the nodes that have left the cluster.
    fn end_leavers(&mut self) {
        for slot in 0..self.plan.nodes {
            if let Some(Ok(StopReason::Left)) = self.nodes[slot].up.as_ref().and_then(Up::exit) {
                self.take_down(slot);
                self.report(format!("node {slot} has left"));
                *self.faults.entry("left in order").or_default() += 1;
                if Instant::now() < self.start + self.plan.lasting {
                    self.plan_after(self.nodes[slot].absence, Action::Start(slot));
                } else {
                    self.start_with(slot, 0);
                }
            }
        }
    }

    /// Clears all faults. Running nodes are not restarted, since they must recover on their own.
    pub async fn end_faults(&mut self) {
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

    /// Returns how long the nodes may take to agree.
    fn patience(&self) -> Duration {
        AGREE + self.transfer_time()
    }

    /// Returns how long the slowest link takes for what may be waiting to cross it.
    fn transfer_time(&self) -> Duration {
        let Some(rate) = self.plan.topology.slowest() else { return Duration::ZERO };
        let reports: BTreeMap<_, _> = self.nodes.iter().flat_map(checks::report_records).collect();
        let reported: u64 = reports.values().map(|header| header.content.size()).sum();
        // The node may have to send all of its data to every other.
        let bytes = self.plan.load.stored_bytes() + reported as usize;
        2 * rate.queue + rate.time(bytes * (self.plan.nodes - 1))
    }

    /// Waits until the nodes are `done`; returns how long that took.
    pub async fn wait_until(&mut self, what: &str, done: impl Fn(&Self) -> bool) -> Duration {
        let began = Instant::now();
        while !done(self) {
            self.check_panics();
            self.end_leavers();
            lock(&self.audit).follow_commits();
            if began.elapsed() > AGREE && began.elapsed() > self.patience() {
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

    /// Checks that converged nodes keep their values and stop transferring records.
    pub async fn stay(&mut self) {
        let dropped = self.dropped();
        // Let in-flight transfers finish. Records sent by a node that then lost its disk may still
        // reach some peers and need a session to reach the rest.
        tokio::time::sleep(STAY / 2 + self.transfer_time()).await;
        self.wait_until("all are reached", |it| it.all_agree() && it.all_are_reached()).await;
        // Offers that were queued before can still name values that a session has brought since.
        for moves_max in [u64::MAX; 5].into_iter().chain([0]) {
            let moved = self.records_moved();
            self.rest(dropped, moves_max).await;
            if self.records_moved() == moved {
                break;
            }
        }
    }

    /// Checks for a while that the nodes keep their values, and move at most this many records.
    async fn rest(&mut self, dropped: u64, moves_max: u64) {
        let (moved, end) = (self.records_moved(), Instant::now() + STAY);
        let then = self.nodes[0].clock.now().plus(STAY);
        let before = self.live_at(&self.nodes[0], then);
        while Instant::now() < end {
            self.check_panics();
            let agree = self.all_hold_the_same() || !self.up().all(Up::is_settled);
            let moves = self.records_moved() - moved;
            // Nodes drop dead records at different times.
            let rests = (agree && moves <= moves_max) || self.dropped() > dropped;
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

    /// Returns whether no node reports a running peer as unreachable.
    fn all_are_reached(&self) -> bool {
        self.up().all(|up| {
            let peers = up.peers.borrow();
            let is_well = |id| peers.get(&id).is_none_or(|peer| peer.error.is_none());
            self.up().all(|other| is_well(other.identity.node))
        })
    }

    /// Returns the node's values that will still be live at time `then`.
    fn live_at(&self, node: &Node, then: Timestamp) -> BTreeMap<Key, Version> {
        let live = |key: Key| {
            let header = self.held_by(node, &key).filter(|header| header.is_live(then))?;
            Some((key, header.version))
        };
        lock(&self.audit).keys().into_iter().filter_map(live).collect()
    }

    /// Skips ahead by days and waits until every node has dropped its dead records.
    async fn wait_until_the_dead_are_gone(&mut self) {
        let (now, keys) = (self.nodes[0].clock.now(), lock(&self.audit).keys());
        self.report("days pass".to_owned());
        self.pass_days();
        // The new time has to last, and simulating a whole day would take too long.
        if self.plan.tombstones_kept == DAY {
            return self.stay().await;
        }
        // Future-dated records that two wrong clocks agreed on are not due yet.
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
            // Try again later, as a supervisor would.
            self.plan_at(Instant::now() + STEP, Action::Start(slot));
            return;
        }
        // None of its tasks has run yet.
        if let Some(salvage) = node.disk.take_loss() {
            lock(&self.audit).disk_damaged(slot, salvage);
        }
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

    /// Snapshots the other nodes, if this one needs an initial sync and they are all serving.
    fn sources(&self, slot: usize) -> Vec<Source> {
        let waits = |up: &&Up| *up.syncing.borrow();
        if self.nodes[slot].up.as_ref().filter(waits).is_none() {
            return Vec::new();
        }
        let keys = lock(&self.audit).keys();
        let source = |node: &Node| {
            // Sessions cannot see commits that have not been published yet.
            let up = node.up.as_ref().filter(|up| !waits(up) && up.is_settled())?;
            if !node.disk.is_readable() {
                return None;
            }
            // Future-dated records may be restamped.
            let lasts =
                |header: &Header| header.version.timestamp <= up.store.clocks().high_water();
            let version =
                |key: &Key| Some((key.clone(), self.held_by(node, key).filter(lasts)?.version));
            let held = keys.iter().filter_map(version).collect();
            Some(Source { id: up.identity.node, process: up.metrics.clone(), held })
        };
        let others = self.nodes.iter().filter(|node| node.slot != slot && node.up.is_some());
        // A node that is not serving yet could still become the source of the initial sync.
        others.map(source).collect::<Option<_>>().unwrap_or_default()
    }

    /// Checks that the initial sync copied everything from at least one source. Applies only if the
    /// sources have not restarted and the node saw them all serving.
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
        self.common.network.detach(slot);
        was_up
    }

    pub fn check_panics(&self) {
        if panics::seen() {
            lock(&self.audit).violated(None, "a task of a node has panicked, see above");
        }
        // A node must survive a storage failure.
        if self.up().any(Up::has_ended) {
            lock(&self.audit).violated(None, "the writer of a node has ended");
        }
        if let Some(error) = self.up().find_map(|up| up.exit()?.as_ref().err()) {
            lock(&self.audit).violated(None, &format!("a node has exited: {error}"));
        }
    }

    pub fn up(&self) -> impl Iterator<Item = &Up> {
        self.nodes.iter().filter_map(|node| node.up.as_ref())
    }

    /// Returns whether all nodes are serving, see each other and have the same records.
    fn all_agree(&self) -> bool {
        self.up().all(|up| up.serves() && up.is_settled())
            && self.all_hold_the_same()
            && self.all_are_alive()
    }

    /// Returns whether every running node shows every other as alive.
    pub fn all_are_alive(&self) -> bool {
        let is_seen = |id| self.up().all(|up| up.sees(id) == Some(MemberState::Alive));
        self.up().all(|up| is_seen(up.identity.node))
    }

    fn all_hold_the_same(&self) -> bool {
        let print = |node: &Node| node.up.as_ref().map(|up| up.store.fingerprint());
        let prints: Vec<_> = self.nodes.iter().map(print).collect();
        prints.iter().all(|print| print.is_some() && *print == prints[0])
    }

    /// Returns whether every mirror matches its node.
    fn mirrors_are_equal(&self) -> bool {
        let keys = lock(&self.audit).keys();
        self.nodes.iter().all(|node| {
            let (Some(mirror), Some(up)) = (&node.mirror, &node.up) else { return true };
            let shown = |key: &Key| Some((key.clone(), look(&up.store, key)?.1?.version));
            mirror.is_equal(&keys.iter().filter_map(shown).collect())
        })
    }

    pub fn describe(&self) -> String {
        let name = |node: &Node| Some((node.up.as_ref()?.identity.node, node.name.clone()));
        let names: BTreeMap<_, _> = self.nodes.iter().filter_map(name).collect();
        let describe = |node: &Node| match &node.up {
            Some(up) => {
                let (counts, syncing) = (up.store.counts(), *up.syncing.borrow());
                let sees: Vec<_> = names.iter().map(|(id, name)| (name, up.sees(*id))).collect();
                let peers = up.peers.borrow();
                let errors: Vec<_> =
                    peers.iter().map(|(id, it)| (names.get(id), it.reach, &it.error)).collect();
                format!(
                    "node {}: {counts:?}, syncing: {syncing}, waits for {:?}, sees {sees:?}, \
                     errors {errors:?}, high {:?}",
                    node.slot,
                    up.waits_for.borrow(),
                    up.store.clocks().high_water()
                )
            }
            None => format!("node {} is down", node.slot),
        };
        let mut lines: Vec<_> = self.nodes.iter().map(describe).collect();
        let versions = |key: &Key| {
            let readable = self.nodes.iter().filter(|node| node.disk.is_readable());
            let held = readable.map(|node| self.held_by(node, key));
            held.map(|held| held.map(|header| header.version)).collect::<Vec<_>>()
        };
        let shown = lock(&self.audit).keys().into_iter().map(|key| (versions(&key), key));
        let differ = shown.filter(|(held, _)| held.windows(2).any(|pair| pair[0] != pair[1]));
        lines.extend(differ.map(|(held, key)| format!("they differ on {key}: {held:?}")));
        lines.join("\n")
    }
}
