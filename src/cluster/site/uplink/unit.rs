//! Sends one unit to the hub, and takes note of the answer.

use super::connection::{Connection, Requests, Work};
use super::pacer::SyncError;
use crate::lanes::hash_and_size;
use crate::peer::printable;
use crate::site::{LinkError, chunks};
use crate::units::take_frame;
use kvs_core::model::Content;
use kvs_core::proto::context::{CausalContext, Run};
use kvs_core::proto::site::{
    HubResponse, Offer, PART_BYTES, Progress, PushResult, SiteRequest, Slot, hash_offers,
};
use kvs_store::{OverQuota, Unit};

/// Why a hub has stored nothing of a unit.
pub(super) enum NotStored {
    Because(PushResult),
    /// The unit is larger than the site's whole quota.
    AboveQuota,
}

/// A unit that has been sent.
pub(super) struct SentUnit {
    dots: CausalContext,
    /// The dots of its records. The others are gaps.
    records: CausalContext,
    pub bytes: usize,
}

impl SentUnit {
    pub(super) fn of(unit: &Unit) -> Self {
        let records = unit.offers.iter().map(|it| Run(it.header.dot, it.header.dot)).collect();
        Self { dots: unit.dots.clone(), records, bytes: unit.size.bytes() }
    }
}

/// Sends a unit in several frames, without those that the hub has from an earlier attempt. Returns the
/// hub's answer. No other answer may be due on the stream. Only a unit that `may_be_cut` is turned away
/// for being above the quota.
pub(super) async fn send_staged(
    requests: &mut Requests<'_>,
    slot: Slot,
    Unit { mut offers, mut subjects, covered, size, is_whole, .. }: Unit,
    may_be_cut: bool,
) -> Result<HubResponse, LinkError> {
    let values = offers.iter().filter(|it| it.header.content != Content::Tombstone);
    // Tombstones may take as much again.
    let needed = values.map(Offer::size).sum::<usize>().max(size.bytes() / 2);
    let quota_bytes_min = if may_be_cut { needed as u64 } else { 0 };
    let subject_bytes: usize = subjects.values().map(|it| it.as_str().len()).sum();
    let (covered, bytes) = (covered.runs().collect(), size.bytes() + subject_bytes);
    let begin = SiteRequest::Begin { slot, covered, bytes, is_whole, quota_bytes_min };
    requests.send(&begin).await?;
    let (last, mut progress) = match requests.receive().await? {
        HubResponse::Begun(last, progress) => (last, progress),
        refusal => return Ok(refusal),
    };
    let hash = hash_offers(&offers);
    offers.retain(|offer| Some(offer.header.dot) > last);
    let mut offers = offers.into_iter();
    while let Some(mut frame) = take_frame(&mut offers, PART_BYTES) {
        // A large value has a frame to itself.
        if let Some(offer) = frame.first_mut()
            && let Some(value) = offer.body.take_if(|value| value.len() > PART_BYTES)
        {
            for chunk in chunks::remaining(hash_and_size(&offer.header).0, &value, progress) {
                requests.send(&SiteRequest::Chunk(chunk)).await?;
            }
        }
        progress = Progress::default();
        let named = frame.iter().filter_map(|offer| subjects.remove_entry(&offer.header.dot));
        requests.send_subjects(named.collect()).await?;
        let frame = frame.into_iter().map(Offer::without_hash).collect();
        requests.send(&SiteRequest::Stage(frame)).await?;
    }
    requests.send(&SiteRequest::Commit(hash)).await?;
    requests.receive().await
}

impl Connection {
    /// Handles the hub's answer to a unit.
    pub(super) async fn on_answer(
        &self,
        SentUnit { dots, records, .. }: SentUnit,
        response: HubResponse,
    ) -> Result<Result<(), NotStored>, LinkError> {
        let outdated = match response {
            HubResponse::Stored(outdated) => records.intersection(&outdated.into_iter().collect()),
            HubResponse::NotStored(why) => return Ok(Err(NotStored::Because(why))),
            HubResponse::AboveQuota => return Ok(Err(NotStored::AboveQuota)),
            _ => return Err(LinkError::unexpected()),
        };
        let held = records.without(&outdated);
        self.on_stored((&dots, dots.without(&records)), held, records.count()).await.map(Ok)
    }

    /// Notes that the hub has `seen` these writes, among them the `gaps`, and holds those in `held`.
    pub(super) async fn on_stored(
        &self,
        (seen, mut gaps): (&CausalContext, CausalContext),
        held: CausalContext,
        records: u64,
    ) -> Result<(), LinkError> {
        // A piece can cover a gap without its successor, so a gap does not count as a copy.
        self.site.confirm(&held);
        let has_progressed = !held.is_empty();
        // A write that has lost stays unsent until a session brings the winner. If its key left the
        // scope before that, it would otherwise go without a report.
        gaps.unite(&held);
        self.site.store().site().mark_sent(gaps).await?;
        let unsent = self.site.store().sessions().context();
        self.count_records("sent", records);
        self.update_work(|work| {
            // A session brings the winner. If the hub had seen the write before, one has been asked for.
            if !seen.intersection(&unsent).without(&work.seen).is_empty() {
                work.pacer.request_session();
            }
            work.pushed.unite(seen);
            work.seen.unite(seen);
            work.traffic.records_sent += records;
            if has_progressed {
                work.pacer.on_progress();
            }
        });
        Ok(())
    }
}

impl Work {
    /// Shows why writes are waiting.
    pub(super) fn on_not_stored(&mut self, why: &PushResult) {
        let why = match why {
            PushResult::AtCap => return self.pacer.cap_reached(),
            PushResult::Postponed(why) => printable(why),
            PushResult::Lacking => {
                "the hub had no room for a large value, or has lost a part of it".to_owned()
            }
            _ => "the hub refuses them".to_owned(),
        };
        self.pacer.on_error(SyncError::Waiting(why));
    }
}

impl From<NotStored> for PushResult {
    fn from(why: NotStored) -> Self {
        match why {
            NotStored::Because(why) => why,
            NotStored::AboveQuota => Self::Postponed(OverQuota::Live.to_string()),
        }
    }
}
