//! Moves the records of an open sync session, in the same way for both sides.
//!
//! A message with many records is sent in parts, and on a slow link the parts are merged as they
//! arrive. For a large value, only the header is sent at first. The value is fetched in chunks
//! after the small records. A brief connection therefore makes progress, even if it ends before the
//! session is complete.

use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep_until};

use super::connection::PeerConnection;
use super::shared::Shared;
use super::stream::{StreamError, check_response, check_values, merge_error, receive, send};
use super::timing::SLOW;
use crate::peer::Stream;
use kvs_core::model::{Content, Header, Key, Record};
use kvs_core::proto::reconcile::{Replica, SessionError, SessionLimits};
use kvs_core::proto::wire::bulk::{self, Bulk, PartRecord, SessionMessage, WantedValue};
use kvs_core::proto::wire::{self, FRAME_BYTES_MAX, HeaderOnly, Request, Response, WireRecord};
use kvs_store::{Applied, Exchange};

/// The size of the chunks of a large value.
const CHUNK_BYTES: usize = 16 << 10;
/// The limit on the parts of one message. An honest peer sends a quarter of this.
const PARTS_BYTES_MAX: usize = 4 << 20;
/// Values are fetched before the end of the session once this many are lacking.
const LACKING_MAX: usize = 256;

/// One side of an open session, which sends messages of type `Out` and receives `In`.
pub(super) struct Transfer<'a, Out, In> {
    shared: &'a Shared,
    connection: &'a PeerConnection,
    stream: &'a mut Stream,
    pub(super) exchange: Exchange,
    /// The memory for the peer's context.
    _permits: Vec<OwnedSemaphorePermit>,
    /// Whether it has changed this node's records.
    summary_changed: bool,
    /// The hashes of the values that are needed, but of which only the header has arrived.
    lacking: BTreeMap<Key, [u8; 32]>,
    /// Records that have arrived, and when to merge them at the latest.
    unmerged: Vec<WireRecord>,
    merge_at: Option<Instant>,
    messages: PhantomData<fn(Out) -> In>,
}

/// A message that the peer may send.
pub(super) trait Inbound: SessionMessage {
    /// Says why the peer has sent this in place of the values that it was asked for.
    fn interruption(self) -> StreamError;
}

impl Inbound for Request {
    fn interruption(self) -> StreamError {
        StreamError::unexpected()
    }
}

impl Inbound for Response {
    fn interruption(self) -> StreamError {
        check_response(self).err().unwrap_or_else(StreamError::unexpected)
    }
}

impl<'a, Out: SessionMessage, In: Inbound> Transfer<'a, Out, In> {
    pub(super) fn new(
        shared: &'a Shared,
        connection: &'a PeerConnection,
        stream: &'a mut Stream,
        (exchange, permits): (Exchange, Vec<OwnedSemaphorePermit>),
    ) -> Self {
        Self {
            shared,
            connection,
            stream,
            exchange,
            _permits: permits,
            summary_changed: false,
            lacking: BTreeMap::new(),
            unmerged: Vec::new(),
            merge_at: None,
            messages: PhantomData,
        }
    }

    /// Call this whenever records are about to move. Fails if another session moves the same ones.
    pub(super) fn take_turn(&mut self) -> Result<(), StreamError> {
        let now = self.shared.clock.instant();
        let has_turn = self.shared.connections().take_turn(self.connection, now);
        if has_turn { Ok(()) } else { Err(StreamError::busy()) }
    }

    /// The limits for the next message.
    pub(super) fn limits(&self) -> SessionLimits {
        let mut limits = self.shared.limits;
        let round_trip = self.connection.round_trip();
        limits.records_bytes_max =
            self.connection.pacer().batch_bytes(round_trip, limits.records_bytes_max);
        limits
    }

    pub(super) async fn send(&mut self, mut message: Out) -> Result<(), StreamError> {
        let part_bytes =
            usize::try_from(self.shared.limits.header_only_bytes_min).unwrap_or(usize::MAX);
        for part in bulk::split(&mut message, part_bytes) {
            self.send_bulk(part).await?;
        }
        Ok(send(self.stream, &message).await?)
    }

    async fn send_bulk(&mut self, bulk: Bulk) -> Result<(), StreamError> {
        Ok(send(self.stream, &Out::from_bulk(bulk)).await?)
    }

