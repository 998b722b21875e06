//! Strong keys under the faults of a plan, with far nodes, changes of voters, lost disks and
//! recoveries.
//!
//! Clients on every node use a few keys that share a register. Afterwards each key's history must
//! be linearizable, all voters must vote, and every node's replica must equal the registers. Replay
//! a seed with `KVS_SIM_SEED=N cargo test --test sim strong::one_seed -- --ignored`. Every
//! fourth one also plays [`lists`].

mod checker;
pub mod clients;
pub mod edges;
#[path = "../support/history.rs"]
mod history;
mod lists;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kvs_core::model::{Content, Header, Key};
use kvs_core::proto::quorum::Voter;
use kvs_exemptions::{Exemption, judge};
use kvs_runtime::clock::Clock;
use kvs_store::QuorumView;
use kvs_store::repair::repair;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::client::lock;
use crate::faults::Action;
use crate::many::{self, Counts};
use crate::node::Up;
use crate::plan::{Event, Plan, pick};
use crate::topology::Location;
use crate::world::{World, in_virtual_time};
use clients::{Book, Client};

const STEP: Duration = Duration::from_millis(20);
/// How long the quorum may take to work again. A node claims its vote at most once a minute.
const HEAL: Duration = Duration::from_secs(240);

struct Run {
    world: World,
    rng: StdRng,
    book: Arc<Mutex<Book>>,
    /// The node that keeps its disk, so that some node always knows of the quorum.
    founder: usize,
    /// The chance in each step that an operator changes the voters.
    changes: f64,
    /// When an operator runs a recovery, whether or not it is needed.
    recovery: Option<Instant>,
    /// Whether at most one clock is wrong.
    is_timely: bool,
    /// Shared with a founding that is under way.
    founding: Arc<()>,
}

/// Adapts the plan of `seed`, and returns it with the slot of the founder.
fn draw_plan(seed: u64, rng: &mut StdRng, is_timely: bool) -> (Plan, usize) {
    let mut plan = Plan::draw_for_mesh(seed);
    let (founder, wrong) = (rng.random_range(0..plan.founders), rng.random_range(0..plan.nodes));
    plan.load.clients = 0;
    plan.mirrored = false;
    plan.events.retain(|(_, event)| match *event {
        // A cloned disk is not covered, and the other two only end the run early.
        Event::Cloned { .. } | Event::Left { .. } | Event::DaysPass => false,
        Event::Emptied { at, .. } | Event::SetBack { at, .. } | Event::CommitsLost { at, .. } => {
            at != founder
        }
        Event::ClockStep { at, .. } => at == wrong || !is_timely,
        _ => true,
    });
    for (slot, skew) in plan.skews.iter_mut().enumerate() {
        if is_timely && slot != wrong {
            *skew = 0;
        }
    }
    let far = *pick(rng, &[0.0, 0.0, 0.3]);
    let location = |_| {
        let millis = if rng.random_bool(far) { *pick(rng, &[20, 50, 150]) } else { 0 };
        Location { distance: Duration::from_millis(millis), ..Location::default() }
    };
    plan.topology.locations = (0..plan.nodes).map(location).collect();
    (plan, founder)
}

/// Whether a tombstone of another generation has replaced a register's `value` on some node, which
/// has then dropped the tombstone. This is the first of a recovery's known gaps in `src/design/quorum.md`.
fn is_lost_to_orphan(world: &World, key: &Key, value: &Header) -> bool {
    world.nodes.iter().filter_map(|node| node.disk.dropped(key)).any(|it| {
        it.content == Content::Tombstone
            && it.dot.actor != value.dot.actor
            && it.version > value.version
    })
}

