//! Accepts and serves connections, and shuts them down gracefully.
//!
//! The [`Server::serve`] future owns every task, so dropping it aborts them all.

use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use axum::Router;
use axum::http::HeaderValue;
use axum::http::header::{CONNECTION, CONTENT_LENGTH};
use axum::response::IntoResponse as _;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;

use super::connections::{ConnectionSlot, OpenConnections, TOO_MANY_CONNECTIONS};
use super::https::Https;
use super::service::{CLOSE, ConnectionService, Upgrade};
use super::socket::{
    DRAIN_WAIT, HEAD_BYTES_MAX, STOP_GRACE, TimeoutStream, TrackedStream, lingering_close,
    read_timeout, set_socket_options, shutdown_tls, write_final_response,
};
use super::state::{ConnectionState, Phase, has_pending_input};
use crate::http::respond::{ProblemResponse, add_common_headers, uuid_header};
use crate::ops::{Error, Ops};
use kvs_client::api::code::Code;

/// Delay after a failed accept, which usually means the process is out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
const ACCEPT_WARNING_EVERY: Duration = Duration::from_secs(10);
/// Added to the advertised idle timeout, so a last-moment request does not race with the close.
const IDLE_GRACE: Duration = Duration::from_secs(1);
/// During shutdown, how long to wait for each connection in the accept queue.
const STOP_ACCEPT_WAIT: Duration = Duration::from_millis(20);
/// How long to drain a connection that the node has no time or room for.
const BRIEF_DRAIN: Duration = Duration::from_secs(1);
/// The idle and header timeout for surplus connections.
const SURPLUS_TIMEOUT: Duration = Duration::from_secs(5);

const SPEAKS_HTTPS: &str = "this port speaks HTTPS; use a URL that begins with https://";

/// Where connections arrive.
pub(in crate::http) enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl Listener {
    async fn accept(&self) -> io::Result<(TcpStream, IpAddr)> {
        match self {
            Self::Tcp(listener) => {
                listener.accept().await.map(|(stream, peer)| (stream, peer.ip()))
            }
            Self::Unix(listener) => {
                // Reading, writing and closing are the same system calls for both, and the options
                // that only TCP has are allowed to fail. So one type serves for all connections.
                let stream = OwnedFd::from(listener.accept().await?.0.into_std()?);
                Ok((TcpStream::from_std(stream.into())?, Ipv4Addr::LOCALHOST.into()))
            }
        }
    }
}

pub(in crate::http) struct Server {
    ops: Arc<Ops>,
    https: Option<Https>,
    stop: CancellationToken,
}

impl Server {
    pub(in crate::http) fn new(
        ops: &Arc<Ops>,
        https: Option<Https>,
        stop: CancellationToken,
    ) -> Self {
        Self { ops: Arc::clone(ops), https, stop }
    }

    /// Passes all requests to `router` until `stop` is cancelled, and then waits up to
    /// `limits.shutdown_wait` for those in progress.
    pub(in crate::http) async fn serve(self, listener: Listener, router: Router) {
        let server = Arc::new(self);
        let ops = &server.ops;
        let open =
            OpenConnections::new(ops.config(), ops.clock().clone(), Arc::clone(ops.metrics()));
        let mut tasks = JoinSet::new();
        let mut warned_at = None;
        let start = |tasks: &mut JoinSet<()>, (stream, peer): (TcpStream, IpAddr)| {
            if let Some(slot) = open.register(peer) {
                tasks.spawn(Arc::clone(&server).serve_connection(stream, slot, router.clone()));
            }
        };
        loop {
            let has_room = tasks.len() < open.capacity();
            tokio::select! {
                biased;
                () = server.stop.cancelled() => break,
                Some(_) = tasks.join_next() => {}
                accepted = server.accept(&listener, &open, &mut warned_at), if has_room => {
                    start(&mut tasks, accepted);
                }
                () = sleep(ACCEPT_PAUSE), if !has_room => open.make_room(),
            }
        }
        // Queued connections may already carry requests, and closing the listener would reset them.
        let queued = async {
            while let Ok(Ok(accepted)) = timeout(STOP_ACCEPT_WAIT, listener.accept()).await {
                start(&mut tasks, accepted);
            }
        };
        // Times out if new connections keep arriving.
        let _ = timeout(STOP_GRACE, queued).await;
        drop(listener);
        let finished = async { while tasks.join_next().await.is_some() {} };
        if timeout(ops.config().limits.shutdown_wait, finished).await.is_err() {
            tracing::warn!(
                open = tasks.len(),
                "closing connections whose requests took longer than limits.shutdown_wait"
            );
        }
        tasks.shutdown().await;
    }

