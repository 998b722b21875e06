//! Finds damage in the database, and reads the data that is still intact.
//!
//! The engine remembers when any read runs into damaged files, and the writer then has the database
//! [repaired](super::repair). Until then, a read of the damaged part fails with an error, and never
//! reports a key as missing.

use std::ops::{ControlFlow, Range};
use std::time::Duration;

use bytes::Bytes;
use rangemap::RangeSet;
use tokio_util::sync::CancellationToken;

use super::engine::{Engine, Family};
use super::families::commits::CommitMarker;
use super::families::records::read_value;
use super::families::stored::Stored;
use super::{Entry, Maintenance, StorageError, checked_key};
use kvs_core::model::key::KEY_BYTES_MAX;
use kvs_core::model::{self, Key, Prefix, Timestamp};

/// Sorts after every key, because this byte does not occur in UTF-8.
const END: u8 = 0xff;
/// A scrub reads this much at a time, and pauses in between.
const SCRUB_STEP_BYTES: usize = 1 << 20;
const SCRUB_PAUSE: Duration = Duration::from_millis(100);
const SCRUB_EVERY: Duration = Duration::from_secs(7 * 86_400);

pub(super) fn all_keys() -> Range<Vec<u8>> {
    Vec::new()..vec![END]
}

/// The range that contains only `key`.
pub(super) fn only(key: &[u8]) -> Range<Vec<u8>> {
    key.to_vec()..[key, &[0]].concat()
}

/// The part of the data that cannot be read.
#[derive(Clone, Debug, Default)]
pub struct Damage {
    /// Key ranges that cannot be listed.
    pub(super) ranges: RangeSet<Vec<u8>>,
    /// Keys whose record is sound, but whose value is not.
    pub values: Vec<Key>,
}

impl Damage {
    /// Whether all records and values can be read.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty() && self.values.is_empty()
    }

    /// Describes each range and value, as in ``the keys from `a` to `b` ``.
    pub fn parts(&self) -> impl Iterator<Item = String> {
        let quoted = |key: &[u8]| {
            let text = String::from_utf8_lossy(key.strip_suffix(&[0]).unwrap_or(key));
            format!("`{}`", model::quoted(&text))
        };
        let ranges = self.ranges.iter().map(move |range| match (&*range.start, &*range.end) {
            ([], [END]) => "all keys".to_owned(),
            ([], to) => format!("the keys up to {}", quoted(to)),
            (from, [END]) => format!("the keys from {} on", quoted(from)),
            (from, _) if *range == only(from) => format!("the key {}", quoted(from)),
            (from, to) => format!("the keys from {} to {}", quoted(from), quoted(to)),
        });
        let values = self.values.iter();
        ranges.chain(values.map(move |key| format!("the value of {}", quoted(key.as_bytes()))))
    }
}

