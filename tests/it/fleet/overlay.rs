//! A follower that combines the common files in `app` with a shop's own files in `own`.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;
use tokio::time::sleep;

use crate::support::command::{Ended, binary, clean, finish, kvs, mode, old_binary, on};
use crate::support::fleet::{Files, Follower, Source, read_files};
use crate::support::relay::Relay;
use crate::support::{Node, SOON, Testbed, ensure, eventually, scale, site, skip};

const SCOPE: [&str; 6] = ["--read", "app", "--read", "own", "--write", "shops/1"];
const PREFIXES: [&str; 2] = ["app", "own"];
const WAIT: [&str; 2] = ["--wait", "2m"];

fn merged(common: &Source, own: &Source) -> Files {
    common.files().into_iter().chain(own.files()).collect()
}

/// Waits until `kvs rollout PREFIX` shows `words`.
async fn shows(hub: &Node, prefix: &str, words: &str) {
    eventually(SOON, words, async || {
        let shown = on(hub, &["rollout", prefix]).text();
        ensure(shown.contains(words), || shown)
    })
    .await;
}

/// Waits until the rollout succeeds. `--wait` would end at a failure from before the other apply.
async fn succeeds(hub: &Node, prefix: &str) {
    eventually(SOON, "the rollout has succeeded", async || {
        let ended = on(hub, &["rollout", prefix]);
        ensure(ended.code == 0, || ended.text())
    })
    .await;
}

#[tokio::test]
async fn each_layer_keeps_its_rules() {
    let node = Testbed::alone().node("n1", &[]).await;
    let common = Source::new(&[("vat", "19"), ("dir/a", ""), ("secret", "none")]);
    let (own, shop) = (Source::new(&[("vat", "7"), ("secret", "1234")]), Source::new(&[]));
    let follow = |overlay: &str, options: &[&str]| -> Ended {
        let words = ["follow", "app", &shop.path("out"), "--once", "--overlay", overlay];
        on(&node, &[&words[..], options].concat())
    };
    let current = || read_files(shop.path("out/current").as_ref());
    for nested in ["app", "app/own"] {
        follow(nested, &[]).failed(2, &["--overlay"]);
    }
    on(&node, &["follow", "a/b", &shop.path("out"), "--overlay", "a"]).failed(2, &["--overlay"]);
    follow("own", &["--report", "own/state"]).failed(2, &["--report"]);
    common.apply(&node, &[]).expect(0);
    follow("own", &[]).failed(1, &["own/ has no valid manifest"]);
    assert_eq!(current(), None);

    own.set_mode("secret", 0o600);
    own.apply_to(&node, "own", &[]).expect(0);
    // This is how the systemd unit passes it.
    let mut command = clean(binary());
    command.env("KVS_OVERLAY", "own").args(["--url", node.url(), "follow", "app", "--once"]);
    command.arg(shop.path("out"));
    finish(command, b"").expect(0);
    let good = Some(merged(&common, &own));
    assert_eq!(current(), good);
    assert_eq!(mode(shop.path("out/current/secret").as_ref()), 0o600);

    for (source, prefix) in [(&common, "app"), (&own, "own")] {
        fs::write(shop.path("out/current/vat"), "0").unwrap();
        assert!(follow("own", &[]).expect(0).err.contains("vat was edited"));
        source.apply_to(&node, prefix, &["--restore"]).expect(0);
        follow("own", &[]).expect(0);
        assert_eq!(current(), good);
    }
    for (name, words) in [("dir", "dir is a file in own/"), ("vat/a", "vat is a file in app/")] {
        Source::new(&[(name, "")]).apply_to(&node, "own", &[]).expect(0);
        assert!(follow("own", &[]).expect(1).err.contains(words));
        assert_eq!(current(), good);
    }
    follow("", &[]).expect(0);
    assert_eq!(current(), Some(common.files()));
}

