//! A site's scope and terms, and how it applies its hub's decisions.

use std::sync::Arc;

use super::SiteSide;
use crate::api::write::prefetch::Prefetch;
use crate::engine::{Family, StorageError};
use crate::format::{Grant, meta};
use crate::sites::on_hub::LEEWAY;
use crate::sites::on_site::{
    HubMergeResult, announce_scope_change, drop_record, merge_from_hub, request_wipe,
};
use crate::types::{Causal, WriteError};
use crate::write::merge::{Txns, batch_bytes_max};
use kvs_core::model::site::covers;
use kvs_core::model::{Dot, Key, Share, SiteScope, Timestamp};
use kvs_core::proto::context::CausalContext;
use kvs_core::proto::site::{Difference, Terms};

fn covers_prefix(scope: &SiteScope, prefix: &str) -> bool {
    scope.prefixes().any(|own| covers(own, prefix))
}

impl SiteSide<'_> {
    /// The scope of this site, which is empty until a hub has given one. `None` on a member.
    pub fn scope(self) -> Option<Arc<SiteScope>> {
        self.store.shared.sites.scope()
    }

    /// The part of the scope that clients may use. It lacks a new prefix until all of its keys have
    /// arrived, or a client would take a part of them for the whole.
    pub fn served_scope(self) -> Arc<SiteScope> {
        self.store.shared.sites.served.borrow().clone()
    }

    /// Waits until clients may no longer use all of `scope`.
    pub async fn await_narrower_scope(self, scope: &SiteScope) {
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
            // The terms alone would not do, since this hub may lack the acceptance of an earlier loss.
            let shown_at = batch.now.max(terms.changed_at);
            let loss = batch.overlay.meta::<Option<Timestamp>>(meta::DATA_LOST)?;
            // A later time is from a clock that was fast.
            if loss.is_some_and(|at| at.is_none_or(|at| at > shown_at)) {
                batch.overlay.put_meta(meta::DATA_LOST, &Some(shown_at));
            }
            let served = terms.scope.within(&old.served);
            let new = Grant { join, terms, served };
            if new != old && super::wipe::uncounted_terms(batch)?.is_none() {
                batch.overlay.put_meta(meta::UNWIPED_TERMS, &new.terms.changed_at);
            }
            if old.terms.scope.prefixes().any(|it| !covers_prefix(&new.terms.scope, it)) {
                // Even if no record is left to drop, the files may have values that were deleted.
                request_wipe(batch);
            }
            if new != old {
                announce_scope_change(batch, &old.terms.scope, &new.terms.scope, &seen)?;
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

    /// Makes the next process wait for a hub before it serves, as a new site does.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn require_hub_at_next_start(self) -> Result<(), WriteError> {
        let job = self.store.run(None, |batch| {
            batch.overlay.delete(Family::Meta, meta::BOOTSTRAPPED.as_bytes());
            Ok(())
        });
        job.await
    }

    /// Whether a hub has given this data directory terms for any join string. May block.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn has_been_served(self) -> Result<bool, StorageError> {
        Ok(self.store.shared.engine.get(Family::Meta, meta::GRANT.as_bytes())?.is_some())
    }

    /// Notes that this data directory replaces one that may have had unsent writes.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn note_lost_data(self) -> Result<(), WriteError> {
        self.store.put_meta(meta::DATA_LOST, meta::encode(&None::<Timestamp>)).await
    }

    /// Whether a repair or a new disk has lost records, and no operator has accepted that yet. May
    /// block.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn has_lost_data(self) -> Result<bool, StorageError> {
        Ok(self.store.shared.engine.get(Family::Meta, meta::DATA_LOST.as_bytes())?.is_some())
    }

    /// Forgets a loss of data that the members could know of before they gave the terms of this date.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn accept_loss(self, terms_changed_at: Timestamp) -> Result<(), WriteError> {
        let job = self.store.run(None, move |batch| {
            let shown_at = batch.overlay.meta::<Option<Timestamp>>(meta::DATA_LOST)?.flatten();
            if shown_at.is_some_and(|at| at < terms_changed_at) {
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
    pub async fn abandon_writes(self, writes: Vec<(Key, Dot)>) -> Result<bool, WriteError> {
        let mut rest = writes.into_iter();
        while rest.len() > 0 {
            if self.store.shared.require_space().is_err() {
                return Ok(false);
            }
            let step = self.store.run(Some("merge"), move |batch| {
                while batch.overlay.bytes < batch_bytes_max(0)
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
    pub async fn forget_hub_clock(self) -> Result<(), WriteError> {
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
                    batch.totals().raise_high_water(latest);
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
    pub async fn apply_differences(
        self,
        share: &Arc<Share>,
        differences: Vec<Difference>,
        txns: Txns,
    ) -> Result<HubMergeResult, WriteError> {
        let reads = || Prefetch::of_merge(differences.iter().map(|difference| &difference.key));
        self.store.prefetch(reads).await;
        let bytes_max = batch_bytes_max(differences.iter().map(Difference::size).sum());
        let has_txns = differences.iter().flat_map(|it| &it.held).any(|(it, _)| it.is_in_txn());
        let mut rest = differences.into_iter();
        let mut result = HubMergeResult::default();
        while rest.len() > 0 {
            let share = share.clone();
            let step = self.store.run(Some("merge"), move |batch| {
                if !batch.may_share() {
                    return Err(StorageError::Unconfirmed.into());
                }
                let (bytes_max, start) =
                    (batch.overlay.bytes + bytes_max, batch.pending.feed.len());
                while batch.overlay.bytes < bytes_max
                    && let Some(difference) = rest.next()
                {
                    merge_from_hub(batch, &share, difference, txns, &mut result)
                        .inspect_err(|error| txns.on_error(batch, start, error))?;
                }
                if has_txns && txns == Txns::Store && rest.len() > 0 {
                    batch.shared.metrics.backlogs_split.inc();
                }
                Ok((rest, result))
            });
            (rest, result) = step.await?;
        }
        Ok(result)
    }
}
