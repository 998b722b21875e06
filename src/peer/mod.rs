//! Streams of frames between the nodes of one cluster, over QUIC with mutual TLS.
//!
//! `endpoint` (quinn), `tls` (rustls) and `framing` make real streams; the simulator puts its own
//! streams behind the same [`Dialer`] and [`Incoming`]. Must not know what the frames say.
//!
//! A connection belongs to the side that dialed it: only that side opens streams on it. On the first
//! stream each side proves that it knows the cluster's secret (`proof`), and then says who it is
//! (`hello`). Neither reads anything before the other has proven that: a certificate alone tells and
//! changes nothing.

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

/// What a stream is for. Its first byte says so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamKind {
    /// Fresh commits and reports, sent by the side that opened the stream.
    Push,
    /// One reconcile session, driven by the side that opened the stream.
    Session,
    /// What all nodes know besides the data, both ways.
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
    /// Opens a stream. The byte that names `kind` travels with the caller's first frame, so the
    /// peer does not see the stream before that.
    fn open(&self, kind: StreamKind) -> BoxFuture<'_, Result<Stream, PeerError>>;
    /// Resolves when the connection has ended.
    fn closed(&self) -> BoxFuture<'_, ()>;
}

/// A stream that a peer opened. The peer's identity is proven.
pub struct Incoming {
    /// The peer, as its hello describes it.
    pub from: Member,
    /// What the peer wants to do on the stream.
    pub kind: StreamKind,
    /// The stream, positioned after the byte that named `kind`.
    pub stream: Stream,
}

/// Why a peer or a stream cannot be used. No store has changed.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    /// The peer did not answer, or the connection broke. Try again later.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// One side rejects the other's identity: its cluster, name or certificate. Retrying helps
    /// only after somebody has corrected that.
    #[error("refused: {0}")]
    Refused(String),
    /// The peer broke the protocol. Drop the stream.
    #[error("malformed: {0}")]
    Malformed(String),
}
