//! A node that cannot start prints a one-line explanation, changes nothing and exits with 2.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::SystemTime;

use kvs_store::rocks::DATABASE_DIR;
use serde_json::json;

use crate::support::command::{Ended, kvs};
use crate::support::node::{Place, Surroundings};
use crate::support::{Node, SOON, Testbed};

/// Returns a stopped node with one value.
async fn filled(testbed: &Testbed) -> Node {
    let mut node = testbed.node("n1", &[]).await;
    node.client.put("/kv/kept", "value").await.expect(201);
    node.stop().await;
    node
}

async fn still_holds_its_value(node: Node) {
    let node = node.restart().await;
    assert_eq!(node.client.get("/kv/kept").await.expect(200).text(), "value");
    assert_eq!(node.client.cluster().await["keys"], json!(1));
}

fn check(place: &Place) -> Ended {
    kvs([OsStr::new("config"), OsStr::new("check"), place.config_file().as_os_str()])
}

#[tokio::test]
async fn an_invalid_configuration() {
    let testbed = Testbed::clustered();
    for (key, value, words) in [
        ("http.lsiten", "127.0.0.1:1".into(), ["unknown key", "http.lsiten", "`http.listen`"]),
        ("cas_enablet", true.into(), ["unknown key", "cas_enablet", "`cas_enabled`"]),
        ("revision_history_depth", 0.into(), ["revision_history_depth", "0", "100"]),
        ("http.listen", "0.0.0.0:0".into(), ["http.listen", "loopback", "http.insecure"]),
        ("http.listen", "nowhere".into(), ["http.listen", "`nowhere`", "nowhere:PORT"]),
        ("gossip.probe_period", "1y".into(), ["probe_period", "1y", "duration"]),
        ("gossip.probe_period", "1ms".into(), ["gossip.probe_period", "50ms", "range"]),
        ("gossip.seeds", vec!["host".to_owned()].into(), ["gossip.seeds", "host:port", "`host`"]),
        ("gossip.advertise", "0.0.0.0:1".into(), ["gossip.advertise", "wildcard", "specific"]),
        ("limits.value_bytes_max", 0.into(), ["limits.value_bytes_max", "0", "16777216"]),
        ("storage.durability", "never".into(), ["durability", "never", "sync"]),
        ("node.name", "a b".into(), ["node.name", "63", "letters"]),
        ("sync.push", "perhaps".into(), ["sync.push", "bool", "perhaps"]),
    ] {
        let value: toml::Value = value;
        let mut place = testbed.place("n1", &[]);
        place.set(key, value);
        place.start_in_vain().failed(2, &words);
        assert!(!place.data_dir().exists(), "{key}: nothing was made");
        check(&place).failed(2, &words);
    }
    let place = testbed.place("n1", &[]);
    fs::write(place.config_file(), "[node\n").expect("written");
    check(&place).failed(2, &["kvs.toml"]);
    let missing = ["serve", "--config", "/nonexistent/kvs.toml"];
    kvs(missing).failed(2, &["/nonexistent/kvs.toml", "cannot read"]);
}

#[tokio::test]
async fn a_port_that_is_in_use() {
    let testbed = Testbed::clustered();
    let tcp = TcpListener::bind("127.0.0.1:0").expect("a port");
    let udp = UdpSocket::bind("127.0.0.1:0").expect("a port");
    for (key, taken) in [
        ("http.listen", tcp.local_addr()),
        ("gossip.listen", udp.local_addr()),
        ("peer.listen", udp.local_addr()),
    ] {
        let taken = taken.expect("an address").to_string();
        let mut place = testbed.place("n1", &[]);
        place.set(key, taken.as_str());
        place.start_in_vain().failed(2, &[key, &taken, "cannot listen", "in use"]);
        assert!(!place.data_dir().exists(), "{key}: nothing was made");
    }
}

