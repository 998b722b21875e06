//! Damages the files of real nodes. The damage must be noticed, must never cost another node a
//! value, and must go away by itself or with the command that the node names.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use kvs_store::rocks::DATABASE_DIR;
use reqwest::Method;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;

use super::disk_faults::SmallDisk;
use crate::support::client::noise;
use crate::support::command::{Ended, kvs, on};
use crate::support::node::{Surroundings, copy_directory};
use crate::support::{Cluster, Node, SOON, Testbed, ensure, eventually, raw, sample, scale};

/// Large enough to be stored apart from its header.
const LARGE: usize = 20_000;

/// Writes `count` incompressible values of `bytes` each under `prefix`.
pub(super) async fn fill(node: &Node, prefix: &str, count: usize, bytes: usize) {
    let all = noise(count * bytes, 7);
    let put = |(n, value)| {
        let key = format!("{prefix}/{n:05}");
        json!({"put": {"key": key, "data_base64": BASE64_STANDARD.encode(value)}})
    };
    for puts in all.chunks(bytes).enumerate().map(put).collect::<Vec<_>>().chunks(100) {
        node.client.post_json("/txn", &json!({"success": puts})).await.expect(200);
    }
}

/// Writes to every family.
async fn fill_all_families(node: &Node, round: &str) {
    fill(node, &format!("small/{round}"), 300, 100).await;
    fill(node, &format!("large/{round}"), 5, LARGE).await;
    for n in 0..20_u128 {
        let id = uuid::Uuid::from_u128(rand::random()).to_string();
        let path = format!("/kv/busy/{}?ttl=1d", n % 4);
        let headers = [("idempotency-key", id.as_str())];
        assert!(node.client.send(Method::PUT, &path, &headers, id.clone()).await.status < 300);
    }
    node.client.delete(&format!("/kv/small/{round}/00001")).await.expect(200);
}

/// Returns every value with its version, one line each.
fn export(node: &Node) -> String {
    kvs(["--url", node.url(), "export"]).expect(0).text()
}

pub(super) fn database(node: &Node) -> PathBuf {
    node.place.data_dir().join(DATABASE_DIR)
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).expect("a directory");
    let mut files: Vec<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
    files.sort();
    files
}

fn size(file: &Path) -> u64 {
    file.metadata().expect("a file").len()
}

pub(super) fn largest(node: &Node, suffix: &str) -> PathBuf {
    let named = |file: &PathBuf| file.to_string_lossy().ends_with(suffix);
    let files = files(&database(node)).into_iter().filter(named);
    files.max_by_key(|file| size(file)).unwrap_or_else(|| panic!("no file ends in {suffix}"))
}

/// Returns the tables of a family, oldest first.
fn tables(node: &Node, family: &str) -> Vec<PathBuf> {
    let (dir, options) = (database(node), rocksdb::Options::default());
    let db = rocksdb::DB::open_cf_for_read_only(&options, &dir, [family], false);
    let all = db.and_then(|db| db.live_files()).expect("the database opens");
    let of_family = all.iter().filter(|file| file.column_family_name == family);
    let mut paths: Vec<_> = of_family.map(|it| dir.join(it.name.trim_start_matches('/'))).collect();
    paths.sort();
    paths
}

fn flip_bit(file: &Path, at: u64) {
    let file = File::options().read(true).write(true).open(file).expect("a file");
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).expect("a byte");
    file.write_all_at(&[byte[0] ^ 0x10], at).expect("it is written");
}

fn flip_middle(file: &Path) {
    flip_bit(file, size(file) / 2);
}

fn copy_over(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").arg(from.join(".")).arg(to).status();
    assert!(copied.expect("cp runs").success());
}

fn offline(node: &Node, command: &str) -> Ended {
    kvs([command, "--data-dir", node.place.data_dir().to_str().expect("text")])
}

