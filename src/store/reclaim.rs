//! Frees the space of deleted values when the disk is almost full.
//!
//! A delete alone frees nothing: the value moves to the key's history, and the engine keeps even
//! removed entries until later writes cause a compaction. A node that rejects writes for lack of
//! space would therefore never recover. The sweep drops the dead records themselves.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::state::CHECK_EVERY;
use super::{Obstacle, Store, WriteError};

/// The limit of the exponential backoff after a failure.
const PAUSE_MAX: Duration = Duration::from_secs(60);

impl Store {
    /// Reclaims space whenever it is short and records have changed, until `stop` is cancelled.
    pub async fn keep_reclaimed(self, stop: CancellationToken) {
        let work = async {
            let (mut reclaimed, mut pause) = (None, CHECK_EVERY);
            loop {
                self.shared.clock.tick(pause).await;
                let is_low = matches!(self.obstacle(), Some(Obstacle::Low { .. }));
                let has_garbage = std::mem::take(&mut self.shared.disk().has_garbage);
                // Expiry only changes the feed, and dropping a dead record only the fingerprint.
                let state = Some((self.feed_position(), self.fingerprint()));
                let began = self.shared.clock.instant();
                if !(is_low || has_garbage) || state == reclaimed {
                    pause = CHECK_EVERY;
                } else if let Err(error) = self.reclaim(stop.clone()).await {
                    pause = PAUSE_MAX.min(pause * 2);
                    tracing::warn!(%error, "cannot reclaim disk space; retrying within {pause:?}");
                } else {
                    (reclaimed, pause) = (state, CHECK_EVERY);
                    // Steady deletes must not keep the node compacting all the time.
                    tokio::time::sleep(PAUSE_MAX.min(self.shared.clock.instant() - began)).await;
                }
            }
        };
        stop.run_until_cancelled(work).await;
    }

    async fn reclaim(&self, stop: CancellationToken) -> Result<(), WriteError> {
        let keys = self.drop_dead_histories().await?;
        if keys > 0 {
            tracing::warn!(keys, "dropped the history of deleted and expired keys to free space");
        }
        let compact = move |store: &Self| store.shared.engine.compact(&|| stop.is_cancelled());
        Ok(self.blocking(compact).await?)
    }
}
