//! The memory for large values in transit.
//!
//! When a transfer is interrupted, the partial value is kept, so that it can be resumed from
//! whichever peer has the same value. If there is no room for all partial values, the longest are
//! kept. Transfers therefore finish one after another, even when many peers each connect only
//! briefly. A value that several peers fetch at once is held only once.

use std::cmp::Reverse;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::try_acquire;

/// The memory for values that are arriving or were cut off, and again for those being sent. Each
/// reserves its full size.
const BUDGET_BYTES: usize = 64 << 20;
/// Values up to this size need no reservation, so a few slow transfers cannot hold them up.
const UNBUDGETED_BYTES_MAX: usize = 1 << 20;
/// The limit on values that were cut off.
const KEPT_MAX: usize = 16;
/// A value that nobody has continued for this long has probably been replaced.
const STALE_AFTER: Duration = Duration::from_secs(86_400);

type Hash = [u8; 32];

struct PartialValue {
    hash: Hash,
    bytes: Vec<u8>,
    continued_at: Instant,
    permit: Option<OwnedSemaphorePermit>,
}

impl PartialValue {
    /// The partial value that is worth least is evicted first.
    fn eviction_score(&self, now: Instant) -> usize {
        if now - self.continued_at < STALE_AFTER { self.bytes.len() } else { 0 }
    }
}

pub(super) struct TransferBuffers {
    kept: Mutex<Vec<PartialValue>>,
    budget: Arc<Semaphore>,
    outgoing: Mutex<Vec<Weak<OutgoingValue>>>,
    outgoing_budget: Arc<Semaphore>,
}

/// A value that is being sent.
pub(super) struct OutgoingValue {
    hash: Hash,
    pub(super) bytes: Bytes,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Default for TransferBuffers {
    fn default() -> Self {
        Self {
            kept: Mutex::default(),
            budget: Arc::new(Semaphore::new(BUDGET_BYTES)),
            outgoing: Mutex::default(),
            outgoing_budget: Arc::new(Semaphore::new(BUDGET_BYTES)),
        }
    }
}

impl TransferBuffers {
    /// Holds a value while it is sent. Returns `None` if other values have taken the memory.
    pub(super) fn hold_outgoing(&self, hash: Hash, bytes: Bytes) -> Option<Arc<OutgoingValue>> {
        let mut outgoing = self.outgoing.lock();
        outgoing.retain(|value| value.strong_count() > 0);
        if let Some(same) = outgoing.iter().filter_map(Weak::upgrade).find(|it| it.hash == hash) {
            return Some(same);
        }
        let is_large = bytes.len() > UNBUDGETED_BYTES_MAX;
        let permit =
            if is_large { Some(try_acquire(&self.outgoing_budget, bytes.len())?) } else { None };
        let value = Arc::new(OutgoingValue { hash, bytes, _permit: permit });
        outgoing.push(Arc::downgrade(&value));
        Some(value)
    }

    /// Returns how many bytes of a value are kept.
    pub(super) fn offset(&self, hash: &Hash) -> usize {
        self.kept.lock().iter().find(|kept| kept.hash == *hash).map_or(0, |kept| kept.bytes.len())
    }

    /// Starts or resumes receiving a value of `size` bytes at `offset`. Returns `None` if other
    /// transfers have taken the memory or the partial value.
    pub(super) fn resume(
        &self,
        hash: Hash,
        size: usize,
        offset: usize,
        now: Instant,
    ) -> Option<IncomingValue<'_>> {
        let mut kept = self.kept.lock();
        if offset > 0 {
            let fits = |it: &PartialValue| it.bytes.len() == offset && it.bytes.capacity() >= size;
            let at = kept.iter().position(|it| it.hash == hash && fits(it))?;
            let value = PartialValue { continued_at: now, ..kept.remove(at) };
            return Some(IncomingValue { buffers: self, value });
        }
        kept.sort_by_key(|it| Reverse(it.eviction_score(now)));
        let mut permit = None;
        while size > UNBUDGETED_BYTES_MAX && permit.is_none() {
            permit = try_acquire(&self.budget, size);
            if permit.is_none() {
                // The most advanced one stays, even if the others are all in use.
                let at = kept.iter().rposition(|it| it.permit.is_some());
                let at =
                    at.filter(|at| *at > 0 || kept.iter().all(|it| it.eviction_score(now) == 0))?;
                kept.remove(at);
            }
        }
        let value =
            PartialValue { hash, bytes: Vec::with_capacity(size), continued_at: now, permit };
        Some(IncomingValue { buffers: self, value })
    }
}

