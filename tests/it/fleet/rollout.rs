//! What the members say about the sites.

use std::fs;
use std::path::Path;

use serde_json::json;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::support::client::{noise, trusting};
use crate::support::command::{Ended, kvs, on};
use crate::support::fleet::{Follower, Source, status_key};
use crate::support::relay::{Link, Relay};
use crate::support::{Node, SOON, Testbed, ensure, eventually, site};

#[tokio::test]
#[ignore = "slow"]
async fn only_a_sites_own_report_on_this_very_apply_counts() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let (source, shops) = (Source::new(&[("v", "A")]), Source::new(&[]));
    let rollout = |options: &[&str]| on(&hub, &[&["rollout", "app"], options].concat());
    rollout(&[]).failed(1, &["no valid manifest"]);
    source.apply(&hub, &["--label", "A"]).expect(0);
    rollout(&[]).failed(1, &["no site"]);
    let scope = ["--read", "app", "--write", "shared"];
    let (one, two) =
        (site::start(&hub, "one", &scope).await, site::start(&hub, "two", &scope).await);
    site::add(&hub, "boxed", &scope);
    site::add(&hub, "unrelated", &["--read", "apple"]);
    let follow = async |site: &Node, check: &str| {
        site.client.sync().await;
        on(site, &["follow", "app", &shops.path(&site.place.name), "--once", "--check", check]);
        site.client.sync().await;
    };

    follow(&one, "true").await;
    let report =
        one.client.get(&format!("/kv/{}", status_key(&one, "app"))).await.expect(200).text();
    let forged = format!("/kv/{}", status_key(&two, "app"));
    one.client.put_json(&forged, report.clone()).await.expect(403);
    hub.client.put_json(&forged, report).await.expect(201);
    one.client.sync().await;
    let text = rollout(&["--wait", "300ms"]).expect(1).text();
    assert!(text.ends_with("1 runs A, 1 is pending, 1 is away\n"), "{text}");
    rollout(&["--site", "one"]).expect(0);
    follow(&two, "true").await;
    rollout(&[]).expect(0);
    assert_eq!(hub.client.get("/rollouts").await.json(), json!({ "prefixes": ["app"] }));

    for label in ["B", "A"] {
        source.write("v", label);
        source.apply(&hub, &["--label", label]).expect(0);
        assert!(rollout(&["--ignore-away"]).expect(1).text().contains("0 run "));
    }
    source.write("v", "C");
    source.apply(&hub, &[]).expect(0);
    follow(&one, "true").await;
    follow(&two, "echo no way; false").await;
    on(&two, &["follow", "app", &shops.path("peek"), "--once"]).expect(0);
    two.client.sync().await;
    let text = rollout(&["--wait", "10m"]).failed(1, &["failed on 1 site"]).text();
    assert!(text.contains("| no way") && text.contains("never connected"), "{text}");

    hub.client.put("/kv/app/v", "by hand").await.expect(200);
    assert!(rollout(&["--site", "one"]).failed(1, &["drifted"]).text().contains("v was changed"));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_site_that_lacks_something_is_not_up_to_date() {
    let cluster = Testbed::clustered().cluster(2).await;
    let hub = &cluster.nodes[0];
    let link = Relay::to(hub.peer.unwrap()).await;
    let join = site::add(hub, "van", &["--read", "app", "--hub", &link.address.to_string()]);
    let mut place = site::place("van", &join);
    // No routine session comes to its help.
    place.set("sync.interval", "1h");
    let mut van = place.start().await;
    let all_say = async |state: &str, up_to_date: bool| {
        for node in &cluster.nodes {
            eventually(SOON, &format!("{state}, {up_to_date}"), async || {
                let site = node.client.get("/sites/van").await.json();
                ensure(site["state"] == state && site["up_to_date"] == up_to_date, || {
                    site.to_string()
                })
            })
            .await;
        }
    };
    all_say("connected", true).await;
    link.set(Link { bytes_per_second: Some(10_000), ..Link::default() });
    hub.client.put("/kv/app/large", noise(1 << 20, 1)).await.expect(201);
    all_say("connected", false).await;
    link.set_open(true);
    all_say("connected", true).await;
    van.client.head("/kv/app/large").await.expect(200);
    van.stop().await;
    all_say("away", false).await;
}

