//! How a site follows its hub.
//!
//! The site never discards a record on its own initiative, since a tombstone is its only way to
//! tell the hub about a delete. The site removes a record in three cases:
//!
//! - A newer record arrives.
//! - The hub tells the site to remove the record.
//! - The key leaves the site scope.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::on_hub::LEEWAY;
use crate::engine::Family;
use crate::families::feed::Cause;
use crate::families::meta::Grant;
use crate::families::stored::Stored;
use crate::families::{WriteBatch, history, meta};
use crate::read::merkle::visit_headers;
use crate::write::prefetch::Prefetch;
use crate::{Causal, Shared, SiteSide, StorageError, WriteError};
use kvs_core::model::{Content, Dot, Key, Share, SiteScope, Timestamp};
use kvs_core::proto::context::CausalContext;
use kvs_core::proto::site::{Difference, Removal, Terms};

/// Reports copy values, so a job leaves the rest to the next one once its batch is this large.
const BATCH_BYTES_MAX: usize = 8 << 20;

/// What is left to do after a site has applied its hub's decisions.
#[derive(Debug, Default)]
pub struct FollowResult {
    /// The keys whose values have to be fetched, and the sizes of those values.
    pub lacking: Vec<(Key, u64)>,
    /// The keys where the site's own record is newer than the hub's.
    pub newer: Vec<Key>,
    /// One such key that the site may no longer write.
    pub waiting: Option<Key>,
    /// Whether the site keeps another node's record that the hub does not have yet.
    pub hub_lacks_record: bool,
    /// Whether something was left out because the disk is low.
    pub is_full: bool,
}

