//! The limits on the requests that a hub runs for its sites. A site that reaches a limit does not
//! affect other sites.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::access::{Caller, ClientConnection, ForwardedRequest};
use super::budget::{Permit, Shares};
use super::error::{Error, Extra};
use super::memory;
use crate::ops::Ops;
use kvs_client::api::code::Code;
use kvs_core::model::patch::{Patch, PatchOperation};
use kvs_core::model::{Key, NodeId, Prefix, SiteRecord};
use kvs_core::proto::quorum::STRONG_VALUE_BYTES_MAX;
use kvs_core::proto::wire;
use kvs_store::{Change, Entry};

/// The memory for the requests of one site, and what each counts for besides its body.
const MEMORY_BYTES_MAX: usize = 8 << 20;
const REQUEST_BYTES: usize = 64 << 10;
/// The limit on the strong keys that a site may write. They share registers of 2 MiB with keys
/// outside its scope, so it must not be able to fill one.
const STRONG_BYTES_MAX: usize = 1 << 20;
/// What a strong key counts for, besides its name and value.
const STRONG_KEY_BYTES: usize = 512;
/// A site may have the voters remember one response in this time, and save up for a burst.
const REMEMBER_EVERY: Duration = Duration::from_millis(40);
const REMEMBER_BURST: u32 = 1000;

const STRONG_FULL: Error = Error::fixed(
    Code::StorageFull,
    "the strong keys that this site may write would exceed 1 MiB, and nothing was written; delete \
     some, and keep large values outside `strong/`",
);

/// What the requests of each site share, even across connections.
pub(in crate::ops) struct SiteLimits {
    memory: Shares<NodeId>,
    /// Bytes of strong values that are being written.
    writing: Shares<NodeId>,
    listing: Shares<NodeId>,
    /// When each will have saved up a whole burst of uuids again. Its requests queue at the lock.
    rested_at: Mutex<BTreeMap<NodeId, Arc<tokio::sync::Mutex<Option<Instant>>>>>,
}

impl SiteLimits {
    pub(in crate::ops) fn new() -> Self {
        Self {
            memory: Shares::new(MEMORY_BYTES_MAX),
            writing: Shares::new(STRONG_BYTES_MAX),
            listing: Shares::new(1),
            rested_at: Mutex::default(),
        }
    }

    pub(in crate::ops) fn begin(
        &self,
        site: Arc<SiteRecord>,
        body_bytes: usize,
    ) -> Result<ForwardedRequest, Error> {
        let memory =
            self.memory.budget_for(site.id).try_acquire(body_bytes.saturating_add(REQUEST_BYTES));
        let detail = "this site has too many requests in progress at its hub; retry with backoff";
        let memory = memory.ok_or(Error::fixed(Code::Overloaded, detail))?;
        Ok(ForwardedRequest { site, _memory: memory })
    }
}

impl ForwardedRequest {
    /// A site that may write every strong key has nobody else's to crowd out.
    fn shares_registers(&self) -> bool {
        let own = self.site.scope.write();
        !own.contains(&Prefix::all()) && !own.contains(&Prefix::strong())
    }
}

/// Estimates how much a patch can add to a value. Only a copy adds more than the patch contains.
fn estimate_growth(patch: &Patch) -> usize {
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

    fn is_closed(&self) -> bool {
        self.is_cancelled()
    }
}

impl Ops {
    /// One list keeps many reads in flight on the voters, so a site gets one at a time.
    pub(in crate::ops) async fn acquire_list_permit(
        &self,
        caller: &Caller,
    ) -> Result<Permit, Error> {
        match caller.forwarded() {
            Some(forwarded) => {
                self.site_limits.listing.budget_for(forwarded.site.id).acquire(1).await
            }
            None => Ok(Permit::default()),
        }
    }

