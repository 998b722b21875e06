//! A node must stay within its documented memory limit under large values and connection floods.

use std::fs;

use futures_util::StreamExt;
use reqwest::Method;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::support::client::noise;
use crate::support::guarded::Guarded;
use crate::support::peer::Peer;
use crate::support::{Node, Testbed, raw, scale};

/// Reads the 512 MiB sample configuration from `deploy/docs/OPERATE.md`.
fn sample() -> toml::Table {
    let page = include_str!("../../../deploy/docs/OPERATE.md");
    let section = page.split("### A machine with 512 MiB").nth(1).expect("a section");
    let block = section.split("```toml\n").nth(1).and_then(|rest| rest.split("```").next());
    block.expect("the page shows a sample").parse().expect("it is TOML")
}

fn leaves(table: &toml::Table) -> impl Iterator<Item = (String, toml::Value)> {
    table.iter().flat_map(|(name, value)| {
        let keys = value.as_table().into_iter().flatten();
        keys.map(move |(key, value)| (format!("{name}.{key}"), value.clone()))
    })
}

const LARGEST: usize = 16 << 20;

/// Repeatedly writes, reads and scans maximum-size values, leaving some responses unread.
async fn crowd(node: &Node, rounds: usize) {
    let value = noise(LARGEST, 6);
    let numbers = futures_util::stream::iter(0..rounds);
    let work = numbers.map(|number| {
        let (client, value) = (&node.client, value.clone());
        async move {
            let path = format!("/kv/{}", number % 24);
            let put = client.put(&path, value).await.status;
            assert!([200, 201, 503].contains(&put), "{put}");
            let read = client.get(&path).await;
            assert!([200, 404, 503].contains(&read.status), "{}", read.status);
            let envelope = client.get(&format!("{path}?format=envelope")).await.status;
            assert!([200, 404, 503].contains(&envelope), "{envelope}");
        }
    });
    work.buffer_unordered(24).for_each(async |()| ()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_node_configured_for_512_mib_stays_within_them() {
    let mut place = Testbed::alone().place("n1", &[]);
    for (key, value) in leaves(&sample()) {
        place.set(&key, value);
    }
    let node = place.start().await;
    let mut unread = Vec::new();
    node.client.put("/kv/0", noise(LARGEST, 6)).await.expect(201);
    for _ in 0..8 {
        let mut stream = TcpStream::connect(node.http).await.expect("a connection");
        let request = raw::head("GET", "/kv/0", &[]);
        stream.write_all(request.as_bytes()).await.expect("the node takes it");
        unread.push(stream);
    }
    crowd(&node, 72 * scale()).await;
    drop(unread);
    crowd(&node, 24 * scale()).await;
    let peak = node.memory_peak();
    println!("{} MiB at most", peak >> 20);
    assert!(peak < 512 << 20, "{} MiB", peak >> 20);
    node.client.put("/kv/small", "x").await.expect(201);
}

/// Sends a very long invalid token from a unique forwarded address.
async fn guess(node: &Node, number: usize) {
    let token = format!("Bearer e30.{number:08000}");
    let [.., high, middle, low] = number.to_be_bytes();
    let address = format!("10.{high}.{middle}.{low}");
    let headers = [("authorization", &*token), ("x-forwarded-for", &*address)];
    let answer = node.client.send(Method::GET, "/kv/a", &headers, "").await;
    answer.refused(401, "unauthenticated");
}

/// Connects with a certificate from another CA.
async fn dial_as_stranger(node: &Node, strangers: &Testbed) {
    // With TLS 1.3 the dialer may finish before the other side has verified its certificate.
    if let Ok(peer) = Peer::dial_certified_by(strangers, "n9", node).await {
        peer.closed().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn floods_of_wrong_tokens_and_of_strangers_leave_nothing_in_memory() {
    let (testbed, strangers) = (Testbed::clustered(), Testbed::clustered());
    strangers.certify("n9");
    fs::copy(testbed.file("ca.pem"), strangers.file("ca.pem")).expect("the authority of the node");
    let guarded = Guarded::at(testbed.set("http.trusted_proxies", vec!["127.0.0.1"])).await;
    let (node, before) = (&guarded.node, guarded.node.memory_now());
    let tokens = futures_util::stream::iter(0..10_000 * scale()).map(|number| guess(node, number));
    tokens.buffer_unordered(32).for_each(async |()| ()).await;
    let between = node.memory_now();
    let dials =
        futures_util::stream::iter(0..500 * scale()).map(|_| dial_as_stranger(node, &strangers));
    dials.buffer_unordered(16).for_each(async |()| ()).await;
    let after = node.memory_now();
    println!(
        "MiB: {} before, {} after the tokens, {} after the handshakes, {} at most",
        before >> 20,
        between >> 20,
        after >> 20,
        node.memory_peak() >> 20
    );
    assert!(node.memory_peak() < before + (48 << 20), "80 MB of tokens came");
    let token = guarded.token(&["read:"], "1h");
    guarded.ask(&token, Method::GET, "/kv/a", &serde_json::Value::Null).await.expect(404);
}
