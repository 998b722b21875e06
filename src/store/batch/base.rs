//! Finds the latest common ancestor of a lost write and its winner.

use super::WriteBatch;
use crate::engine::StorageError;
use crate::format::{Stored, history};
use crate::types::{BASE_BYTES_MAX, Base, Entry};
use kvs_core::model::causality::Causality;
use kvs_core::model::{Content, Dot, Header, Key};

impl WriteBatch<'_> {
    /// Looks in the history of `lost`, which is still the current record.
    ///
    /// The ancestries say which writes both sides have seen, and the base has to descend from all of
    /// them. So a gap in the history makes it unknown, and never yields an older ancestor.
    pub(super) fn find_base(
        &mut self,
        key: &Key,
        lost: &Stored,
        winner: &Header,
    ) -> Result<Base, StorageError> {
        let seen_by_both =
            |ours: Dot| Some(winner.line().find(|it| it.actor == ours.actor)?.min(ours));
        let common: Vec<_> = lost.header.line().filter_map(seen_by_both).collect();
        if common.is_empty() {
            let may_forget =
                lost.header.ancestry.is_full() || self.may_forget(winner, &lost.header);
            return Ok(if may_forget { Base::Unknown } else { Base::Absent });
        }
        let is_base = |Stored { header, flags, .. }: &Stored| {
            let has_seen = |dot: &Dot| header.line().any(|it| it.actor == dot.actor && it >= *dot);
            let precedes = |later: &Header| later.causality(header) == Causality::Descends;
            !flags.superseded
                && precedes(&lost.header)
                && precedes(winner)
                && common.iter().all(has_seen)
        };
        let Some(base) = history::find_version(&mut self.overlay, key, lost, is_base)? else {
            return Ok(Base::Unknown);
        };
        if base.header.content == Content::Tombstone {
            return Ok(Base::Absent);
        }
        if base.header.content.size() + lost.header.content.size() > BASE_BYTES_MAX as u64 {
            return Ok(Base::Unknown);
        }
        let body = Some(self.value(key, &base)?);
        Ok(Base::Value(Entry { header: base.header, body }.into()))
    }
}
