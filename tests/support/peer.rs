//! A fake peer that has a valid certificate and sends arbitrary bytes.
//!
//! It performs its own handshake, because the real endpoint cannot send truncated or oversized
//! frames.

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kvs_cluster::peer::encode_member;
use kvs_core::model::{
    Ancestry, Content, ContentType, Dot, Header, Key, Member, NodeId, Timestamp, Version,
};
use kvs_core::proto::context::CausalContext;
use kvs_core::proto::secret::{Secret, Side};
use kvs_core::proto::wire::bulk::{self, Bulk};
use kvs_core::proto::wire::{self, Push, PushAnswer, Pushed, Request, Response, WireRecord};
use kvs_runtime::clock::Clock;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{Connection, ConnectionError, Endpoint, RecvStream, SendStream};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::AsyncReadExt;
use tokio::time::timeout;

use super::cluster::Testbed;
use super::node::Node;

const WAIT: Duration = Duration::from_secs(30);
const PUSH: u8 = 1;
const SESSION: u8 = 2;
const SYSTEM: u8 = 3;
const FRAME_BYTES_MAX: usize = 17 << 20;

/// A connection to a node.
pub struct Peer {
    connection: Connection,
    _endpoint: Endpoint,
    me: Member,
}

impl Peer {
    /// Connects to `to` as the node `name` of `testbed`.
    pub async fn connect(testbed: &Testbed, name: &str, to: &Node) -> Self {
        let peer = Self::dial(testbed, name, to).await.expect("the certificate is good");
        let answer = peer.says_hello(&secret(testbed), name).await;
        assert!(answer.is_some_and(|bytes| !bytes.is_empty()), "a hello comes back");
        peer
    }

    /// Connects without sending a hello.
    pub async fn dial(testbed: &Testbed, name: &str, to: &Node) -> Result<Self, String> {
        testbed.certify(name);
        Self::dial_certified_by(testbed, name, to).await
    }

    /// Connects without sending a hello, with the existing certificate of `name`.
    pub async fn dial_certified_by(
        testbed: &Testbed,
        name: &str,
        to: &Node,
    ) -> Result<Self, String> {
        let mut endpoint =
            Endpoint::client(SocketAddr::from(([127, 0, 0, 1], 0))).expect("a UDP socket");
        endpoint.set_default_client_config(client_config(testbed, name));
        let address = to.peer.expect("it is clustered");
        let connecting = endpoint.connect(address, &to.place.name).expect("a name");
        let connection = timeout(WAIT, connecting).await.expect("an answer");
        let connection = connection.map_err(|e| e.to_string())?;
        Ok(Self { connection, _endpoint: endpoint, me: stranger(name) })
    }

    /// The proof that this end of the connection knows `secret`.
    pub fn proof(&self, secret: &Secret) -> [u8; 32] {
        let mut exported = [0; 32];
        let done =
            self.connection.export_keying_material(&mut exported, b"EXPORTER-kvs-peer-proof", b"");
        done.expect("a TLS connection has it");
        secret.peer_key().proof(Side::Dialer, &exported).into()
    }

    /// Sends a proof of `secret` and a hello from `name`, and returns the response.
    pub async fn says_hello(&self, secret: &Secret, name: &str) -> Option<Vec<u8>> {
        let member = Member { name: name.to_owned(), ..self.me.clone() };
        let hello = encode_member(&member).expect("a valid member");
        self.first_stream(secret, &framed(&hello)).await
    }

    /// Sends a proof of `secret` followed by `bytes`, and returns the response frame, if any.
    pub async fn first_stream(&self, secret: &Secret, bytes: &[u8]) -> Option<Vec<u8>> {
        let (mut to, mut from) = self.connection.open_bi().await.ok()?;
        to.write_all(&self.proof(secret)).await.ok()?;
        from.read_exact(&mut [0; 32]).await.ok()?;
        to.write_all(bytes).await.ok()?;
        // The node may have rejected the connection already.
        let _ = to.finish();
        read_frame(&mut from).await
    }

    /// Opens a stream that begins with these arbitrary bytes.
    pub async fn open_with(&self, bytes: &[u8]) -> (SendStream, RecvStream) {
        let opened = timeout(WAIT, self.connection.open_bi()).await.expect("it allows one");
        let (mut to, from) = opened.expect("the connection is open");
        to.write_all(bytes).await.expect("it takes them");
        (to, from)
    }

    pub async fn open_push(&self) -> (SendStream, RecvStream) {
        self.open_with(&[PUSH]).await
    }

    pub async fn open_session(&self) -> (SendStream, RecvStream) {
        self.open_with(&[SESSION]).await
    }

    /// Pushes records and waits for a response or the end of the stream.
    pub async fn push(&self, records: Vec<WireRecord>) {
        self.send_push(&push(records)).await;
    }

    /// Sends a push and returns the response, unless the node closes the stream.
    pub async fn send_push(&self, push: &Push) -> Option<PushAnswer> {
        let (mut to, mut from) = self.open_push().await;
        to.write_all(&framed(&wire::encode(push))).await.expect("it takes it");
        Some(wire::decode(&read_frame(&mut from).await?).expect("an answer to a push"))
    }

    /// Sends an encoded system set and waits until the node has merged it.
    pub async fn send_system(&self, set: &[u8]) {
        let (mut to, mut from) = self.open_with(&[SYSTEM]).await;
        to.write_all(&framed(set)).await.expect("it takes it");
        read_frame(&mut from).await.expect("an answer");
    }

    /// Sends `asks` on a new session stream and collects responses until the node closes it.
    pub async fn says(&self, asks: impl IntoIterator<Item = Request>) -> Vec<Response> {
        let (mut to, mut from) = self.open_session().await;
        let mut answers = Vec::new();
        for ask in asks {
            // Even if the node has closed the stream, its last response may still be readable.
            let _ = to.write_all(&framed(&wire::encode(&ask))).await;
            let Some(answer) = read_response(&mut from).await else { break };
            answers.push(answer);
        }
        answers
    }

