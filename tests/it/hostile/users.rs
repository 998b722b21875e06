//! The other users of a node's machine. `tests/e2e/package.sh` has them under real systemd.

use std::fs;
use std::net::TcpListener;

use serde_json::json;

use crate::support::client::text;
use crate::support::command::{Ended, kvs, mode, on};
use crate::support::fleet::Source;
use crate::support::{Client, Node, Testbed, site};

fn as_root(node: &Node, arguments: &[&str]) -> Ended {
    let url = format!("unix:{}", node.place.socket().display());
    kvs([&["--url", url.as_str()], arguments].concat())
}

#[tokio::test]
async fn by_default_a_node_serves_only_its_own_user() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let site = site::place("shop", &site::add(&hub, "shop", &["--write", "a"]));
    let [alone, member] = [Testbed::alone(), Testbed::clustered()].map(|it| it.place("n2", &[]));
    for mut place in [site, alone, member] {
        place.keep_closed();
        // The killed process leaves its socket behind.
        let node = place.start().await.kill_and_restart().await;
        node.serves().await;
        for command in [&["get", "a"][..], &["put", "a", "2"], &["export"], &["status"]] {
            on(&node, command).failed(1, &["--anonymous-scopes", "kvs.sock"]);
        }
        node.client.get("/v1/kv/a").await.expect(403);
        let socket = node.place.data_dir().join("kvs.sock");
        assert_eq!(mode(&socket), 0o600);
        let url = format!("unix:{}", socket.display());
        kvs(["--url", &url, "put", "a", "1"]).expect(0);
        node.logs(&[&url]).await;
        node.logs(&["--anonymous-scopes"]).await;
    }
}

#[tokio::test]
async fn a_node_that_cannot_make_its_socket_starts_and_stays_closed() {
    let mut place = Testbed::alone().place("n1", &[]);
    let too_long = place.dir.join("d".repeat(120));
    place.set("node.data_dir", too_long.display().to_string());
    place.keep_closed();
    let node = place.start().await;
    node.logs(&["WARN", "kvs.sock", "--socket"]).await;
    node.client.put("/kv/a", "1").await.expect(401);
}

#[tokio::test]
async fn a_site_with_a_socket_gives_others_only_what_is_granted() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    hub.client.put("/kv/config/a", "1").await.expect(201);
    let scope = ["--read", "config", "--write", "shops/a b"];
    let mut place = site::place("shop", &site::add(&hub, "shop", &scope));
    place.open_socket(None);
    let mut shop = place.start().await;
    shop.serves().await;
    assert_eq!(mode(&shop.place.socket()), 0o660);
    for command in [&["get", "config/a"][..], &["mode", "read_only"], &["status"]] {
        on(&shop, command).failed(1, &["KVS_ANONYMOUS_SCOPES", "/etc/kvs/environment"]);
    }
    assert_eq!(as_root(&shop, &["get", "config/a"]).expect(0).text(), "1");

    // The killed process leaves its socket behind.
    shop.kill();
    shop.place.open_socket(Some("write:shops/a%20b"));
    let shop = shop.restart().await;
    on(&shop, &["put", "shops/a b/open", "yes"]).expect(0);
    on(&shop, &["mode", "read_only"])
        .failed(1, &["lack the scope `admin`", "KVS_ANONYMOUS_SCOPES"]);
    let mode = Client::on_socket(&shop.place.socket()).get("/cluster/mode").await;
    assert_eq!(mode.json(), json!({ "mode": "normal" }));
}

