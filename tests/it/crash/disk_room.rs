//! A node must detect low disk space or a missing data directory without waiting for a write, keep
//! serving what it can, and recover automatically.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use reqwest::Method;
use serde_json::{Value, json};

use super::disk_faults::SmallDisk;
use crate::support::client::noise;
use crate::support::{Node, SOON, Testbed, ensure, eventually};

/// Returns the status and body of both health checks.
async fn health(node: &Node) -> [(u16, Value); 2] {
    let (ready, readable) =
        (node.client.get("/health/ready").await, node.client.get("/health/readable").await);
    [(ready.status, ready.json()), (readable.status, readable.json())]
}

async fn becomes_ready(node: &Node) {
    eventually(SOON, "it is ready again", async || {
        let [ready, readable] = health(node).await;
        ensure(ready.0 == 200 && readable.0 == 200 && readable.1.get("unready").is_none(), || {
            format!("{ready:?} {readable:?}")
        })
    })
    .await;
}

/// Waits until the node says that the disk is full, and checks that it serves reads.
async fn is_full_and_readable(node: &Node, words: &str) {
    eventually(SOON, "it says that the disk is full", async || {
        let [ready, readable] = health(node).await;
        ensure(ready.1["code"] == "storage_full", || format!("{ready:?} {readable:?}"))
    })
    .await;
    let ready = node.client.get("/health/ready").await.refused(503, "storage_full");
    assert!(ready.header("retry-after").is_some() && ready.text().contains(words), "{ready:?}");
    let readable = node.client.get("/health/readable").await.expect(200).json();
    assert_eq!(
        (&readable["status"], &readable["unready"]["code"]),
        (&json!("readable"), &json!("storage_full"))
    );
    assert!(readable["unready"]["detail"].as_str().is_some_and(|text| text.contains(words)));
    assert_eq!(node.client.metric("kvs_storage_writable", &[]).await, 0);
}

#[tokio::test]
#[ignore = "slow"]
async fn below_the_reserve_deletes_are_the_only_writes() {
    let mut node = Testbed::alone().node("n1", &[]).await;
    for key in ["a", "b", "c"] {
        node.client.put(&format!("/kv/{key}"), key).await.expect(201);
    }
    let id = [("idempotency-key", "018c9a52-7c3c-4b6f-9d11-0f5f0c2b9a10")];
    let retry = async |node: &Node| node.client.send(Method::PUT, "/kv/once", &id, "x").await;
    let first = retry(&node).await.expect(201).json();
    assert_eq!(node.client.metric("kvs_storage_writable", &[]).await, 1);
    assert!(node.client.metric("kvs_storage_free_bytes", &[]).await > 0);
    node.stop().await;
    // Reserve more space than any disk has.
    node.place.set("storage.free_bytes_min", 1_i64 << 50);
    node.place.bear("the disk is almost full");
    let mut node = node.restart().await;
    is_full_and_readable(&node, "storage.free_bytes_min").await;
    node.client.put("/kv/a", "x").await.refused(503, "storage_full");
    assert_eq!(retry(&node).await.expect(201).json(), first, "it changes nothing");
    let put = json!({"put": {"key": "d", "data": 1}});
    let delete = json!({"delete": {"key": "b"}});
    let txn = json!({"compare": [], "success": [delete, put], "failure": []});
    node.client.post_json("/txn", &txn).await.refused(503, "storage_full");
    node.client.get("/kv/d").await.refused(404, "key_not_found");
    assert_eq!(node.client.get("/kv/b").await.expect(200).text(), "b");
    node.client.delete("/kv/a").await.expect(200);
    let txn = json!({"compare": [], "success": [delete, {"get": {"key": "c"}}], "failure": []});
    node.client.post_json("/txn", &txn).await.expect(200);
    for (key, status) in [("a", 404), ("b", 404), ("c", 200)] {
        assert_eq!(node.client.get(&format!("/kv/{key}")).await.status, status, "{key}");
    }
    node.logs(&["the disk is almost full"]).await;
    let told = node.log().matches("the disk is almost full").count();
    assert_eq!(told, 1, "each look is logged: {}", node.log());
    node.stop().await;
    node.place.set("storage.free_bytes_min", 0);
    let node = node.restart().await;
    becomes_ready(&node).await;
    node.client.put("/kv/a", "x").await.expect(201);
}

