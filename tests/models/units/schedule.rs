//! Decides at random what happens next.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::Setting;
use crate::judge::{Verdict, judge_end, judge_step};
use crate::world::Content::{Large, Small, Tombstone};
use crate::world::{KEYS, MEMBERS, NODES, World, one};

pub fn play(mut world: World, setting: Setting, seed: u64) -> Verdict {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut pick = |count: usize| rng.random_range(0..count);
    (MEMBERS..NODES).for_each(|site| world.connect(site, Some(pick(MEMBERS))));
    for _ in 0..20 + pick(200) {
        let (key, member) = (pick(KEYS), pick(MEMBERS));
        let site = if setting == Setting::OneSite { MEMBERS } else { MEMBERS + pick(2) };
        let writer = match setting {
            Setting::Members => member,
            Setting::OneSite => site,
            Setting::Everyone => [member, site][pick(2)],
        };
        let (sessions, pushes, staged) =
            (world.sessions.len(), world.pushes.len(), world.staged.len());
        match pick(32) {
            0..=3 => {
                let keys = (0..pick(3)).fold(one(key), |keys, _| keys | one(pick(KEYS)));
                world.write(writer, keys, || [Small, Small, Large, Tombstone][pick(4)]);
            }
            4..=6 => (0..KEYS).for_each(|key| world.sweep(member, key)),
            7..=10 if pushes > 0 => {
                let push = world.pushes.remove(pushes - 1 - pick(pushes.min(8)));
                world.deliver(push, if pick(4) == 0 { one(key) } else { 0 });
            }
            11 | 12 if sessions < 3 => world.open(pick(MEMBERS), member),
            13 if sessions < 3 => {
                world.links[site].hub.into_iter().for_each(|it| world.open(it, site))
            }
            14..=21 if sessions > 0 => {
                let at = pick(sessions);
                for _ in 0..=pick(8) {
                    if world.sessions.len() == sessions {
                        world.step(at, pick(KEYS));
                        judge_step(&world)?;
                    }
                }
            }
            22 | 23 => world.send_ordered(site),
            24 | 25 => world.take_ordered(site, pick(4) > 0),
            26 => world.send_large(site, key),
            27 if staged > 0 => {
                let unit = world.staged.swap_remove(pick(staged));
                world.take(unit, pick(4) > 0);
            }
            28 => world.rewind(site),
            29 => world.connect(site, Some(member)),
            30 if pick(3) == 0 => world.crash(pick(NODES)),
            31 if pick(4) == 0 => {
                world.connect(site, Some(member));
                world.links[site].forbidden = one(key) * pick(2) as u64;
            }
            31 => world.links[site].quota = Some(pick(KEYS + 1)),
            _ => continue,
        }
        judge_step(&world)?;
    }
    heal(&mut world)?;
    judge_end(&world)
}

/// Each site gets all its keys back, and just enough quota for the values that it has now.
fn heal(world: &mut World) -> Verdict {
    (0..NODES).for_each(|n| world.crash(n));
    for site in MEMBERS..NODES {
        sync_all(world)?;
        world.connect(site, Some(0));
        world.links[site].forbidden = 0;
        world.links[site].quota = Some(world.values_of(site, &world.nodes[site].held));
        let mut stalls = 0;
        while stalls < 2 {
            let before = (world.nodes[site].context, world.links[site].seen);
            world.send_ordered(site);
            world.take_ordered(site, true);
            world.rewind(site);
            judge_step(world)?;
            for key in 0..KEYS {
                world.send_large(site, key);
                world.staged.pop().map(|unit| world.take(unit, true));
                judge_step(world)?;
            }
            let after = (world.nodes[site].context, world.links[site].seen);
            stalls = if after == before { stalls + 1 } else { 0 };
        }
    }
    sync_all(world)?;
    (MEMBERS..NODES).try_for_each(|site| sync(world, 0, site))
}

/// The first member collects everything, and hands it out.
fn sync_all(world: &mut World) -> Verdict {
    (1..MEMBERS).try_for_each(|peer| sync(world, peer, 0))?;
    (1..MEMBERS).try_for_each(|peer| sync(world, 0, peer))
}

fn sync(world: &mut World, from: usize, to: usize) -> Verdict {
    world.open(from, to);
    for key in (0..KEYS).cycle().take(3 * KEYS) {
        world.step(0, key);
        if world.sessions.is_empty() {
            return judge_step(world);
        }
    }
    Err("a session does not end")
}

/// A site's second hub has missed a transaction, but not the write that replaced a part of it.
pub fn resent_part(mut world: World) -> Verdict {
    let site = MEMBERS;
    world.connect(site, Some(0));
    for keys in [0b11, 0b10] {
        world.pushes.clear();
        world.write(site, keys, || Small);
        world.send_ordered(site);
        world.take_ordered(site, true);
    }
    deliver_only_to(&mut world, 1);
    world.pushes.clear();
    world.connect(site, Some(1));
    world.send_ordered(site);
    world.take_ordered(site, true);
    deliver_only_to(&mut world, 2);
    judge_step(&world)
}

/// A session reads a part of a transaction, all of which is overwritten before the last step.
pub fn overwritten_meanwhile(mut world: World) -> Verdict {
    world.open(0, 1);
    (1..KEYS).for_each(|key| world.step(0, key));
    world.write(0, 0b11, || Small);
    world.step(0, 0);
    (0..2).for_each(|key| world.write(0, one(key), || Small));
    world.step(0, 0);
    judge_step(&world)
}

fn deliver_only_to(world: &mut World, to: usize) {
    for push in std::mem::take(&mut world.pushes).into_iter().filter(|it| it.to == to) {
        world.deliver(push, 0);
    }
}
