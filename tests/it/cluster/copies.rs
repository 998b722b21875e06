//! A copied data directory can run alongside the original without losing writes.

use crate::support::cluster::converged;
use crate::support::node::copy_directory;
use crate::support::{Node, SOON, Site};

#[tokio::test]
#[ignore = "slow"]
async fn a_copy_under_another_name_takes_a_new_id_once_and_reports_what_its_former_id_lost() {
    let mut cluster = Site::clustered().cluster(2).await;
    cluster.nodes[0].stop().await;
    let lost = cluster.nodes[1].client.put("/kv/a", "earlier").await.expect(201).uuid();
    cluster.nodes[1].stop().await;
    cluster.replace(0, Node::restart).await;
    cluster.nodes[0].client.put("/kv/a", "later").await.expect(201);
    let (first, original) = (&cluster.nodes[0], &cluster.nodes[1]);
    let place = cluster.site.place("n3", &[first]);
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
async fn a_copy_under_the_same_name_is_noticed_and_loses_no_write() {
    let mut cluster = Site::clustered().cluster(2).await;
    cluster.nodes[1].stop().await;
    let mut place = cluster.site.place("n2-again", &[&cluster.nodes[0], &cluster.nodes[1]]);
    place.set("node.name", "n2");
    place.set("peer.cert", cluster.site.file("n2.pem"));
    place.set("peer.key", cluster.site.file("n2-key.pem"));
    copy_directory(&cluster.nodes[1].place.data_dir(), &place.data_dir());
    cluster.replace(1, Node::restart).await;
    let (copy, original) = (place.start().await, &cluster.nodes[1]);
    assert_eq!(copy.id, original.id);
    original.logs(&["WARN", "been copied", "change node.name"]).await;
    copy.client.put("/kv/copy", "x").await.expect(201);
    original.client.put("/kv/original", "y").await.expect(201);
    for node in [&cluster.nodes[0], original, &copy] {
        node.reads("/kv/copy", "x").await;
        node.reads("/kv/original", "y").await;
    }
}
