//! Tests the endpoint against honest and hostile peers, using real QUIC over loopback.

use futures_util::future::FutureExt;
use quinn::{Connection, VarInt};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::*;
use crate::peer::accept::CONNECTIONS_PER_CERTIFICATE_MAX;
use crate::peer::{
    Closed, FRAME_BYTES_MAX, HubDialer, HubPeer, SiteDialer, SitePeer, StreamKind, site_key,
    websocket_accept,
};
use crate::testing::ignore_stalls;
use kvs_core::model::{NodeId, Timestamp};
use kvs_core::proto::secret::{Secret, Side};
use kvs_runtime::certificate;
use kvs_runtime::clock::Fixed;

const DEADLINE: Duration = Duration::from_secs(20);

async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, future).await.expect("within the deadline")
}

struct Ca(String, String);

impl Ca {
    fn new() -> Self {
        let (cert, key) = certificate::make_ca(&Clock::system()).unwrap();
        Self(cert, key)
    }

    /// Builds a TLS configuration with a certificate from this CA. It trusts `trusted`, which may
    /// be a different CA.
    fn tls(&self, name: &str, trusted: &Self) -> Tls {
        self.tls_issued(&Clock::system(), name, trusted)
    }

    /// Like [`Self::tls`], with a certificate that was issued when `clock` says.
    fn tls_issued(&self, clock: &Clock, name: &str, trusted: &Self) -> Tls {
        let (cert, key) = certificate::make_node(clock, &self.0, &self.1, name, &[]).unwrap();
        let der = |pem: &str| vec![CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()];
        let material = tls::Material {
            authorities: der(&trusted.0),
            chain: der(&cert),
            key: PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap(),
        };
        tls::configure(material, &Clock::system()).unwrap()
    }
}

/// A stream that a peer opened on a connection that it dialed.
struct Incoming {
    link: Arc<dyn Link>,
    kind: StreamKind,
    stream: Stream,
}

/// Holds each accepted connection until it ends, and passes on its streams.
async fn accept_streams(mut links: mpsc::Receiver<Arc<dyn Link>>, streams: mpsc::Sender<Incoming>) {
    while let Some(link) = links.recv().await {
        let streams = streams.clone();
        tokio::spawn(async move {
            while let Ok((kind, stream)) = link.accept().await {
                let _ = streams.send(Incoming { link: link.clone(), kind, stream }).await;
            }
        });
    }
}

struct Node {
    endpoint: Arc<Endpoint>,
    me: Member,
    incoming: mpsc::Receiver<Incoming>,
    metrics: Arc<Metrics>,
    /// Sets the connections that this node sees.
    shown: watch::Sender<Connected>,
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

impl Node {
    fn start(tls: Tls, name: &str, id: u128, cluster: u8) -> Self {
        let nowhere = SocketAddr::from(([127, 0, 0, 1], 0));
        let me = Member {
            id: NodeId::from_u128(id),
            name: name.into(),
            joined_at: Timestamp::saturating(1),
            started_at: Timestamp::ZERO,
            gossip: nowhere,
            peer: nowhere,
            http: nowhere,
            software: "test".into(),
        };
        Self::start_as(tls, me, cluster, Clock::system())
    }

    fn start_as(tls: Tls, me: Member, cluster: u8, clock: Clock) -> Self {
        let bound = BoundSocket::with_tls(tls, "127.0.0.1:0".parse().unwrap()).unwrap();
        let own = bound.local_addr();
        let me = Member { gossip: own, peer: own, http: own, ..me };
        let metrics = Metrics::new();
        let (sender, links) = mpsc::channel(16);
        let (streams, incoming) = mpsc::channel(16);
        tokio::spawn(accept_streams(links, streams));
        let (shown, connected) = watch::channel(Connected::new());
        let key = Secret::from_entropy([cluster; 64]).peer_key();
        let own = me.clone();
        let new =
            Endpoint::new(bound, own, key, clock, metrics.clone(), sender, connected).unwrap();
        let endpoint = Arc::new(new);
        let stop = CancellationToken::new();
        let running = endpoint.clone();
        let stopped = stop.clone();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move { running.run(stopped).await });
        Self { endpoint, me, incoming, metrics, shown, stop, tasks }
    }

