//! The units that sites are sending in several frames. They outlast a connection and a restart of the
//! site, so that brief contacts add up.
//!
//! Nothing here decides what is stored: a unit is only committed if its hash is the site's.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::replication::try_acquire;
use crate::site::chunks::IncomingValue;
use kvs_core::model::{Dot, Key, SiteNumber};
use kvs_core::proto::context::CausalContext;
use kvs_core::proto::site::{Chunk, Offer, Progress, SiteClaim, Slot, Subjects};
use kvs_core::proto::unit::PIECE_BYTES_MAX;

/// The memory for the units of all sites.
const BUDGET_BYTES: usize = 256 << 20;
/// A unit up to this size needs no reservation, so a few slow sites cannot hold it up.
const UNBUDGETED_BYTES_MAX: usize = 64 << 10;
/// When memory is short, a unit that has not grown for this long makes room.
const IDLE_MAX: Duration = Duration::from_secs(20);

pub(super) type Place = (SiteNumber, Slot);

pub(super) struct Stagings {
    units: Mutex<BTreeMap<Place, Staging>>,
    budget: Arc<Semaphore>,
}

/// What has arrived of one unit.
pub(super) struct Staging {
    records: BTreeMap<Key, Staged>,
    value: IncomingValue,
    /// The size of `records`, and what that and `value` may grow to.
    bytes: usize,
    bytes_max: usize,
    grown_at: Instant,
    permit: OwnedSemaphorePermit,
}

struct Staged {
    offer: Offer,
    subject: Option<SiteClaim>,
}

impl Staged {
    fn size(&self) -> usize {
        self.offer.size() + self.subject.as_ref().map_or(0, |it| it.as_str().len())
    }
}

impl Default for Stagings {
    fn default() -> Self {
        Self { units: Mutex::default(), budget: Arc::new(Semaphore::new(BUDGET_BYTES)) }
    }
}

impl Stagings {
    /// Reserves the memory for a unit of `bytes`, and keeps the records that it has `covered`. Returns
    /// the last of those and what has arrived of a value, or `None` if there is no memory yet.
    pub(super) fn begin(
        &self,
        place: Place,
        (covered, bytes): (&CausalContext, usize),
        now: Instant,
    ) -> Option<(Option<Dot>, Progress)> {
        let old = self.units.lock().remove(&place);
        let (mut records, mut value) = old.map_or_default(|old| (old.records, old.value));
        records.retain(|_, it| covered.contains(it.offer.header.dot));
        let mut kept: usize = records.values().map(Staged::size).sum();
        // A record that has been overwritten takes room until its successor arrives.
        let mut bytes_max = kept + bytes.max(value.size());
        if bytes_max > PIECE_BYTES_MAX.min(3 * bytes) {
            (records, value, kept, bytes_max) =
                (BTreeMap::new(), IncomingValue::default(), 0, bytes);
        }
        let permit = self.reserve(place.0, bytes_max, now)?;
        let arrived = (records.values().map(|it| it.offer.header.dot).max(), value.progress());
        let staging = Staging { records, value, bytes: kept, bytes_max, grown_at: now, permit };
        self.units.lock().insert(place, staging);
        Some(arrived)
    }

    /// Makes room if it has to. One site's units share the room for one, or a thief could take it all.
    fn reserve(
        &self,
        site: SiteNumber,
        bytes: usize,
        now: Instant,
    ) -> Option<OwnedSemaphorePermit> {
        let bytes = if bytes > UNBUDGETED_BYTES_MAX { bytes } else { 0 };
        // They are dropped after the lock.
        let mut evicted = Vec::new();
        let mut units = self.units.lock();
        loop {
            let own = || units.range((site, Slot::Ordered)..=(site, Slot::Large));
            let fits = bytes + own().map(|(_, it)| it.permit.num_permits()).sum::<usize>()
                <= PIECE_BYTES_MAX;
            if fits && let Some(permit) = try_acquire(&self.budget, bytes) {
                return Some(permit);
            }
            let candidates = if fits { units.range(..) } else { own() };
            let idle = candidates.filter(|(_, it)| now - it.grown_at >= IDLE_MAX);
            let (&oldest, _) = idle.min_by_key(|(_, it)| it.grown_at)?;
            evicted.extend(units.remove(&oldest).map(|it| it.records));
        }
    }

    /// Adds to a unit. One that exceeds its reservation is dropped, and its commit fails.
    fn grow(&self, place: Place, now: Instant, add: impl FnOnce(&mut Staging) -> usize) {
        let mut units = self.units.lock();
        if let Some(staging) = units.get_mut(&place) {
            let arrived = |it: &Staging| it.bytes + it.value.progress().offset;
            let before = arrived(staging);
            if add(staging) > staging.bytes_max {
                units.remove(&place);
            } else if arrived(staging) > before {
                staging.grown_at = now;
            }
        }
    }

    pub(super) fn append(&self, place: Place, chunk: &Chunk, now: Instant) {
        self.grow(place, now, |staging| {
            let bytes = staging.bytes + chunk.size;
            if bytes <= staging.bytes_max {
                staging.value.append(chunk);
            }
            bytes
        });
    }

    /// If chunks came before these records, they are the value of the first.
    pub(super) fn add(
        &self,
        place: Place,
        (offers, mut subjects): (Vec<Offer>, Subjects),
        has_chunks: bool,
        now: Instant,
    ) {
        self.grow(place, now, |staging| {
            let mut value = has_chunks.then_some(std::mem::take(&mut staging.value));
            for mut offer in offers {
                if let Some(value) = value.take() {
                    offer.body = value.finish(&offer.header);
                }
                let new = Staged { subject: subjects.remove(&offer.header.dot), offer };
                staging.bytes += new.size();
                let old = staging.records.insert(new.offer.key.clone(), new);
                staging.bytes -= old.map_or(0, |old| old.size());
            }
            staging.bytes
        });
    }

    /// Takes a unit out for its commit. It keeps its memory until it is dropped.
    pub(super) fn take(&self, place: Place) -> Option<Staging> {
        self.units.lock().remove(&place)
    }

    /// Keeps a unit that could not be stored yet, so that the site need not send it again.
    pub(super) fn put_back(&self, place: Place, staging: Staging) {
        self.units.lock().entry(place).or_insert(staging);
    }
}

impl Staging {
    /// The records, in the order of their dots, and who has written them.
    pub(super) fn records(&self) -> (Vec<Offer>, Subjects) {
        let mut offers: Vec<_> = self.records.values().map(|it| it.offer.clone()).collect();
        offers.sort_unstable_by_key(|it| it.header.dot);
        let named = |it: &Staged| Some((it.offer.header.dot, it.subject.clone()?));
        (offers, self.records.values().filter_map(named).collect())
    }
}