/// Visits every record in `range` that can be read together with its value, and adds the rest to
/// `damage`. A damaged range starts at the last key before the damage, which has been visited.
pub(super) fn survey(
    engine: &dyn Engine,
    range: Range<Vec<u8>>,
    damage: &mut Damage,
    visit: &mut dyn FnMut(Key, Stored, Bytes) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let mut from = range.start;
    while from < range.end {
        let mut last = from.clone();
        let mut read = |key: &[u8], raw: &[u8]| {
            key.clone_into(&mut last);
            let stored = Stored::decode_for(key, &Bytes::copy_from_slice(raw));
            let (Ok(key), Ok(stored)) = (checked_key(key), stored) else {
                damage.ranges.insert(only(key));
                return Ok(());
            };
            match read_value(engine, &key, &stored) {
                Ok(value) => return visit(key, stored, value),
                Err(error) if error.is_damage() => damage.values.push(key),
                Err(error) => return Err(error),
            }
            Ok(())
        };
        let mut visited = Ok(());
        let scanned = engine.scan(Family::Records, &from, Some(&range.end), &mut |key, raw| {
            visited = read(key, raw);
            if visited.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        visited?;
        match scanned {
            Err(error) if error.is_damage() => {
                from = end_of_damage(engine, &last).min(range.end.clone());
                damage.ranges.insert(last..from.clone());
            }
            scanned => return scanned,
        }
    }
    Ok(())
}

/// Visits the values under `prefix` that are live at `now`, in key order, in a database that no
/// store is using. Returns what could not be read.
///
/// # Errors
/// Fails if commits are missing, on a storage error other than damage, or if `visit` does.
pub fn visit_values(
    engine: &dyn Engine,
    prefix: &Prefix,
    now: Timestamp,
    visit: &mut dyn FnMut(Key, Entry) -> Result<(), StorageError>,
) -> Result<Damage, StorageError> {
    let mut damage = Damage::default();
    let range = prefix.first()..prefix.end().unwrap_or(vec![END]);
    survey(engine, range, &mut damage, &mut |key, stored, value| {
        if !stored.is_live(now) || key.is_internal() {
            return Ok(());
        }
        visit(key, Entry { header: stored.header, body: Some(value) })
    })?;
    CommitMarker::load(engine)?;
    Ok(damage)
}

/// Finds the first position after `last` from which a scan can continue.
fn end_of_damage(engine: &dyn Engine, last: &[u8]) -> Vec<u8> {
    let fails = |prefix: &[u8], byte: u8| {
        let from = [prefix, &[byte]].concat();
        engine.scan(Family::Records, &from, None, &mut |_, _| ControlFlow::Break(())).is_err()
    };
    // Widen the search from the end of the key, so that it does not jump over sound ranges.
    let mut prefix = last.to_vec();
    let mut first = 0;
    while fails(&prefix, END) {
        let Some(byte) = prefix.pop() else { return vec![END] };
        first = byte;
    }
    // Then narrow it down to the greatest position that still fails, one byte at a time.
    let mut end = [&prefix[..], &[END]].concat();
    while prefix.len() <= KEY_BYTES_MAX {
        let bytes: Vec<u8> = (first..=END).collect();
        let inside = |byte: &u8| [&prefix[..], &[*byte]].concat().as_slice() <= last;
        let failing = bytes.partition_point(|byte| inside(byte) || fails(&prefix, *byte));
        if let Some(byte) = bytes.get(failing) {
            end = [&prefix[..], &[*byte]].concat();
        }
        let Some(byte) = failing.checked_sub(1).and_then(|at| bytes.get(at)) else { break };
        prefix.push(*byte);
        first = 0;
    }
    end
}

impl Maintenance {
    /// Slowly reads all data at the start and then once a week, until `stop` is cancelled. Damage
    /// is then found while the peers still have their copies, not when a client needs the value.
    /// Each pass ends by rewriting wasteful files.
    pub async fn run_scrubber(self, stop: CancellationToken) {
        let work = async {
            loop {
                for family in Family::ALL {
                    let mut next = Some(Vec::new());
                    while let Some(from) = next {
                        next = self
                            .store
                            .blocking(move |store| store.maintenance().scrub(family, &from))
                            .await;
                        if next.is_some() {
                            tokio::time::sleep(SCRUB_PAUSE).await;
                        }
                    }
                }
                self.defragment(stop.clone()).await;
                tokio::time::sleep(SCRUB_EVERY).await;
            }
        };
        stop.run_until_cancelled(work).await;
    }

    /// Reads the next entries and returns where to continue.
    fn scrub(&self, family: Family, from: &[u8]) -> Option<Vec<u8>> {
        let mut bytes = 0;
        let mut next = None;
        let read = self.store.shared.engine.scan(family, from, None, &mut |key, value| {
            bytes += key.len() + value.len();
            if bytes < SCRUB_STEP_BYTES {
                return ControlFlow::Continue(());
            }
            next = Some(only(key).end);
            ControlFlow::Break(())
        });
        match read {
            // The engine remembers damage for the writer. Anything else is worth another try.
            Err(error) if !error.is_damage() => Some(from.to_vec()),
            _ => next,
        }
    }
}
