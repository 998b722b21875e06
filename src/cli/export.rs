//! The options of the `export` command, and exports from a backup or a stopped node's directory.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use clap::Args;
use serde::Serialize;

use super::error::{CliError, Result};
use super::listing::Under;
use super::output::{Counter, Output, printable};
use super::words::count;
use super::{note, verify};
use crate::http::ContentForm;
use crate::http::bodies::{EndLine, Envelope};
use crate::model::{Prefix, Timestamp};
use crate::store::backup::Backup;
use crate::store::offline::visit_values;
use crate::store::rocks::Rocks;

/// Problems beyond this number are counted but not listed.
const PROBLEM_LINES_MAX: u64 = 20;

const AFTER_HELP: &str = "\
Examples:
  kvs export app > app.ndjson
      Save the values under app/ from a running node.
  kvs export --from /var/backups/kvs/monday app | kvs import - --if-absent
      Undo a delete by copying the missing values from a backup. Nothing has to be stopped.

With --from, the directory is never modified and may be read-only. If it is damaged, the command
exports everything it can read, lists the problems, omits the end marker and exits with status 1.";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub struct Export {
    #[command(flatten)]
    pub under: Under,
    /// Read from this backup, or from a stopped node's data directory, instead of a running node
    #[arg(long, value_name = "DIR")]
    pub from: Option<PathBuf>,
}

/// Prints the same lines as an export from a node that had this data at `now`.
pub fn export_dir(dir: &Path, prefix: &Prefix, now: Timestamp, out: &mut Output<'_>) -> Result {
    let counter = Counter::unless_printing("exported");
    let mut problems = 0;
    let mut report = |problem: String| {
        problems += 1;
        if problems <= PROBLEM_LINES_MAX {
            counter.suspended(|| note(&printable(&problem)));
        }
    };
    let engine = match verify::open(dir, "export") {
        Err(CliError::Failed { message: damage, .. }) => {
            report(damage);
            let database = verify::database(dir).map_err(CliError::Usage)?;
            Rocks::open_damaged(&database, verify::SETTINGS).map_err(CliError::usage)?
        }
        opened => opened?,
    };
    for file in Backup::of(dir).map(|backup| backup.damaged_logs(dir)).unwrap_or_default() {
        report(format!("{} is damaged, so values may be missing or outdated", file.display()));
    }
    let mut items = 0;
    let mut printed = Ok(());
    visit_values(&engine, prefix, now, |value| {
        match value {
            Ok((key, entry)) => {
                printed = print(&Envelope::of_line(&key, &entry, ContentForm::Exact), out);
                items += 1;
                counter.set(items);
            }
            Err(error) => report(error.to_string()),
        }
        if printed.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    counter.end();
    printed?;
    if problems == 0 {
        return print(&EndLine { end: true, items }, out);
    }
    out.flush()?;
    let message = format!(
        "{} is damaged, so the export is incomplete ({}, {}); get the missing values from another \
         backup or node",
        dir.display(),
        count(items, "record"),
        count(problems, "problem"),
    );
    Err(CliError::Failed { code: "damaged", message })
}

fn print(line: &impl Serialize, out: &mut Output<'_>) -> Result {
    let mut bytes = serde_json::to_vec(line).map_err(|error| CliError::Output(error.into()))?;
    bytes.push(b'\n');
    out.raw(&bytes)
}
