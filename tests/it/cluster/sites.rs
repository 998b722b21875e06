//! What an operator does with sites, from adding one to removing it.

use std::collections::BTreeSet;

use reqwest::Method;
use serde_json::{Value, json};

use crate::support::client::{noise, text};
use crate::support::cluster::synced;
use crate::support::command::{kvs, on, on_with};
use crate::support::events::Events;
use crate::support::node::{audited, copy_directory};
use crate::support::relay::Relay;
use crate::support::{Node, SOON, Testbed, ensure, eventually, site};

/// Waits until the JSON at `path` satisfies `holds`.
async fn until(node: &Node, path: &str, holds: impl Fn(&Value) -> bool) -> Value {
    eventually(SOON, &format!("{path} on {}", node.place.name), async || {
        let body = node.client.get(path).await.json();
        ensure(holds(&body), || body.to_string()).map(|()| body)
    })
    .await
}

fn says(message: &Value, words: &str) -> bool {
    message.as_str().is_some_and(|message| message.contains(words))
}

fn items(page: &Value) -> &[Value] {
    page["items"].as_array().map_or(&[], Vec::as_slice)
}

/// Starts the site `van` behind a link that can be cut.
async fn van_of(hub: &Node, scope: &[&str]) -> (Node, Relay) {
    let link = Relay::to(hub.peer.expect("a peer port")).await;
    let van =
        site::start(hub, "van", &[scope, &["--hub", &link.address.to_string()]].concat()).await;
    (van, link)
}

