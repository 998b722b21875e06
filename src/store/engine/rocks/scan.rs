//! Reads ranges, and finds where to cut a family for readers side by side.

use std::ops::ControlFlow;

use rocksdb::{DBAccess, DBRawIteratorWithThreadMode, Range};

use super::{Database, EngineError, Family, Visit, failed};

/// Visits the entries from `from` on.
pub(super) fn visit_all<D: DBAccess>(
    mut entries: DBRawIteratorWithThreadMode<'_, D>,
    from: &[u8],
    visit: &mut Visit<'_>,
) -> Result<(), EngineError> {
    entries.seek(from);
    while let Some((key, value)) = entries.item() {
        if visit(key, value) == ControlFlow::Break(()) {
            return Ok(());
        }
        entries.next();
    }
    entries.status().map_err(|error| failed(&error))
}

impl Database {
    /// What the entries of a family before `to` take on the disk, about.
    pub(super) fn bytes_before(&self, family: Family, to: &[u8]) -> u64 {
        let family = self.family(family);
        let range = [Range::new(&[], to)];
        let sizes = match self {
            Self::Open(database) => database.get_approximate_sizes_cf(family, &range),
            Self::ReadOnly(database) => database.get_approximate_sizes_cf(family, &range),
        };
        sizes.iter().sum()
    }
}

/// What is smaller is not worth cutting.
const PART_BYTES_MIN: u64 = 1 << 20;
/// A cut may be off by this part of all.
const MISS: u64 = 64;
/// No cut is longer: deeper in, the keys of a part are alike.
const CUT_BYTES_MAX: usize = 64;

/// See [`super::Engine::cuts`]; `bytes_before` tells what lies before a key.
pub(super) fn cuts(parts: usize, bytes_before: impl Fn(&[u8]) -> u64) -> Vec<Vec<u8>> {
    let all = bytes_before(&[u8::MAX]);
    let parts = u64::try_from(parts).unwrap_or(u64::MAX).min(all / PART_BYTES_MIN);
    let mut cuts: Vec<_> = (1..parts).map(|n| cut(all, all / parts * n, &bytes_before)).collect();
    // sizes are estimates, and need not grow from key to key
    cuts.sort_unstable();
    cuts.dedup();
    cuts
}

/// A key with about `wanted` bytes before it, found byte by byte.
fn cut(all: u64, wanted: u64, bytes_before: &impl Fn(&[u8]) -> u64) -> Vec<u8> {
    let mut cut = Vec::new();
    let bytes: Vec<u8> = (1..=u8::MAX).collect();
    while cut.len() < CUT_BYTES_MAX && wanted.saturating_sub(bytes_before(&cut)) > all / MISS {
        let fits = |next: &u8| bytes_before(&[&cut[..], &[*next]].concat()) <= wanted;
        let next = bytes.partition_point(fits);
        cut.push(u8::try_from(next).unwrap_or(u8::MAX));
    }
    cut
}
