//! Has the quorum decide writes, which may have to wait for their conditions.

use std::sync::Arc;
use std::time::Duration;

use crate::ops::shared::lock_queues::Place;
use crate::ops::shared::strong::poll_interval;
use crate::ops::shared::waiting::{Poll, Wake, long_poll};
use crate::ops::{Consistency, Ops};
use kvs_cluster::quorum::QuorumError;
use kvs_core::model::condition::Current;
use kvs_core::model::{Condition, Header, Key, Prefix, Receipt};
use kvs_store::audit::Author;
use kvs_store::feed::Scope;
use kvs_store::{Entry, Txn, TxnDone, Wait, Write, WriteError};

/// A waiting transaction tries again this often, since a value may expire.
const TXN_AGAIN_EVERY: Duration = Duration::from_millis(500);

/// Has the quorum decide a write. With `wait`, it is tried again whenever a read shows that its
/// conditions hold, and once more when the wait is over. Only that last refusal is final.
pub(super) async fn write(
    ops: &Ops,
    write: Write,
    author: Option<Arc<Author>>,
    wait: Option<Wait>,
) -> Result<Receipt, QuorumError> {
    if let Some(wait) = wait {
        let conditions = write.conditions.iter().cloned().chain(write.change.tests()).collect();
        let (author, place) = (author.as_ref(), ops.lock_queues.join(&write));
        let waiting = WaitingWrite { ops, write: &write, author, wait: &wait, conditions, place };
        let mut has_failed = false;
        let poll = || waiting.evaluate(std::mem::replace(&mut has_failed, true));
        let scope = Scope::Key(write.key.clone());
        let limits = (wait.until, ops.route_wait(Some(Consistency::Quorum)));
        if let Some(receipt) =
            long_poll(ops, scope, limits, await_cancellation(&wait), poll).await?
        {
            return Ok(receipt);
        }
        check_stop(&wait)?;
    }
    ops.node.quorum.write(write, author).await
}

struct WaitingWrite<'a> {
    ops: &'a Ops,
    write: &'a Write,
    author: Option<&'a Arc<Author>>,
    wait: &'a Wait,
    /// These include the tests of a patch.
    conditions: Arc<[Condition]>,
    place: Option<Place<'a>>,
}

impl WaitingWrite<'_> {
    /// Says when to look again, if the first in its queue does so after `pause`.
    fn wake(&self, pause: Duration) -> Wake {
        let Some(turn) = self.place.as_ref().and_then(Place::turn) else {
            return Wake::after(pause);
        };
        // It must not depend on the others to learn that the majority is lost.
        Wake { when: Some(turn), ignores_scope: true, ..Wake::after(poll_interval(self.ops, None)) }
    }

    async fn evaluate(&self, has_failed: bool) -> Result<Poll<Option<Receipt>>, QuorumError> {
        let ops = self.ops;
        // The first attempt must not depend on a read. If it is a retry of a write that has
        // succeeded, its conditions no longer hold, but the quorum has its receipt.
        if has_failed {
            let found = ops.node.quorum.read(&self.write.key).await?;
            let pause = poll_interval(ops, found.as_ref().map(|entry| &entry.header));
            let conditions = Arc::clone(&self.conditions);
            // Even on a small value, a patch can take seconds.
            if !ops.store().blocking(move |_| is_decided(&conditions, found.as_ref())).await {
                return Ok(Poll::Pending(None, self.wake(pause)));
            }
            check_stop(self.wait)?;
        }
        match ops.node.quorum.try_write(self.write.clone(), true, self.author.cloned()).await {
            Err(QuorumError::Rejected(WriteError::NotYet(current))) => {
                if is_past(&self.conditions, current.as_deref()) {
                    return Ok(Poll::Ready(None));
                }
                Ok(Poll::Pending(None, self.wake(poll_interval(ops, current.as_deref()))))
            }
            result => Ok(Poll::Ready(Some(result?))),
        }
    }
}

/// Has the quorum decide a transaction on a group. With `wait`, its `failure` branch only runs once
/// the time is up.
pub(super) async fn txn(
    ops: &Ops,
    txn: &Txn,
    author: Option<Arc<Author>>,
    wait: Option<Wait>,
) -> Result<TxnDone, QuorumError> {
    let quorum = &ops.node.quorum;
    let group = txn.keys().next().and_then(Key::group).and_then(|it| Prefix::parse(it).ok());
    if let Some(wait) = wait
        && let Some(group) = group
    {
        let poll = || async {
            match quorum.txn(txn.clone(), true, author.clone()).await {
                Err(QuorumError::Rejected(WriteError::NotYet(_))) => {}
                result => return Ok(Poll::Ready(Some(result?))),
            }
            Ok(Poll::Pending(None, Wake::after(TXN_AGAIN_EVERY)))
        };
        let scope = Scope::Below(group);
        let limits = (wait.until, ops.route_wait(Some(Consistency::Quorum)));
        if let Some(done) = long_poll(ops, scope, limits, await_cancellation(&wait), poll).await? {
            return Ok(done);
        }
        check_stop(&wait)?;
    }
    quorum.txn(txn.clone(), false, author).await
}

/// Fails if the wait has been cancelled, so that nothing more is proposed.
fn check_stop(wait: &Wait) -> Result<(), WriteError> {
    if wait.stop.is_cancelled() { Err(WriteError::ShuttingDown) } else { Ok(()) }
}

async fn await_cancellation(wait: &Wait) -> QuorumError {
    wait.stop.cancelled().await;
    WriteError::ShuttingDown.into()
}

/// Whether one of the conditions can never hold again.
fn is_past(conditions: &[Condition], found: Option<&Header>) -> bool {
    found.is_some_and(|header| conditions.iter().any(|condition| condition.is_past(header)))
}

/// Whether waiting is over, because the conditions hold or never will.
fn is_decided(conditions: &[Condition], found: Option<&Entry>) -> bool {
    let current = found.map(|Entry { header, body }| Current {
        header,
        replaced_same_timestamp: false,
        body: body.as_deref(),
    });
    conditions.iter().all(|condition| condition.holds(current))
        || is_past(conditions, found.map(|entry| &entry.header))
}
