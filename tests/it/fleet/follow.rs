//! A follower among failing commands and hostile keys.

use std::fs;
use std::os::unix::fs::{lchown, symlink};

use reqwest::Method;
use serde_json::json;

use crate::support::command::{Ended, binary, clean, finish, mode, on};
use crate::support::fleet::{Files, Follower, Source, read_files};
use crate::support::guarded::Guarded;
use crate::support::{Node, SOON, Testbed, ensure, eventually, site, skip};

fn once(node: &Node, shop: &Source, options: &[&str]) -> Ended {
    on(node, &[&["follow", "app", &shop.path("out"), "--once"], options].concat())
}

fn current(shop: &Source) -> Files {
    read_files(shop.path("out/current").as_ref()).unwrap()
}

/// Waits until the processes that a file lists have ended.
async fn have_ended(file: &str) {
    for pid in fs::read_to_string(file).unwrap_or_default().lines() {
        eventually(SOON, "the command has ended", async || {
            let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            ensure(stat.is_empty() || stat.contains(") Z "), || stat.clone())
        })
        .await;
    }
}

#[tokio::test]
async fn the_directory_has_exactly_the_files_and_does_not_grow() {
    let node = Testbed::alone().node("n1", &[]).await;
    let names = ["a", "A", "-rf", "ü %2e?#\n\\", ".hidden/x", "current", "run"];
    let source = Source::new(&names.map(|name| (name, name)));
    let shop = Source::new(&[("out/mine", "")]);
    once(&node, &shop, &[]).failed(1, &["no valid manifest"]);
    for round in 0..5 {
        let bit = round % 2 * 0o100;
        source.set_mode("run", 0o644 | bit);
        source.apply(&node, &[]).expect(0);
        once(&node, &shop, &[]).expect(0);
        assert_eq!(current(&shop), source.files());
        assert_eq!(mode(shop.path("out/current/run").as_ref()) & 0o100, bit);
    }
    assert_eq!(fs::read_dir(shop.path("out/.versions")).unwrap().count(), 4, "three and the lock");
    for _ in 0..2 {
        // A new command runs once.
        once(&node, &shop, &["--reload", &format!("mkdir {}", shop.path("reloaded"))]).expect(0);
    }
    fs::remove_dir(shop.path("reloaded")).unwrap();
    once(&node, &shop, &[]).expect(0);

    fs::remove_file(shop.path("out/current/a")).unwrap();
    symlink(shop.path("out/mine"), shop.path("out/current/a")).unwrap();
    assert!(once(&node, &shop, &[]).expect(0).err.contains("a was edited"));
    source.apply(&node, &["--restore"]).expect(0);
    once(&node, &shop, &[]).expect(0);
    assert_eq!(current(&shop), source.files());
    assert_eq!(fs::read(shop.path("out/mine")).unwrap(), b"");
    once(&node, &Source::new(&[("out/current/x", "")]), &[]).failed(2, &["in the way"]);
}

