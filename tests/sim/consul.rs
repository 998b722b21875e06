//! Consul's sessions and locks under cuts, kills, pauses, failing disks and wrong clocks.
//!
//! Clients call each node's real HTTP router, and `checker` judges the responses by the true time.
//! In the end all clients vanish, and the nodes must free their locks. No disk is lost here, since
//! `strong` covers that. Replay a seed with
//! `KVS_SIM_SEED=N cargo test --test sim consul::one_seed -- --ignored`.

mod checker;
mod client;
mod scripts;
mod workload;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kvs_core::model::{Content, Key};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::client::lock;
use crate::faults::Action;
use crate::many::Counts;
use crate::node::Api;
use crate::plan::{DAY, Event, Noise, Plan, pick};
use crate::world::{World, in_virtual_time};
use crate::{many, regressions};
use checker::{History, Lock};
use client::Client;
use workload::Actor;

const SECOND: Duration = Duration::from_secs(1);
const STEP: Duration = Duration::from_millis(50);
/// How long abandoned locks may stay. A key that reaches a node late waits for its routine sweep,
/// which comes every ten minutes.
const CLEANUP: Duration = Duration::from_secs(720);

/// If the number of nodes is even, the last one does not vote.
fn voters_among(nodes: usize) -> usize {
    if nodes.is_multiple_of(2) { nodes - 1 } else { nodes }
}

struct Cluster {
    world: World,
    /// The API of each node's latest process.
    apis: Arc<Mutex<BTreeMap<usize, Api>>>,
    history: Arc<Mutex<History>>,
}

impl Cluster {
    async fn start(plan: Plan) -> Self {
        let nodes = plan.nodes;
        let mut world = World::new(plan);
        (0..nodes).for_each(|slot| world.start(slot));
        world.agree().await;
        let names: Vec<_> = (0..voters_among(nodes)).map(|slot| format!("n{slot}")).collect();
        let quorum = world.up().next().expect("all are up").quorum.clone();
        quorum.init(&names, false, || async { Ok(()) }).await.expect("all are up");
        let mut cluster = Self { world, apis: Arc::default(), history: Arc::default() };
        cluster.pass(3 * SECOND).await;
        cluster
    }

    fn client(&self, slot: usize) -> Client {
        Client {
            slot,
            stall: None,
            start: self.world.start,
            apis: self.apis.clone(),
            history: self.history.clone(),
            audit: self.world.audit.clone(),
        }
    }

    /// Lets time pass, with the faults and restarts that are due.
    async fn pass(&mut self, span: Duration) {
        let end = Instant::now() + span;
        while Instant::now() < end {
            while let Some(entry) = self.world.agenda.first_entry()
                && entry.key().0 <= Instant::now()
            {
                let action = entry.remove();
                self.world.act(action).await;
            }
            self.find_apis();
            self.world.check_panics();
            sleep(STEP).await;
        }
    }

    fn find_apis(&self) {
        let mut apis = self.apis.lock().expect("one thread");
        apis.retain(|_, api| !api.ended.is_cancelled());
        for node in &self.world.nodes {
            if let Some(up) = &node.up {
                apis.entry(node.slot).or_insert_with(|| up.api());
            }
        }
    }

    fn violated(&self, key: Option<&Key>, what: &str) -> ! {
        lock(&self.world.audit).violated(key, what)
    }

    fn check_history(&self) -> Counts {
        self.world.check_panics();
        let verdict = self.history.lock().expect("one thread").check();
        verdict.unwrap_or_else(|(lock, what)| self.violated(Some(&lock.key()), &what))
    }

    /// Finds a session or a locked key on any disk. A read through the API would free the key.
    fn leftover(&self) -> Option<Key> {
        let mut records = self.world.nodes.iter().flat_map(|node| node.disk.records());
        let found = records.find(|(key, header)| match &header.content {
            Content::Value { content_type, .. } => {
                key.as_str().starts_with("strong/.consul/sessions/")
                    || content_type.as_str().contains("consul-session")
            }
            Content::Tombstone => false,
        });
        found.map(|(key, _)| key)
    }

    /// Without any request, all sessions must go. A newcomer must then get each lock.
    async fn check_cleanup(&mut self, within: Duration) {
        let deadline = Instant::now() + within;
        while let Some(key) = self.leftover() {
            if Instant::now() > deadline {
                self.violated(Some(&key), &format!("{key} outlasts its client"));
            }
            self.pass(SECOND).await;
        }
        for lock in Lock::ALL {
            // A write that was in doubt can still surface, and nodes may still be reconnecting.
            while self.client(0).take(lock, Duration::ZERO).await.is_none() {
                if Instant::now() > deadline {
                    self.violated(Some(&lock.key()), "nobody can take an abandoned lock");
                }
                self.pass(SECOND).await;
            }
        }
    }
}