    /// Starts a node in cluster 1 with a certificate from `ca`.
    fn good(ca: &Ca, name: &str, id: u128) -> Self {
        Self::start(ca.tls(name, ca), name, id, 1)
    }

    async fn dial(&self, to: &Member) -> Result<Arc<dyn Link>, PeerError> {
        within(self.endpoint.dial(to, Duration::from_secs(5))).await
    }

    async fn rejected(&self, to: &Member) -> String {
        match self.dial(to).await {
            Err(PeerError::Rejected(why)) => why,
            Err(other) => panic!("expected a refusal, got {other}"),
            Ok(_) => panic!("not refused"),
        }
    }

    fn count(&self, reason: &'static str) -> u64 {
        self.metrics.peer_refused.get_or_create(&[("reason", reason)]).get()
    }

    /// Waits until the counter for `reason` reaches `n`.
    async fn counted(&self, reason: &'static str, n: u64) {
        within(async {
            while self.count(reason) < n {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        })
        .await;
        assert_eq!(self.count(reason), n, "{reason}");
    }

    /// Sends a frame from `from` to this node and back.
    async fn serves(&mut self, from: &Self) {
        let link = from.dial(&self.me).await.unwrap();
        let mut there = within(link.open(StreamKind::Session)).await.unwrap();
        within(there.send(b"ping")).await.unwrap();
        let mut here = within(self.incoming.recv()).await.unwrap();
        assert_eq!((here.kind, here.link.peer()), (StreamKind::Session, &from.me));
        assert_eq!(within(here.stream.receive()).await.unwrap().unwrap(), &b"ping"[..]);
        within(here.stream.send(b"pong")).await.unwrap();
        assert_eq!(within(there.receive()).await.unwrap().unwrap(), &b"pong"[..]);
    }

    /// Connects and stops after the TLS handshake.
    async fn raw(&self, to: &Self) -> Connection {
        let client = self.endpoint.client_config();
        let to = &to.me;
        within(self.endpoint.quic.connect_with(client, to.peer, &to.name).unwrap()).await.unwrap()
    }

    /// Sends `bytes` instead of a proof on a new connection; returns how it was closed.
    async fn proven_with(&self, to: &Self, bytes: &[u8]) -> (VarInt, Vec<u8>) {
        let connection = self.raw(to).await;
        let (mut writer, _reader) = connection.open_bi().await.unwrap();
        writer.write_all(bytes).await.unwrap();
        // The node may have closed the connection already.
        let _ = writer.finish();
        closed_with(&connection).await
    }

    /// Connects and exchanges proofs. Returns the connection and its first stream.
    async fn proven(&self, to: &Self) -> (Connection, quinn::SendStream, quinn::RecvStream) {
        let connection = self.raw(to).await;
        let (mut writer, mut reader) = connection.open_bi().await.unwrap();
        let key = &self.endpoint.shared.key;
        hello::send_proof(key, Side::Dialer, &connection, &mut writer).await.unwrap();
        let checked = hello::check_proof(key, Side::Acceptor, &connection, &mut reader, "it");
        within(checked).await.unwrap();
        (connection, writer, reader)
    }

    /// Sends `bytes` instead of a hello on a new connection; returns its close code.
    async fn greeted_with(&self, to: &Self, bytes: &[u8]) -> VarInt {
        let (connection, mut writer, _reader) = self.proven(to).await;
        writer.write_all(bytes).await.unwrap();
        writer.finish().unwrap();
        closed_with(&connection).await.0
    }

    /// Connects and exchanges hellos, without wrapping the connection in a [`Link`].
    async fn greeted(&self, to: &Self) -> Connection {
        let (connection, mut writer, mut reader) = self.proven(to).await;
        let hello = &self.endpoint.shared.own_bytes;
        let length = u32::try_from(hello.len()).unwrap().to_le_bytes();
        writer.write_all(&[&length, &length, hello.as_slice()].concat()).await.unwrap();
        writer.finish().unwrap();
        within(reader.read_to_end(4096)).await.unwrap();
        connection
    }
}

/// Waits for the peer to close the connection, and returns the code and reason.
async fn closed_with(connection: &Connection) -> (VarInt, Vec<u8>) {
    match within(connection.closed()).await {
        quinn::ConnectionError::ApplicationClosed(close) => {
            (close.error_code, close.reason.to_vec())
        }
        other => panic!("{other}"),
    }
}

fn pair() -> (Ca, Node, Node) {
    ignore_stalls();
    let ca = Ca::new();
    let n1 = Node::good(&ca, "n1", 1);
    let n2 = Node::good(&ca, "n2", 2);
    (ca, n1, n2)
}

#[tokio::test]
async fn two_nodes_exchange_frames_both_ways_up_to_the_longest() {
    let (_ca, mut n1, mut n2) = pair();
    n1.serves(&n2).await;
    n2.serves(&n1).await;
    let link = n1.dial(&n2.me).await.unwrap();
    let mut there = link.open(StreamKind::Push).await.unwrap();
    let longest: Vec<u8> = (0..FRAME_BYTES_MAX).map(|i| i.to_le_bytes()[0]).collect();
    let echo = async {
        let incoming = n2.incoming.recv().await.unwrap();
        assert_eq!((incoming.kind, incoming.link.peer()), (StreamKind::Push, &n1.me));
        let mut here = incoming.stream;
        while let Some(frame) = here.receive().await.unwrap() {
            here.send(&frame).await.unwrap();
        }
        here.finish().await.unwrap();
        (here.bytes_sent(), here.bytes_received())
    };
    let say = async {
        for frame in [&b"first"[..], b"", &longest] {
            there.send(frame).await.unwrap();
            assert_eq!(there.receive().await.unwrap().unwrap(), frame);
        }
        there.finish().await.unwrap();
        assert!(there.receive().await.unwrap().is_none());
    };
    let ((sent, received), ()) = within(async { tokio::join!(echo, say) }).await;
    // Only the side that opens a stream sends the kind byte.
    assert_eq!((there.bytes_sent(), there.bytes_received()), (received, sent));
    assert_eq!(received, sent + 1);
    let bytes = |node: &Node, direction, stream| {
        let labels = [("direction", direction), ("stream", stream)];
        node.metrics.peer_bytes.get_or_create(&labels).get()
    };
    assert_eq!(bytes(&n1, "sent", "push"), received);
    assert_eq!(bytes(&n2, "received", "push"), received);
    assert_eq!(bytes(&n2, "sent", "push"), sent);
    assert!(bytes(&n1, "sent", "hello") > 0);
    assert_eq!(bytes(&n1, "sent", "hello"), bytes(&n2, "received", "hello"));
}

#[tokio::test]
async fn the_side_that_was_dialed_can_open_streams_and_say_why_it_closes() {
    let (_ca, n1, mut n2) = pair();
    for why in [Closed::Lost, Closed::ShuttingDown] {
        let dialed = n1.dial(&n2.me).await.unwrap();
        assert_eq!(dialed.peer(), &n2.me);
        let mut first = dialed.open(StreamKind::Push).await.unwrap();
        within(first.send(b"x")).await.unwrap();
        let accepted = within(n2.incoming.recv()).await.unwrap().link;

        let received = dialed.received();
        let mut there = within(accepted.open(StreamKind::System)).await.unwrap();
        within(there.send(b"back")).await.unwrap();
        let (kind, mut here) = within(dialed.accept()).await.unwrap();
        assert_eq!(kind, StreamKind::System);
        assert_eq!(within(here.receive()).await.unwrap().unwrap(), &b"back"[..]);
        assert!(dialed.received() > received);

        accepted.close(why);
        assert_eq!(within(dialed.accept()).await.err(), Some(why));
    }
}

#[tokio::test]
async fn a_stop_ends_links_and_streams_and_later_dials_are_unreachable() {
    let (ca, mut n1, mut n2) = pair();
    let link = n1.dial(&n2.me).await.unwrap();
    let mut stream = link.open(StreamKind::Session).await.unwrap();
    within(stream.send(b"x")).await.unwrap();
    let incoming = within(n2.incoming.recv()).await.unwrap();
    assert!(link.accept().now_or_never().is_none());
    let side =
        |node: &Node, side| node.metrics.peer_connections.get_or_create(&[("side", side)]).get();
    assert_eq!((side(&n1, "dialed"), side(&n2, "accepted")), (1, 1));
    n2.stop.cancel();
    within(n2.tasks.join_next()).await.unwrap().unwrap();
    assert_eq!(within(link.accept()).await.err(), Some(Closed::ShuttingDown));
    assert!(matches!(within(stream.receive()).await, Err(PeerError::Unreachable(_))));
    assert!(matches!(link.open(StreamKind::Push).await, Err(PeerError::Unreachable(_))));
    assert!(matches!(n1.dial(&n2.me).await, Err(PeerError::Unreachable(_))));
    drop((link, incoming));
    assert_eq!((side(&n1, "dialed"), side(&n2, "accepted")), (0, 0));
    let n3 = Node::good(&ca, "n3", 3);
    n1.serves(&n3).await;
}

#[tokio::test]
async fn certificates_of_another_authority_are_rejected_on_both_sides() {
    let (ca, mut n1, n2) = pair();
    let foreign = Ca::new();
    let stranger = Node::start(foreign.tls("n3", &foreign), "n3", 3, 1);
    let why = stranger.rejected(&n1.me).await;
    assert!(why.contains("kvs cert node n1"), "{why}");
    stranger.counted("tls", 1).await;
    n1.counted("tls", 1).await;

    let credulous = Node::start(foreign.tls("n4", &ca), "n4", 4, 1);
    let why = credulous.rejected(&n1.me).await;
    assert!(why.contains("rejected this node's certificate"), "{why}");
    n1.counted("tls", 2).await;
    n1.serves(&n2).await;
}

#[tokio::test]
async fn connections_in_both_directions_end_with_the_trust_in_their_authority() {
    let (ca, n1, thief) = pair();
    let links = [n1.dial(&thief.me).await.unwrap(), thief.dial(&n1.me).await.unwrap()];
    // This one has passed TLS, but holds back its hello until the CA has been replaced.
    let (late, mut writer, _reader) = thief.proven(&n1).await;
    n1.endpoint.replace_tls(ca.tls("n1", &ca));
    assert!(links.iter().all(|link| link.accept().now_or_never().is_none()));

    let new = Ca::new();
    n1.endpoint.replace_tls(new.tls("n1", &new));
    for link in links {
        assert_eq!(within(link.accept()).await.err(), Some(Closed::Lost));
    }
    let hello = &thief.endpoint.shared.own_bytes;
    let length = u32::try_from(hello.len()).unwrap().to_le_bytes();
    writer.write_all(&[&length, &length, hello.as_slice()].concat()).await.unwrap();
    assert_eq!(closed_with(&late).await.1, b"the certificate is no longer trusted");
}

#[tokio::test]
async fn a_connection_ends_when_its_certificate_expires() {
    let (ca, template, _) = pair();
    let (now, day) = (Clock::system().now().micros(), 86_400_000_000);
    let time = Fixed::new(now, 1);
    let clock = Clock::from_source(time.clone());
    let tls = tls::configure(ca.tls("n1", &ca).material, &clock).unwrap();
    let n1 = Node::start_as(tls, template.me, 1, clock);
    let issued = Clock::from_source(Fixed::new(now - 730 * day, 1));
    let expiring = Node::start(ca.tls_issued(&issued, "n3", &ca), "n3", 3, 1);
    let link = expiring.dial(&n1.me).await.unwrap();
    time.pass(Duration::from_micros(2 * day));
    assert_eq!(within(link.accept()).await.err(), Some(Closed::Lost));
    assert!(expiring.rejected(&n1.me).await.contains("has expired"));
}

#[tokio::test]
async fn a_peer_without_a_certificate_is_rejected() {
    let (ca, mut n1, n2) = pair();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca.0.as_bytes()).unwrap()).unwrap();
    let provider = kvs_runtime::certificate::files::provider();
    let mut bare = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    bare.alpn_protocols =
        vec![format!("kvs-peer/{}", kvs_core::proto::release::PROTOCOLS.newest).into()];
    let bare = quinn::crypto::rustls::QuicClientConfig::try_from(bare).unwrap();
    let bare = quinn::ClientConfig::new(Arc::new(bare));
    let connecting = n2.endpoint.quic.connect_with(bare, n1.me.peer, "n1").unwrap();
    if let Ok(connection) = within(connecting).await {
        within(connection.closed()).await;
    }
    n1.counted("tls", 1).await;
    n1.serves(&n2).await;
}

