//! This build reads the directories, the backup and the join string of every release.
//!
//! The cluster's secret and the site's key are made up of sevens, so the fixtures hold no secret.

use std::fs;
use std::path::Path;
use std::process::Command;

use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use reqwest::Method;
use serde_json::json;
use tempfile::TempDir;

mod shop;

use crate::support::command::{kvs, on};
use crate::support::node::{Place, copy_directory};
use crate::support::{Node, SOON, Testbed, cluster::converged, site};

const SEVENS: [u8; 32] = [7; 32];
const UUID: &str = "7c7f3f1e-62a4-4f0f-9f5e-0a4d5f3f6b11";
/// Nodes dial the addresses that they remember, so those must not be any other test's.
const ADDRESS: &str = "127.0.58.1:0";

fn members() -> Testbed {
    let members = Testbed::clustered().set("sync.serve_alone", true);
    let key = BASE64_STANDARD.encode(SEVENS);
    let secret = format!("format = 1\ngossip_key = \"{key}\"\nsecret = \"{key}\"\n");
    fs::write(members.file("secret"), secret).unwrap();
    members
}

fn shop(files: &Path) -> Place {
    let join_prefix = fs::read_to_string(files.join("join-prefix")).unwrap();
    site::place("shop", &format!("{join_prefix}{}", BASE64_URL_SAFE_NO_PAD.encode(SEVENS)))
}

fn large() -> String {
    "large ".repeat(100_000)
}

fn tar(dir: &Path, arguments: &[&str]) {
    assert!(Command::new("tar").arg("-C").arg(dir).args(arguments).status().unwrap().success());
}

async fn put_once(node: &Node, path: &str) {
    node.client.send(Method::PUT, path, &[("idempotency-key", UUID)], "first").await.expect(201);
}

/// Fills every family. The nodes are killed in the end, so that they leave write-ahead logs too.
async fn record(archive: &Path) {
    let files = tempfile::tempdir().unwrap();
    let members = members().set("backup.dir", files.path().to_str().unwrap());
    let members = members.set("gossip.listen", ADDRESS).set("peer.listen", ADDRESS);
    let mut n1 = members.node("n1", &[]).await;
    let mut n2 = members.node("n2", &[]).await;
    n1.client.put("/kv/contested", "lost").await.expect(201);
    n2.client.put("/kv/contested", "won").await.expect(201);
    n2.stop().await;
    let mut n2 = members.node("n2", &[&n1]).await;
    converged(&[&n1, &n2], SOON).await;
    on(&n1, &["quorum", "init", "n1"]).expect(0);
    for path in ["/kv/app/a", "/kv/strong/a"] {
        put_once(&n1, path).await;
        n1.client.put(path, "second").await.expect(200);
    }
    n1.client.put("/kv/app/large?ttl=30000d", large()).await.expect(201);
    n1.client.put("/kv/app/deleted", "x").await.expect(201);
    n1.client.delete("/kv/app/deleted").await.expect(200);

    let mut shop = add_shop(&n1, "app", files.path()).await;
    on(&n1, &["backup", "backup"]).expect(0);
    n1.client.put("/kv/late", "x").await.expect(201);
    n1.kill();
    n2.kill();
    shop.client.put("/kv/app/unsent", "x").await.expect(201);
    shop.kill();
    pack(files.path(), [&n1, &shop], archive);
}

/// Archives the `files`, with the data directories of a member and a site.
fn pack(files: &Path, [member, site]: [&Node; 2], archive: &Path) {
    copy_directory(&member.place.data_dir(), &files.join("member"));
    copy_directory(&site.place.data_dir(), &files.join("site"));
    // RocksDB's logs of its own doings name the paths of this machine.
    tar(files, &["--exclude=LOG*", "--numeric-owner", "-czf", archive.to_str().unwrap(), "."]);
}

fn unpack(archive: &Path) -> TempDir {
    let files = tempfile::tempdir().unwrap();
    tar(files.path(), &["--no-same-owner", "-xzf", archive.to_str().unwrap()]);
    files
}

/// Adds a site that may write `prefix`, and starts it. Saves the public part of its join string.
async fn add_shop(member: &Node, prefix: &str, files: &Path) -> Node {
    let key = kvs_cluster::peer::site_key(&SEVENS).to_string();
    let terms = json!({ "public_key": key, "write": [prefix] }).to_string();
    let added = member.client.put_json("/sites/shop", terms).await.expect(201).json();
    fs::write(files.join("join-prefix"), added["join_prefix"].as_str().unwrap()).unwrap();
    let shop = shop(files).start().await;
    site::settled(&shop).await;
    shop
}

/// The old CA's key is gone, so the site needs a new join string to deliver its writes.
fn rekeyed_shop(member: &Node) -> Place {
    site::place("shop", on(member, &["site", "rekey", "shop"]).expect(0).text().trim())
}

