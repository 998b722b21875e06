//! The sending end of a push stream, which carries new writes, summaries and heartbeats.
//!
//! The feed serves as the send queue for this node's own writes. Only a small window of them is in
//! flight on a slow link. A peer that falls behind misses pushes and gets a sync session instead,
//! so the next write reaches it at once. Large values are handed over to [`offers`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::connection::PeerConnection;
use super::lag::Lag;
use super::offers;
use super::pacer::PushAllowance;
use super::shared::ReplicationShared;
use super::stream::{StreamError, send};
use super::timing::{LAN_ROUND_TRIP, LONG_PAUSE, PAUSE};
use crate::pacing::{LatestWrites, pushed_bytes};
use crate::peer::{Stream, StreamKind};
use crate::units::{Change, Grouper, Unit, may_stand_in};
use kvs_core::model::NodeId;
use kvs_core::model::member::StoreSummary;
use kvs_core::proto::context::CausalContext;
use kvs_core::proto::reconcile::Replica;
use kvs_core::proto::wire::{self, Push, PushAnswer, Pushed};
use kvs_store::feed::{Cause, FeedEntry, FeedReader, Missed};
use kvs_store::{StorageError, Store};

/// A frame with several writes is a sign of load. Unless it was large, the next one waits this long,
/// because each frame costs the peer a sync and several wake-ups.
const GATHER_FOR: Duration = Duration::from_millis(10);
/// A transaction of up to this size is pushed in one frame, however slow the link.
const UNIT_BYTES_MIN: usize = 16 << 10;
/// Every write changes every node's summary to every peer. So the pause between summaries is this
/// times the square of the number of peers, which keeps them a small part of the traffic.
const SUMMARY_PAUSE: Duration = Duration::from_millis(7);

/// Keeps a push stream open until the task is aborted.
pub(super) async fn run_push(shared: Arc<ReplicationShared>, connection: Arc<PeerConnection>) -> ! {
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
    shared: &'a ReplicationShared,
    connection: &'a PeerConnection,
    id: NodeId,
    stream: Stream,
    feed: FeedReader,
    grouper: Grouper,
    in_flight: VecDeque<InFlight>,
    last_summary: StoreSummary,
    /// The earliest time for the next summary with a new fingerprint.
    paused_until: Instant,
    /// Set while new writes wait for others to share their frame.
    gathers_until: Option<Instant>,
}

impl<'a> Pusher<'a> {
    async fn run(
        shared: &'a ReplicationShared,
        connection: &'a PeerConnection,
    ) -> Result<!, StreamError> {
        let id = connection.peer().id;
        let mut pusher = Self {
            shared,
            connection,
            id,
            stream: connection.link.open(StreamKind::Push).await?,
            feed: shared.store.feed().read_from_now(),
            grouper: Grouper::default(),
            in_flight: VecDeque::new(),
            last_summary: shared.summary(),
            paused_until: shared.clock.instant(),
            gathers_until: None,
        };
        connection.pacer().push_stream_opened();
        shared.statuses.change_lag(id, Lag::on_stream_closed);
        // The session begins after the feed does, so no commit is missed by both.
        connection.request_session();
        send(&mut pusher.stream, &Push::Summary(pusher.last_summary)).await?;
        pusher.run_sender().await
    }

    async fn run_sender(&mut self) -> Result<!, StreamError> {
        let ReplicationShared { clock, settings, .. } = self.shared;
        // Polling the fingerprint catches changes that bypass the feed, and all changes if
        // `sync.push` is off.
        let poll_interval = PAUSE.min(settings.interval);
        let mut summary_at = clock.instant();
        let mut flushes = self.shared.store.sessions().push_flushes();
        loop {
            let is_gathering = self.gathers_until.is_some();
            let may_push = settings.push && !is_gathering && self.connection.pacer().may_push();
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
                    summary_at = clock.instant() + clock.until_tick(poll_interval);
                    continue;
                }
                _ = timeout_at(self.gathers_until.unwrap_or(summary_at), flushes.changed()),
                    if is_gathering =>
                {
                    self.gathers_until = None;
                    continue;
                }
                first = self.feed.next(), if may_push => first,
            };
            // This frame takes the writes of all earlier flushes, or is too large to gather after.
            flushes.mark_unchanged();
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

