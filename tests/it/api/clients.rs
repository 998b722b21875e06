//! Runs the examples in `deploy/clients` concurrently and checks that no update is lost.

use std::process::{Command, Stdio};

use crate::support::command::clean;
use crate::support::{Node, Site};

const TIMES: usize = 25;

/// Each example's runtime, the argument that detects it, and the command to run.
const LOOPS: [(&str, &str, &[&str]); 3] = [
    ("python3", "--version", &["python3", "deploy/clients/update.py"]),
    ("node", "--version", &["node", "deploy/clients/update.mjs"]),
    ("go", "version", &["go", "run", "deploy/clients/update.go"]),
];

fn is_there(program: &str, ask: &str) -> bool {
    let asked = Command::new(program).arg(ask).stdout(Stdio::null()).stderr(Stdio::null()).status();
    asked.is_ok_and(|status| status.success())
}

fn start(node: &Node, line: &[&str]) -> std::process::Child {
    let mut command = clean(line[0]);
    command.args(&line[1..]).args(["hits", &TIMES.to_string()]).env("KVS_URL", node.url());
    for name in ["HOME", "GOCACHE", "GOPATH"] {
        command.envs(std::env::var_os(name).map(|value| (name, value)));
    }
    command.spawn().expect("it starts")
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_in_several_languages_count_together() {
    let node = Site::alone().node("n1", &[]).await;
    let mut running = Vec::new();
    for (program, ask, line) in LOOPS {
        if is_there(program, ask) {
            running.extend([start(&node, line), start(&node, line)]);
        } else {
            println!("SKIPPED: the update loop {}, as there is no {program}", line[line.len() - 1]);
        }
    }
    let count = running.len();
    for mut child in running {
        assert!(child.wait().expect("it ends").success());
    }
    assert_eq!(node.client.get("/kv/hits").await.expect(200).text(), (count * TIMES).to_string());
}
