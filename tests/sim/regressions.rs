//! Regression tests: plans that reproduce bugs found by the simulator.

use std::time::Duration;

use crate::plan::{DAY, Event, HOUR_US, Load, Noise, Plan, YEAR_US};
use crate::topology::{Location, Topology};
use crate::world::{Outcome, World, in_virtual_time, run};

/// A light, mixed workload.
const LOAD: Load = Load {
    clients: 3,
    keys: 10,
    pause_ms_max: 20,
    large: 0.0,
    ending: 0.2,
    txns: 0.2,
    named: 0.3,
    retried: 0.1,
    waiting: 0.0,
    touching: 0.0,
};

/// Builds a 20-second plan with no faults other than `events`.
pub fn plan(nodes: usize, events: impl IntoIterator<Item = (Duration, Event)>) -> Plan {
    Plan {
        seed: 1,
        nodes,
        founders: nodes,
        topology: Topology::default(),
        noise: Noise::quiet(),
        load: LOAD,
        push: true,
        push_queue_max: 64,
        disk_ms_max: 2,
        clock_drift_max: Duration::from_secs(5),
        tombstones_kept: Duration::from_secs(2),
        dead_bytes_max: 1 << 30,
        forget_after: 7 * DAY,
        idempotency_bytes_max: 1 << 30,
        history_depth: 3,
        mirrored: false,
        synced: true,
        skews: vec![0; nodes],
        lasting: Duration::from_secs(20),
        events: events.into_iter().collect(),
    }
}

/// Repeats an event ten times per second.
fn often(event: impl Fn(u32) -> Event) -> impl Iterator<Item = (Duration, Event)> {
    (0..200).map(move |i| (Duration::from_millis(100) * i, event(i)))
}

fn count(outcome: &Outcome, fault: &str) -> u64 {
    outcome.faults.get(fault).copied().unwrap_or_default()
}

/// A node misses deletes, and the others have no room for the tombstones. It comes back with its
/// disk, with an older copy of it, or with an old copy of another node's.
#[test]
#[ignore = "slow"]
fn what_was_deleted_meanwhile_goes_from_any_disk_that_comes_back() {
    // Outlast the old connection, which could otherwise still deliver the tombstones.
    let (at, absent) = (Duration::from_secs, Duration::from_secs(12));
    for away in [
        Event::Isolated { at: 0, lasting: absent },
        Event::SetBack { at: 0, absent },
        Event::Cloned { at: 2, of: 0, absent },
    ] {
        let mut plan = plan(3, [(at(5), Event::Copied { at: 0 }), (at(7), away)]);
        plan.dead_bytes_max = 0;
        // With fewer keys, the absent node itself would overwrite almost all of them.
        plan.load = Load { keys: 1000, pause_ms_max: 50, ..LOAD };
        let audited = run(plan).audited;
        assert!(audited.let_go > 0, "{away:?}: {audited:?}");
    }
}

/// A disk that loses commits but keeps its context used to have their values deleted everywhere.
#[test]
#[ignore = "slow"]
fn lost_commits_delete_nothing_elsewhere() {
    let at = Duration::from_secs;
    let events = (1..5).map(|n| (at(4 * n), Event::CommitsLost { at: 0, absent: at(1) }));
    let mut plan = Plan { tombstones_kept: DAY, ..plan(3, events) };
    plan.load = Load { keys: 300, pause_ms_max: 50, ..LOAD };
    assert_eq!(count(&run(plan), "commits lost"), 4);
}

/// A key is dropped and written again in commits that are then lost. The repair keeps a revision from
/// its earlier life, whose large value used to stay for ever.
#[test]
fn a_repair_leaks_no_large_value() {
    assert!(count(&run(Plan::draw(19_370_427_072_599)), "commits lost") > 0);
}

/// A node's disk and clock are both rolled back. Its new writes used to lose silently to forgotten
/// ones, which appeared to have seen all earlier writes from that node.
#[test]
#[ignore = "slow"]
fn a_write_that_loses_to_a_forgotten_one_of_its_own_node_is_reported() {
    let at = Duration::from_secs;
    let events = [
        (at(3), Event::Copied { at: 0 }),
        (at(10), Event::SetBack { at: 0, absent: at(1) }),
        (at(10), Event::ClockStep { at: 0, by_us: -HOUR_US }),
    ];
    let outcome = run(Plan { tombstones_kept: DAY, ..plan(2, events) });
    assert!(count(&outcome, "set back") == 1 && outcome.lost_merges > 0);
}

