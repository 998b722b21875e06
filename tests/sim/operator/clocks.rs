//! After a fast clock is corrected, its writes must be restamped despite crashes and outages.
//! Nothing may change when real time reaches the original timestamps.

use std::collections::BTreeSet;
use std::time::Duration;

use kvs_runtime::clock::Source as _;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{NODES, Written, plan, shown, write};
use crate::client::lock;
use crate::faults::Action;
use crate::plan::{Event, HOUR_US, YEAR_US};
use crate::world::{World, in_virtual_time};

/// Runs one seed and returns the number of restamped writes.
async fn play(seed: u64) -> u64 {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut world = World::new(plan(seed, &mut rng));
    (0..NODES).for_each(|slot| world.start(slot));
    world.agree().await;
    let mut written = Written::new();
    write(&world, &mut rng, &mut written).await;
    let wrong = &[HOUR_US, YEAR_US][..rng.random_range(1..NODES)];
    world.nodes.iter().zip(wrong).for_each(|(node, by_us)| node.clock.step(*by_us));
    write(&world, &mut rng, &mut written).await;
    world.nodes.iter().for_each(|node| node.clock.set(0));
    tokio::time::sleep(Duration::from_millis(rng.random_range(0..1000))).await;
    let away = rng.random_range(0..NODES);
    world.take_down(away);
    tokio::time::sleep(Duration::from_secs(rng.random_range(0..20))).await;
    world.start(away);
    world.agree().await;
    check(&world, &written);
    let before = shown(&world);
    world.nodes.iter().for_each(|node| node.clock.step(YEAR_US + HOUR_US));
    world.stay().await;
    assert_eq!(shown(&world), before);
    lock(&world.audit).tally.restamped
}

/// Checks the store invariants, that each key has some node's last write, and that no timestamp is
/// in the future.
fn check(world: &World, written: &Written) {
    let shown = shown(world);
    for (key, body) in &shown {
        let last: BTreeSet<_> =
            written.iter().filter(|((at, _), _)| at == key).map(|(_, body)| body).collect();
        assert!(last.is_empty() || last.contains(body), "{key} has {body:?}, not one of {last:?}");
    }
    for node in &world.nodes {
        let up = node.up.as_ref().expect("it is up");
        let store = &up.store;
        store.check_invariants(up.is_settled());
        let latest = node.clock.now().plus(world.plan.clock_drift_max);
        for key in shown.keys() {
            let record = store.record_now(key).expect("the disk can be read");
            let at = record.map(|record| record.header.version.timestamp).unwrap_or_default();
            assert!(at <= latest, "{key} still lies ahead on node {}", node.slot);
        }
    }
}

#[test]
#[ignore = "slow"]
fn what_wrong_clocks_wrote_is_dated_back() {
    let first = crate::number("KVS_SIM_FIRST").unwrap_or_default();
    let restamped = (first..first + 40).map(|seed| {
        println!("wrong clocks: KVS_SIM_FIRST={seed}");
        in_virtual_time(seed, play(seed))
    });
    assert!(restamped.sum::<u64>() > 100, "too little was restamped to prove anything");
}

/// Regression test: the copy used to restamp its values, overriding later writes and deletes.
#[test]
fn a_copy_made_while_the_clock_was_ahead_brings_no_old_values_back() {
    in_virtual_time(1, async {
        let (mut rng, mut written) = (StdRng::seed_from_u64(1), Written::new());
        let mut world = World::new(plan(1, &mut rng));
        (0..NODES).for_each(|slot| world.start(slot));
        world.agree().await;
        world.nodes[0].clock.set(YEAR_US);
        write(&world, &mut rng, &mut written).await;
        world.act(Action::Begin(Event::Copied { at: 0 })).await;
        world.nodes[0].clock.set(0);
        world.agree().await;
        write(&world, &mut rng, &mut written).await;
        world.agree().await;
        let before = shown(&world);
        world.act(Action::Begin(Event::SetBack { at: 0, absent: Duration::ZERO })).await;
        world.start(0);
        world.agree().await;
        assert_eq!(shown(&world), before);
    });
}
