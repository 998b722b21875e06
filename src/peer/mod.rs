//! Framed streams between cluster nodes, over QUIC with mutual TLS.
//!
//! Replication only sees [`Dialer`] and [`Incoming`], so the simulator can substitute in-memory
//! streams.
//!
//! Only the side that dialed a connection opens streams on it. On the first stream, both sides
//! prove that they know the cluster secret and then identify themselves. Nothing is read before the
//! proof, so a stolen certificate alone grants no access.

mod accept;
mod endpoint;
mod framing;
mod hello;
mod limits;
mod refusal;
mod tls;

use std::sync::Arc;

use futures_util::future::BoxFuture;

use crate::model::Member;
pub use endpoint::{Bound, Endpoint};
pub use framing::{Counters, FRAME_BYTES_MAX, Stream};
pub use hello::{decode_member, encode_member};
pub use refusal::printable;
pub use tls::check_files;

/// The purpose of a stream, encoded in its first byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamKind {
    /// New commits and reports from the side that opened the stream.
    Push,
    /// One reconcile session, driven by the side that opened the stream.
    Session,
    /// A two-way exchange of the system set.
    System,
}

impl StreamKind {
    /// The `stream` label in metrics.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Push => "push",
            Self::Session => "session",
            Self::System => "system",
        }
    }

    /// The first byte of a stream.
    fn code(self) -> u8 {
        match self {
            Self::Push => 1,
            Self::Session => 2,
            Self::System => 3,
        }
    }

    fn from_code(code: u8) -> Option<Self> {
        [Self::Push, Self::Session, Self::System].into_iter().find(|kind| kind.code() == code)
    }
}

/// Opens connections to members.
pub trait Dialer: Send + Sync + 'static {
    /// Connects to `to` and returns once both sides have proven their identity, which takes two
    /// round trips after the handshake.
    fn dial<'a>(&'a self, to: &'a Member) -> BoxFuture<'a, Result<Arc<dyn Link>, PeerError>>;
}

/// An open connection to one member. It closes when the link and all its streams are dropped.
pub trait Link: Send + Sync + 'static {
    /// Opens a stream. The peer doesn't see it until the first frame is sent.
    fn open(&self, kind: StreamKind) -> BoxFuture<'_, Result<Stream, PeerError>>;
    /// Resolves when the connection has ended.
    fn closed(&self) -> BoxFuture<'_, ()>;
}

/// A stream opened by an authenticated peer.
pub struct Incoming {
    /// The identity from the peer's hello.
    pub from: Member,
    /// The purpose of the stream.
    pub kind: StreamKind,
    /// The stream, positioned after the kind byte.
    pub stream: Stream,
}

/// An error communicating with a peer.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    /// The peer did not answer, or the connection broke. Try again later.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// One side rejected the other's secret, name or certificate. Retrying won't help until the
    /// configuration is fixed.
    #[error("refused: {0}")]
    Refused(String),
    /// The peer violated the protocol. Drop the stream.
    #[error("malformed: {0}")]
    Malformed(String),
}
