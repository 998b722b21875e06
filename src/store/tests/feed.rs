//! Tests for feed retention, lagging readers and epoch changes.

use super::*;
use crate::engine::Engine;
use crate::feed::{Cause, FeedEntry, FeedPosition, Missed};
use crate::memory::Memory;
use kvs_runtime::clock::Fixed;

/// Opens a store with the given feed size and boot id.
fn open(engine: &Arc<dyn Engine>, feed_bytes_max: u64, boot: Option<&str>) -> Opened {
    // Each start needs a different random seed.
    static STARTS: AtomicU64 = AtomicU64::new(7);
    let seed = STARTS.fetch_add(1, Ordering::Relaxed);
    let settings = Settings { feed_bytes_max, boot: boot.map(str::to_owned), ..settings() };
    Opened::with(engine.clone(), &Fixed::new(START, seed), &settings)
}

fn keys(entries: &[FeedEntry]) -> Vec<&str> {
    entries.iter().map(|entry| entry.key.as_str()).collect()
}

#[tokio::test]
async fn a_reader_resumes_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let node = open(&rocks(dir.path()), 1 << 20, None);
    node.store.write(put("before", b"1")).await.unwrap();
    let read = node.store.feed().position();
    for at in ["b", "a", "c"] {
        node.store.write(put(at, b"2")).await.unwrap();
    }
    let (memory, record) = (Arc::new(Memory::default()), node.store.record(&key("a")).await);
    let peer = open(&(memory as Arc<dyn Engine>), 1 << 20, None);
    peer.store.sessions().apply(vec![(key("a"), record.unwrap().unwrap())]).await.unwrap();
    node.close();

    let node = open(&rocks(dir.path()), 1 << 20, None);
    node.store.write(put("d", b"3")).await.unwrap();
    let entries = node.store.feed().read(read, 100).unwrap().unwrap();
    assert_eq!(keys(&entries), ["b", "a", "c", "d"]);
    assert!(entries.iter().all(|entry| entry.cause == Cause::Client));
    assert_eq!(entries.iter().map(|e| e.position).collect::<Vec<_>>(), [2, 3, 4, 5]);
    assert_eq!(
        node.store.feed().read(node.store.feed().position(), 100).unwrap(),
        Some(Vec::new())
    );
    // Positions from another node are invalid here.
    let begin = FeedPosition { position: 0, ..peer.store.feed().position() };
    assert_eq!(peer.store.feed().read(begin, 9).unwrap().unwrap()[0].cause, Cause::Peer);
    assert_eq!(node.store.feed().read(begin, 100).unwrap(), None);
    let future = FeedPosition { position: 100, ..node.store.feed().position() };
    assert_eq!(node.store.feed().read(future, 100).unwrap(), None);
    node.close();
    peer.close();
}

#[tokio::test]
async fn the_feed_is_bounded_and_a_reader_that_falls_behind_is_told() {
    let dir = tempfile::tempdir().unwrap();
    let memory: Arc<dyn Engine> = Arc::new(Memory::default());
    for engine in [memory, rocks(dir.path())] {
        let node = open(&engine, 4096, None);
        let begin = node.store.feed().position();
        let mut reader = node.store.feed().read_from_now();
        for n in 0..200 {
            node.store.write(put(&format!("key/{n}"), b"value")).await.unwrap();
        }
        let mut bytes = 0;
        let count = &mut |key: &[u8], value: &[u8]| {
            bytes += (key.len() + value.len()) as u64;
            std::ops::ControlFlow::Continue(())
        };
        engine.scan(engine::Family::Feed, &[], None, count).unwrap();
        assert!((2048..=4096).contains(&bytes), "{bytes} bytes on the disk");
        assert_eq!(node.store.feed().read(begin, 1000).unwrap(), None);
        let late = FeedPosition { position: 195, ..begin };
        let kept = node.store.feed().read(late, 1000).unwrap().unwrap();
        assert_eq!(keys(&kept), ["key/195", "key/196", "key/197", "key/198", "key/199"]);
        // The ring fits 16 changes and the window about 20.
        assert_eq!(reader.next().await, Err(Missed { entries: 200 }));
        node.store.write(put("after", b"1")).await.unwrap();
        assert_eq!(reader.next().await.unwrap().key, key("after"));
        drop(reader);
        node.store.check_invariants(true);
        node.close();
    }
}

