//! Range reads for clients.

use std::ops::ControlFlow;
use std::sync::atomic::Ordering::SeqCst;

use bytes::Bytes;
use uuid::Uuid;

use super::merkle::{self, RangeSums};
use crate::families::stored::{Body, Stored};
use crate::feed::Scope;
use crate::{Entry, Page, Shared, StorageError, Store, WriteError, checked_key};
use kvs_core::model::site::covers;
use kvs_core::model::{Header, Key, Prefix, Timestamp};
use kvs_core::proto::merkle::Sum;
use kvs_core::proto::wire;

/// After this many dead records in a row, a scan asks the Merkle tree where to continue.
const DEAD_RUN_MAX: usize = 128;

#[derive(Clone, Copy)]
struct ScanOptions {
    /// Whether the scan may leave its snapshot to skip dead records.
    may_skip: bool,
    /// Whether to make all small values inline.
    with_values: bool,
}

impl Shared {
    /// Visits the records from `from` up to `end` that are live at `now`, in key order.
    /// After a long run of dead records, it continues in a newer snapshot.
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
        let options = ScanOptions { may_skip: true, with_values: false };
        self.visit_live_with((from, end), now, options, visit).map(drop)
    }

    /// Like [`Self::visit_live`], and returns whether it has left the first snapshot.
    fn visit_live_with(
        &self,
        (from, end): merkle::KeyBounds<'_>,
        now: Timestamp,
        ScanOptions { may_skip, with_values }: ScanOptions,
        mut visit: impl FnMut(Key, Stored) -> ControlFlow<()>,
    ) -> Result<bool, StorageError> {
        // The Merkle tree counts a value as dead until the sweep notices that the clock has gone
        // back.
        let may_skip = may_skip && !self.may_revive(now);
        let scope = self.sites.scope();
        let mut has_skipped = false;
        let mut next = Some(from.to_vec());
        while let Some(from) = next.take() {
            let mut dead_run = 0;
            let mut stopped_at = None;
            self.scan_with_values(&from, end, |key, bytes, values| {
                if may_skip && dead_run == DEAD_RUN_MAX {
                    stopped_at = Some(key.to_vec());
                    return Ok(ControlFlow::Break(()));
                }
                if Key::names_internal(key) {
                    dead_run += 1;
                    return Ok(ControlFlow::Continue(()));
                }
                let mut stored = Stored::decode_for(key, &Bytes::copy_from_slice(bytes))?;
                let key = checked_key(key)?;
                if !stored.is_live(now) {
                    dead_run += 1;
                    return Ok(ControlFlow::Continue(()));
                }
                dead_run = 0;
                if scope.as_ref().is_some_and(|scope| !scope.reads(&key)) {
                    return Ok(ControlFlow::Continue(()));
                }
                if with_values {
                    self.inline_small(&key, &mut stored, values)?;
                }
                Ok(visit(key, stored))
            })?;
            if let Some(mut key) = stopped_at {
                if key.starts_with(b".kvs/") {
                    key = merkle::AFTER_INTERNAL.to_vec();
                }
                if end.is_some_and(|end| end <= key.as_slice()) {
                    break;
                }
                let tree = self.tree.read();
                let found = tree.merkle.seek(&key, end, |sums| sums.live.count > 0);
                next = found.map(<[u8]>::to_vec);
                has_skipped = true;
            }
        }
        Ok(has_skipped)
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
                ScanOptions { may_skip: false, with_values },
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
        // A page must not show half of a transaction, so skipping dead records only counts if
        // nothing was committed in the meantime.
        let published = self.shared.commits_published.load(SeqCst);
        let is_unchanged = || self.shared.commits_begun.load(SeqCst) == published;
        loop {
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
            let now = self.shared.now();
            let has_skipped = self.shared.visit_live_with(
                (&from, prefix.end().as_deref()),
                now,
                ScanOptions { may_skip: is_unchanged(), with_values: content_bytes_max.is_some() },
                visit,
            )?;
            if !has_skipped || is_unchanged() {
                break;
            }
            found.clear();
            more = false;
        }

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