impl SiteSide<'_> {
    /// The scope of this site, which is empty until a hub has given one. `None` on a member.
    #[must_use]
    pub fn scope(self) -> Option<Arc<SiteScope>> {
        self.store.shared.sites.scope()
    }

    /// The part of the scope that clients may use. It lacks a new prefix until all of its keys have
    /// arrived, or a client would take a part of them for the whole.
    #[must_use]
    pub fn served_scope(self) -> Arc<SiteScope> {
        self.store.shared.sites.served.borrow().clone()
    }

    /// Waits until clients may no longer use all of `scope`.
    pub async fn narrowed(self, scope: &SiteScope) {
        let mut served = self.store.shared.sites.served.subscribe();
        // This cannot fail, since the store has the sender.
        let _ = served.wait_for(|served| !served.includes(scope)).await;
    }

    /// Serves the whole scope. Call this once a session has brought all of its keys.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn serve_whole_scope(self) -> Result<(), WriteError> {
        if self.scope() == Some(self.served_scope()) {
            return Ok(());
        }
        let job = self.store.run(None, |batch| {
            let mut grant: Grant = batch.overlay.meta(meta::GRANT)?.unwrap_or_default();
            grant.served = grant.terms.scope.clone();
            batch.overlay.put_meta(meta::GRANT, &grant);
            Ok(grant.served)
        });
        self.store.shared.sites.served.send_replace(job.await?.into());
        Ok(())
    }

    /// Whether this data directory has written under `actor`.
    #[must_use]
    pub fn has_written_as(self, actor: u64) -> bool {
        self.store.shared.causal_state.lock().actors.contains(&actor)
    }

    /// The terms that a hub last gave for the join string with this hash.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn terms(self, join: [u8; 32]) -> Result<Option<Terms>, StorageError> {
        let grant: Option<Grant> = meta::get(self.store.shared.engine.as_ref(), meta::GRANT)?;
        Ok(grant.filter(|grant| grant.join == join).map(|grant| grant.terms))
    }

    /// Stores the terms that a hub has given, which has `seen` these dots of the site.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn accept_terms(
        self,
        join: [u8; 32],
        terms: Terms,
        seen: CausalContext,
    ) -> Result<(), WriteError> {
        let scope = Arc::new(terms.scope.clone());
        let store = self.store.run(None, move |batch| {
            let old: Grant = batch.overlay.meta(meta::GRANT)?.unwrap_or_default();
            if batch.overlay.meta(meta::DATA_LOST)? == Some(None::<Timestamp>) {
                batch.overlay.put_meta(meta::DATA_LOST, &Some(terms.changed_at));
            }
            let served = terms.scope.within(&old.served);
            let new = Grant { join, terms, served };
            if new != old {
                announce_waiting(batch, &old.terms.scope, &new.terms.scope, &seen)?;
                batch.overlay.put_meta(meta::GRANT, &new);
            }
            Ok(new.served)
        });
        self.store.shared.sites.served.send_replace(store.await?.into());
        if let Some(shown) = &self.store.shared.sites.scope {
            *shown.lock() = scope;
        }
        Ok(())
    }

    /// Whether a repair has lost records, and no operator has accepted that yet. May block.
    #[must_use]
    pub fn has_lost_data(self) -> bool {
        let found = self.store.shared.engine.get(Family::Meta, meta::DATA_LOST.as_bytes());
        found.is_ok_and(|found| found.is_some())
    }

    /// Forgets a loss of data that the members could know of before they gave the terms of this date.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn accept_loss(self, terms_changed_at: Timestamp) -> Result<(), WriteError> {
        let job = self.store.run(None, move |batch| {
            let shown_under = batch.overlay.meta::<Option<Timestamp>>(meta::DATA_LOST)?.flatten();
            if shown_under.is_some_and(|at| at < terms_changed_at) {
                batch.overlay.delete(Family::Meta, meta::DATA_LOST.as_bytes());
            }
            Ok(())
        });
        job.await
    }

    /// Turns these writes into reports, unless their keys have been written since. Returns `false` if
    /// the disk is too full for that.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn give_up(self, writes: Vec<(Key, Dot)>) -> Result<bool, WriteError> {
        let mut rest = writes.into_iter();
        while rest.len() > 0 {
            if self.store.shared.require_space().is_err() {
                return Ok(false);
            }
            let step = self.store.run(Some("merge"), move |batch| {
                while batch.overlay.bytes < BATCH_BYTES_MAX
                    && let Some((key, dot)) = rest.next()
                {
                    if let Some(current) = batch.current(&key)?.filter(|it| it.header.dot == dot) {
                        let has_expired =
                            current.header.expires_at.is_some_and(|at| at <= batch.now);
                        drop_record(
                            batch,
                            &key,
                            &current,
                            (!has_expired).then_some(Causal::Unknown),
                        );
                    }
                }
                Ok(rest)
            });
            rest = step.await?;
        }
        Ok(true)
    }

    /// Forgets the hub's clock. Later writes are then known never to have been sent.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn lose_hub(self) -> Result<(), WriteError> {
        let job = self.store.run(None, |batch| {
            batch.pending.stamps.peer_clock = None;
            batch.is_confirmed = false;
            Ok(())
        });
        job.await
    }

    /// Goes back to the members' `high_water` if the site is too far beyond it for a hub to take
    /// its writes, and restamps those. No member can have them.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn lower_high_water(self, mut high_water: Timestamp) -> Result<(), WriteError> {
        let job = self.store.run(None, move |batch| {
            let own = batch.totals().high_water;
            let me = batch.shared.identity.node;
            if own <= high_water.plus(LEEWAY) || !batch.may_share() {
                return Ok(());
            }
            // The hub may have pushed later records since it answered.
            batch.find_keys(1, |header, _| {
                if header.origin != me || !batch.is_local(header) {
                    high_water = high_water.max(header.version.timestamp);
                }
                false
            })?;
            if own > high_water.plus(LEEWAY) {
                batch.totals().high_water = high_water;
                batch.pending.stores_totals = true;
                // If some are left, the next connection finishes the job.
                if batch.restamp_skewed()? {
                    let latest = batch.totals().latest;
                    batch.totals().raise(latest);
                }
            }
            Ok(())
        });
        job.await
    }

    /// Applies a hub's decisions, whose values must match their headers.
    ///
    /// # Errors
    /// Fails if the clock has changed since the hub confirmed it, on shutdown or on a storage error.
    pub async fn follow_hub(
        self,
        share: &Arc<Share>,
        differences: Vec<Difference>,
    ) -> Result<FollowResult, WriteError> {
        let reads = || Prefetch::of_merge(differences.iter().map(|difference| &difference.key));
        self.store.prefetch(reads).await;
        let mut rest = differences.into_iter();
        let mut followed = FollowResult::default();
        while rest.len() > 0 {
            let share = share.clone();
            let step = self.store.run(Some("merge"), move |batch| {
                if !batch.may_share() {
                    return Err(StorageError::Unconfirmed.into());
                }
                while batch.overlay.bytes < BATCH_BYTES_MAX
                    && let Some(difference) = rest.next()
                {
                    follow(batch, &share, difference, &mut followed)?;
                }
                Ok((rest, followed))
            });
            (rest, followed) = step.await?;
        }
        Ok(followed)
    }
}

impl WriteBatch<'_> {
    /// Whether this is a site that has to keep a dead record until its hub has dropped it. That is
    /// so unless the history shows that no write in the record's line has ever left the site.
    pub(crate) fn keeps_dead(&mut self, key: &Key, dead: &Stored) -> Result<bool, StorageError> {
        if !self.shared.is_site() {
            return Ok(false);
        }
        let high_water = self.totals().high_water;
        let is_private = |it: &Stored| it.may_be_restamped(high_water);
        let first = history::find_version(&mut self.overlay, key, dead, |it| {
            !is_private(it) || it.header.parent.is_none()
        })?;
        Ok(!first.is_some_and(|first| is_private(&first)))
    }
}

