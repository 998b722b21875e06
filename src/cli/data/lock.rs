//! The `lock` command, which runs a program while holding a lock.
//!
//! A lock is a key with a short TTL. The client acquires it with a swap that expects the key to be
//! absent, and renews it with conditional touches. If renewal keeps failing, it stops the program.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use reqwest::Method;
use rustix::process::Signal;
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use uuid::Uuid;

use super::job::{ChildJob, die_of_interrupt};
use super::write::{WAIT_MAX, WaitOption};
use crate::client::retry::{PAUSE_MAX, RETRY_WAIT, retry_after};
use crate::client::{Client, NodeRequest, key_path};
use crate::error::{CliError, Result};
use crate::note;
use crate::output::Format;
use crate::words::parse_duration;
use kvs_client::api::{Problem, Written};
use kvs_core::model::{Key, duration};
use kvs_runtime::clock::Clock;

/// A shorter lease could not be renewed reliably.
const TTL_MIN: Duration = Duration::from_secs(1);
/// How long to wait for killed processes to disappear.
const KILL_WAIT: Duration = Duration::from_secs(5);
/// How soon a lease is renewed, or found to be lost, after the machine has been suspended.
const WAKE_POLL: Duration = Duration::from_millis(100);

const AFTER_HELP: &str = "\
Examples:
  kvs lock strong/nightly -- ./nightly.sh
  kvs lock strong/deploy --wait 10m --ttl 30s -- make deploy

A lock under strong/ has one holder in the whole cluster, and needs a majority of the voters. List
several nodes in --url to keep the lock when one of them fails.

A lock on a local key works while the node is cut off, but only excludes clients of the same node.
If clients of different nodes hold the same lock and the nodes sync, one client reports the other
when it next renews or releases the lock, and exits with status 1.

The lock is held until the command and every process it started have exited, including daemons.
Signals are forwarded to all of them, and Ctrl-Z is ignored. If kvs receives SIGKILL, so does the
command's process group, but not processes that left it, e.g. under `setsid` or `timeout`.

The lease is renewed while the command runs. If two thirds of the lease pass without a renewal, the
processes receive SIGTERM, followed by SIGKILL before the lease expires.

If kvs is paused for longer than the lease, the command may keep running without the lock. To
guard against this, use $KVS_LOCK_TIMESTAMP as a fencing token. It increases with each new
holder, so downstream systems can reject older values. $KVS_LOCK_KEY contains the key.

Exits with the command's status, or with 1 if the lock was lost or could not be acquired in time.";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Lock {
    /// Key to use as the lock, e.g. `strong/nightly`
    #[arg(value_parser = Key::parse)]
    key: Key,
    /// Lease duration: how long the lock stays held if this client dies (at least 1s)
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = parse_ttl)]
    ttl: Duration,
    /// Give up if the lock is still taken after this long. By default, wait forever
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    wait: Option<Duration>,
    /// Command to run while holding the lock
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    match parse_duration(text) {
        Ok(ttl) if ttl >= TTL_MIN => Ok(ttl),
        Ok(_) => Err("the lease must be at least 1s so it can be renewed in time".to_owned()),
        Err(error) => Err(error),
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
    /// The version that the next renewal creates.
    next: Uuid,
    /// A lower bound on when the lease started.
    began: Instant,
}

pub(crate) async fn lock(client: &Client, args: &Lock, format: Format) -> Result {
    let (mut lease, timestamp) = Lease::take(client, args).await?;
    let key = args.key.as_str();
    if !args.key.is_strong() {
        note(&format!("one node decides the lock {key}; for the whole cluster, use strong/{key}"));
    }
    let timestamp = timestamp.to_string();
    let env = [("KVS_LOCK_KEY", key), ("KVS_LOCK_TIMESTAMP", &timestamp)];
    let mut job = match ChildJob::new(&args.command, &env, format) {
        Ok(job) => job,
        Err(error) => {
            let _ = lease.release().await;
            return Err(CliError::Usage(format!("cannot start the command: {error}")));
        }
    };
    let lost = |why: String, outcome: &str| CliError::Failed {
        code: "lock_lost",
        message: format!("the lock {key} was lost ({why}); {outcome}"),
    };
    let status = tokio::select! {
        biased;
        why = lease.keep() => {
            job.signal(Signal::TERM);
            if timeout_at(lease.began + args.ttl * 9 / 10, job.wait()).await.is_err() {
                let _ = timeout(KILL_WAIT, job.kill()).await;
            }
            return Err(lost(why, "stopped the command"));
        }
        status = job.wait() => status,
    };
    let released = lease.release().await;
    released.map_err(|why| lost(why, &format!("the command exited with status {status}")))?;
    if job.died_of_interrupt() {
        die_of_interrupt();
    }
    if status == 0 { Ok(()) } else { Err(CliError::Exit(status)) }
}

