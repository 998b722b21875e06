//! Decides what happens next, at random or by a script.

use kvs_exemptions::Verdict;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::Setting::*;
use crate::context::dot;
use crate::judge::{Ledger, Write, judge};
use crate::world::*;
use crate::{Rule, Setting};

pub fn play(setting: Setting, dropped: Option<Rule>, seed: u64) -> Verdict {
    let (mut world, mut random) = (World::new(setting, dropped), StdRng::seed_from_u64(seed));
    let mut pick = |count: usize| random.random_range(0..count);
    let (mut scope, mut synced_at, mut copies) = (SCOPES[0], world.time, Copies::default());
    for _ in 0..40 + pick(300) {
        world.time += if pick(30) == 0 { KEPT + 5 } else { pick(2) as i64 };
        if !matches!(setting, Behind | Outages | All) && world.time - synced_at > KEPT - 6 {
            sync_all_members(&mut world);
            synced_at = world.time;
        }
        // No connection holds a site's message for as long as a tombstone is kept.
        for session in &mut world.sessions {
            session.take_if(|it| it.began + KEPT <= world.time);
        }
        world.messages.retain(|it| it.from < MEMBERS || it.sent_at + KEPT - 6 > world.time);

        let (key, member) = (pick(KEYS), pick(MEMBERS));
        let site = if pick(3) == 0 { VAN } else { VAN + pick(world.running - VAN) };
        let n = if pick(3) > 0 { site } else { member };
        match pick(32) {
            0..=3 => world.write(n, key, false),
            4 => world.write(n, key, setting != Behind),
            5 => world.write(member, key, setting != Behind),
            6 | 7 => (0..NODES).filter(|_| pick(2) == 0).for_each(|n| world.sweep(n, key)),
            8..=12 if !world.messages.is_empty() => {
                let message = world.messages.swap_remove(pick(world.messages.len()));
                if pick(3) > 0 {
                    world.deliver(message);
                }
            }
            13 => world.sync_members(member, (member + 1) % MEMBERS),
            14 => world.restart(site),
            15 if pick(4) == 0 => world.disconnect(site),
            15 | 16 => world.connect(site, member),
            17 | 18 if world.sessions[site].is_none() => world.open(site),
            19..=23 => (0..=pick(6)).for_each(|_| world.step(site, pick(KEYS))),
            24 | 25 => world.claim(site),
            26 => flush(&mut world, site),
            27 if pick(2) == 0 => world.over_quota = pick(8) & pick(8),
            27 => visit(&mut world, site, member, setting != Behind && pick(2) == 0),
            28 if setting != Outages => {
                if pick(3) == 0 {
                    let read = pick(8) | pick(8);
                    let write = read & (pick(8) | pick(8));
                    scope = Scope { read, write, version: scope.version + 1 };
                }
                (0..MEMBERS)
                    .filter(|_| pick(3) > 0)
                    .for_each(|n| learn_scope(&mut world, n, scope));
            }
            29 | 30 if setting == Thief && world.ledger.writes.len() < WRITES_MAX => {
                let id = world.ledger.writes.len();
                let own = dot(THIEF, pick(1 << 20) as u64, 1);
                let record =
                    Record { id, dot: own, time: world.time, origin: THIEF, ..Record::default() };
                world.ledger.writes.push(Write { key, record, saw: 0 });
                let other = world.ledger.writes[pick(id + 1)].record.dot;
                world.take(member, THIEF, key, Record { dot: [own, other][pick(2)], ..record });
                let runs = [(own, own), (other, other), (other.min(own), other.max(own))];
                world.accept_claim(member, THIEF, runs[pick(3)]);
            }
            31 => {
                let any = [Away, DiskLoss, Restore, SetBack, Cloned][pick(5)];
                let fault = match setting {
                    All => any,
                    Disks => [DiskLoss, Restore, SetBack][pick(3)],
                    _ => setting,
                };
                strike(&mut world, fault, member, &mut copies);
            }
            _ => {}
        }
        let runs = (0..MEMBERS).map(|n| world.runs(n, VAN).max(world.runs(n, THIEF)));
        world.ledger.runs_max = runs.fold(world.ledger.runs_max, usize::max);
    }
    heal_and_judge(world)
}

/// A hub that learns of a new scope ends the site's connection.
fn learn_scope(world: &mut World, member: usize, scope: Scope) {
    for site in [VAN, CLONE] {
        if world.nodes[member].scope != scope && world.hubs[site] == Some(member) {
            world.disconnect(site);
        }
    }
    world.nodes[member].scope = scope;
}

#[derive(Default)]
struct Copies {
    backup: Option<Node>,
    site: Option<Node>,
}

