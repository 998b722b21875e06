//! The `verify` command, which checks a stopped node's data directory without modifying it.

use std::path::{Path, PathBuf};

use serde_json::json;

use super::identity::read_secret;
use crate::error::{CliError, Result};
use crate::output::{Counter, Output};
use crate::words::count;
use kvs_store::StorageError;
use kvs_store::backup::{check_manifest, refuse_backup};
use kvs_store::rocks::{Rocks, RocksSettings, database_dir};
use kvs_store::verify::{ClusterKeys, Inconsistency, REPAIR, Verified, verify as verify_all};

/// How offline commands open a database.
pub(crate) const SETTINGS: RocksSettings =
    RocksSettings { cache_bytes: 64 << 20, data_files_max: 256, ..RocksSettings::OFFLINE };

pub(crate) const AFTER_HELP: &str = "\
Examples:
  kvs verify --data-dir /var/lib/kvs/data
  kvs verify --data-dir /var/lib/kvs/data --key-file cluster.key
      Also print the fingerprint, to compare with `kvs status` on other nodes

Stop the node first, or run this on a copy of its directory. The data is not modified. Each
problem is reported with its location and a suggested fix.

Exit status: 0 if the data is consistent, 1 if problems were found, 2 if it cannot be read.";

pub(crate) fn verify(data_dir: &Path, key_file: Option<&Path>, out: &mut Output<'_>) -> Result {
    let keys = key_file.map(cluster_keys).transpose()?;
    let engine = open(data_dir, "verify")?;
    check_manifest(data_dir)
        .map_err(|error| CliError::Failed { code: "disagrees", message: error.to_string() })?;
    let counter = Counter::new("verified", "entries");
    let mut printed = Ok(());
    let verified =
        verify_all(&engine, keys.as_ref(), &|entries| counter.set(entries), &mut |found| {
            if printed.is_ok() {
                printed = counter.suspended(|| print_disagreement(&found, out));
            }
        });
    drop(counter);
    printed?;
    let verified = verified.map_err(CliError::usage)?;
    print_summary(&verified, out)?;
    match verified.found {
        0 => Ok(()),
        found => Err(CliError::verification(found)),
    }
}

fn cluster_keys(file: &Path) -> Result<ClusterKeys> {
    let secret = read_secret(file)?;
    Ok(ClusterKeys { cluster: secret.cluster_id(), merkle_key: secret.merkle_key() })
}

/// Finds the database in a data directory.
pub(crate) fn find_database(dir: &Path) -> Result<PathBuf, String> {
    let database = database_dir(dir).map_err(|error| error.to_string())?;
    if !database.is_dir() {
        return Err(format!(
            "{} is not a kvs data directory or backup; check the path against node.data_dir or \
             backup.dir",
            dir.display()
        ));
    }
    Ok(database)
}

/// Opens a backup or a stopped node's directory without modifying it. `verb` is used in errors.
/// Only damage is reported as [`CliError::Failed`].
pub(crate) fn open(dir: &Path, verb: &str) -> Result<Rocks> {
    let fail = |problem: String| CliError::Usage(format!("cannot {verb}: {problem}"));
    let is_backup = refuse_backup(dir).is_err();
    let open = if is_backup { Rocks::open_backup } else { Rocks::open_unchanged };
    open(&find_database(dir).map_err(fail)?, SETTINGS).map_err(|error| match error {
        StorageError::Locked { path } => fail(format!(
            "{path} is in use by another process; stop it, or run `kvs backup` and use the backup"
        )),
        error if error.is_damage() => {
            CliError::Failed { code: "disagrees", message: format!("{error}; {REPAIR}") }
        }
        error => fail(error.to_string()),
    })
}

fn print_disagreement(found: &Inconsistency, out: &mut Output<'_>) -> Result {
    let Inconsistency { family, key, problem, advice } = found;
    let part = family.name();
    let json = json!({ "part": part, "key": key, "problem": problem, "advice": advice });
    let name = if key.is_empty() { String::new() } else { format!(" {key}") };
    out.json_or_text(json.to_string(), &format!("{part}{name}: {problem}; {advice}"))
}

fn print_summary(verified: &Verified, out: &mut Output<'_>) -> Result {
    let Verified { counts, revisions, values, expiring, requests, changes, reports, .. } =
        *verified;
    let fingerprint = verified.fingerprint.map(|print| blake3::Hash::from_bytes(print).to_hex());
    if out.is_json() {
        let summary = json!({
            "keys": counts.keys,
            "tombstones": counts.tombstones,
            "revisions": revisions,
            "large_values": values,
            "expiring": expiring,
            "requests": requests,
            "changes": changes,
            "superseded": reports,
            "fingerprint": fingerprint.as_deref(),
            "disagreements": verified.found,
        });
        return out.line(&summary.to_string());
    }
    let parts = [
        count(counts.keys, "live record"),
        count(counts.tombstones, "dead record"),
        count(revisions, "revision"),
        count(values, "large value"),
        count(expiring, "expiring value"),
        count(requests, "remembered request"),
        count(changes, "change"),
        count(reports, "superseded write"),
    ];
    out.line(&format!("verified {}", parts.join(", ")))?;
    let print =
        fingerprint.as_deref().unwrap_or("unknown; pass the cluster secret with --key-file");
    out.line(&format!("fingerprint {print}"))?;
    if verified.found == 0 { out.line("no problems found") } else { Ok(()) }
}
