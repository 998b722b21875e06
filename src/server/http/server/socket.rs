//! Socket I/O, timeouts and closing for a single connection.
//!
//! There are three layers: [`TimeoutStream`] wraps TCP and times out slow readers, TLS is optional,
//! and [`TrackedStream`] records reads and flushes. Connections are closed so that the client can
//! still read the last response and can always detect a truncated one.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use socket2::SockRef;
use tokio::io::{AsyncBufRead as _, AsyncRead, AsyncWrite, AsyncWriteExt, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep, sleep_until, timeout};
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use super::state::{ConnectionState, Phase, Status};
use crate::ops::ClientConnection;

/// The average time a client may take to send or read one byte (1,000 bytes per second).
pub(in crate::http) const BYTE_TIME: Duration = Duration::from_millis(1);

/// Limit on unsent data in the kernel. More would delay noticing a stalled client, and less would
/// slow down a fast one.
const UNSENT_BYTES_MAX: u32 = 64 << 10;
/// How much a client may have to read before the socket becomes writable again.
const STEP_BYTES_MAX: u32 = 128 << 10;

/// The maximum size of a request head and of the read buffer. A fully escaped key takes up to 3
/// KiB.
pub(super) const HEAD_BYTES_MAX: usize = 64 << 10;
/// How much of an unread body to discard after responding. This is twice the default value limit,
/// so a client that uploads an oversized value before reading still sees the error.
const DRAIN_BYTES_MAX: usize = 32 << 20;
/// Timeout for each read while draining, and for writing the final response.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Used to park the timer while a request is in progress.
const TIMER_PARKED: Duration = Duration::from_secs(24 * 3600);
/// Total time limit for draining an unread body.
pub(super) const DRAIN_WAIT: Duration = Duration::from_secs(30);

/// During shutdown, how long to wait for handshakes and requests that are already in flight.
pub(super) const STOP_GRACE: Duration = Duration::from_millis(300);

/// Sets socket options. Failures are ignored because they only affect speed and timeouts.
pub(super) fn set_socket_options(stream: &TcpStream, pause_max: Duration) {
    // Responses are written in one piece, so Nagle's algorithm would only add latency.
    let _ = stream.set_nodelay(true);
    let socket = SockRef::from(stream);
    let _ = socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
    // Only the kernel can tell when the client stops accepting data.
    let _ = socket.set_tcp_user_timeout(Some(pause_max));
}

/// A TCP stream that gives up on clients that do not read.
pub(super) struct TimeoutStream {
    stream: Arc<TcpStream>,
    conn: Arc<ConnectionState>,
    /// Credit is how long writes may stay blocked. The client earns it back by reading.
    credit_max: Duration,
    credit: Duration,
    /// When the current write blocked, and a timer that fires when the credit runs out.
    stall: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl TimeoutStream {
    /// Enforces the minimum read rate set by [`BYTE_TIME`], tolerating pauses of `pause_max`.
    /// Longer pauses are caught by the socket timeout from [`set_socket_options`].
    pub(super) fn new(
        stream: Arc<TcpStream>,
        conn: Arc<ConnectionState>,
        pause_max: Duration,
    ) -> Self {
        let credit_max = pause_max + BYTE_TIME * STEP_BYTES_MAX;
        Self { stream, conn, credit_max, credit: credit_max, stall: None }
    }

    /// Retries `write` until it makes progress. Fails with `TimedOut` if the credit runs out.
    fn poll_write_with(
        &mut self,
        cx: &mut Context<'_>,
        write: impl Fn(&TcpStream) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        loop {
            if self.stream.poll_write_ready(cx)?.is_pending() {
                let (_, stall) = self.stall.get_or_insert_with(|| {
                    let now = self.conn.clock.instant();
                    (now, Box::pin(sleep_until(now + self.credit)))
                });
                ready!(stall.as_mut().poll(cx));
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            match write(&self.stream) {
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                done => {
                    self.update_credit(done.as_ref().map_or(0, |written| *written));
                    return Poll::Ready(done);
                }
            }
        }
    }

    /// Deducts the time spent blocked and adds credit for the bytes written.
    fn update_credit(&mut self, written: usize) {
        if let Some((since, _)) = self.stall.take() {
            self.credit = self.credit.saturating_sub(self.conn.clock.instant() - since);
        }
        let written = u32::try_from(written).unwrap_or(u32::MAX);
        self.credit = (self.credit + BYTE_TIME * written).min(self.credit_max);
    }
}

impl Drop for TimeoutStream {
    /// Resets the connection if a response is incomplete. An HTTP/1.0 client or proxy would mistake
    /// a normal close for the end of the response.
    fn drop(&mut self) {
        if self.conn.is_busy() {
            // Fails only if the connection is already closed.
            let _ = SockRef::from(&*self.stream).set_linger(Some(Duration::ZERO));
        }
    }
}

impl AsyncRead for TimeoutStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            ready!(self.stream.poll_read_ready(cx))?;
            let mut read = Err(io::ErrorKind::WouldBlock.into());
            // A read that leaves room has emptied the socket. Reporting that as `WouldBlock` saves
            // a second system call, which would find nothing.
            let _ = self.stream.try_io(Interest::READABLE, || {
                read = self.stream.try_read_buf(buffer);
                let is_emptied = matches!(read, Ok(1..)) && buffer.remaining() > 0;
                if is_emptied { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
            });
            match read {
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                read => return Poll::Ready(read.map(drop)),
            }
        }
    }
}

