//! The `lock` command, which runs a program while holding a lock.
//!
//! A lock is a key with a short TTL. The client acquires it with a swap that expects the key to be
//! absent, and renews it with conditional touches. If renewal keeps failing, it stops the program.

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

/// A shorter lease could not be renewed reliably.
const TTL_MIN: Duration = Duration::from_secs(1);

const AFTER_HELP: &str = "\
Examples:
  kvs lock jobs/nightly -- ./nightly.sh
  kvs lock deploy --wait 10m --ttl 30s -- make deploy

The lock only excludes clients of the same node, so they must all use the same --url. The lease
is renewed while the command runs. If two thirds of the lease pass without a renewal, the command
receives SIGTERM, followed by SIGKILL before another client can acquire the lock.

A process that is paused for longer than the lease may briefly keep running without the lock. To
guard against this, use $KVS_LOCK_TIMESTAMP as a fencing token. It increases with each new
holder, so downstream systems can reject older values. $KVS_LOCK_KEY contains the key.

Exits with the command's status, or with 1 if the lock was lost or could not be acquired in time.";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub struct Lock {
    /// Key to use as the lock, e.g. `jobs/nightly`
    #[arg(value_parser = Key::parse)]
    key: Key,
    /// Lease duration: how long the lock stays held if this client dies (at least 1s)
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = parse_ttl)]
    ttl: Duration,
    /// Give up if the lock is still taken after this long. By default, wait forever
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    wait: Option<Duration>,
    /// Command to run while holding the lock
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    match duration::parse(text) {
        Ok(ttl) if ttl >= TTL_MIN => Ok(ttl),
        Ok(_) => Err("the lease must be at least 1s so it can be renewed in time".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// A lock held by this client.
///
/// Renewal starts a third of the way into the lease. If it has not succeeded by two thirds, the
/// remaining time is used to stop the command before another client can acquire the lock.
struct Lease<'a> {
    client: &'a Client,
    args: &'a Lock,
    clock: Clock,
    /// The current version of the lock key.
    uuid: Uuid,
    /// A lower bound on when the lease started.
    began: Instant,
}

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
    // follow the shell convention of 128 plus the signal number
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    match code.map(u8::try_from) {
        Some(Ok(0)) => Ok(()),
        Some(Ok(code)) => Err(CliError::Exit(code)),
        _ => Err(CliError::Exit(1)),
    }
}

impl<'a> Lease<'a> {
    /// Waits for the lock and acquires it. Also returns its timestamp, for use as a fencing token.
    async fn take(client: &'a Client, args: &'a Lock) -> Result<(Self, u64)> {
        let clock = Clock::system();
        let (uuid, asked) = (clock.uuid(), clock.instant());
        let mut lease = Self { client, args, clock, uuid, began: asked };
        let (mut wait, mut waited) = (Duration::from_millis(1), false);
        loop {
            lease.began = lease.clock.instant();
            match lease.swap(wait).await {
                Ok(timestamp) if !waited => return Ok((lease, timestamp)),
                Ok(timestamp) => {
                    // the lease could have started at any point in the wait, so renew it first
                    lease.began = lease.clock.instant();
                    if lease.renew().await.is_ok() {
                        return Ok((lease, timestamp));
                    }
                    // reusing the UUID would only replay the swap that just succeeded
                    lease.uuid = lease.clock.uuid();
                }
                Err(CliError::Refused(refusal)) if refusal.status == 412 => {}
                // the node may be restarting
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
                note(&format!("waiting for the lock {}, held by another client", args.key));
            }
        }
    }

    /// Renews the lease until the command exits. Stops the command if the lock is lost.
    async fn hold(&mut self, child: &mut Child) -> Result<ExitStatus> {
        let mut terminate = signal(SignalKind::terminate()).map_err(CliError::Output)?;
        // ignore SIGINT, because the terminal also sends it to the command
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

    /// Renews the lease, retrying until the deadline. The error is a suffix for the "lock was lost"
    /// message.
    async fn renew(&mut self) -> Result<(), String> {
        let mut why = " (the node is not responding)".to_owned();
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
                // retrying is safe because every attempt uses the same UUID
                Ok(Err(error)) => {
                    why = format!(" ({error})");
                    sleep(self.args.ttl / 20).await;
                }
                Err(_) => return Err(why),
            }
        }
    }

    /// Extends the lease as version `next`, provided this client still holds the lock.
    async fn touch(&self, next: Uuid) -> Result {
        let ttl = duration::format(self.args.ttl);
        let path = key_path("touch", &self.args.key) + "?ttl=" + &ttl;
        let request = self.client.request(Method::POST, &path);
        let request = with_uuids(request, Some(self.uuid), &Retry { uuid: Some(next) });
        self.client.send(request).await.map(drop)
    }

    /// Creates the lock key, waiting up to `wait` for it to be free. Returns the write's timestamp.
    async fn swap(&self, wait: Duration) -> Result<u64> {
        let wait = WaitOption { wait: Some(wait) };
        let (ttl, holder) = (duration::format(self.args.ttl), json!({ "pid": std::process::id() }));
        let expected = json!({ "absent": true });
        let body = json!({ "expected": expected, "data": holder, "ttl": ttl, "uuid": self.uuid });
        let path = wait.on(key_path("cas", &self.args.key));
        let request = self.client.request(Method::POST, &path).body(body.to_string());
        let body = self.client.fetch(request, wait.timeout()).await?;
        Ok(self.client.parse::<Written<'_>>(&body)?.timestamp.micros())
    }

    /// Releases the lock. If this fails, the lease simply expires.
    async fn release(&self) {
        let path = key_path("cas", &self.args.key);
        let body = json!({ "expected": { "uuid": self.uuid }, "delete": true });
        let request = self.client.request(Method::POST, &path).body(body.to_string());
        if let Err(error) = self.client.send(request).await {
            let left = duration::format(self.args.ttl);
            note(&format!("cannot release the lock, but it will expire within {left}: {error}"));
        }
    }
}

fn send(child: &Child, signal: Signal) {
    let pid = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).unwrap_or_default()));
    if let Some(pid) = pid {
        // the process may have exited already
        let _ = kill_process(pid, signal);
    }
}
