//! Downloads over real QUIC, on a simulated link and in virtual time.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use bytes::BytesMut;
use quinn_proto::{
    ClientConfig, Connection, ConnectionHandle, DatagramEvent, Dir, Endpoint, ServerConfig,
    StreamId, TransportConfig,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::*;
use kvs_runtime::certificate::{make_ca, make_node};
use kvs_runtime::clock::Clock;

const MIB: usize = 1 << 20;
const SECOND: Duration = Duration::from_secs(1);
const HUB: usize = 0;
const SITE: usize = 1;
const ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

#[derive(Clone, Copy, Debug)]
struct Path {
    kbit: u32,
    rtt_ms: u32,
    /// A packet that would have to wait for longer is dropped.
    queue_ms: u32,
    /// The share of the packets that are lost at random.
    loss: f64,
}

fn path(kbit: u32, rtt_ms: u32, queue_ms: u32) -> Path {
    Path { kbit, rtt_ms, queue_ms, loss: 0.0 }
}

/// What a download has cost.
#[derive(Debug, Default)]
struct Outcome {
    took: Duration,
    dropped: u32,
    /// The longest that a packet has waited in the queue, as a small write would have.
    longest_wait: Duration,
}

struct End {
    endpoint: Endpoint,
    connection: Option<(ConnectionHandle, Connection)>,
    /// When the link will have sent all that this end has given it.
    busy_until: Instant,
}

struct Link {
    path: Path,
    now: Instant,
    ends: [End; 2],
    /// The packets that are on their way, by their arrival and their receiver.
    packets: BTreeMap<(Instant, usize), BytesMut>,
    rng: StdRng,
    outcome: Outcome,
}

impl Link {
    fn connect(path: Path) -> Self {
        let clock = Clock::system();
        let (ca, ca_key) = make_ca(&clock).unwrap();
        let (own, key) = make_node(&clock, &ca, &ca_key, "hub", &[]).unwrap();
        let [ca, own] = [ca, own].map(|it| CertificateDer::from_pem_slice(it.as_bytes()).unwrap());
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
        let mut transport = TransportConfig::default();
        transport
            .stream_receive_window((256_u32 << 10).into())
            .mtu_discovery_config(None)
            .congestion_controller_factory(Arc::new(Factory));
        let transport = Arc::new(transport);
        let mut server = ServerConfig::with_single_cert(vec![own], key).unwrap();
        server.transport_config(transport.clone());
        let mut roots = RootCertStore::empty();
        roots.add(ca).unwrap();
        let mut client = ClientConfig::with_root_certificates(Arc::new(roots)).unwrap();
        client.transport_config(transport);

        let now = clock.instant().into_std();
        let mut ends = [Some(Arc::new(server)), None].map(|server| End {
            endpoint: Endpoint::new(Arc::default(), server, false, Some([1; 32])),
            connection: None,
            busy_until: now,
        });
        ends[SITE].connection = ends[SITE].endpoint.connect(now, client, ADDRESS, "hub").ok();
        let (packets, rng) = (BTreeMap::new(), StdRng::seed_from_u64(1));
        let mut link = Self { path, now, ends, packets, rng, outcome: Outcome::default() };
        while link.ends[HUB].connection.as_ref().is_none_or(|(_, it)| it.is_handshaking()) {
            link.step();
        }
        link
    }

    fn connection(&mut self, end: usize) -> &mut Connection {
        &mut self.ends[end].connection.as_mut().unwrap().1
    }

    /// Sends all that can be sent, and then handles the next packet or timer.
    fn step(&mut self) {
        let Path { kbit, rtt_ms, queue_ms, loss } = self.path;
        let (mut packet, mut timers) = (Vec::new(), Vec::new());
        for (from, End { connection, busy_until, .. }) in self.ends.iter_mut().enumerate() {
            let Some((_, connection)) = connection else { continue };
            while connection.poll_transmit(self.now, 1, &mut packet).is_some() {
                let (packet, wait) = (std::mem::take(&mut packet), *busy_until - self.now);
                if wait > SECOND * queue_ms / 1000 {
                    self.outcome.dropped += 1;
                } else if !self.rng.random_bool(loss) {
                    let bits = 8 * u32::try_from(packet.len()).unwrap();
                    *busy_until = self.now + wait + SECOND * bits / kbit / 1000;
                    self.outcome.longest_wait = self.outcome.longest_wait.max(wait);
                    let arrival = *busy_until + SECOND * rtt_ms / 2000;
                    self.packets.insert((arrival, 1 - from), packet.as_slice().into());
                }
            }
            timers.extend(connection.poll_timeout());
        }
        timers.extend(self.packets.keys().next().map(|(arrival, _)| *arrival));
        let next = timers.into_iter().min().expect("the connection is open");
        self.now = next.max(self.now + Duration::from_micros(1));
        if let Some(entry) = self.packets.first_entry().filter(|it| it.key().0 <= self.now) {
            let ((_, to), data) = entry.remove_entry();
            let End { endpoint, connection, .. } = &mut self.ends[to];
            match endpoint.handle(self.now, ADDRESS, None, None, data, &mut packet) {
                Some(DatagramEvent::NewConnection(new)) => {
                    *connection = endpoint.accept(new, self.now, &mut packet, None).ok();
                }
                Some(DatagramEvent::ConnectionEvent(_, event)) => {
                    connection.as_mut().unwrap().1.handle_event(event);
                }
                _ => {}
            }
        }
        for (_, connection) in self.ends.iter_mut().flat_map(|it| &mut it.connection) {
            connection.handle_timeout(self.now);
        }
    }

    /// Returns how many bytes have arrived since the last call.
    fn read(&mut self, stream: StreamId) -> usize {
        let mut stream = self.connection(SITE).recv_stream(stream);
        let Ok(mut chunks) = stream.read(true) else { return 0 };
        let arrived = std::iter::from_fn(|| chunks.next(usize::MAX).ok()?);
        let bytes = arrived.map(|chunk| chunk.bytes.len()).sum();
        let _ = chunks.finalize();
        bytes
    }

    fn download(&mut self, bytes: usize) -> Outcome {
        let (began, data) = (self.now, vec![0; bytes]);
        let stream = self.connection(HUB).streams().open(Dir::Uni).unwrap();
        let (mut written, mut read) = (0, 0);
        self.outcome = Outcome::default();
        while read < bytes {
            assert!(self.now - began < 1000 * SECOND, "the download is stuck");
            if written < bytes {
                let mut stream = self.connection(HUB).send_stream(stream);
                written += stream.write(&data[written..]).unwrap_or(0);
            }
            self.step();
            read += self.read(stream);
        }
        Outcome { took: self.now - began, ..std::mem::take(&mut self.outcome) }
    }
}

#[test]
fn a_download_is_as_fast_after_the_path_has_grown_as_on_a_new_connection() {
    let fast = path(10_000, 300, 250);
    for far in [fast, Path { loss: 0.02, ..fast }, path(2_000, 300, 1000)] {
        let fresh = Link::connect(far).download(4 * MIB);
        for near in [path(2_000, 10, 250), path(10_000, 10, 250), path(100_000, 1, 50)] {
            for earlier_bytes in [1000, MIB] {
                let mut link = Link::connect(near);
                link.download(earlier_bytes);
                link.path = far;
                let moved = link.download(4 * MIB);
                println!("{near:?} to {far:?}: {moved:?}, and anew {fresh:?}");
                assert!(moved.took < fresh.took * 3 / 2 && moved.dropped == 0);
            }
        }
    }
}

#[test]
fn a_slow_link_stays_busy_and_its_queue_stays_short() {
    for (kbit, rtt_ms) in [(32, 70), (128, 70), (1_000, 10), (1_000, 70), (2_000, 300)] {
        // The connection starts on this path, or comes from a faster or a longer one.
        let slow = path(kbit, rtt_ms, 60_000);
        for first in [slow, path(10_000, 10, 250), path(kbit, 600, 60_000)] {
            let mut link = Link::connect(first);
            let bytes_per_second = kbit as usize * 125;
            link.download(10 * bytes_per_second);
            link.path = slow;
            link.download(10 * bytes_per_second);
            let outcome = link.download(60 * bytes_per_second);
            println!("{first:?} to {slow:?}: {outcome:?}");
            let of_least_limit = SECOND * u32::try_from(LIMIT_BYTES_MIN).unwrap() / kbit / 125;
            assert!(outcome.longest_wait < of_least_limit.max(3 * SECOND * rtt_ms / 1000));
            assert!(outcome.took < 66 * SECOND);
        }
    }
}

#[test]
fn a_queue_that_ten_sites_share_does_not_raise_the_base_delay() {
    let (began, ms) = (Clock::system().instant().into_std(), Duration::from_millis);
    let after_probe = |rtt| {
        let mut delay = BaseDelay::new();
        delay.on_ack(began + ms(10), began);
        delay.on_round(began + SECOND, ms(300), LIMIT_BYTES_MIN, 1200);
        delay.on_ack(began + 2 * SECOND + ms(rtt), began + 2 * SECOND);
        delay.get()
    };
    assert_eq!([280, 300].map(after_probe), [ms(10), ms(300)]);
}