#[tokio::test]
async fn an_overlay_replaces_a_name_in_another_unicode_form() {
    let node = Testbed::alone().node("n1", &[]).await;
    for (theirs, ours) in [("\u{fc}", "u\u{308}"), ("u\u{308}", "\u{fc}")] {
        let spelled = |form: &str, files: &[(&str, &str)]| {
            let source = Source::new(&[]);
            for (name, text) in files {
                source.write(&name.replace('X', form), text);
            }
            source
        };
        let shop = Source::new(&[]);
        let follow = |own: &Source| {
            own.apply_to(&node, "own", &[]).expect(0);
            on(&node, &["follow", "app", &shop.path("out"), "--once", "--overlay", "own"])
        };
        spelled(theirs, &[("X.conf", "common"), ("X/a", "common")]).apply(&node, &[]).expect(0);
        let own = spelled(ours, &[("X.conf", "own"), ("X/b", "own")]);
        follow(&own).expect(0);
        let wanted = spelled(theirs, &[("X.conf", "own"), ("X/a", "common"), ("X/b", "own")]);
        assert_eq!(read_files(shop.path("out/current").as_ref()), Some(wanted.files()));

        own.write(&format!("{theirs}.conf"), "twin");
        assert!(follow(&own).expect(1).err.contains("Unicode form"));
        assert!(follow(&spelled(ours, &[("X", "")])).expect(1).err.contains("is a file in own/"));
    }
}

#[tokio::test]
async fn a_hidden_change_reloads_nothing_until_the_overlay_is_emptied() {
    let node = Testbed::alone().node("n1", &[]).await;
    let (common, empty, shop) = (Source::new(&[("vat", "19")]), Source::new(&[]), Source::new(&[]));
    let reload = format!("echo $(ls) $(cat *) >> {}", shop.path("loaded"));
    let loaded = || {
        let words = ["follow", "app", &shop.path("out"), "--once", "--trust-writers"];
        on(&node, &[&words[..], &["--overlay", "own", "--reload", &reload]].concat()).expect(0);
        fs::read_to_string(shop.path("loaded")).unwrap()
    };
    common.apply(&node, &[]).expect(0);
    Source::new(&[("vat", "7")]).apply_to(&node, "own", &[]).expect(0);
    assert_eq!(loaded(), "vat 7\n");
    common.write("vat", "20");
    common.apply(&node, &[]).expect(0);
    assert_eq!(loaded(), "vat 7\n");

    empty.apply_to(&node, "own", &[]).failed(2, &["is empty", "--allow-empty"]);
    on(&node, &["apply", &empty.path("typo"), "own", "--allow-empty"]).failed(2, &["typo"]);
    empty.apply_to(&node, "own", &["--allow-empty"]).expect(0);
    assert_eq!(loaded(), "vat 7\nvat 20\n");
    let again = empty.apply_to(&node, "own", &["--allow-empty"]).expect(0).text();
    assert!(again.contains("nothing differs"), "{again}");

    // An earlier follower has left its draft behind.
    shop.write("out/.versions/draft/stale", "");
    empty.apply(&node, &["--allow-empty"]).expect(0);
    assert_eq!(loaded(), "vat 7\nvat 20\n\n");
}

