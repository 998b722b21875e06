//! A shop in the middle of its day: a log that is partly consumed and partly unsent, a transaction
//! that has not left the site, a follower, and conflicts that two members have reported.

use std::fs;
use std::path::Path;

use kvs_runtime::clock::Clock;
use serde_json::{Value, json};

use super::{ADDRESS, UUID, add_shop, members, pack, rekeyed_shop, shop, start_in, unpack};
use crate::support::client::text;
use crate::support::cluster::{converged, synced};
use crate::support::command::{kvs, on};
use crate::support::fleet::Source;
use crate::support::node::{Place, Surroundings};
use crate::support::skew::Skew;
use crate::support::{Node, SOON, site, skip};

fn now_in_millis() -> i64 {
    (Clock::system().now().micros() / 1000).try_into().unwrap()
}

fn sell(shop: &Node, sale: &str, options: &[&str]) -> String {
    on(shop, &[&["append", "sales/log", sale], options].concat()).expect(0).text()
}

/// Returns the directory that the follower has installed.
fn follow(shop: &Node, files: &Path) -> std::path::PathBuf {
    let dir = files.join("follower");
    on(shop, &["follow", "app", dir.to_str().unwrap(), "--once"]).expect(0);
    dir.join("current").read_link().unwrap()
}

pub async fn record(archive: &Path) {
    let files = tempfile::tempdir().unwrap();
    let members = members().set("gossip.listen", ADDRESS).set("peer.listen", ADDRESS);
    let members = members.set("sync.catch_up_wait", "0s");
    let mut n2 = members.node("n2", &[]).await;
    n2.client.put("/kv/new", "lost").await.expect(201);
    n2.stop().await;
    let mut n1 = members.node("n1", &[]).await;
    n1.client.put("/kv/new", "won").await.expect(201);
    n1.client.put("/kv/edited", "base").await.expect(201);
    let mut n2 = members.node("n2", &[&n1]).await;
    converged(&[&n1, &n2], SOON).await;
    n2.stop().await;
    n1.client.put("/kv/edited", "lost").await.expect(200);
    n1.stop().await;
    let mut n2 = members.node("n2", &[]).await;
    n2.client.put("/kv/edited", "won").await.expect(200);
    let mut n1 = members.node("n1", &[&n2]).await;
    synced(&[&n1, &n2]).await;

    let mut shop = add_shop(&n1, "sales", files.path()).await;
    on(&n1, &["site", "set", "shop", "--read", "app", "--write", "sales"]).expect(0);
    Source::new(&[("conf", "first")]).apply(&n1, &["--label", "v1"]).expect(0);
    shop.reads("/kv/app/conf", "first").await;
    follow(&shop, files.path());
    sell(&shop, "0", &[]);
    on(&n1, &["complete", "sales", "--wait", "1m"]).expect(0);
    on(&n1, &["consume", "sales", "--ack"]).expect(0);
    sell(&shop, "1", &[]);
    site::settled(&shop).await;
    synced(&[&n1, &n2]).await;
    n1.kill();
    n2.kill();

    fs::write(files.path().join("appended"), sell(&shop, "2", &["--uuid", UUID])).unwrap();
    let steps = json!([
        { "put": { "key": "sales/stock", "text": "less" } },
        { "append": { "prefix": "sales/log", "text": "3" } },
    ]);
    shop.client.post_json("/txn", &json!({ "success": steps })).await.expect(200);
    shop.kill();
    fs::write(files.path().join("recorded-at"), now_in_millis().to_string()).unwrap();
    pack(files.path(), [&n1, &shop], archive);
}

pub async fn read(archive: &Path) {
    let files = unpack(archive);
    let path = |name: &str| files.path().join(name).to_str().unwrap().to_owned();
    let saved = |name: &str| fs::read_to_string(path(name)).unwrap();
    // A log forgets an idle writer after a year, so the nodes go on where they have stopped.
    let clock = match Skew::build(files.path()) {
        Ok(skew) => skew.clock(&files.path().join("clock")),
        Err(why) => return skip(&why),
    };
    clock.set(saved("recorded-at").parse::<i64>().unwrap() - now_in_millis());
    let start = async |mut place: Place, name: &str| {
        place.surround(Surroundings {
            environment: clock.environment.clone(),
            ..Surroundings::default()
        });
        start_in(place, &path(name)).await
    };
    for name in ["member", "site"] {
        kvs(["verify", "--data-dir", &path(name)]).expect(0);
    }

    let n1 = start(members().place("n1", &[]), "member").await;
    let reports = n1.client.get("/superseded").await.expect(200).json();
    let describe =
        |it: &Value| json!([it["key"], it["member"], it["base"]["text"], it["lost"]["text"]]);
    let mut reports: Vec<_> = reports["items"].as_array().unwrap().iter().map(describe).collect();
    reports.sort_by_key(Value::to_string);
    assert_eq!(
        json!(reports),
        json!([["edited", "n1", "base", "lost"], ["new", "n2", null, "lost"]])
    );
    let rollout = on(&n1, &["rollout", "app"]).text();
    assert!(rollout.contains("is at v1") && rollout.contains("1 last ran it"), "{rollout}");

    let mut away = start(shop(files.path()), "site").await;
    assert_eq!(sell(&away, "2", &["--uuid", UUID]), saved("appended"));
    sell(&away, "4", &[]);
    let installed = Path::new(&path("follower/current")).read_link().unwrap();
    assert_eq!(follow(&away, files.path()), installed);
    away.stop().await;

    let back = start(rekeyed_shop(&n1), "site").await;
    site::settled(&back).await;
    n1.reads("/kv/sales/stock", "less").await;
    let entries = on(&n1, &["consume", "sales", "--gap-wait", "0"]).expect(0).text();
    let entries: Vec<Value> = entries.lines().map(|it| serde_json::from_str(it).unwrap()).collect();
    // None is late or follows a gap.
    let plain = entries
        .iter()
        .zip(1..)
        .map(|(it, n)| json!({ "id": text(&it["id"]), "text": n.to_string() }));
    assert_eq!((&entries, entries.len()), (&plain.collect(), 4));
}
