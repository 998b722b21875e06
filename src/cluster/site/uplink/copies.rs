//! Tracks which of this process's writes the hub has on disk, for clients that wait for a copy.
//!
//! The outbox cannot tell. A claim takes an overwritten write out of the outbox, although the write
//! that replaced it may still be only on the site.

use super::Site;
use kvs_core::proto::context::{CausalContext, Run, SITE_RUNS_MAX};

impl Site {
    /// Whether the current or last hub is known to have stored all these writes, or their successors.
    pub fn is_confirmed_by_hub(&self, writes: &[Run]) -> bool {
        let state = self.state();
        writes.iter().all(|run| state.confirmed.covers(*run))
    }

    /// Notes that the hub has stored these writes, or their successors.
    pub(super) fn confirm(&self, writes: &CausalContext) {
        let mut state = self.state();
        // The next complete session brings back what is forgotten here.
        if state.confirmed.len() > SITE_RUNS_MAX {
            state.confirmed = CausalContext::default();
        }
        let writes = writes.without(&state.abandoned);
        state.confirmed.unite(&writes);
        self.0.progress.notify_waiters();
    }
}
