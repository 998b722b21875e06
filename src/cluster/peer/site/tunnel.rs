//! QUIC over a WebSocket, with one binary message for each datagram.
//!
//! Each tunnel has a QUIC endpoint of its own, so it leads nowhere but to the sites' listener.

use std::io::{self, IoSliceMut};
use std::mem::DropGuard;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use reqwest::StatusCode;
use reqwest::header::{CONNECTION, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Message, Role, WebSocketConfig};

use super::identity::tunnel_tls_config;
use crate::peer::accept::GRACEFUL_CLOSE;
use crate::peer::printable;
use kvs_core::model::HubAddress;
use kvs_runtime::clock::Clock;

/// The largest datagram that quinn accepts.
const DATAGRAM_BYTES_MAX: usize = 1472;
/// The datagrams that may wait in each direction.
const QUEUED_MAX: usize = 128;
const BUFFER_BYTES: usize = 8 << 10;

/// Returns the `Sec-WebSocket-Accept` header that answers `key` (RFC 6455, section 4.2.2).
pub fn websocket_accept(key: &[u8]) -> String {
    let salted = [key, b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"].concat();
    STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &salted))
}

/// Asks `hub` for a tunnel, through the proxy that the environment names.
pub(super) async fn request_tunnel(
    hub: &HubAddress,
    clock: &Clock,
) -> Result<reqwest::Response, String> {
    let client = reqwest::Client::builder()
        .tls_backend_preconfigured(tunnel_tls_config(clock).map_err(|e| error_chain(&e))?)
        .redirect(reqwest::redirect::Policy::none())
        // The connection inside has heartbeats.
        .tcp_keepalive(None)
        .build()
        .map_err(|e| error_chain(&e))?;
    let request = client
        .get(format!("{hub}/tunnel"))
        .header(CONNECTION, "upgrade")
        .header(UPGRADE, "websocket")
        .header(SEC_WEBSOCKET_VERSION, "13")
        .header(SEC_WEBSOCKET_KEY, STANDARD.encode(clock.random::<16>()));
    request.send().await.map_err(|error| {
        let why = error_chain(&error.without_url());
        format!("{why}; check the URL's scheme and port, and HTTPS_PROXY")
    })
}

/// Takes the socket from the response to a [`request_tunnel`].
pub(super) async fn upgrade(mut response: reqwest::Response) -> Result<reqwest::Upgraded, String> {
    let status = response.status();
    if status == StatusCode::SWITCHING_PROTOCOLS {
        return response.upgrade().await.map_err(|e| error_chain(&e));
    }
    let body = response.chunk().await.ok().flatten().unwrap_or_default();
    let problem: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    let detail = problem.get("detail").and_then(serde_json::Value::as_str);
    let detail = detail.unwrap_or("check that the URL leads to a running member's HTTP port");
    Err(format!("it answered {status}: {}", printable(detail)))
}

fn error_chain(error: &dyn std::error::Error) -> String {
    let chain = std::iter::successors(Some(error), |error| error.source());
    printable(&chain.map(ToString::to_string).collect::<Vec<_>>().join(": "))
}

/// Returns an endpoint whose only peer is at the other end of `socket` and appears as `peer`, and
/// the future that carries its packets. The endpoint closes when that future ends or is dropped.
pub(super) fn endpoint(
    socket: impl AsyncRead + AsyncWrite + Unpin,
    server: Option<quinn::ServerConfig>,
    peer: SocketAddr,
) -> io::Result<(quinn::Endpoint, impl Future<Output = ()>)> {
    let role = if server.is_some() { Role::Server } else { Role::Client };
    let (outgoing, mut leaving) = mpsc::channel(QUEUED_MAX);
    let (arriving, incoming) = mpsc::channel(QUEUED_MAX);
    let endpoint = quinn::Endpoint::new_with_abstract_socket(
        quinn::EndpointConfig::default(),
        server,
        Arc::new(TunnelSocket { peer, outgoing, incoming: Mutex::new(incoming) }),
        Arc::new(quinn::TokioRuntime),
    )?;
    let closing = DropGuard::new(endpoint.clone(), |it| it.close(GRACEFUL_CLOSE, b""));
    let limits = WebSocketConfig::default()
        .read_buffer_size(BUFFER_BYTES)
        .write_buffer_size(BUFFER_BYTES)
        .max_write_buffer_size(4 * BUFFER_BYTES)
        .max_frame_size(Some(DATAGRAM_BYTES_MAX))
        .max_message_size(Some(DATAGRAM_BYTES_MAX));
    let carrying = async move {
        let _closing = closing;
        let socket = WebSocketStream::from_raw_socket(socket, role, Some(limits)).await;
        let (sink, mut messages) = socket.split();
        let leaving = stream::poll_fn(|cx| leaving.poll_recv(cx));
        let receiving = async {
            while let Some(Ok(message)) = messages.next().await {
                if let Message::Binary(datagram) = message {
                    // This only fails once the endpoint is gone.
                    let _ = arriving.send(datagram).await;
                }
            }
        };
        tokio::select! {
            biased;
            _ = leaving.map(Message::Binary).map(Ok).forward(sink) => {}
            () = receiving => {}
        }
    };
    Ok((endpoint, carrying))
}

/// What quinn sees instead of a UDP socket.
#[derive(Debug)]
struct TunnelSocket {
    peer: SocketAddr,
    outgoing: mpsc::Sender<Bytes>,
    incoming: Mutex<mpsc::Receiver<Bytes>>,
}

impl AsyncUdpSocket for TunnelSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // A full queue drops packets, as a router's does.
        let _ = self.outgoing.try_send(Bytes::copy_from_slice(transmit.contents));
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut incoming = self.incoming.lock();
        // The endpoint is being closed. quinn would log an error as a failure of the socket.
        let Some(datagram) = ready!(incoming.poll_recv(cx)) else { return Poll::Pending };
        let len = datagram.len();
        let space = buffers.first_mut().and_then(|buffer| buffer.get_mut(..len));
        let Some((space, meta)) = space.zip(metas.first_mut()) else { return Poll::Ready(Ok(0)) };
        space.copy_from_slice(&datagram);
        *meta = RecvMeta { addr: self.peer, len, stride: len, ..RecvMeta::default() };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        // quinn only looks at the IP version.
        Ok(self.peer)
    }
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
