//! How `kvs lock` handles processes, signals, terminals and competing holders.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::commands::on;
use crate::support::command::{binary, clean, finish, in_terminal};
use crate::support::guarded::Guarded;
use crate::support::{Node, SOON, Testbed};

/// A shell with a child that runs for longer than any test waits.
const NESTED: &str = "ulimit -c 0; sh -c 'echo started; exec sleep 100'; true";

/// Like [`NESTED`], but the child leaves the process group and ignores SIGTERM.
const STRAY: &str = r#"setsid sh -c 'trap "" TERM; echo started; exec sleep 100'; true"#;

async fn lone_node() -> Node {
    Testbed::alone().node("n1", &[]).await
}

/// Runs `script` under the lock `key` and waits for its first line of output.
async fn hold(node: &Node, key: &str, ttl: &str, script: &str) -> Child {
    // The test runner may have been started with some signals ignored.
    let mut command = Command::from(clean("env"));
    command.arg("--default-signal").arg(binary());
    command.args(["--url", node.url(), "lock", key, "--ttl", ttl, "--", "sh", "-c", script]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.as_mut().unwrap()).lines();
    assert_eq!(timeout(SOON, lines.next_line()).await.unwrap().unwrap().unwrap(), "started");
    child
}

/// Returns the exit status and messages once every process that inherited the pipes has exited.
async fn ended(child: Child) -> (Option<i32>, String) {
    let output = timeout(SOON, child.wait_with_output()).await.expect("the group ends").unwrap();
    let interrupted = (output.status.signal() == Some(Signal::INT.as_raw())).then_some(130);
    (output.status.code().or(interrupted), String::from_utf8(output.stderr).unwrap())
}

