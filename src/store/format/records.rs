//! The current record of each key, and values too large to store inline.
//!
//! | column family | key | value |
//! |---|---|---|
//! | `records` | key | a [`Stored`] record |
//! | `values` | key, NUL, value name | the value of exactly one record or revision |

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::check::{HARMLESS, REPAIR, Verifier};
use super::commits::CommitMarker;
use super::context::Totals;
use super::reports::parse_place;
use super::stored::{Body, LocalFlags, Stored, Summary, matches_content};
use super::values::{blob_key, owner_of};
use super::{checked_key, context, expiry, history, missing_value, scan_while, stored};
use crate::engine::{Engine, Family, StorageError};
use kvs_core::model::{Content, Header, Key};
use kvs_core::proto::merkle::Sum;

/// A record that has been accepted but not yet stored.
pub(crate) struct Draft {
    pub header: Header,
    pub value: NewValue,
    pub flags: LocalFlags,
}

pub(crate) enum NewValue {
    /// Empty for a tombstone.
    Bytes(Bytes),
    /// Keep the current value; only its lifetime changes.
    Touched,
    /// Keep the current value; this is the same write with a corrected dot or timestamp.
    Restamped,
}

/// Whether there is a record with a value, even an expired one.
pub(crate) fn has_value(record: Option<&Stored>) -> bool {
    record.is_some_and(|stored| stored.header.content != Content::Tombstone)
}

/// Reads the value of a record or revision, and checks it against its hash.
pub(crate) fn read_value(
    engine: &dyn Engine,
    key: &Key,
    stored: &Stored,
) -> Result<Bytes, StorageError> {
    let value = match &stored.body {
        Body::Inline(value) => Some(value.clone()),
        Body::Apart(name) => engine.get(Family::Values, &blob_key(key, name))?,
    };
    value.filter(|it| matches_content(&stored.header.content, it)).ok_or_else(|| missing_value(key))
}

/// Limits on one chunk of [`verify`], which bound its memory use.
const CHUNK_RECORDS_MAX: usize = 1024;
const CHUNK_REVISIONS_MAX: u64 = 16 << 10;

const REWRITE: &str = "write the key again with `kvs put`, using the value from another member or \
                       a backup";

/// The large values that a chunk refers to, by [`blob_key`].
type ExpectedValues = BTreeMap<Vec<u8>, Content>;

/// Checks every record and everything derived from it. Records, revisions and values sort in the
/// same key order, so they are scanned side by side in chunks.
pub(crate) fn verify(check: &mut Verifier<'_>) -> Result<(), StorageError> {
    let mut sum = Sum::default();
    let mut totals = Totals::default();
    let mut next = Some(Vec::new());
    while let Some(from) = next.take() {
        let mut histories = BTreeMap::new();
        let mut values = BTreeMap::new();
        let mut revisions = 0;
        scan_while(check.engine, Family::Records, &from, None, |key, raw| {
            if histories.len() >= CHUNK_RECORDS_MAX || revisions >= CHUNK_REVISIONS_MAX {
                next = Some(key.to_vec());
                return Ok(false);
            }
            check.count();
            let stored = verify_entry(check, Family::Records, key, raw, &mut values);
            histories.insert(key.to_vec(), stored.as_ref().map(|stored| stored.revisions));
            let Some(stored) = stored else { return Ok(true) };
            revisions += u64::from(stored.revisions.count);
            check.done.counts.add(key, stored.is_dead());
            match &check.merkle_key {
                Some(merkle_key) => sum.add(&merkle_key.element(key, &stored.header.hash())),
                None => sum.count += 1,
            }
            let key = checked_key(key)?;
            check.done.reports += u64::from(!stored.is_dead() && parse_place(&key).is_some());
            context::verify_record(check, &key, &stored);
            expiry::verify_record(check, &key, &stored);
            totals.add(&key, &stored);
            Ok(true)
        })?;
        history::verify(check, &from, next.as_deref(), &histories, |check, key, raw| {
            verify_entry(check, Family::History, key, raw, &mut values)
        })?;
        verify_values(check, &from, next.as_deref(), values)?;
    }
    if check.merkle_key.is_some() {
        check.done.fingerprint = Some(sum.fingerprint());
    }
    context::verify_totals(check, totals);
    let key = check.merkle_key.as_ref();
    if let Err(error) = CommitMarker::load(check.engine).and_then(|marker| marker.check(key, sum)) {
        check.found(Family::Records, b"", &error.to_string(), REPAIR);
    }
    Ok(())
}

