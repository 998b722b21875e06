//! How both sides of a session make sketches of their blocks and of their records; see
//! [`sketch`](crate::proto::sketch).

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::replica::Replica;
use crate::model::Key;
use crate::proto::digest::{Piece, ShortId};
use crate::proto::sketch::Sketch;
use crate::proto::wire::Range;

/// The ids of all blocks of a level, in key order. An id names start, end and sum of a block: sides
/// that both have a block agree on a whole range of keys, so all that differs lies in the others.
pub(super) fn block_ids(blocks: &[Piece]) -> Vec<ShortId> {
    let ends = blocks.iter().skip(1).map(|(start, _)| &**start).chain([&[][..]]);
    blocks.iter().zip(ends).map(|((start, sum), end)| sum.id_between(start, end)).collect()
}

/// The sketch of some ids.
pub(super) fn sketch_of<'a>(ids: impl IntoIterator<Item = &'a ShortId>, symbols: usize) -> Sketch {
    let mut sketch = Sketch::new(symbols);
    ids.into_iter().for_each(|id| sketch.add(*id));
    sketch
}

/// The records of some ranges at one moment: their keys, in order, and their short ids.
#[derive(Clone, Debug, Default)]
pub(super) struct ListedRecords(Vec<(Box<[u8]>, ShortId)>);

impl ListedRecords {
    /// Lists the records of `ranges`.
    pub(super) fn read<R: Replica>(replica: &R, ranges: &[Range]) -> Result<Self, R::Error> {
        let mut all = Vec::new();
        for Range { from, to } in ranges {
            replica.list(from, to.as_deref(), &mut |listed| {
                all.push((listed.key.into(), listed.id));
                ControlFlow::Continue(())
            })?;
        }
        Ok(Self(all))
    }

    /// The sketch of their ids.
    pub(super) fn sketch(&self, symbols: usize) -> Sketch {
        sketch_of(self.0.iter().map(|(_, id)| id), symbols)
    }

    /// The keys of the records with these ids, in order; `None` when one of them is not listed.
    pub(super) fn keys(&self, ids: &BTreeSet<ShortId>) -> Option<Vec<Key>> {
        let found = self.0.iter().filter(|(_, id)| ids.contains(id));
        let keys: Vec<Key> = found.filter_map(|(key, _)| Key::from_bytes(key).ok()).collect();
        (keys.len() == ids.len()).then_some(keys)
    }
}
