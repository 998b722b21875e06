//! What the clients and the operator of a site see.

use std::fs;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use kvs_runtime::clock::Clock;
use kvs_store::rocks::DATABASE_DIR;
use reqwest::Method;
use serde_json::{Value, json};

use crate::support::client::{noise, text};
use crate::support::command::{kvs, on};
use crate::support::guarded::{make_key, token};
use crate::support::node::{Surroundings, audited};
use crate::support::relay::Relay;
use crate::support::skew::Skew;
use crate::support::thief::Thief;
use crate::support::{Client, Events, Node, SOON, Testbed, ensure, eventually, site, skip};

const SHOP: [&str; 4] = ["--read", "config", "--write", "shops/7"];
const LOCKS: [&str; 6] = ["--read", "strong/flags", "--write", "strong/shop", "--write", "shops/7"];

/// Starts a cluster of one member, which is also its voter.
async fn hub() -> Node {
    let testbed = Testbed::clustered().set("audit.enabled", true);
    let hub = testbed.node("n1", &[]).await;
    on(&hub, &["quorum", "init", "n1", "--force"]).expect(0);
    hub
}

async fn put_all(node: &Node, keys: &[&str]) {
    for key in keys {
        node.client.put_json(&format!("/kv/{key}"), json!(key).to_string()).await.expect(201);
    }
}

/// Returns one field of each item in a list.
fn column(list: &Value, field: &str) -> Vec<String> {
    list.as_array().expect("a list").iter().map(|item| text(&item[field])).collect()
}

