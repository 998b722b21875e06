//! Timeouts, message helpers and errors for replication streams.

use bytes::Bytes;
use serde::Serialize;

use super::timing::ANSWER_WAIT;
use crate::peer::{PeerError, Stream, printable};
use crate::quorum::ChannelError;
use kvs_core::model::{Key, Record, Timestamp};
use kvs_core::proto::reconcile::SessionError;
use kvs_core::proto::wire::{self, Response, WireError, WireRecord};
use kvs_store::{ExchangeError, StorageError, StorageFault, Store, WriteError};

/// The most bytes that a task hashes itself.
const HASHED_INLINE_MAX: usize = 512 << 10;

pub(super) async fn send(stream: &mut Stream, message: &impl Serialize) -> Result<(), PeerError> {
    let frame = wire::encode(message);
    stream.send_within(&frame, ANSWER_WAIT + stream.sending_time(frame.len())).await
}

/// Receives a frame that the peer owes, treating the end of the stream as an error. Cancel-safe.
pub(super) async fn receive(stream: &mut Stream) -> Result<Bytes, StreamError> {
    stream.receive_within(ANSWER_WAIT + stream.sending_time(0)).await?.ok_or(StreamError::Ended)
}

/// Turns a response that ends the session into an error, and sanitizes any text from the peer.
pub(super) fn check_response(response: Response) -> Result<Response, StreamError> {
    match response {
        Response::Failed(why) => Err(SessionError::Peer(printable(&why)).into()),
        Response::Paused(why) => Ok(Response::Paused(printable(&why))),
        Response::Busy => Err(SessionError::Busy.into()),
        Response::WrongClock => Err(StreamError::Clocks),
        response => Ok(response),
    }
}

/// Verifies that the values of a peer's records match their headers.
pub(super) async fn check_values(
    store: &Store,
    records: Vec<WireRecord>,
) -> Result<Vec<(Key, Record)>, WireError> {
    // Hashing large values would block the runtime.
    let is_large = records.iter().map(WireRecord::size).sum::<usize>() > HASHED_INLINE_MAX;
    let check = |_: &Store| records.into_iter().map(WireRecord::checked).collect();
    if is_large { store.blocking(check).await } else { check(store) }
}

/// Converts a merge error. While the disk is full, that is reported as the cause.
pub(super) fn merge_error(store: &Store, error: ExchangeError) -> StreamError {
    store.disk().merge_pause_reason().map_or(error.into(), StreamError::Paused)
}

/// The reason a stream ended early. Records that were already merged are kept.
#[derive(Debug, thiserror::Error)]
pub(super) enum StreamError {
    #[error(transparent)]
    Peer(#[from] PeerError),
    #[error(transparent)]
    Session(#[from] SessionError<StorageError>),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error("malformed: {0}")]
    Malformed(#[from] WireError),
    #[error("malformed: timestamp {} is out of range", .0.rfc3339())]
    OutOfRange(Timestamp),
    #[error("the peer closed the stream")]
    Ended,
    #[error("this node is not accepting records: {0}")]
    Paused(StorageFault),
    #[error("{0}")]
    OtherQuorum(String),
    #[error(transparent)]
    Exchange(#[from] ExchangeError),
    #[error(
        "the two clocks differ by more than sync.clock_drift_max, or one shows an impossible date \
         or disagrees with most other nodes; syncing is suspended until the clock is corrected \
         (check NTP)"
    )]
    Clocks,
    #[error("the memory budget for peer contexts is exhausted")]
    OverBudget,
}

impl From<ChannelError> for StreamError {
    fn from(error: ChannelError) -> Self {
        match error {
            ChannelError::Peer(error) => error.into(),
            ChannelError::Malformed(error) => error.into(),
            ChannelError::Write(error) => error.into(),
        }
    }
}

impl StreamError {
    pub(super) fn unexpected() -> Self {
        Self::Session(SessionError::unexpected())
    }

    pub(super) fn busy() -> Self {
        Self::Session(SessionError::Busy)
    }

    pub(super) fn is_malformed(&self) -> bool {
        matches!(
            self,
            Self::Malformed(_) | Self::OutOfRange(_) | Self::Session(SessionError::Malformed(_))
        )
    }
}