/// After a failed commit, a node determines the outcome and recovers, even if reopening takes
/// several attempts.
#[test]
fn a_node_whose_commits_fail_goes_on_by_itself() {
    let fails = often(|i| Event::CommitFails { at: 0, applied: i % 2 == 0 });
    let outcome = run(plan(2, fails.step_by(7)));
    assert!(count(&outcome, "commit fails") > 20);
}

/// A node is killed right after a failed commit. Its peers must not have received that write.
#[test]
#[ignore = "slow"]
fn nothing_is_pushed_before_it_is_durable() {
    let absent = Duration::from_millis(50);
    let events = |i: u32| match i % 2 {
        0 => Event::CommitFails { at: 0, applied: false },
        _ => Event::Killed { at: 0, absent },
    };
    let outcome = run(plan(2, often(events)));
    let faults = outcome.faults;
    assert!(faults["commit fails"] > 20 && faults["killed"] > 20, "{faults:?}");
}

/// A node that keeps returning with an empty disk must receive everything without causing deletes
/// on its peers. This plan was written by hand.
#[test]
#[ignore = "slow"]
fn a_node_with_an_empty_disk_gets_everything() {
    let absent = Duration::from_millis(200);
    let often = (1..15).map(|i| (Duration::from_secs(i), Event::Emptied { at: 2, absent }));
    let outcome = run(plan(3, often));
    assert!(count(&outcome, "emptied") > 10);
}

/// A slow disk delays the sweep of expired values while the clock jitters back and forth.
#[test]
fn expiry_follows_a_clock_that_goes_back_and_forth() {
    let by_us = |i: u32| if i.is_multiple_of(2) { 1_000_000 } else { -1_000_000 };
    let mut plan = plan(2, often(|i| Event::ClockStep { at: 0, by_us: by_us(i) }));
    plan.disk_ms_max = 300;
    plan.load.ending = 0.8;
    let outcome = run(plan);
    let audited = outcome.audited;
    assert!(audited.expired > 50 && count(&outcome, "clock step") > 100, "{audited:?}");
}

/// A clock is off by seconds, hours or a year in either direction, and is then corrected. Every
/// acknowledged write must survive or be reported.
#[test]
#[ignore = "slow"]
fn a_node_whose_clock_ran_ahead_and_was_set_right_loses_nothing() {
    const STEPS_US: [i64; 8] = [
        3_000_000,
        -3_000_000,
        30_000_000,
        -30_000_000,
        3 * HOUR_US,
        -3 * HOUR_US,
        YEAR_US,
        -YEAR_US,
    ];
    for at in [0, 2] {
        let step = |(i, by_us): (u64, i64)| {
            let away = (Duration::from_secs(2 * i + 2), Event::ClockStep { at, by_us });
            let back = (away.0 + Duration::from_secs(1), Event::ClockStep { at, by_us: -by_us });
            [away, back]
        };
        let outcome = run(plan(3, (0..).zip(STEPS_US).flat_map(step)));
        assert_eq!(count(&outcome, "clock step"), 16);
        assert!(outcome.audited.restamped > 0, "no clock that was wrong has left a record");
    }
}

/// Clocks differ by seconds, so nodes sweep at different times.
#[test]
#[ignore = "slow"]
fn nodes_that_swept_and_nodes_that_did_not_hold_the_same() {
    let mut plan = plan(3, []);
    // The skews that remain once the faults end.
    plan.skews = vec![0, 400_000, -400_000];
    plan.load = Load { ending: 0.8, keys: 100, large: 0.1, ..plan.load };
    let outcome = run(plan);
    assert!(outcome.audited.dropped > 50);
}

/// A disk is copied, the node's clock goes back an hour, and the copy is started alongside it.
#[test]
fn a_write_with_a_lower_timestamp_is_not_lost_to_a_copy_of_its_disk() {
    for seed in [915_616_756_916, 470_159_757_907] {
        // These seeds failed before disks could lose commits.
        let mut plan = Plan::draw_for_mesh(seed);
        plan.events.retain(|(_, event)| !matches!(event, Event::CommitsLost { .. }));
        assert!(count(&run(plan), "cloned") > 0);
    }
}

/// A disk is copied, the node's clock jumps a year ahead, and it restarts. Its last write is
/// backdated to before an earlier one, which the copy has built on.
#[test]
fn a_backdated_write_is_not_lost_to_a_copy_of_its_disk() {
    let outcome = run(Plan::draw(314_329_206_237));
    assert!(count(&outcome, "cloned") > 0 && outcome.audited.restamped > 0);
}

