//! Connections: accepted up to a limit, served, and ended in order.
//!
//! All tasks live in sets inside the future of [`serve`]; dropping it ends them.

use std::convert::Infallible;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use axum::http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1::{self, Parts};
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
    say_farewell, silence, write_last,
};
use super::crowd::{Crowd, Seat};
use super::front::Front;
use super::https;
use crate::clock::Clock;
use crate::config::LimitsConfig;
use crate::http::answer::error::{Error, Unavailable};
use crate::http::state::State;

/// The pause after a failed accept, as when the process has no file descriptor left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How often a failure to accept is warned of.
const ACCEPT_WARNING_EVERY: Duration = Duration::from_secs(10);
/// How much longer than it says the server keeps an idle connection, so that a client that uses the
/// time whole does not meet the end.
const IDLE_GRACE: Duration = Duration::from_secs(1);
/// How long a stopping node waits for a connection that may be in the system's queue.
const STOP_ACCEPT_WAIT: Duration = Duration::from_millis(20);
/// How long that of a surplus connection.
const SURPLUS_DRAIN: Duration = Duration::from_secs(1);
/// How long a surplus connection may be silent.
const SURPLUS_SILENCE: Duration = Duration::from_secs(5);

const MALFORMED: &str = "this is not an HTTP/1.1 request, or its header is too large";
/// What a client is told that speaks plain HTTP to a port with TLS.
const SPEAKS_HTTPS: &str = "this port speaks HTTPS; use a URL that begins with https://";
/// The reverse. Clients call it a wrong version of TLS.
const SPEAKS_HTTP: &str =
    "this port speaks HTTP without TLS; use a URL that begins with http://, or set http.tls";

/// Serves the API on `listener` until `stop`. Then answers what was sent before, accepts no more
/// connections, waits up to `limits.shutdown_wait` for requests under way, cuts the rest, and
/// returns.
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
        connection(stream, crowd.enter(peer.ip()), Arc::clone(&front), stop.clone())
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
    // what waits in the system's queue may have been sent before the stop: closing would reset it
    let queued = async {
        while let Ok(Ok(accepted)) = timeout(STOP_ACCEPT_WAIT, listener.accept()).await {
            connections.spawn(open(accepted));
        }
    };
    // fails if connections keep coming
    let _ = timeout(STOP_GRACE, queued).await;
    drop(listener);
    if timeout(shutdown_wait, join_all(&mut connections)).await.is_err() {
        tracing::warn!(
            open = connections.len(),
            "connections are cut: their requests took longer than limits.shutdown_wait"
        );
    }
    connections.shutdown().await;
    let detached = front.app.detached.lock().map(|mut set| std::mem::take(&mut *set)).ok();
    if let Some(mut detached) = detached {
        // the writer answers each of them, or has ended
        let _ = timeout(shutdown_wait, join_all(&mut detached)).await;
    }
}

async fn join_all(tasks: &mut JoinSet<()>) {
    while tasks.join_next().await.is_some() {}
}

/// Waits for a connection; more connections wait in the system's queue.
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
            tracing::warn!(%error, "cannot accept connections; ending idle ones, trying again");
        }
        // the system may have no descriptor left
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
    let (stream, seen) = (Arc::new(stream), Arc::clone(&seat.seen));
    let (_, head_max) = silence_max(&state.config.limits, &seen);
    let wire = Wire::new(Arc::clone(&stream), Arc::clone(&seen), head_max);
    let transport = match &state.https {
        Some(https) => https.begin(&stream, wire, &seen, head_max, &stop).await,
        None => Some(Either::Left(wire)),
    };
    let (refused, mut transport) = match transport {
        Some(plain @ Either::Left(_)) if state.https.is_some() => {
            (Some(Error::bad(SPEAKS_HTTPS)), plain)
        }
        Some(transport) => converse(transport, &stream, &seen, &front, &stop).await,
        // Give the client a chance to read the TLS alert.
        None => return close(&stream, Some(SURPLUS_DRAIN)).await,
    };
    if let Some(refused) = &refused
        && !seen.is_busy()
    {
        if matches!(refused, Error::BadRequest(_) | Error::RequestTimeout) {
            state.metrics.http_bad_connections.inc();
        }
        write_last(&mut transport, &front.raw_refusal(refused)).await;
    }
    if !seen.is_answer_cut() {
        say_farewell(&mut transport).await;
        let drain = refused.is_some() || seen.has_unread_body();
        let drain_wait = if seen.is_surplus() { SURPLUS_DRAIN } else { DRAIN_WAIT };
        close(&stream, drain.then_some(drain_wait)).await;
    }
}

/// Serves the requests of a connection, one after the other. Returns what is left of it.
async fn converse(
    transport: Transport,
    stream: &Arc<TcpStream>,
    seen: &Arc<ConnectionState>,
    front: &Arc<Front>,
    stop: &CancellationToken,
) -> (Option<Error>, Transport) {
    let (idle_max, head_max) = silence_max(&front.app.state.config.limits, seen);
    let service = service_fn(move |mut request: Request<Incoming>| async move {
        request.extensions_mut().insert(ClientEnd(Arc::clone(stream)));
        Ok::<_, Infallible>(front.answer(request, seen).await)
    });
    let mut serving = http1::Builder::new()
        .max_buf_size(HEAD_BYTES_MAX)
        // a client may close its sending side and still wait for the answer
        .half_close(true)
        .serve_connection(TokioIo::new(Socket { transport, seen: Arc::clone(seen) }), service);
    // `Ok` if hyper finished with the connection, `Err` if we interrupted it.
    let ending = async {
        tokio::select! {
            biased;
            ended = &mut serving => return Ok(ended),
            () = silence(seen, idle_max, head_max) => return Err(Error::RequestTimeout),
            () = seen.makes_room(stream) => return Err(Unavailable::Crowded.into()),
            () = stop.cancelled() => {}
        }
        tokio::select! {
            biased;
            ended = &mut serving => return Ok(ended),
            () = busy(seen) => {}
            () = sleep(STOP_GRACE) => return Err(Unavailable::ShuttingDown.into()),
        }
        Pin::new(&mut serving).graceful_shutdown();
        Ok((&mut serving).await)
    }
    .await;
    let Parts { io, read_buf, .. } = serving.into_parts();
    let refused = match ending {
        Ok(Err(error)) if error.is_parse() => {
            Some(Error::bad(if https::is_begun_by(&read_buf) { SPEAKS_HTTP } else { MALFORMED }))
        }
        Ok(_) => None,
        // Only a client that has started a request expects a response.
        Err(error) => (seen.activity() == Activity::Head).then_some(error),
    };
    (refused, io.into_inner().transport)
}

/// How long a connection may be idle, and how long the head of a request may take.
fn silence_max(limits: &LimitsConfig, seen: &ConnectionState) -> (Duration, Duration) {
    let (idle, head) = (limits.idle_timeout + IDLE_GRACE, limits.request_timeout);
    if seen.is_surplus() { (SURPLUS_SILENCE, head.min(SURPLUS_SILENCE)) } else { (idle, head) }
}

/// Ends when a request is being answered. To be polled after the connection, by the same task.
async fn busy(seen: &ConnectionState) {
    poll_fn(|_| if seen.is_busy() { Poll::Ready(()) } else { Poll::Pending }).await;
}
