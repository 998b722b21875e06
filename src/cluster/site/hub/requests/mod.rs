//! Answers a site's requests. Every key and range in them is checked against the site's share.

mod writes;

use std::collections::VecDeque;
use std::mem::take;
use std::time::Duration;

use tokio::time::sleep;

use crate::lanes::{Lane, MEDIUM_BYTES_MAX, hash_and_size};
use crate::peer::Stream;
use crate::replication::try_acquire;
use crate::site::hub::Hub;
use crate::site::hub::site_table::SiteConnection;
use crate::site::{LinkError, OUT_OF_SCOPE, chunks, receive, send};
use crate::units::{SNAPSHOT_VALUE_BYTES_MAX, take_frame};
use kvs_core::model::site::{KeyRange, only};
use kvs_core::model::{Dot, Key, Share, Timestamp};
use kvs_core::proto::context::{Run, SITE_RUNS_MAX};
use kvs_core::proto::site::{
    Chunk, Compared, Delivery, Difference, FAULTS_MAX, Floor, HeldRecord, HubResponse, Inventory,
    Offer, PART_BYTES, Position, Progress, SessionEnd, SiteRequest, Slot, Subjects,
};
use kvs_store::feed::{FeedPosition, Wanted};
use kvs_store::{SiteUnit, StorageError, Store};

/// Values and answers up to this size need no reservation, so a few slow transfers cannot hold them up.
const UNBUDGETED_BYTES_MAX: usize = 128 << 10;
/// The most ranges that are compared in one batch.
const RANGES_PER_BATCH: usize = 32;
/// A site rests once it has kept a thread busy for this long.
const BUSY_MAX: Duration = Duration::from_millis(20);
/// What any request counts for, so that a flood of cheap ones rests too.
const REQUEST_COST: Duration = Duration::from_micros(200);
/// The shortest time between two reports of faults on one stream.
const HEALTH_PAUSE: Duration = Duration::from_secs(2);

struct Responder<'a> {
    hub: &'a Hub,
    connection: &'a SiteConnection,
    stream: Stream,
    /// The lane of the previous request, if that was a chunk.
    chunk_lane: Option<Lane>,
    /// The unit that has been begun on this stream, without its records.
    begun: Option<(Slot, SiteUnit)>,
    /// Who the site says has written the records of its next request.
    subjects: Subjects,
    /// Whether the last unit of this stream was not stored.
    is_blocked: bool,
}

pub(super) async fn serve(
    hub: &Hub,
    connection: &SiteConnection,
    stream: Stream,
) -> Result<!, LinkError> {
    let mut responder = Responder {
        hub,
        connection,
        stream,
        chunk_lane: None,
        begun: None,
        subjects: Subjects::new(),
        is_blocked: false,
    };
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
        sleep(take(busy)).await;
    }
}

