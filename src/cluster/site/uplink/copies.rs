//! Tracks which of this process's writes the hub has on disk, for clients that wait for a copy.
//!
//! The outbox cannot tell. A claim takes an overwritten write out of the outbox, although the write
//! that replaced it may still be only on the site.

use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::futures::Notified;
use tokio::time::sleep;

use super::Site;
use crate::pacing::Backoff;
use kvs_core::proto::context::{CausalContext, Run, SITE_RUNS_MAX};

/// The bounds on the pause before each session that a waiting client asks for. On most links, the
/// hub has answered an ordinary push before the first pause is over.
const SESSION_PAUSE_MIN: Duration = Duration::from_millis(250);
const SESSION_PAUSE_MAX: Duration = Duration::from_secs(30);

impl Site {
    /// Whether the current or last hub is known to have stored all these writes, or their successors.
    pub fn is_confirmed_by_hub(&self, writes: &[Run]) -> bool {
        let state = self.state();
        writes.iter().all(|run| state.confirmed.covers(*run))
    }

    /// Completes when the hub confirms writes after this call.
    pub fn next_confirmation(&self) -> Notified<'_> {
        self.0.confirmations.notified()
    }

    /// Keeps asking for sessions. Only a session confirms a write that was replaced before it left.
    pub async fn keep_syncing(&self) -> Infallible {
        let mut backoff = Backoff::default();
        loop {
            sleep(backoff.next(SESSION_PAUSE_MIN, SESSION_PAUSE_MAX)).await;
            let _ = self.sync().await;
        }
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
        self.0.confirmations.notify_waiters();
    }
}
