//! What a sync session reads: the Merkle tree, and the records that may be sent.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::SyncSessions;
use crate::engine::{ScanStep, StorageError};
use crate::format::merkle::leaf_sums;
use crate::format::records::visit_headers;
use crate::format::{Body, Stored, checked_key};
use crate::shared::Caching;
use kvs_core::model::{Header, Key, Record, Timestamp};
use kvs_core::proto::merkle::{BlockSum, ShortId, Sum, TreePlace};
use kvs_core::proto::reconcile::{ListedRecord, Replica};

/// An unconfirmed record above the stored `high_water` may still be restamped, so it must not be
/// sent. This has to be an error, because the peer would interpret a missing record as a delete.
fn sendable(stored: Stored, high_water: Timestamp) -> Result<Header, StorageError> {
    if stored.may_be_restamped(high_water) {
        return Err(StorageError::Unconfirmed);
    }
    Ok(stored.header)
}

impl Replica for SyncSessions<'_> {
    type Error = StorageError;

    fn root(&self) -> Sum {
        self.store.shared.root.lock().sum
    }

    fn place(&self, key: &[u8]) -> TreePlace {
        self.store.shared.merkle_key.place(key)
    }

    fn height(&self) -> u8 {
        self.store.shared.tree().merkle.height()
    }

    fn boundaries(&self, level: u8, from: &[u8], to: Option<&[u8]>, most: usize) -> usize {
        self.store.shared.tree().merkle.boundaries(level, from, to, most)
    }

    fn sum(&self, from: &[u8], to: Option<&[u8]>) -> Result<Sum, StorageError> {
        Ok(self.store.sums(from, to)?.all)
    }

    fn subranges(
        &self,
        level: u8,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> Result<Vec<BlockSum>, StorageError> {
        let tree = self.store.shared.tree();
        let subranges = tree.merkle.subranges(level, from, to, &mut |from, to| {
            leaf_sums(self.store.shared.engine.as_ref(), &tree.key, from, to)
        })?;
        Ok(subranges.into_iter().map(|(start, sums)| (start, sums.all)).collect())
    }

    fn list(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut dyn FnMut(ListedRecord<'_>) -> ControlFlow<()>,
    ) -> Result<(), StorageError> {
        let element_key = &self.store.shared.merkle_key;
        visit_headers(self.store.shared.engine.as_ref(), from, to, |key, summary| {
            let id: ShortId = element_key.element(key, &summary.header.hash()).short();
            visit(ListedRecord { key, id, bytes: summary.header.content.size() })
        })
    }

    fn read_ahead(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        take: &mut dyn FnMut(Key, Record) -> bool,
    ) -> Result<Option<Vec<u8>>, StorageError> {
        let high_water = self.store.shared.causal_state.lock().stored.high_water;
        let mut rest = None;
        self.store.shared.scan_with_values(from, to, |at, bytes, values| {
            let mut stored = Stored::decode_for(at, &Bytes::copy_from_slice(bytes))?;
            let key = checked_key(at)?;
            self.store.shared.inline_small(&key, &mut stored, values, Caching::Bypass)?;
            if let Body::Inline(body) = stored.body.clone()
                && take(key, Record { header: sendable(stored, high_water)?, body })
            {
                return Ok(ScanStep::Next);
            }
            rest = Some(at.to_vec());
            Ok(ScanStep::Stop)
        })?;
        Ok(rest)
    }

    fn record(&self, key: &Key) -> Result<Option<Record>, StorageError> {
        let high_water = self.store.shared.causal_state.lock().stored.high_water;
        let Some((stored, body)) = self.store.shared.record_with_value(key)? else {
            return Ok(None);
        };
        Ok(Some(Record { header: sendable(stored, high_water)?, body }))
    }

    fn header_only(&self, key: &Key, bytes_min: u64) -> Result<Option<Header>, StorageError> {
        let high_water = self.store.shared.causal_state.lock().stored.high_water;
        let found = self.store.shared.stored(key)?;
        let large = found.filter(|s| s.header.content.size() >= bytes_min);
        large.map(|stored| sendable(stored, high_water)).transpose()
    }

    fn id(&self, key: &Key, header: &Header) -> ShortId {
        self.store.shared.merkle_key.element(key.as_bytes(), &header.hash()).short()
    }
}
