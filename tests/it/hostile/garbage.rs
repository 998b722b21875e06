//! Sends garbage and unauthorized traffic to every port. The node must count it, log it and carry
//! on.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use kvs_core::model::member::StoreSummary;
use kvs_core::model::{Content, Dot, Header, Timestamp};
use kvs_core::proto::context::Run;
use kvs_core::proto::merkle::Sum;
use kvs_core::proto::wire::{
    self, BlockSummary, CutRange, Push, PushAnswer, RUNS_MAX, Range, RecordBatch, Request,
    Response, Wanted, WantedMode, WireRecord,
};
use kvs_runtime::clock::Clock;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::Instant;

use crate::support::client::noise;
use crate::support::impostor::Impostor;
use crate::support::peer::{Peer, framed, opening, push, pushed, record, secret};
use crate::support::{Cluster, Node, SOON, Testbed, client::text, ensure, eventually, raw};

/// Checks that the cluster still serves and converges, and that its data has not changed.
async fn unharmed(cluster: &Cluster) {
    for (at, node) in cluster.nodes.iter().enumerate() {
        assert_eq!(node.client.get("/kv/before").await.expect(200).text(), "kept");
        node.client.put(&format!("/kv/after/{at}"), "x").await;
    }
    cluster.converged().await;
    for node in &cluster.nodes {
        let keys = node.client.cluster().await["keys"].as_u64();
        assert_eq!(keys, Some(1 + cluster.nodes.len() as u64), "nothing else came in");
    }
}

async fn pair() -> Cluster {
    pair_on(Testbed::clustered()).await
}

async fn pair_on(testbed: Testbed) -> Cluster {
    let cluster = testbed.cluster(2).await;
    cluster.nodes[0].client.put("/kv/before", "kept").await.expect(201);
    cluster.converged().await;
    cluster
}

/// Waits until the counter `name` of `node` has grown beyond `before`.
async fn grows(node: &Node, name: &str, labels: &[(&str, &str)], before: u64) {
    eventually(SOON, &format!("{name}{labels:?} grows"), async || {
        let now = node.client.metric(name, labels).await;
        ensure(now > before, || format!("{now}"))
    })
    .await;
}

async fn refused(node: &Node, reason: &str) -> u64 {
    node.client.metric("kvs_peer_refused_total", &[("reason", reason)]).await
}

