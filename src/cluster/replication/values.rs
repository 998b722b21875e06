//! Moves large values between members, in the same way for offers and for sync sessions.
//!
//! A node that has received only the header of a record [fetches](fetch) the value from the peer
//! that sent the header. The value arrives in chunks, so an interrupted transfer can be resumed.
//!
//! Several peers often name the same value, or ask for it. A second copy would only compete with the
//! first for this node's link, so it waits while the first is [in transit](super::in_transit). By
//! then it is usually not needed any more. "Large values" in `src/design/replication.md` says when it stops waiting.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use serde::Serialize;
use tokio::time::{Instant, timeout};

use super::connection::PeerConnection;
use super::in_transit::{SentValues, TransitGuard};
use super::offer_queue::BATCH_BYTES;
use super::shared::ReplicationShared;
use super::stream::{StreamError, check_values, send};
use super::timing::{LAN_ROUND_TRIP, SLOW};
use crate::lanes::{Lane, hash_and_size};
use crate::peer::Stream;
use kvs_core::model::{Dot, Header, Key, Record};
use kvs_core::proto::reconcile::{Replica, SessionError};
use kvs_core::proto::wire::bulk::{Bulk, WantedValue};
use kvs_core::proto::wire::{self, FRAME_BYTES_MAX, HeaderOnly, WireRecord};
use kvs_store::{Exchange, MergeResult, StorageError, Store};

const CHUNK_BYTES: usize = 16 << 10;

/// The offer or the sync session that needs the values. It has the stream to the peer, and it
/// merges what arrives by its own rules.
pub(super) trait Requester {
    async fn send_bulk(&mut self, bulk: Bulk) -> Result<(), StreamError>;
    async fn receive_bulk(&mut self) -> Result<Bulk, StreamError>;
    async fn merge(
        &mut self,
        records: Vec<(Key, Record)>,
        headers: Vec<HeaderOnly>,
    ) -> Result<MergeResult, StreamError>;
}

/// Returns once the `requester` has merged, for each of the `named` records, either the record itself
/// or whatever the peer has for its key by now. The peer must be waiting for a message.
pub(super) async fn fetch(
    shared: &ReplicationShared,
    connection: &PeerConnection,
    requester: &mut impl Requester,
    mut named: Vec<(Key, Header)>,
) -> Result<(), StreamError> {
    named.sort_by_cached_key(|(_, header)| {
        let is_begun = shared.buffers.offset(&hash_and_size(header).0) > 0;
        (Lane::of(header.content.size()), !is_begun)
    });
    let mut progress_at = shared.clock.instant();
    let mut is_patient = true;
    let (waiting, received) = (named.into(), (progress_at, 0));
    let mut fetch = Fetch { shared, connection, requester, waiting, received, arrived: None };
    while !fetch.waiting.is_empty() {
        let before = fetch.waiting.len();
        is_patient &= shared.clock.instant() - progress_at < fetch.busy_timeout();
        fetch.run_batch(is_patient).await?;
        if fetch.waiting.len() < before {
            progress_at = shared.clock.instant();
        } else {
            let pause = connection.round_trip().max(LAN_ROUND_TRIP / 4);
            let _ = timeout(pause, shared.arriving.transfer_ended.notified()).await;
        }
    }
    Ok(())
}

/// The state of one call of [`fetch`].
struct Fetch<'a, R> {
    shared: &'a ReplicationShared,
    connection: &'a PeerConnection,
    requester: &'a mut R,
    waiting: VecDeque<(Key, Header)>,
    /// When the values of the current batch began to arrive, and the number of chunks since.
    received: (Instant, u32),
    arrived: Option<ArrivedValues>,
}

/// A record of the current batch.
struct AskedValue {
    key: Key,
    header: Header,
    guard: TransitGuard,
}

/// Values that are held for a moment, so that one commit covers many and a cut loses few.
struct ArrivedValues {
    records: Vec<WireRecord>,
    guards: Vec<TransitGuard>,
    merge_at: Instant,
}

