//! The work that a store does in the background. The sweep, the scrub and the other tasks are
//! defined beside the data that they look after; this file reclaims space.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::disk::CHECK_EVERY;
use super::{Obstacle, StorageError, Store, WriteError};

/// The limit of the exponential backoff after a failure.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// While the disk has room, a compaction has to free this much, and 1/64 of the database.
const SHRUNK_BYTES_MIN: u64 = 8 << 20;
const SHRUNK_PART: u64 = 64;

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

    /// Returns the space of large values once they are gone and nothing more happens, until `stop`
    /// is cancelled. The engine only does that while writes keep coming.
    pub async fn run_idle_compactor(self, stop: CancellationToken) {
        let work = async {
            let (mut before, mut judged) = (0, 0);
            loop {
                self.store.shared.clock.tick(CHECK_EVERY).await;
                let shrunk_by = self.store.shared.disk().shrunk_by;
                let is_idle = std::mem::replace(&mut before, shrunk_by) == shrunk_by;
                if !is_idle || shrunk_by < SHRUNK_BYTES_MIN || shrunk_by == judged {
                    continue;
                }
                let stop = stop.clone();
                let compact = self.store.blocking(move |store| {
                    let engine = &store.shared.engine;
                    if shrunk_by < engine.used_bytes()?.unwrap_or_default() / SHRUNK_PART {
                        return Ok(shrunk_by);
                    }
                    engine.compact_values(&|| stop.is_cancelled())?;
                    store.shared.disk().note_values((shrunk_by, 0));
                    Ok::<_, StorageError>(0)
                });
                match compact.await {
                    Ok(left) => judged = left,
                    Err(error) => {
                        tracing::debug!(%error, "cannot free the space of dropped values");
                        tokio::time::sleep(PAUSE_MAX).await;
                    }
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