async fn statuses_are_true_for_either_prefix(testbed: Testbed) {
    let hub = testbed.node("n1", &[]).await;
    let mut place = site::place("shop", &site::add(&hub, "shop", &SCOPE));
    let key = testbed.file("keys/shop");
    kvs(["token", "key", "--file", &key]).expect(0);
    place.set("auth.keys_dir", testbed.file("keys"));
    let shop = place.start().await;
    shop.serves().await;
    let scopes = ["read:app", "read:own", "write:.kvs-rollout"].map(|it| ["--scope", it]);
    let new = ["token", "new", "--key", &key, "--expires", "1h"];
    let token = kvs(new.iter().chain(scopes.as_flattened())).expect(0).text();
    let options = ["--overlay", "own", "--check", "cmp wants has", "--token", token.trim()];
    let dir = shop.place.dir.join("files");
    let follower = Follower::start(&shop, &dir, &options);

    let (common, own) = (Source::new(&[("wants", "1")]), Source::new(&[("has", "1")]));
    follower.logs("app/ has no valid manifest").await;
    common.apply(&hub, &[]).expect(0);
    follower.logs("own/ has no valid manifest").await;
    shows(&hub, "app", "waiting for own/: own/ has no valid manifest").await;
    own.apply_to(&hub, "own", &WAIT).expect(0);
    succeeds(&hub, "app").await;
    let good = merged(&common, &own);

    // Neither half of a joint change works alone.
    own.write("has", "2");
    let failed = own.apply_to(&hub, "own", &["--label", "v2", "--wait", "2m"]).expect(1);
    assert!(failed.err.contains("v2 failed"), "{}", failed.err);
    shows(&hub, "app", "the new apply v2 of own/ has failed: the check failed").await;
    assert_eq!(read_files(&dir.join("current")), Some(good));
    // A pipeline that applies the same common files again also learns whose fault it is.
    let failed = common.apply(&hub, &WAIT).expect(1);
    assert!(failed.text().contains("the new apply v2 of own/ has failed"), "{}", failed.text());
    common.write("wants", "2");
    common.apply(&hub, &WAIT).expect(0);
    succeeds(&hub, "own").await;
    let good = merged(&common, &own);

    hub.client.put("/kv/own/has", "by hand").await.expect(200);
    follower.logs("own/ do not match the manifest (changed: has)").await;
    on(&hub, &["rollout", "app"]).expect(0);
    common.write("new", "");
    common.apply(&hub, &[]).expect(0);
    shows(&hub, "app", "waiting for own/: its keys do not match").await;
    on(&hub, &["rollout", "app"]).expect(1);
    assert_eq!(read_files(&dir.join("current")), Some(good));
    own.apply_to(&hub, "own", &WAIT).expect(0);
    follower.has(&merged(&common, &own)).await;

    on(&hub, &["site", "set", "shop", "--read", "app"]).expect(0);
    follower.logs("out_of_scope").await;
    common.write("newer", "");
    common.apply(&hub, &[]).expect(0);
    shows(&hub, "app", "waiting for own/: out_of_scope").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn the_status_under_each_prefix_says_what_holds_it_up() {
    statuses_are_true_for_either_prefix(Testbed::clustered()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn works_beside_the_previous_release() {
    let Some(old) = old_binary() else {
        return skip("this needs the previous release; run: tests/long.sh upgrade");
    };
    statuses_are_true_for_either_prefix(Testbed::clustered().running(old)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_can_change_its_overlay() {
    let mut hub = Testbed::clustered().node("n1", &[]).await;
    let shop = site::start(&hub, "shop", &[&SCOPE[..], &["--read", "older"]].concat()).await;
    let dir = shop.place.dir.join("files");
    let [common, older, _] = ["app", "older", "own"].map(|prefix| {
        let source = Source::new(&[(prefix, "")]);
        source.apply_to(&hub, prefix, &[]).expect(0);
        source
    });
    let follower = Follower::start(&shop, &dir, &["--overlay", "own"]);
    succeeds(&hub, "own").await;
    succeeds(&hub, "app").await;
    // A fleet has an overlay for each site, and they would crowd out its other rollouts.
    assert_eq!(hub.client.get("/rollouts").await.json(), json!({ "prefixes": ["app"] }));
    drop(follower);

    // The status from the first follower must not count while the check is running.
    let once = |shop: &Node, overlay: &str| {
        on(shop, &["follow", "app", dir.to_str().unwrap(), "--once", "--overlay", overlay])
    };
    once(&shop, "").expect(0);
    let check = "until [ -e ../../checked ]; do sleep 0.1; done";
    let options = ["--overlay", "own", "--check", check, "--timeout", "10m"];
    let follower = Follower::start(&shop, &dir, &options);
    shows(&hub, "own", "has not installed these files yet").await;
    fs::write(dir.join("checked"), "").unwrap();
    succeeds(&hub, "own").await;
    drop(follower);

    hub.client.put("/kv/own/own", "by hand").await.expect(200);
    common.write("new", "");
    common.apply(&hub, &[]).expect(0);
    on(&shop, &["sync"]).expect(0);
    once(&shop, "own").failed(1, &["own/ do not match"]);
    shows(&hub, "app", "waiting for own/").await;

    // The apply of another prefix is not outdated, although it is older and the site cannot sync.
    hub.kill();
    let shop = shop.kill_and_restart().await;
    once(&shop, "older").expect(0);
    assert_eq!(read_files(&dir.join("current")), Some(merged(&common, &older)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_site_cannot_write_its_own_overlay() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let node = site::start(&hub, "shop", &["--read", "app", "--write", "shops/1"]).await;
    let shop = Source::new(&[]);
    Source::new(&[("run", "good")]).apply(&hub, &[]).expect(0);
    Source::new(&[("run", "hostile")]).apply_to(&node, "shops/1/files", &[]).expect(0);
    let _follower = Follower::start(&node, shop.path("out"), &["--overlay", "shops/1/files"]);
    shows(&hub, "app", "a site wrote this manifest of shops/1/files/").await;
    assert_eq!(read_files(shop.path("out/current").as_ref()), None);
}

/// Each layer has a file of its own name, and most versions also have the file `both`. The commands
/// log the contents of those three files, and fail on a version that is marked for them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_program_only_sees_checked_pairs_and_no_wait_claims_more() {
    let seed = std::env::var("KVS_CHAOS_SEED").map_or(1, |it| it.parse().unwrap());
    let mut rng = StdRng::seed_from_u64(seed);
    let hub = Testbed::clustered().node("n1", &[]).await;
    let link = Relay::to(hub.peer.unwrap()).await;
    let address = link.address.to_string();
    let mut shop = site::start(&hub, "shop", &[&SCOPE[..], &["--hub", &address]].concat()).await;
    let dir = shop.place.dir.join("files");
    let pair = "echo $(cat app own both)";
    let check = format!("! grep unfit app own && {pair} >>../../checked");
    let reload = format!(
        "cd -P ../../current; {pair} >>../../seen; ! grep broken app own && {pair} >>../../running"
    );
    let follow = |shop: &Node| {
        Follower::start(shop, &dir, &["--overlay", "own", "--check", &check, "--reload", &reload])
    };
    let log = |name: &str| fs::read_to_string(dir.join(name)).unwrap_or_default();
    let mut follower = follow(&shop);
    // The versions that have the file `both`.
    let mut has_both = BTreeSet::new();
    let (mut sources, mut claims) = ([Source::new(&[]), Source::new(&[])], 0);
    for round in 1..=30 * scale() {
        // The last two of every ten rounds are free of faults, so that both layers work again.
        let is_calm = matches!(round % 10, 9 | 0);
        let layer = if is_calm { round % 2 } else { rng.random_range(0..2) };
        let flaw = if is_calm { 0 } else { rng.random_range(0..8) };
        let version = format!("{}{round}", ["", "unfit", "broken"].get(flaw).unwrap_or(&""));
        let source = Source::new(&[(PREFIXES[layer], &format!("{version}\n"))]);
        if layer == 1 && flaw == 3 {
            source.write("both/clash", "");
        } else if layer == 0 || rng.random() {
            source.write("both", format!("{version}\n"));
            has_both.insert(version.clone());
        }
        match rng.random_range(0..8) {
            _ if is_calm => link.set_open(true),
            0 => link.set_open(false),
            1 => link.set_open(true),
            2 => drop(hub.client.put(&format!("/kv/{0}/{0}", PREFIXES[1 - layer]), "drift").await),
            _ => {}
        }
        let wait = if round % 10 == 0 { "3m" } else { ["1ms", "1s"][rng.random_range(0..2)] };
        let applied = source.apply_to(&hub, PREFIXES[layer], &["--yes", "--wait", wait]);
        if applied.code == 0 {
            let running = log("running");
            let last: Vec<_> = running.lines().last().unwrap_or_default().split(' ').collect();
            assert_eq!(last[layer], version, "seed {seed}: {}", follower.log());
            claims += 1;
        }
        sources[layer] = source;
        if round % 10 == 0 {
            applied.expect(0);
            succeeds(&hub, PREFIXES[1 - layer]).await;
            follower.has(&merged(&sources[0], &sources[1])).await;
        } else if !is_calm && rng.random_bool(0.4) {
            sleep(Duration::from_millis(rng.random_range(0..100))).await;
            drop(follower);
            if rng.random_bool(0.3) {
                shop = shop.kill_and_restart().await;
            }
            follower = follow(&shop);
        }
    }
    let (seen, checked) = (log("seen"), log("checked"));
    for line in seen.lines() {
        assert!(checked.lines().any(|it| it == line), "seed {seed}: {line} was never checked");
        let [common, own, both] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        assert_eq!(both, if has_both.contains(own) { own } else { common }, "seed {seed}: {line}");
    }
    println!(
        "seed {seed}: {} pairs were seen, and {claims} claims were true",
        seen.lines().count()
    );
}
