//! Sends the records in the site's outbox, which holds the writes that no hub has acknowledged.
//!
//! This module also *claims* the dots (write ids) between those records, which asks the hub to
//! count them as seen. When the site scope shrinks, it decides which writes must wait in the
//! outbox.

use super::connection::Connection;
use super::pacer::SyncError;
use super::push::is_ordered;
use super::searches::Search;
use super::session::Session;
use crate::lanes::{Lane, hash_and_size};
use crate::site::LinkError;
use kvs_core::model::site::{ALL_KEYS, only};
use kvs_core::model::{Dot, Key};
use kvs_core::proto::context::{CausalContext, Run, SITE_RUNS_MAX};
use kvs_core::proto::site::{Difference, HubResponse, Offer, Removal, SiteRequest};
use kvs_store::{StorageError, Store, Txns};

impl Connection {
    /// Queues the writes that the hub lacks, oldest first. They need no comparison, so they leave at
    /// once.
    pub(super) async fn queue_outbox(
        &self,
        with_floor: bool,
        is_first: bool,
    ) -> Result<Search, LinkError> {
        let (share, seen) = (self.share.clone(), self.work().seen.clone());
        let read = move |store: &Store| store.site().outbox(&share, &seen, with_floor);
        let mut outbox = self.site.store().blocking(read).await?;
        for (dot, key) in &outbox.records {
            let begun_in = if is_first { self.lane_of_begun_upload(key).await? } else { None };
            self.queue(*dot, key, begun_in);
        }
        let (last, gaps) =
            (outbox.records.last().map(|(dot, _)| *dot), std::mem::take(&mut outbox.gaps));
        let number = self.update_work(|work| work.order.replace(outbox));
        Ok(Search { number, last, gaps })
    }

    /// Queues a write unless it belongs in the ordered queue.
    fn queue(&self, dot: Dot, key: &Key, begun_in: Option<Lane>) {
        let (share, work) = (&self.share, &mut *self.work());
        if share.owns(dot.actor) && share.may_write(key) {
            if let Some(lane) = begun_in {
                work.to_upload[lane].push(key.clone());
            } else if !is_ordered(key) {
                work.to_push.push(key.clone());
            }
        } else if share.holds(key) && (work.seen.contains(dot) || work.pacer.was_complete()) {
            // The hub would refuse it, but seems to have it already.
            work.downloads.lacking.large.push(key.clone());
        }
    }

    /// Returns the lane in which the hub has a part of this value, if it has one. Sending another
    /// value in that lane first would discard the part.
    async fn lane_of_begun_upload(&self, key: &Key) -> Result<Option<Lane>, StorageError> {
        let Self { site, uploaded, .. } = self;
        if Lane::ALL.into_iter().all(|lane| uploaded[lane].offset == 0) {
            return Ok(None);
        }
        let offer = site.store().shared_ranges().offer(key.clone(), 0).await?;
        Ok(offer.and_then(|Offer { header, .. }| {
            let lane = Lane::of(header.content.size());
            let begun = uploaded[lane];
            (begun.offset > 0 && begun.hash == hash_and_size(&header).0).then_some(lane)
        }))
    }
}

