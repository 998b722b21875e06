//! RocksDB must keep a file that its MANIFEST may name, which needs `deploy/release/rocksdb.patch`.
//!
//! A node changes its options at moments that a test cannot choose, so this uses RocksDB directly.

use std::process::Command;

use rocksdb::{DB, Options};

use crate::support::faults::{Errno, Failure, Faults};
use crate::support::skip;

/// Runs in a copy of this process whose system calls can fail.
fn flush_and_change_an_option(dir: &str) {
    let db = DB::open_default(dir).expect("a database");
    db.put("key", "value").expect("a write");
    if db.flush().is_ok() {
        // The MANIFEST's sync is then among the last calls.
        return std::mem::forget(db);
    }
    let _ = db.set_options(&[("blob_garbage_collection_age_cutoff", "0.5")]);
}

#[test]
#[ignore = "slow"]
fn a_change_of_options_after_a_failed_sync_loses_no_file() {
    if let Ok(dir) = std::env::var("KVS_FAULTS_DIR") {
        return flush_and_change_an_option(&dir);
    }
    if option_env!("ROCKSDB_LIB_DIR").is_some() {
        return skip("the prebuilt RocksDB is not patched; set KVS_ROCKSDB=source");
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
        let advice = "no damage; if the build is older than the patch, clean librocksdb-sys";
        assert!(DB::open(&Options::default(), &dir).expect(advice).get("key").unwrap().is_some());
        Some((faults.calls(), faults.last()))
    };
    let Some((calls, _)) = run(0, 0) else { return };
    let mut last_calls = (1..=5).filter_map(|back| run(calls - back, 1));
    assert!(last_calls.any(|(_, kind)| kind == 's'), "no sync has failed");
}