impl Responder<'_> {
    async fn respond(&mut self, request: SiteRequest) -> Result<(), LinkError> {
        let response = match request {
            SiteRequest::Push(offers) => HubResponse::Pushed(self.merge_pushed(offers).await?),
            SiteRequest::Chunk(chunk) => return self.append(&chunk).await,
            SiteRequest::Unit { offers, hash, covered, is_whole, follows } => {
                let (covers, subjects) = (covered.into_iter().collect(), take(&mut self.subjects));
                self.merge_unit(SiteUnit { offers, covers, is_whole, subjects }, hash, follows)
                    .await?
            }
            SiteRequest::Begin { quota_bytes_min, .. }
                if quota_bytes_min > self.connection.site.quota_bytes =>
            {
                HubResponse::AboveQuota
            }
            SiteRequest::Begin { slot, covered, bytes, is_whole, .. } => {
                let covers = covered.into_iter().collect();
                self.begin(slot, SiteUnit { covers, is_whole, ..SiteUnit::default() }, bytes)
                    .await?
            }
            SiteRequest::Subjects(subjects) => return self.note_subjects(subjects),
            SiteRequest::Stage(offers) => return self.stage(offers),
            SiteRequest::Commit(hash) => self.commit(hash).await?,
            SiteRequest::Position => position(self.hub, Some(self.hub.store().feed().position())),
            SiteRequest::Changes { since, with_values } => {
                position(self.hub, self.send_changes(since, with_values).await?)
            }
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
            SiteRequest::Outbox(outbox) => {
                *self.connection.outbox.lock() = Some(outbox);
                self.hub.change_status(&self.connection.site, |it| it.unsent = Some(outbox.unsent));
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
        let share = self.connection.share.clone();
        run_reader(self.hub, &mut busy, move |store| work(store, &share)).await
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

    /// Returns how far the answer reaches, or `None` if the site has to compare again.
    async fn send_changes(
        &mut self,
        since: Position,
        with_values: bool,
    ) -> Result<Option<FeedPosition>, LinkError> {
        let since =
            FeedPosition { epoch: own_epoch(self.hub, since.epoch), position: since.position };
        let _only_one = self.connection.changing.lock().await;
        self.hub.store().feed().position_after_barrier().await;
        let read = self.run_throttled(move |store, share| {
            let (holds, has_seen) =
                (&|key: &Key| share.holds(key), &|dot: Dot| share.owns(dot.actor));
            let value_bytes_max =
                if with_values { SNAPSHOT_VALUE_BYTES_MAX } else { PART_BYTES as u64 };
            store.feed().changes_since(since, &Wanted { holds, has_seen, value_bytes_max })
        });
        let Some(changes) = read.await? else { return Ok(None) };
        let bytes = changes.offers.iter().map(Offer::size).sum();
        let permit = try_acquire(&self.hub.0.changes_budget, bytes);
        if permit.is_none() && bytes > UNBUDGETED_BYTES_MAX {
            return Ok(None);
        }
        self.finalize(changes.offers.iter().map(|it| it.header.version.timestamp).max()).await?;
        let mut offers = changes.offers.into_iter();
        while let Some(frame) = take_frame(&mut offers, PART_BYTES) {
            send(&mut self.stream, &HubResponse::Changed(frame)).await?;
        }
        Ok(Some(changes.until))
    }

    async fn release(&mut self, differences: &[Difference]) -> Result<(), LinkError> {
        let held = differences.iter().filter_map(|difference| difference.held.as_ref());
        self.finalize(held.map(|(header, _)| header.version.timestamp).max()).await
    }

    async fn finalize(&mut self, latest: Option<Timestamp>) -> Result<(), LinkError> {
        let latest = latest.unwrap_or_default();
        Ok(self.hub.store().hub().finalize_timestamps(latest, self.connection.site_clock()).await?)
    }

    async fn fetch(
        &mut self,
        key: Key,
        holding: Option<HeldRecord>,
        progress: Progress,
    ) -> Result<Option<Difference>, LinkError> {
        let connection = self.connection;
        if !connection.share.holds(&key) {
            return Err(LinkError::malformed("a key is outside the scope"));
        }
        let is_caught_up = connection.has_caught_up(self.hub);
        let range = only(key.as_bytes());
        let read = self.run_throttled(move |store, share| {
            let asked = (&range, holding.as_slice());
            store.hub().differences(share, is_caught_up, asked, MEDIUM_BYTES_MAX)
        });
        let (mut found, _) = read.await?;
        self.release(&found).await?;
        if let Some((header, body)) = found.first_mut().and_then(|it| it.held.as_mut()) {
            let (hash, size) = hash_and_size(header);
            match body.take() {
                Some(value) => self.send_chunks(chunks::remaining(hash, &value, progress)).await?,
                None => self.send_large(key, hash, size, progress).await?,
            }
        }
        Ok(found.pop())
    }

    /// Stops early if the value is replaced before all of it has been read. The site then asks again.
    async fn send_large(
        &mut self,
        key: Key,
        hash: [u8; 32],
        size: usize,
        has: Progress,
    ) -> Result<(), LinkError> {
        let Self { hub, connection, .. } = *self;
        let _only_one = connection.fetching.lock().await;
        let download = hub.0.downloads.begin(hash, size);
        let mut offset = chunks::resume_at(hash, size, has);
        while offset < size {
            let (key, mut worked) = (key.clone(), Duration::ZERO);
            // Other sites may be waiting for this read, so this site only rests after it.
            let read = run_reader(hub, &mut worked, move |store| {
                let offer = store.shared_ranges().offer_now(key, usize::MAX)?;
                let offer = offer.filter(|it| hash_and_size(&it.header).0 == hash);
                Ok::<_, StorageError>(offer.and_then(|it| it.body))
            });
            let bytes = download.bytes_from(offset, read).await?;
            throttle(&mut *connection.busy.lock().await, worked).await;
            let Some(bytes) = bytes.filter(|it| !it.is_empty()) else { break };
            let after = Progress { hash, offset };
            offset += bytes.len();
            self.send_chunks(chunks::cut(after, size, bytes)).await?;
        }
        Ok(())
    }

    async fn send_chunks(&mut self, chunks: impl Iterator<Item = Chunk>) -> Result<(), LinkError> {
        for chunk in chunks {
            throttle(&mut *self.connection.busy.lock().await, REQUEST_COST).await;
            send(&mut self.stream, &HubResponse::Chunk(chunk)).await?;
        }
        Ok(())
    }
}

fn position(hub: &Hub, at: Option<FeedPosition>) -> HubResponse {
    let told =
        |at: FeedPosition| Position { epoch: own_epoch(hub, at.epoch), position: at.position };
    HubResponse::Position(at.map(told))
}

/// Turns the feed's epoch into one that only this process accepts, or back. A disk that was rolled
/// back keeps its epoch, and uses the same positions for other changes.
fn own_epoch(hub: &Hub, epoch: u64) -> u64 {
    epoch ^ hub.0.node.me.started_at.micros()
}

/// Runs `work` on one of the blocking threads that all sites share, and adds its time to `worked`.
async fn run_reader<T: Send + 'static>(
    hub: &Hub,
    worked: &mut Duration,
    work: impl FnOnce(&Store) -> T + Send + 'static,
) -> T {
    // The thread keeps the permit, since it goes on even if the site disconnects.
    let permit = hub.0.readers.clone().acquire_owned().await;
    let began = hub.clock().instant();
    let work = move |store: &Store| {
        let _permit = permit;
        work(store)
    };
    let result = hub.store().blocking(work).await;
    *worked += hub.clock().instant() - began;
    result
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
    let outbox = connection.outbox.lock().filter(|it| !it.has_lost_data);
    if let Some((until, outbox)) = complete_until.zip(outbox) {
        let runs = hub.store().sessions().context().runs_of(site.number()).collect();
        hub.change_status(site, |status| {
            status.delivered = Some(Delivery { until, runs });
            status.left_at = status.left_at.or(outbox.is_final.then_some(until));
        });
    }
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
