//! Leaving the cluster in order.
//!
//! Promises that another member has seen every write of a node that left, unless the operator
//! forced it to leave. Nothing is stored: started again, the node is a member again.

use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use super::SyncRequest;
use crate::clock::Clock;
use crate::store::{Store, WriteError};

/// How long to keep trying while sessions succeed and writes remain unseen.
const HAND_OVER_MAX: Duration = Duration::from_secs(20);
/// The pause between two rounds of sessions.
const NEXT_ROUND: Duration = Duration::from_millis(50);

/// Why a node did not leave. It goes on as before.
#[derive(Debug, thiserror::Error)]
pub enum LeaveError {
    /// No other member has seen all of this node's writes.
    #[error("no other member is known to hold all writes of this node: {0}")]
    NotReplicated(String),
    /// Storage failed, or the node stops.
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// Stops taking writes, and syncs until another member has seen them all. With `force` it tries
/// the same, but succeeds either way. The caller then stops the node.
///
/// # Errors
/// [`LeaveError`]; the node then takes writes again.
pub async fn leave(
    store: &Store,
    sync: &mpsc::Sender<SyncRequest>,
    clock: &Clock,
    force: bool,
) -> Result<(), LeaveError> {
    if !store.stop_writes() {
        // another request does it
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
        // a session opens through the writer, so it follows all writes accepted before
        let (answer, reports) = oneshot::channel();
        sync.send(answer).await.map_err(|_| WriteError::ShuttingDown)?;
        let reports = reports.await.map_err(|_| WriteError::ShuttingDown)?;
        // a peer that does not answer now may have lost its disk since it last did
        let synced = reports.iter().filter(|report| report.error.is_none());
        let synced: Vec<_> = synced.map(|report| report.id).collect();
        let why = if synced.is_empty() {
            let error = reports.iter().find_map(|report| report.error.as_deref());
            error.unwrap_or("no other member is up")
        } else if store.unreplicated(synced) == Some(0) {
            return Ok(());
        } else if clock.instant() >= deadline {
            "sessions succeed, but some writes do not arrive"
        } else {
            tokio::time::sleep(NEXT_ROUND).await;
            continue;
        };
        return Err(LeaveError::NotReplicated(why.to_owned()));
    }
}
