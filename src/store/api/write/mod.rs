//! Submits clients' writes to the writer. [`range`] deletes many keys at once, and [`prefetch`]
//! spares the writer most of its disk reads.
//!
//! Comparing or patching large JSON values would stall the writer, so this file does that work
//! first on another thread. The writer uses the result only if the record has not changed since,
//! so such patches of one key take turns. A [`read_only`] transaction never makes a write wait for
//! that work.

pub(super) mod prefetch;
mod range;
mod read_only;

use std::pin::pin;
use std::sync::Arc;

use futures_util::future::OptionFuture;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;

use super::{Store, writer_failed};
use crate::engine::StorageError;
use crate::format::{Body, Stored};
use crate::state::Turn;
use crate::types::{
    Change, Operation, PATCH_WORK_BYTES, PatchChange, RequestId, Txn, TxnDone, Write, WriteError,
};
use crate::write::decide::{self, Comparison, Evaluation, InspectionLimit};
use crate::write::job::{Action, ClientRequest, Job, ResultSender};
use crate::write::waiting::{Wait, Waiter};
use kvs_core::model::patch::Allowance;
use kvs_core::model::{Condition, Key, Receipt};
use prefetch::Prefetch;

/// After this many stale comparisons the writer compares the values itself, so that a busy key
/// cannot starve a client.
const COMPARE_ROUNDS_MAX: u32 = 3;
/// Comparing values of this total size takes about a millisecond, and so waits for no larger job.
const UNQUEUED_BYTES_MAX: u64 = 128 << 10;

