//! Answers a site's requests. Every key and range in them is checked against the site's share.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::Hub;
use super::site_table::SiteConnection;
use crate::lanes::{Lane, MEDIUM_BYTES_MAX};
use crate::peer::Stream;
use crate::site::chunks::{self, IncomingValue};
use crate::site::{AT_CAP, LinkError, OUT_OF_SCOPE, receive, send};
use kvs_core::model::site::{KeyRange, only};
use kvs_core::model::{Key, Share, Timestamp};
use kvs_core::proto::context::{Run, SITE_RUNS_MAX};
use kvs_core::proto::site::{
    Chunk, Compared, Difference, FAULTS_MAX, Floor, HeldRecord, HubResponse, Inventory, Offer,
    PART_BYTES, Progress, PushResult, SessionEnd, SiteRequest,
};
use kvs_store::audit::Author;
use kvs_store::{StorageError, Store};

/// The largest value, wrapped in a report. It has to fit in a frame between members.
const VALUE_BYTES_MAX: usize = (16 << 20) + (16 << 10);
/// Values up to this size need no reservation, so a few slow transfers cannot hold them up.
const UNBUDGETED_BYTES_MAX: usize = 128 << 10;
/// How often a large value looks for memory while others have taken it all.
const BUDGET_POLL: Duration = Duration::from_secs(1);
/// The most ranges that are compared in one batch.
const RANGES_PER_BATCH: usize = 32;
/// A site rests once it has kept a thread busy for this long.
const BUSY_MAX: Duration = Duration::from_millis(20);
/// What any request counts for, so that a flood of cheap ones rests too.
const REQUEST_COST: Duration = Duration::from_micros(200);
/// A write that takes longer than this has waited for the disk, which is not the site's doing.
const WRITE_COST_MAX: Duration = Duration::from_secs(1);
/// The shortest time between two reports of faults on one stream.
const HEALTH_PAUSE: Duration = Duration::from_secs(2);

struct Responder<'a> {
    hub: &'a Hub,
    connection: &'a SiteConnection,
    stream: Stream,
    /// The lane of the previous request, if that was a chunk.
    chunk_lane: Option<Lane>,
}

pub(super) async fn serve(
    hub: &Hub,
    connection: &SiteConnection,
    stream: Stream,
) -> Result<Infallible, LinkError> {
    let mut responder = Responder { hub, connection, stream, chunk_lane: None };
    loop {
        let request = receive(&mut responder.stream).await?;
        throttle(&mut *connection.busy.lock().await, REQUEST_COST).await;
        // Boxed, because most streams are idle most of the time.
        Box::pin(responder.respond(request)).await?;
    }
}

/// A site rests for as long as it has worked, so it never gets more than half a thread.
async fn throttle(busy: &mut Duration, worked: Duration) {
    *busy += worked;
    if *busy >= BUSY_MAX {
        sleep(std::mem::take(busy)).await;
    }
}

