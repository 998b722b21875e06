//! Sketch-based comparison, first of blocks and then of the records in differing blocks. Falls back
//! to cutting ranges if a sketch fails to decode or goes stale.

use bytes::Bytes;

use super::task::{SessionTask, Sketched};
use super::{Initiator, all_keys, lowest_level};
use crate::model::Key;
use crate::proto::list::LIST_ITEMS_MAX;
use crate::proto::merkle::{BlockSum, ShortId};
use crate::proto::reconcile::replica::{
    Fallible, ListedRecords, Replica, SessionError, block_ids, sketch_of,
};
use crate::proto::sketch::{SYMBOL_BYTES, Sketch};
use crate::proto::wire::{Range, RecordBatch, Request, Response};

/// The size of the first sketch. It can decode one or two differences and estimate larger counts.
const SYMBOLS_FIRST: usize = 16;
/// The size of a sketch used to estimate a large difference.
const SYMBOLS_ESTIMATE: usize = 512;
/// The number of sketches to try before falling back.
const TRIES_MAX: u8 = 5;

/// Returns a likely upper bound on the difference after a sketch of this size failed to decode.
fn difference_bound(estimated: u64, symbols: usize) -> u64 {
    estimated.saturating_add(estimated / 8).max(symbols as u64 * 3 / 4)
}

impl Initiator {
    /// Returns whether sketches are worthwhile for these record counts.
    pub(super) fn may_sketch(&self, mine: u64, theirs: u64) -> bool {
        let fewer = mine.min(theirs);
        fewer >= self.limits.sketched_min && mine.abs_diff(theirs) <= fewer / 2
    }

    pub(super) fn sketch_blocks<R: Replica>(&mut self, replica: &R) {
        // A level with n boundaries has n + 1 blocks.
        let level = lowest_level(replica, &all_keys(), self.limits.blocks_max - 1);
        self.tasks.push(SessionTask::Sketch { level, symbols: SYMBOLS_FIRST, tries: 1 });
    }

    /// Compares a range by cutting it.
    pub(super) fn cut<R: Replica>(&mut self, replica: &R, range: Range) {
        let level = self.cutting_level(replica, &range);
        self.tasks.push(SessionTask::Cut(range, level));
    }

    fn cut_all<R: Replica>(&mut self, replica: &R) {
        self.cut(replica, all_keys());
    }

    /// Handles the response to a sketch request or a request for keys.
    pub(super) fn compare_sketched<R: Replica>(
        &mut self,
        replica: &R,
        mut asked: Vec<SessionTask>,
        response: Response,
    ) -> Fallible<(), R> {
        match (asked.pop(), response) {
            (Some(SessionTask::Sketch { level, symbols, tries }), Response::Sketched(bytes)) => {
                let theirs = Sketch::decode(&bytes).filter(|theirs| theirs.symbols() == symbols);
                let Some(theirs) = theirs else {
                    return Err(SessionError::Malformed("invalid block sketch".to_owned()));
                };
                self.compare_blocks(replica, level, tries, &theirs)
            }
            (Some(SessionTask::Sketch { .. }), Response::Undecoded(_)) => {
                self.cut_all(replica);
                Ok(())
            }
            (Some(SessionTask::WantSketched(mut sketched)), Response::Undecoded(elements)) => {
                sketched.tries += 1;
                let elements = difference_bound(elements, sketched.symbols);
                self.want_sketched(replica, sketched, elements)
            }
            (
                Some(SessionTask::WantSketched(asked)),
                Response::Decoded { batch, rest, lacking },
            ) => {
                let lacking = lacking.into_iter().collect();
                let Some(mine) = asked.listing.keys(&lacking) else {
                    // The sketch decoded to ids that don't exist here.
                    self.cut_all(replica);
                    return Ok(());
                };
                self.receive_keys(replica, batch, rest, mine)
            }
            (Some(SessionTask::WantKeys { keys, mine }), Response::Decoded { batch, rest, .. })
                if rest.len() < keys.len() =>
            {
                self.receive_keys(replica, batch, rest, mine)
            }
            _ => Err(SessionError::unexpected()),
        }
    }

    /// Finds the blocks that only exist locally and queues tasks for their ranges.
    fn compare_blocks<R: Replica>(
        &mut self,
        replica: &R,
        level: u8,
        tries: u8,
        theirs: &Sketch,
    ) -> Fallible<(), R> {
        let blocks = replica.subranges(level, &[], None).map_err(SessionError::Store)?;
        let ids = block_ids(&blocks);
        match sketch_of(&ids, theirs.symbols()).difference(theirs) {
            Ok(difference) => {
                let is_mine = |id: &&ShortId| difference.first.contains(*id);
                let found = ids.iter().filter(is_mine).count();
                // Each side's blocks cover the whole key space, so a real difference shows up on
                // both sides.
                let is_sound = found == difference.first.len()
                    && difference.first.is_empty() == difference.second.is_empty();
                if !is_sound {
                    self.cut_all(replica);
                    return Ok(());
                }
                let differing = blocks.iter().zip(&ids).map(|(_, id)| is_mine(&id)).collect();
                let all = blocks.len() as u64;
                let found = found as u64;
                // Allow for blocks that contain more than one differing key.
                let keys = found + found * found / (2 * all);
                // A changed key contributes two elements, and a missing key contributes one.
                let root = replica.root().count;
                let net = self.peer.map_or(0, |peer| peer.records.abs_diff(root));
                self.sketch_ranges(replica, &blocks, differing, 2 * keys - net.min(keys))
            }
            Err(elements) => {
                // This is the number of blocks per differing element. Each differing block
                // contributes two elements.
                let share = blocks.len() as u64 / elements.max(1);
                let finer = level.saturating_sub(1);
                let most = self.limits.finer_blocks_max();
                let is_finest = finer == 0 || replica.boundaries(finer, &[], None, most) == most;
                let symbols = Sketch::symbols_for(difference_bound(elements, theirs.symbols()));
                if share < 8 && !is_finest {
                    let symbols = SYMBOLS_ESTIMATE;
                    self.tasks.push(SessionTask::Sketch { level: finer, symbols, tries: 1 });
                } else if tries == TRIES_MAX {
                    self.cut_all(replica);
                } else if let Some(symbols) = symbols
                    && share >= 2
                {
                    self.tasks.push(SessionTask::Sketch { level, symbols, tries: tries + 1 });
                } else {
                    // Too many blocks differ.
                    let differing = vec![true; blocks.len()];
                    self.sketch_ranges(replica, &blocks, differing, 0)?;
                }
                Ok(())
            }
        }
    }

