//! `watch`: follows the changes below a prefix, over broken connections and restarts of the node.

use clap::Args;
use reqwest::Method;
use reqwest::header::HeaderName;
use serde::Serialize;
use serde_json::value::RawValue;

use super::client::{Client, prefix_path};
use super::envelope::{Envelope, preview_chars};
use super::error::CliError;
use super::events::Events;
use super::note;
use super::output::{Output, printable};
use super::retry::{RETRY_WAIT, RETRY_WAIT_MAX, retry_after};
use crate::model::Prefix;

const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
/// How much of a value to show in a line.
const PREVIEW_CHARS_MAX: usize = 60;

const AFTER_HELP: &str = "\
Examples:
  kvs watch app
  kvs -o json watch flags | while read -r event; do ./reload; done

It goes on after a broken connection, and after a restart of the node, where it was. Where changes
are lost to it, it prints `reset`: read the keys again then (`kvs scan`). With -o json each line has
the `position` behind it, which --since takes.";

/// `kvs watch`
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub struct Watch {
    /// Whole path segments: `app` takes in `app/x`, but not `apple/x`; default: all keys
    #[arg(default_value = "", hide_default_value = true, value_parser = Prefix::parse)]
    prefix: Prefix,
    /// Begin after this position, and not now: one that this command printed, or the
    /// `Kvs-Position` of an answer
    #[arg(long, value_name = "POSITION")]
    since: Option<String>,
}

/// A line for programs.
#[derive(Serialize)]
struct EventLine<'a> {
    event: &'a str,
    position: &'a str,
    data: &'a RawValue,
}

/// Prints each change as it happens, until the command is ended.
///
/// # Errors
/// As [`Client::send`] for the first connection; later ones are tried again.
pub async fn watch(client: &Client, args: &Watch, out: &mut Output<'_>) -> Result<(), CliError> {
    let mut position = args.since.clone();
    let (mut reached, mut wait) = (false, RETRY_WAIT);
    loop {
        let before = position.clone();
        let ended = follow(client, &args.prefix, &mut position, out).await;
        if position != before {
            (reached, wait) = (true, RETRY_WAIT);
        }
        let pause = match &ended {
            // the node stops, and may come back
            Ok(()) => Some(wait),
            Err(error) if reached => retry_after(error, true, wait),
            Err(_) => None,
        };
        match (ended, pause) {
            (Err(error), None) => return Err(error),
            (ended, pause) => {
                if wait == RETRY_WAIT {
                    let why = ended.map_or_else(|error| error.to_string(), |()| "it ended".into());
                    note(&format!("the watch broke off, and goes on where it was: {why}"));
                }
                tokio::time::sleep(pause.unwrap_or(wait).min(RETRY_WAIT_MAX)).await;
                wait = (wait * 2).min(RETRY_WAIT_MAX);
            }
        }
    }
}

/// Prints the events of one connection, and keeps `position`.
async fn follow(
    client: &Client,
    prefix: &Prefix,
    position: &mut Option<String>,
    out: &mut Output<'_>,
) -> Result<(), CliError> {
    let mut request = client.request(Method::GET, &prefix_path("watch", prefix));
    if let Some(position) = position {
        request = request.header(LAST_EVENT_ID, position.as_str());
    }
    let mut events = Events::new(client.send(request).await?);
    while let Some(block) = events.next(client).await? {
        if let Some((name, data)) = &block.event {
            let at = block.id.as_deref().unwrap_or_default();
            show(client, (name, data), at, out)?;
            out.flush()?;
        }
        if block.id.is_some() {
            *position = block.id;
        }
    }
    Ok(())
}

fn show(
    client: &Client,
    (event, data): (&str, &str),
    position: &str,
    out: &mut Output<'_>,
) -> Result<(), CliError> {
    if out.is_json() {
        let data: &RawValue = client.parse(data.as_bytes())?;
        let line = serde_json::to_vec(&EventLine { event, position, data });
        return out.json(&line.unwrap_or_default());
    }
    if event == "reset" {
        return out.line("reset       changes are lost to this watch; read the keys again");
    }
    let envelope: Envelope<'_> = client.parse(data.as_bytes())?;
    let mut line = format!("{event:<10}  {}", envelope.key);
    if event == "put" {
        line = format!(
            "{line}  {}",
            envelope.preview(preview_chars(out.is_wide(), PREVIEW_CHARS_MAX))
        );
    }
    out.line(&printable(&line))
}
