//! Socket I/O, timeouts and closing for a single connection.
//!
//! There are three layers: [`Wire`] wraps TCP and times out slow readers, TLS is optional, and
//! [`Socket`] tracks activity. Connections are closed so that the client can still read the last
//! response and can always detect a truncated one.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep, sleep_until, timeout};
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use super::activity::{Activity, ConnectionActivity};
use crate::ops::ClientConnection;

/// The average time a client may take to send or read one byte (1,000 bytes per second).
pub(in crate::http) const BYTE_TIME: Duration = Duration::from_millis(1);

/// Limit on unsent data in the kernel. More would delay noticing a stalled client, and less would
/// slow down a fast one.
#[cfg(target_os = "linux")]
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
const DRAIN_SILENCE: Duration = Duration::from_secs(5);
/// Used to park the timer while a request is in progress.
const FAR: Duration = Duration::from_secs(24 * 3600);
/// Total time limit for draining an unread body.
pub(super) const DRAIN_WAIT: Duration = Duration::from_secs(30);

/// During shutdown, how long to wait for handshakes and requests that are already in flight.
pub(super) const STOP_GRACE: Duration = Duration::from_millis(300);

/// Sets socket options. Failures are ignored because they only affect speed and timeouts.
pub(super) fn prepare(stream: &TcpStream, silence_max: Duration) {
    // Responses are written in one piece, so Nagle's algorithm would only add latency.
    let _ = stream.set_nodelay(true);
    #[cfg(target_os = "linux")]
    {
        let socket = SockRef::from(stream);
        let _ = socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
        // Only the kernel can tell when the client stops accepting data.
        let _ = socket.set_tcp_user_timeout(Some(silence_max));
    }
    #[cfg(not(target_os = "linux"))]
    let _ = silence_max;
}

/// A TCP stream that gives up on clients that do not read.
pub(super) struct Wire {
    stream: Arc<TcpStream>,
    conn: Arc<ConnectionActivity>,
    /// Credit is how long writes may stay blocked. The client earns it back by reading.
    credit_max: Duration,
    credit: Duration,
    /// When the current write blocked, and a timer that fires when the credit runs out.
    stall: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl Wire {
    /// Enforces the minimum read rate set by [`BYTE_TIME`], tolerating pauses of `silence_max`.
    /// Longer pauses are caught by the socket timeout from [`prepare`].
    pub(super) fn new(
        stream: Arc<TcpStream>,
        conn: Arc<ConnectionActivity>,
        silence_max: Duration,
    ) -> Self {
        let credit_max = silence_max + BYTE_TIME * STEP_BYTES_MAX;
        Self { stream, conn, credit_max, credit: credit_max, stall: None }
    }

    /// Retries `write` until it makes progress. Fails with `TimedOut` if the credit runs out.
    fn poll_with(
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
                    self.settle(done.as_ref().map_or(0, |written| *written));
                    return Poll::Ready(done);
                }
            }
        }
    }

    /// Deducts the time spent blocked and adds credit for the bytes written.
    fn settle(&mut self, written: usize) {
        if let Some((since, _)) = self.stall.take() {
            self.credit = self.credit.saturating_sub(self.conn.clock.instant() - since);
        }
        let written = u32::try_from(written).unwrap_or(u32::MAX);
        self.credit = (self.credit + BYTE_TIME * written).min(self.credit_max);
    }
}

impl Drop for Wire {
    /// Resets the connection if a response is incomplete. An HTTP/1.0 client or proxy would mistake
    /// a normal close for the end of the response.
    fn drop(&mut self) {
        if self.conn.is_mid_response() {
            // Fails only if the connection is already closed.
            let _ = SockRef::from(&*self.stream).set_linger(Some(Duration::ZERO));
        }
    }
}

