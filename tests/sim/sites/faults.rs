//! Draws the faults of a run and what its operator does, and carries them out.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvs_cluster::site::SiteChange;
use kvs_core::model::SiteNumber;
use kvs_core::proto::context::SITE_RUNS_MAX;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IteratorRandom, SliceRandom};
use tokio::time::Instant;

use super::SECOND;
use super::client::PREFIXES;
use super::fleet::{AMPLE_BYTES, Fleet, STEP, addresses, scope};
use crate::clock::EPOCH_US;
use crate::disk::Disk;
use crate::plan::{HOUR_US, YEAR_US, pick};

#[derive(Clone, Debug)]
pub enum Event {
    Cut {
        these: Vec<usize>,
        those: Vec<usize>,
        lasting: Duration,
    },
    Uncut(u64),
    NewAddress(usize),
    Kill(usize),
    Start(usize),
    Paused(usize, bool),
    Readable(usize, bool),
    CommitFails {
        at: usize,
        applied: bool,
    },
    Slow {
        at: usize,
        ms_max: u64,
    },
    ClockStep {
        at: usize,
        by_us: i64,
    },
    Empty(usize),
    LoseCommits(usize),
    Copy(usize),
    SetBack(usize),
    /// The spare machine starts from the copy of this site's disk.
    Clone(usize),
    /// All members are restored from the copy of this one's disk.
    Restore(usize),
    Scope {
        member: usize,
        site: usize,
        read: Vec<&'static str>,
        write: Vec<&'static str>,
    },
    Hubs {
        member: usize,
        site: usize,
        hubs: Vec<usize>,
    },
    Quota {
        member: usize,
        site: usize,
        bytes: u64,
    },
    /// Someone resolves a site's report on this member.
    Dismiss(usize),
}

const KINDS: u32 = 26;

/// An empty list stands for what the members advertise.
pub fn draw_hubs(rng: &mut StdRng, members: usize) -> Vec<usize> {
    let mut hubs: Vec<_> = (0..members).collect();
    hubs.shuffle(rng);
    hubs.truncate(*pick(rng, &[0, 1, 1, 2, 3, 3]));
    hubs
}

fn draw_prefixes(rng: &mut StdRng) -> Vec<&'static str> {
    if rng.random_bool(0.05) {
        return vec![""];
    }
    PREFIXES[..3].iter().copied().filter(|_| rng.random()).collect()
}

