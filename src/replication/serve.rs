//! Answers the streams that peers open: merges the records they push, and serves their sessions.
//!
//! Promises to read the next frame only after the records of the last one are durable, so that a
//! peer cannot fill this node's memory. Must not know how frames travel.

use std::time::Duration;

use super::ended::{SessionEnd, StreamError};
use super::opening::{self, SwapRuns};
use super::shared::{SEND_SILENCE_MAX, Shared};
use super::system;
use crate::model::{Dot, Header, Key, Member, Record, Timestamp};
use crate::peer::{Incoming, PeerError, Stream, StreamKind};
use crate::proto::context::Run;
use crate::proto::reconcile::{Reply, Responder, SessionError};
use crate::proto::wire::{
    self, Ask, Push, PushAnswer, Request, Response, SessionAnswer, WireRecord,
};
use crate::store::{Exchange, Store};

/// How long a stream may be silent. The driver of a session sends its next request immediately, a
/// push stream a report every few seconds.
const SILENCE_MAX: Duration = Duration::from_secs(60);

const RECEIVED: [(&str, &str); 1] = [("direction", "received")];

/// Serves one stream to its end, and tells the peer why a session failed.
pub(super) async fn serve(shared: Shared, incoming: Incoming) {
    let Incoming { from, kind, mut stream } = incoming;
    let result = match kind {
        StreamKind::Push => merge_pushes(&shared, &from, &mut stream).await,
        StreamKind::System => system::answer(&shared, &mut stream).await,
        StreamKind::Session => {
            let result = serve_session(&shared, &from, &mut stream).await;
            let outcome = match result {
                Err(StreamError::Ended) => SessionEnd::Busy,
                _ => SessionEnd::from(&result),
            };
            let labels = [("side", "serve"), ("outcome", outcome.label())];
            shared.metrics.sync_sessions.get_or_create(&labels).inc();
            result
        }
    };
    if let Err(error) = &result
        && let Some(stop) = error.stop()
    {
        // a session of its own makes this node show and log it, too
        shared.session_due(from.id);
        return end_with(&mut stream, &SessionAnswer::Refused(stop)).await;
    }
    match result {
        // the initiator ends a session early when it has to wait for its turn
        Ok(()) | Err(StreamError::Ended) => {}
        Err(StreamError::Peer(PeerError::Unreachable(why))) => {
            tracing::debug!(peer = %from.name, why, "a stream ended");
        }
        Err(StreamError::Refused(why)) => {
            // the log tells it once, where the members are followed
            shared.metrics.peer_refused.get_or_create(&[("reason", "name")]).inc();
            if kind == StreamKind::Session {
                fail(&mut stream, why).await;
            }
        }
        Err(error) => {
            // `peer::framing` has already counted truncated and oversized frames
            if matches!(
                error,
                StreamError::Malformed(_) | StreamError::Session(SessionError::Malformed(_))
            ) {
                shared.metrics.peer_refused.get_or_create(&[("reason", "malformed")]).inc();
            }
            tracing::warn!(peer = %from.name, %error, "ended a stream of this peer");
            if kind == StreamKind::Session {
                fail(&mut stream, error.to_string()).await;
            }
        }
    }
}

/// Tells the peer why its session ends. Best effort: it may be gone already.
async fn fail(stream: &mut Stream, why: String) {
    end_with(stream, &SessionAnswer::Compared(Response::Failed(why))).await;
}

async fn end_with(stream: &mut Stream, answer: &SessionAnswer) {
    let _ = send(stream, answer).await;
    let _ = stream.finish().await;
}

/// Fails when another member of the peer's name came first.
fn check_name(shared: &Shared, from: &Member) -> Result<(), StreamError> {
    shared.refuses(from).map_or(Ok(()), |why| Err(StreamError::Refused(why)))
}

/// Merges the records that a peer pushes, frame by frame.
async fn merge_pushes(
    shared: &Shared,
    from: &Member,
    stream: &mut Stream,
) -> Result<(), StreamError> {
    while let Some(frame) = stream.receive_within(SILENCE_MAX).await? {
        check_name(shared, from)?;
        match wire::decode(&frame)? {
            Push::Records { now, whole, touched, replaced } => {
                let taken = take_pushed(shared, from, now, whole, touched, replaced).await?;
                let answer = if taken { PushAnswer::Durable } else { PushAnswer::NotTaken };
                stream.send_within(&wire::encode(&answer), SEND_SILENCE_MAX).await?;
            }
            Push::Report(report) => shared.status.reported(from.id, report, &shared.clock),
        }
    }
    Ok(())
}

