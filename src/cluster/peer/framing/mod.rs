//! Length-prefixed, optionally compressed frames over a byte stream.
//!
//! The header consists of two little-endian `u32`s: the size on the wire and the uncompressed size.
//! If they are equal, the body is not compressed. This lets the receiver reserve memory for a frame
//! before reading it.

mod error;

use std::pin::Pin;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use prometheus_client::metrics::counter::Counter;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Sleep, sleep, timeout};

use super::PeerError;
use super::limits::{FrameBudget, FramePermit};
use super::rejection::Reason;
use super::tls::STREAM_WINDOW_BYTES;
use error::FrameError;
use kvs_core::model::with_guard;
use kvs_core::proto::wire;
pub use kvs_core::proto::wire::FRAME_BYTES_MAX;
use kvs_runtime::telemetry::Metrics;

pub(super) const HELLO_BYTES_MAX: usize = 4 << 10;
pub(super) const HEAD_BYTES: usize = 8;
/// Frames up to this size bypass the memory budget. The stream limit already bounds their number.
const UNBUDGETED_BYTES_MAX: usize = 64 << 10;
/// How long a partly received frame may stall if the caller sets no timeout.
const FRAME_SILENCE_MAX: Duration = Duration::from_secs(60);
/// The first allocation for a frame; it doubles as bytes arrive.
const STEP_BYTES: usize = 64 << 10;
/// Frames up to this size are copied next to their header and sent in a single write.
const COALESCE_BYTES_MAX: usize = 16 << 10;
/// The minimum transfer rate. It allows for slow links, but stops a peer from tying up a stream by
/// trickling bytes.
const BYTES_PER_SECOND_MIN: u32 = 1000;

/// Traffic counters for one kind of stream. The default value is not registered with any metrics.
#[derive(Clone, Debug, Default)]
pub struct Counters {
    sent: Counter,
    received: Counter,
    malformed: Counter,
    oversized: Counter,
}

impl Counters {
    /// Returns the counters in `metrics` with the given `stream` label.
    pub fn new(metrics: &Metrics, stream: &'static str) -> Self {
        let bytes = |direction| {
            let labels = [("direction", direction), ("stream", stream)];
            metrics.peer_bytes.get_or_create_owned(&labels)
        };
        let rejected = |reason| metrics.peer_refused.get_or_create_owned(&[("reason", reason)]);
        Self {
            sent: bytes("sent"),
            received: bytes("received"),
            malformed: rejected("malformed"),
            oversized: rejected("oversized"),
        }
    }
}

/// A bidirectional stream of frames.
///
/// Dropping it has the same effect as [`Stream::finish`]. If a [`Stream::send`] was cancelled
/// partway, the peer sees a truncated frame.
pub struct Stream {
    writer: Box<dyn AsyncWrite + Send + Unpin>,
    /// Reusable write buffer. Between frames it contains at most a preamble.
    scratch: Vec<u8>,
    /// Set while a frame is partly written. If it stays set, no more frames can be sent.
    broken: bool,
    reader: Box<dyn AsyncRead + Send + Unpin>,
    /// The size limit for incoming frames.
    pub(super) bytes_max: usize,
    budget: FrameBudget,
    /// The header bytes received so far. Empty once `frame` is set.
    head: Vec<u8>,
    frame: Option<PartialFrame>,
    bytes_sent: u64,
    bytes_received: u64,
    /// `bytes_sent` when the last frame arrived.
    bytes_answered: u64,
    counters: Counters,
}

impl Stream {
    /// Wraps the two halves of a byte stream.
    pub fn new(
        reader: impl AsyncRead + Send + Unpin + 'static,
        writer: impl AsyncWrite + Send + Unpin + 'static,
        counters: &Counters,
    ) -> Self {
        Self {
            writer: Box::new(writer),
            scratch: Vec::new(),
            broken: false,
            reader: Box::new(reader),
            bytes_max: FRAME_BYTES_MAX,
            budget: FrameBudget::default(),
            head: Vec::with_capacity(HEAD_BYTES),
            frame: None,
            bytes_sent: 0,
            bytes_received: 0,
            bytes_answered: 0,
            counters: counters.clone(),
        }
    }