impl<'a> Lease<'a> {
    /// Waits for the lock and acquires it. Also returns its timestamp, for use as a fencing token.
    async fn take(client: &'a Client, args: &'a Lock) -> Result<(Self, u64)> {
        let clock = Clock::system();
        let uuid = undated_uuid(&clock);
        let asked = clock.instant();
        let mut lease = Self { client, args, clock: clock.clone(), uuid, next: uuid, began: asked };
        let left =
            || args.wait.map_or(WAIT_MAX, |most| most.saturating_sub(clock.instant() - asked));
        let timed_out = || CliError::timed_out(&format!("the lock {}", args.key));
        let mut retried = false;
        let mut held = false;
        let mut noted = Vec::new();
        loop {
            // A node limits waiting requests, so only ask to wait if the lock is known to be held.
            let wait = held.then(|| left().min(WAIT_MAX));
            held = false;
            // A refusal is final, so keep a UUID only while it may stand for a lease.
            if wait.is_some() || clock.instant() >= lease.began + args.ttl {
                lease.uuid = undated_uuid(&clock);
                lease.began = clock.instant();
            }
            let (why, pause, error) = match lease.swap(WaitOption { wait }).await {
                Ok(timestamp) if !retried && clock.instant() < asked + args.ttl / 3 => {
                    return Ok((lease, timestamp));
                }
                Ok(timestamp) => {
                    // The response may be late or a replay, so the age of the lease is unknown.
                    lease.began = clock.instant();
                    let Err(why) = lease.renew().await else { return Ok((lease, timestamp)) };
                    // Reusing the UUID would only replay these requests.
                    lease.uuid = undated_uuid(&clock);
                    (why, RETRY_WAIT, timed_out())
                }
                Err(error) if error.status() == Some(412) => {
                    held = true;
                    let pause = if wait.is_some() { RETRY_WAIT } else { Duration::ZERO };
                    ("held by another client".to_owned(), pause, timed_out())
                }
                Err(error) if error.is_uuid_forgotten() => {
                    lease.uuid = undated_uuid(&clock);
                    ("the voters have been recovered".to_owned(), RETRY_WAIT, error)
                }
                // The node may be busy or restarting.
                Err(error) => match retry_after(&error, retried, RETRY_WAIT) {
                    Some(pause) => (error.to_string(), pause.clamp(RETRY_WAIT, PAUSE_MAX), error),
                    None => return Err(error),
                },
            };
            if !noted.contains(&why) {
                note(&format!("waiting for the lock {}: {why}", args.key));
                noted.push(why);
            }
            sleep(pause.min(left())).await;
            if left().is_zero() {
                return Err(error);
            }
            retried = true;
        }
    }

    /// Keeps renewing the lease. Only returns, with the reason, if the lock is lost.
    async fn keep(&mut self) -> String {
        loop {
            // Timers stand still while the machine is suspended, but the lease does not.
            let (due, slept) = (self.began + self.args.ttl / 3, self.clock.slept());
            while self.clock.instant() < due && self.clock.slept() < slept + WAKE_POLL {
                sleep_until(due.min(self.clock.instant() + WAKE_POLL)).await;
            }
            if let Err(why) = self.renew().await {
                return why;
            }
        }
    }

    /// Renews the lease, retrying until the deadline. The error says why the lock was lost.
    async fn renew(&mut self) -> Result<(), String> {
        let mut why = "it could not be renewed in time".to_owned();
        // A retry may only replay the first attempt, so the new lease counts from that one.
        let sent = self.clock.instant();
        self.next = undated_uuid(&self.clock);
        let end = self.began + self.args.ttl * 2 / 3;
        while let Ok(touched) = timeout_at(end, self.touch()).await {
            match touched {
                Ok(()) => {
                    self.uuid = self.next;
                    self.began = sent;
                    return Ok(());
                }
                Err(error) if matches!(error.status(), Some(404 | 412)) => {
                    return Err(explain_loss(&error));
                }
                Err(error) => why = error.to_string(),
            }
            sleep_until(end.min(self.clock.instant() + self.args.ttl / 20)).await;
        }
        Err(why)
    }

    /// Extends the lease as version `next`, provided this client still holds the lock.
    async fn touch(&self) -> Result {
        let ttl = duration::format(self.args.ttl);
        let path = key_path("touch", &self.args.key) + "?ttl=" + &ttl;
        let request = NodeRequest::write_key(Method::POST, &path, &self.args.key);
        let request = request.if_uuid(Some(self.uuid)).uuid(Some(self.next));
        // Each node gets its share of the time, in case one of them hangs or is cut off.
        let nodes = u32::try_from(self.client.nodes()).unwrap_or(u32::MAX);
        self.client.send_within(request, self.args.ttl / 3 / nodes).await.map(drop)
    }

