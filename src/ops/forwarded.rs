//! The limits on the requests that a hub runs for its sites. Reaching one affects that site alone.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use super::access::{Caller, ClientConnection};
use super::budget::{Permit, Shares};
use super::error::Error;
use super::{Ops, memory};
use crate::api::code::Code;
use crate::model::patch::{Patch, PatchOperation};
use crate::model::{Key, NodeId, Prefix, SiteRecord};
use crate::proto::quorum::STRONG_VALUE_BYTES_MAX;
use crate::proto::wire;
use crate::store::{Change, Entry};

/// The memory for the requests of one site, and what each counts for besides its body.
const MEMORY_BYTES_MAX: usize = 8 << 20;
const REQUEST_BYTES: usize = 64 << 10;
/// The limit on the strong keys that a site may write. They share registers of 2 MiB with keys
/// outside its scope, so it must not be able to fill one.
const STRONG_BYTES_MAX: usize = 1 << 20;
/// What a strong key counts for, besides its name and value.
const STRONG_KEY_BYTES: usize = 512;

const STRONG_FULL: Error = Error::fixed(
    Code::StorageFull,
    "the strong keys that this site may write would exceed 1 MiB, and nothing was written; delete \
     some, and keep large values outside `strong/`",
);

/// What the requests of each site share, even across connections.
pub(super) struct Visitors {
    memory: Shares<NodeId>,
    /// Bytes of strong values that are being written.
    writing: Shares<NodeId>,
}

/// A site's request in progress.
pub(super) struct ForwardedRequest {
    pub(super) site: Arc<SiteRecord>,
    _memory: Permit,
}

impl Visitors {
    pub(super) fn new() -> Self {
        Self { memory: Shares::new(MEMORY_BYTES_MAX), writing: Shares::new(STRONG_BYTES_MAX) }
    }

    pub(super) fn begin(
        &self,
        site: Arc<SiteRecord>,
        body_bytes: usize,
    ) -> Result<ForwardedRequest, Error> {
        let memory = self.memory.of(site.id).try_take(body_bytes.saturating_add(REQUEST_BYTES));
        let detail = "this site has too many requests in progress at its hub; retry with backoff";
        let memory = memory.ok_or(Error::fixed(Code::Overloaded, detail))?;
        Ok(ForwardedRequest { site, _memory: memory })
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

impl ClientConnection for CancellationToken {
    fn closed(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.cancelled())
    }
}

impl Ops {
    /// Reserves room for a site's strong writes until they are done. Deletes and touches always pass.
    /// The count is rough, since it comes from this node's copy.
    pub(super) async fn reserve_strong(
        &self,
        caller: &Caller,
        writes: Vec<(&Key, &Change)>,
    ) -> Result<Option<Permit>, Error> {
        let Some(visit) = caller.visit() else { return Ok(None) };
        // Renewing a session or freeing a lock must work even if the site has no room left.
        if caller.is_node {
            return Ok(None);
        }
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
        if bytes > STRONG_BYTES_MAX {
            return Err(STRONG_FULL);
        }
        let writing = self.visitors.writing.of(visit.site.id);
        // Reserving before counting lets concurrent writes see each other.
        let permit = writing.try_take(bytes).ok_or(STRONG_FULL)?;
        let room = writing.left();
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
        if stored > room { Err(STRONG_FULL) } else { Ok(Some(permit)) }
    }
}
