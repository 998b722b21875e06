//! `kvs export --from`, which reads a backup or a stopped node's directory.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use reqwest::Method;

use crate::support::client::noise;
use crate::support::command::{kvs, kvs_with};
use crate::support::{Node, Testbed};

/// Starts a node, and returns the path that its backup `monday` will have.
async fn node_with_backups(testbed: Testbed) -> (Node, String) {
    let dir = testbed.file("backups");
    (testbed.set("backup.dir", dir.as_str()).node("n1", &[]).await, format!("{dir}/monday"))
}

/// Reads all database files in a backup or data directory.
fn files(dir: impl AsRef<Path>) -> BTreeMap<PathBuf, Vec<u8>> {
    let database = kvs_store::rocks::database_dir(dir.as_ref()).expect("a database");
    let paths = fs::read_dir(database).expect("a directory").map(|file| file.unwrap().path());
    paths.map(|path| (path.clone(), fs::read(path).expect("a file"))).collect()
}

/// Flips a bit a third of the way into the largest file with this extension.
fn damage(dir: impl AsRef<Path>, extension: &str) {
    let found =
        files(dir).into_iter().filter(|(path, _)| path.extension() == Some(extension.as_ref()));
    let (path, mut bytes) = found.max_by_key(|(_, bytes)| bytes.len()).expect("such a file");
    let at = bytes.len() / 3;
    bytes[at] ^= 1;
    // The file may be a hard link into the node's own data.
    fs::remove_file(&path).expect("removed");
    fs::write(path, bytes).expect("written");
}

#[tokio::test]
async fn an_export_from_a_backup_undoes_a_delete() {
    let (mut node, backup) = node_with_backups(Testbed::alone()).await;
    let url = node.url().to_owned();
    let json = [("content-type", "application/json")];
    node.client.send(Method::PUT, "/kv/app/json", &json, "{\n}").await.expect(201);
    node.client.put("/kv/app/large?ttl=1h", noise(100_000, 1)).await.expect(201);
    for key in ["app", "app/gone", "app/text", "apple/x"] {
        kvs(["--url", &url, "put", key, "hello"]).expect(0);
    }
    node.client.delete("/kv/app/gone").await.expect(200);
    kvs(["--url", &url, "backup", "monday"]).expect(0);
    let before = files(&backup);
    let exported = kvs(["export", "--from", &backup, "app"]).expect(0);
    assert_eq!(exported.text(), kvs(["--url", &url, "export", "app"]).expect(0).text());
    assert!(files(&backup) == before, "the backup was modified");

    node.client.delete("/scan/app").await.expect(200);
    let imported = kvs_with(["--url", &url, "import", "-"], &exported.out).expect(0).text();
    assert!(imported.contains("imported 3 records"), "{imported}");
    assert_eq!(node.client.get("/kv/app/json").await.expect(200).text(), "{\n}");

    let restored = kvs(["restore", &backup, "--data-dir", &format!("{backup}-restored")]);
    let advice = format!("kvs export --from {backup} PREFIX | kvs import -");
    assert!(restored.expect(0).text().contains(&advice));

    let data = node.place.data_dir().display().to_string();
    kvs(["export", "--from", &data]).failed(2, &["in use", "kvs backup"]);
    kvs(["export", "--from", &format!("{data}/none")]).failed(2, &["not a kvs data directory"]);
    let all = kvs(["--url", &url, "export"]).expect(0).text();
    node.stop().await;
    assert_eq!(kvs(["export", "--from", &data]).expect(0).text(), all);
}

#[tokio::test]
#[ignore = "slow"]
async fn an_export_continues_past_a_damaged_block_and_fails() {
    const KEYS: usize = 300;
    let (node, backup) = node_with_backups(Testbed::alone()).await;
    for n in 0..KEYS {
        // Small enough to be stored in its record.
        node.client.put(&format!("/kv/k/{n:03}"), noise(500, n as u64)).await.expect(201);
    }
    // A restart moves the records from the log to a table.
    let node = node.kill_and_restart().await;
    kvs(["--url", node.url(), "backup", "monday"]).expect(0);
    damage(&backup, "sst");
    let exported = kvs(["export", "--from", &backup]).expect(1);
    assert!(exported.err.contains("cannot read the keys from `k/"), "{}", exported.err);
    assert!(exported.err.contains("the export is incomplete"), "{}", exported.err);
    let text = exported.text();
    assert!((KEYS - 10..KEYS).contains(&text.lines().count()), "{}", text.lines().count());
    assert!(text.lines().last().is_some_and(|line| line.contains("k/299")), "no end marker");
}

#[tokio::test]
#[ignore = "slow"]
async fn an_export_and_a_repair_lose_only_the_values_in_the_bad_sectors_of_a_blob_file() {
    const KEYS: usize = 100;
    let mut node = Testbed::alone().node("n1", &[]).await;
    for n in 0..KEYS {
        node.client.put(&format!("/kv/k/{n:03}"), noise(1000, n as u64)).await.expect(201);
    }
    node = node.kill_and_restart().await;
    node.stop().await;
    let data = node.place.data_dir().display().to_string();
    let mut all = files(&data).into_iter();
    let (path, mut bytes) = all.find(|it| it.0.extension() == Some("blob".as_ref())).unwrap();
    // Without its first sector, RocksDB rejects the whole file.
    for sector in [0, 10] {
        bytes[sector * 4096..][..4096].fill(0);
    }
    fs::write(path, bytes).expect("written");
    let exported = kvs(["export", "--from", &data]).expect(1).text().matches("\"k/").count();
    let repaired = kvs(["repair", "--data-dir", &data]);
    let kept = kvs(["export", "--from", &data]).expect(0).text().matches("\"k/").count();
    assert!((KEYS - 10..KEYS).contains(&kept), "{kept}: {}", repaired.err);
    assert_eq!(exported, kept);
}

#[tokio::test]
async fn an_export_from_a_backup_with_a_missing_file_fails() {
    let (node, backup) = node_with_backups(Testbed::alone()).await;
    node.client.put("/kv/a", "x").await.expect(201);
    kvs(["--url", node.url(), "backup", "monday"]).expect(0);
    // RocksDB opens a database without its logs and options, and does not notice the loss.
    for path in files(&backup).into_keys() {
        let name = path.file_name().expect("a name").to_string_lossy();
        if name.starts_with("OPTIONS") || path.extension() == Some("log".as_ref()) {
            fs::remove_file(&path).expect("removed");
        }
    }
    let exported = kvs(["export", "--from", &backup]).expect(1);
    assert!(exported.err.contains("values may be missing"), "{}", exported.err);
}

#[tokio::test]
#[ignore = "slow"]
async fn an_export_salvages_a_database_that_cannot_be_opened() {
    let mut node = Testbed::alone().node("n1", &[]).await;
    for n in 0..300 {
        node.client.put(&format!("/kv/k/{n:03}"), noise(1000, n)).await.expect(201);
    }
    node.kill();
    let data = node.place.data_dir().display().to_string();
    damage(&data, "log");
    let before = files(&data);
    let exported = kvs(["export", "--from", &data]).expect(1);
    assert!(files(&data) == before, "the directory was modified");
    assert!(exported.err.contains("values may be missing"), "{}", exported.err);
    let empty = Testbed::alone().node("n2", &[]).await;
    kvs_with(["--url", empty.url(), "import", "-"], &exported.out).expect(0);
    for key in ["/kv/k/000", "/kv/k/299"] {
        empty.client.get(key).await.expect(200);
    }
}
