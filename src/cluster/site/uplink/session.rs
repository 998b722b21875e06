//! A site's anti-entropy sessions, which find whatever the pushes have missed.
//!
//! The site sends a fingerprint for each range of its share, splits the ranges that differ, and
//! lists the records of a range once it is small. The hub answers with its decision for each key
//! that differs. A session is *complete* if nothing was postponed, and the site has kept no record
//! that the hub lacks.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use rand::RngExt as _;
use tokio::time::{sleep, timeout};

use super::connection::{Connection, Requests, Traffic, Work};
use super::downloads::Holdings;
use super::pacer::SyncError;
use super::searches::Search;
use crate::lanes::Lane;
use crate::site::LinkError;
use crate::site::queue::KeyQueue;
use kvs_core::model::Timestamp;
use kvs_core::model::member::SyncResult;
use kvs_core::model::site::KeyRange;
use kvs_core::proto::context::{CausalContext, SITE_RUNS_MAX};
use kvs_core::proto::reconcile::Replica as _;
use kvs_core::proto::site::{
    Compared, HeldRecord, HubResponse, Inventory, OutboxState, SiteRequest,
};
use kvs_store::{Attempt, StorageError, Store};

/// A range that differs is listed if it has at most this many records.
const LISTED_MAX: usize = 24;
/// Requests start small, for brief contacts, and double. One list of the longest keys may be added
/// to the largest without exceeding a frame.
const REQUEST_BYTES_MIN: usize = 4 << 10;
const REQUEST_BYTES_MAX: usize = 32 << 10;
/// The encoded size of a fingerprint or of a listed record, without keys.
const ENTRY_BYTES: usize = 32;
/// Up to this many responses that have arrived together are stored with one sync.
const PARTS_MAX: usize = 64;
/// The pause after a comparison that pushes have asked for, since more will follow under load.
pub(super) const PAUSE: Duration = Duration::from_millis(200);

pub(super) async fn run_anti_entropy(connection: &Connection) -> Result<!, LinkError> {
    let mut rng = connection.site.clock().rng();
    let mut session = Session {
        connection,
        requests: Requests::new(connection),
        is_first: true,
        described: None,
    };
    loop {
        let wait = session.run().await?;
        let _ = timeout(PAUSE, connection.wait_until(|work| !work.sync_waiters.is_empty())).await;
        let is_due = connection
            .wait_until(|work| work.pacer.is_session_due() || !work.sync_waiters.is_empty());
        // Jitter spreads out the sites that a restart of their hub has lined up.
        let _ = timeout(wait.mul_f64(rng.random_range(0.75..1.25)), is_due).await;
    }
}

pub(super) struct Session<'a> {
    pub connection: &'a Connection,
    pub requests: Requests<'a>,
    pub is_first: bool,
    described: Option<OutboxState>,
}

