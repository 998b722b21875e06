//! A hostile client of a site, which leaves traps for the operator.

use std::fs;

use serde_json::json;

use crate::support::command::{on, on_with};
use crate::support::fleet::Source;
use crate::support::relay::Relay;
use crate::support::{Node, SOON, Testbed, ensure, eventually, site};

const HEAD: &str = "app/.kvs-manifest/head";

/// What a new follower of `prefix` gets in the file `run`, if anything.
fn installed(node: &Node, prefix: &str) -> Option<String> {
    let shop = Source::new(&[]);
    on(node, &["follow", prefix, &shop.path("out"), "--once"]);
    fs::read_to_string(shop.path("out/current/run")).ok()
}

#[tokio::test]
async fn no_write_turns_a_sites_manifest_into_a_members() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let link = Relay::to(hub.peer.unwrap()).await;
    let shop =
        site::start(&hub, "shop", &["--write", "app", "--hub", &link.address.to_string()]).await;
    let (good, hostile) = (Source::new(&[("run", "good")]), Source::new(&[("run", "hostile")]));
    link.set_open(false);
    hostile.apply(&shop, &[]).expect(0);
    good.apply(&hub, &[]).expect(0);
    link.set_open(true);
    eventually(SOON, "the site has reported its lost manifest", async || {
        let lost = hub.client.get("/superseded/app").await.text();
        ensure(lost.contains(HEAD), || lost)
    })
    .await;
    site::settled(&shop).await;
    let refused = |words: &[&str]| on(&hub, words).failed(1, &["run `kvs apply` instead"]);
    refused(&["superseded", "--resolve", HEAD, "--keep", "lost"]);
    assert!(!on(&hub, &["superseded", "--resolve", HEAD]).expect(0).err.contains("--keep"));
    on(&hub, &["superseded", "--resolve", HEAD, "--dismiss"]).expect(0);

    // This time, the site's manifest is the current one.
    hostile.apply(&shop, &[]).expect(0);
    let path = format!("/kv/{HEAD}");
    let text = shop.client.get(&path).await.text();
    let uuid = shop.client.get(&format!("{path}?format=envelope")).await.uuid();
    hub.reads(&path, &text).await;
    refused(&["put", HEAD, &text]);
    refused(&["put", &format!("copy/{HEAD}"), &text]);
    refused(&["cas", HEAD, &text, "--expect-uuid", &uuid]);
    refused(&["patch", HEAD, r#"{"label":"mine"}"#]);
    refused(&["touch", HEAD, "--ttl", "1h"]);
    hub.client.put(&format!("/v1/kv/{HEAD}"), text).await.expect(403);
    for branch in ["success", "failure"] {
        let txn = json!({ branch: [{ "patch": { "key": HEAD, "merge": {} } }] });
        hub.client.post_json("/txn", &txn).await.expect(403);
    }
    assert_eq!(installed(&hub, "app"), None);
    good.apply(&hub, &[]).expect(0);
    refused(&["history", HEAD, "--restore", &uuid]);
    on(&hub, &["del", HEAD]).expect(0);
}

#[tokio::test]
async fn only_a_members_manifest_is_imported() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let shop = site::start(&hub, "shop", &["--write", "app"]).await;
    let import = |lines: &str, prefix: &str, options: &[&str]| {
        let words = [&["import", "-", "-o", "json", "--prefix", prefix], options].concat();
        on_with(&hub, &words, lines.as_bytes()).expect(0).json()
    };
    let export = |node: &Node, text: &str| {
        Source::new(&[("run", text)]).apply(node, &[]).expect(0);
        on(node, &["export", "app"]).expect(0).text()
    };
    let hostile = export(&shop, "hostile");
    shop.client.sync().await;
    let head = on(&shop, &["get", HEAD]).expect(0).text();
    let good = export(&hub, "good");
    for (prefix, options) in [("a", &[][..]), ("b", &["--changed"]), ("c", &["--if-absent"])] {
        let app = format!("{prefix}/app");
        let counts = import(&hostile, prefix, options);
        assert_eq!((installed(&hub, &app), &counts["skipped"]), (None, &json!(1)));
        on(&hub, &["del", "--prefix", prefix]).expect(0);
        assert_eq!(import(&good, prefix, options)["imported"], 3);
        assert_eq!(installed(&hub, &app).as_deref(), Some("good"));
    }
    assert_eq!(import(&good, "a", &["--if-absent"])["kept"], 3);

    // Neither of these says who wrote the head, and only the prefix makes it one.
    let line = json!({ "key": "head", "text": head }).to_string();
    let dir = Source::new(&[("head", &head)]);
    for from in ["-", &dir.path("")] {
        let words = ["import", from, "--prefix", "app/.kvs-manifest"];
        assert!(on_with(&hub, &words, line.as_bytes()).expect(1).err.contains("run `kvs apply`"));
    }
    assert_eq!(installed(&hub, "app").as_deref(), Some("good"));
}