#[tokio::test]
async fn unusable_cluster_files() {
    let testbed = Testbed::clustered();
    let others = Testbed::clustered();
    testbed.certify("n1");
    testbed.certify("n2");
    others.certify("n1");
    fs::write(testbed.file("empty"), "").expect("written");
    fs::write(testbed.file("later"), "format = 2\nother = 1\n").expect("written");
    let none = testbed.file("none");
    for (key, file, words) in [
        ("gossip.key_file", none.clone(), ["gossip.key_file", "none", "kvs gossip-key new"]),
        ("gossip.key_file", testbed.file("empty"), ["gossip.key_file", "empty", "gossip-key new"]),
        (
            "gossip.key_file",
            testbed.file("later"),
            ["gossip.key_file", "format 2", "newer version"],
        ),
        ("peer.ca", none.clone(), ["cannot read", "none", "kvs cert ca"]),
        ("peer.cert", none.clone(), ["cannot read", "none", "kvs cert node n1"]),
        ("peer.key", none.clone(), ["cannot read", "none", "kvs cert node n1"]),
        ("peer.ca", testbed.file("empty"), ["empty", "no PEM certificate", "kvs cert ca"]),
        ("peer.ca", testbed.file("n2.pem"), ["n2.pem", "not a CA certificate", "ca.pem"]),
        ("peer.ca", others.file("ca.pem"), ["n1.pem", "not signed by", "kvs cert node n1"]),
        ("peer.cert", others.file("n1.pem"), ["n1-key.pem", "does not match", "kvs cert node n1"]),
        (
            "peer.key",
            testbed.file("n2-key.pem"),
            ["n2-key.pem", "does not match", "kvs cert node n1"],
        ),
        ("peer.key", testbed.file("n1.pem"), ["n1.pem", "private key", "kvs cert node n1"]),
    ] {
        let mut place = testbed.place("n1", &[]);
        place.set(key, file);
        place.start_in_vain().failed(2, &words);
        assert!(!place.data_dir().exists(), "{key}: nothing was made");
    }
    // The certificate is for a different name.
    let mut place = testbed.place("n1", &[]);
    place.set("peer.cert", testbed.file("n2.pem"));
    place.set("peer.key", testbed.file("n2-key.pem"));
    place.start_in_vain().failed(2, &["n2.pem", "does not list node.name `n1`"]);
}

#[tokio::test]
async fn a_directory_in_use_by_another_process() {
    let testbed = Testbed::alone();
    let node = testbed.node("n1", &[]).await;
    node.client.put("/kv/kept", "value").await.expect(201);
    let mut second = testbed.place("n2", &[]);
    let held = node.place.data_dir();
    second.set("node.data_dir", held.to_str().expect("text"));
    second.start_in_vain().failed(2, &["node.data_dir", "in use by another process"]);
    assert_eq!(node.client.get("/kv/kept").await.expect(200).text(), "value");
    node.client.put("/kv/kept", "value").await.expect(200);
}

/// Lists a directory's files with their mtimes and sizes.
fn listed(dir: &Path) -> BTreeMap<OsString, (SystemTime, u64)> {
    let entries = fs::read_dir(dir).expect("listed").map(|entry| entry.expect("an entry"));
    let found = entries.map(|entry| {
        let file = entry.metadata().expect("a file");
        (entry.file_name(), (file.modified().expect("a time"), file.len()))
    });
    found.collect()
}

#[tokio::test]
async fn a_directory_or_a_backup_of_another_format() {
    let node = filled(&Testbed::alone()).await;
    let data = node.place.data_dir();
    let words = ["another disk format", "run that version"];
    for name in ["db", "db-7", "db-99", "db-99.new"] {
        let (ours, other) = (data.join(DATABASE_DIR), data.join(name));
        fs::rename(&ours, &other).expect("renamed");
        let before = (listed(&data), listed(&other));
        node.place.start_in_vain().failed(2, &[&["node.data_dir"], &words[..]].concat());
        let verify = [OsStr::new("verify"), OsStr::new("--data-dir"), data.as_os_str()];
        kvs(verify).failed(2, &words);
        assert_eq!((listed(&data), listed(&other)), before, "nothing was changed");
        fs::rename(&other, &ours).expect("renamed");
    }
    fs::create_dir(data.join("db-99")).expect("a newer one beside ours");
    node.place.start_in_vain().failed(2, &words);
    fs::remove_dir(data.join("db-99")).expect("removed");
    let ours = data.join(DATABASE_DIR);
    fs::rename(&ours, ours.with_extension("new")).expect("an interrupted repair in our format");
    still_holds_its_value(node).await;
}

#[tokio::test]
async fn a_backup_in_place_of_the_data_directory() {
    let backups = tempfile::tempdir().expect("a directory");
    let testbed = Testbed::alone().set("backup.dir", backups.path().to_str().expect("UTF-8"));
    let mut node = testbed.node("n1", &[]).await;
    kvs(["--url", node.url(), "backup", "monday"]).expect(0);
    node.stop().await;
    let data = node.place.data_dir();
    fs::remove_dir_all(&data).expect("removed");
    std::os::unix::fs::symlink(backups.path().join("monday"), &data).expect("linked");
    let run = |command| kvs([OsStr::new(command), OsStr::new("--data-dir"), data.as_os_str()]);

    let words = ["is a backup", "kvs restore"];
    node.place.start_in_vain().failed(2, &words);
    run("repair").failed(2, &words);
    run("verify").expect(0);

    // Without its manifest it can be opened, and then no longer matches that manifest.
    let [manifest, hidden] = ["backup.json", "hidden"].map(|name| data.join(name));
    fs::rename(&manifest, &hidden).expect("renamed");
    run("repair").expect(0);
    fs::rename(&hidden, &manifest).expect("renamed");
    run("verify").failed(1, &["is damaged", "use another backup"]);
}

