//! Runs either side of an anti-entropy session over a stream.
//!
//! The two sides compare clocks, exchange contexts, and then reconcile their records. Each side
//! merges the peer's context (the writes that the peer has seen) into its own only if the session
//! was complete. The initiator reads at most one message ahead of what is durable, and the
//! responder never reads ahead.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::OwnedSemaphorePermit;

use super::connection::PeerConnection;
use super::pacer::{SessionEnd, SessionStart};
use super::shared::ReplicationShared;
use super::stream::{StreamError, check_response, merge_error, receive, send};
use super::timing::SHORT_PAUSE;
use super::transfer::Transfer;
use super::try_acquire;
use crate::lanes::Lane;
use crate::peer::{PeerError, Stream, StreamKind};
use kvs_core::model::member::{StoreSummary, SyncResult};
use kvs_core::model::{Key, NodeId, Record, Timestamp};
use kvs_core::proto::context::{Run, Sums};
use kvs_core::proto::reconcile::{Initiator, Responder, SessionError, Step};
use kvs_core::proto::secret::Side;
use kvs_core::proto::wire::{self, HeaderOnly, RUNS_MAX, Request, Response};
use kvs_store::feed::FeedPosition;
use kvs_store::{ContextSnapshot, Exchange, Store};

/// Initiates a session. Returns a result even if it fails.
pub(super) async fn pull(
    shared: &ReplicationShared,
    connection: &PeerConnection,
) -> (SyncResult, SessionEnd) {
    debug_assert!(connection.session.try_lock().is_err(), "the caller holds the session lock");
    let id = connection.peer().id;
    let began = shared.clock.instant();
    let initiator = Initiator::new(shared.limits, Arc::default());
    let mut attempt = Pull { shared, connection, initiator };
    let mut stream = None;
    let mut result = attempt.run(&mut stream).await;
    if let (Err(StreamError::Peer(PeerError::Unreachable(_))), Some(stream)) =
        (&result, &mut stream)
        && let Some(reason) = read_close_reason(stream).await
    {
        result = Err(reason);
    }
    let end = session_end(&result);
    count_session(shared, "pull", end);
    let tally = attempt.initiator.tally();
    shared.metrics.sync_rounds.inc_by(tally.rounds);
    count_records(shared, "sent", tally.records_sent);
    count_records(shared, "received", tally.records_received);
    if let Err(error) = &result
        && error.is_malformed()
    {
        shared.metrics.peer_refused.get_or_create(&[("reason", "malformed")]).inc();
        tracing::warn!(peer = %id, %error, "ended a session with this peer");
    } else if let Err(error) = &result {
        tracing::debug!(peer = %id, %error, "a session ended early; another one will follow");
    }
    let result = SyncResult {
        id,
        rounds: tally.rounds,
        bytes_sent: stream.as_ref().map_or(0, Stream::bytes_sent),
        bytes_received: stream.as_ref().map_or(0, Stream::bytes_received),
        records_sent: tally.records_sent,
        records_received: tally.records_received,
        duration_ms: u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX),
        error: result.err().map(|error| error.to_string()),
    };
    (result, end)
}

/// Returns the reason that a responder gave before it stopped reading, if it gave one.
async fn read_close_reason(stream: &mut Stream) -> Option<StreamError> {
    let frame = stream.receive_within(SHORT_PAUSE).await.ok()??;
    check_response(wire::decode(&frame).ok()?).err()
}

fn session_end(result: &Result<(), StreamError>) -> SessionEnd {
    match result {
        Ok(()) => SessionEnd::Done,
        Err(StreamError::Session(SessionError::Busy)) => SessionEnd::Busy,
        Err(StreamError::Paused(_)) => SessionEnd::Paused,
        Err(StreamError::Session(SessionError::Paused(_))) => SessionEnd::PeerPaused,
        Err(StreamError::Clocks) => SessionEnd::WrongClock,
        Err(_) => SessionEnd::Failed,
    }
}

fn count_session(shared: &ReplicationShared, side: &'static str, end: SessionEnd) {
    let outcome = match end {
        SessionEnd::Done => "done",
        SessionEnd::Busy => "busy",
        SessionEnd::Paused | SessionEnd::PeerPaused | SessionEnd::WrongClock => "paused",
        SessionEnd::Failed => "failed",
    };
    shared.metrics.sync_sessions.get_or_create(&[("side", side), ("outcome", outcome)]).inc();
}

