//! Transactions: atomic compares, writes and reads on several keys.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Ops;
use super::access::Caller;
use super::budget::Permit;
use super::error::Error;
use super::memory::{self, CONTENT_FACTOR, REVISION_BYTES_MAX, Reserved, ResponsePermit};
use super::seen::Seen;
use super::strong::{self, redact_keys};
use super::waiting::check_wait;
use super::write::{Intent, WriteOptions};
use crate::api::code::Code;
use kvs_cluster::quorum::QuorumError;
use kvs_core::model::Key;
use kvs_runtime::config::LimitsConfig;
use kvs_store::{Change, Operation, OperationResult, Store, Txn, TxnDone, Wait, WriteError};

/// The read limit with `wait`. It is low because the memory stays reserved while waiting.
const WAITING_CONTENT_BYTES: usize = 64 << 10;
/// The maximum size of a write's result without its key.
const WRITTEN_BYTES_MAX: usize = 256;
/// In the worst case, JSON escapes each byte of a key as six characters.
const KEY_TEXT_FACTOR: usize = 6;

pub(crate) struct CommittedTxn {
    /// The indexes of the compares that failed. If there are none, `success` ran.
    pub(crate) failed: Vec<u32>,
    /// The key and result of each operation that ran.
    pub(crate) results: Vec<(Key, OperationResult)>,
    pub(crate) seen: Seen,
}

impl Ops {
    /// Runs a transaction, and returns once it is durable. `txn.content_bytes_max` is ignored.
    pub(crate) async fn txn(
        self: &Arc<Self>,
        caller: &Caller,
        mut txn: Txn,
        mut options: WriteOptions,
    ) -> Result<Reserved<CommittedTxn>, Error> {
        self.check_txn(caller, &txn)?;
        if txn.is_read_only() {
            // Remembering it would let a reader push out the uuids of writes.
            txn.uuid = None;
        }
        let _permit = self.reserve_for_txn(caller, &txn).await?;
        check_wait(options.wait)?;
        if !is_conditional(&txn) {
            options.wait = None;
        }
        if returns_values(&txn) {
            // While it waits, the memory for its reads has to be set aside too.
            options.body.size += WAITING_CONTENT_BYTES;
        }
        let ops = Arc::clone(self);
        let owner = caller.clone();
        let outcome = self.commit(caller, options, move |store, wait| async move {
            let (done, permit) = match wait {
                Some(wait) => (ops.run_waiting(&store, &owner, &txn, wait).await?, None),
                None => ops.run_txn(&store, &owner, &txn).await?,
            };
            Ok(outcome(&store, &txn, done, permit))
        });
        outcome.await?
    }

    /// Checks the rights and limits of a transaction.
    pub(super) fn check_txn(&self, caller: &Caller, txn: &Txn) -> Result<(), Error> {
        self.admit(caller, Intent::Txn)?;
        check_list_length("compare", txn.compare.len(), &self.config().limits)?;
        self.check_branch("success", &txn.success)?;
        self.check_branch("failure", &txn.failure)?;
        self.check_cas_enabled(is_conditional(txn) || txn.failure.iter().any(Operation::has_test))?;
        caller.check_txn(txn)?;
        let is_strong = txn.keys().any(Key::is_strong);
        // A site forwards a transaction only if all of its keys are strong.
        if (is_strong && self.is_site()) || (!is_strong && caller.site().is_some()) {
            return Err(WriteError::StrongKey.into());
        }
        Ok(())
    }

    /// Like [`Self::reserve_strong`], for both branches.
    pub(super) async fn reserve_for_txn(
        &self,
        caller: &Caller,
        txn: &Txn,
    ) -> Result<Vec<Permit>, Error> {
        if caller.site().is_none() {
            return Ok(Vec::new());
        }
        if txn.uuid.is_some() {
            let results = txn.success.len().max(txn.failure.len());
            Box::pin(self.pace_uuid(caller, results, returns_values(txn))).await?;
        }
        let mut permits = Vec::new();
        // What one branch would free is no room for the other.
        for branch in [&txn.success, &txn.failure] {
            let mut writes = Vec::new();
            for operation in branch {
                if let Operation::Write(key, change) = operation {
                    writes.push((key, change));
                }
            }
            permits.extend(Box::pin(self.reserve_strong(caller, writes)).await?);
        }
        Ok(permits)
    }

    fn check_branch(&self, name: &str, operations: &[Operation]) -> Result<(), Error> {
        check_list_length(name, operations.len(), &self.config().limits)?;
        let mut written = BTreeMap::new();
        for (index, operation) in operations.iter().enumerate() {
            let Operation::Write(key, change) = operation else { continue };
            self.check_value_size(key, change)
                .map_err(|error| error.at(format!("{name}[{index}].put")))?;
            if let Some(earlier) = written.insert(key, index) {
                let twice = format!("`{name}[{earlier}]` writes the same key; write each key once");
                return Err(Error::bad(twice).at(format!("{name}[{index}]")));
            }
        }
        Ok(())
    }

