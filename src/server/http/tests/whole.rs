//! Reads of several keys, with a transaction that commits while they are under way.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use axum::http::Request;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::time::{Duration, timeout};

use super::access::Fixture;
use super::rig;
use crate::http::respond::{JSON, NDJSON};
use kvs_store::engine::{Changes, Engine, Family, RecordVisitor, ScanVisitor, StorageError};
use kvs_store::memory::Memory;

const ALL: &str = "read: write:";

/// An engine that interrupts the next reader of the record `p/a`.
#[derive(Default)]
struct Interrupting {
    memory: Memory,
    interruption: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl Interrupting {
    fn after_read(&self, key: &[u8]) {
        let interruption = self.interruption.lock().take_if(|_| key == b"p/a");
        if let Some(interrupt) = interruption {
            interrupt();
        }
    }

    /// Commits `operations` once `p/a` has been read.
    fn interrupt_with(&self, node: &Arc<Fixture>, operations: Value) {
        let (node, runtime) = (Arc::clone(node), Handle::current());
        let interrupt = move || runtime.block_on(commit(&node, operations));
        *self.interruption.lock() = Some(Box::new(interrupt));
    }
}

impl Engine for Interrupting {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.memory.get(family, key).inspect(|_| self.after_read(key))
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut ScanVisitor<'_>,
    ) -> Result<(), StorageError> {
        self.memory.scan(family, from, to, visit)
    }

    fn scan_with_values(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut RecordVisitor<'_>,
    ) -> Result<(), StorageError> {
        self.memory.scan_with_values(from, to, &mut |key, record, values| {
            self.after_read(key);
            visit(key, record, values)
        })
    }

    fn commit(&self, changes: &Changes) -> Result<(), StorageError> {
        self.memory.commit(changes)
    }

    fn reopen(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// A prefetch would count as a reader.
    fn has_slow_reads(&self) -> bool {
        false
    }
}

/// Starts a node without a history, which drops a value as soon as it is replaced.
fn start() -> (Arc<Fixture>, Arc<Interrupting>) {
    let engine = Arc::new(Interrupting::default());
    let node = Fixture::on(engine.clone(), |config| config.revision_history_enabled = false);
    (Arc::new(node), engine)
}

fn put(key: &str, round: usize, bytes: usize) -> Value {
    json!({ "put": { "key": key, "data": [round, "x".repeat(bytes)] } })
}

async fn commit(node: &Fixture, operations: Value) {
    let body = json!({ "success": operations }).to_string();
    assert_eq!(node.send(&node.token(ALL), "POST", "/txn", body.into()).await.status(), 200);
}

fn get(node: &Fixture, scope: &str, path: &str, header: (&'static str, &str)) -> Request<Body> {
    let mut request = rig::request("GET", path, "");
    for (name, value) in [("authorization", &*format!("Bearer {}", node.token(scope))), header] {
        request.headers_mut().insert(name, value.parse().unwrap());
    }
    request
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listing_shows_all_of_a_transaction_or_none() {
    let (node, engine) = start();
    let writes =
        |round| json!([put("p/a", round, 1), put("p/m/n", round, 1), put("p/z", round, 5000)]);
    commit(&node, writes(0)).await;
    let mut torn = Vec::new();
    for (round, (scope, path, accept)) in (1..).zip([
        (ALL, "/scan/p?values=true", JSON),
        (ALL, "/scan/p?values=true", NDJSON),
        (ALL, "/scan/p?format=values", JSON),
        (ALL, "/ls/p", JSON),
        (ALL, "/v1/kv/p?recurse", JSON),
        ("read:p/a read:p/m", "/v1/kv/p?recurse", JSON),
    ]) {
        let list = async || {
            let response = rig::send(&node.ops, get(&node, scope, path, ("accept", accept))).await;
            assert_eq!(response.status(), 200, "{path}");
            rig::body(response).await
        };
        let before = list().await;
        engine.interrupt_with(&node, writes(round));
        let (during, after) = (list().await, list().await);
        assert_ne!(before, after, "{path}");
        if during != before && during != after {
            torn.push((scope, path, accept));
        }
    }
    assert_eq!(torn, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listing_leaves_out_the_keys_between_the_prefixes_of_a_token() {
    let (node, _) = start();
    let keys = ["p/a", "p/a-b", "p/a-b/c", "p/a.", "p/a/b", "p/b", "p/c/d", "p/d"];
    commit(&node, keys.map(|key| put(key, 0, 1)).into()).await;
    let token = node.token("read:p/a read:p/a-b read:p/c");
    let listed = rig::json(node.send(&token, "GET", "/v1/kv/p?keys", Body::empty()).await).await;
    assert_eq!(listed, json!(["p/a", "p/a-b", "p/a-b/c", "p/a/b", "p/c/d"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consul_transaction_fails_only_for_a_state_that_has_existed() {
    let (node, engine) = start();
    commit(&node, json!([put("p/z", 0, 1)])).await;
    engine.interrupt_with(&node, json!([put("p/a", 1, 1), { "delete": { "key": "p/z" } }]));
    let gets = json!(["p/a", "p/z"].map(|key| json!({ "KV": { "Verb": "get", "Key": key } })));
    let answer = node.send(&node.token(ALL), "PUT", "/v1/txn", gets.to_string().into()).await;
    let answer = rig::json(answer).await;
    assert_eq!(answer["Errors"].as_array().unwrap().len(), 1, "one key always exists: {answer}");
}

/// The node produces each piece of a watch only when it is read, so the test can commit between any
/// two of them. It also resumes the watch there, in turn.
#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_is_whole_when_it_is_ready_wherever_commits_and_cuts_fall() {
    const SIZES: [(&str, usize); 4] = [("p", 1), ("p/a", 1), ("p/y", 5000), ("p/z", 70_000)];
    let (node, _) = start();
    // These split the list into two batches.
    commit(&node, json!([put("p/m", 0, 600_000), put("p/n", 0, 600_000)])).await;
    let open = async |id: &str| {
        let request = get(&node, ALL, "/watch/p?mirror=true", ("last-event-id", id));
        rig::send(&node.ops, request).await.into_body()
    };
    let mut round = 0;
    for cut in 0..12 {
        let (mut body, mut id, mut copy) = (open("").await, String::new(), BTreeMap::new());
        'ready: for piece in 0.. {
            if piece <= cut {
                round += 1;
                commit(&node, SIZES.map(|(key, bytes)| put(key, round, bytes)).into()).await;
            }
            if piece == cut {
                body = open(&id).await;
            }
            let frame = timeout(Duration::from_secs(60), body.frame()).await.unwrap();
            let text = frame.unwrap().unwrap().into_data().unwrap();
            for line in str::from_utf8(&text).unwrap().lines() {
                match line.split_once(": ") {
                    Some(("id", text)) => text.clone_into(&mut id),
                    Some(("event", "reset")) => copy.clear(),
                    Some(("event", "ready")) => break 'ready,
                    Some(("data", text)) => {
                        let put: Value = serde_json::from_str(text).unwrap();
                        copy.insert(put["key"].as_str().map(String::from), put["data"][0].as_u64());
                    }
                    _ => {}
                }
            }
        }
        let rounds = SIZES.map(|(key, _)| copy[&Some(key.to_owned())].unwrap());
        assert_eq!(rounds, [rounds[0]; 4], "cut before piece {cut}");
    }
}
