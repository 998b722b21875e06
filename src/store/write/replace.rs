//! What it takes to put a record in the place of another: its revision, its value, its expiry, its
//! entry, and the news of it.

use bytes::Bytes;

use super::effects::{Effect, Effects};
use super::view::{CurrentEntry, View};
use crate::model::record::RecordHash;
use crate::model::{Header, Key};
use crate::store::ReadError;
use crate::store::disk::layout::{Body, Marks, Stored, Touched};
use crate::store::feed::{Announcement, Cause};

/// A record that takes the place of what its key has.
pub(super) struct Replacement {
    pub key: Key,
    /// What the key has now, dead or alive.
    pub current: Option<CurrentEntry>,
    pub header: Header,
    pub value: NewValue,
    pub marks: Marks,
    pub cause: Cause,
    /// What the audit log calls it, where a client wrote it.
    pub kind: &'static str,
}

/// The value of a record that takes the place of another.
pub(super) enum NewValue {
    /// These bytes; none for a tombstone.
    Bytes(Bytes),
    /// What the key has stays: it is the same write under a new dot.
    Restamped,
    /// What the key has stays, and the record is a touch of it.
    Kept,
}

impl Replacement {
    /// Adds all that follows from it to `effects`.
    pub fn decide(self, view: &mut View<'_>, effects: &mut Effects) -> Result<(), ReadError> {
        let Self { key, current, header, value, mut marks, cause, kind } = self;
        // the old dot of a restamped write may also name another write, which peers must not skip
        let replaced = current.as_ref().filter(|_| !matches!(value, NewValue::Restamped));
        let replaced = replaced.map(|current| current.stored.header.dot);
        if let Some(current) = &current {
            announce_expiry(view, &key, &current.stored, effects);
        }
        if cause == Cause::Client {
            view.audit(kind, &key, &header, effects);
            effects.push(Effect::Wrote(header.dot));
            // a timestamp right after high owes nothing to the clock
            marks.unconfirmed =
                !view.is_confirmed && header.version.timestamp > view.stamps.totals.high.next();
        }
        let hash = header.hash();
        let is_touch = matches!(value, NewValue::Kept);
        let (revisions, touched, body) = match (value, current) {
            (NewValue::Kept, Some(CurrentEntry { stored, .. })) => {
                assert_eq!(stored.header.content, header.content, "a touch changes no value");
                let times = 1 + stored.touched.map_or(0, |touched| touched.times);
                let touched = Touched { times, written_at: stored.written_at() };
                (stored.revisions, Some(touched), stored.body)
            }
            (NewValue::Restamped, Some(CurrentEntry { stored, .. })) => {
                (stored.revisions, stored.touched, stored.body)
            }
            (NewValue::Kept | NewValue::Restamped, None) => {
                unreachable!("{key} has no value to keep")
            }
            (NewValue::Bytes(value), current) => {
                let kept = current.map(|current| keep_revision(view, &key, current, effects));
                let revisions = kept.transpose()?.unwrap_or_default();
                (revisions, None, place(view, &key, hash, value, effects)?)
            }
        };
        // anything else is read from the store for a push, which checks it against high
        let is_pushed = cause == Cause::Client && !marks.unconfirmed;
        // a copy, since the feed must not keep the whole request alive that the value is a part of
        let small = match &body {
            Body::Inline(body) if is_pushed => Some(Bytes::copy_from_slice(body)),
            _ => None,
        };
        effects.push(Effect::Announce(Announcement {
            key: key.clone(),
            header: header.clone(),
            cause,
            body: small,
            is_touch: is_touch && !marks.unconfirmed,
            replaced,
        }));
        let stored = Stored { header, hash, marks, revisions, touched, body };
        effects.push(Effect::PutRecord { key, stored: Box::new(stored) });
        Ok(())
    }
}

/// Finds the place of a new value: behind its header, or apart where it is large.
fn place(
    view: &mut View<'_>,
    key: &Key,
    hash: RecordHash,
    body: Bytes,
    effects: &mut Effects,
) -> Result<Body, ReadError> {
    if body.len() < view.rules.blob_threshold_bytes {
        return Ok(Body::Inline(body));
    }
    let name = view.free_name(key, hash)?;
    effects.push(Effect::PutValue { key: key.clone(), name, body });
    Ok(Body::Apart(name))
}

/// A value that expired, and that no sweep has met before it is replaced, is announced now: readers
/// of the feed learn that it expired before they learn what followed.
fn announce_expiry(view: &View<'_>, key: &Key, stored: &Stored, effects: &mut Effects) {
    if stored.expired_at(view.now).is_some() {
        effects.announce(key, &stored.header, Cause::Expiry);
    }
}

/// Makes a revision of what the key has, and drops those beyond the depth; gives the numbers that
/// are left, `[first, next)`.
fn keep_revision(
    view: &mut View<'_>,
    key: &Key,
    current: CurrentEntry,
    effects: &mut Effects,
) -> Result<(u64, u64), ReadError> {
    let CurrentEntry { stored, raw } = current;
    let depth = view.rules.history_depth;
    let (mut first, mut next) = stored.revisions;
    assert!(first <= next, "revisions of {key} are numbered from {first} to {next}");
    if depth == 0 {
        drop_value(key, &stored, effects);
    } else {
        effects.push(Effect::PutRevision { key: key.clone(), number: next, raw });
        next += 1;
    }
    while next - first > depth {
        drop_revision(view, key, first, effects)?;
        first += 1;
    }
    Ok((first, next))
}

/// Drops the current record `stored` of `key` whole: with its value, its earlier revisions and all
/// that indexes know of it. Gives how many records these are together.
pub(in crate::store) fn drop_record(
    view: &mut View<'_>,
    key: &Key,
    stored: &Stored,
    effects: &mut Effects,
) -> Result<u64, ReadError> {
    announce_expiry(view, key, stored, effects);
    drop_value(key, stored, effects);
    let (first, next) = stored.revisions;
    for number in first..next {
        drop_revision(view, key, number, effects)?;
    }
    effects.push(Effect::DropRecord { key: key.clone() });
    Ok(1 + next - first)
}

/// Drops an earlier record, and its value where that lies apart.
fn drop_revision(
    view: &mut View<'_>,
    key: &Key,
    number: u64,
    effects: &mut Effects,
) -> Result<(), ReadError> {
    match view.revision(key, number) {
        Ok(Some(stored)) => drop_value(key, &stored, effects),
        Ok(None) => {}
        // it must not keep the key from being written; a large value of it is not freed
        Err(error @ ReadError::Damaged { .. }) => {
            tracing::error!(%error, number, "a damaged revision is dropped");
        }
        Err(error) => return Err(error),
    }
    effects.push(Effect::DropRevision { key: key.clone(), number });
    Ok(())
}

/// Frees the value of `stored` where it lies apart.
fn drop_value(key: &Key, stored: &Stored, effects: &mut Effects) {
    if let Body::Apart(name) = stored.body {
        effects.push(Effect::DropValue { key: key.clone(), name });
    }
}