fn count_records(shared: &ReplicationShared, direction: &'static str, records: u64) {
    shared.metrics.sync_records.get_or_create(&[("direction", direction)]).inc_by(records);
}

/// Fails if the peer is refused, or a session with it would have to wait anyway. Finding that out
/// now spares a slow link the exchange of contexts.
fn check_may_start(
    shared: &ReplicationShared,
    connection: &PeerConnection,
) -> Result<(), StreamError> {
    let id = connection.peer().id;
    let must_wait = shared.connections().must_wait(id, shared.clock.instant());
    if must_wait && !shared.statuses.is_equal(id) { Err(StreamError::busy()) } else { Ok(()) }
}

/// Records a complete session, given the peer's first and last summaries.
async fn record_completion(
    shared: &ReplicationShared,
    connection: &PeerConnection,
    start: SessionStart,
    first: StoreSummary,
    last: StoreSummary,
) -> Result<(), StreamError> {
    shared.statuses.on_session_complete(connection.peer().id, last, start.at.into_std());
    // Only a peer that was serving from the start ends the initial sync. Any other may have
    // received records in ranges that had been compared already.
    if !first.syncing {
        shared.mark_bootstrapped().await?;
    }
    connection.pacer().session_completed(start);
    Ok(())
}

/// The initiator's state for one attempt at a session.
struct Pull<'a> {
    shared: &'a ReplicationShared,
    connection: &'a PeerConnection,
    initiator: Initiator,
}

type Outgoing<'a> = Transfer<'a, Request, Response>;
type Incoming<'a> = Transfer<'a, Response, Request>;

