//! Transactions.

use std::sync::Arc;
use std::time::Duration;

use reqwest::Method;
use serde_json::{Value as Json, json};

use crate::api::{TxnOutcome, TxnResult};
use crate::error::{Error, Result};
use crate::nodes::Nodes;
use crate::request::{Kind, Request};
use crate::value::{Current, Expected, Fields, Value, Version, parse_key};
use kvs_core::model::{Key, duration};

/// Comparisons, and the operations that run atomically depending on their result. The keys must all
/// be local, or all be in one group of strong keys.
///
/// ```
/// # use kvs_client::{Expected, Operation, Txn};
/// let claim = Txn::new()
///     .when("strong/@jobs/owner", Expected::Absent)
///     .then(Operation::put("strong/@jobs/owner", "alice", None))
///     .otherwise(Operation::get("strong/@jobs/owner"));
/// ```
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Txn {
    compare: Vec<(String, Expected)>,
    success: Vec<Operation>,
    failure: Vec<Operation>,
}

/// One step of a [`Txn`], which sees the effects of the earlier steps, or one part of a
/// [batch](crate::Client::batch).
#[derive(Clone, Debug)]
#[must_use]
pub struct Operation {
    name: &'static str,
    /// `None` for an append, whose key the node chooses.
    key: Option<String>,
    fields: Fields,
    expected: Option<Expected>,
}

/// The result of a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Outcome {
    /// Whether all comparisons have passed.
    pub succeeded: bool,
    /// The indexes of the comparisons that have failed.
    pub failed: Vec<u32>,
    /// One result for each operation that has run, in order.
    pub results: Vec<OperationResult>,
}

/// The result of an [`Operation`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OperationResult {
    /// The new version.
    Put(Version),
    /// The new version and, unless it exceeds 64 KiB, the new value.
    Patch(Current),
    /// The id of the new entry.
    Append(Key),
    /// Whether the key existed.
    Delete(bool),
    /// `None` if the key does not exist.
    Get(Option<Current>),
}

impl Txn {
    /// An empty transaction.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a comparison.
    pub fn when(mut self, key: &str, expected: impl Into<Expected>) -> Self {
        self.compare.push((key.to_owned(), expected.into()));
        self
    }

    /// Adds an operation that runs if all comparisons pass.
    pub fn then(mut self, operation: Operation) -> Self {
        self.success.push(operation);
        self
    }

    /// Adds an operation that runs if any comparison fails.
    pub fn otherwise(mut self, operation: Operation) -> Self {
        self.failure.push(operation);
        self
    }

    pub(crate) async fn run(&self, nodes: &Arc<Nodes>) -> Result<Outcome> {
        let keys = self.keys()?;
        let is_strong = keys.iter().any(Key::is_strong);
        let is_write = self.success.iter().chain(&self.failure).any(Operation::is_write);
        let kind = if is_write { Kind::Write } else { Kind::Read };
        let request = Request::new(Method::POST, "/txn?exact=true".to_owned(), kind, is_strong);
        let reply = nodes.send(request.json(&self.json()).after(nodes.seen.of(&keys))).await?;
        let TxnOutcome { succeeded, failed, results } =
            reply.body.map_err(|stored| Error::OutcomeUnknown(Box::new(stored)))?;
        let ran = if succeeded { &self.success } else { &self.failure };
        for key in ran.iter().filter(|it| it.is_write()).filter_map(|it| it.key.as_ref()) {
            nodes.seen.remember(&parse_key(key)?, reply.seen.as_deref(), reply.node);
        }
        for result in &results {
            if let TxnResult::Append { key, .. } = result {
                nodes.seen.remember(key, reply.seen.as_deref(), reply.node);
            }
        }
        // As with a swap, an earlier attempt may be why the comparisons have failed.
        if reply.was_in_doubt && !is_strong && !succeeded {
            let last = Error::invalid("the comparisons of a retry have failed");
            return Err(Error::OutcomeUnknown(Box::new(last)));
        }
        Ok(Outcome { succeeded, failed, results: results.into_iter().map(result_of).collect() })
    }

    fn keys(&self) -> Result<Vec<Key>> {
        let compared = self.compare.iter().map(|(key, _)| key);
        let others = self.success.iter().chain(&self.failure).filter_map(|it| it.key.as_ref());
        compared.chain(others).map(|key| parse_key(key)).collect()
    }

    fn json(&self) -> Json {
        let compare = self.compare.iter();
        let compare = compare.map(|(key, it)| json!({ "key": key, "expected": it.json() }));
        let list = |all: &[Operation]| -> Json { all.iter().map(Operation::json).collect() };
        json!({
            "compare": compare.collect::<Json>(),
            "success": list(&self.success),
            "failure": list(&self.failure),
        })
    }
}

impl Operation {
    fn new(name: &'static str, key: &str, mut fields: Fields) -> Self {
        fields.insert("key", key.into());
        Self { name, key: Some(key.to_owned()), fields, expected: None }
    }

    /// Reads a key.
    pub fn get(key: &str) -> Self {
        Self::new("get", key, Fields::new())
    }

    /// Stores a value, which expires after `ttl` if that is given.
    pub fn put(key: &str, value: impl Into<Value>, ttl: Option<Duration>) -> Self {
        Self::new("put", key, value.into().fields(ttl.map(duration::format)))
    }

    /// Stores a value, and leaves the key's expiry as it is.
    pub fn put_keeping_expiry(key: &str, value: impl Into<Value>) -> Self {
        Self::new("put", key, value.into().fields(Some("keep".to_owned())))
    }

    /// Edits a JSON value. An object is a merge patch (RFC 7396), and an array is a JSON patch
    /// (RFC 6902), which may also `increment`.
    pub fn patch(key: &str, patch: Json) -> Self {
        let form = if patch.is_array() { "patch" } else { "merge" };
        Self::new("patch", key, [(form, patch)].into())
    }

    /// Appends an entry to the log under `prefix`. A transaction can append to one log many times.
    pub fn append(prefix: &str, value: impl Into<Value>) -> Self {
        let mut fields = value.into().fields(None);
        fields.insert("prefix", prefix.into());
        Self { name: "append", key: None, fields, expected: None }
    }

    /// Deletes a key if it exists.
    pub fn delete(key: &str) -> Self {
        Self::new("delete", key, Fields::new())
    }

    /// Makes a write in a batch conditional, on anything but [`Expected::Json`]. A transaction
    /// refuses this: use [`Txn::when`] there.
    pub fn when(self, expected: impl Into<Expected>) -> Self {
        Self { expected: Some(expected.into()), ..self }
    }

    pub(crate) fn key(&self) -> Option<&str> {
        self.key.as_deref()
    }

    pub(crate) fn json(&self) -> Json {
        match &self.expected {
            Some(expected) => json!({ self.name: self.fields, "expected": expected.json() }),
            None => json!({ self.name: self.fields }),
        }
    }

    pub(crate) fn is_write(&self) -> bool {
        self.name != "get"
    }
}

fn result_of(result: TxnResult<'_>) -> OperationResult {
    match result {
        TxnResult::Put { uuid, timestamp, .. } => OperationResult::Put(Version { uuid, timestamp }),
        TxnResult::Patch { uuid, timestamp, data, .. } => {
            let value = data.and_then(|json| Value::json(&json).ok());
            OperationResult::Patch(Current { value, version: Version { uuid, timestamp } })
        }
        TxnResult::Append { key, .. } => OperationResult::Append(key),
        TxnResult::Delete { deleted, .. } => OperationResult::Delete(deleted),
        TxnResult::Get(found) => OperationResult::Get(found.map(|it| Current::of(*it))),
    }
}
