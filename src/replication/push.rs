//! Both ends of a push stream, which carries new commits and periodic reports.
//!
//! The feed's ring buffer serves as the send queue. A peer that falls behind it catches up with a
//! session instead.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;

use super::lag::Lag;
use super::shared::Shared;
use super::stream::{SILENCE_MAX, StreamError, send};
use crate::model::{Dot, Header, Key, Member, NodeId, Record, Timestamp};
use crate::peer::{Link, Stream, StreamKind};
use crate::proto::context::Context;
use crate::proto::reconcile::Replica;
use crate::proto::wire::{self, Push, PushAnswer, WireRecord};
use crate::store::feed::{Cause, FeedEntry, FeedReader, Missed};
use crate::store::{StorageError, Store};

/// The target frame size. A frame exceeds it by at most one record.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// A frame with this many records is a sign of load. Unless it was large, the next one waits for
/// [`GATHER_FOR`], because each frame costs the peer a sync and several wake-ups.
const GATHER_RECORDS_MIN: usize = 8;
const GATHER_FOR: Duration = Duration::from_millis(4);
/// Pushing pauses while this many frames are unacknowledged.
const UNANSWERED_MAX: usize = 4096;
/// The delay between a commit and the next report, so that one report covers a burst.
const REPORT_AFTER: Duration = Duration::from_millis(20);
/// How often to poll the fingerprint. This catches changes that bypass the feed, and all changes if
/// `sync.push` is off.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum interval between reports. `sync.interval` is used instead if it is shorter.
const REPORT_AGAIN_MAX: Duration = Duration::from_secs(5);

/// Pushes commits until the stream fails. Signals `lost` whenever the peer misses some.
pub(super) async fn push(
    shared: Shared,
    link: Arc<dyn Link>,
    id: NodeId,
    mut feed: FeedReader,
    lost: mpsc::Sender<()>,
) -> Result<Infallible, StreamError> {
    let mut stream = link.open(StreamKind::Push).await?;
    // Frames sent on an earlier stream will never be acknowledged.
    shared.lags(id, Lag::cut);
    let (mut reported, mut reported_at) = ([0; 32], shared.clock.instant());
    // This tracks the writes in each unacknowledged frame.
    let mut unanswered: VecDeque<Context> = VecDeque::new();
    let mut report_at = reported_at;
    let report_again = shared.settings.interval.min(REPORT_AGAIN_MAX);
    loop {
        let mut message = None;
        tokio::select! {
            biased;
            frame = stream.receive() => {
                let answer: PushAnswer = wire::decode(&frame?.ok_or(StreamError::Ended)?)?;
                let is_taken = answer == PushAnswer::Durable;
                shared.lags(id, |lag, _| lag.answered(is_taken));
                if let Some(writes) = unanswered.pop_front().filter(|_| is_taken) {
                    shared.store.note_seen(id, &writes);
                }
            }
            // This comes before the feed, which is always ready under load.
            () = tokio::time::sleep_until(report_at) => {
                let report = shared.report();
                let now = shared.clock.instant();
                report_at = now + shared.clock.until_tick(POLL_INTERVAL.min(report_again));
                let again = report_at > reported_at + report_again;
                if report.fingerprint != reported || again {
                    (reported, reported_at) = (report.fingerprint, now);
                    message = Some(Push::Report(report));
                }
            }
            first = feed.next(), if shared.settings.push && unanswered.len() < UNANSWERED_MAX => {
                match batch(&shared, id, first, &mut feed).await {
                    Ok(records) => message = records,
                    Err(Missed { entries: missed }) => {
                        shared.metrics.push_dropped.inc_by(missed);
                        tracing::info!(
                            peer = %id, missed, "the peer missed pushes; a session will follow"
                        );
                        shared.lags(id, Lag::missed);
                        // If the queue is full, a session is already pending.
                        let _ = lost.try_send(());
                    }
                }
                report_at = report_at.min(shared.clock.instant() + REPORT_AFTER);
            }
        }
        let mut gathers = false;
        if let Some(Push::Records { whole, touched, replaced, .. }) = &message {
            let bytes = size(whole) + touched.len() * wire::record_bytes(0, 0);
            gathers = whole.len() >= GATHER_RECORDS_MIN && bytes < BATCH_BYTES_MAX / 2;
            let headers = whole.iter().map(|r| &r.header).chain(touched.iter().map(|(_, h)| h));
            let mut writes = Context::default();
            headers
                .map(|header| header.dot)
                .chain(replaced.iter().copied())
                .for_each(|dot| writes.insert(dot));
            unanswered.push_back(writes);
            let counter = shared.metrics.push_records.get_or_create(&[("direction", "sent")]);
            counter.inc_by((whole.len() + touched.len()) as u64);
            shared.lags(id, Lag::sent);
        }
        if let Some(message) = message {
            send(&mut stream, &message).await?;
        }
        if gathers {
            tokio::time::sleep(GATHER_FOR).await;
        }
    }
}

