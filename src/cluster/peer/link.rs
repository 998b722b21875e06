//! An authenticated QUIC connection. It works the same way on both ends.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quinn::{Connection, ConnectionError, RecvStream, SendStream, VarInt};
use tokio::time::timeout;

use super::accept::{AcceptedConnection, DUPLICATE, EndpointShared, GRACEFUL_CLOSE, SHUTTING_DOWN};
use super::framing::{Counters, Stream};
use super::limits::FrameBudget;
use super::rejection::{Reason, Rejection, hub_rejection, printable};
use super::{Closed, Link, PeerError, StreamKind, tls};
use kvs_core::model::Member;
use kvs_core::proto::release::PROTOCOLS;

/// How long to wait for a free stream or for a stream's first byte, besides a few round trips.
const STREAM_WAIT: Duration = Duration::from_secs(5);

pub(super) struct QuicLink {
    shared: Arc<EndpointShared>,
    connection: Connection,
    peer: Member,
    protocol: u32,
    budget: FrameBudget,
    /// `None` if this node dialed.
    accepted: Option<AcceptedConnection>,
}

impl QuicLink {
    /// Wraps a connection on which `peer` has proven its identity.
    pub(super) fn new(
        shared: Arc<EndpointShared>,
        connection: Connection,
        peer: Member,
        accepted: Option<AcceptedConnection>,
    ) -> Self {
        shared.trust().watch(&connection, &peer.name);
        tls::raise_limits(&connection);
        let peer = peer.seen_at(connection.remote_address().ip().to_canonical());
        let budget =
            accepted.as_ref().map_or_else(|| shared.budget.share(), |it| it.budget.clone());
        let protocol = tls::protocol(&connection).unwrap_or(PROTOCOLS.oldest);
        let link = Self { shared, connection, peer, protocol, budget, accepted };
        link.add_to_gauge(1);
        link
    }

    fn add_to_gauge(&self, change: i64) {
        let side = if self.accepted.is_some() { "accepted" } else { "dialed" };
        self.shared.metrics.peer_connections.get_or_create(&[("side", side)]).inc_by(change);
    }

    fn framed(&self, kind: StreamKind, writer: SendStream, reader: RecvStream) -> Stream {
        // A new write must not wait behind a session. This only fails if the stream is closed.
        let _ = writer.set_priority(i32::from(!kind.is_bulk()));
        let counters = Counters::new(&self.shared.metrics, kind.label());
        Stream::new(reader, writer, &counters).with_budget(self.budget.clone())
    }

    /// Reads a stream's first byte. Returns `None` if the stream was reset.
    async fn read_kind(&self, reader: &mut RecvStream) -> Result<Option<StreamKind>, Rejection> {
        let name = &self.peer.name;
        let mut code = [0];
        match timeout(stream_timeout(&self.connection), reader.read_exact(&mut code)).await {
            Ok(Ok(())) => StreamKind::from_code(code[0]).map(Some).ok_or_else(|| {
                let detail = format!("{name:?} opened a stream of unknown kind {code:?}");
                Rejection::new(Reason::Malformed, detail)
            }),
            Ok(Err(quinn::ReadExactError::FinishedEarly(_))) => {
                let detail = format!("{name:?} closed a stream before sending its kind");
                Err(Rejection::new(Reason::Malformed, detail))
            }
            Ok(Err(quinn::ReadExactError::ReadError(_))) => Ok(None),
            Err(_) => {
                let detail = format!("{name:?} did not send the stream kind in time");
                Err(Rejection::new(Reason::Timeout, detail))
            }
        }
    }
}

impl Link for QuicLink {
    fn peer(&self) -> &Member {
        &self.peer
    }

    fn protocol(&self) -> u32 {
        self.protocol
    }

    fn remote(&self) -> Option<SocketAddr> {
        let address = self.connection.remote_address();
        Some(SocketAddr::new(address.ip().to_canonical(), address.port()))
    }

    fn open(&self, kind: StreamKind) -> BoxFuture<'_, Result<Stream, PeerError>> {
        Box::pin(async move {
            let (writer, reader) = open_halves(&self.connection).await?;
            Ok(self.framed(kind, writer, reader).with_preamble(&[kind.code()]))
        })
    }

    fn accept(&self) -> BoxFuture<'_, Result<(StreamKind, Stream), Closed>> {
        Box::pin(async move {
            loop {
                let (mut writer, mut reader) = accept_halves(&self.connection).await?;
                match self.read_kind(&mut reader).await {
                    Ok(Some(kind)) => {
                        return Ok((kind, self.framed(kind, writer, reader).with_received(1)));
                    }
                    Ok(None) => {}
                    Err(rejection) => {
                        // These only fail if the stream is already closed.
                        let code = VarInt::from_u32(rejection.reason.code());
                        let _ = (writer.reset(code), reader.stop(code));
                        self.shared.rejections.record(self.connection.remote_address(), &rejection);
                    }
                }
            }
        })
    }

    fn close(&self, why: Closed) {
        close(&self.connection, why);
    }

    fn received(&self) -> u64 {
        received(&self.connection)
    }

    fn round_trip(&self) -> Duration {
        self.connection.rtt()
    }
}

fn stream_timeout(connection: &Connection) -> Duration {
    STREAM_WAIT + 4 * connection.rtt()
}

pub(super) async fn open_halves(
    connection: &Connection,
) -> Result<(SendStream, RecvStream), PeerError> {
    let opened = timeout(stream_timeout(connection), connection.open_bi()).await;
    let lost = |why: &str| PeerError::Unreachable(printable(why));
    let opened = opened.map_err(|_| lost("timed out while opening a stream"))?;
    opened.map_err(|e| hub_rejection(&e).unwrap_or_else(|| lost(&e.to_string())))
}

pub(super) async fn accept_halves(
    connection: &Connection,
) -> Result<(SendStream, RecvStream), Closed> {
    connection.accept_bi().await.map_err(|error| match error {
        ConnectionError::ApplicationClosed(close) if close.error_code == SHUTTING_DOWN => {
            Closed::ShuttingDown
        }
        ConnectionError::ApplicationClosed(close) if close.error_code == DUPLICATE => {
            Closed::Duplicate
        }
        _ => Closed::Lost,
    })
}

pub(super) fn close(connection: &Connection, why: Closed) {
    match why {
        Closed::Lost => connection.close(GRACEFUL_CLOSE, b""),
        Closed::ShuttingDown => connection.close(SHUTTING_DOWN, b""),
        Closed::Duplicate => connection.close(DUPLICATE, b"another process has this name"),
    }
}

pub(super) fn received(connection: &Connection) -> u64 {
    // The count of datagrams would include forged ones.
    let frames = connection.stats().frame_rx;
    frames.acks + frames.stream
}

impl Drop for QuicLink {
    fn drop(&mut self) {
        self.shared.trust().forget(&self.connection);
        self.add_to_gauge(-1);
    }
}
