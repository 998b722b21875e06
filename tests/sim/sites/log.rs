//! The ordered log and `/complete` under random faults.
//!
//! Tills append on every node, a careless consumer moves between the members, and the office keeps
//! asking what is complete. Disks are rolled back, damaged and replaced. Once the faults end, the log
//! must drain and every member must become complete. The [`checker`] then judges the whole history.
//! Replay a seed with `KVS_SIM_SEED=N cargo test --test sim sites::log::one_seed -- --ignored`.

mod checker;
mod clients;
mod history;
mod planted;
mod scripts;

use std::sync::Arc;
use std::time::Duration;

use kvs_core::model::{Content, Header, Key};
use kvs_runtime::clock::Source as _;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::faults::{self, Agenda, Event as Fault};
use super::fleet::{Fleet, STEP};
use super::{Counts, SECOND};
use crate::disk::Disk;
use crate::many;
use crate::node::Up;
use crate::plan::{Noise, Plan, pick};
use crate::world::in_virtual_time;
use checker::{Breach, Checker, is_entry};
use clients::{Client, Office};
use history::{Event, History, Mishap, deliveries_like};

const SEEDS: u64 = 30;
/// Every site may write here, and all entries are below it.
const PREFIX: &str = "shop";
/// How long the members may take to become complete once all has healed.
const PATIENCE: Duration = Duration::from_secs(180);

fn site_name(slot: usize) -> String {
    format!("s{slot}")
}

/// Leaves out cursors, statuses and the like, which the checker must not depend on.
fn public(records: impl IntoIterator<Item = (Key, Header)>) -> Vec<(Key, Header)> {
    records.into_iter().filter(|(key, _)| !key.is_internal()).collect()
}

struct Chain {
    fleet: Fleet,
    office: Office,
    clients: JoinSet<()>,
    has_wrong_clocks: bool,
}

impl Chain {
    /// Starts the members and the sites, and waits until all serve.
    async fn open(plan: Plan, rng: &mut StdRng) -> Self {
        let sites = Vec::from_iter(plan.founders..plan.nodes - 2);
        let mut fleet = Fleet::found(plan).await;
        let members = &fleet.nodes[..fleet.plan.founders];
        let office = Office {
            start: Instant::now(),
            apis: Arc::default(),
            history: History::default(),
            clocks: members.iter().map(|node| node.clock.clone()).collect(),
            sites,
            healed: fleet.no_more.clone(),
        };
        let history = office.history.clone();
        fleet.nodes[0].disk.host.journal.observe(move |commit| {
            let written = commit.records.iter().cloned().filter_map(|(key, it)| Some((key, it?)));
            let (slot, records) = (commit.slot, public(written));
            history.add(Event::Stored { slot, commit: commit.number, at: Instant::now(), records });
        });
        for &slot in &office.sites {
            fleet.nodes[slot].name = site_name(slot);
            let hubs = faults::draw_hubs(rng, fleet.plan.founders);
            fleet.add_site(slot, &hubs, rng.random_bool(0.1)).await;
        }
        fleet.until("the sites serve", |it| it.sites.values().all(|it| it.up.serves())).await;
        Self { fleet, office, clients: JoinSet::new(), has_wrong_clocks: rng.random_bool(0.25) }
    }

    fn start_clients(&mut self, rng: &mut StdRng) {
        let gap_wait = *pick(rng, &["0s", "200ms", "1s", "5s"]);
        let (poll_pause, large) = (*pick(rng, &[1, 1, 4]) * SECOND, *pick(rng, &[0.0, 0.03, 0.1]));
        let mut client = || Client { office: self.office.clone(), rng: StdRng::from_rng(rng) };
        let Plan { founders, lasting, .. } = self.fleet.plan;
        for slot in self.fleet.slots() {
            let pause = if slot < founders { lasting / 4 } else { lasting / 12 };
            self.clients.spawn(client().sell(slot, pause, large));
        }
        self.clients.spawn(client().consume(poll_pause, gap_wait));
        self.clients.spawn(client().close_books());
    }

    fn find_apis(&self) {
        let mut apis = self.office.apis.lock().expect("one thread");
        apis.retain(|_, api| !api.ended.is_cancelled());
        for (slot, up) in
            self.fleet.slots().into_iter().filter_map(|it| Some((it, self.fleet.up(it)?)))
        {
            apis.entry(slot).or_insert_with(|| up.api());
        }
    }

