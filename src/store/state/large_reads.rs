//! Limits concurrent reads of large values.
//!
//! During a read, the engine keeps both the compressed and the uncompressed value in memory, and
//! neither counts against the caller's memory budget.

use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

const LARGE_BYTES_MIN: u64 = 1 << 20;
/// Enough to keep a disk busy.
const READS_MAX: usize = 2;

#[derive(Debug, Default)]
pub(crate) struct LargeReads {
    slots: [Mutex<()>; READS_MAX],
    next_slot: AtomicUsize,
}

impl LargeReads {
    /// Runs `read` for a value of size `bytes`, blocking until a slot is free. Not reentrant.
    pub(crate) fn run<T>(&self, bytes: u64, read: impl FnOnce() -> T) -> T {
        if bytes < LARGE_BYTES_MIN {
            return read();
        }
        // Take a free slot, or else queue round-robin.
        let free = self.slots.iter().find_map(Mutex::try_lock);
        let next = || self.slots.get(self.next_slot.fetch_add(1, Ordering::Relaxed) % READS_MAX);
        let _slot = free.or_else(|| next().map(Mutex::lock));
        read()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_large_values_are_read_at_once_and_small_ones_pass() {
        let reads = LargeReads::default();
        let now = AtomicUsize::new(0);
        let most = AtomicUsize::new(0);
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    for _ in 0..50 {
                        reads.run(LARGE_BYTES_MIN, || {
                            most.fetch_max(
                                now.fetch_add(1, Ordering::SeqCst) + 1,
                                Ordering::SeqCst,
                            );
                            reads.run(LARGE_BYTES_MIN - 1, std::thread::yield_now);
                            now.fetch_sub(1, Ordering::SeqCst);
                        });
                    }
                });
            }
        });
        let most = most.load(Ordering::SeqCst);
        assert!((1..=READS_MAX).contains(&most), "{most}");
    }
}