#[tokio::test]
async fn a_directory_of_another_cluster() {
    let testbed = Testbed::clustered();
    let mut node = filled(&testbed).await;
    let others = Testbed::clustered();
    node.place.set("gossip.key_file", others.file("secret"));
    let said = node.place.start_in_vain();
    said.failed(2, &["node.data_dir", "belongs to cluster", "gossip.key_file"]);
    node.place.set("gossip.key_file", testbed.file("secret"));
    still_holds_its_value(node).await;
}

#[tokio::test]
async fn a_path_that_is_no_directory_or_a_damaged_directory() {
    let testbed = Testbed::alone();
    let mut place = testbed.place("n1", &[]);
    let file = place.config_file().with_file_name("file");
    fs::write(&file, "x").expect("written");
    for dir in [file.clone(), file.join("below")] {
        place.set("node.data_dir", dir.to_str().expect("text"));
        place.start_in_vain().failed(2, &["node.data_dir", "file"]);
    }
    let node = filled(&testbed).await;
    let db = node.place.data_dir().join(DATABASE_DIR);
    let current = fs::read(db.join("CURRENT")).expect("it names the manifest");
    let manifest = String::from_utf8(current).expect("text");
    let manifest = db.join(manifest.trim());
    let good = fs::read(&manifest).expect("the manifest");
    let mut bad = good.clone();
    let middle = bad.len() / 2;
    bad[middle..].iter_mut().for_each(|byte| *byte ^= 0xff);
    fs::write(&manifest, bad).expect("damaged");
    // With its watermark, the node could prove that nothing is lost, and would repair itself.
    let mut files = fs::read_dir(&db).expect("a directory").map(|it| it.expect("a file").path());
    let watermark = files.find(|it| it.extension().is_some_and(|kind| kind == "witness"));
    let (watermark, hidden) = (watermark.expect("a witness"), db.with_file_name("hidden"));
    fs::rename(&watermark, &hidden).expect("removed");
    node.place.start_in_vain().failed(2, &["node.data_dir", "damaged", "kvs repair"]);
    fs::write(&manifest, good).and_then(|()| fs::rename(hidden, watermark)).expect("mended");
    still_holds_its_value(node).await;
}

#[tokio::test]
async fn files_that_the_node_may_not_use() {
    let mut node = filled(&Testbed::alone()).await;
    if rustix::process::geteuid().is_root() {
        // Without its capabilities, root is bound by permissions like any other user.
        node.place.surround(Surroundings::shell("exec setpriv --bounding-set=-all \"$@\""));
    }
    let (data, db) = (node.place.data_dir(), node.place.data_dir().join(DATABASE_DIR));
    for path in [data.clone(), db.join("CURRENT"), db] {
        let allowed = path.metadata().expect("it exists").permissions();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o000)).expect("it is ours");
        let refused = node.place.start_in_vain();
        fs::set_permissions(&path, allowed).expect("it is ours");
        refused.failed(2, &["Permission denied", "chown -R", data.to_str().expect("text")]);
    }
    still_holds_its_value(node).await;
}

#[tokio::test]
async fn a_node_that_was_alone_brings_its_data_into_a_cluster() {
    let alone = filled(&Testbed::alone()).await;
    let testbed = Testbed::clustered();
    let first = testbed.node("n2", &[]).await;
    first.client.put("/kv/other", "x").await.expect(201);
    let mut place = testbed.place("n1", &[&first]);
    let dir = alone.place.data_dir();
    place.set("node.data_dir", dir.to_str().expect("text"));
    let node = place.start().await;
    assert_eq!(node.id, alone.id, "the identity is that of the directory");
    crate::support::cluster::converged(&[&first, &node], SOON).await;
    assert_eq!(first.client.get("/kv/kept").await.expect(200).text(), "value");
    assert_eq!(node.client.get("/kv/other").await.expect(200).text(), "x");
}

#[test]
fn a_node_without_threads_says_which_limit_to_raise() {
    let mut place = Testbed::alone().place("n1", &[]);
    // `ulimit -u` does not bind root, but no system has the memory for such a stack.
    let environment = vec![("RUST_MIN_STACK".to_owned(), (1_u64 << 60).to_string())];
    place.surround(Surroundings { environment, ..Surroundings::default() });
    place.start_in_vain().failed(2, &["threads", "ulimit -u", "TasksMax"]);
    assert!(!place.data_dir().exists());
}