/// A value that is being received. If it is dropped unfinished, what has arrived is kept.
pub(super) struct IncomingValue<'a> {
    buffers: &'a TransferBuffers,
    value: PartialValue,
}

impl IncomingValue<'_> {
    pub(super) fn len(&self) -> usize {
        self.value.bytes.len()
    }

    pub(super) fn append(&mut self, chunk: &[u8]) {
        debug_assert!(
            self.len() + chunk.len() <= self.value.bytes.capacity(),
            "a value stays within the memory that it reserved"
        );
        self.value.bytes.extend_from_slice(chunk);
    }

    /// Takes the bytes. Their memory stays reserved until this is dropped.
    pub(super) fn finish(&mut self) -> Bytes {
        self.buffers.kept.lock().retain(|it| it.hash != self.value.hash);
        std::mem::take(&mut self.value.bytes).into()
    }
}

impl Drop for IncomingValue<'_> {
    fn drop(&mut self) {
        if self.value.bytes.is_empty() {
            return;
        }
        let PartialValue { hash, continued_at, .. } = self.value;
        let bytes = std::mem::take(&mut self.value.bytes);
        let permit = self.value.permit.take();
        let mut kept = self.buffers.kept.lock();
        // Two peers may have been sending the same value.
        if kept.iter().any(|it| it.hash == hash && it.bytes.len() >= bytes.len()) {
            return;
        }
        kept.retain(|it| it.hash != hash);
        kept.push(PartialValue { hash, bytes, continued_at, permit });
        kept.sort_by_key(|it| Reverse(it.eviction_score(continued_at)));
        kept.truncate(KEPT_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvs_runtime::clock::Clock;

    #[test]
    fn a_value_that_is_sent_to_many_peers_counts_once() {
        let buffers = TransferBuffers::default();
        let value = Bytes::from(vec![0; BUDGET_BYTES / 2]);
        let hold = |number: u8| buffers.hold_outgoing([number; 32], value.clone());
        let sending = [0, 0, 0, 1].map(|number| hold(number).unwrap());
        assert!(hold(2).is_none());
        drop(sending);
        assert!(hold(2).is_some());
    }

    #[test]
    fn values_that_arrive_in_brief_turns_all_finish() {
        const CHUNK: usize = 1 << 20;
        // First the memory runs out, and then the number of beginnings.
        for (peers, size, chunk) in [(5, 15 * CHUNK, CHUNK), (40, 15_000, 1000)] {
            let buffers = TransferBuffers::default();
            let now = Clock::system().instant();
            let mut sending: Vec<u8> = (0..peers).collect();
            for _ in 0..50 {
                sending.retain(|peer| {
                    let hash = [*peer; 32];
                    let mut value = buffers.resume(hash, size, buffers.offset(&hash), now).unwrap();
                    value.append(&vec![0; chunk]);
                    value.len() < size || value.finish().len() < size
                });
            }
            assert_eq!(sending, [0; 0]);
        }
    }

    #[test]
    fn the_most_advanced_value_stays_until_it_is_stale() {
        let buffers = TransferBuffers::default();
        let now = Clock::system().instant();
        let quarter = BUDGET_BYTES / 4;
        let begin = |number: u8, at| buffers.resume([number; 32], quarter, 0, at);
        begin(0, now).unwrap().append(b"abc");
        begin(0, now).unwrap().append(b"a");
        assert!(buffers.resume([0; 32], quarter, 1, now).is_none());
        let _incoming: Vec<_> = (1..=3).map(|number| begin(number, now).unwrap()).collect();
        assert!(begin(4, now).is_none(), "the budget is used up");
        assert!(buffers.resume([5; 32], UNBUDGETED_BYTES_MAX, 0, now).is_some());
        assert_eq!(buffers.offset(&[0; 32]), 3);
        assert!(begin(4, now + STALE_AFTER).is_some());
    }
}