impl<R: Requester> Fetch<'_, R> {
    /// How long to let the peer refuse the waiting values. If the peer's own link is the limit, that
    /// is enough for its first copy to arrive and be relayed.
    fn busy_timeout(&self) -> Duration {
        let bytes: usize = self.waiting.iter().map(|(_, header)| hash_and_size(header).1).sum();
        // A link that is full has long round trips, and usually moves several chunks in each.
        let measured = self.connection.pacer().chunk_time();
        let own_fetch = measured.unwrap_or(self.connection.round_trip() / 3) * chunks_in(bytes);
        // On a LAN, a second copy costs less than the wait.
        if own_fetch < LAN_ROUND_TRIP / 4 { Duration::ZERO } else { SLOW + 3 * own_fetch }
    }

    /// Fetches the next values. If it `is_patient`, the peer may refuse those that are in transit.
    async fn run_batch(&mut self, is_patient: bool) -> Result<(), StreamError> {
        let mut batch = self.take_batch();
        if !batch.is_empty() {
            // A value may have come from another peer since it was named.
            let headers = batch.iter().map(|it| (it.key.clone(), Some(it.header.clone())));
            let lacking = self.requester.merge(Vec::new(), headers.collect()).await?.lacking;
            let lacking = BTreeSet::from_iter(lacking);
            batch.retain(|it| lacking.contains(&it.key));
        }
        let wanted = self.wanted(&batch);
        if is_patient && !batch.is_empty() {
            self.requester.send_bulk(Bulk::TryFetch(wanted)).await?;
            let Bulk::Busy(busy) = self.requester.receive_bulk().await? else {
                return Err(StreamError::unexpected());
            };
            let busy = BTreeSet::from_iter(busy);
            let refused = batch.extract_if(.., |it| busy.contains(&it.key));
            self.waiting.extend(refused.map(|it| (it.key, it.header)));
        } else {
            // Even an empty request tells the peer that the last batch has arrived, and to wait.
            self.requester.send_bulk(Bulk::Fetch(wanted)).await?;
        }
        self.received = (self.shared.clock.instant(), 0);
        for AskedValue { key, guard, .. } in batch {
            match self.requester.receive_bulk().await? {
                Bulk::Value { header: Some(header), offset } => {
                    self.receive_value(key, header, offset, guard).await?;
                }
                Bulk::Value { header: None, .. } => {
                    self.requester.merge(Vec::new(), vec![(key, None)]).await?;
                }
                _ => return Err(StreamError::unexpected()),
            }
        }
        self.merge_arrived().await
    }

    /// Takes the next values that are not arriving already.
    fn take_batch(&mut self) -> Vec<AskedValue> {
        let Self { shared, connection, .. } = *self;
        let peer = connection.peer().id;
        let waits_for =
            |id| shared.connections().get(id).is_some_and(|it| connection.waits_for(it));
        let (mut batch, mut bytes) = (Vec::new(), 0);
        let mut skipped = Vec::new();
        while bytes < BATCH_BYTES
            && let Some((key, header)) = self.waiting.pop_front()
        {
            if let Some(guard) = shared.arriving.begin(header.dot, peer, waits_for) {
                bytes += wire::record_bytes(key.as_bytes().len(), hash_and_size(&header).1 as u64);
                batch.push(AskedValue { key, header, guard });
            } else {
                skipped.push((key, header));
            }
        }
        self.waiting.extend(skipped);
        batch
    }

    fn wanted(&self, batch: &[AskedValue]) -> Vec<WantedValue> {
        let mut hashes = BTreeSet::new();
        let wanted = batch.iter().map(|AskedValue { key, header, .. }| {
            let hash = hash_and_size(header).0;
            // Several keys may have the same value, but only one can resume it.
            let offset = if hashes.insert(hash) { self.shared.buffers.offset(&hash) } else { 0 };
            WantedValue { key: key.clone(), hash, offset: offset as u64 }
        });
        wanted.collect()
    }

    async fn receive_value(
        &mut self,
        key: Key,
        header: Header,
        offset: u64,
        guard: TransitGuard,
    ) -> Result<(), StreamError> {
        let ReplicationShared { buffers, clock, limits, .. } = self.shared;
        let (hash, size) = hash_and_size(&header);
        let offset = usize::try_from(offset).unwrap_or(usize::MAX);
        // The size is the peer's claim, and `resume` allocates all of it.
        if header.content.size() > FRAME_BYTES_MAX as u64 || offset > size {
            return Err(StreamError::unexpected());
        }
        let began = clock.instant();
        let mut value = buffers.resume(hash, size, offset, began).ok_or_else(StreamError::busy)?;
        while value.len() < size {
            match self.requester.receive_bulk().await? {
                Bulk::Chunk(chunk) if chunk.len() == CHUNK_BYTES.min(size - value.len()) => {
                    value.append(&chunk);
                }
                _ => return Err(StreamError::unexpected()),
            }
            self.measure_speed();
            self.merge_if_due().await?;
        }
        let merge_at = began + SLOW / 2;
        let arrived = ArrivedValues { records: Vec::new(), guards: Vec::new(), merge_at };
        let arrived = self.arrived.get_or_insert(arrived);
        arrived.guards.push(guard);
        arrived.records.push(WireRecord { key, header, body: value.finish() });
        let bytes: usize = arrived.records.iter().map(WireRecord::size).sum();
        // A value that was resumed may have taken many contacts, and this one may end at any moment.
        if offset > 0 || bytes >= limits.records_bytes_max {
            arrived.merge_at = began;
        }
        self.merge_if_due().await
    }

    fn measure_speed(&mut self) {
        let (began, chunks) = &mut self.received;
        *chunks += 1;
        // A few chunks may all have been in a buffer.
        if *chunks >= 4 {
            let chunk_time = (self.shared.clock.instant() - *began) / *chunks;
            self.connection.pacer().chunks_received(chunk_time);
        }
    }

    async fn merge_if_due(&mut self) -> Result<(), StreamError> {
        let now = self.shared.clock.instant();
        let is_due = self.arrived.as_ref().is_some_and(|arrived| now >= arrived.merge_at);
        if is_due { self.merge_arrived().await } else { Ok(()) }
    }

    async fn merge_arrived(&mut self) -> Result<(), StreamError> {
        if let Some(ArrivedValues { records, guards, .. }) = self.arrived.take() {
            let records = check_values(&self.shared.store, records).await?;
            self.requester.merge(records, Vec::new()).await?;
            drop(guards);
        }
        Ok(())
    }
}

