//! Who can read and write the statuses of a site's followers.

use serde_json::json;

use super::health::shows;
use crate::support::command::{kvs, on};
use crate::support::fleet::{Follower, Source, status_key};
use crate::support::{Node, SOON, Testbed, ensure, eventually, site};

const SECRET: &str = "hunter2";
const QUOTING: [&str; 2] = ["--check", "cat conf; false"];

async fn rollout_shows(member: &Node, words: &str) {
    eventually(SOON, words, async || {
        let shown = on(member, &["rollout", "app", "--site", "one"]).text();
        ensure(shown.contains(words), || shown)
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
