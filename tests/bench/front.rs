//! Measures the overhead of scans, counters, watches, HTTPS, tokens and the audit log.
//!
//! Run with `cargo bench --bench front`.
//!
//! - `KVS_BENCH_SECONDS` (3): duration of each measurement
//! - `KVS_BENCH_KEYS` (1000000): size of the largest prefix
//! - `KVS_BENCH_WATCHERS` (5000): number of watchers

#![allow(clippy::disallowed_methods, reason = "time is real here")]

mod line;
mod settings;
#[path = "../support/mod.rs"]
#[allow(dead_code, unused_imports, reason = "the integration tests use the rest")]
mod support;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use line::Line;
use settings::number;
use support::Site;
use support::command::kvs;

/// How many keys one transaction writes.
const TXN: usize = 1000;

fn request(method: &str, path: &str, headers: &str, body: &str) -> Vec<u8> {
    let length = body.len();
    format!(
        "{method} {path} HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-length: {length}\r\n{headers}\r\n\
         {body}"
    )
    .into_bytes()
}

fn main() {
    let span = Duration::from_secs(number("KVS_BENCH_SECONDS", 3));
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        ranges(number("KVS_BENCH_KEYS", 1_000_000), span).await;
        counters(span).await;
        secure(span).await;
        guarded(span).await;
        audited(span).await;
        watchers(number("KVS_BENCH_WATCHERS", 5000), span).await;
    });
}

/// Returns the throughput of 64 clients that repeat the request built by `make`.
async fn rate(node: SocketAddr, span: Duration, make: impl Fn(usize) -> Vec<u8>) -> f64 {
    rate_of(open(node).await, span, make).await
}

async fn open(node: SocketAddr) -> Vec<Line> {
    join_all((0..64).map(|_| Line::open(node))).await
}

async fn rate_of(lines: Vec<Line>, span: Duration, make: impl Fn(usize) -> Vec<u8>) -> f64 {
    let end = Instant::now() + span;
    let clients = lines.into_iter().enumerate().map(|(at, mut line)| {
        let request = make(at);
        tokio::spawn(async move {
            let mut done = 0_u32;
            while Instant::now() < end {
                let status = line.ask(&request).await;
                assert!(status < 400, "{}", String::from_utf8_lossy(line.answer()));
                done += 1;
            }
            done
        })
    });
    let done: u32 = join_all(clients).await.into_iter().map(|done| done.expect("it ends")).sum();
    f64::from(done) / span.as_secs_f64()
}

