//! Batches: many reads or writes of local keys, which share a request only for speed.
//!
//! Each operation succeeds or fails by itself. Strong keys are left out, because a client retries
//! their writes on any node, but those of local keys only on the same one.

use std::collections::HashSet;
use std::sync::Arc;

use super::Ops;
use super::shared::access::{Caller, Right};
use super::shared::commit::{LocalWrites, WriteOptions};
use super::shared::error::{Error, Extra};
use super::shared::memory::{
    self, CONTENT_FACTOR, KEY_TEXT_FACTOR, REVISION_BYTES_MAX, Reserved, ResponsePermit,
};
use super::shared::seen::Seen;
use kvs_client::api::code::Code;
use kvs_core::model::{Key, Receipt};
use kvs_store::{Change, Entry, Store, Write, WriteError};

/// The usual size of a result's text, without a value.
const RESULT_BYTES: usize = 256;

const VALUES_TOO_LARGE: Error = Error::fixed(
    Code::BodyTooLarge,
    "the values of this batch exceed limits.body_bytes_max; read this key in another request",
);

/// An operation that is malformed keeps its place, as an error.
pub(crate) enum Batch {
    Reads(Vec<Result<Key, Error>>),
    Writes(Vec<Result<Write, Error>>),
}

/// An operation that has succeeded.
pub(crate) enum KeyDone {
    Got { key: Key, entry: Entry, is_unsent: bool },
    Written { key: Key, receipt: Receipt, is_delete: bool },
}

type Results = Vec<Result<KeyDone, Error>>;

pub(crate) struct BatchDone {
    pub(crate) results: Reserved<Results>,
    /// Names the writes, if it is a batch of writes.
    pub(crate) seen: Option<Seen>,
    /// The first denial or internal error, for the logs.
    pub(crate) logged: Option<Error>,
}

impl Ops {
    /// Runs a batch, and returns once its writes are durable.
    ///
    /// # Errors
    /// Fails as a whole if the node can serve none of it, or if a commit's outcome is unknown. The
    /// client then retries or fails over, as it would for one key.
    pub(crate) async fn batch(
        self: &Arc<Self>,
        caller: &Caller,
        batch: Batch,
        options: WriteOptions,
    ) -> Result<BatchDone, Error> {
        self.check_serving()?;
        match batch {
            Batch::Reads(keys) => self.read_all(caller, keys).await,
            Batch::Writes(writes) => self.write_all(caller, writes, options).await,
        }
    }

    async fn read_all(
        self: &Arc<Self>,
        caller: &Caller,
        keys: Vec<Result<Key, Error>>,
    ) -> Result<BatchDone, Error> {
        let fixed_bytes: usize = keys.iter().map(|it| result_bytes_max(it.as_ref().ok())).sum();
        let check = |key: Key| {
            caller.check(&key, Right::READ)?;
            check_local(&key).map(|()| key)
        };
        let keys: Arc<[_]> = keys.into_iter().map(|key| key.and_then(check)).collect();
        let most = self.config().limits.body_bytes_max;
        let attempt = |limit| {
            let (ops, keys) = (Arc::clone(self), Arc::clone(&keys));
            let read = move |_: &Store| Ok(ops.read_within(&keys, limit, limit == most));
            self.store().blocking(read)
        };
        let needs = |limit| fixed_bytes + CONTENT_FACTOR * limit;
        let read = self.memory.responses.read_within(caller.address, 0..=most, needs, attempt);
        let (results, permit) = read.await?.ok_or(VALUES_TOO_LARGE)?;
        // The layers take every POST for a write, whose outcome must be reported.
        self.recheck(caller)?;
        let logged = first_to_log(&results);
        Ok(BatchDone { results: reserved(results, permit), seen: None, logged })
    }

    /// Returns `None` if the values exceed `bytes_left`, unless this `is_last_attempt`. May block.
    fn read_within(
        &self,
        keys: &[Result<Key, Error>],
        mut bytes_left: usize,
        is_last_attempt: bool,
    ) -> Option<Results> {
        let mut read = |key: &Key| {
            let mut found = self.store().peek_now(key)?;
            let fits = |entry: &Entry| memory::value_bytes(&entry.header) <= bytes_left;
            if found.as_ref().is_some_and(|entry| entry.body.is_none() && fits(entry)) {
                found = self.store().get_now(key)?;
            }
            let entry = found.ok_or_else(|| Error::key_not_found(key))?;
            let bytes = memory::value_bytes(&entry.header);
            bytes_left = bytes_left.checked_sub(bytes).ok_or(VALUES_TOO_LARGE)?;
            let is_unsent = self.is_unsent(entry.header.dot);
            Ok(KeyDone::Got { key: key.clone(), entry, is_unsent })
        };
        let results = keys.iter().map(|key| key.as_ref().map_err(Error::clone).and_then(&mut read));
        let needs_more = |result: &Result<KeyDone, Error>| {
            !is_last_attempt && result.as_ref().is_err_and(|it| it.code == Code::BodyTooLarge)
        };
        results.map(|result| (!needs_more(&result)).then_some(result)).collect()
    }

