//! Reads the input of an import on a separate thread, so that slow input does not stall requests.
//!
//! The thread is never joined, because standard input may stay open forever.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;

use serde::Deserialize;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use uuid::Uuid;

use super::Import;
use super::tree::{WalkError, walk};
use crate::client::BATCH_KEYS_MAX;
use crate::data::lines::{ImportLine, numbered_lines, parse_end_marker};
use crate::data::write::checked_file;
use crate::error::{CliError, Result};
use crate::words::count;
use kvs_client::api::manifest::is_head;
use kvs_core::model::text::{Decoded, without_mark};
use kvs_core::model::{Key, NodeId, Prefix, SiteNumber, quoted};
use kvs_server::ops::consul::is_reserved;

/// Maximum number of records to read ahead, which is enough for the next batch.
const READ_AHEAD_MAX: usize = BATCH_KEYS_MAX;
/// Only one larger value is read ahead.
pub(super) const SMALL_BYTES_MAX: usize = 16 << 10;
const UNTRUSTED: &str =
    "only a manifest whose `origin` is a member can be imported; run `kvs apply` for this prefix";

/// A location in the input.
pub(super) struct InputPosition {
    /// For messages, e.g. "line 7".
    pub name: String,
    /// `None` when importing a directory.
    pub line: Option<u64>,
}

impl InputPosition {
    fn line(line: u64) -> Self {
        Self { name: format!("line {line}"), line: Some(line) }
    }

    /// Builds the error for an import that stopped here after storing `stored` records.
    pub(super) fn stopped_error(&self, stored: u64, cause: CliError) -> CliError {
        let name = &self.name;
        let stored = count(stored, "record");
        let resume = self.line.map_or_default(|line| format!("; to resume, add --from {line}"));
        cause.context(|cause| format!("import stopped at {name}, {stored} stored: {cause}{resume}"))
    }
}

/// A message from the reader thread.
pub(super) enum SourceEvent {
    Record(InputPosition, ImportLine),
    Skipped(String),
    Failed(InputPosition, CliError),
}

/// The reader thread's end of the channel.
struct EventSender {
    events: mpsc::Sender<SourceEvent>,
    runtime: Handle,
}

impl EventSender {
    /// Fails if the import has stopped.
    fn send(&self, event: SourceEvent) -> Result<(), String> {
        let is_large =
            matches!(&event, SourceEvent::Record(_, it) if it.value.len() > SMALL_BYTES_MAX);
        if is_large {
            // This waits until the channel is empty.
            drop(self.runtime.block_on(self.events.reserve_many(READ_AHEAD_MAX)));
        }
        self.events.blocking_send(event).map_err(|closed| closed.to_string())
    }
}

/// Opens a file, or standard input for `-`. Returns `None` for a directory.
fn open(path: &Path) -> Result<Option<Box<dyn Read + Send>>> {
    if path.as_os_str() == "-" {
        Ok(Some(Box::new(io::stdin())))
    } else if path.is_dir() {
        Ok(None)
    } else {
        Ok(Some(Box::new(File::open(path).map_err(CliError::file("read", path))?)))
    }
}

/// Starts the reader thread.
pub(super) fn spawn_reader(args: &Import) -> Result<mpsc::Receiver<SourceEvent>> {
    let (events, found) = mpsc::channel(READ_AHEAD_MAX);
    let to = EventSender { events, runtime: Handle::current() };
    let Import { from, prefix, private, first_line, .. } = args.clone();
    let needs_end = args.prune.is_some();
    match open(&from)? {
        Some(input) => std::thread::spawn(move || {
            read_lines(input, &from, &prefix, first_line, needs_end, &to);
        }),
        None if first_line > 1 => {
            return Err(CliError::usage("--from cannot be used when importing a directory"));
        }
        None => {
            let checked = walk(&from, private).try_for_each(|entry| match entry {
                Ok(file) => file.check_not_lfs_pointer(&from).and_then(|()| file.check(&from)),
                Err(WalkError::Entry(_)) => Ok(()),
                Err(WalkError::Rules(why)) => Err(why),
            });
            checked.map_err(|why| CliError::Usage(format!("nothing was imported: {why}")))?;
            std::thread::spawn(move || read_tree(&from, private, &prefix, &to))
        }
    };
    Ok(found)
}

