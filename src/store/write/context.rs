//! Stores what a group has learned, in the transaction of its records.

use super::group::Group;
use crate::model::Dot;
use crate::proto::context::Run;
use crate::store::WriteError;
use crate::store::disk::layout;
use crate::store::engine::Family;

impl Group<'_> {
    /// Writes the runs that the group has changed, and the totals.
    pub fn close_context(&mut self) -> Result<(), WriteError> {
        let learnt = &self.follows.learnt;
        if !learnt.is_stored() {
            return Ok(());
        }
        let mut old = self.context.touching(&learnt.seen);
        old.unite(&self.context.touching(&learnt.forgotten));
        let mut new = old.clone();
        learnt.change(&mut new);
        let new: Vec<_> = new.runs().collect();
        let (actors, totals) = (learnt.actors.clone(), layout::encode_meta(&learnt.stamps.totals));
        let key = |first: Dot| [first.actor, first.counter.get()].map(u64::to_be_bytes);
        for Run(first, _) in old.runs() {
            if new.binary_search_by_key(&first, |run| run.0).is_err() {
                self.delete(Family::Context, key(first).as_flattened())?;
            }
        }
        for Run(first, last) in new {
            self.put(Family::Context, key(first).as_flattened(), &last.to_be_bytes())?;
        }
        for actor in actors {
            self.put(Family::Context, &actor.to_be_bytes(), &[])?;
        }
        self.put(Family::Meta, layout::TOTALS.as_bytes(), &totals)
    }
}
