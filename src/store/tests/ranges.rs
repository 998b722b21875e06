//! Checks range tags and directory listings against plain scans.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::damage::Recording;
use super::expiry::{lasting, seconds};
use super::*;
use crate::{ChildEntry, ChildPlace};
use kvs_core::model::Prefix;

const PREFIXES: [&str; 6] = ["", "a", "a/b", "a.b", "b", "none"];

/// The uuids of the live values under `prefix`.
async fn shown(store: &Store, prefix: &Prefix) -> Vec<(Key, Uuid)> {
    let page = store.scan(prefix, None, usize::MAX, None).await.unwrap();
    page.items.into_iter().map(|(key, entry)| (key, entry.header.version.uuid)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_tag_changes_exactly_when_the_live_values_do() {
    on_both(|opened, clock| async move {
        let store = &opened.store;
        let mut rng = StdRng::seed_from_u64(3);
        let keys = ["a", "a/b", "a/b/c", "a/b/d", "a/c", "a.b", "a.b/c", "ab", "b/a", "c"];
        let mut tags = BTreeMap::new();
        for _ in 0..300 {
            let at = keys[rng.random_range(0..keys.len())];
            match rng.random_range(0..7) {
                0 | 1 => {
                    let _ = store.write(delete(at)).await;
                }
                2 => {
                    let lifetime = Lifetime::For(Duration::from_secs(2));
                    let value = Change::put(ContentType::octet_stream(), "x".into(), lifetime);
                    store.write(plain(at, value)).await.unwrap();
                }
                3 => clock.pass(Duration::from_millis(900)),
                5 => clock.set(store.shared.now().micros() - 700_000),
                4 => {
                    store.maintenance().sweep().await.unwrap();
                }
                _ => {
                    store.write(put(at, &[7; 100])).await.unwrap();
                }
            }
            for text in PREFIXES {
                let prefix = Prefix::parse(text).unwrap();
                let tag = store.range_tag(&prefix).await.unwrap().unwrap();
                let known = tags.entry((text, shown(store, &prefix).await)).or_insert(tag);
                assert_eq!(*known, tag, "the same values below {text:?} have two tags");
                let items = store.scan(&prefix, None, usize::MAX, None).await.unwrap().items;
                assert_eq!(store.tag_of(items.iter().map(|(key, it)| (key, &it.header))), tag);
            }
        }
        // Different contents must have different tags.
        for text in PREFIXES {
            let of_prefix = || tags.iter().filter(|((prefix, _), _)| *prefix == text);
            let distinct: std::collections::BTreeSet<_> = of_prefix().map(|(_, tag)| tag).collect();
            assert_eq!(distinct.len(), of_prefix().count(), "below {text:?}");
        }
        store.check_invariants(true);
        opened.close();
    })
    .await;
}

/// A reference implementation of the listing.
fn expected(prefix: &Prefix, keys: &[(Key, Uuid)]) -> Vec<(String, Option<Uuid>)> {
    let mut children = BTreeMap::new();
    for (key, uuid) in keys {
        match prefix.directory(key) {
            Some(dir) => children.insert(format!("{dir}/"), None),
            None => children.insert(key.to_string(), Some(*uuid)),
        };
    }
    children.into_iter().collect()
}

fn found(child: &ChildEntry) -> (String, Option<Uuid>) {
    let name = match &child.place {
        ChildPlace::Key(key) => key.to_string(),
        ChildPlace::Dir(dir) => format!("{dir}/"),
    };
    (name, child.version.map(|version| version.uuid))
}

#[tokio::test(flavor = "multi_thread")]
async fn children_match_a_scan_at_any_page_size() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        let mut rng = StdRng::seed_from_u64(5);
        for _ in 0..200 {
            let segments = ["a", "b", "a.b", "a!", "ü"];
            let depth = 1 + rng.random_range(0..4);
            let path: Vec<_> = (0..depth).map(|_| segments[rng.random_range(0..5)]).collect();
            store.write(put(&path.join("/"), b"x")).await.unwrap();
            if rng.random_range(0..4) == 0 {
                store.write(delete(&path.join("/"))).await.unwrap();
            }
        }
        for text in ["", "a", "a/b", "a.b", "a!", "ü/a", "none"] {
            let prefix = Prefix::parse(text).unwrap();
            let expected = expected(&prefix, &shown(store, &prefix).await);
            for limit in [1, 2, 3, 7, 1000] {
                let mut all = Vec::new();
                let mut after = None;
                loop {
                    let page = store.children(&prefix, after.as_ref(), limit).await.unwrap();
                    assert!(page.items.len() == limit || page.next.is_none());
                    all.extend(page.items.iter().map(found));
                    after = page.next;
                    if after.is_none() {
                        break;
                    }
                }
                assert_eq!(all, expected, "{text:?} by {limit}");
            }
        }
        opened.close();
    })
    .await;
}

