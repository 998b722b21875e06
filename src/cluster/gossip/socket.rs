//! The UDP sockets of gossip.

use std::collections::VecDeque;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};

use futures_util::future::{BoxFuture, OptionFuture};
use quinn_udp::{RecvMeta, Transmit, UdpSocketState};
use tokio::io::Interest;
use tokio::net::UdpSocket;

use kvs_runtime::net;

/// The kernel may deliver several datagrams in one buffer of up to this size.
const BUFFER_BYTES: usize = 64 << 10;

/// A datagram that has arrived.
#[derive(Clone, Debug)]
pub struct Received {
    /// Its payload.
    pub bytes: Vec<u8>,
    /// Its source address, which may be forged.
    pub from: SocketAddr,
    /// The local address that it was sent to, if known.
    pub at: Option<IpAddr>,
}

/// A datagram socket, implemented by [`GossipSocket`] and by the simulator.
pub trait Datagrams: Send + 'static {
    /// Sends one datagram to `to`. The network may lose it. A reply passes [`Received::at`] as
    /// `from`, because a firewall drops replies from any other address.
    ///
    /// # Errors
    /// Fails if there is no route, or the socket's buffer is full.
    fn send(&mut self, to: SocketAddr, from: Option<IpAddr>, bytes: &[u8]) -> io::Result<()>;

    /// Waits for a datagram. Cancel-safe.
    fn receive(&mut self) -> BoxFuture<'_, io::Result<Received>>;
}

/// The socket at `gossip.listen`, and a second one for destinations that it cannot reach.
pub struct GossipSocket {
    listening: Udp,
    outgoing: Option<Udp>,
}

impl GossipSocket {
    /// Binds `gossip.listen`. Must be called from a tokio runtime.
    ///
    /// # Errors
    /// See [`net::bind_udp`].
    pub fn bind(listen: SocketAddr) -> io::Result<Self> {
        Ok(Self { listening: Udp::new(net::bind_udp("gossip.listen", listen)?)?, outgoing: None })
    }

    /// Returns the bound address, including the actual port.
    pub fn local_addr(&self) -> SocketAddr {
        self.listening.address
    }
}

impl Datagrams for GossipSocket {
    fn send(&mut self, to: SocketAddr, from: Option<IpAddr>, bytes: &[u8]) -> io::Result<()> {
        if from.is_some() || net::can_reach(self.listening.address.ip(), to) {
            return self.listening.send(to, from, bytes);
        }
        let outgoing = match &mut self.outgoing {
            Some(outgoing) => outgoing,
            None => self.outgoing.insert(Udp::new(net::bind_outgoing()?)?),
        };
        outgoing.send(to, None, bytes)
    }

    fn receive(&mut self) -> BoxFuture<'_, io::Result<Received>> {
        Box::pin(async move {
            let outgoing = OptionFuture::from(self.outgoing.as_mut().map(Udp::receive));
            tokio::select! {
                biased;
                received = self.listening.receive() => received,
                Some(received) = outgoing => received,
            }
        })
    }
}

/// A UDP socket that knows and chooses the local address of each datagram.
struct Udp {
    socket: UdpSocket,
    state: UdpSocketState,
    address: SocketAddr,
    buffer: Vec<u8>,
    arrived: VecDeque<Received>,
}

impl Udp {
    fn new(socket: std::net::UdpSocket) -> io::Result<Self> {
        Ok(Self {
            state: UdpSocketState::new((&socket).into())?,
            address: socket.local_addr()?,
            socket: UdpSocket::from_std(socket)?,
            buffer: vec![0; BUFFER_BYTES],
            arrived: VecDeque::new(),
        })
    }

    fn send(&self, to: SocketAddr, from: Option<IpAddr>, contents: &[u8]) -> io::Result<()> {
        let destination = net::to_family_of(self.address, to);
        let datagram =
            Transmit { destination, ecn: None, contents, segment_size: None, src_ip: from };
        self.state.try_send((&self.socket).into(), &datagram)
    }

    async fn receive(&mut self) -> io::Result<Received> {
        loop {
            if let Some(received) = self.arrived.pop_front() {
                return Ok(received);
            }
            let mut metas = [RecvMeta::default()];
            let read = || {
                let buffers = &mut [IoSliceMut::new(&mut self.buffer)];
                self.state.recv((&self.socket).into(), buffers, &mut metas)
            };
            self.socket.async_io(Interest::READABLE, read).await?;
            let [meta] = metas;
            let from = net::canonical(meta.addr);
            let filled = self.buffer.get(..meta.len).unwrap_or_default();
            let received = |bytes: &[u8]| Received { bytes: bytes.to_vec(), from, at: meta.dst_ip };
            if filled.is_empty() {
                return Ok(received(filled));
            }
            self.arrived.extend(filled.chunks(meta.stride.max(1)).map(received));
        }
    }
}
