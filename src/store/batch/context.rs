//! Gives out dots, and keeps the context in step with the records.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Pending, WriteBatch};
use crate::engine::Family;
use crate::format::context::{dot_bytes, put_run};
use crate::format::{Stored, Totals, meta};
use crate::state::CausalState;
use crate::types::Settings;
use kvs_core::model::site::SITE_ACTOR;
use kvs_core::model::{Dot, Header, Key, SiteNumber};
use kvs_core::proto::context::{CausalContext, RUNS_STORED_MAX, Run};
use kvs_runtime::clock::EARLIEST;

/// With this many runs, a site is asked for a floor.
pub(crate) const FLOOR_RUNS: usize = 17;

impl Pending {
    pub(crate) fn publish_context(&self, state: &mut CausalState) {
        if self.stores_context() {
            self.change_context(Arc::make_mut(&mut state.context));
            state.stored = self.stamps.totals;
        }
        state.actors.extend(&self.new_actors);
        state.stamps = self.stamps;
    }

    pub(super) fn stores_context(&self) -> bool {
        self.stores_totals || !self.seen.is_empty() || !self.forgotten.is_empty()
    }

    fn change_context(&self, context: &mut CausalContext) {
        context.unite(&self.seen);
        context.remove(&self.forgotten);
    }
}