    /// Charges incoming frames to `budget`.
    pub(super) fn with_budget(mut self, budget: FrameBudget) -> Self {
        self.budget = budget;
        self
    }

    /// Puts `preamble` in front of the first frame, in the same write.
    pub(super) fn with_preamble(mut self, preamble: &[u8]) -> Self {
        self.scratch.extend_from_slice(preamble);
        self
    }

    /// Counts `bytes` that were read from the stream before framing began.
    pub(super) fn with_received(mut self, bytes: usize) -> Self {
        self.count_received(bytes);
        self
    }

    /// Returns the number of bytes sent, including frame headers.
    pub fn bytes_sent(&self) -> u64 {
        self.bytes_sent
    }

    /// Returns the number of bytes received in complete frames, including their headers.
    pub fn bytes_received(&self) -> u64 {
        self.bytes_received
    }

    /// Returns how long the slowest permitted link needs for what was sent since the last frame
    /// arrived, and for `more` bytes. Those may still be in a buffer, so the peer's silence during
    /// that time means nothing.
    pub fn sending_time(&self, more: usize) -> Duration {
        let bytes = self.bytes_sent - self.bytes_answered + more as u64;
        Duration::from_secs(bytes.min(STREAM_WINDOW_BYTES.into())) / BYTES_PER_SECOND_MIN
    }

    /// Sends a frame and returns once it is buffered. Not cancel-safe: if a call is cancelled, all
    /// later calls fail.
    ///
    /// # Errors
    /// Returns `Unreachable` if the stream is broken, or `Malformed` without sending anything if
    /// the frame exceeds [`FRAME_BYTES_MAX`].
    pub async fn send(&mut self, frame: &[u8]) -> Result<(), PeerError> {
        self.write_frame(frame, None).await.map_err(PeerError::from)
    }

    /// Like [`Stream::send`], but times out if there is no progress for `idle`, or if the rate
    /// falls below 1,000 bytes per second after a grace period of `idle`.
    ///
    /// # Errors
    /// Returns `Unreachable` on timeout. See also [`Stream::send`].
    pub async fn send_within(&mut self, frame: &[u8], idle: Duration) -> Result<(), PeerError> {
        self.write_frame(frame, Some(idle)).await.map_err(PeerError::from)
    }

    pub(super) async fn write_frame(
        &mut self,
        frame: &[u8],
        idle: Option<Duration>,
    ) -> Result<(), FrameError> {
        let mut pace = idle.map(StreamPace::new);
        if frame.len() > FRAME_BYTES_MAX {
            let bytes = frame.len();
            return Err(FrameError::Oversized { bytes, bytes_max: FRAME_BYTES_MAX });
        }
        if self.broken {
            return Err(FrameError::Broken);
        }
        let packed = wire::pack(frame);
        let body = packed.as_deref().unwrap_or(frame);
        self.broken = true;
        for bytes in [body.len(), frame.len()] {
            self.scratch.put_u32_le(u32::try_from(bytes).unwrap_or(u32::MAX));
        }
        let coalesced = body.len() <= COALESCE_BYTES_MAX;
        if coalesced {
            self.scratch.extend_from_slice(body);
        }
        write(&mut self.writer, &self.scratch, &mut pace).await?;
        let mut sent = self.scratch.len();
        if !coalesced {
            write(&mut self.writer, body, &mut pace).await?;
            sent += body.len();
        }
        self.writer.flush().await?;
        self.scratch.clear();
        self.broken = false;
        let sent = u64::try_from(sent).unwrap_or(u64::MAX);
        self.bytes_sent += sent;
        self.counters.sent.inc_by(sent);
        Ok(())
    }