/// Returns what happened, and a hash of it.
fn play(seed: u64) -> (Counts, String) {
    in_virtual_time(seed, async {
        let mut run = Run::new(seed);
        run.trouble().await;
        run.world.end_faults().await;
        run.restore_quorum().await;
        run.check_copies().await;
        run.check_histories();
        let mut counts = run.world.faults.clone();
        counts.extend(run.book().counts.clone());
        let forwarded =
            |up: &Up| up.metrics.quorum_attempts.get_or_create(&[("outcome", "forwarded")]).get();
        counts.insert("forwarded batches", run.world.up().map(forwarded).sum());
        (counts, run.world.network().trace())
    })
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed.wrapping_mul(41).wrapping_add(13));
        let is_timely = rng.random_bool(0.8);
        let (plan, founder) = draw_plan(seed, &mut rng, is_timely);
        let world = World::new(plan);
        let moment = world.start + world.plan.lasting.mul_f64(rng.random());
        let mut run = Self {
            founding: Arc::default(),
            book: Arc::new(Mutex::new(Book::new(world.start))),
            founder,
            changes: *pick(&mut rng, &[0.0, 0.003, 0.01, 0.05]),
            recovery: rng.random_bool(0.6).then_some(moment),
            is_timely,
            world,
            rng,
        };
        // A relayed write has to fit in the timeout, or nothing would ever happen.
        let Plan { noise, topology, .. } = &run.world.plan;
        let distance =
            topology.locations.iter().map(|location| location.distance).max().unwrap_or_default();
        let one_way = Duration::from_millis(noise.delay_ms_max) + 2 * distance;
        let timeout = Duration::from_millis(*pick(&mut run.rng, &[300, 1000, 5000]));
        run.world.common.config.quorum.timeout = timeout.max(10 * one_way);
        run
    }

    fn book(&self) -> std::sync::MutexGuard<'_, Book> {
        self.book.lock().expect("one thread")
    }

    /// Picks voters among the first `nodes`.
    fn draw_voters(&mut self, nodes: usize, with_founder: bool) -> Vec<String> {
        let mut slots: Vec<_> = (0..nodes).collect();
        slots.shuffle(&mut self.rng);
        slots.sort_by_key(|slot| !(with_founder && *slot == self.founder));
        slots.truncate(*pick(&mut self.rng, &[1, 2, 3, 3, 3, 3, 3, 4, 5, 5]));
        if let [slot] = slots[..] {
            self.note_sole_voter(slot);
        }
        slots.iter().map(|slot| format!("n{slot}")).collect()
    }

    /// A single voter's clock is the only one.
    fn note_sole_voter(&self, slot: usize) {
        let Plan { skews, events, .. } = &self.world.plan;
        let steps =
            |(_, event): &(_, Event)| matches!(event, Event::ClockStep { at, .. } if *at == slot);
        if skews[slot] != 0 || events.iter().any(steps) {
            self.book().early_expiry.get_or_insert(Exemption::SoleVoterClock);
        }
    }

    fn violated(&self, key: Option<&Key>, what: &str) -> ! {
        let views = self.world.up().map(|up| (up.identity.node, up.store.votes().view()));
        let views: Vec<_> = views.map(|view| format!("{view:?}")).collect();
        let what = format!("{what}\n{}\n{}", views.join("\n"), self.world.describe());
        lock(&self.world.audit).violated(key, &what)
    }

    /// Runs the faults, the clients and the operator for the plan's duration.
    async fn trouble(&mut self) {
        let World { start, plan, .. } = &self.world;
        let (start, plan) = (*start, plan.clone());
        self.book().early_expiry = (!self.is_timely).then_some(Exemption::SharedClockError);
        (0..plan.founders).for_each(|slot| self.world.start(slot));
        for (at, event) in plan.events {
            self.world.plan_at(start + at, Action::Begin(event));
        }
        let mut generations = BTreeMap::new();
        while Instant::now() < start + plan.lasting {
            let step_began = Instant::now();
            while let Some(entry) = self.world.agenda.first_entry()
                && entry.key().0 <= Instant::now()
            {
                let action = entry.remove();
                self.world.act(action).await;
                if let Action::Begin(Event::SetBack { at, .. }) = action {
                    self.give_new_id(at);
                }
            }
            self.found();
            self.start_clients();
            self.operate();
            self.world.check_panics();
            sleep(STEP).await;
            for up in self.world.up() {
                let now = up.store.votes().view().config.seed;
                if let Some(old) = generations.insert(up.identity.node, now).filter(|it| *it != now)
                {
                    self.book().note_departure(old, step_began);
                }
            }
        }
    }

    /// Does to a disk that was set back what `kvs restore` would do.
    fn give_new_id(&self, slot: usize) {
        let node = &self.world.nodes[slot];
        if node.up.is_none() && self.world.copies.contains_key(&slot) {
            let clock = Clock::from_source(node.clock.clone());
            repair(node.disk.as_ref(), &clock).expect("the disk is good");
        }
    }

    /// Asks the founder to begin the quorum, unless it has done so or is still trying.
    fn found(&mut self) {
        let up = self.world.nodes[self.founder].up.as_ref();
        if Arc::strong_count(&self.founding) > 1
            || up.is_none_or(|up| up.store.votes().view().config.exists())
        {
            return;
        }
        let names = self.draw_voters(self.world.plan.founders, true);
        // The founder is the only voter for a moment.
        self.note_sole_voter(self.founder);
        let up = self.world.nodes[self.founder].up.as_mut().expect("it is up");
        let (quorum, stop, founding) =
            (up.quorum.clone(), up.no_more.clone(), self.founding.clone());
        // Once the faults have ended, the clients have been stopped and no node will be.
        let stop = if stop.is_cancelled() { CancellationToken::new() } else { stop };
        up.spawn(async move {
            stop.run_until_cancelled(quorum.init(&names, true, || async { Ok(()) })).await;
            drop(founding);
        });
    }

    fn start_clients(&mut self) {
        let pause_ms_max = 5 * self.world.plan.load.pause_ms_max;
        for node in &mut self.world.nodes {
            let Some(up) = node.up.as_mut().filter(|up| up.clients.is_empty()) else { continue };
            for _ in 0..3 {
                let client = Client {
                    quorum: up.quorum.clone(),
                    store: up.store.clone(),
                    book: self.book.clone(),
                    rng: StdRng::from_rng(&mut self.rng),
                    pause_ms_max,
                    lists_all: true,
                };
                up.clients.spawn(client.run(up.no_more.clone()));
            }
        }
    }

    /// May start a change of voters or a recovery on a random node.
    fn operate(&mut self) {
        let recovers = self.recovery.take_if(|at| *at <= Instant::now()).is_some();
        if !recovers && !self.rng.random_bool(self.changes) {
            return;
        }
        let slot = self.rng.random_range(0..self.world.plan.nodes);
        let names = self.draw_voters(self.world.plan.nodes, recovers);
        self.world.report(format!("node {slot} is told to use {names:?} (recover: {recovers})"));
        let Some(up) = &mut self.world.nodes[slot].up else { return };
        let (quorum, book, stop) = (up.quorum.clone(), self.book.clone(), up.no_more.clone());
        let change = async move {
            let (kind, changed) = if recovers {
                ("recoveries", quorum.recover(&names, true, || async { Ok(()) }).await)
            } else {
                ("changes of voters", quorum.set_voters(&names).await)
            };
            book.lock().expect("one thread").count(kind, changed.is_ok());
        };
        up.spawn(async move { stop.run_until_cancelled(change).await.unwrap_or_default() });
    }

    /// Returns the configuration, once all nodes have the same one.
    fn common_view(&self) -> Option<QuorumView> {
        let views: Vec<_> = self.world.up().map(|up| up.store.votes().view()).collect();
        let is_common = views.iter().all(|it| it.config == views[0].config);
        views.into_iter().next().filter(|_| is_common)
    }

    /// Whether the disks that are left cannot make a majority.
    fn is_lost(&self, QuorumView { config, .. }: &QuorumView) -> bool {
        let ready = |voter: &Voter| {
            let up = self.world.up().find(|up| up.identity.node == voter.id)?;
            Some(up.store.votes().view().ready)
        };
        let left: Vec<_> = config.voters.iter().filter_map(ready).collect();
        let sources = config.previous.iter().filter_map(ready);
        let sources = sources.filter(|ready| ready + 1 >= config.epoch).count();
        let can_fetch = left.contains(&config.epoch) || 2 * sources > config.previous.len();
        // A founder may have been killed, or have had a wrong clock.
        !config.is_founded() || left.len() < config.needed() || !can_fetch
    }

    /// Waits until all voters vote. That must need no help, unless too many disks are gone.
    async fn restore_quorum(&mut self) {
        self.world.wait_until("all are alive", World::all_are_alive).await;
        let deadline = Instant::now() + HEAL;
        let mut healthy_since = Instant::now();
        // A change of voters that was in doubt may still take effect.
        while healthy_since.elapsed() < 4 * self.world.common.config.sync.interval {
            sleep(5 * STEP).await;
            self.world.check_panics();
            self.found();
            let view = self.common_view().filter(|it| it.config.exists());
            let votes = |voter: &Voter| {
                let is_it = |up: &&Up| up.identity.node == voter.id;
                self.world
                    .up()
                    .find(is_it)
                    .is_some_and(|up| up.store.votes().view().votes(up.identity.node))
            };
            if view.as_ref().is_some_and(|it| it.config.voters.iter().all(votes)) {
                continue;
            }
            if Instant::now() > deadline {
                self.violated(None, "not all voters vote");
            }
            if view.is_some_and(|it| self.is_lost(&it)) {
                self.recover().await;
            }
            healthy_since = Instant::now();
        }
    }

    async fn recover(&mut self) {
        let losses = ["emptied", "set back", "commits lost"];
        let is_founded = self.common_view().is_some_and(|it| it.config.is_founded());
        if is_founded && !losses.iter().any(|kind| self.world.faults.contains_key(kind)) {
            self.violated(None, "the quorum is lost, although no disk is");
        }
        let names = self.draw_voters(self.world.plan.nodes, true);
        self.world.report(format!("the quorum is lost, and is recovered with {names:?}"));
        let quorum = self.world.up().next().expect("all are up").quorum.clone();
        let recovered = quorum.recover(&names, true, || async { Ok(()) }).await;
        self.book().count("recoveries", recovered.is_ok());
    }

    /// Reads every key. All replicas must then come to agree with the registers.
    async fn check_copies(&mut self) {
        // Outlast every lifetime.
        sleep(2 * clients::LIFETIME_MAX).await;
        let keys = self.book().keys();
        let mut values = BTreeMap::new();
        for key in keys {
            let slot = self.rng.random_range(0..self.world.plan.nodes);
            let up = self.world.nodes[slot].up.as_ref().expect("all are up");
            let client = Client {
                quorum: up.quorum.clone(),
                store: up.store.clone(),
                book: self.book.clone(),
                rng: StdRng::from_rng(&mut self.rng),
                pause_ms_max: 0,
                lists_all: false,
            };
            match client.read_for_good(&key, HEAL).await {
                Ok(value) => values.insert(key, value),
                Err(error) => self.violated(Some(&key), &format!("cannot read {key}: {error}")),
            };
        }
        let copies_of = |world: &World, key: &Key| -> Vec<_> {
            let copies = world.up().map(|up| up.store.record_now(key).expect("a good disk"));
            let copies = copies.map(|record| record.map(|record| record.header));
            copies.map(|it| it.filter(|it| it.content != Content::Tombstone)).collect()
        };
        let deadline = Instant::now() + HEAL;
        for (key, value) in values {
            // A reader with a slow clock may still have seen a value that expires.
            let may_expire = value.as_ref().is_some_and(|it| it.expires_at.is_some());
            let is_right = |it: &Option<Header>| *it == value || (may_expire && it.is_none());
            let mut copies = copies_of(&self.world, &key);
            while !copies.iter().all(is_right) && Instant::now() < deadline {
                sleep(50 * STEP).await;
                copies = copies_of(&self.world, &key);
            }
            let is_hidden = copies.iter().all(Option::is_none)
                && value.as_ref().is_some_and(|it| is_lost_to_orphan(&self.world, &key, it));
            let exemptions = [(Exemption::OldVoters, is_hidden)];
            if let Err(what) = judge("a copy stays wrong", copies.iter().all(is_right), exemptions)
            {
                self.violated(Some(&key), &format!("{what}: {key} is {value:?}, not {copies:?}"));
            }
        }
        self.world.check_panics();
        self.world.up().for_each(|up| up.store.check_invariants(up.is_settled()));
    }

    fn check_histories(&self) {
        let violation = self.book().find_violation();
        if let Some((key, what)) = violation {
            self.violated(Some(&key), &what);
        }
    }
}

#[test]
fn a_few_fresh_seeds_are_linearizable() {
    many::play_seeds(0..6, play);
}

#[test]
#[ignore = "slow"]
fn fresh_seeds_are_linearizable() {
    let wanted = [
        ("writes", 20.0),
        ("rejections", 5.0),
        ("lists", 1.0),
        ("transactions", 1.0),
        ("forwarded batches", 1.0),
        ("distance", 0.05),
        ("recoveries", 0.05),
        ("writes in doubt", 0.1),
        ("changes of voters", 0.1),
    ];
    let play_all = |seed| {
        if seed % 4 == 0 {
            lists::play(seed);
        }
        play(seed).0
    };
    many::survey(6..40, play_all, &wanted);
}

#[test]
#[ignore = "slow"]
fn one_seed() {
    many::replay(&[0, 3, 4], |seed| (play(seed), (seed % 4 == 0).then(|| lists::play(seed))));
}
