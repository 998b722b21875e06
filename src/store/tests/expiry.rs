//! Tests for expiry, history, retries and transactions, on both engines.

use bytes::Bytes;

use super::*;
use crate::feed::Cause;
use crate::verify::tests::verified;
use kvs_core::model::{Condition, ContentType, Expected, Prefix, Tags, Timestamp, json};

pub(super) const SECOND: u64 = 1_000_000;
pub(super) const YEAR: u64 = 365 * 24 * 3600 * SECOND;

pub(super) fn lasting(at: &str, body: &[u8], lifetime: Lifetime) -> Write {
    let body = Bytes::copy_from_slice(body);
    plain(at, Change::put(ContentType::octet_stream(), body, lifetime))
}

pub(super) fn seconds(n: u64) -> Lifetime {
    Lifetime::For(Duration::from_secs(n))
}

fn named(mut write: Write, n: u128) -> Write {
    write.uuid = Some(Uuid::from_u128(n));
    write
}

pub(super) async fn value(store: &Store, at: &str) -> Option<Vec<u8>> {
    let entry = store.get(&key(at)).await.unwrap();
    entry.map(|entry| entry.body.unwrap().to_vec())
}

/// How many entries a family has.
pub(super) fn entries(store: &Store, family: Family) -> usize {
    let mut count = 0;
    let visit = &mut |_: &[u8], _: &[u8]| {
        count += 1;
        std::ops::ControlFlow::Continue(())
    };
    store.shared.engine.scan(family, &[], None, visit).unwrap();
    count
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_expires_on_time_without_a_sweep() {
    on_both(|opened, clock| async move {
        let store = &opened.store;
        let written = store.write(lasting("a", &[7; 100], seconds(10))).await.unwrap();
        let at = Timestamp::saturating(START + 10 * SECOND);
        assert_eq!(written.expires_at, Some(at));
        clock.set(at.micros() - 1);
        assert!(value(store, "a").await.is_some());
        assert_eq!(store.maintenance().sweep().await.unwrap().expired, 0);
        clock.set(at.micros());
        assert!(value(store, "a").await.is_none());
        assert_eq!(store.counts(), Counts { keys: 0, tombstones: 1 }, "not swept yet");
        let fingerprint = store.fingerprint();
        let swept = Swept { expired: 1, dropped: 0, more: false };
        assert_eq!(store.maintenance().sweep().await.unwrap(), swept);
        assert_eq!(store.counts(), Counts { keys: 0, tombstones: 1 });
        assert_eq!(store.fingerprint(), fingerprint, "a sweep keeps the fingerprint");
        assert_eq!(store.recomputed_fingerprint().unwrap(), fingerprint);
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keep_keeps_the_expiry_and_a_plain_put_clears_it() {
    on_both(|opened, clock| async move {
        let store = &opened.store;
        let first = store.write(lasting("a", b"1", seconds(10))).await.unwrap();
        clock.set(START + SECOND);
        let kept = store.write(lasting("a", b"2", Lifetime::Keep)).await.unwrap();
        assert_eq!(kept.expires_at, first.expires_at);
        assert_eq!(entries(store, Family::Expiry), 1);
        let cleared = store.write(put("a", b"3")).await.unwrap();
        assert_eq!((cleared.expires_at, entries(store, Family::Expiry)), (None, 0));
        let none = store.write(lasting("a", b"4", Lifetime::Keep)).await.unwrap();
        assert_eq!(none.expires_at, None);
        store.write(lasting("b", b"1", seconds(1))).await.unwrap();
        clock.set(START + 5 * SECOND);
        let over_the_dead = store.write(lasting("b", b"2", Lifetime::Keep)).await.unwrap();
        assert_eq!(over_the_dead.expires_at, None, "no TTL left to keep");
        assert_eq!(over_the_dead.previous, None);
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sweep_does_bounded_work_and_resumes() {
    on_both(|opened, clock| async move {
        let store = &opened.store;
        let many = u64::try_from(crate::write::sweep::SWEEP_MAX).unwrap() + 10;
        for n in 0..many {
            store.write(lasting(&format!("k/{n}"), b"x", seconds(1))).await.unwrap();
        }
        store.write(lasting("later", b"x", seconds(60))).await.unwrap();
        clock.set(START + 5 * SECOND);
        let first = store.maintenance().sweep().await.unwrap();
        assert_eq!((first.expired, first.more), (many - 10, true));
        // This record arrives late, with an expiry time that the sweep has already passed.
        let mut late = foreign(START, 1, Some(b"late"));
        late.header.expires_at = Some(Timestamp::saturating(START + SECOND / 2));
        store.sessions().apply(vec![(key("late"), late)]).await.unwrap();
        let second = store.maintenance().sweep().await.unwrap();
        assert_eq!((second.expired, second.more), (11, false));
        assert_eq!(store.counts(), Counts { keys: 1, tombstones: many + 1 });
        clock.set(START);
        assert!(store.maintenance().sweep().await.unwrap().more, "unmarking is batched too");
        assert!(!store.maintenance().sweep().await.unwrap().more);
        assert_eq!(store.counts(), Counts { keys: many + 2, tombstones: 0 });
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn history_keeps_its_depth_and_how_each_revision_ended() {
    on_both(|opened, clock| async move {
        let store = &opened.store;
        for n in 0..5_u8 {
            store.write(put("a", &[n; 100])).await.unwrap();
        }
        store.write(delete("a")).await.unwrap();
        store.write(lasting("a", b"short", seconds(1))).await.unwrap();
        clock.set(START + 9 * SECOND);
        let last = write_header(store, put("a", b"now")).await;
        let all = store.history(&key("a"), 100, 50).await.unwrap();
        let fates: Vec<_> = all.iter().map(|r| (r.outcome, r.header.content.size())).collect();
        // The depth is 3, not counting the current version.
        let expected = [
            (Outcome::Current, 3),
            (Outcome::Expired, 5),
            (Outcome::Replaced, 0),
            (Outcome::Replaced, 100),
        ];
        assert_eq!(fates, expected);
        assert!(all.windows(2).all(|two| two[1].by == Some(two[0].header.version.uuid)));
        assert!(all.windows(2).all(|two| two[0].header.parent == Some(two[1].header.version.uuid)));
        assert_eq!(all[0].header, last);
        assert_eq!((all[0].body.as_deref(), &all[3].body), (Some(&b"now"[..]), &None), "too large");
        let old = all[3].header.version.uuid;
        let old = store.revision(&key("a"), old).await.unwrap().unwrap();
        assert_eq!(old.body.unwrap(), vec![4; 100]);
        assert!(store.revision(&key("a"), Uuid::nil()).await.unwrap().is_none());
        assert!(store.history(&key("b"), 100, 50).await.unwrap().is_empty());
        assert_eq!(store.history(&key("a"), 2, 50).await.unwrap().len(), 2);
        assert_eq!(entries(store, Family::History), 3);
        assert_eq!(entries(store, Family::Values), 1, "dropped revisions leave nothing behind");
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retried_request_is_applied_once_and_gets_the_same_response() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        let ask = || named(put("a", b"1"), 5);
        let first = store.write(ask()).await.unwrap();
        assert_eq!(first.uuid, Uuid::from_u128(5));
        store.write(put("a", b"2")).await.unwrap();
        assert_eq!(store.write(ask()).await.unwrap(), first);
        assert_eq!(value(store, "a").await.unwrap(), b"2", "and changed nothing");
        for other in [
            named(put("a", b"other"), 5),
            named(lasting("a", b"1", seconds(1)), 5),
            named(delete("a"), 5),
            named(expecting(put("a", b"1"), Expected::Exists), 5),
        ] {
            assert!(matches!(store.write(other).await, Err(WriteError::OtherRequest)));
        }
        store.write(named(put("b", b"1"), 5)).await.expect("another key, another request");
        // Rejected requests are not remembered.
        let ask = || named(expecting(put("c", b"1"), Expected::Exists), 6);
        assert!(matches!(store.write(ask()).await, Err(WriteError::PreconditionFailed { .. })));
        store.write(put("c", b"0")).await.unwrap();
        store.write(ask()).await.unwrap();
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicate_requests_in_one_batch_are_applied_once() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        let counter = json::Text::new(Bytes::from_static(b"0")).unwrap();
        store.write(put("a", b"0")).await.unwrap();
        let ask = || named(expecting(put("a", b"1"), Expected::Json(counter.clone())), 5);
        let all = (0..32).map(|_| {
            let (store, ask) = (store.clone(), ask());
            tokio::spawn(async move { store.write(ask).await.unwrap() })
        });
        let mut answers = Vec::new();
        for one in all.collect::<Vec<_>>() {
            answers.push(one.await.unwrap());
        }
        answers.dedup();
        assert_eq!(answers.len(), 1, "retrying a successful swap must succeed");
        opened.close();
    })
    .await;
}

/// Whether request `n` is remembered, so that a retry gets its response and writes nothing.
async fn remembers(store: &Store, n: u64) -> bool {
    let before = store.feed().position();
    let retried = store.write(named(put("a", b"1"), n.into())).await;
    assert!(matches!(retried, Ok(_) | Err(WriteError::AlreadyStored(_))), "{retried:?}");
    retried.is_ok() && store.feed().position() == before
}

/// Checks that the remembered requests are within their limit and match their index and total.
fn check_requests(store: &Store) {
    let (_, found) = verified(store.shared.engine.as_ref());
    assert_eq!(found, []);
    assert!(store.shared.cached_meta().requests.bytes <= settings().idempotency_bytes_max);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_oldest_requests_are_forgotten_first_whatever_the_clock_shows() {
    on_both(|opened, clock| async move {
        let store = &opened.store;
        let mut last = 0;
        while store.shared.cached_meta().requests.first < 300 {
            last += 1;
            // Jump back and forth by years.
            clock.set(START + (last % 7) * YEAR);
            store.write(named(put("a", b"1"), last.into())).await.unwrap();
            assert!(last < 10_000, "no bound");
        }
        check_requests(store);
        let first = store.shared.cached_meta().requests.first;
        assert!(last > 1000 && first < 310, "{first} to {last}");
        for n in first..=last {
            assert!(remembers(store, n).await, "{n} of {first} to {last}");
        }
        for n in [1, first - 1] {
            assert!(!remembers(store, n).await, "{n}");
        }
        check_requests(store);
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_in_one_batch_make_room_for_each_other() {
    let dir = tempfile::tempdir().unwrap();
    for engine in [Arc::new(Memory::default()) as Arc<dyn Engine>, rocks(dir.path())] {
        // Freeze time so that a busy machine doesn't trigger load shedding.
        let opened = Opened::new(engine, &Fixed::still(START, 1));
        let store = &opened.store;
        let all = (1..8000).map(|n| {
            let (store, write) = (store.clone(), named(put("b", b"1"), n));
            tokio::spawn(async move { store.write(write).await.unwrap() })
        });
        for one in all.collect::<Vec<_>>() {
            soon(one).await.unwrap();
        }
        assert!(store.shared.cached_meta().requests.first > 1);
        check_requests(store);
        opened.close();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_is_remembered_even_if_it_is_larger_than_the_limit() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        store.write(named(put("a", b"1"), 1)).await.unwrap();
        let long = |n: usize| format!("{n:04}{}", "x".repeat(1000));
        let success: Vec<_> = (0..600).map(|n| puts(&long(n), b"1")).collect();
        let ask = || Txn { uuid: Some(Uuid::from_u128(2)), ..txn(vec![], success.clone(), vec![]) };
        let first = store.txn(ask()).await.unwrap();
        assert_eq!(store.txn(ask()).await.unwrap(), first);
        assert!(!remembers(store, 1).await);
        store.write(named(put("a", b"1"), 3)).await.unwrap();
        check_requests(store);
        opened.close();
    })
    .await;
}

/// Large reads are not stored with the response. A retry looks them up by version.
#[tokio::test(flavor = "multi_thread")]
async fn a_retried_transaction_shows_what_it_read_as_long_as_that_is_kept() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        let large = vec![7; 60_000];
        store.write(put("large", &large)).await.unwrap();
        store.write(put("small", b"7")).await.unwrap();
        let ask = |n: u128| Txn {
            uuid: Some(Uuid::from_u128(n)),
            ..txn(vec![], vec![gets("large"), gets("small"), gets("none")], vec![])
        };
        let first = store.txn(ask(1)).await.unwrap();
        let (alone, mut all) = (store.shared.cached_meta().requests.bytes, 1);
        assert!(alone < 2000, "{alone} bytes for an answer of 60 kB");
        while all < 30 {
            all += 1;
            store.txn(ask(all)).await.expect("large answers do not fill the memory");
        }
        assert_eq!(store.txn(ask(1)).await.unwrap(), first);
        // The history keeps three revisions.
        for n in 0..3 {
            store.write(put("large", &[n; 100])).await.unwrap();
            store.write(put("small", &[n])).await.unwrap();
            assert_eq!(store.txn(ask(1)).await.unwrap(), first);
        }
        let mut little = ask(1);
        little.content_bytes_max = 1000;
        let refused = store.txn(little.clone()).await;
        assert!(matches!(refused, Err(WriteError::ContentTooLarge)), "{refused:?}");
        store.write(put("large", b"")).await.unwrap();
        store.write(put("small", b"")).await.unwrap();
        let again = store.txn(little).await.unwrap();
        let OperationResult::Got(Some(gone)) = &again.results[0] else { panic!("{again:?}") };
        let OperationResult::Got(Some(was)) = &first.results[0] else { panic!("{first:?}") };
        assert_eq!((&gone.header, &gone.body), (&was.header, &None), "no longer kept");
        assert_eq!(again.results[1..], first.results[1..], "small values are remembered");
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clock_jump_does_not_evict_a_request() {
    let moves: [fn(&kvs_runtime::clock::Fixed, u64); 3] = [
        |clock, n| clock.set(START + n * YEAR),
        |clock, n| clock.set(START - n * YEAR),
        |clock, _| clock.pass(Duration::from_micros(YEAR)),
    ];
    for move_clock in moves {
        let (engine, clock) =
            (Arc::new(Memory::default()), kvs_runtime::clock::Fixed::new(START, 1));
        let opened = Opened::new(engine.clone(), &clock);
        let ask = || named(put("a", b"1"), 5);
        let first = opened.store.write(ask()).await.unwrap();
        opened.store.write(put("a", b"2")).await.unwrap();
        move_clock(&clock, 1);
        opened.store.maintenance().sweep().await.unwrap();
        assert_eq!(opened.store.write(ask()).await.unwrap(), first);
        opened.close();
        move_clock(&clock, 2);
        let opened = Opened::new(engine, &clock);
        opened.store.maintenance().sweep().await.unwrap();
        assert_eq!(opened.store.write(ask()).await.unwrap(), first, "after a restart");
        assert_eq!(value(&opened.store, "a").await.unwrap(), b"2");
        opened.close();
    }
}

fn txn(compare: Vec<(&str, Expected)>, success: Vec<Operation>, failure: Vec<Operation>) -> Txn {
    let compare = compare.into_iter().map(|(at, e)| (key(at), Condition::Expect(e))).collect();
    Txn { compare, success, failure, uuid: None, content_bytes_max: 1 << 20 }
}

fn puts(at: &str, body: &[u8]) -> Operation {
    Operation::Write(key(at), put(at, body).change)
}

fn gets(at: &str) -> Operation {
    Operation::Get(key(at))
}

fn got(outcome: &OperationResult) -> Option<&[u8]> {
    let OperationResult::Got(entry) = outcome else { panic!("{outcome:?}") };
    entry.as_ref().map(|entry| entry.body.as_deref().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn operations_see_earlier_ones_and_the_branch_follows_from_the_compares() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        store.write(put("a", b"0")).await.unwrap();
        let operations = || {
            vec![
                gets("a"),
                puts("a", &[1; 100]),
                gets("a"),
                Operation::Write(key("b"), Change::Delete),
                puts("c", b"c"),
                Operation::Write(key("d"), Change::Delete),
                gets("b"),
            ]
        };
        store.write(put("b", b"b")).await.unwrap();
        let zero = json::Text::new(Bytes::from_static(b"0.0")).unwrap();
        let compare = vec![("a", Expected::Json(zero)), ("z", Expected::Absent)];
        let done = store.txn(txn(compare.clone(), operations(), vec![])).await.unwrap();
        assert!(done.failed.is_empty());
        let results = &done.results;
        assert_eq!((got(&results[0]), got(&results[2])), (Some(&b"0"[..]), Some(&[1; 100][..])));
        assert!(matches!(results[3], OperationResult::Deleted(true)));
        assert!(matches!(results[5], OperationResult::Deleted(false)));
        assert_eq!(got(&results[6]), None);
        let (OperationResult::Put(a, _), OperationResult::Put(c, _)) = (&results[1], &results[4])
        else {
            panic!("{results:?}")
        };
        assert_eq!(a, c, "all writes of a transaction have one uuid");
        let failure = vec![gets("c"), puts("z", b"z")];
        let done = store.txn(txn(compare, vec![puts("a", b"no")], failure)).await.unwrap();
        assert_eq!((&done.failed[..], got(&done.results[0])), (&[0][..], Some(&b"c"[..])));
        assert_eq!(value(store, "a").await.unwrap(), [1; 100]);
        assert_eq!(value(store, "z").await.unwrap(), b"z");
        assert_eq!(store.fingerprint(), store.recomputed_fingerprint().unwrap());
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_transaction_changes_nothing() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        store.write(put("long", b"too long")).await.unwrap();
        let before = (store.fingerprint(), store.sessions().context());
        let mut much = txn(vec![], vec![puts("a", b"1"), gets("long")], vec![]);
        much.content_bytes_max = 3;
        let much = store.txn(much).await;
        assert!(matches!(much, Err(WriteError::ContentTooLarge)), "{much:?}");
        assert_eq!((store.fingerprint(), store.sessions().context()), before);
        assert!(value(store, "a").await.is_none());
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retried_transaction_is_applied_once_and_its_writes_use_its_uuid() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        store.write(put("a", b"0")).await.unwrap();
        let ask = || Txn {
            uuid: Some(Uuid::from_u128(7)),
            ..txn(vec![], vec![gets("a"), puts("a", b"1"), puts("b", b"1")], vec![])
        };
        let first = store.txn(ask()).await.unwrap();
        let fingerprint = store.fingerprint();
        assert_eq!(store.txn(ask()).await.unwrap(), first);
        assert_eq!(got(&first.results[0]), Some(&b"0"[..]), "what it read the first time");
        assert_eq!(store.fingerprint(), fingerprint);
        let other = Txn { uuid: Some(Uuid::from_u128(7)), ..txn(vec![], vec![gets("a")], vec![]) };
        assert!(matches!(store.txn(other).await, Err(WriteError::OtherRequest)));
        let part = store.write(named(put("b", b"1"), 7)).await;
        assert!(matches!(part, Err(WriteError::OtherRequest)), "{part:?}");
        store.write(named(put("c", b"1"), 7)).await.unwrap();
        let mut over = txn(vec![], vec![puts("d", b"1"), puts("c", b"1")], vec![]);
        over.uuid = Some(Uuid::from_u128(8));
        store.write(named(put("c", b"2"), 8)).await.unwrap();
        assert!(matches!(store.txn(over).await, Err(WriteError::OtherRequest)));
        assert!(value(store, "d").await.is_none());
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_expiry_marks_and_history_survive_a_restart() {
    let (dir, clock) = (tempfile::tempdir().unwrap(), kvs_runtime::clock::Fixed::new(START, 1));
    let open = || Opened::new(tests::rocks(dir.path()), &clock);
    let opened = open();
    let first = opened.store.write(named(put("a", &[1; 100]), 5)).await.unwrap();
    opened.store.write(put("a", b"2")).await.unwrap();
    opened.store.write(lasting("b", b"1", seconds(1))).await.unwrap();
    opened.store.write(lasting("c", b"1", seconds(40))).await.unwrap();
    clock.set(START + 50 * SECOND);
    opened.store.maintenance().sweep().await.unwrap();
    let (requests, fingerprint) =
        (opened.store.shared.cached_meta().requests, opened.store.fingerprint());
    assert!(requests.bytes > 0);
    opened.close();
    let opened = open();
    let store = &opened.store;
    assert_eq!(store.fingerprint(), fingerprint);
    assert_eq!(store.shared.cached_meta().requests, requests);
    assert_eq!(store.write(named(put("a", &[1; 100]), 5)).await.unwrap(), first);
    assert!(value(store, "b").await.is_none() && value(store, "c").await.is_none());
    assert_eq!(store.maintenance().sweep().await.unwrap().expired, 0, "both are marked already");
    assert_eq!(store.history(&key("a"), 9, 999).await.unwrap().len(), 2);
    opened.close();
}

/// The ways a client can learn that a value has expired.
const WAYS: [&str; 6] = ["get", "head", "scan", "history", "refusal", "transaction"];

/// Checks whether `a` is live, using one of the [`WAYS`].
async fn lives(store: &Store, way: &str) -> bool {
    let at = key("a");
    match way {
        "get" => store.get(&at).await.unwrap().is_some(),
        "head" => store.head(&at).await.unwrap().is_some(),
        "scan" => !store.scan(&Prefix::all(), None, 9, None).await.unwrap().items.is_empty(),
        "history" => store.history(&at, 9, 9).await.unwrap()[0].outcome == Outcome::Current,
        "refusal" => !matches!(store.write(delete("a")).await, Err(WriteError::NotFound)),
        _ => {
            let reads = txn(vec![], vec![gets("a")], vec![]);
            store.txn(reads).await.unwrap().results[0] != OperationResult::Got(None)
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clock_that_is_ahead_hides_a_value_and_loses_none() {
    for ahead in [7200 * SECOND, YEAR] {
        for has_peer in [false, true] {
            let (engine, clock) = (Arc::new(Memory::default()), Fixed::new(START, 1));
            let opened = Opened::new(engine.clone(), &clock);
            let store = &opened.store;
            if has_peer {
                store.sessions().open(store.shared.now()).await.unwrap().unwrap();
            }
            store.write(lasting("a", &[1; 9000], seconds(10))).await.unwrap();
            let position = store.feed().position();
            clock.set(START + ahead);
            for way in WAYS {
                assert!(!lives(store, way).await, "{way}");
            }
            // A write with a wrong clock must not raise `high_water`.
            store.write(put("b", b"1")).await.unwrap();
            for _ in 0..5 {
                store.maintenance().sweep().await.unwrap();
                clock.pass(Duration::from_secs(1));
            }
            opened.close();

            clock.set(START + 5 * SECOND);
            let opened = Opened::new(engine, &clock);
            let store = &opened.store;
            assert_eq!(value(store, "a").await.unwrap(), [1; 9000], "even before a sweep");
            store.maintenance().sweep().await.unwrap();
            let changes = store.feed().read(position, 9).unwrap().unwrap();
            let causes: Vec<_> = changes.iter().map(|change| change.cause).collect();
            let mut expected = vec![Cause::Client, Cause::Expiry, Cause::Revival];
            if !has_peer {
                // A lone node cannot tell whether its clock was behind before, or is ahead now.
                expected.insert(1, Cause::Superseded { report: 1 });
                // The report is a record too.
                expected.insert(3, Cause::Client);
            }
            assert_eq!(causes, expected);
            opened.close();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn comparisons_read_a_bounded_amount_of_content() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        // The limit in these tests is 64 KiB.
        let text = format!("\"{}\"", "x".repeat(40 << 10));
        let large = format!("\"{}\"", "x".repeat(100 << 10));
        for (at, value) in [("a", &text), ("b", &text), ("large", &large)] {
            store.write(put(at, value.as_bytes())).await.unwrap();
        }
        let same =
            |value: &String| Expected::Json(json::Text::new(Bytes::from(value.clone())).unwrap());
        let compare = |keys: &[&'static str]| {
            let value = |at: &str| if at == "large" { &large } else { &text };
            txn(
                keys.iter().map(|at| (*at, same(value(at)))).collect(),
                vec![puts("c", b"1")],
                vec![],
            )
        };
        for few in [&["large"][..], &["a"], &["none", "a"]] {
            store.txn(compare(few)).await.unwrap();
        }
        let before = store.fingerprint();
        for many in [&["a", "b"][..], &["a", "a"], &["large", "a"], &["a", "large"]] {
            let refused = store.txn(compare(many)).await;
            assert!(matches!(refused, Err(WriteError::ContentTooLarge)), "{many:?}: {refused:?}");
        }
        assert_eq!(store.fingerprint(), before, "nothing was done");
        opened.close();
    })
    .await;
}

fn is_refused<T>(answer: &Result<T, WriteError>) -> bool {
    matches!(answer, Err(WriteError::OtherRequest))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_generated_uuid_cannot_be_reused_for_the_same_key() {
    on_both(|opened, clock| async move {
        let store = &opened.store;
        let again = |body: &'static [u8], uuid: Uuid| named(put("a", body), uuid.as_u128());
        let first = store.write(put("a", b"0")).await.unwrap().uuid;
        assert!(is_refused(&store.write(again(b"x", first)).await), "it is the current one");
        let mut whole = txn(vec![], vec![puts("b", b"x"), puts("a", b"x")], vec![]);
        whole.uuid = Some(first);
        assert!(is_refused(&store.txn(whole.clone()).await) && value(store, "b").await.is_none());
        // The history keeps three revisions.
        for n in 1..=3 {
            clock.set(START + n * SECOND);
            store.write(put("a", b"1")).await.unwrap();
            assert!(is_refused(&store.write(again(b"x", first)).await), "{n} back");
        }
        // The oldest of them still names it as its parent.
        store.write(put("a", b"1")).await.unwrap();
        store.write(delete("a")).await.unwrap();
        assert_eq!(store.write(again(b"x", first)).await.unwrap().uuid, first);
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_another_node_has_stored_is_not_stored_again() {
    on_both(|opened, clock| async move {
        let store = &opened.store;
        let theirs = foreign(START, 5, Some(b"theirs"));
        let uuid = theirs.header.version.uuid;
        store.sessions().apply(vec![(key("a"), theirs)]).await.unwrap();
        let again = || named(put("a", b"theirs"), uuid.as_u128());
        let mut whole = txn(vec![], vec![puts("b", b"x"), puts("a", b"theirs")], vec![]);
        whole.uuid = Some(uuid);
        let touch = Write { change: Change::Touch(Lifetime::Unbounded), ..delete("a") };
        // The history keeps three revisions, and a touch adds none.
        let later = [touch, put("a", b"1"), delete("a"), put("a", b"2"), put("a", b"3")];
        for (n, next) in (1..).zip(later) {
            let before = store.fingerprint();
            for store in [store.clone(), store.clone().for_retry()] {
                let refused = store.write(again()).await;
                assert!(matches!(refused, Err(WriteError::AlreadyStored(_))), "{n}: {refused:?}");
                let refused = store.txn(whole.clone()).await;
                assert!(matches!(refused, Err(WriteError::AlreadyStored(_))), "{n}: {refused:?}");
            }
            assert_eq!(store.fingerprint(), before);
            clock.set(START + n * SECOND);
            store.write(next).await.unwrap();
        }
        let fresh = store.clone().for_retry().write(again()).await.unwrap();
        assert_ne!(fresh.uuid, uuid);
        assert_eq!(store.write(again()).await.unwrap(), fresh, "a late first attempt");
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_does_not_expect_its_own_uuid() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        let other = foreign(START, 5, Some(b"theirs"));
        store.sessions().apply(vec![(key("a"), other.clone())]).await.unwrap();
        let (uuid, timestamp) = (other.header.version.uuid, other.header.version.timestamp);
        let n = uuid.as_u128();
        for expected in [Expected::Uuid(uuid), Expected::Version { uuid, timestamp }] {
            let swap = || expecting(put("a", b"x"), expected.clone());
            assert!(is_refused(&store.write(named(swap(), n)).await), "{expected:?}");
            let mut whole = txn(vec![("a", expected.clone())], vec![puts("b", b"x")], vec![]);
            whole.uuid = Some(uuid);
            assert!(is_refused(&store.txn(whole).await), "{expected:?}");
        }
        let mut matching = put("a", b"x");
        matching.conditions = vec![Condition::Match(Tags::These(vec![Uuid::nil(), uuid]))];
        assert!(is_refused(&store.write(named(matching.clone(), n)).await));
        // Write only if this version doesn't exist yet.
        matching.conditions = vec![Condition::NoneMatch(Tags::These(vec![uuid]))];
        let kept = store.write(named(matching, n)).await;
        assert!(matches!(kept, Err(WriteError::PreconditionFailed { .. })), "{kept:?}");
        assert_eq!(value(store, "a").await.unwrap(), b"theirs");
        opened.close();
    })
    .await;
}
