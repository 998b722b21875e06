//! The only way from a request to the store's writer or to the quorum.
//!
//! [`Ops::commit`] takes a write as data, and checks the caller's right to it, whatever was checked
//! before. `.clippy.toml` keeps the rest of the crate from calling anything that writes a key.
//!
//! `strong` has the writes that wait for the quorum, `txn` the transactions, and `swap_queues` the
//! swaps that queue.

#![expect(clippy::disallowed_methods, reason = "keys are written here")]

mod admit;
mod batch;
mod strong;
mod swap_queues;
#[cfg(test)]
mod tests;
mod txn;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::sync::OwnedMutexGuard;

pub(in crate::ops) use admit::AdmitSites;
pub(in crate::ops) use batch::LocalWrites;
pub(in crate::ops) use swap_queues::SwapQueues;
pub(in crate::ops) use txn::{AnsweredTxn, CommittedTxn, WAITING_CONTENT_BYTES, returns_values};

use super::detached::run_to_completion;
use super::memory::BodyPermit;
use super::waiting::CLIENT_LEFT;
use crate::ops::{Caller, Error, Ops, Right};
use kvs_client::api::code::Code;
use kvs_client::api::manifest::is_head;
use kvs_cluster::quorum::QuorumError;
use kvs_cluster::site::{Hub, SiteChange, SiteError};
use kvs_core::model::{Key, Prefix, Receipt, Tags};
use kvs_store::feed::Scope;
use kvs_store::{Acknowledged, Change, Dismissal, Resolution, Store, Wait, Write, WriteError};

#[derive(Default)]
pub(crate) struct WriteOptions {
    /// How long to wait for the conditions to hold.
    pub(crate) wait: Option<Duration>,
    /// Whether to queue behind other clients that swap the key.
    pub(crate) queue: bool,
    /// Whether an earlier attempt may have reached some node.
    pub(crate) is_retry: bool,
    /// The memory of the request body, which is in use until the write is done.
    pub(crate) body: BodyPermit,
}

/// A kind of write, whose result is a `T`. No other module can add one.
trait Commit<T> {
    /// Fails unless `caller` may change every key that this can change.
    fn check(&self, caller: &Caller) -> Result<(), Error>;

    fn apply(self, on: Context<'_>) -> impl Future<Output = T> + Send + 'static + use<Self, T>;

    /// Whether the write was cancelled before it had any effect. The store does not know why, and
    /// calls every cancellation a shutdown.
    fn is_cancelled(_result: &T) -> bool {
        false
    }
}

/// What a write may use once it has been checked.
struct Context<'a> {
    ops: &'a Arc<Ops>,
    caller: &'a Caller,
    /// Attributes its changes to the caller.
    store: Store,
    wait: Option<Wait>,
}

impl Ops {
    /// Checks the caller's right to `write`, and applies it.
    ///
    /// If the client leaves or its token becomes invalid, a write stops waiting for its conditions.
    /// A write that is already under way finishes, and returns its true outcome. However, the
    /// store drops a local write with a uuid if its client has left.
    #[expect(private_bounds, reason = "an implementation gets the store, so all of them are here")]
    pub(in crate::ops) async fn commit<T: Send + 'static, W: Commit<T>>(
        self: &Arc<Self>,
        caller: &Caller,
        write: W,
        options: WriteOptions,
    ) -> Result<T, Error> {
        write.check(caller)?;
        self.recheck(caller)?;
        let store = match &caller.author {
            Some(author) => self.node.store.with_author(Arc::clone(author)),
            None => self.node.store.clone(),
        };
        let store = if options.is_retry { store.for_retry() } else { store };
        let store = match caller.connection.clone() {
            Some(connection) => store.drop_on_hang_up(move || connection.is_closed()),
            None => store,
        };
        let (ops, sender) = (Arc::clone(self), caller.clone());
        let has_lost_access = move || ops.recheck(&sender).is_err();
        let mut interruption = None;
        let done = if let Some(wait) = options.wait {
            // From here on, the body counts against the memory for waiting requests.
            let _place = self.reserve_wait(caller, options.body.size)?;
            drop(options.body);
            let stop = self.stop.child_token();
            let wait = Some(Wait { until: self.clock().instant() + wait, stop: stop.clone() });
            let stopped = stop.clone();
            let store = store.cancel_if(move || stopped.is_cancelled() || has_lost_access());
            // Both are boxed to keep the future of an ordinary write small.
            let mut work = Box::pin(write.apply(Context { ops: self, caller, store, wait }));
            tokio::select! {
                biased;
                done = &mut work => done,
                why = Box::pin(self.await_interruption(caller)) => {
                    interruption = Some(why);
                    stop.cancel();
                    work.await
                }
            }
        } else {
            let in_flight = self.in_flight.begin(caller);
            let store = if in_flight.is_within_share { store.never_shed() } else { store };
            let store = store.cancel_if(has_lost_access);
            // An async block would hold the write's future twice, and copy it.
            let work = write.apply(Context { ops: self, caller, store, wait: None });
            let work = work.inspect(move |_| drop((in_flight, options.body)));
            run_to_completion(&self.detached, work).await
        };
        let hang_up = || caller.connection.as_ref()?.is_closed().then_some(CLIENT_LEFT);
        if W::is_cancelled(&done)
            && let Some(why) = interruption.or_else(|| self.recheck(caller).err()).or_else(hang_up)
        {
            return Err(why);
        }
        Ok(done)
    }
}

