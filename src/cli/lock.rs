//! `lock`: runs a command while this client holds a lock, which is a value with a short life.
//!
//! The lock is taken by a swap that expects no value, and kept by touches that expect its own last
//! version. When that fails for too long, the command is ended.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use clap::Args;
use reqwest::Method;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use uuid::Uuid;

use super::client::{Client, key_path};
use super::error::{CliError, Result};
use super::note;
use super::retry::{PAUSE_MAX, RETRY_WAIT, retry_after};
use super::write::{Retry, WAIT_MAX, WaitOption, with_uuids};
use crate::clock::Clock;
use crate::http::bodies::Written;
use crate::model::{Key, duration};

/// The shortest lease: it is renewed three times before it ends.
const TTL_MIN: Duration = Duration::from_secs(1);

const AFTER_HELP: &str = "\
Examples:
  kvs lock jobs/nightly -- ./nightly.sh
  kvs lock deploy --wait 10m --ttl 30s -- make deploy

The node that is asked decides alone who holds the lock: the lock works among the clients of that
node, so give all of them the same --url. The lease is renewed while the command runs. When that
fails for two thirds of it, the command gets SIGTERM, and SIGKILL before another client can have the
lock.

A command that was paused for longer than the lease may still act for a moment. Where that matters,
let it pass on KVS_LOCK_TIMESTAMP, which is greater for each new holder, and let what it changes
refuse a smaller one. KVS_LOCK_KEY is the key.

The exit status is that of the command; 1 when the lock was lost, or not had in time.";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub struct Lock {
    /// The key that stands for the lock, as in `jobs/nightly`
    #[arg(value_parser = Key::parse)]
    key: Key,
    /// The lease: how long the lock stays taken after this client has gone silent; at least 1s
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = parse_ttl)]
    ttl: Duration,
    /// Give up when another client holds the lock for longer than this; default: wait for ever
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    wait: Option<Duration>,
    /// What to run while the lock is held
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    match duration::parse(text) {
        Ok(ttl) if ttl >= TTL_MIN => Ok(ttl),
        Ok(_) => Err("a lease is at least 1s, so that it can be renewed in time".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// A lock that this client holds.
///
/// In the first third of its lease nothing is to be done. In the second it is renewed. In the last
/// the command is ended, so that it is gone before another client can have the lock.
struct Lease<'a> {
    client: &'a Client,
    args: &'a Lock,
    clock: Clock,
    /// The version that stands for it.
    uuid: Uuid,
    /// It began no earlier than this.
    began: Instant,
}

/// Runs the command while the lock is held.
pub async fn lock(client: &Client, args: &Lock) -> Result {
    let (mut lease, timestamp) = Lease::take(client, args).await?;
    let (program, arguments) = args.command.split_first().unwrap_or_else(|| unreachable!("clap"));
    let mut command = Command::new(program);
    command.args(arguments).env("KVS_LOCK_KEY", args.key.as_str());
    command.env("KVS_LOCK_TIMESTAMP", timestamp.to_string()).kill_on_drop(true);
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(error) => {
            lease.release().await;
            let program = program.to_string_lossy();
            return Err(CliError::Usage(format!("cannot run {program}: {error}")));
        }
    };
    let status = lease.hold(&mut child).await?;
    lease.release().await;
    // as shells tell a signal
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    match code.map(u8::try_from) {
        Some(Ok(0)) => Ok(()),
        Some(Ok(code)) => Err(CliError::Exit(code)),
        _ => Err(CliError::Exit(1)),
    }
}

impl<'a> Lease<'a> {
    /// Waits for the lock, and takes it; gives the timestamp of its version, too.
    async fn take(client: &'a Client, args: &'a Lock) -> Result<(Self, u64)> {
        let clock = Clock::system();
        let (uuid, asked) = (clock.uuid(), clock.instant());
        let mut lease = Self { client, args, clock, uuid, began: asked };
        let (mut wait, mut waited) = (Duration::from_millis(1), false);
        loop {
            lease.began = lease.clock.instant();
            match lease.swap(uuid, wait).await {
                // it may have been decided at any moment since
                Ok(timestamp) if !waited || lease.renew().await.is_ok() => {
                    return Ok((lease, timestamp));
                }
                Ok(_) => lease.uuid = lease.clock.uuid(),
                Err(CliError::Refused(refusal)) if refusal.status == 412 => {}
                // a node that starts again, say
                Err(error) => {
                    let pause = retry_after(&error, waited, RETRY_WAIT).ok_or(error)?;
                    sleep(pause.clamp(RETRY_WAIT, PAUSE_MAX)).await;
                }
            }
            let gone = lease.clock.instant() - asked;
            wait = args.wait.map_or(WAIT_MAX, |most| most.saturating_sub(gone)).min(WAIT_MAX);
            if wait.is_zero() {
                return Err(CliError::timed_out(&format!("the lock {}", args.key)));
            }
            if !std::mem::replace(&mut waited, true) {
                note(&format!("waiting for the lock {}, which another client holds", args.key));
            }
        }
    }