    /// Receives the next request or response, and meanwhile sends the values that the peer asks
    /// for. Keep the returned frame, and with it its share of the memory budget, until the message
    /// is handled.
    pub(super) async fn receive(&mut self) -> Result<(In, Bytes), StreamError> {
        let mut parts: Vec<PartRecord> = Vec::new();
        let mut bytes = 0;
        loop {
            let frame = self.next_frame().await?;
            match wire::decode::<In>(&frame)?.into_bulk() {
                Err(mut message) => {
                    // The caller merges them all. That changes nothing for those merged early.
                    self.take_unmerged();
                    bulk::join(&mut message, parts)?;
                    return Ok((message, frame));
                }
                Ok(Bulk::Part(records)) => {
                    self.take_turn()?;
                    bytes += frame.len().max(records.iter().map(|(_, it)| it.size()).sum());
                    // Parts are held until their message is complete, so a peer must not be able to
                    // send them forever.
                    if records.is_empty() || bytes > PARTS_BYTES_MAX {
                        return Err(StreamError::unexpected());
                    }
                    for (_, record) in &records {
                        self.arrived(record.clone());
                    }
                    parts.extend(records);
                }
                Ok(Bulk::Fetch(wanted)) => {
                    self.take_turn()?;
                    self.send_values(wanted).await?;
                }
                Ok(Bulk::Value { .. } | Bulk::Chunk(_)) => return Err(StreamError::unexpected()),
            }
        }
    }

    /// Waits for a frame, and meanwhile merges the records that have waited long enough.
    async fn next_frame(&mut self) -> Result<Bytes, StreamError> {
        if let Some(merge_at) = self.merge_at {
            tokio::select! {
                biased;
                () = sleep_until(merge_at) => self.merge_unmerged().await?,
                frame = receive(self.stream) => return frame,
            }
        }
        receive(self.stream).await
    }

    /// Holds a record for a while, so that one commit covers many and a cut loses few.
    fn arrived(&mut self, record: WireRecord) {
        self.unmerged.push(record);
        // While merging is paused, only the complete message can say what to do.
        if self.merge_at.is_none() && self.shared.store.disk().merge_pause().is_none() {
            self.merge_at = Some(self.shared.clock.instant() + SLOW / 2);
        }
    }

    fn take_unmerged(&mut self) -> Vec<WireRecord> {
        self.merge_at = None;
        std::mem::take(&mut self.unmerged)
    }

    async fn merge_unmerged(&mut self) -> Result<(), StreamError> {
        let records = self.take_unmerged();
        if !records.is_empty() {
            self.merge(check_values(&self.shared.store, records).await?, Vec::new()).await?;
        }
        Ok(())
    }

    /// Merges the peer's records and headers, and remembers which values are lacking.
    pub(super) async fn merge(
        &mut self,
        records: Vec<(Key, Record)>,
        headers: Vec<HeaderOnly>,
    ) -> Result<Applied, StreamError> {
        let present = headers.iter().filter_map(|(key, header)| Some((key, header.as_ref()?)));
        let whole = records.iter().map(|(_, record)| &record.header);
        self.shared.check_time(whole.chain(present.clone().map(|(_, header)| header)))?;
        let hashes: BTreeMap<_, _> =
            present.map(|(key, it)| (key.clone(), value_of(it).0)).collect();
        let applied = self.exchange.apply(records, headers).await;
        let applied = applied.map_err(|error| merge_error(&self.shared.store, error))?;
        self.summary_changed |= applied.replaced > 0;
        for key in &applied.lacking {
            self.lacking.insert(key.clone(), hashes.get(key).copied().unwrap_or_default());
        }
        Ok(applied)
    }

    /// Like [`Self::fetch`], but only if many values are lacking.
    pub(super) async fn fetch_if_many(&mut self) -> Result<(), StreamError> {
        if self.lacking.len() >= LACKING_MAX { self.fetch().await } else { Ok(()) }
    }

    /// Fetches and merges the values that are lacking. The peer must be waiting for a message.
    pub(super) async fn fetch(&mut self) -> Result<(), StreamError> {
        let mut hashes = BTreeSet::new();
        let mut wanted = Vec::new();
        for (key, hash) in std::mem::take(&mut self.lacking) {
            // Several keys may have the same value, but only one can resume it.
            let offset = if hashes.insert(hash) { self.shared.buffers.offset(&hash) } else { 0 };
            wanted.push(WantedValue { key, hash, offset: offset as u64 });
        }
        // Finish what was begun before starting on another value.
        wanted.sort_by_key(|value| value.offset == 0);
        for wanted in wanted.chunks(LACKING_MAX) {
            self.send_bulk(Bulk::Fetch(wanted.to_vec())).await?;
            for value in wanted {
                self.receive_value(value.key.clone()).await?;
            }
        }
        self.merge_unmerged().await
    }

