//! A copied data directory can run alongside the original, but only under another name.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::support::cluster::converged;
use crate::support::command::{binary, clean, finish, kvs, on};
use crate::support::node::{Place, copy_directory};
use crate::support::{Cluster, Node, SOON, Testbed, ensure, eventually};

const DIVERGED: &str = "strong keys may have diverged";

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
    for node in &mut cluster.nodes {
        node.place.bear(DIVERGED);
    }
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
    let mut successor = place.start().await;
    successor.place.bear(DIVERGED);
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

/// Returns keys that both sides of a partition write, and keys that only this `side` writes.
fn keys_of(side: &str) -> impl Iterator<Item = String> {
    let keys = move |n| [format!("both/{n}"), format!("@group/{side}/{n}"), format!("{side}/{n}")];
    (0..10).flat_map(keys).map(|key| format!("strong/{key}"))
}

/// Lets n2 write with n1, and a copy of n2 with n3. Returns the copy, once it has been rejected.
async fn diverge(cluster: &mut Cluster) -> Node {
    let write_as = async |side: &str, node: &Node| {
        for key in keys_of(side) {
            node.client.put(&format!("/kv/{key}"), side.to_owned()).await.expect(201);
        }
    };
    cluster.nodes[2].kill();
    cluster.nodes[1].kill();
    let mut place = second_n2(cluster);
    place.set("gossip.seeds", vec![cluster.nodes[2].gossip.expect("a member").to_string()]);
    copy_directory(&cluster.nodes[1].place.data_dir(), &place.data_dir());
    cluster.replace(1, Node::restart).await;
    write_as("original", &cluster.nodes[1]).await;
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    cluster.replace(2, Node::restart).await;
    let mut copy = place.start().await;
    write_as("copy", &copy).await;
    copy.pause();
    cluster.nodes[2].kill();
    for at in 0..3 {
        cluster.replace(at, Node::restart).await;
    }
    cluster.converged().await;
    copy.resume();
    assert_eq!(copy.ended(SOON).await, 2);
    copy
}

/// Keys with their values.
type Values = BTreeSet<(String, String)>;

fn values_in(export: &str) -> Values {
    let lines = export.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    lines.filter_map(|it| Some((it["key"].as_str()?.into(), it["text"].as_str()?.into()))).collect()
}

async fn gets_and_list(node: &Node) -> (Values, Values) {
    let mut got = Values::new();
    for key in keys_of("original").chain(keys_of("copy")) {
        let response = node.client.get(&format!("/kv/{key}")).await;
        got.extend((response.status == 200).then(|| (key, response.text())));
    }
    (got, values_in(&on(node, &["export", "strong"]).expect(0).text()))
}

/// Runs the commands of the runbook, with `home` as the home directory and the working directory.
async fn follow_runbook(cluster: &mut Cluster, home: &Path) {
    let runbooks = include_str!("../../../deploy/docs/RUNBOOKS-VOTERS.md");
    let runbook = runbooks.split("\n## ").find(|it| it.starts_with("A voter was copied"));
    // The first block only makes a copy to practise with.
    let blocks = runbook.expect("the runbook").split("```").skip(1).step_by(2).skip(1);
    for block in blocks {
        if block.contains("deploy/local.sh down") {
            for node in &mut cluster.nodes {
                node.stop().await;
            }
        } else if block.contains("deploy/local.sh up") {
            for at in 0..cluster.nodes.len() {
                cluster.replace(at, Node::restart).await;
            }
            cluster.converged().await;
        }
        let lines = block.lines().skip(1).filter(|line| !line.starts_with("deploy/local.sh"));
        let script = Vec::from_iter(lines).join("\n");
        let mut shell = clean("bash");
        shell.args(["-ec", &format!(r#"kvs() {{ "$KVS" "$@"; }}; {script}"#)]).current_dir(home);
        shell.env("HOME", home).env("KVS", binary()).env("KVS_URL", cluster.nodes[0].url());
        finish(shell, b"").expect(0);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn the_runbook_for_a_copied_voter_makes_gets_and_lists_agree_and_loses_no_value() {
    let mut cluster = Testbed::clustered().set("sync.catch_up_wait", "0s").cluster(3).await;
    cluster.nodes[0].init_quorum().await;
    for node in &mut cluster.nodes {
        node.sees_all_vote().await;
        node.place.bear(DIVERGED);
        node.place.bear("have lost strong writes");
    }
    let copy = diverge(&mut cluster).await;
    let reports = async |cluster: &Cluster| {
        let mut reports = 0;
        for node in &cluster.nodes {
            let metrics = node.client.get("/metrics").await.expect(200).text();
            let is_reported = metrics.contains("\nkvs_quorum_voter_copied 1");
            let is_shown = on(node, &["status"]).text().contains(DIVERGED);
            reports += usize::from(is_reported) + usize::from(is_shown);
        }
        reports
    };
    eventually(SOON, "a report", async || ensure(reports(&cluster).await >= 2, String::new)).await;

    let (got, listed) = gets_and_list(&cluster.nodes[0]).await;
    assert_ne!(got, listed);

    let home = PathBuf::from(cluster.testbed.file("home"));
    for (at, node) in cluster.nodes.iter().enumerate() {
        let dir = home.join(format!(".local/state/kvs-local/{at}"));
        std::fs::create_dir_all(&dir).expect("a directory");
        std::os::unix::fs::symlink(node.place.data_dir(), dir.join("data")).expect("a link");
    }
    std::os::unix::fs::symlink(copy.place.data_dir(), home.join("copy")).expect("a link");
    follow_runbook(&mut cluster, &home).await;
    cluster.converged().await;
    assert_eq!(reports(&cluster).await, 0);

    let read = |file| values_in(&std::fs::read_to_string(home.join(file)).expect("a file"));
    let (kept, dropped) = (read("after.ndjson"), read("dropped.ndjson"));
    for node in &cluster.nodes {
        assert_eq!(gets_and_list(node).await, (kept.clone(), kept.clone()));
    }
    let of_copy = keys_of("copy").map(|key| (key, "copy".to_owned()));
    for value in of_copy.chain(got).chain(listed) {
        assert_ne!(kept.contains(&value), dropped.contains(&value), "{value:?}");
    }
    let file = home.join("dropped.ndjson");
    on(&cluster.nodes[0], &["import", file.to_str().expect("text")]).expect(0);
    let (key, value) = dropped.first().expect("the sides have conflicted");
    cluster.nodes[2].reads(&format!("/kv/{key}"), value).await;
}
