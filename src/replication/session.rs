//! Runs either side of a session over a stream.
//!
//! The two sides compare clocks, exchange contexts, and then reconcile their records. Each side
//! unites the contexts only if the session was whole. The initiator reads at most one frame ahead
//! of what is durable, and the responder never reads ahead.

use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;

use super::shared::{Shared, Turn};
use super::stream::{RESPONSE_TIMEOUT, SILENCE_MAX, SessionEnd, StreamError, receive, send};
use crate::model::member::{Report, SyncReport};
use crate::model::{Key, Member, NodeId, Record, Timestamp};
use crate::peer::{Link, Stream, StreamKind, printable};
use crate::proto::context::{Run, Sums};
use crate::proto::reconcile::{Initiator, Responder, SessionError, SessionLimits, Step};
use crate::proto::secret::Side;
use crate::proto::wire::{self, Outline, RUNS_MAX, Request, Response, Stop};
use crate::store::{Exchange, Opening, Store};

/// Initiates a session with the peer `id`. Returns a report even if the session fails.
pub(super) async fn pull(
    shared: Shared,
    link: Arc<dyn Link>,
    id: NodeId,
) -> (SyncReport, SessionEnd) {
    let began = shared.clock.instant();
    let fresh = || Attempt::new(shared.limits);
    let mut attempt = fresh();
    let mut result = attempt.run(&shared, link.as_ref(), id).await;
    if matches!(result, Err(StreamError::NotMyTurn)) {
        // The session ahead of us will resolve most differences, so start over when it finishes.
        // Close the stream now to release the peer.
        attempt.stream = None;
        let turn = shared.take_turn().await;
        attempt = Attempt { turn: Some(turn), ..fresh() };
        result = attempt.run(&shared, link.as_ref(), id).await;
    }
    let end = SessionEnd::from(&result);
    let labels = [("side", "pull"), ("outcome", end.label())];
    shared.metrics.sync_sessions.get_or_create(&labels).inc();
    let tally = attempt.initiator.tally();
    shared.metrics.sync_rounds.inc_by(tally.rounds);
    let count = |direction, records| {
        let counter = shared.metrics.sync_records.get_or_create(&[("direction", direction)]);
        counter.inc_by(records);
    };
    count("sent", tally.records_sent);
    count("received", tally.records_received);
    if let Err(error) = &result
        && error.is_malformed()
    {
        shared.metrics.peer_refused.get_or_create(&[("reason", "malformed")]).inc();
        tracing::warn!(peer = %id, %error, "ended a session with this peer");
    } else if let Err(error) = &result {
        tracing::debug!(peer = %id, %error, "a session ended early; another one will follow");
    }
    let report = SyncReport {
        id,
        rounds: tally.rounds,
        bytes_sent: attempt.stream.as_ref().map_or(0, Stream::bytes_sent),
        bytes_received: attempt.stream.as_ref().map_or(0, Stream::bytes_received),
        records_sent: tally.records_sent,
        records_received: tally.records_received,
        duration_ms: u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX),
        error: result.err().map(|error| error.to_string()),
    };
    (report, end)
}

/// The initiator's state for one attempt at a session.
struct Attempt {
    initiator: Initiator,
    stream: Option<Stream>,
    turn: Option<Turn>,
}

impl Attempt {
    fn new(limits: SessionLimits) -> Self {
        Self { initiator: Initiator::new(limits, Arc::default()), stream: None, turn: None }
    }