/// Draws one fault, as events with their delays.
fn draw(fleet: &Fleet, rng: &mut StdRng, kind: u32) -> Vec<(Duration, Event)> {
    let all = fleet.slots();
    let (members, sites) = all.split_at(fleet.plan.founders);
    let (member, site) = (*pick(rng, members), *pick(rng, sites));
    let at = *pick(rng, &[member, site]);
    // The first member keeps its disk, so that the sites stay known.
    let victim = if member > 0 && rng.random_bool(0.2) { member } else { site };
    let lasting = fleet.plan.lasting.mul_f64(rng.random_range(0.002..0.5));
    let short = Duration::from_millis(rng.random_range(50..3_000));
    let once = |event| vec![(Duration::ZERO, event)];
    let both = |begin, lasting, end| vec![(Duration::ZERO, begin), (lasting, end)];
    let cut = |at, those: &[usize], lasting| Event::Cut {
        these: vec![at],
        those: those.to_vec(),
        lasting,
    };
    match kind {
        0 | 1 => once(cut(site, members, lasting)),
        2 | 3 => once(cut(site, &[member], lasting)),
        // This hub falls behind.
        4..=6 => once(cut(member, members, 2 * lasting)),
        // Brief contacts.
        7 => (0..4).map(|n| (n * (lasting / 2 + short), cut(site, members, lasting / 2))).collect(),
        8 => once(Event::NewAddress(site)),
        9 => both(Event::Kill(at), *pick(rng, &[short, lasting]), Event::Start(at)),
        10 => both(Event::Paused(at, true), lasting / 2, Event::Paused(at, false)),
        11 => both(Event::Readable(at, false), short, Event::Readable(at, true)),
        12 => once(Event::CommitFails { at, applied: rng.random() }),
        13 => {
            let slow = Event::Slow { at, ms_max: rng.random_range(10..1_000) };
            both(slow, lasting, Event::Slow { at, ms_max: fleet.plan.disk_ms_max })
        }
        14 | 15 => {
            let steps = [3_000_000, 15_000_000, -15_000_000, HOUR_US, -HOUR_US, YEAR_US, -EPOCH_US];
            let by_us = *pick(rng, &steps);
            let step = |&at| {
                both(
                    Event::ClockStep { at, by_us },
                    lasting,
                    Event::ClockStep { at, by_us: -by_us },
                )
            };
            pick(rng, &[&[site], sites, sites, &[member], &[member, site], &all])
                .iter()
                .flat_map(step)
                .collect()
        }
        16 => {
            let loss = if rng.random_bool(0.3) { Event::Empty } else { Event::LoseCommits };
            both(loss(victim), short, Event::Start(victim))
        }
        17 => both(Event::Copy(victim), lasting, Event::SetBack(victim)),
        18 if rng.random() => both(Event::Copy(site), lasting, Event::Clone(site)),
        18 => both(Event::Copy(0), lasting, Event::Restore(0)),
        19..=21 => {
            once(Event::Scope { member, site, read: draw_prefixes(rng), write: draw_prefixes(rng) })
        }
        22 | 23 => once(Event::Hubs { member, site, hubs: draw_hubs(rng, members.len()) }),
        24 => {
            let tight = Event::Quota { member, site, bytes: *pick(rng, &[1 << 10, 8 << 10]) };
            both(tight, lasting, Event::Quota { member, site, bytes: AMPLE_BYTES })
        }
        _ => once(Event::Dismiss(member)),
    }
}

/// The faults that are yet to come, and the copies of disks that they need.
pub struct Agenda {
    events: Vec<(Instant, Event)>,
    pub copies: BTreeMap<usize, Disk>,
}

impl Agenda {
    /// Draws faults for the plan's duration.
    pub fn draw(fleet: &Fleet, rng: &mut StdRng) -> Self {
        // Each seed favours a few kinds of fault, so that some runs stress them heavily.
        let favourites: [u32; 4] = std::array::from_fn(|_| rng.random_range(0..KINDS));
        let mut agenda = Self { events: Vec::new(), copies: BTreeMap::new() };
        for _ in 0..rng.random_range(2..30) {
            let kind = if rng.random_bool(0.6) {
                *pick(rng, &favourites)
            } else {
                rng.random_range(0..KINDS)
            };
            let begin = fleet.plan.lasting.mul_f64(rng.random());
            for (after, event) in draw(fleet, rng, kind) {
                agenda.add(begin + after, event);
            }
        }
        agenda
    }

    pub fn add(&mut self, after: Duration, event: Event) {
        self.events.push((Instant::now() + after, event));
    }

    /// Takes the next event, if it is due.
    pub fn due(&mut self) -> Option<Event> {
        self.events.sort_by_key(|(at, _)| std::cmp::Reverse(*at));
        self.events.pop_if(|(at, _)| *at <= Instant::now()).map(|(_, event)| event)
    }

    pub fn carry_out(&mut self, fleet: &mut Fleet, event: Event) {
        fleet.report(format!("{event:?}"));
        for (after, next) in act(fleet, &mut self.copies, event) {
            self.add(after, next);
        }
    }
}

/// Runs faults for the plan's duration.
pub async fn trouble(fleet: &mut Fleet, mut rng: StdRng) {
    let (start, mut agenda) = (Instant::now(), Agenda::draw(fleet, &mut rng));
    while start.elapsed() < fleet.plan.lasting {
        if let Some(event) = agenda.due() {
            agenda.carry_out(fleet, event);
        }
        fleet.pass(STEP).await;
    }
}

