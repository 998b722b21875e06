//! Decides what happens next, at random or by a script.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::Setting;
use crate::judge::{Verdict, judge};
use crate::world::{
    KEPT, KEYS, MEMBERS, NODES, Node, Record, SCOPES, Scope, THIEF, WRITES_MAX, World, Write, one,
};

pub fn play(mut world: World, seed: u64) -> Verdict {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut pick = |count: usize| rng.random_range(0..count);
    let (setting, mut scope, mut synced_at, mut copy) =
        (world.setting, SCOPES[0], world.time, None);
    let is_behind = setting == Setting::Behind;
    for _ in 0..40 + pick(200) {
        world.time += if pick(30) == 0 { KEPT + 5 } else { pick(2) as i64 };
        if !is_behind && setting != Setting::Apart && world.time - synced_at > KEPT - 6 {
            sync_all_members(&mut world);
            synced_at = world.time;
        }
        // No connection holds a site's message for as long as a tombstone is kept.
        for session in &mut world.sessions {
            session.take_if(|it| it.began + KEPT <= world.time);
        }
        world.messages.retain(|it| it.from < MEMBERS || it.sent_at + KEPT - 6 > world.time);

        let (key, member, site) = (pick(KEYS), pick(MEMBERS), MEMBERS + pick(2));
        let n = if pick(2) == 0 { site } else { member };
        match pick(24) {
            0..=2 => world.write(n, key, false),
            3 | 4 => world.write(n, key, !is_behind),
            5 | 6 => world.sweep(n, key),
            7..=11 if !world.messages.is_empty() => {
                let message = world.messages.swap_remove(pick(world.messages.len()));
                if pick(3) > 0 {
                    world.deliver(message);
                }
            }
            12 if pick(2) == 0 => world.sync_members(member, (member + 1) % MEMBERS),
            12 => world.restart(site),
            13 if pick(4) == 0 => world.disconnect(site),
            13 => world.connect(site, member),
            14 | 15 if world.sessions[site].is_none() => {
                world.open(site, pick(2) == 0 && !is_behind)
            }
            16..=20 => (0..=pick(6)).for_each(|_| world.step(site, pick(KEYS))),
            21 => {
                if pick(3) == 0 {
                    let read = pick(8);
                    scope = Scope { read, write: read & pick(8) };
                }
                // A hub that learns of a new scope ends the site's connection.
                if world.nodes[member].scope != scope && world.hubs[MEMBERS] == Some(member) {
                    world.disconnect(MEMBERS);
                }
                world.nodes[member].scope = scope;
            }
            22 if setting == Setting::Thief && world.writes.len() < WRITES_MAX => {
                let dot = world.writes.len();
                let record = Record { dot, time: world.time, origin: THIEF, ..Record::default() };
                world.writes.push(Write { key, record, ..Write::default() });
                let named = if pick(2) == 0 { dot } else { pick(dot + 1) };
                world.receive(member, THIEF, key, Record { dot: named, ..record });
                world.claim(member, THIEF, one(pick(dot + 1)));
            }
            23 => copy_or_go_back(&mut world, &mut copy),
            _ => {}
        }
    }
    heal_and_judge(world, scope)
}

fn copy_or_go_back(world: &mut World, copy: &mut Option<Node>) {
    match (world.setting, copy.take()) {
        (Setting::SetBack, None) => *copy = Some(world.nodes[MEMBERS].clone()),
        (Setting::SetBack, Some(old)) => {
            world.cancelled |= world.dots(|it| it.record.origin == MEMBERS);
            world.nodes[MEMBERS] = old;
            world.restart(MEMBERS);
        }
        (Setting::Restore, None) => *copy = Some(world.nodes[0].clone()),
        (Setting::Restore, Some(old)) => {
            (MEMBERS..NODES).for_each(|site| world.disconnect(site));
            world.messages.clear();
            world.nodes[..MEMBERS].fill(old);
        }
        _ => {}
    }
}

/// One member has a site's write, another has replaced it, and the site visits a third that has
/// neither. Random schedules find this about once in a million.
pub fn visit_a_stale_hub(mut world: World) -> Verdict {
    let (site, key) = (MEMBERS, 2);
    world.write(site, key, false);
    visit(&mut world, site, 0, false);
    world.sync_members(0, 1);
    world.write(1, key, false);
    visit(&mut world, site, 1, false);
    visit(&mut world, site, 2, false);
    world.sync_members(0, 2);
    heal_and_judge(world, SCOPES[0])
}

/// Connects a site to a hub, and runs one session to its end.
fn visit(world: &mut World, site: usize, hub: usize, is_caught_up: bool) {
    world.connect(site, hub);
    world.open(site, is_caught_up);
    (0..3 * KEYS).for_each(|turn| world.step(site, turn % KEYS));
}

fn sync_all_members(world: &mut World) {
    for (a, b) in [(0, 1), (1, 2), (0, 1)] {
        world.sync_members(a, b);
    }
}

fn heal_and_judge(mut world: World, scope: Scope) -> Verdict {
    world.nodes[..MEMBERS].iter_mut().for_each(|member| member.scope = scope);
    for round in 0..4 {
        sync_all_members(&mut world);
        (MEMBERS..NODES).for_each(|site| visit(&mut world, site, (site + round) % MEMBERS, true));
    }
    judge(&world)
}
