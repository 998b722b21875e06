//! Both ends of a push stream, which carries new writes, summaries and heartbeats.
//!
//! The feed serves as the send queue for this node's own writes. Only a small window of them is in
//! flight on a slow link. A peer that falls behind misses pushes and gets a sync session instead,
//! so the next write reaches it at once. Large values are handed over to [`offers`].

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use super::connection::PeerConnection;
use super::lag::Lag;
use super::offers;
use super::pacer::PushAllowance;
use super::shared::Shared;
use super::stream::{StreamError, check_values, send};
use super::timing::{LAN_ROUND_TRIP, LONG_PAUSE, PAUSE};
use crate::lanes::LANES_PROTOCOL;
use crate::pacing::{LatestWrites, pushed_bytes};
use crate::peer::{Stream, StreamKind};
use kvs_core::model::member::StoreSummary;
use kvs_core::model::{Dot, Header, Key, NodeId, Record, Timestamp};
use kvs_core::proto::context::CausalContext;
use kvs_core::proto::reconcile::Replica;
use kvs_core::proto::wire::{self, Push, PushAnswer, Pushed, WireRecord};
use kvs_store::feed::{Cause, FeedEntry, FeedReader, Missed};
use kvs_store::{MergeResult, StorageError, Store};

/// A frame with this many records is a sign of load. Unless it was large, the next one waits for
/// [`GATHER_FOR`], because each frame costs the peer a sync and several wake-ups.
const GATHER_RECORDS_MIN: usize = 8;
const GATHER_FOR: Duration = Duration::from_millis(4);
/// Every write changes every node's summary to every peer. So the pause between summaries is this
/// times the square of the number of peers, which keeps them a small part of the traffic.
const SUMMARY_PAUSE: Duration = Duration::from_millis(7);

/// Keeps a push stream open until the task is aborted.
pub(super) async fn run_push(shared: Arc<Shared>, connection: Arc<PeerConnection>) -> Infallible {
    loop {
        let Err(error) = Pusher::run(&shared, &connection).await;
        tracing::debug!(peer = %connection.peer().name, %error, "cannot push; trying again");
        sleep(PAUSE).await;
    }
}

/// A frame of records that the peer has not acknowledged.
struct InFlight {
    /// The writes that the peer will have seen.
    writes: CausalContext,
    bytes: usize,
    sent_at: Instant,
}

/// The sending end of a push stream.
struct Pusher<'a> {
    shared: &'a Shared,
    connection: &'a PeerConnection,
    id: NodeId,
    stream: Stream,
    feed: FeedReader,
    in_flight: VecDeque<InFlight>,
    last_summary: StoreSummary,
    /// The earliest time for the next summary with a new fingerprint.
    paused_until: Instant,
    /// The version of the reports that the peer has been told about, and when the next may follow.
    reports_sent: Option<((u64, u64), Instant)>,
}

impl<'a> Pusher<'a> {
    async fn run(
        shared: &'a Shared,
        connection: &'a PeerConnection,
    ) -> Result<Infallible, StreamError> {
        let id = connection.peer().id;
        let mut pusher = Self {
            shared,
            connection,
            id,
            stream: connection.link.open(StreamKind::Push).await?,
            feed: shared.store.feed().read_from_now(),
            in_flight: VecDeque::new(),
            last_summary: shared.summary(),
            paused_until: shared.clock.instant(),
            reports_sent: None,
        };
        connection.pacer().push_stream_opened();
        shared.statuses.change_lag(id, Lag::on_stream_closed);
        // The session begins after the feed does, so no commit is missed by both.
        connection.request_session();
        send(&mut pusher.stream, &Push::Summary(pusher.last_summary)).await?;
        pusher.run_sender().await
    }