/// A commit fails either before or after it is applied, and the client retries.
#[test]
#[ignore = "slow"]
fn a_retry_tells_what_became_of_a_request() {
    let fails = |i: u32| Event::CommitFails { at: i as usize % 2, applied: i % 4 < 2 };
    // Any more often, and reopening would back off.
    let mut plan = plan(2, (2..60).map(|i| (Duration::from_secs(1) * i, fails(i))));
    plan.lasting = Duration::from_secs(60);
    plan.load = Load { named: 0.9, retried: 0.5, txns: 0.5, ..plan.load };
    let outcome = run(plan);
    let audited = outcome.audited;
    assert!(audited.resolved > 5 && audited.repeated > 100, "{audited:?}");
}

/// A power loss never undoes just part of a transaction.
#[test]
#[ignore = "slow"]
fn a_loss_of_power_leaves_no_transaction_in_part() {
    let absent = Duration::from_millis(100);
    let often =
        (1..60).map(|i| (Duration::from_millis(300) * i, Event::PowerLost { at: 0, absent }));
    let mut plan = plan(2, often);
    plan.synced = false;
    plan.load = Load { txns: 0.8, ..plan.load };
    let outcome = run(plan);
    assert!(count(&outcome, "power lost") > 30 && outcome.audited.txns > 100);
}

/// A wiped node that can see a serving node but cannot connect to it must wait indefinitely.
#[test]
#[ignore = "slow"]
fn an_empty_node_waits_for_a_member_that_it_only_hears_of() {
    let (begin, lasting) = (Duration::from_secs(2), Duration::from_secs(14));
    let absent = Duration::from_secs(1);
    let events =
        [(begin, Event::Blocked { at: 1, lasting }), (begin, Event::Emptied { at: 1, absent })];
    let mut plan = plan(2, events);
    // Use enough keys that the node's own clients cannot rewrite them all before the next check.
    plan.load.keys = 300;
    let outcome = run(plan);
    assert!(count(&outcome, "blocked") == 1 && count(&outcome, "emptied") == 1);
    assert_eq!(outcome.waits_ended, 1, "the end of its wait was checked");
}

/// Neither node advertises an IP address. The emptied one used to take the other for a stale entry
/// at its own address, and served without waiting for its data.
#[test]
#[ignore = "slow"]
fn an_empty_node_waits_for_a_member_that_advertises_no_address_either() {
    let topology =
        Topology { locations: vec![Location { is_unadvertised: true, ..Location::default() }; 2] };
    let waits_ended = (0..8).map(|n| {
        let (begin, absent) = (Duration::from_secs(2), Duration::from_millis(6_000 + 250 * n));
        let blocked = Event::Blocked { at: 0, lasting: Duration::from_secs(14) };
        let mut plan = plan(2, [(begin, blocked), (begin, Event::Emptied { at: 0, absent })]);
        plan.load = Load { keys: 300, clients: 1, pause_ms_max: 200, ..LOAD };
        run(Plan { topology: topology.clone(), ..plan }).waits_ended
    });
    assert!(waits_ended.sum::<u64>() > 0, "the end of no wait was checked");
}

/// Empty nodes with the same seeds start serving without unnecessary delay.
#[test]
#[ignore = "slow"]
fn nodes_that_start_together_all_serve() {
    let outcome = run(plan(3, []));
    assert!(outcome.audited.acked > 1000, "{:?}", outcome.audited);
    assert_eq!(outcome.waits_ended, 0, "nobody served before them");
}

/// A node knows that it is outnumbered, but one that shares its error and reaches only it cannot
/// know. If that clock were confirmed, the whole cluster would continue from its timestamps.
#[test]
fn a_node_that_doubts_its_clock_confirms_no_other() {
    in_virtual_time(1, async {
        let load = Load { clients: 1, pause_ms_max: 1_000, ..LOAD };
        let mut world = World::new(Plan { load, ..plan(5, []) });
        world.network().cut(world.ways(|a, b| a.min(b) == 1));
        (0..5).for_each(|slot| world.start(slot));
        tokio::time::sleep(Duration::from_secs(10)).await;
        world.nodes[..2].iter().for_each(|node| node.clock.set(YEAR_US));
        tokio::time::sleep(Duration::from_secs(15)).await;
        world.end_faults().await;
        world.agree().await;
        assert!(
            world.up().all(|up| up.store.clocks().high_water_lead().is_none()),
            "{}",
            world.describe()
        );
    });
}
