//! Writes that wait for their conditions.

use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::*;
use kvs_core::model::patch::{Patch, PatchOperation, Pointer};

/// Longer than any test.
const LONG: Duration = Duration::from_secs(120);

fn for_long() -> Wait {
    Wait { until: Clock::system().instant() + LONG, stop: CancellationToken::new() }
}

type Answer<T> = JoinHandle<Result<T, WriteError>>;

/// Calls `begin` and waits until its request is parked.
async fn parked<T>(opened: &Opened, begin: impl FnOnce(Store) -> Answer<T>) -> Answer<T> {
    let before = opened.metrics.store_parked.get();
    let answer = begin(opened.store.clone());
    while opened.metrics.store_parked.get() == before {
        assert!(!answer.is_finished(), "its condition does not hold");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    answer
}

async fn waiting(opened: &Opened, write: Write, wait: Wait) -> Answer<Receipt> {
    let begin =
        |store: Store| tokio::spawn(async move { store.write_within(write, Some(wait)).await });
    parked(opened, begin).await
}

fn absent(at: &str, body: &[u8]) -> Write {
    expecting(put(at, body), Expected::Absent)
}

#[tokio::test(flavor = "multi_thread")]
async fn releasing_a_lock_wakes_the_longest_waiter() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        store.write(put("lock", b"held")).await.unwrap();
        let mut answers = Vec::new();
        for n in 0..5_u8 {
            answers.push(waiting(&opened, absent("lock", &[n]), for_long()).await);
        }
        for (n, answer) in (0..).zip(answers) {
            let by = store.write(delete("lock")).await.unwrap();
            let written = answer.await.unwrap().unwrap();
            assert_eq!(written.previous, None);
            assert!(written.timestamp > by.timestamp);
            assert_eq!(
                store.get(&key("lock")).await.unwrap().unwrap().body,
                Some([n; 1].to_vec().into())
            );
        }
        store.check_invariants(true);
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_an_expiry_a_waiter_gets_the_key_before_new_requests() {
    on_both(|opened, clock| async move {
        let store = &opened.store;
        let lease = Change::put(ContentType::octet_stream(), "x".into(), Lifetime::For(LONG));
        store.write(plain("lock", lease)).await.unwrap();
        let first = waiting(&opened, absent("lock", b"first"), for_long()).await;
        clock.pass(LONG);
        // The value has expired but has not been swept yet.
        let late = store.write(absent("lock", b"late")).await;
        assert!(matches!(late, Err(WriteError::PreconditionFailed { .. })), "{late:?}");
        first.await.unwrap().unwrap();
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_wakes_only_the_waiters_whose_conditions_it_meets() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        let json = |text: &str| Expected::Json(json::Text::new(text.to_owned().into()).unwrap());
        let expected = [json("[1, 2]"), Expected::Exists, json("[3]"), Expected::Exists];
        let mut answers = Vec::new();
        for (n, expected) in (0..).zip(expected) {
            let write = expecting(put("k", &[n]), expected);
            answers.push(waiting(&opened, write, for_long()).await);
        }
        let compare = vec![
            (key("k"), Condition::Expect(Expected::Exists)),
            (key("other"), Condition::Expect(Expected::Exists)),
        ];
        let success = vec![Operation::Write(key("k"), Change::Delete)];
        let txn = Txn { compare, success, failure: vec![], uuid: None, content_bytes_max: 0 };
        let begin = |store: Store| {
            tokio::spawn(async move { store.txn_within(txn, Some(for_long())).await })
        };
        let txn = parked(&opened, begin).await;

        let value = Change::put(ContentType::json(), "[1,2]".into(), Lifetime::Unbounded);
        store.write(plain("k", value)).await.unwrap();
        let mut answers = answers.into_iter();
        for _ in 0..2 {
            answers.next().unwrap().await.unwrap().unwrap();
        }
        let never = answers.next().unwrap();
        answers.next().unwrap().await.unwrap().unwrap();
        assert!(!txn.is_finished() && !never.is_finished());
        store.write(put("other", b"x")).await.unwrap();
        assert!(txn.await.unwrap().unwrap().failed.is_empty());
        never.abort();
        assert!(never.await.is_err());
        assert!(store.get(&key("k")).await.unwrap().is_none());
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wait_ends_on_timeout_disconnect_or_shutdown() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        store.write(put("lock", b"held")).await.unwrap();
        let soon =
            Wait { until: Clock::system().instant() + Duration::from_millis(50), ..for_long() };
        let refused = store.write_within(absent("lock", b"x"), Some(soon)).await;
        assert!(matches!(refused, Err(WriteError::PreconditionFailed { current: Some(_) })));

        let left = waiting(&opened, absent("lock", b"left"), for_long()).await;
        let stopped = for_long();
        let stop = stopped.stop.clone();
        let stopped = waiting(&opened, absent("lock", b"stopped"), stopped).await;
        let stays = waiting(&opened, absent("lock", b"stays"), for_long()).await;
        left.abort();
        assert!(left.await.is_err());
        stop.cancel();
        assert!(matches!(stopped.await.unwrap(), Err(WriteError::ShuttingDown)));
        store.write(delete("lock")).await.unwrap();
        stays.await.unwrap().unwrap();
        let body = store.get(&key("lock")).await.unwrap().unwrap().body;
        assert_eq!(body, Some("stays".into()));

        // A replaced version can never become current again.
        let first = store.write(put("k", b"1")).await.unwrap();
        store.write(put("k", b"2")).await.unwrap();
        let past = Expected::Timestamp(first.timestamp);
        let refused = store.write_within(expecting(put("k", b"3"), past), Some(for_long())).await;
        assert!(matches!(refused, Err(WriteError::PreconditionFailed { .. })));
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_retried_while_waiting_is_applied_once() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        store.write(put("lock", b"held")).await.unwrap();
        let named = |n| Write { uuid: Some(Uuid::from_u128(n)), ..absent("lock", b"x") };
        let first = waiting(&opened, named(7), for_long()).await;
        let soon = Clock::system().instant() + Duration::from_millis(50);
        let brief = store.write_within(named(7), Some(Wait { until: soon, ..for_long() })).await;
        assert!(matches!(brief, Err(WriteError::PreconditionFailed { .. })));
        let again = waiting(&opened, named(7), for_long()).await;
        let other = waiting(&opened, named(8), for_long()).await;
        store.write(delete("lock")).await.unwrap();
        let (first, again) = (first.await.unwrap().unwrap(), again.await.unwrap().unwrap());
        assert_eq!(first, again);
        assert!(!other.is_finished());
        // A retry of a remembered request does not wait.
        let remembered = store.write_within(named(7), Some(for_long())).await.unwrap();
        assert_eq!(remembered, first);
        other.abort();
        assert!(other.await.is_err());
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_that_pass_a_lock_on_never_hold_it_together() {
    on_both(|opened, _| async move {
        let held = Arc::new(AtomicBool::new(false));
        let clients = (0..50_u64).map(|_| {
            let (store, held) = (opened.store.clone(), held.clone());
            tokio::spawn(async move {
                for _ in 0..10 {
                    let taken = store.write_within(absent("lock", b"x"), Some(for_long())).await;
                    let uuid = taken.unwrap().uuid;
                    assert!(!held.swap(true, Ordering::SeqCst), "the lock has two holders");
                    tokio::task::yield_now().await;
                    held.store(false, Ordering::SeqCst);
                    store.write(expecting(delete("lock"), Expected::Uuid(uuid))).await.unwrap();
                }
            })
        });
        for client in clients.collect::<Vec<_>>() {
            client.await.unwrap();
        }
        opened.store.check_invariants(true);
        opened.close();
    })
    .await;
}

/// The value changes after the patch's `test` is evaluated but before the writer decides.
#[tokio::test(start_paused = true)]
async fn a_transaction_waits_for_a_test_although_the_value_changed_on_its_way() {
    let clock = Clock::from_source(Fixed::new(START, 1));
    let engine = Arc::new(Memory::default());
    let (store, writer) = Store::open(engine, clock, Metrics::new(), &settings()).unwrap();
    let groups = Arc::new(tokio::sync::Semaphore::new(1));
    let gate = Arc::clone(&groups);
    let hold = async move |moment| {
        if moment == writer::Moment::BeforeCommit {
            gate.acquire().await.unwrap().forget();
        }
    };
    let writer = tokio::spawn(writer.run(hold));
    let put = |text: &'static str| {
        let store = store.clone();
        let value = Change::put(ContentType::json(), text.into(), Lifetime::Unbounded);
        tokio::spawn(async move { store.write(plain("door", value)).await.unwrap() })
    };
    put("1").await.unwrap();
    let closed = put("2");
    let three = json::Text::new("3".into()).unwrap();
    let test = PatchOperation::Test(Pointer::parse("").unwrap(), three);
    let patch = Patch::Operations(vec![test]);
    let change = Change::Patch(Box::new(PatchChange::new(patch, Lifetime::Keep, 100)));
    let success = vec![Operation::Write(key("door"), change)];
    let (compare, failure) = (Vec::new(), Vec::new());
    let txn = Txn { compare, success, failure, uuid: None, content_bytes_max: 100 };
    let own = store.clone();
    let entered = tokio::spawn(async move { own.txn_within(txn, Some(for_long())).await });
    // Time only advances once both requests have reached the writer.
    tokio::time::sleep(Duration::from_millis(1)).await;
    groups.add_permits(100);
    closed.await.unwrap();
    put("3").await.unwrap();
    entered.await.unwrap().unwrap();
    drop(store);
    writer.await.unwrap();
}

#[tokio::test]
async fn a_reader_compares_outside_the_queue_of_writes_and_sees_one_moment() {
    let opened = Opened::new(Arc::new(Memory::default()), &Fixed::new(START, 1));
    let store = &opened.store;
    let _all_busy = store.shared.comparisons.acquire_many(2).await.unwrap();
    store.write(put("k", &[1; 100])).await.unwrap();
    let txn = Txn {
        compare: vec![(key("k"), Condition::Expect(Expected::Bytes(vec![1; 100].into())))],
        success: Vec::new(),
        failure: vec![Operation::Get(key("k"))],
        uuid: None,
        content_bytes_max: 100,
    };
    // The writer stalls, so the put comes after the comparison but before the transaction.
    let (resume, paused) = std::sync::mpsc::channel();
    let (_, _, done, ()) = tokio::join!(
        store.run(None, move |_| Ok(paused.recv())),
        store.write(put("k", &[2; 100])),
        tokio::time::timeout(Duration::from_secs(30), store.txn(txn)),
        async { resume.send(()).unwrap() },
    );
    let TxnDone { failed, mut results } = done.expect("it has a queue of its own").unwrap();
    assert_eq!(failed, [0]);
    assert_eq!(results[0].entry_mut().unwrap().body.as_deref(), Some(&[2; 100][..]));
}

#[tokio::test]
async fn a_small_comparison_does_not_wait_for_large_ones() {
    let opened = Opened::new(Arc::new(Memory::default()), &Fixed::new(START, 1));
    let store = &opened.store;
    let swap = async |value: &[u8]| {
        store.write(put("k", value)).await.unwrap();
        let expected =
            Expected::Json(kvs_core::model::json::Text::new(value.to_vec().into()).unwrap());
        store.write(crate::testing::expecting(put("k", b"new"), expected)).await.unwrap();
    };
    let all_busy = store.shared.comparisons.acquire_many(2).await.unwrap();
    soon(swap(b"1")).await;
    let large = vec![b'1'; 1 << 20];
    let mut large = std::pin::pin!(swap(&large));
    assert!(tokio::time::timeout(Duration::from_millis(200), &mut large).await.is_err());
    drop(all_busy);
    soon(large).await;
}
