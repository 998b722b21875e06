//! RocksDB must not resume by itself after a full disk. It can wait for ever while it does so, and
//! then the database cannot be closed.
//!
//! A node reopens its database at a moment that a test cannot choose, so this uses the engine directly.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use kvs_store::engine::{Changes, Engine as _, Family};
use kvs_store::rocks::{Rocks, RocksSettings};
use tokio::process::Command;

use crate::support::SOON;
use crate::support::faults::{Errno, Failure, Faults};

/// RocksDB pauses for a second after a failed flush, and would then begin to resume.
const TIME_TO_RESUME: Duration = Duration::from_secs(3);
/// How many of the last system calls fail in turn. They cover more than two flushes.
const CALLS: u64 = 48;

/// Runs in a copy of this process whose system calls can fail.
async fn write_and_close(dir: &str) {
    // Each value fills a memtable, so the writes stall while the values before are being flushed.
    let settings = RocksSettings { buffer_bytes: 3 << 16, sync: false, ..RocksSettings::OFFLINE };
    let Ok(rocks) = Rocks::open_with(&Path::new(dir).join("db"), settings) else { return };
    let mut changes = Changes::default();
    changes.put(Family::Records, b"key", &vec![0; 1 << 20]);
    if (0..3).any(|_| rocks.commit(&changes).is_err()) || rocks.flush().is_err() {
        tokio::time::sleep(TIME_TO_RESUME).await;
        let _ = (rocks.commit(&changes), rocks.flush());
    }
    rocks.release();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_database_can_be_closed_wherever_a_flush_has_run_out_of_space() {
    if let Ok(dir) = std::env::var("KVS_FAULTS_DIR") {
        return write_and_close(&dir).await;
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
