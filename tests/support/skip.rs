//! Reports checks that cannot run on this machine. `tests/e2e/skip.sh` does the same for the scripts.

use std::fs::File;
use std::io::Write;

/// Reports that the current test, or a part of it, cannot begin because a prerequisite is missing.
/// CI lists these in its summary.
pub fn skip(reason: &str) {
    let thread = std::thread::current();
    let reason = reason.split_whitespace().collect::<Vec<_>>().join(" ");
    let line = format!("{}: {reason}\n", thread.name().unwrap_or("a test"));
    // `eprintln!` would be captured by the test harness.
    let _ = write!(std::io::stderr(), "SKIPPED {line}");
    if let Some(path) = std::env::var_os("KVS_TEST_SKIPPED") {
        let mut file = File::options().create(true).append(true).open(path).expect("a file");
        file.write_all(line.as_bytes()).expect("the skip is recorded");
    }
}
