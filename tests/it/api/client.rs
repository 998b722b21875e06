//! The calls of `kvs-client` that the table in `tests/e2e/programs` does not make.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use kvs_client::{Client, Code, Error, Expected, Operation, OperationResult, Options, Txn, Value};
use serde_json::json;
use tokio::time::timeout;

use crate::support::command::on;
use crate::support::{Node, SOON, Testbed, ensure, eventually};

fn client(nodes: &[&Node]) -> Client {
    let urls: Vec<_> = nodes.iter().map(|node| node.url()).collect();
    let url = Some(urls.join(","));
    Client::new(&Options { url, timeout: SOON, retry_for: SOON, ..Options::default() }).unwrap()
}

#[tokio::test]
async fn values_keep_their_bytes_and_no_update_is_lost() {
    let node = Testbed::alone().node("n1", &[]).await;
    let db = client(&[&node]);
    let spaced = Value { bytes: " {} \n".into(), content_type: "application/json".into() };
    let values = [
        "grün\n".into(),
        "".into(),
        vec![0xff].into(),
        Value::json(&json!(null)).unwrap(),
        spaced,
        "x".repeat(100_000).into(),
    ];
    let all: BTreeMap<_, _> = (0..).map(|n| format!("a b/%2F?#+ü/{n}")).zip(values).collect();
    for (key, value) in &all {
        db.put(key, value.clone(), Some(Duration::from_secs(600))).await.unwrap();
        assert_eq!(db.get(key).await.unwrap().as_ref(), Some(value));
    }
    assert_eq!(db.list("a b").await.unwrap(), all);
    let trimmed = |value: &Value| value.bytes.trim_ascii().to_vec();
    let mirrored = db.mirror("a b").await.unwrap().all().unwrap();
    assert!(mirrored.values().map(trimmed).eq(all.values().map(trimmed)));

    let add = |old: Option<Value>| Value::json(&(old.map_or(Ok(0), |it| it.parse::<u32>())? + 1));
    join_all((0..20).map(async |_| db.update("n", None, add).await.unwrap())).await;
    assert_eq!(db.get("n").await.unwrap().unwrap().text(), Some("20"));
    let refused = db.put(".kvs/a", "", None).await.unwrap_err();
    assert_eq!(refused.code(), Some(Code::Forbidden));
}

#[tokio::test]
async fn a_mirror_follows_its_prefix_to_another_node() {
    let mut cluster = Testbed::clustered().cluster(2).await;
    let [n1, n2] = &mut cluster.nodes[..] else { unreachable!() };
    n1.client.put("/kv/app/gone", "1").await.expect(201);
    n2.reads("/kv/app/gone", "1").await;
    let mirror = client(&[n1, n2]).mirror("app").await.unwrap();
    assert!(mirror.get("app/gone").unwrap().is_some());
    n1.kill();
    n2.client.delete("/kv/app/gone").await.expect(200);
    n2.client.put("/kv/app/new", "2").await.expect(201);
    eventually(SOON, "the mirror has the changes", async || {
        let all = mirror.all().unwrap();
        ensure(all.keys().eq(["app/new"]), || format!("{all:?}"))
    })
    .await;
}

#[tokio::test]
async fn a_lock_has_one_holder_and_notices_its_loss() {
    let node = Testbed::clustered().node("n1", &[]).await;
    on(&node, &["quorum", "init", "n1", "--force"]).expect(0);
    let (db, ttl) = (client(&[&node]), Duration::from_secs(600));
    let first = db.lock("strong/leader", ttl).await.unwrap();
    let token = first.token();
    assert!(db.lock_or_cancel("strong/leader", ttl, async {}).await.unwrap().is_none());
    let mut waiting = Box::pin(db.lock("strong/leader", ttl));
    assert!(timeout(Duration::from_millis(300), &mut waiting).await.is_err());
    first.release().await.unwrap();
    let second = waiting.await.unwrap();
    assert!(second.token() > token && second.is_held());
    second.release().await.unwrap();

    let brief = db.lock("strong/leader", Duration::from_secs(6)).await.unwrap();
    node.client.put("/kv/strong/leader", "thief").await;
    timeout(SOON, brief.lost()).await.unwrap();
    assert!(!brief.is_held());
    assert!(matches!(brief.release().await, Err(Error::LockLost(_))));
}

#[tokio::test]
async fn a_transaction_has_a_typed_result_for_each_operation() {
    let node = Testbed::alone().node("n1", &[]).await;
    let db = client(&[&node]);
    let value = Value::json(&json!({ "n": 1 })).unwrap();
    db.put("a", value, Some(Duration::from_secs(600))).await.unwrap();
    db.put("b", "", None).await.unwrap();
    let txn = Txn::new()
        .when("a", Expected::Json(json!({ "n": 1 })))
        .when("b", Expected::Exists)
        .then(Operation::put_keeping_expiry("a", "new"))
        .then(Operation::delete("b"))
        .then(Operation::patch("c", json!({ "n": 2 })))
        .otherwise(Operation::get("a"));
    let results = db.txn(&txn).await.unwrap().results;
    let entry = db.read("a").await.unwrap().unwrap();
    assert!(entry.expires_at.is_some());
    assert_eq!(results[..2], [OperationResult::Put(entry.version), OperationResult::Delete(true)]);
    let OperationResult::Patch(patched) = &results[2] else { panic!("{results:?}") };
    assert_eq!(patched.value, db.get("c").await.unwrap());

    let again = db.txn(&txn).await.unwrap();
    let [OperationResult::Get(Some(found))] = &again.results[..] else { panic!("{again:?}") };
    assert_eq!((&again.failed[..], &found.value), (&[0, 1][..], &Some(entry.value)));
}

#[test]
fn the_client_needs_none_of_the_libraries_for_peers() {
    let words = "tree --frozen --package kvs-client --edges normal --prefix none".split(' ');
    let listed = std::process::Command::new(env!("CARGO")).args(words).output().unwrap();
    let tree = String::from_utf8_lossy(&listed.stdout);
    assert!(tree.contains("\nreqwest "), "{listed:?}");
    assert!(!tree.contains("\nfoca ") && !tree.contains("\nzstd "), "{tree}");
}
