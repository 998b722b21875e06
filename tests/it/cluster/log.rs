//! Sales travel from a shop's log to the office, and the office knows what is missing.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use kvs_client::{Client, ConsumeOptions, Operation, OperationResult, Options, Txn};
use serde_json::{Value, json};

use crate::support::client::text;
use crate::support::cluster::synced;
use crate::support::command::{Ended, binary, clean, finish, in_terminal, on, on_with};
use crate::support::guarded::Guarded;
use crate::support::node::Surroundings;
use crate::support::relay::Relay;
use crate::support::skew::Skew;
use crate::support::{Node, SOON, Testbed, ensure, eventually, site, skip};

/// Starts a site that may write `sales/NAME`, behind a link that can be cut. A command blocks the
/// thread of the test, so the link needs a runtime with another thread.
async fn shop_of(hub: &Node, name: &str, options: &[&str]) -> (Node, Relay) {
    let link = Relay::to(hub.peer.expect("a peer port")).await;
    let usual = ["--write", &format!("sales/{name}"), "--hub", &link.address.to_string()];
    (site::start(hub, name, &[&usual, options].concat()).await, link)
}

/// Starts `shop` on an empty directory.
async fn replace_computer(hub: &Node) -> Node {
    let join = on(hub, &["site", "rekey", "shop"]).expect(0).text();
    let new = site::place("new", join.trim()).start().await;
    new.serves().await;
    new
}

/// Appends each of the `numbers` to the log of `shop`.
fn sell(node: &Node, numbers: Range<u64>) {
    let lines: Vec<_> = numbers.map(|number| number.to_string()).collect();
    on_with(node, &["append", "sales/shop", "--lines", "--json"], lines.join("\n").as_bytes())
        .expect(0);
}

