//! Tracks the state of each connection, for timeouts, eviction and shutdown.
//!
//! hyper does not tell whether a connection is idle. So we record what passes through its public
//! interfaces: reads and flushes of the socket, calls of the service, and the end of each body.

use std::mem::MaybeUninit;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body as AxumBody;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use kvs_runtime::clock::Clock;

/// The largest unread body we discard before responding in order to keep the connection alive.
const DISCARD_BYTES_MAX: u64 = 64 << 10;
/// How long to wait for that body. One this small has usually arrived already.
const DISCARD_WAIT: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Waiting for the first byte of a request.
    Idle,
    /// Part of a request head or of a TLS handshake has arrived.
    ReadingHead,
    /// A handler is running, or the body of its response has not ended.
    Serving,
    /// The body has ended, but its last bytes have not reached the kernel.
    Flushing,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Status {
    pub(super) phase: Phase,
    /// When the phase began.
    pub(super) since: Instant,
    /// Whether the connection was asked to close. Entering another phase withdraws the request.
    pub(super) is_evicted: bool,
}

impl Status {
    fn new(phase: Phase, clock: &Clock) -> Self {
        Self { phase, since: clock.instant(), is_evicted: false }
    }
}

/// The state of one connection. Other tasks may read it and request eviction, but only the
/// connection's own task makes any other change.
#[derive(Debug)]
pub(super) struct ConnectionState {
    pub(super) peer: IpAddr,
    pub(super) clock: Clock,
    /// Whether the connection was accepted over the limit. See [`super::connections`].
    pub(super) is_surplus: bool,
    status: Mutex<Status>,
    unread: Mutex<Unread>,
    eviction: Notify,
}

/// What is left of the last request.
#[derive(Debug)]
enum Unread {
    Nothing,
    /// The handler has dropped this body before its end.
    Body(Incoming),
    /// The client may still be sending, but we cannot find the end of its request.
    Unknown,
}

impl ConnectionState {
    pub(super) fn new(clock: Clock, peer: IpAddr, is_surplus: bool) -> Self {
        Self {
            peer,
            status: Mutex::new(Status::new(Phase::Idle, &clock)),
            clock,
            is_surplus,
            unread: Mutex::new(Unread::Nothing),
            eviction: Notify::new(),
        }
    }

    pub(super) fn status(&self) -> Status {
        *self.status.lock()
    }

    pub(super) fn phase(&self) -> Phase {
        self.status().phase
    }

    /// Whether closing now would lose all or part of a response.
    pub(super) fn is_busy(&self) -> bool {
        matches!(self.phase(), Phase::Serving | Phase::Flushing)
    }

    pub(super) fn set_phase(&self, phase: Phase) {
        *self.status.lock() = Status::new(phase, &self.clock);
    }

    /// Enters the phase `to` if the connection is in the phase `from`.
    fn transition(&self, from: Phase, to: Phase) {
        if self.phase() == from {
            self.set_phase(to);
        }
    }

    /// Records that request bytes arrived.
    pub(super) fn on_read(&self) {
        self.transition(Phase::Idle, Phase::ReadingHead);
    }

    /// Records that a request head was parsed.
    pub(super) fn on_request(&self) {
        assert!(!self.is_busy(), "a request started before the previous response was sent");
        // hyper parses a new request only after consuming the previous body.
        *self.unread.lock() = Unread::Nothing;
        self.set_phase(Phase::Serving);
    }

    /// Records that all bytes written so far have reached the kernel.
    pub(super) fn on_flush(&self) {
        self.transition(Phase::Flushing, Phase::Idle);
    }

    /// Asks the connection to close. Returns `false` if it has become active since `seen`.
    pub(super) fn evict(&self, seen: Status) -> bool {
        let mut status = self.status.lock();
        let is_unchanged = (status.phase, status.since) == (seen.phase, seen.since);
        if is_unchanged {
            status.is_evicted = true;
            self.eviction.notify_one();
        }
        is_unchanged
    }