impl Responder<'_> {
    async fn respond(&mut self, request: SiteRequest) -> Result<(), LinkError> {
        let response = match request {
            SiteRequest::Push(offers) => HubResponse::Pushed(self.merge_pushed(offers).await?),
            SiteRequest::Chunk(chunk) => return self.append(&chunk).await,
            SiteRequest::Compare(ranges) => return self.compare(ranges.into()).await,
            SiteRequest::Fetch(key, holding, progress) => {
                HubResponse::Fetched(self.fetch(key, holding, progress).await?.map(Box::new))
            }
            SiteRequest::HasSeen(mut runs) => {
                let context = self.hub.store().sessions().context();
                runs.truncate(SITE_RUNS_MAX);
                runs.retain(|run| context.covers(*run));
                HubResponse::Seen(runs)
            }
            SiteRequest::Claim(runs) => HubResponse::Seen(self.accept_claim(runs).await?),
            SiteRequest::Finish { now, ending } => {
                let floor = finish_session(self.hub, self.connection, now, ending).await?;
                HubResponse::Finished(self.hub.clock().now(), floor)
            }
            SiteRequest::Health(mut faults) => {
                // An operator is advised to delete a report, so a thief must not name another key.
                faults.retain(|it| {
                    it.report().is_none_or(|key| self.connection.share.may_write(key))
                });
                faults.truncate(FAULTS_MAX);
                self.hub.change_status(&self.connection.site, |it| it.faults = Some(faults));
                // Each change is stored and replicated.
                sleep(HEALTH_PAUSE).await;
                return Ok(());
            }
            SiteRequest::High if !self.connection.has_caught_up(self.hub) => {
                HubResponse::High(None)
            }
            SiteRequest::High => {
                // An earlier time than now would tell the site when some other key was written.
                let high_water = self.hub.store().clocks().high_water().max(self.hub.clock().now());
                HubResponse::High(Some(high_water))
            }
        };
        send(&mut self.stream, &response).await
    }

    /// Runs `work` on a blocking thread once this site has a permit.
    async fn run_throttled<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&Store, &Share) -> T + Send + 'static,
    ) -> T {
        let mut busy = self.connection.busy.lock().await;
        throttle(&mut busy, Duration::ZERO).await;
        // The thread keeps the permit, since it goes on even if the site disconnects.
        let permit = self.hub.0.readers.clone().acquire_owned().await;
        let share = self.connection.share.clone();
        let began = self.hub.clock().instant();
        let work = move |store: &Store| {
            let _permit = permit;
            work(store, &share)
        };
        let result = self.hub.store().blocking(work).await;
        *busy += self.hub.clock().instant() - began;
        result
    }

    async fn append(&mut self, chunk: &Chunk) -> Result<(), LinkError> {
        if chunk.size > VALUE_BYTES_MAX {
            return Err(LinkError::malformed("the value is too large"));
        }
        let lane = Lane::in_protocol(self.connection.protocol, chunk.size as u64);
        self.chunk_lane = Some(lane);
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
                entry.incoming_permit =
                    crate::replication::try_acquire(&self.hub.0.incoming_budget, chunk.size);
                if entry.incoming_permit.is_none() {
                    return false;
                }
            }
        }
        entry.incoming[lane].append(chunk);
        true
    }

    async fn merge_pushed(&mut self, mut offers: Vec<Offer>) -> Result<Vec<PushResult>, LinkError> {
        let hub = self.hub;
        let connection @ SiteConnection { site, share, link, .. } = self.connection;
        let mut permit = None;
        if let (Some(lane), Some(offer)) = (self.chunk_lane.take(), offers.first_mut()) {
            let mut site_table = hub.site_table();
            let entry = site_table.entry(site);
            offer.body = std::mem::take(&mut entry.incoming[lane]).finish(&offer.header);
            permit = entry.incoming_permit.take_if(|_| lane == Lane::Large);
        }
        let check = || offers.iter().all(Offer::is_intact).then_some(offers);
        // Hashing a large value would block the runtime.
        let checked =
            if permit.is_some() { self.run_throttled(|_, _| check()).await } else { check() };
        let offers =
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
            .merge_from_site(share.clone(), site.quota_bytes, connection.site_clock(), offers)
            .await?;
        *busy += WRITE_COST_MAX.min(hub.clock().instant() - began);
        drop((busy, permit));
        match results.iter().find(|it| {
            matches!(it, PushResult::Postponed(_) | PushResult::AtCap | PushResult::Refused)
        }) {
            Some(PushResult::Postponed(why)) => {
                hub.record_error(site, &format!("writes are waiting: {why}"));
            }
            // The gaps that other waiting writes leave are the likelier cause, and have their own cure.
            Some(PushResult::AtCap) if hub.has_error(site) => {}
            Some(PushResult::AtCap) => hub.record_error(site, AT_CAP),
            Some(_) => hub.record_error(
                site,
                "the site has sent records that it may not write; if it may be stolen, remove it",
            ),
            None => {}
        }
        Ok(results)
    }

    async fn accept_claim(&mut self, mut claim: Vec<Run>) -> Result<Vec<Run>, LinkError> {
        claim.truncate(SITE_RUNS_MAX);
        let mut busy = self.connection.busy.lock().await;
        *busy += REQUEST_COST * u32::try_from(claim.len()).unwrap_or_default();
        self.hub.store().hub().accept_claim(&self.connection.share, claim).await?;
        Ok(self.connection.seen_runs(self.hub))
    }

    async fn compare(
        &mut self,
        mut ranges: VecDeque<(KeyRange, Inventory)>,
    ) -> Result<(), LinkError> {
        if !ranges.iter().all(|(range, _)| self.connection.share.holds_all(range)) {
            return Err(LinkError::malformed("a range is outside the scope"));
        }
        self.connection.push_queue.on_comparison();
        let is_caught_up = self.connection.has_caught_up(self.hub);
        while !ranges.is_empty() {
            let batch = self.run_throttled(move |store, share| {
                (compare_batch(store, share, is_caught_up, &mut ranges), ranges)
            });
            let (compared, rest) = batch.await;
            ranges = rest;
            let compared = compared?;
            self.release(&compared.differences).await?;
            send(&mut self.stream, &HubResponse::Compared(compared)).await?;
        }
        Ok(())
    }

    async fn release(&mut self, differences: &[Difference]) -> Result<(), LinkError> {
        let held = differences.iter().filter_map(|difference| difference.held.as_ref());
        let latest = held.map(|(header, _)| header.version.timestamp).max().unwrap_or_default();
        Ok(self.hub.store().hub().finalize_timestamps(latest, self.connection.site_clock()).await?)
    }

    async fn fetch(
        &mut self,
        key: Key,
        holding: Option<HeldRecord>,
        progress: Progress,
    ) -> Result<Option<Difference>, LinkError> {
        let hub = self.hub;
        let connection = self.connection;
        if !connection.share.holds(&key) {
            return Err(LinkError::malformed("a key is outside the scope"));
        }
        let mut large_lane = None;
        let is_caught_up = connection.has_caught_up(hub);
        loop {
            let range = only(key.as_bytes());
            let holding = holding.clone();
            let bytes_max = if large_lane.is_some() { usize::MAX } else { MEDIUM_BYTES_MAX };
            let read = self.run_throttled(move |store, share| {
                store.hub().differences(
                    share,
                    is_caught_up,
                    (&range, holding.as_slice()),
                    bytes_max,
                )
            });
            let (mut found, _) = read.await?;
            let held = found.first_mut().and_then(|it| it.held.as_mut());
            if large_lane.is_none() && held.as_ref().is_some_and(|(_, body)| body.is_none()) {
                large_lane = Some(connection.fetching.lock().await);
                continue;
            }
            let value =
                held.and_then(|(header, body)| Some((chunks::hash_of(header), body.take()?)));
            // A thousand sites may fetch one value at once, so they share a copy.
            let value = value.map(|(hash, body)| (hash, hub.0.outgoing.hold_outgoing(hash, body)));
            self.release(&found).await?;
            match value {
                Some((_, None)) => sleep(BUDGET_POLL).await,
                Some((hash, Some(value))) => {
                    for chunk in chunks::remaining_chunks(hash, value.bytes.clone(), progress) {
                        throttle(&mut *connection.busy.lock().await, REQUEST_COST).await;
                        send(&mut self.stream, &HubResponse::Chunk(chunk)).await?;
                    }
                    return Ok(found.pop());
                }
                None => return Ok(found.pop()),
            }
        }
    }
}