fn entries(ended: &Ended) -> Vec<Value> {
    ended.text().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Acknowledges all that `member` has, and returns it.
fn drain(member: &Node) -> Vec<Value> {
    entries(&on(member, &["consume", "sales", "--ack", "--gap-wait", "0"]).expect(0))
}

#[track_caller]
fn assert_plain(entries: &[Value], numbers: Range<u64>) {
    let expected = entries.iter().zip(numbers.clone());
    let expected: Vec<_> = expected.map(|(it, n)| json!({ "id": it["id"], "data": n })).collect();
    assert_eq!((entries, entries.len()), (&expected[..], numbers.count()));
}

#[track_caller]
fn completes(member: &Node) {
    on(member, &["complete", "sales", "--wait", "1m"]).expect(0);
}

/// Returns the one site that keeps `sales` from being complete.
#[track_caller]
fn behind(member: &Node) -> Value {
    let answer = on(member, &["-o", "json", "complete", "sales"]).expect(1).json();
    let sites = answer["behind"].as_array().unwrap().iter().filter(|it| it["state"] != "member");
    let [site] = sites.collect::<Vec<_>>()[..] else { panic!("{answer}") };
    site.clone()
}

async fn shop_status(member: &Node, holds: impl Fn(&Value) -> bool) -> Value {
    eventually(SOON, "the shop's status", async || {
        let status = member.client.get("/sites/shop").await.json();
        ensure(holds(&status), || status.to_string()).map(|()| status)
    })
    .await
}

#[tokio::test]
async fn the_command_line_appends_prints_and_acknowledges() {
    let node = Testbed::alone().node("n1", &[]).await;
    let retry = ["append", "a", "grün\u{202e}", "--uuid", "67e55044-10b1-426f-9247-bb680e5fe0c8"];
    let first = on(&node, &retry).expect(0).text();
    assert!(first.starts_with("appended a/n1@"), "{first}");
    assert_eq!(on(&node, &retry).expect(0).text(), first);
    on_with(&node, &["append", "a"], b"\xff").expect(0);
    on(&node, &["append", "a", "{\n\"n\": 1.0}", "--json"]).expect(0);
    let steps = json!([{ "put": { "key": "a/other", "text": "" } }, { "append": { "prefix": "a", "text": "t" } }]);
    let said = on_with(&node, &["txn", "-"], json!({ "success": steps }).to_string().as_bytes());
    assert!(said.expect(0).text().contains("appended"));
    on(&node, &["append", "strong/a", "1"]).failed(1, &["strong"]);

    let waiting = on(&node, &["consume", "a"]).expect(0);
    let mut values = entries(&waiting);
    for value in &mut values {
        value.as_object_mut().unwrap().remove("id").unwrap();
    }
    let expected = json!([
        { "text": "grün\u{202e}" }, { "data_base64": "/w==" }, { "data": { "n": 1.0 } }, { "text": "t" }
    ]);
    assert_eq!(json!(values), expected);
    let shown = finish(in_terminal(node.url(), "$KVS consume a"), b"").expect(0).text();
    assert!(shown.contains("grün\\u202e"), "{shown}");
    let page = on(&node, &["consume", "a", "--page-size", "2"]).failed(0, &["first page"]);
    assert_eq!(entries(&page).len(), 2);
    assert_eq!(on(&node, &["consume", "a", "--ack", "--page-size", "3"]).out, waiting.out);
    assert_eq!(on(&node, &["consume", "a"]).expect(0).text(), "");
    node.client.get("/kv/a/other").await.expect(200);
}

#[tokio::test]
async fn a_prefix_that_no_site_writes_is_never_complete() {
    let node = Testbed::clustered().node("n1", &[]).await;
    site::add(&node, "shop", &["--write", "sales", "--read", "prices"]);
    for prefix in ["sale", "prices"] {
        let refused = on(&node, &["complete", prefix, "--wait", "1h"]);
        refused.failed(1, &["no site may write"]);
    }
}

#[tokio::test]
async fn a_time_without_an_offset_is_local() {
    let node = Testbed::clustered().node("n1", &[]).await;
    site::add(&node, "shop", &["--write", "sales"]);
    for (typed, meant) in [
        ("2020-07-02", "2020-07-01T22:00:00Z"),
        ("2020-01-02 18:30", "2020-01-02T17:30:00Z"),
        ("2020-01-02T18:30:00-05:00", "2020-01-02T23:30:00Z"),
    ] {
        let mut command = clean(binary());
        command.env("TZ", "CET-1CEST,M3.5.0,M10.5.0/3");
        command.args(["--url", node.url(), "complete", "sales", "--until", typed]);
        let said = finish(command, b"").expect(0).text();
        assert!(said.contains(meant), "{typed}: {said}");
    }
}

#[tokio::test]
async fn the_rust_client_gets_an_entry_until_it_is_acknowledged() {
    let node = Testbed::clustered().node("n1", &[]).await;
    node.serves().await;
    let url = Some(node.url().to_owned());
    let db = Client::new(&Options { url, timeout: SOON, ..Options::default() }).unwrap();
    let first = db.append("a", "1").await.unwrap().unwrap();
    let outcome = db.txn(&Txn::new().then(Operation::append("a/", "2"))).await.unwrap();
    let [OperationResult::Append(second)] = &outcome.results[..] else { panic!("{outcome:?}") };
    site::add(&node, "shop", &["--write", "a"]);
    assert!(db.complete("a", None, Duration::ZERO).await.unwrap().complete);

    let mut log = db.consume("a").unwrap();
    for (id, is_done) in [(&first, true), (second, false), (second, true)] {
        let entry = log.next().await.unwrap().unwrap();
        assert_eq!((&entry.id, entry.late, entry.missing.len()), (id, false, 0));
        if is_done {
            entry.ack();
        }
    }
    log.close().await.unwrap();
    let once = ConsumeOptions { follow: false, ..ConsumeOptions::default() };
    assert!(db.consume_with("a", once).unwrap().next().await.unwrap().is_none());

    db.append("a", "3").await.unwrap();
    db.consume("a").unwrap().next().await.unwrap().unwrap().ack();
    eventually(SOON, "a dropped consumer acknowledges", async || {
        let left = db.list("a").await.unwrap();
        ensure(left.is_empty(), || format!("{left:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn a_replaced_computer_reuses_no_id_and_its_loss_must_be_accepted() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let (mut old, link) = shop_of(&hub, "shop", &[]).await;
    sell(&old, 0..20);
    completes(&hub);
    let before = drain(&hub);
    assert_plain(&before, 0..20);
    link.set_open(false);
    sell(&old, 20..519);
    old.kill();
    assert_eq!(behind(&hub)["name"], "shop");

    link.set_open(true);
    let new = replace_computer(&hub).await;
    sell(&new, 1000..1020);
    site::settled(&new).await;
    let told = on(&hub, &["consume", "sales", "--ack", "--gap-wait", "0"]);
    let after = entries(&told.failed(0, &["may be missing", "unknown"]));
    let last_run = text(&before[0]["id"]).split_once("-0000000001").unwrap().0.to_owned();
    let gap = json!([{ "first": last_run + "-0000000021", "count": null }]);
    assert_eq!((&after[0]["data"], &after[0]["missing"]), (&json!(1000), &gap));
    assert_plain(&after[1..], 1001..1020);
    let ids: BTreeSet<_> = before.iter().chain(&after).map(|it| text(&it["id"])).collect();
    assert_eq!(ids.len(), 40);
    assert_eq!(hub.client.metric("kvs_log_gaps_total", &[]).await, 1);

    let failing = shop_status(&hub, |it| it["health"] == "failing").await;
    assert!(text(&failing["error"]).contains("may be lost"), "{failing}");
    let stuck = behind(&hub);
    assert_eq!(stuck["may_have_lost"], true);
    new.client.sync().await;
    let listed = on(&hub, &["complete", "sales", "--wait", "2s"]).failed(1, &["1 of 1 site"]);
    assert!(listed.text().contains("may be lost"), "{listed:?}");
    assert_eq!(behind(&hub)["complete_until"], stuck["complete_until"]);

    on(&hub, &["site", "set", "shop", "--accept-loss"]).expect(0);
    completes(&hub);
    shop_status(&hub, |it| it["health"] == "good").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn a_computer_that_was_retired_in_good_order_raises_nothing() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let (mut old, link) = shop_of(&hub, "shop", &[]).await;
    link.set_open(false);
    site::away(&old).await;
    sell(&old, 0..10);
    on(&old, &["leave", "shop"]).expect(1);
    sell(&old, 10..20);
    link.set_open(true);
    shop_status(&hub, |it| it["state"] == "connected").await;
    site::settled(&old).await;
    sell(&old, 20..30);
    let said = on(&old, &["leave", "shop"]).expect(0);
    assert!(said.text().contains("delivered all its writes") && said.err.is_empty(), "{said:?}");
    assert_eq!(old.ended(SOON).await, 0);
    assert_plain(&drain(&hub), 0..30);
    // A reboot starts it again, but it takes no sale that the hub would not know of.
    link.set_open(false);
    let mut old = old.restart().await;
    assert_eq!(old.client.put("/kv/sales/shop/x", "1").await.json()["code"], "syncing");
    old.stop().await;
    link.set_open(true);

    let new = replace_computer(&hub).await;
    sell(&new, 30..40);
    completes(&hub);
    shop_status(&hub, |it| it["health"] == "good").await;
    // A new disk cannot name the end of the run before, so the first entry comes with a notice.
    let after = drain(&hub);
    assert_eq!(after[0]["data"], 30);
    assert_plain(&after[1..], 31..40);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn a_rekey_on_the_same_directory_raises_nothing() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let (mut shop, link) = shop_of(&hub, "shop", &[]).await;
    sell(&shop, 0..10);
    completes(&hub);
    assert_plain(&drain(&hub), 0..10);
    link.set_open(false);
    sell(&shop, 10..20);
    shop.kill();
    site::rekey(&hub, "shop", &mut shop.place);
    link.set_open(true);
    let shop = shop.restart().await;
    sell(&shop, 20..30);
    completes(&hub);
    assert_plain(&drain(&hub), 10..30);
    shop_status(&hub, |it| it["health"] == "good").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn a_shop_that_has_lost_its_prefix_counts_until_nothing_waits_there() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let (shop, link) = shop_of(&hub, "shop", &[]).await;
    // Without any writer, the prefix would count as mistyped.
    site::add(&hub, "next", &["--write", "sales/next"]);
    completes(&hub);
    link.set_open(false);
    site::away(&shop).await;
    sell(&shop, 0..3);
    on(&hub, &["site", "set", "shop", "--write", "other"]).expect(0);
    assert_eq!(behind(&hub)["name"], "shop");
    link.set_open(true);
    shop_status(&hub, |it| it["health"] == "failing" && it["unsent"] == 3).await;
    assert_eq!(behind(&hub)["unsent"], 3);
    on(&hub, &["site", "set", "shop", "--accept-loss"]).expect(0);
    completes(&hub);
    shop_status(&hub, |it| it["unsent"] == 0).await;
}

#[tokio::test]
async fn a_log_under_the_id_of_an_entry_causes_no_gap() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    sell(&hub, 0..3);
    let first = &entries(&on(&hub, &["consume", "sales"]).expect(0))[0]["id"];
    on(&hub, &["append", &text(first), "1"]).expect(0);
    let all = drain(&hub);
    assert!(all.len() == 4 && all.iter().all(|it| it["missing"].is_null()), "{all:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn the_office_sees_how_many_writes_a_shop_has_not_sent() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let (mut shop, _link) = shop_of(&hub, "shop", &["--quota", "1KiB"]).await;
    completes(&hub);
    // The hub has no room for this transaction.
    sell(&shop, 0..435);
    shop_status(&hub, |it| it["unsent"] == 435).await;
    shop.stop().await;
    shop_status(&hub, |it| it["state"] == "away").await;

    assert_eq!(behind(&hub)["unsent"], 435);
    for command in ["site list", "site list shop", "complete sales"] {
        let script = format!("NO_COLOR=1 $KVS {command}");
        let shown = finish(in_terminal(hub.url(), &script), b"").text();
        let row = shown.lines().find(|line| line.contains(" 435"));
        assert!(row.is_some_and(|row| row.len() <= 80) && shown.contains(" ago"), "{shown}");
    }
    for command in ["rekey", "remove"] {
        let warning = on(&hub, &["site", command, "shop"]).expect(0).err;
        assert!(warning.contains("435 unsent writes") && warning.contains("after 20"), "{warning}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn any_member_says_whether_it_is_complete_and_takes_over_the_consumer() {
    let mut cluster = Testbed::clustered().cluster(2).await;
    let [hub, other] = &mut cluster.nodes[..] else { unreachable!() };
    let (shop, link) = shop_of(hub, "shop", &[]).await;
    site::add(hub, "reader", &["--read", "sales"]);
    site::add(hub, "van", &["--write", "trips"]);
    synced(&[hub, other]).await;
    sell(&shop, 0..10);
    let answer = on(other, &["-o", "json", "complete", "sales", "--wait", "1m"]).expect(0).json();
    assert_eq!(answer["sites"], 1);
    assert_plain(&drain(other), 0..10);

    link.set_open(false);
    sell(&shop, 10..20);
    assert_eq!(behind(other)["name"], "shop");
    on(other, &["complete", "sales", "--until", &text(&answer["until"])]).expect(0);
    link.set_open(true);
    completes(other);
    synced(&[hub, other]).await;
    assert_plain(&drain(hub), 10..20);
    for command in ["consume", "complete"] {
        on(&shop, &[command, "sales/shop"]).failed(1, &["member"]);
    }

    on(hub, &["complete", "sales", "--until", "2100-01-01"]).failed(1, &["is in the future"]);
    other.stop().await;
    on(hub, &["complete", "sales"]).failed(1, &["a sync with 1 member"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn acknowledged_entries_leave_room_for_ten_times_the_quota() {
    const QUOTA_KIB: usize = 64;
    let testbed = Testbed::clustered();
    let hub = testbed.node("n1", &[]).await;
    // This member's absence must not keep the tombstones in the quota either.
    let mut absent = testbed.node("n2", &[&hub]).await;
    absent.serves().await;
    let (shop, _link) = shop_of(&hub, "shop", &["--quota", &format!("{QUOTA_KIB}KiB")]).await;
    absent.stop().await;
    // Values of 128 bytes, so that the tombstones alone would fill the quota.
    let (mut unread, all) = (0, 10 * QUOTA_KIB * 8);
    for _ in 0..all / 40 {
        let lines = format!("{}\n", "x".repeat(128)).repeat(40);
        on_with(&shop, &["append", "sales/shop", "--lines"], lines.as_bytes()).expect(0);
        unread += 40;
    }
    while unread > 0 {
        let page = eventually(SOON, "more entries arrive", async || {
            let page = entries(&on(&hub, &["consume", "sales", "--ack"]).expect(0));
            ensure(!page.is_empty(), || format!("{unread} are left")).map(|()| page)
        })
        .await;
        assert!(page.iter().all(|it| it["missing"].is_null() && it["late"].is_null()), "{page:?}");
        unread -= page.len();
    }
    shop_status(&hub, |it| it["unsent"] == 0 && it["error"].is_null()).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn tokens_for_one_prefix_are_enough() {
    let guarded = Guarded::at(Testbed::clustered()).await;
    let hub = &guarded.node;
    let run = |scopes: &[&str], line: &str| {
        let token = guarded.token(scopes, "1h");
        on(hub, &line.split(' ').chain(["--token", &token]).collect::<Vec<_>>())
    };
    eventually(SOON, "it is ready", async || {
        let ended = on(hub, &["status", "--health", "ready"]);
        ensure(ended.code == 0, || ended.err)
    })
    .await;
    run(&["admin"], "site add shop --write sales/shop").expect(0);
    run(&["admin"], "site add van --write trips").expect(0);
    let (till, auditor, office) =
        (["write:sales/shop"], ["read:sales"], ["read:sales", "write:sales"]);
    run(&till, "append sales/shop 1").expect(0);
    for (scopes, line) in [
        (&till, "append sales/other 1"),
        (&till, "consume sales/shop"),
        (&till, "complete sales/shop"),
        (&auditor, "append sales/shop 1"),
        (&auditor, "consume sales --ack"),
        (&auditor, "consume trips"),
        (&auditor, "complete trips"),
    ] {
        run(scopes, &format!("-o json {line}")).failed(1, &["forbidden"]);
    }
    assert_eq!(run(&auditor, "-o json complete sales").expect(0).json()["sites"], 1);
    assert_eq!(entries(&run(&office, "consume sales --ack").expect(0)).len(), 1);
    assert_eq!(run(&auditor, "consume sales").expect(0).text(), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn a_metric_names_only_the_shop_that_is_behind() {
    const HOURS: u32 = 2;
    let testbed = Testbed::clustered();
    let Ok(skew) = Skew::build(testbed.file("").as_ref()) else {
        return skip("there is no C compiler");
    };
    let clock = skew.clock(testbed.file("clock").as_ref());
    clock.set(-i64::from(HOURS) * 3_600_000);
    let mut place = testbed.place("n1", &[]);
    place.surround(Surroundings { environment: clock.environment.clone(), ..Default::default() });
    let mut hub = place.start().await;
    hub.serves().await;
    let (mut shop, _link) = shop_of(&hub, "shop", &[]).await;
    let mut reader = site::start(&hub, "reader", &["--read", "sales"]).await;
    completes(&hub);
    shows_hours_behind(&hub, &[]).await;
    for node in [&mut shop, &mut reader, &mut hub] {
        node.stop().await;
    }
    clock.set(0);
    let hub = hub.restart().await;
    shows_hours_behind(&hub, &[("shop", HOURS)]).await;
    let _shop = shop.restart().await;
    shows_hours_behind(&hub, &[]).await;
}

async fn shows_hours_behind(member: &Node, expected: &[(&str, u32)]) {
    eventually(SOON, &format!("the metric has {expected:?}"), async || {
        let metrics = member.client.get("/metrics").await.expect(200).text();
        let samples = metrics.lines().filter_map(|line| {
            let (site, seconds) =
                line.strip_prefix("kvs_site_behind_seconds{site=\"")?.split_once("\"} ")?;
            Some((site, seconds.split('.').next()?.parse::<u32>().ok()? / 3600))
        });
        let found: Vec<_> = samples.collect();
        ensure(found == expected, || format!("{found:?}"))
    })
    .await;
}
