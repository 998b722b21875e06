//! What a member accepts from a site.
//!
//! The site may be stolen. So the member accepts only the site's own records inside the site scope,
//! believes only the site's own dots, and never removes anything because the site lacks it.

use std::time::Duration;

use crate::batch::WriteBatch;
use crate::clocks::ClockReading;
use crate::engine::StorageError;
use crate::format::Cause;
use crate::format::records::has_value;
use crate::state::quota;
use kvs_core::model::{Content, Share, Timestamp};
use kvs_core::proto::site::{Offer, PushResult};

/// The largest `limits.value_bytes_max`. Only a report, which contains a value, may be larger.
const VALUE_BYTES_MAX: u64 = 16 << 20;
/// How far sites may raise a high-water mark that lies in the future, and how often. The clock is
/// faster.
pub(crate) const LEEWAY: Duration = Duration::from_secs(1);
const LEEWAY_EVERY: Duration = Duration::from_secs(10);
/// Once a commit has this much, no more values are copied for records that came without one.
const COPIED_BYTES_MAX: usize = 1 << 20;

/// Fails unless records may be exchanged with a site. Unlike a member's clock, the site's is not
/// remembered, so it has no say in anything else.
pub(crate) fn check_site_clock(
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
pub(crate) fn site_timestamp_max(batch: &mut WriteBatch<'_>) -> Timestamp {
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

pub(crate) fn merge_offer(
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
            batch.totals().raise_high_water(header.version.timestamp);
            batch.pending.stores_totals = true;
        }
        batch.mark_seen(dot);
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
    batch.mark_seen(dot);
    Ok(PushResult::Held)
}
