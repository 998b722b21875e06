//! Administration: sync, mode, leaving, backups and token revocation. The submodules manage `sites`
//! and `voters`.

mod admissions;
pub(super) mod sites;
mod voters;

use std::io::ErrorKind;
use std::path::{Component, Path};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::timeout;

use super::shared::access::Caller;
use super::shared::detached::run_to_completion;
use super::shared::error::Error;
use super::shared::handles::LeaveRequest;
use super::{Backups, Ops};
use kvs_client::api::code::Code;
use kvs_client::api::{BackupBody, Left, Revocation};
use kvs_cluster::replication::LeaveError;
use kvs_cluster::site::Site;
use kvs_core::model::member::SyncResult;
use kvs_core::model::{NodeId, Timestamp};
use kvs_core::proto::system::TokenId;
use kvs_core::proto::system::revocations::kept_for;
use kvs_store::backup::{self, BackupError};
use kvs_store::{NodeMode, ReadyFor, StorageError};

/// How long a client waits for the session that it has asked for. The session itself continues.
const SYNC_WAIT: Duration = Duration::from_secs(300);
const BACKUP_PATH_BYTES_MAX: usize = 255;
const BACKUPS_LISTED_MAX: usize = 100;

/// The kinds of operation of which a node runs one at a time.
#[derive(Default)]
pub(super) struct Queues {
    backups: Arc<Mutex<()>>,
    leaving: Arc<Mutex<()>>,
    sites: Arc<Mutex<()>>,
}

/// What only a caller with the `admin` scope can do. Having one proves that right.
#[derive(Clone)]
pub(crate) struct Admin {
    ops: Arc<Ops>,
    caller: Caller,
}

impl Admin {
    /// Fails unless the caller has the `admin` scope.
    pub(crate) fn new(ops: Arc<Ops>, caller: Caller) -> Result<Self, Error> {
        caller.check_admin()?;
        Ok(Self { ops, caller })
    }

    pub(crate) fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Waits in `queue`, and then runs `work` to its end if the caller's token is still valid.
    /// Otherwise a thief could queue up work that begins long after his token has been revoked.
    async fn run_exclusive<T: 'static>(
        &self,
        queue: &Arc<Mutex<()>>,
        work: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        let guard = Arc::clone(queue).lock_owned().await;
        self.ops.recheck(&self.caller)?;
        run_to_completion(&self.ops.detached, work.inspect(|_| drop(guard))).await
    }

    /// Runs a session with every alive peer, or with this site's hub.
    pub(crate) async fn sync(&self) -> Result<Vec<SyncResult>, Error> {
        match &self.ops.node.site {
            Some(site) => Ok(vec![self.sync_with_hub(site).await?]),
            None => self.sync_with_peers().await,
        }
    }

    async fn sync_with_hub(&self, site: &Site) -> Result<SyncResult, Error> {
        let session = self.ops.stop.run_until_cancelled(timeout(SYNC_WAIT, site.sync())).await;
        let error = match session.ok_or(Error::SHUTTING_DOWN)? {
            Ok(Ok(report)) => return Ok(report),
            Ok(Err(why)) => why,
            Err(_) => "the session is still running; follow it with `kvs status`".to_owned(),
        };
        Ok(SyncResult::failed(site.status().hub_id.unwrap_or(NodeId::from_u128(0)), &error))
    }

    async fn sync_with_peers(&self) -> Result<Vec<SyncResult>, Error> {
        if !self.ops.config().clustering_enabled {
            return Ok(Vec::new());
        }
        send_and_await(&self.ops.node.sync, |reply| reply).await
    }

    pub(crate) async fn set_mode(&self, mode: NodeMode) -> Result<(), Error> {
        Ok(self.ops.store().admission().set_mode(mode).await?)
    }

    /// Takes this node out of its cluster or, with `force`, a member that is not running.
    pub(crate) async fn leave(&self, name: &str, force: bool) -> Result<Left, Error> {
        if !self.ops.config().clustering_enabled && !self.ops.is_site() {
            return Err(Error::feature_disabled("clustering_enabled = true"));
        }
        if name != self.ops.node.me.name {
            self.ops.check_not_site(", and can only take itself out; name it, or ask a member")?;
            return self.retire(name, force).await;
        }
        self.ops.check_serving()?;
        if !force {
            self.check_no_site_is_stranded().await?;
        }
        let requests = self.ops.node.leave.clone();
        let leave =
            async move { send_and_await(&requests, |reply| LeaveRequest { force, reply }).await };
        self.run_exclusive(&self.ops.admin_queues.leaving, leave).await?.map_err(leave_error)?;
        // The node has left, even if it cannot read its reports.
        let superseded = self.ops.store().reports().count_local().await.unwrap_or_default() as u64;
        Ok(Left { superseded })
    }

    async fn retire(&self, name: &str, force: bool) -> Result<Left, Error> {
        let mut named = self.ops.node.members.borrow().clone();
        if force && named.len() == 1 && self.ops.store().retire_forgotten().await? {
            tracing::warn!(
                "retired all members that this node had forgotten, whatever their names"
            );
            return Ok(Left { superseded: 0 });
        }
        named.retain(|(member, _)| member.name == name);
        let advice = if named.is_empty() {
            "it lists no such member"
        } else if named.iter().any(|(_, state)| state.is_up()) {
            "send the request to the node that should leave (`kvs members` shows its address)"
        } else if !force {
            "that member is not running, and may have writes that no other has; if it is gone for \
             good, remove it with `kvs leave NAME --force`"
        } else {
            for (member, _) in named {
                self.ops.node.retire.send(member.id).await.map_err(|_| Error::SHUTTING_DOWN)?;
            }
            return Ok(Left { superseded: 0 });
        };
        let own_name = &self.ops.node.me.name;
        Err(Error::bad(format!("this node is {own_name}, not the one you named; {advice}")))
    }

    /// Lists the most recent backups, newest first.
    pub(crate) async fn backups(&self) -> Result<Vec<BackupBody>, Error> {
        let dir = self.backup_dir()?.to_owned();
        let found = self.ops.store().disk().backups(dir).await.map_err(backup_error)?;
        let recent = found.into_iter().take(BACKUPS_LISTED_MAX);
        Ok(recent.map(|(path, backup)| describe_backup(path, &backup)).collect())
    }

    /// Makes and verifies a backup at `path` under `backup.dir`.
    pub(crate) async fn back_up(&self, path: Option<String>) -> Result<BackupBody, Error> {
        let dir = self.backup_dir()?;
        let path = path.unwrap_or_else(|| backup::name_at(self.ops.clock()));
        if !is_backup_path(&path) {
            let detail = "`path` must be a new directory under backup.dir, such as \"monday\"";
            return Err(Error::bad(detail));
        }
        self.ops.check_serving()?;
        self.ops.node.check_readiness(ReadyFor::FullCopy)?;
        let (ops, dir, name) = (self.ops.clone(), dir.to_owned(), path.clone());
        let began = self.ops.clock().instant();
        let made = self.run_exclusive(&self.ops.admin_queues.backups, async move {
            let made = ops.stop.run_until_cancelled(Backups::new(&ops).make(&dir, &name, false));
            made.await.ok_or(Error::SHUTTING_DOWN)?.map_err(backup_error)
        });
        let made = made.await?;
        let took = self.ops.clock().instant() - began;
        let duration_ms = u64::try_from(took.as_millis()).ok();
        Ok(BackupBody { duration_ms, ..describe_backup(path, &made) })
    }

    fn backup_dir(&self) -> Result<&Path, Error> {
        let dir = self.ops.config().backup.dir.as_deref();
        dir.ok_or_else(|| Error::feature_disabled("backup.dir = DIRECTORY"))
    }

    pub(crate) fn revocations(&self) -> Vec<Revocation> {
        let system = self.ops.store().system_set().current();
        system.revoked().into_iter().map(|(id, at)| self.describe_revocation(id, at)).collect()
    }

    /// Revokes the token with the id `jti` on every node.
    pub(crate) async fn revoke(&self, jti: String) -> Result<Revocation, Error> {
        self.ops.check_not_site("; revoke the token on a member, which tells all sites")?;
        let id = TokenId::try_from(jti).map_err(Error::bad)?;
        if let Some(skew) = self.ops.store().clocks().error() {
            // With a slow clock, the entry could be evicted before the token expires.
            return Err(Error::new(Code::Syncing, skew));
        }
        let store = self.ops.store().clone();
        let revoked = id.clone();
        let revoked = run_to_completion(&self.ops.detached, async move {
            store.system_set().revoke(revoked).await
        });
        let at = revoked.await?.map_err(|full| Error::new(Code::Overloaded, full))?;
        Ok(self.describe_revocation(&id, at))
    }

    fn describe_revocation(&self, id: &TokenId, at: Timestamp) -> Revocation {
        let config = self.ops.config();
        let kept = kept_for(config.auth.token_lifetime_max, config.sync.clock_drift_max);
        Revocation {
            jti: id.as_str().to_owned(),
            revoked_at: at.rfc3339(),
            kept_until: at.plus(kept).rfc3339(),
        }
    }
}