    /// Reserves memory for the response, then runs the transaction.
    async fn run_txn(
        &self,
        store: &Store,
        caller: &Caller,
        txn: &Txn,
    ) -> Result<(TxnDone, Option<ResponsePermit>), Error> {
        let most = self.config().limits.body_bytes_max;
        let reads = returns_values(txn);
        let results_bytes = results_bytes_max(&txn.success).max(results_bytes_max(&txn.failure));
        let limits = if reads { 0..=most } else { most..=most };
        let needs = |limit| results_bytes + if reads { CONTENT_FACTOR * limit } else { 0 };
        let attempt = |content_bytes_max| async move {
            let txn = Txn { content_bytes_max, ..txn.clone() };
            match self.apply_txn(store, caller, txn, None).await {
                // Such an attempt has had no effect, so it is safe to repeat.
                Err(QuorumError::Rejected(WriteError::ContentTooLarge)) => Ok(None),
                done => Ok(Some(done?)),
            }
        };
        let done =
            self.memory.responses.read_within(caller.address, limits, needs, attempt).await?;
        Ok(done.ok_or(WriteError::ContentTooLarge)?)
    }

    async fn run_waiting(
        &self,
        store: &Store,
        caller: &Caller,
        txn: &Txn,
        wait: Wait,
    ) -> Result<TxnDone, Error> {
        let txn = Txn { content_bytes_max: WAITING_CONTENT_BYTES, ..txn.clone() };
        match self.apply_txn(store, caller, txn, Some(wait)).await {
            Err(QuorumError::Rejected(WriteError::ContentTooLarge)) => Err(Error::bad(
                "a transaction with `wait` can read, patch or compare at most 64 KiB; split it or \
                 omit `wait`",
            )),
            done => Ok(done?),
        }
    }

    /// Hands a transaction to the writer or, if it names strong keys, to the quorum.
    pub(super) async fn apply_txn(
        &self,
        store: &Store,
        caller: &Caller,
        txn: Txn,
        wait: Option<Wait>,
    ) -> Result<TxnDone, QuorumError> {
        if !txn.keys().any(Key::is_strong) {
            return Ok(store.txn_within(txn, wait).await?);
        }
        // Boxed to keep the future of an ordinary transaction small.
        let done = Box::pin(strong::txn(self, &txn, caller.author.clone(), wait)).await;
        done.map_err(|error| redact_keys(error, caller))
    }
}

/// Fails with `too_many_operations` if the list `name` of a transaction or patch is too long.
pub(crate) fn check_list_length(
    name: &str,
    entries: usize,
    limits: &LimitsConfig,
) -> Result<(), Error> {
    let max = limits.txn_operations_max;
    if entries <= max {
        return Ok(());
    }
    let detail =
        format!("`{name}` has more than {max} entries (limits.txn_operations_max); split it");
    Err(Error::new(Code::TooManyOperations, detail))
}

fn outcome(
    store: &Store,
    txn: &Txn,
    done: TxnDone,
    permit: Option<ResponsePermit>,
) -> Reserved<CommittedTxn> {
    let operations = if done.failed.is_empty() { &txn.success } else { &txn.failure };
    let mut results = Vec::new();
    let mut text_bytes = WRITTEN_BYTES_MAX;
    for (operation, result) in operations.iter().zip(done.results) {
        text_bytes += operation.key().as_str().len();
        text_bytes += match result {
            OperationResult::Put(..) | OperationResult::Deleted(_) => WRITTEN_BYTES_MAX,
            _ => memory::envelope_bytes(result.content_bytes()),
        };
        results.push((operation.key().clone(), result));
    }
    let writes = operations.iter().filter(|operation| matches!(operation, Operation::Write(..)));
    // The transaction is durable, so it must not fail now.
    let seen = Seen::of_records(store, writes.map(Operation::key));
    let seen = seen.unwrap_or_else(|_| Seen::so_far(store));
    Reserved::new(CommittedTxn { failed: done.failed, results, seen }, text_bytes, permit)
}

fn is_conditional(txn: &Txn) -> bool {
    !txn.compare.is_empty() || txn.success.iter().any(Operation::has_test)
}

fn returns_values(txn: &Txn) -> bool {
    let mut operations = txn.success.iter().chain(&txn.failure);
    operations.any(|it| matches!(it, Operation::Get(_) | Operation::Write(_, Change::Patch(_))))
}

/// Returns an upper bound on the size of the results, excluding values.
fn results_bytes_max(operations: &[Operation]) -> usize {
    let one = |operation: &Operation| match operation {
        Operation::Get(key) => REVISION_BYTES_MAX + KEY_TEXT_FACTOR * key.as_str().len(),
        Operation::Write(key, _) => WRITTEN_BYTES_MAX + KEY_TEXT_FACTOR * key.as_str().len(),
    };
    operations.iter().map(one).sum()
}
