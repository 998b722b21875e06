//! How a node handles and reports members that it can gossip with but cannot sync with.

use serde_json::Value;

use crate::support::client::text;
use crate::support::command::{kvs, on};
use crate::support::relay::{Relay, free_port};
use crate::support::{Node, SOON, Testbed, cluster::converged, ensure, eventually};

/// Waits until the node refuses reads with a `detail` that contains all of `words`.
async fn waits_for(node: &Node, words: &[&str]) {
    eventually(SOON, &format!("it says that it waits for {words:?}"), async || {
        let problem = node.client.get("/health/ready").await.refused(503, "syncing");
        let detail = text(&problem.json()["detail"]);
        ensure(words.iter().all(|word| detail.contains(word)), || detail)
    })
    .await;
}

fn status(node: &Node) -> String {
    kvs(["--url", node.url(), "status"]).expect(0).text()
}

async fn error_about(node: &Node, other: &str) -> Value {
    node.member(other).await.map(|member| member["error"].clone()).unwrap_or_default()
}

#[tokio::test]
#[ignore = "slow"]
async fn an_empty_node_with_a_foreign_certificate_waits_unless_told_to_serve_alone() {
    let (testbed, others) = (Testbed::clustered(), Testbed::clustered());
    let cluster = testbed.cluster(2).await;
    cluster.nodes[0].client.put("/kv/a", "x").await.expect(201);
    others.certify("n3");
    let mut place = cluster.testbed.place("n3", &[&cluster.nodes[0]]);
    place.set("peer.ca", others.file("ca.pem"));
    place.set("peer.cert", others.file("n3.pem"));
    place.set("peer.key", others.file("n3-key.pem"));
    // Time enough to hear of the others, but over before the first warning.
    place.set("sync.bootstrap_wait", "9s");
    let mut node = place.start().await;
    let peer = cluster.nodes[0].peer.expect("it is clustered").to_string();
    waits_for(&node, &["refused: n1 at", &peer, "refused: n2 at", "certificate", "serve_alone"])
        .await;
    node.client.get("/kv/a").await.refused(503, "syncing");
    node.client.put("/kv/b", "x").await.refused(503, "syncing");
    let labels = [("peer", "n1"), ("reason", "refused")];
    let address = [("address", peer.as_str())];
    let unreached = "kvs_peer_unreached";
    assert_eq!(node.client.metric(unreached, &[labels[0], labels[1], address[0]]).await, 1);
    assert!(node.client.metric("kvs_peer_dials_total", &[("outcome", "refused")]).await > 1);
    assert_eq!(node.client.metric("kvs_syncing", &[]).await, 1);
    assert!(text(&error_about(&node, &cluster.nodes[0].id).await).contains("certificate"));
    let shown = status(&node);
    assert!(shown.contains("syncing") && shown.contains("n1 at"), "{shown}");
    node.logs(&["WARN", "waiting for the initial sync", "n1 at", "is not responding"]).await;
    // A repeated failure is logged only once.
    node.logs(&["cannot sync with n1"]).await;
    let warned = |log: &str| log.matches("cannot sync with n1").count();
    assert_eq!(warned(&node.log()), 1, "{}", node.log());
    // The node is still not ready long after sync.bootstrap_wait.
    node.client.get("/health/ready").await.refused(503, "syncing");
    node.kill();
    node.place.set("sync.serve_alone", true);
    node.place.set("sync.bootstrap_wait", "1s");
    let node = node.restart().await;
    node.serves().await;
    node.client.get("/kv/a").await.refused(404, "key_not_found");
    assert_eq!(node.client.metric("kvs_syncing", &[]).await, 0);
}

/// Starts a node whose peer port is reachable only through the relay.
pub(super) async fn behind_a_relay(
    testbed: &Testbed,
    name: &str,
    seeds: &[&Node],
    open: bool,
) -> (Node, Relay) {
    let mut place = testbed.place(name, seeds);
    let home = free_port();
    let relay = Relay::to(home).await;
    relay.set_open(open);
    place.set("peer.listen", home.to_string());
    place.set("peer.advertise", relay.address.to_string());
    (place.start().await, relay)
}

