//! Runs transactions, and finds the memory for what they read.

use std::sync::Arc;

use super::{Commit, Context, check_not_head, strong};
use crate::ops::shared::memory::{
    self, CONTENT_FACTOR, KEY_TEXT_FACTOR, REVISION_BYTES_MAX, Reserved, ResponsePermit,
};
use crate::ops::shared::strong::redact_keys;
use crate::ops::{Caller, Error, Ops, Seen};
use kvs_client::api::code::Code;
use kvs_cluster::quorum::QuorumError;
use kvs_core::model::{Dot, Key};
use kvs_store::{
    Change, Operation, OperationResult, StorageError, Store, Txn, TxnDone, Wait, WriteError,
};

/// The read limit with `wait`. It is low because the memory stays reserved while waiting.
pub(in crate::ops) const WAITING_CONTENT_BYTES: usize = 64 << 10;
/// The maximum size of a write's result without its key.
const WRITTEN_BYTES_MAX: usize = 256;

impl Commit<Result<TxnDone, QuorumError>> for Txn {
    fn check(&self, caller: &Caller) -> Result<(), Error> {
        caller.check_txn(self)?;
        changes(self).try_for_each(|(key, change)| check_not_head(key, change))
    }

    fn apply(self, on: Context<'_>) -> impl Future<Output = Result<TxnDone, QuorumError>> + use<> {
        let runner = Runner::new(&on);
        let wait = on.wait;
        async move { runner.run(self, wait).await }
    }

    fn is_cancelled(result: &Result<TxnDone, QuorumError>) -> bool {
        matches!(result, Err(QuorumError::Rejected(WriteError::ShuttingDown)))
    }
}

/// A transaction whose results go into a response. Its `content_bytes_max` is ignored. The
/// token names the client's earlier writes.
pub(in crate::ops) struct AnsweredTxn(pub(in crate::ops) Txn, pub(in crate::ops) Seen);

pub(crate) struct CommittedTxn {
    /// The indexes of the compares that failed. If there are none, `success` ran.
    pub(crate) failed: Vec<u32>,
    /// The key and result of each operation that ran.
    pub(crate) results: Vec<(Key, OperationResult)>,
    pub(crate) seen: Seen,
}

pub(in crate::ops) fn returns_values(txn: &Txn) -> bool {
    let mut operations = txn.success.iter().chain(&txn.failure);
    operations.any(|it| matches!(it, Operation::Get(_) | Operation::Write(_, Change::Patch(_))))
}

type Answer = Result<Reserved<CommittedTxn>, Error>;

impl Commit<Answer> for AnsweredTxn {
    fn check(&self, caller: &Caller) -> Result<(), Error> {
        caller.check_txn(&self.0)?;
        // A put in `POST /txn` is how `kvs apply` writes a head.
        changes(&self.0)
            .filter(|(_, change)| !matches!(change, Change::Put { .. }))
            .try_for_each(|(key, change)| check_not_head(key, change))
    }

    fn apply(self, on: Context<'_>) -> impl Future<Output = Answer> + use<> {
        let runner = Runner::new(&on);
        let (Self(txn, earlier), wait) = (self, on.wait);
        async move {
            let (done, permit) = match wait {
                Some(wait) => (runner.run_once_compares_hold(&txn, wait).await?, None),
                None => runner.run_reserved(&txn).await?,
            };
            if !executed_branch(&txn, &done).iter().any(|it| it.change().is_some()) {
                // There is no outcome to report, only what it has read.
                runner.ops.recheck(&runner.caller)?;
            }
            Ok(outcome(runner.ops.store(), &txn, done, earlier, permit).await)
        }
    }

    fn is_cancelled(result: &Answer) -> bool {
        result.as_ref().is_err_and(|error| error.code == Code::ShuttingDown)
    }
}

/// The writes of both branches.
fn changes(txn: &Txn) -> impl Iterator<Item = (&Key, &Change)> {
    txn.success.iter().chain(&txn.failure).filter_map(|operation| {
        if let Operation::Write(key, change) = operation { Some((key, change)) } else { None }
    })
}

/// A [`Context`] that can outlive its request.
struct Runner {
    ops: Arc<Ops>,
    caller: Caller,
    store: Store,
}

impl Runner {
    fn new(on: &Context<'_>) -> Self {
        Self { ops: Arc::clone(on.ops), caller: on.caller.clone(), store: on.store.clone() }
    }

    /// Reserves memory for the response, then runs the transaction.
    async fn run_reserved(&self, txn: &Txn) -> Result<(TxnDone, Option<ResponsePermit>), Error> {
        let most = self.ops.config().limits.body_bytes_max;
        let reads = returns_values(txn);
        let results_bytes = results_bytes_max(&txn.success).max(results_bytes_max(&txn.failure));
        let limits = if reads { 0..=most } else { most..=most };
        let needs = |limit| results_bytes + if reads { CONTENT_FACTOR * limit } else { 0 };
        let attempt = |content_bytes_max| async move {
            // It may have waited for the memory.
            self.ops.recheck(&self.caller)?;
            match self.run(Txn { content_bytes_max, ..txn.clone() }, None).await {
                // Such an attempt has had no effect, so it is safe to repeat.
                Err(QuorumError::Rejected(WriteError::ContentTooLarge)) => Ok(None),
                done => Ok(Some(done?)),
            }
        };
        let responses = &self.ops.memory.responses;
        let done = responses.read_within(self.caller.address, limits, needs, attempt).await?;
        Ok(done.ok_or(WriteError::ContentTooLarge)?)
    }

