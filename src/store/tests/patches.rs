//! Patches that are too much work for the writer take turns.

use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;

use super::*;
use kvs_core::model::patch::{Patch, PatchOperation, Pointer};

fn large(n: i32) -> Bytes {
    format!(r#"{{"n":{n},"text":"{}"}}"#, "x".repeat(100 << 10)).into()
}

async fn set(store: &Store, at: &str, n: i32) {
    let value = Change::put(ContentType::json(), large(n), Lifetime::Unbounded);
    store.write(plain(at, value)).await.unwrap();
}

async fn holds(store: &Store, at: &str, n: i32) -> bool {
    store.get(&key(at)).await.unwrap().unwrap().body == Some(large(n))
}

/// Adds one, if the number is the `expected` one.
fn increment(expected: Option<i32>) -> Change {
    let at = || Pointer::parse("/n").unwrap();
    let text = |n: i32| json::Text::new(n.to_string().into()).unwrap();
    let check = expected.map(|n| PatchOperation::Test(at(), text(n)));
    let operations = check.into_iter().chain([PatchOperation::Increment(at(), text(1))]);
    let patch = Patch::Operations(operations.collect());
    Change::Patch(Box::new(PatchChange::new(patch, Lifetime::Keep, 1 << 20)))
}

/// How often the writer has sent a request back to have its patches computed.
fn sent_back(opened: &Opened) -> u64 {
    let writes = &opened.metrics.store_writes;
    let count = |kind| writes.get_or_create(&[("kind", kind), ("outcome", "too_much")]).get();
    count("write") + count("swap") + count("txn")
}

async fn until(holds: impl Fn() -> bool) {
    soon(async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn competing_patches_are_each_computed_once() {
    let opened = Opened::new(Arc::new(Memory::default()), &Fixed::new(START, 1));
    let store = &opened.store;
    set(store, "a", 0).await;
    set(store, "b", 0).await;
    let txn = async |keys: [&str; 2]| {
        let success = keys.map(|at| Operation::Write(key(at), increment(None))).into();
        let (compare, failure) = (Vec::new(), Vec::new());
        store.txn(Txn { compare, success, failure, uuid: None, content_bytes_max: 1 << 20 }).await
    };
    let clients = (0..4).map(async |_| {
        let single = store.write(plain("a", increment(None)));
        tokio::try_join!(biased; single, txn(["a", "b"]), txn(["b", "a"])).unwrap();
    });
    soon(join_all(clients)).await;
    assert!(holds(store, "a", 12).await && holds(store, "b", 8).await);
    assert_eq!(sent_back(&opened), 12);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_patch_that_is_dropped_or_waits_for_its_test_gives_up_its_turn() {
    let opened = Opened::new(Arc::new(Memory::default()), &Fixed::new(START, 1));
    let store = &opened.store;
    let begin = |expected, wait| {
        let store = store.clone();
        tokio::spawn(async move { store.write_within(plain("a", increment(expected)), wait).await })
    };
    set(store, "a", 0).await;
    let all_busy = store.shared.comparisons.acquire_many(2).await.unwrap();
    let dropped = begin(None, None);
    until(|| sent_back(&opened) == 1).await;
    dropped.abort();
    dropped.await.unwrap_err();
    drop(all_busy);

    // The test holds at first, but no longer when it is the patch's turn.
    let turn = soon(store.shared.patch_turns.take([&key("a")].into())).await;
    let deadline = Clock::system().instant() + Duration::from_secs(600);
    let waiting = begin(Some(0), Some(Wait { until: deadline, stop: CancellationToken::new() }));
    until(|| sent_back(&opened) == 2).await;
    set(store, "a", -1).await;
    drop(turn);
    until(|| opened.metrics.store_parked.get() == 1).await;
    soon(begin(None, None)).await.unwrap().unwrap();
    soon(waiting).await.unwrap().unwrap();
    assert!(holds(store, "a", 1).await);
}
