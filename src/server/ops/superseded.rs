//! The writes that lost a merge: this node's own and, on a member, those that the other nodes have
//! reported.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;

use super::list::ITEMS_MAX;
use super::shared::access::{Caller, names_version};
use super::shared::commit::Resolve;
use super::shared::error::Error;
use super::shared::memory::{self, CONTENT_FACTOR, ITEM_BYTES_MAX, Reserved, SHOWN_BYTES_MAX};
use super::{Intent, Ops, WriteOptions};
use kvs_client::api::code::Code;
use kvs_cluster::site::Hub;
use kvs_core::model::site::SiteNumber;
use kvs_core::model::{Dot, Key, NodeId, Prefix};
use kvs_store::feed::FeedPosition;
use kvs_store::{
    BASE_BYTES_MAX, Causal, Dismissal, Reporter, Resolution, SharedReports, StorageError, Store,
    Superseded, Write, WriteError,
};

/// How often the reports of former members are measured. By then a new member knows the others.
const EVICT_EVERY: Duration = Duration::from_secs(600);

/// How far a client has read this node's own reports, and those of the other nodes.
#[derive(Clone, Copy)]
pub(crate) struct ReportCursor {
    own: FeedPosition,
    shared: Option<FeedPosition>,
}

impl ReportCursor {
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        let mut parts =
            text.splitn(2, '_').map(|part| FeedPosition::parse(part).ok_or(Error::BAD_CURSOR));
        Ok(Self { own: parts.next().ok_or(Error::BAD_CURSOR)??, shared: parts.next().transpose()? })
    }
}

impl fmt::Display for ReportCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.own.fmt(f)?;
        self.shared.map_or(Ok(()), |shared| write!(f, "_{shared}"))
    }
}

pub(crate) struct LossReport {
    pub(crate) writes: Superseded,
    /// The site that has reported it to this member.
    pub(crate) site: Option<String>,
    /// The member that has reported it.
    pub(crate) member: Option<String>,
    /// The nodes that made the two writes.
    pub(crate) lost_by: Option<String>,
    pub(crate) won_by: Option<String>,
    /// Whether restoring it would write a key that the site cannot write itself.
    pub(crate) is_unverified: bool,
}

pub(crate) struct ReportPage {
    pub(crate) items: Vec<LossReport>,
    pub(crate) next: ReportCursor,
    pub(crate) truncated: bool,
}

/// The reports of lost writes that this node has.
#[derive(Clone, Copy)]
pub(crate) struct LostWrites<'a> {
    ops: &'a Arc<Ops>,
}

impl<'a> LostWrites<'a> {
    pub(crate) fn new(ops: &'a Arc<Ops>) -> Self {
        Self { ops }
    }

    /// Lists the lost writes of a key and of those under it, oldest first, and this node's before the others'.
    pub(crate) async fn list(
        self,
        caller: &Caller,
        prefix: &Prefix,
        since: Option<ReportCursor>,
        limit: Option<usize>,
    ) -> Result<Reserved<ReportPage>, Error> {
        caller.check_read_prefix(prefix)?;
        self.ops.check_serving()?;
        let limit = limit.unwrap_or(ITEMS_MAX);
        let limits = &self.ops.config().limits;
        // A page always has room for one report, however large. Each has three envelopes.
        let report_bytes_max =
            limits.value_bytes_max.max(BASE_BYTES_MAX).saturating_add(SHOWN_BYTES_MAX);
        let page_bytes_max = limits.body_bytes_max.max(report_bytes_max);
        let values = page_bytes_max.min(limit.saturating_mul(report_bytes_max));
        let bytes = CONTENT_FACTOR * values + 3 * limit * ITEM_BYTES_MAX;
        let permit = self.ops.memory.responses.permit(caller.address, bytes).await?;
        let own = self
            .ops
            .store()
            .reports()
            .page(prefix, since.map(|it| it.own), limit, limits.body_bytes_max)
            .await?;
        let mut page = ReportPage {
            items: own.items.into_iter().map(|writes| describe(self.ops, writes, None)).collect(),
            next: ReportCursor { own: own.next, shared: since.and_then(|it| it.shared) },
            truncated: own.truncated,
        };
        if self.ops.node.hub.is_some() {
            let bytes_max = values.min(limits.body_bytes_max);
            page = self.fill_from_others(page, prefix.clone(), limit, bytes_max).await?;
        }
        let writes = page.items.iter().map(|report| &report.writes);
        let entries = writes
            .flat_map(|it| std::iter::once(&it.lost).chain(&it.winner).chain(it.base.entry()));
        let text_bytes = entries.map(|entry| memory::envelope_bytes(entry.content_bytes())).sum();
        Ok(Reserved::new(page, text_bytes, permit))
    }

