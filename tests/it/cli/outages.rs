//! What commands do while a node is catching up or down, and when their reader is slow.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Stdio;
use std::sync::mpsc;

use serde_json::{Value, json};

use crate::support::SOON;
use crate::support::command::{binary, clean, kvs};

/// No other test can be given this port.
const DEAD: &str = "http://127.0.0.1:1";
const HEADERS: &str = "Kvs-Node: 01a20695-77a2-7363-9f57-468ec2e1b55d\r\nConnection: close";

/// Starts a stand-in for a node, which calls `answer` with the number of earlier requests.
fn stand_in(mut answer: impl FnMut(usize, &TcpStream) + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    std::thread::spawn(move || {
        for (number, client) in listener.incoming().map_while(Result::ok).enumerate() {
            let mut head = BufReader::new(&client).lines().map_while(Result::ok);
            if head.any(|line| line.is_empty()) {
                answer(number, &client);
            }
        }
    });
    url
}

fn refuse(mut client: &TcpStream, status: u16, code: &str) {
    let body = json!({ "type": "", "title": "", "status": status, "code": code, "detail": "no" });
    let retry = if status == 503 && code != "read_only" { "Retry-After: 1\r\n" } else { "" };
    let _ = write!(client, "HTTP/1.1 {status} No\r\n{retry}{HEADERS}\r\n\r\n{body}");
}

#[test]
fn commands_wait_for_a_node_that_is_catching_up() {
    let dir = tempfile::tempdir().expect("a directory");
    let live = dir.path().join("live");
    let follow = ["follow", "app", live.to_str().expect("text"), "--once"];
    for command in [&["get", "a", "--wait", "10s"][..], &["export"], &follow] {
        let url = stand_in(|number, client| match number {
            0 => refuse(client, 503, "syncing"),
            _ => refuse(client, 403, "forbidden"),
        });
        kvs([&["--url", &url], command].concat()).failed(1, &["forbidden"]);
    }
}

#[test]
#[ignore = "slow"]
fn a_dead_host_does_not_get_the_blame_for_nodes_that_are_catching_up() {
    let [first, second] = [(); 2].map(|()| stand_in(|_, client| refuse(client, 503, "syncing")));
    let urls = format!("{first},{second},{DEAD}");
    let said = kvs(["--url", &urls, "-o", "json", "get", "a"]).failed(1, &[&first, &second, DEAD]);
    let error: Value = serde_json::from_str(&said.err).expect(&said.err);
    assert_eq!((&error["code"], &error["problem"]["status"]), (&json!("syncing"), &json!(503)));
}

#[test]
fn a_fault_that_needs_an_operator_is_reported_at_once() {
    for code in ["no_quorum", "storage_full"] {
        // A majority is usually lost because the other nodes are down.
        for dead in ["", DEAD] {
            let url = stand_in(move |number, client| match number {
                0 => refuse(client, 503, code),
                _ => refuse(client, 403, "forbidden"),
            });
            kvs(["--url", &format!("{dead},{url}"), "get", "strong/a"]).failed(1, &[code]);
        }
    }
}

#[test]
fn a_read_only_node_does_not_end_the_wait_for_another() {
    let read_only = stand_in(|_, client| refuse(client, 503, "read_only"));
    let restarting = stand_in(|number, client| match number {
        0 => refuse(client, 503, "shutting_down"),
        _ => refuse(client, 403, "forbidden"),
    });
    let urls = format!("{read_only},{restarting}");
    let said = kvs(["--url", &urls, "lock", "strong/l", "--", "true"]).expect(1).err;
    assert!(said.contains("forbidden"), "{said}");
}

#[test]
fn a_frozen_node_does_not_hold_up_the_wait_for_another() {
    let catching_up = stand_in(|number, client| match number {
        0 | 1 => refuse(client, 503, "syncing"),
        _ => refuse(client, 403, "forbidden"),
    });
    let frozen = TcpListener::bind("127.0.0.1:0").expect("a port");
    let urls = format!("{catching_up},http://{}", frozen.local_addr().expect("an address"));
    kvs(["--url", &urls, "del", "a"]).failed(1, &["forbidden"]);
}

/// A published port of a container does this until the node listens.
#[test]
fn a_wait_outlasts_a_first_connection_that_is_dropped() {
    let url = stand_in(|number, client| {
        if number > 0 {
            refuse(client, 403, "forbidden");
        }
    });
    kvs(["--url", &url, "wait", "a"]).failed(1, &["403"]);
}

#[test]
fn a_strong_put_waits_for_a_busy_node_while_it_looks_up_the_type() {
    let url = stand_in(|number, client| match number {
        0..4 => refuse(client, 503, "overloaded"),
        _ => refuse(client, 403, "forbidden"),
    });
    kvs(["--url", &url, "put", "strong/a", "1"]).failed(1, &["forbidden"]);
}

/// Another node would store the write a second time.
#[test]
fn the_retry_of_a_local_write_never_reaches_another_node() {
    let urls = format!("{DEAD},{}", stand_in(|_, client| refuse(client, 403, "forbidden")));
    let options = ["--url", &urls, "--uuid", "01a20695-77a2-7363-9f57-468ec2e1b55d"];
    for command in
        [&["put", "a", "1"][..], &["cas", "a", "1", "--expect-value", "0"], &["del", "a"]]
    {
        kvs([command, &options].concat()).failed(3, &["cannot reach"]);
    }
}

#[test]
fn commands_that_would_wait_forever_fail_if_no_node_is_running() {
    let urls = format!("{DEAD},http://127.0.0.2:1");
    for command in [&["watch"][..], &["wait", "a"], &["lock", "strong/l", "--", "true"]] {
        kvs([&["--url", &urls], command].concat()).failed(3, &["cannot reach"]);
    }
}

/// A node hangs up on a reader that stalls, and would then start the list again.
#[test]
fn a_watch_reads_the_current_values_without_waiting_for_its_reader() {
    // Far more than the buffers of a socket and a pipe can hold.
    const VALUES: usize = 400;
    let (sent, is_sent) = mpsc::channel();
    let url = stand_in(move |_, mut client| {
        let mut stream = format!("HTTP/1.1 200 OK\r\n{HEADERS}\r\n\r\n");
        let put = format!("event: put\nid: e-1\ndata: \"{}\"\n\n", "x".repeat(60_000));
        stream += "event: reset\nid: e-1\ndata: {}\n\n";
        stream += &put.repeat(VALUES);
        stream += "event: ready\nid: e-2\ndata: {}\n\nevent: delete\nid: e-3\ndata: {}\n\n";
        let _ = client.write_all(stream.as_bytes()).map(|()| sent.send(()));
    });
    let mut command = clean(binary());
    command.args(["--url", &url, "-o", "json", "watch"]).stderr(Stdio::null());
    let mut watch = command.stdout(Stdio::piped()).spawn().expect("kvs starts");
    let was_read = is_sent.recv_timeout(SOON).is_ok();
    let lines = BufReader::new(watch.stdout.take().expect("a pipe")).lines();
    let mut later = lines.map_while(Result::ok).skip_while(|line| !line.contains("ready")).skip(1);
    let change = later.next();
    watch.kill().expect("it runs");
    watch.wait().expect("it ends");
    assert!(was_read, "the watch has waited for its reader");
    assert!(change.is_some_and(|line| line.contains("delete")));
}
