//! The `consume` command, which prints a log's entries as JSON lines.

use std::ops::Not;
use std::time::Duration;

use clap::Args;
use clap::builder::RangedU64ValueParser;
use serde::Serialize;
use serde_json::value::RawValue;

use crate::client::Client;
use crate::error::Result;
use crate::notice;
use crate::output::Output;
use crate::output::envelope::EnvelopeExt;
use crate::words::parse_duration;
use kvs_client::ConsumeOptions;
use kvs_client::api::Base64;
use kvs_client::api::log::{Gap, LogEntry};
use kvs_core::model::{Key, Prefix};

const AFTER_HELP: &str = "\
Examples:
  kvs consume sales                                  look at the waiting entries, and leave them
  kvs consume sales --ack --follow >> sales.ndjson   move them into a file, as they arrive

Each line has the entry's `id`, and its value as `data` (JSON), `text` or `data_base64`. The entries
of one writer are in order. `missing` lists the earlier entries that have not arrived in time, and
`late` marks one that has arrived after all. An entry can be printed twice, with the same id.

--ack deletes entries once they are written to standard output, even if the program that reads them
then crashes. If every entry counts, use a client library, and acknowledge after you have stored it.";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Consume {
    /// The prefix of one log or of many, e.g. `sales`
    #[arg(value_parser = Prefix::parse)]
    prefix: Prefix,
    /// Delete the entries that have been printed, and go on until the log is empty. Without this,
    /// only the first page is printed
    #[arg(long)]
    ack: bool,
    /// Keep waiting for new entries
    #[arg(long, requires = "ack")]
    follow: bool,
    /// How long to hold back a writer's entries if an earlier one is missing, or `0` [default: 1m]
    #[arg(long, value_name = "DURATION", value_parser = parse_gap_wait)]
    gap_wait: Option<Duration>,
    /// The most entries in a page (max 1000)
    #[arg(long, value_name = "N", default_value_t = 1000)]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..=1000))]
    page_size: usize,
}

fn parse_gap_wait(text: &str) -> Result<Duration, String> {
    if ["0", "0s"].contains(&text) { Ok(Duration::ZERO) } else { parse_duration(text) }
}

#[derive(Serialize)]
struct Line<'a> {
    id: &'a Key,
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<&'a RawValue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    data_base64: Option<&'a Base64<'a>>,
    #[serde(skip_serializing_if = "Not::not")]
    late: bool,
    #[serde(skip_serializing_if = "<[Gap]>::is_empty")]
    missing: &'a [Gap],
}

pub(crate) async fn consume(client: &Client, args: &Consume, out: &mut Output<'_>) -> Result {
    let Consume { ref prefix, ack, follow, gap_wait, page_size } = *args;
    let options = ConsumeOptions { follow, gap_wait, limit: Some(page_size) };
    let mut log = client.nodes.read_log(prefix, options);
    let explain = |error| client.explain_for_each_node(error);
    while let Some(page) = log.next_page().await.map_err(explain)? {
        page.entries.iter().try_for_each(|entry| print_entry(client, entry, out))?;
        out.flush()?;
        if !ack {
            notice("this is the first page, and it stays in the log; --ack takes all entries");
            break;
        }
        let ids: Vec<_> = page.entries.into_iter().map(|entry| entry.value.key).collect();
        log.ack(&ids).await.map_err(explain)?;
    }
    Ok(())
}

fn print_entry(client: &Client, entry: &LogEntry<'_>, out: &mut Output<'_>) -> Result {
    let LogEntry { value, late, missing } = entry;
    if value.bytes().is_none() {
        return Err(client.bad_response(&format!("the entry {} has no value", value.key)));
    }
    for Gap { first, count } in missing {
        notice(&match count {
            Some(1) => format!("the entry {first} is missing"),
            Some(count) => format!("{count} entries are missing, from {first} on"),
            None => {
                format!("entries from {first} on may be missing; the end of their run is unknown")
            }
        });
    }
    let line = Line {
        id: &value.key,
        data: value.data.as_deref(),
        text: value.text.as_deref(),
        data_base64: value.data_base64.as_ref(),
        late: *late,
        missing,
    };
    out.json(&serde_json::to_vec(&line).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use crate::output::Format;
    use crate::tests::canned::{Canned, response, version};

    #[tokio::test]
    async fn entries_that_could_not_be_printed_are_not_acknowledged() {
        let entry = version("a/x", r#","text":"1""#);
        let page = format!(r#"{{"entries":[{{"value":{entry}}}],"next":""}}"#);
        let node = Canned::new(move |_| response("200 OK", "", &page));
        let prefix = Prefix::parse("a").unwrap();
        let args = Consume { prefix, ack: true, follow: false, gap_wait: None, page_size: 5 };
        let mut full_disk = [0_u8; 0];
        let mut stdout = io::BufWriter::new(full_disk.as_mut_slice());
        let ended =
            consume(&node.client(), &args, &mut Output::new(&mut stdout, Format::Text)).await;
        assert_eq!(ended.unwrap_err().code(), "output");
        assert!(node.requests().iter().all(|it| it.line.starts_with("GET /log/a?")));
    }
}