    async fn write_all(
        self: &Arc<Self>,
        caller: &Caller,
        writes: Vec<Result<Write, Error>>,
        mut options: WriteOptions,
    ) -> Result<BatchDone, Error> {
        let bytes = writes.iter().map(|it| result_bytes_max(it.as_ref().ok().map(|it| &it.key)));
        let permit = self.memory.responses.permit(caller.address, bytes.sum()).await?;
        let (mut valid, mut keys) = (Vec::new(), HashSet::with_capacity(writes.len()));
        let mut accept = |write: Write| {
            self.check_write(caller, &write, &mut options)?;
            LocalWrites::check_one(caller, &write)?;
            check_local(&write.key)?;
            if !keys.insert(write.key.clone()) {
                return Err(Error::bad(
                    "an earlier operation writes this key; write each key once",
                ));
            }
            let accepted = (write.key.clone(), matches!(write.change, Change::Delete));
            valid.push(write);
            Ok(accepted)
        };
        let accepted: Vec<_> = writes.into_iter().map(|it| it.and_then(&mut accept)).collect();

        let is_retry = options.is_retry;
        let mut outcomes = self.commit(caller, LocalWrites(valid), options).await?.into_iter();
        let (mut results, mut dots) = (Vec::with_capacity(accepted.len()), Vec::new());
        for operation in accepted {
            results.push(match operation.map(|it| (it, outcomes.next())) {
                Ok(((key, is_delete), Some(Ok(receipt)))) => {
                    dots.push(receipt.dot);
                    Ok(KeyDone::Written { key, receipt, is_delete })
                }
                Ok((_, Some(Err(error @ WriteError::OutcomeUnknown(_))))) => {
                    return Err(error.into());
                }
                Ok(((key, _), Some(Err(error)))) => {
                    Err(Error::of_write(error, &key, !caller.may_read(&key)))
                }
                Ok((_, None)) => unreachable!("each write has an outcome"),
                Err(error) => Err(error),
            });
        }
        if dots.is_empty() {
            // There is no outcome to report, only what the refusals show.
            self.recheck(caller)?;
            if let Some(error) = errors(&results).find(|it| it.code.info().status == 503) {
                return Err(error.clone());
            }
        }
        let logged = first_to_log(&results);
        if is_retry {
            results.iter_mut().filter_map(|it| it.as_mut().err()).for_each(keep_doubt);
        }
        Ok(BatchDone { results: reserved(results, permit), seen: Some(Seen::of_all(dots)), logged })
    }
}

fn check_local(key: &Key) -> Result<(), Error> {
    if key.is_strong() {
        let detail = "keys under `strong/` cannot be part of a batch; send a request for each key, \
                      or a transaction for one group";
        return Err(Error::fixed(Code::StrongPrefix, detail));
    }
    Ok(())
}

/// The failure of a retry does not prove that the first attempt has failed, unless the operation
/// could never have run. A missing key is what a delete wants, whoever has deleted it.
fn keep_doubt(error: &mut Error) {
    if error.code != Code::KeyNotFound && !matches!(error.code.info().status, 400 | 413) {
        let (code, why) = (error.code.info().name, &error.detail);
        let detail = format!("an earlier attempt may have written this key ({code}: {why})");
        *error = Error::new(Code::OutcomeUnknown, detail);
    }
}

fn errors(results: &Results) -> impl Iterator<Item = &Error> {
    results.iter().filter_map(|result| result.as_ref().err())
}

fn first_to_log(results: &Results) -> Option<Error> {
    errors(results).find(|it| it.code.is_denial() || matches!(it.extra, Extra::Cause(_))).cloned()
}

/// The most memory for an operation under way, or for its result and that result's text, without a
/// value.
fn result_bytes_max(key: Option<&Key>) -> usize {
    2 * (REVISION_BYTES_MAX + KEY_TEXT_FACTOR * key.map_or(0, |key| key.as_str().len()))
}

fn reserved(results: Results, permit: Option<ResponsePermit>) -> Reserved<Results> {
    let bytes = results.iter().map(|result| match result {
        Ok(KeyDone::Got { entry, .. }) => memory::envelope_bytes(entry.content_bytes()),
        _ => RESULT_BYTES,
    });
    let text_bytes = bytes.sum();
    Reserved::new(results, text_bytes, permit)
}
