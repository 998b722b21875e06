//! Blocking reads of records and ranges, through the caches.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::Shared;
use crate::engine::{Family, ScanStep, StorageError, ValueLookup, require_wait};
use crate::format::values::blob_key;
use crate::format::{Body, KeyBounds, Stored, checked_key, missing_value};
use crate::state::{ChangedKeys, tree};
use kvs_core::model::{Key, Timestamp};
use kvs_runtime::blocking;

/// After this many dead records in a row, a scan asks the Merkle tree where to continue.
const DEAD_RUN_MAX: usize = 32;
/// A scan on a worker thread gives up once it has read this much, so that other tasks can run.
const ATTEMPT_BYTES_MAX: u64 = 256 << 10;

/// Whether a value that had to be read from the engine is cached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Caching {
    Fill,
    /// For reads that go through much data once, and would only evict what is in use.
    Bypass,
}

impl Shared {
    pub(crate) fn stored(&self, key: &Key) -> Result<Option<Stored>, StorageError> {
        self.recent
            .get_or_read(key, || self.engine.get(Family::Records, key.as_bytes()))?
            .map(|bytes| Stored::decode_for(key.as_bytes(), &bytes))
            .transpose()
    }

    pub(crate) fn live_record(&self, key: &Key) -> Result<Option<Stored>, StorageError> {
        Ok(self.stored(key)?.filter(|stored| stored.is_live(self.now())))
    }

    /// Calls [`Self::inline_small`] for a single record.
    pub(crate) fn with_small_value(
        &self,
        key: &Key,
        mut stored: Stored,
    ) -> Result<Stored, StorageError> {
        let values = |at: &[u8]| self.engine.get(Family::Values, at);
        self.inline_small(key, &mut stored, &values, Caching::Fill)?;
        Ok(stored)
    }

    /// Moves a small value into its record, if it is cached or among the `values`.
    pub(crate) fn inline_small(
        &self,
        key: &Key,
        stored: &mut Stored,
        values: &ValueLookup<'_>,
        caching: Caching,
    ) -> Result<(), StorageError> {
        let Stored { header, body, .. } = stored;
        let Body::Apart(name) = body else { return Ok(()) };
        if !self.settings.is_small(header) {
            return Ok(());
        }
        if let Some(cached) = self.recent.value(key, &header.content) {
            *body = Body::Inline(cached);
        } else if let Some(value) = values(&blob_key(key, name))? {
            if caching == Caching::Fill {
                self.recent.insert_value(key, &header.content, &value);
            }
            *body = Body::Inline(value);
        }
        Ok(())
    }