    async fn run_once_compares_hold(&self, txn: &Txn, wait: Wait) -> Result<TxnDone, Error> {
        let txn = Txn { content_bytes_max: WAITING_CONTENT_BYTES, ..txn.clone() };
        match self.run(txn, Some(wait)).await {
            Err(QuorumError::Rejected(WriteError::ContentTooLarge)) => Err(Error::bad(
                "a transaction with `wait` can read, patch or compare at most 64 KiB; split it or \
                 omit `wait`",
            )),
            done => Ok(done?),
        }
    }

    /// Hands a transaction to the writer or, if it names strong keys, to the quorum.
    async fn run(&self, txn: Txn, wait: Option<Wait>) -> Result<TxnDone, QuorumError> {
        if !txn.keys().any(Key::is_strong) {
            return Ok(self.store.txn_within(txn, wait).await?);
        }
        // Boxed to keep the future of an ordinary transaction small.
        let done = Box::pin(strong::txn(&self.ops, &txn, self.caller.author.clone(), wait)).await;
        done.map_err(|error| redact_keys(error, &self.caller))
    }
}

/// The operations that have run.
fn executed_branch<'a>(txn: &'a Txn, done: &TxnDone) -> &'a [Operation] {
    if done.failed.is_empty() { &txn.success } else { &txn.failure }
}

async fn outcome(
    store: &Store,
    txn: &Txn,
    done: TxnDone,
    earlier: Seen,
    permit: Option<ResponsePermit>,
) -> Reserved<CommittedTxn> {
    let operations = executed_branch(txn, &done);
    let mut results = Vec::new();
    let mut text_bytes = WRITTEN_BYTES_MAX;
    for (operation, result) in operations.iter().zip(done.results) {
        let key = match &result {
            OperationResult::Appended(key, _) => key.clone(),
            _ => operation.key().clone(),
        };
        text_bytes += key.as_str().len();
        text_bytes += match result {
            OperationResult::Put(..)
            | OperationResult::Deleted(_)
            | OperationResult::Appended(..) => WRITTEN_BYTES_MAX,
            _ => memory::envelope_bytes(result.content_bytes()),
        };
        results.push((key, result));
    }
    let writes: Vec<_> = (operations.iter().zip(&results))
        .filter(|(operation, _)| matches!(operation, Operation::Write(..)))
        .map(|(_, (key, result))| (key.clone(), matches!(result, OperationResult::Deleted(false))))
        .collect();
    // An entry may have been acknowledged by now, so its record would not tell.
    let appended = results.iter().filter_map(|(_, result)| match result {
        OperationResult::Appended(_, receipt) => Some(receipt.dot),
        _ => None,
    });
    let appended: Vec<_> = appended.collect();
    // The transaction is durable, so it must not fail now.
    let dots = store.read(move |store| dots_of(store, &writes, &earlier)).await;
    let seen = dots
        .map_or_else(|_| Seen::all_own_writes(store), |it| Seen::of_all([appended, it].concat()));
    Reserved::new(CommittedTxn { failed: done.failed, results, seen }, text_bytes, permit)
}

/// Names the current records of the written keys, so a retry can rebuild it even after a restart. Each
/// key comes with whether its write was a delete that found nothing. May block.
fn dots_of(
    store: &Store,
    writes: &[(Key, bool)],
    earlier: &Seen,
) -> Result<Vec<Dot>, StorageError> {
    // Such a delete has written nothing, and this node cannot count the copies of another node's
    // tombstone. But a client that has made the tombstone must go on seeing it.
    let own = Seen::all_own_writes(store);
    let mut dots = Vec::new();
    for (key, found_nothing) in writes {
        let is_named = |dot: &Dot| !found_nothing || earlier.contains(*dot) || own.contains(*dot);
        dots.extend(store.dot_of(key)?.filter(is_named));
    }
    Ok(dots)
}

/// Returns an upper bound on the size of the results, excluding values.
fn results_bytes_max(operations: &[Operation]) -> usize {
    let one = |operation: &Operation| match operation {
        Operation::Get(key) => REVISION_BYTES_MAX + KEY_TEXT_FACTOR * key.as_str().len(),
        Operation::Write(key, _) => WRITTEN_BYTES_MAX + KEY_TEXT_FACTOR * key.as_str().len(),
        Operation::Append(key, _) => 2 * WRITTEN_BYTES_MAX + KEY_TEXT_FACTOR * key.as_str().len(),
    };
    operations.iter().map(one).sum()
}
