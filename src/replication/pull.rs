//! Drives one reconcile session, over a new stream.
//!
//! Promises that at most one more answer comes while the records of the last one are not durable.
//! Must not know when sessions are due or how frames travel.

use std::sync::Arc;
use std::time::Duration;

use super::ended::{SessionEnd, StreamError};
use super::intake::Turn;
use super::opening::{self, SwapRuns};
use super::shared::{SEND_SILENCE_MAX, Shared};
use crate::model::member::{Report, SyncReport};
use crate::model::{Key, NodeId, Record};
use crate::peer::{Link, Stream, StreamKind, printable};
use crate::proto::context::Run;
use crate::proto::reconcile::{Initiator, SessionError, SessionLimits, Step};
use crate::proto::wire::{self, Ask, Outline, Response, SessionAnswer, Stop};
use crate::store::{Exchange, ReadError, Store};

/// How long a peer may be silent before it answers. It may have to merge a frame of records.
const ANSWER_WAIT: Duration = Duration::from_secs(30);

/// Runs one session with the peer `id`. Returns its report, also when it failed.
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
        // a new session, because the one before us brings most of the difference; the stream is
        // closed meanwhile, so that the peer need not wait
        attempt.stream = None;
        let turn = shared.intake.take().await;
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
    if let Err(
        error @ (StreamError::Malformed(_) | StreamError::Session(SessionError::Malformed(_))),
    ) = &result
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

/// One attempt at a session: the machine, its stream once open, and the turn once taken.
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
        // what it would receive it could not merge; what it has, its peers fetch themselves
        check_merges(shared)?;
        self.stream = Some(link.open(StreamKind::Session).await?);
        let (before, began) = (shared.clock.now(), shared.clock.instant().into_std());
        self.send(&Ask::Open(before)).await?;
        let SessionAnswer::Opened(clock) = self.receive().await? else {
            return Err(StreamError::out_of_turn());
        };
        shared.status.compared_clocks(id, clock, before, shared.clock.now());
        let (own, own_sums) = opening::open(shared, clock).await?;
        self.send(&Ask::Sums(own.high, own_sums.clone())).await?;
        let SessionAnswer::Sums(high, sums) = self.receive().await? else {
            return Err(StreamError::out_of_turn());
        };
        let (mut exchange, _room) =
            opening::exchange(shared, id, (own, own_sums), (high, sums), self).await?;
        let stream = self.stream()?;
        shared.metrics.sync_context_bytes.inc_by(stream.bytes_sent() + stream.bytes_received());
        self.initiator = Initiator::new(shared.limits, exchange.theirs());
        let report = self.compare(shared, id, &mut exchange).await?;
        exchange.finish().await?;
        shared.status.finished(id, report, began, &shared.clock);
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
            match step(shared, &mut self.initiator).await? {
                Step::Apply(records) => {
                    self.merge(shared, exchange, records, Vec::new()).await?;
                }
                Step::ApplyOutlines(outlines) => {
                    self.merge(shared, exchange, Vec::new(), outlines).await?;
                }
                Step::Send(request) => {
                    let first = self.initiator.peer().is_none();
                    self.send(&Ask::Compare(request)).await?;
                    let response = self.compared().await?;
                    handle(shared, &mut self.initiator, response).await?;
                    if let (true, Some(report)) = (first, self.initiator.peer()) {
                        shared.status.reported(id, report, &shared.clock);
                    }
                }
                Step::Done(report) => return Ok(report),
            }
            if self.initiator.differs() && self.turn.is_none() {
                self.turn = Some(shared.intake.try_take().ok_or(StreamError::NotMyTurn)?);
            }
            if let Some(turn) = &self.turn {
                turn.has_brought(self.initiator.tally().records_received);
            }
        }
    }

    /// Merges what the peer gave, while the peer reads what this node wants next.
    async fn merge(
        &mut self,
        shared: &Shared,
        exchange: &mut Exchange,
        records: Vec<(Key, Record)>,
        outlines: Vec<Outline>,
    ) -> Result<(), StreamError> {
        let ahead = self.initiator.ask_ahead();
        let next = async {
            let Some(request) = ahead else { return Ok(None) };
            self.send(&Ask::Compare(request)).await?;
            self.compared().await.map(Some)
        };
        let merging = async {
            exchange.apply(records, outlines).await.map_err(|error| shared.merge_error(error))
        };
        let (applied, response) = tokio::try_join!(merging, next)?;
        if let Some(response) = response {
            handle(shared, &mut self.initiator, response).await?;
        }
        // last, so that these tasks come first and do not pile up
        self.initiator.tell_absent(&applied.absent);
        self.initiator.lack(applied.lacking);
        Ok(())
    }

    fn stream(&mut self) -> Result<&mut Stream, StreamError> {
        self.stream.as_mut().ok_or(StreamError::Ended)
    }

    async fn send(&mut self, ask: &Ask) -> Result<(), StreamError> {
        self.stream()?.send_within(&wire::encode(ask), SEND_SILENCE_MAX).await?;
        Ok(())
    }

    /// The answer to a request of the comparison.
    async fn compared(&mut self) -> Result<Response, StreamError> {
        let SessionAnswer::Compared(response) = self.receive().await? else {
            return Err(StreamError::out_of_turn());
        };
        Ok(response)
    }

    async fn receive(&mut self) -> Result<SessionAnswer, StreamError> {
        let frame = self.stream()?.receive_within(ANSWER_WAIT).await?;
        match wire::decode(&frame.ok_or(StreamError::Ended)?)? {
            SessionAnswer::Compared(Response::Failed(why)) => {
                Err(SessionError::Peer(printable(&why)).into())
            }
            SessionAnswer::Compared(Response::Paused(why)) => {
                Ok(SessionAnswer::Compared(Response::Paused(printable(&why))))
            }
            SessionAnswer::Compared(Response::Busy) => Err(SessionError::Busy.into()),
            SessionAnswer::Refused(Stop::Clocks) => Err(StreamError::Clocks),
            SessionAnswer::Refused(Stop::LetGo) => Err(StreamError::PeerGuards),
            answer => Ok(answer),
        }
    }
}

