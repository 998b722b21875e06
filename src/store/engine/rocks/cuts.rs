//! Divides the keys into parts of about the same size.

/// Smaller parts are not worth a thread.
const PART_BYTES_MIN: u64 = 1 << 20;
/// A split point may be off by 1/64 of the total size.
const MISS: u64 = 64;
/// The maximum length of a split key, which bounds the search.
const CUT_BYTES_MAX: usize = 64;

/// Implements [`Engine::cuts`](crate::engine::Engine::cuts) on top of the size estimate `bytes_before`.
pub(super) fn cuts(parts: usize, bytes_before: impl Fn(&[u8]) -> u64) -> Vec<Vec<u8>> {
    let all = bytes_before(&[u8::MAX]);
    let parts = u64::try_from(parts).unwrap_or(u64::MAX).min(all / PART_BYTES_MIN);
    let mut cuts: Vec<_> = (1..parts).map(|n| cut(all, all / parts * n, &bytes_before)).collect();
    // Size estimates are not necessarily monotonic.
    cuts.sort_unstable();
    cuts.dedup();
    cuts
}

/// Finds a key with about `wanted` bytes of data before it, by binary search on each key byte.
pub(super) fn cut(all: u64, wanted: u64, bytes_before: &impl Fn(&[u8]) -> u64) -> Vec<u8> {
    let mut cut = Vec::new();
    let bytes: Vec<u8> = (1..=u8::MAX).collect();
    while cut.len() < CUT_BYTES_MAX && wanted.saturating_sub(bytes_before(&cut)) > all / MISS {
        let fits = |next: &u8| bytes_before(&[&cut[..], &[*next]].concat()) <= wanted;
        let next = bytes.partition_point(fits);
        cut.push(u8::try_from(next).unwrap_or(u8::MAX));
    }
    cut
}
