//! What an initiator compares by sketches: first its blocks, then the records in those that differ.
//! Where a sketch does not tell, or no longer does, it goes on by cutting ranges.

use bytes::Bytes;

use super::task::{Sketched, Task};
use super::{Initiator, all_keys, lowest_level};
use crate::model::Key;
use crate::proto::digest::{Piece, ShortId};
use crate::proto::list::LIST_ITEMS_MAX;
use crate::proto::reconcile::replica::{
    Fallible, ListedRecords, Replica, SessionError, block_ids, sketch_of,
};
use crate::proto::sketch::{SYMBOL_BYTES, Sketch};
use crate::proto::wire::{Given, Range, Request, Response};

/// The symbols of the first sketch. They tell one or two records that differ, and estimate more.
const SYMBOLS_FIRST: usize = 16;
/// The symbols of a sketch that is to estimate many differences.
const SYMBOLS_ESTIMATE: usize = 512;
/// How many sketches of the same elements are tried.
const TRIES_MAX: u8 = 5;

/// More elements than differ, mostly, where so many symbols did not tell them but `estimated` them.
fn at_most(estimated: u64, symbols: usize) -> u64 {
    estimated.saturating_add(estimated / 8).max(symbols as u64 * 3 / 4)
}

impl Initiator {
    /// Whether sketches pay for sides with so many records.
    pub(super) fn may_sketch(&self, mine: u64, theirs: u64) -> bool {
        let fewer = mine.min(theirs);
        fewer >= self.limits.sketched_min && mine.abs_diff(theirs) <= fewer / 2
    }

    /// Begins to compare by sketches.
    pub(super) fn sketch_blocks<R: Replica>(&mut self, replica: &R) {
        // a level has one block more than boundaries
        let level = lowest_level(replica, &all_keys(), self.limits.blocks_max - 1);
        self.tasks.push(Task::Sketch { level, symbols: SYMBOLS_FIRST, tries: 1 });
    }

    /// Compares a range by cutting it.
    pub(super) fn cut<R: Replica>(&mut self, replica: &R, range: Range) {
        let level = self.cutting_level(replica, &range);
        self.tasks.push(Task::Cut(range, level));
    }

    fn cut_all<R: Replica>(&mut self, replica: &R) {
        self.cut(replica, all_keys());
    }

    /// Takes the response to a sketch, or to the request for one.
    pub(super) fn compare_sketched<R: Replica>(
        &mut self,
        replica: &R,
        mut asked: Vec<Task>,
        response: Response,
    ) -> Fallible<(), R> {
        match (asked.pop(), response) {
            (Some(Task::Sketch { level, symbols, tries }), Response::Sketched(bytes)) => {
                let theirs = Sketch::decode(&bytes).filter(|theirs| theirs.symbols() == symbols);
                let malformed = || SessionError::Malformed("not the sketch asked for".to_owned());
                self.compare_blocks(replica, level, tries, &theirs.ok_or_else(malformed)?)
            }
            (Some(Task::Sketch { .. }), Response::Undecoded(_)) => {
                self.cut_all(replica);
                Ok(())
            }
            (Some(Task::WantSketched(mut sketched)), Response::Undecoded(elements)) => {
                sketched.tries += 1;
                let elements = at_most(elements, sketched.symbols);
                self.want_sketched(replica, sketched, elements)
            }
            (Some(Task::WantSketched(asked)), Response::Decoded { given, rest, lacking }) => {
                let lacking = lacking.into_iter().collect();
                let Some(mine) = asked.listing.keys(&lacking) else {
                    // The sketch told what is not so.
                    self.cut_all(replica);
                    return Ok(());
                };
                self.take_keys(replica, given, rest, mine)
            }
            (Some(Task::WantKeys { keys, mine }), Response::Decoded { given, rest, .. })
                if rest.len() < keys.len() =>
            {
                self.take_keys(replica, given, rest, mine)
            }
            _ => Err(SessionError::unexpected()),
        }
    }

