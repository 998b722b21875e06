//! Tracks the state of each connection.
//!
//! hyper does not expose whether a connection is idle, reading a request head or writing a
//! response. We work that out by wrapping the socket and both bodies. A response counts as in
//! progress until its last byte reaches the kernel.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering::SeqCst};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body as AxumBody;
use bytes::Bytes;
use futures_util::FutureExt;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use kvs_runtime::clock::Clock;

/// The largest unread body we discard before responding in order to keep the connection alive.
const REST_BYTES_MAX: u64 = 64 << 10;
/// How long to wait for that body. One this small has usually arrived already.
const REST_WAIT: Duration = Duration::from_millis(50);
/// How long a client may spend on a request head before it can be evicted.
const HEAD_WAIT_MIN: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Activity {
    /// Waiting for the first byte of a request.
    Idle = 0,
    /// Idle and marked for eviction.
    Leaving = 1,
    /// Part of a request head has arrived.
    Head = 2,
    /// A handler is running.
    Handling = 3,
    /// hyper has the response head but not the whole body.
    Sending = 4,
    /// hyper has the whole response but has not yet passed it all to the kernel.
    Flushing = 5,
}

impl Activity {
    fn from_number(number: u8) -> Self {
        let all = [Self::Idle, Self::Leaving, Self::Head, Self::Handling, Self::Sending];
        all.get(usize::from(number)).copied().unwrap_or(Self::Flushing)
    }
}

/// The state of one connection. Other tasks may read it and request eviction, but only the
/// connection's own task makes any other change.
#[derive(Debug)]
pub(super) struct ConnectionActivity {
    pub(super) peer: IpAddr,
    pub(super) clock: Clock,
    opened: Instant,
    activity: AtomicU8,
    /// When `Idle` or `Head` was last entered, in milliseconds since `opened`.
    since_ms: AtomicU64,
    /// Whether the connection was accepted over the limit. See [`super::connections`].
    is_surplus: bool,
    has_unread_body: AtomicBool,
    /// The unread remainder of the last request body.
    rest: Mutex<Option<Incoming>>,
    eviction: Notify,
}

impl ConnectionActivity {
    pub(super) fn new(clock: Clock, peer: IpAddr, is_surplus: bool) -> Self {
        Self {
            peer,
            opened: clock.instant(),
            clock,
            activity: AtomicU8::new(Activity::Idle as u8),
            since_ms: AtomicU64::new(0),
            is_surplus,
            has_unread_body: AtomicBool::new(false),
            rest: Mutex::new(None),
            eviction: Notify::new(),
        }
    }

    pub(super) fn activity(&self) -> Activity {
        Activity::from_number(self.activity.load(SeqCst))
    }

    /// When `Idle` or `Head` was last entered.
    pub(super) fn since(&self) -> Instant {
        self.opened + Duration::from_millis(self.since_ms.load(SeqCst))
    }

    pub(super) fn is_surplus(&self) -> bool {
        self.is_surplus
    }

    /// Whether a request is being handled or its response is still being written.
    pub(super) fn is_busy(&self) -> bool {
        matches!(self.activity(), Activity::Handling | Activity::Sending | Activity::Flushing)
    }

    /// Whether closing now would truncate a response.
    pub(super) fn is_mid_response(&self) -> bool {
        matches!(self.activity(), Activity::Sending | Activity::Flushing)
    }

    pub(super) fn has_unread_body(&self) -> bool {
        self.has_unread_body.load(SeqCst)
    }

    fn enter(&self, activity: Activity) {
        if matches!(activity, Activity::Idle | Activity::Head) {
            let since = self.clock.instant() - self.opened;
            self.since_ms.store(u64::try_from(since.as_millis()).unwrap_or(u64::MAX), SeqCst);
        }
        self.activity.store(activity as u8, SeqCst);
    }

    /// Records that request bytes arrived.
    pub(super) fn on_read(&self) {
        if matches!(self.activity(), Activity::Idle | Activity::Leaving) {
            self.enter(Activity::Head);
        }
    }

    /// Returns to `Idle` after a TLS handshake.
    pub(super) fn stay_idle(&self) {
        self.enter(Activity::Idle);
    }

    /// Records that hyper flushed its write buffer.
    pub(super) fn on_flush(&self) {
        if self.activity() == Activity::Flushing {
            self.enter(Activity::Idle);
        }
    }

