//! A disk that hangs must hold up only the requests that need it.

use futures_util::future::join_all;
use reqwest::Method;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use crate::support::stalls::Stalls;
use crate::support::{Node, SOON, Testbed, ensure, eventually, raw};

/// Large enough to be stored in a blob file.
fn document(key: &str) -> String {
    format!("{key:1000}")
}

async fn start(testbed: &Testbed) -> Option<(Node, Stalls)> {
    let mut place = testbed.place("n1", &[]);
    place.bear("disk fails its reads");
    let stalls = Stalls::new(&mut place)?;
    Some((place.start().await, stalls))
}

#[tokio::test]
async fn cached_reads_and_gossip_go_on_while_other_reads_hang() {
    let testbed = Testbed::clustered().detecting_failures();
    let Some((mut n1, stalls)) = start(&testbed).await else { return };
    n1.serves().await;
    n1.client.put("/quorum", r#"{"voters":["n1"],"init":true,"force":true}"#).await.expect(200);
    let mut paths = Vec::new();
    for n in 0..13 {
        let key = if n % 3 == 1 { format!("strong/{n}") } else { format!("cold/{n}") };
        n1.client.put(&format!("/kv/{key}"), document(&key)).await.expect(201);
        let path = [
            format!("/kv/{key}"),
            format!("/kv/{key}?consistency=local"),
            format!("/v1/kv/{key}?raw&stale"),
        ];
        paths.push((path[n % 3].clone(), document(&key)));
    }
    let (hot, hot_value) = paths.pop().unwrap();
    // A restart leaves the values only on the disk.
    n1.stop().await;
    let n1 = n1.restart().await;
    let mut n2 = testbed.node("n2", &[&n1]).await;
    n1.shows(&n2.id, "alive").await;
    n1.client.get(&hot).await.expect(200);

    stalls.hold_reads(true);
    // Reads that arrive together could share a thread.
    let cold = join_all((0..).zip(&paths).map(async |(earlier, (path, _))| {
        stalls.holds(earlier).await;
        n1.client.get(path).await
    }));
    let meanwhile = async {
        stalls.holds(paths.len() as u64).await;
        assert_eq!(n1.client.get(&hot).await.expect(200).text(), hot_value);
        n2.kill();
        n1.shows(&n2.id, "down").await;
        stalls.hold_reads(false);
    };
    let (answers, ()) = tokio::join!(cold, meanwhile);
    for (answer, (_, value)) in answers.into_iter().zip(&paths) {
        assert_eq!(answer.expect(200).text(), *value);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_whose_reads_hang_passes_no_health_check() {
    let Some((mut node, stalls)) = start(&Testbed::alone()).await else { return };
    node.client.put("/kv/a", "old").await.expect(201);
    node.stop().await;
    let node = node.restart().await;
    // A commit that hangs too must not keep the node from finding out.
    stalls.hold_syncs(true);
    let meanwhile = async {
        stalls.holds(1).await;
        for is_hanging in [true, false] {
            stalls.hold_reads(is_hanging);
            eventually(SOON, "the health check follows the disk", async || {
                let status = node.client.get("/health/readable").await.status;
                ensure((status != 200) == is_hanging, || status.to_string())
            })
            .await;
        }
        stalls.hold_syncs(false);
    };
    tokio::join!(node.client.put("/kv/a", "new"), meanwhile).0.expect(200);
}

/// Such a client may have made a newer write on another node.
#[tokio::test]
async fn a_write_with_a_uuid_is_dropped_if_its_client_hangs_up_while_it_is_queued() {
    let Some((node, stalls)) = start(&Testbed::alone()).await else { return };
    let uuid = "Idempotency-Key: 7c7f3f1e-62a4-4f0f-9f5e-0a4d5f3f6b11";
    let txn = r#"{"success":[{"put":{"key":"txn","text":"late"}}]}"#;
    node.client.put("/kv/delete", "kept").await.expect(201);
    stalls.hold_syncs(true);
    let meanwhile = async {
        stalls.holds(1).await;
        let mut streams = Vec::new();
        for request in [
            raw::kept("PUT", "/kv/put", &[uuid], "late"),
            raw::kept("DELETE", "/kv/delete", &[uuid], ""),
            raw::kept("POST", "/txn", &[uuid], txn),
            raw::kept("PUT", "/kv/unnamed", &[], "late"),
        ] {
            let mut stream = TcpStream::connect(node.http).await.expect("a connection");
            stream.write_all(request.as_bytes()).await.expect("the node takes it");
            // This gives the node time to queue the write.
            node.client.get("/kv/delete").await.expect(200);
            stream.shutdown().await.expect("no more is sent");
            streams.push(stream);
        }
        stalls.hold_syncs(false);
        join_all(streams.iter_mut().map(async |it| raw::read_one(it).await.status)).await
    };
    let (_, statuses) = tokio::join!(node.client.put("/kv/first", "1"), meanwhile);
    assert_eq!(statuses, [400, 400, 400, 201]);
    for (key, status) in [("put", 404), ("delete", 200), ("txn", 404), ("unnamed", 200)] {
        node.client.get(&format!("/kv/{key}")).await.expect(status);
    }
}

#[tokio::test]
async fn keys_are_listed_while_a_sync_hangs() {
    let Some((node, stalls)) = start(&Testbed::alone()).await else { return };
    let client = &node.client;
    let keys = (0..900).map(|n| format!("busy/{n:03}")).chain(["quiet/a".to_owned()]);
    let puts: Vec<_> = keys.map(|key| json!({"put": {"key": key, "text": "old"}})).collect();
    client.post_json("/txn", &json!({"success": puts})).await.expect(200);
    let tag = async |path| client.get(path).await.header("etag").unwrap().to_owned();
    let (busy, quiet) = (tag("/scan/busy").await, tag("/scan/quiet").await);

    stalls.hold_syncs(true);
    let meanwhile = async {
        stalls.holds(1).await;
        for (path, field) in [("/scan/busy?values=true", "items"), ("/ls/busy", "children")] {
            let listed = client.get(path).await.expect(200);
            assert_eq!(listed.json()[field].as_array().unwrap().len(), 900, "{path}");
            assert_eq!(listed.header("etag"), None, "{path}");
        }
        assert_eq!(tag("/scan/quiet").await, quiet, "a whole page provides its own tag");
        for (header, status) in [("if-none-match", 200), ("if-match", 503)] {
            client.send(Method::GET, "/scan/busy", &[(header, &busy)], "").await.expect(status);
        }
        stalls.hold_syncs(false);
    };
    let (written, ()) = tokio::join!(client.put("/kv/busy/000", "new"), meanwhile);
    written.expect(200);
    assert_ne!(tag("/scan/busy").await, busy);
}