    /// Closes the sending direction. Frames already sent are still delivered as long as the
    /// connection stays open.
    ///
    /// # Errors
    /// Returns `Unreachable` if the stream is broken.
    pub async fn finish(&mut self) -> Result<(), PeerError> {
        if self.broken {
            return Err(FrameError::Broken.into());
        }
        self.writer.shutdown().await.map_err(|e| FrameError::Lost(e).into())
    }

    /// Waits for the next frame, or returns `None` at the end of the stream. Cancel-safe. The frame
    /// counts against the memory budget until it is dropped.
    ///
    /// # Errors
    /// Returns `Unreachable` if the stream is broken, or `Malformed` if a frame is truncated,
    /// oversized or corrupt. The stream cannot be used afterwards.
    pub async fn receive(&mut self) -> Result<Option<Bytes>, PeerError> {
        self.read_frame(None).await.map_err(|error| self.count_error(error))
    }

    /// Like [`Stream::receive`], but times out if nothing arrives for `idle`, or if a frame's rate
    /// falls below 1,000 bytes per second after a grace period of `idle`.
    ///
    /// # Errors
    /// Returns `Unreachable` on timeout, in which case the call may be retried. See also
    /// [`Stream::receive`].
    pub async fn receive_within(&mut self, idle: Duration) -> Result<Option<Bytes>, PeerError> {
        self.read_frame(Some(idle)).await.map_err(|error| self.count_error(error))
    }

    /// Converts an error, and counts it if it is a protocol violation.
    fn count_error(&self, error: FrameError) -> PeerError {
        if let Some(reason) = error.violation() {
            let Counters { malformed, oversized, .. } = &self.counters;
            let counter = if reason == Reason::Oversized { oversized } else { malformed };
            counter.inc();
        }
        error.into()
    }

    pub(super) async fn read_frame(
        &mut self,
        idle: Option<Duration>,
    ) -> Result<Option<Bytes>, FrameError> {
        let mut pace = None;
        loop {
            let Some(frame) = &mut self.frame else {
                if self.read_head(idle).await? {
                    continue;
                }
                return Ok(None);
            };
            // An idle stream is harmless, but a partial frame ties up memory.
            let idle = idle.unwrap_or(FRAME_SILENCE_MAX);
            if frame.permit.is_none() && frame.plain_bytes > UNBUDGETED_BYTES_MAX {
                let permit = timeout(idle, self.budget.acquire(frame.plain_bytes)).await;
                frame.permit = Some(permit.map_err(|_| FrameError::Crowded(idle))?);
            }
            let missing = frame.sent_bytes - frame.sent.len();
            if missing == 0 {
                return self.frame.take().map(|frame| self.finish_frame(frame)).transpose();
            }
            // Doubling keeps the total copying linear.
            if frame.sent.len() == frame.sent.capacity() {
                let step = frame.sent.len().max(STEP_BYTES).min(missing);
                frame.sent.reserve_exact(step);
            }
            let mut space = (&mut frame.sent).limit(missing);
            let reading = self.reader.read_buf(&mut space);
            let pace = pace.get_or_insert_with(|| StreamPace::new(idle));
            let came = pace.enforce(reading, FrameError::Silent).await?;
            if came == 0 {
                return Err(FrameError::Truncated);
            }
        }
    }

    /// Reads the rest of a header and sets `frame`. Returns `false` at the end of the stream.
    async fn read_head(&mut self, idle: Option<Duration>) -> Result<bool, FrameError> {
        while let missing @ 1.. = HEAD_BYTES - self.head.len() {
            let mut space = (&mut self.head).limit(missing);
            if read(self.reader.read_buf(&mut space), idle).await? == 0 {
                let clean = self.head.is_empty();
                return if clean { Ok(false) } else { Err(FrameError::Truncated) };
            }
        }
        let mut head = self.head.as_slice();
        let [sent_bytes, plain_bytes] = [head.get_u32_le(), head.get_u32_le()]
            .map(|n| usize::try_from(n).unwrap_or(usize::MAX));
        if plain_bytes > self.bytes_max {
            return Err(FrameError::Oversized { bytes: plain_bytes, bytes_max: self.bytes_max });
        }
        if sent_bytes > plain_bytes {
            let problem =
                format!("compressed size {sent_bytes} exceeds original size {plain_bytes}");
            return Err(FrameError::Damaged(problem));
        }
        self.head.clear();
        self.frame = Some(PartialFrame { sent_bytes, plain_bytes, sent: Vec::new(), permit: None });
        Ok(true)
    }

