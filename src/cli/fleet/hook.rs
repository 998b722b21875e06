//! Runs a follower's `--check` or `--reload` command.
//!
//! Unlike a command under `kvs lock`, such a hook has no terminal. A hook that succeeds may leave a
//! daemon running.

use std::io::{self, PipeReader, Read as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::time::timeout;

use crate::data::job::kill_descendants;
use kvs_core::model::duration;

/// Kills its process group unless it reads a line, so that a command cannot outlive the follower.
const GUARD: &str = "trap '' HUP INT TERM; read -r _ || kill -s KILL 0";
/// How much of the end of a command's output is kept.
const OUTPUT_BYTES_MAX: usize = 800;
const OUTPUT_LINES_MAX: usize = 10;
/// How long to wait for the end of the output, which a daemon may keep open.
const OUTPUT_WAIT: Duration = Duration::from_secs(1);

/// Runs a shell command in `dir`. An error completes the sentence "the command ...".
pub(super) async fn run(command: Option<&str>, dir: &Path, limit: Duration) -> Result<(), String> {
    let Some(command) = command else { return Ok(()) };
    supervise(command, dir, limit).await.map_err(|error| format!("could not be run: {error}"))?
}

async fn supervise(command: &str, dir: &Path, limit: Duration) -> io::Result<Result<(), String>> {
    let mut guard = Command::new("/bin/sh");
    guard.args(["-c", GUARD]).process_group(0).stdin(Stdio::piped());
    let mut guard = guard.spawn()?;
    let (reader, writer) = io::pipe()?;
    let rest = reader.try_clone()?;
    let mut shell = Command::new("/bin/sh");
    shell
        .args(["-c", command])
        .current_dir(dir)
        .env("PWD", dir)
        .process_group(guard.id().cast_signed());
    shell.stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer);
    let spawned = tokio::process::Command::from(shell).kill_on_drop(true).spawn();
    let mut child = spawned.inspect_err(|_| drop(guard.wait()))?;
    let output = Arc::new(Mutex::new(Vec::new()));
    let (done, is_read) = tokio::sync::oneshot::channel();
    let tail = Arc::clone(&output);
    std::thread::Builder::new().spawn(move || {
        read_tail(reader, &tail);
        done.send(())
    })?;

    let problem = match timeout(limit, child.wait()).await.ok().transpose()? {
        Some(status) if status.success() => {
            // A daemon that writes after the follower has exited must not get SIGPIPE.
            let mut drain = tokio::process::Command::new("cat");
            let _ = drain
                .process_group(0)
                .stdin(rest)
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn();
            // This fails only if the command has killed the guard.
            let _ = guard.stdin.take().map(|mut pipe| pipe.write_all(b"\n"));
            return guard.wait().map(|_| Ok(()));
        }
        Some(status) => format!("failed ({})", status.to_string().replace(':', "")),
        None => {
            // Programs such as `timeout` and `sudo` leave the group.
            kill_descendants(child.id().and_then(|id| Pid::from_raw(id.cast_signed())));
            format!("timed out after {}", duration::format(limit))
        }
    };
    // The guard cannot do this if the group was stopped for reading from the terminal.
    let _ = kill_process_group(Pid::from_child(&guard), Signal::KILL);
    guard.wait()?;
    let _ = timeout(OUTPUT_WAIT, is_read).await;
    let output =
        String::from_utf8_lossy(&output.lock()).replace(&format!("{}/", dir.display()), "");
    // With escapes for these, the report could exceed its limit.
    let output = output.replace(|c: char| c.is_control() && c != '\n', " ");
    let lines: Vec<_> = output.trim().lines().collect();
    let last = lines.split_at(lines.len().saturating_sub(OUTPUT_LINES_MAX)).1.join("\n");
    Ok(Err(if last.is_empty() { problem } else { format!("{problem}:\n{last}") }))
}

/// Reads until every writer has gone.
fn read_tail(mut reader: PipeReader, tail: &Mutex<Vec<u8>>) {
    let mut buffer = [0; 8192];
    while let Ok(length @ 1..) = reader.read(&mut buffer) {
        let mut tail = tail.lock();
        tail.extend_from_slice(buffer.split_at(length).0);
        let surplus = tail.len().saturating_sub(OUTPUT_BYTES_MAX);
        tail.drain(..surplus);
    }
}
