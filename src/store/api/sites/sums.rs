//! The sums that a site and its hub compare.
//!
//! A site must not learn the hash key of the members' Merkle tree, so these *public* sums use a
//! hash key that is not secret. There is no second tree for them. They are computed on demand along
//! the node's own Merkle tree, and cached under that tree's sums. Equal sums mean equal records, so
//! the cache is never stale, and a write costs nothing until a site asks.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::SharedRanges;
use crate::engine::StorageError;
use crate::format::records::visit_headers;
use crate::state::PublicSums;
use kvs_core::model::site::KeyRange;
use kvs_core::proto::merkle::{Sum, Total as _};
use kvs_core::proto::reconcile::Replica;

/// Up to this many records are read instead of divided further.
const SCANNED_MAX: u64 = 256;
/// Smaller sums are cheap to compute again, and would crowd out the others.
const CACHED_RECORDS_MIN: u64 = 32;
/// A range is split at the highest level that has this many boundaries in it.
const BOUNDARIES_MIN: usize = 4;

impl SharedRanges<'_> {
    /// Returns a hash of the records in `range` that is the same on every node. May block.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn public_fingerprint(self, range: &KeyRange) -> Result<[u8; 16], StorageError> {
        let own = self.store.sessions().sum(&range.start, Some(&range.end))?;
        let (_, public) = self.own_and_public_sums(range, own)?;
        Ok(public.fingerprint().first_chunk().copied().unwrap_or_default())
    }

    /// Returns the own and the public sum of a range whose own sum was `known` a moment ago. Both
    /// describe the same records, even if some are written meanwhile.
    fn own_and_public_sums(self, range: &KeyRange, known: Sum) -> Result<(Sum, Sum), StorageError> {
        let sums = self.store.shared.sites.public_sums.get_or_init(PublicSums::new);
        let mut own = Sum::default();
        let mut public = Sum::default();
        if known.count == 0 {
            return Ok((own, public));
        }
        if let Some(public) = sums.cache.get(&known.low()) {
            return Ok((known, public));
        }
        let parts = if known.count > SCANNED_MAX { self.split(range)? } else { Vec::new() };
        if parts.len() > 1 {
            for (part, known) in parts {
                let (own_part, public_part) = self.own_and_public_sums(&part, known)?;
                own.add_all(&own_part);
                public.add_all(&public_part);
            }
        } else {
            visit_headers(
                self.store.shared.engine.as_ref(),
                &range.start,
                Some(&range.end),
                |key, it| {
                    let hash = it.header.hash();
                    own.add(&self.store.shared.merkle_key.element(key, &hash));
                    public.add(&sums.key.element(key, &hash));
                    ControlFlow::Continue(())
                },
            )?;
        }
        if own.count >= CACHED_RECORDS_MIN {
            sums.cache.insert(own.low(), public);
        }
        Ok((own, public))
    }

    /// Divides a range into blocks of this node's Merkle tree. A member must not show these to a
    /// site, which could then choose keys that unbalance the tree. May block.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn split(self, range: &KeyRange) -> Result<Vec<(KeyRange, Sum)>, StorageError> {
        let from = &*range.start;
        let to = Some(&*range.end);
        let has_enough = |level: &u8| {
            self.store.sessions().boundaries(*level, from, to, BOUNDARIES_MIN) == BOUNDARIES_MIN
        };
        let level = (1..=self.store.sessions().height()).rfind(has_enough).unwrap_or(1);
        let mut end = range.end.clone();
        let mut parts = Vec::new();
        for (start, sum) in self.store.sessions().subranges(level, from, to)?.into_iter().rev() {
            let start = Bytes::from(start);
            parts.push((start.clone()..std::mem::replace(&mut end, start), sum));
        }
        Ok(parts)
    }
}
