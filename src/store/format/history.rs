//! Earlier revisions of each key, stored under `key, NUL, slot`.
//!
//! A replaced record is copied here unchanged. The slots form a ring, so once the history is full,
//! a new revision simply overwrites the oldest. The current record says which slots are in use, so
//! nothing needs a scan. Removing the current record removes its history too.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::check::{HARMLESS, Verifier};
use super::overlay::Overlay;
use super::stored::{Revisions, Stored};
use super::values::drop_value;
use crate::engine::{Engine, Family, StorageError};
use kvs_core::model::Key;

fn slot(ring: Revisions, number: u64) -> u8 {
    (number % u64::from(ring.slots)).to_le_bytes()[0]
}

pub(crate) fn revision_key(key: &Key, ring: Revisions, number: u64) -> Vec<u8> {
    [key.as_bytes(), &[0, slot(ring, number)]].concat()
}

/// Adds `old`, encoded as `raw`, to the history and trims the history to `depth`.
/// Returns the new value for [`Stored::revisions`].
pub(crate) fn push_revision(
    overlay: &mut Overlay<'_>,
    key: &Key,
    old: &Stored,
    raw: Bytes,
    depth: u32,
) -> Revisions {
    let depth = u8::try_from(depth).unwrap_or(u8::MAX);
    let mut ring = resize_history(overlay, key, old.revisions, depth);
    if depth == 0 {
        drop_value(overlay, key, old);
        return ring;
    }
    if ring.count == depth {
        forget_oldest(overlay, key, &mut ring);
    }
    overlay.set(Family::History, revision_key(key, ring, ring.next), Some(raw));
    ring.next += 1;
    ring.count += 1;
    if old.inline().is_none() {
        ring.large = ring.count;
    }
    ring
}

/// Drops all earlier revisions. Returns the new value for [`Stored::revisions`].
pub(crate) fn drop_history(overlay: &mut Overlay<'_>, key: &Key, current: &Stored) -> Revisions {
    resize_history(overlay, key, current.revisions, 0)
}

/// Drops the revisions up to and including the number `last`.
pub(crate) fn drop_revisions(
    overlay: &mut Overlay<'_>,
    key: &Key,
    ring: &mut Revisions,
    last: u64,
) {
    for number in ring.numbers().take_while(|number| *number <= last) {
        forget_oldest(overlay, key, ring);
        overlay.delete(Family::History, &revision_key(key, *ring, number));
    }
}

/// Moves the newest revisions to a ring of the given size, and drops those that don't fit.
fn resize_history(overlay: &mut Overlay<'_>, key: &Key, old: Revisions, slots: u8) -> Revisions {
    if old.slots == slots {
        return old;
    }
    let mut ring = old;
    let mut kept = Vec::new();
    for number in old.numbers() {
        let at = revision_key(key, old, number);
        if ring.count > slots {
            forget_oldest(overlay, key, &mut ring);
        } else {
            kept.push((number, overlay.get_or_fail(Family::History, &at)));
        }
        overlay.delete(Family::History, &at);
    }
    ring.slots = slots;
    for (number, raw) in kept {
        overlay.set(Family::History, revision_key(key, ring, number), raw);
    }
    ring
}

/// Takes the oldest revision out of `ring` and drops its large value, if it has one. The caller
/// must overwrite or delete the slot.
fn forget_oldest(overlay: &mut Overlay<'_>, key: &Key, ring: &mut Revisions) {
    let number = ring.numbers().start;
    if ring.large > 0
        && let Some(raw) = overlay.get_or_fail(Family::History, &revision_key(key, *ring, number))
    {
        match Stored::decode_for(key.as_bytes(), &raw) {
            Ok(stored) => drop_value(overlay, key, &stored),
            // Leaking a large value is better than making the key unwritable.
            Err(error) => tracing::error!(%error, number, "dropping a damaged revision"),
        }
    }
    ring.large = ring.large.saturating_sub(1);
    ring.count -= 1;
}

/// Reads the revision that [`push_revision`] will have to read, if any.
pub(crate) fn prefetch_oldest(
    engine: &dyn Engine,
    key: &Key,
    ring: Revisions,
) -> Result<(), StorageError> {
    if ring.large > 0 && ring.count == ring.slots {
        engine.get(Family::History, &revision_key(key, ring, ring.numbers().start))?;
    }
    Ok(())
}