/// Causes the fault that a setting is named after.
fn strike(world: &mut World, fault: Setting, member: usize, copies: &mut Copies) {
    match fault {
        Away => world.away = world.away.xor(Some(member)),
        DiskLoss => {
            let empty = Node::with_scope(world.nodes[member].scope);
            replace_disk(world, member, empty);
            world.sync_members(member, (member + 1) % MEMBERS);
        }
        Restore => match copies.backup.take() {
            None => copies.backup = Some(world.nodes[member].clone()),
            Some(old) => (0..MEMBERS).for_each(|n| replace_disk(world, n, old.clone())),
        },
        SetBack | NoClock => match copies.site.take() {
            None => copies.site = Some(world.nodes[VAN].clone()),
            Some(old) => replace_disk(world, VAN, old),
        },
        Withdrawn => world.give_up(VAN),
        Cloned if member == 0 => replace_disk(world, CLONE, world.nodes[VAN].clone()),
        _ => {}
    }
}

fn replace_disk(world: &mut World, n: usize, disk: Node) {
    let safe = |world: &World| {
        world.ledger.select(|Write { key, record, .. }| {
            let mut keepers = (0..NODES).filter(|n| *n < MEMBERS || identity(*n) == record.origin);
            keepers.any(|n| world.nodes[n].held[*key].is_some_and(|it| it.id == record.id))
        })
    };
    let before = safe(world);
    world.nodes[n] = disk;
    world.restart(n);
    world.ledger.destroyed |= before & !safe(world);
}

/// Delivers all messages between a site and its hub.
fn flush(world: &mut World, site: usize) {
    while let Some(at) = world.messages.iter().position(|it| it.from == site || it.to == site) {
        let message = world.messages.remove(at);
        world.deliver(message);
    }
}

/// Connects a site to a hub for one session and one claim.
fn visit(world: &mut World, site: usize, hub: usize, catches_up: bool) {
    world.connect(site, hub);
    if catches_up {
        (1..MEMBERS).for_each(|step| world.sync_members(hub, (hub + step) % MEMBERS));
    }
    world.open(site);
    (0..3 * KEYS).for_each(|turn| world.step(site, turn % KEYS));
    world.claim(site);
    flush(world, site);
}

fn sync_all_members(world: &mut World) {
    for (a, b) in [(0, 1), (1, 2), (0, 2)] {
        world.sync_members(a, b);
    }
}

/// Locks the clone out. What it could not send leaves with it.
fn rekey(world: &mut World) {
    replace_disk(world, CLONE, Node::default());
    (world.running, world.is_clone_known) = (CLONE, false);
}

/// Lifts the quota and widens the scope too, so every write that was waiting has to arrive.
fn heal_and_judge(mut world: World) -> Verdict {
    (world.away, world.over_quota) = (None, 0);
    let scope = Scope { read: 0b111, write: 0b111, version: u64::MAX };
    (0..MEMBERS).for_each(|n| learn_scope(&mut world, n, scope));
    for round in 0..8 {
        if round == 2 && world.is_clone_known {
            rekey(&mut world);
        }
        for site in VAN..world.running {
            visit(&mut world, site, (site + round) % MEMBERS, true);
        }
    }
    sync_all_members(&mut world);
    judge(&world)
}

fn heal_without_exemption(world: World) -> Verdict {
    heal_and_judge(world)?.map_or(Ok(None), |_| Err("an exemption is needed"))
}

const STATUS: usize = 1;
const ORDER: usize = 2;

/// Three starts a day for ten years. Each delivers an order, which the office deletes. One member
/// leaves with the first order, and returns at the end.
pub fn ten_years(dropped: Option<Rule>) -> Verdict {
    let mut world = World::new(Scopes, dropped);
    for start in 0..3 * 3653 {
        world.restart(VAN);
        world.write(VAN, ORDER, false);
        visit(&mut world, VAN, start % 2, true);
        sync_all_members(&mut world);
        if world.nodes[0].held[ORDER].is_none() {
            return Err("an order does not arrive");
        }
        world.away = Some(2);
        world.write(0, ORDER, true);
        world.time += 2 * KEPT;
        world.sweep(0, ORDER);
        sync_all_members(&mut world);
        world.messages.clear();
        world.ledger = Ledger::default();
        visit(&mut world, VAN, 0, false);
        if world.nodes[0].held[ORDER].is_some() {
            return Err("a deleted order is back");
        }
        if world.ledger.reported != 0 {
            return Err("a delivered order is reported as lost");
        }
    }
    world.away = None;
    sync_all_members(&mut world);
    if world.nodes[0].held[ORDER].is_some() { Err("a deleted order is back") } else { Ok(None) }
}

