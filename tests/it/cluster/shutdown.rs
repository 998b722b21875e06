//! Graceful shutdown finishes in-flight requests, and a second signal forces an immediate exit.

use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::load::Load;
use crate::support::client::text;
use crate::support::node::Surroundings;
use crate::support::{Node, SOON, Testbed, ensure, eventually, raw};

#[tokio::test]
#[ignore = "slow"]
async fn requests_under_way_are_answered_and_new_ones_rejected() {
    let mut node = Testbed::alone().set("limits.shutdown_wait", "1h").node("n1", &[]).await;
    // Set up a request with a pending body, and an idle connection.
    let mut slow = raw::begin_put(node.http, "/kv/slow", 10).await;
    slow.write_all(b"12345").await.expect("it takes it");
    let mut waiting = TcpStream::connect(node.http).await.expect("a connection");
    raw::ask_on(&mut waiting, &raw::kept("GET", "/health/live", &[], "")).await.expect(200);
    let mut half = TcpStream::connect(node.http).await.expect("a connection");
    half.write_all(b"GET /kv/a HTTP/1.1\r\nHo").await.expect("it takes it");
    node.signal("TERM");
    node.logs(&["stopping"]).await;
    raw::parse(&raw::read_all(&mut half).await).refused(503, "shutting_down");
    // The node closes the idle connection.
    assert!(raw::read_all(&mut waiting).await.is_empty());
    eventually(SOON, "new connections are refused", async || {
        let connected = TcpStream::connect(node.http).await;
        ensure(connected.is_err(), || "connected".to_owned())
    })
    .await;
    slow.write_all(b"67890").await.expect("it still listens");
    let answer = raw::read_all(&mut slow).await;
    assert!(String::from_utf8_lossy(&answer).contains("201 Created"), "it is answered");
    assert_eq!(node.ended(SOON).await, 0);
    let node = node.restart().await;
    assert_eq!(node.client.get("/kv/slow").await.expect(200).text(), "1234567890");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_stop_under_load_answers_every_accepted_request() {
    for signal in ["TERM", "INT"] {
        let mut load = Load::default();
        let mut node = Testbed::alone().node("n1", &[]).await;
        let running = load.start(&node.client);
        running.reaches(200).await;
        node.signal(signal);
        assert_eq!(node.ended(SOON).await, 0);
        load.take(running.end_in_order().await);
        let node = node.restart().await;
        load.verify(&node.client).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_stop_cuts_an_endless_request_after_a_while_and_at_once_on_a_second_signal() {
    let testbed = Testbed::alone().set("limits.shutdown_wait", "1h");
    let mut node = testbed.node("n1", &[]).await;
    let endless = raw::begin_put(node.http, "/kv/endless", 10).await;
    node.signal("TERM");
    node.logs(&["stopping", "second signal"]).await;
    node.signal("TERM");
    assert_eq!(node.ended(SOON).await, 0);
    drop(endless);
    let testbed = Testbed::alone().set("limits.shutdown_wait", "300ms");
    let mut node = testbed.node("n1", &[]).await;
    let _endless = raw::begin_put(node.http, "/kv/endless", 10).await;
    node.signal("TERM");
    assert_eq!(node.ended(SOON).await, 0);
    node.logs(&["WARN", "closing connections whose"]).await;
}

/// Starts three voters whose strong writes take far longer than [`SOON`] to time out.
async fn patient_voters() -> [Node; 3] {
    let testbed =
        Testbed::clustered().set("quorum.timeout", "300s").set("limits.shutdown_wait", "300ms");
    let cluster = testbed.cluster(3).await;
    cluster.nodes[0].init_quorum().await;
    <[_; 3]>::try_from(cluster.nodes).ok().expect("three nodes")
}

#[tokio::test]
#[ignore = "slow"]
async fn a_stop_does_not_wait_for_a_strong_write_to_time_out() {
    let [mut first, mut second, mut third] = patient_voters().await;
    first.client.put("/kv/local", "x").await.expect(201);
    second.kill();
    third.kill();
    let mut undecided = raw::begin_put(first.http, "/kv/strong/a", 1).await;
    undecided.write_all(b"x").await.expect("it takes it");
    first.stop().await;
    first.logs(&["WARN", "closing connections whose"]).await;
    let first = first.restart().await;
    first.serves().await;
    first.reads("/kv/local", "x").await;
}

/// This write has no client. The node makes it when the session's lock delay is over.
#[tokio::test]
#[ignore = "slow"]
async fn a_stop_does_not_wait_for_the_deletion_of_a_consul_session() {
    let [mut first, mut second, mut third] = patient_voters().await;
    let created = first.client.put("/v1/session/create", r#"{"LockDelay":"3s"}"#).await;
    let session = text(&created.expect(200).json()["ID"]);
    first.client.put(&format!("/v1/session/destroy/{session}"), "").await.expect(200);
    second.kill();
    third.kill();
    tokio::time::sleep(Duration::from_secs(4)).await;
    first.stop().await;
}

/// The node notifies its peers before it drains its requests.
#[tokio::test]
#[ignore = "slow"]
async fn the_others_learn_of_a_stop_before_the_last_request_has_ended() {
    let testbed = Testbed::clustered().set("limits.shutdown_wait", "1h");
    let cluster = testbed.cluster(2).await;
    let [mut first, second] = <[_; 2]>::try_from(cluster.nodes).ok().expect("two nodes");
    let mut slow = raw::begin_put(first.http, "/kv/slow", 10).await;
    first.signal("TERM");
    second.shows(&first.id, "stopped").await;
    assert!(first.runs(), "the request has not ended");
    slow.write_all(b"1234567890").await.expect("it still listens");
    let answer = raw::read_all(&mut slow).await;
    assert!(String::from_utf8_lossy(&answer).contains("201 Created"), "it is answered");
    assert_eq!(first.ended(SOON).await, 0);
}

/// Pausing the node ensures that every request is sent before it sees the signal, including those
/// still in the accept queue.
#[tokio::test]
#[ignore = "slow"]
async fn every_request_that_was_sent_before_the_stop_is_answered() {
    let mut node = Testbed::alone().node("n1", &[]).await;
    let mut sent = Vec::new();
    for _ in 0..150 {
        let mut stream = TcpStream::connect(node.http).await.expect("a connection");
        raw::ask_on(&mut stream, &raw::kept("GET", "/health/live", &[], "")).await.expect(200);
        sent.push(stream);
    }
    node.pause();
    for _ in 0..50 {
        sent.push(TcpStream::connect(node.http).await.expect("the system's queue takes it"));
    }
    for (at, stream) in sent.iter_mut().enumerate() {
        let put = raw::kept("PUT", &format!("/kv/{at}"), &[], "x");
        stream.write_all(put.as_bytes()).await.expect("the system takes it");
    }
    node.signal("TERM");
    node.resume();
    let mut written = 0;
    for stream in &mut sent {
        let answer = raw::parse(&raw::read_all(stream).await);
        match answer.status {
            201 => written += 1,
            _ => drop(answer.refused(503, "shutting_down")),
        }
    }
    assert_eq!(node.ended(SOON).await, 0);
    let node = node.restart().await;
    let keys = node.client.cluster().await["keys"].as_u64();
    assert_eq!(keys, Some(written), "what was acknowledged is there");
}

/// In HTTP/1.0, a clean close would make the truncated response look complete.
#[tokio::test]
#[ignore = "slow"]
async fn a_scan_interrupted_by_shutdown_resets_the_connection() {
    let testbed = Testbed::alone().set("limits.shutdown_wait", "300ms");
    let mut node = testbed.node("n1", &[]).await;
    for n in 0..60 {
        node.client.put(&format!("/kv/{n:02}"), vec![7; 300_000]).await.expect(201);
    }
    for version in ["1.0", "1.1"] {
        let mut stream = TcpStream::connect(node.http).await.expect("a connection");
        let scan = format!(
            "GET /scan/?values=true HTTP/{version}\r\nHost: localhost\r\n\
             Accept: application/x-ndjson\r\nConnection: close\r\n\r\n"
        );
        stream.write_all(scan.as_bytes()).await.expect("it takes it");
        stream.readable().await.expect("the answer begins");
        node.stop().await;
        let (bytes, reset) = raw::read_to_end(&mut stream).await;
        assert!(reset, "HTTP/{version}: the end of {} bytes looks like that of all", bytes.len());
        node = node.restart().await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_hangup_signal_does_not_stop_the_node() {
    let node = Testbed::alone().node("n1", &[]).await;
    node.signal("HUP");
    node.logs(&["SIGHUP"]).await;
    node.client.put("/kv/a", "x").await.expect(201);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_slow_client_gets_an_error_and_loses_its_connection() {
    let node = Testbed::alone().set("limits.request_timeout", "300ms").node("n1", &[]).await;
    let half = raw::head("PUT", "/kv/a", &["Content-Length: 5"]) + "ab";
    for begun in ["GET /kv/a HTTP/1.1\r\nHo", half.as_str()] {
        let mut slow = TcpStream::connect(node.http).await.expect("a connection");
        slow.write_all(begun.as_bytes()).await.expect("it takes it");
        let answer = raw::parse(&raw::read_all(&mut slow).await);
        answer.refused(408, "request_timeout");
    }
    node.client.get("/kv/a").await.refused(404, "key_not_found");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_development_node_leaves_nothing_behind() {
    let mut testbed = Testbed::alone().place("dev", &[]);
    let temporary = testbed.dir.join("tmp");
    std::fs::create_dir(&temporary).expect("a directory");
    testbed.develop(&temporary);
    let mut node = testbed.start().await;
    node.client.put("/kv/a", "x").await.expect(201);
    let made: Vec<_> = std::fs::read_dir(&temporary).expect("it is there").collect();
    assert_eq!(made.len(), 1);
    node.stop().await;
    assert_eq!(std::fs::read_dir(&temporary).expect("it is there").count(), 0);
}

#[test]
#[ignore = "slow"]
fn a_failed_start_closes_the_database_before_it_exits() {
    let mut place = Testbed::alone().place("dev", &[]);
    let temporary = place.dir.join("tmp");
    std::fs::create_dir(&temporary).expect("a directory");
    place.develop(&temporary);
    // The node reads these keys after it has opened the database.
    let environment = vec![("KVS_AUTH__KEYS_DIR".to_owned(), "/nonexistent".to_owned())];
    place.surround(Surroundings { environment, ..Surroundings::default() });
    for _ in 0..5 {
        let said = place.start_in_vain().expect(2).err;
        assert!(said.contains("auth.keys_dir: cannot read"), "{said}");
        assert!(!said.contains("without waiting"), "{said}");
        // An open database would go on creating files while its directory is removed.
        assert_eq!(std::fs::read_dir(&temporary).expect("it is there").count(), 0);
    }
}