/// Returns the newest matching version of `key`, starting with `current`. Skips damaged
/// revisions.
pub(crate) fn find_version(
    overlay: &mut Overlay<'_>,
    key: &Key,
    current: &Stored,
    mut matches: impl FnMut(&Stored) -> bool,
) -> Result<Option<Stored>, StorageError> {
    if matches(current) {
        return Ok(Some(current.clone()));
    }
    for number in current.revisions.numbers().rev() {
        if let Some(raw) =
            overlay.get(Family::History, &revision_key(key, current.revisions, number))?
            && let Ok(stored) = Stored::decode_for(key.as_bytes(), &raw)
            && matches(&stored)
        {
            return Ok(Some(stored));
        }
    }
    Ok(None)
}

/// Reads the revision `number`, unless it is gone or a concurrent write has reused its slot.
pub(crate) fn revision(
    engine: &dyn Engine,
    key: &Key,
    ring: Revisions,
    number: u64,
) -> Result<Option<Stored>, StorageError> {
    let raw = engine.get(Family::History, &revision_key(key, ring, number))?;
    let stored = raw.map(|raw| Stored::decode_for(key.as_bytes(), &raw)).transpose()?;
    Ok(stored.filter(|stored| stored.revisions.next == number))
}

/// Reads all earlier revisions of `key`, each with the key of its entry. Fails if one is missing.
pub(crate) fn read(
    engine: &dyn Engine,
    key: &Key,
    ring: Revisions,
) -> Result<Vec<(Vec<u8>, Stored)>, StorageError> {
    let mut revisions = Vec::new();
    for number in ring.numbers() {
        let at = revision_key(key, ring, number);
        let raw = engine.get(Family::History, &at)?.unwrap_or_default();
        let stored = Stored::decode_for(key.as_bytes(), &raw)?;
        if stored.revisions.next != number {
            return Err(StorageError::damaged(key.as_str(), "a revision is missing"));
        }
        revisions.push((at, stored));
    }
    Ok(revisions)
}

pub(super) const ADVICE: &str =
    "the key's history is incomplete, but its current value is not affected";

/// Checks that the keys in `[from, to)` have exactly the `expected` revisions. `None` stands for a
/// record that could not be decoded.
pub(super) fn verify(
    check: &mut Verifier<'_>,
    from: &[u8],
    to: Option<&[u8]>,
    expected: &BTreeMap<Vec<u8>, Option<Revisions>>,
    mut verify_entry: impl FnMut(&mut Verifier<'_>, &[u8], &[u8]) -> Option<Stored>,
) -> Result<(), StorageError> {
    let mut missing = BTreeMap::new();
    for (key, ring) in expected.iter().filter_map(|(key, ring)| Some((key, (*ring)?))) {
        missing.extend(ring.numbers().map(|number| ((key.clone(), slot(ring, number)), number)));
    }
    check.each(Family::History, from, to, |check, entry, raw| {
        let [key @ .., 0, slot] = entry else {
            check.found(Family::History, entry, "malformed revision key", HARMLESS);
            return Ok(());
        };
        if let Some(number) = missing.remove(&(key.to_vec(), *slot)) {
            check.done.revisions += 1;
            if verify_entry(check, key, raw).is_some_and(|it| it.revisions.next != number) {
                let problem = format!("revision {number} has been replaced by another one");
                check.found(Family::History, key, &problem, ADVICE);
            }
        } else if expected.get(key) != Some(&None) {
            let problem = format!("no record refers to the revision in slot {slot}");
            check.found(Family::History, key, &problem, HARMLESS);
        }
        Ok(())
    })?;
    for ((key, _), number) in missing {
        check.found(Family::History, &key, &format!("revision {number} is missing"), ADVICE);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verify::tests::{filled, plant, stored};

    #[tokio::test]
    async fn verify_finds_missing_extra_and_damaged_revisions() {
        let (engine, _) = filled().await;
        let depth = stored(&engine, "often").revisions.slots;
        let newest = stored(&engine, "often").encode();
        for (slot, value) in [
            (0, None),
            (depth - 1, None),
            (depth, Some(&*newest)),
            (0, Some(&*newest)),
            (0, Some(b"?")),
        ] {
            let at = [b"often\0".as_slice(), &[slot]].concat();
            plant(&engine, Family::History, &at, value, &[("history", "often")]);
        }
    }
}
