//! What a member accepts from a site.
//!
//! The site may be stolen. So the member accepts only the site's own records inside the site scope,
//! believes only the site's own dots, and never removes anything because the site lacks it.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::batch::WriteBatch;
use crate::clocks::ClockReading;
use crate::engine::StorageError;
use crate::format::Cause;
use crate::format::records::has_value;
use crate::state::quota;
use kvs_core::model::{Content, Header, Share, Timestamp};
use kvs_core::proto::context::{CausalContext, Run};
use kvs_core::proto::site::{Offer, PushResult, Subjects};

/// The largest `limits.value_bytes_max`. Only a report, which contains a value, may be larger.
const VALUE_BYTES_MAX: u64 = 16 << 20;
/// How far sites may raise a high-water mark that lies in the future, and how often. The clock is
/// faster.
pub(crate) const LEEWAY: Duration = Duration::from_secs(1);
const LEEWAY_EVERY: Duration = Duration::from_secs(10);
/// Once a commit has this much, no more values are copied for records that came without one.
const COPIED_BYTES_MAX: u64 = 1 << 20;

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

/// The dots of the records that are [outdated](PushResult::Outdated), or why nothing was stored.
pub type UnitResult = Result<CausalContext, PushResult>;

/// Records of a site that are stored in one commit.
#[derive(Debug, Default)]
pub struct SiteUnit {
    /// They must be [sound](Offer::is_intact).
    pub offers: Vec<Offer>,
    /// Their dots, and those of the writes that they have overwritten on the site.
    pub covers: CausalContext,
    /// Whether the site says that they lack no part of any of their transactions.
    pub is_whole: bool,
    /// Who the site says has written them.
    pub subjects: Subjects,
}

impl From<Offer> for SiteUnit {
    fn from(offer: Offer) -> Self {
        let dot = offer.header.dot;
        Self { offers: vec![offer], covers: Run(dot, dot).into(), ..Self::default() }
    }
}

/// Merges all of a unit or none of it.
pub(crate) fn merge_unit(
    batch: &mut WriteBatch<'_>,
    (share, quota_bytes): (&Share, u64),
    latest: Timestamp,
    SiteUnit { offers, ref covers, is_whole, mut subjects }: SiteUnit,
) -> Result<UnitResult, StorageError> {
    if !is_allowed(share, &offers, covers) {
        return Ok(Err(PushResult::Refused));
    }
    let postponed = |why: &str| Ok(Err(PushResult::Postponed(why.to_owned())));
    if offers.iter().any(|it| it.header.version.timestamp > latest) {
        return postponed("they are dated in the future; check the site's clock");
    }
    if !batch.has_room_for_all(covers) {
        return Ok(Err(PushResult::AtCap));
    }
    let (mut winners, mut losers) = (Vec::new(), Vec::new());
    for offer in offers {
        let current = batch.current(&offer.key)?;
        let ours = current.as_ref().map(|current| &current.header);
        let dot = offer.header.dot;
        let is_discarded = batch.has_seen(dot) && ours.is_none_or(|ours| ours.dot != dot);
        if is_discarded || !offer.header.beats(ours) {
            losers.push((ours == Some(&offer.header), is_discarded, offer.header));
        } else {
            winners.push((offer, current));
        }
    }
    let writes = winners.iter().filter_map(|(Offer { key, header, .. }, current)| {
        let is_touched = |it: &Header| it.origin == header.origin && header.is_touch_of(it);
        let is_touch = current.as_ref().is_some_and(|it| is_touched(&it.header));
        let deletes = header.content == Content::Tombstone && has_value(current.as_deref());
        (!is_touch).then(|| (key, current.as_deref(), (!deletes).then(|| header.content.size())))
    });
    if writes.clone().any(|(.., size)| size.is_some()) {
        if batch.shared.require_space().is_err() {
            return postponed("the hub's disk is full");
        }
        let usage = quota::usage(&mut batch.overlay, share.number())?;
        if let Err(why) = usage.check_writes(share.number(), quota_bytes, writes) {
            return postponed(&why.to_string());
        }
    }
    let (mut writes, mut copied) = (Vec::new(), batch.overlay.bytes as u64);
    for (Offer { key, header, body }, current) in winners {
        // One small frame could otherwise have a large value copied hundreds of times.
        if body.is_none() && !current.as_ref().is_some_and(|it| header.is_touch_of(&it.header)) {
            if copied > COPIED_BYTES_MAX {
                return Ok(Err(PushResult::Lacking));
            }
            copied = copied.saturating_add(header.content.size());
        }
        let Some(value) = batch.value_for(&key, current.as_deref(), &header, body)? else {
            return Ok(Err(PushResult::Lacking));
        };
        writes.push((key, current, header, value));
    }

    let start = batch.pending.feed.len();
    for (key, current, header, value) in writes {
        let kind = if header.content == Content::Tombstone { "delete" } else { "put" };
        batch.audit_claim(kind, &key, header.version, subjects.remove(&header.dot));
        let causal = current.as_ref().and_then(|it| batch.conflict(&it.header, &header, false));
        batch.replace(&key, current.as_deref(), (header, value), causal, Cause::Client);
    }
    // Otherwise another node would need what this one already had, along with the others.
    if is_whole && losers.is_empty() {
        batch.end_unit(start);
    }
    let mut outdated = CausalContext::default();
    for (is_held, is_discarded, Header { version, dot, .. }) in losers {
        // The site's write is gone for good, so the winner must never be restamped to before it.
        if !is_discarded && version.timestamp > batch.totals().high_water {
            batch.totals().raise_high_water(version.timestamp);
            batch.pending.stores_totals = true;
        }
        if !is_held {
            outdated.insert(dot);
        }
    }
    let news = covers.without(&batch.context);
    batch.pending.seen.unite(&news);
    Ok(Ok(outdated))
}

fn is_allowed(share: &Share, offers: &[Offer], covers: &CausalContext) -> bool {
    let mut keys = BTreeSet::new();
    // Otherwise a thief could make the members discard any write.
    covers.runs().all(|Run(first, last)| share.owns(first.actor) && share.owns(last.actor))
        && offers.iter().all(|Offer { key, header, .. }| {
            let is_oversized = header.content.size() > VALUE_BYTES_MAX && !key.is_internal();
            let is_covered = covers.contains(header.dot);
            share.may_push(key, header) && !is_oversized && is_covered && keys.insert(key)
        })
}