    /// Runs the fleet's usual faults, and a few more that hit a site with unsent writes.
    async fn trouble(&mut self, rng: &mut StdRng) {
        let (start, lasting) = (Instant::now(), self.fleet.plan.lasting);
        let mut agenda = Agenda::draw(&self.fleet, rng);
        let mut replacements = Vec::new();
        for &site in &self.office.sites {
            let (begin, span) = (
                lasting.mul_f64(rng.random_range(0.1..0.6)),
                lasting.mul_f64(rng.random_range(0.05..0.3)),
            );
            let those = (0..self.fleet.plan.founders).collect();
            agenda
                .add(begin + span / 2, Fault::Cut { these: vec![site], those, lasting: span / 2 });
            match rng.random_range(0..3) {
                0 => replacements.push((begin + span, site)),
                1 => {
                    agenda.add(begin, Fault::Copy(site));
                    agenda.add(begin + span, Fault::SetBack(site));
                }
                _ => {
                    agenda.add(begin + span, Fault::Kill(site));
                    agenda.add(begin + span + SECOND, Fault::Start(site));
                }
            }
        }
        while start.elapsed() < lasting {
            if let Some(fault) = agenda.due() {
                self.strike(&mut agenda, fault);
            }
            for (_, site) in replacements.extract_if(.., |(at, _)| *at <= start.elapsed()) {
                self.replace_machine(&mut agenda, site);
            }
            self.find_apis();
            self.fleet.pass(STEP).await;
        }
    }

    fn strike(&mut self, agenda: &mut Agenda, fault: Fault) {
        let changed = match fault {
            // After these, the order and the delivery of a site's writes are not promised.
            Fault::Clone(_) | Fault::Restore(_) | Fault::Scope { .. } | Fault::Dismiss(_) => return,
            Fault::ClockStep { .. } if !self.has_wrong_clocks => return,
            Fault::Copy(at) if !self.fleet.up(at).is_some_and(Up::serves) => return,
            Fault::SetBack(at) => agenda.copies.get(&at).map(Disk::commits).map(|to| {
                let forgets_a_start = self.fleet.forgets_a_start(at, to);
                (at, Mishap::RolledBack { to, forgets_a_start })
            }),
            Fault::Empty(at) | Fault::LoseCommits(at) => Some((at, Mishap::Lost)),
            _ => None,
        };
        let may_be_spared = matches!(fault, Fault::LoseCommits(_));
        agenda.carry_out(&mut self.fleet, fault);
        if let Some((slot, mishap)) = changed
            && (!may_be_spared || self.fleet.nodes[slot].disk.is_damaged())
        {
            self.note_change(agenda, slot, mishap);
        }
    }

    /// Follows the runbook for a site whose computer is gone.
    fn replace_machine(&mut self, agenda: &mut Agenda, site: usize) {
        let fleet = &mut self.fleet;
        fleet.report(format!("node {site} is replaced"));
        fleet.audit.count("replaced machines");
        fleet.swap_disk(site, Some(&Disk::new(fleet.nodes[site].disk.host.clone())));
        self.clients.spawn(self.office.clone().rekey(site, fleet.new_secret(site)));
        self.note_change(agenda, site, Mishap::Lost);
        agenda.add(SECOND, Fault::Start(site));
    }

    fn note_change(&mut self, agenda: &mut Agenda, slot: usize, mishap: Mishap) {
        if mishap == Mishap::Lost {
            agenda.copies.remove(&slot);
        } else {
            self.fleet.audit.count("rollbacks");
        }
        let records = public(self.fleet.nodes[slot].disk.records());
        self.office.history.add(Event::Changed { slot, mishap, at: Instant::now(), records });
    }

    /// Runs `kvs sync` on the metered sites, since no hub asks them for a sync session.
    fn sync_metered_sites(&mut self) {
        let Fleet { sites, installs, .. } = &mut self.fleet;
        for (_, up) in sites.iter_mut().filter(|(slot, _)| installs[slot].is_metered) {
            let site = up.site.clone();
            up.up.spawn(async move { drop(site.sync().await) });
        }
    }

