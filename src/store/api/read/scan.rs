//! Range reads for clients.

use std::ops::ControlFlow;
use std::sync::Arc;

use uuid::Uuid;

use crate::api::Store;
use crate::engine::{ScanStep, StorageError, ValueLookup};
use crate::format::merkle::leaf_sums;
use crate::format::{Body, KeyBounds, RangeSums, Stored};
use crate::shared::Caching;
use crate::state::tree;
use crate::types::{Entry, Page, Scope, StorageFault, WriteError};
use kvs_core::model::site::covers;
use kvs_core::model::{Header, Key, Prefix, SiteScope, TextPrefix};
use kvs_core::proto::merkle::{LEAF_RECORDS, Sum, Total as _};
use kvs_core::proto::wire;
use kvs_runtime::blocking;

/// Up to about this many records, hashing them all costs less than asking the Merkle tree for a tag.
const SMALL_RANGE_RECORDS: usize = 256;

/// The smallest key that a page of `prefix` can have.
pub(super) fn page_start(prefix: &Prefix, after: Option<&Key>) -> Vec<u8> {
    after.map_or_default(|key| [key.as_bytes(), &[0]].concat()).max(prefix.first())
}

impl Store {
    /// Returns up to `limit` live entries under `prefix`, from one snapshot. To get the next page,
    /// pass [`Page::next`] as `after`.
    ///
    /// Values are only included if `content_bytes_max` is set. The page then ends early when it
    /// reaches that size, although the first value is always allowed.
    ///
    /// # Errors
    /// Fails on a storage error or a corrupt record.
    pub async fn scan(
        &self,
        prefix: &Prefix,
        after: Option<&Key>,
        limit: usize,
        content_bytes_max: Option<usize>,
    ) -> Result<Page, StorageError> {
        // Changing threads would cost more than reading a short range.
        if self.is_small_range(prefix, limit)
            && let Some(page) =
                blocking::attempt(|| self.scan_now(prefix, after, limit, content_bytes_max))
        {
            return page;
        }
        let (prefix, after) = (prefix.clone(), after.cloned());
        self.blocking(move |store| {
            store.scan_now(&prefix, after.as_ref(), limit, content_bytes_max)
        })
        .await
    }