async fn finish_session(
    hub: &Hub,
    connection: &SiteConnection,
    now: Timestamp,
    ending: SessionEnd,
) -> Result<Floor, LinkError> {
    let site = &connection.site;
    hub.check_clock(now)?;
    *connection.site_clock.lock() = (now, hub.clock().instant());
    if ending == SessionEnd::OutOfScope {
        hub.record_error(site, &format!("{OUT_OF_SCOPE}. `kvs status` on the site names one"));
    }
    let is_complete = ending == SessionEnd::Complete;
    connection.push_queue.on_session_end(is_complete);
    let ended = hub.clock().instant();
    let before = std::mem::replace(&mut *connection.before_session.lock(), ended);
    let complete_until = is_complete.then(|| hub.clock().now().minus(ended - before));
    let kept = hub.0.node.tombstones_kept;
    hub.change_status(site, |it| it.finish_session(complete_until, hub.clock().now(), kept));
    let is_caught_up = connection.has_caught_up(hub);
    // One machine's floor would cover the other's unsent writes.
    let wants_floor =
        hub.store().hub().needs_floor(site.number()) && !hub.may_be_cloned(connection).await?;
    if !is_caught_up && (wants_floor || !is_complete) {
        hub.request_catch_up();
    }
    Ok(match (wants_floor, is_caught_up) {
        (false, _) => Floor::Unwanted,
        // A floor would delete the writes that only other members have.
        (true, false) => Floor::Later,
        (true, true) => Floor::Now,
    })
}

/// Compares the first `ranges` until a frame is full, and removes what is done.
fn compare_batch(
    store: &Store,
    share: &Share,
    is_caught_up: bool,
    ranges: &mut VecDeque<(KeyRange, Inventory)>,
) -> Result<Compared, StorageError> {
    let mut compared = Compared::default();
    while compared.differs.len() < RANGES_PER_BATCH
        && compared.differences.iter().map(Difference::size).sum::<usize>() < PART_BYTES / 2
        && let Some((range, inventory)) = ranges.front_mut()
    {
        let differs = match inventory {
            Inventory::Fingerprint(theirs) => {
                store.shared_ranges().public_fingerprint(range)? != *theirs
            }
            Inventory::Records(holdings) => {
                let (found, reached) =
                    store.hub().differences(share, is_caught_up, (range, holdings), PART_BYTES)?;
                compared.differences.extend(found);
                if let Some(reached) = reached {
                    range.start = reached.clone();
                    return Ok(Compared { reached: Some(reached), ..compared });
                }
                false
            }
        };
        compared.differs.push(differs);
        ranges.pop_front();
    }
    Ok(compared)
}
