//! An upgrade from the previous release under load, and the way back.

use std::ffi::OsString;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use reqwest::Method;
use serde_json::json;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::support::client::text;
use crate::support::command::{Ended, binary, clean, finish, kvs, old_binary, on};
use crate::support::fleet::{Follower, Source};
use crate::support::{
    Client, Events, Node, SOON, Testbed, counts_to, ensure, eventually, site, skip,
};

const SCOPE: [&str; 6] = ["--read", "app", "--write", "data", "--write", "strong"];
/// The place of the site with a follower, after the three members. The site after it stays behind.
const SHOP: usize = 3;

/// Clients of one node. In each round, they make every kind of request on keys of that round's own.
struct Load {
    stop: CancellationToken,
    clients: Vec<JoinHandle<()>>,
}

impl Load {
    fn start(node: &Node, rounds: &Arc<AtomicUsize>) -> Self {
        let stop = CancellationToken::new();
        let run = |_| Self::run(node.client.clone(), rounds.clone(), stop.clone());
        Self { clients: (0..2).map(run).map(tokio::spawn).collect(), stop }
    }

    async fn run(client: Client, rounds: Arc<AtomicUsize>, stop: CancellationToken) {
        while !stop.is_cancelled() {
            let round = rounds.fetch_add(1, Relaxed);
            let [local, strong] = folders(round);
            use_keys(&client, &local).await;
            use_local_ranges(&client, &local).await;
            client.put(&format!("/kv/{local}/file"), file(round)).await.expect(201);
            use_keys(&client, &strong).await;
            use_consul_lock(&client, &strong).await;
            increment(&client, "strong/count").await;
        }
    }

    async fn finish(&mut self) {
        self.stop.cancel();
        for client in self.clients.drain(..) {
            client.await.expect("no request fails");
        }
    }
}

fn folders(round: usize) -> [String; 2] {
    [format!("data/{round}"), format!("strong/@{round}")]
}

/// Some rounds write a large value, of either lane. An unoptimised release cannot keep up with more.
fn file(round: usize) -> String {
    let copies = match round % 16 {
        0 => 2_000,
        8 => 10_000,
        _ => 1,
    };
    format!("{round:>10}").repeat(copies)
}

async fn increment(client: &Client, key: &str) {
    let patch = r#"[{"op":"increment","path":""}]"#;
    let headers = [("content-type", "application/json-patch+json")];
    client.send(Method::PATCH, &format!("/kv/{key}"), &headers, patch).await.expect(200);
}

/// Leaves what [`has_round`] expects.
async fn use_keys(client: &Client, folder: &str) {
    let [count, gone, consul] = ["count", "gone", "consul"].map(|name| format!("{folder}/{name}"));
    let (path, cas) = (format!("/kv/{count}"), format!("/cas/{count}"));
    let first = client.put_json(&path, "0").await.expect(201).uuid();
    let swap = json!({"expected": {"uuid": first}, "data": 1});
    let second = client.post_json(&cas, &swap).await.expect(200).json();
    client.post_json(&cas, &swap).await.expect(412);
    assert_eq!(second["swapped"], true);
    let at = client.get(&format!("{path}?format=envelope")).await.expect(200).timestamp();
    client.post_json(&cas, &json!({"expected": {"timestamp": at}, "data": 2})).await.expect(200);
    increment(client, &count).await;
    client.post(&format!("/touch/{count}?ttl=1h"), "").await.expect(200);
    client.head(&path).await.expect(200);

    let uuid = uuid::Uuid::now_v7().to_string();
    let once = [("if-none-match", "*"), ("idempotency-key", &uuid)];
    for _ in 0..2 {
        client.send(Method::PUT, &format!("/kv/{gone}"), &once, "x").await.expect(201);
    }
    let txn = json!({
        "compare": [{"key": count, "expected": {"data": 3}}],
        "success": [{"put": {"key": count, "data": 4}}, {"get": {"key": gone}}],
    });
    client.post_json("/txn", &txn).await.expect(200);
    client.delete(&format!("/kv/{gone}")).await.expect(200);

    let create = format!("/v1/kv/{consul}?cas=0");
    assert_eq!(client.put(&create, "old").await.expect(200).json(), true);
    let read = client.get(&format!("/v1/kv/{consul}")).await.expect(200).json();
    let swap =
        json!({"Verb": "cas", "Key": consul, "Value": "bmV3", "Index": read[0]["ModifyIndex"]});
    client.put_json("/v1/txn", json!([{"KV": swap}]).to_string()).await.expect(200);
    client.get(&format!("/v1/kv/{folder}/?recurse")).await.expect(200);
}

async fn use_local_ranges(client: &Client, folder: &str) {
    client.put(&format!("/kv/{folder}/scratch/a"), "x").await.expect(201);
    client.delete(&format!("/scan/{folder}/scratch")).await.expect(200);
    for route in ["ls", "scan", "superseded"] {
        client.get(&format!("/{route}/{folder}")).await.expect(200);
    }
    client.get(&format!("/history/{folder}/count")).await.expect(200);
}

