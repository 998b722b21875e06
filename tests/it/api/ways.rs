//! The short way for plain requests must be indistinguishable from the long way through hyper.
//!
//! Any unknown header field, such as `X-Way: long`, selects the long way. The test client also
//! repeats the reads of the other API tests that way.

use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::support::{Answer, Node, Site, raw};

const OTHER_VERSION: &str = "If-Match: \"00000000-0000-0000-0000-00000000000a\"";

fn get(key: &str, headers: &[&str]) -> String {
    raw::kept("GET", &format!("/kv/{key}"), headers, "")
}

fn put(key: &str, headers: &[&str], body: &str) -> String {
    raw::kept("PUT", &format!("/kv/{key}"), headers, body)
}

/// Sends `requests` in one piece and returns everything that the node sends back.
async fn exchange(node: &Node, requests: &str) -> String {
    let mut stream = TcpStream::connect(node.http).await.expect("a connection");
    stream.write_all(requests.as_bytes()).await.expect("it takes them");
    stream.shutdown().await.expect("it is open");
    String::from_utf8(raw::read_all(&mut stream).await).expect("a text")
}

fn split(mut text: &str) -> Vec<Answer> {
    let mut answers = Vec::new();
    while let Some(end) = text.find("\r\n\r\n") {
        let head = raw::parse(&text.as_bytes()[..end + 4]);
        let length: usize =
            head.header("content-length").expect("a length").parse().expect("a number");
        let (answer, rest) = text.split_at(end + 4 + length);
        answers.push(raw::parse(answer.as_bytes()));
        text = rest;
    }
    answers
}

/// Replaces ids and times with their lengths.
fn masked(text: &str) -> String {
    let mask = |word: &str| {
        let is_id = word.bytes().filter(u8::is_ascii_hexdigit).count() >= 16;
        if is_id { word.len().to_string() } else { word.to_owned() }
    };
    let line = |line: &str| match line.split_once(": ") {
        Some((name @ ("date" | "last-modified"), at)) => format!("{name}: {}", at.len()),
        _ => line.split_inclusive([' ', '"', ',']).map(mask).collect(),
    };
    text.split("\r\n").map(line).collect::<Vec<_>>().join("\r\n")
}

async fn plain_requests(node: &Node) -> u64 {
    node.client.metric("kvs_http_plain_requests_total", &[]).await
}

