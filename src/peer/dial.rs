//! Dialed connections: connects to a member and proves both identities with an exchange of hellos.
//!
//! In TLS 1.3 the client finishes its handshake before the server has verified the client's
//! certificate. Only the answer to the hello shows that the peer accepts this node, so [`Dialer`]
//! waits for it. Must not know what the streams carry.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quinn::{Connection, ConnectionError, RecvStream, SendStream, VarInt};
use tokio::time::timeout;

use super::accept::{is_crypto, read_hello, speaks_otherwise};
use super::connections::{CLOSED_IN_ORDER, CountedConnection};
use super::endpoint::Endpoint;
use super::error::PeerError;
use super::framing::{Counters, Stream};
use super::link::{Dialer, Link, StreamKind};
use super::refusal::{Failure, Reason, Refusal, printable};
use super::room::PeerRoom;
use super::{hello, proof, tls};
use crate::model::Member;
use crate::proto::secret::Side;
use crate::telemetry::Metrics;

/// Deadline for a dial, hellos included.
const DIAL_MAX: Duration = Duration::from_secs(5);
/// Deadline for opening a stream, which waits while the peer's stream limit is reached.
const OPEN_MAX: Duration = Duration::from_secs(5);

impl Dialer for Endpoint {
    fn dial<'a>(&'a self, to: &'a Member) -> BoxFuture<'a, Result<Arc<dyn Link>, PeerError>> {
        Box::pin(async move {
            let Member { name, peer, .. } = to;
            let failure = match timeout(DIAL_MAX, self.reach(to)).await {
                Ok(Ok(connection)) => {
                    let metrics = self.shared.metrics.clone();
                    let counted = CountedConnection::new(&metrics, "dialed");
                    let room = self.shared.room.share();
                    let link = QuicLink { connection, metrics, room, _counted: counted };
                    return Ok(Arc::new(link) as Arc<dyn Link>);
                }
                Ok(Err(failure)) => failure,
                Err(_) => Failure::Lost("no answer within 5 s".into()),
            };
            Err(match failure {
                Failure::Refused(refusal) => {
                    self.shared.refusals.note(*peer, &refusal);
                    PeerError::Refused(format!("{name} at {peer}: {}", refusal.detail))
                }
                Failure::RefusedByPeer(why) => {
                    PeerError::Refused(format!("by {name} at {peer}: {why}"))
                }
                Failure::Lost(why) => PeerError::Unreachable(format!("{name} at {peer}: {why}")),
            })
        })
    }
}

impl Endpoint {
    async fn reach(&self, to: &Member) -> Result<Connection, Failure> {
        let connecting = self
            .quic
            .connect_with(self.client(), to.peer, &to.name)
            .map_err(|e| unconnectable(e, to))?;
        let connection = connecting.await.map_err(|e| failure_of(&e, to))?;
        let end = |failure| match failure {
            // the stream's error hides why the peer closed the connection
            Failure::Lost(why) => {
                connection.close_reason().map_or(Failure::Lost(why), |e| failure_of(&e, to))
            }
            Failure::Refused(refusal) => {
                refusal.close(&connection);
                Failure::Refused(refusal)
            }
            other @ Failure::RefusedByPeer(_) => other,
        };
        let first = self.prove(&connection, to).await.map_err(end)?;
        self.greet(&connection, first, to).await.map_err(end)?;
        Ok(connection)
    }

    /// Opens the first stream, proves the cluster's secret on it, and lets the peer prove it.
    async fn prove(
        &self,
        connection: &Connection,
        to: &Member,
    ) -> Result<(SendStream, RecvStream), Failure> {
        let opened = connection.open_bi().await;
        let (mut writer, mut reader) = opened.map_err(|e| Failure::Lost(e.to_string()))?;
        let (key, who) = (&self.shared.key, format!("{:?}", to.name));
        proof::give(key, Side::Dialer, connection, &mut writer).await?;
        proof::check(key, Side::Acceptor, connection, &mut reader, &who).await?;
        Ok((writer, reader))
    }