async fn rejoin(mut site: Node, join: &str) -> Node {
    site.stop().await;
    site.place.join = Some(join.trim().to_owned());
    site.restart().await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_site_syncs_through_a_tunnel_with_and_without_tls() {
    for testbed in [Testbed::clustered(), Testbed::clustered().secure()] {
        let mut hub = testbed.node("n1", &[]).await;
        let (url, ca) = (hub.url(), testbed.file("ca.pem"));
        let add = ["--ca", &ca, "site", "add", "van", "--write", "van", "--hub", url];
        let van = site::place("van", on(&hub, &add).expect(0).text().trim()).start().await;
        van.serves().await;
        let value = noise(1 << 20, 1);
        van.client.put("/kv/van/a", value.clone()).await.expect(201);
        site::settled(&van).await;
        assert_eq!(hub.client.get("/kv/van/a").await.expect(200).body, value);
        hub.stop().await;
        assert!(!hub.log().contains("closing connections whose"), "the tunnel delays no stop");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_site_is_added_rekeyed_removed_and_replaced() {
    let mut cluster = Testbed::clustered().set("audit.enabled", true).cluster(2).await;
    let [hub, other] = &mut cluster.nodes[..] else { unreachable!() };
    for key in ["config/a", "secret"] {
        other.client.put(&format!("/kv/{key}"), "1").await.expect(201);
    }
    let (van, _link) = van_of(hub, &["--read", "config", "--write", "van"]).await;
    van.reads("/kv/config/a", "1").await;
    van.client.put("/kv/van/a", "2").await.expect(201);
    other.reads("/kv/van/a", "2").await;
    assert_eq!(van.client.cluster().await["keys"], 2);
    let listed = until(other, "/sites/van", |it| it["up_to_date"] == true).await;
    assert_eq!([&listed["state"], &listed["hub"], &listed["id"]], ["connected", "n1", &van.id]);
    assert!(on(other, &["status"]).expect(0).text().contains("1: 1 connected"));
    for (node, metric, value) in [
        (&*other, "kvs_sites", 1),
        (other, "kvs_sites_connected", 0),
        (hub, "kvs_sites_connected", 1),
        (&van, "kvs_hub_connected", 1),
    ] {
        assert_eq!(node.client.metric(metric, &[]).await, value, "{metric}");
    }
    on(other, &["site", "add", "van", "--write", ""]).failed(1, &["already exists", "rekey"]);
    on(other, &["site", "rekey", "bus"]).failed(1, &["no such site"]);
    on(&van, &["site", "list"]).failed(1, &["send the request to a member"]);

    let join = on(other, &["-o", "json", "site", "rekey", "van"]).expect(0).json();
    until(&van, "/cluster", |it| says(&it["site"]["error"], "join string")).await;
    van.client.put("/kv/van/b", "kept").await.expect(201);
    let van = rejoin(van, &text(&join["join"])).await;
    other.reads("/kv/van/b", "kept").await;

    on(other, &["site", "remove", "van"]).expect(0);
    until(&van, "/cluster", |it| says(&it["site"]["error"], "removed")).await;
    van.client.put("/kv/van/a", "stolen").await.expect(200);
    let new = site::start(other, "van", &["--write", "van"]).await;
    assert_ne!(new.id, van.id);
    let van = van.kill_and_restart().await;
    until(&van, "/cluster", |it| says(&it["site"]["error"], "removed")).await;
    assert_eq!(new.client.get("/kv/van/a").await.text(), "2");
    assert_eq!(hub.client.metric("kvs_sites_failing", &[]).await, 0);

    hub.stop().await;
    let is_cut = |it: &Value| it["members"][0]["connected"] != true;
    until(other, "/cluster", is_cut).await;
    assert!(on(other, &["site", "remove", "van"]).expect(0).err.contains("n1 is not connected"));
    let lines = audited(&hub.place.data_dir(), "writes");
    let by_van = lines.iter().filter(|line| line["site"] == "van").map(|line| text(&line["key"]));
    assert_eq!(by_van.collect::<Vec<_>>(), ["van/a", "van/b"], "{lines:?}");
    assert!(lines.iter().any(|line| line["key"] == ".kvs/sites/van"), "{lines:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn writes_outside_a_new_scope_wait_until_they_are_allowed_again() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    for key in ["config/a", "prices/a"] {
        hub.client.put(&format!("/kv/{key}"), "1").await.expect(201);
    }
    let (van, link) = van_of(&hub, &["--read", "config", "--write", "van"]).await;
    link.set_open(false);
    van.client.put("/kv/van/a", "late").await.expect(201);
    let listed = van.client.get("/scan").await;
    let said = on(&hub, &["site", "set", "van", "--read", "prices", "--no-write"]).expect(0).text();
    assert!(said.contains("prices/ (was: config/)"), "{said}");
    link.set_open(true);
    van.reads("/kv/prices/a", "1").await;
    until(&van, "/scan", |page| items(page).len() == 1).await;
    van.client.get("/kv/van/a").await.refused(403, "out_of_scope");
    assert!(!van.client.get("/ls").await.expect(200).text().contains("van"));
    let status = until(&van, "/cluster", |it| says(&it["site"]["error"], "`van/a`")).await;
    assert!(status["unreplicated"] == 1 && status["converged"] == false, "{status}");
    until(&hub, "/sites/van", |it| says(&it["error"], "may not make them")).await;

    let mut events = Events::open(van.http, "/watch", listed.header("kvs-position")).await;
    assert_eq!(events.told().await, "delete van/a");
    on(&hub, &["site", "set", "van", "--read", "prices", "--read", "van"]).expect(0);
    while events.told().await != "put van/a" {}

    // A second mistake does no harm either.
    on(&hub, &["site", "remove", "van"]).expect(0);
    let van = rejoin(van, &site::add(&hub, "van", &["--read", "van"])).await;
    until(&van, "/cluster", |it| says(&it["site"]["error"], "`van/a`")).await;
    hub.client.get("/kv/van/a").await.expect(404);

    on(&hub, &["site", "set", "van", "--write", "van"]).expect(0);
    hub.reads("/kv/van/a", "late").await;
    site::settled(&van).await;
    until(&hub, "/sites/van", |it| it["error"].is_null() && it["lost_writes"] == 0).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_report_outside_the_scope_can_be_dismissed_but_not_restored() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let (van, link) = van_of(&hub, &["--write", "van"]).await;
    link.set_open(false);
    let lost = van.client.put("/kv/van/a", "lost").await.expect(201).uuid();
    hub.client.put("/kv/van/a", "won").await.expect(201);
    link.set_open(true);
    until(&hub, "/superseded", |page| items(page).len() == 1).await;
    on(&hub, &["site", "set", "van", "--write", "bus"]).expect(0);
    assert!(on(&hub, &["superseded"]).expect(0).text().contains("van (unverified)"));
    on(&hub, &["superseded", "--resolve", "van/a", "--keep", "lost"])
        .failed(1, &["could be forged"]);
    until(&van, "/cluster", |it| it["site"]["write"] == json!(["bus"])).await;
    let dismissed = van.client.delete(&format!("/superseded/van/a?uuid={lost}")).await;
    assert_eq!(dismissed.expect(200).json()["deleted"], 1);
}

#[tokio::test]
#[ignore = "slow"]
async fn lost_writes_are_resolved_on_another_member_while_the_site_is_away() {
    let cluster = Testbed::clustered().cluster(2).await;
    let [hub, other] = &cluster.nodes[..] else { unreachable!() };
    let (mut van, link) = van_of(hub, &["--write", "van"]).await;
    link.set_open(false);
    let keys: BTreeSet<_> = (0..32).map(|n| format!("van/{n}")).collect();
    for key in &keys {
        van.client.put_json(&format!("/kv/{key}"), "1").await.expect(201);
        hub.client.put_json(&format!("/kv/{key}"), "2").await.expect(201);
    }
    link.set_open(true);
    until(other, "/sites/van", |it| it["lost_writes"] == 32).await;
    van.stop().await;
    until(other, "/sites/van", |it| it["state"] == "away" && it["error"].is_null()).await;
    cluster.converged().await;
    assert!(on(other, &["status"]).expect(0).text().contains("1 away; 32 lost writes"));
    assert_eq!(other.client.metric("kvs_sites_lost_writes", &[]).await, 32);

    let (mut left, mut since) = (keys, String::new());
    while !left.is_empty() {
        let page = other.client.get(&format!("/superseded/van?limit=5{since}")).await.json();
        assert_eq!(items(&page).len(), left.len().min(5), "{page}");
        for item in items(&page) {
            let key = text(&item["key"]);
            assert!(left.remove(&key), "{key} is listed twice");
            assert_eq!([&item["lost"]["data"], &item["winner"]["data"]], [1, 2]);
            if key != "van/0" {
                on(other, &["superseded", "--resolve", &key, "--keep", "lost"]).expect(0);
            }
        }
        since = format!("&since={}", text(&page["next"]));
    }
    let van = van.restart().await;
    van.reads("/kv/van/31", "1").await;
    until(&van, "/superseded", |page| items(page).len() == 1).await;
    on(&van, &["superseded", "--resolve", "van/0", "--dismiss"]).expect(0);
    until(other, "/superseded", |page| page["items"] == json!([])).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn large_values_travel_both_ways_and_wait_for_the_quota() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let van =
        site::start(&hub, "van", &["--read", "maps", "--write", "van", "--quota", "4MiB"]).await;
    let [map, first, second] = [1, 2, 3].map(|seed| noise(3 << 20, seed));
    van.client.put("/kv/van/1", first.clone()).await.expect(201);
    until(&hub, "/scan/van", |page| items(page).len() == 1).await;
    van.client.put("/kv/van/2", second.clone()).await.expect(201);
    until(&hub, "/sites/van", |it| says(&it["error"], "quota")).await;
    until(&van, "/cluster", |it| says(&it["site"]["error"], "quota")).await;
    assert!(on(&hub, &["site", "list"]).expect(0).text().contains("quota"));
    assert_eq!(hub.client.metric("kvs_sites_failing", &[]).await, 1);
    assert_eq!(van.client.metric("kvs_unreplicated_writes", &[]).await, 1);
    hub.client.put("/kv/maps/a", map.clone()).await.expect(201);
    until(&van, "/scan/maps", |page| items(page).len() == 1).await;
    hub.client.get("/kv/van/2").await.expect(404);

    on(&hub, &["site", "set", "van", "--quota", "8MiB"]).expect(0);
    site::settled(&van).await;
    for (node, key, value) in
        [(&van, "maps/a", map), (&hub, "van/1", first), (&hub, "van/2", second)]
    {
        assert!(node.client.get(&format!("/kv/{key}")).await.body == value, "{key}");
    }
    until(&hub, "/sites/van", |it| it["error"].is_null()).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn two_copies_of_a_site_both_sync_and_the_operator_is_told() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let mut van = site::start(&hub, "van", &["--write", "van"]).await;
    van.stop().await;
    let copy = site::place("copy", van.place.join.as_ref().expect("a join string"));
    copy_directory(&van.place.data_dir(), &copy.data_dir());
    let vans = [van.restart().await, copy.start().await];
    for van in &vans {
        van.client.put(&format!("/kv/van/{}", van.place.name), "1").await.expect(201);
    }
    for node in vans.iter().chain([&hub]) {
        until(node, "/scan/van", |page| items(page).len() == 2).await;
    }
    until(&hub, "/sites/van", |it| says(&it["error"], "machines")).await;
    on(&hub, &["site", "rekey", "van"]).expect(0);
    until(&hub, "/sites/van", |it| says(&it["error"], "old key")).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn the_only_member_is_replaced_without_touching_its_site() {
    let members = Testbed::clustered();
    let mut old = members.node("n1", &[]).await;
    let van = site::start(&old, "van", &["--write", "van"]).await;
    let new = members.node("n2", &[&old]).await;
    old.shows(&new.id, "alive").await;
    new.serves().await;
    synced(&[&old, &new]).await;
    on(&old, &["leave", "n1"]).expect(0);
    assert_eq!(old.ended(SOON).await, 0);
    van.client.put("/kv/van/a", "moved").await.expect(201);
    new.reads("/kv/van/a", "moved").await;
}

async fn refuses_internal_keys(node: &Node) {
    for (method, routes) in [
        (Method::GET, &["kv", "ls", "scan", "watch", "history", "superseded", "v1/kv"][..]),
        (Method::PUT, &["kv", "v1/kv"]),
        (Method::PATCH, &["kv"]),
        (Method::POST, &["cas", "touch"]),
        (Method::DELETE, &["kv", "scan", "superseded", "v1/kv"]),
    ] {
        for route in routes {
            for key in [".kvs", "%2Ekvs/sites/van"] {
                let path = format!("/{route}/{key}");
                let answer = node.client.send(method.clone(), &path, &[], "").await;
                assert_eq!(answer.status, 403, "{method} {path}: {}", answer.text());
            }
        }
    }
    let key = ".kvs/sites/van";
    let compare = json!([{ "key": key, "expected": { "absent": true } }]);
    for txn in [
        json!({ "compare": compare }),
        json!({ "success": [{ "get": { "key": key } }] }),
        json!({ "failure": [{ "delete": { "key": key } }] }),
    ] {
        node.client.post_json("/txn", &txn).await.refused(403, "forbidden");
    }
    for verb in ["get", "set", "cas", "delete", "check-not-exists"] {
        let txn = json!([{ "KV": { "Verb": verb, "Key": key } }]);
        let answer = node.client.put("/v1/txn", txn.to_string()).await.text();
        assert!(answer.contains("their own records"), "{verb}: {answer}");
    }
    on_with(node, &["import", "-"], json!({ "key": key, "data": 1 }).to_string().as_bytes())
        .expect(1);
}

#[tokio::test]
#[ignore = "slow"]
async fn clients_cannot_reach_the_internal_keys_on_a_member_or_a_site() {
    let mut hub = Testbed::clustered().node("n1", &[]).await;
    let empty = hub.client.get("/ls").await;
    let live = Events::open(hub.http, "/watch", None).await;
    let (mut van, link) = van_of(&hub, &["--write", ""]).await;
    let unchanged = [("if-none-match", empty.header("etag").expect("a tag"))];
    hub.client.send(Method::GET, "/ls?wait=100ms", &unchanged, "").await.expect(304);
    // A lost write gives the site an internal key too.
    link.set_open(false);
    for node in [&van, &hub] {
        node.client.put("/kv/a", "1").await.expect(201);
    }
    link.set_open(true);
    until(&hub, "/sites/van", |it| it["lost_writes"] == 1).await;
    for mut watch in [live, Events::open(hub.http, "/watch", empty.header("kvs-position")).await] {
        assert_eq!(watch.told().await, "put a");
    }
    for node in [&hub, &van] {
        refuses_internal_keys(node).await;
        for path in ["/ls", "/scan", "/v1/kv/?keys", "/v1/kv/.k?recurse", "/v1/kv/.kvs/?keys"] {
            let body = node.client.get(path).await.text();
            assert!(!body.contains("\".kvs"), "{path}: {body}");
        }
        assert_eq!(on(node, &["export"]).expect(0).text().lines().count(), 2);
        assert_eq!(node.client.cluster().await["keys"], 1);
    }
    for node in [&hub, &van] {
        for path in ["/v1/kv/.k?recurse", "/v1/kv/?recurse", "/scan?all=true"] {
            node.client.delete(path).await.expect(200);
        }
        node.client
            .send(Method::DELETE, "/scan?all=true", &[("if-match", "*")], "")
            .await
            .expect(200);
        van.client.sync().await;
    }
    for node in [&mut van, &mut hub] {
        node.stop().await;
        let dir = node.place.data_dir();
        let export = kvs(["export", "--from", dir.to_str().expect("text")]).expect(0);
        assert_eq!(export.json(), json!({ "end": true, "items": 0 }));
    }
    let hub = hub.restart().await;
    until(&hub, "/sites/van", |it| it["lost_writes"] == 1).await;
    let cluster = hub.client.cluster().await;
    assert_eq!([&cluster["keys"], &cluster["tombstones"]], [0, 1]);
}
