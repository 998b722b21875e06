//! A simulated connection, with the traits of QUIC that replication depends on.
//!
//! Packets are acknowledged, and sent again after a pause that doubles. The congestion window grows
//! until a queue overflows, so a large transfer fills the queue of a slow link. Between members,
//! sessions yield to other streams. An idle connection sends nothing and never times out.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvs_cluster::peer::{Closed, Counters, Link, PeerError, Stream, StreamKind};
use kvs_core::proto::release::PROTOCOLS;
use rand::RngExt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::pipe::{Chunk, Pipe, wake};
use super::{Dropped, Network, Port, Rejection};

/// The shortest pause before a lost packet is sent again.
pub(super) const RESEND_AFTER: Duration = Duration::from_millis(50);
/// The payload of a packet, and its IP, UDP and QUIC headers.
const PAYLOAD_BYTES: usize = 1_200;
const HEADER_BYTES: usize = 60;
/// Where no link has a rate, this much travels as one packet, which saves time.
const BURST_BYTES: usize = 16 << 10;
const WINDOW_BYTES_FIRST: usize = 10 * PAYLOAD_BYTES;
const WINDOW_BYTES_MIN: usize = 2 * PAYLOAD_BYTES;

struct Connection {
    network: Network,
    chunk_bytes: usize,
    order: Order,
    /// The dialer's end comes first.
    ends: [End; 2],
}

/// One end of a connection. A pipe is kept at the end that writes to it.
struct End {
    slot: usize,
    process_ended: CancellationToken,
    /// Cancelled once this end is closed or its process has ended.
    over: CancellationToken,
    may_send: Notify,
    may_accept: Notify,
    heard: Notify,
    state: Mutex<EndState>,
}

struct EndState {
    /// By stream number, which is even for streams that the dialer opened.
    pipes: BTreeMap<usize, Pipe>,
    opened: usize,
    /// The stream that sent last.
    turn: usize,
    /// The streams that the peer has opened.
    unaccepted: VecDeque<(usize, StreamKind)>,
    closed: Option<Closed>,
    /// Whether it was the other end that closed. Only then does the process learn why, as with QUIC.
    was_told: bool,
    /// Whether this end has to tell the other that it has closed.
    owes_close: bool,
    received: u64,
    heard_at: Instant,
    round_trip: Duration,
    in_flight_bytes: usize,
    window_bytes: usize,
    /// When the window last shrank.
    shrunk_at: Option<Instant>,
}

/// A running process: its slot, and the token that is cancelled when it ends.
pub(super) type Party<'a> = (usize, &'a CancellationToken);

/// Which stream sends next.
#[derive(Clone, Copy)]
pub(super) enum Order {
    SessionsLast,
    InTurn,
}

/// Connects two processes, and returns their links. `peers` is how each sees the other.
pub(super) fn connect<A, B>(
    network: &Network,
    parties: [Party<'_>; 2],
    peers: (A, B),
    round_trip: Duration,
    order: Order,
) -> (SimLink<A>, SimLink<B>) {
    let has_rate = |(slot, _): &Party<'_>| network.state().topology.location(*slot).rate.is_some();
    let chunk_bytes = if parties.iter().any(has_rate) { PAYLOAD_BYTES } else { BURST_BYTES };
    let ends = parties.map(|party| End::new(party, round_trip));
    let connection = Arc::new(Connection { network: network.clone(), chunk_bytes, order, ends });
    let [dialer, acceptor] = [0, 1].map(|index| {
        let side = Side { connection: connection.clone(), index };
        tokio::spawn(side.clone().run_sender());
        side
    });
    (SimLink { side: dialer, peer: peers.0 }, SimLink { side: acceptor, peer: peers.1 })
}

impl End {
    fn new((slot, ended): Party<'_>, round_trip: Duration) -> Self {
        Self {
            slot,
            process_ended: ended.clone(),
            over: ended.child_token(),
            may_send: Notify::new(),
            may_accept: Notify::new(),
            heard: Notify::new(),
            state: Mutex::new(EndState {
                pipes: BTreeMap::new(),
                opened: 0,
                turn: 0,
                unaccepted: VecDeque::new(),
                closed: None,
                was_told: false,
                owes_close: false,
                received: 0,
                heard_at: Instant::now(),
                round_trip,
                in_flight_bytes: 0,
                window_bytes: WINDOW_BYTES_FIRST,
                shrunk_at: None,
            }),
        }
    }

    fn state(&self) -> MutexGuard<'_, EndState> {
        self.state.lock().expect("one thread")
    }

    fn hear(&self) {
        let mut state = self.state();
        state.received += 1;
        state.heard_at = Instant::now();
        self.heard.notify_waiters();
    }
}

