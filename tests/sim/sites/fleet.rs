//! Starts and stops members and sites, and judges them once everything has healed.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvs_cluster::site::{Hub, Site, SiteChange};
use kvs_core::model::{CaHash, Header, HubAddress, Key, Prefix, SiteKey, SiteNumber, SiteScope};
use kvs_core::proto::context::{Run, SITE_RUNS_MAX};
use kvs_core::proto::site::Join;
use kvs_exemptions::Exemption;
use kvs_runtime::clock::{Clock, Source as _};
use kvs_store::Store;
use kvs_store::layout::{decode_report, parse_place};
use kvs_store::repair::repair;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::SECOND;
use super::audit::{Audit, Seat, described};
use super::client::Client;
use crate::disk::Disk;
use crate::network::Network;
use crate::node::{Common, Install, Node, Up};
use crate::panics;
use crate::plan::Plan;
use crate::topology::{PEER_PORT, public_ip};
use crate::world::World;

/// How often the auditor looks.
pub const STEP: Duration = Duration::from_millis(50);
/// How long anything may take that the test waits for.
const PATIENCE: Duration = Duration::from_secs(180);
/// The same if a site is metered, or has to take turns with a copy of itself. Also if it is far away
/// and the cap is tiny, because each gap between its writes then costs two round trips.
const PATIENCE_LONG: Duration = Duration::from_secs(2_000);
/// No run fills this quota.
pub const AMPLE_BYTES: u64 = 1 << 30;
/// Part of the error of a site whose hub has too many of its runs.
pub const AT_CAP: &str = "compact";
/// Part of the error of a site whose join string has started another data directory.
pub const SECOND_MACHINE: &str = "another data directory";

/// A site's running process.
pub struct SiteUp {
    pub site: Site,
    pub up: Up,
    last_hub: Option<String>,
}

pub struct Fleet {
    pub plan: Plan,
    pub common: Common,
    pub nodes: Vec<Node>,
    pub audit: Audit,
    pub rng: StdRng,
    pub installs: BTreeMap<usize, Install>,
    pub sites: BTreeMap<usize, SiteUp>,
    pub hubs: BTreeMap<usize, Hub>,
    /// Stops the clients and the thief.
    pub no_more: CancellationToken,
    has_clients: bool,
    /// For each site, how many commits its disk had before each of its starts.
    starts: BTreeMap<usize, Vec<usize>>,
}

impl Drop for Fleet {
    fn drop(&mut self) {
        // The network and the hubs refer to each other, and would never be freed.
        (0..self.plan.nodes).for_each(|slot| self.network().detach(slot));
    }
}

pub fn addresses(hubs: &[usize]) -> Vec<HubAddress> {
    hubs.iter().map(|slot| SocketAddr::new(public_ip(*slot), PEER_PORT).into()).collect()
}

pub fn scope(read: &[&str], write: &[&str]) -> SiteChange {
    let parse = |list: &[&str]| list.iter().map(|it| Prefix::parse(it).ok()).collect();
    SiteChange { read: parse(read), write: parse(write), ..SiteChange::default() }
}

fn scope_in(change: &SiteChange) -> Option<SiteScope> {
    SiteScope::new(change.read.clone()?, change.write.clone()?).ok()
}

impl Fleet {
    /// Starts the members, and waits until they know each other.
    pub async fn found(plan: Plan) -> Self {
        let world = World::new(plan);
        let audit = Audit::new(&world);
        let World { plan, common, nodes, rng, .. } = world;
        let (installs, sites, hubs, no_more, has_clients, starts) = Default::default();
        let mut fleet = Self {
            plan,
            common,
            nodes,
            audit,
            rng,
            installs,
            sites,
            hubs,
            no_more,
            has_clients,
            starts,
        };
        fleet.start_all();
        let has_formed = |fleet: &Self| {
            let all = || fleet.nodes.iter().filter_map(|node| node.up.as_ref());
            all().all(|up| up.serves() && all().all(|other| up.sees(other.identity.node).is_some()))
        };
        fleet.until("the cluster has formed", has_formed).await;
        fleet
    }

    pub fn network(&self) -> &Network {
        &self.common.network
    }

