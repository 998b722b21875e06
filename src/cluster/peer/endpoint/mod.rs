//! The QUIC endpoint, which accepts connections and dials other members.
//!
//! In TLS 1.3 the client finishes its handshake before the server has verified the client's
//! certificate. A dial therefore only succeeds once the peer has answered the hello.

use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use quinn::{Connection, ConnectionError, Runtime as _, VarInt};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::accept::{
    self, EndpointShared, GRACEFUL_CLOSE, SHUTTING_DOWN, is_crypto, is_protocol_mismatch,
    read_hello,
};
use super::framing::{Counters, Stream};
use super::hello::{self, encode_member};
use super::limits::{FrameBudget, Handshake, Handshakes};
use super::link::QuicLink;
use super::rejection::{ConnectError, Reason, Rejection, RejectionLog, printable};
use super::tls::{self, Tls};
use super::trust::Trust;
use super::{Dialed, Dialer, Link, PeerError, SiteGate};
use crate::peer::site::{AnsweringSocket, SITE_CONNECTIONS_MAX, SiteListener, is_site};
use kvs_core::model::member::Connected;
use kvs_core::model::{CaHash, Member};
use kvs_core::proto::secret::{PeerKey, Side};
use kvs_runtime::certificate::renewal::{CertificateReloader, CertificateView};
use kvs_runtime::clock::Clock;
use kvs_runtime::config;
use kvs_runtime::net;
use kvs_runtime::telemetry::Metrics;

/// The limit on incoming connections, including handshakes. Sites cannot take the last 4,096, which
/// is twice what 1,024 members need.
const CONNECTIONS_MAX: usize = SITE_CONNECTIONS_MAX + 4096;
/// The requested socket buffer size in each direction. The kernel may grant less.
const SOCKET_BYTES: usize = 4 << 20;
/// How long shutdown waits for peers to acknowledge the close.
const CLOSE_WAIT: Duration = Duration::from_secs(1);
/// How often to look for connections whose certificate has expired.
const EXPIRY_POLL: Duration = Duration::from_secs(2);

/// A bound socket with verified certificates. This lets a node learn its address before it creates
/// the [`Endpoint`].
pub struct BoundSocket {
    tls: Tls,
    certificates: Option<CertificateReloader<Tls>>,
    socket: UdpSocket,
    address: SocketAddr,
}

impl BoundSocket {
    /// Loads and verifies the certificates for the node `name`, and binds `peer.listen`.
    ///
    /// # Errors
    /// Fails if a file is unusable or the address cannot be bound.
    pub fn new(settings: &config::PeerConfig, name: &str, clock: &Clock) -> Result<Self, String> {
        let (tls, certificates) =
            tls::open(settings, name, clock).map_err(|error| error.to_string())?;
        let bound = Self::with_tls(tls, settings.listen)?;
        Ok(Self { certificates: Some(certificates), ..bound })
    }

    /// Returns a handle to inspect and reload the certificates, or `None` if they didn't come from
    /// files.
    pub fn certificates(&self) -> Option<CertificateView> {
        self.certificates.as_ref().map(CertificateReloader::view)
    }

    fn with_tls(tls: Tls, listen: SocketAddr) -> Result<Self, String> {
        let failed = |error| cannot_listen(listen, &error);
        let socket = net::bind_udp("peer.listen", listen).map_err(failed)?;
        let address = socket.local_addr().map_err(failed)?;
        enlarge_buffers(&socket);
        Ok(Self { tls, certificates: None, socket, address })
    }

    /// Returns the bound address, including the actual port.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }
}

fn enlarge_buffers(socket: &UdpSocket) {
    let options = socket2::SockRef::from(socket);
    // Ignore failures, since smaller buffers only reduce throughput.
    let _ = options.set_recv_buffer_size(SOCKET_BYTES);
    let _ = options.set_send_buffer_size(SOCKET_BYTES);
}

/// A node's QUIC endpoint. It can dial at any time, but only accepts connections during
/// [`Endpoint::run`].
pub struct Endpoint {
    quic: quinn::Endpoint,
    listen: SocketAddr,
    /// Dials the addresses that `listen` cannot reach, and accepts nothing.
    outgoing: OnceLock<quinn::Endpoint>,
    client: Mutex<quinn::ClientConfig>,
    /// Taken by [`Endpoint::run`].
    certificates: Mutex<Option<CertificateReloader<Tls>>>,
    shared: Arc<EndpointShared>,
    handshakes: Handshakes,
    sites: Arc<SiteListener>,
}