impl Pull<'_> {
    /// Runs the session, and leaves its stream in `slot`.
    async fn run(&mut self, slot: &mut Option<Stream>) -> Result<(), StreamError> {
        let Self { shared, connection, .. } = *self;
        let id = connection.peer().id;
        check_may_start(shared, connection)?;
        let stream = slot.insert(connection.link.open(StreamKind::Session).await?);
        let start = connection.pacer().session_start(shared.clock.instant());
        let Response::Opened(clock) = call(stream, &Request::Open(shared.clock.now())).await?
        else {
            return Err(StreamError::unexpected());
        };
        let arrived = shared.clock.instant();
        shared.record_clock_sample(id, clock, arrived - start.at);
        // We could store little of what we received. Sessions that peers start still fetch our
        // records and deliver their deletes, which is why we need the peer's clock regardless.
        if let Some(why) = shared.store.disk().merge_pause_reason() {
            return Err(StreamError::Paused(why));
        }
        if !shared.await_clocks(clock).await {
            return Err(shared.clock_error());
        }
        // The peer's clock has moved on during that wait, which must not count as skew.
        let (own, own_sums, began) =
            snapshot_context(shared, clock.plus(shared.clock.instant() - arrived)).await?;
        let Response::Sums(high_water, sums) =
            call(stream, &Request::Sums(own.high_water, own_sums.clone())).await?
        else {
            return Err(StreamError::unexpected());
        };
        let opened = exchange_contexts(
            shared,
            id,
            (own, own_sums),
            (high_water, sums),
            stream,
            Side::Dialer,
        )
        .await?;
        shared.metrics.sync_context_bytes.inc_by(stream.bytes_sent() + stream.bytes_received());
        let mut transfer = Transfer::new(shared, connection, stream, opened, began);
        self.initiator = Initiator::new(shared.limits, transfer.exchange.theirs());
        // Any error must return before `finish` unites the contexts. Otherwise the writes that did
        // not arrive would count as seen, and so as deleted.
        let last = self.compare(&mut transfer).await?;
        transfer.finish().await?;
        let first = self.initiator.peer().ok_or_else(StreamError::unexpected)?;
        record_completion(shared, connection, start, first, last).await
    }

    /// Compares records and exchanges those that differ. Returns the peer's last summary.
    async fn compare(&mut self, transfer: &mut Outgoing<'_>) -> Result<StoreSummary, StreamError> {
        let shared = self.shared;
        loop {
            transfer.fetch_if_many().await?;
            let summary = shared.summary();
            self.initiator.set_records_bytes_max(transfer.limits().records_bytes_max);
            let step = self
                .run_blocking(move |initiator, store| initiator.poll(&store.sessions(), summary))
                .await;
            transfer.exchange.check()?;
            match step {
                Ok(Step::Apply(records)) => self.merge(transfer, records, Vec::new()).await?,
                Ok(Step::ApplyHeaders(headers)) => {
                    self.merge(transfer, Vec::new(), headers).await?;
                }
                Ok(Step::Send(Request::End { .. })) => {
                    // The responder sends no more values once it has answered the end.
                    self.fetch_values(transfer).await?;
                    transfer.merge_deferred().await?;
                    transfer.send(Request::End { summary: shared.summary() }).await?;
                    self.handle_response(transfer).await?;
                    continue;
                }
                Ok(Step::Send(request)) => {
                    let is_first = self.initiator.peer().is_none();
                    transfer.send(request).await?;
                    self.handle_response(transfer).await?;
                    if let Some(summary) = self.initiator.peer()
                        && is_first
                    {
                        shared.statuses.on_summary(self.connection.peer().id, summary);
                    }
                }
                Ok(Step::Done(summary)) => return Ok(summary),
                // A peer whose disk is full still sends its values.
                Err(paused @ SessionError::Paused(_)) => {
                    transfer.fetch_up_to(Lane::Large).await?;
                    transfer.merge_deferred().await?;
                    return Err(paused.into());
                }
                Err(error) => return Err(error.into()),
            }
            // A session between equal nodes moves nothing, so it needs no turn.
            if self.initiator.differs() {
                transfer.take_turn()?;
            }
        }
    }

    /// Only one side fetches at a time, so both fetch their medium values before any large one.
    async fn fetch_values(&self, transfer: &mut Outgoing<'_>) -> Result<(), StreamError> {
        transfer.fetch_up_to(Lane::Medium).await?;
        if transfer.lacks_values() {
            transfer.send(Request::Yield).await?;
            if check_response(transfer.receive().await?.0)? != Response::Stored {
                return Err(StreamError::unexpected());
            }
        }
        transfer.fetch_up_to(Lane::Large).await
    }

    /// Merges a batch while the next one is on its way.
    async fn merge(
        &mut self,
        transfer: &mut Outgoing<'_>,
        records: Vec<(Key, Record)>,
        headers: Vec<HeaderOnly>,
    ) -> Result<(), StreamError> {
        let ahead = self.initiator.ask_ahead();
        let has_asked = ahead.is_some();
        if let Some(request) = ahead {
            transfer.send(request).await?;
        }
        let applied = transfer.merge_and_track_lacking(records, headers).await?;
        self.initiator.deferred().extend(applied.deferred.into_iter().map(|(key, _)| key));
        if !transfer.exchange.has_deferred() {
            self.initiator.deferred().clear();
        }
        if has_asked {
            self.handle_response(transfer).await?;
        }
        // Push these last so that they run first and don't accumulate.
        self.initiator.queue_absent(&applied.absent);
        self.initiator.queue_newer(&applied.newer);
        Ok(())
    }

    async fn handle_response(&mut self, transfer: &mut Outgoing<'_>) -> Result<(), StreamError> {
        let response = check_response(transfer.receive().await?.0)?;
        Ok(self
            .run_blocking(|initiator, store| initiator.handle(&store.sessions(), response))
            .await?)
    }

    /// Runs `work` on a blocking thread, lending it the initiator.
    async fn run_blocking<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut Initiator, &Store) -> T + Send + 'static,
    ) -> T {
        let placeholder = Initiator::new(self.shared.limits, Arc::default());
        let mut lent = std::mem::replace(&mut self.initiator, placeholder);
        let work = move |store: &Store| {
            let result = work(&mut lent, store);
            (lent, result)
        };
        let (back, result) = self.shared.store.blocking(work).await;
        self.initiator = back;
        result
    }
}