/// Answers a [`Bulk::Fetch`] or a [`Bulk::TryFetch`], and `wrap`s each answer in the stream's kind of
/// message. Call [`SentValues::on_delivered`] on the peer's next message.
pub(super) async fn serve_fetch<M: Serialize>(
    shared: &ReplicationShared,
    connection: &PeerConnection,
    stream: &mut Stream,
    request: Bulk,
    wrap: fn(Bulk) -> M,
    exchange: Option<&Exchange>,
) -> Result<SentValues, StreamError> {
    let may_refuse = matches!(request, Bulk::TryFetch(_));
    let (Bulk::Fetch(wanted) | Bulk::TryFetch(wanted)) = request else {
        return Err(StreamError::unexpected());
    };
    let (leaving, began) = (shared.leaving.clone(), shared.clock.instant());
    let peer = connection.peer().id;
    let guard_for = move |dot| {
        let is_refused = may_refuse && leaving.is_being_relayed(dot, began);
        if is_refused { None } else { leaving.begin(dot, peer, |_| may_refuse) }
    };
    let FetchAnswer { wanted, guards, busy } = shared
        .store
        .blocking(|store| begin_sending(store, wanted, guard_for))
        .await
        .map_err(SessionError::Store)?;
    if may_refuse {
        send(stream, &wrap(Bulk::Busy(busy))).await?;
    }
    for WantedValue { key, hash, offset } in wanted {
        let record = shared.store.blocking(move |store| store.sessions().record(&key));
        let record = record.await.map_err(SessionError::Store)?;
        exchange.map(Exchange::check).transpose()?;
        let Some(Record { header, body }) = record else {
            send(stream, &wrap(Bulk::Value { header: None, offset: 0 })).await?;
            continue;
        };
        // The value may have been replaced since its header was sent.
        let (current, size) = hash_and_size(&header);
        let offset = if current == hash && offset <= size as u64 { offset } else { 0 };
        let value = shared.buffers.hold_outgoing(current, body).ok_or_else(StreamError::busy)?;
        send(stream, &wrap(Bulk::Value { header: Some(header), offset })).await?;
        let rest = value.bytes.slice(usize::try_from(offset).unwrap_or_default()..);
        for chunk in rest.chunks(CHUNK_BYTES) {
            send(stream, &wrap(Bulk::Chunk(rest.slice_ref(chunk)))).await?;
        }
    }
    Ok(SentValues { guards, began })
}

/// A request, divided into the values that are sent and the keys that are refused.
#[derive(Default)]
struct FetchAnswer {
    wanted: Vec<WantedValue>,
    guards: Vec<TransitGuard>,
    busy: Vec<Key>,
}

fn begin_sending(
    store: &Store,
    wanted: Vec<WantedValue>,
    guard_for: impl Fn(Dot) -> Option<TransitGuard>,
) -> Result<FetchAnswer, StorageError> {
    let mut sending = FetchAnswer::default();
    for value in wanted {
        if let Some(header) = store.sessions().header_only(&value.key, 0)? {
            let Some(guard) = guard_for(header.dot) else {
                sending.busy.push(value.key);
                continue;
            };
            sending.guards.push(guard);
        }
        sending.wanted.push(value);
    }
    Ok(sending)
}

fn chunks_in(bytes: usize) -> u32 {
    u32::try_from(bytes / CHUNK_BYTES).unwrap_or(u32::MAX)
}
