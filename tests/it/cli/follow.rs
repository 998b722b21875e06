//! The `ls`, `watch`, `wait`, `lock` and `del --prefix` commands.

use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::ChildStdout;

use super::commands::on;
use crate::support::command::{binary, clean};
use crate::support::relay::free_port;
use crate::support::{Node, SOON, Testbed, ensure, eventually};

/// Spawns a command against `node` with piped output.
fn start(node: &Node, arguments: &[&str]) -> Child {
    let mut command: Command = clean(binary());
    command.args(["--url", node.url()]).args(arguments);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    command.spawn().expect("kvs starts")
}

#[tokio::test]
async fn ls_shows_names_and_del_takes_a_prefix() {
    let node = Testbed::alone().node("n1", &[]).await;
    for key in ["app", "app/a", "app/b/c", "app/b/d", "apple"] {
        on(&node, &["put", key, "x"]).expect(0);
    }
    assert_eq!(on(&node, &["ls"]).expect(0).out, b"app\napp/\napple\n");
    assert_eq!(on(&node, &["ls", "app"]).expect(0).out, b"a\nb/\n");
    assert_eq!(on(&node, &["del", "--prefix", "app"]).expect(0).out, b"deleted 3 keys\n");
    assert_eq!(on(&node, &["ls"]).expect(0).out, b"app\napple\n");
    on(&node, &["del", "--prefix", ""]).failed(2, &["--all"]);
    on(&node, &["del"]).expect(2);
    on(&node, &["del", "x", "--prefix", "app"]).expect(2);
    let deleted = on(&node, &["-o", "json", "del", "--prefix", "", "--all"]).expect(0).json();
    assert_eq!(deleted, json!({ "deleted": 2 }));
}

#[tokio::test]
async fn watch_resumes_after_the_node_restarts() {
    let testbed = Testbed::alone().set("http.listen", free_port().to_string());
    let node = testbed.node("n1", &[]).await;
    node.client.put("/kv/app/a", "1").await.expect(201);
    let mut watch = start(&node, &["-o", "json", "watch", "app"]);
    let output = ChildStdout::from_std(watch.stdout.take().unwrap()).unwrap();
    let mut lines = BufReader::new(output).lines();
    let mut next = async || -> Value {
        let line = tokio::time::timeout(SOON, lines.next_line()).await.expect("in time");
        serde_json::from_str(&line.unwrap().expect("another line")).unwrap()
    };
    let first = next().await;
    assert_eq!(next().await["event"], "ready");
    node.client.put("/kv/other", "1").await.expect(201);
    let node = node.kill_and_restart().await;
    node.client.put_json("/kv/app/b", "2").await.expect(201);
    node.client.delete("/kv/app/a").await.expect(200);
    let told = [first, next().await, next().await];
    let seen = told.iter().map(|line| (&line["event"], &line["data"]["key"]));
    let (put, delete, a, b) = (&json!("put"), &json!("delete"), &json!("app/a"), &json!("app/b"));
    assert_eq!(seen.collect::<Vec<_>>(), [(put, a), (put, b), (delete, a)]);
    assert_eq!(told[1]["data"]["data"], 2);
    watch.kill().unwrap();
    watch.wait().unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn watch_leaves_a_frozen_node() {
    let testbed = Testbed::alone();
    let first = testbed.node("n1", &[]).await;
    let second = testbed.node("n2", &[]).await;
    let mut command = clean(binary());
    command.args(["--url", &format!("{},{}", first.url(), second.url()), "watch", "app"]);
    let mut watch = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    // It starts on the second node if the first one is slow to answer.
    let (watched, other) = eventually(SOON, "it watches", async || {
        for (node, other) in [(&first, &second), (&second, &first)] {
            if node.client.metric("kvs_watchers", &[]).await == 1 {
                return Ok((node, other));
            }
        }
        Err("not yet".to_owned())
    })
    .await;
    watched.pause();
    other.client.gauge_reaches("kvs_watchers", 1).await;
    watched.resume();
    watch.kill().unwrap();
    let noted = String::from_utf8(watch.wait_with_output().unwrap().stderr).unwrap();
    assert!(noted.contains("no response within 7 s"), "{noted}");
}

#[tokio::test]
async fn wait_ends_when_its_condition_holds() {
    let node = Testbed::alone().node("n1", &[]).await;
    let ends = async |mut waits: Child| {
        eventually(SOON, "it ends", async || waits.try_wait().unwrap().ok_or("it waits".to_owned()))
            .await
            .code()
    };
    let exists = start(&node, &["wait", "k"]);
    node.client.gauge_reaches("kvs_http_waiting", 1).await;
    let uuid = node.client.put("/kv/k", "x").await.expect(201).uuid();
    assert_eq!(ends(exists).await, Some(0));
    let changed = start(&node, &["wait", "k", "--changed", &uuid]);
    let absent = start(&node, &["wait", "k", "--absent"]);
    node.client.gauge_reaches("kvs_http_waiting", 2).await;
    node.client.put("/kv/k", "y").await.expect(200);
    assert_eq!(ends(changed).await, Some(0));
    node.client.delete("/kv/k").await.expect(200);
    assert_eq!(ends(absent).await, Some(0));
    on(&node, &["wait", "k", "--for", "50ms"]).failed(1, &["timed out"]);
    on(&node, &["get", "k", "--wait", "50ms"]).failed(1, &["kvs: no such key: "]);
}

#[tokio::test]
#[ignore = "slow"]
async fn lock_runs_one_command_at_a_time_and_renews_its_lease() {
    let node = Testbed::alone().node("n1", &[]).await;
    let shown =
        on(&node, &["lock", "l", "--ttl", "5m", "--", "sh", "-c", "echo $KVS_LOCK_KEY; exit 7"]);
    assert_eq!(shown.expect(7).out, b"l\n");
    node.client.get("/kv/l").await.refused(404, "key_not_found");

    // A second client has to wait.
    let done = node.place.dir.join("done");
    let script = format!("until [ -e {} ]; do sleep 0.1; done", done.display());
    let mut first = start(&node, &["lock", "l", "--ttl", "5m", "--", "sh", "-c", &script]);
    eventually(SOON, "it is taken", async || {
        ensure(node.client.get("/kv/l").await.status == 200, || "not yet".to_owned())
    })
    .await;
    let late = on(&node, &["lock", "l", "--wait", "100ms", "--", "true"]).expect(1);
    assert!(late.err.contains("held by another client") && late.err.contains("timed out"));
    assert!(first.try_wait().unwrap().is_none(), "it still runs");
    std::fs::write(&done, "").unwrap();
    on(&node, &["lock", "l", "--ttl", "5m", "--", "true"]).expect(0);
    assert_eq!(first.wait().unwrap().code(), Some(0));

    // The first renewal is due after 10 s, and may take another 10 s.
    std::fs::remove_file(&done).unwrap();
    let mut holder = start(&node, &["lock", "m", "--ttl", "30s", "--", "sh", "-c", &script]);
    eventually(SOON, "it is renewed", async || {
        let history = node.client.get("/history/m").await.json();
        // Taking the lock has made two revisions.
        ensure(history["revisions"][2].is_object(), || history.to_string())
    })
    .await;
    std::fs::write(&done, "").unwrap();
    assert_eq!(holder.wait().unwrap().code(), Some(0));
    let short = on(&node, &["lock", "l", "--ttl", "10ms", "--", "true"]).expect(2);
    assert!(short.err.contains("at least 1s"), "{}", short.err);
}
