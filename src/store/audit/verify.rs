//! Finds the first modified, truncated or missing line in an audit log.

use std::io;
use std::path::Path;

use super::chain::{AuditHead, ChainFault, lines_are};
use super::files::{self, visit_lines};
pub use super::files::{REFUSALS, WRITES};

/// The number of lines between progress reports.
const PROGRESS_LINES: u64 = 10_000;

const CHANGED: &str = "the files were modified or the disk is damaged; compare with a copy";
const CUT: &str =
    "the file was truncated, unless the node has yet to flush (every second and at startup)";
const GONE: &str = "old lines are rotated out; use a more recent head";

/// The result of verifying a chain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifiedChain {
    /// The number of the oldest surviving line, or 0 if there are none.
    pub first: u64,
    /// The last good line.
    pub last: AuditHead,
    /// The first problem found, including the file name and a suggested fix.
    pub fault: Option<String>,
}

/// Verifies the files of `chain` ([`WRITES`] or [`REFUSALS`]) in `dir`, optionally against a
/// previously `noted` head. `progress` receives the number of lines read so far.
///
/// # Errors
/// Fails if a file cannot be read.
pub fn verify(
    dir: &Path,
    chain: &str,
    noted: Option<AuditHead>,
    progress: &mut dyn FnMut(u64),
) -> io::Result<VerifiedChain> {
    let mut done = VerifiedChain::default();
    let mut read = 0_u64;
    let mut latest = dir.to_owned();
    let files = files::list(dir, chain)?;
    let begin = files.first().map_or(0, |file| file.first);
    let mut before = AuditHead::default();
    for file in files {
        latest = file.path;
        let mut changed = None;
        let rest = visit_lines(&latest, |line, _| {
            read += 1;
            if read.is_multiple_of(PROGRESS_LINES) {
                progress(read);
            }
            let last = done.last;
            changed = done.take(line, begin, noted).err();
            match changed {
                // A modified line is only exposed by its successor, so back up one line.
                Some(ChainFault::Changed { n }) if n == last.n => {
                    (done.first, done.last) = (done.first.min(before.n), before);
                }
                _ => before = last,
            }
            changed.is_none()
        })?;
        if let Some(problem) = changed {
            return Ok(done.with(&latest, &problem.to_string(), CHANGED));
        }
        if !rest.is_empty() {
            let problem = format!("line {} is incomplete", done.last.n + 1);
            return Ok(done.with(&latest, &problem, CUT));
        }
    }
    Ok(match noted {
        Some(noted) if noted.n > done.last.n => {
            let missing = lines_are(done.last.n + 1, noted.n);
            done.with(&latest, &format!("{missing} missing at the end"), CUT)
        }
        Some(noted) if noted.n < done.first => {
            let problem = format!("line {}, the given head, is no longer in the log", noted.n);
            done.with(&latest, &problem, GONE)
        }
        _ => done,
    })
}

impl VerifiedChain {
    fn with(self, file: &Path, problem: &str, advice: &str) -> Self {
        Self { fault: Some(format!("{}: {problem}; {advice}", file.display())), ..self }
    }

