//! Gossip key rotation in a running cluster.

use std::fs;

use crate::support::command::kvs;
use crate::support::{Node, SOON, Testbed, cluster::converged, ensure, eventually};

/// Waits until `node` has `expected` active gossip keys.
async fn counts_keys(node: &Node, expected: u64) {
    eventually(SOON, &format!("{expected} keys count at {}", node.place.name), async || {
        let found = node.client.metric("kvs_gossip_keys", &[]).await;
        ensure(found == expected, || found.to_string())
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_gossip_key_is_replaced_without_losing_a_member_or_a_write() {
    let testbed = Testbed::clustered().detecting_failures().set("sync.bootstrap_wait", "9s");
    let (old, new) = (testbed.file("secret"), testbed.file("n1.secret"));
    fs::copy(&old, &new).expect("copied");
    let mut place = testbed.place("n1", &[]);
    place.set("gossip.key_file", new.as_str());
    let first = place.start().await;
    let second = testbed.node("n2", &[&first]).await;
    let mut third = testbed.node("n3", &[&first]).await;
    converged(&[&first, &second, &third], SOON).await;

    // A corrupt file and another cluster's file are both ignored.
    let good = fs::read(&new).expect("it is there");
    fs::write(&new, "no secret").expect("written");
    first.logs(&["WARN", "not a cluster secret file", "remain in use"]).await;
    kvs(["gossip-key", "new", "--file", &new, "--force"]).expect(0);
    first.logs(&["WARN", "belongs to another cluster", "remain in use"]).await;
    fs::write(&new, good).expect("written");

    // An offline member does not delay the rotation, and gets the new key when it returns.
    third.kill();
    kvs(["gossip-key", "rotate", "--file", &new]).expect(0);
    second.logs(&["WARN", "contains a key that was replaced"]).await;
    for node in [&first, &second] {
        counts_keys(node, 1).await;
    }
    first.client.put("/kv/a", "x").await.expect(201);
    let third = third.restart().await;
    third.logs(&["WARN", "contains a key that was replaced"]).await;
    converged(&[&first, &second, &third], SOON).await;
    assert_eq!(third.client.get("/kv/a").await.expect(200).text(), "x");

    // The key in the old file is retired, but the member has stored the new one.
    let second = second.kill_and_restart().await;
    converged(&[&first, &second, &third], SOON).await;
    let mut late = testbed.node("n4", &[&first]).await;
    // Without this warning, a new node would assume that it is the first in the cluster.
    late.logs(&["WARN", "uses another gossip key", "copy gossip.key_file"]).await;
    late.client.get("/kv/a").await.refused(503, "syncing");
    late.kill();
    late.place.set("gossip.key_file", new.as_str());
    let late = late.restart().await;
    converged(&[&first, &second, &third, &late], SOON).await;
}