    /// Creates the lock key, waiting up to `wait` for it to be free. Returns the write's timestamp.
    async fn swap(&self, wait: WaitOption) -> Result<u64> {
        let ttl = duration::format(self.args.ttl);
        let holder = json!({ "pid": std::process::id() });
        let expected = json!({ "absent": true });
        let body = json!({ "expected": expected, "data": holder, "ttl": ttl });
        let path = wait.on(key_path("cas", &self.args.key));
        let request = NodeRequest::write_key(Method::POST, &path, &self.args.key)
            .uuid(Some(self.uuid))
            .body(body.to_string());
        let body = self.client.fetch(request, wait.timeout()).await?;
        Ok(self.client.parse::<Written<'_>>(&body)?.timestamp.micros())
    }

    /// Releases the lock, or leaves it to expire if the node is unavailable. Fails with the reason
    /// if the lock turns out to have been lost.
    async fn release(&self) -> Result<(), String> {
        let path = key_path("cas", &self.args.key);
        let expiry = self.began + self.args.ttl;
        let finished_in_time = self.clock.instant() < expiry;
        let mut why = String::new();
        // A renewal may have been in flight when the command exited.
        for uuid in [self.uuid, self.next] {
            let body = json!({ "expected": { "uuid": uuid }, "delete": true });
            let request = NodeRequest::write_key(Method::POST, &path, &self.args.key)
                .replacing_one_version()
                .body(body.to_string());
            match self.client.send(request).await {
                Ok(_) => return Ok(()),
                Err(error) if error.status() == Some(412) => why = explain_loss(&error),
                Err(error) => {
                    let left = duration::format(self.args.ttl);
                    note(&format!("cannot release the lock, which expires within {left}: {error}"));
                    return Ok(());
                }
            }
        }
        // It does no harm if the lease ran out while we were releasing it.
        if finished_in_time && self.clock.instant() >= expiry { Ok(()) } else { Err(why) }
    }
}

/// The voters accept it whatever this machine's clock shows. If they forget it, the lock's conditions
/// still keep a retry from harming another holder.
fn undated_uuid(clock: &Clock) -> Uuid {
    uuid::Builder::from_random_bytes(clock.random()).into_uuid()
}

/// Explains why the node no longer has our version of the lock.
fn explain_loss(error: &CliError) -> String {
    if let CliError::Rejected(rejection) = error
        && let Ok(problem) = serde_json::from_slice::<Problem<'_>>(&rejection.body)
        && let Some(holder) = problem.current.flatten()
    {
        return format!("another client took it through node {}", holder.origin);
    }
    "it expired or another client removed it".to_owned()
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, OnceLock};

    use super::*;
    use crate::tests::canned::{Canned, conflict, overloaded, response, version};

    fn args(ttl: u64, wait: Option<Duration>) -> Lock {
        Lock {
            key: Key::parse("l").unwrap(),
            ttl: Duration::from_secs(ttl),
            wait,
            command: Vec::new(),
        }
    }

    fn written() -> Vec<u8> {
        response("200 OK", "", &version("l", ""))
    }

    #[tokio::test]
    async fn a_replayed_renewal_counts_from_the_first_attempt() {
        let applied = Arc::new(OnceLock::new());
        let first = applied.clone();
        let node = Canned::new(move |request| {
            let lost =
                request.line.contains("/touch/") && first.set(Clock::system().instant()).is_ok();
            if lost { Vec::new() } else { written() }
        });
        let client = node.client();
        let args = args(60, None);
        let (mut lease, _) = Lease::take(&client, &args).await.unwrap();
        lease.renew().await.unwrap();
        assert!(lease.began <= *applied.get().unwrap());
    }

    #[tokio::test]
    async fn each_renewal_replaces_the_version_that_the_last_one_wrote() {
        let node = Canned::new(|_| written());
        let (client, args) = (node.client(), args(600, None));
        let (mut lease, _) = Lease::take(&client, &args).await.unwrap();
        for _ in 0..2 {
            lease.renew().await.unwrap();
        }
        let requests = node.requests();
        assert_eq!(requests.len(), 3);
        for pair in requests.windows(2) {
            let uuid = pair[0].headers.iter().find_map(|it| it.strip_prefix("idempotency-key: "));
            assert!(pair[1].has(&format!("if-match: \"{}\"", uuid.unwrap())), "{requests:?}");
        }
    }

    #[tokio::test]
    async fn a_lock_that_is_granted_late_is_renewed_before_use() {
        let node = Canned::new(|request| {
            if request.line.contains("/cas/") {
                std::thread::sleep(Duration::from_millis(400));
            }
            written()
        });
        Lease::take(&node.client(), &args(1, None)).await.unwrap();
        assert!(node.requests().iter().any(|request| request.line.contains("/touch/")));
    }

    #[tokio::test]
    async fn a_busy_node_is_not_mistaken_for_a_held_lock() {
        let args = args(15, Some(Duration::from_millis(50)));
        let full =
            Canned::new(
                |request| if request.line.contains("wait=") { overloaded() } else { written() },
            );
        Lease::take(&full.client(), &args).await.unwrap();
        let busy = Canned::new(|_| overloaded()).client();
        assert_eq!(Lease::take(&busy, &args).await.err().unwrap().code(), "overloaded");
    }

    #[tokio::test]
    async fn immediate_rejections_are_retried_with_a_pause() {
        let node = Canned::new(|_| response("412 Precondition Failed", "", &conflict("null")));
        assert!(Lease::take(&node.client(), &args(15, Some(RETRY_WAIT * 2))).await.is_err());
        assert!(node.requests().len() <= 3);
    }
}