    async fn fill_from_others(
        self,
        mut page: ReportPage,
        prefix: Prefix,
        limit: usize,
        bytes_max: usize,
    ) -> Result<ReportPage, StorageError> {
        let ops = Arc::clone(self.ops);
        with_index(self.ops, move |store, index| {
            index.update(store)?;
            let mut bytes: usize = page.items.iter().map(|it| it.writes.content_bytes()).sum();
            for (at, found) in
                index.after(page.next.shared).filter(|it| prefix.names_or_covers(&it.1.key))
            {
                bytes += found.bytes;
                if page.items.len() >= limit || (bytes > bytes_max && !page.items.is_empty()) {
                    break;
                }
                page.next.shared = Some(at);
                page.truncated |= index.has_more(&found.by);
                let writes = found.load(store)?;
                page.items.extend(writes.map(|writes| describe(&ops, writes, Some(&found.by))));
            }
            Ok(page)
        })
        .await
    }

    /// Removes the reports of a lost write, or only those of one `site`, and returns their number.
    pub(crate) async fn dismiss(
        self,
        caller: &Caller,
        key: Key,
        uuid: Uuid,
        site: Option<String>,
    ) -> Result<u64, Error> {
        self.ops.admit(caller, Intent::Write(&key, &[]))?;
        let places = self.of_sites(&key, uuid, site.clone()).await?;
        let places = places.into_iter().map(|(place, _)| place).collect();
        let dismissal = Dismissal { key, uuid, includes_own: site.is_none(), places };
        Ok(self.ops.commit(caller, dismissal, WriteOptions::default()).await??)
    }

    /// Applies `write` and dismisses the reports of the lost write `uuid` of its key, in one commit.
    /// Returns the new write, unless the key already had the value.
    pub(crate) async fn resolve(
        self,
        caller: &Caller,
        write: Write,
        (uuid, site): (Uuid, Option<String>),
        mut options: WriteOptions,
    ) -> Result<Option<Dot>, Error> {
        let key = write.key.clone();
        self.ops.admit(caller, Intent::Write(&key, &[]))?;
        self.ops.check_write(caller, &write, &mut options)?;
        if !write.conditions.iter().all(names_version) {
            return Err(Error::bad("expect the `uuid` of the current version, or `absent`"));
        }
        let (verified, unverified): (Vec<_>, Vec<_>) =
            self.of_sites(&key, uuid, site.clone()).await?.into_iter().partition(|it| it.1);
        let places = verified.into_iter().map(|(place, _)| place).collect();
        let reports = Dismissal { key: key.clone(), uuid, includes_own: site.is_none(), places };
        let resolution = if key.is_strong() {
            Ok(Resolution::NoReport)
        } else {
            self.ops.commit(caller, Resolve(reports, write), options).await?
        };
        match resolution.map_err(|error| Error::of_write(error, &key, !caller.may_read(&key)))? {
            Resolution::Written(dot) => Ok(Some(dot)),
            Resolution::Unchanged => Ok(None),
            Resolution::WinnerMissing => Err(Error::fixed(
                Code::NotSeenYet,
                "the write that won has not reached this node yet; nothing was written, so read the \
                 key again in a moment",
            )),
            Resolution::NoReport if unverified.is_empty() => Err(Error::fixed(
                Code::ReportNotFound,
                "there is no such report; it may have been resolved already. Nothing was written",
            )),
            Resolution::NoReport => Err(Error::fixed(
                Code::Forbidden,
                "the report is unverified, because its site may not write the key; dismiss it",
            )),
        }
    }

    /// Reserves the memory for a merged document, until the client has read it.
    pub(crate) async fn reserve(
        self,
        caller: &Caller,
        text: String,
    ) -> Result<Reserved<String>, Error> {
        let bytes = text.len();
        let permit = self.ops.memory.responses.permit(caller.address, 2 * bytes).await?;
        Ok(Reserved::new(text, bytes, permit))
    }

