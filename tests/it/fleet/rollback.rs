//! `kvs revert` on the files of an apply.

use std::fs;

use serde_json::json;

use crate::cli::revert::moment;
use crate::support::client::text;
use crate::support::command::{Ended, mode, on};
use crate::support::fleet::{Files, Source, read_files};
use crate::support::{Node, Testbed, site};

fn revert(node: &Node, prefix: &str, time: &str, options: &[&str]) -> Ended {
    on(node, &[&["revert", prefix, "--to", time, "--yes"], options].concat())
}

/// Returns the directory of a new follower of `prefix`, and its files.
fn follow(node: &Node, prefix: &str) -> (Source, Files) {
    let shop = Source::new(&[]);
    on(node, &["follow", prefix, &shop.path("out"), "--once"]).expect(0);
    let files = read_files(shop.path("out/current").as_ref()).unwrap();
    (shop, files)
}

#[tokio::test]
async fn the_files_go_back_as_a_new_apply_from_above_below_or_at_their_prefix() {
    let node = Testbed::alone().node("n1", &[]).await;
    let old = Source::new(&[("run", "1"), ("secret", "hush"), ("sub/a", "1"), ("sub/gone", "1")]);
    old.set_mode("run", 0o755);
    old.set_mode("secret", 0o600);
    old.apply_to(&node, "config/app", &["--label", "one"]).expect(0);
    node.client.put("/kv/config/plain", "1").await.expect(201);
    let time = moment(&node).await;
    let new = Source::new(&[("run", "2"), ("secret", "2"), ("sub/a", "2"), ("sub/new", "2")]);
    let head = async || node.client.get("/rollout/config/app").await.json()["manifest"].take();

    for prefix in ["config/app", "config"] {
        new.apply_to(&node, "config/app", &["--label", "two"]).expect(0);
        node.client.put("/kv/config/plain", "2").await.expect(200);
        let shown = revert(&node, prefix, &time, &[]).expect(0).text();
        assert!(shown.contains("  +1") && !shown.contains("hush"), "{shown}");
        let (shop, files) = follow(&node, "config/app");
        assert_eq!((files, &head().await["label"]), (old.files(), &json!("one")));
        let mode_of = |name| mode(shop.path(&format!("out/current/{name}")).as_ref());
        assert_eq!([mode_of("run") & 0o100, mode_of("secret") & 0o044], [0o100, 0]);
    }
    node.reads("/kv/config/plain", "1").await;
    let applied = head().await;
    assert!(revert(&node, "config", &time, &[]).expect(0).text().contains("nothing to revert"));
    assert_eq!(head().await, applied);

    new.apply_to(&node, "config/app", &[]).expect(0);
    node.client.put("/kv/config/app/theirs", "x").await.expect(201);
    revert(&node, "config/app/sub", &time, &[]).expect(0);
    fs::remove_file(new.path("sub/new")).unwrap();
    new.write("sub/a", "1");
    new.write("sub/gone", "1");
    assert_eq!(follow(&node, "config/app").1, new.files());
    node.reads("/kv/config/app/theirs", "x").await;

    on(&node, &["del", "--prefix", "config"]).expect(0);
    revert(&node, "config", &time, &[]).expect(0);
    assert_eq!(follow(&node, "config/app").1, old.files());
}

#[tokio::test]
async fn restoring_one_file_is_refused_with_the_command_that_works() {
    let node = Testbed::alone().node("n1", &[]).await;
    let old = Source::new(&[("a", "1"), ("z", "1")]);
    old.apply(&node, &[]).expect(0);
    let uuid = node.client.get("/kv/app/a?format=envelope").await.uuid();
    Source::new(&[("a", "2")]).apply(&node, &[]).expect(0);
    let refusal = on(&node, &["history", "app/a", "--restore", &uuid]).failed(1, &["kvs revert"]);
    node.reads("/kv/app/a", "2").await;
    let advice = refusal.err.split('`').nth(1).unwrap().split(' ').skip(1);
    on(&node, &advice.chain(["--yes"]).collect::<Vec<_>>()).expect(0);
    assert_eq!(follow(&node, "app").1, old.files());
}

#[tokio::test]
async fn nothing_that_a_site_wrote_becomes_a_members_apply() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let shop = site::start(&hub, "shop", &["--write", "app"]).await;
    let before_any = moment(&hub).await;
    let good = Source::new(&[("run", "good"), ("sub/a", "good")]);
    Source::new(&[("run", "forged"), ("sub/a", "forged")]).apply(&shop, &[]).expect(0);
    shop.client.sync().await;
    hub.reads("/kv/app/run", "forged").await;
    let forged_manifest = moment(&hub).await;
    good.apply(&hub, &[]).expect(0);
    let sound = moment(&hub).await;
    shop.reads("/kv/app/run", "good").await;
    shop.client.put("/kv/app/run", "edited").await.expect(200);
    hub.reads("/kv/app/run", "edited").await;
    let edited_file = moment(&hub).await;
    // The files outside a folder go into the new manifest too.
    revert(&hub, "app/sub", &sound, &[]).failed(1, &["now, run does not match"]);
    good.apply(&hub, &[]).expect(0);
    hub.client.put("/kv/plain", "x").await.expect(201);

    let applied = text(&hub.client.get("/rollout/app").await.json()["manifest"]["uuid"]);
    for (time, words) in [
        (&before_any, "no manifest"),
        (&forged_manifest, "a site wrote"),
        (&edited_file, "run does not match"),
    ] {
        for prefix in ["app", ""] {
            revert(&hub, prefix, time, &[]).failed(1, &["nothing was written", words]);
        }
    }
    revert(&hub, "app/sub", &forged_manifest, &[]).failed(1, &["a site wrote"]);
    hub.client.get("/kv/plain").await.expect(200);
    revert(&hub, "", &forged_manifest, &["--skip-unknown"]).expect(0);
    hub.client.get("/kv/plain").await.expect(404);
    assert_eq!(hub.client.get("/rollout/app").await.json()["manifest"]["uuid"], applied);
    assert_eq!(follow(&hub, "app").1, good.files());
}