/// Starts a site that follows `app` through a link that can be cut.
async fn shop(hub: &Node, name: &str, reload: &str) -> (Node, Follower, Relay) {
    let link = Relay::to(hub.peer.unwrap()).await;
    let options = ["--read", "app", "--write", name, "--hub", &link.address.to_string()];
    let site = site::start(hub, name, &options).await;
    let follower = Follower::start(&site, site.place.dir.join("files"), &["--reload", reload]);
    (site, follower, link)
}

/// Runs `kvs apply --wait` on a thread, so that the test's relays go on.
fn apply(url: &str, source: &Source, options: &[&str]) -> JoinHandle<Ended> {
    let words = ["--url", url, "apply", &source.path(""), "app", "--private"].map(str::to_owned);
    let words: Vec<_> = words.into_iter().chain(options.iter().map(|&it| it.to_owned())).collect();
    spawn_blocking(move || kvs(words))
}

async fn fails(apply: JoinHandle<Ended>, words: &str) {
    let said = apply.await.unwrap().expect(1).err;
    assert!(said.contains(words), "{said}");
}

async fn until_exists(path: &str) {
    eventually(SOON, path, async || ensure(Path::new(path).exists(), String::new)).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn an_apply_waits_for_itself_and_is_tried_again_when_it_is_repeated() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let (source, signs) = (Source::new(&[("v", "bad")]), Source::new(&[("hold", "")]));
    let reload = format!(
        "v=$(cat v); cd {}; touch $v; while test -e hold; do sleep 0.1; done; test $v = good || rm mended",
        signs.path("")
    );
    let _shop = shop(&hub, "one", &reload).await;
    let bad = apply(hub.url(), &source, &["--label", "bad", "--wait", "5m"]);
    until_exists(&signs.path("bad")).await;
    let good = Source::new(&[("v", "good")]);
    let done = apply(hub.url(), &good, &["--label", "good", "--wait", "5m"]);
    fails(bad, "has replaced bad with good").await;
    fs::remove_file(signs.path("hold")).unwrap();
    assert!(done.await.unwrap().expect(0).text().ends_with("1 runs good\n"));
    let again = apply(hub.url(), &good, &["--wait", "5m"]).await.unwrap().expect(0).text();
    assert!(again.contains("nothing differs") && again.ends_with("1 runs good\n"), "{again}");

    fails(apply(hub.url(), &source, &["--wait", "5m"]), "failed on 1 site").await;
    signs.write("mended", "");
    apply(hub.url(), &source, &["--wait", "5m"]).await.unwrap().expect(0);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_lacks_an_apply_does_not_pass_it() {
    let (hub, behind) =
        (Testbed::clustered().node("n1", &[]).await, Testbed::clustered().node("n1", &[]).await);
    let _shop = shop(&behind, "one", "true").await;
    let source = Source::new(&[("v", "old")]);
    apply(behind.url(), &source, &["--wait", "5m"]).await.unwrap().expect(0);

    // This balancer sends only the questions about the sites to the node that has the old apply.
    let (stale, fresh) = (behind.url().to_owned(), hub.url().to_owned());
    let tls = trusting("", rustls::DEFAULT_VERSIONS);
    let client =
        reqwest::Client::builder().no_proxy().tls_backend_preconfigured(tls).build().unwrap();
    let forward = move |request: axum::extract::Request| async move {
        let (head, body) = request.into_parts();
        let url = if head.uri == "/rollout/app" { stale } else { fresh };
        let body = axum::body::to_bytes(body, usize::MAX).await.unwrap();
        let request = client.request(head.method, format!("{url}{}", head.uri));
        let response = request.headers(head.headers).body(body).send().await.unwrap();
        (response.status(), response.headers().clone(), response.bytes().await.unwrap())
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(forward)).into_future());
    source.write("v", "new");
    fails(apply(&url, &source, &["--wait", "1s"]), "this node to get the apply").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn only_a_site_that_was_away_before_an_apply_is_excused() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let (source, signs) = (Source::new(&[("v", "1")]), Source::new(&[]));
    let reload = format!("grep 1 v || {{ touch {}; sleep 99; }}", signs.path("reloading"));
    let _well = shop(&hub, "well", "true").await;
    let (mut off, _follower, _link) = shop(&hub, "off", "true").await;
    let (mut cut, _follower, _link) = shop(&hub, "cut", &reload).await;
    apply(hub.url(), &source, &["--label", "1", "--wait", "5m"]).await.unwrap().expect(0);
    let shows = async |options: &[&str], words: &str| {
        eventually(SOON, words, async || {
            let ended = on(&hub, &[&["rollout", "app"], options].concat());
            ensure(ended.text().contains(words), || ended.text()).map(|()| ended)
        })
        .await
    };
    off.stop().await;
    shows(&[], "2 run 1, 1 last ran it").await.expect(0);
    let only_off =
        |options: &[&str]| on(&hub, &[&["rollout", "app", "--site", "off"], options].concat());
    only_off(&[]).failed(1, &["no site is running 1", "--ignore-away"]);
    let again = apply(hub.url(), &source, &["--site", "off", "--wait", "300ms"]);
    fails(again, "no site is running 1").await;
    only_off(&["--ignore-away"]).expect(0);

    source.write("v", "2");
    source.apply(&hub, &["--label", "2"]).expect(0);
    until_exists(&signs.path("reloading")).await;
    cut.stop().await;
    let ended = shows(&["--ignore-away"], "1 runs 2, 2 are away").await;
    assert!(ended.failed(1, &["waiting for 1 site"]).text().contains("may have cut it off"));
    on(&hub, &["rollout", "app", "--ignore-away", "--site", "well,off"]).expect(0);
    only_off(&["--ignore-away"]).failed(1, &["waiting for 1 site"]);
}

