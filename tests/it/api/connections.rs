//! Keep-alive, and how the node signals that it is closing a connection.

use reqwest::Method;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::support::{Answer, Node, Testbed, raw};

async fn connect(node: &Node) -> TcpStream {
    TcpStream::connect(node.http).await.expect("a connection")
}

fn says_close(answer: &Answer) -> bool {
    answer.header("connection") == Some("close") && answer.header("keep-alive").is_none()
}

#[tokio::test]
async fn responses_say_whether_and_how_long_a_connection_stays_open() {
    let node = Testbed::alone().node("n1", &[]).await;
    let mut stream = connect(&node).await;
    for path in ["/kv/none", "/cluster", "/nothing"] {
        let answer = raw::ask_on(&mut stream, &raw::kept("GET", path, &[], "")).await;
        assert_eq!(answer.header("keep-alive"), Some("timeout=75"), "{path}");
        assert_eq!(answer.header("connection"), Some("keep-alive"), "{path}");
    }
    let answer = raw::ask_on(&mut stream, &raw::head("GET", "/kv/none", &[])).await;
    assert!(says_close(&answer), "{answer:?}");
    assert_eq!(raw::read_to_end(&mut stream).await, (Vec::new(), false));
    // HTTP/1.0 keep-alive must be requested, and needs a response of known length.
    let mut stream = connect(&node).await;
    let kept = "GET /kv/none HTTP/1.0\r\nConnection: keep-alive\r\n\r\n";
    for _ in 0..2 {
        let answer = raw::ask_on(&mut stream, kept).await;
        assert_eq!(answer.header("connection"), Some("keep-alive"));
    }
    let lines =
        "GET /scan HTTP/1.0\r\nConnection: keep-alive\r\nAccept: application/x-ndjson\r\n\r\n";
    stream.write_all(lines.as_bytes()).await.expect("it takes it");
    assert!(says_close(&raw::parse(&raw::read_all(&mut stream).await)));
    let mut stream = connect(&node).await;
    stream.write_all(b"GET /kv/none HTTP/1.0\r\n\r\n").await.expect("it takes it");
    assert!(says_close(&raw::parse(&raw::read_all(&mut stream).await)));
}

#[tokio::test]
async fn an_idle_connection_is_closed() {
    let node = Testbed::alone().set("limits.idle_timeout", "1s").node("n1", &[]).await;
    let began = Instant::now();
    assert_eq!(raw::read_to_end(&mut connect(&node).await).await, (Vec::new(), false));
    assert!(began.elapsed().as_millis() >= 1000, "{:?}", began.elapsed());
}

#[tokio::test]
async fn an_early_rejection_of_a_large_body_is_read_and_ends_the_connection() {
    let node = Testbed::alone().node("n1", &[]).await;
    let large = "x".repeat(300_000);
    for (method, path, status) in
        [("PUT", "/kv/a?ttl=x", 400), ("POST", "/nothing", 404), ("POST", "/kv/a", 405)]
    {
        let mut stream = connect(&node).await;
        // Like many clients, send the whole body before reading the response.
        let request = raw::kept(method, path, &[], &large);
        stream.write_all(request.as_bytes()).await.expect("it takes all of it");
        let answer = raw::parse(&raw::read_all(&mut stream).await).expect(status);
        assert!(says_close(&answer), "{path}: {:?}", answer.headers);
    }
    // The node drains a short body and keeps the connection open.
    let mut stream = connect(&node).await;
    for _ in 0..3 {
        let answer = raw::ask_on(&mut stream, &raw::kept("PUT", "/kv/a?ttl=x", &[], "x")).await;
        assert_eq!(answer.expect(400).header("connection"), Some("keep-alive"));
    }
    // The client has not sent its body yet, so the node cannot tell what will come next.
    let expects = "PUT /kv/a?ttl=x HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\n\
                   Expect: 100-continue\r\n\r\n";
    let answer = raw::ask_on(&mut stream, expects).await.expect(400);
    assert!(says_close(&answer), "{:?}", answer.headers);
    node.client.get("/kv/a").await.refused(404, "key_not_found");
}

#[tokio::test]
async fn a_malformed_head_is_rejected_even_after_a_valid_request() {
    let node = Testbed::alone().node("n1", &[]).await;
    // The client is still sending when the node rejects this, and must get the response anyway.
    let large = format!("GET / HTTP/1.1\r\nA: {}\r\n\r\n", "a".repeat(8 << 20));
    let no_length = "GET / HTTP/1.1\r\nContent-Length: x\r\n\r\n";
    for (bad, status) in [("garbage\r\n\r\n", 400), (no_length, 400), (&large, 431)] {
        let mut stream = connect(&node).await;
        raw::ask_on(&mut stream, &raw::kept("GET", "/health/live", &[], "")).await.expect(200);
        let answer = raw::ask_on(&mut stream, bad).await.expect(status);
        assert!(says_close(&answer), "{:?}", answer.headers);
        assert_eq!(raw::read_to_end(&mut stream).await, (Vec::new(), false));
    }
    assert_eq!(node.client.metric("kvs_http_bad_connections_total", &[]).await, 3);
    // A framing error also closes the connection.
    let mut stream = connect(&node).await;
    let chunks =
        "PUT /kv/a HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n";
    assert!(says_close(&raw::ask_on(&mut stream, chunks).await.expect(400)));
}

#[tokio::test]
async fn clients_that_ask_for_http_2_are_rejected_or_answered_in_http_1_1() {
    let node = Testbed::alone().node("n1", &[]).await;
    // The HTTP/2 preface and an empty SETTINGS frame.
    let preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let mut stream = connect(&node).await;
    stream.write_all(preface.as_bytes()).await.expect("it takes it");
    assert_eq!(raw::read_to_end(&mut stream).await, (Vec::new(), false));
    let upgrade =
        ["Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c", "HTTP2-Settings: AAMAAABk"];
    let request = raw::kept("GET", "/health/live", &upgrade, "");
    let mut stream = connect(&node).await;
    for _ in 0..2 {
        raw::ask_on(&mut stream, &request).await.expect(200);
    }
}

#[tokio::test]
async fn a_body_with_a_content_encoding_is_rejected() {
    let node = Testbed::alone().node("n1", &[]).await;
    for coding in ["gzip, chunked", "chunked, chunked", "deflate, chunked", "identity, chunked"] {
        let head = raw::head("PUT", "/kv/a", &[&format!("Transfer-Encoding: {coding}")]);
        let answer =
            raw::exchange(node.http, format!("{head}1\r\nx\r\n0\r\n\r\n").as_bytes()).await;
        answer.refused(415, "unsupported_media");
    }
    for coding in ["gzip", "chunked, gzip"] {
        let head = raw::head("PUT", "/kv/a", &[&format!("Transfer-Encoding: {coding}")]);
        raw::exchange(node.http, head.as_bytes()).await.expect(400);
    }
    node.client.send(Method::PUT, "/kv/a", &[("content-encoding", "gzip")], "x").await.expect(415);
    node.client.get("/kv/a").await.refused(404, "key_not_found");
}