    /// Finds the blocks that only this side has, and makes the tasks of their ranges.
    fn compare_blocks<R: Replica>(
        &mut self,
        replica: &R,
        level: u8,
        tries: u8,
        theirs: &Sketch,
    ) -> Fallible<(), R> {
        let blocks = replica.pieces(level, &[], None).map_err(SessionError::Store)?;
        let ids = block_ids(&blocks);
        match sketch_of(&ids, theirs.symbols()).difference(theirs) {
            Ok(difference) => {
                let is_mine = |id: &&ShortId| difference.first.contains(*id);
                let found = ids.iter().filter(is_mine).count();
                // Both sides' blocks cover all keys: one side alone cannot have others.
                let is_sound = found == difference.first.len()
                    && difference.first.is_empty() == difference.second.is_empty();
                if !is_sound {
                    self.cut_all(replica);
                    return Ok(());
                }
                let differing = blocks.iter().zip(&ids).map(|(_, id)| is_mine(&id)).collect();
                let (all, found) = (blocks.len() as u64, found as u64);
                // Some blocks hold several of the keys that differ.
                let keys = found + found * found / (2 * all);
                // A key with different records adds two elements, one that a side lacks adds one.
                let root = replica.root().count;
                let net = self.peer.map_or(0, |peer| peer.records.abs_diff(root));
                self.sketch_ranges(replica, &blocks, differing, 2 * keys - net.min(keys))
            }
            Err(elements) => {
                // How many blocks there are for each of the elements, two of which are one block.
                let share = blocks.len() as u64 / elements.max(1);
                let (finer, most) = (level.saturating_sub(1), self.limits.finer_blocks_max());
                let is_finest = finer == 0 || replica.boundaries(finer, &[], None, most) == most;
                let symbols = Sketch::symbols_for(at_most(elements, theirs.symbols()));
                if share < 8 && !is_finest {
                    let symbols = SYMBOLS_ESTIMATE;
                    self.tasks.push(Task::Sketch { level: finer, symbols, tries: 1 });
                } else if tries == TRIES_MAX {
                    self.cut_all(replica);
                } else if let Some(symbols) = symbols.filter(|_| share >= 2) {
                    self.tasks.push(Task::Sketch { level, symbols, tries: tries + 1 });
                } else {
                    // Too many blocks differ.
                    let differing = vec![true; blocks.len()];
                    self.sketch_ranges(replica, &blocks, differing, 0)?;
                }
                Ok(())
            }
        }
    }

    /// Makes the tasks of the `differing` ones among all `blocks`, in which about so many
    /// `elements` differ; 0 when that is unknown.
    fn sketch_ranges<R: Replica>(
        &mut self,
        replica: &R,
        blocks: &[Piece],
        differing: Vec<bool>,
        elements: u64,
    ) -> Fallible<(), R> {
        let bytes = |start: &[u8]| Bytes::copy_from_slice(start);
        let ends = blocks.iter().skip(1).map(|(start, _)| Some(bytes(start))).chain([None]);
        let mut all: Vec<Sketched> = Vec::new();
        for (((start, sum), to), _) in blocks.iter().zip(ends).zip(differing).filter(|(_, is)| *is)
        {
            let most = self.limits.sketched_max;
            let has_room = |last: &&mut Sketched| last.records + sum.count <= most;
            let from = bytes(start);
            let Some(last) = all.last_mut().filter(has_room) else {
                let ranges = vec![Range { from, to }];
                let (records, listing) = (sum.count, ListedRecords::default());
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

    /// Makes the tasks of ranges in which about so many `elements` differ; 0 when that is unknown.
    fn want_sketched<R: Replica>(
        &mut self,
        replica: &R,
        mut sketched: Sketched,
        elements: u64,
    ) -> Fallible<(), R> {
        let symbols = if elements == 0 {
            Some(SYMBOLS_ESTIMATE)
        } else {
            Sketch::symbols_for(elements).filter(|_| elements <= LIST_ITEMS_MAX as u64 * 2)
        };
        let Some(symbols) = symbols.filter(|_| sketched.tries <= TRIES_MAX) else {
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
            self.tasks.push(Task::WantSketched(sketched));
        }
        Ok(())
    }

    /// The request for the records that a sketch of this side's lacks.
    pub(super) fn ask_sketched<R: Replica>(
        &mut self,
        replica: &R,
        mut sketched: Sketched,
    ) -> Fallible<Request, R> {
        let ranges = sketched.ranges.clone();
        sketched.listing = ListedRecords::read(replica, &ranges).map_err(SessionError::Store)?;
        let sketch = sketched.listing.sketch(sketched.symbols).encode();
        self.asked.push(Task::WantSketched(sketched));
        Ok(Request::WantSketched { ranges, sketch })
    }

    /// Takes records that only the responder has. It has others at the keys `rest`, and lacks those
    /// of this side at the keys `mine`.
    fn take_keys<R: Replica>(
        &mut self,
        replica: &R,
        given: Given,
        rest: Vec<Key>,
        mine: Vec<Key>,
    ) -> Fallible<(), R> {
        let theirs = self.take(replica, given)?;
        // What becomes of a record is known when the other one of its key has come.
        let (later, now) = mine.into_iter().partition(|key| rest.binary_search(key).is_ok());
        if !rest.is_empty() {
            self.tasks.push(Task::WantKeys { keys: rest, mine: later });
        }
        if !now.is_empty() {
            self.tasks.push(Task::Give { keys: now, theirs, whole: false });
        }
        Ok(())
    }
}
