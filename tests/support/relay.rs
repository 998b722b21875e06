//! A UDP relay that can delay, duplicate, reorder, throttle and drop datagrams. A node advertises
//! the relay's address instead of its own.

use std::collections::btree_map::{BTreeMap, Entry};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// Larger than any datagram that a node sends.
const DATAGRAM_BYTES_MAX: usize = 65_536;
/// A throttled link drops packets that would queue for longer than this.
const QUEUE_MAX: Duration = Duration::from_millis(500);

/// The faults on one directed link.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Link {
    /// The fraction to drop, from 0 to 1.
    pub loss: f64,
    /// The fraction to deliver twice.
    pub twice: f64,
    /// The delay of every datagram.
    pub delay_min: Duration,
    /// Maximum random delay on top of that. Varying delays also reorder datagrams.
    pub delay_max: Duration,
    /// The bandwidth limit, if any.
    pub bytes_per_second: Option<u32>,
}

/// Sends datagrams with the faults of a [`Link`].
#[derive(Clone)]
pub(super) struct Wire(Arc<Mutex<WireState>>);

struct WireState {
    link: Link,
    /// When a throttled link's queue will be empty.
    free_at: Instant,
    rng: StdRng,
    /// All that was sent, with the headers of IP and UDP.
    sent_bytes: usize,
}

impl Wire {
    pub fn new(seed: u64) -> Self {
        let rng = StdRng::seed_from_u64(seed);
        let state =
            WireState { link: Link::default(), free_at: Instant::now(), rng, sent_bytes: 0 };
        Self(Arc::new(Mutex::new(state)))
    }

    pub fn set(&self, link: Link) {
        self.0.lock().expect("not poisoned").link = link;
    }

    fn send(&self, bytes: &[u8], socket: &Arc<UdpSocket>, to: SocketAddr) {
        let arrivals = self.0.lock().expect("not poisoned").arrivals(bytes.len());
        for due in arrivals {
            if due <= Instant::now() {
                let _ = socket.try_send_to(bytes, to);
                continue;
            }
            let socket = socket.clone();
            let bytes = bytes.to_vec();
            tokio::spawn(async move {
                sleep_until(due).await;
                let _ = socket.try_send_to(&bytes, to);
            });
        }
    }
}

impl WireState {
    /// Returns the arrival time of each copy of a datagram.
    fn arrivals(&mut self, bytes: usize) -> Vec<Instant> {
        let Self { link, free_at, rng, sent_bytes } = self;
        *sent_bytes += bytes + 28;
        if rng.random_bool(link.loss) {
            return Vec::new();
        }
        let mut sent_at = Instant::now();
        if let Some(rate) = link.bytes_per_second {
            if *free_at > sent_at + QUEUE_MAX {
                return Vec::new();
            }
            sent_at = sent_at.max(*free_at) + Duration::from_secs(bytes as u64) / rate;
            *free_at = sent_at;
        }
        let copies = if rng.random_bool(link.twice) { 2 } else { 1 };
        (0..copies)
            .map(|_| sent_at + link.delay_min + link.delay_max.mul_f64(rng.random()))
            .collect()
    }
}

/// How one sender's datagrams travel.
#[derive(Clone)]
pub(super) struct Route {
    /// The address that the target sees them come from.
    pub via: Ipv4Addr,
    pub out: Wire,
    pub back: Wire,
}

/// Forwards datagrams from `face` to `target`, and the replies back. Senders without a route are
/// ignored.
pub(super) async fn forward(
    face: UdpSocket,
    target: SocketAddr,
    route_of: impl Fn(SocketAddr) -> Option<Route>,
) {
    let face = Arc::new(face);
    let mut sockets = BTreeMap::new();
    let mut replies = JoinSet::new();
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        // An error refers to an earlier datagram.
        let Ok((length, sender)) = face.recv_from(&mut buffer).await else { continue };
        let Some(route) = route_of(sender) else { continue };
        if let Entry::Vacant(entry) = sockets.entry(sender) {
            let Ok(socket) = UdpSocket::bind((route.via, 0)).await else { continue };
            let Ok(()) = socket.connect(target).await else { continue };
            let socket = entry.insert(Arc::new(socket)).clone();
            replies.spawn(bring_back(socket, route.back, face.clone(), sender));
        }
        route.out.send(&buffer[..length], &sockets[&sender], target);
    }
}

async fn bring_back(socket: Arc<UdpSocket>, wire: Wire, face: Arc<UdpSocket>, to: SocketAddr) {
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        if let Ok(length) = socket.recv(&mut buffer).await {
            wire.send(&buffer[..length], &face, to);
        }
    }
}

/// Forwards everyone's traffic to one port until it is dropped.
pub struct Relay {
    pub address: SocketAddr,
    wire: Wire,
    _tasks: JoinSet<()>,
}

impl Relay {
    /// An open relay to `target`.
    pub async fn to(target: SocketAddr) -> Self {
        let face = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        let address = face.local_addr().expect("an address");
        let wire = Wire::new(0);
        let route = Route { via: Ipv4Addr::LOCALHOST, out: wire.clone(), back: wire.clone() };
        let mut tasks = JoinSet::new();
        tasks.spawn(forward(face, target, move |_| Some(route.clone())));
        Self { address, wire, _tasks: tasks }
    }

    pub fn set(&self, link: Link) {
        self.wire.set(link);
    }

    /// The traffic so far, in both directions.
    pub fn bytes(&self) -> usize {
        self.wire.0.lock().expect("not poisoned").sent_bytes
    }

    /// Starts or stops forwarding.
    pub fn set_open(&self, open: bool) {
        self.wire.set(Link { loss: if open { 0.0 } else { 1.0 }, ..Link::default() });
    }
}

/// A free port on a random loopback address, where no other test will take it.
pub fn free_port() -> SocketAddr {
    free_port_on(Ipv4Addr::new(127, rand::random_range(1..255), rand::random(), 1))
}

/// A port that was free a moment ago.
pub fn free_port_on(ip: Ipv4Addr) -> SocketAddr {
    // Callers may need the port for either TCP or UDP.
    let free = std::iter::repeat_with(|| {
        let listener = std::net::TcpListener::bind((ip, 0)).expect("a port");
        listener.local_addr().expect("an address")
    });
    let mut free = free.take(100).filter(|at| std::net::UdpSocket::bind(at).is_ok());
    free.next().expect("a port that is free for both")
}
