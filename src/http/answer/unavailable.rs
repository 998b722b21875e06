//! Why a node cannot serve a request now, though nothing is wrong with the request.

use super::code::Code;
use crate::model::member::ClockOff;
use crate::proto::system::TooManyRevocations;
use crate::store::Obstacle;

/// Why a node cannot serve a request now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unavailable {
    /// It waits for its first data.
    Syncing,
    /// Its clock disagrees with those of most peers.
    ClockOff(ClockOff),
    /// Its mode is `read_only`.
    ReadOnly,
    /// Its disk is full.
    StorageFull,
    /// It is stopping.
    ShuttingDown,
    /// It has had no memory for the body, or for the answer, for a while.
    Overloaded,
    /// All connections that it serves are busy.
    Crowded,
    /// As many requests wait for a change as it allows.
    Waiting,
    /// More writes come than it can do.
    TooManyWrites,
    /// More requests come than it can read.
    TooManyRequests,
    /// Its storage failed and is being opened again.
    Reopening,
    /// Its process has no file descriptor left to open a file of the data.
    NoDescriptor,
    /// Its storage takes no writes, which a question for its health is told.
    Storage(Obstacle),
    /// It cannot revoke one more token.
    Revocations(TooManyRevocations),
}

impl Unavailable {
    pub(super) fn code(self) -> Code {
        match self {
            Self::Syncing | Self::ClockOff(_) => Code::Syncing,
            Self::StorageFull | Self::Storage(Obstacle::Full | Obstacle::Low { .. }) => {
                Code::StorageFull
            }
            Self::ReadOnly => Code::ReadOnly,
            Self::ShuttingDown => Code::ShuttingDown,
            Self::Storage(Obstacle::Gone | Obstacle::Failed)
            | Self::Overloaded
            | Self::Crowded
            | Self::Waiting
            | Self::TooManyWrites
            | Self::TooManyRequests
            | Self::Reopening
            | Self::NoDescriptor
            | Self::Revocations(_) => Code::Overloaded,
        }
    }
}