impl Session<'_> {
    /// Runs one session, and returns the pause before the next.
    async fn run(&mut self) -> Result<Duration, LinkError> {
        let connection @ Connection { site, .. } = self.connection;
        let store = site.store();
        let began = site.clock().instant();
        let is_retry = !connection.work().pacer.outcome().is_complete();
        let sync_waiters = connection.update_work(|work| {
            work.pacer.session_began();
            work.pushed = CausalContext::default();
            work.traffic = Traffic::default();
            std::mem::take(&mut work.sync_waiters)
        });
        let to_confirm = store.sessions().writes_so_far();
        let unsent = store.sessions().context();
        let is_first = self.is_first;
        // Only a session that begins after the last write can speak for it.
        let is_final = site.state().has_stopped_writes;
        self.describe_outbox(false).await?;
        let search = self.begin(is_retry || !unsent.is_empty()).await?;
        // Only what the hub has seen before the comparison is sure to be here after it.
        let awaited = site.state().demand.begin_session(site.clock().instant());
        let seen = self.ask_seen(awaited).await?;
        self.compare_all().await?;
        if let Some(search) = search {
            self.deliver(search).await?;
        }
        // A client that waits for a copy must not wait for the downloads too.
        let outcome = connection.work().pacer.outcome();
        let has_failed = outcome.sync_error.is_some() || outcome.is_held_up();
        if let Some(writes) = to_confirm.filter(|_| !has_failed) {
            site.confirm(&writes.into());
        }
        self.finish_downloads().await?;
        if is_first && connection.work().downloads.deferred.is_empty() {
            store.site().end_attempts(Attempt::Download).await?;
        }
        let outcome = connection.work().pacer.outcome();
        let is_complete = outcome.is_complete();
        self.describe_outbox(is_final).await?;
        let now = site.clock().now();
        let asked_at = site.clock().instant();
        self.ask(&SiteRequest::Finish { now, ending: outcome.session_end() }).await?;
        if !outcome.has_missed {
            self.mark_synced(seen, outcome.is_ahead).await?;
        }
        let HubResponse::Finished(hub_time, floor) = self.requests.receive().await? else {
            return Err(LinkError::unexpected());
        };
        *connection.hub_clock.lock() = (hub_time, site.clock().instant());
        connection.adopt_hub_time(asked_at).await?;
        if is_complete {
            // These writes were replaced during the session, and the next one claims them.
            if !unsent.intersection(&store.sessions().context()).is_empty() {
                connection.work().pacer.request_session();
            }
            site.state().uplink.last_sync_at = Some(now);
        } else if store.clocks().high_water_lead().is_some()
            && let Some(high_water) = self.ask_high_water().await?
        {
            // A site that has shared a fast clock with its hub can be left with later timestamps than
            // any member. All of its writes would be postponed until that time came.
            store.site().lower_high_water(high_water).await?;
        }
        let error = outcome.sync_error.as_ref().map(ToString::to_string);
        site.set_error(error.clone());
        if let Some(SyncError::OutOfScope(key)) = outcome.sync_error {
            site.state().uplink.waiting = Some(key);
        }
        let labels = [("side", "pull"), ("outcome", if is_complete { "done" } else { "paused" })];
        site.0.node.metrics.sync_sessions.get_or_create(&labels).inc();
        let duration = site.clock().instant() - began;
        let (pause, traffic) =
            connection.update_work(|work| (work.pacer.session_ended(floor), work.traffic));
        let report = SyncResult {
            id: connection.welcome.id,
            rounds: traffic.rounds,
            bytes_sent: traffic.bytes_sent,
            bytes_received: traffic.bytes_received,
            records_sent: traffic.records_sent,
            records_received: traffic.records_received,
            duration_ms: u64::try_from(duration.as_millis()).unwrap_or(u64::MAX),
            error,
        };
        for order in sync_waiters {
            let _ = order.send(report.clone());
        }
        Ok(pause)
    }

    /// Tells the hub about the site's writes, unless it knows already.
    async fn describe_outbox(&mut self, is_final: bool) -> Result<(), LinkError> {
        let store = self.connection.site.store();
        let has_lost_data = store.blocking(|it| it.site().has_lost_data()).await?;
        let outbox = OutboxState { unsent: store.site().unsent(), has_lost_data, is_final };
        if self.described.replace(outbox) != Some(outbox) {
            self.requests.send(&SiteRequest::Outbox(outbox)).await?;
        }
        Ok(())
    }

    /// Waits until the hub has answered all that a search has found, and claims the gaps.
    async fn deliver(&mut self, Search { number, last, gaps }: Search) -> Result<(), LinkError> {
        // A record can move from each queue to a later one, so the order matters.
        self.wait(|work| work.order.answered >= number).await?;
        self.flush_queue(|work| &work.to_push).await?;
        for lane in Lane::ALL {
            self.flush_queue(|work| &work.to_upload[lane]).await?;
            self.wait(|work| work.large_txns[lane].keys().next().is_none_or(|it| Some(*it) > last))
                .await?;
        }
        self.claim_gaps(gaps).await
    }

    /// Waits for the values that are lacking, and for the transactions that wait for them.
    async fn finish_downloads(&mut self) -> Result<(), LinkError> {
        let connection = self.connection;
        loop {
            for lane in Lane::ALL {
                self.flush_queue(|work| &work.downloads.lacking[lane]).await?;
            }
            let (is_done, must_compare) = connection.update_work(|work| {
                let deferred = &work.downloads.deferred;
                (deferred.is_empty() || work.pacer.outcome().has_missed, deferred.since.is_none())
            });
            if must_compare && !is_done {
                self.compare_all().await?;
            } else if is_done || self.try_last_step().await? {
                return Ok(());
            }
        }
    }

    /// Does what comes before the comparison. Returns what it has found in the outbox.
    async fn begin(&mut self, has_backlog: bool) -> Result<Option<Search>, LinkError> {
        let connection = self.connection;
        if has_backlog && !self.is_first {
            // The hub may have learnt more from other members, or from a copy of this site.
            self.claim(Vec::new()).await?;
        }
        if connection.work().accepts_loss {
            self.report_forbidden_writes().await?;
        }
        let with_floor = connection.work().pacer.claims_floor();
        let is_first = std::mem::take(&mut self.is_first);
        // A new hub may lack writes that another has acknowledged.
        let search = if has_backlog || with_floor || is_first {
            Some(connection.queue_outbox(with_floor, is_first).await?)
        } else {
            None
        };
        if let Some(Search { number, .. }) = search.as_ref().filter(|_| is_first) {
            // The site's own writes go first, and then what the last connection left undone.
            let watermark = connection.work().to_push.watermark();
            let is_sent =
                |work: &Work| work.order.sent >= *number && work.to_push.has_taken(watermark);
            connection.wait_until(is_sent).await;
            self.compare_rest().await?;
            self.try_last_step().await?;
        }
        // Every session does this, since a client may write outside the scope just as that changes.
        self.drop_out_of_scope().await?;
        Ok(search)
    }

    pub(super) async fn ask(&mut self, request: &SiteRequest) -> Result<(), LinkError> {
        self.connection.work().traffic.rounds += 1;
        self.requests.send(request).await
    }

    /// Asks how far the members' timestamps reach. A hub only tells once it has caught up.
    pub(super) async fn ask_high_water(&mut self) -> Result<Option<Timestamp>, LinkError> {
        self.ask(&SiteRequest::High).await?;
        match self.requests.receive().await? {
            HubResponse::High(high_water) => Ok(high_water),
            _ => Err(LinkError::unexpected()),
        }
    }

    /// Lets clients rely on all that the hub had when the session began, such as the `seen` writes.
    async fn mark_synced(&mut self, seen: CausalContext, is_ahead: bool) -> Result<(), LinkError> {
        let site = &self.connection.site;
        // A hub that is behind may lack the rest of a transaction that the site already shows.
        if !is_ahead || site.store().site().served_scope().prefixes().next().is_none() {
            site.store().site().serve_whole_scope().await?;
        }
        site.store().sessions().mark_bootstrapped().await?;
        if site.0.node.syncing.send_if_modified(std::mem::take) {
            site.0.node.metrics.syncing.set(0);
            site.0.node.waits_for.send_replace(String::new());
        }
        let synced_dots = &mut site.state().synced_dots;
        if synced_dots.len() > SITE_RUNS_MAX {
            *synced_dots = CausalContext::default();
        }
        synced_dots.unite(&seen);
        site.0.progress.notify_waiters();
        Ok(())
    }

    /// Waits for the keys that are in a queue now.
    async fn flush_queue(&mut self, queue: impl Fn(&Work) -> &KeyQueue) -> Result<(), LinkError> {
        let watermark = queue(&self.connection.work()).watermark();
        self.wait(|work| queue(work).has_finished(watermark)).await
    }

    /// Waits until `is_done`. A large value can take hours, so what the pushes miss meanwhile is compared
    /// and stored without waiting for the next session.
    async fn wait(&mut self, is_done: impl Fn(&Work) -> bool) -> Result<(), LinkError> {
        let connection = self.connection;
        loop {
            let is_due = async {
                sleep(PAUSE).await;
                connection.wait_until(|work| work.pacer.is_comparison_due()).await;
            };
            let is_last_step_due = |work: &Work| work.downloads.last_step_since().is_some();
            tokio::select! {
                biased;
                () = connection.wait_until(&is_done) => return Ok(()),
                () = connection.wait_until(is_last_step_due) => {
                    self.try_last_step().await?;
                }
                () = is_due => self.compare_all().await?,
            }
        }
    }

    async fn compare_all(&mut self) -> Result<(), LinkError> {
        let all = self.connection.share.ranges.iter().cloned();
        self.connection.update_work(|work| {
            work.pacer.comparison_began();
            work.downloads.deferred.since = None;
            work.downloads.ranges = all.map(|range| (range.start, (range.end, false))).collect();
        });
        // The answer comes with that to the first comparison, and costs no round trip.
        self.requests.send(&SiteRequest::Position).await?;
        self.compare_rest().await
    }

    async fn compare_rest(&mut self) -> Result<(), LinkError> {
        let connection = self.connection;
        let mut bytes_max = REQUEST_BYTES_MIN;
        let deferred = Arc::new(connection.work().downloads.deferred.holdings());
        loop {
            let mut ranges = connection.work().downloads.ranges.clone();
            if ranges.is_empty() {
                return Ok(());
            }
            let deferred = deferred.clone();
            let plan = move |store: &Store| {
                (build_inventories(store, &deferred, &mut ranges, bytes_max), ranges)
            };
            let (described, ranges) = connection.site.store().blocking(plan).await;
            let described = described?;
            connection.work().downloads.ranges = ranges;
            let mut asked: VecDeque<_> = described.iter().map(|(range, _)| range.clone()).collect();
            let mut listed = Vec::new();
            for (_, inventory) in &described {
                if let Inventory::Records(records) = inventory {
                    listed.extend_from_slice(records);
                }
            }
            self.ask(&SiteRequest::Compare(described)).await?;
            while !asked.is_empty() {
                self.apply_compared(&mut asked, &listed).await?;
            }
            bytes_max = REQUEST_BYTES_MAX.min(2 * bytes_max);
        }
    }

    /// Applies the next parts of an answer, and takes what they settle off the list.
    async fn apply_compared(
        &mut self,
        asked: &mut VecDeque<KeyRange>,
        listed: &[HeldRecord],
    ) -> Result<(), LinkError> {
        let mut all = Compared::default();
        let mut parts = 0;
        let mut next = Some(self.requests.receive().await);
        while let Some(response) = next.take() {
            let part = match response? {
                HubResponse::Compared(part) => part,
                HubResponse::Position(since) => {
                    self.connection.work().downloads.deferred.since = since;
                    return Ok(());
                }
                _ => return Err(LinkError::unexpected()),
            };
            all.differences.extend(part.differences);
            all.differs.extend(part.differs);
            all.reached = part.reached;
            parts += 1;
            if parts < PARTS_MAX && all.differs.len() < asked.len() {
                next = self.requests.receive().now_or_never();
            }
        }
        self.connection.merge_compared(all.differences, listed).await?;
        let ranges = &mut self.connection.work().downloads.ranges;
        for differs in all.differs {
            let range = asked.pop_front().ok_or_else(LinkError::unexpected)?;
            if differs {
                ranges.insert(range.start, (range.end, true));
            } else {
                ranges.remove(&range.start);
            }
        }
        if let Some(reached) = all.reached {
            let range = asked.front_mut().filter(|range| range.contains(&reached));
            let range = range.ok_or_else(LinkError::unexpected)?;
            ranges.remove(&std::mem::replace(&mut range.start, reached.clone()));
            ranges.insert(reached, (range.end.clone(), true));
        }
        Ok(())
    }
}

