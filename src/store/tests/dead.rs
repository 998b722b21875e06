//! Tests that dead records are dropped by age and by size, including on a standalone node.

use super::expiry::{SECOND, YEAR, entries, lasting, seconds};
use super::*;
use crate::verify::tests::verified;

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(86_400);

/// Sweeps until nothing is left to do. Returns how many records were dropped.
async fn dropped(store: &Store) -> u64 {
    let mut dropped = 0;
    loop {
        let swept = store.maintenance().sweep().await.unwrap();
        if swept == Swept::default() {
            assert_eq!(verified(store.shared.engine.as_ref()).1, []);
            return dropped;
        }
        dropped += swept.dropped;
    }
}

/// Has a peer confirm whatever the clock shows.
async fn meet(store: &Store) {
    store.sessions().open(store.shared.now()).await.unwrap().unwrap();
}

/// Runs the sweep before and after `span`. Returns how many records were dropped.
async fn run_for(store: &Store, clock: &Fixed, span: Duration) -> u64 {
    let before = dropped(store).await;
    clock.pass(span);
    before + dropped(store).await
}

fn open(engine: &Arc<Memory>, clock: &Arc<Fixed>) -> Opened {
    Opened::new(engine.clone(), clock)
}

#[tokio::test]
async fn dead_records_are_dropped_after_a_day_and_never_return() {
    let dir = tempfile::tempdir().unwrap();
    for engine in [Arc::new(Memory::default()), rocks(dir.path())] {
        let clock = Fixed::still(START, 1);
        let opened = Opened::new(engine, &clock);
        let store = &opened.store;
        meet(store).await;
        store.write(put("live", b"1")).await.unwrap();
        let live = store.fingerprint();
        let old = vec![(key("a"), foreign(START, 1, Some(&[1; 100])))];
        store.sessions().apply(old.clone()).await.unwrap();
        store.write(delete("a")).await.unwrap();
        store.write(lasting("b", &[2; 100], seconds(90))).await.unwrap();
        // `START` is on a minute boundary.
        assert_eq!(run_for(store, &clock, DAY).await, 0);
        for (seconds, count) in [(59, 0), (1, 1), (59, 0), (1, 1)] {
            assert_eq!(run_for(store, &clock, Duration::from_secs(seconds)).await, count);
        }
        assert_eq!(store.sessions().apply(old).await.unwrap().absent, [key("a")]);
        assert_eq!(store.fingerprint(), live);
        for family in [Family::Values, Family::History, Family::Expired, Family::Tombstones] {
            assert_eq!(entries(store, family), 0, "{family:?}");
        }
        opened.close();
    }
}

#[tokio::test]
async fn excess_tombstones_are_dropped_oldest_first_in_bounded_steps() {
    let each = kvs_core::proto::wire::record_bytes(3, 0) as u64;
    let settings = Settings { dead_bytes_max: 100 * each, ..settings() };
    let opened = Opened::with(Arc::new(Memory::default()), &Fixed::new(START, 1), &settings);
    let store = &opened.store;
    let tombstone = |n| (key(&format!("{n:03}")), foreign(START - n, 1, None));
    store.sessions().apply((0..700).map(tombstone).collect()).await.unwrap();
    let step = crate::write::sweep::SWEEP_MAX as u64;
    assert_eq!(
        store.maintenance().sweep().await.unwrap(),
        Swept { expired: 0, dropped: step, more: true }
    );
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
        let clock = Fixed::still(START, 1);
        let opened = Opened::with(Arc::new(Memory::default()), &clock, &settings);
        let store = &opened.store;
        store.write(lasting("a", b"1", seconds(10))).await.unwrap();
        assert_eq!(run_for(store, &clock, MINUTE).await, 0);
        assert_eq!(run_for(store, &clock, Duration::from_secs(9)).await, 0);
        assert_eq!(run_for(store, &clock, Duration::from_secs(1)).await, 1);
        opened.close();
    }
}

#[tokio::test]
async fn only_lifetimes_that_this_process_saw_pass_make_room_on_its_first_day() {
    let settings = Settings { dead_bytes_max: 0, ..settings() };
    let (engine, clock) = (Arc::new(Memory::default()), Fixed::still(START, 1));
    let opened = Opened::with(engine.clone(), &clock, &settings);
    for n in 0..2 * crate::write::sweep::SWEEP_MAX {
        opened.store.write(lasting(&format!("earlier/{n}"), b"1", seconds(5))).await.unwrap();
    }
    opened.close();
    let opened = Opened::with(engine, &clock, &settings);
    let store = &opened.store;
    store.write(lasting("short", b"1", seconds(10))).await.unwrap();
    store.write(lasting("long", b"1", seconds(7200))).await.unwrap();
    clock.set(START + YEAR);
    meet(store).await;
    assert_eq!(dropped(store).await, 0);
    clock.set(START);
    assert_eq!(run_for(store, &clock, HOUR).await, 1);
    assert!(store.record_now(&key("short")).unwrap().is_none());
    opened.close();
}

