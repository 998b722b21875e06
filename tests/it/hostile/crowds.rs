//! Clients that hog connections, memory or time must not starve the others.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use reqwest::Method;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, sleep};

use crate::support::client::noise;
use crate::support::{Answer, Node, SOON, Testbed, ensure, eventually, raw};

async fn connect(node: &Node) -> TcpStream {
    TcpStream::connect(node.http).await.expect("a connection")
}

/// Sends a GET that has arrived before the node accepts its connection. A crowded node would
/// otherwise close the connection as idle if this process stalled after connecting.
async fn get_at_once(node: &Node, path: &str) -> Answer {
    node.pause();
    let mut stream = connect(node).await;
    stream.write_all(raw::kept("GET", path, &[], "").as_bytes()).await.expect("it takes it");
    node.resume();
    raw::read_one(&mut stream).await
}

async fn open_connections(node: &Node, wanted: impl Fn(u64) -> bool) {
    eventually(SOON, "the connections are as they should be", async || {
        let open = node.client.metric("kvs_http_connections", &[]).await;
        ensure(wanted(open), || open.to_string())
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn idle_clients_shut_nobody_out_and_the_longest_idle_makes_room() {
    let testbed = Testbed::alone().set("limits.connections_max", 8);
    let node = testbed.node("n1", &[]).await;
    let mut idle = Vec::new();
    for _ in 0..8 {
        let mut stream = connect(&node).await;
        raw::ask_on(&mut stream, &raw::kept("GET", "/kv/none", &[], "")).await.expect(404);
        idle.push(stream);
    }
    raw::ask(node.http, "GET", "/kv/none").await.refused(404, "key_not_found");
    // On a busy machine, the first connections may become idle in a different order.
    let earlier = idle.iter_mut().take(7).map(|stream| Box::pin(raw::read_to_end(stream)));
    let ((bytes, _), ..) = futures_util::future::select_all(earlier).await;
    assert!(bytes.is_empty(), "it was idle, so nothing is answered");
    for _ in 0..5 {
        raw::ask(node.http, "GET", "/health/live").await.expect(200);
    }
    // The newest connection is still open.
    let last = idle.last_mut().expect("one");
    raw::ask_on(last, &raw::kept("GET", "/health/live", &[], "")).await.expect(200);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_whose_connections_are_all_busy_says_so_and_answers_for_its_health() {
    // Use a long timeout so that the blocking requests survive on a busy machine.
    let testbed =
        Testbed::alone().set("limits.connections_max", 2).set("limits.request_timeout", "5m");
    let node = testbed.node("n1", &[]).await;
    let mut busy = Vec::new();
    for _ in 0..2 {
        let mut stream = connect(&node).await;
        let half = raw::kept("PUT", "/kv/a", &["Expect: 100-continue"], "xxxxx");
        let (head, _) = half.split_at(half.len() - 5);
        stream.write_all(head.as_bytes()).await.expect("it takes it");
        // `100 Continue` confirms that the request is in flight.
        let mut interim = [0; 25];
        stream.read_exact(&mut interim).await.expect("it answers");
        busy.push(stream);
    }
    for _ in 0..20 {
        get_at_once(&node, "/health/live").await.expect(200);
        let answer = get_at_once(&node, "/kv/a").await.refused(503, "overloaded");
        assert_eq!(answer.header("connection"), Some("close"));
    }
    for stream in &mut busy {
        stream.write_all(b"xxxxx").await.expect("it takes it");
        assert!([200, 201].contains(&raw::read_one(stream).await.status));
    }
    raw::ask(node.http, "GET", "/kv/a").await.expect(200);
}

#[tokio::test]
#[ignore = "slow"]
async fn halves_of_heads_shut_nobody_out() {
    let testbed = Testbed::alone().set("limits.connections_max", 4);
    let node = testbed.node("n1", &[]).await;
    let mut halves = Vec::new();
    for _ in 0..80 {
        let mut stream = connect(&node).await;
        stream.write_all(b"GET /kv/a HTTP/1.1\r\nHo").await.expect("it takes it");
        halves.push(stream);
        get_at_once(&node, "/health/live").await.expect(200);
    }
}

/// Memory is charged for the bytes received, not for the declared length.
#[tokio::test]
#[ignore = "slow"]
async fn announced_bodies_take_no_room_from_small_ones() {
    let testbed = Testbed::alone()
        .set("limits.body_memory_bytes_max", 32 << 20)
        .set("limits.request_timeout", "1h");
    let node = testbed.node("n1", &[]).await;
    let mut stalled = Vec::new();
    for n in 0..48 {
        let mut stream = connect(&node).await;
        let head = raw::head("PUT", &format!("/kv/large/{n}"), &["Content-Length: 16000000"]);
        stream
            .write_all(format!("{head}{}", "x".repeat(25)).as_bytes())
            .await
            .expect("it takes it");
        stalled.push(stream);
    }
    open_connections(&node, |open| open > 48).await;
    let puts = (0..40).map(|n| {
        let client = node.client.clone();
        async move { client.put(&format!("/kv/small/{n}"), "x").await.status }
    });
    let statuses: Vec<_> = stream::iter(puts).buffer_unordered(8).collect().await;
    assert!(statuses.iter().all(|status| *status == 201), "{statuses:?}");
    node.client.put("/kv/whole", noise(16 << 20, 1)).await.expect(201);
    drop(stalled);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_body_may_not_dribble() {
    let testbed = Testbed::alone().set("limits.request_timeout", "2s");
    let node = testbed.node("n1", &[]).await;
    let mut dribble = connect(&node).await;
    dribble.set_nodelay(true).expect("an option");
    let head = raw::head("PUT", "/kv/dribble", &["Content-Length: 6000"]);
    dribble.write_all(head.as_bytes()).await.expect("it takes it");
    let began = Instant::now();
    // The write fails once the node closes the connection.
    while dribble.write_all(b"x").await.is_ok() && began.elapsed() < SOON {
        sleep(Duration::from_millis(25)).await;
        if dribble.try_read(&mut [0; 9]).is_ok() {
            break;
        }
    }
    assert!(began.elapsed() < SOON, "the node waits for ever");
    node.client.get("/kv/dribble").await.refused(404, "key_not_found");
}

/// Connects with a small receive buffer so that the node feels backpressure quickly.
async fn small_reader(node: &Node) -> TcpStream {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_recv_buffer_size(16 << 10).expect("an option");
    socket.connect(node.http).await.expect("a connection")
}

/// The kernel enforces this timeout. The server's unit tests show that a slow reader is spared.
#[tokio::test]
#[ignore = "slow"]
async fn a_client_that_does_not_read_its_answer_is_reset() {
    const SIZE: usize = 8 << 20;
    let mut node = Testbed::alone().node("n1", &[]).await;
    node.client.put("/kv/large", noise(SIZE, 1)).await.expect(201);
    node.stop().await;
    node.place.set("limits.request_timeout", "2s");
    let node = node.restart().await;
    let mut silent = small_reader(&node).await;
    silent.write_all(raw::head("GET", "/kv/large", &[]).as_bytes()).await.expect("it takes it");
    silent.readable().await.expect("the answer begins");
    open_connections(&node, |open| open <= 1).await;
    let (bytes, reset) = raw::read_to_end(&mut silent).await;
    assert!(reset && bytes.len() < SIZE, "{} bytes, reset: {reset}", bytes.len());
}

/// Starts a node behind a local proxy, with a budget of 12 large responses.
async fn node_with_a_large_value() -> Node {
    const SIZE: u32 = 4 << 20;
    let testbed = Testbed::alone()
        .set("http.trusted_proxies", vec!["127.0.0.1"])
        .set("limits.value_bytes_max", SIZE)
        .set("limits.body_bytes_max", SIZE)
        .set("limits.answer_memory_bytes_max", 12 * SIZE)
        .set("limits.request_timeout", "10m");
    let node = testbed.node("n1", &[]).await;
    node.client.put("/kv/large", noise(SIZE as usize, 1)).await.expect(201);
    node
}

#[tokio::test]
#[ignore = "slow"]
async fn slow_readers_of_one_address_leave_room_for_the_answers_of_others() {
    let node = node_with_a_large_value().await;
    let mut slow = Vec::new();
    for _ in 0..24 {
        let mut stream = small_reader(&node).await;
        let request = raw::head("GET", "/kv/large", &["X-Forwarded-For: 192.0.2.1"]);
        stream.write_all(request.as_bytes()).await.expect("it takes it");
        slow.push(stream);
    }
    // Requests that exceed the budget are rejected.
    for stream in &slow {
        stream.readable().await.expect("an answer begins");
    }
    let other = [("x-forwarded-for", "192.0.2.2")];
    node.client.send(Method::GET, "/kv/large", &other, "").await.expect(200);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_connection_that_asks_for_much_at_once_holds_one_answer() {
    let node = node_with_a_large_value().await;
    let mut slow = small_reader(&node).await;
    let requests = raw::kept("GET", "/kv/large", &[], "").repeat(100);
    slow.write_all(requests.as_bytes()).await.expect("it takes them");
    slow.readable().await.expect("an answer begins");
    let reads = (0..11).map(|_| node.client.get("/kv/large"));
    for answer in futures_util::future::join_all(reads).await {
        answer.expect(200);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn slow_readers_on_loopback_leave_room_for_small_answers() {
    let testbed = Testbed::alone().set("limits.request_timeout", "5m");
    let node = testbed.node("n1", &[]).await;
    node.client.put("/kv/large", noise(16 << 20, 1)).await.expect(201);
    node.client.put("/kv/app/small", noise(70_000, 2)).await.expect(201);
    let mut slow = Vec::new();
    for _ in 0..17 {
        let mut stream = small_reader(&node).await;
        stream.write_all(raw::head("GET", "/kv/large", &[]).as_bytes()).await.expect("it takes it");
        slow.push(stream);
    }
    for stream in &slow {
        stream.readable().await.expect("an answer begins");
    }
    for path in ["/kv/app/small", "/history/app/small", "/scan/app", "/scan/app?values=true"] {
        node.client.get(path).await.expect(200);
    }
}

#[tokio::test]
async fn refused_clients_that_go_on_sending_keep_no_place() {
    let node = Testbed::alone().set("limits.connections_max", 8).node("n1", &[]).await;
    let too_large = raw::head("PUT", "/kv/a", &["Content-Length: 1000000000"]);
    let mut refused: Vec<TcpStream> = Vec::new();
    for head in [too_large.as_str(), "no request\r\n\r\n"].repeat(50) {
        let mut stream = connect(&node).await;
        stream.write_all(head.as_bytes()).await.expect("it takes it");
        raw::read_to_end(&mut stream).await;
        refused.push(stream);
        for stream in &mut refused {
            // The node has closed most of them.
            let _ = stream.write_all(b"x").await;
        }
        // The limit allows for 32 more that are closing.
        let open = node.client.metric("kvs_http_connections", &[]).await;
        assert!(open <= 8 + 32, "{open}");
    }
}
