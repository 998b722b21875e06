//! Imports must preserve newer data, converge and be idempotent.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kvs::model::{Content, Header, Key, Record};
use kvs::store::{Imported, ImportedRecord};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{NODES, Written, keys, plan, shown, write};
use crate::plan::Plan;
use crate::world::{World, in_virtual_time};

/// Returns all of a node's records, including dead ones.
fn held(world: &World, slot: usize) -> BTreeMap<Key, Record> {
    let store = &world.nodes[slot].up.as_ref().expect("it is up").store;
    let record = |key: Key| Some((key.clone(), store.record_now(&key).expect("a good disk")?));
    keys().filter_map(record).collect()
}

/// Returns the live records, like `kvs export`.
fn export(world: &World, slot: usize) -> Vec<ImportedRecord> {
    let held = held(world, slot).into_iter().filter(|(_, record)| lives(record));
    let line = |(key, Record { header, body })| {
        let Header { version, content, expires_at, .. } = header;
        ImportedRecord { key, version, content, expires_at, body }
    };
    held.map(line).collect()
}

fn lives(record: &Record) -> bool {
    !matches!(record.header.content, Content::Tombstone)
}

fn line_of<'a>(lines: &'a [ImportedRecord], key: &Key) -> Option<&'a Bytes> {
    lines.iter().find(|line| line.key == *key).map(|line| &line.body)
}

/// Checks each key after an import with no concurrent writes.
fn check(
    before: &BTreeMap<Key, Record>,
    lines: &[ImportedRecord],
    shown: &BTreeMap<Key, Option<Bytes>>,
) {
    for (key, body) in shown {
        let expected = match before.get(key) {
            Some(record) if lives(record) => Some(&record.body),
            // Deleted after the export.
            Some(_) => None,
            // The key was never written, or its tombstone has been dropped.
            None => line_of(lines, key),
        };
        assert_eq!(body.as_ref(), expected, "{key}");
    }
}

/// Runs one seed and returns the number of restored records.
async fn play(seed: u64) -> u64 {
    let mut rng = StdRng::seed_from_u64(seed);
    let tombstones_kept = Duration::from_secs(8);
    let mut world = World::new(Plan { tombstones_kept, ..plan(seed, &mut rng) });
    (0..NODES).for_each(|slot| world.start(slot));
    world.agree().await;
    let mut written = Written::new();
    write(&world, &mut rng, &mut written).await;
    let lines = export(&world, rng.random_range(0..NODES));
    write(&world, &mut rng, &mut written).await;
    tokio::time::sleep(Duration::from_secs(rng.random_range(0..40))).await;

    let at = rng.random_range(0..NODES);
    let is_quiet = rng.random_bool(0.5);
    let away = rng.random_range(0..NODES);
    if is_quiet {
        world.agree().await;
    } else if away != at {
        world.take_down(away);
        write(&world, &mut rng, &mut written).await;
    }
    let before = held(&world, at);
    let store = world.nodes[at].up.as_ref().expect("it is up").store.clone();
    if !is_quiet && rng.random_bool(0.5) {
        // The operator times out and retries.
        let patience = Duration::from_millis(rng.random_range(0..20));
        let _ = tokio::time::timeout(patience, store.import(lines.clone())).await;
        world.take_down(at);
        world.start(at);
    }
    let store = world.nodes[at].up.as_ref().expect("it is up").store.clone();
    let imported = store.import(lines.clone()).await.expect("the disk is good");
    // The tombstones may have been dropped by now.
    let is_dead = |line: &&ImportedRecord| before.get(&line.key).is_some_and(|it| !lives(it));
    let others: Vec<_> = lines.iter().filter(|line| !is_dead(line)).cloned().collect();
    let again = store.import(others.clone()).await.expect("the disk is good");
    assert_eq!(again, Imported { lost: others.len() as u64, ..Imported::default() });
    if !is_quiet {
        write(&world, &mut rng, &mut written).await;
        if world.nodes[away].up.is_none() {
            world.start(away);
        }
    }
    world.agree().await;
    world.stay().await;
    for node in &world.nodes {
        let up = node.up.as_ref().expect("it is up");
        // A sweep may have committed without updating the digest yet.
        up.store.check_invariants(up.is_settled());
    }
    let shown = shown(&world);
    if is_quiet {
        check(&before, &lines, &shown);
    }
    for (key, body) in &shown {
        let mut last = written.iter().filter(|((at, _), _)| at == key).map(|(_, body)| body);
        let is_known = body.is_none() || last.any(|last| last == body);
        assert!(is_known || line_of(&lines, key) == body.as_ref(), "{key} has {body:?}");
    }
    imported.written
}

#[test]
fn what_is_imported_takes_the_place_of_nothing_newer_and_all_agree_on_it() {
    let first = crate::number("KVS_SIM_FIRST").unwrap_or_else(|| rand::random_range(0..1 << 40));
    let mut back = 0;
    // Few seeds restore anything, so 40 are not always enough.
    let is_proven = (first..first + 400).any(|seed| {
        println!("imports: KVS_SIM_FIRST={seed}");
        back += in_virtual_time(seed, play(seed));
        seed >= first + 39 && back > 20
    });
    assert!(is_proven, "too little came back to prove anything");
}
