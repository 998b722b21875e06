//! Authenticates incoming connections.
//!
//! No connection is passed on until the peer's certificate, secret and name have been verified. Until
//! then, every step has a deadline and the peer can send only a few kilobytes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quinn::{Connection, ConnectionError, TransportErrorCode, VarInt};
use rustls::AlertDescription;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::framing::{Counters, HELLO_BYTES_MAX, Stream};
use super::limits::FrameBudget;
use super::rejection::{ConnectError, Reason, Rejection, RejectionLog, printable};
use super::tls::peer_chain;
use super::trust::Trust;
use super::{Link, hello, tls};
use kvs_core::model::Member;
use kvs_core::model::member::Connected;
use kvs_core::proto::secret::{PeerKey, Side};
use kvs_runtime::certificate;
use kvs_runtime::clock::Clock;
use kvs_runtime::telemetry::Metrics;

/// The timeout for the TLS handshake, which takes seconds on a slow link.
pub(super) const HANDSHAKE_MAX: Duration = Duration::from_secs(15);
/// The timeout for the proof and the hello, besides a few round trips.
const GREETING_MAX: Duration = Duration::from_secs(5);
/// The QUIC error codes that carry TLS alerts (RFC 9000, section 20.1).
const CRYPTO_ERRORS: std::ops::Range<u64> = 0x100..0x200;
/// The TLS alert for a failed protocol negotiation.
const NO_APPLICATION_PROTOCOL: u64 = CRYPTO_ERRORS.start + 120;
/// The maximum number of accepted connections per certificate. A new connection evicts the oldest,
/// which may be left over from a crash.
pub(super) const CONNECTIONS_PER_CERTIFICATE_MAX: usize = 2;
/// The QUIC error code for a graceful close.
pub(super) const GRACEFUL_CLOSE: VarInt = VarInt::from_u32(0);
/// The QUIC error code with which a node closes its connections when it shuts down.
pub(super) const SHUTTING_DOWN: VarInt = VarInt::from_u32(0x10);
/// See [`Closed::Duplicate`](super::Closed::Duplicate).
pub(super) const DUPLICATE: VarInt = VarInt::from_u32(0x11);

/// Authenticates a connection. Returns `None` if it was rejected or lost.
pub(super) async fn authenticate(
    shared: &Arc<EndpointShared>,
    arrived: quinn::Incoming,
) -> Option<(Connection, Member, AcceptedConnection)> {
    let address = arrived.remote_address();
    let late = || Rejection::new(Reason::Timeout, "the handshake took too long");
    let handshake = async { arrived.accept()?.await };
    let connection = match timeout(HANDSHAKE_MAX, handshake).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => {
            shared.rejections.record(address, &classify_rejection(&error)?);
            return None;
        }
        Err(_) => {
            shared.rejections.record(address, &late());
            return None;
        }
    };
    let within = GREETING_MAX + 4 * connection.rtt();
    let greeted = match timeout(within, accept_handshake(shared, &connection)).await {
        Ok(greeted) => greeted,
        Err(_) => Err(late().into()),
    };
    match greeted {
        Ok(from) => {
            let certificate = peer_chain(&connection).first().map(|der| blake3::hash(der).into());
            let open = shared.register(certificate.unwrap_or_default(), connection.clone());
            tracing::debug!("{} connected from {address}", from.name);
            return Some((connection, from, open));
        }
        Err(ConnectError::Rejected(rejection)) => {
            shared.rejections.record(address, &rejection);
            rejection.close(&connection);
        }
        Err(ConnectError::RejectedByPeer(why) | ConnectError::Lost(why)) => {
            tracing::debug!("{address} disconnected during the hello exchange: {why}");
        }
    }
    None
}

/// Classifies a failed handshake. Returns `None` if the connection was simply lost.
fn classify_rejection(error: &ConnectionError) -> Option<Rejection> {
    let advice = "give both nodes certificates from the same CA (`kvs cert node NAME`) and the \
                  same ca.pem, and check their clocks";
    let tls = |said: String| Rejection::new(Reason::Tls, format!("{said}; {advice}"));
    match error {
        ConnectionError::TransportError(e) if is_protocol_mismatch(e.code) => {
            Some(Rejection::new(Reason::Malformed, tls::no_shared_protocol()))
        }
        ConnectionError::TransportError(e) if is_crypto(e.code) => {
            Some(tls(format!("this node rejected the peer's certificate ({e})")))
        }
        ConnectionError::ConnectionClosed(e) if is_crypto(e.error_code) => {
            let why = describe_alert(e.error_code);
            Some(tls(format!("the peer rejected this node's certificate ({why})")))
        }
        ConnectionError::TransportError(_) | ConnectionError::VersionMismatch => {
            let detail = format!("the peer's QUIC implementation is incompatible: {error}");
            Some(Rejection::new(Reason::Malformed, detail))
        }
        ConnectionError::TimedOut => Some(Rejection::new(
            Reason::Timeout,
            "the peer stopped responding during the handshake",
        )),
        _ => None,
    }
}

/// Describes a TLS alert (RFC 8446, section 6), spelling out the ones an operator can fix.
fn describe_alert(code: TransportErrorCode) -> String {
    let number = u64::from(code).checked_sub(CRYPTO_ERRORS.start).map(u8::try_from);
    match number.and_then(Result::ok).map(AlertDescription::from) {
        Some(AlertDescription::CertificateExpired) => {
            "it has expired or is not valid yet according to the peer's clock".to_owned()
        }
        Some(AlertDescription::UnknownCA) => {
            "the peer does not trust the CA that signed it".to_owned()
        }
        _ => code.to_string(),
    }
}

