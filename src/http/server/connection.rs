//! The bytes of one connection, as hyper reads and writes them, and its end.
//!
//! Three layers: [`wire`](super::wire) is TCP, and bounds clients that read nothing; TLS, if any,
//! lies over it; [`Socket`] notes what the connection is doing. Promises that the server closes a
//! connection so that the client can still read the last answer, and that the end of a connection
//! never looks like the end of an answer that was cut. Knows nothing of requests and answers.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep, sleep_until, timeout};
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use super::activity::{Activity, ConnectionState};
use super::limits::BYTE_TIME;

/// How much of an answer the system takes ahead of the network. More would hide for longer whether
/// the client still reads; less would slow down a fast one.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 64 << 10;
/// How much the system may take at once when it has room again, and must then see read.
const STEP_BYTES_MAX: u32 = 128 << 10;

/// The largest header of a request, and the read buffer of a connection. The longest key takes
/// 3 KiB with every byte escaped.
pub(crate) const HEAD_BYTES_MAX: usize = 64 << 10;
/// How much of an unread body is read after the answer. Twice the default limit of a value: a
/// client that sends a too large value, and reads only then, still gets its answer.
const DRAIN_BYTES_MAX: usize = 32 << 20;
/// How long an unread body may be silent while it is read, or a last answer while it is written.
const DRAIN_SILENCE: Duration = Duration::from_secs(5);
/// Later than any answer.
const FAR: Duration = Duration::from_secs(24 * 3600);
/// How long an unread body is read after the answer.
pub(super) const DRAIN_WAIT: Duration = Duration::from_secs(30);

/// During shutdown, how long to wait for handshakes and requests that are already in flight.
pub(super) const STOP_GRACE: Duration = Duration::from_millis(300);

/// Sets the options of a new connection. What the system refuses costs speed or patience only.
pub(crate) fn prepare(stream: &TcpStream, silence_max: Duration) {
    // answers are written whole, so that delaying helps nothing
    let _ = stream.set_nodelay(true);
    #[cfg(target_os = "linux")]
    {
        let socket = SockRef::from(stream);
        let _ = socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
        // only the system sees whether what it sent is read: ends a connection whose client stopped
        let _ = socket.set_tcp_user_timeout(Some(silence_max));
    }
    #[cfg(not(target_os = "linux"))]
    let _ = silence_max;
}