    async fn run_sender(&mut self) -> Result<Infallible, StreamError> {
        let Shared { clock, settings, .. } = self.shared;
        // Polling the fingerprint catches changes that bypass the feed, and all changes if
        // `sync.push` is off.
        let poll_interval = PAUSE.min(settings.interval);
        let mut summary_at = clock.instant();
        loop {
            let has_room = settings.push && self.connection.pacer().may_push();
            let first = tokio::select! {
                biased;
                frame = self.stream.receive() => {
                    self.on_ack(wire::decode(&frame?.ok_or(StreamError::Ended)?)?);
                    continue;
                }
                () = self.connection.heartbeat_due.notified() => {
                    send(&mut self.stream, &Push::Heartbeat).await?;
                    continue;
                }
                () = self.connection.summary_changed.notified(), if self.last_summary.syncing => {
                    self.send_summary().await?;
                    continue;
                }
                // This comes before the writes, which are always ready under load.
                () = sleep_until(summary_at) => {
                    self.send_summary().await?;
                    self.send_lost_writes().await?;
                    summary_at = clock.instant() + clock.until_tick(poll_interval);
                    continue;
                }
                first = self.feed.next(), if has_room => first,
            };
            let allowance = self.connection.pacer().push_allowance();
            let records = self.collect_frame(first, allowance).await;
            // The summary waits for a moment, so that it covers a whole burst of commits.
            summary_at = summary_at.min((clock.instant() + LAN_ROUND_TRIP).max(self.paused_until));
            self.send_records(records, allowance).await?;
        }
    }

    fn on_ack(&mut self, answer: PushAnswer) {
        // Answers carry no number, because the peer gives exactly one per frame, in order.
        let Some(frame) = self.in_flight.pop_front() else { return };
        let is_taken = answer == PushAnswer::Durable;
        self.shared
            .statuses
            .change_lag(self.id, |lag, _| lag.on_ack(frame.sent_at.into_std(), is_taken));
        if is_taken {
            self.shared.store.sessions().note_seen(self.id, &frame.writes);
        }
        let took = self.shared.clock.instant() - frame.sent_at;
        self.connection.pacer().push_acknowledged(frame.bytes, took);
    }

    /// Sends a summary if it has changed, unless it is too soon after the last one.
    async fn send_summary(&mut self) -> Result<(), StreamError> {
        let summary = self.shared.summary();
        let now = self.shared.clock.instant();
        let has_changed = StoreSummary { now: summary.now, ..self.last_summary } != summary;
        // The pause does not apply during the initial sync, when peers may be waiting for the
        // summary before they serve.
        if !has_changed || (now < self.paused_until && !self.last_summary.syncing) {
            return Ok(());
        }
        let peers = u32::try_from(self.shared.connected.borrow().len()).unwrap_or(u32::MAX);
        self.paused_until = now + LONG_PAUSE.min(SUMMARY_PAUSE * peers.saturating_mul(peers));
        self.last_summary = summary;
        Ok(send(&mut self.stream, &Push::Summary(summary)).await?)
    }

    /// Lets the peer's status say that this node has reports, which are not replicated.
    async fn send_lost_writes(&mut self) -> Result<(), StreamError> {
        let (reports, now) = (self.shared.store.reports(), self.shared.clock.instant());
        let version = reports.version();
        let is_due = self.reports_sent.is_none_or(|(told, next)| told != version && now >= next);
        if is_due && self.connection.link.protocol() >= 10 {
            let Ok(count) = reports.count_capped().await else { return Ok(()) };
            self.reports_sent = Some((version, now + PAUSE));
            send(&mut self.stream, &Push::LostWrites(count)).await?;
        }
        Ok(())
    }

    async fn send_records(
        &mut self,
        records: Vec<Pushed>,
        allowance: PushAllowance,
    ) -> Result<(), StreamError> {
        let Shared { clock, store, metrics, .. } = self.shared;
        if records.is_empty() {
            return Ok(());
        }
        if store.clocks().error().is_some() {
            leave_to_session(self.shared, self.connection);
            return Ok(());
        }
        let mut writes = CausalContext::default();
        for record in &records {
            writes.insert(record.header.dot);
            record.replaced.into_iter().for_each(|dot| writes.insert(dot));
        }
        let bytes = records.iter().map(Pushed::size).sum();
        let gathers = records.len() >= GATHER_RECORDS_MIN && bytes < allowance.frame_bytes / 2;
        let sent_at = clock.instant();
        self.in_flight.push_back(InFlight { writes, bytes, sent_at });
        self.connection.pacer().push_sent(bytes);
        metrics.push_records.get_or_create(&[("direction", "sent")]).inc_by(records.len() as u64);
        self.shared.statuses.change_lag(self.id, |lag, _| lag.on_sent(sent_at.into_std()));
        send(&mut self.stream, &Push::Records { now: clock.now(), records }).await?;
        if gathers {
            sleep(GATHER_FOR).await;
        }
        Ok(())
    }

