//! The listener's timeouts and the waits of Consul's lists, in virtual time.

use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::rig;
use crate::ops::Ops;
use kvs_store::memory::Memory;

const SECOND: Duration = Duration::from_secs(1);
/// More than a socket holds.
const LARGE_BYTES: usize = 8 << 20;

/// A node that listens on a Unix socket, which unlike TCP has no timers in the kernel.
struct Listening {
    ops: Arc<Ops>,
    dir: TempDir,
}

impl Listening {
    async fn new() -> Self {
        let ops = rig::ops(Arc::new(Memory::default()), |config| {
            config.limits.request_timeout = 20 * SECOND;
            config.limits.idle_timeout = 50 * SECOND;
        });
        let put = rig::request("PUT", "/kv/large", vec![b'x'; LARGE_BYTES]);
        assert_eq!(rig::send(&ops, put).await.status(), 201);
        let dir = tempfile::tempdir().unwrap();
        let socket = UnixListener::bind(dir.path().join("socket")).unwrap();
        let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stop = CancellationToken::new();
        tokio::spawn(crate::http::serve(port, Some(socket), ops.clone(), None, stop));
        // Paused time skips to the next timer even if a socket is ready, so keep a timer close.
        tokio::spawn(async {
            loop {
                sleep(SECOND / 100).await;
            }
        });
        Self { ops, dir }
    }

    async fn send(&self, request: &str) -> UnixStream {
        let mut stream = UnixStream::connect(self.dir.path().join("socket")).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        stream
    }

    /// Returns the response, and after how many seconds the node closed the connection.
    async fn closes_after(&self, request: &str) -> (String, u64) {
        let began = self.ops.clock().instant();
        let mut response = String::new();
        self.send(request).await.read_to_string(&mut response).await.unwrap();
        (response, (self.ops.clock().instant() - began).as_secs())
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_connection_stays_open_for_a_second_longer_than_advertised() {
    let node = Listening::new().await;
    let request = "GET /health/live HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let (response, seconds) = node.closes_after(request).await;
    assert!(response.contains("keep-alive: timeout=50\r\n"), "{response}");
    assert_eq!((response.matches("HTTP/1.1").count(), seconds), (1, 51));
}

#[tokio::test(start_paused = true)]
async fn half_a_head_times_out() {
    let (response, seconds) = Listening::new().await.closes_after("GET /kv/a HTTP/1.1\r\nHo").await;
    assert!(response.starts_with("HTTP/1.1 408"), "{response}");
    assert_eq!(seconds, 20);
}

#[tokio::test(start_paused = true)]
async fn a_response_may_be_read_slowly_but_must_be_read() {
    let node = Listening::new().await;
    let request = "GET /kv/large HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    let (mut slow, mut silent) = (node.send(request).await, node.send(request).await);
    let (mut buffer, mut received) = (vec![0; 32 << 10], 0);
    // This takes over four minutes.
    while let read @ 1.. = slow.read(&mut buffer).await.unwrap() {
        received += read;
        sleep(SECOND).await;
    }
    assert!(received > LARGE_BYTES, "{received} bytes");
    let received = silent.read_to_end(&mut Vec::new()).await.unwrap();
    assert!((1..LARGE_BYTES).contains(&received), "{received} bytes");
}

#[tokio::test(start_paused = true)]
async fn a_consul_list_waits_on_its_newest_modify_index() {
    let ops = rig::ops(Arc::new(Memory::default()), |_| {});
    let send = async |method, path: &str| rig::send(&ops, rig::request(method, path, "x")).await;
    let put = async |path| rig::json(send("PUT", path).await).await["timestamp"].as_u64().unwrap();
    let seconds_held = async |index: u64| {
        let began = ops.clock().instant();
        let path = format!("/v1/kv/app?recurse&index={index}&wait=10m");
        assert_eq!(send("GET", &path).await.status(), 200);
        (ops.clock().instant() - began).as_secs()
    };
    let (older, newest) = (put("/kv/app/a").await, put("/kv/app/b").await);
    assert_eq!(seconds_held(older).await, 0, "there is news for this client");
    assert_eq!(seconds_held(newest).await, 10);
    // A client that remembers the highest index it has seen must not spin either.
    assert_eq!(send("DELETE", "/kv/app/b").await.status(), 200);
    assert_eq!(seconds_held(newest).await, 10);
}
