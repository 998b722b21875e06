//! Frames on a stream of bytes: a head, then the body, which may be packed.
//!
//! The head says how many bytes follow, and how many they unpack to (both u32, little-endian); equal
//! numbers mean that the body is not packed. So a receiver knows how much memory a frame takes before
//! it reads any of it. Promises that a frame arrives whole or not at all; that the frames of all
//! peers share one budget of memory; and that [`Stream::receive`] is cancel-safe. Must not know
//! what carries the bytes or what the frames say.

use std::pin::Pin;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use prometheus_client::metrics::counter::Counter;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Sleep, sleep, timeout};

use super::PeerError;
use super::limits::{PeerRoom, RoomPermit};
use crate::proto::wire;
pub use crate::proto::wire::FRAME_BYTES_MAX;
use crate::telemetry::Metrics;

/// The longest hello.
pub(super) const HELLO_BYTES_MAX: usize = 4 << 10;
/// Size of a frame's head.
pub(super) const HEAD_BYTES: usize = 8;
/// Frames up to this size need no room: how many there can be is bounded by the streams of a peer.
const ROOMLESS_BYTES_MAX: usize = 64 << 10;
/// How long a frame may pause where its receiver sets no limit.
const FRAME_SILENCE_MAX: Duration = Duration::from_secs(60);
/// The first allocation for a frame; it doubles as bytes arrive.
const STEP_BYTES: usize = 64 << 10;
/// Frames up to this size are copied behind their length, so that both leave in one write.
const COALESCE_BYTES_MAX: usize = 16 << 10;

/// The counters of one kind of stream. The default belongs to no metrics.
#[derive(Clone, Debug, Default)]
pub struct Counters {
    sent: Counter,
    received: Counter,
    malformed: Counter,
    oversized: Counter,
}

impl Counters {
    /// Counts into `metrics` under the label `stream`: hello, push or session.
    #[must_use]
    pub fn new(metrics: &Metrics, stream: &'static str) -> Self {
        let bytes = |direction| {
            let labels = [("direction", direction), ("stream", stream)];
            metrics.peer_bytes.get_or_create_owned(&labels)
        };
        let refused = |reason| metrics.peer_refused.get_or_create_owned(&[("reason", reason)]);
        Self {
            sent: bytes("sent"),
            received: bytes("received"),
            malformed: refused("malformed"),
            oversized: refused("oversized"),
        }
    }
}

/// A bidirectional stream of frames. Dropping it ends it like [`Stream::finish`], except after a
/// [`Stream::send`] that was dropped half-way: then the peer receives a truncated frame.
pub struct Stream {
    writer: Box<dyn AsyncWrite + Send + Unpin>,
    /// Reusable write buffer. Between frames it contains at most a preamble.
    scratch: Vec<u8>,
    /// Set while a frame is partly written. If it stays set, no more frames can be sent.
    broken: bool,
    reader: Box<dyn AsyncRead + Send + Unpin>,
    /// The size limit for incoming frames.
    pub(super) bytes_max: usize,
    room: PeerRoom,
    /// The header bytes received so far. Empty once `frame` is set.
    head: Vec<u8>,
    frame: Option<BegunFrame>,
    bytes_sent: u64,
    bytes_received: u64,
    counters: Counters,
}

