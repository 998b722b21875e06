//! Small background tasks: scheduled backups, revocation cleanup and leave requests.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::NodeError;
use crate::ops::{Handles, LeaveRequest};
use kvs_cluster::replication::{LeaveError, leave};
use kvs_core::proto::system::revocations::kept_for;
use kvs_runtime::clock::Clock;
use kvs_runtime::config::Config;
use kvs_store::backup::{self, BackupError};
use kvs_store::{Duty, Store};

/// Bounds on the delay before retrying a failed backup.
const BACKUP_RETRY_MIN: Duration = Duration::from_secs(10);
const BACKUP_RETRY_MAX: Duration = Duration::from_secs(3600);
/// How often to check for expired revocations. A van may never run for a whole hour.
const FORGET_FIRST: Duration = Duration::from_secs(60);
const FORGET_EVERY: Duration = Duration::from_secs(3600);

/// Takes a backup at every `backup.every` interval, if set, and prunes old ones. Runs until `stop`.
pub(super) async fn back_up(
    config: Arc<Config>,
    store: Store,
    clock: Clock,
    mut syncing: watch::Receiver<bool>,
    stop: CancellationToken,
) {
    let settings = &config.backup;
    let (Some(dir), Some(every)) = (settings.dir.as_deref(), settings.every) else {
        return stop.cancelled().await;
    };
    let work = async {
        let mut wait = until_due(dir, every, &clock);
        loop {
            tokio::time::sleep(wait).await;
            // This only fails if the node has stopped, or has no cluster.
            let _ = syncing.wait_for(|syncing| !syncing).await;
            wait = match make_backup(&store, dir, settings.keep, &clock).await {
                Ok(()) => every,
                Err(error) => {
                    let again = (every / 10).clamp(BACKUP_RETRY_MIN, BACKUP_RETRY_MAX);
                    tracing::warn!("backup failed: {error}; retrying in {again:?}");
                    again
                }
            };
        }
    };
    stop.run_until_cancelled(work).await;
}

/// Returns the time until the next backup. If the latest one is dated in the future, its age is
/// unknown, so the next is due immediately.
fn until_due(dir: &Path, every: Duration, clock: &Clock) -> Duration {
    let latest = backup::list(dir).into_iter().find(|(_, backup)| backup.scheduled);
    let now = clock.now();
    let made_at = latest.map(|(_, backup)| backup.made_at).filter(|at| *at <= now);
    made_at.map_or(Duration::ZERO, |at| at.plus(every).since(now))
}

async fn make_backup(
    store: &Store,
    dir: &Path,
    keep: usize,
    clock: &Clock,
) -> Result<(), BackupError> {
    store.check_fitness(Duty::Hold, false)?;
    let prune = |dir: PathBuf| store.blocking(move |_| backup::delete_old(&dir, keep));
    // If `backup.keep` was lowered because the disk is full, this makes room. An error must not
    // prevent the backup, and is reported by the second call.
    let _ = prune(dir.to_owned()).await;
    let name = backup::name_at(clock);
    let made = store.disk().back_up(dir.join(&name), true).await?;
    tracing::info!(path = name, keys = made.keys, bytes = made.bytes(), "made a backup");
    prune(dir.to_owned()).await
}

/// Periodically drops revocations whose tokens have expired.
pub(super) async fn forget_revocations(config: Arc<Config>, store: Store, stop: CancellationToken) {
    let kept = kept_for(config.auth.token_lifetime_max, config.sync.clock_drift_max);
    let mut pause = FORGET_FIRST;
    while stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_some() {
        pause = FORGET_EVERY;
        // Otherwise a clock that was ahead for a while would make revoked tokens valid again.
        let now = store.clocks().believed_time();
        if let Err(error) =
            store.system_set().change(|set, _| set.forget_revocations(now, kept)).await
        {
            tracing::warn!(%error, "cannot remove expired revocations; retrying in an hour");
        }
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
    mut requests: mpsc::Receiver<LeaveRequest>,
    depart: mpsc::Sender<Result<(), NodeError>>,
    stop: CancellationToken,
) -> impl Future<Output = ()> + use<> {
    let store = node.store.clone();
    let quorum = node.quorum.clone();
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
