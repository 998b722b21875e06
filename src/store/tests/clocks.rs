//! Tests how writes are timestamped when clocks are fast or implausible.

use super::lives::{SECOND, YEAR, lasting, seconds, value};
use super::*;
use crate::proto::reconcile::Replica;
use crate::store::verify::tests::verified;

fn at(micros: u64) -> Timestamp {
    Timestamp::saturating(micros)
}

async fn stamp(store: &Store, write: Write) -> u64 {
    store.write(write).await.unwrap().header.version.timestamp.micros()
}

#[tokio::test]
async fn after_a_restart_writes_still_beat_all_that_a_peer_may_have() {
    let later = START + 30 * SECOND;
    for way in ["taken", "written before a session", "written after one"] {
        let (dir, clock) = (tempfile::tempdir().unwrap(), Fixed::still(later, 1));
        let opened = Opened::new(rocks(dir.path()), &clock);
        let store = &opened.store;
        match way {
            "taken" => {
                store.apply(vec![(key("a"), foreign(later, 1, None))]).await.unwrap();
            }
            "written before a session" => {
                store.write(put("a", b"1")).await.unwrap();
                store.open_session(at(START)).await.unwrap().unwrap();
            }
            _ => {
                store.open_session(at(START)).await.unwrap().unwrap();
                store.write(put("a", b"1")).await.unwrap();
            }
        }
        opened.close();
        clock.set(START - YEAR);
        let opened = Opened::new(rocks(dir.path()), &clock);
        assert_eq!(stamp(&opened.store, put("b", b"1")).await, later + 1, "{way}");
        assert_eq!(opened.store.context().runs().count(), 2, "each process is a new actor");
        opened.close();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_of_the_future_is_not_sent_until_it_has_the_present_time() {
    on_both(|opened, clock| async move {
        let store = &opened.store;
        store.open_session(at(START)).await.unwrap().unwrap();
        let right = store.write(put("right", b"1")).await.unwrap().header;
        clock.set(START + YEAR);
        let wrong = store.write(lasting("a", &[7; 100], seconds(10))).await.unwrap().header;
        store.write(put("b", b"1")).await.unwrap();
        assert!(store.open_session(at(START)).await.unwrap().is_none());
        let now = START + SECOND;
        clock.set(now);
        assert!(matches!(Replica::record(store, &key("a")), Err(StorageError::Unconfirmed)));
        assert!(matches!(store.outline(&key("a"), 1), Err(StorageError::Unconfirmed)));
        assert_eq!(stamp(store, delete("b")).await, now, "the future does not count");

        let opening = store.open_session(at(now)).await.unwrap().unwrap();
        let Record { header, body } = Replica::record(store, &key("a")).unwrap().unwrap();
        assert_eq!(header.version, Version { timestamp: at(now + 1), ..wrong.version });
        assert_eq!(header.expires_at, Some(at(now + 1 + 10 * SECOND)));
        assert_eq!((&body[..], opening.high), (&[7; 100][..], at(now + 1)));
        assert!(header.dot == wrong.dot && store.context().contains(header.dot));
        assert_eq!(store.history(&key("a"), 9, 0).await.unwrap().len(), 1, "it is one write");
        assert_eq!(store.head(&key("right")).unwrap(), Some(right));
        assert_eq!(verified(store.shared.engine.as_ref()).1, []);
        opened.close();
    })
    .await;
}

#[tokio::test]
async fn with_an_implausible_clock_writes_continue_from_the_records_and_no_session_opens() {
    for wrong in [5 * SECOND, START + 200 * YEAR, START + 300 * YEAR] {
        let (engine, clock) = (Arc::new(Memory::default()), Fixed::new(START, 1));
        let settings = Settings { clock_min: crate::clock::EARLIEST, ..settings() };
        let opened = Opened::with(engine.clone(), &clock, &settings);
        opened.store.write(put("a", b"1")).await.unwrap();
        opened.close();
        clock.set(wrong);
        let opened = Opened::with(engine, &clock, &settings);
        let store = &opened.store;
        assert!(store.open_session(at(wrong)).await.unwrap().is_none(), "even if the peer agrees");
        assert_eq!(stamp(store, put("a", b"2")).await, START + 1);
        assert_eq!(stamp(store, lasting("b", b"1", seconds(10))).await, START + 2);
        store.sweep().await.unwrap();
        for (second, is_live) in [(9, true), (11, false)] {
            clock.set(START + second * SECOND);
            assert_eq!(value(store, "b").await.is_some(), is_live, "{wrong}, after {second} s");
        }
        opened.close();
    }
}
