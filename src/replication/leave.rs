//! Leaving the cluster without losing writes.
//!
//! The departure is not persisted, so a node rejoins if it is started again.

use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use super::SyncRequest;
use crate::clock::Clock;
use crate::store::{Store, WriteError};

/// How long to keep syncing if sessions succeed but some writes are still unreplicated.
const HAND_OVER_MAX: Duration = Duration::from_secs(20);
/// The pause between rounds of sessions.
const NEXT_ROUND: Duration = Duration::from_millis(50);

/// The reason a node could not leave.
#[derive(Debug, thiserror::Error)]
pub enum LeaveError {
    /// No other member has seen all of this node's writes.
    #[error("some of this node's writes are not confirmed by any other member: {0}")]
    NotReplicated(String),
    /// Storage failed, or the node is shutting down.
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// Stops accepting writes and syncs until other members have seen them all. With `force`, a failed
/// handover is ignored. The caller must stop the node afterwards.
///
/// # Errors
/// Fails if the handover does, in which case the node accepts writes again.
pub async fn leave(
    store: &Store,
    sync: &mpsc::Sender<SyncRequest>,
    clock: &Clock,
    force: bool,
) -> Result<(), LeaveError> {
    if !store.stop_writes() {
        // Another leave request is already in progress.
        return Err(WriteError::ShuttingDown.into());
    }
    match hand_over(store, sync, clock).await {
        Err(_) if force => Ok(()),
        done => done.inspect_err(|_| store.resume_writes()),
    }
}

async fn hand_over(
    store: &Store,
    sync: &mpsc::Sender<SyncRequest>,
    clock: &Clock,
) -> Result<(), LeaveError> {
    let deadline = clock.instant() + HAND_OVER_MAX;
    loop {
        // Sessions open through the writer, so they cover every write accepted so far.
        let (answer, reports) = oneshot::channel();
        sync.send(answer).await.map_err(|_| WriteError::ShuttingDown)?;
        let reports = reports.await.map_err(|_| WriteError::ShuttingDown)?;
        // Only trust peers that responded just now. The others may have lost their disks.
        let synced = reports.iter().filter(|report| report.error.is_none());
        let synced: Vec<_> = synced.map(|report| report.id).collect();
        let why = if synced.is_empty() {
            let error = reports.iter().find_map(|report| report.error.as_deref());
            error.unwrap_or("no other member is up")
        } else if store.unreplicated(synced) == Some(0) {
            return Ok(());
        } else if clock.instant() >= deadline {
            "timed out although sessions are succeeding"
        } else {
            tokio::time::sleep(NEXT_ROUND).await;
            continue;
        };
        return Err(LeaveError::NotReplicated(why.to_owned()));
    }
}