/// Refuses to give a manifest's head a new version, which followers would trust as this node's.
/// The value may be a copy of one that a site wrote.
fn check_not_head(key: &Key, change: &Change) -> Result<(), Error> {
    if is_head(key) && !matches!(change, Change::Delete) {
        return Err(Error::fixed(
            Code::Forbidden,
            "a manifest cannot be restored, copied or edited, because followers would then run \
             files that a site may have chosen; run `kvs apply` instead",
        ));
    }
    Ok(())
}

/// A write of one key that this node decides.
pub(in crate::ops) struct LocalWrite {
    pub(in crate::ops) write: Write,
    /// Whether to queue behind other clients that swap the key.
    pub(in crate::ops) queue: bool,
}

impl Commit<Result<Receipt, WriteError>> for LocalWrite {
    fn check(&self, caller: &Caller) -> Result<(), Error> {
        caller.check_write(&self.write)?;
        check_not_head(&self.write.key, &self.write.change)
    }

    fn apply(self, on: Context<'_>) -> impl Future<Output = Result<Receipt, WriteError>> + use<> {
        let Context { ops, store, wait, .. } = on;
        let swap_queues = (self.queue && wait.is_none()).then(|| Arc::clone(ops));
        let write = self.write;
        async move {
            match swap_queues {
                Some(ops) => Box::pin(ops.swap_queues.write(&store, write)).await,
                None => store.write_within(write, wait).await,
            }
        }
    }

    fn is_cancelled(result: &Result<Receipt, WriteError>) -> bool {
        matches!(result, Err(WriteError::ShuttingDown))
    }
}

/// A write of one key that the quorum decides.
pub(in crate::ops) struct StrongWrite(pub(in crate::ops) Write);

impl Commit<Result<Receipt, QuorumError>> for StrongWrite {
    fn check(&self, caller: &Caller) -> Result<(), Error> {
        caller.check_write(&self.0)?;
        check_not_head(&self.0.key, &self.0.change)
    }

    fn apply(self, on: Context<'_>) -> impl Future<Output = Result<Receipt, QuorumError>> + use<> {
        let (ops, author, wait) = (Arc::clone(on.ops), on.caller.author.clone(), on.wait);
        async move { strong::write(&ops, self.0, author, wait).await }
    }

    fn is_cancelled(result: &Result<Receipt, QuorumError>) -> bool {
        matches!(result, Err(QuorumError::Rejected(WriteError::ShuttingDown)))
    }
}

/// Deletes the local keys in a range, in batches.
pub(in crate::ops) struct DeleteInSteps(pub(in crate::ops) Scope);

