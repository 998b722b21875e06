//! Tests that imported lines are compared by version and that winners become new writes.

use super::*;
use crate::store::{Imported, ImportedRecord, NodeMode};

const SECOND: u64 = 1_000_000;

/// A line exported from node 9.
fn line(at: &str, timestamp: u64, body: &[u8]) -> ImportedRecord {
    let Record { header, body } = foreign(timestamp, 9, Some(body));
    let Header { version, content, expires_at, .. } = header;
    ImportedRecord { key: key(at), version, content, expires_at, body }
}

async fn import(store: &Store, lines: &[ImportedRecord]) -> [u64; 3] {
    let Imported { written, lost, expired } = store.import(lines.to_vec()).await.unwrap();
    [written, lost, expired]
}

async fn header(store: &Store, at: &str) -> Header {
    store.history(&key(at), 1, 0).await.unwrap()[0].header.clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn what_wins_is_a_new_write_and_what_loses_is_left_alone() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        let own = store.write(put("newer", b"own")).await.unwrap().header;
        let old = START - 10 * SECOND;
        let mut ended = line("ended", old, b"x");
        ended.expires_at = Some(Timestamp::saturating(START - SECOND));
        let mut leased = line("lives", old, &[7; 900]);
        leased.expires_at = Some(Timestamp::saturating(START + 900 * SECOND));
        store.write(put("older", b"own")).await.unwrap();
        let ahead = line("older", START + 9000 * SECOND, b"x");
        let lines = [line("a", old, b"x"), leased, ahead, ended, line("newer", old, b"x")];
        assert_eq!(import(store, &lines).await, [3, 1, 1]);
        for line in &lines[..3] {
            let Entry { header, body } = store.get(&line.key).await.unwrap().unwrap();
            assert_eq!(body.as_ref(), Some(&line.body));
            assert_eq!(
                (header.version.uuid, header.expires_at),
                (line.version.uuid, line.expires_at)
            );
            assert!((START..START + SECOND).contains(&header.version.timestamp.micros()));
            assert_eq!((header.origin, header.dot.actor), (own.origin, own.dot.actor));
            assert!(store.context().contains(header.dot));
        }
        assert_eq!(header(store, "newer").await, own);
        assert_eq!(store.counts().keys, 4);
        let print = store.fingerprint();
        assert_eq!(import(store, &lines).await, [0, 4, 1], "again");
        assert_eq!(store.fingerprint(), print);
        // A key deleted after the export stays deleted.
        store.write(delete("a")).await.unwrap();
        assert_eq!(import(store, &lines[..1]).await, [0, 1, 0]);
        let many: Vec<_> = (0..1000).map(|n| line(&format!("m/{n}"), old + n, b"x")).collect();
        assert_eq!(import(store, &many).await, [1000, 0, 0]);
        store.check_invariants(true);
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_takes_no_writes_imports_nothing() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        store.set_mode(NodeMode::ReadOnly).await.unwrap();
        let refused = store.import(vec![line("a", START - SECOND, b"x")]).await;
        assert!(matches!(refused, Err(WriteError::ReadOnly)));
        assert_eq!(store.counts().keys, 0);
        opened.close();
    })
    .await;
}