/// Compares a conditional scan of an unchanged prefix with a single read and a full scan.
async fn ranges(most: usize, span: Duration) {
    let node = Site::alone().node("n1", &[]).await;
    let (mut line, mut filled) = (Line::open(node.http).await, 0);
    for keys in [1000, 100_000, 1_000_000].into_iter().filter(|keys| *keys <= most) {
        while filled < keys {
            let put = |at| format!(r#"{{"put":{{"key":"p/{at:08}","data":{at}}}}}"#);
            let puts: Vec<_> = (filled..filled + TXN).map(put).collect();
            let txn = format!(r#"{{"success":[{}]}}"#, puts.join(","));
            assert_eq!(line.ask(&request("POST", "/txn", "", &txn)).await, 200);
            filled += TXN;
        }
        line.ask(&request("GET", "/scan/p?limit=1", "", "")).await;
        let answer = String::from_utf8_lossy(line.answer()).into_owned();
        let tag = answer.lines().find_map(|line| line.strip_prefix("etag: ")).expect("a tag");
        let known = request("GET", "/scan/p", &format!("if-none-match: {tag}\r\n"), "");
        assert_eq!(line.ask(&known).await, 304);
        let unchanged = rate(node.http, span, |_| known.clone()).await;
        let get = rate(node.http, span, |_| request("GET", "/kv/p/00000007", "", "")).await;
        let began = Instant::now();
        let scan = node.client.send(
            reqwest::Method::GET,
            "/scan/p",
            &[("accept", "application/x-ndjson")],
            "",
        );
        let whole = scan.await.expect(200).text().lines().count();
        println!(
            "{keys} keys, unchanged: {unchanged:.0} conditional scans/s ({:.2} of reads of one \
             key); reading all {whole} takes {:.0} ms",
            unchanged / get,
            began.elapsed().as_secs_f64() * 1000.0
        );
    }
}

/// Compares increments with puts on a single key.
async fn counters(span: Duration) {
    let node = Site::alone().node("n1", &[]).await;
    let puts = rate(node.http, span, |_| request("PUT", "/kv/one", "", "7")).await;
    let add = r#"[{"op":"increment","path":""}]"#;
    let typed = "content-type: application/json-patch+json\r\n";
    let added = rate(node.http, span, |_| request("PATCH", "/kv/count", typed, add)).await;
    let read = node.client.get("/kv/count").await.expect(200).text();
    println!(
        "puts of one key: {puts:.0}/s; increments of one number: {added:.0}/s ({:.2})",
        added / puts
    );
    println!("  the number is {read}, after {:.0} increments", added * span.as_secs_f64());
}

/// Compares HTTPS with plain HTTP.
async fn secure(span: Duration) {
    let plain = Site::alone().node("n1", &[]).await;
    let site = Site::alone().secure();
    let node = site.node("n1", &[]).await;
    let ca = std::fs::read_to_string(site.file("ca.pem")).expect("an authority");
    let tls = Arc::new(support::client::trusting(&ca, rustls::ALL_VERSIONS));
    for (what, method, body) in [("puts", "PUT", "7".repeat(100)), ("reads", "GET", String::new())]
    {
        let make = |at| request(method, &format!("/kv/{at}"), "", &body);
        let clear = rate(plain.http, span, make).await;
        let lines = open(node.http).await.into_iter().map(|line| line.secure(&tls));
        let secure = rate_of(join_all(lines).await, span, make).await;
        println!("{what}: {clear:.0}/s; over HTTPS: {secure:.0}/s ({:.2})", secure / clear);
    }
    let (began, count) = (Instant::now(), 500_u32);
    for _ in 0..count {
        Line::open(node.http).await.secure(&tls).await;
    }
    println!(
        "  a new connection takes {:.1} ms",
        began.elapsed().as_secs_f64() * 1000.0 / f64::from(count)
    );
}

/// Compares throughput with and without tokens.
async fn guarded(span: Duration) {
    let (plain, site) = (Site::alone().node("n1", &[]).await, Site::alone());
    let key = site.file("keys/ops");
    kvs(["token", "key", "--file", &key]).expect(0);
    let token =
        ["token", "new", "--key", &key, "--expires", "1h", "--scope", "write:", "--scope", "read:"];
    let token = kvs(token).expect(0).text();
    let token = format!("authorization: Bearer {}\r\n", token.trim());
    let keys = site.file("keys");
    let node = site.set("auth.keys_dir", keys).node("n1", &[]).await;
    for (what, method, body) in [("puts", "PUT", "7".repeat(100)), ("reads", "GET", String::new())]
    {
        let make = |token: &str, at| request(method, &format!("/kv/{at}"), token, &body);
        let open = rate(plain.http, span, |at| make("", at)).await;
        let with = rate(node.http, span, |at| make(&token, at)).await;
        println!("{what}: {open:.0}/s; with a token: {with:.0}/s ({:.2})", with / open);
    }
}

/// Compares puts with and without the audit log.
async fn audited(span: Duration) {
    let put = |at| request("PUT", &format!("/kv/quiet/{at}"), "", "7");
    let (plain, keeping) = (Site::alone(), Site::alone().set("audit.enabled", true));
    let (plain, keeping) = (plain.node("n1", &[]).await, keeping.node("n1", &[]).await);
    let without = rate(plain.http, span, put).await;
    let with = rate(keeping.http, span, put).await;
    println!("puts: {without:.0}/s; with an audit log: {with:.0}/s ({:.2})", with / without);
}

/// Measures put throughput and fan-out latency for a key with many watchers.
async fn watchers(count: u32, span: Duration) {
    let node = Site::alone().node("n1", &[]).await;
    let put = |at| request("PUT", &format!("/kv/quiet/{at}"), "", "7");
    let alone = rate(node.http, span, put).await;
    let mut lines = join_all((0..count).map(async |_| {
        let mut line = Line::open(node.http).await;
        line.begin(&request("GET", "/watch/loud", "", "")).await;
        line
    }))
    .await;
    let beside = rate(node.http, span, put).await;
    println!(
        "puts: {alone:.0}/s; while {count} clients watch another prefix: {beside:.0}/s ({:.2})",
        beside / alone
    );
    let mut times = Vec::new();
    for round in 0..10 {
        let (key, began) = (format!("loud/{round}"), Instant::now());
        node.client.put(&format!("/kv/{key}"), "x").await.expect(201);
        join_all(lines.iter_mut().map(|line| line.until(&key))).await;
        times.push(began.elapsed());
    }
    times.sort_unstable();
    println!(
        "  a change reaches all {count} watchers within {:.0} ms (median of 10)",
        times[5].as_secs_f64() * 1000.0
    );
}
