//! Accepts and serves connections, and shuts them down gracefully.
//!
//! The [`serve`] future owns every task, so dropping it aborts them all.

use std::convert::Infallible;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use axum::http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;

use super::activity::{Activity, ConnectionState};
use super::connection::{
    ClientEnd, DRAIN_WAIT, HEAD_BYTES_MAX, STOP_GRACE, Socket, Transport, Wire, close, prepare,
    shutdown_tls, silence, write_last,
};
use super::crowd::{Crowd, Seat};
use super::front::Front;
use super::https;
use super::short::Short;
use crate::clock::Clock;
use crate::config::LimitsConfig;
use crate::http::answer::code::Code;
use crate::http::answer::error::Error;
use crate::http::state::State;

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

/// Serves the API on `listener` until `stop` is cancelled.
///
/// It then stops accepting connections, waits up to `limits.shutdown_wait` for requests in
/// progress, and aborts any that remain.
pub async fn serve(listener: TcpListener, state: State, stop: CancellationToken) {
    let shutdown_wait = state.config.limits.shutdown_wait;
    let address = listener.local_addr().unwrap_or(state.config.http.listen);
    let clock = state.clock.clone();
    let crowd = Crowd::new(&state.config, clock.clone(), Arc::clone(&state.metrics));
    let loopback = address.ip().to_canonical().is_loopback();
    let front = Arc::new(Front::new(state, loopback, stop.clone()));
    let mut connections = JoinSet::new();
    let mut warned_at = None;
    let open = |(stream, peer): (TcpStream, SocketAddr)| {
        // Checking a token takes its lock, so each connection gets its own.
        connection(stream, crowd.enter(peer.ip()), Arc::clone(&front), stop.child_token())
    };
    loop {
        let has_room = connections.len() < crowd.capacity();
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            Some(_) = connections.join_next() => {}
            accepted = accept(&listener, &crowd, &clock, &mut warned_at), if has_room => {
                connections.spawn(open(accepted));
            }
            () = sleep(ACCEPT_PAUSE), if !has_room => crowd.make_room(),
        }
    }
    // Queued connections may already carry requests, and closing the listener would reset them.
    let queued = async {
        while let Ok(Ok(accepted)) = timeout(STOP_ACCEPT_WAIT, listener.accept()).await {
            connections.spawn(open(accepted));
        }
    };
    // Times out if new connections keep arriving.
    let _ = timeout(STOP_GRACE, queued).await;
    drop(listener);
    if timeout(shutdown_wait, join_all(&mut connections)).await.is_err() {
        tracing::warn!(
            open = connections.len(),
            "closing connections whose requests took longer than limits.shutdown_wait"
        );
    }
    connections.shutdown().await;
    let detached = front.app.detached.lock().map(|mut set| std::mem::take(&mut *set)).ok();
    if let Some(mut detached) = detached {
        // These finish when the writer replies or exits.
        let _ = timeout(shutdown_wait, join_all(&mut detached)).await;
    }
}

async fn join_all(tasks: &mut JoinSet<()>) {
    while tasks.join_next().await.is_some() {}
}

/// Accepts the next connection, retrying on errors.
async fn accept(
    listener: &TcpListener,
    crowd: &Crowd,
    clock: &Clock,
    warned_at: &mut Option<Instant>,
) -> (TcpStream, SocketAddr) {
    loop {
        let error = match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => error,
        };
        let now = clock.instant();
        if warned_at.is_none_or(|warned| now - warned >= ACCEPT_WARNING_EVERY) {
            *warned_at = Some(now);
            tracing::warn!(%error, "cannot accept connections; closing idle ones and retrying");
        }
        // We may be out of file descriptors.
        crowd.make_room();
        sleep(ACCEPT_PAUSE).await;
    }
}