#[tokio::test]
async fn both_ways_send_the_same_bytes_and_count_the_same() {
    let sites = [Site::alone(), Site::alone()];
    let (short, long) = tokio::join!(sites[0].node("n1", &[]), sites[1].node("n1", &[]));
    let python = [
        "User-Agent: python",
        "Accept-Encoding: gzip, br",
        "Accept: */*",
        "Connection: keep-alive",
    ];
    let cases = [
        (true, get("a", &[])),
        (true, put("a", &[OTHER_VERSION], "x")),
        (true, put("a", &[], "x")),
        (true, put("a", &python, "y")),
        (true, put("a", &[OTHER_VERSION], "z")),
        (true, get("a", &python)),
        (true, put("%22%C3%BC/b", &["Content-Type:  text/plain; charset=utf-8 "], "ü") + "\r\n"),
        (true, get("%22%C3%BC%2Fb", &[])),
        (false, put("empty?ttl=1h", &["Content-Type: text/plain"], "")),
        (true, get("empty", &[])),
        (false, put("large", &[], &"x".repeat(20_000))),
        (false, get("large", &[])),
        (false, put("a", &[], "")),
        (false, put("a", &["Content-Type: text"], "x")),
        (false, put("a", &["Content-Type: a/b", "Content-Type: a/b"], "x")),
        (false, put("a", &["Content-Length: 2"], "x")),
        (false, put("a", &[], "x").replace("Length: 1", "Length: +1")),
        (false, put("a", &[], "x").replace("Length: 1", "Length : 1")),
        (false, put("a", &[], "x").replace("Length: 1", "Length: 2")),
        (false, put("a", &["Origin: http://other.example"], "x")),
        (false, get("a", &[OTHER_VERSION])),
        (false, get("a", &["Connection: close"])),
        (false, get("a", &["Host: localhost"])),
        (false, get("a", &[]).replace("localhost", "rebound.example")),
        (false, get("a", &[]).replace("Host: localhost\r\n", "")),
        (false, get("a", &[]).replace("1.1", "1.0")),
        (false, get("a#b", &[])),
        (false, get("a//b", &[])),
        (false, raw::kept("PUT", "/cluster/mode", &[], r#"{"mode":"read_only"}"#)),
        (true, put("a", &[], "refused")),
    ];
    let mut plain = plain_requests(&short).await;
    for (is_plain, request) in cases {
        let expected = exchange(&long, &request.replacen("\r\n", "\r\nX-Way: long\r\n", 1)).await;
        assert_eq!(masked(&exchange(&short, &request).await), masked(&expected), "{request}");
        plain += u64::from(is_plain);
        assert_eq!(plain_requests(&short).await, plain, "{request}");
    }
    assert_eq!(plain_requests(&long).await, 0);
    let counts = async |node: &Node| {
        let text = node.client.get("/metrics").await.text();
        let is_count = |line: &&str| line.contains("_total{") || line.contains("_count{");
        let lines = text.lines().filter(|line| line.contains("/kv/{key}")).filter(is_count);
        lines.map(str::to_owned).collect::<std::collections::BTreeSet<_>>()
    };
    assert_eq!(counts(&short).await, counts(&long).await);
}

#[tokio::test]
async fn pipelined_requests_keep_their_order_and_writes_share_syncs() {
    let node = Site::alone().node("n1", &[]).await;
    let commits = async || node.client.metric("kvs_store_commit_seconds_count", &[]).await;
    let before = commits().await;
    let writes: String = (1..=400).map(|n| put("a", &[], &n.to_string())).collect();
    let answers = split(&exchange(&node, &(writes + &get("a", &[]))).await);
    assert!(answers[..400].iter().map(Answer::timestamp).is_sorted());
    assert_eq!(answers[400].text(), "400");
    assert!(commits().await - before < 400);
    let ways: [&[&str]; 3] = [&[], &[], &["X-Way: long"]];
    let pair = |n: usize| put("a", ways[n / 3 % 3], &format!("{n:999}")) + &get("a", ways[n % 3]);
    let answers = split(&exchange(&node, &(0..45).map(pair).collect::<String>()).await);
    let read = answers.chunks(2).map(|pair| pair[1].text().trim().parse().ok());
    assert!(read.eq((0..45).map(Some)), "{answers:?}");
}

#[tokio::test]
async fn a_body_is_never_taken_for_a_request_and_the_short_way_resumes_after_it() {
    let node = Site::alone().node("n1", &[]).await;
    let hidden = put("smuggled", &[], "x");
    let chunked = format!(
        "PUT /kv/a HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n\
         {:x}\r\n{hidden}\r\n0\r\n\r\n",
        hidden.len()
    );
    node.client.put("/kv/a", "x").await.expect(201);
    let mut stream = TcpStream::connect(node.http).await.expect("a connection");
    for request in [put("a", &[], &hidden), put("a?ttl=1h", &[], &hidden), chunked] {
        for first in [get("a", &[]), get("a", &["X-Way: long"])] {
            for cut in [5, 30, request.find(&hidden).expect("it is there")] {
                // On a new connection, hyper hands back at the first opportunity.
                stream = TcpStream::connect(node.http).await.expect("a connection");
                raw::ask_on(&mut stream, &format!("{first}{}", &request[..cut])).await.expect(200);
                assert_eq!(raw::ask_on(&mut stream, &request[cut..]).await.json()["key"], "a");
            }
        }
        let before = plain_requests(&node).await;
        for _ in 0..4 {
            assert_eq!(raw::ask_on(&mut stream, &get("a", &[])).await.text(), hidden);
        }
        assert!(plain_requests(&node).await > before);
    }
    for request in [
        raw::kept("GET", "/kv/a", &[], &hidden),
        put("a", &["Content-Length: 0"], &hidden),
        put("a", &["Transfer-Encoding: chunked"], "z") + &hidden,
        get("a", &["Connection: close"]) + &hidden,
    ] {
        assert_eq!(split(&exchange(&node, &request).await).len(), 1, "{request}");
    }
    node.client.get("/kv/smuggled").await.expect(404);
}
