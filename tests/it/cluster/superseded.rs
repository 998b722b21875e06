//! After a partition, every member lists the writes that lost a conflict.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::unreached::behind_a_relay;
use crate::support::client::noise;
use crate::support::cluster::{converged, synced};
use crate::support::command::{on, on_with};
use crate::support::relay::Relay;
use crate::support::{Node, SOON, Testbed, client::text, ensure, eventually};

/// Starts two nodes whose peer ports can be blocked.
async fn two() -> (Node, Node, [Relay; 2]) {
    let testbed = Testbed::clustered().detecting_failures();
    let (a, to_a) = behind_a_relay(&testbed, "n1", &[], true).await;
    let (b, to_b) = behind_a_relay(&testbed, "n2", &[&a], true).await;
    converged(&[&a, &b], SOON).await;
    (a, b, [to_a, to_b])
}

/// Partitions the nodes and waits until both notice, so that nothing is still in flight.
async fn cut(a: &Node, b: &Node, relays: &[Relay]) {
    relays.iter().for_each(|relay| relay.set_open(false));
    for (node, other) in [(a, b), (b, a)] {
        let name = other.place.name.as_str();
        eventually(SOON, "the cut is noticed", async || {
            let unreached = node.client.metric("kvs_peer_unreached", &[("peer", name)]).await;
            ensure(unreached == 1, || unreached.to_string())
        })
        .await;
    }
}

/// Returns the node's superseded writes by key.
async fn reports(node: &Node) -> BTreeMap<String, Value> {
    let answer = node.client.get("/superseded/").await.expect(200).json();
    assert_eq!(answer["truncated"], false);
    let items = answer["items"].as_array().expect("items");
    let found: BTreeMap<_, _> = items.iter().map(|i| (text(&i["key"]), i.clone())).collect();
    assert_eq!(found.len(), items.len(), "each write is reported once: {answer}");
    found
}