    async fn send_records(
        &mut self,
        records: Vec<Pushed>,
        allowance: PushAllowance,
    ) -> Result<(), StreamError> {
        let ReplicationShared { clock, store, metrics, .. } = self.shared;
        if records.is_empty() {
            return Ok(());
        }
        if store.clocks().error().is_some() {
            self.shared.leave_to_session(self.connection);
            return Ok(());
        }
        let mut writes = CausalContext::default();
        for record in &records {
            writes.insert(record.header.dot);
            record.replaced.into_iter().for_each(|dot| writes.insert(dot));
        }
        let bytes = records.iter().map(Pushed::size).sum();
        let sent_at = clock.instant();
        // The records of a transaction share their uuid.
        let uuid = |record: &Pushed| record.header.version.uuid;
        let is_load = records.first().map(uuid) != records.last().map(uuid);
        if is_load && bytes < allowance.frame_bytes / 2 {
            self.gathers_until = Some(sent_at + GATHER_FOR);
        }
        self.in_flight.push_back(InFlight { writes, bytes, sent_at });
        self.connection.pacer().push_sent(bytes);
        metrics.push_records.get_or_create(&[("direction", "sent")]).inc_by(records.len() as u64);
        self.shared.statuses.change_lag(self.id, |lag, _| lag.on_sent(sent_at.into_std()));
        Ok(send(&mut self.stream, &Push::Records { now: clock.now(), records }).await?)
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
        for unit in self.take_entries(first, allowance) {
            let start = records.len();
            for entry in unit {
                match load_pushed(self.shared, &entry).await {
                    Ok(Some(record)) => {
                        records.push(record);
                        continue;
                    }
                    Ok(None) | Err(StorageError::Unconfirmed) => {
                        self.shared.leave_to_session(self.connection);
                    }
                    Err(error) => {
                        tracing::warn!(key = %entry.key, %error, "cannot read a record to push it");
                        self.on_missed(1);
                    }
                }
                records.truncate(start);
                break;
            }
        }
        records
    }

    /// Takes the writes for one frame from the feed. A single write is a unit of its own.
    fn take_entries(&mut self, first: Arc<FeedEntry>, allowance: PushAllowance) -> Vec<Unit> {
        let mut chosen = Vec::new();
        let mut bytes = 0;
        // The first write has waited longest, so it decides for the whole frame.
        let mut oldest_age = None;
        let (mut latest, mut missed) = (LatestWrites::default(), 0);
        // The next session cannot begin before this one has fetched all its large values.
        let offers_late_writes = self.connection.session.try_lock().is_err();
        let large_bytes_min = self.shared.limits.header_only_bytes_min;
        let mut next = Some(first);
        while let Some(entry) = next {
            // Other changes reach the peer from their origin or through a session.
            let is_own = entry.cause == Cause::Client;
            let written_at = entry.header.version.timestamp;
            let unit = match self.grouper.group(entry) {
                Some(Change::Single(entry)) if is_own || is_large(self.shared, &entry) => {
                    vec![entry]
                }
                Some(Change::Unit(unit)) => unit,
                Some(Change::Part(_)) if is_own => {
                    missed += 1;
                    Vec::new()
                }
                _ => Vec::new(),
            };
            let size =
                unit.iter().map(|it| pushed_bytes(it, large_bytes_min.saturating_sub(1))).sum();
            let is_long = unit.len() > 1 && size > allowance.frame_bytes.max(UNIT_BYTES_MIN);
            if unit.iter().any(|it| is_large(self.shared, it)) || (is_own && is_long) {
                self.queue_offer(&unit);
            } else if is_own && !unit.is_empty() {
                let age =
                    *oldest_age.get_or_insert_with(|| self.shared.clock.now().since(written_at));
                if age > allowance.age_max {
                    if offers_late_writes {
                        self.queue_offer(&unit);
                    } else {
                        missed += unit.len();
                    }
                    latest.push(unit, size);
                } else {
                    bytes += size;
                    chosen.push(unit);
                }
            }
            next = if bytes < allowance.frame_bytes { self.feed.try_next() } else { None };
        }
        for (unit, _) in latest.into_iter() {
            missed -= if offers_late_writes { 0 } else { unit.len() };
            chosen.push(unit);
        }
        if missed > 0 {
            self.on_missed(missed as u64);
        }
        chosen
    }

    /// Queues an offer of this node's writes. Also relays values that have come from another member,
    /// which spares the writer's link a second copy.
    fn queue_offer(&self, unit: &Unit) {
        let Self { shared, connection, id, .. } = *self;
        let Some(first) = unit.first() else { return };
        if first.cause == Cause::Client {
            if !offers::enqueue(shared, connection, unit) {
                self.on_missed(unit.len() as u64);
            }
        } else if first.cause == Cause::Peer
            && !shared.is_syncing()
            && shared.connections().relays_to(shared.me.id, first.header.origin, id)
        {
            offers::enqueue(shared, connection, unit);
        }
    }

    fn on_missed(&self, writes: u64) {
        self.shared.metrics.push_dropped.inc_by(writes);
        let peer = &self.connection.peer().name;
        // This is routine on a slow link.
        tracing::debug!(%peer, writes, "the peer missed pushes; a session will follow");
        self.shared.leave_to_session(self.connection);
    }
}

/// Whether an entry has a new value that would hold up the writes behind it.
fn is_large(shared: &ReplicationShared, entry: &FeedEntry) -> bool {
    !entry.is_touch && entry.header.content.size() >= shared.limits.header_only_bytes_min
}

/// Returns what to push for a feed entry. If the value has to be read from the store, the result may
/// be newer than the entry. `None` leaves the write to a session.
async fn load_pushed(
    shared: &ReplicationShared,
    entry: &FeedEntry,
) -> Result<Option<Pushed>, StorageError> {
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
        let Some(record) = read?.filter(|(current, _)| may_stand_in(current, header)) else {
            return Ok(None);
        };
        record
    };
    Ok(Some(Pushed { key: key.clone(), header, body, replaced: *replaced }))
}
