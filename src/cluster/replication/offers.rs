//! Both ends of an offer, which is the push of large values.
//!
//! The sender names some writes by their headers. The peer fetches the [values] that it lacks, merges
//! them as it does any push, and then confirms the writes. Each [`Lane`] has one offer at a time, on
//! a stream that yields to the pushes of small writes.

use std::collections::{BTreeSet, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::connection::PeerConnection;
use super::push::{answer_push, leave_to_session, merge_pushed};
use super::shared::Shared;
use super::stream::{StreamError, receive, send};
use super::values::{self, BATCH_BYTES, Requester, SentValues, serve_fetch};
use crate::lanes::Lane;
use crate::peer::{Stream, StreamKind};
use kvs_core::model::{Dot, Header, Key, Record, Timestamp};
use kvs_core::proto::context::{CausalContext, Run};
use kvs_core::proto::reconcile::{Replica, SessionError};
use kvs_core::proto::wire::bulk::Bulk;
use kvs_core::proto::wire::{self, HeaderOnly, OfferMessage, PushAnswer};
use kvs_store::feed::{Cause, FeedEntry};
use kvs_store::{MergeResult, StorageError, Store};

/// The limit on the writes that wait in one lane. Further writes are left to a session.
const QUEUED_MAX: usize = 4096;

/// A write that has yet to be offered.
struct QueuedWrite {
    key: Key,
    dot: Dot,
    size: u64,
    replaced: Option<Dot>,
    /// When it was queued. `None` if it is another member's write, which is only being relayed.
    own_since: Option<Instant>,
}

/// The writes that wait in one lane, oldest first.
#[derive(Default)]
pub(super) struct OfferQueue {
    writes: Mutex<VecDeque<QueuedWrite>>,
    changed: Notify,
}

impl OfferQueue {
    /// Takes the writes for one offer. It includes all writes of its keys, so that a key that keeps
    /// changing does not fill the queue.
    fn take_batch(&self) -> (BTreeSet<Key>, VecDeque<QueuedWrite>) {
        let mut writes = self.writes.lock();
        let (mut keys, mut bytes) = (BTreeSet::new(), 0);
        for QueuedWrite { key, size, .. } in writes.iter() {
            if bytes < BATCH_BYTES && keys.insert(key.clone()) {
                bytes += wire::record_bytes(key.as_bytes().len(), *size);
            }
        }
        let (taken, rest) = writes.drain(..).partition(|write| keys.contains(&write.key));
        *writes = rest;
        (keys, taken)
    }
}

/// Queues a write for an offer. Returns `false` if its lane is full.
pub(super) fn enqueue(shared: &Shared, connection: &PeerConnection, entry: &FeedEntry) -> bool {
    let size = entry.header.content.size();
    let queue = &connection.offers[Lane::of(size)];
    let mut writes = queue.writes.lock();
    if writes.len() >= QUEUED_MAX {
        return false;
    }
    let own_since = (entry.cause == Cause::Client).then(|| shared.clock.instant());
    if let Some(at) = own_since {
        shared.statuses.change_lag(connection.peer().id, |lag, _| lag.on_sent(at.into_std()));
    }
    let replaced = own_since.and(entry.replaced);
    let (key, dot) = (entry.key.clone(), entry.header.dot);
    writes.push_back(QueuedWrite { key, dot, size, replaced, own_since });
    queue.changed.notify_one();
    true
}

/// Offers the writes of one lane until the task is aborted.
pub(super) async fn run_sender(
    shared: Arc<Shared>,
    connection: Arc<PeerConnection>,
    lane: Lane,
) -> Infallible {
    let queue = &connection.offers[lane];
    loop {
        let (keys, writes) = queue.take_batch();
        if writes.is_empty() {
            queue.changed.notified().await;
            continue;
        }
        let answer = offer_writes(&shared, &connection, lane, keys, &writes).await;
        let is_taken = matches!(answer, Ok(Some(PushAnswer::Durable)));
        if is_taken {
            // The peer has each of these writes, or the record that has replaced it on this node.
            let dots = writes.iter().map(|write| Run(write.dot, write.dot)).collect();
            shared.store.sessions().note_seen(connection.peer().id, &dots);
        }
        let own: Vec<_> = writes.iter().filter_map(|write| write.own_since).collect();
        shared.statuses.change_lag(connection.peer().id, |lag, _| {
            for at in &own {
                lag.on_ack(at.into_std(), is_taken);
            }
        });
        if let Err(error) = &answer {
            tracing::debug!(peer = %connection.peer().name, %error, "an offer has failed");
        }
        // A peer that answers requests its own session, if it needs one.
        if !matches!(answer, Ok(Some(_))) && !own.is_empty() {
            leave_to_session(&shared, &connection);
        }
    }
}

/// Offers the current records of `keys`. Returns `None` if the offer had to leave out a key.
async fn offer_writes(
    shared: &Shared,
    connection: &PeerConnection,
    lane: Lane,
    keys: BTreeSet<Key>,
    writes: &VecDeque<QueuedWrite>,
) -> Result<Option<PushAnswer>, StreamError> {
    let count = keys.len();
    let headers = shared.store.blocking(|store| read_headers(store, keys)).await;
    let mut headers = headers.map_err(SessionError::Store)?;
    // A value that has grown since would hold up this lane.
    headers.retain(|(_, header)| Lane::of(header.content.size()) <= lane);
    let is_whole = headers.len() == count;
    // Without its successor, a replaced write would look deleted.
    let replaced = writes.iter().filter_map(|write| write.replaced.filter(|_| is_whole)).collect();
    Ok(Some(send_offer(shared, connection, headers, replaced).await?).filter(|_| is_whole))
}

fn read_headers(store: &Store, keys: BTreeSet<Key>) -> Result<Vec<(Key, Header)>, StorageError> {
    let mut headers = Vec::new();
    for key in keys {
        headers.extend(store.sessions().header_only(&key, 0)?.map(|header| (key, header)));
    }
    Ok(headers)
}

/// Sends an offer, and the values that the peer asks for.
async fn send_offer(
    shared: &Shared,
    connection: &PeerConnection,
    headers: Vec<(Key, Header)>,
    replaced: Vec<Dot>,
) -> Result<PushAnswer, StreamError> {
    if shared.store.clocks().error().is_some() {
        return Err(StreamError::Clocks);
    }
    let mut writes = CausalContext::default();
    headers.iter().map(|(_, it)| &it.dot).chain(&replaced).for_each(|dot| writes.insert(*dot));
    let records = &shared.metrics.push_records;
    records.get_or_create(&[("direction", "sent")]).inc_by(headers.len() as u64);
    let stream = &mut connection.link.open(StreamKind::Offer).await?;
    send(stream, &OfferMessage::Offer { now: shared.clock.now(), headers, replaced }).await?;
    let mut sent: Option<SentValues> = None;
    loop {
        let message = wire::decode(&receive(stream).await?)?;
        if let Some(sent) = sent.take() {
            sent.on_delivered(shared.clock.instant());
        }
        match message {
            OfferMessage::Bulk(request) => {
                let wrap = OfferMessage::Bulk;
                sent = Some(serve_fetch(shared, connection, stream, request, wrap, None).await?);
            }
            OfferMessage::Answer(answer) => {
                if answer == PushAnswer::Durable {
                    shared.store.sessions().note_seen(connection.peer().id, &writes);
                }
                return Ok(answer);
            }
            OfferMessage::Offer { .. } => return Err(StreamError::unexpected()),
        }
    }
}

/// Serves the stream of one offer.
pub(super) async fn merge_offer(
    shared: &Shared,
    connection: &PeerConnection,
    stream: &mut Stream,
) -> Result<(), StreamError> {
    let _permit = connection.incoming_offers.acquire().await;
    let OfferMessage::Offer { now, headers, replaced } = wire::decode(&receive(stream).await?)?
    else {
        return Err(StreamError::unexpected());
    };
    let latest = headers.iter().map(|(_, it)| it.version.timestamp).max().unwrap_or_default();
    let sender_clock = (now, shared.clock.instant());
    let mut offer = IncomingOffer { shared, stream, sender_clock, latest };
    let count = headers.len() as u64;
    let merged = async {
        values::fetch(shared, connection, &mut offer, headers.clone()).await?;
        // This finds out whether the offered writes, or their successors, have really arrived.
        merge_pushed(shared, offer.sender_time(), Vec::new(), headers, replaced).await
    };
    let answer = answer_push(shared, connection, count, merged.await)?;
    Ok(send(stream, &OfferMessage::Answer(answer)).await?)
}

struct IncomingOffer<'a> {
    shared: &'a Shared,
    stream: &'a mut Stream,
    /// What the sender's clock showed, and when that arrived.
    sender_clock: (Timestamp, Instant),
    /// The greatest timestamp in the offer.
    latest: Timestamp,
}

