//! A site's *outbox*: the dots (write ids) that no hub has acknowledged. A site stores the outbox
//! as its context.
//!
//! Members never forget a site's dots, and store them as runs of consecutive dots. To keep the
//! number of runs small, the site *claims* the dots that it has no record for, and the hub counts
//! those dots as seen.
//!
//! A dot consists of an actor and a counter, and each new actor of a site is greater than the
//! previous actor. So one claim, called a *floor*, can merge all of the site's past dots into a
//! single run.

use super::SiteSide;
use crate::engine::StorageError;
use crate::types::{FeedPosition, WriteError};
use kvs_core::model::site::{ALL_KEYS, KeyRange};
use kvs_core::model::{Dot, Key, Share, SiteNumber};
use kvs_core::proto::context::{CausalContext, Run};

/// What is due to a hub.
#[derive(Debug)]
pub struct Outbox {
    /// In the order in which they were written.
    pub records: Vec<(Dot, Key)>,
    /// The dots to claim. The site has no record for any of them, and will never write one.
    pub gaps: CausalContext,
    /// Those of the `gaps` that only a floor may claim.
    pub floor: CausalContext,
    /// The site's writes that have been overwritten, and that the hub may lack. Another hub may have
    /// acknowledged them.
    pub overwritten: CausalContext,
    /// Whether any of the records has replaced another, and so may free room on the hub.
    pub has_replacements: bool,
    /// Every write up to here is included.
    pub position: FeedPosition,
}

impl SiteSide<'_> {
    /// Whether this is a site, and no hub has acknowledged this write of its own.
    pub fn is_unsent(self, dot: Dot) -> bool {
        self.store.shared.is_site() && self.store.shared.causal_state.lock().context.contains(dot)
    }

    /// Counts the writes that [`Self::is_unsent`] is true of.
    pub fn unsent(self) -> u64 {
        if self.store.shared.is_site() { self.store.sessions().context().count() } else { 0 }
    }

    /// Lists what is due to a hub that has `seen` these dots. Ask for a floor only if the hub does.
    /// May block.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn outbox(
        self,
        share: &Share,
        seen: &CausalContext,
        with_floor: bool,
    ) -> Result<Outbox, StorageError> {
        let position = self.store.feed().position();
        // The dots are read before the records, or a new write could be taken for a gap.
        let unsent = self.store.sessions().context();
        let mut gaps = CausalContext::clone(&unsent);
        if with_floor {
            gaps.unite(&self.floor(share).without(seen));
        }
        let mut records = Vec::new();
        let mut has_replacements = false;
        let mut overwritten = CausalContext::clone(&unsent);
        let mut search = |range: &KeyRange, gaps: &mut CausalContext| {
            records.extend(self.store.shared_ranges().find(range, usize::MAX, |key, header| {
                let dot = header.dot;
                let is_due = unsent.contains(dot) || (share.owns(dot.actor) && !seen.contains(dot));
                is_due.then(|| {
                    gaps.remove(&Run(dot, dot).into());
                    has_replacements |= header.parent.is_some() && !key.is_internal();
                    let own = header.ancestors().filter(|it| share.owns(it.actor));
                    overwritten.extend(own.chain([dot]).map(Run::up_to));
                    (dot, key)
                })
            })?);
            Ok::<_, StorageError>(())
        };
        let writable = share.writable_ranges();
        writable.iter().try_for_each(|range| search(range, &mut gaps))?;
        // What looks like a gap may be a write from before the scope changed.
        if !gaps.is_empty() {
            writable.gaps(&ALL_KEYS).try_for_each(|range| search(&range, &mut gaps))?;
        }
        records.sort_unstable();
        overwritten.remove(&seen.without(&unsent));
        overwritten.remove(&records.iter().map(|(dot, _)| Run(*dot, *dot)).collect());
        let floor = gaps.without(&unsent);
        Ok(Outbox { records, gaps, floor, overwritten, has_replacements, position })
    }

    /// The site's dots up to the last one that it may have used.
    fn floor(self, share: &Share) -> CausalContext {
        let stamps = self.store.shared.causal_state.lock().stamps;
        let last = stamps.last.unwrap_or(Dot::new(stamps.totals.site_actor, u64::MAX));
        let Run(first, _) = share.number().into();
        if share.owns(last.actor) { Run(first, last).into() } else { CausalContext::default() }
    }

    /// Takes writes out of the outbox.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn mark_sent(self, writes: CausalContext) -> Result<(), WriteError> {
        let job = self.store.run(None, move |batch| {
            batch.pending.forgotten.unite(&writes.intersection(&batch.context));
            Ok(())
        });
        job.await
    }

    /// Moves on to an actor above the site's dots that its hub has `seen`. Later dots than its own
    /// come from another copy of its disk. Returns `false` if there is no such actor.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn advance_actor_past(self, seen: CausalContext) -> Result<bool, WriteError> {
        let Some(Run(_, latest)) = seen.runs().last() else { return Ok(true) };
        if SiteNumber::is_last_actor(latest.actor) {
            return Ok(false);
        }
        let job = self.store.run(None, move |batch| {
            batch.raise_site_actor(latest.actor);
            if let Some(last) = batch.pending.stamps.last.filter(|last| *last < latest) {
                let mut unsent = batch.context.of([last.actor]);
                unsent.unite(&batch.pending.seen);
                batch.restamp_unsure(unsent.intersection(&seen))?;
            }
            Ok(true)
        });
        job.await
    }
}
