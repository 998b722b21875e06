//! Each fault of a site shows in the office, and the cure that it names works.

use std::fs;

use serde_json::{Value, json};

use crate::support::client::noise;
use crate::support::command::on;
use crate::support::fleet::{Follower, Source, status_key};
use crate::support::node::copy_directory;
use crate::support::{Node, SOON, Testbed, ensure, eventually, site};

const SHOP: [&str; 4] = ["--read", "app", "--write", "shop"];

/// Waits until the site has this health, and its worst problem these words.
pub(super) async fn shows(hub: &Node, name: &str, health: &str, words: &str) -> Value {
    eventually(SOON, &format!("{name} is {health}: {words}"), async || {
        let site = hub.client.get(&format!("/sites/{name}")).await.json();
        let worst = site["problems"][0].as_str().unwrap_or_default();
        ensure(site["health"] == health && worst.contains(words), || site.to_string())
            .map(|()| site)
    })
    .await
}

async fn has_all(hub: &Node, prefix: &str, count: usize) {
    eventually(SOON, &format!("{count} keys under {prefix}"), async || {
        let page = hub.client.get(&format!("/scan/{prefix}?limit=1000")).await.json();
        let found = page["items"].as_array().map_or(0, Vec::len);
        ensure(found == count, || found.to_string())
    })
    .await;
}

