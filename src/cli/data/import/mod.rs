//! The `import` command, which loads a directory tree or an export using ordinary writes.
//!
//! It works in rounds of different keys, so that the last line for a key wins. A round's small
//! values share a [`batch`], and the others get a request each. The import stops at the first error
//! without rolling back, and is safe to run again.

mod batch;
mod changed;
pub(crate) mod ignored;
mod prune;
mod rounds;
pub(crate) mod source;
pub(crate) mod tree;
pub(crate) mod unicode;
mod write;

use std::path::PathBuf;

use clap::Args;
use futures_util::stream::{FuturesUnordered, StreamExt};
use serde_json::json;

use self::batch::Next;
use self::changed::Mismatch;
use self::rounds::Rounds;
use self::source::{InputPosition, SourceEvent};
use self::write::RecordWriter;
use super::changes;
use super::lines::ImportLine;
use crate::client::Client;
use crate::error::{CliError, Result};
use crate::notice;
use crate::output::{Counter, Output, format_size};
use crate::words::count;
use kvs_core::model::{Prefix, Timestamp};
use kvs_runtime::clock::Clock;

/// Maximum number of requests in flight.
const WRITES_MAX: usize = 64;
/// Skipped entries beyond this number are counted but not listed.
const SKIPPED_LINES_MAX: usize = 20;

const AFTER_HELP: &str = r#"Examples:
  kvs import site/ --prefix www          import the files in site/ as keys under www/
  kvs import all.ndjson                  import the output of `kvs export`
  kvs import site/ --changed             write only the files that have changed
  kvs import site/ --prefix www --prune  also delete the keys of files that are gone
  kvs import app.ndjson --prune=app      make app/ equal to an export of it
  echo '{"key": "a", "data": 1}' | kvs import -

When importing a directory, each regular file becomes a key, with a content type based on its
extension. Symlinks to files inside the directory are followed. Other symlinks and names starting
with `..` are skipped, as is anything that is not world-readable unless you pass --private. `.git`
is left out, and so is any file that .gitignore, .ignore or .kvsignore matches. Nothing is imported
if an ignore file cannot be read, a .json file is invalid, or a file is only a Git LFS pointer.

In a file, each line needs `key` and one of `data`, `text` and `data_base64`. It can also have
`content_type` and either `expires_at` or `ttl`. Version fields (`uuid`, `timestamp`, `origin`)
are ignored, because every write gets a new version. Unknown fields are an error.
`expires_at` is converted to a TTL using this machine's clock, and expired records are skipped.
A manifest of `kvs apply` is skipped unless its `origin` shows that a member wrote it.

With --changed, each key is read first, so the token needs the `read` permission too. A key is
written only if its bytes or content type differ. If only the lifetime differs, as it always does
with a `ttl`, the key is touched and keeps its history.

--prune implies --changed. It reads the whole input first (up to 1 GiB), shows what would change,
and asks before it deletes. Nothing is written if the input has an error or a file is skipped. Lines
must end with the marker that `kvs export` writes, {"end":true,"items":COUNT}, which proves that
none were cut off. Strong keys are never deleted, and neither is a key written after the preview.

Skipped entries are listed on standard error. The import stops at the first error and keeps the
records stored so far, which may include up to 1,000 later ones. To resume, run it again with the
--from value in the error message."#;

#[derive(Clone, Debug, Args)]
#[command(after_help = AFTER_HELP)]
#[expect(clippy::struct_excessive_bools, reason = "each is a command-line flag")]
pub(crate) struct Import {
    /// A directory, a file written by `kvs export`, or `-` to read an export from standard input
    #[arg(value_name = "DIR|FILE|-")]
    from: PathBuf,
    /// Prefix to add to every key
    #[arg(
        long,
        value_name = "PREFIX",
        default_value = "",
        hide_default_value = true,
        value_parser = Prefix::parse
    )]
    prefix: Prefix,
    /// Include files and directories that are not world-readable
    #[arg(long)]
    private: bool,
    /// Do not overwrite existing keys
    #[arg(long)]
    if_absent: bool,
    /// Write only what differs from the current value, so that unchanged keys keep their history
    #[arg(long, conflicts_with = "if_absent")]
    changed: bool,
    /// Delete the keys under --prefix that the input lacks. If the input's keys already have their
    /// prefix, as in an export, name it here
    #[arg(long, value_name = "PREFIX", require_equals = true, value_parser = Prefix::parse,
          conflicts_with_all = ["if_absent", "first_line"])]
    #[expect(clippy::option_option, reason = "clap's form for an option with an optional value")]
    prune: Option<Option<Prefix>>,
    /// Do not ask before pruning. Required if standard input is not a terminal
    #[arg(short, long, requires = "prune")]
    yes: bool,
    /// Validate the input and show what would be imported, without writing anything
    #[arg(long, conflicts_with = "if_absent")]
    dry_run: bool,
    /// Start at this line, to resume an import that stopped
    #[arg(long = "from", value_name = "LINE", default_value_t = 1, hide_default_value = true,
          value_parser = clap::value_parser!(u64).range(1..))]
    first_line: u64,
}