impl Session<'_> {
    /// Claims the gaps that no unit has covered, such as those of large values, and a floor.
    pub(super) async fn claim_gaps(&mut self, mut gaps: CausalContext) -> Result<(), LinkError> {
        let connection = self.connection;
        let site = connection.site.store().site();
        let unsent = connection.site.store().sessions().context();
        gaps.remove(&connection.work().seen.without(&unsent));
        // The hub must not count a write as seen while its successor is held up.
        if connection.work().pacer.outcome().is_held_up() {
            let own = Run::from(connection.share.number()).into();
            let overwritten = unsent.intersection(&own).intersection(&gaps);
            if connection.work().pacer.is_stuck_at_cap() {
                // These gaps may be all that keeps the successors from joining a run.
                connection
                    .site
                    .0
                    .node
                    .metrics
                    .backlogs_split
                    .inc_by((!overwritten.is_empty()).into());
            } else {
                gaps.remove(&overwritten);
            }
        }
        for batch in gaps.runs().collect::<Vec<_>>().chunks(site.unit_runs_max()) {
            self.claim(batch.to_vec()).await?;
        }
        Ok(())
    }

    /// Asks the hub to count these dots as seen, and learns which it has accepted.
    pub(super) async fn claim(&mut self, gaps: Vec<Run>) -> Result<(), LinkError> {
        let connection = self.connection;
        let claimed: CausalContext = gaps.iter().copied().collect();
        let seen = self.ask_for_runs(&SiteRequest::Claim(gaps)).await?;
        // No hub will ever take the dots of a former id, so those are done with.
        let own = Run::from(connection.share.number()).into();
        let taken = claimed.without(&claimed.intersection(&own).without(&seen));
        connection.update_work(|work| {
            if taken != claimed {
                work.pacer.on_error(SyncError::AtCap);
            }
            if !taken.is_empty() {
                work.pacer.on_progress();
            }
        });
        connection.site.store().site().mark_sent(taken).await?;
        connection.set_seen(seen).await
    }

    /// Turns the site's writes into reports if it may not make them, and the hub has not seen them.
    pub(super) async fn report_forbidden_writes(&mut self) -> Result<(), LinkError> {
        let connection = self.connection;
        for range in connection.share.writable_ranges().gaps(&ALL_KEYS).collect::<Vec<_>>() {
            let (share, seen) = (connection.share.clone(), connection.work().seen.clone());
            let found = connection.site.store().blocking(move |store| {
                store.shared_ranges().find(&range, usize::MAX, |key, it| {
                    (share.owns(it.dot.actor) && !seen.contains(it.dot)).then_some((key, it.dot))
                })
            });
            let found = found.await?;
            if !found.is_empty() {
                // They may have replaced any of the earlier writes.
                let earlier = connection.site.store().sessions().writes_so_far();
                connection.site.state().abandoned.extend(earlier);
            }
            if !connection.site.store().site().abandon_writes(found).await? {
                connection.update_work(|work| work.pacer.on_error(SyncError::DiskFull));
            }
        }
        Ok(())
    }

    /// Drops the records that the site may no longer read. Its own writes wait for a wider scope,
    /// unless the hub has seen them.
    pub(super) async fn drop_out_of_scope(&mut self) -> Result<(), LinkError> {
        let Connection { site, share, .. } = self.connection;
        let unshared: Vec<_> = share.ranges.gaps(&ALL_KEYS).collect();
        for mut rest in unshared {
            loop {
                let range = rest.clone();
                let found = site.store().blocking(move |store| {
                    store.shared_ranges().find(&range, SITE_RUNS_MAX, |key, it| Some((key, it.dot)))
                });
                let found = found.await?;
                let Some((last, _)) = found.last() else { break };
                rest.start = only(last.as_bytes()).end;
                self.drop_records(found).await?;
            }
        }
        Ok(())
    }

    async fn drop_records(&mut self, records: Vec<(Key, Dot)>) -> Result<(), LinkError> {
        let connection @ Connection { site, share, .. } = self.connection;
        let others = records.iter().filter(|(_, dot)| !share.owns(dot.actor));
        let mut others: Vec<_> = others.map(|(_, dot)| Run(*dot, *dot)).collect();
        let mut seen = self.ask_seen(others.clone()).await?;
        others.retain(|run| !seen.covers(*run));
        // Only an answer from after the hub has caught up shows that no member has a write.
        let is_caught_up = !others.is_empty() && self.ask_high_water().await?.is_some();
        seen.unite(&self.ask_seen(others).await?);
        seen.unite(&connection.work().seen);
        let mut dropped = Vec::new();
        for (key, dot) in records {
            let why = if seen.contains(dot) { Removal::Seen } else { Removal::NeverSeen };
            match why {
                Removal::NeverSeen if share.owns(dot.actor) => {
                    connection.update_work(|work| work.pacer.on_error(SyncError::OutOfScope(key)));
                }
                Removal::NeverSeen if !is_caught_up => {
                    connection.update_work(|work| work.pacer.on_error(SyncError::HubBehind));
                }
                _ => dropped.push(Difference { key, goes: Some((dot, why)), held: None }),
            }
        }
        site.store().site().apply_differences(share, dropped, Txns::Store).await?;
        Ok(())
    }

    /// Returns those of the `runs` that the hub has seen in full.
    pub(super) async fn ask_seen(&mut self, runs: Vec<Run>) -> Result<CausalContext, LinkError> {
        if runs.is_empty() {
            return Ok(CausalContext::default());
        }
        self.ask_for_runs(&SiteRequest::HasSeen(runs)).await
    }

    async fn ask_for_runs(&mut self, request: &SiteRequest) -> Result<CausalContext, LinkError> {
        self.ask(request).await?;
        match self.requests.receive().await? {
            HubResponse::Seen(runs) => Ok(runs.into_iter().collect()),
            _ => Err(LinkError::unexpected()),
        }
    }
}
