//! The `lock` command, which runs a program while holding a lock.
//!
//! The client library takes and renews the lock. If it loses the lock, this module stops the program.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use rustix::process::Signal;
use tokio::time::{timeout, timeout_at};

use super::job::{ChildJob, die_of_interrupt};
use crate::client::Client;
use crate::error::{CliError, Result};
use crate::notice;
use crate::output::Format;
use crate::words::parse_duration;
use kvs_client::{Code, Error, Lock as Lease};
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

pub(crate) async fn lock(client: &Client, args: &Lock, format: Format) -> Result {
    let lease = acquire(client, args).await?;
    let key = args.key.as_str();
    if !args.key.is_strong() {
        notice(&format!(
            "one node decides the lock {key}; for the whole cluster, use strong/{key}"
        ));
    }
    let timestamp = lease.token().to_string();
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
        () = until_lost(&lease) => {
            job.signal(Signal::TERM);
            if timeout_at(lease.expires_at() - args.ttl / 10, job.wait()).await.is_err() {
                let _ = timeout(KILL_WAIT, job.kill()).await;
            }
            let why = lease.why_lost().map(|error| explain_loss(client, error));
            let why = why.unwrap_or_else(|| "it could not be renewed in time".to_owned());
            return Err(lost(why, "stopped the command"));
        }
        status = job.wait() => status,
    };
    let released = release(client, lease, args.ttl).await;
    released.map_err(|why| lost(why, &format!("the command exited with status {status}")))?;
    if job.died_of_interrupt() {
        die_of_interrupt();
    }
    if status == 0 { Ok(()) } else { Err(CliError::Exit(status)) }
}

async fn acquire(client: &Client, args: &Lock) -> Result<Lease> {
    let taken = client.nodes.lock(&args.key, args.ttl, args.wait.unwrap_or(Duration::MAX)).await;
    let lease = taken.map_err(|error| client.explain_for_each_node(error))?;
    lease.ok_or_else(|| CliError::timed_out(&format!("the lock {}", args.key)))
}

async fn until_lost(lease: &Lease) {
    let clock = Clock::system();
    let mut slept = clock.slept();
    while timeout(WAKE_POLL, lease.lost()).await.is_err() {
        // Timers stand still while the machine is suspended, but the lease does not.
        if clock.slept() >= slept + WAKE_POLL {
            slept = clock.slept();
            lease.renew_now();
        }
    }
}

/// Releases the lock, or leaves it to expire if the node is unavailable. Fails with the reason if the
/// lock turns out to have been lost.
async fn release(client: &Client, lease: Lease, ttl: Duration) -> Result<(), String> {
    let (clock, expiry) = (Clock::system(), lease.expires_at());
    let finished_in_time = clock.instant() < expiry;
    let Err(error) = lease.try_release().await else { return Ok(()) };
    if error.code() != Some(Code::PreconditionFailed) {
        let (left, error) = (duration::format(ttl), client.explain_for_each_node(error));
        notice(&format!("cannot release the lock, which expires within {left}: {error}"));
        return Ok(());
    }
    // It does no harm if the lease ran out while we were releasing it.
    let has_just_expired = finished_in_time && clock.instant() >= expiry;
    if has_just_expired { Ok(()) } else { Err(explain_loss(client, error)) }
}