/// Describes the first `ranges` in about `bytes_max`. Large ones that differ are split first.
fn build_inventories(
    store: &Store,
    deferred: &Holdings,
    ranges: &mut BTreeMap<Bytes, (Bytes, bool)>,
    bytes_max: usize,
) -> Result<Vec<(KeyRange, Inventory)>, StorageError> {
    let mut described = Vec::new();
    let mut bytes = 0;
    let mut from = Bytes::new();
    while bytes < bytes_max
        && let Some((start, (end, differs))) = ranges.range(from.clone()..).next()
    {
        let range = start.clone()..end.clone();
        // A fingerprint would leave out the deferred records. Listing an empty range costs less than its
        // fingerprint, and saves a round trip.
        let must_list = *differs || deferred.range(range.clone()).next().is_some();
        let inventory = if must_list || store.sessions().sum(start, Some(end))?.count == 0 {
            let list = list_holdings(store, deferred, &range)?;
            if let Some(surplus) = list.get(LISTED_MAX) {
                let mut parts: Vec<_> =
                    store.shared_ranges().split(&range)?.into_iter().map(|it| it.0).collect();
                // Part of a single leaf is not worth another round trip.
                let is_leaf = parts.len() < 2;
                if is_leaf {
                    let middle = Bytes::copy_from_slice(surplus.key.as_bytes());
                    parts = vec![range.start..middle.clone(), middle..range.end];
                }
                ranges.extend(parts.into_iter().map(|part| (part.start, (part.end, is_leaf))));
                continue;
            }
            bytes += list.iter().map(|it| it.key.as_bytes().len() + ENTRY_BYTES).sum::<usize>();
            Inventory::Records(list)
        } else {
            Inventory::Fingerprint(store.shared_ranges().public_fingerprint(&range)?)
        };
        bytes += range.start.len() + range.end.len() + ENTRY_BYTES;
        from = range.end.clone();
        described.push((range, inventory));
    }
    Ok(described)
}

/// Lists the first records of `range` as they will be once the `deferred` ones are stored. Lists more
/// than [`LISTED_MAX`] if there are more.
fn list_holdings(
    store: &Store,
    deferred: &Holdings,
    range: &KeyRange,
) -> Result<Vec<HeldRecord>, StorageError> {
    let mut list = store.shared_ranges().find(range, LISTED_MAX + 1, |key, header| {
        (!deferred.contains_key(key.as_bytes())).then(|| HeldRecord::of(key, header))
    })?;
    let waiting = deferred.range(range.clone()).filter_map(|(_, held)| held.clone());
    list.extend(waiting.take(LISTED_MAX + 1));
    list.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    Ok(list)
}
