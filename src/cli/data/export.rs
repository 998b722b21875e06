//! The options of the `export` command, and exports from a backup or a stopped node's directory.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Args;
use serde::Serialize;
use tempfile::TempDir;

use super::listing::{AtOption, PrefixArg};
use crate::error::{CliError, Result};
use crate::notice;
use crate::offline::verify;
use crate::output::{Counter, Output, printable};
use crate::words::count;
use kvs_client::api::{BackupBody, EndLine};
use kvs_core::model::{Key, Prefix, Timestamp};
use kvs_server::envelope::{self, ContentForm};
use kvs_store::backup::Backup;
use kvs_store::engine::Engine;
use kvs_store::rocks::{Rocks, database_dir};
use kvs_store::{Damage, StorageError, visit_values, visit_votes};

/// Problems beyond this number are counted but not listed.
const PROBLEM_LINES_MAX: usize = 20;

const AFTER_HELP: &str = "\
Examples:
  kvs export app > app.ndjson
      Save the values under app/ from a running node.
  kvs export app --at '2027-01-05 18:30' > app.ndjson
      Save them as they were at that time. To put them back, use `kvs revert`.
  kvs export --from /var/lib/kvs/backups/monday app | kvs import - --if-absent
      Copy the missing values from a backup. Nothing has to be stopped.

An export reads the node's own copy of the strong keys, which can lag behind the voters.

With --from, the directory is never modified and may be read-only. If some values are damaged, the
command exports the others, lists the problems, omits the end marker and exits with status 1.";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Export {
    #[command(flatten)]
    pub under: PrefixArg,
    #[command(flatten)]
    pub at: AtOption,
    /// Read from this backup, or from a stopped node's data directory, instead of a running node
    #[arg(long, value_name = "DIR", conflicts_with = "at")]
    pub from: Option<PathBuf>,
    /// Export the strong values in that node's votes instead of its replica. The two differ after a
    /// voter was copied
    #[arg(long, requires = "from")]
    pub votes: bool,
}

/// Returns what is left of the database, and the directory that it needs.
fn salvage(dir: &Path) -> Result<(Box<dyn Engine>, TempDir)> {
    let scratch = TempDir::with_prefix("kvs-export-")
        .map_err(CliError::file("create a directory in", &std::env::temp_dir()))?;
    let database = database_dir(dir).map_err(CliError::usage)?;
    let engine = Rocks::salvage(&database, &scratch.path().join("db"), verify::SETTINGS);
    Ok((engine.map_err(CliError::usage)?, scratch))
}

/// Prints the same lines as an export from a node that had this data at `now`.
pub(crate) fn export_dir(
    dir: &Path,
    prefix: &Prefix,
    votes: bool,
    now: Timestamp,
    out: &mut Output<'_>,
) -> Result {
    let mut problems = Vec::new();
    let counter = Counter::unless_printing("exported");
    let mut items = 0;
    let mut export = |engine: &dyn Engine, is_wanted: &mut dyn FnMut(&Key) -> bool| {
        let mut printed = Ok(());
        let mut visit = |key, entry| {
            if is_wanted(&key) {
                printed = print(&envelope::of_line(&key, &entry, ContentForm::Exact), out);
                items += 1;
                counter.set(items);
            }
            printed.as_ref().map_err(|error| StorageError::Engine(error.to_string())).copied()
        };
        let read = if votes {
            visit_votes(engine, prefix, now, &mut visit).map(|()| Damage::default())
        } else {
            visit_values(engine, prefix, now, &mut visit)
        };
        printed.map(|()| read)
    };
    let mut read = match verify::open(dir, "export") {
        Err(CliError::Failed { .. }) => {
            problems
                .push("the database cannot be opened, so values may be missing or outdated".into());
            export(salvage(dir)?.0.as_ref(), &mut |_| true)?
        }
        opened => export(&opened?, &mut |_| true)?,
    };
    // RocksDB rejects a whole file of values if its first or last sector is bad.
    if let Ok(damage) = &mut read
        && problems.is_empty()
        && !damage.values.is_empty()
        && let Ok(salvaged) = salvage(dir)
    {
        let mut missing = BTreeSet::from_iter(damage.values.clone());
        let _ = export(salvaged.0.as_ref(), &mut |key| missing.remove(key))?;
        if missing.len() < damage.values.len() {
            problems
                .push("some values were salvaged from damaged files, and may be outdated".into());
        }
        damage.values.retain(|key| missing.contains(key));
    }
    drop(counter);
    match read {
        Ok(damage) => problems.extend(damage.parts().map(|part| format!("cannot read {part}"))),
        Err(error) => problems.push(error.to_string()),
    }
    let backup = Backup::of(dir);
    if backup.as_ref().is_some_and(|backup| backup.unconfirmed) {
        notice(&format!("warning: {}", BackupBody::UNCONFIRMED));
    }
    for file in backup.map_or_default(|backup| backup.damaged_logs(dir)) {
        problems
            .push(format!("{} is damaged, so values may be missing or outdated", file.display()));
    }
    if problems.is_empty() {
        return print(&EndLine { end: true, items }, out);
    }
    for problem in problems.iter().take(PROBLEM_LINES_MAX) {
        notice(&printable(problem));
    }
    out.flush()?;
    let message = format!(
        "{} is damaged, so the export is incomplete ({}, {}); get the missing values from another \
         backup or node, or import it as it is with `kvs import`",
        dir.display(),
        count(items, "record"),
        count(problems.len() as u64, "problem"),
    );
    Err(CliError::Failed { code: "damaged", message })
}

fn print(line: &impl Serialize, out: &mut Output<'_>) -> Result {
    let mut bytes = serde_json::to_vec(line).map_err(|error| CliError::Output(error.into()))?;
    bytes.push(b'\n');
    out.raw(&bytes)
}