    /// Sends this node's hello on the first stream, and reads and checks the answer.
    async fn greet(
        &self,
        connection: &Connection,
        (writer, reader): (SendStream, RecvStream),
        to: &Member,
    ) -> Result<(), Failure> {
        let counters = Counters::new(&self.shared.metrics, "hello");
        let (mut sender, receiver) = Stream::new(reader, writer, &counters).split();
        sender.put(&self.shared.own_bytes).await?;
        sender.finish().await.map_err(|e| Failure::Lost(e.to_string()))?;
        let peer = read_hello(receiver, &self.shared.own, connection).await?;
        Ok(hello::check_dialed(&peer, to)?)
    }
}

fn unconnectable(error: quinn::ConnectError, to: &Member) -> Failure {
    match error {
        quinn::ConnectError::InvalidServerName(_) => {
            let detail = format!("no certificate can carry the name {:?}", to.name);
            Refusal::new(Reason::Name, detail).into()
        }
        quinn::ConnectError::InvalidRemoteAddress(_) => Failure::Lost(
            "peer.listen cannot reach its address; use IPv4 on both nodes, or IPv6 on both".into(),
        ),
        other => Failure::Lost(other.to_string()),
    }
}

/// Why a dialed connection ended before both identities were proven.
fn failure_of(error: &ConnectionError, to: &Member) -> Failure {
    let name = &to.name;
    // a machine that boots with a wrong date fails here, before a session can compare clocks
    let out_of_date =
        quinn::TransportErrorCode::crypto(rustls::AlertDescription::CertificateExpired.into());
    match error {
        ConnectionError::ConnectionClosed(e) if speaks_otherwise(e.error_code) => {
            Failure::RefusedByPeer(tls::OTHER_RELEASE.to_owned())
        }
        ConnectionError::TransportError(e) if e.code == out_of_date => {
            let detail = format!(
                "by this node's clock its certificate has expired or is not valid yet; correct the \
                 clock, or renew the certificate (`kvs cert node {}`)",
                name.escape_debug(),
            );
            Refusal::new(Reason::Tls, detail).into()
        }
        ConnectionError::ConnectionClosed(e) if e.error_code == out_of_date => {
            let why = "it rejects this node's certificate, which by its clock has expired or is \
                       not valid yet; correct that clock, or renew the certificate \
                       (`kvs cert node NAME`)";
            Failure::RefusedByPeer(why.to_owned())
        }
        ConnectionError::TransportError(e) if is_crypto(e.code) => {
            let detail = format!(
                "it cannot prove to be {name:?} of this cluster ({e}); give it a certificate of \
                 this cluster's CA (`kvs cert node {}`), or this node a peer.ca that holds its CA",
                name.escape_debug(),
            );
            Refusal::new(Reason::Tls, detail).into()
        }
        ConnectionError::ConnectionClosed(e) if is_crypto(e.error_code) => {
            Failure::RefusedByPeer(format!(
                "it rejects this node's certificate ({}); give this node one of that cluster's CA \
                 (`kvs cert node NAME`)",
                e.error_code,
            ))
        }
        ConnectionError::ApplicationClosed(e)
            if e.error_code == VarInt::from_u32(Reason::Secret.code()) =>
        {
            let why = "it does not accept this node as a member of its cluster; give both the same \
                       gossip.key_file. Its log says more";
            Failure::RefusedByPeer(why.to_owned())
        }
        ConnectionError::ApplicationClosed(e) if e.error_code != CLOSED_IN_ORDER => {
            let said = String::from_utf8_lossy(&e.reason);
            Failure::RefusedByPeer(printable(&said))
        }
        other => Failure::Lost(printable(&other.to_string())),
    }
}

/// A connection that this node dialed.
struct QuicLink {
    connection: Connection,
    metrics: Arc<Metrics>,
    room: PeerRoom,
    _counted: CountedConnection,
}

impl Link for QuicLink {
    fn open(&self, kind: StreamKind) -> BoxFuture<'_, Result<Stream, PeerError>> {
        Box::pin(async move {
            let unreachable = |why: String| PeerError::Unreachable(why);
            let opened = timeout(OPEN_MAX, self.connection.open_bi()).await;
            let opened = opened.map_err(|_| {
                unreachable("the peer allows no more streams until earlier ones end".into())
            })?;
            let (writer, reader) = opened.map_err(|e| unreachable(e.to_string()))?;
            let counters = Counters::new(&self.metrics, kind.label());
            let stream = Stream::new(reader, writer, &counters).with_room(self.room.clone());
            Ok(stream.with_preamble(&[kind.code()]))
        })
    }

    fn closed(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move { drop(self.connection.closed().await) })
    }
}