#[tokio::test]
async fn a_peer_with_another_name_or_another_id_is_rejected() {
    let (ca, mut n1, n2) = pair();
    let liar = Node::start(ca.tls("n3", &ca), "n9", 3, 1);
    let why = liar.rejected(&n1.me).await;
    assert!(why.contains("n9") && why.contains("n3"), "{why}");
    n1.counted("name", 1).await;

    // Try a name that is not in the certificate, then the wrong id.
    let why = n2.rejected(&Member { name: "n7".into(), ..n1.me.clone() }).await;
    assert!(why.contains("n7"), "{why}");
    n2.counted("tls", 1).await;
    let why = n2.rejected(&Member { id: NodeId::from_u128(7), ..n1.me.clone() }).await;
    assert!(why.contains("peer.advertise"), "{why}");
    n2.counted("name", 1).await;
    n1.serves(&n2).await;
}

#[tokio::test]
async fn the_id_of_a_member_is_rejected_under_another_name_but_not_at_another_address() {
    let (ca, mut n1, mut n2) = pair();
    n2.shown.send_replace([(n1.me.id, n1.me.clone())].into());
    let impostor = Node::good(&ca, "n3", 1);
    let why = impostor.rejected(&n1.me).await;
    assert!(why.contains("both ends have the id"), "{why}");
    let why = impostor.rejected(&n2.me).await;
    assert!(why.contains("claims the id of \"n1\""), "{why}");
    assert!(n2.rejected(&impostor.me).await.contains("claims the id of \"n1\""));
    n2.counted("name", 2).await;
    let moved = Member { started_at: Timestamp::saturating(2), ..n1.me.clone() };
    n2.serves(&Node::start_as(ca.tls("n1", &ca), moved, 1, Clock::system())).await;
    n1.serves(&n2).await;
}

