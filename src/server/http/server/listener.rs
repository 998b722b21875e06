//! Accepts and serves connections, and shuts them down gracefully.
//!
//! The [`Server::serve`] future owns every task, so dropping it aborts them all.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use axum::extract::Request;
use axum::http::HeaderValue;
use axum::http::header::{CONNECTION, CONTENT_LENGTH};
use axum::response::{IntoResponse as _, Response};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tower::Service;

use super::activity::{Activity, ConnectionActivity};
use super::connections::{ConnectionSlot, OpenConnections, TOO_MANY_CONNECTIONS};
use super::exchange::{CLOSE, Exchanges};
use super::https::{self, Https};
use super::socket::{
    DRAIN_WAIT, HEAD_BYTES_MAX, STOP_GRACE, Socket, Transport, Wire, close, prepare, shutdown_tls,
    silence, write_last,
};
use crate::http::respond::{ProblemResponse, add_common_headers, uuid_header};
use crate::ops::{Error, Ops};
use kvs_client::api::code::Code;
use kvs_core::model::NodeId;
use kvs_runtime::clock::Clock;
use kvs_runtime::config::Config;
use kvs_runtime::telemetry::Metrics;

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
const SURPLUS_SILENCE: Duration = Duration::from_secs(5);

const MALFORMED: &str = "this is not an HTTP/1.1 request, or its header is too large";
const SPEAKS_HTTPS: &str = "this port speaks HTTPS; use a URL that begins with https://";
/// TLS clients usually report this response as "wrong version number".
const SPEAKS_HTTP: &str =
    "this port speaks HTTP without TLS; use a URL that begins with http://, or set http.tls";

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
    config: Arc<Config>,
    clock: Clock,
    metrics: Arc<Metrics>,
    node: NodeId,
    https: Option<Https>,
    stop: CancellationToken,
}

impl Server {
    pub(in crate::http) fn new(ops: &Ops, https: Option<Https>, stop: CancellationToken) -> Self {
        Self {
            config: Arc::clone(ops.config()),
            clock: ops.clock().clone(),
            metrics: Arc::clone(ops.metrics()),
            node: ops.node_id(),
            https,
            stop,
        }
    }

