//! The last step of a sync session that has brought writes of transactions.
//!
//! The comparison has read each of the peer's keys at another moment. So the session asks what has
//! changed meanwhile, and then has all that the peer had at one moment.

use super::{Inbound, Transfer};
use crate::lanes::Lane;
use crate::replication::stream::{StreamError, check_values, merge_error};
use crate::replication::values::Requester as _;
use crate::units::{SNAPSHOT_VALUE_BYTES_MAX, take_frame};
use kvs_core::proto::context::{CausalContext, Run};
use kvs_core::proto::reconcile::SessionError;
use kvs_core::proto::wire::bulk::{Bulk, SessionMessage};
use kvs_core::proto::wire::{RUNS_MAX, WireRecord};
use kvs_store::StorageError;
use kvs_store::feed::Wanted;

/// How often a session asks, while the answers name values that it lacks.
const ROUNDS_MAX: u32 = 4;
/// The target size of a part of the answer.
const FRAME_BYTES: usize = 256 << 10;

impl<Out: SessionMessage, In: Inbound> Transfer<'_, Out, In> {
    /// Merges the deferred records. Call this once the comparison has ended and its values have
    /// arrived. The peer must be waiting for a message.
    pub(in crate::replication) async fn merge_deferred(&mut self) -> Result<(), StreamError> {
        if !self.exchange.has_open_txns() {
            return Ok(());
        }
        let mut is_whole = false;
        for round in 0..ROUNDS_MAX {
            let can_tell = self.receive_changes(round > 0).await?;
            is_whole = can_tell && !self.lacks_values();
            // These can be newer than the answer, so another round has to follow.
            self.fetch_up_to(Lane::Large).await?;
            if is_whole || !can_tell {
                break;
            }
        }
        let merged = if is_whole {
            self.exchange.merge_deferred().await
        } else if !self.exchange.is_split() {
            // The next session may have more luck.
            return Err(StreamError::busy());
        } else {
            self.connection.request_session();
            self.exchange.merge_piece().await
        };
        let merged = merged.map_err(|error| merge_error(&self.shared.store, error))?;
        self.summary_changed |= merged.replaced > 0;
        Ok(())
    }

    /// Returns `false` if the peer cannot tell what has changed.
    async fn receive_changes(&mut self, with_values: bool) -> Result<bool, StreamError> {
        let seen = self.exchange.seen_since().runs().take(RUNS_MAX).collect();
        self.send_bulk(Bulk::WantChanges { seen, with_values }).await?;
        loop {
            match self.receive_bulk().await? {
                Bulk::Changed(offers) => {
                    let (mut records, mut headers) = (Vec::new(), Vec::new());
                    for (key, header, body) in offers {
                        match body {
                            Some(body) => records.push(WireRecord { key, header, body }),
                            None => headers.push((key, Some(header))),
                        }
                    }
                    let records = check_values(&self.shared.store, records).await?;
                    self.merge_and_track_lacking(records, headers).await?;
                }
                Bulk::ChangesEnd(can_tell) => return Ok(can_tell),
                _ => return Err(StreamError::unexpected()),
            }
        }
    }

    /// Answers a peer that has `seen` these writes since the session began.
    pub(super) async fn send_changes(
        &mut self,
        seen: Vec<Run>,
        with_values: bool,
    ) -> Result<(), StreamError> {
        let store = &self.shared.store;
        let (before, seen) = (self.exchange.theirs(), CausalContext::from_iter(seen));
        let value_bytes_max = if with_values {
            SNAPSHOT_VALUE_BYTES_MAX
        } else {
            self.shared.limits.header_only_bytes_min.saturating_sub(1)
        };
        let told = self.told;
        store.feed().position_after_barrier().await;
        let read = store.blocking(move |store| {
            let has_seen = &|dot| before.contains(dot) || seen.contains(dot);
            store
                .feed()
                .changes_since(told, &Wanted { holds: &|_| true, has_seen, value_bytes_max })
        });
        let changes = read.await.map_err(SessionError::Store)?;
        self.exchange.check()?;
        let Some(changes) = changes else { return self.send_bulk(Bulk::ChangesEnd(false)).await };
        if changes.is_unconfirmed {
            return Err(SessionError::Store(StorageError::Unconfirmed).into());
        }
        self.told = changes.until;
        let mut offers = changes.offers.into_iter();
        while let Some(frame) = take_frame(&mut offers, FRAME_BYTES) {
            let frame = frame.into_iter().map(|it| (it.key, it.header, it.body)).collect();
            self.send_bulk(Bulk::Changed(frame)).await?;
        }
        self.send_bulk(Bulk::ChangesEnd(true)).await
    }
}
