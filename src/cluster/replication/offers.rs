//! Both ends of an offer, which is the push of large values and transactions.
//!
//! The sender names some writes by their headers. The peer fetches the [values] that it lacks, merges
//! them as it does any push, and then confirms the writes. Each [`Lane`] has one offer at a time, on
//! a stream that yields to the pushes of small writes.
//!
//! The writes of transactions wait until everything in their offer has arrived.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use tokio::time::Instant;

use super::connection::PeerConnection;
use super::in_transit::SentValues;
use super::offer_queue::{QueuedUnit, QueuedWrite};
use super::push_receiver::{answer_push, check_pushed, merge_pushed};
use super::shared::ReplicationShared;
use super::stream::{StreamError, receive, send};
use super::values::{self, Requester, serve_fetch};
use crate::lanes::Lane;
use crate::peer::{Stream, StreamKind};
use crate::units::{Unit, may_stand_in};
use kvs_core::model::{Dot, Header, Key, Record, Timestamp};
use kvs_core::proto::context::{CausalContext, Run};
use kvs_core::proto::reconcile::{Replica, SessionError};
use kvs_core::proto::unit::UnitSize;
use kvs_core::proto::wire::bulk::Bulk;
use kvs_core::proto::wire::{self, HeaderOnly, OfferMessage, PushAnswer};
use kvs_store::feed::Cause;
use kvs_store::{MergeResult, StorageError, Store};

/// Queues a unit for an offer, in the lane of its total size. Returns `false` if there is no room.
pub(super) fn enqueue(
    shared: &ReplicationShared,
    connection: &PeerConnection,
    unit: &Unit,
) -> bool {
    let is_own = unit.iter().all(|entry| entry.cause == Cause::Client);
    let own_since = is_own.then(|| shared.clock.instant());
    let (mut writes, mut size) = (Vec::new(), UnitSize::default());
    for entry in unit {
        size.add(&entry.key, entry.header.content.size());
        let (key, header) = (entry.key.clone(), entry.header.clone());
        writes.push(QueuedWrite { key, header, replaced: own_since.and(entry.replaced) });
    }
    let lane = Lane::of(unit.iter().map(|entry| entry.header.content.size()).sum());
    if size.is_too_large() && unit.len() > 1 {
        return false;
    }
    connection.offers[lane].push(QueuedUnit { writes, own_since }, || {
        if let Some(at) = own_since {
            shared.statuses.change_lag(connection.peer().id, |lag, _| lag.on_sent(at.into_std()));
        }
    })
}

/// Offers the writes of one lane until the task is aborted.
pub(super) async fn run_sender(
    shared: Arc<ReplicationShared>,
    connection: Arc<PeerConnection>,
    lane: Lane,
) -> ! {
    let queue = &connection.offers[lane];
    loop {
        let units = queue.take_batch();
        if units.is_empty() {
            queue.changed.notified().await;
            continue;
        }
        let answer = offer_writes(&shared, &connection, lane, &units).await;
        let is_taken = matches!(answer, Ok(Some(PushAnswer::Durable)));
        if is_taken {
            // The peer has each of these writes, or the record that has replaced it on this node.
            let writes = units.iter().flat_map(|unit| &unit.writes);
            let dots = writes.map(|write| Run(write.header.dot, write.header.dot)).collect();
            shared.store.sessions().note_seen(connection.peer().id, &dots);
        }
        let own: Vec<_> = units.iter().filter_map(|unit| unit.own_since).collect();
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
            shared.leave_to_session(&connection);
        }
    }
}

/// Offers the current records of the units' keys. Returns `None` if the offer had to leave out a key.
async fn offer_writes(
    shared: &ReplicationShared,
    connection: &PeerConnection,
    lane: Lane,
    units: &VecDeque<QueuedUnit>,
) -> Result<Option<PushAnswer>, StreamError> {
    let writes = || units.iter().flat_map(|unit| &unit.writes);
    let latest: BTreeMap<_, _> = writes().map(|it| (it.key.clone(), it.header.clone())).collect();
    let count = latest.len();
    let headers = shared.store.blocking(|store| read_headers(store, latest)).await;
    let mut headers = headers.map_err(SessionError::Store)?;
    // A value that has grown since would hold up this lane.
    headers.retain(|(_, header)| Lane::of(header.content.size()) <= lane);
    let is_whole = headers.len() == count;
    headers.retain(|(_, header)| is_whole || !header.is_in_txn());
    // Without its successor, a replaced write would look deleted.
    let replaced = writes().filter_map(|write| write.replaced.filter(|_| is_whole)).collect();
    let answer = send_offer(shared, connection, headers, replaced).await?;
    Ok(is_whole.then_some(answer))
}

fn read_headers(
    store: &Store,
    written: BTreeMap<Key, Header>,
) -> Result<Vec<(Key, Header)>, StorageError> {
    let mut headers = Vec::new();
    for (key, written) in written {
        let current = store.sessions().header_only(&key, 0)?;
        headers.extend(current.filter(|it| may_stand_in(it, &written)).map(|it| (key, it)));
    }
    Ok(headers)
}

/// Sends an offer, and the values that the peer asks for.
async fn send_offer(
    shared: &ReplicationShared,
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
    // The peer may get the values from another member, so only the headers measure the link.
    let bytes = headers.iter().map(|(key, _)| wire::record_bytes(key.as_bytes().len(), 0)).sum();
    let began = shared.clock.instant();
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
                    connection.pacer().offer_confirmed(bytes, shared.clock.instant() - began);
                }
                return Ok(answer);
            }
            OfferMessage::Offer { .. } => return Err(StreamError::unexpected()),
        }
    }
}

/// Serves the stream of one offer.
pub(super) async fn merge_offer(
    shared: &ReplicationShared,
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
    let count = headers.len() as u64;
    let awaited = headers.iter().cloned().collect();
    let mut offer =
        IncomingOffer { shared, stream, sender_clock, latest, awaited, deferred: Vec::new() };
    let merged = async {
        values::fetch(shared, connection, &mut offer, headers).await?;
        let (now, headers) = (offer.sender_time(), offer.awaited.into_iter().collect());
        // This finds out whether the offered writes, or their successors, have really arrived.
        merge_pushed(shared, now, offer.deferred, headers, replaced).await
    };
    let answer = answer_push(shared, connection, count, merged.await)?;
    Ok(send(stream, &OfferMessage::Answer(answer)).await?)
}

struct IncomingOffer<'a> {
    shared: &'a ReplicationShared,
    stream: &'a mut Stream,
    /// What the sender's clock showed, and when that arrived.
    sender_clock: (Timestamp, Instant),
    /// The greatest timestamp in the offer.
    latest: Timestamp,
    /// What was offered, except the writes of transactions that have arrived and are `deferred`.
    awaited: BTreeMap<Key, Header>,
    deferred: Vec<(Key, Record)>,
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
        let headers: Vec<_> =
            headers.into_iter().filter_map(|(key, it)| Some((key, it?))).collect();
        check_pushed(self.shared, now, &records, &headers)?;
        let mut applied = self.shared.store.sessions().apply_offered(records, headers).await?;
        for (key, record) in std::mem::take(&mut applied.deferred) {
            // The write of a later transaction has come without the rest of that.
            if let Some(record) = record.filter(|it| self.awaited.get(&key) == Some(&it.header)) {
                self.awaited.remove(&key);
                self.deferred.push((key, record));
            }
        }
        Ok(applied)
    }
}
