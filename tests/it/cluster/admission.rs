//! Who is kept out although its credentials are valid: a second machine with a site's join string,
//! and the tokens and sites from before a restore.

use std::fs;

use crate::support::command::{kvs, on};
use crate::support::{Node, SOON, Testbed, ensure, eventually, site};

/// Waits until a site is refused with these words.
async fn is_refused(site: &Node, words: &str) {
    eventually(SOON, &format!("{} is refused", site.place.name), async || {
        let uplink = site.client.cluster().await["site"].to_string();
        ensure(uplink.contains(words), || uplink)
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_second_machine_needs_a_new_join_string() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let mut first = site::start(&hub, "shop", &["--write", "shop"]).await;
    first.stop().await;
    let join = first.place.join.as_ref().expect("a join string");
    let mut second = site::place("second", join).start().await;
    is_refused(&second, "kvs site rekey shop").await;
    second.client.put("/kv/shop/sale", "1").await.refused(503, "syncing");
    let listed = on(&hub, &["site", "list", "shop"]).expect(0).text();
    assert!(listed.contains("another data directory"), "{listed}");

    second.stop().await;
    site::rekey(&hub, "shop", &mut second.place);
    let second = second.restart().await;
    second.serves().await;
    second.client.put("/kv/shop/sale", "1").await.expect(201);
    hub.reads("/kv/shop/sale", "1").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_that_starts_from_a_backup_is_closed() {
    let testbed = Testbed::clustered();
    let (dir, keys, key) =
        (testbed.file("backups"), testbed.file("keys"), testbed.file("keys/ops"));
    let testbed = testbed.set("backup.dir", dir.as_str());
    kvs(["token", "key", "--file", &key]).expect(0);
    let issue = || {
        let scopes = ["--scope", "read:", "--scope", "write:", "--scope", "admin"];
        let new = ["token", "new", "--key", &key, "--expires", "1h"];
        kvs(new.iter().chain(&scopes)).expect(0).text().trim().to_owned()
    };
    let earlier = issue();

    let mut old = testbed.node("n1", &[]).await;
    let scope = ["--read", "app", "--read", "strong/app"];
    let mut place = site::place("shop", &site::add(&old, "shop", &scope));
    place.set("auth.keys_dir", keys.as_str());
    place.guard(&earlier);
    let shop = place.start().await;
    shop.serves().await;
    let stolen = site::start(&old, "stolen", &scope).await;
    let narrowed = site::start(&old, "narrowed", &scope).await;
    on(&old, &["backup", "early"]).expect(0);
    on(&old, &["site", "remove", "stolen"]).expect(0);
    on(&old, &["site", "set", "narrowed", "--read", "public"]).expect(0);
    eventually(SOON, "the scope is narrowed", async || {
        let answer = narrowed.client.get("/kv/app/secret").await;
        ensure(answer.status == 403, || answer.text())
    })
    .await;
    old.stop().await;

    let (backup, secret) = (format!("{dir}/early"), testbed.file("new.secret"));
    let first = &mut old.place;
    fs::remove_dir_all(first.data_dir()).expect("the disk is lost");
    let data = first.data_dir().to_str().expect("text").to_owned();
    kvs(["restore", &backup, "--data-dir", &data, "--new-cluster", "--key-file", &secret])
        .expect(0);
    let later = issue();
    kvs(["verify", "--data-dir", &data]).expect(0);
    let testbed =
        testbed.set("gossip.key_file", secret.as_str()).set("auth.keys_dir", keys.as_str());
    first.set("gossip.key_file", secret.as_str());
    first.set("auth.keys_dir", keys.as_str());
    first.guard(&later);
    let first = old.restart().await;
    let mut second = testbed.place("n2", &[&first]);
    second.guard(&later);
    let mut second = second.start().await;
    second.serves().await;
    first.client.put("/kv/app/secret", "new").await.expect(201);
    for _ in 0..2 {
        for member in [&first, &second] {
            member.reads("/kv/app/secret", "new").await;
            let thief = member.new_client().with_token(&earlier);
            let refusal = thief.get("/kv/app/secret").await.refused(401, "unauthenticated");
            assert!(refusal.text().contains("restored"), "{}", refusal.text());
        }
        second = second.kill_and_restart().await;
    }
    for site in [&shop, &stolen, &narrowed] {
        is_refused(site, "kvs site admit").await;
    }

    let token = testbed.file("token");
    fs::write(&token, &later).expect("it is written");
    let run = |words: &[&str]| on(&second, &[&["--token-file", token.as_str()], words].concat());
    second.serves().await;
    assert!(run(&["site", "list", "shop"]).expect(0).text().contains("kvs site admit shop"));
    run(&["site", "admit", "stolen", "nobody"]).failed(1, &["no such site: nobody"]);
    let waiting = run(&["site", "admit"]).expect(0).text();
    assert_eq!(waiting.lines().count(), 3, "{waiting}");
    let reviewed = testbed.file("sites.txt");
    fs::write(&reviewed, waiting.replace("stolen", "# stolen")).expect("it is written");
    let admitted = run(&["site", "admit", "--from", &reviewed]).expect(0).text();
    assert!(admitted.contains("admitted 2 sites; 1 still waiting"), "{admitted}");

    // The shop's clients keep their token, also for the requests that its hub runs.
    shop.reads("/kv/app/secret", "new").await;
    run(&["quorum", "init", "n1", "--force"]).expect(0);
    first.sees_all_vote().await;
    first.client.put("/kv/strong/app/flag", "on").await.expect(201);
    shop.reads("/kv/strong/app/flag", "on").await;
    is_refused(&narrowed, "newer settings").await;
    run(&["site", "set", "narrowed", "--quota", "1MiB"]).failed(1, &["--read or --write"]);
    run(&["site", "set", "narrowed", "--read", "other"]).expect(0);
    run(&["site", "set", "narrowed", "--quota", "1MiB"]).expect(0);
    stolen.client.get("/kv/app/secret").await.expect(404);

    let join = run(&["site", "add", "new", "--read", "app"]).expect(0).text();
    site::place("new", join.trim()).start().await.reads("/kv/app/secret", "new").await;
}