/// Tells watchers of the values that a change of scope hides or shows again. Writes that the hub
/// has not `seen` stay on the disk meanwhile, so nothing else would.
fn announce_waiting(
    batch: &mut WriteBatch<'_>,
    old: &SiteScope,
    new: &SiteScope,
    seen: &CausalContext,
) -> Result<(), StorageError> {
    let Shared { engine, identity, .. } = batch.shared;
    let [old, new] = [old, new].map(|scope| Share::new(identity.node, scope.clone()).ranges);
    for (ranges, except, cause) in
        [(&old, &new, Cause::ObservedRemove), (&new, &old, Cause::Revival)]
    {
        for range in ranges.iter().flat_map(|range| except.gaps(range)) {
            visit_headers(engine.as_ref(), &range.start, Some(&range.end), |key, it| {
                let is_waiting = batch.is_local(&it.header) && !seen.contains(it.header.dot);
                if (is_waiting || cause == Cause::Revival)
                    && it.header.is_live(batch.now)
                    && let Ok(key) = Key::from_bytes(key)
                {
                    batch.announce(&key, &it.header, cause);
                }
                ControlFlow::Continue(())
            })?;
        }
    }
    Ok(())
}

fn follow(
    batch: &mut WriteBatch<'_>,
    share: &Share,
    Difference { key, goes, held }: Difference,
    followed: &mut FollowResult,
) -> Result<(), StorageError> {
    let current = batch.current(&key)?;
    let ours = current.as_ref().map(|current| &current.header);
    let theirs = held.as_ref().map(|(header, _)| header);
    if ours == theirs {
        return Ok(());
    }
    let is_unsent = ours.is_some_and(|ours| batch.has_seen(ours.dot));
    // The key may have been written again since the hub decided.
    let removal =
        goes.filter(|(dot, _)| ours.is_some_and(|ours| ours.dot == *dot)).map(|(_, why)| why);
    let is_beaten = theirs.is_some_and(|theirs| theirs.beats(ours));
    if removal.is_none() && !is_beaten {
        match ours {
            Some(ours) if share.may_push(&key, ours) => followed.newer.push(key),
            Some(ours) if share.owns(ours.dot.actor) => followed.waiting = Some(key),
            _ => followed.hub_lacks_record = true,
        }
        return Ok(());
    }
    let has_value = theirs.is_some_and(|theirs| theirs.content != Content::Tombstone);
    if has_value && batch.shared.require_space().is_err() {
        followed.is_full = true;
        return Ok(());
    }
    let is_live = ours.is_some_and(|ours| ours.is_live(batch.now));
    // This may be the last copy. For a strong key, only what the voters have counts.
    let is_undone = removal == Some(Removal::NeverSeen) && !is_beaten && !key.is_strong();
    let needs_new_dot = if key.is_internal() {
        // A copy of this site may have claimed the dot of this report before anyone could read it.
        is_live && is_unsent && theirs.is_none() && share.holds(&key)
    } else {
        // The site wrote this before it was removed and added again.
        is_undone && ours.is_some_and(|ours| batch.is_local(ours))
    };
    if needs_new_dot && let Some(current) = &current {
        batch.renumber(&key, current);
        followed.newer.push(key);
        return Ok(());
    }
    let causal = match ours.zip(theirs) {
        _ if is_undone && is_live => Some(Causal::LetGo),
        Some((ours, theirs)) => batch.conflict(ours, theirs, is_unsent),
        // If a hub has acknowledged the write, whoever removed it knew of it.
        None => (is_live && is_unsent).then_some(Causal::Unknown),
    };
    // Nothing else limits a site's reports.
    if causal.is_some() && batch.shared.require_space().is_err() {
        followed.is_full = true;
        return Ok(());
    }
    if let Some((header, body)) = held {
        let Some(value) = batch.value_for(&key, current.as_deref(), &header, body)? else {
            followed.lacking.push((key, header.content.size()));
            return Ok(());
        };
        batch.replace(&key, current.as_deref(), (header, value), causal, Cause::Peer);
        // This hub needs no claim of it, and one that is behind may lack the successor.
        if let Some(ours) = ours.filter(|_| is_unsent && removal == Some(Removal::Seen)) {
            batch.pending.forgotten.insert(ours.dot);
        }
    } else if let Some(current) = &current {
        drop_record(batch, &key, current, causal);
    }
    if !has_value && share.holds(&key) {
        batch.dismiss_shared(&key)?;
    }
    Ok(())
}

/// Removes a record that has no successor, and reports it if there is a `causal`.
fn drop_record(batch: &mut WriteBatch<'_>, key: &Key, current: &Stored, causal: Option<Causal>) {
    if let Some(causal) = causal {
        batch.report(key, current, None, causal);
    }
    if current.header.is_live(batch.now) {
        batch.announce(key, &current.header, Cause::ObservedRemove);
    }
    batch.remove(key, current);
    // If the site claimed it, a hub that is behind would take the key for deleted.
    if batch.has_seen(current.header.dot) {
        batch.pending.forgotten.insert(current.header.dot);
    }
}
