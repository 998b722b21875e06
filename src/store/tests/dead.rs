//! Tests that dead records are dropped by age and by size, including on a standalone node.

use super::lives::{SECOND, YEAR, entries, lasting, seconds};
use super::*;
use crate::store::verify::tests::verified;

const MINUTE: Duration = Duration::from_secs(60);
const DAY: u64 = 86_400 * SECOND;

/// Sweeps until nothing is left to do. Returns how many records were dropped.
async fn dropped(store: &Store) -> u64 {
    let mut dropped = 0;
    loop {
        let swept = store.sweep().await.unwrap();
        if swept == Swept::default() {
            assert_eq!(verified(store.shared.engine.as_ref()).1, []);
            return dropped;
        }
        dropped += swept.dropped;
    }
}

/// Sets the clock and has a peer confirm it.
async fn meet_at(store: &Store, clock: &Fixed, now: u64) {
    clock.set(now);
    store.set_others(true);
    store.open_session(Timestamp::saturating(now)).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_records_are_dropped_after_a_confirmed_day_and_never_return() {
    on_both(|opened, clock| async move {
        let store = &opened.store;
        meet_at(store, &clock, START).await;
        store.write(put("live", b"1")).await.unwrap();
        let live = store.fingerprint();
        let old = vec![(key("a"), foreign(START, 1, Some(&[1; 100])))];
        store.apply(old.clone()).await.unwrap();
        store.write(delete("a")).await.unwrap();
        store.write(lasting("b", &[2; 100], seconds(90))).await.unwrap();
        clock.pass(Duration::from_micros(YEAR));
        assert_eq!(dropped(store).await, 0, "a peer must confirm the time");
        // `START` is on a minute boundary.
        for (second, count) in [(59, 0), (60, 1), (119, 0), (120, 1)] {
            meet_at(store, &clock, START + DAY + second * SECOND).await;
            assert_eq!(dropped(store).await, count, "after a day and {second} s");
        }
        assert_eq!(store.apply(old).await.unwrap().absent, [key("a")]);
        assert_eq!(store.fingerprint(), live);
        for family in [Family::Values, Family::History, Family::Expired, Family::Tombstones] {
            assert_eq!(entries(store, family), 0, "{family:?}");
        }
        opened.close();
    })
    .await;
}

#[tokio::test]
async fn excess_tombstones_are_dropped_oldest_first_in_bounded_steps() {
    let each = crate::proto::wire::record_bytes(3, 0) as u64;
    let settings = Settings { dead_bytes_max: 100 * each, ..settings() };
    let opened = Opened::with(Arc::new(Memory::default()), &Fixed::new(START, 1), &settings);
    let store = &opened.store;
    let tombstone = |n| (key(&format!("{n:03}")), foreign(START - n, 1, None));
    store.apply((0..700).map(tombstone).collect()).await.unwrap();
    let step = families::expiry::SWEEP_MAX as u64;
    assert_eq!(store.sweep().await.unwrap(), Swept { expired: 0, dropped: step, more: true });
    assert_eq!(dropped(store).await, 600 - step);
    for n in 0..100 {
        assert!(store.record_now(&tombstone(n).0).unwrap().is_some(), "{n} is among the newest");
    }
    opened.close();
}

#[tokio::test]
async fn no_limit_drops_a_value_that_may_be_live_by_the_clock_of_a_peer() {
    let tombstones_kept = Duration::from_secs(1);
    for settings in
        [Settings { dead_bytes_max: 0, ..settings() }, Settings { tombstones_kept, ..settings() }]
    {
        let clock = Fixed::new(START, 1);
        let opened = Opened::with(Arc::new(Memory::default()), &clock, &settings);
        let store = &opened.store;
        store.write(lasting("a", b"1", seconds(10))).await.unwrap();
        meet_at(store, &clock, START + 70 * SECOND - 1).await;
        clock.set(START + YEAR);
        assert_eq!(dropped(store).await, 0);
        meet_at(store, &clock, START + 70 * SECOND).await;
        assert_eq!(dropped(store).await, 1);
        opened.close();
    }
}

#[tokio::test]
async fn a_lone_node_needs_two_plausible_readings_five_minutes_apart() {
    let clock = Fixed::still(START, 1);
    let opened = Opened::new(Arc::new(Memory::default()), &clock);
    let store = &opened.store;
    store.write(lasting("a", b"1", seconds(3600))).await.unwrap();
    for (ahead, minutes) in [(YEAR, 5), (0, 5), (300 * YEAR, 20), (YEAR, 5)] {
        clock.set(START + ahead);
        for minute in 0..minutes {
            assert_eq!(dropped(store).await, 0, "{ahead} ahead for {minute} min");
            clock.pass(MINUTE);
        }
    }
    assert_eq!(dropped(store).await, 1);
    opened.close();
}

#[tokio::test]
async fn a_minority_waits_five_minutes_before_it_trusts_its_clocks() {
    let clock = Fixed::still(START, 1);
    let opened = Opened::new(Arc::new(Memory::default()), &clock);
    let store = &opened.store;
    store.write(lasting("a", b"1", seconds(3600))).await.unwrap();
    store.set_absent(3);
    meet_at(store, &clock, START + YEAR).await;
    for minute in 0..5 {
        assert_eq!(dropped(store).await, 0, "after {minute} min");
        clock.pass(MINUTE);
    }
    assert_eq!(dropped(store).await, 1);
    opened.close();
}