impl AsyncWrite for TimeoutStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_with(cx, |stream| stream.try_write(bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_with(cx, |stream| stream.try_write_vectored(parts))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Does nothing, because [`lingering_close`] shuts the socket down.
    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// A plain or TLS connection.
pub(super) type Transport = Either<TimeoutStream, Box<TlsStream<TimeoutStream>>>;

/// hyper takes ownership of its stream. But a waiting request has to notice that its client has
/// left, and the listener has to close the connection, so they all share the transport.
pub(super) type SharedTransport = Arc<Mutex<Transport>>;

impl ClientConnection for Mutex<Transport> {
    /// Never completes if unread data hides the close. Only the connection's own task may poll it.
    fn closed(&self) -> BoxFuture<'_, ()> {
        Box::pin(poll_fn(|cx| {
            let peeked = match &mut *self.lock() {
                Either::Left(tcp) => ready!(tcp.stream.poll_peek(cx, &mut ReadBuf::new(&mut [0]))),
                Either::Right(tls) => ready!(Pin::new(tls).poll_fill_buf(cx)).map(<[u8]>::len),
            };
            if matches!(peeked, Ok(1..)) { Poll::Pending } else { Poll::Ready(()) }
        }))
    }

    /// Asks the kernel. After a stall, the runtime may not have heard of the close yet.
    fn is_closed(&self) -> bool {
        let stream = match &*self.lock() {
            Either::Left(tcp) => Arc::clone(&tcp.stream),
            Either::Right(tls) => Arc::clone(&tls.get_ref().0.stream),
        };
        let mut events = [PollFd::new(&*stream, PollFlags::RDHUP)];
        retry_on_intr(|| poll(&mut events, Some(&Timespec::default()))).is_ok_and(|ready| ready > 0)
    }
}

/// A connection as hyper sees it.
#[derive(Clone)]
pub(super) struct TrackedStream {
    pub(super) transport: SharedTransport,
    pub(super) conn: Arc<ConnectionState>,
}

impl AsyncRead for TrackedStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut *self.transport.lock()).poll_read(cx, buffer))?;
        if buffer.filled().len() > before {
            self.conn.on_read();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TrackedStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.transport.lock()).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.transport.lock()).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.transport.lock().is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut *self.transport.lock()).poll_flush(cx))?;
        self.conn.on_flush();
        Poll::Ready(Ok(()))
    }

    /// Does nothing, because [`shutdown_tls`] does this with a timeout.
    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Completes when the connection has been idle for `idle_max` or has spent `head_max` on a request
/// head. The same task must poll the connection first.
///
/// hyper's `header_read_timeout` also runs while a connection is idle, so it cannot tell them apart.
pub(super) async fn read_timeout(conn: &ConnectionState, idle_max: Duration, head_max: Duration) {
    let deadline = || match conn.status() {
        Status { phase: Phase::Idle, since, .. } => Some(since + idle_max),
        Status { phase: Phase::ReadingHead, since, .. } => Some(since + head_max),
        _ => None,
    };
    let nearest = idle_max.min(head_max);
    let mut timer = std::pin::pin!(sleep(nearest));
    poll_fn(|cx| {
        loop {
            if let Some(deadline) = deadline()
                && deadline < timer.deadline()
            {
                timer.as_mut().reset(deadline);
            }
            ready!(timer.as_mut().poll(cx));
            let fired = timer.deadline();
            match deadline() {
                Some(deadline) if deadline <= fired => return Poll::Ready(()),
                Some(deadline) => timer.as_mut().reset(deadline),
                // Finishing the request wakes this task, which rearms the timer.
                None => timer.as_mut().reset(fired + TIMER_PARKED),
            }
        }
    })
    .await;
}

/// Writes a final response, giving up after [`CLOSE_TIMEOUT`].
pub(super) async fn write_final_response(stream: &mut TrackedStream, bytes: &[u8]) {
    let written = async {
        stream.write_all(bytes).await?;
        stream.flush().await
    };
    let _ = timeout(CLOSE_TIMEOUT, written).await;
}

/// Sends the TLS `close_notify` alert, so the client knows the response is complete.
pub(super) async fn shutdown_tls(transport: &Mutex<Transport>) {
    let shutdown = poll_fn(|cx| Pin::new(&mut *transport.lock()).poll_shutdown(cx));
    // The client may have disconnected already.
    let _ = timeout(CLOSE_TIMEOUT, shutdown).await;
}

/// Shuts down the write side, then discards incoming data for up to `drain`. Closing with unread
/// data would reset the connection, and the client could lose the last response.
pub(super) async fn lingering_close(stream: &TcpStream, drain: Option<Duration>) {
    // Fails only if the connection is already closed.
    let _ = SockRef::from(stream).shutdown(std::net::Shutdown::Write);
    let Some(drain_wait) = drain else { return };
    let drained = async {
        let mut buffer = vec![0; 16 << 10];
        let mut drained_bytes = 0;
        while drained_bytes < DRAIN_BYTES_MAX
            && let Ok(Ok(())) = timeout(CLOSE_TIMEOUT, stream.readable()).await
        {
            match stream.try_read(&mut buffer) {
                Ok(0) => return,
                Ok(read) => drained_bytes += read,
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => return,
            }
        }
    };
    let _ = timeout(drain_wait, drained).await;
}
