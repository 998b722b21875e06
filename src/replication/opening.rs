//! The opening of a session: the two sides compare their clocks, then swap copies of their
//! contexts. Both send the same messages; the initiator speaks first.

use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;

use super::ended::StreamError;
use super::shared::Shared;
use crate::model::{NodeId, Timestamp};
use crate::proto::context::{Run, Sums};
use crate::proto::wire::{self, RUNS_MAX};
use crate::store::{Exchange, Opening};

/// One side's way to send a piece of its context and get one of the peer's.
pub(super) trait SwapRuns {
    fn swap(
        &mut self,
        runs: Vec<Run>,
    ) -> impl Future<Output = Result<Vec<Run>, StreamError>> + Send;
}

/// Copies this node's context for a peer whose clock shows `clock`.
pub(super) async fn open(
    shared: &Shared,
    clock: Timestamp,
) -> Result<(Opening, Sums), StreamError> {
    let opened = shared.store.open_session(clock).await;
    let own =
        opened.map_err(|error| shared.merge_error(error.into()))?.ok_or(StreamError::Clocks)?;
    let sums = own.context.sums();
    Ok((own, sums))
}

/// Learns the rest of the peer's context, and starts the exchange. Keep the permits until its end.
pub(super) async fn exchange(
    shared: &Shared,
    peer: NodeId,
    (own, own_sums): (Opening, Sums),
    (high, sums): (Timestamp, Sums),
    side: &mut impl SwapRuns,
) -> Result<(Exchange, Vec<OwnedSemaphorePermit>), StreamError> {
    wire::check_time(high)?;
    let (mut theirs, mut room) = (own.context.clone(), Vec::new());
    if sums != own_sums {
        let mut context = own.context.shared(&sums);
        let runs: Vec<_> = own.context.difference(&sums).collect();
        let mut pieces = runs.chunks(RUNS_MAX);
        let mut longest = RUNS_MAX;
        while longest >= RUNS_MAX {
            let piece = pieces.next().unwrap_or_default();
            let received = side.swap(piece.to_vec()).await?;
            room.push(shared.intake.room(received.len()).ok_or(StreamError::NoRoom)?);
            longest = piece.len().max(received.len());
            context.extend(received);
        }
        theirs = Arc::new(context);
    }
    Ok((shared.store.exchange(peer, &own, theirs, high).await?, room))
}
