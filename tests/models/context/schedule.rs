//! Decides at random what happens next.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::Setting;
use crate::clocks::{DRIFT, PROBATION};
use crate::judge::{Verdict, judge};
use crate::world::{Content, KEYS, NODES, World};

const FAR_OFFSETS: [i64; 4] = [-50 * DRIFT, -5 * DRIFT, 5 * DRIFT, 200 * DRIFT];

pub fn play(mut world: World, seed: u64) -> Verdict {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut pick = |count: usize| rng.random_range(0..count);
    let mut backups = world.nodes;
    let mut wrong_for = 0;
    for _ in 0..20 + pick(160) {
        let elapsed = if pick(40) == 0 { PROBATION } else { 1 + pick(10) as i64 };
        if world.nodes.iter().any(|node| node.offset.abs() > DRIFT) {
            wrong_for += elapsed;
        }
        if world.setting == Setting::ManyClocks && wrong_for >= PROBATION {
            break;
        }
        world.pass(elapsed);

        let n = pick(NODES);
        let key = pick(KEYS);
        let sessions = world.sessions.len();
        match pick(27) {
            0 | 1 => world.write(n, key, Content::Value),
            2 => world.write(n, key, Content::ValueUntil(world.clock(n) + (10 << pick(10)))),
            3 | 4 if world.nodes[n].held[key].is_some_and(|it| it.is_live(world.clock(n))) => {
                world.write(n, key, Content::Tombstone);
            }
            5..=7 => world.sweep(n, key),
            8..=10 if !world.pushes.is_empty() => {
                let age = pick(world.pushes.len().min(8));
                let push = world.pushes[world.pushes.len() - 1 - age];
                if pick(3) == 0 { world.deliver_offer(push) } else { world.deliver(push) }
            }
            11 | 12 if sessions < NODES => world.open(n, pick(NODES)),
            13..=19 if sessions > 0 => {
                let at = pick(sessions);
                (0..=pick(4)).for_each(|_| world.step(at, pick(KEYS)));
            }
            20 | 21 if sessions > 0 => world.close(pick(sessions), pick(4) > 0),
            22 if pick(3) == 0 => world.restart(n),
            23 => world.set_clock(n, pick(DRIFT as usize) as i64 - DRIFT / 2),
            24 => match (world.setting, pick(4)) {
                (Setting::OneClock, far) => world.set_clock(0, FAR_OFFSETS[far]),
                (Setting::ManyClocks, far) => {
                    world.set_clock(n, FAR_OFFSETS[far]);
                    world.set_clock(pick(NODES), FAR_OFFSETS[far]);
                }
                (Setting::Disks, 0) => world.lose_record(n, key),
                (Setting::Disks, 1) => world.replace_disk(n, backups[pick(NODES)]),
                _ => backups[n] = world.nodes[n],
            },
            25 => world.relay(n, pick(NODES), key),
            _ => {}
        }
    }
    heal(&mut world);
    judge(&world)
}

/// The first node collects everything in one round, and hands it out in the next.
fn heal(world: &mut World) {
    (0..NODES).for_each(|n| world.set_clock(n, 0));
    for peer in (1..NODES).chain(1..NODES) {
        world.open(0, peer);
        (0..3 * KEYS).for_each(|turn| world.step(0, turn % KEYS));
        world.close(0, true);
    }
}
