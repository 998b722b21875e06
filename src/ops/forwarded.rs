//! The limits on the requests that a hub runs for its sites. Reaching one affects that site alone.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, Weak};

use futures_util::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit as Permit, Semaphore};
use tokio_util::sync::CancellationToken;

use super::access::{Caller, ClientConnection, Rights};
use super::error::Error;
use super::{Ops, memory};
use crate::api::code::Code;
use crate::model::patch::{Patch, PatchOperation};
use crate::model::{Key, NodeId, Prefix, SiteRecord};
use crate::proto::quorum::STRONG_VALUE_BYTES_MAX;
use crate::proto::wire;
use crate::store::{Change, Entry, lock};

/// The memory for the requests of one site, and what each counts for besides its body.
const MEMORY_BYTES_MAX: usize = 8 << 20;
const REQUEST_BYTES: usize = 64 << 10;
/// This is below a connection's limit on streams, so that waiters cannot block a lock's release.
const WAITING_MAX: usize = 48;
/// The limit on the strong keys that a site may write. They share registers of 2 MiB with keys
/// outside its scope, so it must not be able to fill one.
const STRONG_BYTES_MAX: usize = 1 << 20;
/// What a strong key counts for, besides its name and value.
const STRONG_KEY_BYTES: usize = 512;

/// The sites that have requests in progress.
#[derive(Default)]
pub(super) struct Visitors(Mutex<BTreeMap<NodeId, Weak<Allowance>>>);

/// What the requests of one site share, even across connections.
struct Allowance {
    memory: Arc<Semaphore>,
    waiting: Arc<Semaphore>,
    /// Bytes of strong values that are being written.
    writing: Arc<Semaphore>,
    listing: tokio::sync::Mutex<()>,
}

/// A site's request in progress.
pub(super) struct Visit {
    pub(super) site: Arc<SiteRecord>,
    allowance: Arc<Allowance>,
    _memory: Permit,
}

impl Visitors {
    fn allowance(&self, site: NodeId) -> Arc<Allowance> {
        let mut all = lock(&self.0);
        if let Some(allowance) = all.get(&site).and_then(Weak::upgrade) {
            return allowance;
        }
        all.retain(|_, allowance| allowance.strong_count() > 0);
        let allowance = Arc::new(Allowance {
            memory: Semaphore::new(MEMORY_BYTES_MAX).into(),
            waiting: Semaphore::new(WAITING_MAX).into(),
            writing: Semaphore::new(STRONG_BYTES_MAX).into(),
            listing: tokio::sync::Mutex::default(),
        });
        all.insert(site, Arc::downgrade(&allowance));
        allowance
    }
}

impl Visit {
    pub(super) fn reserve_wait(&self) -> Result<Permit, Error> {
        take(&self.allowance.waiting, 1).ok_or_else(|| {
let detail = format!(
                "this site already has {WAITING_MAX} requests waiting at its hub; try again, or omit \
                 `wait`"
);
Error::new(Code::Overloaded, detail)
})
    }

    /// The hub has memory for only a few quorum lists, so a site gets one at a time.
    pub(super) async fn turn_to_list(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.allowance.listing.lock().await
    }
}

/// Estimates how much a patch can add to a value. Only a copy adds more than the patch contains.
fn growth(patch: &Patch) -> usize {
    let is_copy = |operation: &PatchOperation| matches!(operation, PatchOperation::Copy(..));
    match patch {
        Patch::Operations(all) if all.iter().any(is_copy) => STRONG_VALUE_BYTES_MAX,
        _ => wire::encode(patch).len(),
    }
}

fn take(from: &Arc<Semaphore>, units: usize) -> Option<Permit> {
    Arc::clone(from).try_acquire_many_owned(units.try_into().ok()?).ok()
}

impl ClientConnection for CancellationToken {
    fn closed(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.cancelled())
    }
}

impl Ops {
    /// Admits a site's request before its body is read. Cancelling `left` ends any waiting.
    pub(crate) fn admit_forwarded(
        &self,
        site: Arc<SiteRecord>,
        rights: Rights,
        body_bytes: usize,
        left: CancellationToken,
    ) -> Result<Caller, Error> {
        let allowance = self.visitors.allowance(site.id);
        let memory = take(&allowance.memory, body_bytes.saturating_add(REQUEST_BYTES));
        let detail = "this site has too many requests in progress at its hub; retry with backoff";
        let memory = memory.ok_or(Error::fixed(Code::Overloaded, detail))?;
        let visit = Visit { site, allowance, _memory: memory };
        let mut caller = self.access.admit_site(visit, rights)?;
        caller.connection = Some(Arc::new(left));
        Ok(caller)
    }

    /// Reserves room for a site's strong writes until they are done. Deletes and touches always pass.
    /// The count is rough, since it comes from this node's copy.
    pub(super) async fn reserve_strong(
        &self,
        caller: &Caller,
        writes: Vec<(&Key, &Change)>,
    ) -> Result<Option<Permit>, Error> {
        let Some(visit) = caller.visit().filter(|_| !caller.is_node) else { return Ok(None) };
        let mut replaced = BTreeSet::new();
        let mut bytes = 0;
        for (key, change) in writes {
            let added = match change {
                Change::Put { body, .. } => {
                    replaced.insert(key.clone());
                    body.len()
                }
                Change::Patch(change) => growth(&change.patch),
                Change::Delete | Change::Touch(_) => continue,
            };
            bytes += STRONG_KEY_BYTES + key.as_str().len() + added;
        }
        let own = visit.site.scope.write();
        // A site that may write every strong key has nobody else's to crowd out.
        if bytes == 0 || own.contains(&Prefix::all()) || own.contains(&Prefix::strong()) {
            return Ok(None);
        }
        let full = || {
            Error::fixed(
                Code::StorageFull,
                "the strong keys that this site may write would exceed 1 MiB, and nothing was \
                 written; delete some, and keep large values outside `strong/`",
            )
        };
        let permit = take(&visit.allowance.writing, bytes).ok_or_else(full)?;
        let room = visit.allowance.writing.available_permits();
        let mut stored = 0;
        for part in caller.as_node().writable_parts(&(&Prefix::strong()).into()) {
            let replaced = replaced.clone();
            let count = move |stored: &mut usize, key: Key, entry: Entry| {
                if !replaced.contains(&key) {
                    *stored +=
                        STRONG_KEY_BYTES + key.as_str().len() + memory::value_bytes(&entry.header);
                }
                if *stored > room { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            };
            stored = self.store().fold(part, stored, count).await?;
        }
        if stored > room { Err(full()) } else { Ok(Some(permit)) }
    }
}
