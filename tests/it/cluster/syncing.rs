//! An empty node with seeds waits for its initial data before serving.

use std::net::UdpSocket;

use futures_util::future::join_all;
use reqwest::Method;
use serde_json::json;

use super::unreached::behind_a_relay;
use crate::support::client::noise;
use crate::support::node::Place;
use crate::support::relay::{Link, free_port, free_port_on};
use crate::support::{Node, SOON, Testbed, cluster::converged, ensure, eventually};

#[tokio::test]
#[ignore = "slow"]
async fn a_node_with_dead_seeds_serves_and_backs_up_only_when_told_to() {
    let testbed = Testbed::clustered().set("sync.bootstrap_wait", "1ms");
    let dead = UdpSocket::bind("127.0.0.1:0").expect("a port");
    let mut place = testbed.place("n1", &[]);
    let seed = dead.local_addr().expect("an address").to_string();
    place.set("gossip.seeds", vec![seed]);
    place.set("backup.dir", testbed.file("backups"));
    place.set("backup.every", "1h");
    let mut node = place.start().await;
    node.logs(&["this node is alone"]).await;
    let client = &node.client;
    let swap = json!({ "expected": { "absent": true }, "data": 1 }).to_string();
    for (method, path, body) in [
        (Method::GET, "/health/ready", ""),
        (Method::GET, "/kv/a", ""),
        (Method::GET, "/kv/a?format=envelope", ""),
        (Method::PUT, "/kv/a", "x"),
        (Method::DELETE, "/kv/a", ""),
        (Method::POST, "/cas/a", swap.as_str()),
        (Method::GET, "/scan", ""),
        (Method::POST, "/admin/backup", "{}"),
    ] {
        let answer = client.send(method, path, &[], body.to_owned()).await;
        answer.refused(503, "syncing");
    }
    // Validation errors take precedence, and some routes work while syncing.
    client.get("/kv//").await.refused(400, "bad_key");
    client.get("/health/live").await.expect(200);
    client.get("/metrics").await.expect(200);
    assert_eq!(client.cluster().await["node"]["syncing"], true);
    assert_eq!(client.cluster().await["converged"], false);
    assert_eq!(client.get("/admin/backup").await.json()["backups"], json!([]));
    node.place.set("sync.serve_alone", true);
    let mut node = node.kill_and_restart().await;
    node.serves().await;
    let client = &node.client;
    assert_eq!(client.cluster().await["node"]["syncing"], false);
    client.get("/kv/a").await.refused(404, "key_not_found");
    client.put("/kv/a", "x").await.expect(201);
    // A node with data does not wait again.
    node.place.set("sync.serve_alone", false);
    let node = node.kill_and_restart().await;
    assert_eq!(node.client.get("/kv/a").await.expect(200).text(), "x");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_that_joins_shows_nothing_before_it_has_the_data() {
    let testbed = Testbed::clustered().set("sync.bootstrap_wait", "10m");
    let first = testbed.node("n1", &[]).await;
    for n in 0..200 {
        first.client.put(&format!("/kv/{n}"), vec![b'x'; 20_000]).await.expect(201);
    }
    let second = testbed.node("n2", &[&first]).await;
    eventually(SOON, "it has the data", async || {
        let answer = second.client.get("/kv/199").await;
        assert!([200, 503].contains(&answer.status), "never an empty answer: {}", answer.text());
        ensure(answer.status == 200, || answer.text())
    })
    .await;
    for n in 0..200 {
        second.client.get(&format!("/kv/{n}")).await.expect(200);
    }
    converged(&[&first, &second], SOON).await;
}

/// An interrupted initial sync leaves partial data, which the restarted node must not serve.
#[tokio::test]
#[ignore = "slow"]
async fn a_node_killed_during_its_first_session_does_not_serve_a_part() {
    const VALUES: u64 = 400;
    const VALUE_BYTES: usize = 50_000;
    let testbed = Testbed::clustered().detecting_failures();
    let (first, link) = behind_a_relay(&testbed, "n1", &[], true).await;
    for n in 0..VALUES {
        first.client.put(&format!("/kv/{n}"), noise(VALUE_BYTES, n)).await.expect(201);
    }
    // Over this link, which is the only one between the nodes, the session would take 200 seconds.
    link.set(Link { bytes_per_second: Some(100_000), ..Link::default() });
    let (second, _blocked) = behind_a_relay(&testbed, "n2", &[&first], false).await;
    eventually(SOON, "it has a part", async || {
        let keys = second.client.cluster().await["keys"].clone();
        ensure(keys != 0, || "it has nothing".to_owned())
    })
    .await;
    // Pause the only peer so that the rest cannot arrive.
    first.pause();
    second.logs(&["waiting for the initial sync", "n1 may have data and is away"]).await;
    let second = second.kill_and_restart().await;
    eventually(SOON, "it says so again, long after sync.bootstrap_wait", async || {
        let log = second.log();
        let (_, since_restart) = log.rsplit_once("listening http=").expect("it listens");
        ensure(since_restart.contains("n1 may have data and is away"), || log.clone())
    })
    .await;
    let cluster = second.client.cluster().await;
    assert_eq!(cluster["node"]["syncing"], true);
    let keys = cluster["keys"].as_u64().expect("a number");
    assert!((1..VALUES).contains(&keys), "{keys} keys: it was not killed in the middle");
    second.client.get("/kv/0").await.refused(503, "syncing");
    link.set(Link::default());
    first.resume();
    second.serves().await;
    for n in 0..VALUES {
        second.client.head(&format!("/kv/{n}")).await.expect(200);
    }
    converged(&[&first, &second], SOON).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_without_seeds_serves_at_once() {
    let testbed = Testbed::clustered().set("sync.bootstrap_wait", "10m");
    let node = testbed.node("n1", &[]).await;
    node.client.get("/health/ready").await.expect(200);
    node.client.put("/kv/a", "x").await.expect(201);
}

/// Configures three nodes that list each other as seeds via `host`, with timeouts too long to fire
/// during a test.
fn three_seeds(host: &str) -> [Place; 3] {
    let testbed = Testbed::clustered().set("sync.bootstrap_wait", "10m").without_routine_sessions();
    let homes = [(); 3].map(|()| free_port_on(std::net::Ipv4Addr::LOCALHOST));
    [0, 1, 2].map(|at| {
        let mut place = testbed.place(&format!("n{}", at + 1), &[]);
        place.set("gossip.listen", homes[at].to_string());
        place.set("gossip.seeds", homes.map(|home| format!("{host}:{}", home.port())).to_vec());
        place
    })
}

#[tokio::test]
#[ignore = "slow"]
async fn three_empty_nodes_serve_without_waiting() {
    let nodes = join_all(three_seeds("127.0.0.1").map(Place::start)).await;
    join_all(nodes.iter().map(Node::serves)).await;
    converged(&[&nodes[0], &nodes[1], &nodes[2]], SOON).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn empty_nodes_say_listening_at_once_and_ready_when_their_last_seed_has_answered() {
    let [first, second, third] = three_seeds("localhost");
    let (first, second) = (first.start().await, second.start().await);
    let printed = || std::fs::read_to_string(first.place.dir.join("out")).expect("its output");
    eventually(SOON, "the two have compared their records", async || {
        let said = second.client.get("/health/ready").await.refused(503, "syncing").text();
        ensure(said.contains("will be the first to serve"), || said)
    })
    .await;
    first.logs(&["INFO", "member n2", "is up"]).await;
    first.logs(&["INFO", &format!("listening http={}", first.http)]).await;
    assert!(printed().is_empty() && !first.log().contains("ready http="), "{}", first.log());
    let third = third.start().await;
    converged(&[&first, &second, &third], SOON).await;
    let ready = format!("ready http={}", first.http);
    first.logs(&["INFO", &ready]).await;
    eventually(SOON, "it prints", async || ensure(printed().starts_with(&ready), printed)).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn only_a_node_that_has_served_a_cluster_does_not_wait_for_new_seeds() {
    let testbed = Testbed::clustered().set("sync.bootstrap_wait", "10m");
    for (name, is_clustered) in [("n1", true), ("n2", false)] {
        let mut place = testbed.place(name, &[]);
        place.set("clustering_enabled", is_clustered);
        let mut node = place.start().await;
        node.client.put("/kv/a", "x").await.expect(201);
        node.stop().await;
        node.place.set("clustering_enabled", true);
        node.place.set("gossip.seeds", vec![free_port().to_string()]);
        node.restart().await.client.get("/kv/a").await.expect(if is_clustered { 200 } else { 503 });
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_voter_that_returns_with_a_quorum_of_its_own_grants_nothing() {
    let mut cluster = Testbed::clustered().cluster(3).await;
    cluster.nodes[0].init_quorum().await;
    cluster.nodes[0].client.put("/kv/strong/lock", "held").await.expect(201);
    // The first node has no seeds, so it only finds out when the others dial it.
    for at in [2, 0] {
        let mut node = cluster.nodes.remove(at);
        node.stop().await;
        std::fs::remove_dir_all(node.place.data_dir()).expect("it is removed");
        let mut alone = Testbed::alone().place(&node.place.name, &[]);
        alone.set("node.data_dir", node.place.data_dir().to_str().expect("text"));
        let mut alone = alone.start().await;
        alone.client.put("/kv/strong/test", "x").await.expect(201);
        alone.stop().await;
        let node = node.restart().await;
        eventually(SOON, "it names the cause", async || {
            let answer = node.client.get("/health/ready").await;
            assert!(at == 0 || answer.status == 503);
            ensure(answer.text().contains("two different quorums"), || answer.text())
        })
        .await;
        node.client
            .send(Method::PUT, "/kv/strong/lock", &[("if-none-match", "*")], "mine")
            .await
            .expect(503);
        cluster.nodes[0].serves().await;
    }
}