    /// Accepts the next connection, retrying on errors.
    async fn accept(
        &self,
        listener: &Listener,
        open: &OpenConnections,
        warned_at: &mut Option<Instant>,
    ) -> (TcpStream, IpAddr) {
        loop {
            let error = match listener.accept().await {
                Ok(accepted) => return accepted,
                Err(error) => error,
            };
            let now = self.ops.clock().instant();
            if warned_at.is_none_or(|warned| now - warned >= ACCEPT_WARNING_EVERY) {
                *warned_at = Some(now);
                tracing::warn!(%error, "cannot accept connections; closing idle ones and retrying");
            }
            // We may be out of file descriptors.
            open.make_room();
            sleep(ACCEPT_PAUSE).await;
        }
    }

    async fn serve_connection(
        self: Arc<Self>,
        stream: TcpStream,
        slot: ConnectionSlot,
        router: Router,
    ) {
        let limits = &self.ops.config().limits;
        set_socket_options(&stream, limits.request_timeout);
        let (stream, conn) = (Arc::new(stream), &slot.conn);
        // Checking a token takes its lock, so each connection gets its own.
        let stop = self.stop.child_token();
        let (_, head_max) = self.read_timeouts(conn);
        let tcp = TimeoutStream::new(Arc::clone(&stream), Arc::clone(conn), head_max);
        let transport = match &self.https {
            Some(https) => https.accept(&stream, tcp, conn, head_max, &stop).await,
            None => Some(Either::Left(tcp)),
        };
        let Some(transport) = transport else {
            // Give the client a chance to read the TLS alert.
            return lingering_close(&stream, Some(BRIEF_DRAIN)).await;
        };
        let lacks_tls = self.https.is_some() && matches!(transport, Either::Left(_));
        let io = TrackedStream { transport: Arc::new(transport.into()), conn: Arc::clone(conn) };
        if lacks_tls {
            return self.close_connection(io, &stream, Some(Error::bad(SPEAKS_HTTPS))).await;
        }
        let keep_alive = format!("timeout={}", limits.idle_timeout.as_secs());
        let service = ConnectionService {
            router,
            io: io.clone(),
            keep_alive: keep_alive.try_into().unwrap_or(HeaderValue::from_static("timeout=1")),
            stop,
            upgrade: None.into(),
        };
        let error = self.serve_requests(&stream, &service).await;
        if let Some(Upgrade { on_upgrade, tunnel }) = service.upgrade.into_inner()
            && let Ok(upgraded) = on_upgrade.await
        {
            // A busy connection is never evicted.
            conn.set_phase(Phase::Serving);
            // The box keeps the tasks of all other connections small.
            service.stop.run_until_cancelled(Box::pin(tunnel.serve(TokioIo::new(upgraded)))).await;
            // The end of a tunnel truncates no response, so it needs no reset.
            conn.set_phase(Phase::Idle);
        } else {
            self.close_connection(io, &stream, error).await;
        }
    }

