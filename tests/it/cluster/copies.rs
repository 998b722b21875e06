//! A copied data directory can run alongside the original, but only under another name.

use crate::support::cluster::converged;
use crate::support::command::{kvs, on};
use crate::support::node::{Place, copy_directory};
use crate::support::{Cluster, Node, SOON, Testbed};

#[tokio::test]
#[ignore = "slow"]
async fn a_copy_under_another_name_takes_a_new_id_once_and_reports_what_its_former_id_lost() {
    let mut cluster = Testbed::clustered().cluster(2).await;
    cluster.nodes[0].stop().await;
    let lost = cluster.nodes[1].client.put("/kv/a", "earlier").await.expect(201).uuid();
    cluster.nodes[1].stop().await;
    cluster.replace(0, Node::restart).await;
    cluster.nodes[0].client.put("/kv/a", "later").await.expect(201);
    let (first, original) = (&cluster.nodes[0], &cluster.nodes[1]);
    let place = cluster.testbed.place("n3", &[first]);
    copy_directory(&original.place.data_dir(), &place.data_dir());
    let copy = place.start().await;
    let id = copy.id.clone();
    assert_ne!(id, original.id);
    copy.logs(&["INFO", "belonged to n2; n3 gets a new id"]).await;
    converged(&[first, &copy], SOON).await;
    let reports = copy.client.get("/superseded/").await.expect(200).json();
    assert_eq!(reports["items"][0]["lost"]["uuid"], lost, "{reports}");
    assert_eq!(copy.kill_and_restart().await.id, id);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_voter_refuses_another_name_until_it_is_replaced_or_repaired() {
    let mut cluster = Testbed::clustered().cluster(3).await;
    cluster.nodes[0].init_quorum().await;
    cluster.nodes[1].sees_all_vote().await;
    cluster.nodes[1].stop().await;
    let data = cluster.nodes[1].place.data_dir();
    let [mut renamed, copy] =
        ["m2", "m3"].map(|it| cluster.testbed.place(it, &[&cluster.nodes[0]]));
    renamed.set("node.data_dir", data.to_str().expect("text"));
    renamed.start_in_vain().failed(2, &["the voter n2", "kvs quorum set", "kvs repair"]);

    copy_directory(&data, &copy.data_dir());
    kvs(["repair", "--data-dir", copy.data_dir().to_str().expect("text")]).expect(0);
    let _copy = copy.start().await;

    let id = cluster.nodes[1].id.clone();
    cluster.replace(1, Node::restart).await;
    assert_eq!(cluster.nodes[1].id, id, "the refusal has changed nothing");
    cluster.nodes[1].sees_all_vote().await;
    on(&cluster.nodes[1], &["quorum", "set", "n1"]).expect(0);
    cluster.nodes[1].stop().await;
    cluster.nodes[0].client.put("/kv/strong/a", "x").await.expect(201);
    renamed.start().await.reads("/kv/strong/a", "x").await;
}

/// Prepares an empty node with the name and the certificate of n2.
fn second_n2(cluster: &Cluster) -> Place {
    let mut place = cluster.testbed.place("n2-again", &[&cluster.nodes[0]]);
    place.set("node.name", "n2");
    place.set("peer.cert", cluster.testbed.file("n2.pem"));
    place.set("peer.key", cluster.testbed.file("n2-key.pem"));
    place
}

#[tokio::test]
#[ignore = "slow"]
async fn a_second_process_with_a_running_name_exits_and_stays_out_until_it_is_released() {
    let mut cluster = Testbed::clustered().cluster(3).await;
    cluster.nodes[0].init_quorum().await;
    cluster.nodes[1].stop().await;
    let place = second_n2(&cluster);
    copy_directory(&cluster.nodes[1].place.data_dir(), &place.data_dir());
    cluster.replace(1, Node::restart).await;
    cluster.nodes[1].sees_all_vote().await;
    cluster.nodes[1].client.put("/kv/strong/a", "x").await.expect(201);
    let said = place.start_in_vain().expect(2).err;
    assert!(said.contains("another n2 is already running"), "{said}");
    cluster.nodes[1].client.put("/kv/strong/a", "y").await.expect(200);

    cluster.nodes[1].stop().await;
    place.start_in_vain().failed(2, &["sent away", "kvs repair"]);
    kvs(["repair", "--data-dir", place.data_dir().to_str().expect("text")]).expect(0);
    let successor = place.start().await;
    assert_ne!(successor.id, cluster.nodes[1].id);
    successor.sees_all_vote().await;
    successor.reads("/kv/strong/a", "y").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn an_empty_node_with_a_running_name_exits() {
    let cluster = Testbed::clustered().cluster(2).await;
    cluster.nodes[1].client.put("/kv/a", "original").await.expect(201);
    cluster.nodes[0].reads("/kv/a", "original").await;
    let place = second_n2(&cluster);
    let said = place.start_in_vain().expect(2).err;
    assert!(said.contains("another n2 is already running"), "{said}");
    cluster.nodes[1].client.put("/kv/a", "still").await.expect(200);
    cluster.nodes[0].reads("/kv/a", "still").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_copy_that_connected_while_the_original_was_frozen_exits_when_it_wakes() {
    let mut cluster = Testbed::clustered().detecting_failures().cluster(2).await;
    cluster.nodes[1].stop().await;
    let place = second_n2(&cluster);
    copy_directory(&cluster.nodes[1].place.data_dir(), &place.data_dir());
    cluster.replace(1, Node::restart).await;
    let (first, original) = (&cluster.nodes[0], &cluster.nodes[1]);
    original.client.put("/kv/a", "original").await.expect(201);
    first.reads("/kv/a", "original").await;
    original.pause();
    let mut copy = place.start().await;
    copy.reads("/kv/a", "original").await;
    original.resume();
    assert_eq!(copy.ended(SOON).await, 2);
    original.client.put("/kv/a", "back").await.expect(200);
    first.reads("/kv/a", "back").await;
}
