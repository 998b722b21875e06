//! The records that were read or written lately, as they are stored: finding one here takes no
//! search in the engine.
//!
//! Promises to hold nothing but what the engine shows, too. The writer takes the records of a group
//! out before their change can become readable, and puts the new ones in once it is published.
//! Meanwhile nothing that is read is kept: it could be the record from before.

use std::hash::{BuildHasher, DefaultHasher, Hasher};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::{Cache, DefaultLifecycle, GuardResult};

use crate::clock::Clock;
use crate::model::Key;
use crate::store::ReadError;
use crate::store::engine::{Engine, Family};

/// What a record takes besides its bytes: those of its key, and the cache's own.
const ENTRY_BYTES: usize = 160;
/// The usual size of an entry, from which the cache guesses how many there will be.
const USUAL_BYTES: u64 = 512;

/// The entries of recent records, by key.
pub(in crate::store) struct Recent {
    records: Cache<Key, Bytes, Size, Seeded, DefaultLifecycle<Key, Bytes>>,
    /// A group is being committed, and not published yet.
    changes: AtomicBool,
}

#[derive(Clone)]
struct Size;

impl Weighter<Key, Bytes> for Size {
    fn weight(&self, key: &Key, entry: &Bytes) -> u64 {
        (ENTRY_BYTES + key.as_bytes().len() + entry.len()) as u64
    }
}

/// Hashes that nobody can guess who does not know the seed. Equal seeds, equal hashes.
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
    /// Holds up to `bytes_max`.
    pub fn new(bytes_max: usize, clock: &Clock) -> Self {
        let seed = u64::from_le_bytes(clock.random());
        let (bytes_max, life) = (bytes_max as u64, DefaultLifecycle::default());
        let count = usize::try_from(bytes_max / USUAL_BYTES).unwrap_or(usize::MAX);
        Self {
            records: Cache::with(count, bytes_max, Size, Seeded(seed), life),
            changes: AtomicBool::new(false),
        }
    }

    /// The entry of `key`, if it is held. For the writer, between two groups.
    pub fn get(&self, key: &Key) -> Option<Bytes> {
        self.records.get(key)
    }

    /// The entry of `key`, from here or as `read` finds it.
    pub fn or_read<E>(
        &self,
        key: &Key,
        read: impl FnOnce() -> Result<Option<Bytes>, E>,
    ) -> Result<Option<Bytes>, E> {
        if self.changes() {
            return self.records.get(key).map_or_else(read, |held| Ok(Some(held)));
        }
        match self.records.get_value_or_guard(key, Some(Duration::ZERO)) {
            GuardResult::Value(held) => Ok(Some(held)),
            // looked at again with the place in hand: a change that begins later takes that away
            GuardResult::Guard(place) if !self.changes() => {
                let found = read()?;
                if let Some(found) = &found {
                    // fails if the record is being changed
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

    /// The records of these keys are about to change.
    pub fn begin_change<'a>(&self, keys: impl Iterator<Item = &'a Key>) {
        self.changes.store(true, Ordering::SeqCst);
        for key in keys {
            self.records.remove(key);
        }
    }

    /// They have changed; `None` stands for a record that is gone.
    pub fn end_change(&self, records: impl Iterator<Item = (Key, Option<Bytes>)>) {
        for (key, entry) in records {
            if let Some(entry) = entry {
                self.records.insert(key, entry);
            }
        }
        self.changes.store(false, Ordering::SeqCst);
    }

    /// The engine was opened again, and may show something else than before.
    pub fn forget(&self) {
        self.records.clear();
        self.changes.store(false, Ordering::SeqCst);
    }

    /// Checks that `engine` shows all that is held.
    ///
    /// # Panics
    /// When it does not: a bug.
    pub fn check_invariants(&self, engine: &dyn Engine) -> Result<(), ReadError> {
        for (key, entry) in self.records.iter() {
            let stored = engine.get(Family::Records, key.as_bytes())?;
            assert_eq!(stored.as_ref(), Some(&entry), "{key} is held as it was before");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    #[test]
    fn what_is_read_while_a_record_changes_is_not_kept() {
        let (recent, key) = (Recent::new(1 << 20, &Clock::system()), Key::parse("a").unwrap());
        let [old, new] = [b"old", b"new"].map(|text| Some(Bytes::from_static(text)));
        let read_old = || Ok::<_, Infallible>(old.clone());
        assert_eq!(recent.or_read(&key, read_old), Ok(old.clone()));
        assert_eq!(recent.get(&key), old);
        // a reader has found the old record when the change begins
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