fn size(records: &[WireRecord]) -> usize {
    records.iter().map(WireRecord::size).sum()
}

/// Collects up to one frame of client writes, starting at `first`. Fails if the feed has overflowed
/// or a record cannot be read.
async fn batch(
    shared: &Shared,
    id: NodeId,
    first: Result<Arc<FeedEntry>, Missed>,
    feed: &mut FeedReader,
) -> Result<Option<Push>, Missed> {
    let mut next = Some(first?);
    let (mut whole, mut touched, mut bytes) = (Vec::new(), Vec::new(), 0);
    let mut replaced = Vec::new();
    while let Some(entry) = next {
        if entry.cause != Cause::Client {
            // Other changes reach the peer from their origin or through a session.
        } else if entry.is_touch {
            bytes += wire::record_bytes(entry.key.as_bytes().len(), 0);
            replaced.extend(entry.replaced);
            touched.push((entry.key.clone(), entry.header.clone()));
        } else {
            match load(shared, &entry).await {
                Ok(Some(record)) => {
                    bytes += record.size();
                    replaced.extend(entry.replaced);
                    whole.push(record);
                }
                Ok(None) => {}
                Err(StorageError::Unconfirmed) => {
                    shared.lags(id, Lag::missed);
                    shared.session_due(id);
                }
                Err(error) => {
                    tracing::warn!(key = %entry.key, %error, "cannot read a record to push it");
                    // Drop the whole batch, since the session will deliver all of it.
                    return Err(Missed { entries: 1 + (whole.len() + touched.len()) as u64 });
                }
            }
        }
        next = if bytes < BATCH_BYTES_MAX { feed.try_next() } else { None };
    }
    if whole.is_empty() && touched.is_empty() {
        return Ok(None);
    }
    if shared.store.clock_error().is_some() {
        shared.lags(id, Lag::missed);
        shared.session_due(id);
        return Ok(None);
    }
    Ok(Some(Push::Records { now: shared.clock.now(), whole, touched, replaced }))
}

/// Returns the record for a feed entry. Large values are read from the store, so the result may be
/// newer than the entry.
async fn load(shared: &Shared, entry: &FeedEntry) -> Result<Option<WireRecord>, StorageError> {
    let record = if let Some(body) = &entry.body {
        Some(Record { header: entry.header.clone(), body: body.clone() })
    } else {
        let key = entry.key.clone();
        shared.store.blocking(move |store| Replica::record(store, &key)).await?
    };
    Ok(record.map(|record| WireRecord::new(entry.key.clone(), record)))
}

/// Merges pushed records. Each frame is made durable before the next is read, so a peer cannot
/// exhaust memory.
pub(super) async fn merge_pushes(
    shared: &Shared,
    from: &Member,
    stream: &mut Stream,
) -> Result<(), StreamError> {
    while let Some(frame) = stream.receive_within(SILENCE_MAX).await? {
        shared.check_name(from)?;
        match wire::decode(&frame)? {
            Push::Records { now, whole, touched, replaced } => {
                let taken = take_pushed(shared, from, now, whole, touched, replaced).await?;
                let answer = if taken { PushAnswer::Durable } else { PushAnswer::NotTaken };
                send(stream, &answer).await?;
            }
            Push::Report(report) => shared.reported(from.id, report),
        }
    }
    Ok(())
}

/// Merges one frame, sent at `now` by the peer's clock. Returns whether every record was accepted.
async fn take_pushed(
    shared: &Shared,
    from: &Member,
    now: Timestamp,
    whole: Vec<WireRecord>,
    touched: Vec<(Key, Header)>,
    replaced: Vec<Dot>,
) -> Result<bool, StreamError> {
    let count = (whole.len() + touched.len()) as u64;
    shared.metrics.push_records.get_or_create(&[("direction", "received")]).inc_by(count);
    let is_taken = if shared.store.accepts_push(now) {
        let headers = whole.iter().map(|r| &r.header).chain(touched.iter().map(|(_, h)| h));
        shared.check_time(headers.map(|h| h.version.timestamp).max().unwrap_or_default())?;
        // Hashing large values would block the runtime.
        let is_large = size(&whole) > BATCH_BYTES_MAX;
        let check =
            |_: &Store| whole.into_iter().map(WireRecord::checked).collect::<Result<_, _>>();
        let records =
            if is_large { shared.store.blocking(check).await? } else { check(&shared.store)? };
        match shared.store.apply_pushed(records, touched, replaced).await {
            Ok(applied) => applied.is_complete(),
            Err(_) if shared.store.merge_pause().is_some() => {
                // A session will deliver these once there is disk space. Keep the stream open for
                // reports.
                shared.metrics.merges_paused.inc_by(count);
                return Ok(false);
            }
            Err(error) => return Err(error.into()),
        }
    } else {
        shared.metrics.pushes_untaken.inc_by(count);
        false
    };
    if !is_taken {
        shared.session_due(from.id);
    }
    Ok(is_taken)
}