impl Commit<Result<u64, WriteError>> for DeleteInSteps {
    fn check(&self, caller: &Caller) -> Result<(), Error> {
        match &self.0 {
            Scope::Key(key) => caller.check(key, Right::WRITE),
            Scope::Below(prefix) => caller.check_write_prefix(prefix),
            Scope::Starting(text) => {
                // The text `app` also covers `apple`, so it needs the right to the folder of both.
                let (folder, _) = text.as_str().rsplit_once('/').unwrap_or_default();
                caller.check_write_prefix(&Prefix::parse(folder)?)
            }
        }
    }

    fn apply(self, on: Context<'_>) -> impl Future<Output = Result<u64, WriteError>> + use<> {
        let store = on.store;
        async move { store.delete_in_steps(self.0).await }
    }
}

/// Deletes the local keys below a prefix, if the range has one of the `tags`.
pub(in crate::ops) struct DeleteAtomically {
    pub(in crate::ops) prefix: Prefix,
    pub(in crate::ops) tags: Tags,
    pub(in crate::ops) keys_max: usize,
    /// Held until the writer is done, even if the client leaves.
    pub(in crate::ops) guard: OwnedMutexGuard<()>,
}

impl Commit<Result<u64, WriteError>> for DeleteAtomically {
    fn check(&self, caller: &Caller) -> Result<(), Error> {
        caller.check_write_prefix(&self.prefix)
    }

    fn apply(self, on: Context<'_>) -> impl Future<Output = Result<u64, WriteError>> + use<> {
        let store = on.store;
        async move {
            let _guard = self.guard;
            store.delete_range(self.prefix, self.tags, self.keys_max).await
        }
    }
}

/// Deletes entries of logs, and moves their cursors.
pub(in crate::ops) struct Acknowledge {
    pub(in crate::ops) keys: BTreeSet<Key>,
    pub(in crate::ops) has_synced: bool,
}

impl Commit<Result<Acknowledged, WriteError>> for Acknowledge {
    fn check(&self, caller: &Caller) -> Result<(), Error> {
        caller.check_could_write()?;
        self.keys.iter().try_for_each(|key| caller.check(key, Right::WRITE))
    }

    fn apply(
        self,
        on: Context<'_>,
    ) -> impl Future<Output = Result<Acknowledged, WriteError>> + use<> {
        let store = on.store;
        async move { store.acknowledge(self.keys, self.has_synced).await }
    }
}

impl Commit<Result<u64, WriteError>> for Dismissal {
    fn check(&self, caller: &Caller) -> Result<(), Error> {
        caller.check(&self.key, Right::WRITE)
    }

    fn apply(self, on: Context<'_>) -> impl Future<Output = Result<u64, WriteError>> + use<> {
        let store = on.store;
        async move { store.reports().dismiss(self).await }
    }
}

/// Writes a key, and removes the reports of one of its lost writes.
pub(in crate::ops) struct Resolve(pub(in crate::ops) Dismissal, pub(in crate::ops) Write);

impl Commit<Result<Resolution, WriteError>> for Resolve {
    fn check(&self, caller: &Caller) -> Result<(), Error> {
        self.0.check(caller)?;
        caller.check_write(&self.1)?;
        check_not_head(&self.1.key, &self.1.change)
    }

    fn apply(
        self,
        on: Context<'_>,
    ) -> impl Future<Output = Result<Resolution, WriteError>> + use<> {
        let store = on.store;
        async move { store.reports().resolve(self.0, self.1).await }
    }
}

/// Adds or changes a site or, without a `change`, removes it. Tells whether the site is new.
pub(in crate::ops) struct SetSite {
    pub(in crate::ops) hub: Hub,
    pub(in crate::ops) name: String,
    pub(in crate::ops) change: Option<SiteChange>,
}

impl Commit<Result<bool, SiteError>> for SetSite {
    fn check(&self, caller: &Caller) -> Result<(), Error> {
        caller.check_admin()
    }

    fn apply(self, on: Context<'_>) -> impl Future<Output = Result<bool, SiteError>> + use<> {
        let (Self { hub, name, change }, store) = (self, on.store);
        async move {
            match change {
                Some(change) => hub.put(&store, &name, change).await,
                None => hub.remove(&store, &name).await.map(|()| false),
            }
        }
    }
}
