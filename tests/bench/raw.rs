//! Raw RocksDB through the store's engine, used as a baseline.

use std::time::{Duration, Instant};

use kvs_store::engine::{Changes, Engine, Family};
use kvs_store::rocks::Rocks;
use tempfile::TempDir;

/// Opens an empty, syncing database in a temporary directory.
pub fn open() -> (TempDir, Rocks) {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = Rocks::open(dir.path(), 64 << 20, true).expect("it opens");
    (dir, engine)
}

/// Puts `value` at all of `keys` in one commit.
pub fn put_all(engine: &Rocks, keys: impl Iterator<Item = String>, value: &[u8]) {
    let mut changes = Changes::default();
    for key in keys {
        changes.put(Family::Records, key.as_bytes(), value);
    }
    engine.commit(&changes).expect("it is durable");
}

/// Returns puts per second, in batches of 64.
#[allow(dead_code, reason = "one benchmark needs the rest alone")]
pub fn rate(span: Duration, value: &[u8]) -> f64 {
    let (_dir, engine) = open();
    let began = Instant::now();
    let mut done = 0_u32;
    while began.elapsed() < span {
        put_all(&engine, (done..done + 64).map(|n| format!("b/{n}")), value);
        done += 64;
    }
    f64::from(done) / began.elapsed().as_secs_f64()
}