    /// Completes when the connection is evicted, unless a request has arrived first.
    pub(super) async fn evicted(&self, stream: &TcpStream) {
        loop {
            self.eviction.notified().await;
            if self.phase() == Phase::Idle && has_pending_input(stream) {
                self.status.lock().is_evicted = false;
            } else if self.status().is_evicted {
                return;
            }
        }
    }

    /// Completes when a connection that only discards input any more is evicted.
    pub(super) async fn evicted_while_closing(&self) {
        // Whatever it was reading is of no use now, so it is the first that can go.
        self.transition(Phase::ReadingHead, Phase::Idle);
        while !self.status().is_evicted {
            self.eviction.notified().await;
        }
    }

    /// Whether the client may still be sending its last request.
    pub(super) fn has_unread_input(&self) -> bool {
        !matches!(*self.unread.lock(), Unread::Nothing)
    }

    /// Gives up on reading the rest of the request.
    pub(super) fn abandon_input(&self) {
        *self.unread.lock() = Unread::Unknown;
    }

    /// Discards what the handler has left of the request body, if that is short. Returns whether
    /// the connection can be reused.
    pub(super) async fn drain_body(&self, may_read: bool) -> bool {
        // A body that stays unread must be dropped too, or hyper would wait for it to be read.
        let unread = std::mem::replace(&mut *self.unread.lock(), Unread::Unknown);
        let is_drained = match unread {
            Unread::Nothing => true,
            Unread::Body(body) if may_read && body.size_hint().lower() <= DISCARD_BYTES_MAX => {
                timeout(DISCARD_WAIT, discard(body)).await.unwrap_or(false)
            }
            _ => false,
        };
        if is_drained {
            *self.unread.lock() = Unread::Nothing;
        }
        is_drained
    }
}

/// Reads up to [`DISCARD_BYTES_MAX`] of `body`. Returns whether that was all of it.
async fn discard(mut body: Incoming) -> bool {
    let mut bytes = 0;
    while let Some(frame) = body.frame().await {
        let Ok(Ok(data)) = frame.map(Frame::into_data) else { return false };
        bytes += data.len() as u64;
        if bytes > DISCARD_BYTES_MAX {
            return false;
        }
    }
    true
}

/// Whether the kernel has received bytes that nobody has read yet.
pub(super) fn has_pending_input(stream: &TcpStream) -> bool {
    matches!(SockRef::from(stream).peek(&mut [MaybeUninit::uninit()]), Ok(1..))
}

/// A request body that records whether it was fully read.
pub(super) struct TrackedRequest {
    body: Option<Incoming>,
    conn: Arc<ConnectionState>,
}

impl TrackedRequest {
    pub(super) fn new(body: Incoming, conn: Arc<ConnectionState>) -> Self {
        *conn.unread.lock() = Unread::Unknown;
        Self { body: Some(body), conn }
    }
}

impl Body for TrackedRequest {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let this = self.get_mut();
        let Some(body) = &mut this.body else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(&mut *body).poll_frame(cx));
        let ended = frame.is_none() || body.is_end_stream();
        if matches!(frame, Some(Err(_))) {
            // A truncated or malformed body stays marked as unread.
            this.body = None;
        } else if ended {
            *this.conn.unread.lock() = Unread::Nothing;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_default(Body::size_hint)
    }
}

impl Drop for TrackedRequest {
    fn drop(&mut self) {
        if self.conn.has_unread_input()
            && let Some(body) = self.body.take()
        {
            *self.conn.unread.lock() = Unread::Body(body);
        }
    }
}

/// A response body that records when hyper is done with it.
pub(super) struct TrackedResponse {
    pub(super) body: AxumBody,
    pub(super) conn: Arc<ConnectionState>,
}

impl Body for TrackedResponse {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for TrackedResponse {
    fn drop(&mut self) {
        self.conn.transition(Phase::Serving, Phase::Flushing);
    }
}