impl WriteBatch<'_> {
    pub(crate) fn totals(&mut self) -> &mut Totals {
        &mut self.pending.stamps.totals
    }

    pub(crate) fn has_seen(&self, dot: Dot) -> bool {
        self.context.contains(dot) || self.pending.seen.contains(dot)
    }

    /// Whether a strong record's register has an earlier write that this member has not seen. If the
    /// record were removed, nothing would keep that write from bringing back an older value.
    pub(crate) fn is_after_gap(&self, key: &Key, header: &Header) -> bool {
        let Dot { actor, counter } = header.dot;
        let is_of_register = || {
            let config = self.shared.votes.view().config;
            config.is_founded() && actor == config.actor(config.register(key))
        };
        key.is_strong()
            && !self.shared.is_site()
            && counter.get() > 1
            && !self.context.covers(Run::up_to(Dot::new(actor, counter.get() - 1)))
            && is_of_register()
    }

    /// Adds a write to the context.
    pub(crate) fn mark_seen(&mut self, dot: Dot) {
        if !self.context.contains(dot) {
            self.pending.seen.insert(dot);
        }
    }

    /// The dot for the next local write. It stays available until that write is stored.
    pub(crate) fn next_dot(&self) -> Dot {
        if let Some(last) = self.pending.stamps.last {
            return last.next();
        }
        let random = self.shared.clock.actor(self.shared.clocks.opened_at);
        let Some(site) = self.shared.settings.site.map(SiteNumber::within) else {
            return Dot::new(random & !SITE_ACTOR, 1);
        };
        let minutes = self.clock.since(EARLIEST).as_secs() / 60;
        Dot::new(site.actor_after(self.pending.stamps.totals.site_actor, minutes, random), 1)
    }

    pub(super) fn use_dot(&mut self, dot: Dot) {
        debug_assert!(
            self.pending.stamps.last.is_none_or(|last| last.next() == dot),
            "a dot was skipped or used twice"
        );
        if dot.counter.get() == 1 && !self.has_seen(dot) {
            self.overlay.put(Family::CausalContext, &dot.actor.to_be_bytes(), &[]);
            self.pending.new_actors.push(dot.actor);
            if self.shared.is_site() {
                self.raise_site_actor(dot.actor);
            }
        }
        self.pending.stamps.last = Some(dot);
        self.mark_seen(dot);
    }

    /// Updates the context and totals when a key's record changes from `old` to `new`.
    pub(super) fn update_context(&mut self, key: &Key, old: Option<&Stored>, new: Option<&Stored>) {
        self.pending.stores_totals = true;
        if let Some(old) = old {
            // Keeping the dot of a removed record stops peers from bringing it back. A site leaves that
            // to its hub.
            if new.is_none_or(|new| new.header.dot != old.header.dot) && !self.shared.is_site() {
                self.mark_seen(old.header.dot);
            }
            let totals = self.totals();
            totals.dead_bytes = totals.dead_bytes.saturating_sub(old.dead_bytes(key.as_bytes()));
        }
        if let Some(new) = new {
            self.totals().add(key, new);
        }
    }

    /// Writes the totals and the runs that changed.
    pub(super) fn finish_context(&mut self) {
        if !self.pending.stores_context() {
            return;
        }
        let (old, runs) = self.changed_runs();
        let mut stale: BTreeSet<Dot> = old.runs().map(|Run(first, _)| first).collect();
        for run in runs.runs() {
            stale.remove(&run.0);
            put_run(&mut self.overlay, run);
        }
        for first in stale {
            self.overlay.delete(Family::CausalContext, dot_bytes(first).as_flattened());
        }
        let totals = *self.totals();
        self.overlay.put_meta(meta::TOTALS, &totals);
    }

    /// Returns the runs that this batch changes, as they were and as they will be.
    fn changed_runs(&self) -> (CausalContext, CausalContext) {
        let mut old = self.context.touching(&self.pending.seen);
        old.unite(&self.context.touching(&self.pending.forgotten));
        let mut new = old.clone();
        self.pending.change_context(&mut new);
        (old, new)
    }

    /// Whether this member can take a write without exceeding the cap on the runs of its site.
    pub(crate) fn has_room_for(&self, dot: Dot) -> bool {
        self.has_room_for_run(Run(dot, dot), site_runs_max(&self.shared.settings, &self.context))
    }

    /// Like [`Self::has_room_for`], for the net effect of many writes.
    pub(crate) fn has_room_for_all(&self, dots: &CausalContext) -> bool {
        let cap = site_runs_max(&self.shared.settings, &self.context);
        let sites: BTreeSet<_> =
            dots.runs().filter_map(|it| SiteNumber::of_actor(it.0.actor)).collect();
        sites.into_iter().all(|site| {
            let known = self.context.runs_of(site).chain(self.pending.seen.runs_of(site));
            let mut runs: CausalContext = known.collect();
            let runs_max = cap.max(runs.len());
            runs.extend(dots.runs_of(site));
            runs.len() <= runs_max
        })
    }

    pub(crate) fn has_room_for_run(&self, run: Run, cap: usize) -> bool {
        let Some(site) = SiteNumber::of_actor(run.0.actor) else { return true };
        let parts = [&*self.context, &self.pending.seen];
        // Runs that this batch joins only make room for the next batch.
        parts.iter().any(|part| part.touches(run))
            || parts.iter().flat_map(|part| part.runs_of(site)).take(cap).count() < cap
    }

    /// Makes sure that the site's next actor is greater than this one of its actors.
    pub(crate) fn raise_site_actor(&mut self, actor: u64) {
        let known = self.totals().site_actor;
        if actor > known || SiteNumber::of_actor(actor) != SiteNumber::of_actor(known) {
            self.totals().site_actor = actor;
            self.pending.stores_totals = true;
        }
    }
}

/// The limit on the runs of one site. It shrinks before all sites together can fill the context.
pub(crate) fn site_runs_max(settings: &Settings, context: &CausalContext) -> usize {
    let is_nearly_full = context.len() > RUNS_STORED_MAX / 4 * 3;
    if is_nearly_full { settings.site_runs_max.min(FLOOR_RUNS) } else { settings.site_runs_max }
}

/// Claims stop at half the cap, so that the gaps between waiting writes cannot block new ones.
pub(crate) fn claimed_runs_max(settings: &Settings, context: &CausalContext) -> usize {
    site_runs_max(settings, context) / 2
}
