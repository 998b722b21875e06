//! Changes to many keys, as `revert` and `import --prune` make them: shown first, and then written
//! in transactions that leave a key alone if someone else has written it since.

use std::collections::VecDeque;

use uuid::Uuid;

use super::lines::{ImportLine, ImportedLifetime};
use crate::client::{Client, prefix_path};
use crate::error::{CliError, Result};
use crate::output::envelope::preview;
use crate::output::{Counter, Output, format_size, printable};
use crate::words::{count, name_some};
use kvs_client::api::TxnOutcome;
use kvs_client::api::past::DiffPage;
use kvs_client::api::request::{CompareBody, OperationBody, TxnBody};
use kvs_core::model::{Key, Prefix, quoted};
use kvs_runtime::clock::Clock;

pub(crate) const KINDS: [&str; 3] = ["added", "changed", "deleted"];
/// How many keys of each kind a short preview lists.
const LINES_MAX: usize = 20;
const PREVIEW_CHARS_MAX: usize = 40;
/// A batch is well within a node's default limits, and is halved until it is within its actual ones.
const BATCH_KEYS_MAX: usize = 500;
const BATCH_BYTES_MAX: usize = 4 << 20;
const HELD_BYTES_MAX: usize = 1 << 30;
/// Roughly what a key costs in memory, besides its name and its value.
const KEY_OVERHEAD_BYTES: usize = 256;

pub(crate) struct Change {
    pub key: Key,
    /// The version that the preview was made from, or `None` if the key did not exist.
    pub old: Option<Uuid>,
    /// `None` deletes the key.
    pub new: Option<ImportLine>,
}

impl Change {
    /// One of [`KINDS`].
    pub(crate) fn kind(&self) -> &'static str {
        match (self.old, &self.new) {
            (_, None) => "deleted",
            (None, _) => "added",
            _ => "changed",
        }
    }

    fn size(&self) -> usize {
        self.new.as_ref().map_or(0, |new| new.value.len())
    }

    fn describe(&self, shows_value: bool) -> String {
        let Some(ImportLine { key, value, life, .. }) = &self.new else {
            return self.key.to_string();
        };
        let expiry = match life {
            ImportedLifetime::Until(at) => format!(", expires {}", at.rfc3339()),
            _ => String::new(),
        };
        let shown = shows_value.then(|| preview(Some(value), false, PREVIEW_CHARS_MAX));
        let size = format_size(value.len() as u64);
        format!("{key} ({size}{expiry})  {}", shown.unwrap_or_default()).trim_end().to_owned()
    }

    fn operation(&self, clock: &Clock) -> OperationBody<'_> {
        // The value may have expired while the user was reading the preview.
        let put = self.new.as_ref().and_then(|new| Some(new.put(new.life.remaining(clock).ok()?)));
        put.map_or_else(|| OperationBody::delete(self.key.as_str()), OperationBody::from)
    }
}

/// Bounds the memory for what is held between the preview and the writes.
#[derive(Default)]
pub(crate) struct Held(usize);

impl Held {
    pub(crate) fn add(&mut self, key: &Key, value_bytes: usize) -> Result {
        self.0 += key.as_bytes().len() + value_bytes + KEY_OVERHEAD_BYTES;
        if self.0 > HELD_BYTES_MAX {
            return Err(CliError::usage(
                "nothing was written: the keys and values exceed 1 GiB; go through narrower \
                 prefixes one by one",
            ));
        }
        Ok(())
    }
}

/// How much a preview shows.
#[derive(Clone, Copy)]
pub(crate) struct Preview {
    pub is_dry_run: bool,
    /// Even then, values only go to a terminal, and never into the log of a pipeline.
    pub may_show_values: bool,
}

impl Preview {
    pub(crate) fn print(self, changes: &[Change], out: &mut Output<'_>) -> Result {
        let shows_values = self.may_show_values && out.is_terminal();
        KINDS.into_iter().try_for_each(|kind| {
            let chosen: Vec<_> = changes.iter().filter(|it| it.kind() == kind).collect();
            self.print_kind(kind, chosen.iter().map(|it| it.describe(shows_values)), out)
        })
    }

    pub(crate) fn print_kind(
        self,
        kind: &str,
        lines: impl ExactSizeIterator<Item = String>,
        out: &mut Output<'_>,
    ) -> Result {
        if out.is_json() {
            return Ok(());
        }
        let lines_max = if self.is_dry_run || out.is_wide() { usize::MAX } else { LINES_MAX };
        let more = lines.len().saturating_sub(lines_max);
        let rest = (more > 0).then(|| format!("... and {more} more (--dry-run lists all)"));
        let mut lines = lines.take(lines_max).chain(rest);
        let printed = lines.try_for_each(|line| out.line(&printable(&format!("{kind:<8} {line}"))));
        printed.and_then(|()| out.flush()).map_err(|error| self.explain(error))
    }

