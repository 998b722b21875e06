//! The `watch` command, which streams changes as Server-Sent Events and reconnects automatically.

use reqwest::header::HeaderName;
use serde::Serialize;
use serde_json::value::RawValue;

use crate::client::retry::{RETRY_WAIT, RETRY_WAIT_MAX, retry_after};
use crate::client::{Client, NodeRequest, prefix_path};
use crate::error::Result;
use crate::note;
use crate::output::envelope::{EnvelopeExt, Keyed, preview_chars};
use crate::output::{Output, printable};
use kvs_client::api::{Envelope, WATCH_SILENCE_MAX};
use kvs_client::transport::{EventParser, Markers};
use kvs_core::model::Prefix;

/// How much of a value to show in a line.
const PREVIEW_CHARS_MAX: usize = 60;

pub(crate) const AFTER_HELP: &str = "\
Examples:
  kvs watch app
  kvs -o json watch flags | while read -r event; do ./reload; done

The watch prints a `put` for each current value, then `ready`, and then each change. If the
connection drops or the node restarts, the watch resumes where it left off. If --url lists several
nodes, the watch fails over when its node has been silent for 7 s, or is cut off from the others.
If it cannot resume, it prints `reset`, and starts again with the current values. With
--changes-only, `reset` means that changes may have been missed. With -o json, each line includes a
`position` that you can pass to --since.";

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
    changes_only: bool,
    out: &mut Output<'_>,
) -> Result {
    let path = prefix_path("watch", prefix) + if changes_only { "" } else { "?mirror=true" };
    let mut markers = Markers::new(!changes_only && position.is_none());
    let mut reached = false;
    let mut wait = RETRY_WAIT;
    loop {
        let before = position.clone();
        let ended = tokio::select! {
            biased;
            () = client.leave_stale_node() => {
                reached = true;
                continue;
            }
            ended = follow(client, &path, &mut position, &mut markers, out) => ended,
        };
        if position != before {
            reached = true;
            wait = RETRY_WAIT;
        }
        // A watch resumed with --since can be connected without its position moving.
        reached |=
            ended.as_ref().err().is_none_or(|error| matches!(error.code(), "cut" | "syncing"));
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
    path: &str,
    position: &mut Option<String>,
    markers: &mut Markers,
    out: &mut Output<'_>,
) -> Result {
    let mut request = NodeRequest::get(path);
    if let Some(position) = position {
        request = request.header(HeaderName::from_static("last-event-id"), position.as_str());
    }
    let mut response = client.send_within(request, WATCH_SILENCE_MAX).await?;
    let mut parser = EventParser::default();
    while let Some(chunk) = client.events(&mut response, WATCH_SILENCE_MAX).await? {
        for event in parser.push(&chunk).map_err(|why| client.bad_response(why))? {
            if markers.shows(&event) {
                show(client, &event.name, &event.data, &event.id, out)?;
                out.flush()?;
            }
            *position = Some(event.id);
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
    match event {
        "reset" => return out.line("reset       changes may have been missed"),
        "ready" => return out.line("ready"),
        _ => {}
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
