//! Detects panics in node tasks. The runtime swallows them, so the node would otherwise look
//! healthy.

use std::cell::Cell;
use std::sync::Once;

thread_local! {
    // All of a simulation's tasks run on one thread.
    static SEEN: Cell<bool> = const { Cell::new(false) };
}

/// Starts watching the current thread.
pub fn watch() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let show = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            SEEN.set(true);
            show(info);
        }));
    });
    SEEN.set(false);
}

/// Whether this thread has panicked since [`watch`].
pub fn seen() -> bool {
    SEEN.get()
}