fn read_tree(root: &Path, private: bool, prefix: &Prefix, to: &EventSender) {
    for entry in walk(root, private) {
        let keyed = |record| with_prefix(prefix, decoded(record)?);
        let found = match entry.and_then(|it| keyed(it.record).map_err(WalkError::Entry)) {
            Ok(record) if is_head(&record.key) => {
                SourceEvent::Skipped(format!("key {}: {UNTRUSTED}", quoted(record.key.as_str())))
            }
            Ok(record) => SourceEvent::Record(
                InputPosition { name: format!("key {}", quoted(record.key.as_str())), line: None },
                record,
            ),
            Err(WalkError::Entry(reason)) => SourceEvent::Skipped(reason),
            Err(WalkError::Rules(why)) => SourceEvent::Failed(
                InputPosition { name: "an ignore file".to_owned(), line: None },
                CliError::Usage(why),
            ),
        };
        if to.send(found).is_err() {
            return;
        }
    }
}

/// Replaces the value of a JSON file with the text that has passed the check.
fn decoded(record: ImportLine) -> Result<ImportLine, String> {
    let value = match checked_file(Path::new(record.key.as_str()), &record.value)? {
        Cow::Borrowed(part) => record.value.slice_ref(part),
        Cow::Owned(text) => text.into(),
    };
    Ok(ImportLine { value, ..record })
}

fn read_lines(
    input: impl Read,
    from: &Path,
    prefix: &Prefix,
    first: u64,
    needs_end: bool,
    to: &EventSender,
) {
    let read = for_each_record(input, from, first, needs_end, |line, text| {
        let record = with_prefix(prefix, ImportLine::parse(text)?)?;
        let name = format!("line {line} (key {})", quoted(record.key.as_str()));
        let found = if is_reserved(&record.key) {
            SourceEvent::Skipped(format!("{name}: Consul sessions cannot be imported"))
        } else if is_head(&record.key) && !is_from_member(text) {
            SourceEvent::Skipped(format!("{name}: {UNTRUSTED}"))
        } else {
            SourceEvent::Record(InputPosition { name, line: Some(line) }, record)
        };
        to.send(found)
    });
    if let Err((line, problem)) = read {
        // This only fails if the import has already stopped.
        let _ = to.send(SourceEvent::Failed(InputPosition::line(line), CliError::Usage(problem)));
    }
}

/// Whether a line says that a member wrote its value.
fn is_from_member(line: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Line {
        origin: Uuid,
    }
    serde_json::from_slice(line).is_ok_and(|Line { origin }| !is_site(origin))
}

/// Whether the node that has accepted a write is a site.
pub(crate) fn is_site(origin: Uuid) -> bool {
    SiteNumber::of_node(NodeId::from_u128(origin.as_u128())).is_some()
}

/// Calls `each` with the number and text of every record line, starting at line `first`, and checks
/// the counts in end markers. On error, returns the line number and the problem.
fn for_each_record(
    input: impl Read,
    from: &Path,
    first: u64,
    needs_end: bool,
    mut each: impl FnMut(u64, &[u8]) -> Result<(), String>,
) -> Result<(), (u64, String)> {
    let name = if from.as_os_str() == "-" { Path::new("standard input") } else { from };
    let (mut records, mut last) = (0, 0);
    for (line, text) in numbered_lines(BufReader::new(Decoded::new(BufReader::new(input)))) {
        last = line;
        let text = text.map_err(|error| (line, format!("{}: {error}", name.display())))?;
        // Several exports may be concatenated, each with its own mark and its own end.
        let text = without_mark(&text);
        match parse_end_marker(text) {
            Some(items) if items == records => records = 0,
            Some(items) => {
                let problem = format!("the export should have {items} records but has {records}");
                return Err((line, problem + "; export the data again"));
            }
            None => {
                records += 1;
                if line >= first {
                    each(line, text).map_err(|problem| (line, problem))?;
                }
            }
        }
    }
    if needs_end && records > 0 {
        let problem = "the input has no end marker, so it may have been cut short; export it again, \
                       or end a file of your own with the line {\"end\":true,\"items\":COUNT}";
        return Err((last, problem.to_owned()));
    }
    Ok(())
}

fn with_prefix(prefix: &Prefix, mut record: ImportLine) -> Result<ImportLine, String> {
    if !prefix.as_str().is_empty() {
        let key = &record.key;
        record.key = Key::parse(&format!("{prefix}/{key}"))
            .map_err(|e| format!("{}: {e}", quoted(key.as_str())))?;
    }
    Ok(record)
}
