//! RocksDB must not resume by itself after a full disk, which needs `deploy/release/rocksdb.patch`.
//! It can wait for ever while it does so, and then the database cannot be closed.
//!
//! A node reopens its database at a moment that a test cannot choose, so this uses RocksDB directly.

use std::process::Stdio;
use std::time::Duration;

use rocksdb::{DB, Options};
use tokio::process::Command;

use crate::support::faults::{Errno, Failure, Faults};
use crate::support::{SOON, skip};

/// RocksDB pauses for a second after a failed flush, and would then begin to resume.
const TIME_TO_RESUME: Duration = Duration::from_secs(3);
/// How many of the last system calls fail in turn. They cover more than one flush.
const CALLS: u64 = 32;

/// Runs in a copy of this process whose system calls can fail.
async fn write_and_close(dir: &str) {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_atomic_flush(true);
    // Each value fills a memtable, so the writes run while the value before is being flushed.
    options.set_write_buffer_size(1 << 16);
    options.set_disable_auto_compactions(true);
    // Calls only fail below `dir`, and the sync of the database's own directory has to be among them.
    let Ok(db) = DB::open(&options, format!("{dir}/db")) else { return };
    if (0..4).any(|_| db.put("key", vec![0; 1 << 20]).is_err()) || db.flush().is_err() {
        tokio::time::sleep(TIME_TO_RESUME).await;
    }
    drop(db);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_database_can_be_closed_wherever_a_flush_has_run_out_of_space() {
    if let Ok(dir) = std::env::var("KVS_FAULTS_DIR") {
        return write_and_close(&dir).await;
    }
    if option_env!("ROCKSDB_LIB_DIR").is_some() {
        return skip("the prebuilt RocksDB is not patched; set KVS_ROCKSDB=source");
    }
    let start = |after, count| {
        let home = tempfile::tempdir().expect("a directory");
        let faults = Faults::new(home.path(), &home.path().join("data")).ok()?;
        faults.fail(Failure { after, count, again: 0, error: Errno::Full, half: false });
        let mut copy = Command::new(std::env::current_exe().expect("this test"));
        copy.args(["--ignored", "wherever_a_flush_has_run_out_of_space"]).stdout(Stdio::null());
        let copy = copy.envs(faults.environment.clone()).kill_on_drop(true).spawn();
        Some((copy.expect("it runs"), faults, home))
    };
    let Some((mut copy, faults, _home)) = start(0, 0) else { return };
    assert!(copy.wait().await.expect("it ends").success());
    let calls = faults.calls();
    let copies: Vec<_> = (1..=CALLS).filter_map(|back| start(calls - back, 1)).collect();
    for (mut copy, faults, _home) in copies {
        let ended = tokio::time::timeout(SOON, copy.wait()).await;
        let ended = ended.unwrap_or_else(|_| panic!("it hangs after a failed '{}'", faults.last()));
        assert!(ended.expect("it ends").success());
    }
}