    /// Records that a request head was parsed.
    pub(super) fn begin(&self) {
        assert!(!self.is_busy(), "a request started before the previous response was sent");
        // hyper parses a new request only after consuming the previous body.
        self.has_unread_body.store(false, SeqCst);
        drop(self.take_rest());
        self.enter(Activity::Handling);
    }

    /// Records that the response is ready and wraps its body for tracking.
    pub(super) fn send(self: &Arc<Self>, body: AxumBody) -> TrackedResponse {
        // Otherwise hyper would wait for the request body to be read.
        drop(self.take_rest());
        self.enter(Activity::Sending);
        TrackedResponse { body, conn: Arc::clone(self) }
    }

    /// Asks an idle connection to close. Returns `false` if it is no longer idle.
    pub(super) fn evict_idle(&self) -> bool {
        let is_evicted = self.switch(Activity::Idle, Activity::Leaving);
        if is_evicted {
            self.eviction.notify_one();
        }
        is_evicted
    }

    /// Changes the activity if it still is `from`, and returns whether it was.
    fn switch(&self, from: Activity, to: Activity) -> bool {
        self.activity.compare_exchange(from as u8, to as u8, SeqCst, SeqCst).is_ok()
    }

    /// Asks a connection that [has a slow head](Self::has_slow_head) to close.
    pub(super) fn evict_slow(&self) {
        self.eviction.notify_one();
    }

    /// Whether the request head has taken long enough to allow eviction.
    pub(super) fn has_slow_head(&self) -> bool {
        self.activity() == Activity::Head && self.clock.instant() - self.since() >= HEAD_WAIT_MIN
    }

    pub(super) async fn eviction(&self) {
        self.eviction.notified().await;
    }

    /// Waits for an eviction request, ignoring it if the connection has become active since.
    pub(super) async fn evicted(&self, stream: &TcpStream) {
        loop {
            self.eviction().await;
            match self.activity() {
                Activity::Leaving if has_pending_input(stream) => self.cancel_eviction(),
                Activity::Leaving => return,
                Activity::Head if self.has_slow_head() => return,
                _ => {}
            }
        }
    }

    /// Cancels an eviction because a request arrived first.
    pub(super) fn cancel_eviction(&self) {
        self.switch(Activity::Leaving, Activity::Idle);
    }

    fn take_rest(&self) -> Option<Incoming> {
        self.rest.lock().take()
    }

    /// Whether the connection can be reused. Discards a short unread body to make that possible.
    pub(super) async fn is_reusable(&self, expects_continue: bool) -> bool {
        let rest = self.take_rest();
        if !self.has_unread_body() {
            return true;
        }
        // Reading would send `100 Continue` and invite a body we don't want.
        if expects_continue {
            return false;
        }
        let Some(mut rest) = rest else { return false };
        if rest.size_hint().lower() > REST_BYTES_MAX {
            return false;
        }
        let read = async {
            let mut left = REST_BYTES_MAX;
            while let Some(frame) = rest.frame().await {
                let bytes = frame.ok().and_then(|frame| frame.into_data().ok()).map(|d| d.len());
                left = left.checked_sub(bytes.unwrap_or(usize::MAX) as u64)?;
            }
            Some(())
        };
        let read = timeout(REST_WAIT, read).await.ok().flatten().is_some();
        if read {
            self.has_unread_body.store(false, SeqCst);
        }
        read
    }
}

fn has_pending_input(stream: &TcpStream) -> bool {
    matches!(stream.peek(&mut [0]).now_or_never(), Some(Ok(1..)))
}

/// A request body that records whether it was fully read.
pub(super) struct TrackedRequest {
    body: Option<Incoming>,
    conn: Arc<ConnectionActivity>,
}

impl TrackedRequest {
    pub(super) fn new(body: Incoming, conn: Arc<ConnectionActivity>) -> Self {
        conn.has_unread_body.store(true, SeqCst);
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
            this.conn.has_unread_body.store(false, SeqCst);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(Body::size_hint).unwrap_or_default()
    }
}

impl Drop for TrackedRequest {
    fn drop(&mut self) {
        let mut rest = self.conn.rest.lock();
        if self.conn.has_unread_body() {
            *rest = self.body.take();
        }
    }
}

/// A response body that records when hyper is done with it.
pub(super) struct TrackedResponse {
    body: AxumBody,
    conn: Arc<ConnectionActivity>,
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
        if self.conn.activity() == Activity::Sending {
            self.conn.enter(Activity::Flushing);
        }
    }
}