    /// Verifies the next line. `begin` is the first line number according to the file name.
    fn take(
        &mut self,
        line: &[u8],
        begin: u64,
        noted: Option<AuditHead>,
    ) -> Result<(), ChainFault> {
        let mut next = self.last;
        if self.first > 0 {
            next.follow(line)?;
        } else {
            next = AuditHead::begin(line)?;
            if next.n > begin {
                return Err(ChainFault::LeftOut { first: begin, last: next.n - 1 });
            }
            if next.n < begin {
                return Err(ChainFault::PutIn { after: begin - 1, n: next.n });
            }
        }
        if noted.is_some_and(|noted| noted.n == next.n && noted != next) {
            return Err(ChainFault::NotAsNoted { n: next.n });
        }
        (self.first, self.last) = (begin, next);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::model::Timestamp;
    use crate::store::audit::files::ChainFiles;

    /// Appends lines one at a time and returns the head after each.
    fn write(dir: &Path, bytes_max: u64, lines: u64) -> Vec<AuditHead> {
        let mut files = ChainFiles::open(dir, WRITES, bytes_max, 1).unwrap();
        let mut head = AuditHead::default();
        let mut heads = Vec::new();
        for _ in 0..lines {
            let first = head.n + 1;
            let mut text = Vec::new();
            head.append(Timestamp::ZERO, &serde_json::json!({ "key": "k" }), &mut text);
            files.append(first, &text).unwrap();
            heads.push(head);
        }
        files.sync().unwrap();
        heads
    }

    fn found(dir: &Path, noted: Option<AuditHead>) -> (u64, u64, String) {
        let found = verify(dir, WRITES, noted, &mut |_| {}).unwrap();
        let problem = |fault: String| Some(fault.split_once(": ")?.1.split_once(';')?.0.to_owned());
        let fault = found.fault.map_or(String::new(), |fault| problem(fault).unwrap());
        (found.first, found.last.n, fault)
    }

    #[test]
    fn the_first_tampering_with_the_files_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let heads = write(dir, 1 << 20, 20);
        let file = dir.join("writes-000000000001.ndjson");
        let whole = fs::read_to_string(&file).unwrap();
        assert_eq!(found(dir, None), (1, 20, String::new()));
        assert_eq!(found(dir, Some(heads[9])), (1, 20, String::new()));
        let lines: Vec<_> = whole.lines().collect();
        let without = |gone: std::ops::Range<usize>| {
            let kept = lines.iter().enumerate().filter(|(at, _)| !gone.contains(at));
            kept.flat_map(|(_, line)| [*line, "\n"]).collect::<String>()
        };
        for (text, noted, good, problem) in [
            (whole.replacen("\"n\":5,", "\"n\":5, ", 1), None, 4, "line 5 was changed"),
            (whole.replacen("\"k\"", "\"x\"", 1), None, 0, "line 1 was changed"),
            (without(0..5), None, 0, "lines 1 to 5 are missing"),
            (without(6..8), None, 6, "lines 7 to 8 are missing"),
            (whole[..whole.len() - 9].to_owned(), None, 19, "line 20 is incomplete"),
            // Only a saved head can reveal this.
            (without(15..20), None, 15, ""),
            (without(15..20), Some(heads[19]), 15, "lines 16 to 20 are missing at the end"),
            (whole.clone(), Some(AuditHead { n: 7, hash: [7; 32] }), 6, "line 7 does not match"),
        ] {
            fs::write(&file, text).unwrap();
            let (first, last, fault) = found(dir, noted);
            assert_eq!((first, last), (good.min(1), good), "{fault}");
            assert!(fault.starts_with(problem), "{fault}");
            assert_eq!(fault.is_empty(), problem.is_empty());
        }
    }

    #[test]
    fn a_full_log_loses_its_oldest_files_and_stays_within_its_bound() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let heads = write(dir, 8 << 10, 400);
        let bytes: u64 = files::list(dir, WRITES).unwrap().iter().map(|file| file.bytes).sum();
        assert!((4 << 10..=8 << 10).contains(&bytes), "{bytes} bytes");
        let (first, last, fault) = found(dir, heads.last().copied());
        assert!(first > 300 && last == 400 && fault.is_empty(), "{first} to {last}: {fault}");
        let gone = format!("line {}, the given head, is no longer in the log", first - 1);
        assert_eq!(found(dir, Some(heads[usize::try_from(first).unwrap() - 2])).2, gone);
        // Remove a file from the middle.
        let files = files::list(dir, WRITES).unwrap();
        fs::remove_file(&files[2].path).unwrap();
        let gone = format!("lines {} to {} are missing", files[2].first, files[3].first - 1);
        assert_eq!(found(dir, None).2, gone);
    }

    #[test]
    fn lines_that_were_not_synced_are_written_again_in_their_place() {
        let dir = tempfile::tempdir().unwrap();
        let heads = write(dir.path(), 1 << 20, 20);
        let file = dir.path().join("writes-000000000001.ndjson");
        let whole = fs::read(&file).unwrap();
        // Simulate a power failure that leaves zeros at the end.
        let mut torn = whole.clone();
        let last = whole.len() - 100;
        torn[last..].fill(0);
        torn.extend([0; 500]);
        fs::write(&file, torn).unwrap();
        let rest: Vec<u8> =
            whole.split_inclusive(|byte| *byte == b'\n').skip(12).flatten().copied().collect();
        let mut files = ChainFiles::open(dir.path(), WRITES, 1 << 20, 13).unwrap();
        files.append(13, &rest).unwrap();
        files.sync().unwrap();
        assert!(fs::read(&file).unwrap() == whole, "the same bytes as before");
        assert_eq!(found(dir.path(), Some(heads[19])), (1, 20, String::new()));
    }
}
