//! Small background tasks: scheduled backups, revocation cleanup, and stopping a node that leaves
//! the cluster or is a duplicate.

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::NodeError;
use crate::ops::{BackupState, Handles, LeaveRequest};
use kvs_cluster::quorum::Quorum;
use kvs_cluster::replication::{LeaveError, SyncRequest, leave};
use kvs_core::model::{Timestamp, duration};
use kvs_core::proto::system::revocations::kept_for;
use kvs_runtime::clock::Clock;
use kvs_runtime::config::Config;
use kvs_store::backup::{self, BackupError};
use kvs_store::{Duty, Store};

/// Bounds on the delay before retrying a failed backup.
const BACKUP_RETRY_MIN: Duration = Duration::from_secs(1);
const BACKUP_RETRY_MAX: Duration = Duration::from_secs(3600);
/// How often to check for expired revocations. A van may never run for a whole hour.
const FORGET_FIRST: Duration = Duration::from_secs(60);
const FORGET_EVERY: Duration = Duration::from_secs(3600);

/// Takes a backup at every `backup.every` interval, if set, and prunes old ones. Runs until `stop`.
pub(super) fn back_up(
    node: &Handles,
    store: Store,
    stop: CancellationToken,
) -> impl Future<Output = ()> + use<> {
    let settings = node.config.backup.clone();
    let clock = node.clock.clone();
    let state = node.backups.clone();
    let mut syncing = node.syncing.clone();
    let work = async move {
        let Some(dir) = settings.dir.as_deref() else { return };
        let owned = dir.to_owned();
        let list = store.blocking(move |_| backup::list(&owned));
        let found = overdue_after(settings.every, &state, list).await;
        let now = clock.now();
        let made_at = found.iter().map(|(_, backup)| backup.made_at).find(|at| *at <= now);
        state
            .send_modify(|it| *it = BackupState { made_at: it.made_at.or(made_at), overdue: None });
        let Some(every) = settings.every else { return };
        // If the latest one is dated in the future, its age is unknown, so the next is due now.
        let latest = found.into_iter().map(|(_, backup)| backup).find(|backup| backup.scheduled);
        let latest = latest.map(|backup| backup.made_at).filter(|at| *at <= now);
        let mut wait = latest.map_or(Duration::ZERO, |at| at.plus(every).since(now));
        let mut retry = BACKUP_RETRY_MIN;
        loop {
            tokio::time::sleep(wait).await;
            if *syncing.borrow() {
                state
                    .send_modify(|it| it.overdue = Some("waiting for the initial sync".to_owned()));
            }
            // This only fails if the node has stopped, or has no cluster.
            let _ = syncing.wait_for(|syncing| !syncing).await;
            let attempt = make_backup(&store, dir, settings.keep, &clock);
            (wait, retry) = match overdue_after(Some(every), &state, attempt).await {
                Ok(at) => {
                    state.send_replace(BackupState { made_at: Some(at), overdue: None });
                    (every, BACKUP_RETRY_MIN)
                }
                Err(error) => {
                    tracing::warn!("backup failed: {error}; retrying in {retry:?}");
                    state.send_modify(|state| state.overdue = Some(error.to_string()));
                    (retry, (2 * retry).min(every).min(BACKUP_RETRY_MAX))
                }
            };
        }
    };
    async move {
        stop.run_until_cancelled(work).await;
        stop.cancelled().await;
    }
}

/// Waits for `work`, and reports the backup as overdue if that takes longer than `limit`.
async fn overdue_after<T>(
    limit: Option<Duration>,
    state: &watch::Sender<BackupState>,
    work: impl Future<Output = T>,
) -> T {
    let mut work = pin!(work);
    if let Some(limit) = limit {
        if let Ok(done) = tokio::time::timeout(limit, &mut work).await {
            return done;
        }
        let why = format!("still running after {}; check backup.dir", duration::format(limit));
        state.send_modify(|state| state.overdue = Some(why));
    }
    work.await
}

async fn make_backup(
    store: &Store,
    dir: &Path,
    keep: usize,
    clock: &Clock,
) -> Result<Timestamp, BackupError> {
    store.check_fitness(Duty::Hold, false)?;
    let prune = |dir: PathBuf| store.blocking(move |_| backup::delete_old(&dir, keep));
    // If `backup.keep` was lowered because the disk is full, this makes room. An error must not
    // prevent the backup, and is reported by the second call.
    let _ = prune(dir.to_owned()).await;
    let name = backup::name_at(clock);
    let made = store.disk().back_up(dir.join(&name), true).await?;
    tracing::info!(path = name, keys = made.keys, bytes = made.bytes(), "made a backup");
    prune(dir.to_owned()).await.map(|()| made.made_at)
}

/// Periodically drops revocations whose tokens have expired.
pub(super) async fn forget_revocations(config: Arc<Config>, store: Store, stop: CancellationToken) {
    let kept = kept_for(config.auth.token_lifetime_max, config.sync.clock_drift_max);
    let mut pause = FORGET_FIRST;
    while stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_some() {
        pause = FORGET_EVERY;
        // Otherwise a clock that was ahead for a while would make revoked tokens valid again.
        let now = store.clocks().gc_horizon();
        if let Err(error) =
            store.system_set().change(|set, _| set.forget_revocations(now, kept)).await
        {
            tracing::warn!(%error, "cannot remove expired revocations; retrying in an hour");
        }
    }
}

/// Answers the sync requests of a standalone node.
pub(super) async fn sync_without_peers(mut requests: mpsc::Receiver<SyncRequest>) {
    while let Some(request) = requests.recv().await {
        let _ = request.send(Vec::new());
    }
}

/// Stops the node once it is `found` to be a duplicate.
pub(super) async fn yield_name(
    store: Store,
    name: String,
    found: CancellationToken,
    depart: mpsc::Sender<Result<(), NodeError>>,
    stop: CancellationToken,
) {
    if stop.run_until_cancelled(found.cancelled()).await.is_some() {
        if let Err(error) = store.give_up_identity().await {
            tracing::error!(%error, "cannot mark this data directory as a copy; do not start it again");
        }
        let _ = depart.try_send(Err(NodeError::Duplicate(name)));
    }
    stop.cancelled().await;
}

/// Handles leave requests one at a time until `stop`. Stops the node when one succeeds.
pub(super) fn serve_leave(
    node: &Handles,
    store: Store,
    quorum: Quorum,
    mut requests: mpsc::Receiver<LeaveRequest>,
    depart: mpsc::Sender<Result<(), NodeError>>,
    stop: CancellationToken,
) -> impl Future<Output = ()> + use<> {
    let sync = node.sync.clone();
    let clock = node.clock.clone();
    let retire = node.retire.clone();
    async move {
        while let Some(Some(request)) = stop.run_until_cancelled(requests.recv()).await {
            let leaving = leave(&store, &quorum, &sync, &clock, request.force);
            let Some(done) = stop.run_until_cancelled(leaving).await else {
                return;
            };
            let has_left = done.is_ok();
            // The client may have disconnected.
            let _ = request.reply.send(match done {
                Ok(()) => Ok(Ok(())),
                Err(LeaveError::Write(error)) => Err(error),
                Err(refusal) => Ok(Err(refusal.to_string())),
            });
            if has_left {
                tracing::info!("this node has left the cluster");
                let _ = retire.send(store.identity().node).await;
                let _ = depart.try_send(Ok(()));
            }
        }
        stop.cancelled().await;
    }
}