    /// Returns where sites, or the `site`, have reported a write, and whether each report is verified.
    async fn of_sites(
        self,
        key: &Key,
        uuid: Uuid,
        site: Option<String>,
    ) -> Result<Vec<(Key, bool)>, StorageError> {
        let Some(hub) = self.ops.node.hub.clone() else { return Ok(Vec::new()) };
        let key = key.clone();
        with_index(self.ops, move |store, index| {
            index.update_sites(store)?;
            let found = index.of_sites(&key, uuid).filter_map(|report| {
                let number = report.by.site()?;
                let is_meant = site.as_ref().is_none_or(|it| *it == name_of(&hub, number));
                is_meant.then(|| (report.place.clone(), is_verified(&hub, number, &key)))
            });
            Ok(found.collect())
        })
        .await
    }

    /// Counts this node's own reports, and those of each other member.
    pub(super) async fn count_by_member(ops: &Ops) -> Result<BTreeMap<NodeId, u32>, StorageError> {
        let own = u32::try_from(ops.store().reports().count()).unwrap_or(u32::MAX);
        let mut counts = BTreeMap::from([(ops.node_id(), own)]);
        with_index(ops, move |store, index| {
            index.update_members(store)?;
            for (_, report) in index.after(None) {
                if let Reporter::Member(id, _) = report.by {
                    *counts.entry(id).or_default() += 1;
                }
            }
            Ok(counts)
        })
        .await
    }

    /// Keeps the reports of former members within their limit. Runs until it is dropped.
    pub(crate) async fn run_eviction(self) -> ! {
        loop {
            tokio::time::sleep(EVICT_EVERY).await;
            if self.ops.node.hub.is_some()
                && self.ops.check_serving().is_ok()
                && let Err(error) = self.evict().await
            {
                tracing::warn!(%error, "cannot evict the reports of former members");
            }
        }
    }

    async fn evict(self) -> Result<(), WriteError> {
        loop {
            let members = self.ops.node.members.borrow().clone();
            let surplus = with_index(self.ops, move |store, index| {
                index.update_members(store)?;
                index.surplus(store, |id| members.iter().any(|(it, _)| it.id == id))
            });
            let surplus = surplus.await?;
            if surplus.is_empty() {
                return Ok(());
            }
            self.ops.store().reports().evict(surplus).await?;
        }
    }
}

async fn with_index<T: Send + 'static>(
    ops: &Ops,
    read: impl FnOnce(&Store, &mut SharedReports) -> T + Send + 'static,
) -> T {
    let mut index = Arc::clone(&ops.shared_reports).lock_owned().await;
    ops.store().blocking(move |store| read(store, &mut index)).await
}

/// Adds the names to a report that another node has made, or else this one.
fn describe(ops: &Ops, writes: Superseded, by: Option<&Reporter>) -> LossReport {
    let (me, hub) = (ops.member(), ops.node.hub.as_ref());
    let name_of_node = |id: NodeId| match SiteNumber::of_node(id) {
        _ if id == me.id => Some(me.name.clone()),
        Some(site) => hub?.name_of(site),
        None => {
            let members = ops.node.members.borrow();
            members.iter().find(|(it, _)| it.id == id).map(|(it, _)| it.name.clone())
        }
    };
    let site = by.and_then(Reporter::site).zip(hub);
    let name = match by {
        Some(Reporter::Member(_, name)) => name.clone(),
        _ => site.map_or_else(|| me.name.clone(), |(site, hub)| name_of(hub, site)),
    };
    // A node reports its own writes, apart from copies. So a site cannot blame another node.
    let is_copy = writes.causal == Causal::LetGo;
    LossReport {
        lost_by: if is_copy { name_of_node(writes.lost.header.origin) } else { Some(name.clone()) },
        won_by: writes.winner.as_ref().and_then(|winner| name_of_node(winner.header.origin)),
        member: (site.is_none() && !ops.is_site()).then(|| name.clone()),
        site: site.is_some().then_some(name),
        is_unverified: site.is_some_and(|(site, hub)| !is_verified(hub, site, &writes.key)),
        writes,
    }
}

/// Whether `site` could have lost a write of `key`. A strong write cannot lose a merge.
fn is_verified(hub: &Hub, site: SiteNumber, key: &Key) -> bool {
    hub.record(site).is_some_and(|it| it.scope.writes(key)) && !key.is_strong()
}

fn name_of(hub: &Hub, site: SiteNumber) -> String {
    // A report can reach this member before its site's record does.
    hub.name_of(site).unwrap_or_else(|| site.to_string())
}
