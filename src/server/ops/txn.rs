//! Transactions: atomic compares, writes and reads on several keys.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::shared::access::Caller;
use super::shared::budget::Permit;
use super::shared::commit::{
    AnsweredTxn, CommittedTxn, WAITING_CONTENT_BYTES, WriteOptions, returns_values,
};
use super::shared::error::Error;
use super::shared::memory::Reserved;
use super::shared::seen::Seen;
use super::shared::waiting::check_wait;
use super::write::Intent;
use super::{Consistency, Ops};
use kvs_client::api::code::Code;
use kvs_core::model::Key;
use kvs_runtime::config::LimitsConfig;
use kvs_store::{Operation, Txn, WriteError};

impl Ops {
    /// Runs a transaction, and returns once it is durable. `txn.content_bytes_max` is ignored.
    pub(crate) async fn txn(
        self: &Arc<Self>,
        caller: &Caller,
        mut txn: Txn,
        earlier: Seen,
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
        self.commit(caller, AnsweredTxn(txn, earlier), options).await?
    }

    /// Checks the rights and limits of a transaction.
    pub(super) fn check_txn(&self, caller: &Caller, txn: &Txn) -> Result<(), Error> {
        self.admit(caller, Intent::Txn)?;
        check_list_length("compare", txn.compare.len(), &self.config().limits)?;
        self.check_branch("success", &txn.success)?;
        self.check_branch("failure", &txn.failure)?;
        caller.check_cas_enabled(
            is_conditional(txn) || txn.failure.iter().any(Operation::has_test),
        )?;
        caller.check_txn(txn)?;
        let is_strong = txn.keys().any(Key::is_strong);
        self.check_serving_by(is_strong.then_some(Consistency::Quorum))?;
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
            Box::pin(self.throttle_uuid_request(caller, results, returns_values(txn))).await?;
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
            if let Operation::Append(folder, change) = operation {
                self.check_value_size(folder, change)
                    .map_err(|error| error.at(format!("{name}[{index}].append")))?;
            }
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

fn is_conditional(txn: &Txn) -> bool {
    !txn.compare.is_empty() || txn.success.iter().any(Operation::has_test)
}
