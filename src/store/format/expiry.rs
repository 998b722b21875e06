//! Three indexes by time.
//!
//! | family | lists | ordered by |
//! |---|---|---|
//! | `expiry` | values with a lifetime that are not marked as expired | `expires_at` |
//! | `expired` | values marked as expired | `expires_at` |
//! | `tombstones` | deleted keys | time of deletion |

use super::check::Verifier;
use super::overlay::Overlay;
use super::scan_while;
use super::stored::Stored;
use crate::engine::{Engine, Family, StorageError};
use kvs_core::model::{Content, Key, Timestamp};

/// Returns the key of an entry in any of the three indexes.
#[must_use]
pub(crate) fn expiry_key(at: Timestamp, key: &Key) -> Vec<u8> {
    [&at.micros().to_be_bytes(), key.as_bytes()].concat()
}

pub(crate) fn split_key(entry: &[u8]) -> Option<(Timestamp, &[u8])> {
    let (at, key) = entry.split_first_chunk()?;
    Some((Timestamp::new(u64::from_be_bytes(*at)).ok()?, key))
}

pub(crate) type IndexEntry = (Timestamp, Key, Family);

impl Stored {
    /// The index that lists this record, if any, and the time it is listed under.
    pub(crate) fn index(&self) -> Option<(Family, Timestamp)> {
        if self.header.content == Content::Tombstone {
            return Some((Family::Tombstones, self.header.version.timestamp));
        }
        let family = if self.flags.expired { Family::Expired } else { Family::Expiry };
        Some((family, self.header.expires_at?))
    }

    /// Whether the value has expired but the sweep has not marked it yet.
    pub(crate) fn is_due(&self, now: Timestamp) -> bool {
        !self.flags.expired && self.header.expires_at.is_some_and(|at| at <= now)
    }
}

/// Returns the first `limit` committed entries in `from..=to`.
pub(crate) fn read_index(
    engine: &dyn Engine,
    family: Family,
    from: Timestamp,
    to: Timestamp,
    limit: usize,
) -> Result<Vec<IndexEntry>, StorageError> {
    let mut entries = Vec::new();
    if from <= to {
        let [from, to] = [from.micros(), to.micros() + 1].map(u64::to_be_bytes);
        scan_while(engine, family, &from, Some(&to), |entry, _| {
            if let Some((at, key)) = split_key(entry) {
                entries.extend(Key::from_bytes(key).map(|key| (at, key, family)));
            }
            Ok(entries.len() < limit)
        })?;
    }
    Ok(entries)
}

pub(crate) fn update_indexes(
    overlay: &mut Overlay<'_>,
    key: &Key,
    old: Option<&Stored>,
    new: Option<&Stored>,
) {
    if let Some((family, at)) = old.and_then(Stored::index) {
        overlay.delete(family, &expiry_key(at, key));
    }
    if let Some((family, at)) = new.and_then(Stored::index) {
        overlay.put(family, &expiry_key(at, key), &[]);
    }
}

/// Checks that every entry of an index points to a matching record.
pub(crate) fn verify(check: &mut Verifier<'_>, family: Family) -> Result<(), StorageError> {
    const ADVICE: &str = "no action is needed; the node drops the entry when it becomes due";
    check.each(family, &[], None, |check, entry, _| {
        let Some((at, key)) = split_key(entry) else {
            check.found(family, entry, "malformed index key", ADVICE);
            return Ok(());
        };
        match check.engine.get(Family::Records, key)?.map(|raw| Stored::decode_for(key, &raw)) {
            // The records pass reports this.
            Some(Err(_)) => {}
            Some(Ok(stored)) if stored.index() == Some((family, at)) => {
                check.done.expiring += u64::from(family == Family::Expiry);
            }
            _ => check.found(family, key, &format!("stale entry for {}", at.rfc3339()), ADVICE),
        }
        Ok(())
    })
}

/// Checks that a record is listed in its index.
pub(super) fn verify_record(check: &mut Verifier<'_>, key: &Key, stored: &Stored) {
    const ADVICE: &str = "reads are correct, but the sweep skips the key until it is written again";
    let Some((family, at)) = stored.index() else { return };
    let problem = match check.engine.get(family, &expiry_key(at, key)) {
        Ok(Some(_)) => return,
        Ok(None) => format!("the index entry for {} is missing", at.rfc3339()),
        Err(error) => error.to_string(),
    };
    check.found(family, key.as_bytes(), &problem, ADVICE);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::key;
    use crate::verify::tests::{filled, plant, stored};

    #[tokio::test]
    async fn verify_finds_missing_and_stale_index_entries() {
        let (engine, _) = filled().await;
        for (family, name) in
            [(Family::Expiry, "expires"), (Family::Expired, "swept"), (Family::Tombstones, "a/b")]
        {
            let (_, at) = stored(&engine, name).index().unwrap();
            let expected = [(family.name(), name)];
            plant(&engine, family, &expiry_key(at, &key(name)), None, &expected);
            plant(&engine, family, &expiry_key(at.next(), &key(name)), Some(b""), &expected);
        }
        let mut marked = stored(&engine, "expires");
        marked.flags.expired = true;
        let expected = [
            ("expiry", "expires"),
            ("expired", "expires"),
            ("feed", "expires"),
            ("meta", "totals"),
        ];
        plant(&engine, Family::Records, b"expires", Some(&marked.encode()), &expected);
    }
}