pub(crate) async fn import(
    client: &Client,
    args: &Import,
    clock: &Clock,
    out: &mut Output<'_>,
) -> Result {
    let args = &Import { changed: args.changed || args.prune.is_some(), ..args.clone() };
    let pruned = prune::scope(args)?;
    let mut found = source::spawn_reader(args)?;
    let (mut deletes, mut undo) = (Vec::new(), None);
    if let Some(prefix) = pruned {
        deletes = prune::plan(client, args, prefix, &mut found, clock, out).await?;
        if !deletes.is_empty() && !args.dry_run {
            // The node may keep no history.
            undo = changes::undo_command(client, prefix).await.ok();
        }
    }
    let rounds = Rounds::new(found);
    let tally = if args.dry_run {
        dry_run(client, clock, args, rounds, out).await?
    } else {
        store_all(client, clock, args, rounds).await
    };
    let ImportTally { stored, kept, skipped, reasons, failure } = tally;
    for reason in &reasons {
        notice(&format!("skipped {reason}"));
    }
    if skipped > reasons.len() {
        notice(&format!("skipped {} more", skipped - reasons.len()));
    }
    match failure {
        Some((place, cause)) if args.dry_run => {
            return Err(InputPosition { line: None, ..place }.stopped_error(0, cause));
        }
        Some((place, cause)) => return Err(place.stopped_error(stored, cause)),
        None if stored + kept == 0 => {
            let message =
                "nothing to import: the input is empty, or all of it was skipped or ignored";
            return Err(CliError::Failed {
                code: "nothing_to_import",
                message: message.to_owned(),
            });
        }
        None => {}
    }
    let (field, verb) =
        if args.dry_run { ("would_import", "would import") } else { ("imported", "imported") };
    let mut fields = format!(r#""{field}":{stored},"skipped":{skipped}"#);
    let mut text = format!("{verb} {}, {skipped} skipped", count(stored, "record"));
    if args.if_absent {
        fields = format!(r#"{fields},"kept":{kept}"#);
        text = format!("{text}, {kept} already existed");
    }
    if args.changed {
        fields = format!(r#"{fields},"unchanged":{kept}"#);
        text = format!("{text}, {kept} unchanged");
    }
    let mut verdict = Ok(());
    if pruned.is_some() {
        if !args.dry_run {
            let outcome = changes::write(client, deletes).await?;
            verdict = outcome.check();
            deletes = outcome.written;
        }
        let keys: Vec<_> = deletes.iter().map(|delete| &delete.key).collect();
        fields = format!(r#"{fields},"deleted":{}"#, json!(keys));
        text = format!("{text}, {} deleted", keys.len());
    }
    let shown = out.json_or_text(format!("{{{fields}}}"), &text).and_then(|()| {
        undo.map_or(Ok(()), |undo| out.text_only(&format!("to undo this, run: {undo}")))
    });
    // The verdict comes first, because a closed pipe counts as success.
    verdict.and(shown)
}

enum ImportOutcome {
    Stored,
    /// The key was left alone because of `--if-absent` or `--changed`.
    Kept,
    Expired(Timestamp),
}

/// Running totals for an import.
#[derive(Default)]
struct ImportTally {
    stored: u64,
    kept: u64,
    skipped: usize,
    /// Explanations for the first few skipped entries.
    reasons: Vec<String>,
    failure: Option<(InputPosition, CliError)>,
}

impl ImportTally {
    fn add(&mut self, place: InputPosition, outcome: Result<ImportOutcome>) {
        match outcome {
            Ok(ImportOutcome::Stored) => self.stored += 1,
            Ok(ImportOutcome::Kept) => self.kept += 1,
            Ok(ImportOutcome::Expired(at)) => {
                self.skip(format!("{}: expired at {}", place.name, at.rfc3339()));
            }
            // Writes finish out of order, and the import must resume at the earliest failure.
            Err(cause) => {
                if self.failure.as_ref().is_none_or(|(first, _)| place.line < first.line) {
                    self.failure = Some((place, cause));
                }
            }
        }
    }

    /// Ends the import at the first of the `places`.
    fn stopped_at_first(
        self,
        places: impl IntoIterator<Item = InputPosition>,
        cause: CliError,
    ) -> Self {
        Self { failure: places.into_iter().next().map(|place| (place, cause)), ..self }
    }

    fn skip(&mut self, reason: String) {
        self.skipped += 1;
        if self.reasons.len() < SKIPPED_LINES_MAX {
            self.reasons.push(reason);
        }
    }

    /// Returns the record to store, or counts the entry as skipped or failed.
    fn accept(&mut self, found: SourceEvent) -> Option<(InputPosition, ImportLine)> {
        match found {
            SourceEvent::Record(place, record) => return Some((place, record)),
            SourceEvent::Skipped(reason) => self.skip(reason),
            SourceEvent::Failed(place, cause) => self.add(place, Err(cause)),
        }
        None
    }
}

async fn dry_run(
    client: &Client,
    clock: &Clock,
    args: &Import,
    mut rounds: Rounds,
    out: &mut Output<'_>,
) -> Result<ImportTally> {
    let mut tally = ImportTally::default();
    while let Some((places, records)) = rounds.next(&mut tally).await {
        let mut known = Ok(Vec::new());
        if args.changed {
            known = batch::compare(client, &records).await;
        }
        let mut known = match known {
            Ok(known) => known.into_iter(),
            Err(error) => return Ok(tally.stopped_at_first(places, error)),
        };
        for (place, record) in places.into_iter().zip(records) {
            let known = known.next().flatten();
            if let Err(at) = record.life.remaining(clock) {
                tally.add(place, Ok(ImportOutcome::Expired(at)));
                continue;
            }
            match difference(client, args, &record, known).await {
                Ok(Mismatch::Lifetime(_) | Mismatch::Value) => tally.stored += 1,
                Ok(Mismatch::None) => {
                    tally.kept += 1;
                    continue;
                }
                Err(error) => return Ok(tally.stopped_at_first([place], error)),
            }
            // Pruning has a preview of its own.
            if args.prune.is_none() {
                let size = format_size(record.value.len() as u64);
                out.text_only(&format!("{}  {size}  {}", record.key, record.content_type))?;
            }
        }
    }
    Ok(tally)
}

/// Stores records until the input ends or something fails, then waits for the writes in flight.
async fn store_all(
    client: &Client,
    clock: &Clock,
    args: &Import,
    mut rounds: Rounds,
) -> ImportTally {
    let mut tally = ImportTally::default();
    let counter = Counter::new("processed", "records");
    while let Some((places, records)) = rounds.next(&mut tally).await {
        let uuid = Clock::system().uuid();
        let steps = match batch::store(client, clock, args, &records, uuid).await {
            Ok(steps) => steps,
            Err(error) => return tally.stopped_at_first(places, error),
        };
        let mut alone = Vec::new();
        for ((place, record), next) in places.into_iter().zip(&records).zip(steps) {
            match next {
                Next::Done(outcome) => tally.add(place, Ok(outcome)),
                Next::Alone(known) => alone.push((place, record, known)),
            }
        }
        let mut waiting = alone.into_iter().map(|(place, record, known)| async move {
            let batch = batch::takes(record).then_some(uuid);
            let writer = RecordWriter { client, clock, args, record, batch };
            let stored =
                async { writer.store(difference(client, args, record, known).await?).await };
            (place, stored.await)
        });
        let mut writes: FuturesUnordered<_> = waiting.by_ref().take(WRITES_MAX).collect();
        let mut has_failed = false;
        counter.set(tally.stored + tally.kept);
        while let Some((place, outcome)) = writes.next().await {
            has_failed |= outcome.is_err();
            tally.add(place, outcome);
            counter.set(tally.stored + tally.kept);
            writes.extend(waiting.next().filter(|_| !has_failed));
        }
    }
    tally
}

/// Reads the record's key if the options ask for that, unless a batch has done so.
async fn difference(
    client: &Client,
    args: &Import,
    record: &ImportLine,
    known: Option<Mismatch>,
) -> Result<Mismatch> {
    match known {
        None if args.changed => changed::compare(client, record).await,
        known => Ok(known.unwrap_or(Mismatch::Value)),
    }
}

#[cfg(test)]
mod tests;
