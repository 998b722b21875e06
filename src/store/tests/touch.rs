//! Tests that a touch renews a value's TTL without copying it or adding a revision.

use super::*;
use crate::engine::Family;
use crate::tests::expiry::entries;

const SECOND: u64 = 1_000_000;

fn touch(at: &str, seconds: u64) -> Write {
    plain(at, Change::Touch(Lifetime::For(Duration::from_secs(seconds))))
}

fn end(seconds: u64) -> Timestamp {
    Timestamp::saturating(START + seconds * SECOND)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_touch_leaves_the_value_where_it_is_and_makes_no_revision() {
    on_both(|opened, clock| async move {
        let store = &opened.store;
        let refused = store.write(touch("a", 9)).await.unwrap_err();
        assert!(matches!(refused, WriteError::NotFound), "{refused}");
        store.write(put("a", b"before")).await.unwrap();
        let first = write_header(store, put("a", &[7; 1000])).await;
        clock.set(START + SECOND);
        let touched = write_header(store, touch("a", 9)).await;
        assert_eq!((touched.expires_at, touched.parent), (Some(end(10)), Some(first.version.uuid)));
        assert_eq!(touched.content, first.content);
        let last = write_header(store, touch("a", 20)).await;
        let entry = store.get(&key("a")).await.unwrap().unwrap();
        assert_eq!((entry.header, entry.body.unwrap()), (last.clone(), vec![7; 1000].into()));
        assert_eq!((entries(store, Family::Values), entries(store, Family::History)), (1, 1));
        assert_eq!(entries(store, Family::Expiry), 1);

        // A touch does not change when the previous revision was replaced.
        clock.set(START + 2 * SECOND);
        store.write(put("a", b"after")).await.unwrap();
        let all = store.history(&key("a"), 100, 2000).await.unwrap();
        let shown: Vec<_> = all.iter().map(|r| (r.outcome, r.touched, r.by)).collect();
        let uuids: Vec<_> = all.iter().map(|r| r.header.version.uuid).collect();
        assert_eq!(
            shown,
            [
                (Outcome::Current, 0, None),
                (Outcome::Replaced, 2, Some(uuids[0])),
                (Outcome::Replaced, 0, Some(last.version.uuid))
            ]
        );
        assert_eq!(all[1].body.as_deref(), Some(&[7; 1000][..]));
        for n in 0..3 {
            store.write(put("a", &[n])).await.unwrap();
        }
        assert_eq!(entries(store, Family::Values), 0, "dropped with its revision");
        store.check_invariants(true);
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_touch_from_a_peer_reuses_the_local_value() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        let first = foreign(START, 1, Some(&[7; 1000]));
        let mut header = foreign(START + 5, 1, Some(&[7; 1000])).header;
        header.parent = Some(first.header.version.uuid);
        header.expires_at = Some(end(50));
        let replaced = first.header.dot;
        let push = async |touched: &Header| {
            let touches = vec![(key("a"), touched.clone())];
            store.sessions().apply_pushed(Vec::new(), touches, vec![replaced]).await
        };
        let lacks = || MergeResult { lacking: vec![key("a")], ..MergeResult::default() };
        assert_eq!(push(&header).await.unwrap(), lacks());
        assert_eq!(store.sessions().context().count(), 0, "must not count as seen");
        store.sessions().apply(vec![(key("a"), first)]).await.unwrap();
        for replaced in [1, 0] {
            let kept = 1 - replaced;
            let applied = push(&header).await.unwrap();
            assert_eq!(applied, MergeResult { replaced, kept, ..MergeResult::default() });
        }
        let entry = store.get(&key("a")).await.unwrap().unwrap();
        assert_eq!((entry.header, entry.body.unwrap()), (header.clone(), vec![7; 1000].into()));
        // It is still a touch if a session delivers the full record.
        let mut again = foreign(START + 9, 1, Some(&[7; 1000]));
        again.header.parent = Some(header.version.uuid);
        store.sessions().apply(vec![(key("a"), again)]).await.unwrap();
        assert_eq!((entries(store, Family::Values), entries(store, Family::History)), (1, 0));
        assert_eq!(store.history(&key("a"), 9, 0).await.unwrap()[0].touched, 2);
        // A different value is never a touch, however it is delivered.
        let before = store.get(&key("a")).await.unwrap().unwrap().header.version.uuid;
        let mut other = foreign(START + 20, 1, Some(b"other"));
        other.header.parent = Some(before);
        assert_eq!(push(&other.header).await.unwrap(), lacks());
        store.sessions().apply(vec![(key("a"), other)]).await.unwrap();
        assert_eq!(store.get(&key("a")).await.unwrap().unwrap().body.unwrap(), "other");
        // A local write replaces the value and then loses the merge.
        store.write(put("a", b"own")).await.unwrap();
        let mut late = foreign(START + 99, 1, Some(&[7; 1000])).header;
        late.parent = Some(header.version.uuid);
        assert_eq!(push(&late).await.unwrap(), lacks());
        store.check_invariants(true);
        opened.close();
    })
    .await;
}