/// Merges records that a peer pushed when its clock showed `now`. Returns whether all were taken.
async fn take_pushed(
    shared: &Shared,
    from: &Member,
    now: Timestamp,
    whole: Vec<WireRecord>,
    touched: Vec<(Key, Header)>,
    replaced: Vec<Dot>,
) -> Result<bool, StreamError> {
    let count = (whole.len() + touched.len()) as u64;
    shared.metrics.push_records.get_or_create(&RECEIVED).inc_by(count);
    let is_taken = if shared.store.agrees_with(now) {
        touched.iter().try_for_each(|(_, header)| wire::check_time(header.version.timestamp))?;
        match shared.store.apply_pushed(checked(shared, whole).await?, touched, replaced).await {
            Ok(applied) => applied.lacking.is_empty(),
            Err(_) if shared.store.merge_pause().is_some() => {
                // a session brings them once there is room; the stream stays open for its reports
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

/// Checks the hashes of all values, on a thread that may block.
async fn checked(
    shared: &Shared,
    records: Vec<WireRecord>,
) -> Result<Vec<(Key, Record)>, wire::WireError> {
    let check = move |_: &Store| records.into_iter().map(WireRecord::checked).collect();
    shared.store.blocking(check).await
}

async fn serve_session(
    shared: &Shared,
    from: &Member,
    stream: &mut Stream,
) -> Result<(), StreamError> {
    let Ask::Open(clock) = receive(stream).await? else { return Err(StreamError::out_of_turn()) };
    check_name(shared, from)?;
    let began = shared.clock.instant().into_std();
    send(stream, &SessionAnswer::Opened(shared.clock.now())).await?;
    let opened = opening::open(shared, clock).await;
    // read before failing, so that the peer can send its message and then learns why
    let asked = receive(stream).await;
    let (own, own_sums) = opened?;
    let Ask::Sums(high, sums) = asked? else { return Err(StreamError::out_of_turn()) };
    send(stream, &SessionAnswer::Sums(own.high, own_sums.clone())).await?;
    let (mut exchange, _room) =
        opening::exchange(shared, from.id, (own, own_sums), (high, sums), stream).await?;
    // the peer's first report, for as long as the session can still become whole
    let mut first = None;
    let last = loop {
        let Ask::Compare(request) = receive(stream).await? else {
            return Err(StreamError::out_of_turn());
        };
        check_name(shared, from)?;
        match request {
            Request::Begin { report, .. } => {
                shared.status.reported(from.id, report, &shared.clock);
                first = Some(report);
            }
            Request::End { report } => break report,
            _ => {}
        }
        let response = respond(shared, &mut exchange, request).await?;
        if matches!(response, Response::Busy | Response::Paused(_)) {
            first = None;
        }
        send(stream, &SessionAnswer::Compared(response)).await?;
    };
    let first = first.ok_or_else(StreamError::out_of_turn)?;
    exchange.finish().await?;
    shared.status.finished(from.id, last, began, &shared.clock);
    if !first.syncing {
        shared.serve().await?;
    }
    send(stream, &SessionAnswer::Compared(Response::Ended(shared.report()))).await?;
    // the initiator closes the stream
    stream.receive_within(SILENCE_MAX).await?;
    Ok(())
}

async fn respond(
    shared: &Shared,
    exchange: &mut Exchange,
    request: Request,
) -> Result<Response, StreamError> {
    let responder =
        Responder { report: shared.report(), busy: shared.intake.is_busy(), limits: shared.limits };
    let answer = move |store: &Store| responder.respond(request, store);
    let (records, outlines, is_offer) = match shared.store.blocking(answer).await? {
        Reply::Answer(response) => return Ok(response),
        Reply::Apply(records) => (records, Vec::new(), false),
        Reply::ApplyOutlines(outlines) => (Vec::new(), outlines, true),
    };
    let count = (records.len() + outlines.len()) as u64;
    let lacking = match exchange.apply(records, outlines).await.map_err(|e| shared.merge_error(e)) {
        Err(StreamError::Paused(why)) => {
            shared.metrics.merges_paused.inc_by(count);
            return Ok(Response::Paused(why.to_string()));
        }
        merged => merged?.lacking,
    };
    let taken = count.saturating_sub(lacking.len() as u64);
    shared.metrics.sync_records.get_or_create(&RECEIVED).inc_by(taken);
    Ok(if is_offer { Response::Accepted { lacking } } else { Response::Taken })
}

impl SwapRuns for Stream {
    async fn swap(&mut self, runs: Vec<Run>) -> Result<Vec<Run>, StreamError> {
        let Ask::Runs(theirs) = receive(self).await? else {
            return Err(StreamError::out_of_turn());
        };
        send(self, &SessionAnswer::Runs(runs)).await?;
        Ok(theirs)
    }
}

async fn receive(stream: &mut Stream) -> Result<Ask, StreamError> {
    Ok(wire::decode(&stream.receive_within(SILENCE_MAX).await?.ok_or(StreamError::Ended)?)?)
}

async fn send(stream: &mut Stream, answer: &SessionAnswer) -> Result<(), StreamError> {
    Ok(stream.send_within(&wire::encode(answer), SEND_SILENCE_MAX).await?)
}