/// A plan without faults or other clients.
fn calm(nodes: usize) -> Plan {
    let mut plan = Plan { tombstones_kept: DAY, ..regressions::plan(nodes, []) };
    plan.load.clients = 0;
    plan
}

fn draw_plan(seed: u64, rng: &mut StdRng, has_many_wrong_clocks: bool) -> Plan {
    let mut plan = Plan {
        seed,
        lasting: 90 * SECOND,
        push: rng.random_bool(0.8),
        synced: rng.random_bool(0.8),
        tombstones_kept: *pick(rng, &[4 * SECOND, DAY]),
        ..calm(*pick(rng, &[3, 3, 3, 4, 5]))
    };
    let wrong = rng.random_range(0..plan.nodes);
    plan.events = plan.draw_events(rng);
    plan.events.retain_mut(|(_, event)| match event {
        Event::Emptied { .. }
        | Event::Copied { .. }
        | Event::SetBack { .. }
        | Event::Cloned { .. }
        | Event::CommitsLost { .. }
        | Event::Left { .. } => false,
        Event::DaysPass => has_many_wrong_clocks,
        Event::ClockStep { at, .. } if !has_many_wrong_clocks => {
            *at = wrong;
            true
        }
        _ => true,
    });
    plan
}

/// Whether the clocks of most voters jump by a minute or more. Each jump back is undone by one ahead.
fn most_clocks_jump(plan: &Plan) -> bool {
    let jumps = |slot: &usize| {
        plan.events.iter().any(|(_, event)| match *event {
            Event::ClockStep { at, by_us } => at == *slot && by_us.abs() >= 60_000_000,
            Event::DaysPass => true,
            _ => false,
        })
    };
    let voters = voters_among(plan.nodes);
    (0..voters).filter(jumps).count() > voters / 2
}

/// Returns what happened, and a hash of all traffic.
fn play(seed: u64) -> (Counts, String) {
    in_virtual_time(seed, async {
        let mut rng = StdRng::seed_from_u64(seed.wrapping_mul(43).wrapping_add(17));
        let has_many_wrong_clocks = rng.random_bool(0.25);
        let plan = draw_plan(seed, &mut rng, has_many_wrong_clocks);
        let mut cluster = Cluster::start(plan.clone()).await;
        cluster.history.lock().expect("one thread").may_cut_delays = most_clocks_jump(&plan);
        cluster.world.network().set_noise(Noise::draw(&mut rng));
        for (at, event) in plan.events {
            cluster.world.plan_after(at, Action::Begin(event));
        }
        let mut actors = JoinSet::new();
        for lock in Lock::ALL {
            let delay = *pick(&mut rng, &[0, 2, 2, 7]) * SECOND;
            for _ in 0..3 {
                actors.spawn(Actor::new(&cluster, lock, &mut rng).contend(delay));
            }
            actors.spawn(Actor::new(&cluster, lock, &mut rng).meddle());
        }
        cluster.pass(plan.lasting).await;
        actors.shutdown().await;
        cluster.world.end_faults().await;
        cluster.check_cleanup(CLEANUP).await;
        let mut counts = cluster.check_history();
        counts.insert("seconds", cluster.world.start.elapsed().as_secs());
        counts.extend(cluster.world.faults.clone());
        (counts, cluster.world.network().trace())
    })
}

#[test]
#[ignore = "slow"]
fn a_few_fresh_seeds_keep_the_promises() {
    many::play_seeds(0..2, play);
}

#[test]
#[ignore = "slow"]
fn fresh_seeds_keep_the_promises() {
    let wanted = [
        ("grants", 10.0),
        ("refusals", 20.0),
        ("renewals", 20.0),
        ("reads", 20.0),
        ("errors", 5.0),
        ("stalls", 5.0),
        ("takeovers after a release", 1.0),
        ("takeovers after a destroy", 1.0),
        ("takeovers after an expiry", 0.5),
        ("isolated", 0.1),
        ("killed", 0.1),
        ("paused", 0.1),
        ("clock step", 0.1),
    ];
    many::survey(2..12, |seed| play(seed).0, &wanted);
}

#[test]
#[ignore = "slow"]
fn one_seed() {
    many::replay(&[1, 2], play);
}
