//! The `watch` command, which streams changes as Server-Sent Events and reconnects automatically.

use serde::Serialize;
use serde_json::value::RawValue;

use crate::client::Client;
use crate::error::Result;
use crate::output::envelope::{EnvelopeExt, Keyed, preview_chars};
use crate::output::{Output, printable};
use kvs_client::api::Envelope;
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

/// Prints changes until interrupted. Printing can block this thread, so the runtime needs another
/// thread that keeps reading from the node.
pub(crate) async fn watch(
    client: &Client,
    prefix: &Prefix,
    since: Option<String>,
    changes_only: bool,
    out: &mut Output<'_>,
) -> Result {
    let started = client.nodes.watch(prefix, since, changes_only).await;
    let mut events = started.map_err(|error| client.explain_for_each_node(error))?;
    loop {
        let event = events.next().await.map_err(|error| client.explain_for_each_node(error))?;
        print_event(client, &event.name, &event.data, &event.id, out)?;
        out.flush()?;
    }
}

fn print_event(
    client: &Client,
    event: &str,
    data: &str,
    position: &str,
    out: &mut Output<'_>,
) -> Result {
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
