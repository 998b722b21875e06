//! Several requests on one connection, sent without waiting for the responses.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::{Answer, Node, Testbed, raw};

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

#[tokio::test]
async fn pipelined_requests_keep_their_order() {
    let node = Testbed::alone().node("n1", &[]).await;
    let pair = |n: usize| put("a", &[], &format!("{n:999}")) + &get("a", &[]);
    let answers = split(&exchange(&node, &(0..45).map(pair).collect::<String>()).await);
    let read = answers.chunks(2).map(|pair| pair[1].text().trim().parse().ok());
    assert!(read.eq((0..45).map(Some)), "{answers:?}");
}

/// Keeps sending writes until the node closes the connection, and returns the responses.
async fn write_until_closed(address: SocketAddr, client: usize) -> Vec<Answer> {
    let mut stream = TcpStream::connect(address).await.expect("a connection");
    let (mut reader, mut writer) = stream.split();
    let send = async {
        for n in 0.. {
            let request = put(&format!("{client}/{n}"), &[], "x");
            if writer.write_all(request.as_bytes()).await.is_err() {
                break;
            }
            tokio::task::yield_now().await;
        }
        std::future::pending::<()>().await;
    };
    let mut received = Vec::new();
    tokio::select! {
        biased;
        _ = reader.read_to_end(&mut received) => {}
        () = send => {}
    }
    split(&String::from_utf8(received).expect("a text"))
}

#[tokio::test]
async fn a_graceful_stop_answers_every_pipelined_write_that_it_stores() {
    const CLIENTS: usize = 8;
    let testbed = Testbed::alone();
    let mut node = testbed.node("n1", &[]).await;
    let address = node.http;
    let clients: Vec<_> =
        (0..CLIENTS).map(|number| tokio::spawn(write_until_closed(address, number))).collect();
    for client in 0..CLIENTS {
        node.reads(&format!("/kv/{client}/10"), "x").await;
    }
    node.stop().await;
    let node = node.restart().await;
    for (client, answers) in clients.into_iter().enumerate() {
        let answers = answers.await.expect("the client does not panic");
        let answered = answers.iter().filter(|answer| answer.status == 201).count();
        node.client.get(&format!("/kv/{client}/{}", answered - 1)).await.expect(200);
        node.client.get(&format!("/kv/{client}/{answered}")).await.expect(404);
    }
}

#[tokio::test]
async fn a_body_is_never_taken_for_a_request() {
    let node = Testbed::alone().node("n1", &[]).await;
    let hidden = put("smuggled", &[], "x");
    let chunked = format!(
        "PUT /kv/a HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n\
         {:x}\r\n{hidden}\r\n0\r\n\r\n",
        hidden.len()
    );
    node.client.put("/kv/a", "x").await.expect(201);
    for request in [put("a", &[], &hidden), chunked] {
        for cut in [5, 30, request.find(&hidden).expect("it is there")] {
            let mut stream = TcpStream::connect(node.http).await.expect("a connection");
            raw::ask_on(&mut stream, &(get("a", &[]) + &request[..cut])).await.expect(200);
            assert_eq!(raw::ask_on(&mut stream, &request[cut..]).await.json()["key"], "a");
            assert_eq!(raw::ask_on(&mut stream, &get("a", &[])).await.text(), hidden);
        }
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