async fn has_the_shared_values(node: &Node) {
    node.reads("/kv/app/a", "second").await;
    node.reads("/kv/app/large", &large()).await;
    assert!(node.client.head("/kv/app/large").await.header("kvs-expires-at").is_some());
    node.client.get("/kv/app/deleted").await.expect(404);
    assert!(!node.log().contains("repair"), "{}", node.log());
}

async fn read(archive: &Path) {
    let files = unpack(archive);
    let path = |name: &str| files.path().join(name).to_str().unwrap().to_owned();
    kvs(["restore", &path("backup"), "--data-dir", &path("restored")]).expect(0);
    for name in ["member", "restored", "site", "backup"] {
        let exported = kvs(["export", "app", "--from", &path(name)]).expect(0).text();
        assert!(exported.contains("app/large"), "{name}");
        kvs(["verify", "--data-dir", &path(name)]).expect(0);
    }
    let restored = members().place("n1", &[]);
    let restored = start_in(restored, &path("restored")).await;
    has_the_shared_values(&restored).await;
    restored.reads("/kv/strong/a?consistency=local", "second").await;
    drop(restored);

    let n1 = start_in(members().place("n1", &[]), &path("member")).await;
    n1.reads("/kv/late", "x").await;
    n1.reads("/kv/strong/a", "second").await;
    n1.client.put("/kv/strong/a", "third").await.expect(200);
    put_once(&n1, "/kv/app/a").await;
    has_the_shared_values(&n1).await;
    n1.reads(&format!("/history/app/a?uuid={UUID}"), "first").await;
    assert_eq!(n1.client.get("/superseded").await.json()["items"][0]["lost"]["text"], "lost");

    let mut away = start_in(shop(files.path()), &path("site")).await;
    has_the_shared_values(&away).await;
    away.stop().await;
    let _back = start_in(rekeyed_shop(&n1), &path("site")).await;
    n1.reads("/kv/app/unsent", "x").await;
}

async fn start_in(mut place: Place, data_dir: &str) -> Node {
    place.set("node.data_dir", data_dir);
    // The other members are gone.
    place.set("sync.catch_up_wait", "0s");
    place.start().await
}

#[tokio::test]
async fn the_files_of_every_release_can_be_read() {
    let releases = fs::read_dir("tests/fixtures").unwrap().map(|entry| entry.unwrap().path());
    let releases: Vec<_> = releases.filter(|path| path.is_dir()).collect();
    assert!(!releases.is_empty());
    for release in releases {
        read(&release.join("files.tar.gz")).await;
        // Releases up to 0.5.0 have neither logs nor any of its other features.
        if release.join("shop.tar.gz").exists() {
            shop::read(&release.join("shop.tar.gz")).await;
        }
    }
}

/// The store's own tests kill the migration of the rows.
#[tokio::test]
async fn an_old_directory_is_renamed_whatever_was_interrupted() {
    let cases: [(&str, &[&str]); 5] = [
        ("db-8", &["db-8.partial", "db-8.new", "db-8.checkpoint"]),
        ("db-8.new", &[]),
        ("db-9", &[]),
        ("locked", &[]),
        ("repaired", &[]),
    ];
    for (name, leftovers) in cases {
        let files = unpack(Path::new("tests/fixtures/0.5.0/files.tar.gz"));
        let dir = files.path().join("member");
        let (old, path) = (dir.join("db-8"), dir.to_str().unwrap());
        let mut place = members().place("n1", &[]);
        place.set("node.data_dir", path);
        match name {
            "locked" => {
                let running = fs::File::open(&old).unwrap();
                running.lock().unwrap();
                place.start_in_vain().failed(2, &["in use"]);
                assert!(old.exists());
            }
            "repaired" => drop(kvs(["repair", "--data-dir", path]).expect(0)),
            name => fs::rename(&old, dir.join(name)).unwrap(),
        }
        leftovers.iter().for_each(|name| fs::create_dir(dir.join(name)).unwrap());
        let mut n1 = start_in(place, path).await;
        n1.reads("/kv/late", "x").await;
        let reports = n1.client.get("/superseded").await.json();
        assert_eq!(reports["items"][0]["lost"]["text"], "lost", "{name}");
        assert_eq!((reports["items"].get(1), &reports["truncated"]), (None, &json!(false)));
        n1.stop().await;
        assert!(dir.join("db-9").exists() && !old.exists(), "{name}");
        assert!(leftovers.iter().all(|name| !dir.join(name).exists()));
        kvs(["verify", "--data-dir", path]).expect(0);
    }
}

/// `tests/long.sh record` keeps what this writes.
#[tokio::test]
#[ignore = "slow"]
async fn this_build_reads_its_own_files() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = std::env::var_os("KVS_TEST_RECORD").map_or(scratch.path().to_owned(), Into::into);
    fs::create_dir_all(&dir).unwrap();
    record(&dir.join("files.tar.gz")).await;
    read(&dir.join("files.tar.gz")).await;
    shop::record(&dir.join("shop.tar.gz")).await;
    shop::read(&dir.join("shop.tar.gz")).await;
}
