//! Faults that never heal, as in
//! [TigerBeetle's liveness mode](https://tigerbeetle.com/blog/2023-07-06-simulation-testing-for-liveness).
//!
//! After a spell of ordinary faults, a majority of the voters becomes healthy: the *core*. Each
//! other member gets a lasting fault, and whatever exits is restarted. The core and a site must then
//! serve, agree with the quorum, notify their watchers and have all the data for a backup.
//!
//! In one run of four, most members share a fault instead. If that only slows them down, and a round
//! fits into the timeout, they must go on serving. Otherwise a node may fail, but has to say why.
//! In one run of eight, a voter has to [catch up](catch_up) over a poor link.
//!
//! A node that passes a health check must serve what the check stands for, and the strong keys must
//! always be linearizable. Replay a seed with
//! `KVS_SIM_SEED=N cargo test --test sim liveness::one_seed -- --ignored`.

mod catch_up;
mod checks;
mod duplicates;
mod faults;
mod restarts;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kvs_cluster::site::SiteChange;
use kvs_core::model::{CaHash, Prefix, SiteKey};
use kvs_core::proto::secret::Secret;
use kvs_core::proto::site::Join;
use kvs_exemptions::{Exemption, judge};
use kvs_server::node::NodeError;
use kvs_store::Lifetime;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::client::lock;
use crate::disk::{Disk, Host, Journal};
use crate::faults::Action;
use crate::mirror::Mirror;
use crate::node::{Install, Up};
use crate::plan::{DAY, Event, Noise, Plan, pick};
use crate::strong::clients::{Book, Client};
use crate::strong::edges::put;
use crate::topology::Location;
use crate::world::{World, in_virtual_time};
use crate::{many, regressions};
use faults::Fault;

const SECOND: Duration = Duration::from_secs(1);
const STEP: Duration = Duration::from_millis(100);
/// `RestartSec` in the systemd unit.
const RESTART_AFTER: Duration = Duration::from_secs(2);
/// How long the core may take to get used to the others' faults.
const GRACE: Duration = Duration::from_secs(40);

type Counts = many::Counts<String>;

/// The founders are the members. After them come a site and a spare machine.
struct Run {
    world: World,
    rng: StdRng,
    voters: usize,
    site: Option<Install>,
    faults: BTreeMap<usize, Fault>,
    /// When the supervisor starts each node, and when each that keeps crashing does so next.
    starts: BTreeMap<usize, Instant>,
    crashes: BTreeMap<usize, Instant>,
    /// What the clients of the strong keys were told. They run on every member while `has_clients`.
    book: Arc<Mutex<Book>>,
    has_clients: bool,
    /// Cancelled if a sick member has met a duplicate first, and has therefore rejected the original.
    /// The core has then lost a member, so nothing more is demanded of it.
    locked_out: CancellationToken,
    counts: Counts,
}

impl Drop for Run {
    fn drop(&mut self) {
        // The network and the hubs refer to each other, and would never be freed.
        (0..self.world.plan.nodes).for_each(|slot| self.world.network().detach(slot));
    }
}

fn play(seed: u64) -> (Counts, String) {
    in_virtual_time(seed, async {
        let mut run = Run::found(seed).await;
        run.passing_faults().await;
        let keys = run.write_through_each_member().await;
        let mut sick: Vec<_> = (0..run.voters).collect();
        sick.shuffle(&mut run.rng);
        if seed.is_multiple_of(4) {
            sick.truncate(*pick(&mut run.rng, &[run.voters / 2 + 1, run.voters]));
            sick.extend(run.voters..run.members());
            let fault = Fault::draw(&mut run.rng);
            run.share_fault(sick, fault, &keys).await;
        } else if seed % 8 == 7 {
            let absence = catch_up::Absence::draw(&mut run.rng);
            run.check_catch_up(absence, &keys).await;
        } else {
            sick.truncate(run.voters / 2);
            sick.extend((run.voters..run.members()).filter(|_| run.rng.random_bool(0.3)));
            let locked_out = run.locked_out.clone();
            let judged = locked_out.run_until_cancelled(async {
                run.lasting_faults(sick).await;
                run.check_progress(&keys).await;
                run.check_health_checks(&keys[1]).await;
            });
            let is_judged = judged.await.is_some();
            let exemptions = [(Exemption::DuplicateFirst, locked_out.is_cancelled())];
            judge("a healthy member is locked out", is_judged, exemptions)
                .expect("it was cancelled");
        }
        if !run.counts.contains_key("Duplicate") && !run.reports_of_copies().is_empty() {
            run.violated("a voter is reported as copied, but there was no duplicate");
        }
        if let Some((key, what)) = run.book().find_violation() {
            lock(&run.world.audit).violated(Some(&key), &what);
        }
        (run.counts.clone(), run.world.network().trace())
    })
}