#[tokio::test]
async fn after_a_partition_every_member_lists_the_lost_writes() {
    let (a, b, relays) = two().await;
    for key in ["known", "gone"] {
        a.client.put(&format!("/kv/{key}"), "before").await.expect(201);
    }
    converged(&[&a, &b], SOON).await;
    cut(&a, &b, &relays).await;
    let large = noise(1 << 20, 7);
    let small = a.client.put_json("/kv/small", r#"{"by": "n1"}"#).await.expect(201);
    a.client.put("/kv/large", large.clone()).await.expect(201);
    a.client.delete("/kv/gone").await.expect(200);
    let put = |key: &str| json!({ "put": { "key": key, "data": 1 } });
    let txn = json!({ "success": [put("t/a"), put("t/b")] });
    let txn = a.client.post_json("/txn", &txn).await.expect(200).json();
    let other = b.client.put("/kv/other", "n2").await.expect(201).uuid();
    // These writes either win or have no conflict.
    a.client.put("/kv/other", "n1").await.expect(201);
    let won = b.client.put_json("/kv/small", r#"{"by": "n2"}"#).await.expect(201).uuid();
    for key in ["large", "gone", "t/a", "known"] {
        b.client.put(&format!("/kv/{key}"), "n2").await;
    }
    assert!(reports(&a).await.is_empty() && reports(&b).await.is_empty());
    relays.iter().for_each(|relay| relay.set_open(true));
    converged(&[&a, &b], SOON).await;

    let lost = reports(&a).await;
    assert_eq!(lost.keys().collect::<Vec<_>>(), ["gone", "large", "other", "small", "t/a"]);
    let item = &lost["small"];
    assert_eq!(item["lost"]["uuid"], small.uuid());
    assert_eq!(item["lost"]["data"], json!({ "by": "n1" }));
    assert_eq!((&item["winner"]["uuid"], &item["winner"]["origin"]), (&json!(won), &json!(b.id)));
    assert_eq!(item["winner"]["data"], json!({ "by": "n2" }));
    assert_eq!((&item["causal"], item.get("txn")), (&json!("concurrent"), None));
    assert_eq!(lost["gone"]["lost"]["deleted"], true);
    assert_eq!(lost["t/a"]["txn"], txn["results"][0]["put"]["uuid"]);
    assert_eq!((&item["base"], &lost["gone"]["base"]["text"]), (&Value::Null, &json!("before")));
    assert_eq!([&item["member"], &item["lost_by"], &item["won_by"]], ["n1", "n1", "n2"]);
    let kept = on(&b, &["superseded", "--resolve", "large", "--get", "lost"]).expect(0);
    assert!(kept.out == large, "a large value is whole");
    assert_eq!(reports(&b).await, lost);
    assert_eq!(lost["other"]["lost"]["uuid"], other);
    let history = a.client.get("/history/small").await.expect(200).json();
    let revision = &history["revisions"][1];
    assert_eq!((&revision["outcome"], &revision["by"]), (&json!("superseded"), &json!(won)));
    let metric = [("causal", "concurrent")];
    assert_eq!(a.client.metric("kvs_superseded_total", &metric).await, 4);
    assert_eq!(b.client.metric("kvs_superseded_total", &metric).await, 1);

    let members = b.client.get("/cluster").await.expect(200).json();
    assert_eq!([0, 1].map(|at| members["members"][at]["lost_writes"].clone()), [4, 1]);
    a.logs(&["WARN", "acknowledged writes lost a merge"]).await;
    assert_eq!(a.log().matches("lost a merge").count(), 1, "four writes share one line");

    // Reports are durable, and further syncs do not duplicate them.
    synced(&[&a, &b]).await;
    let a = a.kill_and_restart().await;
    converged(&[&a, &b], SOON).await;
    assert_eq!(reports(&a).await, lost);

    // They outlast their member.
    a.client.post_json("/cluster/leave", &json!({ "name": "n1" })).await.expect(200);
    assert_eq!(reports(&b).await["small"]["lost_by"], "n1");
}

#[tokio::test]
#[ignore = "slow"]
async fn superseded_writes_are_listed_and_resolved_on_the_command_line() {
    let (a, b, relays) = two().await;
    cut(&a, &b, &relays).await;
    for key in ["app/one", "app/two"] {
        on(&a, &["put", key, "mine"]).expect(0);
        on(&b, &["put", key, "theirs"]).expect(0);
    }
    relays.iter().for_each(|relay| relay.set_open(true));
    converged(&[&a, &b], SOON).await;
    let listed = on(&a, &["superseded", "app"]).expect(0).text();
    assert_eq!(listed.lines().count(), 3, "{listed}");
    assert!(listed.contains("app/one") && listed.contains("concurrent") && listed.contains("mine"));
    let lines = on(&a, &["-o", "json", "superseded"]).expect(0).text();
    let first: Value = serde_json::from_str(lines.lines().next().expect("a line")).expect("JSON");
    assert_eq!(first["winner"]["text"], "theirs");
    assert_eq!(on(&b, &["superseded", "app"]).expect(0).text().lines().count(), 3);

    let shown = on(&a, &["superseded", "--resolve", "app/one"]).expect(0);
    assert!(shown.text().contains("mine") && shown.text().contains("theirs"), "{shown:?}");
    assert!(shown.err.contains("--keep lost"), "{shown:?}");
    let said = on(&b, &["superseded", "--resolve", "app/one", "--keep", "lost"]).expect(0).text();
    assert!(said.starts_with("resolved app/one"), "{said}");
    on_with(&a, &["superseded", "--resolve", "app/two", "--keep", "-"], b"merged").expect(0);
    converged(&[&a, &b], SOON).await;
    for (key, value) in [("app/one", "mine"), ("app/two", "merged")] {
        assert_eq!(on(&b, &["get", key]).expect(0).out, value.as_bytes());
    }
    assert!(reports(&a).await.is_empty(), "resolved writes leave the list");

    cut(&a, &b, &relays).await;
    for key in ["app/one", "app/two"] {
        on(&a, &["put", key, "mine"]).expect(0);
        on(&b, &["put", key, "theirs"]).expect(0);
    }
    relays.iter().for_each(|relay| relay.set_open(true));
    converged(&[&a, &b], SOON).await;
    // The key has changed since, so resolving must not overwrite a value the user has not seen.
    let now = a.client.put("/kv/app/one", "later").await.expect(200).uuid();
    let again = ["superseded", "--resolve", "app/one", "--keep", "winner"];
    on(&a, &again).failed(1, &["not swapped", "--expect-uuid"]);
    on(&a, &[&again[..], &["--expect-uuid", &now]].concat()).expect(0);
    on(&a, &["superseded", "--resolve", "app/two", "--dismiss"]).expect(0);
    converged(&[&a, &b], SOON).await;
    for key in ["app/one", "app/two"] {
        assert_eq!(on(&b, &["get", key]).expect(0).out, b"theirs");
    }
    assert!(reports(&a.kill_and_restart().await).await.is_empty());
}
