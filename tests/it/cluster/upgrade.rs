//! An upgrade and a rollback under load, with two real builds.

use std::ffi::OsString;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use reqwest::Method;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::support::command::{binary, kvs};
use crate::support::{Client, Node, Testbed, counts_to, site, skip};

const SCOPE: [&str; 4] = ["--write", "app", "--write", "strong/count"];

/// Clients of one node. Each round writes and reads a new local key, and increments a strong counter.
struct Load {
    stop: CancellationToken,
    clients: Vec<JoinHandle<()>>,
}

impl Load {
    fn start(node: &Node, rounds: &Arc<AtomicUsize>) -> Self {
        let stop = CancellationToken::new();
        let clients = (0..3).map(|_| Self::run(node.client.clone(), rounds.clone(), stop.clone()));
        Self { clients: clients.map(tokio::spawn).collect(), stop }
    }

    async fn run(client: Client, rounds: Arc<AtomicUsize>, stop: CancellationToken) {
        while !stop.is_cancelled() {
            let path = format!("/kv/app/{}", rounds.fetch_add(1, Relaxed));
            client.put(&path, "x").await.expect(201);
            client.get(&path).await.expect(200);
            let increment = r#"[{"op":"increment","path":""}]"#;
            let headers = [("content-type", "application/json-patch+json")];
            client.send(Method::PATCH, "/kv/strong/count", &headers, increment).await.expect(200);
        }
    }

    async fn finish(&mut self) {
        self.stop.cancel();
        for client in self.clients.drain(..) {
            client.await.expect("no request fails");
        }
    }
}

async fn replace_binary(mut node: Node, binary: &OsString) -> Node {
    node.stop().await;
    node.place.binary.clone_from(binary);
    let node = node.restart().await;
    node.serves().await;
    node
}

async fn let_work(rounds: &AtomicUsize) {
    counts_to("the clients work", rounds, rounds.load(Relaxed) + 300).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn no_request_fails_and_nothing_is_lost() {
    let Some(new) = std::env::var_os("KVS_TEST_NEXT_BIN") else {
        return skip("an upgrade needs a second build; run: tests/long.sh upgrade");
    };
    let old = binary();
    let mut cluster = Testbed::clustered().steady().cluster(3).await;
    cluster.nodes[0].init_quorum().await;
    cluster.nodes[0].client.put_json("/kv/strong/count", "0").await.expect(201);
    let behind = site::start(&cluster.nodes[0], "behind", &SCOPE).await;
    let ahead = replace_binary(site::start(&cluster.nodes[0], "ahead", &SCOPE).await, &new).await;
    site::settled(&ahead).await;
    let rounds = Arc::default();
    let nodes = cluster.nodes.iter().chain([&behind, &ahead]);
    let mut loads: Vec<_> = nodes.map(|node| Load::start(node, &rounds)).collect();

    for (at, binary) in [(0, &new), (1, &new), (2, &new), (1, &old)] {
        let_work(&rounds).await;
        loads[at].finish().await;
        cluster.replace(at, async |node| replace_binary(node, binary).await).await;
        loads[at] = Load::start(&cluster.nodes[at], &rounds);
        for node in &cluster.nodes {
            node.sees_all_vote().await;
        }
    }
    let_work(&rounds).await;
    for load in &mut loads {
        load.finish().await;
    }

    let rounds = rounds.load(Relaxed);
    for node in cluster.nodes.iter().chain([&behind, &ahead]) {
        node.reads("/kv/strong/count", &rounds.to_string()).await;
        for round in 0..rounds {
            node.reads(&format!("/kv/app/{round}"), "x").await;
        }
        assert!(!node.log().contains("invalid message"), "{}", node.log());
    }
    cluster.converged().await;
    ahead.logs(&["got the new message"]).await;
    for node in &mut cluster.nodes {
        node.logs(&["got the new message"]).await;
        node.logs(&["got the new field"]).await;
        node.stop().await;
        kvs(["verify", "--data-dir", node.place.data_dir().to_str().unwrap()]).expect(0);
    }
    println!("none of {} requests failed", 3 * rounds);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_stopping_hub_hands_its_sites_over() {
    let mut cluster = Testbed::clustered().steady().cluster(3).await;
    cluster.nodes[0].init_quorum().await;
    cluster.nodes[0].client.put_json("/kv/strong/count", "0").await.expect(201);
    let shop = site::start(&cluster.nodes[0], "shop", &SCOPE).await;
    let rounds = Arc::default();
    let mut load = Load::start(&shop, &rounds);
    let_work(&rounds).await;
    let is_hub = |node: &&mut Node| shop.log().contains(&format!("the hub {} at", node.place.name));
    cluster.nodes.iter_mut().find(is_hub).expect("it has a hub").stop().await;
    let_work(&rounds).await;
    load.finish().await;
    shop.reads("/kv/strong/count", &rounds.load(Relaxed).to_string()).await;
}

#[test]
fn the_patches_still_fit_the_source() {
    for patch in ["tests/fixtures/next.patch", "tests/fixtures/record.patch"] {
        let applies = Command::new("git").args(["apply", "--check", patch]).status().unwrap();
        assert!(applies.success(), "{patch}");
    }
}