    /// Adds an event to the trace and the timeline.
    pub fn report(&mut self, text: String) {
        self.network().note(&text);
        self.audit.timeline.add(None, text);
    }

    /// The members and the machines that are set up as sites.
    pub fn slots(&self) -> Vec<usize> {
        (0..self.plan.founders).chain(self.installs.keys().copied()).collect()
    }

    pub fn up(&self, slot: usize) -> Option<&Up> {
        self.nodes[slot].up.as_ref().or(self.sites.get(&slot).map(|site| &site.up))
    }

    pub fn store(&self, slot: usize) -> Option<&Store> {
        self.up(slot).map(|up| &up.store)
    }

    /// Does what `kvs site add` does, and waits until all members know of it.
    pub async fn register(&mut self, name: String, change: SiteChange) -> Join {
        let (hub, secret, scope) = (self.hubs[&0].clone(), self.rng.random(), scope_in(&change));
        // Nothing is signed here, so the secret can stand for the public key.
        let change = SiteChange { key: Some(SiteKey(secret)), ..change };
        hub.put(self.store(0).expect("it is up"), &name, change).await.expect("a valid site");
        let record = hub.site(&name).await.expect("it was added").record;
        self.audit.granted.insert(record.id, Vec::from_iter(scope));
        let is_known =
            |it: &Self| it.hubs.values().all(|hub| hub.record(record.number()).is_some());
        self.until("all members know the site", is_known).await;
        let (cluster, hubs) = (self.common.secret.borrow().cluster_id(), hub.hubs_for(&record));
        Join { name, id: record.id, cluster, secret, hubs, authorities: vec![CaHash::default()] }
    }

    pub async fn add_site(&mut self, slot: usize, hubs: &[usize], is_metered: bool) {
        let change =
            SiteChange { hubs: Some(addresses(hubs)), ..scope(&["config"], &["shared", "shop"]) };
        let join = self.register(format!("s{slot}"), change).await;
        self.report(format!("node {slot} is a site of {hubs:?}, metered: {is_metered}"));
        self.install(slot, Install { join, is_metered });
        self.start(slot);
    }

    pub fn install(&mut self, slot: usize, install: Install) {
        if self.installs.iter().any(|(other, it)| *other != slot && it.join.id == install.join.id) {
            self.audit.note_clone(install.join.id);
        }
        self.audit.seats.insert(slot, Seat { id: install.join.id, scopes: vec![Arc::default()] });
        self.installs.insert(slot, install);
    }

    /// Changes the join string that a site starts with. Returns the key that the members need for it.
    pub fn new_secret(&mut self, site: usize) -> SiteKey {
        let secret = self.rng.random();
        self.installs.get_mut(&site).expect("it is a site").join.secret = secret;
        SiteKey(secret)
    }

    /// Does what `kvs site set` does, if the member serves.
    pub fn change_site(&mut self, member: usize, site: usize, change: SiteChange) {
        let Some(up) = self.nodes[member].up.as_mut().filter(|up| up.serves()) else { return };
        let Join { name, id, .. } = self.installs[&site].join.clone();
        self.audit.granted.entry(id).or_default().extend(scope_in(&change));
        self.audit.has_had_tight_quota |= change.quota_bytes.is_some_and(|it| it < AMPLE_BYTES);
        let (hub, store) = (self.hubs[&member].clone(), up.store.clone());
        up.spawn(async move {
            let _ = hub.put(&store, &name, SiteChange { is_new: Some(false), ..change }).await;
        });
    }

    pub fn start_all(&mut self) {
        self.slots().into_iter().for_each(|slot| self.start(slot));
    }

    /// Starts a node, unless it is up.
    pub fn start(&mut self, slot: usize) {
        if self.store(slot).is_some() {
            return;
        }
        self.report(format!("node {slot} starts"));
        self.nodes[slot].disk.heal();
        let commits = self.nodes[slot].disk.commits();
        if slot < self.plan.founders {
            assert!(self.nodes[slot].start(&self.common, &mut self.rng), "the disk is good");
            self.hubs
                .extend(self.nodes[slot].up.as_ref().and_then(|up| Some((slot, up.hub.clone()?))));
        } else {
            self.start_site(slot);
        }
        if let Some(salvage) = self.nodes[slot].disk.take_loss() {
            self.note_rollback(slot, salvage.lost.start.saturating_sub(1));
            self.audit.disk_replaced(slot, salvage.records, self.nodes[slot].disk.served_scope());
        }
        if slot >= self.plan.founders {
            self.starts.entry(slot).or_default().push(commits);
        }
        self.start_clients_of(slot);
    }

