//! A client that goes on writing local keys while members restart.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use serde_json::json;

use crate::support::command::{Ended, kvs, on};
use crate::support::node::Surroundings;
use crate::support::relay::free_port;
use crate::support::{Node, SOON, Testbed, ensure, eventually, scale};

fn increment(urls: &str) -> Ended {
    kvs(["--url", urls, "patch", "n", r#"[{"op": "increment", "path": ""}]"#])
}

#[tokio::test]
#[ignore = "slow"]
async fn the_command_line_passes_over_a_member_that_is_catching_up() {
    let cluster = Testbed::clustered().cluster(3).await;
    let [mut n1, n2, mut n3] = <[_; 3]>::try_from(cluster.nodes).ok().expect("three nodes");
    n2.client.put("/kv/n", "0").await.expect(201);
    n1.stop().await;
    n3.stop().await;
    increment(n2.url()).expect(0);
    // It waits six minutes for n3.
    n1.place.set("sync.catch_up_wait", "1h");
    n1.place.surround(Surroundings { stays_behind: true, ..Surroundings::default() });
    let mut n1 = n1.restart().await;
    n1.client.get("/health/ready").await.refused(503, "syncing");
    let status = on(&n1, &["status"]).text();
    assert!(status.contains("catching up"), "{status}");
    increment(&format!("{},{}", n1.url(), n2.url())).expect(0);
    let _n3 = n3.restart().await;
    n1.reads("/kv/n", "2").await;

    n2.pause();
    n1.place.set("sync.catch_up_wait", "0s");
    n1.kill_and_restart().await.client.get("/kv/n").await.expect(200);
}

/// A push has to arrive before the writer's next call, so this needs a machine that does not stall.
#[tokio::test]
#[ignore = "slow"]
async fn a_single_writer_loses_no_increment() {
    let testbed = Testbed::clustered().with_default_timers();
    let mut nodes: Vec<Node> = Vec::new();
    for name in ["n1", "n2", "n3"] {
        let mut place = testbed.place(name, &Vec::from_iter(nodes.first()));
        place.set("http.listen", free_port().to_string());
        nodes.push(place.start().await);
    }
    let mut cluster = crate::support::Cluster { nodes, testbed };
    cluster.converged().await;
    cluster.nodes[0].client.put("/kv/n", "0").await.expect(201);
    let urls = cluster.nodes.iter().map(Node::url).collect::<Vec<_>>().join(",");
    let (counted, is_over) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
    let writer = std::thread::spawn({
        let (counted, is_over) = (counted.clone(), is_over.clone());
        move || {
            while !is_over.load(SeqCst) {
                increment(&urls).expect(0);
                counted.fetch_add(1, SeqCst);
                std::thread::sleep(Duration::from_millis(200));
            }
        }
    });
    let count_on = async |more| {
        let goal = counted.load(SeqCst) + more;
        let is_done = || counted.load(SeqCst) >= goal || writer.is_finished();
        eventually(SOON, "the writer counts", async || ensure(is_done(), String::new)).await;
    };
    // The writer prefers n1, so those restarts matter most.
    for at in [0, 0, 1, 0, 2].into_iter().cycle().take(scale()) {
        count_on(3).await;
        cluster.nodes[at].stop().await;
        // The member has to fetch these before it gets to the counter.
        let puts = Vec::from_iter(
            (0..2000).map(|n| json!({"put": {"key": format!("bulk/{n}"), "data": 1}})),
        );
        cluster.nodes[(at + 1) % 3]
            .client
            .post_json("/txn", &json!({"success": puts}))
            .await
            .expect(200);
        count_on(10).await;
        cluster.replace(at, Node::restart).await;
    }
    count_on(3).await;
    is_over.store(true, SeqCst);
    writer.join().expect("no call fails");
    cluster.converged().await;
    let stored = cluster.nodes[0].client.get("/kv/n").await.expect(200).json();
    assert_eq!(stored, counted.load(SeqCst));
    eprintln!("{} restarts, with {stored} increments", scale());
}
