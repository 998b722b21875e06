//! A member with valid credentials must not be able to leave lasting harm behind.

use std::collections::BTreeMap;
use std::fs;

use kvs_core::model::Timestamp;
use kvs_core::proto::wire;
use kvs_runtime::clock::Clock;
use serde_json::json;

use crate::support::command::kvs;
use crate::support::node::Surroundings;
use crate::support::peer::{Peer, framed};
use crate::support::skew::Skew;
use crate::support::{Node, SOON, Testbed, ensure, eventually};

const PATH: &str = "/access/revocations";

/// Encodes a system set with `revocations` entries and `keys` retired gossip keys, all dated `at`.
fn flood(revocations: usize, keys: u8, at: Timestamp) -> Vec<u8> {
    let revocations: Vec<_> = (0..revocations).map(|n| (format!("z{n}-{at}"), at)).collect();
    let nobody: &[u8] = &[];
    let retired = (Some(at), None::<u8>, nobody, nobody);
    let keys: Vec<_> = (0..keys).map(|n| ([n; 16], retired)).collect();
    let first_hand: &[u8] = &[];
    wire::encode(&(revocations, keys, first_hand))
}

/// Waits until `node` lists `jti`, and returns the dates of all its revocations.
async fn dates_with(node: &Node, jti: &str) -> BTreeMap<String, String> {
    eventually(SOON, &format!("{} lists {jti}", node.place.name), async || {
        let all = node.client.get(PATH).await.expect(200).json();
        let mut dates = BTreeMap::new();
        for entry in all["revocations"].as_array().expect("a list") {
            let text = |field: &str| entry[field].as_str().expect("text").to_owned();
            dates.insert(text("jti"), text("revoked_at"));
        }
        ensure(dates.contains_key(jti), || format!("{} others", dates.len())).map(|()| dates)
    })
    .await
}

async fn revoke(node: &Node, jti: &str) -> String {
    let revoked = node.client.post_json(PATH, &json!({ "jti": jti })).await.expect(200).json();
    revoked["revoked_at"].as_str().expect("text").to_owned()
}

#[tokio::test]
#[ignore = "slow"]
async fn revocations_work_after_a_flood() {
    let cluster = Testbed::clustered().cluster(2).await;
    let (first, second) = (&cluster.nodes[0], &cluster.nodes[1]);
    revoke(first, "before").await;
    dates_with(second, "before").await;
    let rogue = Peer::connect(&cluster.testbed, "rogue", first).await;
    rogue.send_system(&flood(16_384, 0, Timestamp::MAX)).await;
    dates_with(second, &format!("z0-{}", Timestamp::MAX)).await;
    revoke(first, "after").await;
    rogue.send_system(&flood(16_384, 0, Clock::system().now())).await;
    let new = cluster.testbed.node("n3", &[first]).await;
    for node in [first, second, &new] {
        dates_with(node, "before").await;
        let dates = dates_with(node, "after").await;
        assert!(dates.values().all(|at| at.as_str() < "2200"));
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_revocation_keeps_its_date_on_a_node_whose_clock_was_slow() {
    let now_ms = i64::try_from(Clock::system().now().micros() / 1000).expect("small");
    // The first clock shows 1970, and the second a plausible date.
    for behind_ms in [now_ms - 86_400_000, 40 * 86_400_000] {
        let testbed = Testbed::clustered();
        let Ok(skew) = Skew::build(testbed.file("").as_ref()) else { return };
        let first = testbed.node("n1", &[]).await;
        let clock = skew.clock(testbed.file("clock").as_ref());
        let mut place = testbed.place("n2", &[&first]);
        let environment = clock.environment.clone();
        place.surround(Surroundings { environment, ..Surroundings::default() });
        let second = place.start().await;
        revoke(&first, "connected").await;
        dates_with(&second, "connected").await;
        clock.set(-behind_ms);
        let date = revoke(&first, "real").await;
        dates_with(&second, "real").await;
        clock.set(0);
        eventually(SOON, "the date is right", async || {
            let dates = dates_with(&second, "real").await;
            ensure(dates["real"] == date, || format!("{dates:?}"))
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn the_gossip_key_rotates_after_a_flood_of_retired_keys() {
    let testbed = Testbed::clustered();
    let file = testbed.file("n1.secret");
    fs::copy(testbed.file("secret"), &file).expect("copied");
    let mut place = testbed.place("n1", &[]);
    place.set("gossip.key_file", file.as_str());
    let first = place.start().await;
    let second = testbed.node("n2", &[&first]).await;
    let rogue = Peer::connect(&testbed, "rogue", &first).await;
    rogue.send_system(&flood(0, 200, Timestamp::MAX)).await;
    kvs(["gossip-key", "rotate", "--file", &file]).expect(0);
    second.logs(&["WARN", "contains a key that was replaced"]).await;
    first.logs(&["all members use the same gossip key"]).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_peer_cannot_flood_the_log() {
    let testbed = Testbed::clustered();
    let mut node = testbed.node("n1", &[]).await;
    let rogue = Peer::connect(&testbed, "rogue", &node).await;
    for _ in 0..300 {
        let (mut to, mut from) = rogue.open_push().await;
        to.write_all(&framed(&[0xff; 9])).await.expect("it takes it");
        // The node ends or resets the stream.
        let _ = from.read_to_end(1 << 20).await;
    }
    // Stopping flushes the log.
    node.stop().await;
    let lines = node.log().matches("closed a stream from this peer").count();
    assert!((1..=60).contains(&lines), "{lines} lines");
}