    /// Waits until a site may make a strong request that has a uuid, and whose response has this many
    /// `results`. A register remembers 10,000 responses, and turns away any uuid that is older than
    /// one it has forgotten. So a flood could make other clients' writes fail.
    pub(in crate::ops) async fn throttle_uuid_request(
        &self,
        caller: &Caller,
        results: usize,
        has_values: bool,
    ) -> Result<(), Error> {
        let Some(forwarded) = caller.forwarded().filter(|it| it.shares_registers()) else {
            return Ok(());
        };
        // The register counts each 256 bytes as a response. It keeps up to 1 KiB of the values, and
        // all of their headers.
        let responses = if has_values { 4 + 3 * results } else { 1 + results / 8 };
        let cost = REMEMBER_EVERY * u32::try_from(responses).unwrap_or(u32::MAX);
        let rested_at =
            self.site_limits.rested_at.lock().entry(forwarded.site.id).or_default().clone();
        let throttle = async {
            let mut rested_at = rested_at.lock().await;
            let now = self.clock().instant();
            let debt = rested_at.unwrap_or(now).saturating_duration_since(now) + cost;
            if let Some(excess) = debt.checked_sub(REMEMBER_EVERY * REMEMBER_BURST) {
                sleep(excess).await;
            }
            *rested_at = Some(now + debt);
        };
        tokio::select! {
            biased;
            () = throttle => Ok(()),
            why = self.await_interruption(caller) => Err(why),
        }
    }

    /// Fails if the caller is a site whose quota has no room for values of these sizes.
    pub(in crate::ops) async fn check_quota(
        &self,
        caller: &Caller,
        sizes: &[(&Key, u64)],
    ) -> Result<(), Error> {
        let Some(site) = caller.site() else { return Ok(()) };
        let over = self.store().hub().over_quota(site, sizes).await?;
        over.map_or(Ok(()), |why| {
            Err(Error::new(Code::StorageFull, why.to_string()).with(Extra::Lasting))
        })
    }

    /// Reserves room for a site's strong writes until they are done. Deletes and touches always pass.
    /// The count is rough, since it comes from this node's replica.
    pub(in crate::ops) async fn reserve_strong(
        &self,
        caller: &Caller,
        writes: Vec<(&Key, &Change)>,
    ) -> Result<Option<Permit>, Error> {
        let Some(forwarded) = caller.forwarded() else { return Ok(None) };
        // Renewing a session or freeing a lock must work even if the site has no room left.
        if caller.is_node {
            return Ok(None);
        }
        let mut replaced = BTreeSet::new();
        let mut sizes = Vec::new();
        let mut bytes = 0;
        for (key, change) in writes {
            let added = match change {
                Change::Put { body, .. } => {
                    replaced.insert(key.clone());
                    sizes.push((key, body.len() as u64));
                    body.len()
                }
                Change::Patch(change) => {
                    let added = estimate_growth(&change.patch);
                    let current = self.store().head(key).await?;
                    let current = current.map_or(0, |header| header.content.size());
                    sizes.push((key, current + added as u64));
                    added
                }
                Change::Delete | Change::Touch(_) => continue,
            };
            bytes += STRONG_KEY_BYTES + key.as_str().len() + added;
        }
        self.check_quota(caller, &sizes).await?;
        if bytes == 0 || !forwarded.shares_registers() {
            return Ok(None);
        }
        if bytes > STRONG_BYTES_MAX {
            return Err(STRONG_FULL.with(Extra::Lasting));
        }
        let writing = self.site_limits.writing.budget_for(forwarded.site.id);
        // Reserving before counting lets concurrent writes see each other.
        let permit = writing.try_acquire(bytes).ok_or(STRONG_FULL)?;
        let room = writing.available();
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
            stored = self.store().fold(part, false, stored, count).await?;
        }
        if stored + bytes > STRONG_BYTES_MAX {
            return Err(STRONG_FULL.with(Extra::Lasting));
        }
        if stored > room { Err(STRONG_FULL) } else { Ok(Some(permit)) }
    }
}
