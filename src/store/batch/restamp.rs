//! Corrects local writes that were made after the machine was resumed from a snapshot, or on a copy
//! of a site's disk. That is rare, so the writer simply scans all headers to find them.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::WriteBatch;
use crate::engine::StorageError;
use crate::format::records::visit_headers;
use crate::format::{LocalFlags, NewValue, Stored, checked_key};
use kvs_core::model::{Dot, Header, Key};
use kvs_core::proto::context::CausalContext;

impl WriteBatch<'_> {
    /// Switches to a new actor and forgets the `unsure` dots, which may each have been used twice.
    /// The records keep their versions, so the outcome of merges does not change.
    pub(crate) fn restamp_unsure(&mut self, mut unsure: CausalContext) -> Result<(), StorageError> {
        let last = self.pending.stamps.last.take();
        if unsure.is_empty() {
            return Ok(());
        }
        let Self { now, uptime, shared, .. } = *self;
        let mut kept = CausalContext::default();
        let is_wrong = |header: &Header, flags: LocalFlags| {
            let age = match flags.written_after {
                // A site may have started without a clock.
                Some(written) if shared.is_site() => uptime.saturating_sub(written),
                _ => now.since(header.version.timestamp),
            };
            // An old write may have been deleted since, and a new dot would bring it back.
            if unsure.contains(header.dot) && age > shared.settings.tombstones_kept {
                kept.insert(header.dot);
            }
            unsure.contains(header.dot) && !kept.contains(header.dot)
        };
        let count = self.give_new_dots(is_wrong);
        // On failure, keep the old actor so that the next session detects the problem again.
        let count = count.inspect_err(|_| self.pending.stamps.last = last)?;
        tracing::warn!(
            count,
            "this machine was resumed from a snapshot or a copy; resending its last writes"
        );
        unsure.remove(&kept);
        self.pending.forgotten.unite(&unsure);
        Ok(())
    }

    /// Writes the matching records again under new dots, and returns their number.
    ///
    /// A site sends its writes in the order of their dots, and goes by the gaps that overwritten ones
    /// have left. So the new dots keep both.
    fn give_new_dots(
        &mut self,
        is_wrong: impl FnMut(&Header, LocalFlags) -> bool,
    ) -> Result<usize, StorageError> {
        let mut records = Vec::new();
        for key in self.find_keys(usize::MAX, is_wrong)? {
            records.extend(self.current(&key)?.map(|old| (key, old)));
        }
        records.sort_by_key(|(_, old)| old.header.dot);
        let mut previous = None;
        for (key, old) in &records {
            let dot = old.header.dot;
            let expected = previous.replace(dot).map_or(Dot::new(dot.actor, 1), Dot::next);
            if self.shared.is_site() && dot != expected {
                self.use_dot(self.next_dot());
            }
            self.assign_new_dot(key, old);
        }
        Ok(records.len())
    }

    /// Stores the current record of `key` again under this node's next dot, and forgets its old one.
    pub(crate) fn assign_new_dot(&mut self, key: &Key, old: &Stored) {
        let mut stamp = self.stamp(Some(old.header.version.uuid), false);
        stamp.flags = LocalFlags { expired: false, ..old.flags };
        let header = Header { origin: stamp.identity.node, ..old.header.with_dot(stamp.dot) };
        self.put_local(key, stamp.draft(header, NewValue::Restamped), "restamp");
        self.pending.forgotten.insert(old.header.dot);
    }

    /// Returns the keys of up to roughly `limit` matching records.
    pub(crate) fn find_keys(
        &self,
        limit: usize,
        mut is_wrong: impl FnMut(&Header, LocalFlags) -> bool,
    ) -> Result<BTreeSet<Key>, StorageError> {
        let in_batch = &self.pending.records;
        let mut keys = BTreeSet::new();
        visit_headers(self.shared.engine.as_ref(), &[], None, |key, summary| {
            if is_wrong(&summary.header, summary.flags) {
                keys.extend(checked_key(key).ok().filter(|key| !in_batch.contains_key(key)));
            }
            if keys.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        // The scan does not see this batch's writes.
        for (key, slot) in in_batch {
            if slot.now.as_ref().is_some_and(|stored| is_wrong(&stored.header, stored.flags)) {
                keys.insert(key.clone());
            }
        }
        Ok(keys)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crate::Settings;
    use crate::engine::memory::Memory;
    use crate::tests::{Opened, START, header_of, put, settings};
    use kvs_core::model::{SiteNumber, Timestamp};
    use kvs_core::proto::context::{CausalContext, Run};
    use kvs_runtime::clock::Fixed;

    #[tokio::test(flavor = "multi_thread")]
    async fn new_dots_keep_the_order_and_the_gaps_of_a_sites_writes() {
        let settings = Settings { site: Some(SiteNumber::new_id([1; 16])), ..settings() };
        let site =
            Opened::with(Arc::new(Memory::default()), &Fixed::new(START, 1), &settings).store;
        site.sessions().open(Timestamp::saturating(START)).await.unwrap().unwrap();
        for at in ["z", "m", "y", "a", "m"] {
            site.write(put(at, b"sold")).await.unwrap();
        }
        let of_a_copy = header_of(&site, "m").dot.next();
        assert!(site.site().advance_actor_past(Run::up_to(of_a_copy).into()).await.unwrap());

        let dots = ["z", "y", "a", "m"].map(|at| header_of(&site, at).dot);
        assert!(dots[0] > of_a_copy);
        assert_eq!(dots.map(|dot| dot.counter.get()), [1, 3, 4, 5]);
        assert_eq!(*site.sessions().context(), CausalContext::from(Run(dots[0], dots[3])));
    }
}
