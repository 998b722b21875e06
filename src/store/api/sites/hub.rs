//! What a hub takes from its sites, and what it sends to them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::HubSide;
use crate::api::write::prefetch::Prefetch;
use crate::batch::context::{FLOOR_RUNS, claimed_runs_max, site_runs_max};
use crate::clocks::ClockReading;
use crate::engine::{Family, StorageError};
use crate::format::{Stored, checked_key, meta, scan_while};
use crate::shared::Shared;
use crate::sites::on_hub::{
    SiteUnit, UnitResult, check_site_clock, merge_unit, site_timestamp_max,
};
use crate::state::quota::charge_for;
use crate::state::{OverQuota, Usage};
use crate::types::WriteError;
use kvs_core::model::site::KeyRange;
use kvs_core::model::{Header, Key, Share, SiteNumber, SiteRecord, Timestamp};
use kvs_core::proto::context::{CausalContext, Run};
use kvs_core::proto::site::{Difference, HeldRecord, PART_BYTES, Removal};

impl HubSide<'_> {
    /// Counts the reports that a site has sent. May block.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn lost_writes(self, site: SiteNumber) -> Result<u64, StorageError> {
        let range = site.reports();
        Ok(self.store.sums(&range.start, Some(&range.end))?.live.count)
    }

    /// Lets records up to the timestamp `latest` go to the site whose clock gave `site_clock`. Call
    /// this between reading and sending them. They can then no longer be restamped.
    ///
    /// # Errors
    /// Fails if the clocks disagree or the records had to be restamped, and on a storage error.
    pub async fn finalize_timestamps(
        self,
        latest: Timestamp,
        site_clock: ClockReading,
    ) -> Result<(), WriteError> {
        if latest <= self.store.shared.causal_state.lock().stored.high_water {
            return Ok(());
        }
        let job = self.store.run(None, move |batch| {
            check_site_clock(batch, site_clock)?;
            let all = batch.totals().latest;
            if latest > all {
                return Err(StorageError::Unconfirmed.into());
            }
            batch.totals().raise_high_water(all);
            batch.pending.stores_totals = true;
            Ok(())
        });
        job.await
    }

    /// Merges units of a site. They are pushed to the other members like this node's own.
    ///
    /// # Errors
    /// Fails if the clocks disagree, on shutdown or on a storage error.
    pub async fn merge_from_site(
        self,
        share: Arc<Share>,
        quota_bytes: u64,
        site_clock: ClockReading,
        units: Vec<SiteUnit>,
    ) -> Result<Vec<UnitResult>, WriteError> {
        let reads = || {
            let offers = units.iter().flat_map(|unit| &unit.offers);
            let allowed = offers.filter(|offer| share.may_push(&offer.key, &offer.header));
            Prefetch::of_merge(allowed.map(|offer| &offer.key))
        };
        self.store.prefetch(reads).await;
        let job = self.store.run(Some("merge"), move |batch| {
            if batch.shared.admission.is_leaving() {
                return Err(WriteError::ShuttingDown);
            }
            check_site_clock(batch, site_clock)?;
            let latest = site_timestamp_max(batch);
            let take = |unit| Ok(merge_unit(batch, (&share, quota_bytes), latest, unit)?);
            units.into_iter().map(take).collect()
        });
        job.await
    }

    /// Adds the dots that a site claims to the context, as far as there is room.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn accept_claim(self, share: &Share, mut claim: Vec<Run>) -> Result<(), WriteError> {
        // Otherwise a thief could make the members discard any write.
        claim.retain(|Run(first, last)| share.owns(first.actor) && share.owns(last.actor));
        let news = CausalContext::from_iter(claim).without(&self.store.sessions().context());
        if news.is_empty() {
            return Ok(());
        }
        let Run(first, _) = share.number().into();
        let job = self.store.run(None, move |batch| {
            let cap = claimed_runs_max(&batch.shared.settings, &batch.context);
            for run in news.runs() {
                // After a restore, the front of the site's queue may lie below all of its runs. It can
                // always join this one, of which there is only one.
                if run.0 == first || batch.has_room_for_run(run, cap) {
                    batch.pending.seen.extend([run]);
                }
            }
            Ok(())
        });
        job.await
    }

    /// Whether a site has so many runs that it should merge them.
    pub fn needs_floor(self, site: SiteNumber) -> bool {
        let context = self.store.sessions().context();
        context.runs_of(site).count()
            >= FLOOR_RUNS.min(claimed_runs_max(&self.store.shared.settings, &context))
    }

    /// Whether a site has used an eighth of the runs that it may have.
    pub fn is_nearing_cap(self, site: SiteNumber) -> bool {
        let context = self.store.sessions().context();
        8 * context.runs_of(site).count() >= site_runs_max(&self.store.shared.settings, &context)
    }

    /// Decides each key of `range` in which the site's `holdings` differ, until a frame is full.
    /// Also returns where it stopped, if it did. Values above `value_bytes_max` are left out. May
    /// block.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn differences(
        self,
        share: &Share,
        is_caught_up: bool,
        (range, holdings): (&KeyRange, &[HeldRecord]),
        value_bytes_max: usize,
    ) -> Result<(Vec<Difference>, Option<Bytes>), StorageError> {
        let reopenings = self.store.shared.reopenings.load(Ordering::SeqCst);
        // The context is read first. A write that arrived between the two reads would otherwise
        // look as if it had been discarded.
        let context = self.store.sessions().context();
        let goes = |theirs: &HeldRecord, held: Option<&Header>| {
            // A restamped write keeps its dot, and the versions then decide.
            let is_twin = held.is_some_and(|held| held.dot == theirs.dot);
            let is_seen = context.contains(theirs.dot);
            let is_mirrored = is_caught_up && !share.owns(theirs.dot.actor);
            let why = if is_seen || is_twin { Removal::Seen } else { Removal::NeverSeen };
            ((is_seen && !is_twin) || is_mirrored).then_some((theirs.dot, why))
        };
        let mut theirs: BTreeMap<_, _> =
            holdings.iter().map(|it| (it.key.as_bytes(), it)).collect();
        let mut found = Vec::new();
        let mut bytes = 0;
        let mut reached = None;
        let engine = self.store.shared.engine.as_ref();
        scan_while(engine, Family::Records, &range.start, Some(&range.end), |key, raw| {
            if bytes >= PART_BYTES as u64 {
                reached = Some(Bytes::copy_from_slice(key));
                return Ok(false);
            }
            let stored = Stored::decode_scanned(key, raw)?;
            let holding = theirs.remove(key);
            let key = checked_key(key)?;
            if holding.is_none_or(|it| *it != HeldRecord::of(key.clone(), &stored.header)) {
                bytes += charge_for(&key, &stored.header).min(PART_BYTES as u64);
                found.push((key, holding.and_then(|it| goes(it, Some(&stored.header))), stored));
            }
            Ok(true)
        })?;
        let mut differences = Vec::new();
        for (key, goes, stored) in found {
            let offer = self.store.shared_ranges().offer_of(key, stored, value_bytes_max)?;
            differences.push(Difference { goes, ..offer.into() });
        }
        let compared = &*range.start..&**reached.as_ref().unwrap_or(&range.end);
        for (_, absent) in theirs.into_iter().filter(|(key, _)| compared.contains(key)) {
            let key = absent.key.clone();
            differences.push(Difference { key, goes: goes(absent, None), held: None });
        }
        if self.store.shared.reopenings.load(Ordering::SeqCst) != reopenings {
            return Err(StorageError::Reopening);
        }
        Ok((differences, reached))
    }

    /// Limits the history of a site's records, whichever member they arrive from.
    pub fn set_quota(self, site: SiteNumber, bytes: u64) {
        self.store.shared.sites.quotas.lock().insert(site, bytes);
    }

    /// What a site's records take.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn usage(self, site: SiteNumber) -> Result<Usage, StorageError> {
        Ok(meta::get(self.store.shared.engine.as_ref(), &Usage::meta_name(site))?
            .unwrap_or_default())
    }

    /// Returns why a site has no room for values of these sizes, if it has none.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub async fn over_quota(
        self,
        site: &SiteRecord,
        sizes: &[(&Key, u64)],
    ) -> Result<Option<OverQuota>, StorageError> {
        let mut current = Vec::new();
        for (key, _) in sizes {
            current.push(self.store.read_key(key, Shared::stored).await?);
        }
        let writes =
            sizes.iter().zip(&current).map(|((key, size), old)| (*key, old.as_ref(), Some(*size)));
        let number = site.number();
        let usage = self.store.read(move |store| store.hub().usage(number)).await?;
        Ok(usage.check_writes(number, site.quota_bytes, writes).err())
    }
}