#[tokio::test]
#[ignore = "slow"]
async fn an_empty_node_waits_for_a_member_whose_peer_port_is_blocked_and_then_takes_its_data() {
    let testbed = Testbed::clustered().set("sync.bootstrap_wait", "10m");
    let (full, to_full) = behind_a_relay(&testbed, "n1", &[], false).await;
    full.client.put("/kv/a", "x").await.expect(201);
    let (node, to_node) = behind_a_relay(&testbed, "n2", &[&full], false).await;
    waits_for(&node, &["n1 at", &to_full.address.to_string(), "no answer"]).await;
    to_full.set_open(true);
    to_node.set_open(true);
    node.serves().await;
    assert_eq!(node.client.get("/kv/a").await.expect(200).text(), "x");
    converged(&[&full, &node], SOON).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_reports_why_each_seed_is_unreachable() {
    let testbed = Testbed::clustered();
    let mut place = testbed.place("n1", &[]);
    let dead = free_port().to_string();
    place.set("gossip.seeds", vec!["no.such.host.invalid:7946".to_owned(), dead.clone()]);
    place.set("sync.serve_alone", true);
    let node = place.start().await;
    let words = ["WARN", "alone; none of 2 seeds responded", "no.such.host.invalid:7946 (its name"];
    node.logs(&words).await;
    node.logs(&["WARN", &format!("{dead} (no answer)")]).await;
    node.serves().await;
    let shown = status(&node);
    assert!(shown.contains("alone; no seed is responding"), "{shown}");
    let other = testbed.node("n2", &[&node]).await;
    other.logs(&["INFO", "member n1", "is up"]).await;
    node.logs(&["INFO", "no longer alone"]).await;
    assert!(!status(&node).contains("alone"));
}

/// When gossip works but QUIC does not, each node marks its peer's state as stale and explains why.
#[tokio::test]
#[ignore = "slow"]
async fn stale_state_is_not_shown_as_current() {
    let testbed = Testbed::clustered().detecting_failures();
    let (a, to_a) = behind_a_relay(&testbed, "n1", &[], true).await;
    let (b, to_b) = behind_a_relay(&testbed, "n2", &[&a], true).await;
    let (a, b, relays) = (&a, &b, [to_a, to_b]);
    a.client.put("/kv/a", "x").await.expect(201);
    converged(&[a, b], SOON).await;
    relays.iter().for_each(|relay| relay.set_open(false));
    for (node, other) in [(a, b), (b, a)] {
        eventually(SOON, "convergence is unknown", async || {
            let view = node.client.cluster().await;
            ensure(view["converged"].is_null(), || view["converged"].to_string())
        })
        .await;
        let name = &other.place.name;
        node.logs(&["WARN", &format!("cannot sync with {name}")]).await;
        eventually(SOON, "gossip reaches it, and its state is stale", async || {
            let member = node.member(&other.id).await.expect("a member");
            let is_stale = member["state"] == "alive"
                && member["error"].as_str().is_some_and(|error| error.contains("no answer"))
                && member["clock_skew_ms"].is_null()
                && member["fingerprint_at"].is_string();
            ensure(is_stale, || member.to_string())?;
            let unreached = node.client.metric("kvs_peer_unreached", &[("peer", name)]).await;
            ensure(unreached == 1, || format!("{unreached} unreached"))?;
            let (shown, line) = (status(node), format!("no sync with     {name}"));
            let parts = ["converged        unknown", "ago", line.as_str()];
            ensure(parts.iter().all(|part| shown.contains(part)), || shown.clone())
        })
        .await;
    }
    b.client.put("/kv/b", "x").await.expect(201);
    assert_eq!(b.client.cluster().await["converged"], false, "it differs from what it last knew");
    relays.iter().for_each(|relay| relay.set_open(true));
    converged(&[a, b], SOON).await;
    for (node, other) in [(a, b), (b, a)] {
        let name = &other.place.name;
        node.logs(&["INFO", &format!("resumed syncing with {name}"), " after "]).await;
        assert_eq!(node.client.metric("kvs_peer_unreached", &[("peer", name)]).await, 0);
        assert!(error_about(node, &other.id).await.is_null());
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_that_is_cut_off_does_not_look_healthy() {
    let testbed = Testbed::clustered().detecting_failures();
    let mut seed = testbed.node("n1", &[]).await;
    let node = testbed.node("n2", &[&seed]).await;
    converged(&[&seed, &node], SOON).await;
    seed.kill();
    node.shows(&seed.id, "down").await;
    let shown = status(&node);
    let metrics = node.client.get("/metrics").await.text();
    assert!(metrics.contains("\nkvs_converged 0"), "{shown}");
    for words in
        ["unknown, no other member is alive", "down             n1 ", "no seed is responding"]
    {
        assert!(shown.contains(words), "{shown}");
    }
    assert_eq!(node.client.metric("kvs_members", &[("state", "down")]).await, 1);
    for format in ["text", "json"] {
        on(&node, &["-o", format, "sync"]).failed(1, &["reached none of the other members"]);
    }
    on(&node, &["leave", "n1", "--force"]).expect(0);
    eventually(SOON, "a cluster of one has nothing to sync", async || {
        let ended = on(&node, &["sync"]);
        ensure(ended.code == 0, || ended.err)
    })
    .await;
}