#[tokio::test]
#[ignore = "slow"]
async fn random_bytes_on_the_udp_ports_are_dropped() {
    let cluster = pair().await;
    let node = &cluster.nodes[0];
    let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a socket");
    let sizes = [0, 1, 5, 44, 45, 200, 1200, 1232, 1233, 1500, 9000, 60_000];
    for to in [node.gossip.expect("clustered"), node.peer.expect("clustered")] {
        for round in 0..40_u64 {
            for size in sizes {
                let mut bytes = noise(size, round).to_vec();
                // Make some look like a sealed datagram, or a long or short QUIC header.
                if let Some(first) = bytes.first_mut().filter(|_| round % 4 != 0) {
                    *first = [1, 0xc3, 0x40][round as usize % 3];
                }
                // It does not matter if a full socket buffer drops the packet.
                let _ = socket.send_to(&bytes, to).await;
            }
        }
    }
    grows(node, "kvs_gossip_dropped_total", &[("reason", "unsealed")], 0).await;
    grows(node, "kvs_gossip_dropped_total", &[("reason", "oversized")], 0).await;
    node.logs(&["WARN", "dropped", "gossip datagrams"]).await;
    unharmed(&cluster).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn random_bytes_on_the_http_port_are_answered_or_dropped() {
    let cluster = pair().await;
    let node = &cluster.nodes[0];
    let before = node.client.metric("kvs_http_bad_connections_total", &[]).await;
    for round in 0..60_u64 {
        let mut stream = TcpStream::connect(node.http).await.expect("a connection");
        let size = [1, 10, 1000, 100_000][round as usize % 4];
        let mut bytes = noise(size, round).to_vec();
        if round % 3 == 0 {
            bytes.splice(0..0, b"GET /kv/a HTTP/1.1\r\nHost: localhost\r\n".iter().copied());
        }
        // The node may close the connection before the client has sent everything.
        let _ = stream.write_all(&bytes).await;
        let _ = stream.shutdown().await;
        let answer = raw::read_all(&mut stream).await;
        if !answer.is_empty() {
            let status = raw::parse(&answer).status;
            assert!((400..500).contains(&status), "{status}");
        }
    }
    grows(node, "kvs_http_bad_connections_total", &[], before).await;
    for bad in [
        "GET / HTTP/1.1\r\nConnection: close\r\n\r\n",
        "GET / HTTP/1.1\r\nHost: localhost\r\nHost: localhost\r\nConnection: close\r\n\r\n",
        "GET / HTTP/1.1\r\nContent-Length: x\r\n\r\n",
        "GET / HTTP/1.1\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n",
        "PUT /kv/a HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
        &(raw::head("PUT", "/kv/a", &["Transfer-Encoding: chunked"]) + "5\r\nab\r\n0\r\n\r\n"),
        "\r\n\r\n\r\nxx\r\n\r\n",
        &format!("GET /{} HTTP/1.1\r\n\r\n", "a".repeat(100_000)),
        &format!("GET / HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(1000)),
    ] {
        let answer = raw::exchange(node.http, bad.as_bytes()).await;
        assert!([400, 414, 431].contains(&answer.status), "{bad:.60}: {}", answer.status);
    }
    // Request smuggling: chunked encoding wins, and trailing bytes must not become a request.
    let smuggled = "PUT /kv/half HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\n\
                    Transfer-Encoding: chunked\r\n\r\n0\r\n\r\nGET /kv/before HTTP/1.1\r\n\
                    Host: localhost\r\n\r\n";
    let answer = raw::exchange(node.http, smuggled.as_bytes()).await;
    assert!(!answer.text().contains("HTTP/1.1") && !answer.text().contains("kept"), "{answer:?}");
    assert!(answer.header("connection").is_some_and(|value| value.ends_with("close")));
    node.client.delete("/kv/half").await;
    // The client disconnects halfway through a request.
    let body = raw::head("PUT", "/kv/half", &["Content-Length: 10"]) + "12345";
    for half in [body.as_str(), "PUT /kv/half HTT"] {
        let mut stream = TcpStream::connect(node.http).await.expect("a connection");
        stream.write_all(half.as_bytes()).await.expect("it takes it");
        drop(stream);
    }
    node.client.get("/kv/half").await.refused(404, "key_not_found");
    unharmed(&cluster).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn nodes_drop_gossip_under_another_key_and_its_sender_does_not_join() {
    let cluster = pair().await;
    let node = &cluster.nodes[0];
    let others = Testbed::clustered();
    let stranger = others.node("n2", &[node]).await;
    grows(node, "kvs_gossip_dropped_total", &[("reason", "unsealed")], 0).await;
    node.logs(&["WARN", "sealed with another gossip key", "gossip.key_file"]).await;
    stranger.client.put("/kv/strange", "x").await;
    for (node, members) in [(&stranger, 1), (node, 2)] {
        let shown = node.client.cluster().await["members"].as_array().map(Vec::len);
        assert_eq!(shown, Some(members), "they do not know each other");
    }
    unharmed(&cluster).await;
    node.client.get("/kv/strange").await.refused(404, "key_not_found");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_with_a_certificate_of_another_authority_gets_and_gives_nothing() {
    let cluster = pair().await;
    // The empty node must not wait for members that reject it.
    let others = Testbed::clustered().set("sync.serve_alone", true);
    std::fs::copy(cluster.testbed.file("secret"), others.file("secret")).expect("a copied secret");
    let node = &cluster.nodes[0];
    let mut stranger = others.node("n3", &[node]).await;
    // It has the cluster's gossip key, so the nodes can see each other.
    stranger.shows(&node.id, "alive").await;
    for node in &cluster.nodes {
        grows(node, "kvs_peer_refused_total", &[("reason", "tls")], 0).await;
        node.logs(&["WARN", "refused", "certificate", "kvs cert node"]).await;
    }
    eventually(SOON, "it stops waiting for data", async || {
        let status = stranger.client.put("/kv/strange", "x").await.status;
        ensure(status == 201, || status.to_string())
    })
    .await;
    stranger.client.get("/kv/before").await.refused(404, "key_not_found");
    let answer = stranger.client.post("/cluster/sync", "").await.expect(200).json();
    let peers = answer["peers"].as_array().expect("peers");
    assert_eq!(peers.len(), 2);
    assert!(peers.iter().all(|peer| !text(&peer["error"]).is_empty()), "{answer}");
    assert!(stranger.client.cluster().await["converged"].is_null(), "it knows of no report");
    stranger.stop().await;
    for node in &cluster.nodes {
        node.client.get("/kv/strange").await.refused(404, "key_not_found");
        node.shows(&stranger.id, "stopped").await;
        assert_eq!(node.client.get("/kv/before").await.expect(200).text(), "kept");
    }
    cluster.converged().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_peer_without_a_good_certificate_or_hello_is_refused_by_name() {
    let cluster = pair().await;
    let (node, testbed) = (&cluster.nodes[0], &cluster.testbed);
    // A certificate from another CA fails the handshake.
    let others = Testbed::clustered();
    let before = refused(node, "tls").await;
    // With TLS 1.3 the dialer may finish before the other side has verified its certificate.
    match Peer::dial(&others, "n9", node).await {
        Err(reason) => assert!(!reason.is_empty()),
        Ok(_) => panic!("the certificate of n1 is not one of that authority"),
    }
    let trusting = Testbed::clustered();
    trusting.certify("n9");
    std::fs::copy(testbed.file("ca.pem"), trusting.file("ca.pem")).expect("its authority");
    if let Ok(peer) = Peer::dial_certified_by(&trusting, "n9", node).await {
        assert!(peer.first_stream(&secret(testbed), &framed(b"x")).await.is_none());
        peer.closed().await;
    }
    grows(node, "kvs_peer_refused_total", &[("reason", "tls")], before).await;
    // The certificate and secret are valid, but the hello is not.
    for (bytes, reason) in [
        (framed(b""), "malformed"),
        (framed(b"\x01nonsense"), "malformed"),
        (framed(&[9; 100]), "malformed"),
        (vec![5, 0, 0, 0, 5, 0, 0, 0, 1], "malformed"),
        (vec![], "malformed"),
        (vec![0xff; 8], "oversized"),
        (framed(&[1; 5000]), "oversized"),
    ] {
        let before = refused(node, reason).await;
        let peer = Peer::dial(testbed, "n9", node).await.expect("the certificate is good");
        assert!(peer.first_stream(&secret(testbed), &bytes).await.is_none(), "{bytes:?}");
        assert!(peer.closed().await.contains("hello"), "the reason is told");
        grows(node, "kvs_peer_refused_total", &[("reason", reason)], before).await;
    }
    // The peer claims a name that is not in its certificate.
    let before = refused(node, "name").await;
    let peer = Peer::dial(testbed, "n9", node).await.expect("the certificate is good");
    assert!(peer.says_hello(&secret(testbed), "n2").await.is_none());
    assert!(peer.closed().await.contains("n2"));
    grows(node, "kvs_peer_refused_total", &[("reason", "name")], before).await;
    unharmed(&cluster).await;
}

/// The attacker has a node's certificate and key, but not the secret file.
#[tokio::test]
#[ignore = "slow"]
async fn a_stolen_certificate_alone_tells_and_changes_nothing() {
    let cluster = pair().await;
    let (node, testbed) = (&cluster.nodes[0], &cluster.testbed);
    let fingerprint = node.client.fingerprint().await;
    let began = Instant::now();
    let wrong = Testbed::clustered();
    let push = push(vec![record("stolen", b"x")]);
    let hello = Peer::dial(testbed, "n9", node).await.expect("the certificate is good");
    let hello = hello.proof(&secret(&wrong));
    let attempts = [
        Vec::new(),
        framed(b""),
        noise(5000, 1).to_vec(),
        [&hello, &*framed(&wire::encode(&push))].concat(),
        [&[1], &*framed(&wire::encode(&push))].concat(),
    ];
    for round in 0..1000_usize {
        let peer =
            Peer::dial_certified_by(testbed, "n9", node).await.expect("the certificate is good");
        let attempt = match round % 6 {
            5 => [&peer.proof(&secret(&wrong)), &*framed(&wire::encode(&push))].concat(),
            other => attempts[other].clone(),
        };
        let came = peer.pesters(&attempt).await;
        assert!(came.is_empty(), "{round}: {came:?}");
    }
    // The node counts a refusal after it has closed the connection, and a stall makes it a timeout.
    eventually(SOON, "every refusal is counted", async || {
        let counts = [refused(node, "secret").await, refused(node, "timeout").await];
        ensure(counts[0] + counts[1] >= 1000 && (900..=1000).contains(&counts[0]), || {
            format!("{counts:?}")
        })
    })
    .await;
    node.logs(&["WARN", "refused", "n9", "gossip.key_file"]).await;
    let lines = node.log().lines().filter(|line| line.contains("refused")).count();
    // The limit is ten lines per ten seconds, plus a summary.
    assert!(lines as u64 <= 11 * (began.elapsed().as_secs() / 10 + 2), "{lines} lines of the log");
    assert_eq!(node.client.fingerprint().await, fingerprint);
    node.client.get("/kv/stolen").await.refused(404, "key_not_found");
    unharmed(&cluster).await;
}

fn has_failed(answers: &[Response]) -> bool {
    matches!(answers.last(), Some(Response::Failed(_)))
}

#[tokio::test]
#[ignore = "slow"]
async fn a_context_that_never_ends_takes_a_bounded_share_of_memory() {
    let cluster = pair().await;
    let node = &cluster.nodes[0];
    let peer = Peer::connect(&cluster.testbed, "n9", node).await;
    let before = node.memory_peak();
    let piece = |n: u64| (n << 32..).map(|actor| Run::up_to(Dot::new(actor, 1))).take(RUNS_MAX);
    let pieces = (0..1_000).map(|n| Request::Runs(piece(n).collect()));
    let answers = peer.says(opening(Timestamp::ZERO).into_iter().chain(pieces)).await;
    assert!(answers.len() > 10 && has_failed(&answers), "{:?}", answers.last());
    let grown = node.memory_peak_above(before);
    // The context budget is about 110 MiB. Keeping all these runs would take 800 MiB.
    assert!(grown < 150 << 20, "{} MiB", grown >> 20);
    unharmed(&cluster).await;
}

/// No peer message may prevent a node from restarting or exhaust its timestamps.
#[tokio::test]
#[ignore = "slow"]
async fn a_node_starts_and_writes_again_whatever_a_peer_has_told_it() {
    let mut cluster = pair().await;
    let peer = Peer::connect(&cluster.testbed, "n9", &cluster.nodes[0]).await;
    let session = |high_water| {
        let (first, last) = (Dot::new(0, 1), Dot::new(u64::MAX, u64::MAX));
        opening(high_water).into_iter().chain([
            Request::Runs(vec![
                Run::up_to(Dot::new(0, u64::MAX)),
                Run(last, last),
                Run(last, first),
            ]),
            Request::Begin { summary: summary(), root: Sum::default() },
            Request::End { summary: summary() },
        ])
    };
    assert!(has_failed(&peer.says(session(Timestamp::MAX)).await));
    let answers = peer.says(session(Timestamp::ZERO)).await;
    assert!(matches!(answers.last(), Some(Response::Ended(_))));
    let mut last = record("last", b"x");
    last.header.version.timestamp = Timestamp::MAX;
    assert_eq!(peer.send_push(&push(vec![last])).await, None);
    cluster.synced().await;
    for at in 0..2 {
        cluster.replace(at, Node::kill_and_restart).await;
    }
    unharmed(&cluster).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn frames_that_are_cut_or_too_long_end_their_stream_and_nothing_else() {
    let cluster = pair().await;
    let (node, testbed) = (&cluster.nodes[0], &cluster.testbed);
    let peer = Peer::connect(testbed, "n9", node).await;
    let whole = framed(&wire::encode(&push(vec![record("cut", b"x")])));
    for kind in ["push", "session"] {
        let open = async || match kind {
            "push" => peer.open_push().await,
            _ => peer.open_session().await,
        };
        // Truncate inside the length prefix and inside the frame, then try a reset.
        for cut in [1, 7, 8, 9, whole.len() - 1] {
            let before = refused(node, "malformed").await;
            let (mut to, _from) = open().await;
            to.write_all(&whole[..cut]).await.expect("it takes it");
            to.finish().expect("the stream is open");
            grows(node, "kvs_peer_refused_total", &[("reason", "malformed")], before).await;
        }
        let before = refused(node, "oversized").await;
        let (mut to, _from) = open().await;
        to.write_all(&[0xff; 8]).await.expect("it takes it");
        grows(node, "kvs_peer_refused_total", &[("reason", "oversized")], before).await;
        let (mut to, _from) = open().await;
        let too_long = u32::try_from((17 << 20) + 1).expect("a u32");
        to.write_all(&[1, 0, 0, 0]).await.expect("it takes it");
        to.write_all(&too_long.to_le_bytes()).await.expect("it takes it");
        grows(node, "kvs_peer_refused_total", &[("reason", "oversized")], before + 1).await;
        // Frames that do not decode to a message.
        for bytes in [&b""[..], b"\x09", &[1; 300]] {
            let before = refused(node, "malformed").await;
            let (mut to, _from) = open().await;
            to.write_all(&framed(bytes)).await.expect("it takes it");
            grows(node, "kvs_peer_refused_total", &[("reason", "malformed")], before).await;
        }
    }
    // A stream of an unknown kind.
    for bytes in [vec![9], vec![0], vec![]] {
        let before = refused(node, "malformed").await;
        let (mut to, _from) = peer.open_with(&bytes).await;
        // The node may have stopped the stream already.
        let _ = to.finish();
        grows(node, "kvs_peer_refused_total", &[("reason", "malformed")], before).await;
    }
    assert!(peer.is_open(), "other streams of the connection go on");
    peer.push(vec![record("cut", b"x")]).await;
    eventually(SOON, "a good record still gets in", async || {
        let status = node.client.get("/kv/cut").await.status;
        ensure(status == 200, || status.to_string())
    })
    .await;
    node.client.delete("/kv/cut").await.expect(200);
    unharmed(&cluster).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn the_node_refuses_a_small_frame_that_unpacks_to_too_much() {
    let cluster = pair().await;
    let (node, testbed) = (&cluster.nodes[0], &cluster.testbed);
    let peer = Peer::connect(testbed, "n9", node).await;
    let bomb = zstd::bulk::compress(&vec![0; 512 << 20], 3).expect("zstd");
    let head = [bomb.len(), 17 << 20].map(|n| u32::try_from(n).expect("short").to_le_bytes());
    let frame = [head.as_flattened(), &bomb].concat();
    let before = (refused(node, "malformed").await, node.memory_peak());
    for _ in 0..4 {
        let (mut to, _from) = peer.open_push().await;
        to.write_all(&frame).await.expect("it takes it");
    }
    grows(node, "kvs_peer_refused_total", &[("reason", "malformed")], before.0 + 3).await;
    let grown = node.memory_peak_above(before.1);
    assert!(grown < 100 << 20, "{} MiB for frames of {} bytes", grown >> 20, frame.len());
    unharmed(&cluster).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn frames_that_never_end_take_a_bounded_share_of_memory() {
    let cluster = pair().await;
    let (node, testbed) = (&cluster.nodes[0], &cluster.testbed);
    let peers =
        [Peer::connect(testbed, "n9", node).await, Peer::connect(testbed, "n9", node).await];
    let longest = u32::try_from(17 << 20).expect("short").to_le_bytes();
    let half = [&longest[..], &longest, &noise(16 << 20, 1)].concat();
    let before = node.memory_peak();
    let mut streams = tokio::task::JoinSet::new();
    for at in 0..8 {
        let ((mut to, from), half) = (peers[at % 2].open_push().await, half.clone());
        streams.spawn(async move {
            // This blocks once the node stops reading.
            let _ = tokio::time::timeout(SOON / 4, to.write_all(&half)).await;
            (to, from)
        });
    }
    let held = streams.join_all().await;
    let grown = node.memory_peak_above(before);
    assert!(grown < 100 << 20, "{} MiB", grown >> 20);
    // Other peers are still served.
    cluster.nodes[1].client.put("/kv/large", noise(8 << 20, 2)).await.expect(201);
    eventually(SOON, "a large value gets through", async || {
        let status = node.client.get("/kv/large").await.status;
        ensure(status == 200, || status.to_string())
    })
    .await;
    drop(held);
    node.client.delete("/kv/large").await.expect(200);
    unharmed(&cluster).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn the_node_refuses_a_record_whose_bytes_do_not_match_its_header() {
    let cluster = pair().await;
    let (node, testbed) = (&cluster.nodes[0], &cluster.testbed);
    let peer = Peer::connect(testbed, "n9", node).await;
    let forged = || {
        let good = record("forged/value", b"good");
        let body = |body: &'static [u8]| WireRecord { body: body.into(), ..good.clone() };
        let tombstone = Header { content: Content::Tombstone, ..good.header.clone() };
        [body(b"evil"), body(b""), body(b"goodx"), WireRecord { header: tombstone, ..good.clone() }]
    };
    let fingerprint = node.client.fingerprint().await;
    for forged in forged() {
        let before = refused(node, "malformed").await;
        peer.push(vec![record("forged/beside", b"x"), forged]).await;
        grows(node, "kvs_peer_refused_total", &[("reason", "malformed")], before).await;
    }
    for forged in forged() {
        let before = refused(node, "malformed").await;
        let begin = Request::Begin { summary: summary(), root: Sum::default() };
        let answers = peer.ask(&[begin, Request::Records(vec![forged])]).await;
        assert!(matches!(answers[0], Response::Begun { .. }));
        assert!(matches!(&answers[1], Response::Failed(why) if why.contains("forged/value")));
        grows(node, "kvs_peer_refused_total", &[("reason", "malformed")], before).await;
    }
    node.logs(&["WARN", "forged/value", "does not match its hash"]).await;
    assert_eq!(node.client.fingerprint().await, fingerprint);
    for node in &cluster.nodes {
        assert!(node.client.get("/scan/forged").await.json()["items"] == serde_json::json!([]));
    }
    unharmed(&cluster).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_peer_whose_clock_is_far_ahead_gets_no_record_in_and_drags_no_timestamp() {
    let cluster = pair().await;
    let node = &cluster.nodes[0];
    let peer = Peer::connect(&cluster.testbed, "n9", node).await;
    let push_at = async |key, now| {
        let mut record = pushed(record(key, b"x"));
        record.header.version.timestamp = now;
        peer.send_push(&Push::Records { now, records: vec![record] }).await
    };
    let [near, far] = [50, 600].map(|s| Clock::system().now().plus(Duration::from_secs(s)));
    assert_eq!(push_at("near", near).await, Some(PushAnswer::Durable));
    assert_eq!(push_at("far", far).await, Some(PushAnswer::NotStored));
    assert_eq!(node.client.metric("kvs_pushes_untaken_total", &[]).await, 1);
    let [_, sums] = opening(far);
    let answers = peer.says([Request::Open(far), sums]).await;
    assert_eq!(answers.last(), Some(&Response::WrongClock));
    // The new timestamp is just above the latest one that the node accepted.
    let written = node.client.put("/kv/far", "y").await.expect(201).timestamp();
    assert!((1..=100_000).contains(&(written - near.micros())), "{written}");
    cluster.converged().await;
}

fn summary() -> StoreSummary {
    StoreSummary {
        fingerprint: [7; 32],
        records: 1,
        now: Clock::system().now(),
        ..StoreSummary::default()
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_session_with_senseless_requests_is_answered_or_ended() {
    let cluster = pair().await;
    let (node, testbed) = (&cluster.nodes[0], &cluster.testbed);
    for n in 0..300 {
        node.client.put(&format!("/kv/many/{n}"), "x").await.expect(201);
    }
    let peer = Peer::connect(testbed, "n9", node).await;
    let range = |from: &'static [u8], to: Option<&'static [u8]>| Range {
        from: from.into(),
        to: to.map(Into::into),
    };
    let ranges = [
        range(b"z", Some(b"a")),
        range(b"many/1", Some(b"many/1")),
        range(b"\xff\xfe", Some(b"\xff")),
        range(b"\0", None),
        range(b"", Some(b"")),
        range(b"", None),
    ];
    for range in &ranges {
        for level in [0, 1, 200, 255] {
            let answers = peer.ask(&[Request::Cut(vec![(range.clone(), level)])]).await;
            assert!(
                matches!(answers[0], Response::Subranges(_) | Response::Failed(_)),
                "{range:?}"
            );
        }
        for mode in [WantedMode::Only, WantedMode::AllBut] {
            let ids = vec![kvs_core::proto::merkle::ShortId::default(); 1000];
            let wanted = Wanted { range: range.clone(), ids, mode };
            let answers = peer.ask(&[Request::Want(vec![wanted.clone(), wanted])]).await;
            assert!(matches!(answers[0], Response::Records(_) | Response::Failed(_)), "{range:?}");
        }
    }
    let before = refused(node, "malformed").await;
    let many = Request::Cut(vec![(ranges[5].clone(), 1); 100_000]);
    assert!(matches!(peer.ask(&[many]).await[0], Response::Failed(_)));
    grows(node, "kvs_peer_refused_total", &[("reason", "malformed")], before).await;
    // End a session and send a comparison without opening one first.
    let end = Request::End { summary: summary() };
    assert!(matches!(peer.ask(std::slice::from_ref(&end)).await[..], [Response::Failed(_)]));
    assert!(has_failed(&peer.says([end]).await));
    for n in 0..300 {
        node.client.delete(&format!("/kv/many/{n}")).await.expect(200);
    }
    unharmed(&cluster).await;
}

/// Each invalid response aborts that session without affecting other members.
#[tokio::test]
#[ignore = "slow"]
async fn a_session_ends_when_a_member_lies() {
    // The cluster converges only once it has noticed that the impostor is gone.
    let cluster = pair_on(Testbed::clustered().detecting_failures()).await;
    let (node, testbed) = (&cluster.nodes[0], &cluster.testbed);
    let turn = AtomicUsize::new(0);
    let lies = move |request: Request| {
        let mut root = Sum::default();
        root.count = 1000;
        if matches!(request, Request::Begin { .. }) {
            let begun = Response::Begun { summary: summary(), root };
            return Some(wire::encode(&begun));
        }
        let mut forged = record("forged/lie", b"good");
        forged.body = b"evil"[..].into();
        let batch = |records, unknown| RecordBatch { records, unknown, ..RecordBatch::default() };
        let child = BlockSummary { short: 1, count: u64::MAX, low: [7; 16] };
        let children =
            |level, count| CutRange::Children { level, children: vec![child.clone(); count] };
        let lie = match turn.fetch_add(1, Ordering::SeqCst) % 9 {
            0 => Response::Subranges(Vec::new()),
            1 => Response::Subranges(vec![children(0, 1)]),
            2 => Response::Subranges(vec![children(255, 5000)]),
            3 => Response::Records(vec![batch(vec![forged], Vec::new())]),
            4 => Response::Records(vec![batch(Vec::new(), vec![u32::MAX]); 3]),
            5 => Response::Stored,
            6 => Response::Ended(summary()),
            7 => Response::Failed("\u{1b}[31m\nno".repeat(1000)),
            _ => return Some(noise(3000, 1).to_vec()),
        };
        Some(wire::encode(&lie))
    };
    let before = refused(node, "malformed").await;
    let liar = Impostor::join(testbed, "n9", node, lies).await;
    node.shows(&liar.id, "alive").await;
    grows(node, "kvs_peer_refused_total", &[("reason", "malformed")], before + 6).await;
    eventually(SOON, "its fingerprint differs", async || {
        let shown = node.client.cluster().await;
        ensure(shown["converged"] == false, || shown.to_string())
    })
    .await;
    // None of its records were accepted, and other sessions still work.
    node.client.put("/kv/meanwhile", "x").await.expect(201);
    let other = &cluster.nodes[1];
    eventually(SOON, "the honest two go on", async || {
        let status = other.client.get("/kv/meanwhile").await.status;
        ensure(status == 200, || status.to_string())
    })
    .await;
    assert_eq!(node.client.fingerprint().await, other.client.fingerprint().await);
    node.client.get("/kv/forged/lie").await.refused(404, "key_not_found");
    drop(liar);
    cluster.converged().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_session_with_a_silent_member_times_out() {
    // The cluster converges only once it has noticed that the impostor is gone.
    let cluster = pair_on(Testbed::clustered().detecting_failures()).await;
    let (node, testbed) = (&cluster.nodes[0], &cluster.testbed);
    let failed = [("side", "pull"), ("outcome", "failed")];
    let before = node.client.metric("kvs_sync_sessions_total", &failed).await;
    let silent = Impostor::join(testbed, "n9", node, |_| None).await;
    node.shows(&silent.id, "alive").await;
    grows(node, "kvs_sync_sessions_total", &failed, before).await;
    drop(silent);
    unharmed(&cluster).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_repeated_or_altered_sealed_datagram_does_no_harm() {
    let cluster = pair().await;
    let node = &cluster.nodes[0];
    // This socket poses as the seed of a new node and receives its discovery ping.
    let middle = UdpSocket::bind("127.0.0.1:0").await.expect("a socket");
    let mut place = cluster.testbed.place("n3", &[]);
    let here = middle.local_addr().expect("an address").to_string();
    place.set("gossip.seeds", toml::Value::Array(vec![here.into()]));
    let mut third = place.start().await;
    let mut buffer = [0; 2048];
    let receiving = middle.recv_from(&mut buffer);
    let (length, pinger) =
        tokio::time::timeout(SOON, receiving).await.expect("a discovery ping").unwrap();
    let sealed = &buffer[..length];
    let to: SocketAddr = node.gossip.expect("clustered");
    let before = node.client.metric("kvs_gossip_dropped_total", &[]).await;
    for at in 0..length {
        let mut changed = sealed.to_vec();
        changed[at] ^= 1 << (at % 8);
        middle.send_to(&changed, to).await.expect("sent");
    }
    let drops = before + length as u64 / 2;
    grows(node, "kvs_gossip_dropped_total", &[("reason", "unsealed")], drops).await;
    assert!(node.member(&third.id).await.is_none(), "no changed one was heard");
    // However often the unmodified datagram is replayed, it gets one answer that is no larger.
    let victim = UdpSocket::bind("127.0.0.1:0").await.expect("a socket");
    let received = [("direction", "received")];
    let mut answer = [0; 2048];
    let answered = eventually(SOON, "the discovery ping is answered", async || {
        victim.send_to(sealed, to).await.expect("sent");
        victim.try_recv(&mut answer).map_err(|error| error.to_string())
    });
    let answered = answered.await;
    assert!(answered <= length, "{answered} bytes for {length}");
    let before = node.client.metric("kvs_gossip_datagrams_total", &received).await;
    for _ in 0..50 {
        victim.send_to(sealed, to).await.expect("sent");
    }
    grows(node, "kvs_gossip_datagrams_total", &received, before + 49).await;
    assert!(victim.try_recv(&mut [0; 2048]).is_err(), "a replay was answered");
    assert!(node.member(&third.id).await.is_none(), "a discovery ping makes nobody a member");
    // The answer lets the new node join, wherever it comes from.
    victim.send_to(&answer[..answered], pinger).await.expect("sent");
    node.shows(&third.id, "alive").await;
    crate::support::cluster::converged(&[node, &cluster.nodes[1], &third], SOON).await;
    third.stop().await;
    node.shows(&third.id, "stopped").await;
    for _ in 0..50 {
        victim.send_to(sealed, to).await.expect("sent");
    }
    cluster.converged().await;
    node.shows(&third.id, "stopped").await;
    assert_eq!(node.client.get("/kv/before").await.expect(200).text(), "kept");
}
