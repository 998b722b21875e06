//! Token revocations propagate to every node.

use reqwest::Method;
use serde_json::{Value, json};

use crate::support::{Node, SOON, Testbed, ensure, eventually};

const PATH: &str = "/access/revocations";

async fn revoke(node: &Node, jti: &str) {
    let revoked = node.client.post_json(PATH, &json!({ "jti": jti })).await.expect(200).json();
    assert_eq!(revoked["jti"], jti);
}

/// Waits until `node` lists these revocations and no others.
async fn lists(node: &Node, expected: &[&str]) {
    let what = format!("{} knows what was revoked", node.place.name);
    eventually(SOON, &what, async || {
        let all = node.client.get(PATH).await.expect(200).json();
        let all = all["revocations"].as_array().expect("a list").clone();
        let found: Vec<_> = all.iter().map(|entry: &Value| entry["jti"].clone()).collect();
        ensure(found == expected, || format!("{found:?}"))
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_revocation_reaches_every_member_without_a_session_and_lasts() {
    let mut cluster = Testbed::clustered().without_routine_sessions().cluster(3).await;
    cluster.nodes[2].kill();
    revoke(&cluster.nodes[0], "first").await;
    revoke(&cluster.nodes[1], "second").await;
    lists(&cluster.nodes[0], &["first", "second"]).await;
    lists(&cluster.nodes[1], &["first", "second"]).await;
    // Revocations reach a node that was offline, and survive a crash.
    cluster.replace(2, Node::restart).await;
    lists(&cluster.nodes[2], &["first", "second"]).await;
    cluster.replace(0, Node::kill_and_restart).await;
    lists(&cluster.nodes[0], &["first", "second"]).await;
    revoke(&cluster.nodes[2], "third").await;
    for node in &cluster.nodes {
        lists(node, &["first", "second", "third"]).await;
    }
    let missing = cluster.nodes[0].client.send(Method::POST, PATH, &[], "{}").await;
    missing.refused(400, "bad_request");
}