impl Stream {
    /// Frames over `reader` and `writer`, counted into `counters`.
    #[must_use]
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
            room: PeerRoom::default(),
            head: Vec::with_capacity(HEAD_BYTES),
            frame: None,
            bytes_sent: 0,
            bytes_received: 0,
            counters: counters.clone(),
        }
    }

    /// Takes the memory for received frames from `room`.
    pub(super) fn with_room(mut self, room: PeerRoom) -> Self {
        self.room = room;
        self
    }

    /// Puts `preamble` in front of the first frame, in the same write.
    pub(super) fn with_preamble(mut self, preamble: &[u8]) -> Self {
        self.scratch.extend_from_slice(preamble);
        self
    }

    /// Counts `bytes` that were read from the stream before framing began.
    pub(super) fn with_received(mut self, bytes: usize) -> Self {
        self.count(bytes);
        self
    }

    /// Bytes sent, including the heads of frames.
    #[must_use]
    pub fn bytes_sent(&self) -> u64 {
        self.bytes_sent
    }

    /// Bytes received in complete frames, including their heads.
    #[must_use]
    pub fn bytes_received(&self) -> u64 {
        self.bytes_received
    }

    /// Sends one frame. Returns when the stream has buffered it; the peer may not have received it
    /// yet. Not cancel-safe: after a dropped call every later call fails.
    ///
    /// # Errors
    /// `Unreachable` when the stream broke; `Malformed`, with nothing sent, when the frame is
    /// longer than [`FRAME_BYTES_MAX`].
    pub async fn send(&mut self, frame: &[u8]) -> Result<(), PeerError> {
        self.put(frame, None).await.map_err(PeerError::from)
    }

    /// Like [`Stream::send`], but gives up when the stream takes no byte for `idle`, or, after the
    /// first `idle`, fewer than 1,000 bytes a second. The length of the frame sets no limit.
    ///
    /// # Errors
    /// As [`Stream::send`], and `Unreachable` when it gave up.
    pub async fn send_within(&mut self, frame: &[u8], idle: Duration) -> Result<(), PeerError> {
        self.put(frame, Some(idle)).await.map_err(PeerError::from)
    }

    pub(super) async fn put(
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

    /// Ends this direction: the peer's next receive after the last frame gives `None`. Frames sent
    /// before still arrive, as long as the connection lives.
    ///
    /// # Errors
    /// `Unreachable` when the stream broke.
    pub async fn finish(&mut self) -> Result<(), PeerError> {
        if self.broken {
            return Err(FrameError::Broken.into());
        }
        self.writer.shutdown().await.map_err(|e| FrameError::Lost(e).into())
    }

    /// The next frame, `None` after a clean end. Waits without limit for one to begin. Cancel-safe:
    /// a dropped call loses no bytes, so it can be a branch of `select!`. The frame counts against
    /// the memory for frames until it is dropped.
    ///
    /// # Errors
    /// `Unreachable` when the stream broke; `Malformed` when it ends inside a frame, or announces an
    /// oversized one, of which nothing is read, or one that cannot be unpacked. All are final.
    pub async fn receive(&mut self) -> Result<Option<Bytes>, PeerError> {
        let received = self.next(None).await;
        self.counted(received)
    }

    /// Like [`Stream::receive`], but gives up when no byte arrives for `idle`, or when a frame
    /// that has begun brings, after another `idle`, fewer than 1,000 bytes a second. Each call
    /// starts both limits again.
    ///
    /// # Errors
    /// As [`Stream::receive`], and `Unreachable` when it gave up; then it can be called again.
    pub async fn receive_within(&mut self, idle: Duration) -> Result<Option<Bytes>, PeerError> {
        let received = self.next(Some(idle)).await;
        self.counted(received)
    }

    /// Counts a violation of the protocol.
    fn counted(
        &self,
        received: Result<Option<Bytes>, FrameError>,
    ) -> Result<Option<Bytes>, PeerError> {
        match &received {
            Err(FrameError::Truncated | FrameError::Damaged(_)) => {
                self.counters.malformed.inc();
            }
            Err(FrameError::Oversized { .. }) => {
                self.counters.oversized.inc();
            }
            _ => {}
        }
        received.map_err(PeerError::from)
    }

    pub(super) async fn next(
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
            // a stream may be quiet for long, but a frame that has begun holds memory
            let idle = idle.unwrap_or(FRAME_SILENCE_MAX);
            if frame.room.is_none() && frame.plain_bytes > ROOMLESS_BYTES_MAX {
                let room = timeout(idle, self.room.take(frame.plain_bytes)).await;
                frame.room = Some(room.map_err(|_| FrameError::Crowded(idle))?);
            }
            let missing = frame.sent_bytes - frame.sent.len();
            if missing == 0 {
                return self.finish_frame().map(Some);
            }
            // doubling keeps the copying linear; `missing` bounds it by the frame
            if frame.sent.len() == frame.sent.capacity() {
                let step = frame.sent.len().max(STEP_BYTES).min(missing);
                frame.sent.reserve_exact(step);
            }
            let mut space = (&mut frame.sent).limit(missing);
            let reading = self.reader.read_buf(&mut space);
            let pace = pace.get_or_insert_with(|| StreamPace::new(idle));
            let came = pace.keep(reading, FrameError::Silent).await?;
            if came == 0 {
                return Err(FrameError::Truncated);
            }
        }
    }

    /// Reads the rest of a frame's head and sets `frame`; `false` after a clean end.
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
            let problem = format!("{sent_bytes} bytes cannot unpack to {plain_bytes}");
            return Err(FrameError::Damaged(problem));
        }
        self.head.clear();
        self.frame = Some(BegunFrame { sent_bytes, plain_bytes, sent: Vec::new(), room: None });
        Ok(true)
    }

    /// Unpacks the frame that has come whole.
    fn finish_frame(&mut self) -> Result<Bytes, FrameError> {
        let Some(BegunFrame { sent_bytes, plain_bytes, sent, room }) = self.frame.take() else {
            return Err(FrameError::Truncated);
        };
        self.count(sent_bytes + HEAD_BYTES);
        let plain = if sent_bytes == plain_bytes {
            sent
        } else {
            wire::unpack(&sent, plain_bytes).map_err(|error| FrameError::Damaged(error.0))?
        };
        Ok(match room {
            Some(room) => Bytes::from_owner(HousedFrame { plain, _room: room }),
            None => Bytes::from(plain),
        })
    }

    fn count(&mut self, bytes: usize) {
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        self.bytes_received += bytes;
        self.counters.received.inc_by(bytes);
    }
}

