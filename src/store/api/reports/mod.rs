//! Lists and dismisses the reports of lost writes.

mod evict;
pub(crate) mod index;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use self::index::Indexer;
use super::{Maintenance, Store};
use crate::batch::WriteBatch;
use crate::engine::StorageError;
use crate::format::reports::place_of;
use crate::state::reports::{ReportIndex, Source};
use crate::types::{
    Causal, FeedPosition, Report, ReportPage, Reporter, RequestId, Write, WriteError,
};
use crate::write::resolve::{self, Dismissal, Resolution};
use kvs_core::model::{Key, NodeId, Prefix, SiteNumber};

/// How often to check for lost writes, and the pause after a warning about them.
const CHECK_EVERY: Duration = Duration::from_secs(1);
const WARN_EVERY: Duration = Duration::from_secs(60);

impl Store {
    /// The handle for reports of lost writes.
    pub fn reports(&self) -> Reports<'_> {
        Reports { store: self }
    }
}

/// The reports of acknowledged writes that have lost a merge: this node's own and, on a member,
/// those of the other nodes.
#[derive(Clone, Copy, Debug)]
pub struct Reports<'a> {
    pub(crate) store: &'a Store,
}

impl Reports<'_> {
    /// Returns up to `limit` reports for the key `prefix` and those under it, starting after `since`.
    /// A position from another process starts at the oldest report.
    ///
    /// The page ends early once its values reach `content_bytes_max`, but it is only empty if there
    /// are no more reports.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub async fn page(
        self,
        prefix: &Prefix,
        since: Option<FeedPosition>,
        limit: usize,
        content_bytes_max: usize,
    ) -> Result<ReportPage, StorageError> {
        let is_migrated = self.store.maintenance().migrate().await.is_ok();
        // A reader can see a winner before the index can see the report in the same commit.
        let home = index::home(self.store);
        if self.store.shared.scans.lock().is_changing((&home.start, Some(&home.end))) {
            self.store.feed().position_after_barrier().await;
        }
        let prefix = prefix.clone();
        let page = self.with_index(move |mut it| {
            it.update_members()?;
            it.update_sites()?;
            it.page(&prefix, since, (limit, content_bytes_max))
        });
        page.await.map(|page| ReportPage { truncated: page.truncated || !is_migrated, ..page })
    }

    /// Returns this node's report `number` of the write `uuid` of `key`, unless it is gone.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub async fn get(
        self,
        number: u64,
        key: &Key,
        uuid: Uuid,
    ) -> Result<Option<Report>, StorageError> {
        let place = place_of(self.store.shared.settings.site, number, key, uuid);
        let key = key.clone();
        let job = self.store.blocking(move |store| {
            let found = match load(store, &Source::Record(place))? {
                None => load(store, &Source::LetGo(number))?,
                found => found,
            };
            let found = found.map(|(report, _)| report);
            Ok(found.filter(|it| it.key == key && it.lost.header.version.uuid == uuid))
        });
        job.await
    }

    /// Counts the reports of this node and of each other member.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub async fn count_by_member(self) -> Result<BTreeMap<NodeId, u32>, StorageError> {
        let job = self.with_index(|mut it| {
            it.update_members()?;
            let mut counts = BTreeMap::new();
            for (_, report) in it.index.after(0) {
                let id = match report.by {
                    Reporter::Own => it.store.identity().node,
                    Reporter::Member(id, _) => id,
                    Reporter::Site(_) => continue,
                };
                *counts.entry(id).or_default() += 1;
            }
            Ok(counts)
        });
        job.await
    }

    /// Counts the reports that do not replicate.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub async fn count_local(self) -> Result<usize, StorageError> {
        let job = self.with_index(|mut it| {
            it.update_let_go()?;
            Ok(it.index.let_go.len())
        });
        job.await
    }

    /// Returns the sites that have reported the write `uuid` of `key`, each with the report's place.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub async fn of_sites(
        self,
        key: &Key,
        uuid: Uuid,
    ) -> Result<Vec<(SiteNumber, Key)>, StorageError> {
        let key = key.clone();
        let job = self.with_index(move |mut it| {
            it.update_sites()?;
            let found =
                it.index.of_write(&key, uuid).filter_map(|(_, report)| match report.source {
                    Source::Record(ref place) => Some((report.by.site()?, place.clone())),
                    Source::LetGo(_) => None,
                });
            Ok(found.collect())
        });
        job.await
    }

    /// Removes the reports of a lost write. Returns how many were removed.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn dismiss(self, reports: Dismissal) -> Result<u64, WriteError> {
        self.remove("dismiss", reports, resolve::dismiss).await
    }

    /// Applies `write` and removes the reports in one commit, unless they are gone.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub async fn resolve(self, reports: Dismissal, write: Write) -> Result<Resolution, WriteError> {
        if write.key.is_strong() {
            return Err(WriteError::StrongKey);
        }
        let id = RequestId::of_write(&write).map(|id| id.retried(self.store.is_retry));
        self.remove(write.kind(), reports, move |batch, reports, own| {
            resolve::resolve(batch, (reports, own), &write, id.as_ref())
        })
        .await
    }

    /// Runs `work` in the writer, with those of this node's reports that the writer cannot find itself.
    async fn remove<T: Send + 'static>(
        self,
        kind: &'static str,
        reports: Dismissal,
        work: impl FnOnce(&mut WriteBatch<'_>, &Dismissal, &[Source]) -> Result<T, WriteError>
        + Send
        + 'static,
    ) -> Result<T, WriteError> {
        self.store.maintenance().migrate().await?;
        let (key, uuid) = (reports.key.clone(), reports.uuid);
        let own = self.with_index(move |mut it| {
            let is_site = it.store.shared.is_site();
            if is_site { it.update_members() } else { it.update_let_go() }?;
            let all = it.index.of_write(&key, uuid).map(|(at, report)| (at, report.source.clone()));
            Ok(all.filter(|(_, source)| is_site || matches!(source, Source::LetGo(_))).collect())
        });
        let own: Vec<_> = if reports.includes_own { own.await? } else { Vec::new() };
        let sources: Vec<_> = own.iter().map(|(_, source)| source.clone()).collect();
        let done = self.store.run(Some(kind), move |batch| work(batch, &reports, &sources)).await?;
        // The feed tells the index only about records. If this fails, the next listing catches up.
        for (_, source) in own {
            let Source::LetGo(number) = source else { continue };
            let _ = self.with_index(move |mut it| it.forget_if_gone(number)).await;
        }
        Ok(done)
    }

    async fn with_index<T: Send + 'static>(
        self,
        work: impl FnOnce(Indexer<'_>) -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, StorageError> {
        let shared = &self.store.shared;
        let mut index = Arc::clone(&shared.report_index).lock_owned().await;
        // A reopening can lose commits, and so use a report's number again.
        let reopenings = Some(shared.reopenings.load(Ordering::SeqCst));
        if index.reopenings != reopenings {
            *index = ReportIndex::default();
            index.reopenings = reopenings;
            index.epoch = u64::from_le_bytes(shared.clock.random());
            if shared.cached_meta().reports.has_evicted {
                index.add_gap();
            }
        }
        self.store.blocking(move |store| work(Indexer { store, index: &mut index })).await
    }
}