/// Stores 48 MiB and deletes three values in four, either before or after space runs low. The node
/// must then recover by itself.
async fn deleting_makes_room(value_bytes: usize, deletes_first: bool) {
    let mut place = Testbed::alone().place("n1", &[]);
    let Ok(disk) = SmallDisk::new(place.dir.join("disk"), 320) else { return };
    let data = disk.0.join("data").to_str().expect("text").to_owned();
    place.set("node.data_dir", data.as_str());
    place.set("storage.free_bytes_min", 128_i64 << 20);
    place.bear("the disk is almost full");
    let mut node = place.start().await;
    for batch in 0..48 {
        let prefix = if batch % 4 == 0 { "kept" } else { "doomed" };
        let put = |(number, value): (usize, &[u8])| {
            let key = format!("{prefix}/{number}/{batch}");
            json!({"put": {"key": key, "data_base64": BASE64_STANDARD.encode(value)}})
        };
        let puts: Vec<_> = noise(1 << 20, batch).chunks(value_bytes).enumerate().map(put).collect();
        node.client.post_json("/txn", &json!({"success": puts})).await.expect(200);
    }
    if deletes_first {
        node.client.delete("/scan/doomed").await.expect(200);
    }
    // A restart flushes the logs, so that only a compaction can free any space.
    node.stop().await;
    let mut node = node.restart().await;
    node.client.put("/kv/last", "x").await.expect(201);
    let free = async || node.client.cluster().await["node"]["storage"]["free_bytes"].as_u64();
    eventually(SOON, "the compactions after the restart finish", async || {
        let before = free().await;
        let metrics = node.client.get("/metrics").await.text();
        tokio::time::sleep(Duration::from_millis(200)).await;
        let is_idle = metrics.contains("\nkvs_engine_pending_compaction_bytes 0");
        ensure(is_idle && free().await == before, || format!("{before:?} bytes are free"))
    })
    .await;
    let filler = usize::try_from(free().await.expect("a size")).expect("small") - (124 << 20);
    fs::write(disk.0.join("filler"), vec![1; filler]).expect("there is room");
    node.logs(&["the disk is almost full"]).await;
    if !deletes_first {
        node.client.delete("/scan/doomed").await.expect(200);
    }
    becomes_ready(&node).await;
    // A compaction that is still running can take the room again for a moment.
    eventually(SOON, "a write is accepted", async || {
        let answer = node.client.put("/kv/last", "y").await;
        ensure(answer.status == 200, || answer.text())
    })
    .await;
    assert!(node.client.get("/kv/kept/0/4").await.body == noise(value_bytes, 4));
    let history = node.client.get("/history/doomed/0/1").await.expect(200).json();
    assert_eq!(history["revisions"][0]["deleted"], true, "the tombstone stays");
    assert!(history["revisions"][1].is_null(), "{history}");
    node.stop().await;
    crate::support::command::kvs(["verify", "--data-dir", &data]).expect(0);
}