/// A frame of which the head has come.
struct BegunFrame {
    sent_bytes: usize,
    /// At least `sent_bytes`, and at most the receiver's `bytes_max`.
    plain_bytes: usize,
    /// What has come so far, at most `sent_bytes`.
    sent: Vec<u8>,
    room: Option<RoomPermit>,
}

/// A large frame, which gives its room back when it is dropped.
struct HousedFrame {
    plain: Vec<u8>,
    _room: RoomPermit,
}

impl AsRef<[u8]> for HousedFrame {
    fn as_ref(&self) -> &[u8] {
        &self.plain
    }
}

/// The least speed of a frame, in bytes per second, beyond the bound on silence. A thin link gets
/// through; a peer that dribbles to hold a stream does not.
const BYTES_PER_SECOND_MIN: u32 = 1000;

/// The bounds of one frame: on silence, and on the speed in all.
struct StreamPace {
    idle: Duration,
    /// Fires when too few bytes have moved in all. Each byte moves it by its share of a second.
    too_slow: Pin<Box<Sleep>>,
}

impl StreamPace {
    /// The bounds of a frame that begins now. Takes `idle` for the longest silence.
    fn new(idle: Duration) -> Self {
        Self { idle, too_slow: Box::pin(sleep(idle)) }
    }

    /// Waits for one read or write, which says how many bytes it moved. Cancel-safe if that is.
    async fn keep(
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

/// Writes all of `bytes`, at a pace if one is given.
async fn write(
    writer: &mut (impl AsyncWrite + Unpin),
    bytes: &[u8],
    pace: &mut Option<StreamPace>,
) -> Result<(), FrameError> {
    let Some(pace) = pace else { return Ok(writer.write_all(bytes).await?) };
    let mut rest = bytes;
    while !rest.is_empty() {
        let taken = pace.keep(writer.write(rest), FrameError::Stuck).await?;
        if taken == 0 {
            return Err(std::io::Error::from(std::io::ErrorKind::WriteZero).into());
        }
        rest = rest.get(taken..).unwrap_or_default();
    }
    Ok(())
}

/// One read, bounded by `idle`. Cancel-safe because tokio's `read_buf` is.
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

/// Why a frame was not sent or received. Only after `Silent` and `Crowded` can the stream still be
/// used.
#[derive(Debug, thiserror::Error)]
pub(super) enum FrameError {
    #[error("the stream broke: {0}")]
    Lost(#[from] std::io::Error),
    #[error("the stream ended inside a frame")]
    Truncated,
    #[error("the frame is damaged: {0}")]
    Damaged(String),
    #[error("the frame has {bytes} bytes; at most {bytes_max} are allowed")]
    Oversized { bytes: usize, bytes_max: usize },
    #[error("the peer was silent for {0:?}")]
    Silent(Duration),
    #[error("frames from peers left no memory for this one within {0:?}")]
    Crowded(Duration),
    #[error("the peer took no byte for {0:?}")]
    Stuck(Duration),
    #[error("fewer than 1,000 bytes a second came through")]
    Slow,
    #[error("an earlier frame was sent only in part")]
    Broken,
}

impl From<FrameError> for PeerError {
    fn from(error: FrameError) -> Self {
        match error {
            FrameError::Truncated | FrameError::Damaged(_) | FrameError::Oversized { .. } => {
                Self::Malformed(error.to_string())
            }
            FrameError::Lost(_)
            | FrameError::Silent(_)
            | FrameError::Crowded(_)
            | FrameError::Stuck(_)
            | FrameError::Slow
            | FrameError::Broken => Self::Unreachable(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests;