    /// Collects up to one frame of client writes, starting at `first`.
    async fn collect_frame(
        &mut self,
        first: Result<Arc<FeedEntry>, Missed>,
        allowance: PushAllowance,
    ) -> Vec<Pushed> {
        let Ok(first) = first.inspect_err(|missed| self.on_missed(missed.entries)) else {
            return Vec::new();
        };
        let mut records = Vec::new();
        for entry in self.take_entries(first, allowance) {
            match load_pushed(self.shared, &entry).await {
                Ok(record) => records.extend(record),
                Err(StorageError::Unconfirmed) => leave_to_session(self.shared, self.connection),
                Err(error) => {
                    tracing::warn!(key = %entry.key, %error, "cannot read a record to push it");
                    self.on_missed(1);
                }
            }
        }
        records
    }

    /// Takes the writes for one frame from the feed.
    fn take_entries(
        &mut self,
        first: Arc<FeedEntry>,
        allowance: PushAllowance,
    ) -> Vec<Arc<FeedEntry>> {
        let mut chosen = Vec::new();
        let mut bytes = 0;
        // The first write has waited longest, so it decides for the whole frame.
        let mut oldest_age = None;
        let (mut latest, mut late) = (LatestWrites::default(), 0);
        let can_offer = self.connection.link.protocol() >= LANES_PROTOCOL;
        // The next session cannot begin before this one has fetched all its large values.
        let offers_late_writes = can_offer && self.connection.session.try_lock().is_err();
        let value_bytes_max = self.shared.limits.header_only_bytes_min.saturating_sub(1);
        let mut next = Some(first);
        while let Some(entry) = next {
            if can_offer && is_large(self.shared, &entry) {
                self.queue_offer(&entry);
            } else if entry.cause == Cause::Client {
                // Other changes reach the peer from their origin or through a session.
                let written_at = entry.header.version.timestamp;
                let age =
                    *oldest_age.get_or_insert_with(|| self.shared.clock.now().since(written_at));
                let size = pushed_bytes(&entry, value_bytes_max);
                if age > allowance.age_max {
                    if offers_late_writes {
                        self.queue_offer(&entry);
                    } else {
                        late += 1;
                    }
                    latest.push(entry, size);
                } else {
                    bytes += size;
                    chosen.push(entry);
                }
            }
            next = if bytes < allowance.frame_bytes { self.feed.try_next() } else { None };
        }
        chosen.extend(latest.into_iter().map(|(entry, _)| entry));
        if late > chosen.len() {
            self.on_missed((late - chosen.len()) as u64);
        }
        chosen
    }

    /// Queues an offer of this node's write. Also relays a value that has come from another member,
    /// which spares the writer's link a second copy.
    fn queue_offer(&self, entry: &FeedEntry) {
        let Self { shared, connection, id, .. } = *self;
        if entry.cause == Cause::Client {
            if !offers::enqueue(shared, connection, entry) {
                self.on_missed(1);
            }
        } else if entry.cause == Cause::Peer
            && !shared.is_syncing()
            && shared.connections().relays_to(shared.me.id, entry.header.origin, id)
        {
            offers::enqueue(shared, connection, entry);
        }
    }

    fn on_missed(&self, writes: u64) {
        self.shared.metrics.push_dropped.inc_by(writes);
        let peer = &self.connection.peer().name;
        // This is routine on a slow link.
        tracing::debug!(%peer, writes, "the peer missed pushes; a session will follow");
        leave_to_session(self.shared, self.connection);
    }
}

/// Notes that the peer has not got some of this node's writes.
pub(super) fn leave_to_session(shared: &Shared, connection: &PeerConnection) {
    shared.statuses.change_lag(connection.peer().id, Lag::on_missed);
    connection.request_session();
}

/// Whether an entry has a new value that would hold up the writes behind it.
fn is_large(shared: &Shared, entry: &FeedEntry) -> bool {
    !entry.is_touch && entry.header.content.size() >= shared.limits.header_only_bytes_min
}