/// Sends a message to another part of the node and waits for the reply.
async fn send_and_await<M, R>(
    to: &mpsc::Sender<M>,
    message: impl FnOnce(oneshot::Sender<R>) -> M,
) -> Result<R, Error> {
    let (sender, reply) = oneshot::channel();
    to.send(message(sender)).await.map_err(|_| Error::SHUTTING_DOWN)?;
    reply.await.map_err(|_| Error::SHUTTING_DOWN)
}

/// Whether `path` is in its plainest form and cannot escape the backup directory.
fn is_backup_path(path: &str) -> bool {
    let parts = || Path::new(path).components();
    parts().all(|part| matches!(part, Component::Normal(_)))
        && parts().as_path().as_os_str() == path
        && (1..=BACKUP_PATH_BYTES_MAX).contains(&path.len())
        && !path.contains('\0')
        && !path.split('/').any(backup::is_reserved)
}

fn leave_error(error: LeaveError) -> Error {
    match error {
        LeaveError::Write(error) => error.into(),
        why => Error::new(
            Code::NotReplicated,
            format!("{why}, or override with `\"force\":true` or `kvs leave NAME --force`"),
        ),
    }
}

fn backup_error(error: BackupError) -> Error {
    match error {
        BackupError::Exists(_) => {
            Error::bad("a backup already exists at `path`; choose another one")
        }
        BackupError::NoRoom => Error::new(Code::StorageFull, error.to_string()),
        BackupError::Engine(StorageError::Full(_)) => Error::STORAGE_FULL,
        BackupError::File(error) if error.kind() == ErrorKind::StorageFull => Error::STORAGE_FULL,
        BackupError::Stalled => Error::new(Code::Overloaded, error.to_string()),
        other => Error::internal(format!("backup failed: {other}")),
    }
}

fn describe_backup(path: String, backup: &backup::Backup) -> BackupBody {
    BackupBody {
        path,
        at: backup.made_at.rfc3339(),
        keys: backup.keys,
        bytes: backup.bytes(),
        scheduled: backup.scheduled,
        unconfirmed: backup.unconfirmed,
        duration_ms: None,
    }
}