impl EndState {
    /// Takes the next chunk to send, if the window has room.
    fn next_chunk(&mut self, bytes_max: usize, order: Order) -> Option<(usize, Chunk)> {
        if self.in_flight_bytes >= self.window_bytes {
            return None;
        }
        let waiting = self.pipes.iter_mut().filter(|(_, pipe)| pipe.has_unsent());
        let (stream, pipe) = waiting.min_by_key(|(stream, pipe)| match order {
            Order::SessionsLast if !pipe.kind.is_bulk() => None,
            Order::SessionsLast | Order::InTurn => Some(**stream <= self.turn),
        })?;
        self.turn = *stream;
        let chunk = pipe.take_chunk(bytes_max);
        self.in_flight_bytes += chunk.bytes.len();
        Some((*stream, chunk))
    }

    fn put_back(&mut self, stream: usize, chunk: Chunk) {
        self.in_flight_bytes -= chunk.bytes.len();
        if let Some(pipe) = self.pipes.get_mut(&stream) {
            pipe.put_back(chunk);
        }
    }

    fn acknowledged(&mut self, bytes: usize, took: Duration) {
        self.round_trip = (self.round_trip * 7 + took) / 8;
        if self.in_flight_bytes >= self.window_bytes {
            // It doubles in every round trip at first, and later grows by one packet.
            let is_starting = self.shrunk_at.is_none();
            let share = bytes * PAYLOAD_BYTES / self.window_bytes;
            self.window_bytes += if is_starting { bytes } else { share };
        }
        self.in_flight_bytes -= bytes;
    }

    /// Shrinks the window, once for all packets that were in flight together.
    fn overflowed(&mut self, sent_at: Instant) {
        if self.shrunk_at.is_none_or(|shrunk_at| shrunk_at < sent_at) {
            self.window_bytes = WINDOW_BYTES_MIN.max(self.window_bytes * 7 / 10);
            self.shrunk_at = Some(Instant::now());
        }
    }
}

/// A connection as seen from one of its ends.
#[derive(Clone)]
struct Side {
    connection: Arc<Connection>,
    index: usize,
}

impl Side {
    fn near(&self) -> &End {
        &self.connection.ends[self.index]
    }

    fn far(&self) -> &End {
        &self.connection.ends[1 - self.index]
    }

    fn other(&self) -> Self {
        Self { connection: self.connection.clone(), index: 1 - self.index }
    }

    /// Closes this end. The other one is told if `tells` is set and the process still runs.
    fn close(&self, why: Closed, tells: bool) {
        let (near, mut state) = (self.near(), self.near().state());
        if state.closed.is_some() {
            return;
        }
        state.closed = Some(why);
        state.was_told = !tells;
        state.owes_close = tells && !near.process_ended.is_cancelled();
        state.pipes.values_mut().for_each(|pipe| wake(&mut pipe.writer));
        self.far().state().pipes.values_mut().for_each(|pipe| wake(&mut pipe.reader));
        near.over.cancel();
        near.may_accept.notify_one();
    }

    /// Returns what this end's process knows of a close, and notes if that is a rejection.
    fn learn_of_close(&self) -> Option<Closed> {
        let state = self.near().state();
        let closed = state.closed.map(|why| if state.was_told { why } else { Closed::Lost });
        if closed == Some(Closed::Duplicate) {
            let rejection = Rejection { by: self.far().slot, at: Instant::now() };
            self.connection.network.state().hosts[self.near().slot]
                .rejection
                .get_or_insert(rejection);
        }
        closed
    }

