//! `verify`: verifies the data directory of a node that does not run.
//!
//! The store finds what disagrees; this file opens the directory and shows it. An offline command:
//! it reaches the data without a node, and changes nothing.

use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;

use super::error::{CliError, Result};
use super::identity::read_secret;
use super::output::{Counter, Output};
use super::words::count;
use crate::store::rocks::{Rocks, RocksSettings, database_dir};
use crate::store::verify::{ClusterKeys, Disagreement, Verified, VerifyNews, verify as verify_all};

/// The memory for blocks that are read more than once.
const CACHE_BYTES: usize = 64 << 20;
/// How many data files are open at once.
const DATA_FILES_MAX: u32 = 256;

const AFTER_HELP: &str = "\
Examples:
  kvs verify --data-dir /var/lib/kvs
  kvs verify --data-dir /var/lib/kvs --key-file cluster.key   with the fingerprint, to compare with
                                                              that of `kvs status` on other nodes

Stop the node first, or verify a copy of the directory. Nothing is changed. A line for each thing
that disagrees names the part of the data, the key, what disagrees, and what to do.

Exit status: 0 if everything agrees, 1 if something disagrees, 2 if the directory cannot be read.";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub struct Verify {
    /// The directory that `node.data_dir` names
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The cluster's secret (`gossip.key_file`), for the fingerprint of a cluster's data
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

/// Verifies a data directory.
pub fn verify(command: &Verify, out: &mut Output<'_>) -> Result {
    let keys = command.key_file.as_deref().map(cluster_keys).transpose()?;
    let engine = open(&command.data_dir)?;
    let counter = Counter::of("verified", "entries");
    let mut printed = Ok(());
    let verified = verify_all(&engine, keys.as_ref(), &mut |news| match news {
        VerifyNews::Progress(entries) => counter.set(entries),
        VerifyNews::Found(found) if printed.is_ok() => {
            printed = counter.suspended(|| show(&found, out));
        }
        VerifyNews::Found(_) => {}
    });
    counter.end();
    printed?;
    let verified = verified.map_err(CliError::usage)?;
    sum_up(&verified, out)?;
    match verified.found {
        0 => Ok(()),
        found => Err(CliError::verification(found)),
    }
}

fn cluster_keys(file: &Path) -> Result<ClusterKeys> {
    let secret = read_secret(file)?;
    Ok(ClusterKeys { cluster: secret.cluster_id(), digest_key: secret.digest_key() })
}

fn open(dir: &Path) -> Result<Rocks> {
    let fail = |problem: String| CliError::Usage(format!("cannot verify: {problem}"));
    let database = database_dir(dir).map_err(|error| fail(error.to_string()))?;
    if !database.is_dir() {
        return Err(fail(format!(
            "{} is not the data directory of a node; name the one that node.data_dir names",
            dir.display()
        )));
    }
    let (cache_bytes, data_files_max) = (CACHE_BYTES, DATA_FILES_MAX);
    let settings = RocksSettings { cache_bytes, data_files_max, sync: true };
    Rocks::open_unchanged(&database, settings).map_err(|error| fail(error.to_string()))
}

/// Prints one thing that disagrees.
fn show(found: &Disagreement, out: &mut Output<'_>) -> Result {
    let Disagreement { family, key, problem, advice } = found;
    let part = family.name();
    let json = json!({ "part": part, "key": key, "problem": problem, "advice": advice });
    let name = if key.is_empty() { String::new() } else { format!(" {key}") };
    out.json_or_text(json.to_string(), &format!("{part}{name}: {problem}; {advice}"))
}

/// Prints what was verified.
fn sum_up(verified: &Verified, out: &mut Output<'_>) -> Result {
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
    if verified.found == 0 { out.line("everything agrees") } else { Ok(()) }
}