#[tokio::test]
async fn signals_end_the_whole_group() {
    let node = lone_node().await;
    for signal in [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT, Signal::USR1, Signal::KILL]
    {
        let child = hold(&node, "l", "5m", NESTED).await;
        let pid = Pid::from_raw(child.id().unwrap().try_into().unwrap()).unwrap();
        kill_process(pid, signal).unwrap();
        let (code, _) = ended(child).await;
        if signal != Signal::KILL {
            assert_eq!(code, Some(128 + signal.as_raw()));
            node.client.get("/kv/l").await.expect(404);
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn losing_the_lock_kills_a_group_that_ignores_sigterm() {
    let node = lone_node().await;
    let child = hold(&node, "l", "9s", &format!("trap '' TERM; {NESTED}")).await;
    node.client.put("/kv/l", "mine").await;
    let (code, message) = ended(child).await;
    assert!(code == Some(1) && message.contains("was lost"), "{code:?}: {message}");
}

#[tokio::test]
async fn the_lock_is_held_until_the_group_is_empty() {
    let node = lone_node().await;
    let kvs = format!("{} --url {}", binary().display(), node.url());
    let script = format!("({kvs} wait l --absent --for 300ms; echo $?) & exit 7");
    assert_eq!(
        on(&node, &["lock", "l", "--ttl", "5m", "--", "sh", "-c", &script]).expect(7).text(),
        "1\n"
    );
    on(&node, &["lock", "strong/l", "--ttl", "5m", "--", "/no/program"])
        .failed(2, &["cannot run /no/program"]);
    node.client.get("/kv/strong/l").await.expect(404);
    assert!(
        on(&node, &["lock", "l", "--ttl", "5m", "--", "true"])
            .expect(0)
            .err
            .contains("one node decides")
    );
}

#[tokio::test]
async fn a_holder_on_another_node_is_reported_even_before_the_first_renewal() {
    let cluster = Testbed::clustered().cluster(2).await;
    let mut child = hold(&cluster.nodes[0], "l", "5m", "echo started; cat").await;
    cluster.nodes[1].client.put("/kv/l", "theirs").await;
    cluster.nodes[0].reads("/kv/l", "theirs").await;
    drop(child.stdin.take());
    let (code, message) = ended(child).await;
    assert!(code == Some(1) && message.contains("another client"), "{code:?}: {message}");
}

#[tokio::test]
async fn a_token_that_may_only_swap_or_only_write_can_hold_a_lock() {
    let guarded = Guarded::new().await;
    for key in ["l", "strong/l"] {
        // Each run also shows that the one before has released the lock.
        for scopes in [&["read:", "cas:"][..], &["cas:"], &["write:"], &["read:", "write:"]] {
            let token = guarded.token(scopes, "1h");
            let lock = ["lock", key, "--token", &token, "--ttl", "5m", "--wait", "1s"];
            on(&guarded.node, &[&lock[..], &["--", "sh", "-c", "exit 7"]].concat()).expect(7);
        }
    }
}

#[tokio::test]
async fn the_command_and_a_library_exclude_each_other() {
    let node = lone_node().await;
    let take = r#"{"expected":{"absent":true},"text":"another","ttl":"1h"}"#;
    let mut child = hold(&node, "strong/l", "5m", "echo started; cat").await;
    node.client.post("/cas/strong/l", take).await.expect(412);
    drop(child.stdin.take());
    assert_eq!(ended(child).await.0, Some(0));
    node.client.post("/cas/strong/l", take).await.expect(200);
    on(&node, &["lock", "strong/l", "--wait", "100ms", "--", "true"]).expect(1);
}

#[tokio::test]
async fn the_command_can_read_the_terminal_and_gives_it_back() {
    let node = lone_node().await;
    let lock = "$KVS lock strong/l --ttl 5m -- sh -c 'read a </dev/tty; echo got $a'";
    // Like `top`, this one stops itself until it is in the foreground.
    let polite = "$KVS lock strong/l --ttl 5m -- sh -c 'kill -STOP $$' | cat";
    let script = format!("{polite}; {lock}; {lock} </dev/null | cat; read a; echo got $a");
    let shown = finish(in_terminal(node.url(), &script), b"1\n2\n3\n").expect(0).text();
    assert!(shown.ends_with("got 1\r\ngot 2\r\ngot 3\r\n"), "{shown}");
}

#[tokio::test]
async fn ctrl_z_does_not_suspend_the_holder() {
    let node = lone_node().await;
    let script = "set -m; $KVS lock strong/l --ttl 5m -- sh -c 'echo; read a; exit $a'; exit $?";
    let mut command = Command::from(in_terminal(node.url(), script));
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdout.as_mut().unwrap().read_u8().await.unwrap();
    let mut keyboard = child.stdin.take().unwrap();
    keyboard.write_all(b"\x1a7\n").await.unwrap();
    assert_eq!(ended(child).await.0, Some(7));
}

#[tokio::test]
async fn ctrl_c_stops_a_calling_script_after_the_release() {
    let node = lone_node().await;
    let script = "exec env --default-signal bash -c \
                  '$KVS lock strong/l --ttl 5m -- sh -c \"$JOB\"; exit 7'";
    let mut command = Command::from(in_terminal(node.url(), script));
    // Ctrl-C has to reach both the command and a child outside its group.
    command.env("JOB", "exec setsid --wait sh -c 'echo; exec sleep 100'");
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdout.as_mut().unwrap().read_u8().await.unwrap();
    let mut keyboard = child.stdin.take().unwrap();
    keyboard.write_all(b"\x03").await.unwrap();
    assert_eq!(ended(child).await.0, Some(130));
    node.client.get("/kv/strong/l").await.expect(404);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_child_that_leaves_the_group_does_not_outlive_the_lock() {
    let node = lone_node().await;
    let kvs = format!("{} --url {}", binary().display(), node.url());
    let script = format!("{kvs} wait l --absent --for 300ms; echo $?");
    assert_eq!(
        on(&node, &["lock", "l", "--ttl", "5m", "--", "setsid", "sh", "-c", &script]).text(),
        "1\n"
    );
    let child = hold(&node, "l", "9s", STRAY).await;
    node.client.put("/kv/l", "mine").await;
    assert_eq!(ended(child).await.0, Some(1));
}

#[tokio::test]
async fn a_child_inherited_from_the_shell_is_not_awaited() {
    let node = lone_node().await;
    let script = "bash -c 'exec $KVS lock strong/l --ttl 5m -- true > >(cat)'";
    finish(in_terminal(node.url(), script), b"").expect(0);
}

#[tokio::test]
async fn the_terminal_is_returned_even_if_the_binary_is_gone() {
    let node = lone_node().await;
    let dir = tempfile::tempdir_in(Path::new(&binary()).parent().unwrap()).unwrap();
    let script = "ln $KVS $OLD; exec 3<$OLD; rm $OLD; \
                  /dev/fd/3 lock l --ttl 5m -- true && read a; exit $a";
    let mut command = in_terminal(node.url(), script);
    command.env("OLD", dir.path().join("kvs"));
    finish(command, b"7\n").expect(7);
}
