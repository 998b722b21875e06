//! `/copies` and `--copies`. The simulator checks that no count is too high.

use reqwest::Method;
use serde_json::json;

use crate::support::client::noise;
use crate::support::command::{kvs, old_binary, on, on_with};
use crate::support::relay::Relay;
use crate::support::{Node, Testbed, site, skip};

/// Makes each kind of write with `options`, and expects this exit status of all.
fn write_all(node: &Node, options: &[&str], status: i32) {
    let txn = json!({ "success": [
        { "put": { "key": "a/1", "text": "x" } },
        { "put": { "key": "a/2", "data": {} } },
    ] });
    let writes: [(&[&str], &[u8]); 9] = [
        (&["put", "a/small", "x"], b""),
        (&["put", "a/medium"], &noise(30_000, 1)),
        (&["put", "a/large"], &noise(300_000, 2)),
        (&["touch", "a/large", "--ttl", "1h"], b""),
        (&["cas", "a/small", "y", "--expect-exists"], b""),
        (&["txn", "-"], &txn.to_string().into_bytes()),
        (&["patch", "a/2", r#"{"n":1}"#], b""),
        (&["del", "a/1", "a/2"], b""),
        (&["del", "--prefix", "a"], b""),
    ];
    for (words, input) in writes {
        let ended = on_with(node, &[words, options].concat(), input).expect(status);
        assert!(!ended.out.is_empty(), "{words:?} has not shown its result");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_confirm_every_kind_of_write_without_a_routine_session() {
    let mut cluster = Testbed::clustered().without_routine_sessions().cluster(3).await;
    cluster.synced().await;
    let [first, second, third] = &mut cluster.nodes[..] else { unreachable!() };
    write_all(first, &["--copies", "3", "--copies-wait", "1m"], 0);

    on(first, &["put", "b", "x", "--copies", "4"]).failed(1, &["nothing was written", "than 3"]);
    on(first, &["put", "strong/b", "x", "--copies", "2"]).failed(2, &["omit --copies"]);
    let txn = json!({ "failure": [{ "delete": { "key": "strong/@g/b" } }] }).to_string();
    on_with(first, &["txn", "-", "--copies", "2"], txn.as_bytes()).failed(2, &["omit --copies"]);
    first.client.get("/kv/b").await.expect(404);
    first.client.get("/copies").await.refused(400, "bad_request");

    // A delete that finds another node's tombstone adds nothing to wait for, unless the client has
    // made that tombstone.
    second.client.put("/kv/cart", "x").await.expect(201);
    let deleted = second.client.delete("/kv/cart").await;
    let seen = [("kvs-seen", deleted.header("kvs-seen").unwrap())];
    let txn = json!({ "success": [{ "delete": { "key": "cart" } }] }).to_string();
    let repeated = first.client.send(Method::POST, "/txn", &seen, txn).await.expect(200);
    assert_eq!(repeated.header("kvs-seen"), deleted.header("kvs-seen"));
    let sale = json!({ "success": [
        { "put": { "key": "sale", "text": "x" } },
        { "delete": { "key": "cart" } },
    ] });
    let words = ["txn", "-", "--copies", "3", "--copies-wait", "1m"];
    on_with(first, &words, sale.to_string().as_bytes()).expect(0);

    third.kill();
    write_all(first, &["--copies", "3", "--copies-wait", "10ms"], 4);
    // The error says how to ask again.
    let short = on(first, &["put", "c", "x", "--copies", "3", "--copies-wait", "10ms"]).expect(4);
    assert!(short.err.contains(&format!("GET {}/copies?min=3", first.url())), "{}", short.err);
    let seen = [("kvs-seen", short.err.split_once("Kvs-Seen: ").unwrap().1.trim())];
    first.client.send(Method::GET, "/copies?wait=1m", &seen, "").await.expect(200);
    first.client.send(Method::GET, "/copies?min=3&wait=10ms", &seen, "").await.expect(504);
    let written = first.client.put("/kv/b", "x").await.expect(201);
    let seen = [("kvs-seen", written.header("kvs-seen").unwrap())];
    let copies = async |node: &Node, query: &str| {
        node.client.send(Method::GET, &format!("/copies?{query}"), &seen, "").await
    };
    assert_eq!(copies(first, "wait=1m").await.expect(200).json(), json!({ "copies": 2 }));
    second.client.get("/kv/b").await.expect(200);
    let short = copies(first, "min=3&wait=10ms").await.refused(504, "too_few_copies").json();
    assert_eq!(short["copies"], 2);
    // Only the node that has accepted a write knows who else has it.
    assert_eq!(copies(second, "wait=10ms").await.expect(504).json()["copies"], 1);
    for query in ["min=0", "min=-1", "min=x", "min=99999999999999999999", "wait=1h"] {
        copies(first, query).await.expect(400);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_till_with_a_narrow_token_waits_for_the_hub() {
    let testbed = Testbed::clustered().without_routine_sessions();
    let hub = testbed.node("n1", &[]).await;
    let link = Relay::to(hub.peer.unwrap()).await;
    let join = site::add(&hub, "shop", &["--write", "a", "--hub", &link.address.to_string()]);
    let (mut place, key) = (site::place("shop", &join), testbed.file("keys/shop"));
    kvs(["token", "key", "--file", &key]).expect(0);
    place.set("auth.keys_dir", testbed.file("keys"));
    place.set("sync.interval", "1h");
    let shop = place.start().await;
    shop.serves().await;
    let token = |scopes: &[&str]| {
        let new = ["token", "new", "--key", &key, "--expires", "1h"];
        kvs(new.iter().chain(scopes)).expect(0).text().trim().to_owned()
    };
    let both = token(&["--scope", "read:a", "--scope", "write:a"]);
    write_all(&shop, &["--token", &both, "--copies", "2", "--copies-wait", "1m"], 0);
    on(&shop, &["put", "a/b", "x", "--token", &both, "--copies", "3"]).failed(1, &["its hub"]);
    on(&shop, &["put", "a/b", "x", "--copies", "2"]).failed(1, &["nothing was written", "token"]);

    // The first sale never leaves the site, because the second replaces it. Without the restart, the
    // old connection could still deliver its push.
    link.set_open(false);
    let shop = shop.kill_and_restart().await;
    let (till, uuid) = (token(&["--scope", "write:a"]), "67e55044-10b1-426f-9247-bb680e5fe0c8");
    let sell = |text: &str, options: &[&str]| {
        let words = ["put", "a/sale", text, "--content-type", "text/plain", "--token", &till];
        on(&shop, &[&words[..], &["--copies", "2"], options].concat())
    };
    let short = sell("first", &["--uuid", uuid, "--copies-wait", "10ms"]).expect(4);
    assert!(short.err.contains("The write stands"), "{}", short.err);
    sell("second", &["--copies-wait", "10ms"]).expect(4);
    link.set_open(true);
    sell("first", &["--uuid", uuid, "--copies-wait", "2m"]).expect(0);
    assert_eq!(hub.client.get("/kv/a/sale").await.text(), "second");
}

/// The second delete finds nothing, and its process has not written anything.
#[tokio::test(flavor = "multi_thread")]
async fn a_delete_that_is_repeated_after_a_restart_waits_for_the_first() {
    let testbed = Testbed::clustered();
    let mut hub = testbed.node("n1", &[]).await;
    let address = hub.peer.unwrap().to_string();
    let shop = site::start(&hub, "shop", &["--write", "b", "--hub", &address]).await;
    let member = testbed.node("n2", &[&hub]).await;
    member.serves().await;
    let delete = |node: &Node, prefix: &str, wait: &str| {
        on(node, &["del", "--prefix", prefix, "--copies", "2", "--copies-wait", wait])
    };
    for (node, key) in [(&member, "a/1"), (&shop, "b/1")] {
        on(node, &["put", key, "x", "--copies", "2", "--copies-wait", "1m"]).expect(0);
    }
    hub.kill();
    let mut restarted = Vec::new();
    for (node, prefix) in [(member, "a"), (shop, "b")] {
        delete(&node, prefix, "10ms").expect(4);
        let node = node.kill_and_restart().await;
        node.serves().await;
        delete(&node, prefix, "10ms").expect(4);
        restarted.push((node, prefix));
    }
    let hub = hub.kill_and_restart().await;
    for (node, prefix) in &restarted {
        delete(node, prefix, "2m").expect(0);
    }
    hub.serves().await;
    for key in ["a/1", "b/1"] {
        hub.client.get(&format!("/kv/{key}")).await.expect(404);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn nodes_of_the_previous_release_count_as_copies() {
    let Some(old) = old_binary() else {
        return skip("this needs the previous release; run: tests/long.sh upgrade");
    };
    let testbed = Testbed::clustered().without_routine_sessions();
    let new = testbed.node("n1", &[]).await;
    let old = testbed.running(old).node("n2", &[&new]).await;
    new.serves().await;
    old.serves().await;
    let hub = old.peer.unwrap().to_string();
    let shop = site::start(&old, "shop", &["--write", "a", "--hub", &hub]).await;
    for node in [&new, &shop] {
        write_all(node, &["--copies", "2", "--copies-wait", "1m"], 0);
    }
    on(&old, &["put", "b", "x", "--copies", "2", "--copies-wait", "1m"]).expect(0);
    new.client.get("/kv/b").await.expect(200);
}
