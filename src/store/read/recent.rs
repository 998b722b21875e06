//! A cache of recently read and written records, in encoded form.
//!
//! The cache is never stale. The writer evicts a batch's keys before it commits and inserts the new
//! records after it publishes. Reads in between are not cached, since they might return the old
//! record.

use std::hash::{BuildHasher, DefaultHasher, Hasher};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::{Cache, DefaultLifecycle, GuardResult};

#[cfg(any(test, feature = "test-util"))]
use crate::{StorageError, engine::Engine, engine::Family};
use kvs_core::model::Key;
use kvs_runtime::clock::Clock;

/// The bookkeeping overhead per entry.
const ENTRY_BYTES: usize = 160;
/// The typical entry size, used to estimate the number of entries.
const USUAL_BYTES: u64 = 512;

pub(crate) struct Recent {
    records: Cache<Key, Bytes, RecordWeigher, Seeded, DefaultLifecycle<Key, Bytes>>,
    /// Set from the start of a commit until it is published.
    changes: AtomicBool,
}

#[derive(Clone)]
struct RecordWeigher;

impl Weighter<Key, Bytes> for RecordWeigher {
    fn weight(&self, key: &Key, entry: &Bytes) -> u64 {
        (ENTRY_BYTES + key.as_bytes().len() + entry.len()) as u64
    }
}

/// A seeded hasher, which is unpredictable to clients but deterministic in the simulator.
#[derive(Clone)]
struct Seeded(u64);

impl BuildHasher for Seeded {
    type Hasher = DefaultHasher;

    fn build_hasher(&self) -> DefaultHasher {
        let mut hasher = DefaultHasher::new();
        hasher.write_u64(self.0);
        hasher
    }
}

impl Recent {
    pub(crate) fn new(bytes_max: usize, clock: &Clock) -> Self {
        let seed = u64::from_le_bytes(clock.random());
        let bytes_max = bytes_max as u64;
        let life = DefaultLifecycle::default();
        let count = usize::try_from(bytes_max / USUAL_BYTES).unwrap_or(usize::MAX);
        Self {
            records: Cache::with(count, bytes_max, RecordWeigher, Seeded(seed), life),
            changes: AtomicBool::new(false),
        }
    }

    /// Looks up `key` in the cache only. The writer uses this between commits.
    pub(crate) fn get(&self, key: &Key) -> Option<Bytes> {
        self.records.get(key)
    }

    /// Looks up `key`, falling back to `read` on a miss.
    pub(crate) fn or_read<E>(
        &self,
        key: &Key,
        read: impl FnOnce() -> Result<Option<Bytes>, E>,
    ) -> Result<Option<Bytes>, E> {
        if self.changes() {
            return self.records.get(key).map_or_else(read, |held| Ok(Some(held)));
        }
        match self.records.get_value_or_guard(key, Some(Duration::ZERO)) {
            GuardResult::Value(held) => Ok(Some(held)),
            // Check again now that we have the guard. Any later commit will invalidate it.
            GuardResult::Guard(place) if !self.changes() => {
                let found = read()?;
                if let Some(found) = &found {
                    // This fails harmlessly if the writer has since evicted the key.
                    let _ = place.insert(found.clone());
                }
                Ok(found)
            }
            GuardResult::Guard(_) | GuardResult::Timeout => read(),
        }
    }

    fn changes(&self) -> bool {
        self.changes.load(Ordering::SeqCst)
    }

    /// Evicts `keys` and suspends caching ahead of a commit.
    pub(crate) fn begin_change<'a>(&self, keys: impl Iterator<Item = &'a Key>) {
        self.changes.store(true, Ordering::SeqCst);
        for key in keys {
            self.records.remove(key);
        }
    }

    /// Inserts the committed records and resumes caching. `None` marks a removed record.
    pub(crate) fn end_change(&self, records: impl Iterator<Item = (Key, Option<Bytes>)>) {
        for (key, entry) in records {
            if let Some(entry) = entry {
                self.records.insert(key, entry);
            }
        }
        self.changes.store(false, Ordering::SeqCst);
    }

    /// Clears the cache after a reopen, which may have changed the engine's contents.
    pub(crate) fn forget(&self) {
        self.records.clear();
        self.changes.store(false, Ordering::SeqCst);
    }

    /// Panics if a cached record differs from the one in `engine`.
    #[cfg(any(test, feature = "test-util"))]
    pub(crate) fn check_invariants(&self, engine: &dyn Engine) -> Result<(), StorageError> {
        for (key, entry) in self.records.iter() {
            let stored = engine.get(Family::Records, key.as_bytes())?;
            assert_eq!(stored.as_ref(), Some(&entry), "{key} is stale in the cache");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    #[test]
    fn a_read_during_a_change_is_not_cached() {
        let recent = Recent::new(1 << 20, &Clock::system());
        let key = Key::parse("a").unwrap();
        let [old, new] = [b"old", b"new"].map(|text| Some(Bytes::from_static(text)));
        let read_old = || Ok::<_, Infallible>(old.clone());
        assert_eq!(recent.or_read(&key, read_old), Ok(old.clone()));
        assert_eq!(recent.get(&key), old);
        // The commit starts just as a reader fetches the old record.
        let other = Key::parse("b").unwrap();
        let found = recent.or_read(&other, || {
            recent.begin_change([&key, &other].into_iter());
            read_old()
        });
        assert_eq!((found, recent.get(&other)), (Ok(old.clone()), None));
        assert_eq!(recent.or_read(&key, read_old), Ok(old.clone()));
        assert_eq!(recent.get(&key), None);
        recent.end_change([(key.clone(), new.clone()), (other, None)].into_iter());
        assert_eq!(recent.or_read(&key, read_old), Ok(new));
    }
}