/// Lets the node log errors, and start without becoming ready.
fn expect_damage(node: &mut Node) {
    node.place.bear(" ERROR ");
    node.place.surround(Surroundings { ready_in_log: true, ..Surroundings::default() });
}

async fn all_have(cluster: &Cluster, values: &str) {
    cluster.converged().await;
    for node in &cluster.nodes {
        assert!(export(node) == values, "{} has other values", node.place.name);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn an_old_copy_laid_over_the_directory_deletes_nothing() {
    // A clean stop empties the log, so only a crash leaves newer commits to replay.
    for crashes in [false, true] {
        let mut cluster = Testbed::clustered().cluster(3).await;
        let (data, copy) = (cluster.nodes[0].place.data_dir(), cluster.testbed.file("copy"));
        cluster.nodes[0].stop().await;
        copy_directory(&data, Path::new(&copy));
        cluster.replace(0, Node::restart).await;
        fill(&cluster.nodes[1], "v", 500, 10).await;
        cluster.converged().await;
        cluster.nodes[0].stop().await;
        cluster.replace(0, Node::restart).await;
        cluster.nodes[1].client.put("/kv/one-more", "x").await.expect(201);
        cluster.converged().await;
        let (values, node) = (export(&cluster.nodes[1]), &mut cluster.nodes[0]);
        if crashes {
            node.kill()
        } else {
            node.stop().await
        }
        copy_over(Path::new(&copy), &data);

        let verified = offline(node, "verify").expect(1);
        let said = verified.text() + &verified.err;
        assert!(said.contains("commits are missing") && said.contains("kvs repair"), "{said}");
        expect_damage(node);
        cluster.replace(0, Node::restart).await;
        cluster.nodes[0].logs(&["ERROR", "found damage"]).await;
        all_have(&cluster, &values).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_refused_start_leaves_the_files_that_a_repair_needs() {
    let mut node = Testbed::alone().node("n1", &[]).await;
    let (data, copy) = (node.place.data_dir(), node.place.dir.join("copy"));
    node.stop().await;
    copy_directory(&data, &copy);
    let mut node = node.restart().await;
    fill(&node, "v", 500, 10).await;
    node.stop().await;
    let mut node = node.restart().await;
    node.client.put("/kv/one-more", "x").await.expect(201);
    let values = export(&node);
    node.kill();
    copy_over(&copy, &data);
    // Otherwise the node could prove that nothing is lost.
    fs::remove_file(largest(&node, ".witness")).expect("it is deleted");
    node.place.start_in_vain().failed(2, &["commits are missing", "kvs repair"]);
    offline(&node, "repair").expect(0);
    assert!(export(&node.restart().await) == values);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_voter_without_its_log_and_its_watermark_is_damaged() {
    let mut cluster = Testbed::clustered().cluster(3).await;
    cluster.nodes[0].init_quorum().await;
    cluster.nodes[0].sees_all_vote().await;
    // This moves its id and its seat out of the log.
    cluster.replace(0, Node::kill_and_restart).await;
    let node = &mut cluster.nodes[0];
    node.sees_all_vote().await;
    node.client.put("/kv/strong/a", "new").await.expect(201);
    node.kill();
    for suffix in [".log", ".witness"] {
        fs::remove_file(largest(node, suffix)).expect("it is deleted");
    }
    offline(node, "verify").failed(1, &[".witness file is missing", "kvs repair"]);
    let id = node.id.clone();
    expect_damage(node);
    cluster.replace(0, Node::restart).await;
    cluster.nodes[0].reads("/kv/strong/a", "new").await;
    assert_ne!(cluster.nodes[0].id, id, "it has forgotten votes that it cast under that id");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_running_node_never_adopts_another_directory() {
    let mut cluster = Testbed::clustered().cluster(2).await;
    let data = cluster.nodes[1].place.data_dir();
    let [copy, own] = ["copy", "own"].map(|name| data.with_file_name(name));
    cluster.nodes[1].stop().await;
    copy_directory(&data, &copy);
    expect_damage(&mut cluster.nodes[1]);
    cluster.replace(1, Node::restart).await;
    fill(&cluster.nodes[0], "v", 600, 10).await;
    cluster.converged().await;
    let (values, node) = (export(&cluster.nodes[0]), &cluster.nodes[1]);

    fs::rename(&data, &own).and_then(|()| fs::rename(&copy, &data)).expect("it is replaced");
    node.logs(&["ERROR", "not the directory that was opened"]).await;
    cluster.nodes[0].cannot_sync_with(node, "storage failed").await;
    assert!(node.client.get("/health/ready").await.expect(503).text().contains("replaced"));
    assert!(!node.log().contains("open again"), "{}", node.log());
    fs::rename(&data, &copy).and_then(|()| fs::rename(&own, &data)).expect("it is put back");
    node.serves().await;
    all_have(&cluster, &values).await;
}

/// Reads all files below `dir`.
pub(super) fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let read = |path: PathBuf| match fs::read(&path) {
        Ok(bytes) => BTreeMap::from([(path, bytes)]),
        Err(_) => contents(&path),
    };
    files(dir).into_iter().flat_map(read).collect()
}

/// Renaming has the same effect on paths as mounting the real disk late.
#[tokio::test]
#[ignore = "slow"]
async fn a_node_never_changes_a_directory_that_it_did_not_open() {
    let mut place = Testbed::alone().set("audit.enabled", true).place("n1", &[]);
    let data = place.data_dir();
    place.set("backup.dir", data.join("backups").to_str().expect("text"));
    let [good, hidden] = ["good", "hidden"].map(|name| data.with_file_name(name));
    let mut node = place.start().await;
    fill_all_families(&node, "good").await;
    node.stop().await;
    let before = contents(&data);
    fs::rename(&data, &good).expect("it is moved");

    expect_damage(&mut node);
    let mut node = node.restart().await;
    node.client.put("/kv/hidden", "x").await.expect(201);
    fs::rename(&data, &hidden).and_then(|()| fs::rename(&good, &data)).expect("it is replaced");
    node.logs(&["ERROR", "not the directory that was opened"]).await;
    assert_ne!(kvs(["--url", node.url(), "backup"]).code, 0);
    node.stop().await;
    let after = contents(&data);
    assert!(after == before, "{:#?} became {:#?}", before.keys(), after.keys());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_clean_stop_leaves_nothing_in_the_log() {
    let mut node = Testbed::alone().set("storage.durability", "os").node("n1", &[]).await;
    fill(&node, "v", 500, 100).await;
    node.stop().await;
    assert_eq!(size(&largest(&node, ".log")), 0);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_log_that_is_rotated_under_an_idle_node_is_replaced() {
    let mut node = Testbed::alone().node("n1", &[]).await;
    expect_damage(&mut node);
    fill(&node, "v", 100, 10).await;
    let log = largest(&node, ".log");
    fs::rename(&log, log.with_extension("log.1")).expect("it is renamed");
    File::create(log).expect("it is created");
    node.logs(&["ERROR", "the write-ahead log was deleted, renamed or truncated"]).await;
    node.client.put("/kv/later", "x").await.expect(201);
    let values = export(&node);
    assert!(export(&node.kill_and_restart().await) == values);
}

/// Each case names the damage, and how many of the 1,005 values a repair must keep.
#[tokio::test]
#[ignore = "slow"]
async fn a_standalone_node_that_lost_data_does_not_start_until_it_is_repaired() {
    type Case = (&'static str, fn(&Node), u64);
    let cases: [Case; 4] = [
        ("a bit in the log", |node| flip_middle(&largest(node, ".log")), 805),
        ("no log", |node| fs::remove_file(largest(node, ".log")).unwrap(), 505),
        ("a bit in a table", |node| flip_middle(&tables(node, "records")[0]), 960),
        ("no table", |node| fs::remove_file(&tables(node, "records")[0]).unwrap(), 500),
    ];
    for (what, damage, kept) in cases {
        let mut node = Testbed::alone().node("n1", &[]).await;
        fill(&node, "in/a/table", 500, 100).await;
        fill(&node, "in/a/blob", 5, LARGE).await;
        node.stop().await;
        let mut node = node.restart().await;
        fill(&node, "in/the/log", 500, 100).await;
        let values = export(&node);
        node.kill();
        damage(&node);

        assert_ne!(offline(&node, "verify").code, 0, "{what}");
        let refused = node.place.start_in_vain().expect(2).err;
        assert!(refused.contains("kvs repair --data-dir"), "{what}: {refused}");
        // This is the way out if there is no room for a repair.
        let saved = kvs(["export", "--from", node.place.data_dir().to_str().expect("text")]);
        let saved = saved.expect(1).text().lines().count() as u64;
        assert!(saved >= kept.min(500), "{what}: {saved} values");
        let said = offline(&node, "repair").expect(0).text();
        assert!(
            said.contains("could not read") || said.contains("may be missing"),
            "{what}: {said}"
        );
        assert!(database(&node).with_extension("damaged").is_dir(), "{what}");
        offline(&node, "verify").expect(0);
        let node = node.restart().await;
        let left = export(&node);
        assert!(left.lines().count() as u64 >= kept, "{what}: {} values", left.lines().count());
        assert!(
            left.lines().all(|line| values.contains(line) || line.contains("\"end\"")),
            "{what}"
        );
    }
}

pub(super) fn manifest(node: &Node) -> PathBuf {
    let current = fs::read_to_string(database(node).join("CURRENT")).expect("a file");
    database(node).join(current.trim())
}

fn truncate(file: &Path) {
    let opened = File::options().write(true).open(file).expect("a file");
    opened.set_len(size(file) / 2).expect("it is truncated");
}

/// A node that restarts after a repair closes its connections, so this allows for that.
async fn is_ready(node: &Node) -> Result<(), String> {
    let ready = node.client.try_send(Method::GET, "/health/ready", &[], "").await;
    let ready = ready.map_err(|error| error.to_string())?;
    ensure(ready.status == 200, || ready.text())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_running_member_heals_by_itself() {
    let mut cluster = Testbed::clustered().set("storage.cache_bytes", 1 << 20).cluster(2).await;
    fill(&cluster.nodes[0], "small", 8_000, 500).await;
    fill(&cluster.nodes[0], "large", 100, LARGE).await;
    cluster.converged().await;
    cluster.nodes[1].stop().await;
    expect_damage(&mut cluster.nodes[1]);
    cluster.replace(1, Node::restart).await;
    let values = export(&cluster.nodes[0]);
    for round in 1..=2 {
        let node = &cluster.nodes[1];
        flip_middle(&if round == 1 { largest(node, ".blob") } else { largest(node, ".sst") });
        eventually(SOON, "it has healed", async || {
            let exported = kvs(["--url", node.url(), "export"]);
            assert!(exported.code != 0 || exported.text() == values, "an error, not an absence");
            let repairs = node.log().matches("forgets its context").count();
            ensure(exported.code == 0 && repairs == round, || exported.err.clone())?;
            is_ready(node).await
        })
        .await;
        assert!(export(&cluster.nodes[0]) == values, "the peer has lost values");
    }
    let kept = [database(&cluster.nodes[1]), database(&cluster.nodes[1]).with_extension("damaged")];
    assert_eq!(files(&cluster.nodes[1].place.data_dir()), kept);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_signal_during_the_restart_after_a_repair_stops_the_node_in_order() {
    let testbed = Testbed::clustered().set("limits.shutdown_wait", "1h");
    let mut cluster = testbed.set("limits.request_timeout", "1h").cluster(2).await;
    fill(&cluster.nodes[0], "large", 20, LARGE).await;
    cluster.converged().await;
    cluster.nodes[1].stop().await;
    expect_damage(&mut cluster.nodes[1]);
    cluster.replace(1, Node::restart).await;
    let node = &mut cluster.nodes[1];
    let mut slow = raw::begin_put(node.http, "/kv/slow", 1).await;
    flip_middle(&largest(node, ".blob"));
    eventually(SOON, "it restarts", async || {
        kvs(["--url", node.url(), "export"]);
        ensure(node.log().contains("restarting with the repaired"), || node.log())
    })
    .await;

    let stops = node.log().matches("a second signal").count();
    node.signal("TERM");
    eventually(SOON, "it takes the signal as the first", async || {
        ensure(node.log().matches("a second signal").count() > stops, || node.log())
    })
    .await;
    slow.write_all(b"x").await.expect("it still listens");
    let answer = raw::read_all(&mut slow).await;
    let answer = String::from_utf8_lossy(&answer);
    assert!(answer.contains("HTTP/1.1 500"), "it is refused, not cut off: {answer}");
    assert!(answer.contains("nothing was written"), "{answer}");
    assert_eq!(node.ended(SOON).await, 0);
}

#[tokio::test]
#[ignore = "slow"]
async fn one_flipped_bit_costs_a_cut_off_voter_only_that_key_until_a_peer_returns() {
    let mut cluster = Testbed::clustered().cluster(2).await;
    on(&cluster.nodes[0], &["quorum", "init", "n1"]).expect(0);
    cluster.nodes[0].client.put("/kv/strong/a", "kept").await.expect(201);
    fill(&cluster.nodes[0], "large", 5, LARGE).await;
    cluster.converged().await;
    for node in &mut cluster.nodes {
        node.place.bear("cannot sync with");
        node.stop().await;
    }
    flip_middle(&largest(&cluster.nodes[0], ".blob"));
    expect_damage(&mut cluster.nodes[0]);
    let id = cluster.nodes[0].id.clone();
    cluster.replace(0, Node::restart).await;
    let voter = &cluster.nodes[0];
    voter.logs(&["ERROR", "the value of `large/00002`"]).await;
    voter.client.get("/kv/large/00002").await.expect(500);
    voter.client.get("/kv/large/00001").await.expect(200);
    voter.client.put("/kv/meanwhile", "x").await.expect(201);
    voter.client.put("/kv/strong/b", "x").await.expect(201);
    assert_eq!(voter.client.metric("kvs_storage_damaged", &[]).await, 1);
    assert!(on(voter, &["status"]).text().contains("until this node reaches a peer"));

    cluster.replace(1, Node::restart).await;
    let voter = &cluster.nodes[0];
    voter.logs(&["ERROR", "lost records but no votes"]).await;
    eventually(SOON, "the value is back", async || {
        let read = voter.client.try_send(Method::GET, "/kv/large/00002", &[], "").await;
        ensure(read.is_ok_and(|read| read.status == 200), || voter.log())
    })
    .await;
    assert_eq!(voter.client.cluster().await["node"]["id"], id);
    cluster.nodes[1].reads("/kv/strong/a", "kept").await;
    cluster.nodes[1].reads("/kv/meanwhile", "x").await;
}

/// The disk is as large as "Sizing" in OPERATE.md says, but for a smaller reserve.
#[tokio::test]
#[ignore = "slow"]
async fn a_disk_of_the_size_that_the_guide_gives_has_room_for_a_repair() {
    const DATA_MIB: u32 = 64;
    let guide = include_str!("../../../deploy/docs/OPERATE.md");
    let factor = guide.split_once("** plan for ").and_then(|(_, rest)| rest.split_once(" times"));
    let factor: u32 = factor.and_then(|(number, _)| number.parse().ok()).expect("a factor");
    let mut place = Testbed::alone().place("n1", &[]);
    let Ok(disk) = SmallDisk::new(place.dir.join("disk"), factor * DATA_MIB + 16) else { return };
    let data = disk.0.join("data").to_str().expect("text").to_owned();
    place.set("node.data_dir", data.as_str());
    place.set("storage.free_bytes_min", 16_i64 << 20);
    let mut node = place.start().await;
    for batch in 0..DATA_MIB {
        node.client.put(&format!("/kv/{batch}"), noise(1 << 20, batch.into())).await.expect(201);
    }
    node.stop().await;
    kvs(["repair", "--data-dir", &data]).expect(0);
    node.restart().await.client.put("/kv/after", "x").await.expect(201);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_running_standalone_node_leaves_a_loss_to_its_operator() {
    let mut node = Testbed::alone().node("n1", &[]).await;
    fill(&node, "large", 5, LARGE).await;
    node.stop().await;
    flip_middle(&largest(&node, ".blob"));
    expect_damage(&mut node);
    let node = node.restart().await;
    node.logs(&["ERROR", "the value of `large/00002`", "kvs repair"]).await;
    assert!(node.client.get("/health/ready").await.expect(503).text().contains("kvs repair"));
    assert_eq!(node.client.metric("kvs_storage_damaged", &[]).await, 1);
    node.client.get("/kv/large/00001").await.expect(200);
    node.client.get("/kv/large/00002").await.expect(500);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_that_can_prove_that_it_lost_nothing_keeps_its_id() {
    let cases: [fn(&Node); 3] = [
        |node| fs::write(largest(node, "CURRENT"), "").unwrap(),
        |node| flip_middle(&manifest(node)),
        |node| truncate(&manifest(node)),
    ];
    let mut node = Testbed::alone().node("n1", &[]).await;
    expect_damage(&mut node);
    for (case, damage) in cases.into_iter().enumerate() {
        fill_all_families(&node, &case.to_string()).await;
        node.client.put(&format!("/kv/strong/{case}"), "x").await.expect(201);
        let (values, id) = (export(&node), node.id.clone());
        node.kill();
        damage(&node);
        node = node.restart().await;
        assert!((&node.id, export(&node)) == (&id, values), "{case}");
    }
    assert!(node.log().contains("rebuilt the database"));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_rebuilds_everything_but_its_records_by_itself() {
    for family in ["feed", "history", "requests", "expiry", "tombstones"] {
        let mut node = Testbed::alone().node("n1", &[]).await;
        fill_all_families(&node, "first").await;
        let (values, id) = (export(&node), node.id.clone());
        node.stop().await;
        flip_bit(&tables(&node, family)[0], 10);
        assert_ne!(offline(&node, "verify").code, 0, "{family}");

        expect_damage(&mut node);
        let mut node = node.restart().await;
        node.logs(&["ERROR", "rebuilt the database"]).await;
        node.serves().await;
        assert_eq!((&node.id, export(&node)), (&id, values), "{family}");
        fill_all_families(&node, "second").await;
        node.stop().await;
        offline(&node, "verify").expect(0);
        assert_eq!(files(&node.place.data_dir()), [database(&node)], "{family}");
    }
}

/// Applies one kind of damage, and returns whether it was possible.
fn damage_file(kind: &str, file: &Path, older: &Path) -> bool {
    match kind {
        "deleted" => fs::remove_file(file).expect("it is deleted"),
        "truncated" if size(file) > 0 => truncate(file),
        // Only the long run tries places that it has not tried before.
        "flipped" if size(file) > 0 && scale() == 1 => flip_bit(file, size(file) / 2),
        "flipped" if size(file) > 0 => flip_bit(file, rand::random_range(0..size(file))),
        "older" => {
            // RocksDB numbers most files, so the older self is the earlier one of the same kind.
            let kind_of = |file: &Path| {
                let name = file.file_name().unwrap_or_default().to_string_lossy();
                name.replace(|c: char| c.is_ascii_digit(), "")
            };
            let same = older.join(file.file_name().unwrap_or_default());
            let mut earlier = files(older).into_iter().filter(|it| kind_of(it) == kind_of(file));
            let old = if same.exists() { Some(same) } else { earlier.next_back() };
            let Some(old) = old.filter(|old| fs::read(old).ok() != fs::read(file).ok()) else {
                return false;
            };
            fs::copy(old, file).expect("it is copied");
        }
        _ => return false,
    }
    true
}

/// Starts the damaged last node. Returns how it recovered.
async fn recovers(cluster: &mut Cluster, values: &str) -> &'static str {
    let logged = cluster.nodes[2].log().len();
    cluster.replace(2, Node::restart).await;
    eventually(SOON, "it has all values", async || {
        let node = &cluster.nodes[2];
        is_ready(node).await?;
        let exported = kvs(["--url", node.url(), "export"]);
        ensure(exported.code == 0 && exported.text() == values, || exported.err.clone())
    })
    .await;
    cluster.nodes[2].stop().await;
    // The node may have been stopped before it came across the damage.
    let needs_command = offline(&cluster.nodes[2], "verify").code != 0;
    if needs_command {
        offline(&cluster.nodes[2], "repair").expect(0);
        offline(&cluster.nodes[2], "verify").expect(0);
    }
    cluster.replace(2, Node::restart).await;
    all_have(cluster, values).await;
    cluster.nodes[2].stop().await;
    match &cluster.nodes[2].log()[logged..] {
        _ if needs_command => "kvs repair",
        log if log.contains("forgets its context") => "forgot its context",
        log if log.contains("takes a new id") => "took a new id",
        log if log.contains("rebuilt the database") => "rebuilt",
        _ => "unharmed",
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn any_file_of_a_member_can_be_damaged() {
    let mut cluster = Testbed::clustered().cluster(3).await;
    expect_damage(&mut cluster.nodes[2]);
    let dir = database(&cluster.nodes[2]);
    let saved = ["older", "killed", "stopped"].map(|name| dir.with_file_name(name));
    for (round, copy) in saved.iter().enumerate() {
        fill_all_families(&cluster.nodes[2], &format!("own/{round}")).await;
        fill_all_families(&cluster.nodes[0], &format!("other/{round}")).await;
        cluster.converged().await;
        let node = &mut cluster.nodes[2];
        if copy.ends_with("stopped") {
            node.stop().await
        } else {
            node.kill()
        }
        copy_directory(&dir, copy);
        cluster.replace(2, Node::restart).await;
    }
    cluster.converged().await;
    cluster.nodes[2].stop().await;
    let values = export(&cluster.nodes[0]);

    let mut cases = Vec::new();
    for sound in &saved[1..] {
        for file in files(sound) {
            let kinds = ["deleted", "truncated", "flipped", "older"];
            cases.extend(kinds.map(|kind| (sound, file.file_name().unwrap().to_owned(), kind)));
        }
    }
    let mut outcomes = BTreeMap::<_, u32>::new();
    // Only the long run has time for many cases.
    let cases = if scale() == 1 { cases.into_iter().step_by(19).collect() } else { sample(cases) };
    for (sound, name, kind) in cases {
        for old in files(&cluster.nodes[2].place.data_dir()).iter().filter(|it| !saved.contains(it))
        {
            fs::remove_dir_all(old).expect("it is removed");
        }
        copy_directory(sound, &dir);
        if damage_file(kind, &dir.join(&name), &saved[0]) {
            print!("{}, {} {kind}: ", sound.file_name().unwrap().display(), name.display());
            let outcome = recovers(&mut cluster, &values).await;
            println!("{outcome}");
            *outcomes.entry(outcome).or_default() += 1;
        }
    }
    println!("{} cases: {outcomes:?}", outcomes.values().sum::<u32>());
    assert!(outcomes.contains_key("forgot its context"), "{outcomes:?}");
}