    /// Serves requests until the connection should close. Returns the final error to send, if any.
    async fn serve_requests(
        &self,
        stream: &TcpStream,
        service: &ConnectionService,
    ) -> Option<Error> {
        let ConnectionService { io, stop, .. } = service;
        let conn = &io.conn;
        let (idle_max, head_max) = self.read_timeouts(conn);
        let mut serving = pin!(async {
            let http = http1::Builder::new()
                .max_buf_size(HEAD_BYTES_MAX)
                // A client may close its sending side and still expect a response.
                .half_close(true)
                .serve_connection(TokioIo::new(io.clone()), service_fn(|it| service.respond(it)))
                .with_upgrades();
            // hyper answers a malformed head itself.
            if http.await.is_err_and(|error| error.is_parse()) {
                self.ops.metrics().http_bad_connections.inc();
                conn.abandon_input();
            }
        });
        // Only a client that has started a request expects a response.
        let interrupt = |error| (conn.phase() == Phase::ReadingHead).then_some(error);
        tokio::select! {
            biased;
            () = &mut serving => return None,
            () = read_timeout(conn, idle_max, head_max) => return interrupt(Error::REQUEST_TIMEOUT),
            () = conn.evicted(stream) => return interrupt(TOO_MANY_CONNECTIONS),
            () = stop.cancelled() => {}
        }
        // The node is stopping. A request may already be on its way, so wait briefly for one.
        // hyper's `graceful_shutdown` would close at once, and leave that request without an answer.
        tokio::select! {
            biased;
            () = &mut serving => return None,
            () = until(|| conn.is_busy()) => {}
            () = sleep(STOP_GRACE) => return interrupt(Error::SHUTTING_DOWN),
        }
        // A request that has begun may store a write, so its client must get the response.
        tokio::select! {
            biased;
            () = &mut serving => None,
            () = until(|| !conn.is_busy()) => None,
        }
    }

    /// Sends the final `error`, if any, and closes the connection without losing a response.
    async fn close_connection(
        &self,
        mut io: TrackedStream,
        stream: &TcpStream,
        error: Option<Error>,
    ) {
        if io.conn.is_busy() {
            // Dropping the transport resets the connection.
            return;
        }
        let is_crowded = io.conn.is_surplus || io.conn.status().is_evicted;
        if let Some(error) = error {
            if matches!(error.code, Code::BadRequest | Code::RequestTimeout) {
                self.ops.metrics().http_bad_connections.inc();
            }
            io.conn.abandon_input();
            write_final_response(&mut io, &self.raw_response(error)).await;
        }
        let TrackedStream { transport, conn } = &io;
        shutdown_tls(transport).await;
        // Closing with unread input resets the connection, which discards responses in transit. A
        // client that was active until the node stopped may well be sending more.
        let was_active = self.ops.clock().instant() - conn.status().since < STOP_GRACE;
        let drain = if self.stop.is_cancelled() && (was_active || has_pending_input(stream)) {
            Some(BRIEF_DRAIN)
        } else if conn.has_unread_input() {
            Some(if is_crowded { BRIEF_DRAIN } else { DRAIN_WAIT })
        } else {
            None
        };
        tokio::select! {
            biased;
            () = lingering_close(stream, drain) => {}
            () = conn.evicted_while_closing(), if !is_crowded => {}
        }
    }

    /// Serializes the response to a request whose head is incomplete, or that lacks TLS.
    fn raw_response(&self, error: Error) -> Vec<u8> {
        let rejection = ProblemResponse::from(error);
        let body = rejection.body();
        let (mut head, _) = rejection.into_response().into_parts();
        head.headers.insert(CONTENT_LENGTH, body.len().into());
        head.headers.insert(CONNECTION, CLOSE);
        let id = uuid_header(self.ops.clock().uuid());
        add_common_headers(&mut head.headers, uuid_header(self.ops.node_id().uuid()), id);
        let mut bytes = format!("HTTP/1.1 {}\r\n", head.status).into_bytes();
        for (name, value) in &head.headers {
            bytes.extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
        }
        [&bytes, b"\r\n".as_slice(), &body].concat()
    }

    /// Returns the idle timeout and the timeout for a request head.
    fn read_timeouts(&self, conn: &ConnectionState) -> (Duration, Duration) {
        let idle = self.ops.config().limits.idle_timeout + IDLE_GRACE;
        let head = self.ops.config().limits.request_timeout;
        if conn.is_surplus { (SURPLUS_TIMEOUT, head.min(SURPLUS_TIMEOUT)) } else { (idle, head) }
    }
}

/// Completes when the connection reaches a state. The same task must poll the connection first.
async fn until(is_reached: impl Fn() -> bool) {
    poll_fn(|_| if is_reached() { Poll::Ready(()) } else { Poll::Pending }).await;
}
