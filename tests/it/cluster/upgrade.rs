//! An upgrade from the previous release and a rollback, under load.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use reqwest::Method;
use serde_json::json;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::support::client::text;
use crate::support::command::{Ended, binary, clean, finish, kvs, old_binary};
use crate::support::fleet::{Follower, Source};
use crate::support::{
    Answer, Client, Events, Node, SOON, Testbed, counts_to, ensure, eventually, site, skip,
};

const SCOPE: [&str; 6] = ["--read", "app", "--write", "data", "--write", "strong"];
/// The place of the site with a follower, after the three members. The later sites stay behind.
const SHOP: usize = 3;

/// Counts the rounds of all clients.
#[derive(Default)]
struct Rounds {
    begun: AtomicUsize,
    /// Those in which a site abandoned a strong request.
    abandoned: Mutex<BTreeSet<usize>>,
}

/// Clients of one node. In each round, they make every kind of request on keys of that round's own.
struct Load {
    stop: CancellationToken,
    clients: Vec<JoinHandle<()>>,
}

impl Load {
    fn start(node: &Node, rounds: &Arc<Rounds>) -> Self {
        // A site of 0.1.0 abandons its strong requests when it finds a better hub, and refuses them
        // between two hubs. Later releases hold them for the next hub.
        let may_abandon = Some(&node.place.binary) == oldest_binary().as_ref();
        let stop = CancellationToken::new();
        let run = |_| Self::run(node.client.clone(), may_abandon, rounds.clone(), stop.clone());
        Self { clients: (0..2).map(run).map(tokio::spawn).collect(), stop }
    }

    async fn run(client: Client, may_abandon: bool, rounds: Arc<Rounds>, stop: CancellationToken) {
        while !stop.is_cancelled() {
            let round = rounds.begun.fetch_add(1, Relaxed);
            let [local, strong] = folders(round);
            use_keys(&client, &local).await.expect("a local request has an outcome");
            use_local_ranges(&client, &local).await;
            client.put(&format!("/kv/{local}/file"), file(round)).await.expect(201);
            let use_strong_keys = async {
                use_keys(&client, &strong).await?;
                use_consul_lock(&client, &strong).await?;
                increment(&client, "strong/count").await
            };
            if let Err(answer) = use_strong_keys.await {
                assert!(may_abandon, "{answer}");
                rounds.abandoned.lock().unwrap().insert(round);
            }
        }
    }

    async fn finish(&mut self) {
        self.stop.cancel();
        for client in self.clients.drain(..) {
            client.await.expect("no request fails");
        }
    }
}

trait Decided: Sized {
    /// Asserts the status, or returns the error of a request that was abandoned.
    fn decided(self, status: u16) -> Result<Self, String>;
}

impl Decided for Answer {
    #[track_caller]
    fn decided(self, status: u16) -> Result<Self, String> {
        // Only a write that was sent has an unknown outcome. Consul's API gives 500 either way.
        let is_abandoned = self.status >= 500
            && [
                "Outcome unknown",
                "needs its hub for strong keys (it stopped answering)",
                "needs its hub for strong keys (this site is not connected to a hub)",
            ]
            .iter()
            .any(|error| self.text().contains(error));
        if is_abandoned { Err(self.text()) } else { Ok(self.expect(status)) }
    }
}