#[tokio::test]
async fn the_gc_horizon_follows_a_jump_after_a_day_of_running() {
    for (has_peer, restarts) in [(false, false), (false, true), (true, false), (true, true)] {
        let (engine, clock) = (Arc::new(Memory::default()), Fixed::still(START, 1));
        let mut opened = open(&engine, &clock);
        opened.store.write(lasting("a", b"1", seconds(30 * 86_400))).await.unwrap();
        run_for(&opened.store, &clock, DAY).await;
        let mut real = opened.store.shared.now().micros();
        // Two wrong spells do not add up, but the hours of one do.
        for (ahead, hours, expected) in [(YEAR, 23, 0), (0, 1, 0), (YEAR, 23, 0), (YEAR, 4, 1)] {
            clock.set(real + ahead);
            real += hours * 3600 * SECOND;
            let mut count = 0;
            for _ in 0..hours {
                if restarts {
                    opened.close();
                    opened = open(&engine, &clock);
                }
                if has_peer {
                    meet(&opened.store).await;
                }
                count += run_for(&opened.store, &clock, HOUR).await;
            }
            assert_eq!(count, expected, "{has_peer}, {restarts}: {ahead} ahead for {hours} h");
        }
        opened.close();
    }
}

#[tokio::test]
async fn a_node_that_has_had_a_peer_never_trusts_its_clock_alone() {
    let (engine, clock) = (Arc::new(Memory::default()), Fixed::still(START, 1));
    let opened = open(&engine, &clock);
    opened.store.write(lasting("a", b"1", seconds(30 * 86_400))).await.unwrap();
    meet(&opened.store).await;
    opened.close();
    clock.set(START + YEAR);
    let opened = open(&engine, &clock);
    for _ in 0..3 {
        assert_eq!(run_for(&opened.store, &clock, DAY).await, 0);
    }
    meet(&opened.store).await;
    assert_eq!(run_for(&opened.store, &clock, DAY).await, 1);
    opened.close();
}

#[tokio::test]
async fn on_a_full_disk_ten_minutes_are_enough() {
    let clock = Fixed::still(START, 1);
    let opened = open(&Arc::default(), &clock);
    let store = &opened.store;
    let mut record = foreign(START - 3600 * SECOND, 1, Some(b"1"));
    record.header.expires_at = Some(Timestamp::saturating(START - SECOND));
    store.sessions().apply(vec![(key("a"), record)]).await.unwrap();
    store.shared.disk().headroom = 0;
    assert_eq!(run_for(store, &clock, 9 * MINUTE).await, 0);
    assert_eq!(run_for(store, &clock, MINUTE).await, 1);
    opened.close();
}

#[tokio::test]
async fn near_the_limit_the_records_that_nobody_waits_for_go_first_and_then_the_oldest() {
    let each = kvs_core::proto::wire::record_bytes("shop/000".len(), 0) as u64;
    let settings = Settings { dead_bytes_max: 1000 * each, ..settings() };
    let opened = Opened::with(Arc::new(Memory::default()), &Fixed::new(START, 1), &settings);
    let store = &opened.store;
    let shop = (Timestamp::ZERO, kvs_core::model::site::below("shop"));
    store.maintenance().hold(crate::Holds::new(Timestamp::saturating(START), vec![shop]));
    // A prefix delete gives more tombstones the same time than one step takes.
    let delete = async |prefix: &str, count, at| {
        let tombstone = |n| (key(&format!("{prefix}/{n:03}")), foreign(at, 1, None));
        store.sessions().apply((0..count).map(tombstone).collect()).await.unwrap();
    };
    let has = |name| store.record_now(&key(name)).unwrap().is_some();
    delete("shop", 600, START - 9).await;
    delete("free", 300, START - 8).await;
    store.maintenance().review().await.unwrap();
    assert_eq!((dropped(store).await, store.counts().tombstones), (0, 800));
    assert!(has("shop/000") && !has("free/099") && has("free/100"));
    delete("late", 700, START + 1).await;
    store.maintenance().review().await.unwrap();
    assert!(has("shop/000") && !has("free/299"));
    assert_eq!(store.shared.metrics.store_held_dropped.get(), 0);
    assert_eq!(dropped(store).await, 300);
    assert!(!has("shop/299") && has("shop/300") && has("late/000"));
    assert_eq!(store.shared.metrics.store_held_dropped.get(), 300);
    opened.close();
}
