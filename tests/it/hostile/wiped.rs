//! A thief finds nothing in a site's files of the prefixes that were taken from it.

use std::fs;

use bytes::Bytes;
use serde_json::json;

use crate::support::client::noise;
use crate::support::command::{kvs, on};
use crate::support::{Node, SOON, Testbed, ensure, eventually, site};

/// Inline, in a blob file, and sent in parts.
const SIZES: [usize; 3] = [200, 20_000, 1 << 20];
/// Nothing in it repeats, so it does not compress.
const PASSWORD: &str = "q7Zr2LmX9vTb4KcW8nHs3JdY6gPf1AeU5oNi0RwE";

/// Counts the `values` that have a piece in one of the node's files.
fn count_on_disk(node: &Node, values: &[Bytes]) -> usize {
    let entries = walkdir::WalkDir::new(node.place.data_dir()).into_iter().flatten();
    let files: Vec<_> = entries.filter_map(|entry| fs::read(entry.path()).ok()).collect();
    let is_there = |value: &&Bytes| {
        let piece = &value[8..32];
        files
            .iter()
            .any(|file| file.windows(piece.len()).any(|it| it[0] == piece[0] && it == piece))
    };
    values.iter().filter(is_there).count()
}

/// Writes a value of each size under `prefix`, and waits until the site has them.
async fn publish(hub: &Node, shop: &Node, prefix: &str, seed: u64) -> Vec<Bytes> {
    let mut values = Vec::new();
    for size in SIZES {
        let (path, value) = (format!("/kv/{prefix}/{size}"), noise(size, seed + size as u64));
        assert!(hub.client.put(&path, value.clone()).await.status < 300);
        eventually(SOON, "the site has the value", async || {
            ensure(shop.client.get(&path).await.body == value, || path.clone())
        })
        .await;
        values.push(value);
    }
    values
}

async fn narrow(crashes: bool) {
    let mut hub = Testbed::clustered().node("n1", &[]).await;
    let mut shop = site::start(&hub, "shop", &["--read", "taken", "--write", "kept"]).await;
    // Values that stay share their files with the others, and a restart moves all out of the log.
    let kept = publish(&hub, &shop, "kept", 1).await;
    let mut taken = publish(&hub, &shop, "taken", 2).await;
    shop.stop().await;
    let mut shop = shop.restart().await;
    taken.extend(publish(&hub, &shop, "taken", 3).await);
    // The site remembers its response to this transaction.
    hub.client.put("/kv/taken/password", PASSWORD).await.expect(201);
    shop.reads("/kv/taken/password", PASSWORD).await;
    let success =
        json!([{"get": {"key": "taken/password"}}, {"put": {"key": "kept/a", "data": 1}}]);
    let txn = json!({"uuid": uuid::Uuid::from_u128(7), "success": success});
    let first = shop.client.post_json("/txn", &txn).await.expect(200);
    assert!(first.text().contains(PASSWORD), "{}", first.text());
    taken.push(PASSWORD.into());
    assert_eq!(count_on_disk(&shop, &taken), taken.len());

    on(&hub, &["site", "set", "shop", "--read", "other", "--write", "kept"]).expect(0);
    eventually(SOON, "the site has dropped the prefix", async || {
        let cluster = shop.client.cluster().await;
        ensure(cluster["keys"] == SIZES.len() + 1, || cluster.to_string())
    })
    .await;
    if crashes {
        shop.kill();
        hub.stop().await;
        shop = shop.restart().await;
    }
    eventually(SOON, "the values are gone", async || {
        let left = count_on_disk(&shop, &taken);
        ensure(left == 0, || format!("{left} are left"))
    })
    .await;
    for (size, value) in SIZES.iter().zip(kept) {
        assert!(shop.client.get(&format!("/kv/kept/{size}")).await.expect(200).body == value);
    }
    shop.stop().await;
    assert!(!shop.log().contains("cannot wipe"));
    assert_eq!(count_on_disk(&shop, &taken), 0);
    kvs(["verify", "--data-dir", shop.place.data_dir().to_str().unwrap()]).expect(0);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_prefix_that_leaves_a_site_leaves_its_files() {
    narrow(false).await;
}

#[tokio::test]
async fn the_base_of_a_report_leaves_a_site_with_its_prefix() {
    let mut hub = Testbed::clustered().node("n1", &[]).await;
    let mut shop = site::start(&hub, "shop", &["--write", "taken", "--write", "kept"]).await;
    let bases = [("/kv/kept/a", "before"), ("/kv/taken/a", PASSWORD)];
    for (path, base) in bases {
        hub.client.put(path, base).await.expect(201);
        shop.reads(path, base).await;
    }
    hub.stop().await;
    for (path, _) in bases {
        shop.client.put(path, "lost").await.expect(200);
    }
    shop.stop().await;
    let hub = hub.restart().await;
    hub.serves().await;
    for (path, _) in bases {
        hub.client.put(path, "won").await.expect(200);
    }
    let shop = shop.restart().await;
    let has_bases = async |expected: serde_json::Value| {
        eventually(SOON, "the reports have these bases", async || {
            let page = hub.client.get("/superseded").await.json();
            let items = page["items"].as_array().into_iter().flatten();
            let base = |it: &serde_json::Value| json!([it["lost"]["text"], it["base"]["text"]]);
            let found: serde_json::Map<_, _> =
                items.map(|it| (it["key"].as_str().unwrap().to_owned(), base(it))).collect();
            ensure(json!(found) == expected, || page.to_string())
        })
        .await;
    };
    has_bases(json!({ "kept/a": ["lost", "before"], "taken/a": ["lost", PASSWORD] })).await;

    on(&hub, &["site", "set", "shop", "--write", "kept"]).expect(0);
    has_bases(json!({ "kept/a": ["lost", "before"], "taken/a": ["lost", null] })).await;
    eventually(SOON, "the base is gone", async || {
        ensure(count_on_disk(&shop, &[PASSWORD.into()]) == 0, || "it is on the disk".to_owned())
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_site_finishes_a_wipe_after_a_crash_and_without_its_hub() {
    narrow(true).await;
}
