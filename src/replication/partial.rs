//! The memory for large values that are on their way.
//!
//! The beginning of a value is kept when its transfer is cut, so that it resumes from whichever peer
//! has the same value. A value that several peers fetch at once is held only once.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{lock, reserve};

/// The memory for values that are arriving or were cut off, and again for those being sent. Each
/// reserves its full size.
const BUDGET_BYTES: usize = 64 << 20;
/// Values up to this size need no reservation, so a few slow transfers cannot hold them up.
const UNBUDGETED_BYTES_MAX: usize = 1 << 20;
/// The limit on values that were cut off. The oldest make room for new ones.
const KEPT_MAX: usize = 16;

type Hash = [u8; 32];

#[derive(Default)]
struct Beginning {
    hash: Hash,
    bytes: Vec<u8>,
    _room: Option<OwnedSemaphorePermit>,
}

pub(super) struct Partials {
    /// Oldest first.
    kept: Mutex<VecDeque<Beginning>>,
    room: Arc<Semaphore>,
    leaving: Mutex<Vec<Weak<Leaving>>>,
    leaving_room: Arc<Semaphore>,
}

/// A value that is being sent.
pub(super) struct Leaving {
    hash: Hash,
    pub(super) bytes: Bytes,
    _room: Option<OwnedSemaphorePermit>,
}

impl Default for Partials {
    fn default() -> Self {
        Self {
            kept: Mutex::default(),
            room: Arc::new(Semaphore::new(BUDGET_BYTES)),
            leaving: Mutex::default(),
            leaving_room: Arc::new(Semaphore::new(BUDGET_BYTES)),
        }
    }
}

impl Partials {
    /// Holds a value while it is sent. Returns `None` if other values have taken the memory.
    pub(super) fn hold(&self, hash: Hash, bytes: Bytes) -> Option<Arc<Leaving>> {
        if bytes.len() <= UNBUDGETED_BYTES_MAX {
            return Some(Arc::new(Leaving { hash, bytes, _room: None }));
        }
        let mut leaving = lock(&self.leaving);
        leaving.retain(|value| value.strong_count() > 0);
        if let Some(same) = leaving.iter().filter_map(Weak::upgrade).find(|it| it.hash == hash) {
            return Some(same);
        }
        let room = reserve(&self.leaving_room, bytes.len())?;
        let value = Arc::new(Leaving { hash, bytes, _room: Some(room) });
        leaving.push(Arc::downgrade(&value));
        Some(value)
    }

    /// Returns how many bytes of a value are kept.
    pub(super) fn offset(&self, hash: &Hash) -> usize {
        lock(&self.kept).iter().find(|kept| kept.hash == *hash).map_or(0, |kept| kept.bytes.len())
    }

    /// Starts or resumes receiving a value of `size` bytes at `offset`. Returns `None` if other
    /// transfers have taken the memory or the beginning.
    pub(super) fn resume(&self, hash: Hash, size: usize, offset: usize) -> Option<Arriving<'_>> {
        let mut kept = lock(&self.kept);
        let earlier = kept.iter().position(|kept| kept.hash == hash).and_then(|at| kept.remove(at));
        if offset > 0 {
            let value =
                earlier.filter(|it| it.bytes.len() == offset && it.bytes.capacity() >= size)?;
            return Some(Arriving { partials: self, value });
        }
        drop(earlier);
        let mut room = None;
        while size > UNBUDGETED_BYTES_MAX && room.is_none() {
            room = reserve(&self.room, size);
            if room.is_none() {
                kept.pop_front()?;
            }
        }
        let value = Beginning { hash, bytes: Vec::with_capacity(size), _room: room };
        Some(Arriving { partials: self, value })
    }
}

/// A value that is being received. If it is dropped unfinished, what has arrived is kept.
pub(super) struct Arriving<'a> {
    partials: &'a Partials,
    value: Beginning,
}

impl Arriving<'_> {
    pub(super) fn len(&self) -> usize {
        self.value.bytes.len()
    }

    pub(super) fn append(&mut self, piece: &[u8]) {
        self.value.bytes.extend_from_slice(piece);
    }

    /// Takes the bytes. Their memory stays reserved until this is dropped.
    pub(super) fn finish(&mut self) -> Bytes {
        std::mem::take(&mut self.value.bytes).into()
    }
}

impl Drop for Arriving<'_> {
    fn drop(&mut self) {
        if self.value.bytes.is_empty() {
            return;
        }
        let mut kept = lock(&self.partials.kept);
        if kept.len() == KEPT_MAX {
            kept.pop_front();
        }
        kept.push_back(std::mem::take(&mut self.value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_that_is_sent_to_many_peers_counts_once() {
        let partials = Partials::default();
        let value = Bytes::from(vec![0; BUDGET_BYTES / 2]);
        let hold = |number: u8| partials.hold([number; 32], value.clone());
        let sending = [0, 0, 0, 1].map(|number| hold(number).unwrap());
        assert!(hold(2).is_none());
        drop(sending);
        assert!(hold(2).is_some());
    }

    #[test]
    fn a_cut_value_resumes_until_newer_ones_need_its_memory() {
        let partials = Partials::default();
        let quarter = BUDGET_BYTES / 4;
        let begin = |number: u8| partials.resume([number; 32], quarter, 0);
        begin(0).unwrap().append(b"abc");
        assert_eq!(partials.offset(&[0; 32]), 3);
        partials.resume([0; 32], quarter, 3).unwrap().append(b"d");
        assert_eq!(partials.offset(&[0; 32]), 4);

        let arriving: Vec<_> = (1..=4).map(|number| begin(number).unwrap()).collect();
        assert!(partials.resume([0; 32], quarter, 4).is_none(), "it made room");
        assert!(begin(5).is_none(), "the budget is used up");
        assert!(partials.resume([6; 32], UNBUDGETED_BYTES_MAX, 0).is_some());
        drop(arriving);
        assert!(begin(5).is_some());
    }
}