impl Endpoint {
    /// Creates an endpoint that identifies itself as `me` and authenticates with `key`. Accepted
    /// connections are sent to `incoming`. Must be called from a tokio runtime.
    ///
    /// # Errors
    /// Fails if the socket cannot be registered or `me` is invalid.
    pub fn new(
        bound: BoundSocket,
        me: Member,
        key: PeerKey,
        clock: Clock,
        metrics: Arc<Metrics>,
        incoming: mpsc::Sender<Arc<dyn Link>>,
        connected: watch::Receiver<Connected>,
    ) -> Result<Self, String> {
        let own_bytes =
            encode_member(&me).map_err(|why| format!("peers would reject this node: {why}"))?;
        let listen = bound.address;
        let runtime = Arc::new(quinn::TokioRuntime);
        let settings = quinn::EndpointConfig::default();
        let failed = |error| cannot_listen(listen, &error);
        let socket =
            Arc::new(AnsweringSocket(runtime.wrap_udp_socket(bound.socket).map_err(failed)?));
        let server = Some(bound.tls.server);
        let quic = quinn::Endpoint::new_with_abstract_socket(settings, server, socket, runtime)
            .map_err(failed)?;
        let sites = SiteListener::new(&bound.tls.material, clock.clone(), metrics.clone())
            .map_err(|error| format!("peer.cert cannot be used for sites: {error}"))?;
        let shared = EndpointShared {
            own: me,
            own_bytes,
            key,
            budget: FrameBudget::default(),
            rejections: RejectionLog::new("peer", clock.clone(), metrics.clone()),
            trust: Mutex::new(Trust::new(bound.tls.verifier, clock.clone())),
            clock,
            metrics,
            incoming,
            open: Mutex::default(),
            connected,
        };
        Ok(Self {
            quic,
            listen,
            outgoing: OnceLock::new(),
            client: Mutex::new(bound.tls.client),
            certificates: Mutex::new(bound.certificates),
            shared: Arc::new(shared),
            handshakes: Handshakes::for_members(),
            sites: Arc::new(sites),
        })
    }

    /// Passes the connections of sites to `gate`. Only the first call has an effect.
    pub fn serve_sites(&self, gate: Arc<dyn SiteGate>) {
        self.sites.gate.get_or_init(|| gate);
    }

    /// Returns the listener to which the HTTP server hands the sites' tunnels.
    pub fn site_listener(&self) -> Arc<SiteListener> {
        self.sites.clone()
    }

    /// Watches the hashes of the CAs in `peer.ca`.
    pub fn authorities(&self) -> watch::Receiver<Vec<CaHash>> {
        self.sites.authorities.subscribe()
    }

    /// Returns the endpoint from which to dial `to`.
    fn endpoint_for(&self, to: SocketAddr) -> std::io::Result<&quinn::Endpoint> {
        if net::can_reach(self.listen.ip(), to) {
            return Ok(&self.quic);
        }
        if let Some(outgoing) = self.outgoing.get() {
            return Ok(outgoing);
        }
        let socket = net::bind_outgoing()?;
        enlarge_buffers(&socket);
        let runtime = Arc::new(quinn::TokioRuntime);
        let outgoing =
            quinn::Endpoint::new(quinn::EndpointConfig::default(), None, socket, runtime)?;
        Ok(self.outgoing.get_or_init(|| outgoing))
    }

    fn client_config(&self) -> quinn::ClientConfig {
        self.client.lock().clone()
    }

    /// Switches to new certificates, and closes the connections that they do not trust.
    fn replace_tls(&self, tls: Tls) {
        self.quic.set_server_config(Some(tls.server));
        *self.client.lock() = tls.client;
        self.shared.trust().replace_verifier(tls.verifier);
        if let Err(error) = self.sites.renew(&tls.material) {
            tracing::error!("sites still get the previous peer.cert; issue another one: {error}");
        }
    }

