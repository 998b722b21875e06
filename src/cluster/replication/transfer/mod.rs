//! Moves the records of an open sync session, in the same way for both sides.
//!
//! A message with many records is sent in parts, and on a slow link the parts are merged as they
//! arrive. For a large value, only the header is sent at first, and the [values] are fetched after
//! the small records. A brief connection therefore makes progress, even if it ends before the session
//! is complete. The writes of transactions wait for the session's [last step](changes).

mod changes;

use std::collections::BTreeMap;
use std::marker::PhantomData;

use bytes::Bytes;
use rand::seq::SliceRandom as _;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep_until};

use crate::lanes::Lane;
use crate::peer::Stream;
use crate::replication::connection::PeerConnection;
use crate::replication::in_transit::SentValues;
use crate::replication::shared::ReplicationShared;
use crate::replication::stream::{
    StreamError, check_response, check_values, merge_error, receive, send,
};
use crate::replication::timing::SLOW;
use crate::replication::values::{self, Requester};
use kvs_core::model::{Header, Key, Record};
use kvs_core::proto::reconcile::SessionLimits;
use kvs_core::proto::wire::bulk::{self, Bulk, PartRecord, SessionMessage};
use kvs_core::proto::wire::{self, HeaderOnly, Request, Response, WireRecord};
use kvs_store::feed::FeedPosition;
use kvs_store::{Exchange, MergeResult};

/// The limit on the parts of one message. An honest peer sends a quarter of this.
const PARTS_BYTES_MAX: usize = 4 << 20;
/// Values are fetched before the end of the session once this many are lacking.
const LACKING_MAX: usize = 4096;