    /// Every vote and every proposal travels on a stream of the quorum.
    fn check_right_to_send(&self, kind: StreamKind) {
        let slot = self.near().slot;
        let rejection = self.connection.network.rejection(slot);
        assert!(
            rejection.is_none_or(|it| it.at == Instant::now())
                || !matches!(kind, StreamKind::Quorum | StreamKind::Forward | StreamKind::CatchUp),
            "VIOLATION: node {slot} takes part in the quorum after its {rejection:?}"
        );
    }

    /// Carries one packet to the other end.
    async fn cross(&self, payload_bytes: usize) -> Result<(), Dropped> {
        let bytes = payload_bytes + HEADER_BYTES * payload_bytes.div_ceil(PAYLOAD_BYTES).max(1);
        let way = (self.near().slot, Some(self.far().slot));
        self.connection.network.cross(way, Port::Peer, bytes).await?;
        if self.far().process_ended.is_cancelled() { Err(Dropped::Lost) } else { Ok(()) }
    }

    /// Sends what the streams write, and finally the close.
    async fn run_sender(self) {
        let near = self.near();
        while near.over.run_until_cancelled(near.may_send.notified()).await.is_some() {
            let next =
                || near.state().next_chunk(self.connection.chunk_bytes, self.connection.order);
            while let Some((stream, chunk)) = next() {
                let (side, over) = (self.clone(), near.over.clone());
                tokio::spawn(over.run_until_cancelled_owned(side.deliver(stream, chunk)));
            }
        }
        let owes_close = near.state().owes_close;
        if owes_close {
            self.send_close().await;
        }
    }

    /// Sends the close once. If it is lost, the other end's next packet brings another.
    async fn send_close(&self) {
        let why = self.near().state().closed.unwrap_or(Closed::Lost);
        if self.cross(0).await.is_ok() {
            self.other().close(why, false);
        }
    }

    fn draw_break(&self, chunk: &Chunk) -> bool {
        let mut state = self.connection.network.state();
        state.trace.update(&chunk.bytes);
        let broken = state.noise.broken;
        let breaks = state.rng.random_bool(broken);
        state.tally.broken += u64::from(breaks);
        breaks
    }

    /// Sends a chunk until it is acknowledged.
    async fn deliver(self, stream: usize, chunk: Chunk) {
        if self.draw_break(&chunk) {
            return self.close(Closed::Lost, true);
        }
        let (near, bytes, began) = (self.near(), chunk.bytes.len(), Instant::now());
        let mut undelivered = Some(chunk);
        loop {
            let sent_at = Instant::now();
            match self.attempt(stream, &mut undelivered).await {
                Ok(()) => {
                    near.hear();
                    near.state().acknowledged(bytes, sent_at.elapsed());
                    self.tidy(stream);
                    return near.may_send.notify_one();
                }
                Err(Dropped::QueueFull) => near.state().overflowed(sent_at),
                Err(Dropped::Lost) => {}
            }
            let round_trip = near.state().round_trip;
            sleep(RESEND_AFTER + round_trip.saturating_sub(sent_at.elapsed())).await;
            let heard_at = near.state().heard_at;
            if heard_at <= sent_at {
                let silence = sent_at - heard_at.max(began);
                let _ = timeout(silence, near.heard.notified()).await;
            } else if let Some(chunk) = undelivered.take() {
                // Later packets got through, so this one takes its turn like new data.
                near.state().put_back(stream, chunk);
                return near.may_send.notify_one();
            }
        }
    }

    /// Sends one packet and waits for its acknowledgement. Once the chunk has arrived, an empty
    /// packet is enough, because an acknowledgement covers earlier packets too.
    async fn attempt(&self, stream: usize, undelivered: &mut Option<Chunk>) -> Result<(), Dropped> {
        self.cross(undelivered.as_ref().map_or(0, |chunk| chunk.bytes.len())).await?;
        let (near, far) = (self.near(), self.far());
        if far.over.is_cancelled() {
            self.other().send_close().await;
            return Err(Dropped::Lost);
        }
        far.hear();
        if let Some(chunk) = undelivered.take()
            && let Some(pipe) = near.state().pipes.get_mut(&stream)
            && pipe.arrive(chunk)
            && stream % 2 == self.index
        {
            far.state().unaccepted.push_back((stream, pipe.kind));
            far.may_accept.notify_one();
        }
        self.other().cross(0).await.map_err(|_| Dropped::Lost)
    }