    /// Accepts connections until `stop` or a socket failure. Then closes all connections, including
    /// dialed ones, and waits up to a second for acknowledgements.
    pub async fn run(&self, stop: CancellationToken) {
        let mut connections = JoinSet::new();
        let mut renewing = Box::pin(self.run_cert_reload());
        let mut expiring = Box::pin(self.run_cert_expiry());
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                () = &mut renewing => {}
                () = &mut expiring => {}
                Some(ended) = connections.join_next() => {
                    if let Err(error) = ended {
                        tracing::error!(
                            "a connection task failed: {error}; other connections are not \
                             affected; this is a bug, please report it"
                        );
                    }
                }
                arrived = self.quic.accept() => {
                    let Some(arrived) = arrived else {
                        tracing::error!("the peer.listen socket failed; restart this node");
                        break;
                    };
                    self.on_incoming(arrived, &mut connections);
                }
            }
        }
        let endpoints = || [&self.quic].into_iter().chain(self.outgoing.get());
        endpoints().for_each(|endpoint| endpoint.close(SHUTTING_DOWN, b""));
        connections.shutdown().await;
        // Peers that miss the close will time out instead.
        let _ = timeout(CLOSE_WAIT, join_all(endpoints().map(quinn::Endpoint::wait_idle))).await;
    }

    /// Reloads the certificates whenever their files change. Never returns.
    async fn run_cert_reload(&self) {
        let certificates = self.certificates.lock().take();
        let Some(mut certificates) = certificates else { return std::future::pending().await };
        loop {
            let tls = certificates.next_reload(&self.shared.metrics).await;
            self.replace_tls(tls);
        }
    }

    /// Never returns.
    async fn run_cert_expiry(&self) {
        loop {
            self.shared.clock.tick(EXPIRY_POLL).await;
            self.shared.trust().close_expired();
        }
    }

    fn on_incoming(&self, arrived: quinn::Incoming, connections: &mut JoinSet<()>) {
        let address = arrived.remote_address().ip();
        let (handshakes, connections_max) = if is_site(&arrived) {
            (&self.sites.handshakes, SITE_CONNECTIONS_MAX)
        } else {
            (&self.handshakes, CONNECTIONS_MAX)
        };
        if !arrived.remote_address_validated() && handshakes.needs_retry(address) {
            if let Err(error) = arrived.retry() {
                error.into_incoming().ignore();
            }
            return;
        }
        if self.quic.open_connections() >= connections_max {
            return arrived.ignore();
        }
        match handshakes.try_acquire(address) {
            Some(handshake) if is_site(&arrived) => {
                let sites = self.sites.clone();
                connections.spawn(async move {
                    sites.enter(arrived).await;
                    drop(handshake);
                });
            }
            Some(handshake) => {
                connections.spawn(serve(self.shared.clone(), arrived, handshake));
            }
            None => arrived.ignore(),
        }
    }

    async fn connect_to(&self, to: &Member) -> Result<QuicLink, ConnectError> {
        let endpoint = self.endpoint_for(to.peer).map_err(|e| ConnectError::Lost(e.to_string()))?;
        let connecting = endpoint.connect_with(self.client_config(), to.peer, &to.name);
        let connecting = connecting.map_err(|e| connect_error(e, to))?;
        let connection = connecting.await.map_err(|e| classify_failure(&e, to))?;
        let end = |failure| match failure {
            // The connection's close reason is more informative than the stream error.
            ConnectError::Lost(why) => connection
                .close_reason()
                .map_or(ConnectError::Lost(why), |e| classify_failure(&e, to)),
            ConnectError::Rejected(rejection) => {
                rejection.close(&connection);
                ConnectError::Rejected(rejection)
            }
            other @ ConnectError::RejectedByPeer(_) => other,
        };
        let peer = self.exchange_hellos(&connection, to).await.map_err(end)?;
        Ok(QuicLink::new(self.shared.clone(), connection, peer, None))
    }

    /// Sends this node's proof and hello, and validates the peer's.
    ///
    /// The hello does not wait for the peer's proof, which would cost a round trip. It only goes to
    /// the holder of the certificate that was asked for, and says nothing about the data.
    async fn exchange_hellos(
        &self,
        connection: &Connection,
        to: &Member,
    ) -> Result<Member, ConnectError> {
        let opened = connection.open_bi().await;
        let (mut writer, mut reader) = opened.map_err(|e| ConnectError::Lost(e.to_string()))?;
        let key = &self.shared.key;
        hello::send_proof(key, Side::Dialer, connection, &mut writer).await?;
        let counters = Counters::new(&self.shared.metrics, "hello");
        let mut outgoing = Stream::new(tokio::io::empty(), writer, &counters);
        outgoing.write_frame(&self.shared.own_bytes, None).await?;
        outgoing.finish().await.map_err(|e| ConnectError::Lost(e.to_string()))?;
        let who = format!("{:?}", to.name);
        hello::check_proof(key, Side::Acceptor, connection, &mut reader, &who).await?;
        let mut stream = Stream::new(reader, tokio::io::sink(), &counters);
        let peer = read_hello(&mut stream, &self.shared, connection).await?;
        hello::check_dialed(&peer, to)?;
        Ok(peer)
    }
}

