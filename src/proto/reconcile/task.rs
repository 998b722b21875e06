//! The tasks of a session's initiator: differences that it still has to settle; see
//! [`reconcile`](super).

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::replica::{Listed, Replica, SessionError, SessionLimits};
use super::sketching::ListedRecords;
use crate::model::Key;
use crate::proto::digest::ShortId;
use crate::proto::sketch::SYMBOLS_MAX;
use crate::proto::wire::{Mode, Outline, Range, Wanted};

/// A difference to settle.
#[derive(Clone, Debug)]
pub(super) enum Task {
    /// Have the responder cut a range at a level.
    Cut(Range, u8),
    /// Receive records. `mine` are the keys of the listed ids, in their order, when this side
    /// listed them; else it is empty.
    Want { wanted: Wanted, mine: Vec<Key> },
    /// Receive all records of a range that this side lacks: the responder has replaced some of
    /// those that it listed.
    WantOthers(Range),
    /// Give the records of these keys, except those that the responder has itself: `theirs` are
    /// their short ids. Not `whole`: large values stay behind at first.
    Give { keys: Vec<Key>, theirs: BTreeSet<ShortId>, whole: bool },
    /// Give outlines.
    Offer(Vec<Outline>),
    /// Give all records of a range except those with these ids.
    GiveAllBut(Range, BTreeSet<ShortId>),
    /// Compare all blocks of a level by a sketch with so many symbols: the first, or a later try.
    Sketch { level: u8, symbols: usize, tries: u8 },
    /// Compare the records of ranges by a sketch, and receive those that this side lacks.
    WantSketched(Sketched),
    /// Receive what the responder holds for `keys`. It lacks the records that this side has at
    /// the keys `mine`: give them afterwards, unless they are replaced.
    WantKeys { keys: Vec<Key>, mine: Vec<Key> },
}

/// Ranges whose records are compared by a sketch.
#[derive(Clone, Debug)]
pub(super) struct Sketched {
    /// In key order.
    pub(super) ranges: Vec<Range>,
    /// How many records this side holds there.
    pub(super) records: u64,
    /// Those, once they were listed.
    pub(super) listing: ListedRecords,
    /// How many symbols the sketch has.
    pub(super) symbols: usize,
    /// How many sketches of them were tried, with this one.
    pub(super) tries: u8,
}

impl Task {
    /// Checks what holds for a task of a session with these limits.
    ///
    /// # Panics
    /// When it does not: a bug.
    pub(super) fn check_invariants(&self, limits: &SessionLimits) {
        if let Self::WantSketched(Sketched { ranges, symbols, .. }) = self {
            let in_order = ranges.is_sorted_by(|a, b| a.to.as_ref().is_some_and(|to| *to < b.from));
            assert!(!ranges.is_empty() && in_order, "sketched ranges touch or overlap");
            assert!((1..=SYMBOLS_MAX).contains(symbols), "no sketch has so many symbols");
        }
        let Self::Want { wanted, mine } = self else { return };
        if wanted.mode == Mode::Only {
            assert!(mine.is_empty(), "a want of the responder's ids names keys of this side");
        } else {
            assert_eq!(wanted.ids.len(), mine.len(), "an id stands for each key");
            assert!(mine.len() <= limits.ids_max, "a want lists too many ids");
            assert!(mine.is_sorted_by(|a, b| a < b), "the keys of a want are in order");
        }
    }
}

/// How many lists of ids are made at once.
const LISTS_MAX: usize = 16;

/// Lists this side's records of a range, and wants all others: at least one task. What lies behind
/// [`LISTS_MAX`] lists stays one task, as the range may hold every record.
pub(super) fn want_others<R: Replica>(
    replica: &R,
    range: Range,
    limits: &SessionLimits,
) -> Result<Vec<Task>, SessionError<R::Error>> {
    let mut tasks = Vec::new();
    let mut mine: Vec<(Bytes, ShortId)> = Vec::new();
    let mut rest = None;
    let walk = &mut |listed: Listed<'_>| {
        if mine.len() == limits.ids_max.saturating_mul(LISTS_MAX) {
            rest = Some(Bytes::copy_from_slice(listed.key));
            return ControlFlow::Break(());
        }
        mine.push((Bytes::copy_from_slice(listed.key), listed.id));
        ControlFlow::Continue(())
    };
    replica.list(&range.from, range.to.as_deref(), walk).map_err(SessionError::Store)?;
    let mut chunks: Vec<_> = mine.chunks(limits.ids_max).collect();
    if chunks.is_empty() {
        chunks.push(&[]);
    }
    let mut end = range.to;
    if let Some(from) = rest {
        tasks.push(Task::WantOthers(Range { from: from.clone(), to: end.replace(from) }));
    }
    for (at, chunk) in chunks.iter().enumerate().rev() {
        let start = chunk.first().map(|(key, _)| key.clone());
        let from = if at == 0 { range.from.clone() } else { start.unwrap_or_default() };
        let range = Range { from: from.clone(), to: end.replace(from) };
        let ids = chunk.iter().map(|(_, id)| *id).collect();
        let keys: Result<Vec<_>, _> = chunk.iter().map(|(k, _)| Key::from_bytes(k)).collect();
        let mine = keys.map_err(|e| SessionError::Malformed(e.to_string()))?;
        let wanted = Wanted { range, ids, mode: Mode::AllBut };
        tasks.push(Task::Want { wanted, mine });
    }
    Ok(tasks)
}

/// The rest of a range that was wanted with [`Mode::AllBut`], from the key at which the response
/// stopped.
pub(super) fn rest_of(wanted: &Wanted, mine: &[Key], from: Bytes) -> Task {
    let done = mine.iter().take_while(|key| *key.as_bytes() < *from).count();
    let ids = wanted.ids.iter().skip(done).copied().collect();
    let mine = mine.iter().skip(done).cloned().collect();
    let range = Range { from, to: wanted.range.to.clone() };
    Task::Want { wanted: Wanted { range, ids, mode: Mode::AllBut }, mine }
}
