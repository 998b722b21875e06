//! Why a frame cannot be sent or received, and what that means for the connection.

use std::time::Duration;

use quinn::{ConnectionError, ReadError, WriteError};

use crate::peer::PeerError;
use crate::peer::rejection::{ConnectError, Reason, Rejection, hub_rejection};

/// An error sending or receiving a frame. Only `Silent` and `Crowded` leave the stream usable.
#[derive(Debug, thiserror::Error)]
pub(in crate::peer) enum FrameError {
    #[error("the stream broke: {0}")]
    Lost(#[from] std::io::Error),
    #[error("the stream ended in the middle of a frame")]
    Truncated,
    #[error("corrupt frame: {0}")]
    Damaged(String),
    #[error("the frame is {bytes} bytes long; at most {bytes_max} are allowed")]
    Oversized { bytes: usize, bytes_max: usize },
    #[error("the peer was silent for {0:?}")]
    Silent(Duration),
    #[error("timed out after {0:?} waiting for memory to receive a frame")]
    Crowded(Duration),
    #[error("the peer accepted no data for {0:?}")]
    Stuck(Duration),
    #[error("the transfer rate fell below 1,000 bytes a second")]
    Slow,
    #[error("an earlier frame was only partly sent")]
    Broken,
}

impl FrameError {
    /// Says how a peer that caused this error has violated the protocol, if it has.
    pub(in crate::peer) fn violation(&self) -> Option<Reason> {
        match self {
            Self::Truncated | Self::Damaged(_) => Some(Reason::Malformed),
            Self::Oversized { .. } => Some(Reason::Oversized),
            _ => None,
        }
    }
}

impl From<FrameError> for ConnectError {
    fn from(error: FrameError) -> Self {
        match error.violation() {
            Some(reason) => {
                Rejection::new(reason, format!("cannot read the hello: {error}")).into()
            }
            None => Self::Lost(error.to_string()),
        }
    }
}

impl From<FrameError> for PeerError {
    fn from(error: FrameError) -> Self {
        match &error {
            FrameError::Lost(cause) => connection_error(cause)
                .and_then(hub_rejection)
                .unwrap_or_else(|| Self::Unreachable(error.to_string())),
            _ if error.violation().is_some() => Self::Malformed(error.to_string()),
            _ => Self::Unreachable(error.to_string()),
        }
    }
}

fn connection_error(error: &std::io::Error) -> Option<&ConnectionError> {
    let inner = error.get_ref()?;
    match (inner.downcast_ref(), inner.downcast_ref()) {
        (Some(ReadError::ConnectionLost(e)), _) | (_, Some(WriteError::ConnectionLost(e))) => {
            Some(e)
        }
        _ => None,
    }
}
