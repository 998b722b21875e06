//! Range reads for clients.

use std::ops::ControlFlow;

use bytes::Bytes;
use uuid::Uuid;

use super::changed::ChangedKeys;
use super::merkle::{self, RangeSums};
use crate::engine::ScanStep;
use crate::families::stored::{Body, Stored};
use crate::feed::Scope;
use crate::{Entry, Page, Shared, StorageError, Store, WriteError, checked_key};
use kvs_core::model::site::covers;
use kvs_core::model::{Header, Key, Prefix, Timestamp};
use kvs_core::proto::merkle::Sum;
use kvs_core::proto::wire;

/// After this many dead records in a row, a scan asks the Merkle tree where to continue.
const DEAD_RUN_MAX: usize = 32;

impl Shared {
    /// Visits the records from `from` up to `end` that are live at `now`, in key order and from
    /// one snapshot.
    ///
    /// Every list and prefix delete comes through here, so this is where internal keys are hidden,
    /// and a site's writes that wait outside its scope.
    pub(crate) fn visit_live(
        &self,
        end: Option<&[u8]>,
        from: &[u8],
        now: Timestamp,
        visit: impl FnMut(Key, Stored) -> ControlFlow<()>,
    ) -> Result<(), StorageError> {
        self.visit_live_with((from, end), now, false, visit)
    }

    /// Like [`Self::visit_live`]. `with_values`, it makes all small values inline.
    fn visit_live_with(
        &self,
        (from, end): merkle::KeyBounds<'_>,
        now: Timestamp,
        with_values: bool,
        mut visit: impl FnMut(Key, Stored) -> ControlFlow<()>,
    ) -> Result<(), StorageError> {
        let changed = self.scans.lock().register();
        // The Merkle tree counts a value as dead until the sweep notices that the clock has gone
        // back.
        let may_skip = !self.may_revive(now);
        let scope = self.sites.scope();
        let mut dead_run = 0;
        self.scan_with_values(from, end, |key, bytes, values| {
            if key.starts_with(b".kvs/") {
                return Ok(ScanStep::Seek(merkle::AFTER_INTERNAL.to_vec()));
            } else if Key::names_internal(key) {
                return Ok(ScanStep::Next);
            }
            let mut stored = Stored::decode_for(key, &Bytes::copy_from_slice(bytes))?;
            if !stored.is_live(now) {
                dead_run = (dead_run + 1) % DEAD_RUN_MAX;
                let skips = may_skip && dead_run == 0;
                return Ok(if skips { self.skip_dead(key, end, &changed) } else { ScanStep::Next });
            }
            dead_run = 0;
            let key = checked_key(key)?;
            if scope.as_ref().is_some_and(|scope| !scope.reads(&key)) {
                return Ok(ScanStep::Next);
            }
            if with_values {
                self.inline_small(&key, &mut stored, values)?;
            }
            Ok(if visit(key, stored).is_break() { ScanStep::Stop } else { ScanStep::Next })
        })
    }

    /// Finds the first place from `key` on where a scan's snapshot may have a live record.
    fn skip_dead(&self, key: &[u8], end: Option<&[u8]>, changed: &ChangedKeys) -> ScanStep {
        let tree = self.tree.read();
        let live = tree.merkle.seek(key, end, |sums| sums.live.count > 0);
        // Without this, a page could show only one half of a transaction.
        let changed = changed.first_from(key);
        let next = live.into_iter().chain(changed.as_ref().map(Key::as_bytes)).min();
        match next.filter(|next| end.is_none_or(|end| *next < end)) {
            Some(next) if next <= key => ScanStep::Next,
            Some(next) => ScanStep::Seek(next.to_vec()),
            None => ScanStep::Stop,
        }
    }
}

