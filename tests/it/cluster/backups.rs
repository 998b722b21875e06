//! Online backup and restore.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use serde_json::json;

use crate::support::command::{clean, kvs, on};
use crate::support::node::Surroundings;
use crate::support::skew::Skew;
use crate::support::{Node, SOON, Testbed, cluster::converged, ensure, eventually};

/// A testbed whose nodes keep their backups in one directory.
fn testbed() -> (Testbed, String) {
    let testbed = Testbed::clustered();
    let dir = testbed.file("backups");
    (testbed.set("backup.dir", dir.as_str()), dir)
}

async fn read(node: &Node, key: &str) -> u16 {
    node.client.get(&format!("/kv/{key}")).await.status
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_restored_from_a_backup_resurrects_no_deleted_value() {
    let (testbed, dir) = testbed();
    let mut cluster = testbed.dropping_tombstones().cluster(3).await;
    for key in ["a", "b"] {
        cluster.nodes[2].client.put(&format!("/kv/{key}"), key).await.expect(201);
    }
    cluster.converged().await;
    let third = &cluster.nodes[2];
    let made = kvs(["--url", third.url(), "backup", "monday"]).expect(0).text();
    assert!(made.contains("monday") && made.contains("2 live records"), "{made}");
    kvs(["--url", third.url(), "backup", "monday"]).failed(1, &["choose another one"]);
    let outside = third.client.post_json("/admin/backup", &json!({ "path": "../x" })).await;
    outside.refused(400, "bad_request");
    let listed = kvs(["--url", third.url(), "backup", "--list"]).expect(0).text();
    assert_eq!(listed.lines().count(), 1, "{listed}");

    let before = third.id.clone();
    cluster.nodes[0].client.delete("/kv/a").await.expect(200);
    third.client.put("/kv/c", "c").await.expect(201);
    eventually(SOON, "the tombstone goes", async || {
        let view = cluster.nodes[0].client.cluster().await;
        ensure(view["tombstones"] == 0, || view.to_string())
    })
    .await;
    cluster.converged().await;
    cluster.nodes[2].kill();
    let data = cluster.nodes[2].place.data_dir();
    let text = data.to_str().expect("text").to_owned();
    let backup = format!("{dir}/monday");
    kvs(["restore", &backup, "--data-dir", &text]).failed(2, &["use an empty directory"]);
    fs::remove_dir_all(&data).expect("the disk is lost");
    let restored = kvs(["restore", &backup, "--data-dir", &text]).expect(0).text();
    assert!(restored.contains("2 live records") && restored.contains("start the node"));
    kvs(["verify", "--data-dir", &text]).expect(0);
    cluster.replace(2, Node::restart).await;
    cluster.converged().await;
    let third = &cluster.nodes[2];
    assert_ne!(third.id, before);
    assert_eq!(
        (read(third, "a").await, read(third, "b").await, read(third, "c").await),
        (404, 200, 200)
    );
}

#[tokio::test]
async fn a_lost_cluster_is_restored_from_one_backup() {
    let (testbed, dir) = testbed();
    let old = testbed.node("n1", &[]).await;
    old.client.put("/kv/a", "x").await.expect(201);
    kvs(["--url", old.url(), "backup", "last"]).expect(0);
    let (backup, secret) = (format!("{dir}/last"), testbed.file("new.secret"));
    let place = |name: &str, seeds: &[&Node]| {
        let mut place = testbed.place(name, seeds);
        place.set("gossip.key_file", secret.as_str());
        place
    };
    let first = place("m1", &[]);
    let data = first.data_dir().to_str().expect("text").to_owned();
    let same = testbed.file("secret");
    let into = ["restore", &backup, "--data-dir", &data, "--new-cluster", "--key-file"];
    kvs([&into[..], &[same.as_str()]].concat()).failed(2, &["create a new one"]);
    let restored = kvs([&into[..], &[secret.as_str()]].concat()).expect(0).text();
    assert!(restored.contains("gossip.key_file = ") && restored.contains("new.secret"));
    let first = first.start().await;
    assert_ne!(first.id, old.id);
    assert_eq!(first.member(&old.id).await, None);
    let second = place("m2", &[&first]).start().await;
    converged(&[&first, &second], SOON).await;
    assert_eq!(second.client.get("/kv/a").await.expect(200).text(), "x");
    second.client.put("/kv/a", "y").await.expect(200);
    converged(&[&first, &second], SOON).await;
    assert_eq!(
        old.client.get("/kv/a").await.expect(200).text(),
        "x",
        "the old cluster hears nothing"
    );
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_makes_backups_by_itself_and_keeps_the_last_ones() {
    let testbed = Testbed::alone().set("backup.every", "10s").set("backup.keep", 1);
    let dir = testbed.file("backups");
    let node = testbed.set("backup.dir", dir).node("n1", &[]).await;
    eventually(SOON, "the first backup", async || {
        let listed = node.client.get("/admin/backup").await.expect(200).json();
        let backups = listed["backups"].as_array().expect("a list").clone();
        ensure(backups.len() == 1 && backups[0]["scheduled"] == true, || listed.to_string())
    })
    .await;
    eventually(SOON, "the metric", async || {
        let metrics = node.client.get("/metrics").await.expect(200).text();
        let latest =
            metrics.lines().find_map(|line| line.strip_prefix("kvs_backup_timestamp_seconds "));
        ensure(latest.is_some_and(|at| at.parse::<f64>().unwrap() > 1e9), || format!("{latest:?}"))
    })
    .await;
}

async fn is_overdue(node: &Node, cause: &str) {
    node.client.gauge_reaches("kvs_backup_overdue", 1).await;
    let status = kvs(["--url", node.url(), "status"]).expect(0).text();
    assert!(status.contains("overdue: ") && status.contains(cause), "{status}");
}

#[tokio::test]
async fn a_failing_backup_is_overdue_until_one_succeeds() {
    let testbed = Testbed::alone().set("backup.every", "1d");
    let home = tempfile::tempdir().unwrap();
    let dir = format!("{}/backups", home.path().display());
    fs::write(&dir, "a file in its place").unwrap();
    let node = testbed.set("backup.dir", dir.as_str()).node("n1", &[]).await;
    is_overdue(&node, "Not a directory").await;
    fs::remove_file(&dir).unwrap();
    node.client.gauge_reaches("kvs_backup_overdue", 0).await;
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
}

fn files_under(dir: &Path) -> Vec<fs::Metadata> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries
        .flat_map(|it| if it.is_dir() { files_under(&it) } else { Vec::from_iter(it.metadata()) })
        .collect()
}

fn shared_files(dir: &Path) -> usize {
    files_under(dir).iter().filter(|file| file.nlink() > 1).count()
}

#[tokio::test]
async fn a_backup_shares_no_file_with_the_node_or_another_backup() {
    let testbed = Testbed::alone();
    let dir = testbed.file("backups");
    let node = testbed.set("backup.dir", dir.as_str()).node("n1", &[]).await;
    node.client.put("/kv/a", "x".repeat(1000)).await.expect(201);
    for name in ["monday", "tuesday"] {
        on(&node, &["backup", name]).expect(0);
    }
    assert_eq!((shared_files(dir.as_ref()), shared_files(&node.place.data_dir())), (0, 0));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_hanging_backup_is_reported_and_holds_neither_space_nor_a_stop() {
    let testbed = Testbed::alone();
    let dir = testbed.file("backups");
    let mut node = testbed.set("backup.dir", dir.as_str()).node("n1", &[]).await;
    node.client.put("/kv/a", "x").await.expect(201);
    on(&node, &["backup", "old"]).expect(0);
    // Opening a pipe that has no writer blocks, like a file on a dead NFS server.
    let manifest = format!("{dir}/old/backup.json");
    fs::remove_file(&manifest).unwrap();
    assert!(clean("mkfifo").arg(&manifest).status().unwrap().success());
    for _ in 0..2 {
        let said = on(&node, &["backup"]);
        assert!(
            said.code != 0 && said.err.contains("backup.dir is not responding"),
            "{}",
            said.err
        );
    }
    is_overdue(&node, "backup.dir is not responding").await;
    assert_eq!(shared_files(&node.place.data_dir()), 0, "the data's disk would fill up");
    node.stop().await;

    // This time the stop comes while the node is still waiting.
    node.place.set("backup.every", "1d");
    node.restart().await.stop().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_backup_that_no_majority_confirms_warns_of_its_strong_keys() {
    let (testbed, dir) = testbed();
    let mut cluster = testbed.losing_its_quorum().cluster(2).await;
    on(&cluster.nodes[0], &["quorum", "init", "n1"]).expect(0);
    let put = |key| json!({"put": {"key": key, "data_base64": "eA=="}});
    let txn = json!({"success": [put("strong/@bank/a"), put("strong/@bank/b")]});
    cluster.nodes[1].client.post_json("/txn", &txn).await.expect(200);
    let warnings = |node: &Node, name: &str| {
        let (from, to) = (format!("{dir}/{name}"), format!("{dir}/restored-{name}"));
        let said = [on(node, &["backup", name]), kvs(["restore", &from, "--data-dir", &to])];
        said.map(|said| said.expect(0).err.contains("strong keys are unconfirmed"))
    };
    assert_eq!(warnings(&cluster.nodes[1], "connected"), [false; 2]);
    cluster.nodes[0].stop().await;
    assert_eq!(warnings(&cluster.nodes[1], "cut-off"), [true; 2]);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_backup_dated_in_the_future_does_not_displace_later_ones() {
    let testbed = Testbed::alone().set("backup.every", "1d").set("backup.keep", 1);
    let dir = testbed.file("backups");
    let mut place = testbed.set("backup.dir", dir).place("n1", &[]);
    let Ok(skew) = Skew::build(&place.dir) else { return };
    let clock = skew.clock(&place.dir.join("clock"));
    place.surround(Surroundings {
        environment: clock.environment.clone(),
        ..Surroundings::default()
    });
    let has_only_backup_of = async |node: &Node, keys: u64| {
        eventually(SOON, "only the new backup is left", async || {
            let listed = node.client.get("/admin/backup").await.expect(200).json();
            let backups = listed["backups"].as_array().expect("a list");
            ensure(backups.len() == 1 && backups[0]["keys"] == keys, || listed.to_string())
        })
        .await;
    };
    clock.set(400 * 86_400_000);
    let mut node = place.start().await;
    has_only_backup_of(&node, 0).await;
    clock.set(0);
    let metrics = node.client.get("/metrics").await.text();
    node.client.put("/kv/a", "x").await.expect(201);
    node.stop().await;
    has_only_backup_of(&node.restart().await, 1).await;
    assert!(metrics.contains("kvs_backup_timestamp_seconds 0"), "{metrics}");
}