impl Indexer<'_> {
    /// See [`Reports::page`].
    pub(crate) fn page(
        &mut self,
        prefix: &Prefix,
        since: Option<FeedPosition>,
        (limit, bytes_max): (usize, usize),
    ) -> Result<ReportPage, StorageError> {
        let since =
            since.filter(|since| since.epoch == self.index.epoch).map_or(0, |it| it.position);
        let next = FeedPosition { epoch: self.index.epoch, position: self.index.last };
        let mut page = ReportPage { items: Vec::new(), next, truncated: since < self.index.gap };
        let (mut bytes, mut gone) = (0, Vec::new());
        for (position, found) in
            self.index.after(since).filter(|it| prefix.names_or_covers(&it.1.key))
        {
            let is_full = bytes + found.page_bytes > bytes_max && !page.items.is_empty();
            if page.items.len() >= limit || is_full {
                page.next.position = position - 1;
                break;
            }
            page.truncated |= self.index.has_more(&found.by);
            match (load(self.store, &found.source)?, &found.source) {
                // The reader's rights and memory are for what the index has.
                (Some((report, size)), _)
                    if report.key == found.key && size <= found.stored_bytes =>
                {
                    bytes += found.page_bytes;
                    page.items.push(report);
                }
                (_, Source::LetGo(number)) => gone.push(*number),
                (_, Source::Record(_)) => {}
            }
        }
        // Some may have been dropped since the update.
        self.update_let_go()?;
        page.truncated |= since < self.index.gap;
        gone.into_iter().try_for_each(|number| self.forget_if_gone(number))?;
        Ok(page)
    }

    fn forget_if_gone(&mut self, number: u64) -> Result<(), StorageError> {
        if let Some(&position) = self.index.let_go.get(&number)
            && index::read(self.store, &Source::LetGo(number))?.is_none()
        {
            self.index.remove(position);
        }
        Ok(())
    }
}

/// Like [`index::read`], with the winner's value.
fn load(store: &Store, source: &Source) -> Result<Option<(Report, usize)>, StorageError> {
    let Some((mut report, bytes)) = index::read(store, source)? else { return Ok(None) };
    if let Some(winner) = &mut report.winner {
        winner.body = store.shared.winning_value(&report.key, &winner.header)?;
    }
    Ok(Some((report, bytes)))
}

impl Maintenance {
    /// Warns about lost writes, at most once a minute, until `stop` is cancelled.
    pub async fn log_lost_writes(self, stop: CancellationToken) {
        // This also exports the counters at zero. Otherwise Prometheus would miss their first
        // increase.
        let [concurrent, unknown, _] =
            [Causal::Concurrent, Causal::Unknown, Causal::LetGo].map(|causal| {
                self.store
                    .shared
                    .metrics
                    .superseded
                    .get_or_create_owned(&[("causal", causal.name())])
            });
        let mut logged = 0;
        while stop.run_until_cancelled(self.store.shared.clock.tick(CHECK_EVERY)).await.is_some() {
            let writes = concurrent.get() + unknown.get() - logged;
            if writes > 0 {
                tracing::warn!(writes, "acknowledged writes lost a merge; see `kvs superseded`");
                stop.run_until_cancelled(tokio::time::sleep(WARN_EVERY)).await;
            }
            logged += writes;
        }
    }
}
