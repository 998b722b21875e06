//! Consul's API. `tests/sim/consul.rs` runs its locks under faults, and `tests/e2e/consul` runs
//! programs that were written for Consul.

mod access;
mod blocking;
mod keys;
mod locks;
mod recorded;

use serde_json::{Value, json};
use tokio::task::JoinHandle;

use crate::support::client::text;
use crate::support::{Answer, Client, Cluster, SOON, Testbed, ensure, eventually};

async fn three_voters(testbed: Testbed) -> Cluster {
    let cluster = testbed.cluster(3).await;
    cluster.nodes[0].init_quorum().await;
    for node in &cluster.nodes {
        node.sees_all_vote().await;
    }
    cluster
}

async fn create_session(client: &Client, session: &Value) -> String {
    text(&client.put("/v1/session/create", session.to_string()).await.expect(200).json()["ID"])
}

async fn acquire(client: &Client, key: &str, session: &str) -> bool {
    client.put(&format!("/v1/kv/{key}?acquire={session}"), "").await.expect(200).json() == true
}

/// Reads a key that must exist.
async fn pair(client: &Client, key: &str) -> Value {
    client.get(&format!("/v1/kv/{key}")).await.expect(200).json()[0].take()
}

/// Sends a transaction that repeats one verb.
async fn txn(client: &Client, verb: &str, key: &str, times: usize) -> Answer {
    let verbs = vec![json!({"KV": {"Verb": verb, "Key": key}}); times];
    client.put("/v1/txn", json!(verbs).to_string()).await
}

fn index_of(answer: &Answer) -> u64 {
    answer.header("x-consul-index").expect("an index").parse().expect("a number")
}

/// Starts a blocking query. Returns its index and its task once the node holds it.
async fn hold(client: &Client, query: &str) -> (u64, JoinHandle<Answer>) {
    let index = index_of(&client.get(&format!("/v1/kv/{query}")).await);
    until_waiting(client, 0).await;
    let path = format!("/v1/kv/{query}&index={index}&wait=10m");
    let waiter = client.clone();
    let held = tokio::spawn(async move { waiter.get(&path).await });
    until_waiting(client, 1).await;
    (index, held)
}

async fn until_waiting(client: &Client, count: u64) {
    eventually(SOON, &format!("{count} requests wait"), async || {
        let waiting = client.metric("kvs_http_waiting", &[]).await;
        ensure(waiting == count, || format!("{waiting} do"))
    })
    .await;
}