    /// Whether a site's disk would forget one of its starts if it went back to so many `commits`.
    /// Runs last for about a minute, so the site would then have started twice in a minute.
    pub fn forgets_a_start(&self, slot: usize, commits: usize) -> bool {
        self.starts.get(&slot).into_iter().flatten().any(|before| *before >= commits)
    }

    fn note_rollback(&mut self, slot: usize, commits: usize) {
        if self.forgets_a_start(slot, commits) {
            let site = self.installs[&slot].join.id;
            self.audit.covered.entry(site).or_insert(Exemption::ForgottenStart);
        }
    }

    fn start_site(&mut self, slot: usize) {
        let up = self.nodes[slot].launch(&self.common, self.installs.get(&slot), &mut self.rng);
        let up = up.expect("the disk is good");
        let site = up.site.clone().expect("it is a site");
        self.sites.insert(slot, SiteUp { site, up, last_hub: None });
    }

    pub fn start_clients(&mut self) {
        self.has_clients = true;
        self.slots().into_iter().for_each(|slot| self.start_clients_of(slot));
    }

    fn start_clients_of(&mut self, slot: usize) {
        let (up, count) = match (&mut self.nodes[slot].up, self.sites.get_mut(&slot)) {
            _ if !self.has_clients => return,
            (Some(up), _) => (up, 1),
            (_, Some(site)) => (&mut site.up, self.plan.load.clients),
            _ => return,
        };
        for _ in 0..count {
            let (load, rng) = (self.plan.load.clone(), StdRng::from_rng(&mut self.rng));
            let client = Client { store: up.store.clone(), syncing: up.syncing.clone(), load, rng };
            let run = self.no_more.clone().run_until_cancelled_owned(client.run());
            up.clients.spawn(async { run.await.unwrap_or_default() });
        }
    }

    pub fn kill(&mut self, slot: usize) {
        self.look();
        self.network().detach(slot);
        self.nodes[slot].up = None;
        self.hubs.remove(&slot);
        self.sites.remove(&slot);
    }

    /// Kills a node, and gives it a copy of `disk` or an empty one. A site's empty disk is what a
    /// repair leaves that could read nothing, since a new one would need a new join string.
    pub fn swap_disk(&mut self, slot: usize, disk: Option<&Disk>) {
        self.kill(slot);
        if let Some(disk) = disk {
            self.note_rollback(slot, disk.commits());
        }
        let host = self.nodes[slot].disk.host.clone();
        let is_lost_by_site = disk.is_none() && slot >= self.plan.founders;
        let disk = disk.map_or_else(|| Disk::new(host.clone()), |disk| disk.copy(host.clone()));
        if is_lost_by_site {
            repair(&disk, &Clock::from_source(host.clock)).expect("the disk is good");
        }
        self.audit.disk_replaced(slot, disk.records(), disk.served_scope());
        self.nodes[slot].disk = Arc::new(disk);
    }

    pub fn copy_disk(&self, slot: usize) -> Disk {
        let disk = &self.nodes[slot].disk;
        disk.copy(disk.host.clone())
    }

    /// Cuts the links between two groups of nodes, and returns the id of the cut.
    pub fn cut(&self, these: &[usize], those: &[usize]) -> u64 {
        let pairs = these.iter().flat_map(|a| those.iter().flat_map(|b| [(*a, *b), (*b, *a)]));
        self.network().cut(pairs.filter(|(a, b)| a != b).collect())
    }

