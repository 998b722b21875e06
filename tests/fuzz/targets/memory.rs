//! A counting allocator that lets targets assert memory bounds.
//!
//! It counts the current thread's Rust allocations, but not those of C code such as zstd or
//! RocksDB.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

thread_local! {
    /// Current and peak allocated bytes.
    static HELD: Cell<(usize, usize)> = const { Cell::new((0, 0)) };
}

fn count(taken: usize, given_back: usize) {
    // An exiting thread can free memory after its counters are destroyed.
    let _ = HELD.try_with(|held| {
        let (now, most) = held.get();
        // Memory may be freed by a different thread from the one that allocated it.
        let now = now.wrapping_add(taken).saturating_sub(given_back);
        held.set((now, most.max(now)));
    });
}

// SAFETY: each call goes to the system's allocator unchanged; counting neither allocates nor
// panics.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size(), 0);
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(0, layout.size());
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // Both allocations can exist for a moment.
        count(size, 0);
        count(0, layout.size());
        unsafe { System.realloc(pointer, layout, size) }
    }
}

/// Runs `work` and returns its result and its peak additional memory.
pub fn peak<T>(work: impl FnOnce() -> T) -> (T, usize) {
    let before = HELD.get().0;
    HELD.set((before, before));
    let result = work();
    (result, HELD.get().1.saturating_sub(before))
}
