//! Simulates slow and hanging disks with an `LD_PRELOAD` library that delays system calls.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use super::node::{Place, Surroundings};
use super::{SOON, ensure, eventually, preload};

/// The fields of the control file. Keep in sync with `stalls.c`.
#[derive(Clone, Copy)]
enum Field {
    ReadMicros = 0,
    HoldsReads = 1,
    HoldsSyncs = 2,
    Held = 3,
}

const FIELDS: u64 = 4;

/// Controls the disk of one node, across restarts.
pub struct Stalls(File);

impl Stalls {
    /// Takes over the disk of the node at `place`, and gives that node two worker threads, as on a
    /// small machine. Returns `None` without a C compiler.
    pub fn new(place: &mut Place) -> Option<Self> {
        let library = preload::build(&place.dir, "stalls.c").ok()?;
        let path = place.dir.join("stalls.control");
        let control = File::create_new(&path).expect("a control file");
        control.set_len(FIELDS * 8).expect("room for a few numbers");
        let environment = vec![
            ("LD_PRELOAD".to_owned(), library.display().to_string()),
            ("KVS_STALLS_CONTROL".to_owned(), path.display().to_string()),
            ("TOKIO_WORKER_THREADS".to_owned(), "2".to_owned()),
        ];
        place.surround(Surroundings { environment, ..Surroundings::default() });
        Some(Self(control))
    }

    fn set(&self, field: Field, value: u64) {
        self.0.write_all_at(&value.to_ne_bytes(), field as u64 * 8).expect("it is written");
    }

    /// Makes each read of a table or a blob file take this much longer, as without a page cache.
    pub fn delay_reads(&self, delay: Duration) {
        self.set(Field::ReadMicros, delay.as_micros() as u64);
    }

    /// Makes those reads hang, or lets them go on.
    pub fn hold_reads(&self, holds: bool) {
        self.set(Field::HoldsReads, holds.into());
    }

    /// Makes commits hang, or lets them go on.
    pub fn hold_syncs(&self, holds: bool) {
        self.set(Field::HoldsSyncs, holds.into());
    }

    /// Waits until at least `count` calls are hanging.
    pub async fn holds(&self, count: u64) {
        eventually(SOON, "calls are hanging", async || {
            let mut bytes = [0; 8];
            self.0.read_exact_at(&mut bytes, Field::Held as u64 * 8).expect("it can be read");
            let held = u64::from_ne_bytes(bytes);
            ensure(held >= count, || format!("only {held} of {count}"))
        })
        .await;
    }
}
