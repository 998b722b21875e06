//! Who can read and write the statuses of a site's followers.

use std::ffi::OsString;

use serde_json::json;

use super::health::shows;
use crate::support::command::{binary, kvs, old_binary, on};
use crate::support::fleet::{Follower, Source, status_key};
use crate::support::{Node, SOON, Testbed, ensure, eventually, site, skip};

const SECRET: &str = "hunter2";
const QUOTING: [&str; 2] = ["--check", "cat conf; false"];

async fn rollout_shows(member: &Node, words: &str) {
    eventually(SOON, words, async || {
        let shown = on(member, &["rollout", "app", "--site", "one"]).text();
        ensure(shown.contains(words), || shown)
    })
    .await;
}

async fn has_status(node: &Node, key: &str, status: u16) {
    eventually(SOON, &format!("{key} gives {status}"), async || {
        let answer = node.client.get(&format!("/kv/{key}")).await;
        ensure(answer.status == status, || answer.text())
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn no_other_site_reads_or_hides_a_status() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let scope = ["--read", "app", "--write", "shops/1", "--write", "orders/north"];
    let one = site::start(&hub, "one", &scope).await;
    let two = site::start(&hub, "two", &["--write", ""]).await;
    let _follower = Follower::start(&one, one.place.dir.join("files"), &QUOTING);
    Source::new(&[("conf", SECRET)]).apply(&hub, &[]).expect(0);
    rollout_shows(&hub, SECRET).await;
    two.client.sync().await;
    for prefix in ["orders", "shops"] {
        assert_eq!(two.client.get(&format!("/scan/{prefix}")).await.json()["items"], json!([]));
    }
    let key = status_key(&one, "app");
    let path = format!("/kv/{key}");
    two.client.get(&path).await.refused(403, "out_of_scope");
    two.client.put(&path, "{}").await.refused(403, "out_of_scope");

    for number in 0..128 {
        let path = format!("/kv/orders/north/.kvs-rollout/one/a{number}");
        two.client.put(&path, "x").await.expect(201);
    }
    two.client.sync().await;
    one.client.sync().await;
    let site = shows(&hub, "one", "failing", &format!("`kvs get {key}` says why")).await;
    assert_eq!((&site["lost_writes"], &site["failed_statuses"]), (&json!(0), &json!([key])));
    assert!(on(&hub, &["get", &key]).expect(0).text().contains(SECRET));

    on(&hub, &["site", "remove", "one"]).expect(0);
    hub.client.get(&path).await.expect(404);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_site_reports_without_a_prefix_and_only_with_the_right_to() {
    let testbed = Testbed::clustered();
    let hub = testbed.node("n1", &[]).await;
    let source = Source::new(&[("conf", SECRET)]);
    source.apply(&hub, &[]).expect(0);
    let mut place = site::place("one", &site::add(&hub, "one", &["--read", "app"]));
    let signer = testbed.file("keys/one");
    kvs(["token", "key", "--file", &signer]).expect(0);
    place.set("auth.keys_dir", testbed.file("keys"));
    let one = place.start().await;
    one.serves().await;
    let run = |scope: &str, words: &[&str]| {
        let new = ["token", "new", "--key", &signer, "--expires", "1h", "--scope", "read:app"];
        let token = kvs(new.into_iter().chain(["--scope", scope])).expect(0).text();
        on(&one, &[words, &["--token", token.trim()]].concat())
    };
    let dir = Source::new(&[]);
    let follow = ["follow", "app", &dir.path("files"), "--once"];
    run("write:app", &follow).failed(0, &["cannot report", "write:.kvs-rollout/app"]);
    run("write:.kvs-rollout", &follow).expect(0);
    on(&hub, &["rollout", "app", "--wait", "5m"]).expect(0);

    let key = status_key(&one, "app");
    assert!(run("write:app", &["get", &key]).err.contains("`read:.kvs-rollout/app`"));
    run("read:.kvs-rollout", &["get", &key]).expect(0);
    assert!(run("read:.kvs-rollout", &["del", &key]).err.contains("`write:.kvs-rollout/app`"));
    let beside = key.replace(".followers/app", "1");
    assert!(run("admin", &["put", &beside, ""]).err.contains("their own records"));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_status_moves_once_the_site_and_its_hub_are_upgraded() {
    const PUBLIC: &str = "shops/one/.kvs-rollout/one/app";
    let Some(old) = old_binary() else {
        return skip("this needs the previous release; run: tests/long.sh upgrade");
    };
    let switch = async |mut node: Node, build: &OsString| {
        node.stop().await;
        node.place.binary.clone_from(build);
        let node = node.restart().await;
        node.serves().await;
        node
    };
    let follow = |site: &Node| Follower::start(site, site.place.dir.join("files"), &QUOTING);
    let apply = |hub: &Node, number: u8| {
        let text = format!("{SECRET}-{number}");
        Source::new(&[("conf", &text)]).apply(hub, &[]).expect(0);
        text
    };
    let hub = Testbed::clustered().running(old.clone()).node("n1", &[]).await;
    let scope = ["--read", "app", "--write", "orders", "--write", "shops/one"];
    let mut place = site::place("one", &site::add(&hub, "one", &scope));
    place.binary.clone_from(&old);
    let one = place.start().await;
    let follower = follow(&one);
    rollout_shows(&hub, &apply(&hub, 1)).await;

    drop(follower);
    let one = switch(one, &binary()).await;
    let follower = follow(&one);
    apply(&hub, 2);
    rollout_shows(&hub, "see the follower's log").await;
    assert!(!hub.client.get(&format!("/kv/{PUBLIC}")).await.expect(200).text().contains(SECRET));
    assert_eq!(hub.client.get("/sites/one").await.json()["lost_writes"], 0);

    let hub = switch(hub, &binary()).await;
    rollout_shows(&hub, &apply(&hub, 3)).await;
    has_status(&hub, PUBLIC, 404).await;
    has_status(&hub, &status_key(&one, "app"), 200).await;

    drop(follower);
    let one = switch(one, &old).await;
    let _follower = follow(&one);
    rollout_shows(&hub, &apply(&hub, 4)).await;
    site::settled(&one).await;
}