/// Returns the binary of 0.1.0, which only runs as a site.
fn oldest_binary() -> Option<OsString> {
    std::env::var_os("KVS_TEST_OLDEST_BIN")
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

async fn increment(client: &Client, key: &str) -> Result<(), String> {
    let patch = r#"[{"op":"increment","path":""}]"#;
    let headers = [("content-type", "application/json-patch+json")];
    client.send(Method::PATCH, &format!("/kv/{key}"), &headers, patch).await.decided(200)?;
    Ok(())
}

/// Leaves what [`has_round`] expects.
async fn use_keys(client: &Client, folder: &str) -> Result<(), String> {
    let [count, gone, consul] = ["count", "gone", "consul"].map(|name| format!("{folder}/{name}"));
    let (path, cas) = (format!("/kv/{count}"), format!("/cas/{count}"));
    let first = client.put_json(&path, "0").await.decided(201)?.uuid();
    let swap = json!({"expected": {"uuid": first}, "data": 1});
    let second = client.post_json(&cas, &swap).await.decided(200)?.json();
    client.post_json(&cas, &swap).await.decided(412)?;
    assert_eq!(second["swapped"], true);
    let at = client.get(&format!("{path}?format=envelope")).await.decided(200)?.timestamp();
    client
        .post_json(&cas, &json!({"expected": {"timestamp": at}, "data": 2}))
        .await
        .decided(200)?;
    increment(client, &count).await?;
    client.post(&format!("/touch/{count}?ttl=1h"), "").await.decided(200)?;
    match client.head(&path).await {
        // It has no body that could give the reason.
        answer if answer.status == 503 => return Err("a HEAD request got a 503".into()),
        answer => answer.expect(200),
    };

    let uuid = uuid::Uuid::now_v7().to_string();
    let once = [("if-none-match", "*"), ("idempotency-key", &uuid)];
    for _ in 0..2 {
        client.send(Method::PUT, &format!("/kv/{gone}"), &once, "x").await.decided(201)?;
    }
    let txn = json!({
        "compare": [{"key": count, "expected": {"data": 3}}],
        "success": [{"put": {"key": count, "data": 4}}, {"get": {"key": gone}}],
    });
    client.post_json("/txn", &txn).await.decided(200)?;
    client.delete(&format!("/kv/{gone}")).await.decided(200)?;

    let create = format!("/v1/kv/{consul}?cas=0");
    assert_eq!(client.put(&create, "old").await.decided(200)?.json(), true);
    let read = client.get(&format!("/v1/kv/{consul}")).await.decided(200)?.json();
    let swap =
        json!({"Verb": "cas", "Key": consul, "Value": "bmV3", "Index": read[0]["ModifyIndex"]});
    client.put_json("/v1/txn", json!([{"KV": swap}]).to_string()).await.decided(200)?;
    client.get(&format!("/v1/kv/{folder}/?recurse")).await.decided(200)?;
    Ok(())
}

async fn use_local_ranges(client: &Client, folder: &str) {
    client.put(&format!("/kv/{folder}/scratch/a"), "x").await.expect(201);
    client.delete(&format!("/scan/{folder}/scratch")).await.expect(200);
    for route in ["ls", "scan", "superseded"] {
        client.get(&format!("/{route}/{folder}")).await.expect(200);
    }
    client.get(&format!("/history/{folder}/count")).await.expect(200);
}

async fn use_consul_lock(client: &Client, folder: &str) -> Result<(), String> {
    let session = client.put("/v1/session/create", r#"{"TTL":"1h"}"#).await.decided(200)?.json();
    let session = text(&session["ID"]);
    client.put(&format!("/v1/session/renew/{session}"), "").await.decided(200)?;
    for verb in ["acquire", "release"] {
        let done = client.put(&format!("/v1/kv/{folder}/lock?{verb}={session}"), "").await;
        assert_eq!(done.decided(200)?.json(), true);
    }
    client.put(&format!("/v1/session/destroy/{session}"), "").await.decided(200)?;
    Ok(())
}

/// Checks the node's own copy.
async fn has_round(node: &Node, round: usize, is_abandoned: bool) {
    node.reads(&format!("/kv/{}/file", folders(round)[0]), &file(round)).await;
    for folder in folders(round).into_iter().take(if is_abandoned { 1 } else { 2 }) {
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
    let is_new = |node: &Node| node.place.binary == binary();
    // A member of 0.5.0 does not find the statuses that an upgraded site sends to an upgraded hub.
    let may_be_private = is_new(&nodes[SHOP]) && members.iter().any(is_new);
    for (member, build) in members.iter().flat_map(|it| builds.iter().map(move |build| (it, build)))
    {
        let label = uuid::Uuid::now_v7().to_string();
        source.write("till.conf", &label);
        let run = |arguments: &[&str]| command(build, member, arguments);
        member.client.sync().await;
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
            let is_excused = may_be_private && !is_new(member);
            ensure(is_excused || shown.contains(&format!("1 runs {label}")), || shown)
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

async fn let_work(Rounds { begun, .. }: &Rounds) {
    counts_to("the clients work", begun, begun.load(Relaxed) + 10).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "slow"]
async fn an_upgrade_and_a_rollback_lose_nothing() {
    let Some(old) = old_binary() else {
        return skip("an upgrade needs the previous release; run: tests/long.sh upgrade");
    };
    let builds @ [old, new] = &[old, binary()];
    // A voter of 0.4.0 can take as long as this timeout to exit.
    let testbed = Testbed::clustered().set("quorum.timeout", "20s");
    let cluster = testbed.running(old.clone()).cluster(3).await;
    let mut nodes = cluster.nodes;
    nodes[0].init_quorum().await;
    nodes[0].client.put_json("/kv/strong/count", "0").await.expect(201);
    let oldest = oldest_binary().map(|build| ("oldest", build));
    for (name, build) in [("shop", old.clone()), ("behind", old.clone())].into_iter().chain(oldest)
    {
        let mut place = site::place(name, &site::add(&nodes[0], name, &SCOPE));
        place.binary = build;
        nodes.push(place.start().await);
        site::settled(&nodes[nodes.len() - 1]).await;
    }
    let source = Source::new(&[]);
    let follow = |shop: &Node| Follower::start(shop, shop.place.dir.join("live"), &[]);
    let mut follower = follow(&nodes[SHOP]);
    let rounds = Arc::<Rounds>::default();
    let mut loads: Vec<_> = nodes.iter().map(|node| Load::start(node, &rounds)).collect();

    let steps = [(SHOP, new), (0, new), (1, new), (2, new), (1, old), (SHOP, old)];
    for (step, (at, build)) in steps.into_iter().enumerate() {
        let_work(&rounds).await;
        loads[at].finish().await;
        let node = replace_binary(nodes.remove(at), build).await;
        if at == SHOP {
            drop(follower);
            follower = follow(&node);
            site::settled(&node).await;
        }
        loads[at] = Load::start(&node, &rounds);
        nodes.insert(at, node);
        for member in &nodes[..SHOP] {
            member.sees_all_vote().await;
        }
        use_neighbours(&nodes, step).await;
        operate(&nodes, builds, &source, &follower).await;
    }
    let_work(&rounds).await;
    for load in &mut loads {
        load.finish().await;
    }

    let abandoned = rounds.abandoned.lock().unwrap().clone();
    let rounds = rounds.begun.load(Relaxed);
    for node in &nodes {
        let count = node.client.get("/kv/strong/count").await.expect(200).text().parse().unwrap();
        assert!((rounds - abandoned.len()..=rounds).contains(&count), "{count} of {rounds}");
        for round in 0..rounds {
            has_round(node, round, abandoned.contains(&round)).await;
        }
        assert!(!node.log().contains("invalid message"), "{}", node.log());
    }
    for node in nodes.iter_mut().rev() {
        node.stop().await;
        kvs(["verify", "--data-dir", node.place.data_dir().to_str().unwrap()]).expect(0);
    }
    println!("every node has what {rounds} rounds wrote; 0.1.0 abandoned {}", abandoned.len());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_stopping_hub_hands_its_sites_over() {
    let mut cluster = Testbed::clustered().cluster(3).await;
    cluster.nodes[0].init_quorum().await;
    cluster.nodes[0].client.put_json("/kv/strong/count", "0").await.expect(201);
    let shop = site::start(&cluster.nodes[0], "shop", &SCOPE).await;
    let rounds = Arc::<Rounds>::default();
    let mut load = Load::start(&shop, &rounds);
    let_work(&rounds).await;
    let is_hub = |node: &&mut Node| shop.log().contains(&format!("the hub {} at", node.place.name));
    cluster.nodes.iter_mut().find(is_hub).expect("it has a hub").stop().await;
    let_work(&rounds).await;
    load.finish().await;
    shop.reads("/kv/strong/count", &rounds.begun.load(Relaxed).to_string()).await;
}

#[test]
fn the_patch_for_recording_still_fits_the_source() {
    let check = ["apply", "--check", "tests/fixtures/record.patch"];
    assert!(Command::new("git").args(check).status().unwrap().success());
}