impl Store {
    /// Applies a write, which is durable when this returns `Ok`. Dropping the future does not undo
    /// it.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub async fn write(&self, write: Write) -> Result<Receipt, WriteError> {
        self.write_within(write, None).await
    }

    /// Like [`Self::write`], but waits for the conditions to hold. Waiting writes are retried in
    /// order of arrival whenever their key changes. Dropping the future cancels a write that is
    /// still waiting.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub async fn write_within(
        &self,
        mut write: Write,
        wait: Option<Wait>,
    ) -> Result<Receipt, WriteError> {
        if write.key.is_strong() {
            return Err(WriteError::StrongKey);
        }
        // Compute the id first: a retry is the same request whether or not it waits.
        let id = RequestId::of_write(&write);
        if wait.is_some() {
            write.conditions.extend(write.change.tests());
        }
        let conditions = write.conditions.iter().map(|c| (write.key.clone(), c.clone()));
        let on_values: Vec<_> = conditions.clone().filter(|(_, c)| c.needs_body()).collect();
        let mut waiter =
            wait.map(|wait| Waiter::new(self.jobs.clone(), wait, conditions.collect()));
        let arrived_at = self.shared.clock.instant();
        let mut turn = None;
        loop {
            let action = |reply| Action::Write(write.clone(), reply);
            let result = {
                let submit =
                    pin!(self.submit(action, id, &on_values, &mut waiter, arrived_at, turn));
                self.with_prefetch(|| Prefetch::of_write(&write), submit).await
            };
            let (Err(WriteError::PatchNeedsWork), Change::Patch(change)) =
                (&result, &mut write.change)
            else {
                return result;
            };
            turn = Some(self.shared.patch_turns.take([&write.key].into()).await);
            self.check_cancelled()?;
            let _permit = self.shared.comparisons.acquire().await;
            let mut work_bytes = PATCH_WORK_BYTES;
            self.prepare_patch(&write.key, change, &mut work_bytes).await?;
        }
    }

    /// Applies a transaction atomically. It is durable when this returns `Ok`. Dropping the future
    /// does not undo it.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub async fn txn(&self, txn: Txn) -> Result<TxnDone, WriteError> {
        self.txn_within(txn, None).await
    }

    /// Like [`Self::txn`], but waits for the conditions to hold; see [`Self::write_within`].
    ///
    /// # Errors
    /// See [`WriteError`].
    pub async fn txn_within(&self, txn: Txn, wait: Option<Wait>) -> Result<TxnDone, WriteError> {
        if txn.keys().any(Key::is_strong) {
            return Err(WriteError::StrongKey);
        }
        let id = RequestId::of_txn(&txn);
        let mut conditions = txn.compare.clone();
        if wait.is_some() {
            conditions.extend(txn.success.iter().filter_map(Operation::tests));
        }
        let on_values: Vec<_> =
            conditions.iter().filter(|(_, c)| c.needs_body()).cloned().collect();
        let mut waiter = wait.map(|wait| Waiter::new(self.jobs.clone(), wait, conditions));
        let mut txn = Arc::new(txn);
        if txn.is_read_only() && txn.compares_values() && id.is_none() {
            self.prefetch(|| Prefetch::of_txn(&txn)).await;
            return Box::pin(self.read_only_txn(txn, &on_values, waiter)).await;
        }
        let arrived_at = self.shared.clock.instant();
        let mut turn = None;
        loop {
            let action = |reply| Action::Txn(txn.clone(), reply);
            let result = {
                let submit =
                    pin!(self.submit(action, id, &on_values, &mut waiter, arrived_at, turn));
                self.with_prefetch(|| Prefetch::of_txn(&txn), submit).await
            };
            match result {
                Err(WriteError::PatchNeedsWork) => {
                    turn = Some(self.prepare_patches(Arc::make_mut(&mut txn)).await?);
                }
                result => return result,
            }
        }
    }

    /// Evaluates the conditions `on_values` and submits the request, repeating both if a record
    /// changed in between. The `turn` lasts for the first attempt only, so that a patch that keeps
    /// losing to other writes does not hold up faster ones.
    async fn submit<T>(
        &self,
        action: impl Fn(ResultSender<Option<T>>) -> Action,
        id: Option<RequestId>,
        on_values: &[(Key, Condition)],
        waiter: &mut Option<Waiter>,
        arrived_at: Instant,
        mut turn: Option<Turn>,
    ) -> Result<T, WriteError> {
        let mut rounds = 0;
        loop {
            let mut comparisons = None;
            if !on_values.is_empty() && rounds < COMPARE_ROUNDS_MAX {
                comparisons =
                    Some(self.compare(&self.shared.comparisons, on_values.to_vec()).await?);
            }
            let waiter = waiter.as_mut().filter(|waiter| !waiter.is_over);
            // A waiting request is compared as often as its key changes.
            rounds += u32::from(waiter.is_none());
            let submitted =
                self.submit_once(&action, id, comparisons, waiter, arrived_at, turn.take());
            if let Some(result) = submitted.await? {
                return Ok(result);
            }
        }
    }

    /// Returns `None` if the `comparisons` are stale.
    async fn submit_once<T>(
        &self,
        action: impl FnOnce(ResultSender<Option<T>>) -> Action,
        id: Option<RequestId>,
        comparisons: Option<Vec<Comparison>>,
        waiter: Option<&mut Waiter>,
        arrived_at: Instant,
        turn: Option<Turn>,
    ) -> Result<Option<T>, WriteError> {
        self.check_cancelled()?;
        let ticket = waiter.as_ref().map(|waiter| waiter.ticket.clone());
        let (reply, response) = oneshot::channel();
        // A request that waits for its conditions is slow by choice, not a sign of overload.
        let may_be_shed = self.may_be_shed && ticket.is_none();
        let job = Job::Request(ClientRequest {
            action: action(reply),
            id: id.map(|id| id.retried(self.is_retry)),
            has_hung_up: id.and_then(|_| self.has_hung_up.clone()),
            comparisons,
            author: self.author.clone(),
            ticket,
            arrived_at: may_be_shed.then_some(arrived_at),
        });
        self.jobs.send(job).await.map_err(|_| WriteError::ShuttingDown)?;
        let response = match waiter {
            Some(waiter) => {
                // Boxed to keep the future of an ordinary write small.
                let end = OptionFuture::from(turn.map(|turn| Box::pin(self.end_turn(turn))));
                tokio::join!(biased; waiter.receive(response), end).0
            }
            None => response.await,
        };
        response.map_err(writer_failed)?
    }

    /// Ends a turn once the writer has decided or parked the request. A parked request may be waiting
    /// for the very patch that is next in line.
    async fn end_turn(&self, turn: Turn) {
        // The empty job is a barrier. It only fails if nothing can be committed.
        let _ = self.run(None, |_| Ok(())).await;
        drop(turn);
    }

    fn check_cancelled(&self) -> Result<(), WriteError> {
        if self.is_cancelled.as_ref().is_some_and(|is_cancelled| is_cancelled()) {
            return Err(WriteError::ShuttingDown);
        }
        Ok(())
    }

    /// Evaluates conditions on values. Only those that are much work wait in the `queue`.
    async fn compare(
        &self,
        queue: &Semaphore,
        conditions: Vec<(Key, Condition)>,
    ) -> Result<Vec<Comparison>, WriteError> {
        let conditions = Arc::new(conditions);
        let attempt = |is_queued| {
            let conditions = conditions.clone();
            self.blocking(move |store| store.compare_now(&conditions, is_queued))
        };
        if let Some(comparisons) = attempt(false).await? {
            return Ok(comparisons);
        }
        let _permit = queue.acquire().await;
        Ok(attempt(true).await?.unwrap_or_else(|| unreachable!("it has had its turn")))
    }

    /// Returns `None` if the request has to be queued first. May block.
    fn compare_now(
        &self,
        conditions: &[(Key, Condition)],
        is_queued: bool,
    ) -> Result<Option<Vec<Comparison>>, WriteError> {
        let mut budget = InspectionLimit::new(self.shared.settings.compared_bytes_max, None);
        if is_queued {
            budget.patch_bytes = PATCH_WORK_BYTES;
        }
        let mut bytes = 0;
        let mut comparisons = Vec::new();
        for (key, condition) in conditions {
            if !is_queued {
                let size = self.shared.live_record(key)?.map_or(0, |it| it.header.content.size());
                bytes += size;
                if bytes > UNQUEUED_BYTES_MAX {
                    return Ok(None);
                }
            }
            let live = self.shared.live_with_value(key)?;
            let live = live.map(|(stored, body)| Stored { body: Body::Inline(body), ..stored });
            let evaluation = decide::evaluate(live.as_ref(), condition, &mut budget)?;
            if evaluation == Evaluation::Unknown && !is_queued {
                return Ok(None);
            }
            // A patch that is too much work must not wait, but be executed and rejected.
            let holds = evaluation != Evaluation::Fails;
            comparisons.push(Comparison { with: live.map(|stored| stored.header.hash()), holds });
        }
        Ok(Some(comparisons))
    }

    /// Waits for the turn at the keys that `txn` patches, and prepares those patches.
    async fn prepare_patches(&self, txn: &mut Txn) -> Result<Turn, WriteError> {
        let operations = txn.success.iter().chain(&txn.failure);
        let patches = operations.filter(|it| matches!(it, Operation::Write(_, Change::Patch(_))));
        let keys = patches.map(Operation::key).collect();
        let turn = self.shared.patch_turns.take(keys).await;
        self.check_cancelled()?;
        let _permit = self.shared.comparisons.acquire().await;
        let mut work_bytes = PATCH_WORK_BYTES;
        for operations in [&mut txn.success, &mut txn.failure] {
            let mut bytes_left = txn.content_bytes_max;
            for operation in operations {
                let Operation::Write(key, Change::Patch(change)) = operation else { continue };
                let size = self.prepare_patch(key, change, &mut work_bytes).await?;
                bytes_left = bytes_left.checked_sub(size).ok_or(WriteError::ContentTooLarge)?;
            }
        }
        Ok(turn)
    }

    /// Patches the current value of `key`, saves the result in `change` and returns its size. The
    /// cost is deducted from `work_bytes`.
    async fn prepare_patch(
        &self,
        key: &Key,
        change: &mut PatchChange,
        work_bytes: &mut usize,
    ) -> Result<usize, StorageError> {
        let key = key.clone();
        let patch = change.patch.clone();
        let mut allowance = Allowance { work_bytes: *work_bytes, ..change.allowance() };
        let work = self.blocking(move |store| {
            let live = store.shared.live_with_value(&key)?;
            let old = live.as_ref().map(|(stored, body)| (&stored.header.content, &**body));
            let result = decide::patched(&patch, old, &mut allowance);
            Ok::<_, StorageError>((live.map(|(stored, _)| stored.header.hash()), result, allowance))
        });
        let (base, result, left) = work.await?;
        let size = result.as_ref().map_or(0, |(_, body)| body.len());
        change.prepared = Some((base, result));
        *work_bytes = left.work_bytes;
        Ok(size)
    }
}
