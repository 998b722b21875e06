//! The QUIC endpoint of a node: its socket, and the loop that accepts connections.
//!
//! Promises to bound unfinished handshakes and open connections against any sender, and that the
//! failure of one connection does not end the loop. Must not know what the streams carry.

use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use quinn::{Connection, ConnectionError, RecvStream, SendStream, VarInt};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::accept::{
    self, CLOSED_IN_ORDER, EndpointShared, is_crypto, read_hello, speaks_otherwise,
};
use super::framing::{Counters, Stream};
use super::hello::{self, encode_member};
use super::limits::{Handshakes, PeerRoom};
use super::refusal::{Failure, LogWindow, Reason, Refusal, printable};
use super::tls::{self, Tls};
use super::{Dialer, Incoming, Link, PeerError, StreamKind};
use crate::certificate::renewal::{DoorView, Renewal};
use crate::clock::Clock;
use crate::config;
use crate::model::{Member, MemberState};
use crate::proto::secret::{PeerKey, Side};
use crate::telemetry::Metrics;

/// Connections that peers opened, those in a handshake included: twice what 1,024 members may hold.
/// Further attempts are dropped.
const CONNECTIONS_MAX: usize = 4096;
/// Socket buffer for each direction; UDP loses what does not fit. The system may grant less.
const SOCKET_BYTES: usize = 4 << 20;
/// How long a stop waits for the peers to acknowledge the close.
const CLOSE_WAIT: Duration = Duration::from_secs(1);

/// A bound socket and verified certificates. Gives the address before the [`Endpoint`] exists.
pub struct Bound {
    tls: Tls,
    certificates: Option<Renewal<Tls>>,
    socket: UdpSocket,
    address: SocketAddr,
}

impl Bound {
    /// Loads and verifies the certificate files of the node `name`, and binds `peer.listen`.
    ///
    /// # Errors
    /// When a file is unusable or the address is taken.
    pub fn new(settings: &config::PeerConfig, name: &str, clock: &Clock) -> Result<Self, String> {
        let (tls, certificates) =
            tls::open(settings, name, clock).map_err(|error| error.to_string())?;
        let bound = Self::with_tls(tls, settings.listen)?;
        Ok(Self { certificates: Some(certificates), ..bound })
    }

    /// What the certificate files hold; `None` when the certificates come from elsewhere.
    #[must_use]
    pub fn certificates(&self) -> Option<DoorView> {
        self.certificates.as_ref().map(Renewal::view)
    }

    fn with_tls(tls: Tls, listen: SocketAddr) -> Result<Self, String> {
        let failed = |error| cannot_listen(listen, &error);
        let socket = UdpSocket::bind(listen).map_err(failed)?;
        let address = socket.local_addr().map_err(failed)?;
        let options = socket2::SockRef::from(&socket);
        // best effort: a smaller buffer only costs speed
        let _ = options.set_recv_buffer_size(SOCKET_BYTES);
        let _ = options.set_send_buffer_size(SOCKET_BYTES);
        Ok(Self { tls, certificates: None, socket, address })
    }

    /// The bound address. Its port is never 0.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }
}

/// A node's end of all QUIC connections. Can dial immediately; accepts while [`Endpoint::run`]
/// runs.
pub struct Endpoint {
    quic: quinn::Endpoint,
    client: Mutex<quinn::ClientConfig>,
    /// Taken by [`Endpoint::run`].
    certificates: Mutex<Option<Renewal<Tls>>>,
    shared: Arc<EndpointShared>,
    handshakes: Handshakes,
}

impl Endpoint {
    /// An endpoint on `bound` for the node `me`, which carries the advertised addresses; `key`
    /// proves to peers that it belongs to the cluster. Streams
    /// that peers open go to `incoming`; `members` shows who is up. Call it inside a tokio runtime.
    ///
    /// # Errors
    /// When the runtime rejects the socket, or peers would reject `me`.
    pub fn new(
        bound: Bound,
        me: Member,
        key: PeerKey,
        clock: Clock,
        metrics: Arc<Metrics>,
        incoming: mpsc::Sender<Incoming>,
        members: watch::Receiver<Vec<(Member, MemberState)>>,
    ) -> Result<Self, String> {
        let own_bytes =
            encode_member(&me).map_err(|why| format!("peers would reject this node: {why}"))?;
        let listen = bound.address;
        let runtime = Arc::new(quinn::TokioRuntime);
        let settings = quinn::EndpointConfig::default();
        let quic = quinn::Endpoint::new(settings, Some(bound.tls.server), bound.socket, runtime)
            .map_err(|error| cannot_listen(listen, &error))?;
        let shared = EndpointShared {
            own: me,
            own_bytes,
            key,
            room: PeerRoom::default(),
            refusals: Mutex::new(LogWindow::new(clock.instant())),
            clock,
            metrics,
            incoming,
            open: Mutex::default(),
            members,
        };
        let handshakes = Handshakes::default();
        let client = Mutex::new(bound.tls.client);
        let certificates = Mutex::new(bound.certificates);
        Ok(Self { quic, client, certificates, shared: Arc::new(shared), handshakes })
    }