impl SwapRuns for Attempt {
    async fn swap(&mut self, runs: Vec<Run>) -> Result<Vec<Run>, StreamError> {
        self.send(&Ask::Runs(runs)).await?;
        let SessionAnswer::Runs(theirs) = self.receive().await? else {
            return Err(StreamError::out_of_turn());
        };
        Ok(theirs)
    }
}

/// Fails while this node merges nothing.
fn check_merges(shared: &Shared) -> Result<(), StreamError> {
    shared.store.merge_pause().map_or(Ok(()), |why| Err(StreamError::Paused(why)))
}

/// Polls the machine, on a thread that may block because the machine reads the store.
async fn step(shared: &Shared, initiator: &mut Initiator) -> Result<Step, SessionError<ReadError>> {
    let report = shared.report();
    on_store(shared, initiator, move |initiator, store| initiator.poll(store, report)).await
}

/// Hands the peer's response to the machine, on a thread that may block.
async fn handle(
    shared: &Shared,
    initiator: &mut Initiator,
    response: wire::Response,
) -> Result<(), SessionError<ReadError>> {
    on_store(shared, initiator, move |initiator, store| initiator.handle(store, response)).await
}

/// Runs `work` on a thread that may block, and moves the machine there and back.
async fn on_store<T: Send + 'static>(
    shared: &Shared,
    initiator: &mut Initiator,
    work: impl FnOnce(&mut Initiator, &Store) -> T + Send + 'static,
) -> T {
    let mut lent = std::mem::replace(initiator, Initiator::new(shared.limits, Arc::default()));
    let work = move |store: &Store| {
        let result = work(&mut lent, store);
        (lent, result)
    };
    let (back, result) = shared.store.blocking(work).await;
    *initiator = back;
    result
}
