//! Transactions that only read. They compare values in a separate queue, so that writes do not wait
//! for them. Where a writing transaction would compare values in the writer or in its register, a
//! read-only transaction uses a snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::api::Store;
use crate::batch::WriteBatch;
use crate::format::{Body, Stored};
use crate::types::error::charge;
use crate::types::{Entry, Operation, OperationResult, Txn, TxnDone, WriteError};
use crate::write::decide::{self, Evaluation, InspectionLimit};
use crate::write::job::Action;
use crate::write::waiting::Waiter;
use kvs_core::model::{Condition, Key};

/// The live records of a transaction's keys. The values are inline unless they exceed its limits.
type Snapshot = BTreeMap<Key, Arc<Stored>>;

impl Store {
    pub(super) async fn read_only_txn(
        &self,
        txn: Arc<Txn>,
        on_values: &[(Key, Condition)],
        mut waiter: Option<Waiter>,
    ) -> Result<TxnDone, WriteError> {
        let queue = &self.shared.read_only_comparisons;
        loop {
            let comparisons = Some(self.compare(queue, on_values.to_vec()).await?);
            let action = |reply| Action::Txn(txn.clone(), reply);
            // Its time in that queue is no sign of an overloaded writer.
            let now = self.shared.clock.instant();
            let submitted = self.submit_once(action, None, comparisons, waiter.as_mut(), now, None);
            if let Some(done) = submitted.await? {
                return Ok(done);
            }
            if waiter.as_ref().is_none_or(|waiter| waiter.is_over) {
                break;
            }
        }
        let _permit = queue.acquire().await;
        let asked = txn.clone();
        let snapshot = self.run(None, move |batch| snapshot(batch, &asked)).await?;
        self.blocking(move |store| store.txn_on_snapshot(&txn, &snapshot)).await
    }

    /// Runs a read-only transaction on the `values` that its keys had at one moment.
    ///
    /// # Errors
    /// Fails if it compares or returns too much.
    pub async fn txn_on_values(
        &self,
        txn: Txn,
        values: Vec<(Key, Entry)>,
    ) -> Result<TxnDone, WriteError> {
        let stored = |it: Entry| Stored::new(it.header, Body::Inline(it.body.unwrap_or_default()));
        let snapshot = values.into_iter().map(|(key, it)| (key, stored(it).into())).collect();
        if !txn.compares_values() {
            return self.txn_on_snapshot(&txn, &snapshot);
        }
        let _permit = self.shared.read_only_comparisons.acquire().await;
        self.blocking(move |store| store.txn_on_snapshot(&txn, &snapshot)).await
    }

    fn txn_on_snapshot(&self, txn: &Txn, snapshot: &Snapshot) -> Result<TxnDone, WriteError> {
        let budget = &mut InspectionLimit::new(self.shared.settings.compared_bytes_max, None);
        let mut failed = Vec::new();
        for (index, (key, condition)) in (0_u32..).zip(&txn.compare) {
            match decide::evaluate(snapshot.get(key).map(Arc::as_ref), condition, budget)? {
                Evaluation::Holds => {}
                Evaluation::Fails => failed.push(index),
                Evaluation::Unknown => return Err(WriteError::ContentTooLarge),
            }
        }
        let mut bytes_left = txn.content_bytes_max;
        let mut results = Vec::new();
        for operation in txn.branch(&failed) {
            let entry = snapshot.get(operation.key()).map(|it| Stored::clone(it).into_entry());
            entry.iter().try_for_each(|it| charge(&it.header, &mut bytes_left))?;
            results.push(OperationResult::Got(entry.map(Box::new)));
        }
        Ok(TxnDone { failed, results })
    }
}

fn snapshot(batch: &mut WriteBatch<'_>, txn: &Txn) -> Result<Snapshot, WriteError> {
    let mut snapshot = Snapshot::new();
    for key in txn.keys() {
        snapshot.extend(batch.live(key)?.map(|live| (key.clone(), live)));
    }
    let compared = txn.compare.iter().filter(|(_, it)| it.needs_body()).map(|(key, _)| key);
    let parts: [(Vec<_>, _); 3] = [
        (compared.collect(), batch.shared.settings.compared_bytes_max),
        (txn.success.iter().map(Operation::key).collect(), txn.content_bytes_max),
        (txn.failure.iter().map(Operation::key).collect(), txn.content_bytes_max),
    ];
    for (keys, mut bytes_left) in parts {
        for key in keys {
            let Some(live) = snapshot.get_mut(key) else { continue };
            if live.inline().is_none() {
                Arc::make_mut(live).body = Body::Inline(batch.value(key, live)?);
            }
            if charge(&live.header, &mut bytes_left).is_err() {
                break;
            }
        }
    }
    Ok(snapshot)
}
