//! Sends and answers [probes](kvs_core::proto::probe).
//!
//! A site that is offline needs a cheap way to notice that its link is back. QUIC handshakes are
//! unsuitable: the first packet has 1,200 bytes, and is retransmitted at growing intervals, so the
//! site would miss a link that is up only briefly.

use std::io::{self, ErrorKind, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::stream::FuturesUnordered;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use socket2::SockRef;
use tokio::net::{UdpSocket, lookup_host};
use tokio::time::{Instant, sleep_until};

use kvs_core::model::HubAddress;
use kvs_core::proto::probe::{HUB, REQUEST, WRONG_PORT};
use kvs_runtime::clock::Clock;
use kvs_runtime::net;

/// A NAT can keep a broken mapping for as long as packets refresh it, so ports are replaced.
const PORT_LIFETIME: Duration = Duration::from_secs(15);
/// The number of probes after which a name is resolved again, if it has resolved before or not.
const PROBES_PER_LOOKUP: u32 = 40;
const PROBES_PER_FAILED_LOOKUP: u32 = 4;
/// The addresses of one name that are tried, for each IP version.
const ADDRESSES_MAX: usize = 4;

const SILENT: &str = "no answer over UDP; check the link, the firewall, and that this is the hub's \
                      peer port (7947 by default)";
const CLOSED: &str = "nothing listens on this UDP port; start the hub, or use its peer port (7947 \
                      by default), or a URL for its HTTP port";
const GOSSIP: &str = "this is the hub's gossip port; use its peer port (7947 by default)";
const UNRESOLVED: &str = "cannot resolve its name; check the name and DNS";

/// Asks one hub whether it is there.
pub(super) struct Prober {
    hub: HubAddress,
    clock: Clock,
    /// A lookup can take longer than a dial.
    lookup: Option<BoxFuture<'static, io::Result<Vec<SocketAddr>>>>,
    lookup_at: Instant,
    /// The last addresses that the name had. They stay in use while DNS is down.
    targets: Vec<(SocketAddr, Option<UdpSocket>)>,
    opened_at: Instant,
    /// Why the hub has not been found.
    pub(super) cause: String,
}

impl Prober {
    pub(super) fn new(hub: HubAddress, clock: Clock) -> Self {
        let now = clock.instant();
        let cause = UNRESOLVED.to_owned();
        Self { hub, clock, lookup: None, lookup_at: now, targets: vec![], opened_at: now, cause }
    }

    /// Closes the ports, so that a late answer is not mistaken for a new one.
    pub(super) fn close(&mut self) {
        for (_, socket) in &mut self.targets {
            *socket = None;
        }
        self.opened_at = self.clock.instant();
    }

    /// Sends a probe every `period`, and returns the address that answers. Cancel-safe.
    pub(super) async fn probe_until_answered(&mut self, period: Duration) -> SocketAddr {
        let mut send_at = self.clock.instant();
        loop {
            let now = self.clock.instant();
            if self.lookup.is_none() && now >= self.lookup_at {
                let name = self.hub.to_string();
                self.lookup = Some(Box::pin(async { Ok(lookup_host(name).await?.collect()) }));
            }
            if now >= send_at {
                self.send_probes();
                send_at = now + period;
            }
            tokio::select! {
                biased;
                Some(found) = OptionFuture::from(self.lookup.as_mut()) => {
                    if self.set_targets(&found.unwrap_or_default(), period) {
                        send_at = now;
                    }
                }
                () = sleep_until(send_at) => {}
                Some((from, answer)) = next_answer(&self.targets) => match answer {
                    Ok(HUB) => {
                        self.close();
                        return from;
                    }
                    Ok(WRONG_PORT) => GOSSIP.clone_into(&mut self.cause),
                    Ok(_) => {}
                    Err(error) => self.cause = explain(&error),
                },
            }
        }
    }

    /// Takes the result of a lookup, and returns whether the addresses have changed.
    fn set_targets(&mut self, found: &[SocketAddr], period: Duration) -> bool {
        let some = |v4| found.iter().filter(move |it| it.is_ipv4() == v4).take(ADDRESSES_MAX);
        let found = || some(false).chain(some(true));
        let is_new = found().any(|address| self.targets.iter().all(|(known, _)| known != address));
        if is_new {
            self.targets = found().map(|address| (*address, None)).collect();
        }
        let probes =
            if self.targets.is_empty() { PROBES_PER_FAILED_LOOKUP } else { PROBES_PER_LOOKUP };
        self.lookup = None;
        self.lookup_at = self.clock.instant() + period * probes;
        is_new
    }

    fn send_probes(&mut self) {
        if self.clock.instant() - self.opened_at >= PORT_LIFETIME {
            self.close();
        }
        let mut failure = None;
        for (to, socket) in &mut self.targets {
            if socket.is_none() {
                *socket = connect_socket(*to).map_err(|error| failure = Some(error)).ok();
                if socket.is_some() {
                    SILENT.clone_into(&mut self.cause);
                }
            }
            // tokio would refuse to send on a socket that it has not polled yet.
            match socket.as_ref().map(|socket| SockRef::from(socket).send(&REQUEST)) {
                Some(Err(e)) if e.kind() == ErrorKind::ConnectionRefused => {
                    self.cause = explain(&e);
                }
                // The socket may be tied to an address that this machine no longer has.
                Some(Err(error)) => (*socket, failure) = (None, Some(error)),
                _ => {}
            }
        }
        // A missing route for one IP version says nothing about the other.
        if let Some(error) = failure
            && self.targets.iter().all(|it| it.1.is_none())
        {
            self.cause = explain(&error);
        }
    }
}

/// Opens a connected socket, which unlike others is told when a port is closed.
fn connect_socket(to: SocketAddr) -> io::Result<UdpSocket> {
    let socket = net::bind_outgoing()?;
    socket.connect(net::to_family_of(socket.local_addr()?, to))?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

async fn next_answer(
    targets: &[(SocketAddr, Option<UdpSocket>)],
) -> Option<(SocketAddr, io::Result<[u8; HUB.len()]>)> {
    let mut answers = FuturesUnordered::new();
    for (from, socket) in targets {
        let Some(socket) = socket else { continue };
        answers.push(async move {
            let mut answer = [0; HUB.len()];
            (*from, socket.recv(&mut answer).await.map(|_| answer))
        });
    }
    answers.next().await
}

fn explain(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::ConnectionRefused => CLOSED.to_owned(),
        _ => format!("cannot send to it: {error}"),
    }
}

/// A peer port that answers probes, and leaves everything else to quinn.
#[derive(Debug)]
pub(in crate::peer) struct AnsweringSocket(pub(in crate::peer) Arc<dyn AsyncUdpSocket>);

impl AsyncUdpSocket for AnsweringSocket {
    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(self.0.poll_recv(cx, buffers, metas))?;
        for (buffer, meta) in buffers.iter().zip(metas).take(count) {
            if meta.len >= REQUEST.len() && buffer.starts_with(&REQUEST) {
                meta.len = 0;
                // If this fails, the site asks again.
                let _ = self.0.try_send(&Transmit {
                    destination: meta.addr,
                    ecn: None,
                    contents: &HUB,
                    segment_size: None,
                    src_ip: meta.dst_ip,
                });
            }
        }
        Poll::Ready(Ok(count))
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.0.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.0.try_send(transmit)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.0.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.0.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.0.may_fragment()
    }
}