pub(super) fn is_protocol_mismatch(code: TransportErrorCode) -> bool {
    u64::from(code) == NO_APPLICATION_PROTOCOL
}

pub(super) fn is_crypto(code: TransportErrorCode) -> bool {
    CRYPTO_ERRORS.contains(&u64::from(code))
}

fn certified_names(connection: &Connection) -> Vec<String> {
    peer_chain(connection).first().map_or_default(|der| certificate::dns_names(der))
}

/// Exchanges proofs of the cluster secret and then hellos. The peer goes first each time.
async fn accept_handshake(
    shared: &EndpointShared,
    connection: &Connection,
) -> Result<Member, ConnectError> {
    // Close the connection before dropping the stream, or the peer would never see the reason.
    let close = |failure: ConnectError| {
        if let ConnectError::Rejected(rejection) = &failure {
            rejection.close(connection);
        }
        failure
    };
    let opened = connection.accept_bi().await;
    let (mut writer, mut reader) =
        opened.map_err(|e| ConnectError::Lost(printable(&e.to_string())))?;
    let key = &shared.key;
    let who = format!("{:?}", certified_names(connection));
    hello::check_proof(key, Side::Dialer, connection, &mut reader, &who).await.map_err(close)?;
    hello::send_proof(key, Side::Acceptor, connection, &mut writer).await?;
    let counters = Counters::new(&shared.metrics, "hello");
    let mut stream = Stream::new(reader, writer, &counters);
    exchange_hellos(shared, connection, &mut stream).await.map_err(close)
}

async fn exchange_hellos(
    shared: &EndpointShared,
    connection: &Connection,
    stream: &mut Stream,
) -> Result<Member, ConnectError> {
    let peer = read_hello(stream, shared, connection).await?;
    stream.write_frame(&shared.own_bytes, None).await?;
    stream.finish().await.map_err(|e| ConnectError::Lost(e.to_string()))?;
    Ok(peer)
}

/// Reads the peer's hello and validates it against its certificate and the ids in use.
pub(super) async fn read_hello(
    stream: &mut Stream,
    shared: &EndpointShared,
    connection: &Connection,
) -> Result<Member, ConnectError> {
    stream.bytes_max = HELLO_BYTES_MAX;
    let Some(frame) = stream.read_frame(None).await? else {
        return Err(
            Rejection::new(Reason::Malformed, "the first stream ended without a hello").into()
        );
    };
    let peer = hello::read(&frame, &shared.own, &certified_names(connection))?;
    hello::check_id(&peer, &shared.connected.borrow())?;
    Ok(peer)
}

/// State shared by all connections of an endpoint.
pub(super) struct EndpointShared {
    pub(super) own: Member,
    pub(super) own_bytes: Vec<u8>,
    /// Proves that this node belongs to the cluster.
    pub(super) key: PeerKey,
    pub(super) budget: FrameBudget,
    pub(super) clock: Clock,
    pub(super) metrics: Arc<Metrics>,
    pub(super) rejections: RejectionLog,
    pub(super) incoming: mpsc::Sender<Arc<dyn Link>>,
    /// Accepted connections, by certificate hash.
    pub(super) open: Mutex<BTreeMap<[u8; 32], SameCertificate>>,
    pub(super) trust: Mutex<Trust>,
    /// The members that are connected, from replication.
    pub(super) connected: watch::Receiver<Connected>,
}

/// The open connections that presented the same certificate.
pub(super) struct SameCertificate {
    /// Oldest first. Never empty.
    connections: VecDeque<Connection>,
    /// Shared so that a peer cannot get more memory by opening more connections.
    budget: FrameBudget,
}

impl EndpointShared {
    pub(super) fn trust(&self) -> MutexGuard<'_, Trust> {
        self.trust.lock()
    }

    /// Records an accepted connection under the hash of its certificate, and closes the oldest one
    /// if there are now too many.
    fn register(
        self: &Arc<Self>,
        certificate: [u8; 32],
        connection: Connection,
    ) -> AcceptedConnection {
        let id = connection.stable_id();
        let mut open = self.open.lock();
        let SameCertificate { connections, budget } =
            open.entry(certificate).or_insert_with(|| SameCertificate {
                connections: VecDeque::new(),
                budget: self.budget.share(),
            });
        connections.push_back(connection);
        if connections.len() > CONNECTIONS_PER_CERTIFICATE_MAX
            && let Some(oldest) = connections.pop_front()
        {
            oldest.close(GRACEFUL_CLOSE, b"replaced by a newer connection from the same node");
        }
        let budget = budget.clone();
        AcceptedConnection { shared: self.clone(), certificate, id, budget }
    }
}

/// A guard that unregisters an accepted connection when dropped.
pub(super) struct AcceptedConnection {
    shared: Arc<EndpointShared>,
    certificate: [u8; 32],
    id: usize,
    pub(super) budget: FrameBudget,
}

impl Drop for AcceptedConnection {
    fn drop(&mut self) {
        let mut open = self.shared.open.lock();
        // `register` may have evicted this connection already.
        if let Some(SameCertificate { connections, .. }) = open.get_mut(&self.certificate) {
            connections.retain(|connection| connection.stable_id() != self.id);
            if connections.is_empty() {
                open.remove(&self.certificate);
            }
        }
    }
}