    /// Opens a session with an empty context, sends `requests` and returns the responses. The node
    /// must have at least one write.
    pub async fn ask(&self, requests: &[Request]) -> Vec<Response> {
        let asks = opening(Timestamp::ZERO).into_iter().chain([Request::Runs(Vec::new())]);
        let answers = self.says(asks.chain(requests.iter().cloned())).await;
        assert!(matches!(answers.get(2), Some(Response::Runs(_))), "{answers:?}");
        answers.into_iter().skip(3).collect()
    }

    /// Waits until the node closes the connection, and returns the reason.
    pub async fn closed(&self) -> String {
        timeout(WAIT, self.connection.closed()).await.expect("it is closed").to_string()
    }

    /// Sends `bytes` on new streams until the node disconnects. Returns everything received,
    /// including the close reason.
    pub async fn pesters(&self, bytes: &[u8]) -> Vec<u8> {
        let mut came = Vec::new();
        while let Ok((mut to, mut from)) = self.connection.open_bi().await {
            // The node may close the connection at any time.
            let _ = to.write_all(bytes).await;
            let _ = to.finish();
            came.extend(from.read_to_end(FRAME_BYTES_MAX).await.unwrap_or_default());
        }
        if let ConnectionError::ApplicationClosed(close) = self.connection.closed().await {
            came.extend(&close.reason);
        }
        came
    }

    pub fn is_open(&self) -> bool {
        self.connection.close_reason().is_none()
    }
}

/// The first two messages of a session, with the sums of an empty context.
pub fn opening(high_water: Timestamp) -> [Request; 2] {
    [
        Request::Open(Clock::system().now()),
        Request::Sums(high_water, CausalContext::default().sums()),
    ]
}

/// Builds a push of records that replace nothing.
pub fn push(records: Vec<WireRecord>) -> Push {
    Push::Records { now: Clock::system().now(), records: records.into_iter().map(pushed).collect() }
}

pub fn pushed(WireRecord { key, header, body }: WireRecord) -> Pushed {
    Pushed { key, header, body: Some(body), replaced: None }
}

/// A valid record that no node has seen.
pub fn record(key: &str, value: &'static [u8]) -> WireRecord {
    let (clock, origin) = (Clock::system(), NodeId::from_u128(99));
    let (timestamp, origin_joined_at) = (clock.now(), Timestamp::saturating(1));
    let header = Header {
        version: Version { timestamp, origin_joined_at, uuid: clock.uuid() },
        dot: Dot::new(u64::from_le_bytes(clock.random()), 1),
        origin,
        parent: None,
        ancestry: Ancestry::default(),
        expires_at: None,
        content: Content::value(ContentType::octet_stream(), value),
    };
    WireRecord { key: Key::parse(key).expect("a key"), header, body: value.into() }
}

/// A member that no node has met.
fn stranger(name: &str) -> Member {
    let nowhere = SocketAddr::from(([127, 0, 0, 1], 9));
    Member {
        id: NodeId::from_bytes(Clock::system().random()),
        name: name.to_owned(),
        joined_at: Timestamp::saturating(1),
        started_at: Timestamp::ZERO,
        gossip: nowhere,
        peer: nowhere,
        http: nowhere,
        software: "test".to_owned(),
    }
}

/// Reads the testbed's cluster secret.
pub fn secret(testbed: &Testbed) -> Secret {
    let text = fs::read_to_string(testbed.file("secret")).expect("the secret is there");
    Secret::parse(&text).expect("a secret")
}

/// Wraps `bytes` in an uncompressed frame.
pub fn framed(bytes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(bytes.len()).expect("a short frame").to_le_bytes();
    [&length, &length, bytes].concat()
}

/// Reads a response, together with the parts that precede it.
async fn read_response(from: &mut RecvStream) -> Option<Response> {
    let mut parts = Vec::new();
    loop {
        match wire::decode(&read_frame(from).await?).expect("a message of a session") {
            Response::Bulk(Bulk::Part(records)) => parts.extend(records),
            mut response => {
                bulk::join(&mut response, parts).expect("parts of this response");
                return Some(response);
            }
        }
    }
}

async fn read_frame(from: &mut RecvStream) -> Option<Vec<u8>> {
    let reading = async {
        let [sent, plain] = [from.read_u32_le().await.ok()?, from.read_u32_le().await.ok()?];
        assert!(sent <= plain && plain as usize <= FRAME_BYTES_MAX, "a frame of {plain} bytes");
        let mut frame = vec![0; sent as usize];
        from.read_exact(&mut frame).await.ok()?;
        if sent == plain { Some(frame) } else { wire::unpack(&frame, plain as usize).ok() }
    };
    timeout(WAIT, reading).await.expect("an answer or an end")
}

fn client_config(testbed: &Testbed, name: &str) -> quinn::ClientConfig {
    let read = |file: &str| fs::read(testbed.file(file)).expect("the file is there");
    let certificate = |file: &str| CertificateDer::from_pem_slice(&read(file)).expect("PEM");
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate("ca.pem")).expect("an authority");
    let key = PrivateKeyDer::from_pem_slice(&read(&format!("{name}-key.pem"))).expect("PEM");
    let provider = kvs_runtime::certificate::files::provider();
    let mut tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("TLS 1.3")
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![certificate(&format!("{name}.pem"))], key)
        .expect("a key that goes with it");
    tls.alpn_protocols =
        vec![format!("kvs-peer/{}", kvs_core::proto::release::PROTOCOLS.oldest).into()];
    quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).expect("QUIC")))
}