    /// Groups the `differing` blocks into sketch tasks. `elements` is the estimated difference, or
    /// 0 if unknown.
    fn sketch_ranges<R: Replica>(
        &mut self,
        replica: &R,
        blocks: &[BlockSum],
        differing: Vec<bool>,
        elements: u64,
    ) -> Fallible<(), R> {
        let bytes = |start: &[u8]| Bytes::copy_from_slice(start);
        let ends = blocks.iter().skip(1).map(|(start, _)| Some(bytes(start))).chain([None]);
        let mut all: Vec<Sketched> = Vec::new();
        for (((start, sum), to), _) in blocks.iter().zip(ends).zip(differing).filter(|(_, is)| *is)
        {
            let most = self.limits.sketched_max;
            let from = bytes(start);
            let Some(last) = all.last_mut().filter(|last| last.records + sum.count <= most) else {
                let ranges = vec![Range { from, to }];
                let records = sum.count;
                let listing = ListedRecords::default();
                all.push(Sketched { ranges, records, listing, symbols: 0, tries: 1 });
                continue;
            };
            last.records += sum.count;
            match last.ranges.last_mut().filter(|range| range.to.as_ref() == Some(&from)) {
                Some(neighbour) => neighbour.to = to,
                None => last.ranges.push(Range { from, to }),
            }
        }
        let records: u64 = all.iter().map(|sketched| sketched.records).sum();
        for sketched in all.into_iter().rev() {
            let share = elements.saturating_mul(sketched.records).div_ceil(records.max(1));
            self.want_sketched(replica, sketched, share)?;
        }
        Ok(())
    }

    /// Queues the cheapest way to compare some ranges. `elements` is the estimated difference, or 0
    /// if unknown.
    fn want_sketched<R: Replica>(
        &mut self,
        replica: &R,
        mut sketched: Sketched,
        elements: u64,
    ) -> Fallible<(), R> {
        let symbols = if sketched.tries > TRIES_MAX || elements > LIST_ITEMS_MAX as u64 * 2 {
            None
        } else if elements == 0 {
            Some(SYMBOLS_ESTIMATE)
        } else {
            Sketch::symbols_for(elements)
        };
        let Some(symbols) = symbols else {
            sketched.ranges.into_iter().for_each(|range| self.cut(replica, range));
            return Ok(());
        };
        sketched.symbols = symbols.max(SYMBOLS_FIRST);
        let id_bytes = size_of::<ShortId>() as u64;
        if sketched.records * id_bytes <= (sketched.symbols * SYMBOL_BYTES) as u64 {
            for range in sketched.ranges {
                self.want_others(replica, range)?;
            }
        } else {
            self.tasks.push(SessionTask::WantSketched(sketched));
        }
        Ok(())
    }

    /// Sketches the local records and builds a request for the missing ones.
    pub(super) fn ask_sketched<R: Replica>(
        &mut self,
        replica: &R,
        mut sketched: Sketched,
    ) -> Fallible<Request, R> {
        let ranges = sketched.ranges.clone();
        sketched.listing = ListedRecords::read(replica, &ranges).map_err(SessionError::Store)?;
        let sketch = sketched.listing.sketch(sketched.symbols).encode();
        self.asked.push(SessionTask::WantSketched(sketched));
        Ok(Request::WantSketched { ranges, sketch })
    }

    /// Handles records that only the responder has. `rest` lists those that didn't fit, and `mine`
    /// lists the local records that the responder is missing.
    fn receive_keys<R: Replica>(
        &mut self,
        replica: &R,
        batch: RecordBatch,
        rest: Vec<Key>,
        mine: Vec<Key>,
    ) -> Fallible<(), R> {
        let theirs = super::ids_of(replica, &batch);
        self.queue_records(replica, batch)?;
        // Don't send a record until the responder's version of the same key has arrived.
        let (later, now) = mine.into_iter().partition(|key| rest.binary_search(key).is_ok());
        if !rest.is_empty() {
            self.tasks.push(SessionTask::WantKeys { keys: rest, mine: later });
        }
        if !now.is_empty() {
            self.tasks.push(SessionTask::Send { keys: now, theirs });
        }
        Ok(())
    }
}
