//! A cache of recently used records, in encoded form, and of the small values that are stored apart
//! from them.
//!
//! The cache is never stale. The writer evicts a batch's records before it commits, and inserts the
//! new ones after it publishes. Reads of those keys in between are not cached, since they might
//! return the old record. A value needs no such care: it is cached with its hash, and only returned
//! for a header that has the same hash.

use std::hash::{BuildHasher, DefaultHasher, Hasher};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::sync::{Cache, DefaultLifecycle, GuardResult};

#[cfg(any(test, feature = "test-util"))]
use crate::engine::{Engine, Family, StorageError};
use kvs_core::model::{Content, Key};
use kvs_runtime::clock::Clock;

/// The bookkeeping overhead per entry.
const ENTRY_BYTES: usize = 160;
/// The typical entry size, used to estimate the number of entries.
const USUAL_BYTES: u64 = 512;

pub(crate) struct RecordCache {
    entries: Cache<Name, Bytes, EntryWeigher, Seeded, DefaultLifecycle<Name, Bytes>>,
    /// The keys of a commit, in order, from its start until it is published.
    changing: Mutex<Arc<[Key]>>,
}

#[derive(Clone, PartialEq, Eq, Hash)]
enum Name {
    Record(Key),
    /// The entry is the value's hash, followed by the value.
    Value(Key),
}

#[derive(Clone)]
struct EntryWeigher;

impl Weighter<Name, Bytes> for EntryWeigher {
    fn weight(&self, (Name::Record(key) | Name::Value(key)): &Name, entry: &Bytes) -> u64 {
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

impl RecordCache {
    pub(crate) fn new(bytes_max: usize, clock: &Clock) -> Self {
        let seed = u64::from_le_bytes(clock.random());
        let bytes_max = bytes_max as u64;
        let life = DefaultLifecycle::default();
        let count = usize::try_from(bytes_max / USUAL_BYTES).unwrap_or(usize::MAX);
        Self {
            entries: Cache::with(count, bytes_max, EntryWeigher, Seeded(seed), life),
            changing: Mutex::default(),
        }
    }

    /// Looks up the record of `key` in the cache only. The writer uses this between commits.
    pub(crate) fn get(&self, key: &Key) -> Option<Bytes> {
        self.entries.get(&Name::Record(key.clone()))
    }

    /// Looks up the record of `key`, falling back to `read` on a miss.
    pub(crate) fn get_or_read<E>(
        &self,
        key: &Key,
        read: impl FnOnce() -> Result<Option<Bytes>, E>,
    ) -> Result<Option<Bytes>, E> {
        match self.entries.get_value_or_guard(&Name::Record(key.clone()), Some(Duration::ZERO)) {
            GuardResult::Value(held) => Ok(Some(held)),
            // Check this only now that we have the guard. Any later commit will invalidate it.
            GuardResult::Guard(place) if !self.is_changing(key) => {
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

    fn is_changing(&self, key: &Key) -> bool {
        self.changing.lock().binary_search(key).is_ok()
    }

    /// Returns the value of `key` that has this `content`, if it is cached.
    pub(crate) fn value(&self, key: &Key, content: &Content) -> Option<Bytes> {
        let Content::Value { hash, .. } = content else { return None };
        let entry = self.entries.get(&Name::Value(key.clone()))?;
        entry.starts_with(hash).then(|| entry.slice(hash.len()..))
    }

    /// Caches `value` in place of any other value of `key`.
    pub(crate) fn insert_value(&self, key: &Key, content: &Content, value: &[u8]) {
        if let Content::Value { hash, .. } = content {
            self.entries.insert(Name::Value(key.clone()), [hash, value].concat().into());
        }
    }

    /// Evicts the records of `keys`, which are in order, and keeps them out until the commit ends.
    pub(crate) fn begin_change(&self, keys: &Arc<[Key]>) {
        *self.changing.lock() = keys.clone();
        for key in keys.iter() {
            self.entries.remove(&Name::Record(key.clone()));
        }
    }

    /// Inserts the committed records. `None` marks a removed record.
    pub(crate) fn end_change(&self, records: impl Iterator<Item = (Key, Option<Bytes>)>) {
        for (key, entry) in records {
            if let Some(entry) = entry {
                self.entries.insert(Name::Record(key), entry);
            }
        }
        *self.changing.lock() = Arc::default();
    }

    /// Clears the cache after a reopen, which may have changed the engine's contents.
    pub(crate) fn clear(&self) {
        self.entries.clear();
        *self.changing.lock() = Arc::default();
    }

    /// Panics if a cached record differs from the one in `engine`, or a value from its hash.
    #[cfg(any(test, feature = "test-util"))]
    pub(crate) fn check_invariants(&self, engine: &dyn Engine) -> Result<(), StorageError> {
        for (name, entry) in self.entries.iter() {
            match name {
                Name::Record(key) => {
                    let stored = engine.get(Family::Records, key.as_bytes())?;
                    assert_eq!(stored.as_ref(), Some(&entry), "{key} is stale in the cache");
                }
                Name::Value(key) => {
                    let (hash, value) = entry.split_at(blake3::OUT_LEN);
                    assert_eq!(hash, blake3::hash(value).as_bytes(), "{key} has a wrong value");
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_read_during_a_change_is_not_cached() {
        let recent = RecordCache::new(1 << 20, &Clock::system());
        let key = Key::parse("a").unwrap();
        let [old, new] = [b"old", b"new"].map(|text| Some(Bytes::from_static(text)));
        let read_old = || Ok::<_, !>(old.clone());
        assert_eq!(recent.get_or_read(&key, read_old), Ok(old.clone()));
        assert_eq!(recent.get(&key), old);
        // The commit starts just as a reader fetches the old record.
        let other = Key::parse("b").unwrap();
        let found = recent.get_or_read(&other, || {
            recent.begin_change(&[key.clone(), other.clone()].into());
            read_old()
        });
        assert_eq!((found, recent.get(&other)), (Ok(old.clone()), None));
        assert_eq!(recent.get_or_read(&key, read_old), Ok(old.clone()));
        assert_eq!(recent.get(&key), None);
        recent.end_change([(key.clone(), new.clone()), (other, None)].into_iter());
        assert_eq!(recent.get_or_read(&key, read_old), Ok(new));
    }
}