/// Runs the responder side of a session.
pub(super) async fn respond(
    shared: &ReplicationShared,
    connection: &PeerConnection,
    stream: &mut Stream,
) -> Result<(), StreamError> {
    let result = serve(shared, connection, stream).await;
    let end = match result {
        Err(StreamError::Ended) => SessionEnd::Busy,
        _ => session_end(&result),
    };
    count_session(shared, "serve", end);
    result
}

/// Whether this node turns the peer's session away in favour of its own.
fn wins_tie_break(shared: &ReplicationShared, connection: &PeerConnection) -> bool {
    let id = connection.peer().id;
    if shared.me.id < id {
        // If both sides have started a session, that of the lesser id goes on.
        connection.is_initiating.load(Ordering::Relaxed)
    } else {
        // A peer that always has another session to start would keep an operator waiting forever.
        shared.waiters.count(id) > 0 && connection.pacer().has_deferred_waiters()
    }
}

async fn serve(
    shared: &ReplicationShared,
    connection: &PeerConnection,
    stream: &mut Stream,
) -> Result<(), StreamError> {
    let id = connection.peer().id;
    let Request::Open(clock) = wire::decode(&receive(stream).await?)? else {
        return Err(StreamError::unexpected());
    };
    let arrived = shared.clock.instant();
    shared.record_clock_sample(id, clock, connection.round_trip());
    if wins_tie_break(shared, connection) {
        return Err(StreamError::busy());
    }
    // This cannot deadlock: if this node holds the lock for its own session, the peer has the
    // lesser id and turns that session away.
    let _running = connection.session.lock().await;
    check_may_start(shared, connection)?;
    let start = connection.pacer().session_start(shared.clock.instant());
    // A node that doubts its clock confirms nobody's. So the responder withholds its time, and the
    // initiator's only counts once that has gone on to the next request.
    if shared.store.clocks().error().is_some() {
        return Err(shared.clock_error());
    }
    send(stream, &Response::Opened(shared.clock.now())).await?;
    let peer_clock = || clock.plus(shared.clock.instant() - arrived);
    let may_agree = shared.await_clocks(peer_clock()).await;
    // Read the request even if the clocks disagree, so that the peer's send succeeds and it sees the
    // reason.
    let asked = receive(stream).await;
    if !may_agree {
        return Err(shared.clock_error());
    }
    let Request::Sums(high_water, sums) = wire::decode(&asked?)? else {
        return Err(StreamError::unexpected());
    };
    let (own, own_sums, began) = snapshot_context(shared, peer_clock()).await?;
    send(stream, &Response::Sums(own.high_water, own_sums.clone())).await?;
    let opened =
        exchange_contexts(shared, id, (own, own_sums), (high_water, sums), stream, Side::Acceptor)
            .await?;
    let mut transfer = Transfer::new(shared, connection, stream, opened, began);
    let (first, last) = answer_requests(shared, connection, &mut transfer).await?;
    transfer.fetch_up_to(Lane::Large).await?;
    transfer.merge_deferred().await?;
    transfer.finish().await?;
    record_completion(shared, connection, start, first, last).await?;
    // This goes last, because the initiator takes it as proof that this node has all its writes.
    transfer.send(Response::Ended(shared.summary())).await
}

/// Answers requests up to the last one. Returns the peer's first and last summaries.
async fn answer_requests(
    shared: &ReplicationShared,
    connection: &PeerConnection,
    transfer: &mut Incoming<'_>,
) -> Result<(StoreSummary, StoreSummary), StreamError> {
    // This is cleared if the session can no longer be complete.
    let mut first = None;
    loop {
        let (request, frame) = transfer.receive().await?;
        match request {
            Request::Begin { summary, .. } => {
                shared.statuses.on_summary(connection.peer().id, summary);
                first = Some(summary);
            }
            Request::Yield => {
                transfer.fetch_up_to(Lane::Medium).await?;
                transfer.send(Response::Stored).await?;
                continue;
            }
            Request::End { .. } => {}
            _ => transfer.take_turn()?,
        }
        let responder = Responder {
            summary: shared.summary(),
            seen: transfer.exchange.theirs(),
            limits: transfer.limits(),
        };
        let step = shared
            .store
            .blocking(move |store| responder.respond(request, &store.sessions()))
            .await?;
        transfer.exchange.check()?;
        let response = match step {
            Step::Send(response) => response,
            Step::Apply(records) => merge_received(shared, transfer, records, Vec::new()).await?,
            Step::ApplyHeaders(headers) => {
                merge_received(shared, transfer, Vec::new(), headers).await?
            }
            Step::Done(last) => return Ok((first.ok_or_else(StreamError::unexpected)?, last)),
        };
        if matches!(response, Response::Paused(_)) {
            first = None;
        }
        drop(frame);
        transfer.send(response).await?;
    }
}