async fn new_session(client: &Client) -> String {
    text(&client.put("/v1/session/create", r#"{"LockDelay":"0s"}"#).await.expect(200).json()["ID"])
}

#[tokio::test]
#[ignore = "slow"]
async fn a_site_starts_from_its_join_file_alone_and_serves_nothing_before_its_hub_is_up() {
    let mut hub = hub().await;
    hub.client.put("/kv/config/a", "1").await.expect(201);
    let join = site::add(&hub, "shop", &SHOP);
    hub.stop().await;

    let mut place = site::place("shop", &join);
    fs::write(place.dir.join("shop.join"), format!("{join}\n")).expect("a file");
    let serve = "serve --join shop.join --data-dir here --set http.listen=127.0.0.1:0";
    let dir = place.dir.display();
    place.surround(Surroundings::shell(&format!(
        r#"unset KVS_JOIN; cd '{dir}' && KVS_LOG=debug exec "$1" {serve}"#
    )));
    let shop = place.start().await;
    assert_eq!((shop.gossip, shop.peer), (None, None));
    for path in ["/kv/config/a", "/kv/strong/a", "/ls/", "/scan/config", "/health/ready"] {
        shop.client.get(path).await.refused(503, "syncing");
    }
    shop.client.put("/kv/shops/7/a", "1").await.refused(503, "syncing");
    shop.client.get("/v1/kv/config?recurse").await.expect(500);
    assert_eq!(shop.client.cluster().await["converged"], false);

    let _hub = hub.restart().await;
    shop.reads("/kv/config/a", "1").await;
    assert!(shop.place.dir.join("here").join(DATABASE_DIR).is_dir());

    let secret = &join[join.len() - 40..join.len() - 10];
    assert!(!shop.log().contains(secret));
    for damaged in [&join[1..], &join[..join.len() - 1]] {
        let ended = kvs(["serve", "--join", damaged]).failed(2, &["join string"]);
        assert!(!format!("{ended:?}").contains(secret));
    }
}

#[tokio::test]
async fn clients_of_a_site_reach_its_scope_and_nothing_else() {
    let hub = hub().await;
    put_all(&hub, &["config/a", "shops/7/a", "shops/70/a", "shops/8/a"]).await;
    let shop = site::start(&hub, "shop", &[&SHOP[..], &["--read", "shops/70"]].concat()).await;
    let client = &shop.client;
    let mixed = r#"{"success":[{"delete":{"key":"shops/7/a"}},{"delete":{"key":"config/a"}}]}"#;
    let compare = r#"{"compare":[{"key":"shops/8/a","expected":{"absent":true}}]}"#;
    let swap = r#"{"compare":[{"key":"config/b","expected":{"absent":true}}],
                   "success":[{"put":{"key":"config/b","text":"1"}}]}"#;
    for (method, path, body) in [
        (Method::GET, "/kv/shops/8/a", ""),
        (Method::GET, "/kv/strong/a", ""),
        (Method::GET, "/history/shops/8/a", ""),
        (Method::GET, "/scan/shops/8", ""),
        (Method::GET, "/watch/shops/8", ""),
        (Method::PUT, "/kv/config/a", "1"),
        (Method::POST, "/touch/config/a?ttl=1s", ""),
        (Method::POST, "/cas/config/a", "{}"),
        (Method::POST, "/txn", mixed),
        (Method::POST, "/txn", compare),
        (Method::POST, "/txn", swap),
        (Method::DELETE, "/scan/shops", ""),
        (Method::GET, "/v1/kv/shops/8/a", ""),
        (Method::GET, "/v1/kv/shops/8?recurse", ""),
        (Method::GET, "/v1/kv/shops/8/?keys", ""),
        (Method::GET, "/v1/kv/strong/other/?keys", ""),
        (Method::PUT, "/v1/kv/config/a", "1"),
        (Method::PUT, "/v1/txn", r#"[{"KV":{"Verb":"delete","Key":"config/a"}}]"#),
        (Method::PUT, "/v1/session/create", ""),
        (Method::DELETE, "/v1/kv/shops?recurse", ""),
    ] {
        let answer = client.send(method, path, &[], body).await;
        assert!(answer.text().contains("this site may not"), "{path}: {}", answer.text());
        if path.starts_with("/v1") {
            answer.expect(403);
        } else {
            answer.refused(403, "out_of_scope");
        }
    }
    let all = client.get("/scan/").await.expect(200).json();
    assert_eq!(column(&all["items"], "key"), ["config/a", "shops/7/a", "shops/70/a"]);
    assert_eq!(column(&client.get("/ls/shops").await.json()["children"], "name"), ["7", "70"]);
    // To Consul, this prefix also covers `shops/70`, which the site may only read.
    client.delete("/v1/kv/shops/7?recurse").await.expect(200);
    assert_eq!(client.get("/v1/kv/shops?keys").await.json(), json!(["shops/70/a"]));

    let mut events = Events::open(shop.http, "/watch/", None).await;
    put_all(&hub, &["shops/8/b", "config/b"]).await;
    assert_eq!(events.next().await.expect("an event").data["key"], "config/b");

    for (method, path, body) in [
        (Method::POST, "/cluster/leave", r#"{"name":"n1"}"#),
        (Method::GET, "/quorum", ""),
        (Method::PUT, "/quorum", r#"{"voters":["shop"],"init":true}"#),
        (Method::POST, "/access/revocations", r#"{"jti":"a"}"#),
    ] {
        let answer = client.send(method, path, &[], body).await.refused(501, "feature_disabled");
        assert!(answer.text().contains(" a member"), "{}", answer.text());
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_site_that_is_away_is_ready_and_marks_its_writes_until_a_hub_has_them() {
    let mut hub = hub().await;
    let shop = site::start(&hub, "shop", &SHOP).await;
    assert!(on(&shop, &["status"]).expect(0).text().contains("connected to n1"));
    hub.stop().await;
    site::away(&shop).await;
    shop.client.put("/kv/shops/7/sale", "1").await.expect(201);
    let shop = shop.kill_and_restart().await;
    shop.client.get("/health/ready").await.expect(200);
    let cluster = shop.client.cluster().await;
    assert_eq!((&cluster["converged"], &cluster["unreplicated"]), (&json!(false), &json!(1)));
    assert_eq!(column(&cluster["members"], "name"), ["shop"]);
    assert_eq!(cluster["site"]["write"], json!(["shops/7"]));
    assert!(on(&shop, &["status"]).expect(0).text().contains("not connected"));
    assert!(shop.client.post("/cluster/sync", "").await.json()["peers"][0]["error"].is_string());
    let views =
        ["/kv/shops/7/sale?format=envelope", "/ls/shops/7", "/scan/", "/history/shops/7/sale"];
    for path in views {
        assert!(shop.client.get(path).await.text().contains(r#""unsent":true"#), "{path}");
    }

    let hub = hub.restart().await;
    site::settled(&shop).await;
    assert_eq!(hub.client.get("/kv/shops/7/sale").await.text(), "1");
    for path in views {
        assert!(!shop.client.get(path).await.expect(200).text().contains("unsent"), "{path}");
    }
    assert!(on(&shop, &["sync"]).expect(0).text().contains("n1"));
}

#[tokio::test]
#[ignore = "slow"]
async fn kvs_seen_holds_in_both_directions() {
    let hub = hub().await;
    let link = Relay::to(hub.peer.expect("an address")).await;
    let address = link.address.to_string();
    let shop = site::start(&hub, "shop", &[&SHOP[..], &["--hub", &address]].concat()).await;
    for (from, to, path) in [(&hub, &shop, "/kv/config/a"), (&shop, &hub, "/kv/shops/7/a")] {
        link.set_open(false);
        let written = from.client.put(path, "1").await.expect(201);
        let seen = [("kvs-seen", written.header("kvs-seen").expect("a token"))];
        let (brief, patient) = (format!("{path}?wait=100ms"), format!("{path}?wait=5m"));
        from.client.send(Method::GET, path, &seen, "").await.expect(200);
        to.client.send(Method::GET, &brief, &seen, "").await.refused(504, "not_seen_yet");
        link.set_open(true);
        to.client.send(Method::GET, &patient, &seen, "").await.expect(200);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn clients_never_see_a_prefix_half_fetched_or_half_dropped() {
    let hub = hub().await;
    put_all(&hub, &["config/a", "prices/small"]).await;
    hub.client.put("/kv/prices/large", noise(2_000_000, 1)).await.expect(201);
    let shop = site::start(&hub, "shop", &SHOP).await;
    let mut events = Events::open(shop.http, "/watch/config", None).await;

    hub.client.put_json("/sites/shop", r#"{"read":[""]}"#).await.expect(200);
    eventually(SOON, "the new prefix is served", async || {
        shop.client.get("/kv/config/a").await.expect(200);
        let listed = shop.client.get("/v1/kv/prices/?keys").await;
        ensure(listed.status != 403, || listed.text())?;
        assert_eq!(listed.expect(200).json(), json!(["prices/large", "prices/small"]));
        Ok(())
    })
    .await;
    put_all(&hub, &["config/b"]).await;
    assert_eq!(events.next().await.expect("the watch goes on").data["key"], "config/b");

    let read = shop.client.get("/kv/config/a").await;
    let known = [("if-none-match", read.header("etag").expect("a tag"))];
    let waiting = shop.client.send(Method::GET, "/kv/config/a?wait=5m", &known, "");
    let (waited, ()) = tokio::join!(waiting, async {
        shop.client.gauge_reaches("kvs_http_waiting", 1).await;
        hub.client.put_json("/sites/shop", r#"{"read":["prices"]}"#).await.expect(200);
    });
    waited.refused(503, "syncing");
    assert!(events.next().await.is_none());
    shop.client.get("/kv/config/a").await.refused(403, "out_of_scope");
    shop.client.get("/kv/prices/small").await.expect(200);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_site_with_a_wrong_clock_is_ready_and_goes_by_the_time_of_its_hub() {
    let hub = hub().await;
    let mut place = site::place("shop", &site::add(&hub, "shop", &SHOP));
    let clock = match Skew::build(&place.dir) {
        Ok(skew) => skew.clock(&place.dir.join("clock")),
        Err(why) => return skip(&why),
    };
    place.surround(Surroundings {
        environment: clock.environment.clone(),
        ..Surroundings::default()
    });
    let since_1970_ms = Clock::system().now().micros().cast_signed() / 1000;
    for skew_ms in [-since_1970_ms, 90_000, -20_000] {
        clock.set(skew_ms);
        let mut shop = place.clone().start().await;
        site::settled(&shop).await;
        shop.serves().await;
        let path = format!("/kv/shops/7/{skew_ms}");
        let before = Clock::system().now();
        let written = shop.client.put(&format!("{path}?ttl=1h"), "1").await.expect(201);
        assert!(written.timestamp() <= Clock::system().now().micros() + 10_000_000);
        let end =
            shop.client.get(&format!("{path}?format=envelope")).await.json()["expires_at"].take();
        assert!(text(&end) > before.plus(Duration::from_secs(3590)).rfc3339(), "{end}");
        hub.reads(&path, "1").await;
        shop.stop().await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn lifetimes_run_and_last_on_a_site_that_starts_without_a_clock() {
    let mut hub = hub().await;
    let mut place = site::place("shop", &site::add(&hub, "shop", &SHOP));
    let clock = match Skew::build(&place.dir) {
        Ok(skew) => skew.clock(&place.dir.join("clock")),
        Err(why) => return skip(&why),
    };
    place.surround(Surroundings {
        environment: clock.environment.clone(),
        ..Surroundings::default()
    });
    let mut shop = place.start().await;
    site::settled(&shop).await;
    hub.stop().await;
    shop.stop().await;
    clock.set(-Clock::system().now().micros().cast_signed() / 1000);
    let shop = shop.restart().await;
    shop.client.put("/kv/shops/7/sale?ttl=12h", "1").await.expect(201);
    shop.client.put("/kv/shops/7/lock?ttl=1s", "1").await.expect(201);
    eventually(SOON, "the lock expires", async || {
        ensure(shop.client.get("/kv/shops/7/lock").await.status == 404, String::new)
    })
    .await;

    // NTP, or a person, sets the clock while a command holds a lock.
    on(&shop, &["cas", "shops/7/held", "1", "--expect-absent", "--ttl", "1h"]).expect(0);
    clock.set(14 * 3_600_000);
    eventually(SOON, "the site follows its machine", async || {
        let written = shop.client.put("/kv/shops/7/probe", "1").await.timestamp();
        ensure(written > Clock::system().now().micros() + 3_600_000_000, String::new)
    })
    .await;
    shop.client.get("/kv/shops/7/held").await.expect(200);
    shop.client.get("/kv/shops/7/sale").await.expect(200);
}

#[tokio::test]
#[ignore = "slow"]
async fn the_hub_runs_requests_for_strong_keys_within_the_scope_and_audits_them() {
    let mut hub = hub().await;
    put_all(&hub, &["strong/flags/a", "strong/secret"]).await;
    let shop = site::start(&hub, "shop", &LOCKS).await;
    let client = &shop.client;
    put_all(&shop, &["strong/shop"]).await;
    let all = json!(["strong/flags/a", "strong/shop"]);
    let scanned = client.get("/scan/strong").await.expect(200);
    assert_eq!(scanned.header("kvs-scope"), Some("quorum"));
    assert_eq!(json!(column(&scanned.json()["items"], "key")), all);
    assert_eq!(client.get("/scan/strong?consistency=quorum&format=values").await.json(), all);
    assert_eq!(client.get("/v1/kv/strong/?keys").await.json(), all);
    let mut events =
        Events::open(shop.http, "/watch/strong/flags", scanned.header("kvs-position")).await;
    put_all(&hub, &["strong/flags/b"]).await;
    assert_eq!(events.next().await.expect("an event").data["key"], "strong/flags/b");

    let (path, large) = ("/kv/strong/shop/large", noise(400_000, 1));
    let absent = [("if-none-match", "*")];
    client.send(Method::PUT, path, &absent, large.clone()).await.expect(201);
    client.send(Method::PUT, path, &absent, "2").await.refused(412, "precondition_failed");
    let fragment = [("content-range", "bytes 0-0/400000")];
    client.send(Method::PUT, path, &fragment, "2").await.refused(400, "bad_request");
    let read = client.get(path).await.expect(200);
    assert!(read.body == large && read.header("kvs-scope") == Some("quorum"));
    assert_eq!(client.head(path).await.header("content-length"), Some("400000"));
    // A third value of this size is too much for one site, but replacing one is not.
    client.put("/kv/strong/shop/2", large.clone()).await.expect(201);
    client.put("/kv/strong/shop/3", large.clone()).await.refused(503, "storage_full");
    client.put(path, large).await.expect(200);

    on(&shop, &["lock", "strong/shop/job", "--", "true"]).expect(0);
    on(&shop, &["mode", "read_only"]).expect(0);
    client.delete(path).await.refused(503, "read_only");
    hub.stop().await;
    let lines = audited(&hub.place.data_dir(), "writes");
    let line = lines.iter().find(|line| line["key"] == "strong/shop/2").expect("a line");
    assert_eq!((&line["site"], &line["method"]), (&json!("shop"), &json!("PUT")));
}

#[tokio::test]
#[ignore = "slow"]
async fn strong_keys_count_against_the_quota_even_after_they_are_gone() {
    const QUOTA: u64 = 16 << 10;
    let hub = Testbed::clustered().node("n1", &[]).await;
    on(&hub, &["quorum", "init", "n1", "--force"]).expect(0);
    let shop = site::start(&hub, "shop", &["--write", "strong/shop", "--quota", "16KiB"]).await;
    let mut written = 0;
    let refusal = loop {
        let path = format!("/kv/strong/shop/{written}");
        let answer = shop.client.put(&path, noise(4_000, written)).await;
        if answer.status != 201 || written == 400 {
            break answer.refused(503, "storage_full").text();
        }
        let deleter = if written % 2 == 0 { &shop } else { &hub };
        deleter.client.delete(&path).await.expect(200);
        written += 1;
    };
    assert!(refusal.contains("deleted and expired keys"), "{refusal}");
    let site = hub.client.get("/sites/shop").await.json();
    let bytes = |field: &str| site[field].as_u64().expect("a size");
    assert_eq!((bytes("used_bytes"), bytes("lost_writes")), (0, 0));
    assert!(bytes("history_bytes") <= QUOTA && bytes("dead_bytes") <= 2 * QUOTA, "{site}");
    assert_eq!(hub.client.metric("kvs_sites_near_quota", &[]).await, 1);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_site_moves_to_the_next_hub_and_tells_what_became_of_each_strong_request() {
    let mut cluster = Testbed::clustered().losing_its_quorum().cluster(3).await;
    cluster.nodes[0].init_quorum().await;
    // A site may leave a hub that is slow, so it can only ever reach one of its two.
    let [first, second] = [0, 1].map(|at| cluster.nodes[at].peer.expect("an address"));
    let to_second = Relay::to(second).await;
    to_second.set_open(false);
    let hubs = [first.to_string(), to_second.address.to_string()];
    let options = ["--write", "strong/@g", "--hub", &hubs[0], "--hub", &hubs[1]];
    let shop = site::start(&cluster.nodes[0], "shop", &options).await;
    cluster.converged().await;
    let client = &shop.client;
    let put = |key| json!({"put": {"key": key, "text": "1"}});
    client
        .post_json("/txn", &json!({"success": [put("strong/@g/a"), put("strong/@g/b")]}))
        .await
        .expect(200);
    client.put("/v1/txn", r#"[{"KV":{"Verb":"delete","Key":"strong/@g/b"}}]"#).await.expect(200);
    cluster.nodes[1].client.get("/kv/strong/@g/b").await.expect(404);

    let mut first = cluster.nodes.remove(0);
    let (write, read, ()) = tokio::join!(
        client.send(Method::PUT, "/kv/strong/@g/a?wait=1m", &[("if-none-match", "*")], "2"),
        client.get("/kv/strong/@g/b?wait=1m"),
        async {
            first.client.gauge_reaches("kvs_http_waiting", 2).await;
            first.kill();
        }
    );
    write.refused(504, "outcome_unknown");
    read.refused(503, "no_quorum");
    to_second.set_open(true);
    shop.reads("/kv/strong/@g/a", "1").await;
    site::settled(&shop).await;

    // Only its hub is left, whose own error would name the voters.
    cluster.nodes.truncate(1);
    let refusal = client.get("/kv/strong/@g/a").await.refused(503, "no_quorum").text();
    assert!(refusal.contains("no majority") && !refusal.contains(&first.place.name), "{refusal}");

    cluster.nodes[0].stop().await;
    site::away(&shop).await;
    client.put("/kv/strong/@g/a", "3").await.refused(503, "no_quorum");
    client.get("/v1/kv/strong/@g/a").await.expect(500);
    for path in ["/kv/strong/@g/a?consistency=local", "/v1/kv/strong/@g/a?stale&raw"] {
        assert_eq!(client.get(path).await.text(), "1");
    }
    for path in ["/ls/strong/@g", "/scan/strong/@g?limit=5", "/scan/strong/@g?"] {
        client.get(path).await.refused(503, "no_quorum");
    }
    let copy = client.get("/scan/strong/@g?consistency=local").await.expect(200);
    let unchanged = [("if-none-match", copy.header("etag").expect("a tag"))];
    for path in ["/ls/strong/@g", "/scan/strong/@g?wait=1ms"] {
        client.send(Method::GET, path, &unchanged, "").await.expect(304);
    }
    assert!(on(&shop, &["export", "strong/@g"]).expect(0).text().contains("strong/@g/a"));
}

#[tokio::test]
#[ignore = "slow"]
async fn sessions_and_waiters_belong_to_one_site_and_have_its_limits() {
    let hub = hub().await;
    let one = site::start(&hub, "one", &["--write", "strong"]).await;
    let two = site::start(&hub, "two", &["--write", "strong"]).await;
    let (first, second) = (new_session(&one.client).await, new_session(&two.client).await);
    let acquire = |id: &str| format!("/v1/kv/strong/job?acquire={id}");
    assert_eq!(one.client.put(&acquire(&first), "").await.json(), true);
    assert_eq!(two.client.put(&acquire(&second), "").await.json(), false);
    for foreign in [&first, &new_session(&hub.client).await] {
        two.client.put(&acquire(foreign), "").await.expect(500);
        two.client.put(&format!("/v1/session/renew/{foreign}"), "").await.expect(404);
        two.client.put(&format!("/v1/session/destroy/{foreign}"), "").await.expect(200);
        let info = format!("/v1/session/info/{foreign}");
        assert_eq!(two.client.get(&info).await.json(), json!([]));
        assert_eq!(hub.client.get(&info).await.json()[0]["ID"], *foreign);
    }
    assert_eq!(column(&two.client.get("/v1/session/list").await.json(), "Node"), ["two"]);
    let listed = two.client.get("/ls/strong?consistency=quorum").await.json();
    assert_eq!(column(&listed["children"], "name"), ["job"]);
    one.client.put(&format!("/v1/session/destroy/{first}"), "").await.expect(200);
    assert_eq!(two.client.put(&acquire(&second), "").await.json(), true);

    for _ in 1..100 {
        new_session(&two.client).await;
    }
    two.client.put("/v1/session/create", "").await.expect(429);
    new_session(&one.client).await;

    let mut waiters: FuturesUnordered<_> =
        (0..49).map(|_| two.client.get("/kv/strong/never?wait=5m")).collect();
    waiters.next().await.expect("one too many").refused(503, "overloaded");
    one.client.get("/kv/strong/never?wait=10ms").await.expect(404);
    two.client.delete("/kv/strong/job").await.expect(200);
    drop(waiters);
    hub.client.gauge_reaches("kvs_http_waiting", 0).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_lock_outside_the_scope_is_freed_and_its_key_is_kept() {
    let hub = hub().await;
    let shop = site::start(&hub, "shop", &["--write", "strong"]).await;
    let lock = async |delay: &str, keys: &[&str]| {
        let wanted = json!({ "Behavior": "delete", "LockDelay": delay, "TTL": "1h" }).to_string();
        let id =
            text(&shop.client.put("/v1/session/create", wanted).await.expect(200).json()["ID"]);
        for key in keys {
            let path = format!("/v1/kv/strong/{key}?acquire={id}");
            assert_eq!(shop.client.put(&path, "kept").await.json(), true);
        }
        id
    };
    let renewed = lock("1s", &["own/a", "lost/renewed"]).await;
    lock("60s", &["lost/delayed"]).await;
    let destroyed = [lock("0s", &["own/b", "lost/gone"]).await, lock("60s", &["lost/ended"]).await];
    on(&hub, &["site", "set", "shop", "--write", "strong/own"]).expect(0);
    eventually(SOON, "the site has its new scope", async || {
        let cluster = shop.client.cluster().await;
        let is_new = cluster["site"]["write"] == json!(["strong/own"]);
        ensure(is_new && cluster["converged"] == true, || cluster.to_string())
    })
    .await;
    shop.client.put(&format!("/v1/session/renew/{renewed}"), "").await.expect(200);
    for id in destroyed {
        shop.client.put(&format!("/v1/session/destroy/{id}"), "").await.expect(200);
    }

    let read = async |key: &str| hub.client.get(&format!("/v1/kv/strong/{key}")).await;
    for key in ["lost/gone", "lost/ended", "lost/renewed", "lost/delayed"] {
        let found = read(key).await.expect(200).json();
        assert_eq!((&found[0]["Session"], &found[0]["Value"]), (&Value::Null, &json!("a2VwdA==")));
    }
    assert_eq!(read("own/a").await.json()[0]["Session"], renewed);
    read("own/b").await.expect(404);
    let office = new_session(&hub.client).await;
    let acquires = async |key: &str| {
        hub.client.put(&format!("/v1/kv/strong/{key}?acquire={office}"), "").await.json() == true
    };
    assert!(!acquires("lost/delayed").await);
    eventually(SOON, "the delay ends", async || {
        ensure(acquires("lost/renewed").await, String::new)
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_token_narrows_the_scope_at_the_hub_too_and_its_revocation_reaches_the_site() {
    let shared = Testbed::clustered();
    let hub = shared.node("n1", &[]).await;
    on(&hub, &["quorum", "init", "n1", "--force"]).expect(0);
    put_all(&hub, &["strong/flags/a", "strong/shop/till/a", "strong/shop/safe"]).await;
    let mut place = site::place("shop", &site::add(&hub, "shop", &LOCKS));
    let key = shared.file("keys/shop");
    kvs(["token", "key", "--file", &key]).expect(0);
    place.set("auth.keys_dir", shared.file("keys"));
    let shop = place.start().await;
    shop.serves().await;
    let [token, other] = ["ann", "bob"].map(|sub| {
        let new = ["token", "new", "--key", &key, "--expires", "1h", "--sub", sub];
        let scopes = ["--scope", "read:strong/shop/till", "--scope", "write:strong/shop/till"];
        kvs(new.iter().chain(&scopes)).expect(0).text().trim().to_owned()
    });
    let [ann, bob] = [&token, &other].map(|token| shop.new_client().with_token(token));
    shop.client.get("/kv/strong/flags/a").await.refused(401, "unauthenticated");
    ann.delete("/kv/strong/shop/safe").await.refused(403, "forbidden");
    let listed = shop.client.get(&format!("/v1/kv/strong/?keys&token={token}")).await;
    assert_eq!(listed.json(), json!(["strong/shop/till/a"]));
    let renew = format!("/v1/session/renew/{}", new_session(&ann).await);
    bob.put(&renew, "").await.expect(403);
    ann.put(&renew, "").await.expect(200);

    let jti = kvs_server::ops::read_token(&token).expect("a token").0.jti;
    let (waited, ()) = tokio::join!(ann.get("/kv/strong/shop/till/never?wait=1m"), async {
        hub.client.gauge_reaches("kvs_http_waiting", 1).await;
        hub.client.post_json("/access/revocations", &json!({ "jti": jti })).await.expect(200);
    });
    waited.refused(401, "unauthenticated");
    ann.get("/cluster").await.refused(401, "unauthenticated");
    bob.get("/cluster").await.expect(200);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_waiting_key_is_only_named_to_those_who_may_read_it() {
    let mut hub = hub().await;
    let tokens = tempfile::tempdir().expect("a directory");
    make_key(&tokens, "shop");
    let mut place = site::place("shop", &site::add(&hub, "shop", &SHOP));
    place.set("auth.keys_dir", tokens.path().display().to_string());
    place.guard(&token(&tokens, "shop", &["admin"], "1h"));
    let mut shop = place.start().await;
    site::settled(&shop).await;
    hub.stop().await;
    shop.client.put("/kv/shops/7/dismissals", "1").await.expect(201);
    shop.stop().await;
    let hub = hub.restart().await;
    on(&hub, &["site", "set", "shop", "--no-write"]).expect(0);
    let shop = shop.restart().await;

    let error = async |client: &Client| client.cluster().await["site"]["error"].to_string();
    eventually(SOON, "an admin learns the key", async || {
        let error = error(&shop.client).await;
        ensure(error.contains("`shops/7/dismissals`"), || error)
    })
    .await;
    let till = Client::new(shop.http).with_token(&token(&tokens, "shop", &["read:"], "1h"));
    let told = error(&till).await;
    assert!(told.contains("writes are waiting") && !told.contains("dismissals"), "{told}");
    let advice = text(&hub.client.get("/sites/shop").await.json()["error"]);
    assert!(advice.contains("do not let them in"), "{advice}");
}

#[tokio::test]
#[ignore = "slow"]
async fn tills_work_through_a_year_offline_with_credentials_that_open_nothing_else() {
    let members = Testbed::clustered().guarded();
    let mut hub = members.node("n1", &[]).await;
    let admin = hub.client.authorization().expect("a token").trim_start_matches("Bearer ");
    let options = [&SHOP[..], &["--token", admin]].concat();
    let mut place = site::place("shop", &site::add(&hub, "shop", &options));
    let clock = match Skew::build(&place.dir) {
        Ok(skew) => skew.clock(&place.dir.join("clock")),
        Err(why) => return skip(&why),
    };
    place.surround(Surroundings {
        environment: clock.environment.clone(),
        ..Surroundings::default()
    });
    let file = |name: &str| members.file(&format!("office/{name}"));
    kvs(["cert", "ca", "--dir", &file("")]).expect(0);
    kvs(["cert", "node", "shop", "--dir", &file(""), "--host", "127.0.0.1"]).expect(0);
    let key = file("keys/tills.key");
    kvs(["token", "key", "--file", &key]).expect(0);
    let new = ["token", "new", "--key", &key, "--scope", "write:shops/7", "--expires", "730d"];
    let token = kvs(new).expect(0).text().trim().to_owned();
    place.set("http.tls.cert", file("shop.pem"));
    place.set("http.tls.key", file("shop-key.pem"));
    place.set("auth.keys_dir", file("keys"));
    place.set("auth.token_lifetime_max", "730d");
    place.secure(file("ca.pem"));
    place.guard(&token);
    let mut shop = place.start().await;
    shop.serves().await;
    hub.new_client().with_token(&token).put("/kv/shops/7/a", "1").await.expect(401);
    hub.stop().await;

    let since_1970_ms = Clock::system().now().micros().cast_signed() / 1000;
    for (sale, skew_ms) in [("a", 365 * 86_400_000), ("b", -since_1970_ms)] {
        shop.stop().await;
        clock.set(skew_ms);
        shop = shop.restart().await;
        shop.client.put(&format!("/kv/shops/7/{sale}"), "1").await.expect(201);
    }
    let hub = hub.restart().await;
    hub.reads("/kv/shops/7/a", "1").await;
    hub.reads("/kv/shops/7/b", "1").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_stolen_site_gets_its_hub_to_run_nothing_but_requests_for_its_strong_keys() {
    let hub = hub().await;
    put_all(&hub, &["strong/flags/a", "strong/secret", "strong/shopping"]).await;
    let thief = Thief::connect(&site::add(&hub, "shop", &LOCKS)).await;
    let before = hub.client.get("/scan/").await.text();
    let allowed = thief.ask("GET /kv/strong/flags/a", "").await;
    assert_eq!(allowed.expect(200).header("kvs-position"), None);
    assert_eq!(thief.ask("DELETE /v1/kv/strong/shop?recurse", "").await.status, 200);
    for (request, body) in [
        ("GET /cluster", ""),
        ("GET /metrics", ""),
        ("GET /quorum", ""),
        ("GET /sites", ""),
        ("GET /v1/agent/self", ""),
        ("GET /watch/strong", ""),
        ("GET /scan/strong", ""),
        ("GET /scan/?consistency=quorum", ""),
        ("GET /superseded/strong", ""),
        ("GET /kv/strong/secret", ""),
        ("GET /v1/kv/strong/secret", ""),
        ("GET /kv/strong/shop/../secret", ""),
        ("DELETE /kv/strong/flags/a", ""),
        ("DELETE /v1/kv/strong/?recurse", ""),
        ("POST /txn", r#"{"success":[{"get":{"key":"strong/secret"}}]}"#),
        // These are in its scope, but would bypass its quota.
        ("PUT /kv/shops/7/a", "1"),
        ("POST /txn", r#"{"success":[{"put":{"key":"shops/7/a","data":1}}]}"#),
        ("PUT /v1/txn", r#"[{"KV":{"Verb":"set","Key":"shops/7/a"}}]"#),
    ] {
        assert_eq!(thief.ask(request, body).await.status, 403, "{request} {body}");
    }
    // A second parameter must not turn the list into one from the hub's own copy.
    let twice = "GET /scan/strong?consistency=quorum&consistency=local";
    assert_eq!(thief.ask(twice, "").await.status, 400);
    assert_eq!(hub.client.get("/scan/").await.text(), before);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_flood_of_uuids_from_a_site_does_not_turn_away_those_of_others() {
    let hub = hub().await;
    let (own, other) = ("strong/@jobs/shop/a", "strong/@jobs/other");
    let txn = |uuid: uuid::Uuid, success: Vec<Value>| json!({"uuid": uuid, "success": success});
    let put = |key| json!({"put": {"key": key, "data": 1}});
    let thief = Thief::connect(&site::add(&hub, "shop", &["--write", "strong/@jobs/shop"])).await;
    let clock = Clock::system();
    let earlier = clock.uuid();
    let first = txn(clock.uuid(), vec![put(own)]).to_string();
    assert_eq!(thief.ask("POST /txn", &first).await.status, 200);
    // These responses are far more than a register remembers. The flood ends once it has to wait.
    for _ in 0..1_000 {
        let mut operations = vec![json!({"get": {"key": own}}); 63];
        operations.push(put(own));
        let reads = txn(clock.uuid(), operations).to_string();
        let asked = thief.ask("POST /txn", &reads);
        let Ok(head) = tokio::time::timeout(Duration::from_secs(2), asked).await else { break };
        assert_eq!(head.status, 200);
    }
    let honest = txn(earlier, vec![put(other)]).to_string();
    hub.client.post("/txn", honest).await.expect(200);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_site_keeps_its_id_and_the_hub_its_data_through_damage_and_a_reinstall() {
    let mut hub = hub().await;
    let large = noise(200_000, 2);
    hub.client.put("/kv/config/large", large.clone()).await.expect(201);
    let mut shop = site::start(&hub, "shop", &SHOP).await;
    let id = shop.id.clone();
    hub.stop().await;
    shop.client.put("/kv/shops/7/sale", "1").await.expect(201);
    // Opening the database moves its log into tables.
    shop = shop.kill_and_restart().await;
    shop.stop().await;
    let files = fs::read_dir(shop.place.data_dir().join(DATABASE_DIR)).expect("a database");
    let files = files.map(|file| file.expect("an entry").path());
    let data = files.filter(|file| file.extension().is_some_and(|it| it == "sst" || it == "blob"));
    let largest = data.max_by_key(|file| file.metadata().expect("a file").len());
    fs::remove_file(largest.expect("a table")).expect("it is removed");
    shop.place.bear(" ERROR ");
    shop = shop.restart().await;
    shop.logs(&["damage"]).await;
    shop.reads("/kv/shops/7/sale", "1").await;
    let hub = hub.restart().await;
    site::settled(&shop).await;
    assert_eq!(hub.client.get("/kv/shops/7/sale").await.text(), "1");
    assert!(shop.client.get("/kv/config/large").await.body == large && shop.id == id);

    shop.kill();
    fs::remove_dir_all(shop.place.data_dir()).expect("it is removed");
    site::rekey(&hub, "shop", &mut shop.place);
    shop = shop.restart().await;
    assert_eq!(shop.id, id);
    shop.reads("/kv/shops/7/sale", "1").await;
    shop.client.put("/kv/shops/7/sale", "2").await.expect(200);
    hub.reads("/kv/shops/7/sale", "2").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn members_and_sites_refuse_each_others_directories() {
    let mut hub = hub().await;
    // The package starts a standalone node before anyone can give it a join string.
    let mut shop = Testbed::alone().node("n1", &[]).await;
    shop.stop().await;
    shop.place.join = Some(site::add(&hub, "shop", &SHOP));
    shop = shop.restart().await;
    site::settled(&shop).await;
    assert_eq!(shop.client.cluster().await["node"]["name"], "shop");
    shop.stop().await;
    hub.stop().await;
    let alone = Testbed::alone().place("shop", &[]);
    for (mut place, owner) in
        [(shop.place.clone(), &hub), (hub.place.clone(), &shop), (alone, &shop)]
    {
        place.set("node.data_dir", owner.place.data_dir().to_str().expect("text"));
        place.start_in_vain().failed(2, &["node.data_dir", "site"]);
    }
}
