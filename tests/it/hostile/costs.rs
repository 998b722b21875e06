//! Requests that stay within every limit, and must still cost no more than their job needs.

use std::fs;

use bytes::Bytes;
use kvs_core::proto::merkle::ShortId;
use kvs_core::proto::wire::{Range, Request, Response, Wanted, WantedMode};
use reqwest::Method;
use serde_json::json;

use crate::support::client::Answer;
use crate::support::peer::Peer;
use crate::support::{Node, Testbed};

/// The processor time that the node has used, in hundredths of a second.
fn ticks(node: &Node) -> u64 {
    let stat = fs::read_to_string(format!("/proc/{}/stat", node.pid())).expect("its statistics");
    let fields = stat.rsplit(')').next().expect("the fields after its name").split_whitespace();
    fields.skip(11).take(2).map(|field| field.parse::<u64>().expect("a number")).sum()
}

async fn fill(node: &Node, thousands: usize) {
    for thousand in 0..thousands {
        let put = |at| json!({ "put": { "key": format!("p/{thousand}-{at}"), "data": 1 } });
        let txn = json!({ "success": (0..1000).map(put).collect::<Vec<_>>() });
        node.client.post_json("/txn", &txn).await.expect(200);
    }
}

/// Sends a large body to a new node, whose memory must grow by no more than a few copies of it.
async fn send_large(method: Method, path: &str, content_type: &str, body: String) -> Answer {
    let node = Testbed::alone().node("n1", &[]).await;
    let (before, bytes) = (node.memory_peak(), body.len() as u64);
    let answer = node.client.send(method, path, &[("content-type", content_type)], body).await;
    let growth = node.memory_peak_above(before);
    assert!(growth < 7 * bytes, "{growth} bytes for a body of {bytes}");
    answer
}

#[tokio::test]
#[ignore = "slow"]
async fn deep_pointers_take_little_more_memory_than_their_text() {
    let removals = vec![json!({ "op": "remove", "path": "/".repeat(128) }); 2000];
    let patch = |at| json!({ "patch": { "key": format!("{at}"), "patch": removals } });
    let txn = json!({ "success": (0..30).map(patch).collect::<Vec<_>>() }).to_string();
    send_large(Method::POST, "/txn", "application/json", txn).await.refused(409, "patch_failed");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_merge_of_many_members_takes_little_more_memory_than_its_text() {
    let members: Vec<_> = (0..1_000_000).map(|at| format!(r#""{at:05x}":null"#)).collect();
    let patch = format!("{{{}}}", members.join(","));
    send_large(Method::PATCH, "/kv/a", "application/merge-patch+json", patch).await.expect(201);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_list_of_millions_of_names_is_refused_before_it_is_built() {
    let body = format!(r#"{{"voters":[{}"a"]}}"#, r#""a","#.repeat(2_500_000));
    let answer = send_large(Method::PUT, "/quorum", "application/json", body).await;
    answer.refused(413, "body_too_large");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_long_separator_costs_no_more_than_a_short_one() {
    let node = Testbed::alone().node("n1", &[]).await;
    fill(&node, 10).await;
    let list = async |separator: &str| {
        let before = ticks(&node);
        let path = format!("/v1/kv/p/?keys&separator={separator}");
        (node.client.get(&path).await.expect(200).body, ticks(&node) - before)
    };
    let (short, long) = (list("ab").await, list(&"ab".repeat(30_000)).await);
    assert_eq!(short.0, long.0);
    assert!(long.1 < 3 * short.1 + 30, "{} ticks against {}", long.1, short.1);
}

#[tokio::test]
#[ignore = "slow"]
async fn one_request_of_a_member_reads_each_record_once() {
    let testbed = Testbed::clustered();
    let node = testbed.node("n1", &[]).await;
    fill(&node, 1).await;
    let peer = Peer::connect(&testbed, "n9", &node).await;
    let ranges_read = async |ranges: &[(&'static str, Option<&'static str>)]| {
        let wanted = ranges.iter().map(|&(from, to)| Wanted {
            range: Range { from: from.into(), to: to.map(Bytes::from) },
            ids: vec![ShortId::default()],
            mode: WantedMode::Only,
        });
        match &peer.ask(&[Request::Want(wanted.collect())]).await[..] {
            [Response::Records(batches)] => batches.len(),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(ranges_read(&[("p/0-5", None), ("", Some("p")), ("p", Some("p/0-5"))]).await, 3);
    assert_eq!(ranges_read(&[("p", None), ("", Some("p")), ("p/0-1", Some("p/0-2"))]).await, 2);
    assert_eq!(ranges_read(&[("", None); 256]).await, 1);
}
