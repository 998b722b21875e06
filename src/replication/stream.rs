//! Timeouts, message helpers and errors for replication streams.

use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;

use crate::model::Timestamp;
use crate::peer::{PeerError, Stream, printable};
use crate::proto::reconcile::SessionError;
use crate::proto::wire::{self, Response};
use crate::quorum::ChannelError;
use crate::store::{ExchangeError, Obstacle, StorageError, WriteError};

/// How long a send may make no progress before the stream is dropped.
const SEND_SILENCE_MAX: Duration = Duration::from_secs(30);
/// How long to wait for the peer's next message. It may have to merge a frame of records first.
const SILENCE_MAX: Duration = Duration::from_secs(30);

pub(super) async fn send(stream: &mut Stream, message: &impl Serialize) -> Result<(), PeerError> {
    let frame = wire::encode(message);
    stream.send_within(&frame, SEND_SILENCE_MAX + stream.sending_time(frame.len())).await
}

/// Receives a frame that the peer owes, treating the end of the stream as an error. Cancel-safe.
pub(super) async fn receive(stream: &mut Stream) -> Result<Bytes, StreamError> {
    stream.receive_within(SILENCE_MAX + stream.sending_time(0)).await?.ok_or(StreamError::Ended)
}

/// Turns a response that ends the session into an error, and sanitizes any text from the peer.
pub(super) fn screen(response: Response) -> Result<Response, StreamError> {
    match response {
        Response::Failed(why) => Err(SessionError::Peer(printable(&why)).into()),
        Response::Paused(why) => Ok(Response::Paused(printable(&why))),
        Response::Busy => Err(SessionError::Busy.into()),
        Response::WrongClock => Err(StreamError::Clocks),
        response => Ok(response),
    }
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
    Malformed(#[from] wire::WireError),
    #[error("malformed: timestamp {} is out of range", .0.rfc3339())]
    OutOfRange(Timestamp),
    #[error("the peer closed the stream")]
    Ended,
    #[error("this node is not accepting records: {0}")]
    Paused(Obstacle),
    #[error("{0}")]
    Refused(String),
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
    NoRoom,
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

/// How a session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SessionEnd {
    /// The session compared every key.
    Done,
    /// Another session has to finish first.
    Busy,
    /// One side is low on disk space. Syncing resumes automatically.
    Paused,
    /// Syncing is blocked until a clock is corrected.
    WrongClock,
    /// The session failed, or the peer violated the protocol.
    Failed,
}

impl SessionEnd {
    /// The `outcome` label of `sync_sessions`.
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Busy => "busy",
            Self::Paused | Self::WrongClock => "paused",
            Self::Failed => "failed",
        }
    }
}

impl From<&Result<(), StreamError>> for SessionEnd {
    fn from(result: &Result<(), StreamError>) -> Self {
        match result {
            Ok(()) => Self::Done,
            Err(StreamError::Session(SessionError::Busy)) => Self::Busy,
            Err(StreamError::Session(SessionError::Paused(_)) | StreamError::Paused(_)) => {
                Self::Paused
            }
            Err(StreamError::Clocks) => Self::WrongClock,
            Err(_) => Self::Failed,
        }
    }
}
