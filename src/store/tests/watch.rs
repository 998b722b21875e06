//! Tests that watchers receive every matching change in order, even after lagging or a restart.

use super::*;
use crate::feed::{FeedPosition, Missed, Watcher};
use kvs_core::model::Prefix;
use tokio_util::sync::{CancellationToken, DropGuard};

/// Opens a store and runs its dispatcher until the guard is dropped.
fn open(engine: &Arc<dyn Engine>, feed_bytes_max: u64) -> (Opened, DropGuard) {
    // Each start needs a different random seed.
    static STARTS: AtomicU64 = AtomicU64::new(900);
    let seed = STARTS.fetch_add(1, Ordering::Relaxed);
    let settings = Settings { feed_bytes_max, ..settings() };
    let opened = Opened::with(engine.clone(), &Fixed::new(START, seed), &settings);
    let stop = CancellationToken::new();
    tokio::spawn(opened.store.maintenance().run_watch_dispatcher(stop.clone()));
    (opened, stop.drop_guard())
}

fn watch(opened: &Opened, prefix: &str, since: Option<FeedPosition>) -> Watcher {
    opened.store.feed().watch(Prefix::parse(prefix).unwrap(), since)
}

async fn next(watcher: &mut Watcher) -> String {
    soon(watcher.next()).await.unwrap().entry.key.to_string()
}