/// Kills every member, and gives it a copy of the backup.
pub fn restore(fleet: &mut Fleet, backup: &Disk) {
    fleet.audit.count("restores");
    for slot in 0..fleet.plan.founders {
        fleet.swap_disk(slot, Some(backup));
    }
}

/// Carries out an event, and returns those that follow from it.
fn act(
    fleet: &mut Fleet,
    copies: &mut BTreeMap<usize, Disk>,
    event: Event,
) -> Vec<(Duration, Event)> {
    let (spare, same) = (fleet.plan.nodes - 2, SiteChange::default());
    match event {
        Event::Cut { these, those, lasting } => {
            return vec![(lasting, Event::Uncut(fleet.cut(&these, &those)))];
        }
        Event::Uncut(cut) => fleet.network().uncut(cut),
        Event::NewAddress(at) => fleet.network().change_address(at),
        Event::Kill(at) => fleet.kill(at),
        Event::Start(at) => fleet.start(at),
        Event::Paused(at, is_paused) => fleet.network().set_paused(at, is_paused),
        Event::Readable(at, is_readable) => fleet.nodes[at].disk.set_readable(is_readable),
        Event::CommitFails { at, applied } => fleet.nodes[at].disk.fail_commit(applied),
        Event::Slow { at, ms_max } => fleet.nodes[at].disk_ms_max.store(ms_max, Ordering::Relaxed),
        Event::ClockStep { at, by_us } => fleet.nodes[at].clock.step(by_us),
        Event::Empty(at) => fleet.swap_disk(at, None),
        Event::LoseCommits(at) => {
            fleet.kill(at);
            fleet.nodes[at].disk.lose_commits(&mut fleet.rng);
        }
        Event::Copy(at) if fleet.store(at).is_some() => {
            drop(copies.insert(at, fleet.copy_disk(at)))
        }
        Event::SetBack(at) if copies.contains_key(&at) => {
            fleet.swap_disk(at, copies.get(&at));
            return vec![(SECOND, Event::Start(at))];
        }
        // Two machines get no floor, so they would stay at a tiny cap.
        Event::Clone(of)
            if copies.contains_key(&of) && fleet.common.site_runs_max == SITE_RUNS_MAX =>
        {
            fleet.audit.count("clones");
            fleet.swap_disk(spare, copies.get(&of));
            fleet.install(spare, fleet.installs[&of].clone());
            return vec![(SECOND, Event::Start(spare))];
        }
        Event::Restore(of) if copies.contains_key(&of) => {
            restore(fleet, &copies[&of]);
            return (0..fleet.plan.founders).map(|at| (SECOND, Event::Start(at))).collect();
        }
        Event::Copy(_) | Event::SetBack(_) | Event::Clone(_) | Event::Restore(_) => {}
        Event::Scope { member, site, read, write } => {
            fleet.change_site(member, site, scope(&read, &write))
        }
        Event::Hubs { member, site, hubs } => {
            fleet.change_site(member, site, SiteChange { hubs: Some(addresses(&hubs)), ..same });
        }
        Event::Quota { member, site, bytes } => {
            fleet.change_site(member, site, SiteChange { quota_bytes: Some(bytes), ..same });
        }
        Event::Dismiss(member) => {
            let keys = fleet.audit.held(member).map(|(key, _)| key.clone());
            let report =
                keys.filter(|key| SiteNumber::of_report(key).is_some()).choose(&mut fleet.rng);
            if let Some((up, key)) = fleet.nodes[member].up.as_mut().zip(report) {
                let store = up.store.clone();
                up.spawn(async move { drop(store.hub().put_internal(vec![(key, None)]).await) });
            }
        }
    }
    Vec::new()
}