#[tokio::test]
async fn a_peer_without_the_secret_is_rejected_and_learns_nothing() {
    let (ca, mut n1, n2) = pair();
    let other = Node::start(ca.tls("n3", &ca), "n3", 3, 2);
    let why = other.rejected(&n1.me).await;
    assert!(why.contains("same gossip.key_file"), "{why}");
    n1.counted("secret", 1).await;
    // Dialing in the other direction fails too.
    let why = n1.rejected(&other.me).await;
    assert!(why.contains("same gossip.key_file"), "{why}");
    other.counted("secret", 1).await;

    let bare = (VarInt::from_u32(2), Vec::new());
    for (at, bytes) in [vec![], vec![0; 31], vec![0; 32], vec![7; 5000]].into_iter().enumerate() {
        assert_eq!(n2.proven_with(&n1, &bytes).await, bare, "{} bytes", bytes.len());
        n1.counted("secret", 2 + at as u64).await;
    }
    n1.serves(&n2).await;
}

#[tokio::test]
async fn a_proof_is_bound_to_its_connection_and_cannot_be_reflected() {
    let (_ca, mut n1, n2) = pair();
    let key = &n2.endpoint.shared.key;
    let connections = [n2.raw(&n1).await, n2.raw(&n1).await];
    let exported = connections.each_ref().map(|connection| {
        let mut bytes = [0; 32];
        let label = b"EXPORTER-kvs-peer-proof";
        connection.export_keying_material(&mut bytes, label, b"").unwrap();
        bytes
    });
    let proofs = [key.proof(Side::Dialer, &exported[1]), key.proof(Side::Acceptor, &exported[1])];
    for (connection, proof) in connections.iter().zip(proofs) {
        let (mut writer, _reader) = connection.open_bi().await.unwrap();
        writer.write_all(proof.as_bytes()).await.unwrap();
        assert_eq!(closed_with(connection).await, (VarInt::from_u32(2), Vec::new()));
    }
    n1.counted("secret", 2).await;
    n1.serves(&n2).await;
}