/// Stops the store. The writer exits once all handles are dropped.
async fn close((opened, stop): (Opened, DropGuard)) {
    drop(stop);
    tokio::task::spawn_blocking(move || opened.close()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watcher_sees_only_its_prefix_and_resumes_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let node = open(&rocks(dir.path()), 1 << 20);
    let mut watchers = ["", "a", "a/b"].map(|prefix| watch(&node.0, prefix, None));
    for at in ["a", "a/1", "a/b/2", "b/3", "ab/4", "a/b/5"] {
        node.0.store.write(put(at, b"x")).await.unwrap();
    }
    let expected: [&[&str]; 3] = [
        &["a", "a/1", "a/b/2", "b/3", "ab/4", "a/b/5"],
        &["a", "a/1", "a/b/2", "a/b/5"],
        &["a/b/2", "a/b/5"],
    ];
    for (watcher, expected) in watchers.iter_mut().zip(expected) {
        for at in expected {
            assert_eq!(next(watcher).await, **at);
        }
    }
    let position = watchers[2].position();
    assert_eq!(position, node.0.store.feed().position());
    drop(watchers);
    node.0.store.write(put("a/b", b"x")).await.unwrap();
    close(node).await;

    let node = open(&rocks(dir.path()), 1 << 20);
    let mut watcher = watch(&node.0, "a/b", Some(position));
    assert_eq!(next(&mut watcher).await, "a/b");
    node.0.store.write(put("a/b/7", b"x")).await.unwrap();
    assert_eq!(next(&mut watcher).await, "a/b/7");
    drop(watcher);
    close(node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_position_of_a_quiet_watcher_moves_on_with_the_feed() {
    let engine: Arc<dyn Engine> = Arc::new(Memory::default());
    let node = open(&engine, 4096);
    let mut watcher = subscribed(&node.0, "quiet").await;
    // Receiving every change here ensures that the dispatcher keeps up with the window.
    let mut loud = watch(&node.0, "loud", None);
    for n in 0..400 {
        node.0.store.write(put(&format!("loud/{n}"), b"x")).await.unwrap();
        next(&mut loud).await;
    }
    drop(loud);
    // The watcher's starting position has left the window by now.
    let pause = Duration::from_millis(20);
    assert!(tokio::time::timeout(pause, watcher.next()).await.is_err(), "nothing changed");
    assert_eq!(watcher.position(), node.0.store.feed().position());
    node.0.store.write(put("quiet/1", b"x")).await.unwrap();
    assert_eq!(next(&mut watcher).await, "quiet/1");
    drop(watcher);
    close(node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lagging_watcher_misses_no_events() {
    let engine: Arc<dyn Engine> = Arc::new(Memory::default());
    let node = open(&engine, 1 << 20);
    let mut watcher = watch(&node.0, "", None);
    node.0.store.write(put("first", b"x")).await.unwrap();
    assert_eq!(next(&mut watcher).await, "first");
    for n in 0..600 {
        node.0.store.write(put(&format!("{n:03}"), b"x")).await.unwrap();
    }
    for n in 0..600 {
        assert_eq!(next(&mut watcher).await, format!("{n:03}"));
        watcher.position();
    }
    drop(watcher);
    close(node).await;
}

/// Returns a watcher that is already subscribed.
async fn subscribed(opened: &Opened, prefix: &str) -> Watcher {
    let mut watcher = watch(opened, prefix, None);
    assert!(soon(watcher.next_until(opened.store.feed().position())).await.unwrap().is_none());
    watcher
}

#[tokio::test(flavor = "multi_thread")]
async fn watchers_share_the_changes_of_a_large_transaction() {
    let engine: Arc<dyn Engine> = Arc::new(Memory::default());
    let node = open(&engine, 1 << 20);
    let (mut all, mut odd) = (subscribed(&node.0, "").await, subscribed(&node.0, "1").await);
    let puts = (0..1000).map(|n| put(&format!("{}/{n}", n % 2), b"x"));
    let success = puts.map(|put| Operation::Write(put.key, put.change)).collect();
    let txn = Txn { compare: vec![], success, failure: vec![], uuid: None, content_bytes_max: 0 };
    node.0.store.txn(txn).await.unwrap();
    for n in (0..1000).step_by(2) {
        assert_eq!(next(&mut all).await, format!("0/{n}"));
        let change = soon(all.next()).await.unwrap();
        assert!(odd.position().position < change.at.position, "resuming would skip it");
        assert!(Arc::ptr_eq(&change, &soon(odd.next()).await.unwrap()), "{n}");
    }
    drop((all, odd));
    close(node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_watcher_keeps_limited_memory_and_misses_nothing() {
    let engine: Arc<dyn Engine> = Arc::new(Memory::default());
    let node = open(&engine, 1 << 20);
    let (mut fast, mut stalled) = (subscribed(&node.0, "").await, subscribed(&node.0, "").await);
    let mut changes = Vec::new();
    for n in 0..200 {
        node.0.store.write(put(&n.to_string(), &vec![7; 64 << 10])).await.unwrap();
        changes.push(Arc::downgrade(&soon(fast.next()).await.unwrap()));
    }
    assert_eq!([0, 199].map(|n| changes[n].strong_count()), [0, 1]);
    for n in 0..200 {
        assert_eq!(next(&mut stalled).await, n.to_string());
    }
    drop((fast, stalled));
    close(node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_watcher_reads_the_stored_feed_or_gets_a_reset() {
    let engine: Arc<dyn Engine> = Arc::new(Memory::default());
    let node = open(&engine, 1 << 20);
    let mut slow = watch(&node.0, "", None);
    let mut late = watch(&node.0, "", None);
    node.0.store.write(put("first", b"x")).await.unwrap();
    assert_eq!(next(&mut slow).await, "first");
    for n in 0..2000 {
        node.0.store.write(put(&format!("{n:04}"), b"x")).await.unwrap();
    }
    for n in 0..2000 {
        assert_eq!(next(&mut slow).await, format!("{n:04}"));
    }
    // The window fits about 30,000 changes.
    let value = vec![7; 10];
    for chunk in 0..700 {
        let puts = (0..64).map(|n| node.0.store.write(put(&format!("{chunk}/{n}"), &value)));
        futures_util::future::try_join_all(puts).await.unwrap();
    }
    let missed = soon(late.next()).await.unwrap_err();
    assert_eq!(missed, Missed { entries: node.0.store.feed().position().position });
    node.0.store.write(put("after", b"x")).await.unwrap();
    assert_eq!(next(&mut late).await, "after");
    drop((slow, late));
    close(node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watchers_lose_nothing_while_clients_write_and_others_come_and_go() {
    let engine: Arc<dyn Engine> = Arc::new(Memory::default());
    let node = open(&engine, 16 << 20);
    let begin = node.0.store.feed().position();
    let store = node.0.store.clone();
    let writes = tokio::spawn(async move {
        for n in 0..3000 {
            store.write(put(&format!("{}/{n}", n % 3), b"x")).await.unwrap();
        }
    });
    let watchers = (0..12).map(|number| {
        let mut watcher = watch(&node.0, &format!("{}", number % 3), Some(begin));
        let store = node.0.store.clone();
        tokio::spawn(async move {
            for n in (number % 3..3000).step_by(3) {
                assert_eq!(next(&mut watcher).await, format!("{}/{n}", number % 3));
                if n % 500 < 3 {
                    // Resume from the same position.
                    let since = watcher.position();
                    let prefix = Prefix::parse(&format!("{}", number % 3)).unwrap();
                    watcher = store.feed().watch(prefix, Some(since));
                }
            }
        })
    });
    for watcher in watchers.collect::<Vec<_>>() {
        watcher.await.unwrap();
    }
    writes.await.unwrap();
    close(node).await;
}