/// A TCP stream that gives up on clients that do not read.
pub(crate) struct Wire {
    stream: Arc<TcpStream>,
    seen: Arc<ConnectionState>,
    /// How long the client may read nothing. Bytes that it reads add to what is left of it.
    credit_max: Duration,
    credit: Duration,
    /// Since when the client reads nothing, and the end of its credit.
    stall: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl Wire {
    /// Gives up when the client reads less than [`BYTE_TIME`] allows; a silence of `silence_max` is
    /// allowed in any case, and must be bounded by [`prepare`].
    pub(crate) fn new(
        stream: Arc<TcpStream>,
        seen: Arc<ConnectionState>,
        silence_max: Duration,
    ) -> Self {
        let credit_max = silence_max + BYTE_TIME * STEP_BYTES_MAX;
        Self { stream, seen, credit_max, credit: credit_max, stall: None }
    }

    /// Repeats `write` until it does not block; `TimedOut` when the client reads too little.
    fn poll_with(
        &mut self,
        cx: &mut Context<'_>,
        write: impl Fn(&TcpStream) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        loop {
            if self.stream.poll_write_ready(cx)?.is_pending() {
                let (clock, credit) = (&self.seen.clock, self.credit);
                let (_, stall) = self.stall.get_or_insert_with(|| {
                    let now = clock.instant();
                    (now, Box::pin(sleep_until(now + credit)))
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

    /// Takes the time of a stall from the client's credit, and adds that of the bytes.
    fn settle(&mut self, written: usize) {
        if let Some((since, _)) = self.stall.take() {
            self.credit = self.credit.saturating_sub(self.seen.clock.instant() - since);
        }
        let written = u32::try_from(written).unwrap_or(u32::MAX);
        self.credit = (self.credit + BYTE_TIME * written).min(self.credit_max);
    }
}

impl Drop for Wire {
    /// Resets the connection if a response is incomplete. An HTTP/1.0 client or proxy would mistake
    /// a normal close for the end of the response.
    fn drop(&mut self) {
        if self.seen.is_answer_cut() {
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
            match self.stream.try_read_buf(buffer) {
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

    /// Does nothing: [`close`](super::connection::close) shuts down once nothing follows.
    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// A plain or TLS connection.
pub(crate) type Transport = Either<Wire, Box<TlsStream<Wire>>>;

/// A connection as hyper sees it.
pub(crate) struct Socket {
    pub(crate) transport: Transport,
    pub(crate) seen: Arc<ConnectionState>,
}

impl Socket {
    /// Whether hyper writes a refusal of its own, which lacks the headers of ours: the server
    /// writes one instead.
    fn is_foreign(&self) -> bool {
        !self.seen.is_busy()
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
            self.seen.has_read();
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
        if self.is_foreign() {
            return Poll::Ready(Ok(bytes.len()));
        }
        Pin::new(&mut self.transport).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.is_foreign() {
            return Poll::Ready(Ok(parts.iter().map(|part| part.len()).sum()));
        }
        Pin::new(&mut self.transport).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.transport.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.transport).poll_flush(cx))?;
        self.seen.has_flushed();
        Poll::Ready(Ok(()))
    }

    /// Does nothing: a last answer may follow before [`close`] shuts down.
    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Ends when a connection is silent for too long: idle for `idle_max`, or in the head of a request
/// for `head_max`. To be polled after the connection, by the same task.
pub(crate) async fn silence(seen: &ConnectionState, idle_max: Duration, head_max: Duration) {
    let deadline = || match seen.activity() {
        Activity::Idle | Activity::Leaving => Some(seen.since() + idle_max),
        Activity::Head => Some(seen.since() + head_max),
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
                // whatever ends that lets this be polled again
                None => timer.as_mut().reset(fired + FAR),
            }
        }
    })
    .await;
}

/// The client of a request, as far as it is known; an extension of the request.
#[derive(Clone)]
pub(crate) struct ClientEnd(pub(crate) Arc<TcpStream>);

impl ClientEnd {
    /// Returns once the client has closed its side of the connection. Where it has sent something
    /// else before, that cannot be seen, and this waits for ever.
    pub(crate) async fn left(&self) {
        let mut begun = [0; RECORD_HEAD_BYTES];
        if let Ok(read @ 1..) = self.0.peek(&mut begun).await
            && !is_farewell(begun.get(..read).unwrap_or_default())
        {
            std::future::pending::<()>().await;
        }
    }
}

/// Type, version and length of a TLS record (RFC 8446, section 5.1).
const RECORD_HEAD_BYTES: usize = 5;

/// Whether `bytes` start a TLS alert such as `close_notify`. No HTTP request starts this way.
fn is_farewell(bytes: &[u8]) -> bool {
    const ALERT: u8 = 21;
    const ENCRYPTED: u8 = 23;
    // TLS 1.3 hides the record type, so match on length: alert, inner type and cipher tag.
    const ENCRYPTED_ALERT_BYTES: u8 = 2 + 1 + 16;
    matches!(bytes, [ALERT, ..] | [ENCRYPTED, _, _, 0, ENCRYPTED_ALERT_BYTES])
}

/// Writes a last answer, as far as the client reads it within [`DRAIN_SILENCE`].
pub(crate) async fn write_last(transport: &mut Transport, bytes: &[u8]) {
    let written = async {
        transport.write_all(bytes).await?;
        transport.flush().await
    };
    // a client that does not read it in time does not get it
    let _ = timeout(DRAIN_SILENCE, written).await;
}

/// Says over TLS that nothing follows, which tells a whole answer from one that was cut.
pub(crate) async fn say_farewell(transport: &mut Transport) {
    // the client may be gone
    let _ = timeout(DRAIN_SILENCE, transport.shutdown()).await;
}

/// Ends the answers of a connection. With `drain`, then reads a bounded rest of what the client
/// sends for so long: a close over unread bytes would reset the connection, and could destroy the
/// last answer on its way.
pub(crate) async fn close(stream: &TcpStream, drain: Option<Duration>) {
    // fails if the client has closed already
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