    /// Passes the live entries in `scope` to `visit`, in key order and from one snapshot.
    ///
    /// # Errors
    /// Fails on a storage error or a corrupt record.
    pub async fn fold<T: Send + 'static>(
        &self,
        scope: Scope,
        with_values: bool,
        state: T,
        visit: impl Fn(&mut T, Key, Entry) -> ControlFlow<()> + Send + 'static,
    ) -> Result<T, StorageError> {
        let room = with_values.then_some(|_: &T| usize::MAX);
        let visit =
            move |state: &mut T, key, entry| visit(state, key, entry).map_continue(|()| None);
        self.fold_parts(&[scope], room, state, visit).await
    }

    /// Like [`Self::fold`], for several `parts` that do not overlap. An entry only has its value if
    /// that fits into the `room` that the state has left, in bytes. `visit` may return a start of
    /// the entry's key, to skip the other keys that start with it.
    ///
    /// # Errors
    /// Fails on a storage error or a corrupt record.
    pub async fn fold_parts<T: Send + 'static>(
        &self,
        parts: &[Scope],
        room: Option<impl Fn(&T) -> usize + Send + 'static>,
        mut state: T,
        visit: impl Fn(&mut T, Key, Entry) -> ControlFlow<(), Option<TextPrefix>> + Send + 'static,
    ) -> Result<T, StorageError> {
        let mut parts: Vec<_> = parts.iter().map(Scope::bounds).collect();
        parts.sort();
        self.blocking(move |store| {
            let Some(((from, _), (_, end))) = parts.first().zip(parts.last()) else {
                return Ok(state);
            };
            let (shared, mut rest) = (&store.shared, parts.iter().peekable());
            let visit = |key: Key, stored: Stored, values: &ValueLookup<'_>| {
                let at = key.as_bytes();
                while rest.next_if(|(_, end)| end.as_deref().is_some_and(|it| it <= at)).is_some() {
                }
                if let Some((next, _)) = rest.peek().filter(|(from, _)| at < from.as_slice()) {
                    return Ok(ScanStep::Seek(next.clone()));
                }
                let size = stored.header.content.size();
                let fits = room.as_ref().is_some_and(|room| size <= room(&state) as u64);
                let body = fits.then(|| shared.scanned_value(&key, &stored, values)).transpose()?;
                Ok(match visit(&mut state, key, Entry { header: stored.header, body }) {
                    ControlFlow::Continue(None) => ScanStep::Next,
                    ControlFlow::Continue(Some(it)) => {
                        it.end().map_or(ScanStep::Stop, ScanStep::Seek)
                    }
                    ControlFlow::Break(()) => ScanStep::Stop,
                })
            };
            let caching = room.is_some().then_some(Caching::Fill);
            shared.visit_live_with((from, end.as_deref()), shared.now(), caching, visit)?;
            Ok(state)
        })
        .await
    }

    /// Counts the values in `scope` without going through them. One that has just expired may still
    /// be included.
    ///
    /// # Errors
    /// Fails on a storage error or a corrupt record.
    pub async fn count(&self, scope: Scope) -> Result<usize, StorageError> {
        let (from, end) = scope.bounds();
        let sums = self.blocking(move |store| store.client_sums(&from, end.as_deref())).await?;
        Ok(usize::try_from(sums.live.count).unwrap_or(usize::MAX))
    }

    /// Returns a tag that changes exactly when the live values under `prefix` change. Get the tag
    /// before reading the values. Only a few Merkle leaves are read from disk.
    ///
    /// Returns `None` if the writer has failed or hangs, since the Merkle tree may then be behind.
    ///
    /// # Errors
    /// Fails on a storage error or a corrupt record.
    pub async fn range_tag(&self, prefix: &Prefix) -> Result<Option<Uuid>, StorageError> {
        let range = (prefix.first(), prefix.end());
        let Some(mut sum) = self.live_sum(vec![range]).await? else { return Ok(None) };
        if let Some(scope) = self.scope_within(prefix) {
            sum.add(&self.shared.merkle_key.element(&wire::encode(&scope), &[0; 32]));
        }
        Ok(Some(tree::tag_of(&sum)))
    }

    /// Sums the live values in `ranges`. Returns `None` if the writer has failed or hangs.
    pub(super) async fn live_sum(
        &self,
        ranges: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    ) -> Result<Option<Sum>, StorageError> {
        let sum = async {
            for (from, to) in &ranges {
                self.await_current_tree((from, to.as_deref())).await.then_some(())?;
            }
            let sum = self.blocking(move |store| {
                let mut sums = RangeSums::default();
                for (from, to) in &ranges {
                    sums.add_all(&store.client_sums(from, to.as_deref())?);
                }
                Ok(sums.live)
            });
            Some(sum.await)
        };
        tokio::select! {
            biased;
            () = self.until_hanging() => Ok(None),
            sum = sum => sum.transpose(),
        }
    }

    /// Returns this site's scope if it lacks a part of `prefix`. The scope can then hide a value and
    /// show it again, without changing its record.
    fn scope_within(&self, prefix: &Prefix) -> Option<Arc<SiteScope>> {
        let scope = self.shared.sites.scope();
        scope.filter(|scope| !scope.prefixes().any(|own| covers(own, prefix.as_str())))
    }

    /// Guesses, without reading the disk, whether a page of `limit` entries holds all of `prefix`, and
    /// [`Self::tag_of`] is the cheapest way to its tag.
    pub fn is_small_range(&self, prefix: &Prefix, limit: usize) -> bool {
        let leaves_max = limit.min(SMALL_RANGE_RECORDS) / LEAF_RECORDS;
        let (from, to) = (prefix.first(), prefix.end());
        let is_small = |tree: &tree::Tree| {
            tree.merkle.boundaries(1, &from, to.as_deref(), leaves_max + 1) <= leaves_max
        };
        self.scope_within(prefix).is_none()
            && self.shared.tree.try_read().is_some_and(|tree| is_small(&tree))
    }

    /// Returns what [`Self::range_tag`] gives for a range with exactly these live values.
    pub fn tag_of<'a>(&self, values: impl Iterator<Item = (&'a Key, &'a Header)>) -> Uuid {
        let mut sum = Sum::default();
        for (key, header) in values {
            sum.add(&self.shared.merkle_key.element(key.as_bytes(), &header.hash()));
        }
        tree::tag_of(&sum)
    }

    /// Waits until the Merkle tree reflects every visible write to `range`, and every expiry so far.
    /// Returns `false` if the writer has failed.
    async fn await_current_tree(&self, range: KeyBounds<'_>) -> bool {
        // During a repair, the writer would not even reject the barrier.
        if !matches!(self.disk().fault(), None | Some(StorageFault::Low { .. })) {
            return false;
        }
        // A sweep stops being due while its keys still count as changing, so the order matters.
        if !self.shared.is_sweep_due() && !self.shared.scans.lock().is_changing(range) {
            return true;
        }
        let catch_up = async {
            // The empty job is a barrier: once it completes, all earlier commits have been published.
            self.run(None, |_| Ok(())).await?;
            while self.shared.is_sweep_due() && self.maintenance().sweep().await?.more {}
            Ok::<_, WriteError>(())
        };
        catch_up.await.is_ok()
    }

    pub(crate) fn sums(&self, from: &[u8], to: Option<&[u8]>) -> Result<RangeSums, StorageError> {
        let tree = self.shared.tree();
        let engine = self.shared.engine.as_ref();
        tree.merkle.sum(from, to, &mut |from, to| leaf_sums(engine, &tree.key, from, to))
    }

    /// Sums the range of a prefix. The empty one leaves out the internal keys.
    fn client_sums(&self, from: &[u8], to: Option<&[u8]>) -> Result<RangeSums, StorageError> {
        if from.is_empty() && to.is_none() {
            return self.shared.tree().client_sums(self.shared.engine.as_ref());
        }
        self.sums(from, to)
    }

    fn scan_now(
        &self,
        prefix: &Prefix,
        after: Option<&Key>,
        limit: usize,
        content_bytes_max: Option<usize>,
    ) -> Result<Page, StorageError> {
        let from = page_start(prefix, after);
        let mut page = Page { items: Vec::new(), next: None };
        let mut size = 0;
        let visit = |key, stored: Stored, values: &ValueLookup<'_>| {
            size += stored.header.content.size();
            let is_full = content_bytes_max.is_some_and(|max| size > max as u64);
            if page.items.len() >= limit || (is_full && !page.items.is_empty()) {
                page.next = page.items.last().map(|(key, _)| Key::clone(key));
                return Ok(ScanStep::Stop);
            }
            let entry = match (&stored.body, content_bytes_max) {
                // Sharing the value instead would allocate.
                (Body::Inline(_), Some(_)) => stored.into_entry(),
                (_, wanted) => {
                    let body = wanted.map(|_| self.shared.scanned_value(&key, &stored, values));
                    Entry { header: stored.header, body: body.transpose()? }
                }
            };
            page.items.push((key, entry));
            Ok(ScanStep::Next)
        };
        // However much an export reads, only its first page gets into the cache.
        let caching = if after.is_none() { Caching::Fill } else { Caching::Bypass };
        let (now, values) = (self.shared.now(), content_bytes_max.map(|_| caching));
        self.shared.visit_live_with((&from, prefix.end().as_deref()), now, values, visit)?;
        Ok(page)
    }
}
