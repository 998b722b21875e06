//! Runs the examples in `deploy/clients` concurrently and checks that no update is lost.

use std::process::{Command, Stdio};

use crate::support::command::clean;
use crate::support::{Site, skip};

const TIMES: usize = 25;

/// Each example's runtime, a command that succeeds if it is usable, and the command to run.
const LOOPS: [(&str, &[&str], &[&str]); 3] = [
    ("Python 3.6", &["python3", "-c", "f''"], &["python3", "deploy/clients/update.py"]),
    ("Node 18", &["node", "-e", "fetch"], &["node", "deploy/clients/update.mjs"]),
    ("Go", &["go", "list", "net/http"], &["go", "run", "deploy/clients/update.go"]),
];

fn command(line: &[&str]) -> Command {
    let mut command = clean(line[0]);
    command.args(&line[1..]);
    for name in ["HOME", "GOCACHE", "GOPATH", "GOROOT"] {
        command.envs(std::env::var_os(name).map(|value| (name, value)));
    }
    command
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_in_several_languages_count_together() {
    let node = Site::alone().node("n1", &[]).await;
    let mut running = Vec::new();
    for (runtime, probe, line) in LOOPS {
        let probed = command(probe).stdout(Stdio::null()).stderr(Stdio::null()).status();
        if !probed.is_ok_and(|status| status.success()) {
            skip(&format!("{} needs {runtime}", line[line.len() - 1]));
            continue;
        }
        let mut client = command(line);
        client.args(["hits", &TIMES.to_string()]).env("KVS_URL", node.url());
        for _ in 0..2 {
            running.push(client.spawn().expect("it starts"));
        }
    }
    let count = running.len();
    for mut child in running {
        assert!(child.wait().expect("it ends").success());
    }
    if count > 0 {
        let hits = node.client.get("/kv/hits").await.expect(200).text();
        assert_eq!(hits, (count * TIMES).to_string());
    }
}