#[tokio::test]
async fn a_command_that_fails_or_hangs_leaves_the_last_good_files() {
    let mut node = Testbed::alone().node("n1", &[]).await;
    let (source, shop) = (Source::new(&[("v", "good"), ("same", "")]), Source::new(&[]));
    source.apply(&node, &[]).expect(0);
    // The second try must not take the files in place for a success.
    for _ in 0..2 {
        once(&node, &shop, &["--reload", "false"]).failed(1, &["the reload failed"]);
    }
    once(&node, &shop, &[]).expect(0);
    let good = source.files();
    source.write("v", "bad");
    source.apply(&node, &[]).expect(0);

    let (pids, loaded) = (shop.path("pids"), shop.path("loaded"));
    let hang = format!(
        "trap '' TERM; sleep 99 & echo $! >{pids}; setsid sleep 99 & echo $! >>{pids}; wait"
    );
    for (options, words) in [
        (&["--check", "echo x >same; seq 99999; echo no way >&2; exit 3"][..], "99999\nno way"),
        (&["--check", "echo x >same"], "the check changed same"),
        (&["--check", "head -c 9999 /dev/zero; echo the end; false"], "the end"),
        (&["--check", &hang, "--timeout", "500ms"], "the check timed out after 500ms"),
        (&["--reload", &format!("cat v >>{loaded}; grep good v")], "the reload failed"),
    ] {
        once(&node, &shop, &[options, &["--report", "state"]].concat()).expect(1);
        let report = node.client.get("/kv/state").await.json();
        assert!(report["error"].as_str().unwrap().contains(words), "{report}");
        assert_eq!(current(&shop), good);
    }
    assert_eq!(fs::read_to_string(&loaded).unwrap(), "badgood");
    have_ended(&pids).await;

    let hang = format!("sleep 99 & echo $! >{pids}; rm {loaded}; wait");
    let follower =
        Follower::start(&node, shop.path("out"), &["--reload", &hang, "--timeout", "1h"]);
    eventually(SOON, "it reloads", async || ensure(fs::read(&loaded).is_err(), String::new)).await;
    once(&node, &shop, &[]).failed(2, &["another `kvs follow`"]);
    drop(follower);
    have_ended(&pids).await;
    node.kill();
    once(&node, &shop, &["--reload", &format!("cp v {loaded}")]).expect(3);
    assert_eq!((current(&shop), fs::read(loaded).unwrap()), (good, b"good".into()));
}