/// Explains why the lock could not be renewed or released.
fn explain_loss(client: &Client, error: Error) -> String {
    match error {
        Error::Rejected(rejection) if rejection.status == 412 => {
            match rejection.problem().and_then(|problem| problem.current.flatten()) {
                Some(holder) => format!("another client took it through node {}", holder.origin),
                None => "it expired or another client removed it".to_owned(),
            }
        }
        _ => client.explain_for_each_node(error).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
    use std::sync::{Arc, OnceLock};

    use parking_lot::Mutex;

    use super::*;
    use crate::tests::canned::{
        Canned, ORIGIN, UUID, conflict, open, overloaded, problem, response, stranger, version,
    };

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
        let (applied, requests) = (Arc::new(OnceLock::new()), AtomicUsize::new(0));
        let first = applied.clone();
        let node = Canned::new(move |_| {
            if requests.fetch_add(1, SeqCst) != 1 {
                return written();
            }
            first.set(Clock::system().instant()).unwrap();
            Vec::new()
        });
        let args = args(600, None);
        let lease = acquire(&node.client(), &args).await.unwrap();
        assert!(lease.expires_at() <= *applied.get().unwrap() + args.ttl);
    }

    #[tokio::test]
    async fn a_renewal_after_a_suspend_finds_out_at_once_that_the_lock_is_lost() {
        let requests = AtomicUsize::new(0);
        let node = Canned::new(move |_| match requests.fetch_add(1, SeqCst) {
            0 | 1 => written(),
            2 => response("503 Service Unavailable", "", &problem("read_only", "no", "")),
            _ => response("412 Precondition Failed", "", &conflict("null")),
        });
        let client = node.client();
        let lease = acquire(&client, &args(36_000, None)).await.unwrap();
        lease.renew_now();
        timeout(Duration::from_secs(300), until_lost(&lease)).await.unwrap();
        assert!(explain_loss(&client, lease.why_lost().unwrap()).contains("it expired"));
    }

    #[tokio::test]
    async fn a_holder_that_may_only_swap_knows_its_own_version_after_a_lost_response() {
        let current = Arc::new(Mutex::new(UUID.to_owned()));
        let (stored, renewals) = (current.clone(), AtomicUsize::new(0));
        let node = Canned::new(move |request| {
            let body: serde_json::Value = serde_json::from_str(&request.body).unwrap();
            let (expected, mut stored) = (&body["expected"], stored.lock());
            let envelope = |uuid: &str| version("l", "").replace(UUID, uuid);
            if expected["absent"] == true && *stored == UUID {
                return written();
            } else if expected["text"].is_string() {
                return response("403 Forbidden", "", &problem("forbidden", "no", ""));
            } else if expected["uuid"] != *stored {
                return response("412 Precondition Failed", "", &conflict(&envelope(&stored)));
            }
            let uuid = request.headers.iter().find_map(|it| it.strip_prefix("idempotency-key: "));
            uuid.unwrap().clone_into(&mut stored);
            let is_lost = renewals.fetch_add(1, SeqCst) == 0;
            if is_lost { Vec::new() } else { response("200 OK", "", &envelope(&stored)) }
        });
        let lease =
            acquire(&node.client(), &args(36_000, Some(Duration::from_secs(60)))).await.unwrap();
        ORIGIN.clone_into(&mut current.lock());
        lease.renew_now();
        timeout(Duration::from_secs(300), until_lost(&lease)).await.unwrap();
        assert_eq!(lease.why_lost().unwrap().code(), Some(Code::PreconditionFailed));
    }

    #[tokio::test]
    async fn only_a_failed_condition_ends_a_lease_early() {
        let requests = AtomicUsize::new(0);
        let node = Canned::new(move |_| match requests.fetch_add(1, SeqCst) {
            0 | 1 => written(),
            2 => stranger("404 Not Found", "", ""),
            3 => response("401 Unauthorized", "", &problem("unauthenticated", "no", "")),
            _ => response("412 Precondition Failed", "", &conflict("null")),
        });
        let lease = acquire(&node.client(), &args(36_000, None)).await.unwrap();
        lease.renew_now();
        timeout(Duration::from_secs(300), until_lost(&lease)).await.unwrap();
        assert_eq!(lease.why_lost().unwrap().code(), Some(Code::PreconditionFailed));
    }

    #[tokio::test]
    async fn a_local_lock_never_fails_over() {
        let other = Canned::new(|_| written());
        let client = open(&format!("http://127.0.0.1:1,{}", other.url));
        assert_eq!(acquire(&client, &args(600, None)).await.err().unwrap().code(), "unreachable");
        assert!(other.requests().is_empty());
    }

    #[tokio::test]
    async fn a_busy_node_is_not_mistaken_for_a_held_lock() {
        let args = args(600, Some(Duration::from_millis(50)));
        let full =
            Canned::new(
                |request| if request.line.contains("wait=") { overloaded() } else { written() },
            );
        assert!(acquire(&full.client(), &args).await.is_ok());
        let busy = Canned::new(|_| overloaded()).client();
        assert_eq!(acquire(&busy, &args).await.err().unwrap().code(), "overloaded");
    }

    #[tokio::test]
    async fn immediate_rejections_are_retried_with_a_pause() {
        let node = Canned::new(|_| response("412 Precondition Failed", "", &conflict("null")));
        assert!(
            acquire(&node.client(), &args(15, Some(Duration::from_millis(200)))).await.is_err()
        );
        assert!(node.requests().len() <= 4);
    }
}