#[tokio::test]
async fn a_stranger_can_send_only_a_few_bytes() {
    let (_ca, n1, n2) = pair();
    let connection = n2.raw(&n1).await;
    let (mut writer, _reader) = connection.open_bi().await.unwrap();
    assert!(connection.open_bi().now_or_never().is_none(), "one stream");
    // The node closes the connection after the bad proof, without reading the rest.
    assert!(within(writer.write_all(&vec![7; 1 << 20])).await.is_err());
}

#[tokio::test]
async fn malformed_hellos_are_rejected_and_counted() {
    let (_ca, mut n1, n2) = pair();
    for (i, bytes) in
        [&b""[..], &[3, 0, 0, 0, 3, 0, 0, 0, 9, 9, 9], &[9, 0, 0, 0, 1], &[0; 8]].iter().enumerate()
    {
        assert_eq!(n2.greeted_with(&n1, bytes).await, VarInt::from_u32(4));
        n1.counted("malformed", u64::try_from(i).unwrap() + 1).await;
    }
    assert_eq!(n2.greeted_with(&n1, &[1, 16, 0, 0, 1, 16, 0, 0]).await, VarInt::from_u32(5));
    n1.counted("oversized", 1).await;
    n1.serves(&n2).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_peer_that_stays_silent_is_timed_out() {
    let (_ca, mut n1, n2) = pair();
    let silent = n2.raw(&n1).await;
    n1.serves(&n2).await;
    assert_eq!(closed_with(&silent).await.0, VarInt::from_u32(6));
    n1.counted("timeout", 1).await;
}

#[tokio::test]
async fn a_bad_stream_is_rejected_and_its_connection_lives_on() {
    let (_ca, mut n1, n2) = pair();
    let connection = n2.greeted(&n1).await;
    let (mut writer, mut reader) = connection.open_bi().await.unwrap();
    writer.write_all(&[77]).await.unwrap();
    let reset = within(reader.read_to_end(1)).await.unwrap_err();
    assert!(reset.to_string().contains("reset"), "{reset}");
    n1.counted("malformed", 1).await;

    // a truncated frame, then an oversized one
    for (bytes, reason) in
        [(&[9, 0, 0, 0, 9, 0, 0, 0, 1][..], "malformed"), (&[9, 0, 0, 0, 1, 0, 16, 1], "oversized")]
    {
        let before = n1.count(reason);
        let (mut writer, _reader) = connection.open_bi().await.unwrap();
        writer.write_all(&[StreamKind::Push.code()]).await.unwrap();
        writer.write_all(bytes).await.unwrap();
        writer.finish().unwrap();
        let mut incoming = within(n1.incoming.recv()).await.unwrap();
        let error = within(incoming.stream.receive()).await.unwrap_err();
        assert!(matches!(error, PeerError::Malformed(_)), "{error}");
        n1.counted(reason, before + 1).await;
    }
    // Unidirectional streams are disabled.
    assert!(connection.open_uni().now_or_never().is_none());
    assert!(connection.close_reason().is_none());
    n1.serves(&n2).await;
}

#[tokio::test]
async fn too_many_connections_for_one_certificate_close_the_oldest() {
    let (_ca, mut n1, n2) = pair();
    let first = n2.dial(&n1.me).await.unwrap();
    let mut links = Vec::new();
    for _ in 0..CONNECTIONS_PER_CERTIFICATE_MAX {
        links.push(n2.dial(&n1.me).await.unwrap());
    }
    assert_eq!(within(first.accept()).await.err(), Some(Closed::Lost));
    assert!(links.iter().all(|link| link.accept().now_or_never().is_none()));
    n1.serves(&n2).await;
}

#[tokio::test]
async fn garbage_datagrams_do_no_harm() {
    let (_ca, mut n1, n2) = pair();
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let clock = Clock::system();
    for i in 0..4000_usize {
        let mut datagram = clock.random::<1400>();
        // Make every other datagram look like a QUIC Initial packet.
        if i % 2 == 0 {
            datagram[0] = 0xc0 | (datagram[0] & 0x0f);
            datagram[1..6].copy_from_slice(&[0, 0, 0, 1, 8]);
        }
        let length = if i % 3 == 0 { 1 + i % 1400 } else { 1400 };
        // It doesn't matter if a few sends fail.
        let _ = socket.send_to(&datagram[..length], n1.me.peer).await;
    }
    n1.serves(&n2).await;
    assert_eq!(n1.endpoint.quic.open_connections(), 1);
}

#[tokio::test]
async fn an_address_that_is_taken_is_named() {
    let (ca, n1, _n2) = pair();
    let error = BoundSocket::with_tls(ca.tls("n3", &ca), n1.me.peer).err().unwrap();
    assert!(error.contains("peer.listen") && error.contains(&n1.me.peer.to_string()), "{error}");
}

/// Admits the site whose private key is [`SITE`].
struct OneSite(mpsc::UnboundedSender<Arc<dyn Link<SitePeer>>>);

const SITE: [u8; 32] = [7; 32];

impl SiteGate for OneSite {
    fn admit(&self, link: Arc<dyn Link<SitePeer>>) -> Result<(), String> {
        if link.peer().key != site_key(&SITE) {
            return Err("no such site".to_owned());
        }
        self.0.send(link).map_err(|e| e.to_string())
    }
}

fn open_to_sites(hub: &Node) -> mpsc::UnboundedReceiver<Arc<dyn Link<SitePeer>>> {
    let (sender, admitted) = mpsc::unbounded_channel();
    hub.endpoint.serve_sites(Arc::new(OneSite(sender)));
    admitted
}

fn site(secret: [u8; 32]) -> SiteDialer {
    SiteDialer::new(secret, false, Clock::system(), Metrics::new()).unwrap()
}

async fn dial_hubs(
    site: &SiteDialer,
    hubs: &[&Node],
    ca: &Ca,
) -> Result<Arc<dyn Link<HubPeer>>, PeerError> {
    let hubs: Vec<_> = hubs.iter().map(|hub| hub.me.peer.into()).collect();
    let hash = blake3::hash(&CertificateDer::from_pem_slice(ca.0.as_bytes()).unwrap());
    within(site.dial(&hubs, &[hash.into()])).await
}

#[tokio::test]
async fn a_site_needs_its_private_key_and_can_send_only_small_frames() {
    let (ca, mut hub, _) = pair();
    let mut admitted = open_to_sites(&hub);
    let stranger = dial_hubs(&site([8; 32]), &[&hub], &ca).await.unwrap();
    let heard = within(async { stranger.open(StreamKind::System).await?.receive().await }).await;
    assert_eq!(heard.unwrap_err().to_string(), "refused: no such site");

    let mut forger = site([8; 32]);
    Arc::make_mut(&mut forger.signer).cert.clone_from(&site(SITE).signer.cert);
    let _forged = dial_hubs(&forger, &[&hub], &ca).await;
    hub.counted("site", 2).await;
    assert!(admitted.is_empty());

    let link = dial_hubs(&site(SITE), &[&hub], &ca).await.unwrap();
    let mut sending = link.open(StreamKind::Session).await.unwrap();
    let most = kvs_core::proto::site::FRAME_BYTES_MAX;
    for bytes in [most, most + 1] {
        sending.send(&vec![0; bytes]).await.unwrap();
    }
    let accepted = within(admitted.recv()).await.unwrap();
    let (_, mut receiving) = within(accepted.accept()).await.unwrap();
    assert_eq!(within(receiving.receive()).await.unwrap().unwrap().len(), most);
    assert!(matches!(within(receiving.receive()).await, Err(PeerError::Malformed(_))));
    assert!(hub.incoming.try_recv().is_err(), "a site is not a member");
}

#[tokio::test]
async fn a_site_accepts_only_hubs_of_its_authority_and_notes_an_expired_certificate() {
    let (ca, hub, _) = pair();
    let other = Ca::new();
    // Anyone can present the CA's own certificate.
    let mut forged = other.tls("n3", &ca);
    forged.material.chain.extend(forged.material.authorities.clone());
    let impostor = Node::start(forged, "n3", 3, 1);
    let _admitted = [&hub, &impostor].map(open_to_sites);
    let refused = dial_hubs(&site(SITE), &[&impostor], &ca).await;
    assert!(matches!(refused, Err(PeerError::Rejected(why)) if why.contains("CA")));
    let link = dial_hubs(&site(SITE), &[&impostor, &hub], &ca).await.unwrap();
    assert_eq!(link.peer().address, hub.me.peer.into());
    assert!(link.peer().validity.contains(&Clock::system().now()));

    let authorities = hub.endpoint.authorities();
    let long_ago = Clock::from_source(Fixed::new(1_000_000_000_000_000, 1));
    hub.endpoint.replace_tls(other.tls_issued(&long_ago, "n1", &other));
    assert!(authorities.has_changed().unwrap());
    assert!(matches!(dial_hubs(&site(SITE), &[&hub], &ca).await, Err(PeerError::Rejected(_))));
    let link = dial_hubs(&site(SITE), &[&hub], &other).await.unwrap();
    assert!(!link.peer().validity.contains(&Clock::system().now()));
}

#[tokio::test]
async fn sites_and_members_have_separate_handshake_slots() {
    let (ca, mut hub, member) = pair();
    let _admitted = open_to_sites(&hub);
    let here = hub.me.peer.ip();
    let fill =
        |slots: &Handshakes| std::iter::from_fn(|| slots.try_acquire(here)).collect::<Vec<_>>();
    let flood = fill(&hub.endpoint.sites.handshakes);
    assert!(hub.endpoint.site_listener().reserve_tunnel(here).is_none());
    hub.serves(&member).await;
    drop(flood);
    let _flood = fill(&hub.endpoint.handshakes);
    // With this many slots taken, the site has to prove its address first.
    let mut crowd = fill(&hub.endpoint.sites.handshakes);
    crowd.pop();
    dial_hubs(&site(SITE), &[&hub], &ca).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_tunnel_ends_on_silence_and_at_once_on_an_oversized_message() {
    let hub = Node::good(&Ca::new(), "n1", 1);
    let oversized = b"\x82\xfe\x10\x00mask".as_slice();
    for (sent, limit) in [(&[][..], DEADLINE), (oversized, Duration::from_secs(1))] {
        let (mut client, server) = tokio::io::duplex(64);
        tokio::io::AsyncWriteExt::write_all(&mut client, sent).await.unwrap();
        let tunnel = hub.endpoint.site_listener().reserve_tunnel(hub.me.peer.ip()).unwrap();
        timeout(limit, tunnel.serve(server)).await.unwrap();
    }
    // The example from RFC 6455.
    assert_eq!(websocket_accept(b"dGhlIHNhbXBsZSBub25jZQ=="), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
}