/// Returns what to push for a feed entry. If the value has to be read from the store, the result may
/// be newer than the entry.
async fn load_pushed(shared: &Shared, entry: &FeedEntry) -> Result<Option<Pushed>, StorageError> {
    let FeedEntry { key, header, replaced, .. } = entry;
    let size_max = shared.limits.header_only_bytes_min;
    let is_at_hand = entry.body.is_some() && !is_large(shared, entry);
    let (header, body) = if entry.is_touch {
        (header.clone(), None)
    } else if is_at_hand {
        (header.clone(), entry.body.clone())
    } else {
        // Even a header without its value is read from the store, which withholds a write that may
        // be restamped.
        let key = key.clone();
        let read = move |store: &Store| match store.sessions().header_only(&key, size_max)? {
            Some(header) => Ok(Some((header, None))),
            None => Ok(store.sessions().record(&key)?.map(|it| (it.header, Some(it.body)))),
        };
        let read: Result<_, StorageError> = shared.store.blocking(read).await;
        let Some(record) = read? else { return Ok(None) };
        record
    };
    Ok(Some(Pushed { key: key.clone(), header, body, replaced: *replaced }))
}

/// Serves a push stream. Each frame is made durable before the next is read, so a peer cannot
/// exhaust memory.
pub(super) async fn merge_pushes(
    shared: &Shared,
    connection: &PeerConnection,
    stream: &mut Stream,
) -> Result<(), StreamError> {
    let from = connection.peer();
    let mut has_summary = false;
    while let Some(frame) = stream.receive().await? {
        match wire::decode(&frame)? {
            Push::Records { now, records } => {
                let count = records.len() as u64;
                let merged = merge_frame(shared, now, records).await;
                send(stream, &answer_push(shared, connection, count, merged)?).await?;
            }
            Push::Summary(summary) => {
                shared.statuses.on_summary(from.id, summary);
                if !has_summary {
                    has_summary = true;
                    connection.pacer().first_summary_arrived();
                    shared.connections_changed.notify_one();
                    connection.schedule_changed.notify_one();
                }
                // One complete session with a serving peer ends the initial sync.
                if shared.is_syncing() && !summary.syncing {
                    shared.request_session(from.id);
                }
            }
            Push::Heartbeat => {}
            Push::LostWrites(count) => shared.statuses.set_lost_writes(from.id, count),
        }
    }
    Ok(())
}

async fn merge_frame(
    shared: &Shared,
    now: Timestamp,
    records: Vec<Pushed>,
) -> Result<MergeResult, StreamError> {
    let replaced: Vec<Dot> = records.iter().filter_map(|record| record.replaced).collect();
    let mut whole = Vec::new();
    let mut headers = Vec::new();
    for Pushed { key, header, body, .. } in records {
        match body {
            Some(body) => whole.push(WireRecord { key, header, body }),
            None => headers.push((key, header)),
        }
    }
    let whole = check_values(&shared.store, whole).await?;
    merge_pushed(shared, now, whole, headers, replaced).await
}

/// Merges what a peer has pushed or offered, unless its clock, which shows `now`, is wrong.
pub(super) async fn merge_pushed(
    shared: &Shared,
    now: Timestamp,
    records: Vec<(Key, Record)>,
    headers: Vec<(Key, Header)>,
    replaced: Vec<Dot>,
) -> Result<MergeResult, StreamError> {
    if !shared.store.clocks().accepts_push(now) {
        return Err(StreamError::Clocks);
    }
    let whole = records.iter().map(|(_, record)| &record.header);
    shared.check_timestamps(whole.chain(headers.iter().map(|(_, header)| header)))?;
    Ok(shared.store.sessions().apply_pushed(records, headers, replaced).await?)
}

/// Returns the answer to a push or an offer of `count` records. A session fetches those that were
/// not merged.
pub(super) fn answer_push(
    shared: &Shared,
    connection: &PeerConnection,
    count: u64,
    merged: Result<MergeResult, StreamError>,
) -> Result<PushAnswer, StreamError> {
    shared.metrics.push_records.get_or_create(&[("direction", "received")]).inc_by(count);
    match merged {
        Ok(applied) if applied.is_complete() => return Ok(PushAnswer::Durable),
        Ok(_) => connection.request_session(),
        Err(StreamError::Clocks) => {
            shared.metrics.pushes_untaken.inc_by(count);
            connection.request_session();
        }
        Err(StreamError::Write(_)) if shared.store.disk().merge_pause_reason().is_some() => {
            // A session will deliver these once there is disk space.
            shared.metrics.merges_paused.inc_by(count);
        }
        Err(error) => return Err(error),
    }
    Ok(PushAnswer::NotStored)
}