    /// How this node dials.
    fn client(&self) -> quinn::ClientConfig {
        self.client.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Uses other certificates from now on. Open connections stay as they are.
    fn renew(&self, tls: Tls) {
        self.quic.set_server_config(Some(tls.server));
        *self.client.lock().unwrap_or_else(PoisonError::into_inner) = tls.client;
    }

    /// Accepts connections until `stop`. Then closes all connections, dialed ones too, and waits up
    /// to a second for the peers to acknowledge. Returns before `stop` only when the socket fails.
    /// Dropping the future ends the accepted connections.
    pub async fn run(&self, stop: CancellationToken) {
        let mut connections = JoinSet::new();
        let mut renewing = Box::pin(self.keep_renewed());
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                () = &mut renewing => {}
                Some(ended) = connections.join_next() => {
                    if let Err(error) = ended {
                        tracing::error!(
                            "the task of a connection failed: {error}; other connections are not \
                             affected; this is a bug, please report it"
                        );
                    }
                }
                arrived = self.quic.accept() => {
                    let Some(arrived) = arrived else {
                        tracing::error!("the socket of peer.listen failed; restart this node");
                        break;
                    };
                    self.admit(arrived, &mut connections);
                }
            }
        }
        self.quic.close(CLOSED_IN_ORDER, b"this node is shutting down");
        connections.shutdown().await;
        // a peer that misses the close notices the silence
        let _ = tokio::time::timeout(CLOSE_WAIT, self.quic.wait_idle()).await;
    }

    /// Follows the certificate files, if there are any. Never ends.
    async fn keep_renewed(&self) {
        let certificates = self.certificates.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some(mut certificates) = certificates else { return std::future::pending().await };
        loop {
            let tls = certificates.renewed(&self.shared.metrics).await;
            self.renew(tls);
        }
    }

    fn admit(&self, arrived: quinn::Incoming, connections: &mut JoinSet<()>) {
        let address = arrived.remote_address().ip();
        if !arrived.remote_address_validated() && self.handshakes.need_proof(address) {
            if let Err(error) = arrived.retry() {
                error.into_incoming().ignore();
            }
            return;
        }
        let handshake = self.handshakes.begin(address);
        match handshake.filter(|_| connections.len() < CONNECTIONS_MAX) {
            Some(handshake) => {
                connections.spawn(accept::serve(self.shared.clone(), arrived, handshake));
            }
            None => arrived.ignore(),
        }
    }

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
        hello::send_proof(key, Side::Dialer, connection, &mut writer).await?;
        hello::check_proof(key, Side::Acceptor, connection, &mut reader, &who).await?;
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
        let mut stream = Stream::new(reader, writer, &counters);
        stream.put(&self.shared.own_bytes, None).await?;
        stream.finish().await.map_err(|e| Failure::Lost(e.to_string()))?;
        let peer = read_hello(&mut stream, &self.shared.own, connection).await?;
        Ok(hello::check_dialed(&peer, to)?)
    }
}

fn cannot_listen(listen: SocketAddr, error: &std::io::Error) -> String {
    let advice = config::listen_advice(error);
    format!("peer.listen: cannot listen on {listen}: {error}; {advice} peer.listen")
}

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
                    metrics.peer_connections.get_or_create(&[("side", "dialed")]).inc();
                    let room = self.shared.room.share();
                    let link = QuicLink { connection, metrics, room };
                    return Ok(Arc::new(link) as Arc<dyn Link>);
                }
                Ok(Err(failure)) => failure,
                Err(_) => Failure::Lost("no answer within 5 s".into()),
            };
            Err(match failure {
                Failure::Refused(refusal) => {
                    self.shared.note_refusal(*peer, &refusal);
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

impl Drop for QuicLink {
    fn drop(&mut self) {
        self.metrics.peer_connections.get_or_create(&[("side", "dialed")]).dec();
    }
}

#[cfg(test)]
mod tests;
