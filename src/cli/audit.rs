//! `audit`: verifies the audit log of a node, wherever its files are.

use std::io;
use std::path::PathBuf;

use clap::Subcommand;
use serde_json::json;

use super::error::{CliError, Result};
use super::output::{Counter, Output, printable};
use crate::store::audit::chain::AuditHead;
use crate::store::audit::verify::{AuditChain, VerifiedChain, verify};

const AFTER_HELP: &str = "\
Examples:
  kvs audit verify /var/lib/kvs/audit
  kvs audit verify backup/audit --head 81234:6e0f...   with a head that was noted before

Each line names the hash of the line before, so the first one that was changed, cut or left out is
found. Only a head that you noted elsewhere, number and hash of the last line, shows that nothing is
missing at the end and that nobody made the log anew. `GET /cluster` has it for administrators, and
the log of the node each hour. The oldest files make room: that is no fault, and looks the same as
if somebody had removed them.

Exit status: 0 if the log is whole, 1 if it is not, 2 if it cannot be read.";

#[derive(Debug, Subcommand)]
pub enum Audit {
    /// Find the first line that was changed, cut or left out
    #[command(after_help = AFTER_HELP)]
    Verify {
        /// The directory with the files: `audit` in the data directory of a node, or a copy
        dir: PathBuf,
        /// Number and hash of a line of accepted writes, as they were noted before
        #[arg(long, value_name = "N:HASH")]
        head: Option<AuditHead>,
        /// The same of refused accesses
        #[arg(long, value_name = "N:HASH")]
        refusals_head: Option<AuditHead>,
    },
}

/// Verifies an audit log.
pub fn audit(command: &Audit, out: &mut Output<'_>) -> Result {
    let Audit::Verify { dir, head, refusals_head } = command;
    let counter = Counter::of("verified", "lines");
    let chains = [(AuditChain::Writes, *head), (AuditChain::Refusals, *refusals_head)];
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
            "{} has no audit log; name the directory `audit` in the data directory of a node, \
             which begins its log within a second of the first write",
            dir.display()
        )));
    }
    let mut faults = 0;
    for (chain, found) in &chains {
        faults += u64::from(found.fault.is_some());
        show(*chain, found, out)?;
    }
    if faults > 0 {
        return Err(CliError::verification(faults));
    }
    out.text_only(if head.is_some() {
        "the log is whole up to the head, and agrees behind it"
    } else {
        "everything agrees; whether its end was changed or cut only --head can tell"
    })
}

/// Prints what a chain holds, and what is wrong with it.
fn show(chain: AuditChain, found: &VerifiedChain, out: &mut Output<'_>) -> Result {
    let (name, VerifiedChain { first, last, fault }) = (chain.name(), found);
    if out.is_json() {
        let last = (last.n > 0).then(|| json!({ "n": last.n, "hash": last.hex() }));
        let line = json!({ "chain": name, "first": first, "last": last, "problem": fault });
        return out.line(&line.to_string());
    }
    let gone = match first {
        0 | 1 => String::new(),
        _ => format!("; those before line {first} made room, or were removed"),
    };
    if last.n > 0 {
        out.line(&format!("{name}: lines {first} to {last}{gone}"))?;
    } else if fault.is_none() {
        out.line(&format!("{name}: no lines"))?;
    }
    fault.as_ref().map_or(Ok(()), |fault| out.line(&printable(fault)))
}
