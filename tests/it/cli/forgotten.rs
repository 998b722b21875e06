//! 0.1.0 dropped a member from its stored list after a long silence. Such a directory remembers that
//! it has had a peer, but has no name by which an operator could remove that peer.

use kvs_store::rocks::DATABASE_DIR;
use rocksdb::{DB, Options};

use crate::support::command::on;
use crate::support::{Node, SOON, Testbed, cluster::converged};

fn forget_members(stopped: &Node) {
    let (dir, options) = (stopped.place.data_dir().join(DATABASE_DIR), Options::default());
    let db = DB::open_cf(&options, &dir, DB::list_cf(&options, &dir).unwrap()).unwrap();
    let meta = db.cf_handle("meta").unwrap();
    assert!(db.get_cf(&meta, "members").unwrap().is_some());
    db.delete_cf(&meta, "members").unwrap();
}

#[tokio::test]
async fn leave_with_force_retires_the_members_that_a_directory_has_forgotten() {
    let testbed = Testbed::clustered().set("sync.catch_up_wait", "0s");
    let mut n1 = testbed.node("n1", &[]).await;
    let mut n2 = testbed.node("n2", &[&n1]).await;
    n1.client.put("/kv/kept", "x").await.expect(201);
    converged(&[&n1, &n2], SOON).await;
    n1.client.sync().await;
    n2.kill();
    n1.stop().await;
    forget_members(&n1);

    let n1 = n1.restart().await;
    on(&n1, &["leave", "n2"]).failed(1, &["lists no such member"]);
    on(&n1, &["leave", "n2", "--force"]).expect(0);
    n1.logs(&["retired all members that this node had forgotten"]).await;

    let n1 = n1.kill_and_restart().await;
    on(&n1, &["leave", "n2", "--force"]).failed(1, &["lists no such member"]);
    n1.reads("/kv/kept", "x").await;
}
