//! Lets identical blocking queries share their periodic reads from a majority of the voters.
//!
//! One query reads a little early. If that read confirms that nothing has changed, the other
//! queries keep waiting. Otherwise each query makes its own read at the usual time, so no query
//! depends on another to learn of a change or a partition.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// How often a held read asks the majority again. If that fails, a holder knows that it must stop.
const RECHECK_AFTER: Duration = Duration::from_secs(5);
/// When one of several does. The difference is how long its read may take and still serve them all.
const RECHECK_EARLY: Duration = Duration::from_secs(3);

/// By a hash of what the queries read, and of what they have found.
#[derive(Default)]
pub(in crate::ops) struct Rechecks(Mutex<HashMap<u64, Weak<Recheck>>>);

pub(super) struct Recheck(Mutex<Confirmation>);

struct Confirmation {
    at: Instant,
    /// Whether a query has begun to read early since.
    is_claimed: bool,
}

impl Rechecks {
    /// Notes that the majority has just confirmed the result of `query`.
    pub(super) fn confirm(&self, query: u64, at: Instant) -> Arc<Recheck> {
        let confirmation = Confirmation { at, is_claimed: false };
        let mut all = self.0.lock();
        if let Some(shared) = all.get(&query).and_then(Weak::upgrade) {
            *shared.0.lock() = confirmation;
            return shared;
        }
        if all.len() == all.capacity() {
            all.retain(|_, it| it.strong_count() > 0);
        }
        let new = Arc::new(Recheck(confirmation.into()));
        all.insert(query, Arc::downgrade(&new));
        new
    }
}

impl Recheck {
    /// Waits until this query has to read.
    pub(super) async fn wait_until_due(self: Arc<Self>) {
        loop {
            let at = self.0.lock().at;
            sleep_until(at + RECHECK_EARLY).await;
            if Arc::strong_count(&self) > 1 && self.claim(at) {
                return;
            }
            sleep_until(at + RECHECK_AFTER).await;
            if self.0.lock().at == at {
                return;
            }
        }
    }

    fn claim(&self, at: Instant) -> bool {
        let mut last = self.0.lock();
        last.at == at && !std::mem::replace(&mut last.is_claimed, true)
    }
}