    async fn run(
        &mut self,
        shared: &Shared,
        link: &dyn Link,
        id: NodeId,
    ) -> Result<(), StreamError> {
        let stream = self.stream.insert(link.open(StreamKind::Session).await?);
        let began = shared.clock.instant().into_std();
        let Response::Opened(clock) = call(stream, &Request::Open(shared.clock.now())).await?
        else {
            return Err(StreamError::unexpected());
        };
        shared.compared_clocks(id, clock, began);
        // We could store little of what we received. Sessions that peers start still fetch our
        // records and deliver their deletes, which is why we need the peer's clock regardless.
        if let Some(why) = shared.store.merge_pause() {
            return Err(StreamError::Paused(why));
        }
        let (own, own_sums) = open(shared, clock).await?;
        let Response::Sums(high, sums) =
            call(stream, &Request::Sums(own.high, own_sums.clone())).await?
        else {
            return Err(StreamError::unexpected());
        };
        let (mut exchange, _room) =
            exchange(shared, id, (own, own_sums), (high, sums), stream, Side::Dialer).await?;
        shared.metrics.sync_context_bytes.inc_by(stream.bytes_sent() + stream.bytes_received());
        self.initiator = Initiator::new(shared.limits, exchange.theirs());
        let report = self.compare(shared, id, &mut exchange).await?;
        exchange.finish(report.removed).await?;
        shared.finished(id, report, began);
        if self.initiator.peer().is_some_and(|first| !first.syncing) {
            shared.serve().await?;
        }
        self.stream()?.finish().await?;
        Ok(())
    }

    /// Compares records and exchanges those that differ. Returns the peer's last report.
    async fn compare(
        &mut self,
        shared: &Shared,
        id: NodeId,
        exchange: &mut Exchange,
    ) -> Result<Report, StreamError> {
        loop {
            let report = Report { removed: exchange.removed(), ..shared.report() };
            let step = self.on_store(shared, move |initiator, store| initiator.poll(store, report));
            let step = step.await?;
            exchange.check()?;
            match step {
                Step::Apply(records) => {
                    self.merge(shared, exchange, records, Vec::new()).await?;
                }
                Step::ApplyOutlines(outlines) => {
                    self.merge(shared, exchange, Vec::new(), outlines).await?;
                }
                // With `End`, the peer would treat the session as whole. `finish` returns the error.
                Step::Send(Request::End { .. }) if shared.store.damage().is_some() => {
                    return Ok(Report::default());
                }
                Step::Send(request) => {
                    let first = self.initiator.peer().is_none();
                    let response = call(self.stream()?, &request).await?;
                    self.handle(shared, response).await?;
                    if let (true, Some(report)) = (first, self.initiator.peer()) {
                        shared.reported(id, report);
                    }
                }
                Step::Done(report) => return Ok(report),
            }
            if self.initiator.differs() && self.turn.is_none() {
                self.turn = Some(shared.try_take_turn().ok_or(StreamError::NotMyTurn)?);
            }
            if let Some(turn) = &self.turn {
                turn.note_received(self.initiator.tally().records_received);
            }
        }
    }

    /// Merges a batch while fetching the next one.
    async fn merge(
        &mut self,
        shared: &Shared,
        exchange: &mut Exchange,
        records: Vec<(Key, Record)>,
        outlines: Vec<Outline>,
    ) -> Result<(), StreamError> {
        shared.check_time(latest(&records, &outlines))?;
        let ahead = self.initiator.ask_ahead();
        let next = async {
            let Some(request) = ahead else { return Ok(None) };
            call(self.stream()?, &request).await.map(Some)
        };
        let merging = async {
            exchange.apply(records, outlines).await.map_err(|error| shared.merge_error(error))
        };
        let (applied, response) = tokio::try_join!(merging, next)?;
        if let Some(response) = response {
            self.handle(shared, response).await?;
        }
        // Push these last so that they run first and don't accumulate.
        self.initiator.tell_absent(&applied.absent);
        self.initiator.lack(applied.lacking);
        Ok(())
    }

    async fn handle(&mut self, shared: &Shared, response: Response) -> Result<(), StreamError> {
        Ok(self.on_store(shared, |initiator, store| initiator.handle(store, response)).await?)
    }

