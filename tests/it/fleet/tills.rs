//! A hostile client of a site, which leaves traps for the operator.

use std::fs;

use serde_json::json;

use crate::support::command::{binary, clean, finish, on, on_with};
use crate::support::fleet::{Source, status_key};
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

#[tokio::test]
#[ignore = "slow"]
async fn a_till_cannot_plant_a_command_in_advice() {
    const TRAP: &str = "x` or `touch owned`; '$(touch owned)' \"\\\n\u{2cb}é";
    let hub = Testbed::clustered().node("n1", &[]).await;
    let shop = site::start(&hub, "shop", &["--write", "app"]).await;
    let source = Source::new(&[("run", "")]);
    let put = async |key: &str, data| {
        let txn = json!({ "success": [{ "put": { "key": key, "data": data } }] });
        shop.client.post_json("/txn", &txn).await.expect(200);
        shop.client.sync().await;
    };
    let is_harmless = |text: &str| {
        let mut own = text.lines().filter(|line| !line.trim_start().starts_with("| "));
        assert!(text.contains("owned") && !own.any(|it| it.contains("touch owned")), "{text}");
    };
    let report =
        |manifest: &str, error| json!({ "manifest": manifest, "label": TRAP, "error": error });
    let other = uuid::Uuid::nil().to_string();
    put(&status_key(&shop, &format!("app/{TRAP}")), report(&other, Some("the reason"))).await;
    let listed = eventually(SOON, "the site is failing", async || {
        let listed = on(&hub, &["site", "list"]).text();
        ensure(listed.contains("kvs get"), || listed.clone()).map(|()| listed)
    })
    .await;
    is_harmless(&listed);
    // The advice still works when it is pasted.
    let pasted = listed.split('`').nth(1).unwrap().replacen("kvs", "\"$KVS\"", 1);
    let mut shell = clean("bash");
    shell.args(["-c", &pasted]).env("KVS", binary()).env("KVS_URL", hub.url());
    shell.current_dir(source.path(""));
    assert_eq!(finish(shell, b"").expect(0).json()["error"], "the reason");

    let label = "run `touch owned`";
    source.apply(&shop, &["--label", label, "--author", label]).expect(0);
    put(&format!("app/{TRAP}"), json!(1)).await;
    let current = hub.client.get(&format!("/kv/{HEAD}?format=envelope")).await.uuid();
    for report in [report(&other, None), report(&current, Some(TRAP))] {
        put(&status_key(&shop, "app"), report).await;
        let ended = on(&hub, &["rollout", "app"]).expect(1);
        is_harmless(&(ended.text() + &ended.err));
    }
    is_harmless(&source.apply(&hub, &[]).expect(1).err);
    put(&format!("app/{TRAP}/.kvs-manifest/head"), json!(1)).await;
    is_harmless(&source.apply(&hub, &[]).expect(2).err);
    is_harmless(&on_with(&hub, &["import", "-"], &on(&hub, &["export", "app"]).out).err);
    is_harmless(&on(&hub, &["superseded", "--resolve", TRAP]).err);
    is_harmless(&on(&shop, &["get", TRAP]).err);
    put("app/run", json!(label)).await;
    assert!(!on(&hub, &["cas", "app/run", "1", "--expect-absent"]).expect(1).err.contains('`'));
}