#[tokio::test]
async fn a_site_that_has_never_connected_is_named_but_not_awaited() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let source = Source::new(&[("v", "1")]);
    site::add(&hub, "boxed", &["--read", "app"]);
    fails(apply(hub.url(), &source, &["--wait", "300ms"]), "timed out waiting for 1 site").await;
    let _shop = shop(&hub, "one", "true").await;
    let text = apply(hub.url(), &source, &["--wait", "2m"]).await.unwrap().expect(0).text();
    assert!(text.contains("boxed  it has never connected"), "{text}");
    let named = ["--wait", "300ms", "--site", "one,boxed"];
    fails(apply(hub.url(), &source, &named), "timed out waiting for 1 site").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_outlives_the_loss_of_its_first_connection() {
    let node = Testbed::alone().node("n1", &[]).await;
    let source = Source::new(&[("v", "1")]);
    let dir = source.path("");
    for (words, status, said) in [
        (&["apply", &dir, "app"][..], 0, ""),
        (&["apply", &dir, "app", "--wait", "1m"], 1, "knows of no site"),
        (&["rollout", "app", "--wait", "1m"], 1, "knows of no site"),
    ] {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let target = node.url().trim_start_matches("http://").to_owned();
        tokio::spawn(async move {
            drop(listener.accept().await);
            while let Ok((mut from, _)) = listener.accept().await {
                let mut to = tokio::net::TcpStream::connect(&target).await.unwrap();
                tokio::spawn(
                    async move { tokio::io::copy_bidirectional(&mut from, &mut to).await },
                );
            }
        });
        let ended = kvs([&["--url", &url], words].concat()).expect(status);
        assert!(ended.err.contains(said), "{}", ended.err);
    }
}