#[tokio::test]
async fn a_reader_that_fell_behind_the_ring_reads_the_disk() {
    // More than one batch.
    const CHANGES: u32 = 1100;
    let node = open(&(Arc::new(Memory::default()) as Arc<dyn Engine>), 1 << 20, None);
    let mut reader = node.store.feed().read_from_now();
    for n in 0..CHANGES {
        node.store.write(put(&format!("key/{n}"), b"value")).await.unwrap();
    }
    for n in 0..CHANGES {
        assert_eq!(reader.next().await.unwrap().key, key(&format!("key/{n}")));
    }
    assert_eq!(reader.try_next(), None);
    drop(reader);
    node.close();
}

#[tokio::test]
async fn one_batch_of_many_changes_is_read_piece_by_piece() {
    let origin = open(&(Arc::new(Memory::default()) as Arc<dyn Engine>), 1 << 20, None);
    let mut records = Vec::new();
    for n in 0..700 {
        let at = format!("key/{n:03}");
        origin.store.write(put(&at, b"value")).await.unwrap();
        records.push((key(&at), origin.store.record(&key(&at)).await.unwrap().unwrap()));
    }
    origin.close();
    let node = open(&(Arc::new(Memory::default()) as Arc<dyn Engine>), 1 << 20, None);
    let mut read = node.store.feed().position();
    node.store.sessions().apply(records).await.unwrap();
    let mut found = 0;
    while read != node.store.feed().position() {
        let entries = node.store.feed().read(read, 100).unwrap().unwrap();
        assert!((1..356).contains(&entries.len()), "{} at once", entries.len());
        assert_eq!(entries[0].position, read.position + 1);
        (found, read.position) = (found + entries.len(), read.position + entries.len() as u64);
    }
    assert_eq!(found, 700);
    node.store.check_invariants(true);
    node.close();
}

#[tokio::test]
async fn another_boot_ends_the_epoch_where_commits_do_not_wait_for_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let mut positions = Vec::new();
    for boot in [None, None, Some("1"), Some("1"), Some("2"), None] {
        let node = open(&rocks(dir.path()), 1 << 20, boot);
        node.store.write(put("key", b"value")).await.unwrap();
        positions.push(node.store.feed().position());
        for (before, now) in positions.iter().zip(positions.iter().skip(1)) {
            assert!(before.position < now.position, "positions are never reused");
        }
        let whole =
            node.store.feed().read(FeedPosition { position: 0, ..positions[0] }, 9).unwrap();
        let is_first_epoch = positions.last().unwrap().epoch == positions[0].epoch;
        assert_eq!(whole.map(|entries| entries.len()), is_first_epoch.then_some(positions.len()));
        node.close();
    }
    let epochs: Vec<_> = positions.iter().map(|position| position.epoch).collect();
    assert_eq!(epochs[0], epochs[1], "commits waited for the disk");
    assert_ne!(epochs[1], epochs[2], "the machine may have rebooted");
    assert_eq!(epochs[2], epochs[3], "the same boot");
    assert_ne!(epochs[3], epochs[4], "another boot");
    assert_eq!(epochs[4], epochs[5]);
}

/// A commit is on disk a moment before it is published. A second store on the same engine makes
/// that moment last.
#[tokio::test]
async fn readers_keep_their_place_while_a_commit_is_being_published() {
    let engine: Arc<dyn Engine> = Arc::new(Memory::default());
    let node = open(&engine, 4096, None);
    let begin = node.store.feed().position();
    node.store.write(put("published", b"1")).await.unwrap();
    let ahead = open(&engine, 4096, None);
    ahead.store.write(put("lost", b"2")).await.unwrap();
    let winner = foreign(START + 1_000_000, 9, Some(b"3"));
    ahead.store.sessions().apply(vec![(key("lost"), winner)]).await.unwrap();

    assert_eq!(keys(&node.store.feed().read(begin, 9).unwrap().unwrap()), ["published"]);
    // These push the published change off the disk.
    for n in 0..200 {
        ahead.store.write(put(&format!("key/{n}"), b"4")).await.unwrap();
    }
    assert_eq!(node.store.feed().read(begin, 9).unwrap(), None);
}
