//! Takes a site's writes: the units of its ordered queue, and the records that need no order.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::{Responder, UNBUDGETED_BYTES_MAX, throttle};
use crate::lanes::Lane;
use crate::replication::try_acquire;
use crate::site::chunks::IncomingValue;
use crate::site::hub::site_table::SiteConnection;
use crate::site::hub::staging::Place;
use crate::site::{AT_CAP, LinkError};
use kvs_core::model::Share;
use kvs_core::proto::context::Run;
use kvs_core::proto::site::{
    Chunk, FRAME_BYTES_MAX, HubResponse, Offer, PushResult, Slot, Subjects, hash_offers,
};
use kvs_core::proto::unit::PIECE_BYTES_MAX;
use kvs_core::proto::wire::{RUNS_MAX, record_bytes};
use kvs_store::audit::Author;
use kvs_store::{SiteUnit, Store, UnitResult};

/// The largest value, wrapped in a report. It has to fit in a frame between members.
const VALUE_BYTES_MAX: usize = (16 << 20) + (16 << 10);
/// How often a large value or unit looks for memory while others have taken it all.
const BUDGET_POLL: Duration = Duration::from_secs(1);
/// After this many looks, a unit is turned away. A site that keeps failing goes on in pieces.
const POLLS_MAX: u32 = 30;
/// A write that takes longer than this for each MiB has waited for the disk, which is not the site's doing.
const WRITE_COST_MAX: Duration = Duration::from_secs(1);

