//! A UDP relay that can be switched off. A node advertises the relay's address so that tests can
//! make it unreachable.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use tokio::net::UdpSocket;
use tokio::task::JoinSet;

/// Larger than any datagram that a node sends.
const DATAGRAM_BYTES_MAX: usize = 65_536;

/// Forwards traffic until it is dropped.
pub struct Relay {
    pub address: SocketAddr,
    open: Arc<AtomicBool>,
    _tasks: JoinSet<()>,
}

impl Relay {
    /// An open relay to `target`.
    pub async fn to(target: SocketAddr) -> Self {
        let face = Arc::new(UdpSocket::bind("127.0.0.1:0").await.expect("a port"));
        let open = Arc::new(AtomicBool::new(true));
        let mut tasks = JoinSet::new();
        let address = face.local_addr().expect("an address");
        tasks.spawn(carry(face, target, open.clone()));
        Self { address, open, _tasks: tasks }
    }

    /// Starts or stops forwarding.
    pub fn set_open(&self, open: bool) {
        self.open.store(open, SeqCst);
    }
}

/// Forwards datagrams in both directions, using one upstream socket per client.
async fn carry(face: Arc<UdpSocket>, target: SocketAddr, open: Arc<AtomicBool>) {
    let mut clients: BTreeMap<SocketAddr, Arc<UdpSocket>> = BTreeMap::new();
    let mut answers = JoinSet::new();
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        // Errors here refer to an earlier datagram, so ignore them.
        let Ok((length, client)) = face.recv_from(&mut buffer).await else { continue };
        let on = if let Some(on) = clients.get(&client) {
            on.clone()
        } else {
            let on = Arc::new(UdpSocket::bind("127.0.0.1:0").await.expect("a port"));
            on.connect(target).await.expect("an address");
            answers.spawn(bring_back(on.clone(), face.clone(), client, open.clone()));
            clients.insert(client, on.clone());
            on
        };
        if open.load(SeqCst) {
            let _ = on.try_send(&buffer[..length]);
        }
    }
}

async fn bring_back(
    on: Arc<UdpSocket>,
    face: Arc<UdpSocket>,
    client: SocketAddr,
    open: Arc<AtomicBool>,
) {
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let Ok(length) = on.recv(&mut buffer).await else { continue };
        if open.load(SeqCst) {
            let _ = face.try_send_to(&buffer[..length], client);
        }
    }
}

/// A port of the loopback interface that was free a moment ago.
pub fn free_port() -> SocketAddr {
    // Callers may need the port for either TCP or UDP.
    let free = std::iter::repeat_with(|| {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        listener.local_addr().expect("an address")
    });
    let mut free = free.take(100).filter(|at| std::net::UdpSocket::bind(at).is_ok());
    free.next().expect("a port that is free for both")
}