    /// A closed pipe usually counts as success, but here the work is still to be done.
    pub(crate) fn explain(self, error: CliError) -> CliError {
        match error {
            CliError::Output(_) if !self.is_dry_run => {
                CliError::Usage(format!("nothing was written: {error}"))
            }
            error => error,
        }
    }
}

/// Returns the command that undoes what is written under `prefix` from now on. Its time comes from
/// the node's clock, which dates the writes.
pub(crate) async fn undo_command(client: &Client, prefix: &Prefix) -> Result<String> {
    let body = client.get(&(prefix_path("diff", prefix) + "?at=1ms&limit=1")).await?;
    Ok(revert_command(prefix, &client.parse::<DiffPage<'_>>(&body)?.at))
}

pub(crate) fn revert_command(prefix: &Prefix, time: &str) -> String {
    let (prefix, time) = (quoted(prefix.as_str()), quoted(time));
    if prefix.starts_with('-') {
        format!("kvs revert --to {time} -- {prefix}")
    } else {
        format!("kvs revert {prefix} --to {time}")
    }
}

/// What [`write()`] has done.
#[derive(Default)]
pub(crate) struct Outcome {
    pub written: Vec<Change>,
    /// The keys that someone else has written since the preview.
    pub conflicts: Vec<Key>,
}

impl Outcome {
    pub(crate) fn check(&self) -> Result {
        if self.conflicts.is_empty() {
            return Ok(());
        }
        let message = format!(
            "left {} alone that someone else has just written: {}",
            count(self.conflicts.len() as u64, "key"),
            name_some(&self.conflicts)
        );
        Err(CliError::Failed { code: "precondition_failed", message })
    }
}

/// Writes each change whose key still has the version that was previewed.
pub(crate) async fn write(client: &Client, changes: Vec<Change>) -> Result<Outcome> {
    let (clock, counter) = (Clock::system(), Counter::new("wrote", "keys"));
    let all = count(changes.len() as u64, "key");
    let mut left = VecDeque::from(changes);
    let mut outcome = Outcome::default();
    let mut keys_max = BATCH_KEYS_MAX;
    while !left.is_empty() {
        let mut bytes = 0;
        let fitting = left.iter().take(keys_max).take_while(|change| {
            bytes += change.size();
            bytes <= BATCH_BYTES_MAX
        });
        let size = fitting.count().max(1);
        let failed = match send(client, left.range(..size), &clock).await {
            Err(error) if error.status() == Some(413) && size > 1 => {
                keys_max = size / 2;
                continue;
            }
            sent => sent.map_err(|error| {
                let done = outcome.written.len();
                error.context(|error| format!("stopped after {done} of {all}: {error}"))
            })?,
        };
        if failed.is_empty() {
            outcome.written.extend(left.drain(..size));
            counter.set(outcome.written.len() as u64);
        }
        // One failed comparison stops the whole batch, so the others go again without that key.
        for index in failed.into_iter().rev() {
            let change = left.remove(index as usize);
            outcome.conflicts.push(change.ok_or_else(|| client.bad_response("no such key"))?.key);
        }
    }
    outcome.conflicts.sort();
    Ok(outcome)
}

/// Returns the indexes of the keys that have changed. If there are any, nothing was written.
async fn send(
    client: &Client,
    batch: impl Iterator<Item = &Change>,
    clock: &Clock,
) -> Result<Vec<u32>> {
    let (compare, success): (Vec<_>, Vec<_>) =
        batch.map(|it| (CompareBody::version(&it.key, it.old), it.operation(clock))).unzip();
    let body = TxnBody { compare, success, ..TxnBody::default() };
    let response = client.send_txn(serde_json::to_vec(&body).unwrap_or_default()).await?;
    let TxnOutcome { succeeded, failed, .. } = client.parse(&response)?;
    if succeeded != failed.is_empty() {
        return Err(client.bad_response("the transaction's outcome contradicts itself"));
    }
    Ok(failed)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::tests::canned::{Canned, Request, response};

    #[tokio::test]
    async fn only_the_retry_of_a_lost_response_repeats_a_uuid() {
        let tries = AtomicUsize::new(0);
        let node = Canned::new(move |_| match tries.fetch_add(1, Ordering::SeqCst) {
            0 => Vec::new(),
            1 => response("200 OK", "", r#"{"succeeded":false,"failed":[0],"results":[]}"#),
            _ => response("200 OK", "", r#"{"succeeded":true,"failed":[],"results":[]}"#),
        });
        let delete = |key| Change { key: Key::parse(key).unwrap(), old: None, new: None };
        let outcome = write(&node.client(), vec![delete("a"), delete("b")]).await.unwrap();
        assert_eq!([outcome.conflicts[0].as_str(), outcome.written[0].key.as_str()], ["a", "b"]);
        let uuid = |request: &Request| {
            request.headers.iter().find(|it| it.starts_with("idempotency-key")).unwrap().clone()
        };
        let uuids: Vec<_> = node.requests().iter().map(uuid).collect();
        assert!(uuids.len() == 3 && uuids[0] == uuids[1] && uuids[1] != uuids[2], "{uuids:?}");
    }
}