    /// Runs `work` on a blocking thread, lending it the initiator.
    async fn on_store<T: Send + 'static>(
        &mut self,
        shared: &Shared,
        work: impl FnOnce(&mut Initiator, &Store) -> T + Send + 'static,
    ) -> T {
        let mut lent =
            std::mem::replace(&mut self.initiator, Initiator::new(shared.limits, Arc::default()));
        let work = move |store: &Store| {
            let result = work(&mut lent, store);
            (lent, result)
        };
        let (back, result) = shared.store.blocking(work).await;
        self.initiator = back;
        result
    }

    fn stream(&mut self) -> Result<&mut Stream, StreamError> {
        self.stream.as_mut().ok_or(StreamError::Ended)
    }
}

/// Runs the responder side of a session.
pub(super) async fn respond(
    shared: &Shared,
    from: &Member,
    stream: &mut Stream,
) -> Result<(), StreamError> {
    let Request::Open(clock) = wire::decode(&receive(stream, SILENCE_MAX).await?)? else {
        return Err(StreamError::unexpected());
    };
    shared.check_name(from)?;
    let began = shared.clock.instant().into_std();
    send(stream, &Response::Opened(shared.clock.now())).await?;
    let opened = open(shared, clock).await;
    // Read the request even if opening failed, so that the peer's send succeeds and it sees the
    // reason.
    let asked = receive(stream, SILENCE_MAX).await.and_then(|frame| Ok(wire::decode(&frame)?));
    let (own, own_sums) = opened?;
    let Request::Sums(high, sums) = asked? else { return Err(StreamError::unexpected()) };
    send(stream, &Response::Sums(own.high, own_sums.clone())).await?;
    let (mut exchange, _room) =
        exchange(shared, from.id, (own, own_sums), (high, sums), stream, Side::Acceptor).await?;
    // The peer's initial report is cleared if the session can no longer be whole.
    let mut first = None;
    let last = loop {
        // Keep the frame, and with it its share of the memory budget, until the request is served.
        let frame = receive(stream, SILENCE_MAX).await?;
        let request = wire::decode(&frame)?;
        shared.check_name(from)?;
        if let Request::Begin { report, .. } = request {
            shared.reported(from.id, report);
            first = Some(report);
        }
        let (report, busy) = (shared.report(), shared.is_busy());
        let responder = Responder { report, busy, limits: shared.limits };
        let reply = shared.store.blocking(move |store| responder.respond(request, store)).await?;
        exchange.check()?;
        // During the initial sync, both sides may have started a session at the same moment. This
        // node's own is fetching the same records, and does it faster.
        let is_redundant =
            busy && report.syncing && first.is_some_and(|peer: Report| !peer.syncing);
        let response = match reply {
            Step::Apply(_) if is_redundant => Response::Busy,
            Step::Send(response) => response,
            Step::Apply(records) => accept(shared, &mut exchange, records, Vec::new()).await?,
            Step::ApplyOutlines(outlines) => {
                accept(shared, &mut exchange, Vec::new(), outlines).await?
            }
            Step::Done(report) => break report,
        };
        if matches!(response, Response::Busy | Response::Paused(_)) {
            first = None;
        }
        drop(frame);
        send(stream, &response).await?;
    };
    let first = first.ok_or_else(StreamError::unexpected)?;
    exchange.finish(last.removed).await?;
    shared.finished(from.id, last, began);
    if !first.syncing {
        shared.serve().await?;
    }
    let report = Report { removed: exchange.removed(), ..shared.report() };
    send(stream, &Response::Ended(report)).await?;
    // Wait for the initiator to close the stream.
    stream.receive_within(SILENCE_MAX).await?;
    Ok(())
}

/// Merges the records or outlines that the initiator sent, and returns the response.
async fn accept(
    shared: &Shared,
    exchange: &mut Exchange,
    records: Vec<(Key, Record)>,
    outlines: Vec<Outline>,
) -> Result<Response, StreamError> {
    shared.check_time(latest(&records, &outlines))?;
    let (count, is_offer) = ((records.len() + outlines.len()) as u64, !outlines.is_empty());
    let lacking = match exchange.apply(records, outlines).await.map_err(|e| shared.merge_error(e)) {
        Err(StreamError::Paused(why)) => {
            shared.metrics.merges_paused.inc_by(count);
            return Ok(Response::Paused(why.to_string()));
        }
        merged => merged?.lacking,
    };
    let taken = count.saturating_sub(lacking.len() as u64);
    shared.metrics.sync_records.get_or_create(&[("direction", "received")]).inc_by(taken);
    Ok(if is_offer { Response::Accepted { lacking } } else { Response::Taken })
}