/// One side of an open session, which sends messages of type `Out` and receives `In`.
pub(super) struct Transfer<'a, Out, In> {
    shared: &'a ReplicationShared,
    connection: &'a PeerConnection,
    stream: &'a mut Stream,
    pub(super) exchange: Exchange,
    /// The memory for the peer's context.
    _permits: Vec<OwnedSemaphorePermit>,
    /// Whether it has changed this node's records.
    summary_changed: bool,
    /// The records that are needed, but of which only the header has arrived.
    lacking: BTreeMap<Key, Header>,
    /// Records that have arrived, and when to merge them at the latest.
    unmerged: Vec<WireRecord>,
    merge_at: Option<Instant>,
    /// The peer knows of this node's changes up to here, once it has compared the records.
    told: FeedPosition,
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
        shared: &'a ReplicationShared,
        connection: &'a PeerConnection,
        stream: &'a mut Stream,
        (mut exchange, permits): (Exchange, Vec<OwnedSemaphorePermit>),
        began: FeedPosition,
    ) -> Self {
        let failures = shared.failures.lock().get(&connection.peer().id).copied();
        exchange.defer_txns(failures.is_some_and(|it| it.are_too_many(shared.clock.instant())));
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
            told: began,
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

    /// Receives the next request or response, and meanwhile sends the values that the peer asks
    /// for. Keep the returned frame, and with it its share of the memory budget, until the message
    /// is handled.
    pub(super) async fn receive(&mut self) -> Result<(In, Bytes), StreamError> {
        let mut parts: Vec<PartRecord> = Vec::new();
        let mut bytes = 0;
        let mut sent: Option<SentValues> = None;
        loop {
            let frame = self.next_frame().await?;
            if let Some(sent) = sent.take() {
                sent.on_delivered(self.shared.clock.instant());
            }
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
                        self.buffer_record(record.clone());
                    }
                    parts.extend(records);
                }
                Ok(Bulk::WantChanges { seen, with_values }) => {
                    self.send_changes(seen, with_values).await?;
                }
                Ok(request) => {
                    self.end_turn();
                    let (stream, exchange) = (&mut *self.stream, Some(&self.exchange));
                    let serve = values::serve_fetch(
                        self.shared,
                        self.connection,
                        stream,
                        request,
                        Out::from_bulk,
                        exchange,
                    );
                    sent = Some(serve.await?);
                }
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
    fn buffer_record(&mut self, record: WireRecord) {
        self.unmerged.push(record);
        // While merging is paused, only the complete message can say what to do.
        if self.merge_at.is_none() && self.shared.store.disk().merge_pause_reason().is_none() {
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
    pub(super) async fn merge_and_track_lacking(
        &mut self,
        records: Vec<(Key, Record)>,
        headers: Vec<HeaderOnly>,
    ) -> Result<MergeResult, StreamError> {
        let present = headers.iter().filter_map(|(key, it)| Some((key.clone(), it.clone()?)));
        let mut present: BTreeMap<_, _> = present.collect();
        let applied = self.merge(records, headers).await?;
        self.lacking.extend(applied.lacking.iter().filter_map(|key| present.remove_entry(key)));
        Ok(applied)
    }

    pub(super) fn lacks_values(&self) -> bool {
        !self.lacking.is_empty()
    }

    /// Fetches all lanes, but only if many values are lacking.
    pub(super) async fn fetch_if_many(&mut self) -> Result<(), StreamError> {
        if self.lacking.len() >= LACKING_MAX { self.fetch_up_to(Lane::Large).await } else { Ok(()) }
    }

    /// Fetches and merges the lacking values of this lane and of any lane for smaller values. The
    /// peer must be waiting for a message.
    pub(super) async fn fetch_up_to(&mut self, lane: Lane) -> Result<(), StreamError> {
        let mut named: Vec<_> = std::mem::take(&mut self.lacking).into_iter().collect();
        self.lacking.extend(named.extract_if(.., |(_, it)| Lane::of(it.content.size()) > lane));
        if named.is_empty() {
            return Ok(());
        }
        self.end_turn();
        // Peers that work through one backlog in the same order would ask for the same values.
        named.shuffle(&mut self.shared.clock.rng());
        values::fetch(self.shared, self.connection, self, named).await
    }

    /// Unites the contexts after a complete session.
    pub(super) async fn finish(&mut self) -> Result<(), StreamError> {
        // A value that is still on its way would count as seen, and so as deleted.
        debug_assert!(self.unmerged.is_empty() && !self.lacks_values(), "everything is merged");
        self.shared.failures.lock().remove(&self.connection.peer().id);
        if self.exchange.finish().await? {
            self.connection.request_session();
        }
        Ok(())
    }
}

impl<Out: SessionMessage, In: Inbound> Requester for Transfer<'_, Out, In> {
    async fn send_bulk(&mut self, bulk: Bulk) -> Result<(), StreamError> {
        Ok(send(self.stream, &Out::from_bulk(bulk)).await?)
    }

    async fn receive_bulk(&mut self) -> Result<Bulk, StreamError> {
        let message: In = wire::decode(&receive(self.stream).await?)?;
        message.into_bulk().map_err(In::interruption)
    }

    async fn merge(
        &mut self,
        records: Vec<(Key, Record)>,
        headers: Vec<HeaderOnly>,
    ) -> Result<MergeResult, StreamError> {
        let whole = records.iter().map(|(_, record)| &record.header);
        self.shared
            .check_timestamps(whole.chain(headers.iter().filter_map(|(_, it)| it.as_ref())))?;
        let applied = self.exchange.apply(records, headers).await;
        let applied = applied.map_err(|error| merge_error(&self.shared.store, error))?;
        self.summary_changed |= applied.replaced > 0;
        Ok(applied)
    }
}

impl<Out, In> Transfer<'_, Out, In> {
    /// Gives up the turn, if the session has it, and passes the changes on to the other peers.
    fn end_turn(&self) {
        let now = self.shared.clock.instant();
        let is_slow = self.connection.pacer().is_turn_long(now);
        self.connection.pacer().turn_ended(now);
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

impl<Out, In> Drop for Transfer<'_, Out, In> {
    fn drop(&mut self) {
        if self.exchange.has_deferred() {
            let mut failures = self.shared.failures.lock();
            failures.entry(self.connection.peer().id).or_default().add(self.shared.clock.instant());
        }
        self.end_turn();
    }
}
