//! One direction of a simulated stream: the buffers at both of its ends.

use std::collections::BTreeMap;
use std::task::Waker;

use bytes::{Buf, Bytes, BytesMut};
use kvs_cluster::peer::StreamKind;
use tokio::io::ReadBuf;

/// How far the writer may be ahead of the reader. Matches the stream window in `peer`.
const WINDOW_BYTES: usize = 2 << 20;

/// The part of a stream that one packet carries.
pub(super) struct Chunk {
    number: u64,
    pub bytes: Bytes,
    is_last: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Writing,
    Finished,
    AllSent,
    AllArrived,
}

pub(super) struct Pipe {
    pub kind: StreamKind,
    progress: Progress,
    unsent: BytesMut,
    chunks_sent: u64,
    /// Chunks to send again.
    lost: BTreeMap<u64, Chunk>,
    /// Chunks that wait for an earlier one.
    early: BTreeMap<u64, Chunk>,
    chunks_arrived: u64,
    readable: BytesMut,
    /// The bytes that were written and not yet read.
    unread: usize,
    /// Whether the reader is gone.
    pub is_abandoned: bool,
    pub reader: Option<Waker>,
    pub writer: Option<Waker>,
}

impl Pipe {
    pub fn new(kind: StreamKind) -> Self {
        Self {
            kind,
            progress: Progress::Writing,
            unsent: BytesMut::new(),
            chunks_sent: 0,
            lost: BTreeMap::new(),
            early: BTreeMap::new(),
            chunks_arrived: 0,
            readable: BytesMut::new(),
            unread: 0,
            is_abandoned: false,
            reader: None,
            writer: None,
        }
    }

    /// Buffers as many bytes as the window allows, and returns their number.
    pub fn write(&mut self, bytes: &[u8]) -> usize {
        let taken = bytes.len().min(WINDOW_BYTES - self.unread);
        self.unsent.extend_from_slice(&bytes[..taken]);
        self.unread += taken;
        taken
    }

    pub fn finish(&mut self) {
        if self.progress == Progress::Writing {
            self.progress = Progress::Finished;
        }
    }

    pub fn has_unsent(&self) -> bool {
        !self.lost.is_empty() || !self.unsent.is_empty() || self.progress == Progress::Finished
    }

    pub fn put_back(&mut self, chunk: Chunk) {
        self.lost.insert(chunk.number, chunk);
    }

    pub fn take_chunk(&mut self, bytes_max: usize) -> Chunk {
        if let Some((_, chunk)) = self.lost.pop_first() {
            return chunk;
        }
        let bytes = self.unsent.split_to(bytes_max.min(self.unsent.len())).freeze();
        let is_last = self.unsent.is_empty() && self.progress == Progress::Finished;
        if is_last {
            self.progress = Progress::AllSent;
        }
        self.chunks_sent += 1;
        Chunk { number: self.chunks_sent - 1, bytes, is_last }
    }

    /// Makes a chunk readable once all earlier ones are. Returns whether it is the first.
    pub fn arrive(&mut self, chunk: Chunk) -> bool {
        let is_first = chunk.number == 0;
        self.early.insert(chunk.number, chunk);
        while let Some(chunk) = self.early.remove(&self.chunks_arrived) {
            self.chunks_arrived += 1;
            self.readable.extend_from_slice(&chunk.bytes);
            if chunk.is_last {
                self.progress = Progress::AllArrived;
            }
            wake(&mut self.reader);
        }
        is_first
    }

    pub fn has_all_arrived(&self) -> bool {
        self.progress == Progress::AllArrived
    }

    /// Returns `false` if the reader has to wait.
    pub fn read(&mut self, into: &mut ReadBuf<'_>) -> bool {
        let count = self.readable.len().min(into.remaining());
        into.put_slice(&self.readable[..count]);
        self.readable.advance(count);
        self.unread -= count;
        wake(&mut self.writer);
        count > 0 || self.has_all_arrived()
    }
}

pub(super) fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}
