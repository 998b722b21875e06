//! Framed streams between cluster nodes, over QUIC with mutual TLS.
//!
//! Replication and the quorum only see [`Dialer`] and [`Link`], so the simulator can substitute
//! in-memory streams.
//!
//! On the first stream, both sides prove that they know the cluster secret and then identify
//! themselves. Nothing is read before the proof, so a stolen certificate alone grants no access.
//! After that, it no longer matters which side dialed.
//!
//! Sites have neither a certificate nor the secret. They take a separate path, in `site`.

mod accept;
mod endpoint;
mod framing;
mod hello;
mod limits;
mod link;
mod rejection;
mod site;
mod tls;
mod trust;

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

pub use endpoint::{BoundSocket, Endpoint};
pub use framing::{Counters, FRAME_BYTES_MAX, Stream};
pub use hello::{decode_member, encode_member};
use kvs_core::model::{CaHash, HubAddress, Member, SiteKey, Timestamp};
use kvs_core::proto::release::PROTOCOLS;
pub use rejection::printable;
pub use site::{SiteDialer, SiteListener, Tunnel, site_key, websocket_accept};
pub use tls::check_files;

/// How many [`StreamKind::CatchUp`] streams a connection has room for.
pub(crate) const CATCH_UPS_MAX: usize = 64;

/// The purpose of a stream, encoded in its first byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamKind {
    /// New commits, store summaries and heartbeats from the side that opened the stream.
    Push = 1,
    /// One reconcile session, driven by the side that opened the stream.
    Session = 2,
    /// The system set of the side that opened the stream.
    System = 3,
    /// Paxos requests from the side that opened the stream.
    Quorum = 4,
    /// Requests for strong keys from the side that opened the stream, and its answers to the other's.
    Forward = 5,
    /// The state of one register, for the voter that opened the stream.
    CatchUp = 6,
    /// Large values from the side that opened the stream.
    Offer = 7,
    /// How far the sites have delivered their writes, for the side that opened the stream.
    Deliveries = 8,
}

impl StreamKind {
    /// The `stream` label in metrics.
    pub fn label(self) -> &'static str {
        match self {
            Self::Push => "push",
            Self::Session => "session",
            Self::System => "system",
            Self::Quorum => "quorum",
            Self::Forward => "forward",
            Self::CatchUp => "catch_up",
            Self::Offer => "offer",
            Self::Deliveries => "deliveries",
        }
    }

    /// Whether it can carry so much that it has to yield to the other streams.
    pub fn is_bulk(self) -> bool {
        matches!(self, Self::Session | Self::CatchUp | Self::Offer)
    }

    /// The first byte of a stream.
    fn code(self) -> u8 {
        self as u8
    }

    fn from_code(code: u8) -> Option<Self> {
        [
            Self::Push,
            Self::Session,
            Self::System,
            Self::Quorum,
            Self::Forward,
            Self::CatchUp,
            Self::Offer,
            Self::Deliveries,
        ]
        .into_iter()
        .find(|kind| kind.code() == code)
    }
}

/// Opens connections to members.
pub trait Dialer: Send + Sync + 'static {
    /// Connects to `to.peer` and returns once both sides have proven their identity, which takes
    /// one round trip after the handshake. Gives up after `within`.
    fn dial<'a>(&'a self, to: &'a Member, within: Duration) -> BoxFuture<'a, Dialed>;
}

/// The result of [`Dialer::dial`].
pub type Dialed = Result<Arc<dyn Link>, PeerError>;

/// An open connection to one node. It sends nothing while it is idle, so its user has to send
/// heartbeats and close it when they go unanswered.
pub trait Link<Peer = Member>: Send + Sync + 'static {
    /// Who is at the other end.
    fn peer(&self) -> &Peer;
    /// The newest protocol that the handshake has shown both ends to speak. A site and its hub
    /// choose theirs later, in the welcome.
    fn protocol(&self) -> u32 {
        PROTOCOLS.oldest
    }
    /// Where a member's packets come from, if the transport can tell.
    fn remote(&self) -> Option<SocketAddr> {
        None
    }
    /// Opens a stream. The peer doesn't see it until the first frame is sent.
    fn open(&self, kind: StreamKind) -> BoxFuture<'_, Result<Stream, PeerError>>;
    /// Waits for the next stream that the peer opens, or for the end of the connection. Not
    /// cancel-safe.
    fn accept(&self) -> BoxFuture<'_, Result<(StreamKind, Stream), Closed>>;
    /// Ends the connection and tells the peer why. Later calls have no effect.
    fn close(&self, why: Closed);
    /// A number that grows whenever data or an acknowledgement arrives.
    fn received(&self) -> u64;
    /// The recent round-trip time, including the time that packets spend in queues.
    fn round_trip(&self) -> Duration;
}

/// A site, as its hub sees it.
#[derive(Clone, Debug)]
pub struct SitePeer {
    /// The public key whose private half the site has proven that it holds.
    pub key: SiteKey,
    /// Where the connection came from.
    pub address: SocketAddr,
}

/// A hub, as its site sees it.
#[derive(Clone, Debug)]
pub struct HubPeer {
    /// The address that answered.
    pub address: HubAddress,
    /// When the hub's certificates are valid. The handshake ignores dates, because the site may not
    /// know the time yet. It has to check this before it syncs.
    pub validity: RangeInclusive<Timestamp>,
}

/// Opens a site's connection to a hub.
pub trait HubDialer: Send + Sync + 'static {
    /// Connects to the first of `hubs` that answers, preferring earlier ones, and UDP to URLs. The
    /// hub needs a certificate from one of `authorities`. Cancel-safe.
    ///
    /// If no hub answers, this fails after about 5 s and can be called again at once. The error
    /// names the cause for each hub, and is `Rejected` if a handshake was refused.
    fn dial<'a>(
        &'a self,
        hubs: &'a [HubAddress],
        authorities: &'a [CaHash],
    ) -> BoxFuture<'a, Result<Arc<dyn Link<HubPeer>>, PeerError>>;
}

/// Decides which sites may connect to a hub.
pub trait SiteGate: Send + Sync + 'static {
    /// Takes over a connection right after its handshake.
    ///
    /// # Errors
    /// Returns why the site is turned away. The transport logs this text and sends it to the site.
    fn admit(&self, link: Arc<dyn Link<SitePeer>>) -> Result<(), String>;
}

/// Why a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Closed {
    /// It broke, fell silent or was replaced.
    Lost,
    /// The node that closed it is shutting down.
    ShuttingDown,
    /// The node that closed it is connected to another process with this one's name.
    Duplicate,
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
    Rejected(String),
    /// The peer violated the protocol. Drop the stream.
    #[error("malformed: {0}")]
    Malformed(String),
}
