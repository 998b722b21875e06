//! The memory for the large values that a hub is sending to sites.
//!
//! The store can only read a value whole. The hub holds it for the whole download if it has room,
//! once for all sites that want it. Otherwise it reads the value again for each piece, and keeps only
//! that piece. So no download waits for memory, and a slow or stalled site holds up no other.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;

use crate::replication::try_acquire;
use kvs_core::model::with_guard;
use kvs_runtime::clock::Clock;

/// The memory for whole values. Those that several sites want have as much again.
const BUDGET_BYTES: usize = 64 << 20;
/// What each site may have without a reservation.
const PIECE_BYTES: usize = 64 << 10;

type Hash = [u8; 32];
type WholeValue = tokio::sync::Mutex<Option<Bytes>>;

pub(super) struct Downloads {
    wanted: Mutex<BTreeMap<Hash, Weak<WholeValue>>>,
    budget: Arc<Semaphore>,
    /// Files for single sites cannot take this, so they do not slow down a rollout.
    shared_budget: Arc<Semaphore>,
    /// Held while a value is read for one piece. Sites get it in order.
    piece_turn: tokio::sync::Mutex<()>,
    clock: Clock,
}

/// One site's download of a value.
pub(super) struct Download<'a> {
    all: &'a Downloads,
    hash: Hash,
    size: usize,
    whole: Arc<WholeValue>,
}

impl Downloads {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            wanted: Mutex::default(),
            budget: Arc::new(Semaphore::new(BUDGET_BYTES)),
            shared_budget: Arc::new(Semaphore::new(BUDGET_BYTES)),
            piece_turn: tokio::sync::Mutex::default(),
            clock,
        }
    }

    pub(super) fn begin(&self, hash: Hash, size: usize) -> Download<'_> {
        let mut wanted = self.wanted.lock();
        let entry = wanted.entry(hash).or_default();
        let whole = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&whole);
        Download { all: self, hash, size, whole }
    }
}

impl Download<'_> {
    /// Returns the rest of the value after `offset`, or a piece of that. `read` returns the whole
    /// value, or `None` if it has been replaced.
    pub(super) async fn bytes_from<E>(
        &self,
        offset: usize,
        read: impl Future<Output = Result<Option<Bytes>, E>>,
    ) -> Result<Option<Bytes>, E> {
        let rest = |value: &Bytes| value.slice(offset.min(value.len())..);
        let mut whole = self.whole.lock().await;
        if whole.is_some() {
            return Ok(whole.as_ref().map(rest));
        }
        if let Some(permit) = self.reserve() {
            *whole = read.await?.map(|value| with_guard(value, permit));
            return Ok(whole.as_ref().map(rest));
        }
        drop(whole);
        let _turn = self.all.piece_turn.lock().await;
        let began = self.all.clock.instant();
        let piece = read.await?.map(|value| {
            let rest = rest(&value);
            Bytes::copy_from_slice(rest.get(..PIECE_BYTES).unwrap_or(&rest))
        });
        // However many sites there are, their pieces get half a thread.
        sleep(self.all.clock.instant() - began).await;
        Ok(piece)
    }

    fn reserve(&self) -> Option<OwnedSemaphorePermit> {
        let is_shared = Arc::strong_count(&self.whole) > 1;
        let shared = is_shared.then(|| try_acquire(&self.all.shared_budget, self.size));
        shared.flatten().or_else(|| try_acquire(&self.all.budget, self.size))
    }
}

impl Drop for Download<'_> {
    fn drop(&mut self) {
        let mut wanted = self.all.wanted.lock();
        // Under the lock, so that one of two downloads that end together is the last.
        if Arc::into_inner(std::mem::take(&mut self.whole)).is_some() {
            wanted.remove(&self.hash);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use futures_util::future::join_all;

    use super::*;

    const READ_TIME: Duration = Duration::from_millis(10);

    /// Returns how much of its value a download gets at once.
    async fn step(download: &Download<'_>, reads: &Cell<u32>) -> usize {
        let read = async {
            reads.set(reads.get() + 1);
            sleep(READ_TIME).await;
            Ok::<_, ()>(Some(vec![0; download.size].into()))
        };
        download.bytes_from(0, read).await.unwrap().unwrap().len()
    }

    #[tokio::test(start_paused = true)]
    async fn beyond_the_budget_sites_get_pieces_at_a_bounded_cost_and_a_rollout_is_read_once() {
        const SIZE: usize = BUDGET_BYTES / 8;
        let (clock, reads) = (Clock::system(), Cell::new(0));
        let downloads = Downloads::new(clock.clone());
        let own: Vec<_> = (0..48).map(|site| downloads.begin([site; 32], SIZE)).collect();
        let began = clock.instant();
        let got = join_all(own.iter().map(|it| step(it, &reads))).await;
        assert_eq!(got, [vec![SIZE; 8], vec![PIECE_BYTES; 40]].concat());
        assert_eq!(clock.instant() - began, 40 * 2 * READ_TIME);

        reads.set(0);
        let rollout: Vec<_> = (0..1000).map(|_| downloads.begin([255; 32], SIZE)).collect();
        assert_eq!(join_all(rollout.iter().map(|it| step(it, &reads))).await, [SIZE; 1000]);
        assert_eq!(reads.get(), 1);

        let last = own.into_iter().last().unwrap();
        assert_eq!(step(&last, &reads).await, SIZE, "the others have made room");
        drop((last, rollout));
        assert!(downloads.wanted.lock().is_empty());
    }
}