impl AsyncRead for Wire {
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

impl AsyncWrite for Wire {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_with(cx, |stream| stream.try_write(bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_with(cx, |stream| stream.try_write_vectored(parts))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Does nothing, because [`close`] shuts the socket down.
    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// A plain or TLS connection.
pub(super) type Transport = Either<Wire, Box<TlsStream<Wire>>>;

/// A connection as hyper sees it.
pub(super) struct Socket {
    pub(super) transport: Transport,
    conn: Arc<ConnectionActivity>,
}

impl Socket {
    pub(super) fn new(transport: Transport, conn: Arc<ConnectionActivity>) -> Self {
        Self { transport, conn }
    }

    /// Whether hyper is writing its own error response. That lacks our headers, so we discard it
    /// and send ours instead.
    fn is_hyper_error(&self) -> bool {
        !self.conn.is_busy()
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.transport).poll_read(cx, buffer))?;
        if buffer.filled().len() > before {
            self.conn.on_read();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.is_hyper_error() {
            return Poll::Ready(Ok(bytes.len()));
        }
        Pin::new(&mut self.transport).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.is_hyper_error() {
            return Poll::Ready(Ok(parts.iter().map(|part| part.len()).sum()));
        }
        Pin::new(&mut self.transport).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.transport.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.transport).poll_flush(cx))?;
        self.conn.on_flush();
        Poll::Ready(Ok(()))
    }

    /// Does nothing, because a final response may still be written before [`close`].
    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Completes when the connection has been idle for `idle_max` or has spent `head_max` on a request
/// head. The same task must poll the connection first.
pub(super) async fn silence(conn: &ConnectionActivity, idle_max: Duration, head_max: Duration) {
    let deadline = || match conn.activity() {
        Activity::Idle | Activity::Leaving => Some(conn.since() + idle_max),
        Activity::Head => Some(conn.since() + head_max),
        Activity::Handling | Activity::Sending | Activity::Flushing => None,
    };
    let nearest = idle_max.min(head_max);
    let mut timer = std::pin::pin!(sleep(nearest));
    std::future::poll_fn(|cx| {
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
                None => timer.as_mut().reset(fired + FAR),
            }
        }
    })
    .await;
}

impl ClientConnection for TcpStream {
    /// Never completes if unread data hides the close.
    fn closed(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let mut begun = [0; RECORD_HEAD_BYTES];
            if let Ok(read @ 1..) = self.peek(&mut begun).await
                && !is_tls_alert(begun.get(..read).unwrap_or_default())
            {
                std::future::pending::<()>().await;
            }
        })
    }
}

/// Type, version and length of a TLS record (RFC 8446, section 5.1).
const RECORD_HEAD_BYTES: usize = 5;

/// Whether `bytes` start a TLS alert such as `close_notify`. No HTTP request starts this way.
fn is_tls_alert(bytes: &[u8]) -> bool {
    const ALERT: u8 = 21;
    const ENCRYPTED: u8 = 23;
    // TLS 1.3 hides the record type, so match on length: alert, inner type and cipher tag.
    const ENCRYPTED_ALERT_BYTES: u8 = 2 + 1 + 16;
    matches!(bytes, [ALERT, ..] | [ENCRYPTED, _, _, 0, ENCRYPTED_ALERT_BYTES])
}

/// Writes a final response, giving up after [`DRAIN_SILENCE`].
pub(super) async fn write_last(transport: &mut Transport, bytes: &[u8]) {
    let written = async {
        transport.write_all(bytes).await?;
        transport.flush().await
    };
    let _ = timeout(DRAIN_SILENCE, written).await;
}

/// Sends the TLS `close_notify` alert, so the client knows the response is complete.
pub(super) async fn shutdown_tls(transport: &mut Transport) {
    // The client may have disconnected already.
    let _ = timeout(DRAIN_SILENCE, transport.shutdown()).await;
}

/// Shuts down the write side, then discards incoming data for up to `drain`. Closing with unread
/// data would reset the connection, and the client could lose the last response.
pub(super) async fn close(stream: &TcpStream, drain: Option<Duration>) {
    // Fails only if the connection is already closed.
    let _ = SockRef::from(stream).shutdown(std::net::Shutdown::Write);
    let Some(drain_wait) = drain else { return };
    let drained = async {
        let mut buffer = vec![0; 16 << 10];
        let mut drained_bytes = 0;
        while drained_bytes < DRAIN_BYTES_MAX
            && let Ok(Ok(())) = timeout(DRAIN_SILENCE, stream.readable()).await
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
