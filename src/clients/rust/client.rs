//! The calls of a [`Client`].

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use reqwest::Method;
use serde::Serialize;
use serde_json::json;
use uuid::Uuid;

use crate::api::code::Code;
use crate::api::request::{OperationBody, TxnBody};
use crate::api::{Base64, Envelope, ScanPage, TxnOutcome, Written};
use crate::error::{Error, Result};
use crate::lock::Lock;
use crate::mirror::Mirror;
use crate::options::Options;
use crate::retry::{Nodes, Request, Retry};
use crate::transport::{key_path, prefix_path, query_value};
use crate::value::Value;
use kvs_core::model::{Key, Prefix, Timestamp, duration};

/// Identifies one write of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Version {
    /// Differs for each write of the key.
    pub uuid: Uuid,
    /// In microseconds since 1970.
    pub timestamp: Timestamp,
}

/// A value with its version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The value.
    pub value: Value,
    /// Pass this to [`Client::cas`].
    pub version: Version,
}

/// What a swap expects. A [`Version`], a [`Uuid`] and a [`Timestamp`] each convert to this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    /// The key has this uuid and this timestamp.
    Version(Version),
    /// The key has this uuid.
    Uuid(Uuid),
    /// The key has this timestamp.
    Timestamp(Timestamp),
    /// The key does not exist.
    Absent,
}

/// The result of [`Client::cas`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum Swap {
    /// The value is stored. This has its version, unless only a lost response had that.
    Won(Option<Version>),
    /// Nothing was written. This has the key's state, or `None` if it does not exist.
    Lost(Option<Current>),
}

/// What a lost swap has found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Current {
    /// `None` if the token may not read it.
    pub value: Option<Value>,
    /// Pass this to [`Client::cas`] to try again.
    pub version: Version,
}

/// Uses one node until that fails, and then the next. Clones share their connections.
///
/// It reads its own writes on any node, or fails with [`Code::NotSeenYet`]. A call keeps trying for
/// 20 seconds. A write that fails with [`Error::OutcomeUnknown`] may have taken effect.
#[derive(Clone)]
pub struct Client {
    nodes: Arc<Nodes>,
}

#[expect(clippy::missing_errors_doc, reason = "all calls can fail in the same ways")]
impl Client {
    /// Does not connect yet.
    pub fn new(options: &Options) -> Result<Self> {
        Ok(Self { nodes: Arc::new(Nodes::new(options)?) })
    }

    /// Creates a client with [`Options::from_env`].
    pub fn from_env() -> Result<Self> {
        Self::new(&Options::from_env())
    }

    /// Returns the value of `key`, if it has one.
    pub async fn get(&self, key: &str) -> Result<Option<Value>> {
        Ok(self.read(key).await?.map(|entry| entry.value))
    }

