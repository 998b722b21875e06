//! Merges what a peer holds for a key with what this node holds.
//!
//! What a node has seen and does not hold, it let go on purpose. So each key takes two steps:
//! the own record goes if the peer has let it go; then the peer's record merges by version, unless
//! this node has let it go.

use bytes::Bytes;

use super::effects::Effects;
use super::group::Group;
use super::job::{Batch, Job, Via};
use super::replace::{self, NewValue, Replacement};
use super::superseded;
use super::view::{CurrentEntry, View};
use crate::model::{Dot, Header, Key, Record};
use crate::store::disk::layout::Marks;
use crate::store::feed::Cause;
use crate::store::{Applied, ReadError, Store, WriteError};

/// Values that go are copied into reports. Beyond this size a group spares them for the next one.
const LET_GO_BYTES_MAX: usize = 8 << 20;

impl Store {
    /// Merges whole records ([`Record::is_whole`]) as if a peer had pushed them.
    ///
    /// # Errors
    /// When the node is stopping or storage failed; some may have been merged.
    pub async fn apply(&self, records: Vec<(Key, Record)>) -> Result<Applied, WriteError> {
        self.apply_pushed(records, Vec::new(), Vec::new()).await
    }

    /// Merges a push: whole records, then touches, which come without their values
    /// ([`Applied::lacking`]). These writes, and those that they `replaced`, enter the context.
    ///
    /// # Errors
    /// As [`Self::apply`].
    pub async fn apply_pushed(
        &self,
        records: Vec<(Key, Record)>,
        touches: Vec<(Key, Header)>,
        replaced: Vec<Dot>,
    ) -> Result<Applied, WriteError> {
        let outlines = touches.into_iter().map(|(key, header)| (key, Some(header))).collect();
        let batch = Batch { records, outlines, via: Via::Push(replaced) };
        self.submit(|reply| Job::Apply { batch, reply }).await
    }
}

/// What a merge did with a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reception {
    /// The peer's record is stored.
    Taken,
    /// It would be, but its value is missing.
    Lacking,
    /// Nothing changes.
    Kept,
    /// The key holds nothing, and held no live value.
    Empty,
    /// A live value went with nothing in its place.
    LetGo,
    /// It would have.
    Spared,
}

/// A peer's record, with the value if that came along.
type Sent = (Header, Option<Bytes>);

pub(super) fn merge_all(group: &mut Group<'_>, batch: Batch) -> Result<Applied, WriteError> {
    let Batch { records, outlines, via } = batch;
    let records = records.into_iter().map(|(key, r)| (key, Some((r.header, Some(r.body)))));
    let outlines = outlines.into_iter().map(|(key, header)| (key, header.map(|h| (h, None))));
    let mut applied = Applied::default();
    for (key, sent) in records.chain(outlines) {
        let write = sent.as_ref().map(|(header, _)| (header.dot, header.version.timestamp));
        let is_seen = write.is_some_and(|(dot, _)| group.has_seen(dot));
        let reception = group.run(|view| {
            let mut effects = Effects::default();
            let reception = decide(view, &key, sent, is_seen, &via, &mut effects);
            Ok((reception.map_err(WriteError::Failed)?, effects))
        })?;
        let is_merged = matches!(reception, Reception::Taken | Reception::Kept);
        if let Some((dot, timestamp)) = write.filter(|_| is_merged) {
            group.stamps().totals.raise(timestamp);
            // What a session brings enters when it leaves, or with the peer's context at the end.
            // It comes in key order, which would break the context into millions of runs.
            if matches!(via, Via::Push(_)) {
                group.see(dot);
            }
        }
        applied.let_go += u64::from(reception == Reception::LetGo);
        match reception {
            Reception::Taken => applied.replaced += 1,
            Reception::Kept => applied.kept += 1,
            Reception::Lacking => applied.lacking.push(key),
            Reception::Spared => applied.spared.push(key),
            Reception::Empty | Reception::LetGo => applied.absent.extend(write.map(|_| key)),
        }
    }
    if let Via::Push(replaced) = via
        && applied.lacking.is_empty()
    {
        for dot in replaced {
            group.see(dot);
        }
    }
    Ok(applied)
}

fn decide(
    view: &mut View<'_>,
    key: &Key,
    sent: Option<Sent>,
    is_seen: bool,
    via: &Via,
    effects: &mut Effects,
) -> Result<Reception, ReadError> {
    let current = view.current(key)?;
    let own = current.as_ref().map(|current| &current.stored.header);
    let theirs = sent.as_ref().map(|(header, _)| header);
    if own == theirs {
        return Ok(Reception::Kept);
    }
    // a resumed snapshot, or a copy that restamps, may use one dot twice: versions decide then
    let is_twin = own.map(|own| own.dot) == theirs.map(|theirs| theirs.dot);
    let is_let_go =
        |own: &Header| matches!(via, Via::Session { seen, .. } if seen.contains(own.dot));
    let own = own.filter(|own| is_twin || !is_let_go(own));
    let sent = sent.filter(|_| is_twin || !is_seen);
    if let Some(sent) = sent.filter(|(header, _)| header.beats(own)) {
        return take(view, key, current, sent, effects);
    }
    if own.is_some() {
        return Ok(Reception::Kept);
    }
    let Some(mut current) = current else { return Ok(Reception::Empty) };
    let is_live = current.stored.is_live(view.now);
    if is_live {
        if matches!(via, Via::Session { spares: true, .. }) || view.entries.bytes > LET_GO_BYTES_MAX
        {
            return Ok(Reception::Spared);
        }
        superseded::let_go(view, key, &mut current, effects)?;
        effects.announce(key, &current.stored.header, Cause::LetGo);
    }
    replace::drop_record(view, key, &current.stored, effects)?;
    Ok(if is_live { Reception::LetGo } else { Reception::Empty })
}

/// Puts a peer's record in the place of `current`.
fn take(
    view: &mut View<'_>,
    key: &Key,
    mut current: Option<CurrentEntry>,
    (header, body): Sent,
    effects: &mut Effects,
) -> Result<Reception, ReadError> {
    let before = current.as_ref().map(|current| &current.stored.header);
    let value = match body {
        _ if before.is_some_and(|before| touches(&header, before)) => NewValue::Kept,
        Some(body) => NewValue::Bytes(body),
        None => return Ok(Reception::Lacking),
    };
    let displaced_twin =
        before.is_some_and(|before| before.version.timestamp == header.version.timestamp);
    if let Some(current) = &mut current {
        superseded::decide(view, key, current, &header, effects)?;
    }
    let marks = Marks { displaced_twin, named: true, ..Marks::default() };
    let (key, cause, kind) = (key.clone(), Cause::Peer, "merge");
    Replacement { key, current, header, value, marks, cause, kind }.decide(view, effects)?;
    Ok(Reception::Taken)
}

/// Whether `header` replaced the live value `before` with the same bytes: a touch, or a put that
/// looks like one.
fn touches(header: &Header, before: &Header) -> bool {
    header.parent == Some(before.version.uuid)
        && header.content == before.content
        && before.is_live(header.version.timestamp)
}
