//! RocksDB must keep a file that its MANIFEST may name.
//!
//! A node changes its options at moments that a test cannot choose, so this uses the engine directly.

use std::path::Path;
use std::process::Command;

use kvs_store::engine::{Changes, Engine as _, Family};
use kvs_store::rocks::{Rocks, RocksSettings};

use crate::support::faults::{Errno, Failure, Faults};

/// Runs in a copy of this process whose system calls can fail.
fn flush_and_change_an_option(dir: &str) {
    let rocks = Rocks::open_with(Path::new(dir), RocksSettings::OFFLINE).expect("a database");
    let flush = |key: &[u8]| {
        let mut changes = Changes::default();
        changes.put(Family::Values, key, b"value");
        rocks.commit(&changes).expect("a write");
        rocks.flush()
    };
    // A small blob file counts as waste, which calls for another cutoff.
    flush(b"a").expect("only the last calls fail");
    if flush(b"b").is_ok() {
        // The MANIFEST's sync is then among the last calls.
        return std::mem::forget(rocks);
    }
    rocks.fit_to_disk();
}

#[test]
#[ignore = "slow"]
fn a_change_of_options_after_a_failed_sync_loses_no_file() {
    if let Ok(dir) = std::env::var("KVS_FAULTS_DIR") {
        return flush_and_change_an_option(&dir);
    }
    // Returns the number of calls, and the kind of the call that has failed.
    let run = |after, count| {
        let home = tempfile::tempdir().expect("a directory");
        let dir = home.path().join("db");
        let faults = Faults::new(home.path(), &dir).ok()?;
        faults.fail(Failure { after, count, again: 0, error: Errno::Io, half: false });
        let mut copy = Command::new(std::env::current_exe().expect("this test"));
        copy.args(["--ignored", "after_a_failed_sync_loses_no_file"]);
        let ended = copy.envs(faults.environment.clone()).output().expect("it runs");
        assert!(ended.status.success(), "{ended:?}");
        let rocks = Rocks::open_with(&dir, RocksSettings::OFFLINE).expect("no damage");
        assert!(rocks.get(Family::Values, b"b").expect("no damage").is_some());
        Some((faults.calls(), faults.last()))
    };
    let Some((calls, _)) = run(0, 0) else { return };
    let last_calls: Vec<_> = (1..=8).filter_map(|back| run(calls - back, 1)).collect();
    assert!(last_calls.iter().any(|(_, kind)| *kind == 's'), "no sync has failed");
}
