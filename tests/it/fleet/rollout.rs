//! What the members say about the sites.

use serde_json::json;

use crate::support::client::noise;
use crate::support::command::on;
use crate::support::fleet::Source;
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
    let report = one.client.get("/kv/shared/.kvs-rollout/one/app").await.expect(200).text();
    one.client.put_json("/kv/shared/.kvs-rollout/two/app", report).await.expect(201);
    one.client.sync().await;
    let text = rollout(&["--wait", "300ms"]).expect(1).text();
    assert!(text.ends_with("1 runs A, 1 is pending, 1 is away\n"), "{text}");
    rollout(&["--site", "one"]).expect(0);
    follow(&two, "true").await;
    rollout(&["--ignore-away"]).expect(0);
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
    let cluster = Testbed::clustered().steady().cluster(2).await;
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