impl Store {
    /// Returns up to `limit` live entries under `prefix`. To get the next page, pass [`Page::next`]
    /// as `after`.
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
        let prefix = prefix.clone();
        let after = after.cloned();
        self.blocking(move |store| {
            store.scan_now(&prefix, after.as_ref(), limit, content_bytes_max)
        })
        .await
    }

    /// Passes the live entries in `scope` to `visit`, in key order and from one snapshot. Even
    /// `with_values`, they lack the large ones.
    ///
    /// # Errors
    /// Fails on a storage error or a corrupt record.
    pub async fn fold<T: Send + 'static>(
        &self,
        scope: Scope,
        with_values: bool,
        mut state: T,
        visit: impl Fn(&mut T, Key, Entry) -> ControlFlow<()> + Send + 'static,
    ) -> Result<T, StorageError> {
        let (from, end) = scope.bounds();
        self.blocking(move |store| {
            let shared = &store.shared;
            shared.visit_live_with(
                (&from, end.as_deref()),
                shared.now(),
                with_values,
                |key, stored: Stored| visit(&mut state, key, stored.into_entry()),
            )?;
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
    /// Returns `None` while storage is not writable, because expired values cannot be removed from
    /// the Merkle tree then.
    ///
    /// # Errors
    /// Fails on a storage error or a corrupt record.
    pub async fn range_tag(&self, prefix: &Prefix) -> Result<Option<Uuid>, StorageError> {
        if self.settle().await.is_err() {
            return Ok(None);
        }
        let from = prefix.first();
        let to = prefix.end();
        let mut sums = self.blocking(move |store| store.client_sums(&from, to.as_deref())).await?;
        // A site's scope can hide a value and show it again, without changing its record.
        if let Some(scope) = self
            .site()
            .scope()
            .filter(|scope| !scope.prefixes().any(|own| covers(own, prefix.as_str())))
        {
            sums.live.add(&self.shared.merkle_key.element(&wire::encode(&scope), &[0; 32]));
        }
        Ok(Some(merkle::tag_of(&sums.live)))
    }

    /// Returns what [`Self::range_tag`] gives for a range with exactly these live values.
    pub fn tag_of<'a>(&self, values: impl Iterator<Item = (&'a Key, &'a Header)>) -> Uuid {
        let mut sum = Sum::default();
        for (key, header) in values {
            sum.add(&self.shared.merkle_key.element(key.as_bytes(), &header.hash()));
        }
        merkle::tag_of(&sum)
    }

    /// Waits until the Merkle tree reflects every visible write and every expiry so far.
    async fn settle(&self) -> Result<(), WriteError> {
        // The empty job is a barrier: once it completes, all earlier commits have been published.
        self.run(None, |_| Ok(())).await?;
        while self.shared.is_due() {
            if !self.maintenance().sweep().await?.more {
                break;
            }
        }
        Ok(())
    }

    pub(crate) fn sums(&self, from: &[u8], to: Option<&[u8]>) -> Result<RangeSums, StorageError> {
        let tree = self.shared.tree.read();
        let engine = self.shared.engine.as_ref();
        tree.merkle.sum(from, to, &mut |from, to| merkle::leaf_sums(engine, &tree.key, from, to))
    }

    /// Sums the range of a prefix. The empty one leaves out the internal keys.
    fn client_sums(&self, from: &[u8], to: Option<&[u8]>) -> Result<RangeSums, StorageError> {
        if from.is_empty() && to.is_none() {
            return self.shared.tree.read().client_sums(self.shared.engine.as_ref());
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
        let successor = after.map(|key| [key.as_bytes(), &[0]].concat());
        let from = successor.unwrap_or_default().max(prefix.first());
        let mut found = Vec::new();
        let mut more = false;
        let mut size = 0;
        let visit = |key, stored: Stored| {
            size += stored.header.content.size();
            let is_full = content_bytes_max.is_some_and(|max| size > max as u64);
            more = found.len() >= limit || (is_full && !found.is_empty());
            if more {
                return ControlFlow::Break(());
            }
            found.push((key, stored));
            ControlFlow::Continue(())
        };
        let (now, with_values) = (self.shared.now(), content_bytes_max.is_some());
        self.shared.visit_live_with((&from, prefix.end().as_deref()), now, with_values, visit)?;

        // Large values need a second read and may have grown or expired since the scan, so the
        // size limit is applied again.
        let count = found.len();
        let mut size = 0;
        let mut page = Page { items: Vec::with_capacity(count), next: None };
        for (at, (key, Stored { header, body, .. })) in found.into_iter().enumerate() {
            let entry = match body {
                _ if content_bytes_max.is_none() => Some(Entry { header, body: None }),
                Body::Inline(body) => Some(Entry { header, body: Some(body) }),
                Body::Apart(_) => self.get_now(&key)?,
            };
            size += entry.as_ref().map_or(0, Entry::content_bytes);
            page.next = (more || at + 1 < count).then(|| key.clone());
            page.items.extend(entry.map(|entry| (key, entry)));
            if content_bytes_max.is_some_and(|max| size >= max) {
                break;
            }
        }
        Ok(page)
    }
}