/// No hub is caught up and one write waits for quota. Gaps must not hold up the other writes.
pub fn many_gaps(dropped: Option<Rule>) -> Verdict {
    let mut world = World::new(Scopes, dropped);
    world.over_quota = 1 << STATUS;
    for _ in 0..5 * CAP {
        world.disconnect(VAN);
        [STATUS, ORDER].into_iter().for_each(|key| world.write(VAN, key, false));
        visit(&mut world, VAN, 0, false);
        if world.nodes[0].held[ORDER] != world.nodes[VAN].held[ORDER] {
            return Err("an order does not arrive");
        }
    }
    heal_and_judge(world)
}

/// A site without a clock starts from an old image, writes below its floor, and then connects.
pub fn old_image(dropped: Option<Rule>) -> Verdict {
    let mut world = World::new(NoClock, dropped);
    let image = world.nodes[VAN].clone();
    (0..5).for_each(|_| world.restart(VAN));
    visit(&mut world, VAN, 0, true);
    replace_disk(&mut world, VAN, image);
    world.write(VAN, ORDER, false);
    visit(&mut world, VAN, 0, true);
    world.write(VAN, STATUS, false);
    heal_without_exemption(world)
}

/// A site without a clock starts several times while offline, and must lose nothing.
pub fn offline_starts(dropped: Option<Rule>) -> Verdict {
    let mut world = World::new(NoClock, dropped);
    for _ in 0..10 {
        world.restart(VAN);
        world.write(VAN, ORDER, false);
        let order = world.nodes[VAN].held[ORDER];
        world.restart(VAN);
        visit(&mut world, VAN, 0, true);
        if world.nodes[0].held[ORDER] != order {
            return Err("an order does not arrive");
        }
    }
    heal_without_exemption(world)
}

/// A copy that has been noticed starts and connects while the original has an unsent write.
pub fn copied_card(dropped: Option<Rule>) -> Verdict {
    let mut world = World::new(Cloned, dropped);
    [VAN, CLONE].into_iter().for_each(|site| world.connect(site, 0));
    world.restart(VAN);
    world.write(VAN, ORDER, false);
    [VAN, CLONE].into_iter().for_each(|site| world.restart(site));
    visit(&mut world, CLONE, 0, true);
    heal_without_exemption(world)
}

/// A copy claims a floor at one hub, which covers a write that another hub then acknowledges. An
/// older tombstone takes its place, and is dropped before the original's next session.
pub fn unnoticed_copy(dropped: Option<Rule>) -> Verdict {
    let mut world = World::new(Cloned, dropped);
    world.connect(VAN, 1);
    [false, true].into_iter().for_each(|is_tombstone| world.write(CLONE, ORDER, is_tombstone));
    visit(&mut world, CLONE, 0, true);
    world.time += 10;
    world.write(VAN, ORDER, false);
    flush(&mut world, VAN);
    sync_all_members(&mut world);
    world.time += 2 * KEPT;
    (0..MEMBERS).for_each(|n| world.sweep(n, ORDER));
    heal_and_judge(world)
}

/// A write reaches one hub without an acknowledgement, and loses at a second. The site then moves on
/// to a third, which has neither.
pub fn lost_acknowledgement(dropped: Option<Rule>) -> Verdict {
    let mut world = World::new(Behind, dropped);
    world.write(VAN, ORDER, false);
    world.take(0, VAN, ORDER, world.nodes[VAN].held[ORDER].expect("it was written"));
    world.time += 10;
    world.write(1, ORDER, false);
    world.messages.clear();
    world.connect(VAN, 1);
    world.open(VAN);
    (0..3).for_each(|_| world.step(VAN, ORDER));
    world.messages.clear();
    visit(&mut world, VAN, 2, false);
    world.sync_members(0, 2);
    if world.nodes[0].held[ORDER].is_none() {
        return Err("a key that nobody deleted has vanished");
    }
    heal_and_judge(world)
}

/// A site delivers an old write to a hub that lacks the later delete. Its status reaches a member
/// that has only met that hub before.
pub fn overtaking_status(dropped: Option<Rule>) -> Verdict {
    let mut world = World::new(Outages, dropped);
    world.write(2, ORDER, false);
    sync_all_members(&mut world);
    world.sync_members(0, 1);
    world.time += 10;
    world.write(VAN, ORDER, false);
    world.time += 10;
    world.write(2, ORDER, true);
    world.time += 2 * KEPT;
    [VAN, THIEF].into_iter().for_each(|site| visit(&mut world, site, 1, false));
    world.messages.clear();
    world.sync_members(0, 2);
    world.sweep(0, ORDER);
    heal_and_judge(world)
}
