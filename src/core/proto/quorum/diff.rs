//! How a voter that is behind gets a large state without receiving all of it.
//!
//! As in rsync, the voter cuts the rows that it has into chunks, and sends a hash of each chunk.
//! The source replies with the rows of the chunks that differ. Neither side needs a log, and the
//! two states need not have a common history.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{ConfigId, Proposal, Register, Row, row_size};
use crate::proto::list::list;
use crate::proto::wire;

/// The size of a chunk, unless it has a single row.
const CHUNK_BYTES_MAX: usize = 16 << 10;

/// Asks a voter how its accepted state differs from the sender's. This is the only request on a
/// catch-up stream, and the reply is a [`StateDiff`].
///
/// Its format is frozen.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DiffRequest {
    /// The configuration that the sender is working under.
    pub config: ConfigId,
    /// The register.
    pub register: Register,
    /// The name of each chunk's first row, and the chunk's hash. A chunk ends where the next begins.
    #[serde(deserialize_with = "list")]
    chunks: Vec<(String, [u8; 16])>,
}

/// A whole state, without the rows that the receiver already has.
///
/// Its format is frozen.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StateDiff {
    state: Proposal,
    /// For each chunk of the request, whether its rows have been left out.
    #[serde(deserialize_with = "list")]
    is_same: Vec<bool>,
}

impl DiffRequest {
    /// Describes the `rows` of a whole state, which must be in order.
    pub fn new(config: ConfigId, register: Register, rows: &[Row]) -> Self {
        let mut request = Self { config, register, chunks: Vec::new() };
        let mut bytes = CHUNK_BYTES_MAX;
        for row in rows {
            bytes += row_size(row);
            if bytes > CHUNK_BYTES_MAX {
                request.chunks.push((row.0.clone(), [0; 16]));
                bytes = row_size(row);
            }
        }
        let hashes = request.hash_chunks(rows);
        request.chunks.iter_mut().zip(hashes).for_each(|(chunk, hash)| chunk.1 = hash);
        request
    }

    /// Answers the request from a whole `state`.
    pub fn answer(&self, mut state: Proposal) -> StateDiff {
        let pairs = self.chunks.iter().zip(self.hash_chunks(&state.rows));
        let is_same: Vec<_> = pairs.map(|((_, theirs), ours)| *theirs == ours).collect();
        state.rows.retain(|row| !self.is_left_out(row, &is_same));
        StateDiff { state, is_same }
    }

    /// Puts the source's whole state together. `rows` are those that the request was made from.
    pub fn complete(
        &self,
        mut rows: Vec<Row>,
        StateDiff { state, is_same }: StateDiff,
    ) -> Proposal {
        rows.retain(|row| self.is_left_out(row, &is_same));
        let rows: BTreeMap<_, _> = rows.into_iter().chain(state.rows).collect();
        Proposal { base: None, rows: rows.into_iter().collect(), ..state }
    }

    /// Returns `None` for a row that comes before the first chunk.
    fn chunk_of(&self, (name, _): &Row) -> Option<usize> {
        self.chunks.partition_point(|(first, _)| first <= name).checked_sub(1)
    }

    fn is_left_out(&self, row: &Row, is_same: &[bool]) -> bool {
        self.chunk_of(row).and_then(|at| is_same.get(at)) == Some(&true)
    }

    fn hash_chunks(&self, rows: &[Row]) -> Vec<[u8; 16]> {
        let mut hashes = vec![[0; 16]; self.chunks.len()];
        for chunk in rows.chunk_by(|a, b| self.chunk_of(a) == self.chunk_of(b)) {
            if let Some(hash) = chunk.first().and_then(|row| hashes.get_mut(self.chunk_of(row)?)) {
                blake3::Hasher::new().update(&wire::encode(&chunk)).finalize_xof().fill(hash);
            }
        }
        hashes
    }
}

impl Proposal {
    /// Describes this whole state by how it differs from the whole state `base`.
    #[must_use]
    pub fn changes_since(&self, base: &Self) -> Self {
        let mut old: BTreeMap<_, _> = base.rows.iter().map(|(name, value)| (name, value)).collect();
        let changed = self.rows.iter().filter(|(name, value)| old.remove(name) != Some(value));
        let mut rows: Vec<_> = changed.cloned().collect();
        rows.extend(old.into_keys().map(|name| (name.clone(), None)));
        Self { base: Some(base.ballot), rows, ..*self }
    }

    /// Applies `changes` to this whole state, unless they were made for another.
    pub fn advance(&mut self, changes: &Self) {
        if changes.base != Some(self.ballot) {
            return;
        }
        (self.ballot, self.head) = (changes.ballot, changes.head);
        for row in &changes.rows {
            let found = self.rows.binary_search_by(|(name, _)| name.cmp(&row.0));
            let old = found.map_or_else(|at| at..at, |at| at..at + 1);
            self.rows.splice(old, row.1.is_some().then(|| row.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    use super::*;
    use crate::proto::quorum::{Ballot, Head};

    fn state(step: u64, sizes: &BTreeMap<u8, usize>) -> Proposal {
        let row = |(name, size): (&u8, &usize)| (format!("{name:03}"), Some(vec![0; *size].into()));
        let ballot = Ballot { step, ..Ballot::default() };
        Proposal {
            ballot,
            base: None,
            head: Head::default(),
            rows: sizes.iter().map(row).collect(),
        }
    }

    proptest! {
        #[test]
        fn both_kinds_of_difference_are_small_and_give_the_whole_state(
            mut sizes in btree_map(any::<u8>(), 0..4000_usize, 0..100),
            edits in vec((any::<u8>(), proptest::option::of(0..4000_usize)), 0..4),
        ) {
            let mut old = state(1, &sizes);
            for (name, size) in &edits {
                sizes.remove(name);
                sizes.extend(size.map(|size| (*name, size)));
            }
            let new = state(2, &sizes);
            let request = DiffRequest::new(0, Register::FIRST, &old.rows);
            let diff = request.answer(new.clone());
            prop_assert!(diff.state.size() <= 256 + edits.len() * 2 * CHUNK_BYTES_MAX);
            prop_assert!(request.complete(old.rows.clone(), diff) == new);

            let changes = new.changes_since(&old);
            prop_assert!(changes.rows.len() <= edits.len());
            old.advance(&Proposal { base: Some(new.ballot), ..changes.clone() });
            prop_assert_eq!(old.ballot.step, 1);
            old.advance(&changes);
            prop_assert!(old == new);
        }
    }
}