/// Checks a record or revision. A large value is added to `values` to be checked later.
fn verify_entry(
    check: &mut Verifier<'_>,
    family: Family,
    key: &[u8],
    raw: &[u8],
    values: &mut ExpectedValues,
) -> Option<Stored> {
    let advice = |for_record| if family == Family::History { history::ADVICE } else { for_record };
    let parsed_key = check.decoded(family, key, checked_key(key), advice(REPAIR))?;
    let stored = Stored::decode_scanned(key, raw);
    let stored = check.decoded(family, key, stored, advice(REPAIR))?;
    let content = &stored.header.content;
    match &stored.body {
        Body::Inline(value) if matches_content(content, value) => {}
        Body::Inline(_) => check.found(family, key, "the value is corrupt", advice(REWRITE)),
        Body::Apart(name) => drop(values.insert(blob_key(&parsed_key, name), content.clone())),
    }
    Some(stored)
}

fn verify_values(
    check: &mut Verifier<'_>,
    from: &[u8],
    to: Option<&[u8]>,
    mut expected: ExpectedValues,
) -> Result<(), StorageError> {
    let report = |check: &mut Verifier<'_>, entry: &[u8], problem, advice| {
        check.found(Family::Values, owner_of(entry), problem, advice);
    };
    check.each(Family::Values, from, to, |check, entry, value| {
        match expected.remove(entry) {
            Some(content) if matches_content(&content, value) => check.done.values += 1,
            Some(_) => report(check, entry, "the value is corrupt", REWRITE),
            None => report(check, entry, "no record or revision refers to this value", HARMLESS),
        }
        Ok(())
    })?;
    for entry in expected.keys() {
        report(check, entry, "the value of the record or of a revision is missing", REWRITE);
    }
    Ok(())
}

/// The keys in `[from, to)`. `None` means no upper bound.
pub(crate) type KeyBounds<'a> = (&'a [u8], Option<&'a [u8]>);

/// Visits the records in `[from, to)` in key order without copying their values.
pub(crate) fn visit_headers(
    engine: &dyn Engine,
    from: &[u8],
    to: Option<&[u8]>,
    mut visit: impl FnMut(&[u8], &Summary) -> ControlFlow<()>,
) -> Result<(), StorageError> {
    scan_while(engine, Family::Records, from, to, |key, bytes| {
        Ok(visit(key, &stored::decode_summary(key, bytes)?).is_continue())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::stored::value_name;
    use crate::tests::key;
    use crate::verify::tests::{filled, plant, stored};

    #[tokio::test]
    async fn verify_finds_damaged_records_and_values() {
        let (engine, records) = (&filled().await.0, Family::Records);
        // The records no longer add up to what the last commit left.
        let sum = ("records", "");
        plant(engine, records, b"a", Some(b"?"), &[("records", "a"), sum]);
        plant(engine, records, b"a", None, &[("feed", "a"), sum]);
        let orphans = [("feed", "large"), ("history", "large"), ("values", "large"), sum];
        plant(engine, records, b"large", None, &orphans);
        let other = stored(engine, "a");
        plant(engine, records, b"no//key", Some(&other.encode()), &[("records", "no//key")]);
        let other = Stored { body: Body::Inline("smalL".into()), ..stored(engine, "a") };
        plant(engine, records, b"a", Some(&other.encode()), &[("records", "a")]);
        let name = value_name(&stored(engine, "large").header);
        let at = blob_key(&key("large"), &name);
        plant(engine, Family::Values, &at, None, &[("values", "large")]);
        plant(engine, Family::Values, &at, Some(&[4; 9000]), &[("values", "large")]);
        plant(engine, Family::Values, &blob_key(&key("a"), &name), Some(b"x"), &[("values", "a")]);
    }
}
