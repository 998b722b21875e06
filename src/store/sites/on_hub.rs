//! What a member accepts from a site, and what it sends to a site.
//!
//! The site may be stolen. So the member accepts only the site's own records inside the site scope,
//! believes only the site's own dots, and never removes anything because the site lacks it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;

use super::quota::{self, charge_for};
use crate::clocks::ClockReading;
use crate::engine::Family;
use crate::families::feed::Cause;
use crate::families::records::has_value;
use crate::families::stored::Stored;
use crate::families::{WriteBatch, scan_while};
use crate::write::prefetch::Prefetch;
use crate::{HubSide, Settings, StorageError, WriteError, checked_key};
use kvs_core::model::site::KeyRange;
use kvs_core::model::{Content, Dot, Header, Share, SiteNumber, Timestamp};
use kvs_core::proto::context::{CausalContext, RUNS_STORED_MAX, Run};
use kvs_core::proto::site::{Difference, HeldRecord, Offer, PART_BYTES, PushResult, Removal};

/// The largest `limits.value_bytes_max`. Only a report, which contains a value, may be larger.
const VALUE_BYTES_MAX: u64 = 16 << 20;
/// How far sites may raise a high-water mark that lies in the future, and how often. The clock is
/// faster.
pub(super) const LEEWAY: Duration = Duration::from_secs(1);
const LEEWAY_EVERY: Duration = Duration::from_secs(10);
/// Once a commit has this much, no more values are copied for records that came without one.
const COPIED_BYTES_MAX: usize = 1 << 20;
/// With this many runs, a site is asked for a floor.
const FLOOR_RUNS: usize = 17;

/// The limit on the runs of one site. It shrinks before all sites together can fill the context.
fn cap(settings: &Settings, context: &CausalContext) -> usize {
    let is_nearly_full = context.len() > RUNS_STORED_MAX / 4 * 3;
    if is_nearly_full { settings.site_runs_max.min(FLOOR_RUNS) } else { settings.site_runs_max }
}

/// Claims stop at half the cap, so that the gaps between waiting writes cannot block new ones.
fn cap_for_claims(settings: &Settings, context: &CausalContext) -> usize {
    cap(settings, context) / 2
}

