//! The `audit` command, which verifies a node's audit log offline.

use std::io;
use std::path::PathBuf;

use clap::Subcommand;
use serde_json::json;

use crate::cli::error::{CliError, Result};
use crate::cli::output::{Counter, Output, printable};
use crate::store::audit::chain::AuditHead;
use crate::store::audit::verify::{REFUSALS, VerifiedChain, WRITES, verify};

const AFTER_HELP: &str = "\
Examples:
  kvs audit verify /var/lib/kvs/audit
  kvs audit verify backup/audit --head 81234:6e0f...   also check against a saved head

Each line includes the hash of the previous one, which reveals modified or missing lines. To
detect a log that was truncated or completely rewritten, save its head (the number and hash of
the last line) somewhere else and pass it with --head. The node logs its head every hour, and
administrators can read it from `GET /cluster`.

The oldest files are deleted as the log rotates. This is not an error, and it cannot be
distinguished from someone removing them.

Exit status: 0 if the log is intact, 1 if it is not, 2 if it cannot be read.";

#[derive(Debug, Subcommand)]
pub enum Audit {
    /// Check the log for modified, truncated or missing lines
    #[command(after_help = AFTER_HELP)]
    Verify {
        /// The `audit` directory inside a node's data directory, or a copy of it
        dir: PathBuf,
        /// A line number and hash that you recorded earlier from the log of writes
        #[arg(long, value_name = "N:HASH")]
        head: Option<AuditHead>,
        /// Like --head, but for the log of denied requests
        #[arg(long, value_name = "N:HASH")]
        refusals_head: Option<AuditHead>,
    },
}

pub fn audit(command: &Audit, out: &mut Output<'_>) -> Result {
    let Audit::Verify { dir, head, refusals_head } = command;
    let counter = Counter::of("verified", "lines");
    let chains = [(WRITES, *head), (REFUSALS, *refusals_head)];
    let read = |(chain, noted)| -> io::Result<_> {
        Ok((chain, verify(dir, chain, noted, &mut |lines| counter.set(lines))?))
    };
    let chains: io::Result<Vec<_>> = chains.into_iter().map(read).collect();
    counter.end();
    let chains = chains.map_err(|error| {
        CliError::Usage(format!("cannot read the audit log in {}: {error}", dir.display()))
    })?;
    if chains.iter().all(|(_, found)| *found == VerifiedChain::default()) {
        return Err(CliError::Usage(format!(
            "{} has no audit log; pass the `audit` directory inside a node's data directory (a \
             new log appears within a second of the first write)",
            dir.display()
        )));
    }
    let mut faults = 0;
    for (chain, found) in &chains {
        faults += u64::from(found.fault.is_some());
        show(chain, found, out)?;
    }
    if faults > 0 {
        return Err(CliError::verification(faults));
    }
    out.text_only(if head.is_some() {
        "the log is intact up to the given head and consistent after it"
    } else {
        "the log is consistent; use --head to also detect a truncated or rewritten end"
    })
}

/// Prints a chain's line range and the problem found in it, if any.
fn show(name: &str, found: &VerifiedChain, out: &mut Output<'_>) -> Result {
    let VerifiedChain { first, last, fault } = found;
    if out.is_json() {
        let last = (last.n > 0).then(|| json!({ "n": last.n, "hash": last.hex() }));
        let line = json!({ "chain": name, "first": first, "last": last, "problem": fault });
        return out.line(&line.to_string());
    }
    let gone = match first {
        0 | 1 => String::new(),
        _ => format!("; lines before {first} were rotated out or removed"),
    };
    if last.n > 0 {
        out.line(&format!("{name}: lines {first} to {last}{gone}"))?;
    } else if fault.is_none() {
        out.line(&format!("{name}: no lines"))?;
    }
    fault.as_ref().map_or(Ok(()), |fault| out.line(&printable(fault)))
}