/// Makes sales, each followed by a write that a hub always takes.
async fn sell(shop: &Node, prefix: &str, count: usize) {
    let put = |key: String| json!({ "put": { "key": key, "text": "x".repeat(100) } });
    for number in 0..count {
        let both = [put(format!("{prefix}/{number}")), put("shop/total".to_owned())];
        shop.client.post_json("/txn", &json!({ "success": both })).await.expect(200);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_follower_that_fails_or_dies_shows_everywhere() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let source = Source::new(&[("v", "good")]);
    let mut shops = Vec::new();
    for name in ["a-well", "dead", "replaced"] {
        let site = site::start(&hub, name, &["--read", "app", "--write", name]).await;
        let follower =
            Follower::start(&site, site.place.dir.join("files"), &["--check", "grep good v"]);
        shops.push((site, Some(follower)));
    }
    let apply = async |text: &str, status| {
        source.write("v", text);
        source.apply(&hub, &["--label", text]).expect(0);
        on(&hub, &["rollout", "app", "--wait", "5m"]).expect(status);
    };
    apply("bad", 1).await;
    for (site, _) in &shops {
        shows(&hub, &site.place.name, "failing", "follower of app/ has failed").await;
    }
    assert_eq!(hub.client.metric("kvs_sites_failing", &[]).await, 3);
    apply("good", 0).await;

    shops[1].1 = None;
    let (mut replaced, _) = shops.remove(2);
    replaced.stop().await;
    fs::remove_dir_all(replaced.place.data_dir()).unwrap();
    site::rekey(&hub, "replaced", &mut replaced.place);
    let _replaced = replaced.restart().await;
    shows(&hub, "replaced", "failing", "may be lost").await;
    on(&hub, &["site", "set", "replaced", "--accept-loss"]).expect(0);
    for name in ["dead", "replaced"] {
        shows(&hub, name, "failing", "follower of app/ is not running").await;
    }
    shows(&hub, "a-well", "good", "").await;
    let text = on(&hub, &["rollout", "app"]).failed(1, &["failed on 2 sites"]).text();
    let status = status_key(&shops[1].0, "app");
    assert!(text.contains(&format!("kvs del {status}")), "{text}");
    let listed = on(&hub, &["site", "list"]).expect(0).text();
    assert!(listed.lines().last().unwrap().starts_with("a-well"), "{listed}");

    // Neither a stop nor a restart makes it forget.
    let (mut dead, _) = shops.remove(1);
    dead.stop().await;
    on(&hub, &["rollout", "app", "--site", "dead"]).expect(1);
    let dead = dead.restart().await;
    site::settled(&dead).await;
    assert_ne!(hub.client.get("/sites/dead").await.json()["health"], "good");

    on(&hub, &["del", &status]).expect(0);
    shows(&hub, "dead", "good", "").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_first_rollout_that_is_in_progress_is_no_alarm() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let site = site::start(&hub, "shop", &SHOP).await;
    let (source, shop) = (Source::new(&[("v", "")]), Source::new(&[]));
    let check = format!("until test -e {}; do sleep 0.1; done", shop.path("go"));
    let _follower =
        Follower::start(&site, shop.path("out"), &["--check", &check, "--timeout", "10m"]);
    shows(&hub, "shop", "failing", "follower of app/ has failed").await;
    source.apply(&hub, &[]).expect(0);
    shows(&hub, "shop", "good", "").await;
    assert_eq!(hub.client.get("/rollout/app").await.json()["sites"][0]["state"], "pending");
    shop.write("go", "");
    on(&hub, &["rollout", "app", "--wait", "5m"]).expect(0);
    assert_eq!(hub.client.get("/sites/shop").await.json()["health"], "good");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_first_apply_warns_if_a_rollback_would_not_work() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let site = site::start(&hub, "shop", &SHOP).await;
    let (source, shop) = (Source::new(&[("conf", "1")]), Source::new(&[]));
    let mut options = vec!["--reload", "mkdir -p -m 777 temp"];
    let follower = Follower::start(&site, shop.path("out"), &options);
    let said = source.apply(&hub, &["--wait", "5m"]).expect(0).text();
    assert!(said.contains("a rollback to these files will not work"), "{said}");
    assert!(said.contains("/temp") && said.contains("a copy of the files"), "{said}");
    shows(&hub, "shop", "warning", "could not roll back").await;

    drop(follower);
    options.push("--trust-writers");
    let _follower = Follower::start(&site, shop.path("out"), &options);
    shows(&hub, "shop", "good", "").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn an_edit_is_a_warning_until_a_new_version_or_a_request_undoes_it() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let site = site::start(&hub, "shop", &SHOP).await;
    let (source, shop) = (Source::new(&[("conf", "1"), ("gone", "")]), Source::new(&[]));
    let reload = format!("cat conf >>{}", shop.path("loaded"));
    let follow = || Follower::start(&site, shop.path("out"), &["--reload", &reload]);
    let apply = |options: &[&str]| {
        source.apply(&hub, &[options, &["--wait", "5m"]].concat()).expect(0).text()
    };
    let read = |name| fs::read_to_string(shop.path(name)).unwrap();
    let follower = follow();
    assert!(!apply(&[]).contains("failing"));
    shop.write("out/current/conf", "mine");
    shop.write("out/current/added", "mine");
    let status = status_key(&site, "app");
    shows(&hub, "shop", "warning", &format!("`kvs get {status}` names it")).await;
    let report = hub.client.get(&format!("/kv/{status}")).await.json();
    assert_eq!((&report["edited"], &report["error"]), (&json!("conf"), &Value::Null));
    assert!(apply(&[]).contains("nothing differs"));

    // The repair of drift makes a new manifest of the same files.
    drop(follower);
    let follower = follow();
    hub.client.delete("/kv/app/gone").await.expect(200);
    apply(&[]);
    assert_eq!(
        ["out/current/conf", "out/current/added", "loaded"].map(read),
        ["mine", "mine", "1"]
    );
    shows(&hub, "shop", "warning", "was edited").await;

    for _ in 0..2 {
        apply(&["--restore"]);
        assert_eq!(["out/current/conf", "loaded"].map(read), ["1", "11"]);
    }
    shows(&hub, "shop", "good", "").await;

    // A request counts only once.
    drop(follower);
    fs::remove_file(shop.path("out/current/gone")).unwrap();
    let follower = follow();
    shows(&hub, "shop", "warning", "was edited").await;
    source.write("conf", "2");
    apply(&[]);
    follower.has(&source.files()).await;
    assert_eq!(read("loaded"), "112");
    shows(&hub, "shop", "good", "").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_follower_that_gets_no_files_says_why() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let source = Source::new(&[("v", "")]);
    source.apply(&hub, &[]).expect(0);
    hub.client.delete("/kv/app/v").await.expect(200);
    let site = site::start(&hub, "shop", &[&SHOP[..], &["--read", "empty"]].concat()).await;
    let cases = [("app", "missing: v"), ("empty", "no valid manifest"), ("typo", "scope")];
    let _followers =
        cases.map(|(it, _)| Follower::of_prefix(&site, it, site.place.dir.join(it), &[]));
    for (prefix, words) in cases {
        let status = status_key(&site, prefix);
        eventually(SOON, words, async || {
            let site = hub.client.get("/sites/shop").await.text();
            let report = hub.client.get(&format!("/kv/{status}")).await.text();
            let is_shown =
                site.contains(&format!("{prefix}/ has failed")) && report.contains(words);
            ensure(is_shown, || site + &report)
        })
        .await;
    }
    site.client.post_json("/rollout/typo", &Value::Null).await.expect(204);
    assert!(on(&hub, &["rollout", "app"]).expect(1).text().contains("gets no files"));
    source.apply(&hub, &["--wait", "5m"]).expect(0);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_reload_that_kills_the_follower_shows_and_backs_off() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let site = site::start(&hub, "shop", &SHOP).await;
    let (source, shop) = (Source::new(&[]), Source::new(&[]));
    let reload = format!("v=$(cat v); . {}", shop.path("reload"));
    let follow = || Follower::start(&site, shop.path("out"), &["--reload", &reload]);
    let mut follower = follow();
    // The first case has nothing to go back to. In the third, going back kills the follower too.
    for (label, script, words) in [
        ("first", "kill -KILL $PPID", "was killed"),
        ("new", "test $v = good || kill -KILL $PPID", "was killed"),
        ("any", "kill -KILL $PPID", "was killed"),
        ("term", "test $v = good || { kill $PPID; false; }", "the reload failed"),
    ] {
        shop.write("reload", script);
        source.write("v", label);
        source.apply(&hub, &["--label", label]).expect(0);
        let logged = follower.log().len();
        let mut starts = 0;
        // However slow the machine is, the pauses soon outgrow a restart.
        eventually(SOON, "a restarted follower waits, and the office knows why", async || {
            if !follower.runs() {
                (follower, starts) = (follow(), starts + 1);
                assert!(starts < 15, "{label}: {}", follower.log());
            }
            let log = follower.log().split_off(logged);
            let is_waiting = log.split("next try is in ").skip(1).any(|it| !it.starts_with('0'));
            let site = hub.client.get("/rollout/app").await.json()["sites"][0].take();
            let is_shown = site["state"] == "failed" && site["health"] == "failing";
            ensure(is_waiting && is_shown && site.to_string().contains(words), || log)
        })
        .await;

        drop(follower);
        shop.write("reload", "");
        source.write("v", "good");
        follower = follow();
        source.apply(&hub, &["--wait", "5m"]).expect(0);
    }
    shows(&hub, "shop", "good", "").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_follower_that_refuses_its_directory_keeps_running_and_says_why() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let site = site::start(&hub, "shop", &SHOP).await;
    let (source, shop) = (Source::new(&[("run", "")]), Source::new(&[("open/x", "")]));
    let follow = |dir| Follower::start(&site, shop.path(dir), &["--reload", "sh run"]);
    let is_refused = async || {
        let shown = source.apply(&hub, &["--wait", "5m"]).expect(1).text();
        assert!(shown.contains("other users may write to"), "{shown}");
        shows(&hub, "shop", "failing", "has failed").await;
    };
    shop.set_mode("open", 0o777);
    let mut follower = follow("open/out");
    is_refused().await;
    assert!(follower.runs() && !fs::exists(shop.path("open/out")).unwrap());
    drop(follower);
    let follower = follow("out");
    shows(&hub, "shop", "good", "").await;

    // What was planted while the directory was open is no version to go back to.
    shop.set_mode("out", 0o777);
    shop.write("out/current/run", format!("touch {}", shop.path("owned")));
    source.write("run", "false");
    is_refused().await;
    shop.set_mode("out", 0o755);
    follower.logs("the reload failed").await;
    assert!(!fs::exists(shop.path("owned")).unwrap());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_full_disk_and_a_damaged_one_show_in_the_office() {
    let mut hub = Testbed::clustered().node("n1", &[]).await;
    let mut shop = site::start(&hub, "shop", &SHOP).await;
    shop.stop().await;
    shop.place.set("storage.free_bytes_min", 1_i64 << 50);
    shop.place.bear("disk");
    shop = shop.restart().await;
    Source::new(&[("v", "")]).apply(&hub, &[]).expect(0);
    shows(&hub, "shop", "failing", "disk is full").await;
    assert!(on(&hub, &["rollout", "app"]).expect(1).text().contains("disk is full"));
    shop.stop().await;
    shop.place.set("storage.free_bytes_min", 1_i64 << 20);
    shop = shop.restart().await;
    shows(&hub, "shop", "good", "").await;

    hub.stop().await;
    shop.client.put("/kv/shop/sale", "1").await.expect(201);
    shop.kill();
    for file in walkdir::WalkDir::new(shop.place.data_dir()).into_iter().flatten() {
        if file.path().extension().is_some_and(|it| it == "log") {
            fs::write(file.path(), "").unwrap();
        }
    }
    shop.place.bear(" ERROR ");
    let (shop, hub) = (shop.restart().await, hub.restart().await);
    shows(&hub, "shop", "failing", "--accept-loss").await;
    // The site reports the loss before it has stored that a hub knows of it. Without that record, it
    // would take the acceptance for that of an earlier loss.
    site::settled(&shop).await;
    let _shop = shop.kill_and_restart().await;
    on(&hub, &["site", "set", "shop", "--quota", "1GB"]).expect(0);
    shows(&hub, "shop", "failing", "--accept-loss").await;
    on(&hub, &["site", "set", "shop", "--accept-loss"]).expect(0);
    shows(&hub, "shop", "good", "").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn writes_that_wait_name_their_true_cause_and_one_command_frees_them() {
    let mut hub = Testbed::clustered().node("n1", &[]).await;
    let shop =
        site::start(&hub, "shop", &["--write", "shop", "--write", "old", "--quota", "2kB"]).await;
    sell(&shop, "shop/sales", 600).await;
    on(&shop, &["sync"]);
    shop.client.put("/kv/shop/total", "last").await.expect(200);
    on(&shop, &["sync"]);
    shows(&hub, "shop", "failing", "--quota").await;
    on(&hub, &["site", "set", "shop", "--quota", "1GB"]).expect(0);
    has_all(&hub, "shop/sales", 600).await;
    shows(&hub, "shop", "good", "").await;

    let mut shop = shop;
    hub.stop().await;
    for number in 0..600 {
        let put = |prefix| json!({ "put": { "key": format!("{prefix}/{number}"), "text": "x" } });
        let both = json!({ "success": [put("old"), put("shop/orders")] });
        shop.client.post_json("/txn", &both).await.expect(200);
    }
    shop.stop().await;
    let hub = hub.restart().await;
    on(&hub, &["site", "set", "shop", "--write", "shop"]).expect(0);
    let _shop = shop.restart().await;
    shows(&hub, "shop", "failing", "--accept-loss").await;
    on(&hub, &["site", "set", "shop", "--accept-loss"]).expect(0);
    has_all(&hub, "shop/orders", 600).await;
    eventually(SOON, "all are reported", async || {
        let site = shows(&hub, "shop", "warning", "lost writes").await;
        ensure(site["lost_writes"] == 600, || site.to_string())
    })
    .await;
    has_all(&hub, "old", 0).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_backlog_that_turns_into_reports_stays_whole() {
    let mut hub = Testbed::clustered().node("n1", &[]).await;
    let mut place = site::place("shop", &site::add(&hub, "shop", &SHOP));
    place.set("storage.superseded_bytes_max", 1_i64 << 20);
    let mut shop = place.start().await;
    shop.serves().await;
    hub.stop().await;
    for number in 0..20 {
        shop.client.put(&format!("/kv/shop/{number}"), noise(100_000, number)).await.expect(201);
    }
    shop.stop().await;
    let broken = shop.place.dir.join("broken");
    copy_directory(&shop.place.data_dir(), &broken);

    // The spare writes the same keys later, so the whole backlog loses.
    fs::remove_dir_all(shop.place.data_dir()).unwrap();
    let hub = hub.restart().await;
    site::rekey(&hub, "shop", &mut shop.place);
    let mut spare = shop.restart().await;
    spare.serves().await;
    for number in 0..20 {
        spare.client.put(&format!("/kv/shop/{number}"), "spare").await.expect(201);
    }
    site::settled(&spare).await;
    spare.stop().await;
    fs::remove_dir_all(spare.place.data_dir()).unwrap();
    fs::rename(broken, spare.place.data_dir()).unwrap();
    site::rekey(&hub, "shop", &mut spare.place);
    let repaired = spare.restart().await;
    site::settled(&repaired).await;
    assert_eq!(hub.client.get("/sites/shop").await.json()["lost_writes"], 20);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_does_not_leave_without_naming_the_sites_that_it_would_strand() {
    let testbed = Testbed::clustered();
    let mut first = testbed.node("n1", &[]).await;
    let mut parked = site::start(&first, "parked", &SHOP).await;
    parked.stop().await;
    let own = first.peer.unwrap().to_string();
    let _pinned = site::start(&first, "pinned", &["--read", "app", "--hub", &own]).await;
    let _free = site::start(&first, "free", &["--read", "app"]).await;
    let second = testbed.node("n2", &[&first]).await;
    second.serves().await;
    first.shows(&second.id, "alive").await;
    on(&first, &["leave", "n1"]).failed(1, &["this node: parked, pinned.", "--force"]);

    let both = format!("{own},{}", second.peer.unwrap());
    on(&first, &["site", "set", "pinned", "--hub", &both]).expect(0);
    let parked = parked.restart().await;
    site::settled(&parked).await;
    eventually(SOON, "it leaves", async || {
        let ended = on(&first, &["leave", "n1"]);
        ensure(ended.code == 0, || ended.err)
    })
    .await;
    first.ended(SOON).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn the_last_missing_member_stays_listed_until_it_is_retired() {
    let testbed = Testbed::clustered().detecting_failures().set("gossip.forget_after", "1s");
    let mut cluster = testbed.cluster(3).await;
    cluster.nodes[0].place.bear("cannot sync with");
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    let hub = &cluster.nodes[0];
    let others = async |count: usize| {
        eventually(SOON, &format!("it lists {count} others"), async || {
            let members = hub.client.cluster().await["members"].take();
            let others: Vec<_> = members.as_array().unwrap()[1..].to_vec();
            let are_down = others.iter().all(|it| it["state"] == "down");
            ensure(others.len() == count && are_down, || members.to_string()).map(|()| others)
        })
        .await
    };
    let last = others(1).await[0]["name"].as_str().unwrap().to_owned();
    let mut shop = site::start(hub, "shop", &SHOP).await;
    for number in 0..64 {
        shop.client.put(&format!("/kv/shop/{number}"), "1").await.expect(201);
        hub.reads(&format!("/kv/shop/{number}"), "1").await;
        shop = shop.kill_and_restart().await;
    }
    shows(hub, "shop", "warning", "a member is missing").await;
    assert_eq!(hub.client.metric("kvs_sites_near_cap", &[]).await, 1);
    on(hub, &["leave", &last, "--force"]).expect(0);
    others(0).await;
    shows(hub, "shop", "good", "").await;
}