    /// Passes all requests to `service` until `stop` is cancelled, and then waits up to
    /// `limits.shutdown_wait` for those in progress.
    pub(in crate::http) async fn serve<S>(self, listener: Listener, service: S)
    where
        S: Service<Request, Response = Response, Error = Infallible, Future: Send>,
        S: Clone + Send + Sync + 'static,
    {
        let server = Arc::new(self);
        let open =
            OpenConnections::new(&server.config, server.clock.clone(), server.metrics.clone());
        let mut tasks = JoinSet::new();
        let mut warned_at = None;
        let start = |tasks: &mut JoinSet<()>, (stream, peer): (TcpStream, IpAddr)| {
            if let Some(slot) = open.enter(peer) {
                tasks.spawn(Arc::clone(&server).serve_connection(stream, slot, service.clone()));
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
        if timeout(server.config.limits.shutdown_wait, finished).await.is_err() {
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
            let now = self.clock.instant();
            if warned_at.is_none_or(|warned| now - warned >= ACCEPT_WARNING_EVERY) {
                *warned_at = Some(now);
                tracing::warn!(%error, "cannot accept connections; closing idle ones and retrying");
            }
            // We may be out of file descriptors.
            open.make_room();
            sleep(ACCEPT_PAUSE).await;
        }
    }

    async fn serve_connection<S>(
        self: Arc<Self>,
        stream: TcpStream,
        slot: ConnectionSlot,
        service: S,
    ) where
        S: Service<Request, Response = Response, Error = Infallible> + Clone,
    {
        let limits = &self.config.limits;
        prepare(&stream, limits.request_timeout);
        let keep_alive = format!("timeout={}", limits.idle_timeout.as_secs());
        let exchanges = Exchanges {
            service,
            stream: Arc::new(stream),
            conn: Arc::clone(&slot.conn),
            keep_alive: keep_alive.try_into().unwrap_or(HeaderValue::from_static("timeout=1")),
            // Checking a token takes its lock, so each connection gets its own.
            stop: self.stop.child_token(),
            tunnel: None.into(),
        };
        let Exchanges { stream, conn, stop, .. } = &exchanges;
        let (_, head_max) = self.silence_max(conn);
        let wire = Wire::new(Arc::clone(stream), Arc::clone(conn), head_max);
        let transport = match &self.https {
            Some(https) => https.begin(stream, wire, conn, head_max, stop).await,
            None => Some(Either::Left(wire)),
        };
        let Some(transport) = transport else {
            // Give the client a chance to read the TLS alert.
            return close(stream, Some(BRIEF_DRAIN)).await;
        };
        let lacks_tls = self.https.is_some() && matches!(transport, Either::Left(_));
        let mut socket = Socket::new(transport, Arc::clone(conn));
        let error = if lacks_tls {
            Some(Error::bad(SPEAKS_HTTPS))
        } else {
            self.serve_requests(&mut socket, &exchanges).await
        };
        let tunnel = exchanges.tunnel.lock().take();
        if let Some(tunnel) = tunnel
            && error.is_none()
            && !conn.is_busy()
        {
            // A busy connection is never evicted.
            conn.begin();
            // The box keeps the tasks of all other connections small.
            stop.run_until_cancelled(Box::pin(tunnel.serve(socket.transport))).await;
            return;
        }
        self.finish(socket.transport, stream, conn, error).await;
    }

    /// Serves requests until the connection should close. Returns the final error to send, if any.
    async fn serve_requests<S>(
        &self,
        socket: &mut Socket,
        exchanges: &Exchanges<S>,
    ) -> Option<Error>
    where
        S: Service<Request, Response = Response, Error = Infallible> + Clone,
    {
        let Exchanges { stream, conn, stop, .. } = exchanges;
        let (idle_max, head_max) = self.silence_max(conn);
        let mut serving = pin!(async {
            let mut http = http1::Builder::new()
                .max_buf_size(HEAD_BYTES_MAX)
                // A client may close its sending side and still expect a response.
                .half_close(true)
                .serve_connection(TokioIo::new(socket), service_fn(|it| exchanges.respond(it)));
            let is_malformed = (&mut http).await.is_err_and(|error| error.is_parse());
            let is_tls = https::is_handshake(&http.into_parts().read_buf);
            let detail = if is_tls { SPEAKS_HTTP } else { MALFORMED };
            is_malformed.then(|| Error::bad(detail))
        });
        // Only a client that has started a request expects a response.
        let interrupt = |error| if conn.activity() == Activity::Head { Some(error) } else { None };
        tokio::select! {
            biased;
            error = &mut serving => return error,
            () = silence(conn, idle_max, head_max) => return interrupt(Error::REQUEST_TIMEOUT),
            () = conn.evicted(stream) => return interrupt(TOO_MANY_CONNECTIONS),
            () = stop.cancelled() => {}
        }
        // The node is stopping. A request may already be on its way, so wait briefly for one.
        tokio::select! {
            biased;
            error = &mut serving => return error,
            () = until(|| conn.is_busy()) => {}
            () = sleep(STOP_GRACE) => return interrupt(Error::SHUTTING_DOWN),
        }
        // A request that has begun may store a write, so its client must get the response.
        tokio::select! {
            biased;
            error = &mut serving => error,
            () = until(|| !conn.is_busy()) => None,
        }
    }

    /// Sends the final `error`, if any, and closes the connection without losing a response.
    async fn finish(
        &self,
        mut transport: Transport,
        stream: &TcpStream,
        conn: &ConnectionActivity,
        error: Option<Error>,
    ) {
        let has_failed = error.is_some();
        if let Some(error) = error
            && !conn.is_busy()
        {
            if matches!(error.code, Code::BadRequest | Code::RequestTimeout) {
                self.metrics.http_bad_connections.inc();
            }
            write_last(&mut transport, &self.raw_response(error)).await;
        }
        if conn.is_mid_response() {
            return;
        }
        shutdown_tls(&mut transport).await;
        // Closing with unread input resets the connection, which discards responses in transit. A
        // client that was active until the node stopped may well be sending more.
        let was_active = self.clock.instant() - conn.since() < STOP_GRACE;
        let drain = if self.stop.is_cancelled() && (was_active || has_input(stream)) {
            Some(BRIEF_DRAIN)
        } else if has_failed || conn.has_unread_body() {
            Some(if conn.is_surplus() { BRIEF_DRAIN } else { DRAIN_WAIT })
        } else {
            None
        };
        close(stream, drain).await;
    }

    /// Serializes the response to a request that hyper has not parsed.
    fn raw_response(&self, error: Error) -> Vec<u8> {
        let rejection = ProblemResponse::from(error);
        let body = rejection.body();
        let (mut head, _) = rejection.into_response().into_parts();
        head.headers.insert(CONTENT_LENGTH, body.len().into());
        head.headers.insert(CONNECTION, CLOSE);
        let id = uuid_header(self.clock.uuid());
        add_common_headers(&mut head.headers, uuid_header(self.node.uuid()), id);
        let mut bytes = format!("HTTP/1.1 {}\r\n", head.status).into_bytes();
        for (name, value) in &head.headers {
            bytes.extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
        }
        [&bytes, b"\r\n".as_slice(), &body].concat()
    }

    /// Returns the idle timeout and the timeout for a request head.
    fn silence_max(&self, conn: &ConnectionActivity) -> (Duration, Duration) {
        let idle = self.config.limits.idle_timeout + IDLE_GRACE;
        let head = self.config.limits.request_timeout;
        if conn.is_surplus() { (SURPLUS_SILENCE, head.min(SURPLUS_SILENCE)) } else { (idle, head) }
    }
}

fn has_input(stream: &TcpStream) -> bool {
    matches!(stream.try_read(&mut [0]), Ok(1))
}

/// Completes when the connection reaches a state. The same task must poll the connection first.
async fn until(is_reached: impl Fn() -> bool) {
    poll_fn(|_| if is_reached() { Poll::Ready(()) } else { Poll::Pending }).await;
}
