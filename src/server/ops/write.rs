//! Writing one key, and the checks that reject a write before it reaches [`Ops::commit`].

use std::sync::Arc;

use super::Ops;
use super::shared::access::{Caller, Right};
use super::shared::commit::{LocalWrite, StrongWrite, WriteOptions};
use super::shared::error::Error;
use super::shared::strong::{Consistency, redact_keys};
use super::shared::waiting::check_wait;
use kvs_cluster::quorum::QuorumError;
use kvs_core::model::{Condition, Key, Prefix, Receipt};
use kvs_core::proto::quorum::STRONG_VALUE_BYTES_MAX;
use kvs_store::{Change, Write};

/// What is known about a write before its body has been read.
#[derive(Clone, Copy)]
pub(crate) enum Intent<'a> {
    /// A put, delete or touch with these conditions.
    Write(&'a Key, &'a [Condition]),
    Patch(&'a Key, &'a [Condition]),
    /// A write whose condition is in the body.
    Swap(&'a Key),
    Txn,
    DeleteRange(&'a Prefix),
}

impl Ops {
    /// Fails if a write is certain to be rejected. Call this before reading its body, so that a
    /// client without the right cannot use the node's memory. The write itself checks again.
    pub(crate) fn admit(&self, caller: &Caller, intent: Intent<'_>) -> Result<(), Error> {
        if self.store().admission().is_shedding() && !self.in_flight.begin(caller).is_within_share {
            self.metrics().store_crowded.inc();
            return Err(Error::TOO_MANY_WRITES);
        }
        let is_conditional = match intent {
            Intent::Write(key, conditions) => {
                caller.check_change(key, conditions)?;
                !conditions.is_empty()
            }
            Intent::Patch(key, conditions) => {
                caller.check_change(key, conditions)?;
                caller.check(key, Right::READ)?;
                !conditions.is_empty()
            }
            Intent::Swap(key) => {
                caller.check(key, Right::SWAP)?;
                true
            }
            Intent::Txn => false,
            Intent::DeleteRange(prefix) => {
                caller.check_write_prefix(prefix)?;
                false
            }
        };
        caller.check_cas_enabled(is_conditional)?;
        let is_strong = match intent {
            Intent::Write(key, _) | Intent::Patch(key, _) | Intent::Swap(key) => key.is_strong(),
            Intent::DeleteRange(prefix) => prefix.is_strong(),
            // Its keys are in the body, so `check_txn` has to check again.
            Intent::Txn => true,
        };
        self.check_serving_by(is_strong.then_some(Consistency::Quorum))
    }

    /// Changes one key, and returns once that is durable: on this node or, for a strong key, on a
    /// majority of the voters.
    pub(crate) async fn write(
        self: &Arc<Self>,
        caller: &Caller,
        write: Write,
        mut options: WriteOptions,
    ) -> Result<Receipt, Error> {
        if write.key.is_strong() {
            // Boxed to keep the future of an ordinary write small.
            let written = Box::pin(self.write_strong(caller, write, options)).await;
            return written.map_err(|error| Error { by: Some(Consistency::Quorum), ..error });
        }
        self.check_write(caller, &write, &mut options)?;
        let key = write.key.clone();
        let is_hidden = !caller.may_read(&key);
        let written = self.commit(caller, LocalWrite { write, queue: options.queue }, options);
        written.await?.map_err(|error| Error::of_write(error, &key, is_hidden))
    }

    async fn write_strong(
        self: &Arc<Self>,
        caller: &Caller,
        write: Write,
        mut options: WriteOptions,
    ) -> Result<Receipt, Error> {
        self.check_write(caller, &write, &mut options)?;
        let key = write.key.clone();
        let is_hidden = !caller.may_read(&key);
        if write.uuid.is_some() {
            self.throttle_uuid_request(caller, 1, matches!(write.change, Change::Patch(_))).await?;
        }
        let _permit = self.reserve_strong(caller, vec![(&key, &write.change)]).await?;
        let written = self.commit(caller, StrongWrite(write), options);
        written.await?.map_err(|error| match redact_keys(error, caller) {
            QuorumError::Rejected(error) => Error::of_write(error, &key, is_hidden),
            error => error.into(),
        })
    }

    /// Checks the rights and limits, and removes `wait` if the write has nothing to wait for.
    pub(super) fn check_write(
        &self,
        caller: &Caller,
        write: &Write,
        options: &mut WriteOptions,
    ) -> Result<(), Error> {
        let key = &write.key;
        let has_test = if let Change::Patch(change) = &write.change {
            self.admit(caller, Intent::Patch(key, &write.conditions))?;
            change.patch.has_test()
        } else {
            self.admit(caller, Intent::Write(key, &write.conditions))?;
            false
        };
        caller.check_cas_enabled(has_test)?;
        self.check_value_size(key, &write.change)?;
        check_wait(options.wait)?;
        if !has_test && write.conditions.is_empty() {
            options.wait = None;
        }
        Ok(())
    }

    pub(super) fn check_value_size(&self, key: &Key, change: &Change) -> Result<(), Error> {
        let mut bytes_max = self.config().limits.value_bytes_max;
        if key.is_strong() {
            bytes_max = bytes_max.min(STRONG_VALUE_BYTES_MAX);
        }
        match change {
            Change::Put { body, .. } if body.len() > bytes_max => {
                Err(Error::value_too_large(bytes_max))
            }
            _ => Ok(()),
        }
    }
}
