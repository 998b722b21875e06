//! The `repair` command, which rebuilds a stopped node's data directory from what can be read.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use serde_json::json;

use super::verify::{SETTINGS, find_database};
use crate::error::{CliError, Result};
use crate::output::Output;
use crate::words::count;
use kvs_runtime::clock::Clock;
use kvs_store::backup::refuse_backup;
use kvs_store::repair::repair as repair_all;
use kvs_store::rocks::Rocks;

pub(crate) const AFTER_HELP: &str = "\
Example:
  kvs repair --data-dir /var/lib/kvs/data

Stop the node first. Everything that can be read is copied into a new database, so the disk needs
room for a second copy. The old files are kept beside it until you delete them or another
repair replaces them.

The node gets a new id. In a cluster, it fetches the lost records from a peer before it serves
again, and nothing is deleted elsewhere. If records were lost, values that only this node knew to be
deleted may come back.

A repair also lets a node start again after it was rejected as a duplicate of another node. Stop
that other node first.";

pub(crate) fn repair(data_dir: &Path, out: &mut Output<'_>) -> Result {
    let fail = |problem: String| CliError::Usage(format!("cannot repair: {problem}"));
    refuse_backup(data_dir).map_err(|error| fail(error.to_string()))?;
    let database = find_database(data_dir).map_err(fail)?;
    let owner = database.metadata().map_err(|error| fail(error.to_string()))?.uid();
    if owner != rustix::process::geteuid().as_raw() {
        return Err(fail(format!(
            "the node could not open files that belong to you; run `sudo -u '#{owner}' kvs repair`"
        )));
    }
    let repaired = Rocks::open_damaged(&database, SETTINGS)
        .and_then(|engine| repair_all(&engine, &Clock::system()))
        .map_err(|error| fail(error.to_string()))?;
    let old_files = repaired.old_files.as_deref().unwrap_or(&database).display().to_string();
    let keys = repaired.counts.keys;
    let tombstones = repaired.counts.tombstones;
    if out.is_json() {
        let lost: Vec<_> = repaired.losses().collect();
        let summary =
            json!({ "keys": keys, "tombstones": tombstones, "lost": lost, "old_files": old_files });
        return out.line(&summary.to_string());
    }
    repaired.losses().try_for_each(|loss| out.line(&loss))?;
    let kept = [count(keys, "live record"), count(tombstones, "dead record")];
    out.line(&format!("kept {}", kept.join(" and ")))?;
    out.line(&format!("next: start the node, and delete {old_files} once you no longer need it"))
}