    /// Unites the contexts after a complete session.
    pub(super) async fn finish(&mut self) -> Result<(), StreamError> {
        // A value that is still on its way would count as seen, and so as deleted.
        debug_assert!(self.unmerged.is_empty(), "everything that has arrived is merged");
        if self.exchange.finish().await? {
            self.connection.request_session();
        }
        // A sender reserves nothing, or it would send the same records over its slow link again.
        if self.stream.bytes_received() > self.stream.bytes_sent() {
            self.shared.connections().reserve_turns(self.connection, self.shared.clock.instant());
        }
        Ok(())
    }

    async fn next_bulk(&mut self) -> Result<Bulk, StreamError> {
        let message: In = wire::decode(&self.next_frame().await?)?;
        message.into_bulk().map_err(In::interruption)
    }

    async fn receive_value(&mut self, key: Key) -> Result<(), StreamError> {
        let Bulk::Value { header, offset } = self.next_bulk().await? else {
            return Err(StreamError::unexpected());
        };
        let Some(header) = header else {
            return self.merge(Vec::new(), vec![(key, None)]).await.map(drop);
        };
        let (hash, size) = value_of(&header);
        let offset = usize::try_from(offset).unwrap_or(usize::MAX);
        // The size is the peer's claim, and `resume` allocates all of it.
        if size > FRAME_BYTES_MAX || offset > size {
            return Err(StreamError::unexpected());
        }
        let buffers = &self.shared.buffers;
        let began = self.shared.clock.instant();
        let mut value = buffers.resume(hash, size, offset, began).ok_or_else(StreamError::busy)?;
        while value.len() < size {
            self.take_turn()?;
            match self.next_bulk().await? {
                Bulk::Chunk(chunk) if chunk.len() == CHUNK_BYTES.min(size - value.len()) => {
                    value.append(&chunk);
                }
                _ => return Err(StreamError::unexpected()),
            }
        }
        self.arrived(WireRecord { key, header, body: value.finish() });
        let unmerged: usize = self.unmerged.iter().map(WireRecord::size).sum();
        // A value that has taken long must not be lost to an error in the next moment.
        let is_costly = offset > 0 || self.shared.clock.instant() - began > SLOW / 2;
        if is_costly || unmerged >= self.shared.limits.records_bytes_max {
            self.merge_unmerged().await?;
        }
        Ok(())
    }

    async fn send_values(&mut self, wanted: Vec<WantedValue>) -> Result<(), StreamError> {
        for WantedValue { key, hash, offset } in wanted {
            let record = self.shared.store.blocking(move |store| store.sessions().record(&key));
            let record = record.await.map_err(SessionError::Store)?;
            self.exchange.check()?;
            let Some(Record { header, body }) = record else {
                self.send_bulk(Bulk::Value { header: None, offset: 0 }).await?;
                continue;
            };
            // The value may have been replaced since its header was sent.
            let (current, size) = value_of(&header);
            let offset = if current == hash && offset <= size as u64 { offset } else { 0 };
            let value = self.shared.buffers.hold(current, body).ok_or_else(StreamError::busy)?;
            self.send_bulk(Bulk::Value { header: Some(header), offset }).await?;
            let rest = value.bytes.slice(usize::try_from(offset).unwrap_or_default()..);
            for chunk in rest.chunks(CHUNK_BYTES) {
                self.send_bulk(Bulk::Chunk(rest.slice_ref(chunk))).await?;
            }
        }
        Ok(())
    }
}

impl<Out, In> Drop for Transfer<'_, Out, In> {
    /// Gives up the turn and passes the changes on to the other peers, even if the session was cut.
    fn drop(&mut self) {
        let now = self.shared.clock.instant();
        let is_slow = self.connection.pacer().is_turn_long(now);
        self.connection.pacer().turn_ended(now, self.stream.bytes_answered());
        // Merged records are not pushed, so the others would fetch them over the slow link too.
        if is_slow
            && self.shared.settings.push
            && (self.summary_changed || self.exchange.has_discarded())
        {
            let id = self.connection.peer().id;
            let connections = self.shared.connections();
            let others = connections.live().filter(|other| other.peer().id != id);
            others.for_each(|other| other.request_session());
        }
    }
}

/// Returns the hash and size of a record's value. Both are zero for a tombstone.
fn value_of(header: &Header) -> ([u8; 32], usize) {
    match header.content {
        Content::Value { hash, size, .. } => (hash, usize::try_from(size).unwrap_or(usize::MAX)),
        Content::Tombstone => ([0; 32], 0),
    }
}