fn latest(records: &[(Key, Record)], outlines: &[Outline]) -> Timestamp {
    let whole = records.iter().map(|(_, record)| &record.header);
    let headers = outlines.iter().flat_map(|(_, header)| header);
    whole.chain(headers).map(|header| header.version.timestamp).max().unwrap_or_default()
}

/// Checks the peer's `clock` and takes a snapshot of the local context.
async fn open(shared: &Shared, clock: Timestamp) -> Result<(Opening, Sums), StreamError> {
    let read_at = shared.clock.instant();
    shared.await_clocks().await;
    let opened = shared.store.open_session(clock.plus(shared.clock.instant() - read_at)).await;
    let Some(own) = opened.map_err(|error| shared.merge_error(error.into()))? else {
        // If several clocks were corrected at once, only old readings outnumber this one.
        if shared.store.clock_error().is_some() {
            shared.recheck_clocks();
        }
        return Err(StreamError::Clocks);
    };
    let sums = own.context.sums();
    Ok((own, sums))
}

/// Reconstructs the peer's context and starts the exchange. Keep the returned permits until it
/// ends.
async fn exchange(
    shared: &Shared,
    peer: NodeId,
    (own, own_sums): (Opening, Sums),
    (high, sums): (Timestamp, Sums),
    stream: &mut Stream,
    side: Side,
) -> Result<(Exchange, Vec<OwnedSemaphorePermit>), StreamError> {
    shared.check_time(high)?;
    let (mut theirs, mut room) = (own.context.clone(), Vec::new());
    if sums != own_sums {
        let mut context = own.context.shared(&sums);
        let runs: Vec<_> = own.context.difference(&sums).collect();
        let mut pieces = runs.chunks(RUNS_MAX);
        let mut longest = RUNS_MAX;
        while longest >= RUNS_MAX {
            let piece = pieces.next().unwrap_or_default();
            let received = swap_runs(stream, side, piece.to_vec()).await?;
            room.push(shared.reserve_runs(received.len()).ok_or(StreamError::NoRoom)?);
            longest = piece.len().max(received.len());
            context.extend(received);
        }
        theirs = Arc::new(context);
    }
    Ok((shared.store.exchange(peer, &own, theirs, high).await?, room))
}

/// Trades one batch of context runs with the peer. The dialer is the initiator and sends first.
async fn swap_runs(
    stream: &mut Stream,
    side: Side,
    runs: Vec<Run>,
) -> Result<Vec<Run>, StreamError> {
    if side == Side::Dialer {
        if let Response::Runs(theirs) = call(stream, &Request::Runs(runs)).await? {
            return Ok(theirs);
        }
    } else if let Request::Runs(theirs) = wire::decode(&receive(stream, SILENCE_MAX).await?)? {
        send(stream, &Response::Runs(runs)).await?;
        return Ok(theirs);
    }
    Err(StreamError::unexpected())
}

/// Sends a request and waits for the response. Sanitizes any text from the peer.
async fn call(stream: &mut Stream, request: &Request) -> Result<Response, StreamError> {
    send(stream, request).await?;
    match wire::decode(&receive(stream, RESPONSE_TIMEOUT).await?)? {
        Response::Failed(why) => Err(SessionError::Peer(printable(&why)).into()),
        Response::Paused(why) => Ok(Response::Paused(printable(&why))),
        Response::Busy => Err(SessionError::Busy.into()),
        Response::Refused(Stop::Clocks) => Err(StreamError::Clocks),
        Response::Refused(Stop::LetGo) => Err(StreamError::PeerGuards),
        Response::Refused(Stop::Damaged) => Err(StreamError::PeerDamaged),
        response => Ok(response),
    }
}