    /// Returns the value of `key` with its version, if it has one.
    pub async fn read(&self, key: &str) -> Result<Option<Entry>> {
        let key = parse_key(key)?;
        let path = key_path("kv", &key) + "?format=envelope&exact=true";
        let request = Request::new(Method::GET, path, Retry::Read);
        match self.nodes.send(request.after(self.nodes.seen.of([&key]))).await {
            Ok(reply) => self.entry(reply.body?).map(Some),
            Err(error) if error.is(Code::KeyNotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Stores a value, which expires after `ttl` if that is given.
    pub async fn put(
        &self,
        key: &str,
        value: impl Into<Value>,
        ttl: Option<Duration>,
    ) -> Result<()> {
        let (key, value) = (parse_key(key)?, value.into());
        let query = ttl.map(|ttl| format!("?ttl={}", duration::format(ttl)));
        let path = key_path("kv", &key) + &query.unwrap_or_default();
        let mut request = Request::new(Method::PUT, path, Retry::AnyNode.unless_strong(&key));
        request.body = Some((value.content_type, value.bytes));
        self.write(&key, request).await.map(drop)
    }

    /// Deletes `key` if it exists.
    pub async fn delete(&self, key: &str) -> Result<()> {
        let key = parse_key(key)?;
        let retry = Retry::AnyNode.unless_strong(&key);
        // A node that lacks our last write might find nothing to delete.
        let seen = self.nodes.seen.of([&key]);
        let request = Request::new(Method::DELETE, key_path("kv", &key), retry).after(seen);
        match self.write(&key, request).await {
            Err(error) if !error.is(Code::KeyNotFound) => Err(error),
            _ => Ok(()),
        }
    }

    /// Stores a value if `key` is as `expected`. Only a key under `strong/` is safe from swaps on
    /// other nodes.
    pub async fn cas(
        &self,
        key: &str,
        expected: impl Into<Expected>,
        value: impl Into<Value>,
        ttl: Option<Duration>,
    ) -> Result<Swap> {
        let ttl = ttl.map(duration::format);
        let error = match self.swap(key, "", expected.into(), &value.into(), ttl.as_deref()).await {
            Ok(version) => return Ok(Swap::Won(version)),
            Err(error) => error,
        };
        let problem = error.problem().filter(|_| error.is(Code::PreconditionFailed));
        let current = match problem.ok_or(error)?.current.flatten() {
            // A large value is omitted. If the token may not read it, so is its size.
            Some(large) if large.omitted && large.size.is_some() => {
                let entry = self.read(key).await?;
                entry.map(|Entry { value, version }| Current { value: Some(value), version })
            }
            found => found.map(|it| Current { version: version_of(&it), value: Value::of(it) }),
        };
        Ok(Swap::Lost(current))
    }

    /// Replaces the value with `change(value)`, keeps its expiry, and returns the new value.
    ///
    /// `change` runs again if another client writes first, but only one result is stored. Only a
    /// key under `strong/` is safe from updates on other nodes.
    pub async fn update(
        &self,
        key: &str,
        mut change: impl FnMut(Option<Value>) -> Result<Value>,
    ) -> Result<Value> {
        loop {
            let old = self.read(key).await?;
            let expected = old.as_ref().map_or(Expected::Absent, |old| old.version.into());
            let value = change(old.map(|old| old.value))?;
            match self.swap(key, "&queue=true", expected, &value, Some("keep")).await {
                Err(error) if error.is(Code::PreconditionFailed) => {}
                swapped => return swapped.map(|_| value),
            }
        }
    }

    /// Returns the keys under `prefix` and their values. It is not a snapshot.
    pub async fn list(&self, prefix: &str) -> Result<BTreeMap<String, Value>> {
        let prefix = Prefix::parse(prefix).map_err(Error::invalid)?;
        let path = prefix_path("scan", &prefix) + "?values=true&exact=true&limit=1000&after=";
        let (mut values, mut next) = (BTreeMap::new(), Some(String::new()));
        let seen = self.nodes.seen.under(&prefix);
        while let Some(after) = next {
            let request =
                Request::new(Method::GET, format!("{path}{}", query_value(&after)), Retry::Read);
            let page: ScanPage<'_> = self.nodes.send(request.after(seen.clone())).await?.body?;
            for item in page.items {
                values.insert(item.key.to_string(), self.entry(item)?.value);
            }
            next = page.next;
        }
        Ok(values)
    }

    /// Runs a transaction, which has the form that `kvs txn --help` describes. It never runs twice.
    pub async fn txn(&self, txn: &serde_json::Value) -> Result<TxnOutcome<'static>> {
        let text = txn.to_string();
        let txn: TxnBody<'_> = serde_json::from_str(&text).map_err(Error::invalid)?;
        let (success, failure) = (written_keys(&txn.success)?, written_keys(&txn.failure)?);
        let gets = txn.success.iter().chain(&txn.failure).filter_map(|it| it.get.as_ref());
        let read = txn.compare.iter().map(|it| &it.key).chain(gets.map(|it| &it.key));
        let read = read.map(|key| parse_key(key)).collect::<Result<Vec<_>>>()?;
        let seen = self.nodes.seen.of(read.iter().chain(&success).chain(&failure));
        let written = success.iter().chain(&failure).next();
        let retry = written.map_or(Retry::Read, |key| Retry::SameNode.unless_strong(key));
        let request = Request::post("/txn".to_owned(), text.clone(), retry).after(seen);
        let reply = self.nodes.send::<TxnOutcome<'_>>(request).await?;
        let outcome = reply.body.map_err(|stored| Error::OutcomeUnknown(Box::new(stored)))?;
        for key in if outcome.succeeded { &success } else { &failure } {
            self.nodes.seen.remember(key, reply.seen.as_deref());
        }
        // As with a swap, an earlier attempt may be why the comparisons have failed.
        if reply.was_in_doubt && retry == Retry::SameNode && !outcome.succeeded {
            let last = Error::invalid("the comparisons of a retry have failed");
            return Err(Error::OutcomeUnknown(Box::new(last)));
        }
        Ok(outcome)
    }

    /// Returns a complete copy of `prefix` and the keys under it, which a task keeps current.
    pub async fn mirror(&self, prefix: &str) -> Result<Mirror> {
        Mirror::start(self.nodes.clone(), &Prefix::parse(prefix).map_err(Error::invalid)?).await
    }

    /// Waits for the lock `key`, which must be under `strong/`. If this process dies, the lock is
    /// free after `ttl`, which must be at least a second.
    pub async fn lock(&self, key: &str, ttl: Duration) -> Result<Lock> {
        Lock::acquire(self.nodes.clone(), parse_key(key)?, ttl).await
    }

    async fn swap(
        &self,
        key: &str,
        query: &str,
        expected: Expected,
        value: &Value,
        ttl: Option<&str>,
    ) -> Result<Option<Version>> {
        let key = parse_key(key)?;
        let expected = match expected {
            Expected::Version(version) => json!(version),
            Expected::Uuid(uuid) => json!({ "uuid": uuid }),
            Expected::Timestamp(timestamp) => json!({ "timestamp": timestamp }),
            Expected::Absent => json!({ "absent": true }),
        };
        let mut body = BTreeMap::from([
            ("expected", expected),
            ("data_base64", json!(Base64(value.bytes.as_ref().into()))),
            ("content_type", json!(value.content_type)),
        ]);
        body.extend(ttl.map(|ttl| ("ttl", json!(ttl))));
        let path = format!("{}?exact=true{query}", key_path("cas", &key));
        let retry = Retry::SameNode.unless_strong(&key);
        let request = Request::post(path, json!(body).to_string(), retry);
        self.write(&key, request.after(self.nodes.seen.of([&key]))).await
    }

    async fn write(&self, key: &Key, request: Request) -> Result<Option<Version>> {
        let reply = self.nodes.send::<Written<'_>>(request).await?;
        self.nodes.seen.remember(key, reply.seen.as_deref());
        Ok(reply.body.ok().map(|it| Version { uuid: it.uuid, timestamp: it.timestamp }))
    }

    fn entry(&self, envelope: Envelope<'_>) -> Result<Entry> {
        let version = version_of(&envelope);
        let missing = || self.nodes.endpoint(self.nodes.current()).bad_response("it has no value");
        Ok(Entry { value: Value::of(envelope).ok_or_else(missing)?, version })
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Client").field(&self.nodes.endpoint(self.nodes.current()).url()).finish()
    }
}

impl From<Version> for Expected {
    fn from(version: Version) -> Self {
        Self::Version(version)
    }
}

impl From<Uuid> for Expected {
    fn from(uuid: Uuid) -> Self {
        Self::Uuid(uuid)
    }
}

impl From<Timestamp> for Expected {
    fn from(timestamp: Timestamp) -> Self {
        Self::Timestamp(timestamp)
    }
}

fn parse_key(text: &str) -> Result<Key> {
    Key::parse(text).map_err(Error::invalid)
}

fn version_of(envelope: &Envelope<'_>) -> Version {
    Version { uuid: envelope.uuid, timestamp: envelope.timestamp }
}

fn written_keys(operations: &[OperationBody<'_>]) -> Result<Vec<Key>> {
    let keys = operations.iter().filter_map(|OperationBody { put, patch, delete, .. }| {
        let changed = put.as_ref().map(|it| &it.key).or(patch.as_ref().map(|it| &it.key));
        changed.or(delete.as_ref().map(|it| &it.key))
    });
    keys.map(|key| parse_key(key)).collect()
}
