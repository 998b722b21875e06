//! Limits on what requests use at one time: bytes of memory, or slots for waiting requests.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::error::Error;

/// How long a request waits for memory before failing with `overloaded`.
pub(in crate::ops) const PERMIT_WAIT: Duration = Duration::from_secs(5);

/// An amount that requests borrow from, in the order of their arrival. A request for more than the
/// whole budget takes all of it, or it could never be served.
pub(in crate::ops) struct Budget {
    left: Arc<Semaphore>,
    size: usize,
}

/// A part of a [`Budget`], which it returns to on drop. The default is empty.
#[derive(Debug, Default)]
pub(in crate::ops) struct Permit(Option<OwnedSemaphorePermit>);

/// A budget of the same size for each owner, so that one client cannot crowd out the others. It is
/// forgotten once its last permit has been dropped.
pub(in crate::ops) struct Shares<K> {
    size: usize,
    in_use: Mutex<HashMap<K, Weak<Semaphore>>>,
}

impl Budget {
    pub(in crate::ops) fn new(size: usize) -> Self {
        Self { left: Arc::new(Semaphore::new(size.clamp(1, Semaphore::MAX_PERMITS))), size }
    }

    pub(in crate::ops) fn available(&self) -> usize {
        self.left.available_permits()
    }

    /// Takes `amount` if that needs no waiting.
    pub(in crate::ops) fn try_acquire(&self, amount: usize) -> Option<Permit> {
        let taken = Arc::clone(&self.left).try_acquire_many_owned(self.capped(amount)).ok()?;
        Some(Permit(Some(taken)))
    }

    /// Takes `amount`, or fails with `overloaded` after [`PERMIT_WAIT`].
    pub(in crate::ops) async fn acquire(&self, amount: usize) -> Result<Permit, Error> {
        if let Some(permit) = self.try_acquire(amount) {
            return Ok(permit);
        }
        let taken = Arc::clone(&self.left).acquire_many_owned(self.capped(amount));
        match timeout(PERMIT_WAIT, taken).await {
            Ok(Ok(taken)) => Ok(Permit(Some(taken))),
            Ok(Err(_)) | Err(_) => Err(Error::OUT_OF_MEMORY),
        }
    }

    fn capped(&self, amount: usize) -> u32 {
        u32::try_from(amount.min(self.size.max(1))).unwrap_or(u32::MAX)
    }
}

impl Permit {
    pub(in crate::ops) fn amount(&self) -> usize {
        self.0.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    pub(in crate::ops) fn is_empty(&self) -> bool {
        self.amount() == 0
    }

    /// Adds a permit of the same budget.
    pub(in crate::ops) fn merge(&mut self, more: Self) {
        let Some(more) = more.0 else { return };
        match &mut self.0 {
            Some(own) => own.merge(more),
            None => self.0 = Some(more),
        }
    }

    /// Returns everything beyond `amount` to the budget.
    pub(in crate::ops) fn shrink(&mut self, amount: usize) {
        if let Some(own) = &mut self.0 {
            drop(own.split(own.num_permits().saturating_sub(amount)));
        }
    }
}

impl<K: Hash + Eq> Shares<K> {
    pub(in crate::ops) fn new(size: usize) -> Self {
        Self { size, in_use: Mutex::default() }
    }

    pub(in crate::ops) fn budget_for(&self, owner: K) -> Budget {
        let mut in_use = self.in_use.lock();
        if let Some(left) = in_use.get(&owner).and_then(Weak::upgrade) {
            return Budget { left, size: self.size };
        }
        if in_use.len() == in_use.capacity() {
            in_use.retain(|_, share| share.strong_count() > 0);
            // Without spare room, a table that is nearly full would be swept for each new owner.
            let owners = in_use.len();
            in_use.reserve(owners);
        }
        let share = Budget::new(self.size);
        in_use.insert(owner, Arc::downgrade(&share.left));
        share
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvs_client::api::code::Code;

    #[tokio::test(start_paused = true)]
    async fn a_budget_is_shared_waited_for_and_returned() {
        let budget = Budget::new(10);
        let mut most = budget.acquire(9).await.unwrap();
        assert_eq!(budget.acquire(2).await.unwrap_err().code, Code::Overloaded);
        most.shrink(2);
        assert_eq!(budget.available(), 8);
        drop(most);
        assert_eq!(budget.acquire(100).await.unwrap().amount(), 10, "never more than the budget");
        assert_eq!(budget.available(), 10);
    }

    #[test]
    fn a_share_is_remembered_only_while_it_is_in_use() {
        let shares = Shares::new(1);
        let _held = shares.budget_for(0).try_acquire(1).unwrap();
        for owner in 1..1000 {
            shares.budget_for(owner).try_acquire(1).unwrap();
        }
        assert!(shares.budget_for(0).try_acquire(1).is_none());
        assert!(shares.in_use.lock().len() < 100);
    }
}
