//! Finds damage in the database, and reads the data that is still intact.
//!
//! The engine remembers when any read runs into damaged files, and the writer then has the database
//! [repaired](crate::repair). Until then, a read of the damaged part fails with an error, and never
//! reports a key as missing.

use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use rangemap::RangeSet;

use crate::engine::{Engine, Family, StorageError};
use crate::format::records::read_value;
use crate::format::{CommitMarker, Stored, checked_key};
use crate::types::Entry;
use kvs_core::model::key::KEY_BYTES_MAX;
use kvs_core::model::{self, Key, Prefix, Timestamp};

/// Sorts after every key, because this byte does not occur in UTF-8.
const END: u8 = 0xff;

pub(crate) fn all_keys() -> Range<Vec<u8>> {
    Vec::new()..vec![END]
}

/// The range that contains only `key`.
pub(crate) fn key_range(key: &[u8]) -> Range<Vec<u8>> {
    key.to_vec()..[key, &[0]].concat()
}

/// The part of the data that cannot be read.
#[derive(Clone, Debug, Default)]
pub struct Damage {
    /// Key ranges that cannot be listed.
    pub(crate) ranges: RangeSet<Vec<u8>>,
    /// Keys whose record is sound, but whose value is not.
    pub values: Vec<Key>,
}

impl Damage {
    /// Whether all records and values can be read.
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
            (from, _) if *range == key_range(from) => format!("the key {}", quoted(from)),
            (from, to) => format!("the keys from {} to {}", quoted(from), quoted(to)),
        });
        let values = self.values.iter();
        ranges.chain(values.map(move |key| format!("the value of {}", quoted(key.as_bytes()))))
    }
}

/// Visits every record in `range` that can be read together with its value, and adds the rest to
/// `damage`. A damaged range starts at the last key before the damage, which has been visited.
pub(crate) fn scan_readable(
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
            let stored = Stored::decode_scanned(key, raw);
            let (Ok(key), Ok(stored)) = (checked_key(key), stored) else {
                damage.ranges.insert(key_range(key));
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
    scan_readable(engine, range, &mut damage, &mut |key, stored, value| {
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
