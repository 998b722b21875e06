//! A UDP proxy that can delay, duplicate, reorder, throttle and drop traffic on each directed link.
//!
//! Each node listens on its *home* address and advertises its *face*, where the proxy listens. When
//! `i` sends to the face of `j`, the proxy forwards the datagram from the face of `i` to the home
//! of `j`. That way `j` recognises the sender and replies through the proxy.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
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

/// The homes and faces of nodes, by number.
#[derive(Clone, Debug)]
pub struct Addresses {
    pub homes: Vec<Ipv4Addr>,
    pub faces: Vec<Ipv4Addr>,
}

impl Addresses {
    /// Allocates addresses for `count` nodes in the given /24.
    pub fn new([a, b, c]: [u8; 3], count: u8) -> Self {
        let address = |last| Ipv4Addr::new(a, b, c, last);
        Self {
            homes: (1..=count).map(address).collect(),
            faces: (101..101 + count).map(address).collect(),
        }
    }
}

/// Forwards traffic until it is dropped.
pub struct Proxy {
    board: Arc<Mutex<Board>>,
    _tasks: JoinSet<()>,
}

struct Board {
    links: Vec<Vec<Link>>,
    /// When each throttled link's queue will be empty.
    free_at: Vec<Vec<Instant>>,
    rng: StdRng,
}

impl Proxy {
    /// Forwards datagrams to each of `ports` of each node.
    ///
    /// # Errors
    /// When binding a face fails.
    pub async fn new(addresses: &Addresses, ports: &[u16], seed: u64) -> std::io::Result<Self> {
        let count = addresses.homes.len();
        let board = Arc::new(Mutex::new(Board {
            links: vec![vec![Link::default(); count]; count],
            free_at: vec![vec![Instant::now(); count]; count],
            rng: StdRng::seed_from_u64(seed),
        }));
        let mut tasks = JoinSet::new();
        for to in 0..count {
            for port in ports {
                let face = Arc::new(UdpSocket::bind((addresses.faces[to], *port)).await?);
                let gate = Gate { to, port: *port, face, addresses: addresses.clone() };
                tasks.spawn(gate.run(board.clone()));
            }
        }
        Ok(Self { board, _tasks: tasks })
    }

    /// Sets the link from one node to another.
    pub fn set(&self, from: usize, to: usize, link: Link) {
        self.board.lock().unwrap_or_else(PoisonError::into_inner).links[from][to] = link;
    }
}

impl Board {
    /// Returns the arrival time of each copy of a datagram.
    fn fate(&mut self, from: usize, to: usize, bytes: usize) -> Vec<Instant> {
        let (link, now) = (self.links[from][to], Instant::now());
        if link.loss > 0.0 && self.rng.random_bool(link.loss) {
            return Vec::new();
        }
        let mut due = now;
        if let Some(rate) = link.bytes_per_second {
            let free = &mut self.free_at[from][to];
            *free = (*free).max(now);
            if *free > now + QUEUE_MAX {
                return Vec::new();
            }
            *free += Duration::from_secs(1) * u32::try_from(bytes).unwrap_or(u32::MAX) / rate;
            due = *free;
        }
        let copies = 1 + usize::from(link.twice > 0.0 && self.rng.random_bool(link.twice));
        let delay =
            |_| due + link.delay_min + link.delay_max.mul_f64(self.rng.random_range(0.0..1.0));
        (0..copies).map(delay).collect()
    }
}

/// One port of one node's face.
struct Gate {
    to: usize,
    port: u16,
    face: Arc<UdpSocket>,
    addresses: Addresses,
}

/// A sender: the socket that forwards its datagrams, and its latest port.
struct Way {
    on: Arc<UdpSocket>,
    back: Arc<Mutex<SocketAddr>>,
}

impl Gate {
    async fn run(self, board: Arc<Mutex<Board>>) {
        let mut ways: Vec<Option<Way>> = self.addresses.homes.iter().map(|_| None).collect();
        let mut answers = JoinSet::new();
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            // Errors here refer to an earlier datagram, so ignore them.
            let Ok((length, source)) = self.face.recv_from(&mut buffer).await else { continue };
            let sender =
                self.addresses.homes.iter().position(|home| IpAddr::V4(*home) == source.ip());
            // Drop datagrams from unknown senders.
            let Some(from) = sender else { continue };
            if ways[from].is_none() {
                // Drop the datagram if we cannot open a socket.
                let Ok(way) = self.way(from, source).await else { continue };
                answers.spawn(self.answers(from, &way, board.clone()));
                ways[from] = Some(way);
            }
            let Some(way) = &ways[from] else { continue };
            *way.back.lock().unwrap_or_else(PoisonError::into_inner) = source;
            let on = way.on.clone();
            let send = move |bytes: &[u8]| drop(on.try_send(bytes));
            carry(&board, (from, self.to), &buffer[..length], send);
        }
    }

    /// A socket from the sender's face to this node's home.
    async fn way(&self, from: usize, source: SocketAddr) -> std::io::Result<Way> {
        let on = UdpSocket::bind((self.addresses.faces[from], 0)).await?;
        on.connect((self.addresses.homes[self.to], self.port)).await?;
        Ok(Way { on: Arc::new(on), back: Arc::new(Mutex::new(source)) })
    }

    /// Forwards replies to the sender's latest port.
    fn answers(
        &self,
        from: usize,
        way: &Way,
        board: Arc<Mutex<Board>>,
    ) -> impl Future<Output = ()> + use<> {
        let (to, face) = (self.to, self.face.clone());
        let (on, back) = (way.on.clone(), way.back.clone());
        async move {
            let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
            loop {
                // Errors here refer to an earlier datagram, so ignore them.
                let Ok(length) = on.recv(&mut buffer).await else { continue };
                let target = *back.lock().unwrap_or_else(PoisonError::into_inner);
                let face = face.clone();
                let send = move |bytes: &[u8]| drop(face.try_send_to(bytes, target));
                carry(&board, (to, from), &buffer[..length], send);
            }
        }
    }
}

/// Sends a datagram, applying the link's faults.
fn carry(
    board: &Mutex<Board>,
    (from, to): (usize, usize),
    bytes: &[u8],
    send: impl Fn(&[u8]) + Clone + Send + 'static,
) {
    let fate = board.lock().unwrap_or_else(PoisonError::into_inner).fate(from, to, bytes.len());
    for due in fate {
        if due <= Instant::now() {
            send(bytes);
            continue;
        }
        let (send, bytes) = (send.clone(), bytes.to_vec());
        tokio::spawn(async move {
            sleep_until(due).await;
            send(&bytes);
        });
    }
}