    /// Shows the auditor what has happened.
    fn look(&mut self) {
        for (slot, SiteUp { site, up, last_hub }) in &mut self.sites {
            let scope = up.store.site().scope().expect("it is a site");
            self.audit.consistency.note_scope(*slot, &scope);
            let scopes = &mut self.audit.seats.get_mut(slot).expect("it has a seat").scopes;
            *scopes = vec![scope.clone(), scopes[0].clone()];
            let before = &scopes[1];
            if *before != scope {
                let is_first = **before == SiteScope::default();
                self.audit.count(if is_first { "first contacts" } else { "changes of scope" });
                self.audit.timeline.add(None, format!("node {slot} has {scope:?}"));
            }
            let status = site.status();
            if status.error.is_some_and(|error| error.contains(AT_CAP)) {
                self.audit.count("moments at the cap");
            }
            if let Some(hub) = status.hub.filter(|hub| Some(hub) != last_hub.as_ref()) {
                self.audit.timeline.add(None, format!("node {slot} has the hub {hub}"));
                if last_hub.replace(hub).is_some() {
                    self.audit.count("changes of hub");
                }
            }
        }
        for (slot, Install { join, .. }) in &self.installs {
            for record in self.hubs.values().filter_map(|it| it.record(SiteNumber::within(join.id)))
            {
                self.audit.consistency.note_scope(*slot, &record.scope);
            }
        }
        self.audit.follow_commits();
        let mut running = (0..self.plan.nodes).filter_map(|slot| self.up(slot));
        if panics::seen() || running.any(|up| up.has_ended() || up.exit().is_some()) {
            self.audit.violated(None, "a task has panicked or ended, see above");
        }
    }

