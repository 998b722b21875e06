//! Swaps that meet another node's retry, clock or setting.

use kvs_core::model::Timestamp;
use kvs_runtime::clock::Clock;
use reqwest::Method;
use serde_json::{Value, json};

use crate::support::client::text;
use crate::support::command::on;
use crate::support::peer::{Peer, push, record};
use crate::support::{Answer, Node, Testbed, site};

async fn swap(node: &Node, key: &str, expected: Value) -> Answer {
    let body = json!({ "expected": expected, "text": "taken" });
    node.client.post_json(&format!("/cas/{key}"), &body).await
}

#[tokio::test]
async fn a_retry_on_another_node_does_not_bring_a_swapped_version_back() {
    let cluster = Testbed::clustered().cluster(2).await;
    let [n1, n2] = &cluster.nodes[..] else { unreachable!() };
    let uuid = Clock::system().uuid().to_string();
    let put = async |node: &Node, key: &str, is_retry: &str| {
        let headers = [("idempotency-key", uuid.as_str()), ("kvs-retry", is_retry)];
        node.client.send(Method::PUT, &format!("/kv/{key}"), &headers, "open").await
    };
    put(n1, "job", "false").await.expect(201);
    n2.reads("/kv/job", "open").await;
    swap(n2, "job", json!({ "uuid": uuid })).await.expect(200);
    for is_retry in ["false", "true"] {
        let refusal = put(n2, "job", is_retry).await.refused(409, "already_stored");
        assert!(refusal.header("kvs-seen").is_some());
    }
    swap(n2, "job", json!({ "uuid": uuid })).await.refused(412, "precondition_failed");

    // Here the retry overtakes the first attempt.
    let retried = put(n2, "other", "true").await.expect(201).uuid();
    assert_ne!(retried, uuid);
    assert_eq!(put(n2, "other", "false").await.expect(201).uuid(), retried);
    put(n2, "other", "yes").await.refused(400, "bad_request");
}

#[tokio::test]
async fn a_swap_by_a_tied_timestamp_says_to_add_the_uuid() {
    let testbed = Testbed::clustered();
    let node = testbed.node("n1", &[]).await;
    let own = node.client.put("/kv/k", "own").await.expect(201);
    let mut twin = record("k", b"twin");
    twin.header.version.timestamp = Timestamp::saturating(own.timestamp());
    let uuid = twin.header.version.uuid;
    let peer = Peer::connect(&testbed, "n9", &node).await;
    peer.send_push(&push(vec![twin])).await.expect("an answer");
    node.reads("/kv/k", "twin").await;

    let timestamp = own.timestamp();
    let problem = swap(&node, "k", json!({ "timestamp": timestamp })).await.expect(412).json();
    assert!(text(&problem["detail"]).contains("expect the uuid too"), "{problem}");
    swap(&node, "k", json!({ "uuid": uuid, "timestamp": timestamp })).await.expect(200);
}

#[tokio::test]
async fn cas_enabled_judges_the_clients_request_where_it_enters() {
    let hub = Testbed::clustered().set("cas_enabled", false).node("n1", &[]).await;
    on(&hub, &["quorum", "init", "n1", "--force"]).expect(0);
    let scope = ["--write", "strong"];
    let with_swaps = site::start(&hub, "with", &scope).await;
    let mut place = site::place("without", &site::add(&hub, "without", &scope));
    place.set("cas_enabled", false);
    let without = place.start().await;
    without.serves().await;

    for (node, has_swaps) in [(&hub, false), (&without, false), (&with_swaps, true)] {
        let key = format!("strong/@{}/k", node.place.name);
        let (client, consul) = (&node.client, format!("/v1/kv/{key}"));
        let verbs = |first: &str| {
            let verb = |verb, key| json!({ "KV": { "Verb": verb, "Key": key } });
            json!([verb(first, format!("{key}2")), verb("set", format!("{key}3"))]).to_string()
        };
        let compare = json!({ "compare": [{ "key": key, "expected": { "exists": true } }] });
        for conditional in [
            swap(node, &key, json!({ "absent": true })).await,
            client.send(Method::PUT, &format!("/kv/{key}"), &[("if-match", "*")], "1").await,
            client.post_json("/txn", &compare).await,
            client.put(&format!("{consul}?cas=0"), "1").await,
            client.put("/v1/txn", verbs("check-not-exists")).await,
            client.put("/v1/session/create", "").await,
        ] {
            let said = conditional.text();
            assert_eq!(said.contains("cas_enabled"), !has_swaps, "{key}: {said}");
            assert_eq!(conditional.status == 200, has_swaps, "{key}: {said}");
        }
        client.put(&consul, "1").await.expect(200);
        client.put("/v1/txn", verbs("set")).await.expect(200);
        client.delete(&consul).await.expect(200);
    }
}
