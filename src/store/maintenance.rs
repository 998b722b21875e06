//! The work that a store does in the background. The sweep, the scrub and the other tasks are
//! defined beside the data that they look after; this file reclaims space.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::disk::CHECK_EVERY;
use super::{Obstacle, Store, WriteError};

/// The limit of the exponential backoff after a failure.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// The store's background tasks. Unlike the other handles it owns its store, so they can be spawned.
#[derive(Debug)]
pub struct Maintenance {
    pub(super) store: Store,
}

impl Maintenance {
    /// Reclaims space whenever it is short and records have changed, until `stop` is cancelled.
    ///
    /// A delete alone frees nothing: the value moves to the key's history, and the engine keeps even
    /// removed entries until later writes cause a compaction. A node that rejects writes for lack of
    /// space would therefore never recover. The sweep drops the dead records themselves.
    pub async fn run_reclaimer(self, stop: CancellationToken) {
        let work = async {
            let mut reclaimed = None;
            let mut pause = CHECK_EVERY;
            loop {
                self.store.shared.clock.tick(pause).await;
                let is_low = matches!(self.store.disk().obstacle(), Some(Obstacle::Low { .. }));
                let has_garbage = std::mem::take(&mut self.store.shared.disk().has_garbage);
                // Expiry only changes the feed, and dropping a dead record only the fingerprint.
                let state = Some((self.store.feed().position(), self.store.fingerprint()));
                let began = self.store.shared.clock.instant();
                if !(is_low || has_garbage) || state == reclaimed {
                    pause = CHECK_EVERY;
                } else if let Err(error) = self.reclaim(stop.clone()).await {
                    pause = PAUSE_MAX.min(pause * 2);
                    tracing::warn!(%error, "cannot reclaim disk space; retrying within {pause:?}");
                } else {
                    reclaimed = state;
                    pause = CHECK_EVERY;
                    // Steady deletes must not keep the node compacting all the time.
                    tokio::time::sleep(PAUSE_MAX.min(self.store.shared.clock.instant() - began))
                        .await;
                }
            }
        };
        stop.run_until_cancelled(work).await;
    }

    pub(super) async fn defragment(&self, stop: CancellationToken) {
        let done = self.store.blocking(move |store| {
            let is_cancelled = || stop.is_cancelled() || !store.shared.disk().has_room_to_spare();
            store.shared.engine.defragment(&is_cancelled)
        });
        if let Err(error) = done.await {
            tracing::debug!(%error, "cannot rewrite wasteful files");
        }
    }

    async fn reclaim(&self, stop: CancellationToken) -> Result<(), WriteError> {
        let keys = self.drop_dead_histories().await?;
        if keys > 0 {
            tracing::warn!(keys, "dropped the history of deleted and expired keys to free space");
        }
        Ok(self
            .store
            .blocking(move |store| store.shared.engine.compact(&|| stop.is_cancelled()))
            .await?)
    }
}