    /// Lets time pass while the auditor watches.
    pub async fn pass(&mut self, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            sleep(STEP).await;
            self.look();
        }
    }

    pub async fn until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        let deadline = Instant::now() + PATIENCE;
        while !is_done(self) {
            if Instant::now() > deadline {
                self.violated(None, &format!("waited in vain until {what}"));
            }
            self.pass(STEP).await;
        }
    }

    fn violated(&self, key: Option<&Key>, what: &str) -> ! {
        let states =
            self.sites.iter().map(|(slot, up)| format!("node {slot}: {:?}", up.site.status()));
        let members = self.nodes.iter().filter_map(|node| Some((node.slot, node.up.as_ref()?)));
        let states = states.chain(members.map(|(slot, up)| {
            format!("node {slot}: {} {:?}", *up.waits_for.borrow(), *up.peers.borrow())
        }));
        self.audit.violated(key, &format!("{what}\n{}", states.collect::<Vec<_>>().join("\n")))
    }

    /// Ends all faults. Running nodes are not restarted, since they must recover on their own.
    pub async fn heal_and_judge(&mut self) {
        self.report("all faults end".to_owned());
        self.no_more.cancel();
        self.network().heal();
        for (node, skew) in self.nodes.iter().zip(&self.plan.skews) {
            node.disk.heal();
            node.disk_ms_max.store(self.plan.disk_ms_max, Ordering::Relaxed);
            node.clock.set(*skew);
        }
        self.start_all();
        let is_cap_tiny = self.common.site_runs_max < SITE_RUNS_MAX;
        let is_slow = self.installs.iter().any(|(slot, it)| {
            let location = self.plan.topology.locations.get(*slot);
            let is_far = location.is_some_and(|it| it.distance > STEP);
            it.is_metered || it.join.name != format!("s{slot}") || (is_far && is_cap_tiny)
        });
        let deadline = Instant::now() + if is_slow { PATIENCE_LONG } else { PATIENCE };
        let mut calm_since = Instant::now();
        while calm_since.elapsed() < 3 * SECOND {
            self.pass(SECOND).await;
            self.audit.count("seconds of healing");
            self.mend_settings();
            self.hurry_metered_sites();
            if let Some((key, what)) = self.slots().into_iter().find_map(|slot| self.flaw(slot)) {
                if Instant::now() > deadline {
                    self.violated(key.as_ref(), &what);
                }
                calm_since = Instant::now();
            }
        }
        self.check_stores();
    }

    /// Does what the sites' errors ask of an operator.
    fn mend_settings(&mut self) {
        for (slot, Install { join, .. }) in self.installs.clone() {
            let Some(record) = self.hubs[&0].record(SiteNumber::within(join.id)) else { continue };
            let error = self.sites[&slot].site.status().error.unwrap_or_default();
            let is_waiting = error.contains("may not make them") || error.contains(AT_CAP);
            if error.contains(SECOND_MACHINE) {
                // The disk was set back to its first start, which the members have since forgotten.
                self.swap_disk(slot, None);
                self.start(slot);
            } else if record.quota_bytes < 1 << 20 || error.contains("newer settings") {
                self.change_site(
                    0,
                    slot,
                    SiteChange { quota_bytes: Some(AMPLE_BYTES), ..SiteChange::default() },
                );
            } else if is_waiting && record.scope.write() != [Prefix::all()] {
                self.audit.count("scopes widened for waiting writes");
                self.change_site(0, slot, scope(&[], &[""]));
            }
        }
    }

    /// The runs of a site's dots in a member's context.
    pub fn runs(&self, member: usize, site: usize) -> Vec<Run> {
        let site = SiteNumber::within(self.installs[&site].join.id);
        self.store(member).expect("it is up").sessions().context().runs_of(site).collect()
    }

    /// Runs `kvs sync` on the metered sites that have a dead record to drop. They would get to that
    /// within a quarter of an hour, which is slow to simulate.
    fn hurry_metered_sites(&mut self) {
        let now = self.nodes[0].clock.now();
        for (slot, up) in self.sites.iter_mut().filter(|(slot, _)| self.installs[slot].is_metered) {
            let mut pairs = self.audit.held(0).zip(self.audit.held(*slot));
            if pairs.any(|((_, due), (_, held))| {
                due.is_none() && held.is_some_and(|it| !it.is_live(now))
            }) {
                let site = up.site.clone();
                up.up.spawn(async move { drop(site.sync().await) });
            }
        }
    }

    /// Describes how a node differs from its share of what the first member holds.
    fn flaw(&self, slot: usize) -> Option<(Option<Key>, String)> {
        let site = self.installs.get(&slot).map(|it| SiteNumber::within(it.join.id));
        let scope = site.and_then(|site| self.hubs[&0].record(site)).map(|it| it.scope.clone());
        if self.store(slot)?.site().scope().as_deref() != scope.as_ref() {
            return Some((None, format!("a scope is out of date on node {slot}")));
        }
        for ((key, due), (_, held)) in self.audit.held(0).zip(self.audit.held(slot)) {
            let is_shared =
                scope.as_ref().is_none_or(|it| it.reads(key) || SiteNumber::of_report(key) == site);
            let due = due.filter(|_| is_shared);
            // Copies of one site keep changing its status.
            if held != due && !key.as_str().starts_with(".kvs/status/") {
                let (held, due) = (described(held), described(due));
                return Some((
                    Some(key.clone()),
                    format!("copies differ: node {slot} has {held}, not {due}"),
                ));
            }
        }
        let up = &self.sites.get(&slot)?.up;
        let (unsent, is_syncing) = (up.store.site().unsent(), *up.syncing.borrow());
        let what =
            format!("not done: node {slot} has {unsent} unsent writes, syncing: {is_syncing}");
        (unsent > 0 || is_syncing).then_some((None, what))
    }

    /// Checks the stores' invariants, and that every value and report can be read.
    fn check_stores(&mut self) {
        for slot in self.slots() {
            if slot >= self.plan.founders
                && self.runs(0, slot).iter().any(|run| run.0.actor < run.1.actor)
            {
                self.audit.count("floors");
            }
            let store = self.store(slot).expect("all are up").clone();
            store.check_invariants(self.up(slot).is_some_and(Up::is_settled));
            for (key, Header { origin, .. }) in self.nodes[slot].disk.records() {
                let Some(record) = store.record_now(&key).expect("the disk is good") else {
                    continue;
                };
                let mut is_intact = record.is_intact();
                let is_report = SiteNumber::of_report(&key).is_some() && !record.body.is_empty();
                if slot == 0 && is_report && Some(origin) != self.audit.thief {
                    self.audit.count("reports read on members");
                    is_intact &= decode_report(&key, &record.body).is_some_and(|it| {
                        it.lost.body.is_some()
                            && parse_place(&key).map(|it| it.1) == Some(it.lost.header.version.uuid)
                    });
                }
                if !is_intact {
                    self.violated(Some(&key), &format!("a value is damaged on node {slot}"));
                }
            }
        }
    }
}
