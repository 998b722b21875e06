//! The life of a quorum, and the level between local and strong keys.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use futures_util::future::join_all;
use reqwest::Method;
use serde_json::json;
use tokio::sync::{RwLock, watch};

use crate::support::command::{kvs, on};
use crate::support::{Client, Cluster, Node, SOON, Testbed, counts_to, ensure, eventually, scale};

/// Starts `count` nodes, the first three of which vote.
async fn founded(testbed: Testbed, count: usize) -> Cluster {
    let cluster = testbed.cluster(count).await;
    cluster.nodes[0].init_quorum().await;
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
#[ignore = "slow"]
async fn no_increment_is_lost_or_counted_twice_while_each_voter_is_emptied() {
    let mut cluster = founded(Testbed::clustered(), 3).await;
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
            counts_to("increments are under way", &acknowledged, (2 * at + 1) * total / 8).await;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn rolling_restarts_fail_no_request_through_a_running_node() {
    // The short run may share its machine. The long one uses the default timeouts.
    let testbed = Testbed::clustered();
    let testbed = if scale() == 1 { testbed } else { testbed.with_default_timers() };
    let mut cluster = founded(testbed, 4).await;
    let targets: Vec<_> = cluster.nodes.iter().map(|it| RwLock::new(it.client.clone())).collect();
    let (counted, is_over) = (AtomicUsize::new(0), AtomicBool::new(false));
    let work = async |target: &RwLock<Client>| {
        while !is_over.load(SeqCst) {
            let client = target.read().await;
            let patch = [("content-type", "application/json-patch+json")];
            let body = r#"[{"op":"increment","path":""}]"#;
            let answer = client.send(Method::PATCH, "/kv/strong/a/counter", &patch, body).await;
            assert!(answer.status < 300, "{}", answer.text());
            counted.fetch_add(1, SeqCst);
            client.get("/kv/strong/a/counter").await.expect(200);
            client.get("/scan/strong/a?consistency=quorum").await.expect(200);
        }
    };
    let restart = async {
        for (at, target) in targets.iter().enumerate().cycle().take(4 * scale()) {
            counts_to("increments are under way", &counted, counted.load(SeqCst) + 50).await;
            // Only this node's own clients pause.
            let mut client = target.write().await;
            cluster.nodes[at].stop().await;
            cluster.replace(at, Node::restart).await;
            cluster.nodes[at].sees_all_vote().await;
            *client = cluster.nodes[at].client.clone();
        }
        is_over.store(true, SeqCst);
    };
    tokio::join!(join_all(targets.iter().cycle().take(16).map(work)), restart);
    let stored = cluster.nodes[0].client.get("/kv/strong/a/counter").await.expect(200).json();
    assert_eq!(stored, counted.into_inner());
    eprintln!("{} restarts, with {stored} increments and as many reads and lists", 4 * scale());
}

#[tokio::test]
#[ignore = "slow"]
async fn the_voters_can_be_replaced_and_recovered() {
    let mut cluster = founded(Testbed::clustered().losing_its_quorum(), 4).await;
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
    on(last, &["ls", "strong"]).failed(1, &["no_quorum", "--consistency local"]);
    assert_eq!(last.client.get("/kv/strong/a?consistency=local").await.text(), "2");
    last.client.put("/kv/local", "x").await.expect(201);
    assert!(on(last, &["quorum"]).text().contains("no majority"));
    let status = on(last, &["status"]).expect(0).text();
    assert!(status.contains("no majority") && status.contains("not n2, n3"), "{status}");
    assert_eq!(last.client.metric("kvs_quorum_voters", &[]).await, 3);
    eventually(SOON, "the metric counts one voter", async || {
        ensure(last.client.metric("kvs_quorum_voters_voting", &[]).await == 1, String::new)
    })
    .await;
    last.client.get("/health/strong").await.refused(503, "no_quorum");
    last.client.get("/health/ready").await.expect(200);

    on(last, &["quorum", "recover", "n4"]).failed(1, &["sees no other member"]);
    on(last, &["quorum", "recover", "n4", "--force"]).expect(0);
    assert_eq!(last.client.get("/kv/strong/a").await.text(), "2");
    assert!(last.client.put("/kv/strong/a", "4").await.expect(200).timestamp() > token);
}

#[tokio::test]
#[ignore = "slow"]
async fn retiring_the_spare_voter_is_not_silent() {
    let cluster = founded(Testbed::clustered(), 3).await;
    let left = on(&cluster.nodes[2], &["leave", "n3"]).expect(0);
    assert!(left.err.contains("with 2 of 3 voting, strong keys stop if one more fails"));
}

#[tokio::test]
async fn a_voter_serves_a_member_with_a_much_shorter_timeout() {
    let testbed = Testbed::clustered().set("quorum.timeout", "300s");
    let voter = testbed.node("n1", &[]).await;
    on(&voter, &["quorum", "init", "n1", "--force"]).expect(0);
    let mut place = testbed.place("n2", &[&voter]);
    place.set("quorum.timeout", "50s");
    let member = place.start().await;
    member.serves().await;
    member.sees_all_vote().await;
    member.client.put("/kv/strong/a", "1").await.expect(201);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_recovery_waits_until_the_lost_voters_are_down() {
    // Gossip takes longer to notice the loss than the quorum does.
    let mut cluster = founded(Testbed::clustered().losing_its_quorum(), 3).await;
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    on(&cluster.nodes[0], &["quorum", "recover", "n1", "--force"]).expect(0);
    cluster.nodes[0].client.put("/kv/strong/a", "1").await.expect(201);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_that_was_away_brings_no_old_values_into_an_interrupted_recovery() {
    let mut cluster = founded(Testbed::clustered(), 4).await;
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
        client
            .try_send(
                Method::PUT,
                "/quorum",
                &[],
                r#"{"voters":["n1"],"recover":true,"force":true}"#,
            )
            .await
    };
    let recovery = tokio::spawn(recover);
    cluster.nodes[0].logs(&["the voters are n1 ", "generation=2"]).await;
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
#[ignore = "slow"]
async fn a_quorum_list_shows_what_the_copy_has_not_received() {
    let testbed = Testbed::clustered().set("sync.push", false).without_routine_sessions();
    let cluster = founded(testbed, 4).await;
    cluster.synced().await;
    let (writer, reader) = (&cluster.nodes[0].client, &cluster.nodes[3].client);
    writer.put("/kv/strong/jobs/old", "1").await.expect(201);
    reader.sync().await;
    writer.delete("/kv/strong/jobs/old").await.expect(200);
    writer.put("/kv/strong/jobs/new", "2").await.expect(201);
    let changed = [("if-none-match", "\"00000000-0000-0000-0000-000000000000\"")];
    for copy in [
        reader.get("/scan/strong/jobs?consistency=local").await.text(),
        reader.get("/scan/").await.text(),
        reader.send(Method::GET, "/scan/strong/jobs", &changed, "").await.text(),
        on(&cluster.nodes[3], &["export", "strong/jobs"]).expect(0).text(),
    ] {
        assert!(copy.contains("jobs/old") && !copy.contains("jobs/new"), "{copy}");
    }
    for path in ["/scan/strong/jobs", "/ls/strong/jobs", "/scan/strong?consistency=quorum"] {
        let listed = reader.get(path).await.expect(200);
        assert_eq!(listed.header("kvs-scope"), Some("quorum"));
        let listed = listed.text();
        assert!(listed.contains("new\"") && !listed.contains("old\""), "{listed}");
    }
    assert_eq!(reader.get("/scan/strong/jobs?format=values").await.text(), "[2]");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_client_reads_its_own_writes_on_any_node() {
    let testbed = Testbed::clustered().set("sync.push", false).without_routine_sessions();
    let cluster = testbed.cluster(2).await;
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
#[ignore = "slow"]
async fn the_command_line_moves_on_to_the_next_node() {
    let mut cluster = founded(Testbed::clustered(), 3).await;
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

/// Starts a node that has written a strong key without clustering, and is now told to use `seeds`.
async fn grown(testbed: &Testbed, name: &str, seeds: &[&Node]) -> Node {
    let mut place = testbed.place(name, seeds);
    place.set("clustering_enabled", false);
    let mut node = place.start().await;
    node.client.put("/kv/strong/a", "alone").await.expect(201);
    node.stop().await;
    node.place.set("clustering_enabled", true);
    node.restart().await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_grows_into_a_cluster_and_an_early_read_destroys_nothing() {
    let testbed = Testbed::clustered();
    let first = grown(&testbed, "n1", &[]).await;
    first.pause();
    let mut early = testbed.place("n2", &[&first]);
    early.set("sync.serve_alone", true);
    let early = early.start().await;
    early.serves().await;
    early.client.get("/kv/strong/a").await.refused(501, "feature_disabled");
    first.resume();
    let last = testbed.node("n3", &[&first]).await;
    crate::support::cluster::converged(&[&first, &early, &last], SOON).await;
    early.init_quorum().await;
    last.sees_all_vote().await;
    last.reads("/kv/strong/a", "alone").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_with_its_own_strong_keys_exchanges_nothing_with_another_quorum() {
    let cluster = founded(Testbed::clustered(), 3).await;
    let member = &cluster.nodes[0];
    member.client.put("/kv/strong/a", "cluster").await.expect(201);
    let mut newcomer = grown(&cluster.testbed, "n4", &[member]).await;
    newcomer.logs(&["two different quorums"]).await;
    let local = "/kv/strong/a?consistency=local";
    assert_eq!(member.client.get(local).await.text(), "cluster");
    eventually(SOON, "the newcomer stops serving", async || {
        let read = newcomer.client.get(local).await;
        ensure(read.status == 503, || read.text())
    })
    .await;
    newcomer.stop().await;
    newcomer.place.set("clustering_enabled", false);
    newcomer.restart().await.reads(local, "alone").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_quorum_begins_only_once_and_only_on_request() {
    let mut cluster = founded(Testbed::clustered(), 3).await;
    on(&cluster.nodes[1], &["quorum", "init", "n1,n2,n3"]).expect(0);
    on(&cluster.nodes[1], &["quorum", "init", "n2", "--force"]).failed(1, &["already has"]);
    cluster.nodes[1..].iter().for_each(Node::pause);
    cluster.nodes[0].place.set("sync.serve_alone", true);
    empty(&mut cluster, 0).await;
    let emptied = &cluster.nodes[0];
    emptied.serves().await;
    emptied.client.put("/kv/strong/lock", "x").await.refused(501, "feature_disabled");
    on(emptied, &["quorum", "init", "n1"]).failed(1, &["sees no other member"]);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_voter_that_was_set_back_is_noticed_and_a_recovery_keeps_the_write() {
    let mut cluster = founded(Testbed::clustered().losing_its_quorum(), 4).await;
    for node in &mut cluster.nodes {
        node.place.bear("have lost strong writes");
    }
    let mut first = cluster.nodes[0].client.put("/kv/strong/n", "1").await.expect(201).timestamp();
    cluster.converged().await;
    cluster.nodes[2].kill();
    let (data, copy) = (cluster.nodes[1].place.data_dir(), cluster.nodes[1].place.dir.join("copy"));
    cluster.nodes[1].kill();
    crate::support::node::copy_directory(&data, &copy);
    cluster.replace(1, Node::restart).await;
    cluster.nodes[0].reads("/kv/strong/n", "1").await;
    first =
        first.max(cluster.nodes[0].client.put("/kv/strong/n", "4").await.expect(200).timestamp());
    cluster.nodes[3].reads("/kv/strong/n?consistency=local", "4").await;

    // Only the copy of the node that does not vote is left of the write.
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    std::fs::remove_dir_all(&data).expect("the directory is removed");
    std::fs::rename(&copy, &data).expect("the copy takes its place");
    cluster.replace(1, Node::restart).await;
    cluster.nodes[1].reads("/kv/strong/n?consistency=local", "4").await;
    cluster.replace(2, Node::restart).await;
    let node = &cluster.nodes[1];
    node.logs(&["have lost strong writes"]).await;
    node.client.get("/kv/strong/n").await.refused(503, "no_quorum");
    assert_eq!(node.client.get("/quorum").await.json()["votes_lost"], true);
    on(node, &["quorum", "recover", "n2,n3,n4", "--force"]).expect(0);
    assert_eq!(node.client.get("/kv/strong/n").await.text(), "4");
    assert!(node.client.put("/kv/strong/n", "5").await.expect(200).timestamp() > first);
}

#[tokio::test]
#[ignore = "slow"]
async fn restored_strong_keys_wait_for_their_own_quorum() {
    let testbed = Testbed::clustered();
    let backups = testbed.file("backups");
    let old = founded(testbed.set("backup.dir", backups.as_str()), 3).await;
    old.nodes[0].client.put("/kv/strong/a", "kept").await.expect(201);
    on(&old.nodes[0], &["backup", "last"]).expect(0);
    let (backup, secret) = (format!("{backups}/last"), old.testbed.file("new.secret"));
    let place = |name: &str, seeds: &[&Node]| {
        let mut place = old.testbed.place(name, seeds);
        place.set("gossip.key_file", secret.as_str());
        place
    };
    let restored = place("m1", &[]);
    let data = restored.data_dir().to_str().expect("text").to_owned();
    kvs(["restore", &backup, "--data-dir", &data, "--new-cluster", "--key-file", &secret])
        .expect(0);
    let restored = restored.start().await;

    restored.pause();
    let mut hasty = place("m2", &[&restored]);
    hasty.set("sync.serve_alone", true);
    let mut hasty = hasty.start().await;
    hasty.serves().await;
    hasty.client.get("/kv/strong/a").await.refused(501, "feature_disabled");
    on(&hasty, &["quorum", "init", "m2", "--force"]).expect(0);
    restored.resume();
    restored.logs(&["two different quorums", "start m1 with an empty"]).await;
    hasty.kill();

    let joined = place("m3", &[&restored]).start().await;
    joined.reads("/kv/strong/a?consistency=local", "kept").await;
    joined.shows(&hasty.id, "down").await;
    on(&joined, &["quorum", "init", "m1,m3"]).expect(0);
    assert_eq!(joined.client.get("/kv/strong/a").await.text(), "kept");
}

#[tokio::test]
#[ignore = "slow"]
async fn half_of_the_members_recover_only_by_force() {
    let cluster = founded(Testbed::clustered(), 4).await;
    cluster.nodes[..2].iter().for_each(Node::pause);
    on(&cluster.nodes[3], &["quorum", "recover", "n3,n4"])
        .failed(1, &["no majority of the members"]);
    on(&cluster.nodes[3], &["quorum", "recover", "n3,n4", "--force"]).expect(0);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_former_member_that_has_recovered_alone_deposes_nobody() {
    let mut cluster = founded(Testbed::clustered(), 4).await;
    cluster.nodes[3].client.put("/kv/strong/a", "old").await.expect(201);
    let mut former = cluster.nodes.pop().expect("four nodes");
    former.kill();
    former.place.set("clustering_enabled", false);
    let mut former = former.restart().await;
    on(&former, &["quorum", "recover", "n4", "--force"]).expect(0);
    assert_eq!(former.client.get("/kv/strong/a").await.text(), "old");
    former.kill();

    cluster.nodes[0].client.put("/kv/strong/a", "new").await.expect(200);
    former.place.set("clustering_enabled", true);
    let _former = former.restart().await;
    cluster.nodes[0].logs(&["two different quorums", "start n4 with an empty"]).await;
    assert_eq!(cluster.nodes[0].client.get("/kv/strong/a").await.text(), "new");
}