    /// Renews the lease until the command ends, or ends it.
    async fn hold(&mut self, child: &mut Child) -> Result<ExitStatus> {
        let mut terminate = signal(SignalKind::terminate()).map_err(CliError::Output)?;
        // a terminal sends it to the command, too
        let mut interrupt = signal(SignalKind::interrupt()).map_err(CliError::Output)?;
        loop {
            tokio::select! {
                biased;
                ended = child.wait() => return ended.map_err(CliError::Output),
                _ = terminate.recv() => send(child, Signal::TERM),
                _ = interrupt.recv() => {}
                () = sleep_until(self.began + self.args.ttl / 3) => {
                    if let Err(why) = self.renew().await {
                        send(child, Signal::TERM);
                        if timeout_at(self.began + self.args.ttl, child.wait()).await.is_err() {
                            let _ = child.kill().await;
                        }
                        let key = &self.args.key;
                        let message = format!("the lock {key} was lost{why}; stopped the command");
                        return Err(CliError::Failed { code: "lock_lost", message });
                    }
                }
            }
        }
    }

    /// Renews the lease, as often as it takes.
    async fn renew(&mut self) -> Result<(), String> {
        let mut why = " (the node does not answer)".to_owned();
        let (next, end) = (self.clock.uuid(), self.began + self.args.ttl * 2 / 3);
        loop {
            let sent = self.clock.instant();
            match timeout_at(end, self.touch(next)).await {
                Ok(Ok(())) => {
                    (self.uuid, self.began) = (next, sent);
                    return Ok(());
                }
                Ok(Err(error)) if matches!(error.status(), Some(404 | 412)) => {
                    return Err(String::new());
                }
                // sent again under the same uuid, it is done once
                Ok(Err(error)) => {
                    why = format!(" ({error})");
                    sleep(self.args.ttl / 20).await;
                }
                Err(_) => return Err(why),
            }
        }
    }

    /// Gives the lock a new lease under the version `next`, if it still has that of this client.
    async fn touch(&self, next: Uuid) -> Result {
        let ttl = duration::format(self.args.ttl);
        let path = key_path("touch", &self.args.key) + "?ttl=" + &ttl;
        let request = self.client.request(Method::POST, &path);
        let request = with_uuids(request, Some(self.uuid), &Retry { uuid: Some(next) });
        self.client.send(request).await.map(drop)
    }

    /// Takes the lock under the version `uuid`, once nobody has it.
    async fn swap(&self, uuid: Uuid, wait: Duration) -> Result<u64> {
        let wait = WaitOption { wait: Some(wait) };
        let (ttl, holder) = (duration::format(self.args.ttl), json!({ "pid": std::process::id() }));
        let expected = json!({ "absent": true });
        let body = json!({ "expected": expected, "data": holder, "ttl": ttl, "uuid": uuid });
        let path = wait.on(key_path("cas", &self.args.key));
        let request = self.client.request(Method::POST, &path).body(body.to_string());
        let body = self.client.fetch(request, wait.timeout()).await?;
        Ok(self.client.parse::<Written<'_>>(&body)?.timestamp.micros())
    }

    /// Gives the lock back. Where that fails, the lease ends by itself.
    async fn release(&self) {
        let path = key_path("cas", &self.args.key);
        let body = json!({ "expected": { "uuid": self.uuid }, "delete": true });
        let request = self.client.request(Method::POST, &path).body(body.to_string());
        if let Err(error) = self.client.send(request).await {
            let left = duration::format(self.args.ttl);
            note(&format!("the lock stays taken for up to {left}: {error}"));
        }
    }
}

fn send(child: &Child, signal: Signal) {
    let pid = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).unwrap_or_default()));
    if let Some(pid) = pid {
        // fails if it has ended meanwhile
        let _ = kill_process(pid, signal);
    }
}