async fn connection(
    stream: TcpStream,
    seat: Option<Seat>,
    front: Arc<Front>,
    stop: CancellationToken,
) {
    let Some(seat) = seat else { return };
    let state = &front.app.state;
    prepare(&stream, state.config.limits.request_timeout);
    let (stream, conn) = (Arc::new(stream), Arc::clone(&seat.conn));
    let (_, head_max) = silence_max(&state.config.limits, &conn);
    let wire = Wire::new(Arc::clone(&stream), Arc::clone(&conn), head_max);
    let transport = match &state.https {
        Some(https) => https.begin(&stream, wire, &conn, head_max, &stop).await,
        None => Some(Either::Left(wire)),
    };
    let (refused, mut transport) = match transport {
        Some(plain @ Either::Left(_)) if state.https.is_some() => {
            (Some(Error::bad(SPEAKS_HTTPS)), plain)
        }
        Some(transport) => serve_requests(transport, &stream, &conn, &front, &stop).await,
        // Give the client a chance to read the TLS alert.
        None => return close(&stream, Some(BRIEF_DRAIN)).await,
    };
    if let Some(refused) = &refused
        && !conn.is_busy()
    {
        if matches!(refused.code(), Code::BadRequest | Code::RequestTimeout) {
            state.metrics.http_bad_connections.inc();
        }
        write_last(&mut transport, &front.raw_refusal(refused)).await;
    }
    if !conn.is_mid_response() {
        shutdown_tls(&mut transport).await;
        // Closing with unread input resets the connection, which discards responses in transit.
        let is_cut_short = stop.is_cancelled() && matches!(stream.try_read(&mut [0]), Ok(1));
        let drain = refused.is_some() || conn.has_unread_body() || is_cut_short;
        let drain_wait = if conn.is_surplus() || is_cut_short { BRIEF_DRAIN } else { DRAIN_WAIT };
        close(&stream, drain.then_some(drain_wait)).await;
    }
}

/// Serves requests until the connection should close. Returns the final error to send, if any.
async fn serve_requests(
    transport: Transport,
    stream: &Arc<TcpStream>,
    conn: &Arc<ConnectionState>,
    front: &Arc<Front>,
    stop: &CancellationToken,
) -> (Option<Error>, Transport) {
    let (idle_max, head_max) = silence_max(&front.app.state.config.limits, conn);
    let mut socket = Socket::new(transport, Arc::clone(conn));
    // Only a client that has started a request expects a response.
    let interrupt = |error| (conn.activity() == Activity::Head).then_some(error);
    let refused = async {
        let mut serving = pin!(serve_both_ways(&mut socket, stream, conn, front, stop));
        tokio::select! {
            biased;
            refused = &mut serving => return refused,
            () = silence(conn, idle_max, head_max) => return interrupt(Error::REQUEST_TIMEOUT),
            () = conn.evicted(stream) => return interrupt(Error::TOO_MANY_CONNECTIONS),
            () = stop.cancelled() => {}
        }
        tokio::select! {
            biased;
            refused = &mut serving => return refused,
            () = until(|| conn.is_busy()) => {}
            () = sleep(STOP_GRACE) => return interrupt(Error::SHUTTING_DOWN),
        }
        tokio::select! {
            biased;
            refused = &mut serving => refused,
            () = until(|| !conn.is_busy()) => None,
        }
    }
    .await;
    (refused, socket.transport)
}

/// Alternates between the short way and hyper. Returns an error if a request is malformed.
async fn serve_both_ways(
    socket: &mut Socket,
    stream: &Arc<TcpStream>,
    conn: &Arc<ConnectionState>,
    front: &Front,
    stop: &CancellationToken,
) -> Option<Error> {
    let service = service_fn(move |mut request: Request<Incoming>| {
        // hyper reads the body of a pipelined request before it polls the future. That must not
        // look like a read between two requests.
        conn.on_read();
        request.extensions_mut().insert(ClientEnd(Arc::clone(stream)));
        async move { Ok::<_, Infallible>(front.answer(request, conn).await) }
    });
    let mut short = Short::new(front, conn, stop);
    loop {
        if let Some(short) = &mut short {
            socket.loan = Some(short.serve(socket).await?);
        }
        let mut long = http1::Builder::new()
            .max_buf_size(HEAD_BYTES_MAX)
            // A client may close its sending side and still expect a response.
            .half_close(true)
            .serve_connection(TokioIo::new(&mut *socket), service);
        let ended = (&mut long).await;
        let rest = long.into_parts().read_buf;
        if ended.is_err_and(|error| error.is_parse()) {
            return Some(Error::bad(if https::is_handshake(&rest) {
                SPEAKS_HTTP
            } else {
                MALFORMED
            }));
        }
        if short.is_none() || socket.loan.is_some() {
            return None;
        }
        socket.unread.extend_from_slice(&rest);
    }
}

/// Returns the idle timeout and the timeout for a request head.
fn silence_max(limits: &LimitsConfig, conn: &ConnectionState) -> (Duration, Duration) {
    let (idle, head) = (limits.idle_timeout + IDLE_GRACE, limits.request_timeout);
    if conn.is_surplus() { (SURPLUS_SILENCE, head.min(SURPLUS_SILENCE)) } else { (idle, head) }
}

/// Completes when the connection reaches a state. The same task must poll the connection first.
async fn until(is_reached: impl Fn() -> bool) {
    poll_fn(|_| if is_reached() { Poll::Ready(()) } else { Poll::Pending }).await;
}