impl HubSide<'_> {
    /// Lets records up to the timestamp `latest` go to the site whose clock gave `site_clock`. Call
    /// this between reading and sending them. They can then no longer be restamped.
    ///
    /// # Errors
    /// Fails if the clocks disagree or the records had to be restamped, and on a storage error.
    pub async fn release(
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
            batch.totals().raise(all);
            batch.pending.stores_totals = true;
            Ok(())
        });
        job.await
    }

    /// Merges a site's records, which must be [sound](Offer::is_intact). They are pushed to the other
    /// members like this node's own.
    ///
    /// # Errors
    /// Fails if the clocks disagree, on shutdown or on a storage error.
    pub async fn take_from_site(
        self,
        share: Arc<Share>,
        quota_bytes: u64,
        site_clock: ClockReading,
        offers: Vec<Offer>,
    ) -> Result<Vec<PushResult>, WriteError> {
        let reads = || {
            let allowed = offers.iter().filter(|offer| share.may_push(&offer.key, &offer.header));
            Prefetch::of_merge(allowed.map(|offer| &offer.key))
        };
        self.store.prefetch(reads).await;
        let job = self.store.run(Some("merge"), move |batch| {
            if batch.shared.admission.is_leaving() {
                return Err(WriteError::ShuttingDown);
            }
            check_site_clock(batch, site_clock)?;
            let latest = latest_from_site(batch);
            let take = |offer| Ok(take_offer(batch, &share, quota_bytes, latest, offer)?);
            offers.into_iter().map(take).collect()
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
        let job = self.store.run(None, move |batch| {
            let cap = cap_for_claims(&batch.shared.settings, &batch.context);
            for run in news.runs() {
                if batch.fits(run, cap) {
                    batch.pending.seen.extend([run]);
                }
            }
            Ok(())
        });
        job.await
    }

    /// Whether a site has so many runs that it should merge them.
    #[must_use]
    pub fn needs_floor(self, site: SiteNumber) -> bool {
        let context = self.store.sessions().context();
        context.runs_of(site).count()
            >= FLOOR_RUNS.min(cap_for_claims(&self.store.shared.settings, &context))
    }

    /// Whether a site has used an eighth of the runs that it may have.
    #[must_use]
    pub fn is_nearing_cap(self, site: SiteNumber) -> bool {
        let context = self.store.sessions().context();
        8 * context.runs_of(site).count() >= cap(&self.store.shared.settings, &context)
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
            let stored = Stored::decode_for(key, &Bytes::copy_from_slice(raw))?;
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
}

impl WriteBatch<'_> {
    /// Whether this member can take a write without exceeding the cap on the runs of its site.
    pub(crate) fn has_room_for(&self, dot: Dot) -> bool {
        self.fits(Run(dot, dot), cap(&self.shared.settings, &self.context))
    }

    fn fits(&self, run: Run, cap: usize) -> bool {
        let Some(site) = SiteNumber::of_actor(run.0.actor) else { return true };
        let parts = [&*self.context, &self.pending.seen];
        // Runs that this batch joins only make room for the next batch.
        parts.iter().any(|part| part.touches(run))
            || parts.iter().flat_map(|part| part.runs_of(site)).take(cap).count() < cap
    }
}

/// Fails unless records may be exchanged with a site. Unlike a member's clock, the site's is not
/// remembered, so it has no say in anything else.
fn check_site_clock(
    batch: &mut WriteBatch<'_>,
    site_clock: ClockReading,
) -> Result<(), StorageError> {
    if !batch.shared.clocks.confirms(site_clock, batch.clock)
        || batch.shared.clocks.is_contradicted()
    {
        return Err(StorageError::Unconfirmed);
    }
    if batch.has_skewed_writes() {
        batch.restamp_skewed()?;
        return Err(StorageError::Unconfirmed);
    }
    Ok(())
}

/// The greatest timestamp that a site's record may have.
fn latest_from_site(batch: &mut WriteBatch<'_>) -> Timestamp {
    let high_water = batch.totals().high_water;
    let drift = batch.shared.settings.clock_drift_max;
    // After the members have shared a fast clock, a site counts on from their timestamps. No site
    // can take the high-water mark this far by itself.
    if high_water.since(batch.now) > 3 * drift {
        let limit = &mut batch.pending.stamps.site_limit;
        limit.take_if(|(_, until)| *until <= batch.uptime);
        let (limit, _) =
            limit.get_or_insert((high_water.plus(LEEWAY), batch.uptime + LEEWAY_EVERY));
        return high_water.max(*limit);
    }
    high_water.max(batch.now.plus(drift))
}

fn take_offer(
    batch: &mut WriteBatch<'_>,
    share: &Share,
    quota_bytes: u64,
    latest: Timestamp,
    Offer { key, header, body }: Offer,
) -> Result<PushResult, StorageError> {
    let is_oversized = header.content.size() > VALUE_BYTES_MAX && !key.is_internal();
    if !share.may_push(&key, &header) || is_oversized {
        return Ok(PushResult::Refused);
    }
    let postponed = |why: &str| Ok(PushResult::Postponed(why.to_owned()));
    if header.version.timestamp > latest {
        return postponed("they are dated in the future; check the site's clock");
    }
    if !batch.has_room_for(header.dot) {
        return Ok(PushResult::AtCap);
    }
    let current = batch.current(&key)?;
    let ours = current.as_ref().map(|current| &current.header);
    let dot = header.dot;
    let is_discarded = batch.has_seen(dot) && ours.is_none_or(|ours| ours.dot != dot);
    if is_discarded || !header.beats(ours) {
        // The site's write is gone for good, so the winner must never be restamped to before it.
        if !is_discarded && header.version.timestamp > batch.totals().high_water {
            batch.totals().raise(header.version.timestamp);
            batch.pending.stores_totals = true;
        }
        batch.see(dot);
        return Ok(if ours == Some(&header) { PushResult::Held } else { PushResult::Outdated });
    }
    let is_tombstone = header.content == Content::Tombstone;
    let is_touch = ours.is_some_and(|it| it.origin == header.origin && header.is_touch_of(it));
    if !(is_touch || (is_tombstone && has_value(current.as_deref()))) {
        if batch.shared.require_space().is_err() {
            return postponed("the hub's disk is full");
        }
        let write = (&key, current.as_deref(), header.content.size());
        let usage = quota::usage(&mut batch.overlay, share.number())?;
        if let Err(why) = usage.check_writes(share.number(), quota_bytes, [write]) {
            return postponed(&why.to_string());
        }
    }
    // One small frame could otherwise have a large value copied hundreds of times.
    let needs_copy = body.is_none() && !ours.is_some_and(|it| header.is_touch_of(it));
    if needs_copy && batch.overlay.bytes > COPIED_BYTES_MAX {
        return Ok(PushResult::Lacking);
    }
    let Some(value) = batch.value_for(&key, current.as_deref(), &header, body)? else {
        return Ok(PushResult::Lacking);
    };
    batch.audit(if is_tombstone { "delete" } else { "put" }, &key, header.version);
    let causal = ours.and_then(|ours| batch.conflict(ours, &header, false));
    batch.replace(&key, current.as_deref(), (header, value), causal, Cause::Client);
    batch.see(dot);
    Ok(PushResult::Held)
}