/// Passes a connection on once it is authenticated, which ends its `handshake`.
async fn serve(shared: Arc<EndpointShared>, arrived: quinn::Incoming, handshake: Handshake) {
    let Some((connection, peer, open)) = accept::authenticate(&shared, arrived).await else {
        return;
    };
    drop(handshake);
    let link = QuicLink::new(shared.clone(), connection, peer, Some(open));
    // This only fails during shutdown.
    let _ = shared.incoming.send(Arc::new(link)).await;
}

fn cannot_listen(listen: SocketAddr, error: &std::io::Error) -> String {
    let advice = config::listen_advice(error);
    format!("peer.listen: cannot listen on {listen}: {error}; {advice} peer.listen")
}

impl Dialer for Endpoint {
    fn dial<'a>(&'a self, to: &'a Member, within: Duration) -> BoxFuture<'a, Dialed> {
        Box::pin(async move {
            let Member { name, peer, .. } = to;
            let failure = match timeout(within, self.connect_to(to)).await {
                Ok(Ok(link)) => return Ok(Arc::new(link) as Arc<dyn Link>),
                Ok(Err(failure)) => failure,
                Err(_) => ConnectError::Lost(format!("no answer within {} s", within.as_secs())),
            };
            Err(match failure {
                ConnectError::Rejected(rejection) => {
                    self.shared.rejections.record(*peer, &rejection);
                    PeerError::Rejected(format!("{name} at {peer}: {}", rejection.detail))
                }
                ConnectError::RejectedByPeer(why) => {
                    PeerError::Rejected(format!("by {name} at {peer}: {why}"))
                }
                ConnectError::Lost(why) => {
                    PeerError::Unreachable(format!("{name} at {peer}: {why}"))
                }
            })
        })
    }
}

fn connect_error(error: quinn::ConnectError, to: &Member) -> ConnectError {
    match error {
        quinn::ConnectError::InvalidServerName(_) => {
            let detail = format!("{:?} is not a valid certificate name", to.name);
            Rejection::new(Reason::Name, detail).into()
        }
        other => ConnectError::Lost(other.to_string()),
    }
}

/// Classifies a dialed connection that closed before authentication finished.
fn classify_failure(error: &ConnectionError, to: &Member) -> ConnectError {
    let name = &to.name;
    // A machine that boots with the wrong date fails here, before a session can compare clocks.
    let out_of_date =
        quinn::TransportErrorCode::crypto(rustls::AlertDescription::CertificateExpired.into());
    match error {
        ConnectionError::ConnectionClosed(e) if is_protocol_mismatch(e.error_code) => {
            ConnectError::RejectedByPeer(tls::no_shared_protocol())
        }
        ConnectionError::TransportError(e) if e.code == out_of_date => {
            let detail = format!(
                "its certificate has expired or is not valid yet according to this node's clock; \
                 correct the clock, or renew the certificate (`kvs cert node {}`)",
                name.escape_debug(),
            );
            Rejection::new(Reason::Tls, detail).into()
        }
        ConnectionError::ConnectionClosed(e) if e.error_code == out_of_date => {
            let why = "it rejected this node's certificate, which has expired or is not valid yet \
                 according to its clock; correct that clock, or renew the certificate (`kvs cert \
                 node NAME`)";
            ConnectError::RejectedByPeer(why.to_owned())
        }
        ConnectionError::TransportError(e) if is_crypto(e.code) => {
            let detail = format!(
                "its certificate is not valid for {name:?} in this cluster ({e}); issue one from \
                 this cluster's CA (`kvs cert node {}`), or add its CA to peer.ca",
                name.escape_debug(),
            );
            Rejection::new(Reason::Tls, detail).into()
        }
        ConnectionError::ConnectionClosed(e) if is_crypto(e.error_code) => {
            ConnectError::RejectedByPeer(format!(
                "it rejected this node's certificate ({}); issue one from that cluster's CA (`kvs \
                 cert node NAME`)",
                e.error_code,
            ))
        }
        ConnectionError::ApplicationClosed(e)
            if e.error_code == VarInt::from_u32(Reason::Secret.code()) =>
        {
            let why = "it does not accept this node as a member of its cluster; give both the same \
                 gossip.key_file, and see its log for details";
            ConnectError::RejectedByPeer(why.to_owned())
        }
        ConnectionError::ApplicationClosed(e)
            if ![GRACEFUL_CLOSE, SHUTTING_DOWN].contains(&e.error_code) =>
        {
            let said = String::from_utf8_lossy(&e.reason);
            ConnectError::RejectedByPeer(printable(&said))
        }
        other => ConnectError::Lost(printable(&other.to_string())),
    }
}

#[cfg(test)]
mod tests;