    /// Ends the faults, and waits until the log is empty and every member is complete.
    async fn close(&mut self) {
        self.fleet.start_all();
        self.find_apis();
        self.fleet.heal_and_judge().await;
        let is_drained = |fleet: &Fleet| {
            let mut held = fleet.audit.held(0).filter_map(|(key, it)| Some((key, it?)));
            !held.any(|(key, it)| is_entry(key) && it.content != Content::Tombstone)
        };
        self.fleet.until("all entries are consumed", is_drained).await;
        let (until, deadline) = (self.fleet.nodes[0].clock.now(), Instant::now() + PATIENCE);
        for member in 0..self.fleet.plan.founders {
            loop {
                let answer = self.office.ask(member, until, "2s").await.unwrap_or_default();
                if answer["complete"] == true {
                    break;
                }
                if Instant::now() > deadline {
                    let what = format!("node {member} never becomes complete: {answer}");
                    self.fleet.audit.violated(None, &what);
                }
                self.sync_metered_sites();
                self.fleet.pass(SECOND).await;
            }
        }
        self.clients.shutdown().await;
        self.fleet.heal_and_judge().await;
        for member in 0..self.fleet.plan.founders {
            self.office.read_reports(member).await;
        }
    }
}

/// A run that has passed the checker.
struct Run {
    members: usize,
    has_wrong_clocks: bool,
    events: Vec<Event>,
    counts: Counts,
    /// A hash of all traffic.
    trace: String,
}

fn play(seed: u64) -> Run {
    in_virtual_time(seed, async {
        let rng = &mut StdRng::seed_from_u64(seed.wrapping_mul(47).wrapping_add(19));
        let mut plan = super::draw_plan(seed, rng);
        plan.lasting = plan.lasting.min(40 * SECOND);
        if rng.random() {
            // Without an allowance for skew, the checker sees a claim that is a moment too early.
            plan.skews[..plan.founders].fill(0);
        }
        let members = plan.founders;
        let mut chain = Chain::open(plan, rng).await;
        chain.fleet.network().set_noise(Noise::draw(rng));
        chain.start_clients(rng);
        chain.trouble(rng).await;
        chain.close().await;
        let (events, audit) = (chain.office.history.take(), &chain.fleet.audit);
        let has_wrong_clocks = chain.has_wrong_clocks;
        let verdict = Checker::new(members, has_wrong_clocks).check(&events);
        let mut counts = verdict.unwrap_or_else(|Breach { key, what, event }| {
            let (event, given) =
                (event.map(|it| (it, &events[it])), deliveries_like(&events, &key));
            audit.violated(Some(&key), &format!("{what}: {key}\nat {event:?}\n{given}"))
        });
        counts.extend(audit.counts.clone());
        Run { members, has_wrong_clocks, events, counts, trace: chain.fleet.network().trace() }
    })
}

#[test]
fn a_few_fresh_seeds_keep_the_promises() {
    many::play_seeds(0..3, |seed| play(seed).counts);
}

#[test]
fn a_hub_that_cannot_read_its_sites_does_not_take_them_for_absent() {
    play(34_916_513_769_498);
}

#[test]
fn a_consumer_that_moves_between_separated_members_is_told_of_a_replaced_computer() {
    play(8_200_037);
}

#[test]
#[ignore = "slow"]
fn a_rolled_back_member_does_not_set_the_cursor_back() {
    play(77_100_000_351);
}

#[test]
#[ignore = "slow"]
fn fresh_seeds_keep_the_promises() {
    let wanted = [
        ("entries consumed", 40.0),
        ("entries lost", 1.0),
        ("repeated deliveries", 2.0),
        ("late arrivals", 0.2),
        ("counted gaps", 0.2),
        ("gaps without an end", 0.5),
        ("claims", 15.0),
        ("claims in complete answers", 5.0),
        ("claims while later writes were missing", 5.0),
        ("changes of hub", 0.5),
        ("rollbacks", 0.33),
        ("replaced machines", 0.33),
    ];
    many::survey(3..3 + SEEDS, |seed| play(seed).counts, &wanted);
}

#[test]
#[ignore = "slow"]
fn one_seed() {
    many::replay(&[1, 2], |seed| {
        let Run { counts, trace, .. } = play(seed);
        (counts, trace)
    });
}