/// Merges the records or headers that the initiator sent, and returns the response.
async fn merge_received(
    shared: &ReplicationShared,
    transfer: &mut Incoming<'_>,
    records: Vec<(Key, Record)>,
    headers: Vec<HeaderOnly>,
) -> Result<Response, StreamError> {
    let count = (records.len() + headers.len()) as u64;
    match transfer.merge_and_track_lacking(records, headers).await {
        Err(StreamError::Paused(why)) => {
            shared.metrics.merges_paused.inc_by(count);
            return Ok(Response::Paused(why.to_string()));
        }
        merged => merged?,
    };
    count_records(shared, "received", count);
    transfer.fetch_if_many().await?;
    Ok(Response::Stored)
}

/// Checks the peer's `clock` and takes a snapshot of the local context. Also returns a position in the
/// feed from before that, since the snapshot cannot explain a later removal.
async fn snapshot_context(
    shared: &ReplicationShared,
    clock: Timestamp,
) -> Result<(ContextSnapshot, Sums, FeedPosition), StreamError> {
    let began = shared.store.feed().position();
    let opened = shared.store.sessions().open(clock).await;
    let Some(own) = opened.map_err(|error| merge_error(&shared.store, error.into()))? else {
        return Err(shared.clock_error());
    };
    let sums = own.context.sums();
    Ok((own, sums, began))
}

/// Reconstructs the peer's context and starts the exchange. Keep the returned permits until it
/// ends.
async fn exchange_contexts(
    shared: &ReplicationShared,
    peer: NodeId,
    (own, own_sums): (ContextSnapshot, Sums),
    (high_water, sums): (Timestamp, Sums),
    stream: &mut Stream,
    side: Side,
) -> Result<(Exchange, Vec<OwnedSemaphorePermit>), StreamError> {
    shared.check_timestamp(high_water)?;
    let mut theirs = own.context.clone();
    let mut permits = Vec::new();
    if sums != own_sums {
        let mut context = own.context.shared(&sums);
        let runs: Vec<_> = own.context.difference(&sums).collect();
        let mut chunks = runs.chunks(RUNS_MAX);
        let mut longest = RUNS_MAX;
        // Both sides see both lengths, so they stop after the same round.
        while longest >= RUNS_MAX {
            let chunk = chunks.next().unwrap_or_default();
            let received = exchange_runs(stream, side, chunk.to_vec()).await?;
            permits.push(try_acquire(&shared.runs, received.len()).ok_or(StreamError::OverBudget)?);
            longest = chunk.len().max(received.len());
            context.extend(received);
        }
        theirs = Arc::new(context);
    }
    Ok((shared.store.sessions().exchange(peer, &own, theirs, high_water).await?, permits))
}

/// Trades one batch of context runs with the peer. The responder sends first, right after its sums,
/// so that this costs no round trip.
async fn exchange_runs(
    stream: &mut Stream,
    side: Side,
    runs: Vec<Run>,
) -> Result<Vec<Run>, StreamError> {
    if side == Side::Acceptor {
        send(stream, &Response::Runs(runs)).await?;
        if let Request::Runs(theirs) = wire::decode(&receive(stream).await?)? {
            return Ok(theirs);
        }
    } else if let Response::Runs(theirs) = check_response(wire::decode(&receive(stream).await?)?)? {
        send(stream, &Request::Runs(runs)).await?;
        return Ok(theirs);
    }
    Err(StreamError::unexpected())
}

/// Sends a request and waits for the response.
async fn call(stream: &mut Stream, request: &Request) -> Result<Response, StreamError> {
    send(stream, request).await?;
    check_response(wire::decode(&receive(stream).await?)?)
}
