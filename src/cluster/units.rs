//! What may be pushed of a transaction. Members and hubs push its records only with their whole
//! *unit*, and leave them to a sync session otherwise.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use kvs_core::model::Header;
use kvs_core::proto::site::Offer;
use kvs_store::feed::FeedEntry;

/// A sync session gives up on whole transactions when it has failed this often in a row, for this long.
const FAILURES_MAX: u32 = 3;
const PATIENCE: Duration = Duration::from_secs(60);
/// The largest value that the last step of a session sends from its snapshot. It fits a site's frame.
pub(crate) const SNAPSHOT_VALUE_BYTES_MAX: u64 = 512 << 10;

/// Writes that have to be pushed in one frame or offer.
pub(crate) type Unit = Vec<Arc<FeedEntry>>;

pub(crate) enum Change {
    /// It is not a write of a transaction.
    Single(Arc<FeedEntry>),
    Unit(Unit),
    /// A write of a transaction whose other writes are not at hand.
    Part(Arc<FeedEntry>),
}

/// Groups the entries of the feed into units.
#[derive(Default)]
pub(crate) struct Grouper {
    /// The positions of the last unit.
    last: Option<RangeInclusive<u64>>,
}

impl Grouper {
    /// Returns `None` for an entry whose unit has been returned already.
    pub(crate) fn group(&mut self, entry: Arc<FeedEntry>) -> Option<Change> {
        if !entry.is_write() {
            return Some(Change::Single(entry));
        }
        if self.last.as_ref().is_some_and(|last| last.contains(&entry.position)) {
            return None;
        }
        Some(match &entry.rest_of_unit {
            Some(rest) => {
                self.last = Some(entry.position..=rest.last().unwrap_or(&entry).position);
                Change::Unit(std::iter::once(&entry).chain(rest).cloned().collect())
            }
            None if entry.header.is_in_txn() => Change::Part(entry),
            None => Change::Single(entry),
        })
    }
}

/// Whether a key's `current` record may be pushed in place of the one that was `written`. That of a
/// later transaction would arrive without its other writes.
pub(crate) fn may_stand_in(current: &Header, written: &Header) -> bool {
    current == written || !current.is_in_txn()
}

/// The failed attempts to store a session's transactions whole, and the time of the first.
#[derive(Clone, Copy, Default)]
pub(crate) struct Failures(Option<(u32, Instant)>);

impl Failures {
    pub(crate) fn add(&mut self, now: Instant) {
        let (count, _) = self.0.get_or_insert((0, now));
        *count = count.saturating_add(1);
    }

    pub(crate) fn count(self) -> u32 {
        self.0.map_or(0, |(count, _)| count)
    }

    /// Whether it is time to store them in pieces, or they might never be stored.
    pub(crate) fn are_too_many(self, now: Instant) -> bool {
        self.0.is_some_and(|(count, since)| count >= FAILURES_MAX && now - since >= PATIENCE)
    }
}

/// Takes the first offer, and as many more as fit in `bytes_max`.
pub(crate) fn take_frame(
    offers: &mut std::vec::IntoIter<Offer>,
    bytes_max: usize,
) -> Option<Vec<Offer>> {
    let first = offers.next()?;
    let mut bytes = first.size();
    let fits = |offer: &&Offer| {
        bytes += offer.size();
        bytes <= bytes_max
    };
    let more = offers.as_slice().iter().take_while(fits).count();
    Some(std::iter::once(first).chain(offers.take(more)).collect())
}
