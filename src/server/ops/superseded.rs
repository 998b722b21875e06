//! The writes that lost a merge: this node's own and, on a member, those that sites have reported.

use std::fmt;
use std::sync::Arc;

use uuid::Uuid;

use super::list::ITEMS_MAX;
use super::shared::access::Caller;
use super::shared::commit::Dismiss;
use super::shared::error::Error;
use super::shared::memory::{self, CONTENT_FACTOR, ITEM_BYTES_MAX, Reserved, SHOWN_BYTES_MAX};
use super::{Intent, Ops, WriteOptions};
use kvs_cluster::site::Hub;
use kvs_core::model::site::SiteNumber;
use kvs_core::model::{Key, Prefix};
use kvs_store::feed::FeedPosition;
use kvs_store::{SiteReports, StorageError, Store, Superseded};

/// How far a client has read this node's own reports, and those of the sites.
#[derive(Clone, Copy)]
pub(crate) struct ReportCursor {
    own: FeedPosition,
    sites: Option<FeedPosition>,
}

impl ReportCursor {
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        let mut parts =
            text.splitn(2, '_').map(|part| FeedPosition::parse(part).ok_or(Error::BAD_CURSOR));
        Ok(Self { own: parts.next().ok_or(Error::BAD_CURSOR)??, sites: parts.next().transpose()? })
    }
}

impl fmt::Display for ReportCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.own.fmt(f)?;
        self.sites.map_or(Ok(()), |sites| write!(f, "_{sites}"))
    }
}

pub(crate) struct LossReport {
    pub(crate) writes: Superseded,
    /// `None` if the report is this node's own.
    pub(crate) site: Option<String>,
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

    /// Lists the lost writes under a prefix, oldest first, and this node's before the sites'.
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
        // A page always has room for one report, however large. Each report has two envelopes.
        let report_bytes_max = limits.value_bytes_max.saturating_add(SHOWN_BYTES_MAX);
        let page_bytes_max = limits.body_bytes_max.max(report_bytes_max);
        let values = page_bytes_max.min(limit.saturating_mul(report_bytes_max));
        let bytes = CONTENT_FACTOR * values + 2 * limit * ITEM_BYTES_MAX;
        let permit = self.ops.memory.responses.permit(caller.address, bytes).await?;
        let own = self
            .ops
            .store()
            .reports()
            .page(prefix, since.map(|it| it.own), limit, limits.body_bytes_max)
            .await?;
        let mut page = ReportPage {
            items: own
                .items
                .into_iter()
                .map(|writes| LossReport { writes, site: None, is_unverified: false })
                .collect(),
            next: ReportCursor { own: own.next, sites: since.and_then(|it| it.sites) },
            truncated: own.truncated,
        };
        if let Some(hub) = &self.ops.node.hub {
            let bytes_max = values.min(limits.body_bytes_max);
            page =
                self.fill_from_sites(hub.clone(), page, prefix.clone(), limit, bytes_max).await?;
        }
        let writes = page.items.iter().map(|report| &report.writes);
        let entries = writes.flat_map(|it| std::iter::once(&it.lost).chain(&it.winner));
        let text_bytes = entries.map(|entry| memory::envelope_bytes(entry.content_bytes())).sum();
        Ok(Reserved::new(page, text_bytes, permit))
    }

    async fn fill_from_sites(
        self,
        hub: Hub,
        mut page: ReportPage,
        prefix: Prefix,
        limit: usize,
        bytes_max: usize,
    ) -> Result<ReportPage, StorageError> {
        self.with_site_reports(move |store, index| {
            let mut bytes: usize = page.items.iter().map(|it| it.writes.content_bytes()).sum();
            for (at, found) in index.after(page.next.sites).filter(|it| prefix.covers(&it.1.key)) {
                bytes += found.bytes;
                if page.items.len() >= limit || (bytes > bytes_max && !page.items.is_empty()) {
                    break;
                }
                page.next.sites = Some(at);
                page.truncated |= index.has_more(found.site);
                let Some(writes) = found.load(store)? else { continue };
                let may_write =
                    hub.record(found.site).is_some_and(|it| it.scope.writes(&writes.key));
                // A strong write cannot lose a merge.
                let is_unverified = !may_write || writes.key.is_strong();
                page.items.push(LossReport {
                    writes,
                    site: Some(name_of(&hub, found.site)),
                    is_unverified,
                });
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
        let includes_own = site.is_none();
        let mut places = Vec::new();
        if let Some(hub) = self.ops.node.hub.clone() {
            let key = key.clone();
            let found = self.with_site_reports(move |_, index| {
                let is_meant = |number| site.as_ref().is_none_or(|it| *it == name_of(&hub, number));
                let all = index.after(None).map(|(_, report)| report);
                let found = all.filter(|it| it.uuid == uuid && it.key == key && is_meant(it.site));
                Ok(found.map(|report| report.place.clone()).collect())
            });
            places = found.await?;
        }
        let dismiss = Dismiss { key, uuid, includes_own, places };
        Ok(self.ops.commit(caller, dismiss, WriteOptions::default()).await??)
    }

    async fn with_site_reports<T: Send + 'static>(
        self,
        read: impl FnOnce(&Store, &SiteReports) -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, StorageError> {
        let mut index = Arc::clone(&self.ops.site_reports).lock_owned().await;
        self.ops
            .store()
            .blocking(move |store| index.update(store).and_then(|()| read(store, &index)))
            .await
    }
}

fn name_of(hub: &Hub, site: SiteNumber) -> String {
    // A report can reach this member before its site's record does.
    hub.name_of(site).unwrap_or_else(|| site.to_string())
}
