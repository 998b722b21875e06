//! The `wait` command, which long-polls a key until it exists, changes or is removed.

use std::time::Duration;

use clap::{ArgGroup, Args};
use reqwest::header::IF_NONE_MATCH;
use tokio::time::sleep;
use uuid::Uuid;

use super::write::{WaitOption, parse_uuid};
use crate::client::{Client, NodeRequest, key_path};
use crate::error::{CliError, Result};
use crate::words::{WAIT_MAX, parse_duration};
use kvs_core::model::Key;
use kvs_runtime::clock::Clock;

/// The pause between two requests.
const PAUSE: Duration = Duration::from_millis(100);

const AFTER_HELP: &str = "\
Examples:
  kvs wait app/ready                      wait until the key exists
  kvs wait jobs/7 --absent --for 10m      wait up to 10 minutes for it to be deleted or expire
  kvs wait app/config --changed UUID      wait until this version is replaced or removed";

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("until"), after_help = AFTER_HELP)]
pub(crate) struct WaitFor {
    /// Key, e.g. `app/name`
    #[arg(value_parser = Key::parse)]
    key: Key,
    /// Wait until the key exists (default)
    #[arg(long, group = "until")]
    exists: bool,
    /// Wait until the key does not exist
    #[arg(long, group = "until")]
    absent: bool,
    /// Wait until the key is no longer at this version
    #[arg(long, group = "until", value_name = "UUID", value_parser = parse_uuid)]
    changed: Option<Uuid>,
    /// Give up after this long and exit with status 1. By default, wait forever
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration)]
    most: Option<Duration>,
}

pub(crate) async fn wait(client: &Client, args: &WaitFor) -> Result {
    let (known, goal) = match args.changed {
        Some(uuid) => (Some(format!("\"{uuid}\"")), "change"),
        None if args.absent => (Some("*".to_owned()), "be removed"),
        None => (None, "exist"),
    };
    let clock = Clock::system();
    let began = clock.instant();
    // A retry by the client would ask the node to wait for the whole time again.
    let client = client.wait_if_busy(false);
    let left = || args.most.map_or(WAIT_MAX, |most| most.saturating_sub(clock.instant() - began));
    let mut unmet = false;
    loop {
        // A node limits waiting requests, so only ask to wait if that is known to be necessary.
        let wait = WaitOption { wait: unmet.then(|| left().min(WAIT_MAX)) };
        unmet = false;
        let mut request = NodeRequest::head(&wait.append_to(key_path("kv", &args.key)));
        if let Some(known) = &known {
            request = request.header(IF_NONE_MATCH, known);
        }
        let (pause, error) = match client.send_within(request, wait.timeout()).await {
            Err(error) if error.status() == Some(404) && known.is_some() => return Ok(()),
            Err(error) if matches!(error.status(), Some(304 | 404)) => {
                unmet = true;
                let pause = if wait.wait.is_some() { PAUSE } else { Duration::ZERO };
                (pause, CliError::timed_out(&format!("key {} to {goal}", args.key)))
            }
            // The node may be busy or restarting.
            Err(error) if error.is_transient() || error.is_unanswered() => (5 * PAUSE, error),
            Err(error) => return Err(error),
            Ok(_) => return Ok(()),
        };
        sleep(pause.min(left())).await;
        if left().is_zero() {
            return Err(error);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::canned::{Canned, overloaded, response};

    #[tokio::test]
    async fn waiting_pauses_between_requests_and_reports_a_busy_node() {
        let key = Key::parse("k").unwrap();
        let most = Some(PAUSE * 2);
        let args = WaitFor { key, exists: true, absent: false, changed: None, most };
        let hasty = Canned::new(|_| response("404 Not Found", "", ""));
        assert_eq!(wait(&hasty.client(), &args).await.unwrap_err().code(), "time_is_over");
        assert!(hasty.requests().len() <= 3);
        let busy = Canned::new(|_| overloaded());
        assert_eq!(wait(&busy.client(), &args).await.unwrap_err().status(), Some(503));
    }
}
