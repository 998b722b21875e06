//! The life of a quorum, and the level between local and strong keys.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use futures_util::future::join_all;
use reqwest::Method;
use serde_json::json;
use tokio::sync::watch;

use crate::support::command::{kvs, on};
use crate::support::{Client, Cluster, Node, SOON, Site, ensure, eventually, scale};

/// Starts `count` nodes, the first three of which vote.
async fn founded(site: Site, count: usize) -> Cluster {
    let cluster = site.set("quorum.voters", vec!["n1", "n2", "n3"]).cluster(count).await;
    for node in &cluster.nodes {
        node.sees_all_vote().await;
    }
    cluster
}

/// Kills a node, and starts it on an empty disk with `seed` as its only seed.
async fn empty(cluster: &mut Cluster, at: usize) {
    let seed = cluster.nodes[(at + 1) % cluster.nodes.len()].gossip.expect("an address");
    let restart = async |mut node: Node| {
        node.kill();
        std::fs::remove_dir_all(node.place.data_dir()).expect("the disk is emptied");
        node.place.set("gossip.seeds", vec![seed.to_string()]);
        node.restart().await
    };
    cluster.replace(at, restart).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_increment_is_lost_or_counted_twice_while_each_voter_is_emptied() {
    let mut cluster = founded(Site::clustered(), 3).await;
    let total = 2000 * scale();
    let targets = cluster.nodes.iter().map(|node| watch::Sender::new(node.client.clone()));
    let targets: Vec<_> = targets.collect();
    let (acknowledged, in_doubt) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let allowed = watch::Sender::new(total / 4);
    let increment = async |target: &watch::Sender<Client>| {
        while acknowledged.load(SeqCst) < total {
            // The increments must last until the last voter has been emptied.
            let _ = allowed.subscribe().wait_for(|most| acknowledged.load(SeqCst) < *most).await;
            let client = target.borrow().clone();
            let patch = [("content-type", "application/json-patch+json")];
            let body = r#"[{"op":"increment","path":"/n"}]"#;
            match client.try_send(Method::PATCH, "/kv/strong/counter", &patch, body).await {
                Ok(answer) if answer.status < 300 => drop(acknowledged.fetch_add(1, SeqCst)),
                Ok(answer) if answer.status == 503 => {}
                Ok(answer) => {
                    answer.refused(504, "outcome_unknown");
                    in_doubt.fetch_add(1, SeqCst);
                }
                Err(error) if error.is_connect() => tokio::time::sleep(SOON / 1000).await,
                Err(_) => drop(in_doubt.fetch_add(1, SeqCst)),
            }
        }
    };
    let operate = async {
        for (at, target) in targets.iter().enumerate() {
            eventually(SOON, "increments are under way", async || {
                ensure(acknowledged.load(SeqCst) >= (2 * at + 1) * total / 8, String::new)
            })
            .await;
            empty(&mut cluster, at).await;
            target.send_replace(cluster.nodes[at].client.clone());
            cluster.nodes[at].sees_all_vote().await;
            allowed.send_replace(if at == 2 { usize::MAX } else { (at + 2) * total / 4 });
        }
    };
    tokio::join!(join_all(targets.iter().cycle().take(24).map(increment)), operate);
    let (acknowledged, in_doubt) = (acknowledged.into_inner(), in_doubt.into_inner());
    let counted = cluster.nodes[0].client.get("/kv/strong/counter").await.expect(200).json();
    let counted = usize::try_from(counted["n"].as_u64().expect("a number")).expect("small");
    eprintln!("{acknowledged} acknowledged, {in_doubt} in doubt, counted {counted}");
    assert!((acknowledged..=acknowledged + in_doubt).contains(&counted));
    cluster.converged().await;
}

#[tokio::test]
async fn the_voters_can_be_replaced_and_recovered() {
    let mut cluster = founded(Site::clustered().set("quorum.timeout", "2s"), 4).await;
    cluster.nodes[3].client.put("/kv/strong/a", "1").await.expect(201);
    on(&cluster.nodes[0], &["quorum", "set", "n1,n9"]).failed(1, &["n9 does not answer"]);
    on(&cluster.nodes[0], &["quorum", "recover", "n1"]).expect(1);
    let said = on(&cluster.nodes[0], &["quorum", "set", "n2,n3,n4"]).expect(0).text();
    assert!(said.contains("3 of 3 voting"), "{said}");

    // Two of the old voters are gone, but only one of the new ones.
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    cluster.nodes[2].reads("/kv/strong/a", "1").await;
    let token = cluster.nodes[3].client.put("/kv/strong/a", "2").await.expect(200).timestamp();

    on(&cluster.nodes[2], &["leave", "n3"]).failed(1, &["no majority"]);
    cluster.nodes[2].kill();
    let last = &cluster.nodes[3];
    last.client.get("/kv/strong/a").await.refused(503, "no_quorum");
    last.client.put("/kv/strong/a", "3").await.refused(503, "no_quorum");
    assert_eq!(last.client.get("/kv/strong/a?consistency=local").await.text(), "2");
    last.client.put("/kv/local", "x").await.expect(201);
    assert!(on(last, &["quorum"]).text().contains("no majority"));

    on(last, &["quorum", "recover", "n4"]).expect(0);
    assert_eq!(last.client.get("/kv/strong/a").await.text(), "2");
    assert!(last.client.put("/kv/strong/a", "4").await.expect(200).timestamp() > token);
}

#[tokio::test]
async fn a_recovery_waits_until_the_lost_voters_are_down() {
    // Gossip takes longer to notice the loss than the quorum does.
    let site = Site::clustered().set("quorum.timeout", "1s").set("gossip.probe_period", "1s");
    let mut cluster = founded(site, 3).await;
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    on(&cluster.nodes[0], &["quorum", "recover", "n1"]).expect(0);
    cluster.nodes[0].client.put("/kv/strong/a", "1").await.expect(201);
}

#[tokio::test]
async fn a_node_that_was_away_brings_no_old_values_into_an_interrupted_recovery() {
    let mut cluster = founded(Site::clustered().set("quorum.timeout", "2s"), 4).await;
    let paths: Vec<_> = (0..40).map(|n| format!("/kv/strong/k{n}")).collect();
    for path in &paths {
        cluster.nodes[3].client.put(path, "old").await.expect(201);
    }
    cluster.nodes[3].pause();
    cluster.nodes[0].shows(&cluster.nodes[3].id, "down").await;
    for path in &paths {
        cluster.nodes[0].client.put(path, "new").await.expect(200);
    }
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();

    let client = cluster.nodes[0].new_client();
    let recover = async move {
        client.try_send(Method::PUT, "/quorum", &[], r#"{"voters":["n1"],"recover":true}"#).await
    };
    let recovery = tokio::spawn(recover);
    cluster.nodes[0].logs(&["the voters are n1 ", "generation=1"]).await;
    recovery.abort();
    cluster.replace(0, Node::kill_and_restart).await;

    let away = &cluster.nodes[3];
    let reads = join_all(paths.iter().map(|path| away.reads(path, "new")));
    tokio::join!(reads, async { away.resume() });
    for path in &paths {
        cluster.nodes[0].reads(path, "new").await;
    }
}

#[tokio::test]
async fn a_quorum_list_shows_what_the_copy_has_not_received() {
    let site = Site::clustered().set("sync.push", false).without_routine_sessions();
    let cluster = founded(site, 4).await;
    cluster.synced().await;
    let (writer, reader) = (&cluster.nodes[0].client, &cluster.nodes[3].client);
    writer.put("/kv/strong/jobs/old", "x").await.expect(201);
    reader.sync().await;
    writer.delete("/kv/strong/jobs/old").await.expect(200);
    writer.put("/kv/strong/jobs/new", "x").await.expect(201);
    let copy = reader.get("/scan/strong/jobs").await.text();
    assert!(copy.contains("jobs/old") && !copy.contains("jobs/new"), "{copy}");
    let listed = reader.get("/scan/strong/jobs?consistency=quorum").await.expect(200).text();
    assert!(listed.contains("jobs/new") && !listed.contains("jobs/old"), "{listed}");
}

#[tokio::test]
async fn a_client_reads_its_own_writes_on_any_node() {
    let site = Site::clustered().set("sync.push", false).without_routine_sessions();
    let cluster = site.cluster(2).await;
    cluster.synced().await;
    let (writer, reader) = (&cluster.nodes[0].client, &cluster.nodes[1].client);
    let written = writer.put("/kv/a", "1").await.expect(201);
    let seen = [("kvs-seen", written.header("kvs-seen").expect("a token"))];
    reader.send(Method::GET, "/kv/a?wait=50ms", &seen, "").await.refused(504, "not_seen_yet");
    let read = reader.send(Method::GET, "/kv/a?wait=60s", &seen, "");
    let (read, _) = tokio::join!(read, reader.sync());
    assert_eq!(read.expect(200).text(), "1");
    reader.send(Method::GET, "/kv/a", &[("kvs-seen", "?")], "").await.refused(400, "bad_request");
    // Without voters there are no strong keys.
    reader.put("/kv/strong/a", "1").await.refused(501, "feature_disabled");
}

#[tokio::test]
async fn the_command_line_moves_on_to_the_next_node() {
    let mut cluster = founded(Site::clustered(), 3).await;
    let urls = cluster.nodes.iter().map(Node::url).collect::<Vec<_>>().join(",");
    cluster.nodes[0].pause();
    kvs(["--url", &urls, "lock", "strong/job", "--", "true"]).expect(0);
    cluster.nodes[0].kill();
    for key in ["strong/a", "local"] {
        kvs(["--url", &urls, "put", key, "1"]).expect(0);
        assert_eq!(kvs(["--url", &urls, "get", key]).expect(0).text().trim(), "1");
    }
    let status = kvs(["--url", &urls, "quorum", "-o", "json"]).expect(0).json();
    assert_eq!(status["voters"][0], json!({"name": "n1", "state": "absent"}));
}

#[tokio::test]
async fn only_a_founder_brings_strong_keys_into_a_cluster() {
    let site = Site::clustered();
    let mut place = site.place("n1", &[]);
    place.set("clustering_enabled", false);
    let mut node = place.start().await;
    node.client.put("/kv/strong/a", "1").await.expect(201);
    node.stop().await;
    node.place.set("clustering_enabled", true);
    node.place.write_config();
    assert!(node.place.start_in_vain().err.contains("add it to quorum.voters"));
    node.place.set("quorum.voters", vec!["n1", "n2", "n3"]);
    let node = node.restart().await;
    let site = site.set("quorum.voters", vec!["n1", "n2", "n3"]);
    let others = [site.node("n2", &[&node]).await, site.node("n3", &[&node]).await];
    others[1].sees_all_vote().await;
    others[1].reads("/kv/strong/a", "1").await;
}
