//! HTTPS: protocol negotiation, connection shutdown and non-TLS clients.

use std::fs;
use std::sync::Arc;

use rustls::SupportedProtocolVersion;
use rustls::pki_types::ServerName;
use rustls::version::{TLS12, TLS13};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::support::client::noise;
use crate::support::client::trusting;
use crate::support::command::kvs;
use crate::support::{Node, SOON, Testbed, ensure, eventually, raw};

const VERSIONS: [&SupportedProtocolVersion; 2] = [&TLS12, &TLS13];

/// Connects, offering the given ALPN protocols.
async fn connect(
    testbed: &Testbed,
    node: &Node,
    version: &'static SupportedProtocolVersion,
    protocols: &[&str],
) -> TlsStream<TcpStream> {
    let ca = fs::read_to_string(testbed.file("ca.pem")).unwrap();
    let mut tls = trusting(&ca, &[version]);
    tls.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
    let stream = TcpStream::connect(node.http).await.unwrap();
    let name = ServerName::try_from("n1").unwrap();
    TlsConnector::from(Arc::new(tls)).connect(name, stream).await.unwrap()
}

#[tokio::test]
async fn clients_speak_both_versions_of_tls_and_get_http_1_1() {
    let testbed = Testbed::alone().secure();
    let node = testbed.node("n1", &[]).await;
    let value = noise(3 << 20, 1);
    node.client.put("/kv/large", value.clone()).await.expect(201);
    for version in VERSIONS {
        let mut stream = connect(&testbed, &node, version, &["h2", "http/1.1"]).await;
        assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"http/1.1"[..]));
        let request = raw::head("GET", "/kv/large", &[]);
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).await.expect("the node says that nothing follows");
        assert_eq!(raw::parse(&bytes).expect(200).body, value);
    }
}

#[tokio::test]
async fn a_disconnect_cancels_a_waiting_request() {
    let testbed = Testbed::alone().secure();
    let node = testbed.node("n1", &[]).await;
    let waiting = async |count: u64| {
        eventually(SOON, "requests wait", async || {
            let found = node.client.metric("kvs_http_waiting", &[]).await;
            ensure(found == count, || format!("{found} wait, not {count}"))
        })
        .await;
    };
    for version in VERSIONS {
        let mut stream = connect(&testbed, &node, version, &[]).await;
        let request = raw::kept("GET", "/kv/none?wait=5m", &[], "");
        stream.write_all(request.as_bytes()).await.unwrap();
        waiting(1).await;
        stream.get_mut().1.send_close_notify();
        stream.flush().await.unwrap();
        waiting(0).await;
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).await.unwrap();
        raw::parse(&bytes).refused(400, "bad_request");
        // A client that crashes sends no alert.
        let mut stream = connect(&testbed, &node, version, &[]).await;
        stream.write_all(request.as_bytes()).await.unwrap();
        waiting(1).await;
        drop(stream);
        waiting(0).await;
    }
}

#[tokio::test]
async fn a_request_that_arrives_during_a_wait_is_answered_after_it() {
    let testbed = Testbed::alone().secure();
    let node = testbed.node("n1", &[]).await;
    let mut stream = connect(&testbed, &node, &TLS13, &[]).await;
    stream.write_all(raw::kept("GET", "/kv/a?wait=5m", &[], "").as_bytes()).await.unwrap();
    eventually(SOON, "the request waits", async || {
        ensure(node.client.metric("kvs_http_waiting", &[]).await == 1, String::new)
    })
    .await;
    stream.write_all(raw::head("GET", "/kv/a", &[]).as_bytes()).await.unwrap();
    node.client.put("/kv/a", "x").await.expect(201);
    let mut responses = String::new();
    stream.read_to_string(&mut responses).await.unwrap();
    assert_eq!(responses.matches("HTTP/1.1 200").count(), 2, "{responses}");
}

#[tokio::test]
async fn a_stalled_handshake_times_out() {
    let testbed = Testbed::alone().secure().set("limits.request_timeout", "200ms");
    let node = testbed.node("n1", &[]).await;
    for begun in [&b""[..], b"\x16", b"\x16\x03\x01\x02\x00\x01"] {
        let mut stream = TcpStream::connect(node.http).await.unwrap();
        stream.write_all(begun).await.unwrap();
        assert_eq!(raw::read_to_end(&mut stream).await.0, b"", "{begun:?}");
    }
}

#[tokio::test]
async fn using_the_wrong_scheme_gives_a_clear_error() {
    let (testbed, other) = (Testbed::alone().secure(), Testbed::alone().secure());
    let node = testbed.node("n1", &[]).await;
    node.client.put("/kv/a", "x").await.expect(201);
    let (ca, other_ca) = (testbed.file("ca.pem"), other.file("ca.pem"));
    let get = |url: &str, ca: &[&str]| kvs([&["--url", url], ca, &["get", "a"]].concat());
    assert_eq!(get(node.url(), &["--ca", &ca]).expect(0).out, b"x");
    let port = node.http.port();
    let refused = raw::ask(node.http, "GET", "/kv/a").await;
    refused.refused(400, "bad_request");
    get(&format!("http://127.0.0.1:{port}"), &[]).failed(1, &["this port speaks HTTPS"]);
    // The system trust store may be empty.
    let unknown = get(node.url(), &[]);
    assert!(unknown.code >= 2 && unknown.err.contains("--ca"), "{unknown:?}");
    get(node.url(), &["--ca", &other_ca])
        .failed(3, &["not signed by any CA in", &other_ca, "--ca"]);
    let named = format!("https://localhost:{port}");
    let words = ["is for n1, 127.0.0.1, not localhost", "--host localhost"];
    get(&named, &["--ca", &ca]).failed(3, &words);
    let plain = Testbed::alone().node("n1", &[]).await;
    let url = format!("https://{}", plain.http);
    get(&url, &["--ca", &ca]).failed(3, &["not using TLS", "http://"]);
}

#[tokio::test]
async fn commands_that_keep_connections_do_so_over_https() {
    let testbed = Testbed::alone().secure();
    let node = testbed.node("n1", &[]).await;
    let ca = testbed.file("ca.pem");
    let on = |command: &[&str]| kvs([&["--url", node.url(), "--ca", &ca], command].concat());
    on(&["lock", "job", "--ttl", "5m", "--", "true"]).expect(0);
    on(&["put", "a", "1"]).expect(0);
    on(&["wait", "a", "--exists"]).expect(0);
    on(&["status"]).expect(0);
}