#[tokio::test]
async fn no_manifest_leads_out_of_the_directory() {
    let node = Testbed::alone().node("n1", &[]).await;
    let (source, shop) = (Source::new(&[("a", "x")]), Source::new(&[]));
    source.apply(&node, &[]).expect(0);
    once(&node, &shop, &[]).expect(0);
    let short = |text: &str| blake3::hash(text.as_bytes()).to_hex()[..32].to_owned();
    let long = "n".repeat(300);
    for name in ["a/b", &long] {
        node.client.put(&format!("/kv/app/{name}"), "x").await.expect(201);
    }
    let other = json!({ "a/b": [short("x")] }).to_string();
    node.client.put_json("/kv/app/.kvs-manifest/0", other).await.expect(200);
    once(&node, &shop, &[]).failed(1, &["inconsistent"]);
    for (names, words) in [
        (&["../../../escape"][..], "inconsistent"),
        (&[&shop.path("escape")], "inconsistent"),
        (&["a", "gone"], "missing: gone"),
        (&["a", "a/b"], "cannot write a/b"),
        (&[&long], "too long"),
    ] {
        let part: serde_json::Map<_, _> =
            names.iter().map(|it| ((*it).into(), json!([short("x")]))).collect();
        let listed: Vec<_> = names.iter().map(|it| format!("{it}\0\0{}", short("x"))).collect();
        let head = json!({ "label": "../\x1b", "author": "", "hash": short(&listed.concat()), "parts": u64::MAX });
        node.client.put_json("/kv/app/.kvs-manifest/0", json!(part).to_string()).await.expect(200);
        let put = json!({ "put": { "key": "app/.kvs-manifest/head", "data": head } });
        node.client.post_json("/txn", &json!({ "success": [put] })).await.expect(200);
        assert!(!once(&node, &shop, &[]).failed(1, &[words]).err.contains('\x1b'));
        assert_eq!(current(&shop), source.files());
        assert_eq!(fs::read_dir(shop.path("")).unwrap().count(), 1);
    }
    source.apply(&node, &["--yes"]).expect(0);
    once(&node, &shop, &[]).expect(0);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_follower_outlasts_its_token_its_directory_and_a_passing_failure() {
    let guarded = Guarded::new().await;
    let (node, admin) = (&guarded.node, guarded.token(&["admin"], "1h"));
    let first = guarded.token(&["read:app"], "1h");
    let (source, shop) = (Source::new(&[("v", "1"), ("w", "")]), Source::new(&[("token", &first)]));
    let check = format!("test -e {}", shop.path("well"));
    let options = ["--token-file", &shop.path("token"), "--check", &check];
    let follower = Follower::start(node, shop.path("out"), &options);
    source.apply(node, &["--token", &admin]).expect(0);
    follower.logs("the check failed").await;
    shop.write("well", "");
    follower.logs("running").await;

    // The copy that it prepares for the next version is not taken on trust.
    let draft = shop.path("out/.versions/draft/w");
    eventually(SOON, "it has a draft", async || ensure(fs::read(&draft).is_ok(), String::new))
        .await;
    fs::write(draft, "spoilt").unwrap();
    source.write("v", "3");
    source.apply(node, &["--token", &admin, "--label", "next"]).expect(0);
    follower.logs("running next").await;
    follower.has(&source.files()).await;

    on(node, &["--token", &admin, "token", "revoke", &first]).expect(0);
    guarded.ask(&first, Method::GET, "/rollout/app", &json!(null)).await.expect(401);
    source.write("v", "2");
    source.apply(node, &["--token", &admin]).expect(0);
    follower.logs("unauthenticated").await;
    fs::remove_dir_all(shop.path("out")).unwrap();
    shop.write("token", guarded.token(&["read:app"], "1h"));
    follower.has(&source.files()).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_follower_whose_new_token_cannot_read_reports_that() {
    let guarded = Guarded::new().await;
    let (node, admin) = (&guarded.node, guarded.token(&["admin"], "1h"));
    let first = guarded.token(&["read:app", "write:report"], "1h");
    let shop = Source::new(&[("token", &first)]);
    Source::new(&[("v", "1")]).apply(node, &["--token", &admin]).expect(0);
    let options = ["--token-file", &shop.path("token"), "--report", "report"];
    let follower = Follower::start(node, shop.path("out"), &options);
    follower.logs("running").await;
    shop.write("token", guarded.token(&["write:report"], "1h"));
    on(node, &["--token", &admin, "token", "revoke", &first]).expect(0);
    eventually(SOON, "it reports the missing scope", async || {
        let report = on(node, &["--token", &admin, "get", "report"]).text();
        ensure(report.contains("read:app"), || report)
    })
    .await;
}

#[tokio::test]
async fn a_daemon_can_write_after_the_follower_has_exited() {
    let node = Testbed::alone().node("n1", &[]).await;
    let shop = Source::new(&[("wait", "")]);
    Source::new(&[("v", "")]).apply(&node, &[]).expect(0);
    let daemon = format!(
        "(cd {}; while test -e wait; do sleep 0.1; done; echo log && touch alive) &",
        shop.path("")
    );
    once(&node, &shop, &["--reload", &daemon]).expect(0);
    fs::remove_file(shop.path("wait")).unwrap();
    eventually(SOON, "it lives", async || {
        ensure(fs::read(shop.path("alive")).is_ok(), String::new)
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_site_that_is_behind_does_not_take_the_files_back() {
    let mut hub = Testbed::clustered().node("n1", &[]).await;
    let (source, shop) = (Source::new(&[("v", "old")]), Source::new(&[]));
    source.apply(&hub, &[]).expect(0);
    let mut behind = site::start(&hub, "shop", &["--read", "app"]).await;
    behind.stop().await;
    source.write("v", "new");
    source.apply(&hub, &[]).expect(0);
    once(&hub, &shop, &[]).expect(0);
    hub.stop().await;
    once(&behind.restart().await, &shop, &[]).failed(1, &["older version"]);
    assert_eq!(current(&shop), source.files());
}

#[tokio::test]
async fn only_a_members_manifest_is_installed() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let node = site::start(&hub, "shop", &["--write", "app", "--write", "shops/7"]).await;
    let (source, shop) = (Source::new(&[("run", "good")]), Source::new(&[]));
    source.apply(&hub, &[]).expect(0);
    let check = format!("cat run >>{}", shop.path("ran"));
    let follower = Follower::start(&node, shop.path("out"), &["--check", &check]);
    follower.has(&source.files()).await;

    let hostile = Source::new(&[("run", "hostile")]);
    assert!(hostile.apply(&node, &[]).expect(0).err.contains("apply it on a member"));
    eventually(SOON, "the office is told", async || {
        let shown = hub.client.get("/rollout/app").await.text();
        ensure(shown.contains("a site wrote this manifest"), || shown)
    })
    .await;
    assert_eq!(current(&shop), source.files());
    assert_eq!(fs::read_to_string(shop.path("ran")).unwrap(), "good");
    // Neither the site that wrote it nor any other node starts with it.
    for node in [&node, &hub] {
        once(node, &Source::new(&[]), &[]).failed(1, &["a site wrote this manifest"]);
    }

    assert_eq!(hostile.apply(&hub, &["-o", "json"]).expect(0).json()["applied"], true);
    follower.has(&hostile.files()).await;
}

#[tokio::test]
async fn a_private_file_is_never_shown_and_stays_private() {
    let node = Testbed::alone().node("n1", &[]).await;
    let names = ["a", "dir/inner", "gone", "key", "run", "z"];
    let (source, shop) = (Source::new(&names.map(|name| (name, "old secret"))), Source::new(&[]));
    symlink("dir/inner", source.path("link")).unwrap();
    let modes = |names: [&str; 6]| {
        once(&node, &shop, &[]).expect(0);
        names.map(|name| mode(shop.path(&format!("out/current/{name}")).as_ref()))
    };
    source.apply(&node, &[]).expect(0);
    let names = ["a", "dir/inner", "link", "key", "run", "z"];
    let [open, ..] = modes(names);

    for (name, mode) in [("dir", 0o700), ("gone", 0o600), ("key", 0o640), ("run", 0o700)] {
        source.set_mode(name, mode);
    }
    let shown = source.apply(&node, &[]).expect(0).text();
    assert!(shown.contains("changed  key (now private)"), "{shown}");
    assert_eq!(modes(names), [open, 0o600, 0o600, 0o600, 0o700, open]);
    for version in fs::read_dir(shop.path("out/.versions")).unwrap().flatten() {
        let copy = version.path().join("key");
        assert!(!copy.exists() || mode(&copy) == 0o600, "{copy:?}");
    }

    // One key is missing, so the others have moved up in the list of keys.
    node.client.delete("/kv/app/gone").await.expect(200);
    for name in ["dir/inner", "key", "run"] {
        fs::write(source.path(name), "new secret").unwrap();
    }
    source.set_mode("key", 0o644);
    let shown = source.apply(&node, &[]).expect(0).text();
    assert!(shown.contains("key (no longer private)") && !shown.contains("secret"), "{shown}");
    assert_eq!(modes(names), [open, 0o600, 0o600, open, 0o700, open]);
    assert_eq!(current(&shop), source.files());
}

#[tokio::test]
async fn no_command_runs_where_another_user_can_write() {
    let node = Testbed::alone().node("n1", &[]).await;
    Source::new(&[("bin/run", "")]).apply(&node, &[]).expect(0);
    // The follower is given `a/link/out`, and that leads to `b/c/out`.
    let attack = |name: &str, open: &dyn Fn(&Source)| {
        let shop = Source::new(&[("a/x", ""), ("b/c/out/.versions/lock", "")]);
        shop.write("b/c/out/.versions/1-x/bin/run", format!("touch {}", shop.path("owned")));
        symlink("../b/c", shop.path("a/link")).unwrap();
        symlink(".versions/1-x", shop.path("b/c/out/.fallback")).unwrap();
        open(&shop);
        let dir = shop.path("a/link/out");
        let said = on(&node, &["follow", "app", &dir, "--once", "--reload", "sh bin/run"]).err;
        let is_refused = said.contains(&format!("{name}, and could make the follower run"));
        assert_eq!(is_refused, !fs::exists(shop.path("owned")).unwrap(), "{name}: {said}");
        is_refused
    };
    let above = ["a", "b", "b/c"];
    let inside = [
        "b/c/out",
        "b/c/out/.versions",
        "b/c/out/.versions/lock",
        "b/c/out/.versions/1-x",
        "b/c/out/.versions/1-x/bin",
        "b/c/out/.versions/1-x/bin/run",
    ];
    for name in above.into_iter().chain(inside) {
        assert!(attack(name, &|shop| shop.set_mode(name, 0o757)), "{name}");
        let is_refused = attack(name, &|shop| shop.set_mode(name, 0o1777));
        assert_eq!(is_refused, inside.contains(&name), "sticky {name}");
    }
    if lchown(Source::new(&[]).path(""), Some(4242), None).is_err() {
        return skip("only root can give a directory to another user");
    }
    for name in above.into_iter().chain(inside).chain(["a/link"]) {
        assert!(attack(name, &|shop| lchown(shop.path(name), Some(4242), None).unwrap()), "{name}");
    }
    assert!(attack("b", &|shop| shop.set_mode("b", 0o775)));
}

#[tokio::test]
async fn an_option_trusts_whoever_can_write_to_the_directory() {
    let node = Testbed::alone().node("n1", &[]).await;
    let (source, shop) = (Source::new(&[("v", "good")]), Source::new(&[("out/x", "")]));
    source.apply(&node, &[]).expect(0);
    // Kubernetes gives an emptyDir this mode.
    shop.set_mode("out", 0o2777);
    once(&node, &shop, &[]).failed(1, &["--trust-writers", "run any command"]);
    let reload = format!("chmod 666 v && grep good v >>{}", shop.path("loaded"));
    let options = ["--trust-writers", "--reload", &reload];
    once(&node, &shop, &options).expect(0);
    source.write("v", "bad");
    source.apply(&node, &[]).expect(0);
    once(&node, &shop, &options).failed(1, &["the reload failed"]);
    assert_eq!(fs::read_to_string(shop.path("loaded")).unwrap(), "good\ngood\n");
}

#[tokio::test]
async fn neither_a_planted_link_nor_a_lax_umask_lets_others_in() {
    let node = Testbed::alone().node("n1", &[]).await;
    Source::new(&[("bin/run", "")]).apply(&node, &[]).expect(0);
    let shop = Source::new(&[("evil/bin/run", "touch owned"), ("out/x", "")]);
    symlink("../evil", shop.path("out/.fallback")).unwrap();
    let mut command = clean("sh");
    command.args(["-c", r#"umask 0; "$0" follow app out --once --reload 'sh bin/run'"#]);
    command.arg(binary()).env("KVS_URL", node.url()).current_dir(shop.path(""));
    finish(command, b"").expect(0);
    assert!(!fs::exists(shop.path("evil/owned")).unwrap());
    for name in ["out/.versions", "out/current", "out/current/bin"] {
        assert_eq!(mode(shop.path(name).as_ref()), 0o755);
    }
}

/// A bind mount of `current` would stay with one version, which is removed in the end.
#[tokio::test]
async fn a_container_that_mounts_the_directory_sees_every_version() {
    let node = Testbed::alone().node("n1", &[]).await;
    let shop = Source::new(&[("v1/v", "1"), ("v2/v", "2"), ("v3/v", "3"), ("mount/point", "")]);
    let script = r#"chmod go-w . && mkdir -m 755 out && mount --bind out mount && echo mounted || exit
        for v in v1 v2 v3; do
            "$KVS" apply $v app --private >&2 && "$KVS" follow app out --once >&2 && cat mount/current/v
        done"#;
    let mut command = clean("unshare");
    command.args(["-rm", "sh", "-c", script]).env("KVS", binary()).env("KVS_URL", node.url());
    let printed =
        command.current_dir(shop.path("")).output().map(|it| it.stdout).unwrap_or_default();
    match printed.strip_prefix(b"mounted\n") {
        Some(seen) => assert_eq!(seen, b"123"),
        None => skip("cannot make a mount namespace"),
    }
}
