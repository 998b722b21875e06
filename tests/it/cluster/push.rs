//! Pushes replicate writes immediately, without a session.

use std::time::Duration;

use bytes::Bytes;

use crate::support::client::noise;
use crate::support::{Cluster, SOON, Testbed, ensure, eventually};

/// Waits until every node except `from` returns `value` for `path`, or 404 if it is `None`.
async fn everywhere(cluster: &Cluster, from: usize, path: &str, value: Option<&Bytes>) {
    for node in cluster.nodes.iter().enumerate().filter(|(at, _)| *at != from).map(|(_, n)| n) {
        let what = format!("{path} of node {from} shows on {}", node.place.name);
        eventually(SOON, &what, async || {
            let read = node.client.get(path).await;
            match value {
                Some(value) => {
                    ensure(read.status == 200 && read.body == *value, || read.status.to_string())
                }
                None => ensure(read.status == 404, || read.status.to_string()),
            }
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn writes_reach_the_other_nodes_immediately() {
    let cluster = Testbed::clustered().without_routine_sessions().cluster(3).await;
    let sessions = || cluster.metric("kvs_sync_sessions_total", &[("side", "pull")]);
    cluster.synced().await;
    let before = sessions().await;
    for (at, node) in cluster.nodes.iter().enumerate() {
        let value = Bytes::from(format!("by {at}"));
        node.client.put(&format!("/kv/push/{at}"), value.clone()).await.expect(201);
        everywhere(&cluster, at, &format!("/kv/push/{at}"), Some(&value)).await;
    }
    // Overwrite it from another node that has received the first write.
    for (at, node) in cluster.nodes.iter().enumerate() {
        let path = format!("/kv/push/{}", (at + 1) % 3);
        let value = Bytes::from(format!("over it by {at}"));
        node.client.put(&path, value.clone()).await.expect(200);
        everywhere(&cluster, at, &path, Some(&value)).await;
    }
    for (at, node) in cluster.nodes.iter().enumerate() {
        let path = format!("/kv/push/{at}");
        node.client.delete(&path).await.expect(200);
        everywhere(&cluster, at, &path, None).await;
    }
    cluster.converged().await;
    // A stall can leave a write to a session. Without pushes, each of the nine would need one.
    let needed = sessions().await - before;
    assert!(needed < 9, "{needed} sessions");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_value_of_16_mib_shows_on_the_other_nodes_at_once() {
    let cluster = Testbed::clustered().without_routine_sessions().cluster(3).await;
    for (at, node) in cluster.nodes.iter().enumerate() {
        let value = noise(16 << 20, at as u64);
        node.client.put("/kv/large", value.clone()).await;
        everywhere(&cluster, at, "/kv/large", Some(&value)).await;
    }
    cluster.converged().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn on_one_clock_a_swap_on_another_node_sees_the_pushed_version() {
    let cluster = Testbed::clustered().without_routine_sessions().cluster(2).await;
    let (a, b) = (&cluster.nodes[0].client, &cluster.nodes[1].client);
    let mut uuid = a.put("/kv/turn", "0").await.expect(201).uuid();
    for (turn, client) in [b, a, b, a, b].into_iter().enumerate() {
        let body = serde_json::json!({ "expected": { "uuid": uuid }, "data": turn });
        let swapped = eventually(SOON, "the pushed version can be swapped", async || {
            let answer = client.post_json("/cas/turn", &body).await;
            ensure(answer.status == 200, || answer.text()).map(|()| answer)
        });
        uuid = swapped.await.uuid();
    }
    cluster.converged().await;
    assert_eq!(a.get("/kv/turn").await.body, b.get("/kv/turn").await.body);
}

#[tokio::test]
async fn the_lag_of_a_member_is_the_age_of_what_it_has_not_confirmed() {
    let cluster = Testbed::clustered().detecting_failures().cluster(2).await;
    let [first, second] = &cluster.nodes[..] else { panic!("two nodes") };
    let lag = async || {
        let metrics = first.client.get("/metrics").await.expect(200).text();
        let line = metrics.lines().find(|line| line.starts_with("kvs_replication_lag_seconds{"))?;
        Some(Duration::from_secs_f64(line.rsplit_once(' ')?.1.parse().ok()?))
    };
    first.client.put("/kv/before", "x").await.expect(201);
    let confirmed = async || {
        eventually(SOON, "everything is confirmed", async || {
            let lag = lag().await;
            ensure(lag == Some(Duration::ZERO), || format!("{lag:?}"))
        })
        .await;
    };
    let unseen = async || {
        let view = first.client.cluster().await;
        (view["members"][1]["unseen"].as_u64(), view["unreplicated"].as_u64())
    };
    let all_seen = async || {
        eventually(SOON, "it has seen everything", async || {
            let unseen = unseen().await;
            ensure(unseen == (Some(0), Some(0)), || format!("{unseen:?}"))
        })
        .await;
    };
    cluster.synced().await;
    confirmed().await;
    all_seen().await;
    second.pause();
    eventually(SOON, "the member is unreachable", async || {
        let view = first.client.cluster().await;
        ensure(view["members"][1]["connected"] != true, || view.to_string())
    })
    .await;
    first.client.put("/kv/late", "x").await.expect(201);
    eventually(SOON, "the lag grows", async || {
        let lag = lag().await;
        ensure(lag >= Some(Duration::from_millis(200)), || format!("{lag:?}"))
    })
    .await;
    assert_eq!(unseen().await, (Some(1), Some(1)));
    second.resume();
    confirmed().await;
    all_seen().await;
    let storage = first.client.cluster().await["node"]["storage"].clone();
    let bytes = |name: &str| storage[name].as_u64().expect("a number");
    assert!(storage["writable"] == true && bytes("free_bytes") > 0 && bytes("used_bytes") > 0);
}