#[tokio::test]
async fn no_suggested_grant_exposes_a_private_file() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let source = Source::new(&[("key", "secret")]);
    source.set_mode("key", 0o600);
    let prefixes = ["config/stable", "config/tills", "shops/7/config"];
    let notes =
        prefixes.map(|it| on(&hub, &["apply", &source.path(""), it, "--private"]).expect(0).err);
    let mut place =
        site::place("shop", &site::add(&hub, "shop", &["--read", "config", "--write", "shops/7"]));
    place.open_socket(None);
    let mut shop = place.start().await;
    shop.serves().await;

    let mut advice = vec![on(&shop, &["get", "config/a"]).err, kvs(["serve", "--help"]).text()];
    for file in ["docs/SITES.md", "release/debian/postinst", "systemd/kvs.service"] {
        advice.push(fs::read_to_string(format!("deploy/{file}")).unwrap());
    }
    let words = advice.iter().flat_map(|text| text.split([' ', '\n', '"', '\'', '`']));
    let grants: Vec<_> = words.filter(|word| word.starts_with("read:")).collect();
    assert!(grants.len() >= advice.len(), "{grants:?}");
    shop.kill();
    shop.place.open_socket(Some(&grants.join(" ")));
    let shop = shop.restart().await;
    for (prefix, note) in prefixes.iter().zip(notes) {
        let key = format!("{prefix}/key");
        assert_eq!(as_root(&shop, &["get", &key]).expect(0).text(), "secret");
        on(&shop, &["get", &key]).failed(1, &["private files"]);
        assert!(note.contains("KVS_ANONYMOUS_SCOPES"), "{note}");
    }
}

#[tokio::test]
async fn a_caller_without_a_token_cannot_end_roots_session() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    on(&hub, &["quorum", "init", "n1", "--force"]).expect(0);
    let mut place = site::place("shop", &site::add(&hub, "shop", &["--write", "strong"]));
    place.open_socket(Some("write:strong/till"));
    let shop = place.start().await;
    shop.serves().await;
    let root = Client::on_socket(&shop.place.socket());
    let id = text(&root.put("/v1/session/create", "").await.expect(200).json()["ID"]);
    shop.client.put(&format!("/v1/session/destroy/{id}"), "").await.expect(403);
    root.put(&format!("/v1/session/renew/{id}"), "").await.expect(200);
    let own = text(&shop.client.put("/v1/session/create", "").await.expect(200).json()["ID"]);
    shop.client.put(&format!("/v1/session/destroy/{own}"), "").await.expect(200);
}

#[tokio::test]
async fn a_socket_replaces_nothing_that_is_in_use() {
    let testbed = Testbed::alone();
    let [mut first, mut second] = ["n1", "n2"].map(|name| testbed.place(name, &[]));
    first.open_socket(None);
    let first = first.start().await;
    first.client.put("/kv/a", "1").await.expect(401);

    second.open_socket(None);
    fs::hard_link(first.place.socket(), second.socket()).unwrap();
    second.start_in_vain().failed(2, &["KVS_SOCKET", "in use"]);
    fs::remove_file(second.socket()).unwrap();
    fs::write(second.socket(), "mine").unwrap();
    second.start_in_vain().failed(2, &["KVS_SOCKET", "in use"]);
    assert_eq!(fs::read(second.socket()).unwrap(), b"mine");
    second.open_socket(Some("reed:a"));
    assert!(second.start_in_vain().expect(2).err.contains("`reed:a` is not a scope"));
}

#[tokio::test]
async fn a_follower_on_a_socket_never_asks_whoever_has_the_port() {
    let mut place = Testbed::alone().place("n1", &[]);
    place.open_socket(Some("admin"));
    let mut node = place.start().await;
    let shop = Source::new(&[]);
    Source::new(&[("a", "1")]).apply(&node, &[]).expect(0);
    let follow = ["follow", "app", &shop.path("out"), "--once", "--no-plain-http"];
    as_root(&node, &follow).expect(0);
    node.stop().await;
    as_root(&node, &follow).failed(3, &["cannot reach unix:"]);

    let squatter = TcpListener::bind("127.0.0.1:0").unwrap();
    squatter.set_nonblocking(true).unwrap();
    let url = format!("HTTP://{}", squatter.local_addr().unwrap());
    kvs([&["--url", url.as_str()], &follow[..]].concat()).failed(2, &["anyone could answer"]);
    assert!(squatter.accept().is_err());
}
