//! The `watch` command, which streams changes as Server-Sent Events and reconnects automatically.

use std::time::Duration;

use reqwest::header::HeaderName;
use serde::Serialize;
use serde_json::value::RawValue;

use crate::client::retry::{RETRY_WAIT, RETRY_WAIT_MAX, retry_after};
use crate::client::{Client, NodeRequest, prefix_path};
use crate::error::{CliError, Result};
use crate::note;
use crate::output::envelope::{EnvelopeExt, Keyed, preview_chars};
use crate::output::{Output, printable};
use kvs_client::api::{Envelope, WATCH_HEARTBEAT};
use kvs_core::model::Prefix;

/// How much of a value to show in a line.
const PREVIEW_CHARS_MAX: usize = 60;
/// A node that misses two heartbeats counts as dead.
const SILENCE_MAX: Duration = Duration::from_secs(2 * WATCH_HEARTBEAT.as_secs() + 1);

pub(crate) const AFTER_HELP: &str = "\
Examples:
  kvs watch app
  kvs -o json watch flags | while read -r event; do ./reload; done

If the connection drops or the node restarts, the watch resumes where it left off. If --url lists
several nodes, it leaves one that has been silent for 7 s. If it may have missed changes, as after
such a move, it prints `reset`, and you should read the keys again with `kvs scan`. With -o json,
each line includes a `position` that you can pass to --since.";

/// One line of `-o json` output.
#[derive(Serialize)]
struct EventLine<'a> {
    event: &'a str,
    position: &'a str,
    data: &'a RawValue,
}

/// Prints changes until interrupted. Connection errors are only retried once the watch has started.
pub(crate) async fn watch(
    client: &Client,
    prefix: &Prefix,
    mut position: Option<String>,
    out: &mut Output<'_>,
) -> Result {
    let mut reached = false;
    let mut wait = RETRY_WAIT;
    loop {
        let before = position.clone();
        let ended = follow(client, prefix, &mut position, out).await;
        if position != before {
            reached = true;
            wait = RETRY_WAIT;
        }
        // A watch resumed with --since can be connected without its position moving.
        reached |= matches!(ended, Ok(()) | Err(CliError::Cut { .. }));
        let (reason, pause) = match ended {
            // The node is shutting down and may be restarted.
            Ok(()) => ("the node closed the stream".to_owned(), wait),
            Err(error) if reached => {
                (error.to_string(), retry_after(&error, true, wait).ok_or(error)?)
            }
            Err(error) => return Err(error),
        };
        if wait == RETRY_WAIT {
            note(&format!("watch interrupted, reconnecting: {reason}"));
        }
        tokio::time::sleep(pause.clamp(wait, RETRY_WAIT_MAX)).await;
        wait = (wait * 2).min(RETRY_WAIT_MAX);
    }
}

/// Prints the events from one connection, updating `position` along the way.
async fn follow(
    client: &Client,
    prefix: &Prefix,
    position: &mut Option<String>,
    out: &mut Output<'_>,
) -> Result {
    let mut request = NodeRequest::get(&prefix_path("watch", prefix));
    if let Some(position) = position {
        request = request.header(HeaderName::from_static("last-event-id"), position.as_str());
    }
    let mut response = client.send_within(request, SILENCE_MAX).await?;
    let mut buffer = Vec::new();
    while let Some(chunk) = client.events(&mut response, SILENCE_MAX).await? {
        buffer.extend_from_slice(&chunk);
        while let Some(end) = buffer.windows(2).position(|pair| pair == b"\n\n") {
            let block = read(&String::from_utf8_lossy(buffer.drain(..end + 2).as_slice()));
            if let Some((event, data)) = &block.event {
                show(client, event, data, block.id.as_deref().unwrap_or_default(), out)?;
                out.flush()?;
            }
            if block.id.is_some() {
                *position = block.id;
            }
        }
        if buffer.len() > EVENT_BYTES_MAX {
            return Err(client.bad_response("an event is too long"));
        }
    }
    Ok(())
}

fn show(client: &Client, event: &str, data: &str, position: &str, out: &mut Output<'_>) -> Result {
    if out.is_json() {
        let data: &RawValue = client.parse(data.as_bytes())?;
        let line = serde_json::to_vec(&EventLine { event, position, data });
        return out.json(&line.unwrap_or_default());
    }
    if event == "reset" {
        return out.line("reset       some changes were missed; read the keys again");
    }
    let Keyed { key } = client.parse(data.as_bytes())?;
    let mut line = format!("{event:<10}  {key}");
    if event == "put" {
        let envelope: Envelope<'_> = client.parse(data.as_bytes())?;
        let value = envelope.preview(preview_chars(out.is_wide(), PREVIEW_CHARS_MAX));
        line = format!("{line}  {value}");
    }
    out.line(&printable(&line))
}

/// Large enough for an event with two base64-encoded 64 KiB values.
const EVENT_BYTES_MAX: usize = 1 << 20;

/// One Server-Sent Events message (HTML standard, section 9.2).
#[derive(Debug, Default, PartialEq, Eq)]
struct EventBlock {
    /// The position to resume from.
    id: Option<String>,
    /// The event name and its JSON data.
    event: Option<(String, String)>,
}

fn read(text: &str) -> EventBlock {
    let mut id = None;
    let mut name = None;
    let mut data = None;
    for line in text.lines() {
        match line.split_once(": ") {
            Some(("id", text)) => id = Some(text.to_owned()),
            Some(("event", text)) => name = Some(text.to_owned()),
            Some(("data", text)) => data = Some(text.to_owned()),
            // Ignore comments and other fields.
            _ => {}
        }
    }
    EventBlock { id, event: name.zip(data) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_has_an_id_and_may_have_an_event() {
        let id = Some("e-1".to_owned());
        assert_eq!(read("id: e-1\n\n"), EventBlock { id: id.clone(), event: None });
        assert_eq!(read("retry: 1000\n\n"), EventBlock::default());
        let event = Some(("put".to_owned(), r#"{"a": ": "}"#.to_owned()));
        assert_eq!(
            read("event: put\nid: e-1\ndata: {\"a\": \": \"}\n\n"),
            EventBlock { id, event }
        );
    }
}