impl Run {
    /// Starts the members, the quorum and the site. If the number of members is even, one does not
    /// vote.
    async fn found(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed.wrapping_mul(47).wrapping_add(19));
        let founders = *pick(&mut rng, &[3, 3, 4, 4, 5]);
        let mut plan = Plan {
            seed,
            founders,
            tombstones_kept: DAY,
            lasting: 10 * SECOND,
            ..regressions::plan(founders + 2, [])
        };
        plan.load.clients = 0;
        let mut world = World::new(plan);
        for node in &mut world.nodes {
            // The auditor of local keys has runs of its own, and knows neither sites nor duplicates.
            let host = Host { journal: Journal::default(), ..node.disk.host.clone() };
            node.disk = Arc::new(Disk::new(host));
            node.mirror = Some(Mirror::default());
        }
        let mut run = Self {
            book: Arc::new(Mutex::new(Book::new(world.start))),
            voters: founders - (founders + 1) % 2,
            starts: (0..founders).map(|slot| (slot, world.start)).collect(),
            world,
            rng,
            site: None,
            faults: BTreeMap::new(),
            crashes: BTreeMap::new(),
            has_clients: true,
            locked_out: CancellationToken::new(),
            counts: Counts::new(),
        };
        run.pass(STEP).await;
        run.await_health().await;
        let names: Vec<_> = (0..run.voters).map(|slot| format!("n{slot}")).collect();
        run.up(0).quorum.init(&names, false, || async { Ok(()) }).await.expect("all are up");
        run.add_site().await;
        run
    }

    async fn add_site(&mut self) {
        let (name, secret) = ("shop".to_owned(), self.rng.random());
        let change = SiteChange {
            key: Some(SiteKey(secret)),
            write: ["local", "strong/probes"].iter().map(|it| Prefix::parse(it).ok()).collect(),
            ..SiteChange::default()
        };
        let hub = self.up(0).hub.clone().expect("it is a member");
        hub.put(&self.up(0).store, &name, change).await.expect("a valid site");
        let record = hub.site(&name).await.expect("it was added").record;
        let (cluster, hubs) =
            (self.world.common.secret.borrow().cluster_id(), hub.hubs_for(&record));
        let authorities = vec![CaHash::default()];
        let join = Join { name, id: record.id, cluster, secret, hubs, authorities };
        self.site = Some(Install { join, is_metered: false });
        self.start_at(self.members(), SECOND);
    }

    fn members(&self) -> usize {
        self.world.plan.founders
    }

    fn spare(&self) -> usize {
        self.members() + 1
    }

    /// The member that the site is connected to.
    fn hub(&self) -> usize {
        let name = self.up(self.members()).site.as_ref().and_then(|site| site.status().hub);
        (0..self.members()).find(|slot| name == Some(format!("n{slot}"))).expect("it has a hub")
    }

    /// The members without a lasting fault.
    fn core(&self) -> Vec<usize> {
        (0..self.members()).filter(|slot| !self.faults.contains_key(slot)).collect()
    }

    fn up(&self, slot: usize) -> &Up {
        let up = self.world.nodes[slot].up.as_ref();
        up.unwrap_or_else(|| self.violated(&format!("node {slot} is healthy, but is not running")))
    }

    fn book(&self) -> std::sync::MutexGuard<'_, Book> {
        self.book.lock().expect("one thread")
    }

    fn count(&mut self, kind: &str) {
        *self.counts.entry(kind.to_owned()).or_default() += 1;
    }

    fn violated(&self, what: &str) -> ! {
        let site = self.world.up().find_map(|up| Some(up.site.as_ref()?.status()));
        let what = format!("{what}\n{:?}\n{site:?}\n{}", self.faults, self.world.describe());
        lock(&self.world.audit).violated(None, &what)
    }

    /// Plays faults that heal and cost no disk, so that the lasting ones meet a used cluster.
    async fn passing_faults(&mut self) {
        let plan = Plan { nodes: self.members(), ..self.world.plan.clone() };
        for (at, event) in plan.draw_events(&mut self.rng) {
            use Event::{CommitFails, Halves, Isolated, Killed, OneWay, Paused, Slow, Stopped};
            if let CommitFails { .. }
            | Halves { .. }
            | Isolated { .. }
            | Killed { .. }
            | OneWay { .. }
            | Paused { .. }
            | Slow { .. }
            | Stopped { .. } = event
            {
                self.world.plan_after(at, Action::Begin(event));
            }
        }
        self.world.network().set_noise(Noise::draw(&mut self.rng));
        // Node 0's pushes then come later than the news that the others pass on.
        for far in (2..self.members()).filter(|_| plan.seed % 3 == 2) {
            self.world.network().set_delay((0, far), 6 * STEP);
        }
        while !self.world.agenda.is_empty() {
            self.pass(SECOND).await;
        }
        self.world.network().heal();
        self.world.nodes.iter().for_each(|node| node.disk.heal());
        self.await_health().await;
    }

    async fn await_health(&mut self) {
        let is_well = |run: &Self| {
            let is_connected = |up: &Up| {
                let peers = up.peers.borrow();
                peers.values().filter(|it| it.last_sync_at.is_some() && it.error.is_none()).count()
            };
            let is_ready = |up: &Up| up.serves() && is_connected(up) + 1 == run.members();
            (0..run.members()).all(|slot| run.world.nodes[slot].up.as_ref().is_some_and(is_ready))
        };
        self.until("all members are well", |run| (!is_well(run)).then(String::new)).await;
    }

    /// Makes the `sick` members so for good. Meanwhile an operator may rotate the gossip key, restart
    /// a healthy member, or start a duplicate of one by mistake.
    async fn lasting_faults(&mut self, sick: Vec<usize>) {
        for slot in sick {
            let fault = Fault::draw(&mut self.rng);
            self.inject(slot, fault);
        }
        let core = self.core();
        let chosen = *pick(&mut self.rng, &core);
        let has_duplicate = self.rng.random_bool(0.2);
        if has_duplicate {
            // After the passing faults, even a healthy member may not hear the original yet.
            self.pass(10 * SECOND).await;
            let is_copy = self.rng.random();
            self.duplicate(chosen, is_copy);
        }
        if self.rng.random_bool(0.2) {
            self.rotate_gossip_key();
        }
        if has_duplicate || self.rng.random_bool(0.3) {
            self.count("restarts in the core");
            self.pass(10 * SECOND).await;
            let id = self.up(chosen).identity.node;
            let absent = SECOND.mul_f64(self.rng.random_range(1.0..12.0));
            let restarts =
                [Event::Stopped { at: chosen, absent }, Event::Killed { at: chosen, absent }];
            self.world.act(Action::Begin(*pick(&mut self.rng, &restarts))).await;
            self.pass(absent + SECOND).await;
            if self.up(chosen).identity.node != id {
                self.violated(&format!("node {chosen} has given up its id and its votes"));
            }
        }
        self.pass(GRACE).await;
    }

    fn rotate_gossip_key(&mut self) {
        self.count("rotations");
        let key = Secret::from_entropy([self.rng.random(); 64]).gossip_key();
        self.world.common.secret.send_modify(|it| *it = it.clone().with_gossip_key(key));
    }

    /// Gives most members the same fault, and judges them.
    async fn share_fault(&mut self, sick: Vec<usize>, fault: Fault, keys: &[String]) {
        let is_shared_error = matches!(fault, Fault::WrongClock { .. });
        self.book().early_expiry = is_shared_error.then_some(Exemption::SharedClockError);
        let fits = fault.round_fits(self.world.common.config.quorum.timeout) == Some(true);
        let is_sudden = fits && matches!(fault, Fault::SlowSync(_)) && self.rng.random_bool(0.8);
        if is_sudden {
            self.stop_clients();
            self.pass(10 * SECOND).await;
        }
        sick.into_iter().for_each(|slot| self.inject(slot, fault));
        if is_sudden {
            // The voters have had no time to measure each other.
            self.check_slow_progress(keys).await;
        }
        self.pass(GRACE).await;
        self.check_excuses(keys).await;
        // A request that waits behind others needs more than one round.
        self.stop_clients();
        self.pass(GRACE).await;
        if fits {
            self.check_slow_progress(keys).await;
        }
        self.check_health_checks(&keys[1]).await;
    }

    fn stop_clients(&mut self) {
        self.has_clients = false;
        self.world.up().for_each(|up| up.no_more.cancel());
    }

    fn start_at(&mut self, slot: usize, pause: Duration) {
        self.starts.insert(slot, Instant::now() + pause);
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
            (0..self.world.plan.nodes).for_each(|slot| self.supervise(slot));
            self.world.check_panics();
            self.start_clients();
            sleep(STEP).await;
        }
    }

    /// Waits until `flaw` describes none.
    async fn until(&mut self, what: &str, flaw: impl Fn(&Self) -> Option<String>) {
        let deadline = Instant::now() + GRACE;
        while let Some(flaw) = flaw(self) {
            if Instant::now() > deadline {
                self.violated(&format!("waited in vain until {what}: {flaw}"));
            }
            self.pass(5 * STEP).await;
        }
    }

    /// Does what systemd would.
    fn supervise(&mut self, slot: usize) {
        let now = Instant::now();
        let exit = self.world.nodes[slot].up.as_ref().and_then(Up::exit);
        if let Some(Err(NodeError::Duplicate(_))) = exit {
            if slot != self.spare() {
                let judge = self.world.network().rejection(slot).expect("it was rejected").by;
                if !self.counts.contains_key("Duplicate") || !self.faults.contains_key(&judge) {
                    self.violated(&format!("node {judge} has rejected the original node {slot}"));
                }
                self.count("lock-outs");
                self.locked_out.cancel();
            }
            self.world.report(format!("node {slot} is sent away"));
            self.world.take_down(slot);
            self.start_at(slot, RESTART_AFTER);
        }
        if let Some(Fault::Crashing { every, .. }) = self.faults.get(&slot).copied()
            && self.crashes.get(&slot).is_none_or(|at| *at <= now)
        {
            self.crash(slot);
            self.crashes.insert(slot, now + every);
            self.start_at(slot, RESTART_AFTER);
        }
        if self.starts.get(&slot).is_some_and(|at| *at <= now) {
            self.starts.remove(&slot);
            let site = self.site.as_ref().filter(|_| slot == self.world.plan.founders);
            let node = &mut self.world.nodes[slot];
            node.up = node.launch(&self.world.common, site, &mut self.rng);
            if node.up.is_none() {
                self.start_at(slot, RESTART_AFTER);
            }
        }
    }

    fn start_clients(&mut self) {
        let members = self.world.plan.founders;
        for node in self.world.nodes.iter_mut().take(members).filter(|_| self.has_clients) {
            let Some(up) = node.up.as_mut().filter(|up| up.clients.is_empty()) else { continue };
            let client = Client {
                quorum: up.quorum.clone(),
                store: up.store.clone(),
                book: self.book.clone(),
                rng: StdRng::from_rng(&mut self.rng),
                pause_ms_max: 4_000,
                // The large group of a catch-up would fill the slow links.
                lists_all: false,
            };
            up.clients.spawn(client.run(up.no_more.clone()));
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_site_leaves_a_hub_that_is_too_far_from_the_voters() {
    // With some seeds, the site leaves anyway for another reason.
    for seed in 2..5 {
        in_virtual_time(seed, async {
            let mut run = Run::found(seed).await;
            run.pass(10 * SECOND).await;
            let keys = run.write_through_each_member().await;
            run.inject(run.hub(), Fault::Far(11 * SECOND / 5));
            run.pass(GRACE).await;
            run.check_progress(&keys).await;
        });
    }
}

#[test]
fn a_site_leaves_a_hub_that_keeps_crashing() {
    in_virtual_time(1, async {
        let mut run = Run::found(1).await;
        run.pass(10 * SECOND).await;
        let (site, hub) = (run.members(), run.hub());
        for status in [503, 404, 404] {
            // The hub is back before the site has noticed, so it would answer the next dial.
            run.crash(hub);
            run.start_at(hub, Duration::ZERO);
            assert_eq!(run.send(site, "GET", "/kv/strong/probes/0", "").await.status, status);
            run.pass(10 * SECOND).await;
        }
    });
}

fn play_shared(fault: Fault) {
    in_virtual_time(1, async {
        let mut run = Run::found(1).await;
        let keys = run.write_through_each_member().await;
        run.share_fault((0..run.members()).collect(), fault, &keys).await;
    });
}

#[test]
fn slow_disks_on_all_voters_only_make_writes_slow() {
    play_shared(Fault::SlowSync(11 * SECOND / 10));
}

#[test]
fn a_fast_voter_does_not_interrupt_a_slow_majority() {
    in_virtual_time(1, async {
        let mut run = Run::found(1).await;
        let keys = run.write_through_each_member().await;
        // The other clients keep the disks busy, so that each commit waits for another.
        (1..run.members()).for_each(|slot| run.inject(slot, Fault::SlowSync(11 * SECOND / 10)));
        run.pass(GRACE).await;
        for key in keys {
            run.demand_at_once(0, "PUT", &format!("/kv/{key}")).await;
        }
    });
}

/// A seed that founds a cluster of five voters.
const FIVE_VOTERS: u64 = 2_549_410_142;

/// Node 0 reaches just two of the other four voters, and one of those is slow.
fn play_detour(fault: Fault) {
    in_virtual_time(1, async {
        let mut run = Run::found(FIVE_VOTERS).await;
        assert_eq!(run.voters, 5);
        let keys = run.write_through_each_member().await;
        run.inject(0, Fault::Cut { to: 0b11000, from: 0b11000 });
        run.inject(1, fault);
        run.pass(GRACE).await;
        for key in keys {
            run.demand_at_once(0, "PUT", &format!("/kv/{key}")).await;
            run.demand_at_once(0, "GET", &format!("/kv/{key}")).await;
        }
        run.demand_at_once(0, "GET", "/scan/strong/probes?consistency=quorum").await;
    });
}

#[test]
#[ignore = "slow"]
fn a_voter_takes_a_detour_around_a_slow_disk() {
    play_detour(Fault::SlowSync(3 * SECOND));
}

#[test]
fn a_voter_takes_a_detour_around_a_slow_link() {
    play_detour(Fault::Far(3 * SECOND));
}

#[test]
#[ignore = "slow"]
fn a_member_that_reaches_one_voter_is_healthy_while_that_voter_runs() {
    in_virtual_time(1, async {
        let mut run = Run::found(FIVE_VOTERS).await;
        run.inject(0, Fault::Cut { to: 0b11100, from: 0b11100 });
        for _ in 0..2 {
            run.pass(GRACE).await;
            run.demand_at_once(0, "GET", "/health/strong").await;
            run.demand_at_once(0, "PUT", "/kv/strong/probes/0").await;
            // A crash ends no connection, so the voter may have had the next write decided.
            run.crash(1);
            assert_eq!(run.send(0, "PUT", "/kv/strong/probes/0", "new").await.status, 504);
            assert_eq!(run.send(0, "GET", "/health/strong", "").await.status, 503);
            run.start_at(1, Duration::ZERO);
        }
    });
}

#[test]
fn a_node_with_the_new_gossip_key_joins_while_a_full_disk_holds_up_the_rotation() {
    in_virtual_time(1, async {
        let mut run = Run::found(1).await;
        run.inject(2, Fault::FullDisk);
        run.rotate_gossip_key();
        run.pass(10 * SECOND).await;
        run.start_at(run.spare(), Duration::ZERO);
        run.pass(10 * SECOND).await;
        assert_eq!(run.up(run.spare()).peers.borrow().len(), run.members());
    });
}

#[test]
fn nodes_whose_disks_hang_still_list_their_keys() {
    play_shared(Fault::SlowSync(DAY));
}

#[test]
fn a_node_that_cannot_read_passes_no_health_check() {
    play_shared(Fault::UnreadableDisk);
}

#[test]
fn a_node_is_ready_again_once_its_disk_can_be_read() {
    in_virtual_time(1, async {
        let mut run = Run::found(1).await;
        for is_readable in [false, true] {
            run.world.nodes[0].disk.set_readable(is_readable);
            run.pass(10 * SECOND).await;
            assert_eq!(run.send(0, "GET", "/health/ready", "").await.is_success(), is_readable);
        }
    });
}

#[test]
fn only_a_request_that_waits_gives_a_lost_route_time_to_return() {
    in_virtual_time(1, async {
        let mut run = Run::found(1).await;
        run.inject(0, Fault::Blocked);
        run.pass(15 * SECOND).await;
        for (path, seconds) in
            [("/health/strong", 0), ("/kv/strong/a", 0), ("/kv/strong/a?wait=9s", 5)]
        {
            let began = Instant::now();
            assert_eq!(run.send(0, "GET", path, "").await.status, 503);
            assert_eq!(began.elapsed().as_secs(), seconds, "{path}");
        }
        run.demand_at_once(0, "GET", "/health/ready").await;
    });
}

#[test]
fn consul_lists_a_busy_group_at_once_and_never_tears_a_semaphore() {
    in_virtual_time(1, async {
        let mut run = Run::found(1).await;
        run.stop_clients();
        let location = Location { distance: SECOND / 60, ..Location::default() };
        (0..run.members()).for_each(|slot| run.world.network().relocate(slot, location));
        for name in ["@group/a", "plain/a", "semaphore/.lock"] {
            let (quorum, key) = (run.up(1).quorum.clone(), format!("strong/{name}"));
            tokio::spawn(async move {
                loop {
                    let (quorum, write) = (quorum.clone(), put(&key, 1, Lifetime::Unbounded));
                    tokio::spawn(async move { quorum.write(write, None).await });
                    sleep(SECOND / 50).await;
                }
            });
        }
        run.pass(SECOND).await;
        let passes = |run: &Run| {
            let labels = [("kind", "list"), ("outcome", "done")];
            run.up(0).metrics.quorum_requests.get_or_create(&labels).get()
        };
        for (prefix, status, seconds) in
            [("@group", 200, 0), ("plain", 200, 5), ("semaphore", 500, 10)]
        {
            let (began, before) = (Instant::now(), passes(&run));
            let response =
                run.send(0, "GET", &format!("/v1/kv/strong/{prefix}/?recurse"), "").await;
            assert_eq!((response.status, began.elapsed().as_secs()), (status, seconds), "{prefix}");
            assert_eq!(passes(&run) == before + 1, prefix == "@group", "{prefix}");
        }
    });
}

#[test]
fn a_few_fresh_seeds_make_progress() {
    many::play_seeds(0..2, play);
}

#[test]
#[ignore = "slow"]
fn fresh_seeds_make_progress() {
    let wanted = ["LowDisk", "SlowDisk", "Cut", "Duplicate", "excuses"].map(|kind| (kind, 0.02));
    many::survey(2..40, |seed| play(seed).0, &wanted);
}

#[test]
#[ignore = "slow"]
fn one_seed() {
    // Seed 1 rotates the gossip key, which wakes several tasks at once.
    many::replay(&[1, 4, 6], play);
}
