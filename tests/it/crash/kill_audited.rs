//! After `kill -9`, the audit log has exactly one line for every acknowledged or stored write.

use std::collections::BTreeMap;

use kvs_runtime::clock::Clock;
use rand::RngExt;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use crate::support::client::text;
use crate::support::node::audited;
use crate::support::{Client, Testbed, scale};

const CLIENTS: usize = 8;
const ROUNDS: usize = 4;
/// How many requests each client sends in a round.
const REQUESTS: usize = 30;

/// The key and the uuid of a write.
type Named = (String, String);

fn named(write: &Value) -> Named {
    (text(&write["key"]), text(&write["uuid"]))
}

/// Writes until the node dies, sending each acknowledged write to `acked`.
async fn write(client: Client, number: usize, acked: UnboundedSender<Named>) {
    let own = format!("own/{number}");
    for sent in 0..REQUESTS {
        let put = |key: &str| json!({ "put": { "key": key, "data": sent } });
        let both = json!({ "success": [put(&own), put("shared")] }).to_string();
        let (method, path, body) = match sent % 3 {
            0 => (Method::POST, "/txn".to_owned(), both),
            1 => (Method::PUT, format!("/kv/{own}"), sent.to_string()),
            _ => (Method::DELETE, format!("/kv/{own}"), String::new()),
        };
        let Ok(answer) = client.try_send(method, &path, &[], body).await else { return };
        assert!(matches!(answer.status, 200 | 201), "{}", answer.text());
        let answer = answer.json();
        let writes = match answer["results"].as_array() {
            Some(results) => results.iter().map(|result| named(&result["put"])).collect(),
            None => vec![named(&answer)],
        };
        writes.into_iter().for_each(|write| acked.send(write).expect("the test listens"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn after_a_kill_each_acknowledged_write_has_one_line_in_the_audit_log() {
    let mut node = Testbed::alone().set("audit.enabled", true).node("n1", &[]).await;
    let (mut rng, mut all) = (Clock::system().rng(), Vec::new());
    for round in 0..ROUNDS * scale() {
        let (acked, mut told) = unbounded_channel();
        for number in 0..CLIENTS {
            tokio::spawn(write(node.client.clone(), number, acked.clone()));
        }
        drop(acked);
        // Kill the node either during the writes or just after the last one.
        let most =
            if round % 2 == 0 { rng.random_range(1..CLIENTS * REQUESTS) } else { usize::MAX };
        for _ in 0..most {
            let Some(write) = told.recv().await else { break };
            all.push(write);
        }
        node.kill();
        while let Some(write) = told.recv().await {
            all.push(write);
        }
        node = node.restart().await;
    }
    let scanned = node.client.get("/scan/?limit=1000").await.expect(200).json();
    all.extend(scanned["items"].as_array().expect("items").iter().map(named));
    node.stop().await;

    let mut lines = BTreeMap::<Named, usize>::new();
    for (n, line) in (1..).zip(audited(&node.place.data_dir(), "writes")) {
        assert_eq!(line["n"], n);
        *lines.entry(named(&line)).or_default() += 1;
    }
    for write in &all {
        assert_eq!(lines.get(write), Some(&1), "{write:?}, one of {}", all.len());
    }
    assert!(lines.values().all(|count| *count == 1), "a write has two lines");
}
