//! What an acknowledgement takes for told.

use kvs_core::model::Prefix;
use kvs_core::model::log::{EntryId, Place};

use super::*;
use crate::LogQuery;
use crate::engine::ScanStep;
use crate::format::Stored;

fn id(run: u64, number: u64) -> Key {
    EntryId { writer: "sales/shop@", place: Place { run, number }, follows: None }.key(0).unwrap()
}

async fn arrive(store: &Store, run: u64, number: u64) {
    store.write(put(id(run, number).as_str(), b"sold")).await.unwrap();
}

async fn acknowledge(store: &Store, run: u64, number: u64) {
    assert_eq!(store.acknowledge([id(run, number)].into(), true).await.unwrap().deleted, 1);
}

/// Reads a page, and returns the runs whose ends it calls unknown.
async fn unknown_ends(store: &Store) -> Vec<u64> {
    let query = LogQuery { prefix: Prefix::all(), after: None, limit: 10, bytes_max: 1 << 20 };
    let page = store.blocking(move |it| it.read_log(&query, |_| Ok(true))).await.unwrap();
    let gaps = page.entries.iter().flat_map(|(.., notice)| &notice.gaps);
    gaps.filter(|gap| gap.count.is_none()).map(|gap| gap.first.run).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_end_that_becomes_known_between_a_page_and_its_acknowledgement_is_told_once() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        arrive(store, 2, 1).await;
        assert_eq!(unknown_ends(store).await, [0_u64; 0]);
        arrive(store, 1, 1).await;
        acknowledge(store, 1, 1).await;
        acknowledge(store, 2, 1).await;
        for (number, expected) in [(2, vec![1]), (3, vec![])] {
            arrive(store, 2, number).await;
            assert_eq!(unknown_ends(store).await, expected);
            acknowledge(store, 2, number).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_only_takes_acknowledgements_closes_an_end_in_time() {
    on_both(|opened, clock| async move {
        let store = &opened.store;
        for (run, number) in [(1, 1), (2, 1), (2, 2)] {
            arrive(store, run, number).await;
            acknowledge(store, run, number).await;
            clock.pass(Duration::from_secs(600));
        }
        arrive(store, 2, 3).await;
        assert_eq!(unknown_ends(store).await, [0_u64; 0]);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cursors_of_earlier_processes_go_once_the_member_has_synced() {
    let (engine, clock) = (Arc::new(Memory::default()), Fixed::new(START, 1));
    for (number, has_synced, expected) in [(1, true, 1), (2, false, 2), (3, false, 3), (4, true, 1)]
    {
        clock.pass(Duration::from_secs(1));
        let opened = Opened::new(engine.clone(), &clock);
        arrive(&opened.store, 1, number).await;
        let done = opened.store.acknowledge([id(1, number)].into(), has_synced).await.unwrap();
        assert_eq!((done.deleted, done.gaps), (1, vec![]));
        let shared = &opened.store.shared;
        let mut cursors = 0;
        let counted =
            shared.scan_with_values(b".kvs/cursors/", Some(b".kvs/cursors0"), |key, raw, _| {
                cursors += u32::from(Stored::decode_scanned(key, raw)?.is_live(shared.now()));
                Ok(ScanStep::Next)
            });
        counted.unwrap();
        assert_eq!(cursors, expected, "after entry {number}");
        opened.close();
    }
}