impl Responder<'_> {
    pub(super) async fn append(&mut self, chunk: &Chunk) -> Result<(), LinkError> {
        if chunk.size > VALUE_BYTES_MAX {
            return Err(LinkError::malformed("the value is too large"));
        }
        let lane = Lane::of(chunk.size as u64);
        self.chunk_lane = Some(lane);
        if let Some((slot, _)) = self.begun {
            self.hub.0.stagings.append(self.place(slot), chunk, self.hub.clock().instant());
            return Ok(());
        }
        while !self.try_append(lane, chunk) {
            if !self.hub.site_table().evict_partial_value() {
                sleep(BUDGET_POLL).await;
            }
        }
        Ok(())
    }

    /// Returns `false` if the chunk begins a value for which there is no memory.
    fn try_append(&self, lane: Lane, chunk: &Chunk) -> bool {
        let mut site_table = self.hub.site_table();
        let entry = site_table.entry(&self.connection.site);
        if chunk.after.offset == 0 && lane == Lane::Large {
            entry.incoming.large = IncomingValue::default();
            entry.incoming_permit = None;
            if chunk.size > UNBUDGETED_BYTES_MAX {
                entry.incoming_permit = try_acquire(&self.hub.0.incoming_budget, chunk.size);
                if entry.incoming_permit.is_none() {
                    return false;
                }
            }
        }
        entry.incoming[lane].append(chunk);
        true
    }

    /// Keeps names for the next request. They make no line of the audit log unless it stores a record.
    pub(super) fn note_subjects(&mut self, subjects: Subjects) -> Result<(), LinkError> {
        if subjects.len() > FRAME_BYTES_MAX / record_bytes(0, 0) {
            return Err(LinkError::malformed("there are more names than a frame has records"));
        }
        self.subjects = subjects;
        Ok(())
    }

    /// Merges each record on its own.
    pub(super) async fn merge_pushed(
        &mut self,
        mut offers: Vec<Offer>,
    ) -> Result<Vec<PushResult>, LinkError> {
        let mut permit = None;
        if let (Some(lane), Some(offer)) = (self.chunk_lane.take(), offers.first_mut()) {
            let mut site_table = self.hub.site_table();
            let entry = site_table.entry(&self.connection.site);
            offer.body = std::mem::take(&mut entry.incoming[lane]).finish(&offer.header);
            permit = entry.incoming_permit.take_if(|_| lane == Lane::Large);
        }
        let mut subjects = std::mem::take(&mut self.subjects);
        let units = offers.into_iter().map(|offer| SiteUnit {
            subjects: subjects.remove_entry(&offer.header.dot).into_iter().collect(),
            ..offer.into()
        });
        let results = self.merge(units.collect()).await?;
        drop(permit);
        let result = |result: UnitResult| match result {
            Ok(outdated) if outdated.is_empty() => PushResult::Held,
            Ok(_) => PushResult::Outdated,
            Err(why) => why,
        };
        Ok(results.into_iter().map(result).collect())
    }

    pub(super) async fn merge_unit(
        &mut self,
        mut unit: SiteUnit,
        hash: [u8; 32],
        follows: bool,
    ) -> Result<HubResponse, LinkError> {
        unit.offers.iter_mut().for_each(Offer::restore_hash);
        if hash_offers(&unit.offers) != hash {
            return Err(LinkError::malformed("a value does not match its hash"));
        }
        // It would overtake the unit that was not stored.
        if follows && self.is_blocked {
            return Ok(HubResponse::NotStored(PushResult::Lacking));
        }
        self.store_unit(unit).await
    }

    pub(super) async fn begin(
        &mut self,
        slot: Slot,
        unit: SiteUnit,
        bytes: usize,
    ) -> Result<HubResponse, LinkError> {
        self.begun = None;
        if bytes > PIECE_BYTES_MAX {
            return Err(LinkError::malformed("the unit is too large"));
        }
        for _ in 0..POLLS_MAX {
            let (hub, place, covers) = (self.hub.clone(), self.place(slot), unit.covers.clone());
            let begin = move |_: &Store, _: &Share| {
                hub.0.stagings.begin(place, (&covers, bytes), hub.clock().instant())
            };
            if let Some((last, value)) = self.run_throttled(begin).await {
                self.begun = Some((slot, unit));
                return Ok(HubResponse::Begun(last, value));
            }
            sleep(BUDGET_POLL).await;
        }
        Ok(HubResponse::NotStored(PushResult::Lacking))
    }

    pub(super) fn stage(&mut self, mut offers: Vec<Offer>) -> Result<(), LinkError> {
        offers.iter_mut().for_each(Offer::restore_hash);
        let (slot, _) = self.begun.as_ref().ok_or_else(LinkError::unexpected)?;
        let (place, has_chunks) = (self.place(*slot), self.chunk_lane.take().is_some());
        let records = (offers, std::mem::take(&mut self.subjects));
        self.hub.0.stagings.add(place, records, has_chunks, self.hub.clock().instant());
        Ok(())
    }

    pub(super) async fn commit(&mut self, hash: [u8; 32]) -> Result<HubResponse, LinkError> {
        let (slot, unit) = self.begun.take().ok_or_else(LinkError::unexpected)?;
        let (stagings, place) = (&self.hub.0.stagings, self.place(slot));
        let staging = stagings.take(place);
        let read = self.run_throttled(move |_, _| {
            let records = staging.as_ref()?.records();
            staging.filter(|_| hash_offers(&records.0) == hash).map(|staging| (staging, records))
        });
        let Some((staging, (offers, subjects))) = read.await else {
            return Ok(HubResponse::NotStored(PushResult::Lacking));
        };
        let response = self.store_unit(SiteUnit { offers, subjects, ..unit }).await?;
        if matches!(response, HubResponse::NotStored(PushResult::Postponed(_) | PushResult::AtCap))
        {
            stagings.put_back(place, staging);
        }
        Ok(response)
    }

    fn place(&self, slot: Slot) -> Place {
        (self.connection.site.number(), slot)
    }

    async fn store_unit(&mut self, unit: SiteUnit) -> Result<HubResponse, LinkError> {
        let result = self.merge(vec![unit]).await?.pop();
        let result = result.ok_or_else(LinkError::unexpected)?;
        self.is_blocked = result.is_err();
        Ok(result.map_or_else(HubResponse::NotStored, |outdated| {
            let mut runs: Vec<_> = outdated.runs().collect();
            // A record that is named in vain is only sent again.
            if let Some(&Run(_, last)) = runs.last().filter(|_| runs.len() > RUNS_MAX) {
                runs.truncate(RUNS_MAX);
                runs.last_mut().into_iter().for_each(|run| run.1 = last);
            }
            HubResponse::Stored(runs)
        }))
    }

    async fn merge(&mut self, units: Vec<SiteUnit>) -> Result<Vec<UnitResult>, LinkError> {
        let hub = self.hub;
        let connection @ SiteConnection { site, share, link, .. } = self.connection;
        let bytes: usize = units.iter().flat_map(|unit| &unit.offers).map(Offer::size).sum();
        let check =
            || units.iter().flat_map(|unit| &unit.offers).all(Offer::is_intact).then_some(units);
        // Hashing large values would block the runtime.
        let is_large = bytes > UNBUDGETED_BYTES_MAX;
        let checked = if is_large { self.run_throttled(|_, _| check()).await } else { check() };
        let units =
            checked.ok_or_else(|| LinkError::malformed("a value does not match its hash"))?;
        let address = Some(link.peer().address.ip());
        let author = Author { site: Some(site.name.clone()), address, ..Author::default() };
        let store = hub.store().with_author(Arc::new(author));
        // The writer is shared with every client, so a site has only one job in it at a time.
        let mut busy = connection.busy.lock().await;
        throttle(&mut busy, Duration::ZERO).await;
        let began = hub.clock().instant();
        let results = store
            .hub()
            .merge_from_site(share.clone(), site.quota_bytes, connection.site_clock(), units)
            .await?;
        *busy += (WRITE_COST_MAX * u32::try_from(1 + (bytes >> 20)).unwrap_or(1))
            .min(hub.clock().instant() - began);
        drop(busy);
        let mut failures = results.iter().filter_map(|result| result.as_ref().err());
        if let Some(failure) = failures.find(|it| **it != PushResult::Lacking) {
            self.record_failure(failure);
        }
        Ok(results)
    }

    fn record_failure(&self, failure: &PushResult) {
        let (hub, site) = (self.hub, &self.connection.site);
        match failure {
            PushResult::Postponed(why) => {
                hub.record_error(site, &format!("writes are waiting: {why}"));
            }
            // The gaps that other waiting writes leave are the likelier cause, and have their own cure.
            PushResult::AtCap if hub.has_error(site) => {}
            PushResult::AtCap => hub.record_error(site, AT_CAP),
            _ => hub.record_error(
                site,
                "the site has sent records that it may not write; if it may be stolen, remove it",
            ),
        }
    }
}