impl IncomingOffer<'_> {
    fn sender_time(&self) -> Timestamp {
        let (shown, at) = self.sender_clock;
        shown.plus(self.shared.clock.instant() - at)
    }
}

impl Requester for IncomingOffer<'_> {
    async fn send_bulk(&mut self, bulk: Bulk) -> Result<(), StreamError> {
        Ok(send(self.stream, &OfferMessage::Bulk(bulk)).await?)
    }

    async fn receive_bulk(&mut self) -> Result<Bulk, StreamError> {
        match wire::decode(&receive(self.stream).await?)? {
            OfferMessage::Bulk(bulk) => Ok(bulk),
            _ => Err(StreamError::unexpected()),
        }
    }

    async fn merge(
        &mut self,
        records: Vec<(Key, Record)>,
        headers: Vec<HeaderOnly>,
    ) -> Result<MergeResult, StreamError> {
        // The sender's clock may have jumped since the offer, and only a later write would show that.
        let timestamps = records.iter().map(|(_, it)| it.header.version.timestamp);
        let now = timestamps.filter(|at| *at > self.latest).fold(self.sender_time(), Ord::max);
        // Only a sync session can tell whether a sender without a record has deleted it or lost it.
        let headers = headers.into_iter().filter_map(|(key, it)| Some((key, it?))).collect();
        merge_pushed(self.shared, now, records, headers, Vec::new()).await
    }
}
