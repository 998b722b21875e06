//! The writes that lost a merge: this node's own and, on a member, those that the other nodes have
//! reported.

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
    BASE_BYTES_MAX, Causal, Dismissal, Report, Reporter, Resolution, StorageError, Write,
};

/// How often the reports of former members are measured. By then a new member knows the others.
const EVICT_EVERY: Duration = Duration::from_secs(600);
/// The pause between two evictions while new reports keep coming.
const EVICT_PAUSE: Duration = Duration::from_secs(1);

/// A report with the names of the nodes that it is about.
pub(crate) struct NamedReport {
    pub(crate) report: Report,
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

pub(crate) struct NamedPage {
    pub(crate) items: Vec<NamedReport>,
    pub(crate) next: FeedPosition,
    pub(crate) truncated: bool,
}

/// The reports of lost writes that this node has.
#[derive(Clone, Copy)]
pub(crate) struct Reports<'a> {
    ops: &'a Arc<Ops>,
}

impl<'a> Reports<'a> {
    pub(crate) fn new(ops: &'a Arc<Ops>) -> Self {
        Self { ops }
    }

    /// Lists the lost writes of a key and of those under it, in the order in which they were found.
    pub(crate) async fn list(
        self,
        caller: &Caller,
        prefix: &Prefix,
        since: Option<FeedPosition>,
        limit: Option<usize>,
    ) -> Result<Reserved<NamedPage>, Error> {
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
        let bytes_max = values.min(limits.body_bytes_max);
        let page = self.ops.store().reports().page(prefix, since, limit, bytes_max).await?;
        let items = page.items.into_iter().map(|report| name(self.ops, report)).collect();
        let page = NamedPage { items, next: page.next, truncated: page.truncated };
        let writes = page.items.iter().map(|named| &named.report);
        let entries = writes
            .flat_map(|it| std::iter::once(&it.lost).chain(&it.winner).chain(it.base.entry()));
        let text_bytes = entries.map(|entry| memory::envelope_bytes(entry.content_bytes())).sum();
        Ok(Reserved::new(page, text_bytes, permit))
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
        let Some(hub) = &self.ops.node.hub else { return Ok(Vec::new()) };
        let mut found = self.ops.store().reports().of_sites(key, uuid).await?;
        found.retain(|(number, _)| site.as_ref().is_none_or(|it| *it == name_of(hub, *number)));
        Ok(found
            .into_iter()
            .map(|(number, place)| (place, is_verified(hub, number, key)))
            .collect())
    }

    /// Keeps the reports of this member, and those of former members, within their limit. Runs until
    /// it is dropped.
    pub(crate) async fn run_eviction(self) -> ! {
        let (reports, started) = (self.ops.store().reports(), self.ops.clock().instant());
        loop {
            let _ = tokio::time::timeout(EVICT_EVERY, reports.added()).await;
            let knows_members = self.ops.clock().instant() - started >= EVICT_EVERY
                && self.ops.node.hub.is_some()
                && self.ops.check_serving().is_ok();
            let members: Vec<_> = self.ops.node.members.borrow().iter().map(|it| it.0.id).collect();
            if let Err(error) =
                reports.evict(move |id| knows_members && !members.contains(&id)).await
            {
                tracing::warn!(%error, "cannot keep the lost-write reports within their limit");
            }
            tokio::time::sleep(EVICT_PAUSE).await;
        }
    }
}

fn name(ops: &Ops, report: Report) -> NamedReport {
    let (me, hub) = (ops.member(), ops.node.hub.as_ref());
    let name_of_node = |id: NodeId| match SiteNumber::of_node(id) {
        _ if id == me.id => Some(me.name.clone()),
        Some(site) => hub?.name_of(site),
        None => {
            let members = ops.node.members.borrow();
            members.iter().find(|(it, _)| it.id == id).map(|(it, _)| it.name.clone())
        }
    };
    let site = report.by.site().zip(hub);
    let name = match &report.by {
        Reporter::Member(_, name) => name.clone(),
        _ => site.map_or_else(|| me.name.clone(), |(site, hub)| name_of(hub, site)),
    };
    // A node reports its own writes, apart from copies. So a site cannot blame another node.
    let is_copy = report.causal == Causal::LetGo;
    NamedReport {
        lost_by: if is_copy { name_of_node(report.lost.header.origin) } else { Some(name.clone()) },
        won_by: report.winner.as_ref().and_then(|winner| name_of_node(winner.header.origin)),
        member: (site.is_none() && !ops.is_site()).then(|| name.clone()),
        site: site.is_some().then_some(name),
        is_unverified: site.is_some_and(|(site, hub)| !is_verified(hub, site, &report.key)),
        report,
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
