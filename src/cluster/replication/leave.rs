//! Leaving the cluster without losing writes.
//!
//! The departure is not persisted, so a node rejoins if it is started again.
//!
//! Two nodes that leave at the same time must not each rely on the other to keep their writes. So a
//! node first marks itself as leaving, and only then asks whether the peers that it relies on are
//! staying. At least one of the two nodes therefore learns that the other is leaving.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::{mpsc, oneshot};

use super::SyncRequest;
use super::timing::SHORT_PAUSE;
use crate::quorum::Quorum;
use kvs_runtime::clock::Clock;
use kvs_store::{Store, WriteError};

/// How long to keep syncing if sessions succeed but some writes are still unreplicated.
const HAND_OVER_MAX: Duration = Duration::from_secs(20);

/// The reason a node could not leave.
#[derive(Debug, thiserror::Error)]
pub enum LeaveError {
    /// No other member has seen all of this node's writes.
    #[error(
        "cannot leave until another member has all of this node's writes ({0}); try again later"
    )]
    NotReplicated(String),
    /// Too few of the other voters are running and staying.
    #[error(
        "without this node, the strong keys would have no majority; replace it with `kvs quorum \
         set` first"
    )]
    Needed,
    /// Storage failed, or the node is shutting down.
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// Stops accepting writes and syncs until members that are staying have seen them all. With `force`,
/// the node leaves whatever it finds. The caller must stop the node afterwards.
///
/// # Errors
/// Fails if the handover does or the voters need this node. It then accepts writes again.
pub async fn leave(
    store: &Store,
    quorum: &Quorum,
    sync: &mpsc::Sender<SyncRequest>,
    clock: &Clock,
    force: bool,
) -> Result<(), LeaveError> {
    // Asking early as well spares clients a pause that would be for nothing.
    if !force && quorum.depends_on_this_node().await {
        return Err(LeaveError::Needed);
    }
    if !store.admission().stop_writes() {
        // Another leave request is already in progress.
        return Err(WriteError::ShuttingDown.into());
    }
    let done = match await_replicated(store, quorum, sync, clock).await {
        _ if force => Ok(()),
        Ok(()) if quorum.depends_on_this_node().await => Err(LeaveError::Needed),
        done => done,
    };
    done.inspect_err(|_| store.admission().resume_writes())
}

async fn await_replicated(
    store: &Store,
    quorum: &Quorum,
    sync: &mpsc::Sender<SyncRequest>,
    clock: &Clock,
) -> Result<(), LeaveError> {
    let deadline = clock.instant() + HAND_OVER_MAX;
    loop {
        // Sessions open through the writer, so they cover every write accepted so far.
        let (answer, results) = oneshot::channel();
        sync.send(answer).await.map_err(|_| WriteError::ShuttingDown)?;
        let results = results.await.map_err(|_| WriteError::ShuttingDown)?;
        // Only trust peers that responded just now. The others may have lost their disks.
        let synced = results.iter().filter(|result| result.error.is_none());
        let synced: Vec<_> = synced.map(|result| result.id).collect();
        // A peer that starts to leave after this has the writes by then, and hands them on.
        let answers = join_all(synced.iter().map(|id| quorum.is_staying(*id))).await;
        let staying: Vec<_> =
            synced.iter().zip(answers).filter(|(_, stays)| *stays).map(|(id, _)| *id).collect();
        let why = if synced.is_empty() {
            let error = results.iter().find_map(|result| result.error.as_deref());
            error.unwrap_or("no other member is up")
        } else if staying.is_empty() {
            "the other members are leaving too"
        } else if store.sessions().unreplicated(staying) == Some(0) {
            return Ok(());
        } else if clock.instant() >= deadline {
            "timed out although sessions are succeeding"
        } else {
            tokio::time::sleep(SHORT_PAUSE).await;
            continue;
        };
        return Err(LeaveError::NotReplicated(why.to_owned()));
    }
}
