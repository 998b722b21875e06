//! Background work: reclaiming space, the scrub, the sweep and saving the Merkle tree.

use std::ops::ControlFlow;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::Maintenance;
use crate::engine::{Family, StorageError};
use crate::repair::damage::key_range;
use crate::state::disk::CHECK_EVERY;
use crate::types::{StorageFault, WriteError};
use crate::write::sweep::{
    SWEEP_EVERY, SWEEP_PAUSE, Swept, drop_dead, drop_histories, mark_expired,
};

/// The limit of the exponential backoff after a failure.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// While the disk has room, a compaction has to free this much, and 1/64 of the database.
const SHRUNK_BYTES_MIN: u64 = 8 << 20;
const SHRUNK_PART: u64 = 64;

/// A scrub reads this much at a time, and pauses in between.
const SCRUB_STEP_BYTES: usize = 1 << 20;
const SCRUB_PAUSE: Duration = Duration::from_millis(100);
const SCRUB_EVERY: Duration = Duration::from_secs(7 * 86_400);

const SWEEP_AGAIN: Duration = Duration::from_secs(5);

const SAVE_TREE_EVERY: Duration = Duration::from_secs(1);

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
                let is_low =
                    matches!(self.store.shared.disk().fault(), Some(StorageFault::Low { .. }));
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

    /// Slowly reads all data at the start and then once a week, until `stop` is cancelled. Damage
    /// is then found while the peers still have their copies, not when a client needs the value.
    /// Each pass ends by rewriting wasteful files.
    pub async fn run_scrubber(self, stop: CancellationToken) {
        let work = async {
            loop {
                for family in Family::ALL {
                    let mut next = Some(Vec::new());
                    while let Some(from) = next {
                        next = self
                            .store
                            .blocking(move |store| store.maintenance().scrub(family, &from))
                            .await;
                        if next.is_some() {
                            tokio::time::sleep(SCRUB_PAUSE).await;
                        }
                    }
                }
                self.defragment(stop.clone()).await;
                tokio::time::sleep(SCRUB_EVERY).await;
            }
        };
        stop.run_until_cancelled(work).await;
    }

    /// Reads the next entries and returns where to continue.
    fn scrub(&self, family: Family, from: &[u8]) -> Option<Vec<u8>> {
        let mut bytes = 0;
        let mut next = None;
        let read = self.store.shared.engine.scan(family, from, None, &mut |key, value| {
            bytes += key.len() + value.len();
            if bytes < SCRUB_STEP_BYTES {
                return ControlFlow::Continue(());
            }
            next = Some(key_range(key).end);
            ControlFlow::Break(())
        });
        match read {
            // The engine remembers damage for the writer. Anything else is worth another try.
            Err(error) if !error.is_damage() => Some(from.to_vec()),
            _ => next,
        }
    }

    /// Runs one bounded step of the sweep.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub(crate) async fn sweep(&self) -> Result<Swept, WriteError> {
        let job = self.store.run(Some("sweep"), |batch| {
            let mut swept = Swept::default();
            if !batch.sync_to_machine_clock()? {
                return Ok(Swept { more: true, ..swept });
            }
            batch.advance_horizon();
            // This must precede the marking, or values that expired by a fast clock would be revived.
            if batch.is_confirmed && !batch.restamp_skewed()? {
                return Ok(Swept { more: true, ..swept });
            }
            mark_expired(batch, &mut swept)?;
            drop_dead(batch, &mut swept)?;
            Ok(swept)
        });
        job.await
    }

    /// Drops the earlier revisions of all dead records, and returns how many keys had any.
    pub(crate) async fn drop_dead_histories(&self) -> Result<u64, WriteError> {
        let mut dropped = 0;
        for family in [Family::Tombstones, Family::Expired] {
            let mut next = Some(Vec::new());
            while let Some(from) = next {
                let step = self
                    .store
                    .run(Some("sweep"), move |batch| Ok(drop_histories(batch, family, &from)?));
                let (keys, rest) = step.await?;
                dropped += keys;
                next = rest;
            }
        }
        Ok(dropped)
    }

    /// Sweeps whenever something is due, until `stop` is cancelled.
    pub async fn run_gc(self, stop: CancellationToken) {
        let sweeps = async {
            tokio::time::sleep(SWEEP_PAUSE).await;
            loop {
                match self.sweep().await {
                    Ok(Swept { more: true, .. }) => tokio::time::sleep(SWEEP_PAUSE).await,
                    Ok(_) => {
                        let wait = self
                            .store
                            .shared
                            .cached_meta()
                            .due
                            .expiry
                            .since(self.store.shared.now());
                        let due = async {
                            let earlier = self.store.shared.due_earlier.notified();
                            let _ = tokio::time::timeout(wait, earlier).await;
                            tokio::time::sleep(SWEEP_PAUSE).await;
                        };
                        let tick = self.store.shared.clock.until_tick(SWEEP_EVERY);
                        let _ = tokio::time::timeout(tick, due).await;
                    }
                    Err(WriteError::ShuttingDown) => return,
                    Err(error) => {
                        tracing::warn!(%error, "cannot sweep dead records; trying again in 5 s");
                        tokio::time::sleep(SWEEP_AGAIN).await;
                    }
                }
            }
        };
        stop.run_until_cancelled(sweeps).await;
    }

    /// Saves part of the Merkle tree whenever a start would be slow, until `stop` is cancelled.
    pub async fn run_tree_saver(self, stop: CancellationToken) {
        while stop
            .run_until_cancelled(self.store.shared.clock.tick(SAVE_TREE_EVERY))
            .await
            .is_some()
        {
            if self.store.shared.should_save_tree(self.store.shared.settings.unsaved_records_max) {
                // The writer reports storage failures.
                stop.run_until_cancelled(self.save_tree()).await;
            }
        }
    }

    pub(crate) async fn save_tree(&self) -> Result<(), WriteError> {
        let job = self.store.run(None, |batch| {
            batch.save_merkle_spans();
            Ok(())
        });
        job.await
    }
}
