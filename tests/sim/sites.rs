//! Members and sites under random faults, running the real `site::Hub` and `site::Site`.
//!
//! Clients write on every node, an operator changes scopes, hubs and quotas, and a thief forges
//! messages. The [`audit`] checks every commit. Once the faults end, each site must come to hold
//! exactly its share of what the members hold. Replay a seed with
//! `KVS_SIM_SEED=N cargo test --test sim sites::one_seed -- --ignored`. Every fourth one also plays
//! [`health`] and [`lifetimes`].

mod ageing;
mod audit;
mod backlogs;
mod client;
mod copies;
mod decade;
mod faults;
mod first_starts;
mod fleet;
mod health;
mod lifetimes;
mod log;
mod outages;
mod scripts;
mod thief;
mod transactions;

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::many::Counts;
use crate::plan::{DAY, Load, Noise, Plan, pick};
use crate::topology::{Ingress, Location, Rate};
use crate::world::in_virtual_time;
use crate::{many, regressions};
use fleet::Fleet;

const SECOND: Duration = Duration::from_secs(1);

/// The founders are the members. After them come the sites, a spare machine and the thief.
fn draw_plan(seed: u64, rng: &mut StdRng) -> Plan {
    let founders = *pick(rng, &[1, 2, 2, 3, 3, 3]);
    let nodes = founders + *pick(rng, &[1, 2, 2, 3]) + 2;
    let plain = regressions::plan(nodes, []);
    let lasting = *pick(rng, &[20, 40, 40, 80]) * SECOND;
    let mut plan = Plan {
        seed,
        founders,
        lasting,
        load: Load {
            clients: rng.random_range(1..3),
            keys: *pick(rng, &[1, 2, 2, 5, 40]),
            // A later write hides what went wrong with an earlier one, so most runs are calm.
            pause_ms_max: lasting.as_secs() * *pick(rng, &[20, 60, 200]),
            large: *pick(rng, &[0.0, 0.03, 0.2]),
            ending: *pick(rng, &[0.0, 0.1, 0.4]),
            touching: *pick(rng, &[0.0, 0.1, 0.3]),
            txns: if seed.is_multiple_of(3) { 0.6 } else { 0.2 },
            ..plain.load
        },
        push: rng.random_bool(0.8),
        push_queue_max: *pick(rng, &[2, 16, 64]),
        disk_ms_max: *pick(rng, &[0, 2, 10, 50]),
        clock_drift_max: *pick(rng, &[5, 10]) * SECOND,
        tombstones_kept: *pick(rng, &[2 * SECOND, 5 * SECOND, 15 * SECOND, DAY]),
        history_depth: *pick(rng, &[0, 1, 3, 8]),
        skews: (0..nodes).map(|_| rng.random_range(-500_000..500_000)).collect(),
        ..plain
    };
    let draw_link = |_| Location {
        ingress: *pick(rng, &[Ingress::Firewall, Ingress::Nat { host: 2 }]),
        rate: rng.random_bool(0.2).then_some(Rate::kbit(*pick(rng, &[256, 2_000]), SECOND)),
        distance: Duration::from_millis(*pick(rng, &[0, 0, 20, 300])),
        ..Location::default()
    };
    plan.topology.locations = vec![Location::default(); founders];
    plan.topology.locations.extend((founders..nodes).map(draw_link));
    plan
}

/// Returns what happened, and a hash of it.
fn play(seed: u64) -> (Counts, String) {
    in_virtual_time(seed, async {
        let mut rng = StdRng::seed_from_u64(seed.wrapping_mul(43).wrapping_add(17));
        let plan = draw_plan(seed, &mut rng);
        let mut fleet = Fleet::found(plan.clone()).await;
        for slot in plan.founders..plan.nodes - 2 {
            let hubs = faults::draw_hubs(&mut rng, plan.founders);
            fleet.add_site(slot, &hubs, rng.random_bool(0.15)).await;
        }
        if rng.random_bool(0.3) {
            thief::let_loose(&mut fleet, plan.nodes - 1).await;
        }
        fleet.network().set_noise(Noise::draw(&mut rng));
        fleet.start_clients();
        faults::trouble(&mut fleet, rng).await;
        fleet.heal_and_judge().await;
        let (mut counts, checks) = (fleet.audit.counts.clone(), &fleet.audit.consistency.checks);
        counts.extend([
            ("transactions checked", checks.atomic),
            ("places in a queue checked", checks.ordered),
        ]);
        (counts, fleet.network().trace())
    })
}

#[test]
fn a_few_fresh_seeds_keep_the_promises() {
    many::play_seeds(0..6, play);
}

#[test]
#[ignore = "slow"]
fn a_tombstone_that_goes_during_a_download_tears_no_transaction() {
    play(7_089_005_301_138);
}

#[test]
fn a_hub_that_is_rolled_back_during_a_comparison_tears_no_transaction() {
    play(10_200_053);
}

#[test]
#[ignore = "slow"]
fn a_site_gets_past_the_cap_after_a_disk_has_lost_writes() {
    for seed in [9_100_354, 9_100_418, 7_089_005_301_008] {
        play(seed);
    }
}

#[test]
#[ignore = "slow"]
fn fresh_seeds_keep_the_promises() {
    let wanted = [
        ("writes taken from sites", 10.0),
        ("reports read on members", 1.0),
        ("dead records dropped on sites", 1.0),
        ("changes of hub", 0.5),
        ("changes of scope", 0.5),
        ("writes of the thief", 0.1),
        ("scopes widened for waiting writes", 0.05),
        ("floors", 0.1),
        ("moments at the cap", 0.1),
        ("restamps", 0.05),
        ("replaced disks", 0.1),
        ("transactions checked", 5.0),
        ("places in a queue checked", 5.0),
    ];
    let play_all = |seed| {
        if seed % 4 == 0 {
            health::play(seed);
            lifetimes::play(seed);
        }
        play(seed).0
    };
    many::survey(40..74, play_all, &wanted);
}

#[test]
#[ignore = "slow"]
fn one_seed() {
    many::replay(&[1, 2, 3], |seed| {
        health::play(seed);
        lifetimes::play(seed);
        play(seed)
    });
}
