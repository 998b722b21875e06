//! Tests which superseded writes are reported, and how long reports are kept.

use std::assert_matches;

use super::*;
use crate::engine::Engine;
use crate::feed::{Cause, FeedPosition};
use crate::memory::Memory;
use kvs_core::model::Prefix;
use kvs_runtime::clock::Fixed;

const SECOND: u64 = 1_000_000;

async fn reports(store: &Store) -> ReportPage {
    store.reports().page(&Prefix::all(), None, 1000, 1 << 30).await.unwrap()
}

/// A concurrent write from node 9, one second newer than `than`.
fn winner(than: &Header, body: Option<&[u8]>) -> Record {
    foreign(than.version.timestamp.micros() + SECOND, 9, body)
}

fn own(at: &str, uuid: Uuid) -> Dismissal {
    Dismissal { key: key(at), uuid, includes_own: true, places: Vec::new() }
}

async fn merge(store: &Store, at: &str, record: Record) {
    assert_eq!(store.sessions().apply(vec![(key(at), record)]).await.unwrap().replaced, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_loses_a_merge_is_reported_whole_and_once() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        let values: [Option<&[u8]>; 4] = [Some(b"small"), Some(&[7; 9000]), Some(b""), None];
        for (at, value) in ["a", "b", "c", "d"].into_iter().zip(values) {
            store.write(put(at, b"first")).await.unwrap();
            let write = value.map_or_else(|| delete(at), |value| put(at, value));
            let lost = write_header(store, write).await;
            let mut feed = store.feed().read_from_now();
            let record = winner(&lost, Some(b"won"));
            merge(store, at, record.clone()).await;
            let page = reports(store).await;
            let found = page.items.last().unwrap();
            assert_eq!((&found.key, found.causal, found.txn), (&key(at), Causal::Concurrent, None));
            assert_eq!(found.lost.header, lost);
            assert_eq!(found.lost.body.as_deref(), Some(value.unwrap_or_default()));
            let shown = found.winner.as_ref().unwrap();
            assert_eq!(shown.header, record.header);
            assert_eq!(shown.body.as_deref(), Some(&b"won"[..]));
            let number = page.items.len() as u64;
            assert_eq!((page.next.position, page.truncated), (number, false));
            let loaded = store.reports().get(number, &key(at), lost.version.uuid).await;
            assert_eq!(loaded.unwrap().as_ref(), Some(found));
            // The feed announces the lost write before the winner.
            let told = feed.next().await.unwrap();
            let cause = Cause::Superseded { report: number };
            assert_eq!((told.cause, &told.header), (cause, &lost));
            assert_eq!(feed.next().await.unwrap().header, record.header);
            let read = FeedPosition { position: told.position - 1, ..store.feed().position() };
            assert_eq!(store.feed().read(read, 1).unwrap().unwrap()[0].cause, cause, "on the disk");
            drop(feed);
            let history = store.history(&key(at), 9, 9).await.unwrap();
            let outcomes: Vec<_> = history.iter().map(|revision| revision.outcome).collect();
            assert_eq!(outcomes, [Outcome::Current, Outcome::Superseded, Outcome::Replaced]);
            assert_eq!(history[1].by, Some(record.header.version.uuid));
            // Neither a duplicate nor an older record displaces anything.
            let old = foreign(lost.version.timestamp.micros() - 1, 8, Some(b"old"));
            let again = vec![(key(at), record), (key(at), old)];
            assert_eq!(store.sessions().apply(again).await.unwrap().kept, 2);
            assert_eq!(reports(store).await.items.len() as u64, number);
        }
        store.check_invariants(true);
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_that_the_winner_saw_repeats_or_outlived_are_not_reported() {
    on_both(|opened, clock| async move {
        let store = &opened.store;
        let own = |at: &'static str| async move { write_header(store, put(at, b"own")).await };
        let knows = |record: &mut Record, header: &Header| {
            record.header.ancestry = Ancestry::after(Some(header), record.header.dot);
        };
        let lost = own("known").await;
        let mut record = winner(&lost, Some(b"won"));
        knows(&mut record, &lost);
        merge(store, "known", record).await;
        // The winner descends from our write through one that never arrived here.
        let lost = own("line").await;
        let mut between = winner(&lost, Some(b"between"));
        knows(&mut between, &lost);
        let mut record = foreign(lost.version.timestamp.micros() + 2 * SECOND, 8, Some(b"won"));
        knows(&mut record, &between.header);
        merge(store, "line", record).await;
        // The same request was sent to two nodes.
        let lost = own("same").await;
        let mut record = winner(&lost, Some(b"own"));
        record.header.version.uuid = lost.version.uuid;
        merge(store, "same", record).await;
        // A remote write is reported by its origin.
        merge(store, "theirs", foreign(START, 8, Some(b"theirs"))).await;
        merge(store, "theirs", foreign(START + 1, 9, Some(b"won"))).await;
        // Missing and expired values are not reported.
        merge(store, "none", foreign(START, 9, Some(b"won"))).await;
        let content_type = ContentType::octet_stream();
        let lifetime = Lifetime::For(Duration::from_secs(10));
        let value = Change::put(content_type, Bytes::from_static(b"own"), lifetime);
        let lost = write_header(store, plain("over", value)).await;
        clock.set(START + 10 * SECOND + 1000);
        merge(store, "over", winner(&lost, Some(b"won"))).await;
        assert!(reports(store).await.items.is_empty(), "{:?}", reports(store).await);
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn causality_is_unknown_if_the_winners_ancestry_was_truncated() {
    on_both(|opened, _| async move {
        let lost = write_header(&opened.store, put("a", b"own")).await;
        let mut record = winner(&lost, None);
        let many = (100..116).map(|actor| Dot::new(actor, 1));
        record.header.ancestry = Ancestry::from_dots(many.collect()).unwrap();
        merge(&opened.store, "a", record).await;
        let page = reports(&opened.store).await;
        assert_eq!(page.items[0].causal, Causal::Unknown);
        assert_eq!(
            page.items[0].winner.as_ref().unwrap().body.as_deref(),
            Some(&b""[..]),
            "a delete"
        );
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_superseded_write_identifies_its_transaction() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        let change = |at: &str| Operation::Write(key(at), put(at, b"own").change);
        let done = store.txn(Txn {
            compare: Vec::new(),
            success: vec![change("a"), change("b")],
            failure: Vec::new(),
            uuid: None,
            content_bytes_max: 0,
        });
        done.await.unwrap();
        let lost = store.head_now(&key("a")).unwrap().unwrap();
        merge(store, "a", winner(&lost, Some(b"won"))).await;
        let page = reports(store).await;
        assert_eq!(page.items[0].txn, Some(lost.version.uuid));
        assert_eq!(store.head_now(&key("b")).unwrap().unwrap().version.uuid, lost.version.uuid);
        opened.close();
    })
    .await;
}

#[tokio::test]
async fn reports_survive_a_restart_and_are_then_listed_again() {
    let (dir, clock) = (tempfile::tempdir().unwrap(), Fixed::new(START, 1));
    let mut since = None;
    for round in 0..3 {
        let node = Opened::new(rocks(dir.path()), &clock);
        let lost = write_header(&node.store, put("app/a", &[round; 9000])).await;
        merge(&node.store, "app/a", winner(&lost, Some(b"won"))).await;
        let page = node.store.reports().page(&Prefix::all(), since, 9, 1 << 20).await.unwrap();
        assert_eq!(page.items.len(), usize::from(round) + 1);
        assert_eq!(page.items.last().unwrap().lost.body.as_deref(), Some(&[round; 9000][..]));
        assert!(!page.truncated);
        let other = Prefix::parse("app/a/b").unwrap();
        let rest = node.store.reports().page(&other, None, 9, 1 << 20).await.unwrap();
        assert!(rest.items.is_empty() && rest.next == page.next);
        since = Some(page.next);
        node.store.check_invariants(true);
        node.close();
    }
}

#[tokio::test]
async fn a_full_list_evicts_the_oldest_reports_and_is_marked_truncated() {
    let dir = tempfile::tempdir().unwrap();
    let memory: Arc<dyn Engine> = Arc::new(Memory::default());
    for engine in [memory, rocks(dir.path())] {
        let clock = Fixed::new(START, 1);
        let settings = Settings { superseded_bytes_max: 8000, ..settings() };
        let node = Opened::with(engine.clone(), &clock, &settings);
        for round in 0..30 {
            let at = format!("key/{round}");
            let lost = write_header(&node.store, put(&at, &[round; 100])).await;
            merge(&node.store, &at, winner(&lost, Some(b"won"))).await;
        }
        node.store.reports().evict(|_| false).await.unwrap();
        let page = reports(&node.store).await;
        assert!(page.truncated && (5..30).contains(&page.items.len()), "{}", page.items.len());
        assert_eq!(page.items.last().unwrap().key, key("key/29"));
        assert_eq!(page.next.position, 30);
        let seen = FeedPosition { position: 29, ..page.next };
        let late = node.store.reports().page(&Prefix::all(), Some(seen), 9, 99).await.unwrap();
        assert!(late.items.len() == 1 && !late.truncated, "nothing after it was dropped");
        node.store.check_invariants(true);
        // This value alone exceeds the size limit.
        let lost = write_header(&node.store, put("large", &[7; 10_000])).await;
        merge(&node.store, "large", winner(&lost, Some(b"won"))).await;
        node.store.reports().evict(|_| false).await.unwrap();
        let page = reports(&node.store).await;
        let [.., earlier, newest] = &page.items[..] else { panic!("{page:?}") };
        assert_eq!((earlier.key.as_str(), newest.key.as_str()), ("key/29", "large"));
        assert!(earlier.lost.body.is_some() && newest.lost.body.is_none());
        node.store.check_invariants(true);
        node.close();
        let node = Opened::with(engine, &clock, &settings);
        assert!(reports(&node.store).await.truncated, "even after a restart");
        node.close();
    }
}

#[tokio::test]
async fn copies_of_deleted_values_have_a_room_of_their_own() {
    let settings = Settings { superseded_bytes_max: 8000, ..settings() };
    let clock = Fixed::new(START, 1);
    let node = Opened::with(Arc::new(Memory::default()), &clock, &settings);
    let store = &node.store;
    let lose = async |at: &str| {
        let lost = write_header(store, put(at, &[7; 1000])).await;
        merge(store, at, winner(&lost, Some(b"won"))).await;
    };
    lose("lost/1").await;
    store.write(put("deleted", &[7; 100])).await.unwrap();
    // So many that even a trace of each would fill the list.
    for _ in 0..20 {
        let delete = store.run(None, |batch| {
            let stored = batch.current(&key("deleted"))?.unwrap();
            (0..100).for_each(|_| batch.report_lost(&key("deleted"), &stored, None, Causal::LetGo));
            Ok(())
        });
        delete.await.unwrap();
    }
    lose("lost/2").await;
    store.check_invariants(true);
    let page = reports(store).await;
    let keys: Vec<_> = page.items.iter().map(|item| item.key.as_str()).collect();
    assert_matches!(keys[..], ["lost/1", "lost/2", "deleted", ..]);
    assert!(page.truncated && store.shared.cached_meta().reports.let_go_bytes <= 8000);
    let later = store.reports().page(&Prefix::all(), Some(page.next), 9, 99).await.unwrap();
    assert!(later.items.is_empty() && !later.truncated);

    let copies = own("deleted", page.items[2].lost.header.version.uuid);
    assert_eq!(store.reports().dismiss(copies).await.unwrap(), keys.len() as u64 - 2);
    assert_eq!(store.reports().count_local().await.unwrap(), 0);
    store.check_invariants(true);
}

#[tokio::test]
async fn a_dismissed_report_leaves_no_gap_and_frees_its_space() {
    let settings = Settings { superseded_bytes_max: 8000, ..settings() };
    let node = Opened::with(Arc::new(Memory::default()), &Fixed::new(START, 1), &settings);
    let store = &node.store;
    let lose = async |at: &str| {
        let lost = write_header(store, put(at, &[7; 2000])).await;
        merge(store, at, winner(&lost, Some(b"won"))).await;
        lost.version.uuid
    };
    let (first, second, other) = (lose("a").await, lose("a").await, lose("a/b").await);
    for (uuid, removed) in [(other, 0), (second, 1), (second, 0)] {
        assert_eq!(store.reports().dismiss(own("a", uuid)).await.unwrap(), removed);
    }
    let last = lose("c").await;
    let page = reports(store).await;
    let listed: Vec<_> = page.items.iter().map(|item| item.lost.header.version.uuid).collect();
    assert_eq!((listed, page.truncated), (vec![first, other, last], false));
    assert_eq!(store.reports().dismiss(own("a", first)).await.unwrap(), 1);
    lose("d").await;
    store.reports().evict(|_| false).await.unwrap();
    let page = reports(store).await;
    assert_eq!((page.items.len(), page.truncated), (3, false));
    store.check_invariants(true);
    node.close();
}