    /// Counts a completed frame and decompresses it if necessary.
    fn finish_frame(&mut self, frame: PartialFrame) -> Result<Bytes, FrameError> {
        let PartialFrame { sent_bytes, plain_bytes, sent, permit } = frame;
        self.count_received(sent_bytes + HEAD_BYTES);
        self.bytes_answered = self.bytes_sent;
        let plain = if sent_bytes == plain_bytes {
            sent
        } else {
            wire::unpack(&sent, plain_bytes).map_err(|error| FrameError::Damaged(error.0))?
        };
        Ok(match permit {
            Some(permit) => with_guard(plain.into(), permit),
            None => Bytes::from(plain),
        })
    }

    fn count_received(&mut self, bytes: usize) {
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        self.bytes_received += bytes;
        self.counters.received.inc_by(bytes);
    }
}

/// A frame whose header has been received.
struct PartialFrame {
    sent_bytes: usize,
    /// Between `sent_bytes` and the stream's `bytes_max`.
    plain_bytes: usize,
    /// The part of the body received so far.
    sent: Vec<u8>,
    permit: Option<FramePermit>,
}

/// Enforces the idle timeout and the minimum rate for one frame.
struct StreamPace {
    idle: Duration,
    /// Fires if the average rate is too low. Every byte transferred pushes it back.
    too_slow: Pin<Box<Sleep>>,
}

impl StreamPace {
    fn new(idle: Duration) -> Self {
        Self { idle, too_slow: Box::pin(sleep(idle)) }
    }

    /// Waits for one read or write and returns its byte count. Cancel-safe if `moving` is.
    async fn enforce(
        &mut self,
        moving: impl Future<Output = std::io::Result<usize>>,
        silent: impl FnOnce(Duration) -> FrameError,
    ) -> Result<usize, FrameError> {
        let moved = tokio::select! {
            biased;
            moved = timeout(self.idle, moving) => moved.map_err(|_| silent(self.idle))??,
            () = &mut self.too_slow => return Err(FrameError::Slow),
        };
        let share = Duration::from_secs(1) / BYTES_PER_SECOND_MIN;
        let earned = share.saturating_mul(u32::try_from(moved).unwrap_or(u32::MAX));
        let deadline = self.too_slow.deadline() + earned;
        self.too_slow.as_mut().reset(deadline);
        Ok(moved)
    }
}

/// Writes all of `bytes`, enforcing `pace` if it is set.
async fn write(
    writer: &mut (impl AsyncWrite + Unpin),
    bytes: &[u8],
    pace: &mut Option<StreamPace>,
) -> Result<(), FrameError> {
    let Some(pace) = pace else { return Ok(writer.write_all(bytes).await?) };
    let mut rest = bytes;
    while !rest.is_empty() {
        let taken = pace.enforce(writer.write(rest), FrameError::Stuck).await?;
        if taken == 0 {
            return Err(std::io::Error::from(std::io::ErrorKind::WriteZero).into());
        }
        rest = rest.get(taken..).unwrap_or_default();
    }
    Ok(())
}

/// Performs one read with an optional timeout. Cancel-safe.
async fn read(
    reading: impl Future<Output = std::io::Result<usize>>,
    idle: Option<Duration>,
) -> Result<usize, FrameError> {
    let Some(idle) = idle else { return Ok(reading.await?) };
    match timeout(idle, reading).await {
        Ok(bytes) => Ok(bytes?),
        Err(_) => Err(FrameError::Silent(idle)),
    }
}

#[cfg(test)]
mod tests;
