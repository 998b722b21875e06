//! What a thief can do with a member's files, and how the runbook locks him out.

use std::fs;

use crate::support::cluster::{converged, have_read};
use crate::support::command::kvs;
use crate::support::node::Place;
use crate::support::{Node, SOON, Testbed, ensure, eventually};

const KEY_REPLACED: &[&str] = &["contains a key that was replaced"];

/// Gives a node its own copy of a shared file, which the operator's changes do not reach.
fn keep_copy(testbed: &Testbed, place: &mut Place, setting: &str, file: &str) -> String {
    let copy = testbed.file(&format!("{}-{setting}", place.name));
    fs::copy(testbed.file(file), &copy).expect("copied");
    place.set(setting, copy.as_str());
    copy
}

/// Starts n1 with its own secret file, and returns the path of that.
async fn first_node(testbed: &Testbed) -> (Node, String) {
    let mut place = testbed.place("n1", &[]);
    let secret = keep_copy(testbed, &mut place, "gossip.key_file", "secret");
    (place.start().await, secret)
}

/// Waits until the thief's gossip no longer counts, and checks that he does not have the new key.
async fn is_locked_out(thief: &Node, nodes: &[Node]) {
    for node in nodes {
        eventually(SOON, "the thief is no longer up", async || {
            let member = node.member(&thief.id).await;
            ensure(member.as_ref().is_none_or(|it| it["state"] == "down"), || format!("{member:?}"))
        })
        .await;
    }
    eventually(SOON, "the thief's gossip is refused", async || {
        let seeds = thief.client.cluster().await["node"]["seeds"].to_string();
        ensure(seeds.contains("gossip key"), || seeds)
    })
    .await;
    assert_eq!(thief.client.metric("kvs_gossip_keys", &[]).await, 1);
    assert!(!thief.log().contains(KEY_REPLACED[0]), "he was sent the new key");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_runbook_locks_out_a_thief_who_is_connected() {
    let testbed = Testbed::clustered().detecting_failures();
    let read = |name: &str| fs::read_to_string(testbed.file(name)).expect("it is there");
    let write = |name: &str, text: &str| fs::write(testbed.file(name), text).expect("written");
    let (first, secret) = first_node(&testbed).await;
    let second = testbed.node("n2", &[&first]).await;
    let mut place = testbed.place("n3", &[&first]);
    let stolen_ca = keep_copy(&testbed, &mut place, "peer.ca", "ca.pem");
    let thief = place.start().await;
    converged(&[&first, &second, &thief], SOON).await;
    thief.client.put("/kv/before", "x").await.expect(201);
    first.reads("/kv/before", "x").await;
    let nodes = [first, second];

    kvs(["cert", "ca", "--dir", &testbed.file("new")]).expect(0);
    let both = read("ca.pem") + &read("new/ca.pem");
    write("ca.pem", &both);
    // A CA's certificate is public, so the thief trusts the new one too.
    fs::write(stolen_ca, both).expect("written");
    have_read(&nodes, 1).await;
    for name in ["n1", "n2"] {
        testbed.recertify(name, "new");
    }
    for file in ["n1-key.pem", "n1.pem", "n2-key.pem", "n2.pem"] {
        write(file, &read(&format!("new/{file}")));
    }
    have_read(&nodes, 2).await;
    write("ca.pem", &read("new/ca.pem"));
    for node in &nodes {
        node.logs(&["closed the connection to n3", "no longer trusted"]).await;
    }

    kvs(["gossip-key", "rotate", "--file", &secret]).expect(0);
    thief.client.put("/kv/forged", "x").await.expect(201);
    nodes[0].client.put("/kv/secret", "x").await.expect(201);
    nodes[1].logs(KEY_REPLACED).await;
    nodes[1].reads("/kv/secret", "x").await;
    is_locked_out(&thief, &nodes).await;
    thief.client.get("/kv/secret").await.expect(404);
    for node in &nodes {
        node.client.get("/kv/forged").await.expect(404);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn gossip_alone_neither_displaces_a_member_nor_delays_a_rotation() {
    let (testbed, own) = (Testbed::clustered().detecting_failures(), Testbed::clustered());
    let (first, secret) = first_node(&testbed).await;
    // The thief has the secret file, a CA of his own, and an older data directory than the real n2.
    let mut place = own.place("n2", &[&first]);
    place.set("gossip.key_file", testbed.file("secret"));
    let thief = place.start().await;
    first.shows(&thief.id, "alive").await;

    first.client.put("/kv/a", "x").await.expect(201);
    let second = testbed.node("n2", &[&first]).await;
    second.reads("/kv/a", "x").await;
    second.client.put("/kv/b", "x").await.expect(201);
    first.reads("/kv/b", "x").await;

    kvs(["gossip-key", "rotate", "--file", &secret]).expect(0);
    second.logs(KEY_REPLACED).await;
    is_locked_out(&thief, &[first, second]).await;
}