    /// Removes a pipe whose reader is gone, which makes further writes fail. The writer learns of
    /// that with an acknowledgement.
    fn tidy(&self, stream: usize) {
        let pipes = &mut self.near().state().pipes;
        if let Some(pipe) = pipes.get_mut(&stream).filter(|pipe| pipe.is_abandoned) {
            wake(&mut pipe.writer);
            pipes.remove(&stream);
        }
    }

    fn framed(&self, stream: usize) -> Stream {
        let reader = Reader { side: self.clone(), stream };
        Stream::new(reader, Writer { side: self.clone(), stream }, &Counters::default())
    }
}

pub(super) struct SimLink<Peer> {
    side: Side,
    peer: Peer,
}

impl<Peer> Drop for SimLink<Peer> {
    fn drop(&mut self) {
        self.side.close(Closed::Lost, true);
    }
}

impl<Peer: Send + Sync + 'static> Link<Peer> for SimLink<Peer> {
    fn peer(&self) -> &Peer {
        &self.peer
    }

    fn protocol(&self) -> u32 {
        PROTOCOLS.newest
    }

    fn open(&self, kind: StreamKind) -> BoxFuture<'_, Result<Stream, PeerError>> {
        Box::pin(async move {
            let mut state = self.side.near().state();
            if state.closed.is_some() {
                return Err(PeerError::Unreachable("the connection is closed".to_owned()));
            }
            let stream = 2 * state.opened + self.side.index;
            state.opened += 1;
            state.pipes.insert(stream, Pipe::new(kind));
            self.side.far().state().pipes.insert(stream, Pipe::new(kind));
            Ok(self.side.framed(stream))
        })
    }

    fn accept(&self) -> BoxFuture<'_, Result<(StreamKind, Stream), Closed>> {
        Box::pin(async move {
            let near = self.side.near();
            loop {
                if let Some((stream, kind)) = near.state().unaccepted.pop_front() {
                    return Ok((kind, self.side.framed(stream)));
                }
                if let Some(closed) = self.side.learn_of_close() {
                    return Err(closed);
                }
                near.may_accept.notified().await;
            }
        })
    }

    fn close(&self, why: Closed) {
        self.side.close(why, true);
    }

    fn received(&self) -> u64 {
        self.side.near().state().received
    }

    fn round_trip(&self) -> Duration {
        self.side.near().state().round_trip
    }
}

struct Reader {
    side: Side,
    stream: usize,
}

impl AsyncRead for Reader {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut far = self.side.far().state();
        let pipe = far.pipes.get_mut(&self.stream).expect("a pipe outlives its reader");
        if pipe.read(into) {
            return Poll::Ready(Ok(()));
        }
        if self.side.near().state().closed.is_some() {
            return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
        }
        pipe.reader = Some(context.waker().clone());
        Poll::Pending
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let pipes = &mut self.side.far().state().pipes;
        let Some(pipe) = pipes.get_mut(&self.stream) else { return };
        pipe.is_abandoned = true;
        // There may be no further acknowledgement to bring the news.
        if pipe.has_all_arrived() || pipe.writer.is_some() {
            wake(&mut pipe.writer);
            pipes.remove(&self.stream);
        }
    }
}

struct Writer {
    side: Side,
    stream: usize,
}

impl Writer {
    fn finish(&self) {
        if let Some(pipe) = self.side.near().state().pipes.get_mut(&self.stream) {
            pipe.finish();
            self.side.near().may_send.notify_one();
        }
    }
}

impl AsyncWrite for Writer {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.side.near().state();
        if state.closed.is_some() {
            return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
        }
        let Some(pipe) = state.pipes.get_mut(&self.stream) else {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        };
        let (kind, taken) = (pipe.kind, pipe.write(bytes));
        if taken == 0 {
            pipe.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        drop(state);
        self.side.check_right_to_send(kind);
        self.side.near().may_send.notify_one();
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.finish();
        Poll::Ready(Ok(()))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.finish();
    }
}
