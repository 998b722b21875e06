//! Backups, on request and on a schedule.

use std::collections::BTreeMap;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use futures_util::TryStreamExt as _;

use super::Ops;
use kvs_client::api::BackupBody;
use kvs_cluster::quorum::QuorumError;
use kvs_core::model::duration;
use kvs_store::ReadyFor;
use kvs_store::backup::{self, Backup, BackupError, Groups};

/// Bounds on the delay before retrying a failed backup.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(3600);
/// All keys of all groups start with this.
const GROUPS: &str = "strong/@";

#[derive(Clone, Copy)]
pub(crate) struct Backups<'a> {
    ops: &'a Ops,
}

impl<'a> Backups<'a> {
    pub(crate) fn new(ops: &'a Ops) -> Self {
        Self { ops }
    }

    /// Makes and verifies a backup at `path` under `dir`.
    pub(crate) async fn make(
        self,
        dir: &Path,
        path: &str,
        scheduled: bool,
    ) -> Result<Backup, BackupError> {
        let node = &self.ops.node;
        node.store.check_readiness(ReadyFor::FullCopy, *node.syncing.borrow())?;
        let began = node.clock.instant();
        let snapshot = node.store.disk().snapshot().await?;
        let made = snapshot.save(dir.join(path), scheduled, self.confirm_groups().await).await?;
        node.backups.send_modify(|state| state.made_at = Some(made.made_at));
        let took = node.clock.instant() - began;
        tracing::info!(path, keys = made.keys, bytes = made.bytes(), ?took, "made a backup");
        if made.unconfirmed {
            tracing::warn!(path, "{}", BackupBody::UNCONFIRMED);
        }
        Ok(made)
    }

    async fn confirm_groups(self) -> Groups {
        let node = &self.ops.node;
        if self.ops.is_site() {
            // It cannot ask, so none of its groups counts as whole.
            return Groups::Chosen(BTreeMap::new());
        }
        let me = node.store.identity().node;
        if node.store.votes().view().config.voters.iter().all(|voter| voter.id == me) {
            return Groups::Own;
        }
        if node.store.disk().merge_pause_reason().is_some() {
            return Groups::Unknown;
        }
        let read = async {
            let mut pages = node.quorum.pages(GROUPS.into(), None).await?;
            let mut versions = BTreeMap::new();
            while let Some(page) = pages.try_next().await? {
                versions.extend(
                    page.values.into_iter().map(|(key, entry)| (key, entry.header.version)),
                );
            }
            Ok::<_, QuorumError>(versions)
        };
        read.await.map_or(Groups::Unknown, Groups::Chosen)
    }

    /// Takes a backup at every `backup.every` interval, if set, and prunes old ones.
    pub(crate) async fn run_schedule(self) -> ! {
        let node = &self.ops.node;
        let Some(dir) = node.config.backup.dir.as_deref() else {
            std::future::pending::<!>().await
        };
        let found = node.store.disk().backups(dir.to_owned()).await.unwrap_or_default();
        let now = node.clock.now();
        let made_at = found.iter().map(|(_, backup)| backup.made_at).find(|at| *at <= now);
        node.backups.send_modify(|state| state.made_at = state.made_at.or(made_at));
        let Some(every) = node.config.backup.every else { std::future::pending::<!>().await };
        // If the latest one is dated in the future, its age is unknown, so the next is due now.
        let latest = found.into_iter().map(|(_, backup)| backup).find(|backup| backup.scheduled);
        let latest = latest.map(|backup| backup.made_at).filter(|at| *at <= now);
        let mut wait = latest.map_or(Duration::ZERO, |at| at.plus(every).since(now));
        let mut retry = RETRY_MIN;
        loop {
            tokio::time::sleep(wait).await;
            if *node.syncing.borrow() {
                self.set_overdue(Some("waiting for the initial sync".to_owned()));
            }
            // This only fails if the node has stopped, or has no cluster.
            let _ = node.syncing.clone().wait_for(|syncing| !syncing).await;
            let mut attempt = pin!(self.make_scheduled(dir));
            let made = if let Ok(made) = tokio::time::timeout(every, &mut attempt).await {
                made
            } else {
                let every = duration::format(every);
                self.set_overdue(Some(format!("still running after {every}; check backup.dir")));
                attempt.await
            };
            (wait, retry) = match &made {
                Ok(()) => (every, RETRY_MIN),
                Err(error) => {
                    tracing::warn!("backup failed: {error}; retrying in {retry:?}");
                    (retry, (2 * retry).min(every).min(RETRY_MAX))
                }
            };
            self.set_overdue(made.err().map(|error| error.to_string()));
        }
    }

    async fn make_scheduled(self, dir: &Path) -> Result<(), BackupError> {
        let node = &self.ops.node;
        // A node that can make no new backup must not delete an old one.
        node.store.check_readiness(ReadyFor::FullCopy, false)?;
        let prune =
            || node.store.disk().delete_old_backups(dir.to_owned(), node.config.backup.keep);
        // If `backup.keep` was lowered because the disk is full, this makes room. An error must not
        // prevent the backup, and is reported by the second call.
        let _ = prune().await;
        self.make(dir, &backup::name_at(&node.clock), true).await?;
        prune().await
    }

    fn set_overdue(self, why: Option<String>) {
        self.ops.node.backups.send_modify(|state| state.overdue = why);
    }
}