#[tokio::test]
async fn reads_skip_long_runs_of_dead_records_and_miss_no_live_one() {
    const KEYS: u64 = 5000;
    let engine = Arc::new(Recording::default());
    let clock = Fixed::still(START, 1);
    let opened = Opened::new(engine.clone(), &clock);
    let store = &opened.store;
    let name = |n: u64| format!("d/{n:04}");
    for n in 0..KEYS {
        store.write(lasting(&name(n), b"x", seconds(1))).await.unwrap();
    }
    // One value is the first after a run that is just long enough to skip.
    let live = [0, 129, 3000, 3001].map(name);
    for at in &live {
        store.write(put(at, b"x")).await.unwrap();
    }
    clock.pass(Duration::from_secs(2));
    while store.maintenance().sweep().await.unwrap().more {}

    let prefix = Prefix::parse("d").unwrap();
    engine.visited.store(0, Ordering::Relaxed);
    let scanned: Vec<_> =
        shown(store, &prefix).await.iter().map(|(at, _)| at.to_string()).collect();
    assert_eq!(scanned, live);
    assert_eq!(store.children(&prefix, None, 10).await.unwrap().items.len(), live.len());
    let visited = engine.visited.load(Ordering::Relaxed);
    assert!(visited < KEYS / 2, "two reads visited {visited} entries");

    // The values are live again, although no sweep has told the Merkle tree yet.
    clock.set(START);
    assert_eq!(shown(store, &prefix).await.len() as u64, KEYS);
    opened.close();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_skips_tombstones_and_keeps_its_snapshot_while_keys_change() {
    const KEYS: u64 = 5000;
    let (dir, recording) = (tempfile::tempdir().unwrap(), Arc::new(Recording::default()));
    for engine in [recording.clone(), rocks(dir.path())] {
        let opened = Opened::new(engine, &Fixed::still(START, 1));
        let store = opened.store.clone();
        for name in (0..KEYS).map(|n| format!("d/{n:04}")) {
            store.write(put(&name, b"x")).await.unwrap();
            if !["d/0000", "d/2500"].contains(&name.as_str()) {
                store.write(delete(&name)).await.unwrap();
            }
        }
        // Until its first sweep, a store does not know whether dead records could revive.
        while store.maintenance().sweep().await.unwrap().more {}
        // A value moves after the scan has begun, so the Merkle tree no longer leads to it.
        let visit = move |found: &mut Vec<String>, key: Key, _| {
            for write in
                [delete("d/2500"), put("d/4000", b"x")].into_iter().filter(|_| found.is_empty())
            {
                tokio::runtime::Handle::current().block_on(store.write(write)).unwrap();
            }
            found.push(key.to_string());
            std::ops::ControlFlow::Continue(())
        };
        recording.visited.store(0, Ordering::Relaxed);
        let scope = crate::feed::Scope::Below(Prefix::parse("d").unwrap());
        let found = opened.store.fold(scope, true, Vec::new(), visit).await.unwrap();
        assert_eq!(found, ["d/0000", "d/2500"]);
        assert!(recording.visited.load(Ordering::Relaxed) < KEYS / 2);
        opened.close();
    }
}