#[tokio::test]
#[ignore = "slow"]
async fn deleted_values_leave_an_idle_disk_with_their_tombstones() {
    let mut node = Testbed::alone().set("storage.tombstones_kept", "1s").node("n1", &[]).await;
    for number in 0..48 {
        let prefix = if number % 4 == 0 { "kept" } else { "doomed" };
        node.client
            .put(&format!("/kv/{prefix}/{number}"), noise(1 << 20, number))
            .await
            .expect(201);
    }
    // This flushes the values, so that only a compaction can free any space.
    node.stop().await;
    let node = node.restart().await;
    node.client.delete("/scan/doomed").await.expect(200);
    eventually(SOON, "the space has returned", async || {
        let used = node.client.cluster().await["node"]["storage"]["used_bytes"].as_u64();
        ensure(used.expect("a size") < 24 << 20, || format!("{used:?} bytes are used"))
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn expired_values_make_room_for_new_ones() {
    let mut place = Testbed::alone().place("n1", &[]);
    let Ok(disk) = SmallDisk::new(place.dir.join("disk"), 300) else { return };
    place.set("node.data_dir", disk.0.join("data").to_str().expect("text"));
    place.bear("the disk is almost full");
    let mut node = place.start().await;
    node.client.put("/kv/kept?ttl=1h", "x").await.expect(201);
    // This is more than the whole disk. A burst can still be refused before its values expire.
    let value = noise(1 << 20, 1);
    for n in 0..320 {
        eventually(SOON, "there is room", async || {
            let put = node.client.put(&format!("/kv/{n}?ttl=1s"), value.clone()).await;
            ensure(put.status == 201, || put.text())
        })
        .await;
    }
    node.client.get("/kv/kept").await.expect(200);
    node.stop().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn deleting_large_values_makes_room() {
    deleting_makes_room(1 << 20, false).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn deleting_small_values_makes_room() {
    deleting_makes_room(4000, false).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn an_earlier_delete_makes_room_when_it_is_needed() {
    deleting_makes_room(64 << 10, true).await;
}

/// The node defers incoming records but still replicates its own deletes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_member_below_its_reserve_pauses_merges_and_catches_up() {
    let testbed = Testbed::clustered();
    let first = testbed.node("n1", &[]).await;
    first.client.put("/kv/before", "x").await.expect(201);
    first.client.put("/kv/doomed", "x").await.expect(201);
    let mut place = testbed.place("n2", &[&first]);
    let Ok(disk) = SmallDisk::new(place.dir.join("disk"), 256) else { return };
    place.set("node.data_dir", disk.0.join("data").to_str().expect("text"));
    place.set("storage.free_bytes_min", 128_i64 << 20);
    place.bear("the disk is almost full");
    place.bear("cannot sync with");
    let second = place.start().await;
    crate::support::cluster::converged(&[&first, &second], SOON).await;
    let filler = disk.0.join("filler");
    fs::write(&filler, vec![1; 160 << 20]).expect("there is room");
    is_full_and_readable(&second, "storage.free_bytes_min").await;
    for number in 0..3 {
        first.client.put(&format!("/kv/after/{number}"), "x").await.expect(201);
    }
    second.client.delete("/kv/doomed").await.expect(200);
    eventually(SOON, "the delete leaves the node", async || {
        let gone = first.client.get("/kv/doomed").await;
        ensure(gone.status == 404, || gone.text())
    })
    .await;
    let paused = [("reason", "storage_full")];
    eventually(SOON, "both say that merges wait", async || {
        let report = first.client.post("/cluster/sync", "").await.expect(200).text();
        let told = first.client.metric("kvs_peer_unreached", &paused).await;
        let cluster = first.client.cluster().await.to_string();
        let words = "is not accepting records";
        let all = report.contains(words) && cluster.contains(words) && told == 1;
        ensure(all, || format!("{report} {told} {cluster}"))
    })
    .await;
    let sync = second.client.post("/cluster/sync", "").await.expect(200).text();
    assert!(sync.contains("this node is not accepting records"), "{sync}");
    assert!(second.client.metric("kvs_merges_paused_total", &[]).await > 0);
    second.client.get("/kv/after/0").await.refused(404, "key_not_found");
    assert_eq!(second.client.get("/kv/before").await.expect(200).text(), "x");
    fs::remove_file(&filler).expect("it is ours");
    crate::support::cluster::converged(&[&first, &second], SOON).await;
    second.client.put("/kv/last", "x").await.expect(201);
    eventually(SOON, "nothing more is told", async || {
        let told = first.client.metric("kvs_peer_unreached", &paused).await;
        ensure(told == 0, || first.log())
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_directory_that_is_deleted_under_a_node_takes_no_writes() {
    let mut place = Testbed::alone().place("n1", &[]);
    for words in ["storage failed", "request failed"] {
        place.bear(words);
    }
    let mut node = place.start().await;
    node.client.put("/kv/a", "x").await.expect(201);
    becomes_ready(&node).await;
    fs::remove_dir_all(node.place.data_dir()).expect("it is ours");
    eventually(SOON, "it says that its directory is gone", async || {
        let [ready, readable] = health(&node).await;
        let told = |(status, body): &(u16, Value)| {
            let detail = body["detail"].as_str().unwrap_or_default();
            *status == 503 && detail.contains("data directory is gone")
        };
        ensure(told(&ready) && told(&readable), || format!("{ready:?} {readable:?}"))
    })
    .await;
    let refused = node.client.put("/kv/b", "x").await;
    assert!(refused.status >= 500, "{}", refused.text());
    assert_eq!(node.client.metric("kvs_storage_writable", &[]).await, 0);
    node.client.get("/health/live").await.expect(200);
    node.stop().await;
}

/// Grows `file` until the disk is full.
fn fill(file: &Path) {
    use std::io::Write;
    let mut filler = fs::File::create(file).expect("a file");
    for size in [1 << 20, 4096, 1] {
        while filler.write_all(&vec![1; size]).is_ok() {}
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_start_on_a_full_disk_serves_reads() {
    let testbed = Testbed::alone();
    let mut place = testbed.place("n1", &[]);
    let Ok(disk) = SmallDisk::new(place.dir.join("disk"), 128) else { return };
    place.set("node.data_dir", disk.0.join("data").to_str().expect("text"));
    place.set("storage.free_bytes_min", 0);
    for words in ["storage failed", "the disk is full", "request failed"] {
        place.bear(words);
    }
    let mut node = place.start().await;
    let value = |number: usize| vec![u8::try_from(number).expect("small"); 100 << number];
    for number in 0..12 {
        node.client.put(&format!("/kv/{number}"), value(number)).await.expect(201);
    }
    // Kill the node before it flushes its WAL.
    node.kill();
    let filler = disk.0.join("filler");
    fill(&filler);
    let node = node.restart().await;
    for number in 0..12 {
        let read = node.client.get(&format!("/kv/{number}")).await.expect(200);
        assert!(read.body == value(number), "{number}");
    }
    is_full_and_readable(&node, "disk").await;
    node.client.put("/kv/0", "x").await.refused(503, "storage_full");
    let mut second = testbed.place("n2", &[]);
    second.set("node.data_dir", node.place.data_dir().to_str().expect("text"));
    second.start_in_vain().failed(2, &["node.data_dir", "in use by another process"]);
    fs::remove_file(&filler).expect("it is ours");
    becomes_ready(&node).await;
    node.client.put("/kv/0", "x").await.expect(200);
    let node = node.kill_and_restart().await;
    for number in 1..12 {
        let read = node.client.get(&format!("/kv/{number}")).await.expect(200);
        assert!(read.body == value(number), "{number}");
    }
    assert_eq!(node.client.get("/kv/0").await.expect(200).text(), "x");
}

/// With no data to serve, there is no point in starting read-only.
#[tokio::test]
#[ignore = "slow"]
async fn a_first_start_on_a_full_disk_is_refused() {
    let mut place = Testbed::alone().place("n1", &[]);
    let Ok(disk) = SmallDisk::new(place.dir.join("disk"), 8) else { return };
    let data = disk.0.join("data");
    fs::create_dir(&data).expect("there is room");
    fs::set_permissions(&data, fs::Permissions::from_mode(0o700)).expect("it is ours");
    fill(&disk.0.join("filler"));
    place.set("node.data_dir", data.to_str().expect("text"));
    place.start_in_vain().failed(2, &["node.data_dir", "the disk is full"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_member_below_its_reserve_accepts_deletes_from_peers() {
    let testbed = Testbed::clustered();
    let first = testbed.node("n1", &[]).await;
    for key in ["pushed", "z"] {
        first.client.put(&format!("/kv/{key}"), "x").await.expect(201);
    }
    let mut second = testbed.node("n2", &[&first]).await;
    crate::support::cluster::converged(&[&first, &second], SOON).await;
    second.stop().await;
    first.client.put("/kv/missed", "x").await.expect(201);
    first.client.delete("/kv/z").await.expect(200);
    second.place.set("storage.free_bytes_min", 1_i64 << 50);
    second.place.bear("the disk is almost full");
    second.place.bear("cannot sync with");
    let mut second = second.restart().await;
    let disappears = async |path| {
        eventually(SOON, "the delete arrives", async || {
            let read = second.client.get(path).await;
            ensure(read.status == 404, || read.text())
        })
        .await;
    };
    disappears("/kv/z").await;
    first.client.put("/kv/late", "x").await.expect(201);
    first.client.delete("/kv/pushed").await.expect(200);
    disappears("/kv/pushed").await;
    assert_eq!(second.client.get("/scan").await.json()["items"], json!([]));
    // A refused value must not count as seen, or the peer would now drop it.
    second.stop().await;
    second.place.set("storage.free_bytes_min", 0);
    let second = second.restart().await;
    crate::support::cluster::converged(&[&first, &second], SOON).await;
    second.reads("/kv/missed", "x").await;
    second.reads("/kv/late", "x").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_balancer_still_reaches_a_cluster_whose_disks_are_all_low() {
    let mut cluster = Testbed::clustered().cluster(3).await;
    cluster.nodes[0].init_quorum().await;
    for key in ["a", "strong/a"] {
        cluster.nodes[0].client.put(&format!("/kv/{key}"), "x").await.expect(201);
    }
    cluster.converged().await;
    for at in 0..3 {
        let node = &mut cluster.nodes[at];
        node.stop().await;
        node.place.set("storage.free_bytes_min", 1_i64 << 50);
        cluster.nodes.iter_mut().for_each(|node| node.place.bear("cannot sync with"));
        cluster.nodes[at].place.bear("the disk is almost full");
        cluster.replace(at, Node::restart).await;
        if at == 0 {
            is_full_and_readable(&cluster.nodes[0], "storage.free_bytes_min").await;
        }
    }
    for node in &cluster.nodes {
        eventually(SOON, "it passes for ready, and says what is wrong", async || {
            let [ready, _] = health(node).await;
            ensure(ready.0 == 200 && ready.1["unready"]["code"] == "storage_full", || {
                ready.1.to_string()
            })
        })
        .await;
        assert_eq!(node.client.metric("kvs_ready", &[]).await, 0);
    }
    for key in ["a", "strong/a"] {
        cluster.nodes[0].client.delete(&format!("/kv/{key}")).await.expect(200);
    }
}