async fn use_consul_lock(client: &Client, folder: &str) {
    let session = client.put("/v1/session/create", r#"{"TTL":"1h"}"#).await.expect(200).json();
    let session = text(&session["ID"]);
    client.put(&format!("/v1/session/renew/{session}"), "").await.expect(200);
    for verb in ["acquire", "release"] {
        let done = client.put(&format!("/v1/kv/{folder}/lock?{verb}={session}"), "").await;
        assert_eq!(done.expect(200).json(), true);
    }
    client.put(&format!("/v1/session/destroy/{session}"), "").await.expect(200);
}

/// Checks the node's own copy.
async fn has_round(node: &Node, round: usize) {
    node.reads(&format!("/kv/{}/file", folders(round)[0]), &file(round)).await;
    for folder in folders(round) {
        let mode = if folder.starts_with("strong") { "?consistency=local" } else { "" };
        node.reads(&format!("/kv/{folder}/count{mode}"), "4").await;
        node.reads(&format!("/kv/{folder}/consul{mode}"), "new").await;
        for name in ["gone", "scratch/a"] {
            eventually(SOON, "a deleted key is gone", async || {
                let answer = node.client.get(&format!("/kv/{folder}/{name}{mode}")).await;
                ensure(answer.status == 404, || answer.text())
            })
            .await;
        }
    }
}

/// Each node writes, and the next must show that to a watcher and to the writer.
async fn use_neighbours(nodes: &[Node], step: usize) {
    for (writer, reader) in nodes.iter().zip(nodes.iter().cycle().skip(1)) {
        let key = format!("data/seen/{step}/{}", writer.place.name);
        let mut events = Events::open(reader.http, &format!("/watch/{key}"), None).await;
        let written = writer.client.put(&format!("/kv/{key}"), "x").await.expect(201);
        let seen = [("kvs-seen", written.header("kvs-seen").expect("a token"))];
        reader
            .client
            .send(Method::GET, &format!("/kv/{key}?wait=60s"), &seen, "")
            .await
            .expect(200);
        assert_eq!(events.told().await, format!("put {key}"));
    }
}

fn command(build: &OsString, node: &Node, arguments: &[&str]) -> Ended {
    let mut command = clean(build);
    command.args(["--url", node.url()]).args(arguments);
    finish(command, b"")
}

/// Uses each member with the command line of each build.
async fn operate(nodes: &[Node], builds: &[OsString], source: &Source, follower: &Follower) {
    let members = &nodes[..SHOP];
    for (member, build) in members.iter().flat_map(|it| builds.iter().map(move |build| (it, build)))
    {
        let label = uuid::Uuid::now_v7().to_string();
        source.write("till.conf", &label);
        let run = |arguments: &[&str]| command(build, member, arguments);
        run(&["apply", &source.path(""), "app", "--private", "--label", &label]).expect(0);
        // An apply on a member that has not heard of this one would compete with it.
        for key in ["till.conf", ".kvs-manifest/0", ".kvs-manifest/head"] {
            let path = format!("/kv/app/{key}");
            let value = member.client.get(&path).await.expect(200).text();
            for other in members {
                other.reads(&path, &value).await;
            }
        }
        follower.has(&source.files()).await;
        eventually(SOON, "the office sees the rollout", async || {
            let shown = run(&["rollout", "app"]).text();
            ensure(shown.contains(&format!("1 runs {label}")), || shown)
        })
        .await;
        let van = &label[label.len() - 12..];
        run(&["site", "add", van, "--read", "other"]).expect(0);
        run(&["site", "set", van, "--read", "another"]).expect(0);
        run(&["site", "remove", van]).expect(0);
        for arguments in [&["status"][..], &["quorum"], &["site", "list"], &["export", "app"]] {
            run(arguments).expect(0);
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

/// Follows the steps in UPGRADING.md, for a member or for the shop.
async fn go_back(mut node: Node, old: &OsString, member: &Node) -> Node {
    if node.place.name == "shop" {
        on(&node, &["leave", "shop"]).expect(0);
        node.ended(SOON).await;
    } else {
        on(&node, &["sync"]).expect(0);
        node.stop().await;
    }
    node.place.binary.clone_from(old);
    node.place.start_in_vain().failed(2, &["another disk format"]);
    std::fs::remove_dir_all(node.place.data_dir()).unwrap();
    if node.place.name == "shop" {
        site::rekey(member, "shop", &mut node.place);
    }
    let node = node.restart().await;
    node.serves().await;
    node
}

async fn let_work(begun: &AtomicUsize) {
    counts_to("the clients work", begun, begun.load(Relaxed) + 10).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "slow"]
async fn an_upgrade_and_the_way_back_lose_nothing() {
    let Some(old) = old_binary() else {
        return skip("an upgrade needs the previous release; run: tests/long.sh upgrade");
    };
    let builds @ [old, new] = &[old, binary()];
    // The load must not fail on a busy machine.
    let testbed = Testbed::clustered().set("quorum.timeout", "20s");
    let cluster = testbed.running(old.clone()).cluster(3).await;
    let mut nodes = cluster.nodes;
    nodes[0].init_quorum().await;
    nodes[0].client.put_json("/kv/strong/count", "0").await.expect(201);
    for name in ["shop", "behind"] {
        let mut place = site::place(name, &site::add(&nodes[0], name, &SCOPE));
        place.binary.clone_from(old);
        nodes.push(place.start().await);
        site::settled(&nodes[nodes.len() - 1]).await;
    }
    let source = Source::new(&[]);
    let follow = |shop: &Node| Follower::start(shop, shop.place.dir.join("live"), &[]);
    let mut follower = follow(&nodes[SHOP]);
    let rounds = Arc::<AtomicUsize>::default();
    let mut loads: Vec<_> = nodes.iter().map(|node| Load::start(node, &rounds)).collect();

    for (at, load) in loads.iter_mut().enumerate().take(SHOP + 1) {
        let_work(&rounds).await;
        load.finish().await;
        let node = replace_binary(nodes.remove(at), new).await;
        if at == SHOP {
            drop(follower);
            follower = follow(&node);
            site::settled(&node).await;
        }
        *load = Load::start(&node, &rounds);
        nodes.insert(at, node);
        for member in &nodes[..SHOP] {
            member.sees_all_vote().await;
        }
        use_neighbours(&nodes, at).await;
        operate(&nodes, builds, &source, &follower).await;
    }
    let_work(&rounds).await;
    for load in &mut loads {
        load.finish().await;
    }
    // Under load, members on a busy machine can turn this session away for others until it times out.
    for member in &nodes[..SHOP] {
        member.client.sync().await;
    }

    drop(follower);
    for at in [SHOP, 1] {
        let node = nodes.remove(at);
        let node = go_back(node, old, &nodes[0]).await;
        nodes.insert(at, node);
        nodes[0].sees_all_vote().await;
    }

    let rounds = rounds.load(Relaxed);
    for node in &nodes {
        assert_eq!(
            node.client.get("/kv/strong/count").await.expect(200).text(),
            rounds.to_string()
        );
        for round in 0..rounds {
            has_round(node, round).await;
        }
        assert!(!node.log().contains("invalid message"), "{}", node.log());
    }
    for node in nodes.iter_mut().rev() {
        node.stop().await;
        kvs(["verify", "--data-dir", node.place.data_dir().to_str().unwrap()]).expect(0);
    }
    println!("every node has what {rounds} rounds wrote");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_stopping_hub_hands_its_sites_over() {
    let mut cluster = Testbed::clustered().cluster(3).await;
    cluster.nodes[0].init_quorum().await;
    cluster.nodes[0].client.put_json("/kv/strong/count", "0").await.expect(201);
    let shop = site::start(&cluster.nodes[0], "shop", &SCOPE).await;
    let rounds = Arc::<AtomicUsize>::default();
    let mut load = Load::start(&shop, &rounds);
    let_work(&rounds).await;
    let is_hub = |node: &&mut Node| shop.log().contains(&format!("the hub {} at", node.place.name));
    cluster.nodes.iter_mut().find(is_hub).expect("it has a hub").stop().await;
    let_work(&rounds).await;
    load.finish().await;
    shop.reads("/kv/strong/count", &rounds.load(Relaxed).to_string()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn nodes_that_are_too_old_are_refused_and_deliver_their_writes_after_an_upgrade() {
    let (Some(old), Some(too_old)) = (old_binary(), std::env::var_os("KVS_TEST_OLDEST_BIN")) else {
        return skip("this needs two earlier releases; run: tests/long.sh upgrade");
    };
    let delivers = async |node: Node, hub: &Node| {
        node.client.put("/kv/data/a", "unsent").await.expect(201);
        hub.client.get("/kv/data/a").await.expect(404);
        let _upgraded = replace_binary(node, &binary()).await;
        hub.reads("/kv/data/a", "unsent").await;
    };

    let testbed = Testbed::clustered().running(old.clone());
    let first = testbed.node("n1", &[]).await;
    let second = testbed.running(too_old.clone()).node("n2", &[&first]).await;
    second.serves().await;
    let first = replace_binary(first, &binary()).await;
    first.logs(&["different protocols", "through 0.6.0"]).await;
    delivers(second, &first).await;

    // The site needs a cluster of its own, since it could use the old member as its hub.
    let hub = Testbed::clustered().running(old).node("n1", &[]).await;
    let mut shop = site::place("shop", &site::add(&hub, "shop", &SCOPE));
    shop.binary = too_old;
    let shop = shop.start().await;
    site::settled(&shop).await;
    let hub = replace_binary(hub, &binary()).await;
    eventually(SOON, "the office and the site say what to do", async || {
        let said = [hub.client.get("/sites/shop").await.json(), shop.client.cluster().await];
        let advises = said.iter().all(|it| it.to_string().contains("through 0.6.0"));
        ensure(advises, || format!("{said:?}"))
    })
    .await;
    site::away(&shop).await;
    delivers(shop, &hub).await;
}