    /// Scans the encoded records in `[from, to)` until `visit` stops or fails.
    pub(crate) fn scan_with_values(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], &[u8], &ValueLookup<'_>) -> Result<ScanStep, StorageError>,
    ) -> Result<(), StorageError> {
        let mut last = Ok(ScanStep::Next);
        self.engine.scan_with_values(from, to, &mut |key, bytes, values| {
            last = visit(key, bytes, values);
            last.clone().unwrap_or(ScanStep::Stop)
        })?;
        last.map(drop)
    }

    /// Returns the record of `key` together with its value.
    pub(crate) fn record_with_value(
        &self,
        key: &Key,
    ) -> Result<Option<(Stored, Bytes)>, StorageError> {
        let mut found = self.stored(key)?;
        while let Some(stored) = found {
            if let Some(body) = self.value(key, &stored)? {
                return Ok(Some((stored, body)));
            }
            // Either the record changed between the two reads, or its value is lost.
            found = self.stored(key)?;
            if found.as_ref().is_some_and(|now| *now == stored) {
                return Err(missing_value(key));
            }
        }
        Ok(None)
    }

    /// Returns the value of `stored`, or `None` if it has since been dropped.
    pub(crate) fn value(&self, key: &Key, stored: &Stored) -> Result<Option<Bytes>, StorageError> {
        self.value_among(key, stored, &|at| self.engine.get(Family::Values, at))
    }

    /// Returns the value of a record that a scan has found, from the `values` of its snapshot.
    pub(crate) fn scanned_value(
        &self,
        key: &Key,
        stored: &Stored,
        values: &ValueLookup<'_>,
    ) -> Result<Bytes, StorageError> {
        self.value_among(key, stored, values)?.ok_or_else(|| missing_value(key))
    }

    fn value_among(
        &self,
        key: &Key,
        stored: &Stored,
        values: &ValueLookup<'_>,
    ) -> Result<Option<Bytes>, StorageError> {
        match &stored.body {
            Body::Inline(body) => Ok(Some(body.clone())),
            Body::Apart(name) => {
                let content = &stored.header.content;
                if !self.settings.is_small(&stored.header) {
                    // Even from memory, copying it could hold up a worker thread.
                    require_wait()?;
                } else if let Some(cached) = self.recent.value(key, content) {
                    return Ok(Some(cached));
                }
                self.large_reads.run(content.size(), || values(&blob_key(key, name)))
            }
        }
    }

    /// Like [`Self::record_with_value`], but only for a live value.
    pub(crate) fn live_with_value(
        &self,
        key: &Key,
    ) -> Result<Option<(Stored, Bytes)>, StorageError> {
        Ok(self.record_with_value(key)?.filter(|(stored, _)| stored.is_live(self.now())))
    }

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
        mut visit: impl FnMut(Key, Stored) -> ControlFlow<()>,
    ) -> Result<(), StorageError> {
        self.visit_live_with((from, end), now, None, |key, stored, _| {
            Ok(if visit(key, stored).is_break() { ScanStep::Stop } else { ScanStep::Next })
        })
    }

    /// Like [`Self::visit_live`], for a visitor that seeks or calls [`Self::scanned_value`]. With
    /// `values`, it makes all small values inline.
    ///
    /// A page must come from one call, or it could show half of a transaction.
    pub(crate) fn visit_live_with(
        &self,
        (from, end): KeyBounds<'_>,
        now: Timestamp,
        values: Option<Caching>,
        mut visit: impl FnMut(Key, Stored, &ValueLookup<'_>) -> Result<ScanStep, StorageError>,
    ) -> Result<(), StorageError> {
        let changed = self.scans.lock().register();
        // The Merkle tree counts a value as dead until the sweep notices that the clock has gone
        // back.
        let may_skip = !self.may_revive(now);
        let scope = self.sites.scope();
        let (mut dead_run, mut bytes_read) = (0, 0);
        self.scan_with_values(from, end, |key, bytes, lookup| {
            if key.starts_with(b".kvs/") {
                return Ok(ScanStep::Seek(tree::AFTER_INTERNAL.to_vec()));
            } else if Key::names_internal(key) {
                return Ok(ScanStep::Next);
            }
            let mut stored = Stored::decode_scanned(key, bytes)?;
            bytes_read += (key.len() + bytes.len()) as u64;
            if values.is_some() && matches!(stored.body, Body::Apart(_)) {
                bytes_read += stored.header.content.size();
            }
            if bytes_read > ATTEMPT_BYTES_MAX {
                require_wait()?;
            }
            if !stored.is_live(now) {
                dead_run = (dead_run + 1) % DEAD_RUN_MAX;
                // A worker thread may not wait for the Merkle tree's lock.
                let skips = may_skip && dead_run == 0 && blocking::may_wait();
                return Ok(if skips { self.skip_dead(key, end, &changed) } else { ScanStep::Next });
            }
            dead_run = 0;
            let key = checked_key(key)?;
            if scope.as_ref().is_some_and(|scope| !scope.reads(&key)) {
                return Ok(ScanStep::Next);
            }
            if let Some(caching) = values {
                self.inline_small(&key, &mut stored, lookup, caching)?;
            }
            visit(key, stored, lookup)
        })
    }

    /// Finds the first place from `key` on where a scan's snapshot may have a live record.
    fn skip_dead(&self, key: &[u8], end: Option<&[u8]>, changed: &ChangedKeys) -> ScanStep {
        let tree = self.tree();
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
