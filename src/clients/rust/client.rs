//! The calls of a [`Client`].

use std::collections::BTreeMap;
use std::fmt;
use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use reqwest::Method;
use reqwest::header::{CONTENT_TYPE, IF_MATCH, IF_NONE_MATCH};
use serde_json::{Value as Json, json};
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use crate::api::code::Code;
use crate::api::log::Completeness;
use crate::api::{Copies, Envelope, Erased, History, ScanPage, Written};
use crate::batch;
use crate::complete::complete;
use crate::consumer::Consumer;
use crate::error::{Error, Result};
use crate::lock::Lock;
use crate::log_reader::{ConsumeOptions, LogReader};
use crate::mirror::Mirror;
use crate::mutexes::KeyMutexes;
use crate::nodes::Nodes;
use crate::options::Options;
use crate::request::{Kind, Request};
use crate::time::timestamp;
use crate::transport::{KVS_SEEN, key_path, prefix_path, query_value};
use crate::txn::{Operation, OperationResult, Outcome, Txn};
use crate::value::{Current, Entry, Expected, Fields, Revision, Swap, Value, Version, parse_key};
use crate::watch::{Purpose, Watch};
use kvs_core::model::{ContentType, Key, Prefix, duration};

const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// The most keys that a node lists at once.
const PAGE_KEYS_MAX: usize = 1000;

/// Uses the first working node in its list. Clones share their connections.
///
/// Keep counters, locks and unique names that several processes share under `strong/`. Other keys
/// are *local*: each node decides their swaps alone, so two nodes can both accept a swap of the
/// same version.
///
/// # Common errors
/// A call retries temporary failures for [`Options::retry_for`], and then returns the last error,
/// such as [`Error::Unreachable`]. Any call can also fail with:
///
/// - [`Error::Invalid`] if a key or prefix is malformed.
/// - [`Error::Rejected`] if a node refuses the request, for example with [`Code::Forbidden`]. Use
///   [`Error::code`] to get the reason.
///
/// A write may have taken effect if it fails with [`Error::OutcomeUnknown`], or if you drop its
/// future. After any other error, the write has had no effect.
#[derive(Clone)]
pub struct Client {
    pub(crate) nodes: Arc<Nodes>,
    mutexes: Arc<KeyMutexes>,
}

/// The options of [`Client::list_with`].
#[derive(Clone, Copy, Debug, Default)]
pub struct ListOptions<'a> {
    /// Returns only so many keys.
    pub limit: Option<usize>,
    /// Reads strong keys from the node's own copy, which needs no majority but may be stale.
    pub local: bool,
    /// Insists on asking the voters, even with `local`. The prefix must be under `strong/`.
    pub quorum: bool,
    /// Returns only the keys after this one, such as the last key of an earlier call.
    pub after_key: Option<&'a str>,
    /// Returns the keys and values of that time, as in [`Client::get_at`].
    pub at: Option<SystemTime>,
}

impl Client {
    /// Creates a client, without connecting to a node yet.
    ///
    /// # Errors
    /// [`Error::Invalid`] if an option is invalid, or names a file that cannot be read.
    pub fn new(options: &Options) -> Result<Self> {
        Ok(Self { nodes: Arc::new(Nodes::new(options, None)?), mutexes: Arc::default() })
    }

    /// Creates a client with [`Options::from_env`].
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn from_env() -> Result<Self> {
        Self::new(&Options::from_env())
    }

    /// Returns the value of `key`, if it has one.
    ///
    /// # Errors
    /// A missing key is not an error, so only the [common errors](Self#common-errors).
    pub async fn get(&self, key: &str) -> Result<Option<Value>> {
        Ok(self.read(key).await?.map(|entry| entry.value))
    }

    /// Returns the value that `key` had at an earlier time. Strong keys have no past.
    ///
    /// # Errors
    /// [`Code::PastUnknown`] if the node cannot tell that value, and the
    /// [common errors](Self#common-errors).
    pub async fn get_at(&self, key: &str, at: SystemTime) -> Result<Option<Value>> {
        Ok(self.read_with(key, &at_query(at), None).await?.map(|entry| entry.value))
    }

    /// Returns the value of `key` with its version and its expiry, if it has a value.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn read(&self, key: &str) -> Result<Option<Entry>> {
        self.read_with(key, "", None).await
    }

    /// Stores a value, which expires after `ttl` if that is given. Returns the new version, or
    /// `None` if the write succeeded but its first response was lost.
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] if the write may have taken effect, and the
    /// [common errors](Self#common-errors). A value above the node's limit gets
    /// [`Code::ValueTooLarge`].
    pub async fn put(
        &self,
        key: &str,
        value: impl Into<Value>,
        ttl: Option<Duration>,
    ) -> Result<Option<Version>> {
        let (key, value) = (parse_key(key)?, value.into());
        let query = ttl.map(|ttl| format!("?ttl={}", duration::format(ttl)));
        let path = key_path("kv", &key) + &query.unwrap_or_default();
        let request = Request::new(Method::PUT, path, Kind::Write, key.is_strong());
        self.write(&key, request.header(CONTENT_TYPE, value.content_type).body(value.bytes)).await
    }

    /// Deletes `key` if it exists.
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] if the write may have taken effect, and the
    /// [common errors](Self#common-errors). A missing key is not an error.
    pub async fn delete(&self, key: &str) -> Result<()> {
        let key = parse_key(key)?;
        let request = self.request(Method::DELETE, key_path("kv", &key), Kind::Write, &key);
        none_if_not_found(self.write(&key, request).await).map(drop)
    }

    /// Deletes the keys under `prefix`. Returns how many there were, without those of an attempt
    /// whose response was lost. This is not atomic: after an error, some keys may be deleted.
    ///
    /// # Errors
    /// [`Code::BadRequest`] if the prefix is empty, and [`Code::StrongPrefix`] if it is under
    /// `strong/`. Otherwise as [`Self::delete`].
    pub async fn delete_prefix(&self, prefix: &str) -> Result<u64> {
        let prefix = parse_prefix(prefix)?;
        let request =
            Request::new(Method::DELETE, prefix_path("scan", &prefix), Kind::Write, false);
        let request = request.needs_uuid(false).after(self.nodes.seen.under(&prefix));
        let reply = self.nodes.send::<Erased>(request).await?;
        if let Ok(name) = Key::parse(prefix.as_str()) {
            self.nodes.seen.remember(&name, reply.seen.as_deref(), reply.node);
        }
        Ok(reply.body?.deleted)
    }

    /// Deletes `key` if it is as `expected`. Returns [`Swap::Won`], or [`Swap::Lost`] with the
    /// key's current state.
    ///
    /// # Errors
    /// As [`Self::cas`].
    pub async fn delete_if(&self, key: &str, expected: impl Into<Expected>) -> Result<Swap> {
        let deleted = self.swap(key, "", &expected.into(), [("delete", true.into())].into()).await;
        self.swap_outcome(key, none_if_not_found(deleted).map(Option::flatten)).await
    }

    /// Stores a value if `key` is as `expected`, for example at the [`Version`] that [`Self::read`]
    /// has returned. The value expires after `ttl`, or never if `ttl` is `None`. Returns
    /// [`Swap::Won`] with the new version, or [`Swap::Lost`] with the key's current state.
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] if the write may have taken effect, and the
    /// [common errors](Self#common-errors). A key that is not as `expected` is not an error.
    pub async fn cas(
        &self,
        key: &str,
        expected: impl Into<Expected>,
        value: impl Into<Value>,
        ttl: Option<Duration>,
    ) -> Result<Swap> {
        let change = value.into().fields(ttl.map(duration::format));
        self.swap_outcome(key, self.swap(key, "", &expected.into(), change).await).await
    }

    /// Replaces the value with `change(value)`, and returns the new value. `change` gets `None` if
    /// the key does not exist. If this creates the key, the key expires after `ttl`. An existing key
    /// keeps its expiry.
    ///
    /// The updates of one key by this client and its clones take turns. `change` runs again if
    /// another client writes first, but only one result is stored.
    ///
    /// # Errors
    /// Any error that `change` returns, in which case nothing is written. [`Error::UpdateTimeout`]
    /// if this client's earlier updates of `key` take too long. Otherwise as [`Self::cas`].
    pub async fn update(
        &self,
        key: &str,
        ttl: Option<Duration>,
        mut change: impl FnMut(Option<Value>) -> Result<Value>,
    ) -> Result<Value> {
        let (began, retry_for) = (Instant::now(), self.nodes.retry_for);
        let guard = timeout(retry_for.max(self.nodes.timeout), self.mutexes.lock(key)).await;
        let _guard = guard.map_err(|_| Error::UpdateTimeout(key.to_owned()))?;
        // The wait for the mutex counts towards the time of the first request.
        let mut time_left = Some(retry_for.saturating_sub(began.elapsed()));
        let mut backoff = BACKOFF_MIN;
        loop {
            let old = self.read_with(key, "", time_left.take()).await?;
            let (expected, ttl) = match &old {
                Some(old) => (old.version.into(), Some("keep".to_owned())),
                None => (Expected::Absent, ttl.map(duration::format)),
            };
            let value = change(old.map(|old| old.value))?;
            match self.swap(key, "&queue=true", &expected, value.fields(ttl)).await {
                Err(error) if error.is(Code::PreconditionFailed) => {}
                swapped => return swapped.map(|_| value),
            }
            // For a local key, the node has held back its answer until this client was next.
            if parse_key(key)?.is_strong() {
                let [.., random] = Uuid::now_v7().into_bytes();
                sleep(backoff * u32::from(random) / 256).await;
                backoff = BACKOFF_MAX.min(2 * backoff);
            }
        }
    }

    /// Adds `by` to a JSON integer, and returns the sum. An existing key keeps its expiry. A missing
    /// key counts from zero, and expires after `ttl`.
    ///
    /// # Errors
    /// As [`Self::patch`]. [`Error::OutcomeUnknown`] also if the increment has counted, but the sum
    /// was lost or does not fit in 64 bits.
    pub async fn increment(&self, key: &str, by: i64, ttl: Option<Duration>) -> Result<i64> {
        let sum =
            self.patch(key, json!([{ "op": "increment", "path": "", "by": by }]), ttl).await?;
        sum.and_then(|sum| sum.parse().ok()).ok_or_else(|| {
            let why = "the increment has counted, but the sum was lost or exceeds 64 bits";
            Error::OutcomeUnknown(Box::new(Error::invalid(why)))
        })
    }

    /// Edits a JSON value with an object of fields to set (`null` removes a field), or with an array
    /// of JSON Patch operations. An existing key keeps its expiry. A missing key starts as an empty
    /// object, and expires after `ttl`.
    ///
    /// Returns the new value, or `None` if it exceeds 64 KiB or the first response was lost.
    ///
    /// # Errors
    /// [`Code::NotJson`] if the stored value is not JSON, [`Code::PatchFailed`] if an operation
    /// cannot be applied, and [`Code::PreconditionFailed`] if a `test` operation fails. Otherwise
    /// as [`Self::put`].
    pub async fn patch(
        &self,
        key: &str,
        patch: Json,
        ttl: Option<Duration>,
    ) -> Result<Option<Value>> {
        let key = parse_key(key)?;
        let content_type = match patch {
            Json::Object(_) => "application/merge-patch+json",
            Json::Array(_) => "application/json-patch+json",
            _ => return Err(Error::invalid("a patch is a JSON object or array")),
        };
        // A node would apply a TTL to an existing key too, so only a creating request has one.
        let mut exists = true;
        loop {
            let query =
                ttl.filter(|_| !exists).map(|ttl| format!("?ttl={}", duration::format(ttl)));
            let route = key_path("kv", &key) + &query.unwrap_or_default();
            let mut request = self.request(Method::PATCH, route, Kind::Write, &key);
            request = request.header(CONTENT_TYPE, content_type).body(patch.to_string());
            if ttl.is_some() {
                request = request.header(if exists { IF_MATCH } else { IF_NONE_MATCH }, "*");
            }
            let error = match self.nodes.send::<Written<'_>>(request).await {
                Ok(reply) => {
                    self.nodes.seen.remember(&key, reply.seen.as_deref(), reply.node);
                    let data = reply.body.ok().and_then(|it| it.data);
                    return Ok(data.map(|it| Value::new(it.get().to_owned(), &ContentType::json())));
                }
                Err(error) => error,
            };
            let is_found = error.problem().and_then(|it| it.current.flatten()).is_some();
            let is_test = ttl.is_none() || exists == is_found;
            if !error.is(Code::PreconditionFailed) || is_test {
                return Err(error);
            }
            exists = !exists;
        }
    }

    /// Makes `key` expire `ttl` from now, or removes its expiry if `ttl` is `None`. This gives the
    /// key a new version. Returns whether the key exists.
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] if the write may have taken effect, and the
    /// [common errors](Self#common-errors).
    pub async fn touch(&self, key: &str, ttl: Option<Duration>) -> Result<bool> {
        let key = parse_key(key)?;
        let ttl = ttl.map_or_else(|| "none".to_owned(), duration::format);
        let path = format!("{}?ttl={ttl}", key_path("touch", &key));
        let request = self.request(Method::POST, path, Kind::Write, &key);
        Ok(none_if_not_found(self.write(&key, request).await)?.is_some())
    }

    /// Returns the revisions of `key` that the node has kept, newest first.
    ///
    /// # Errors
    /// A key without revisions is not an error, so only the [common errors](Self#common-errors).
    pub async fn history(&self, key: &str) -> Result<Vec<Revision>> {
        let key = parse_key(key)?;
        let path = key_path("history", &key) + "?exact=true";
        let request = Request::new(Method::GET, path, Kind::Read, key.is_strong());
        match none_if_not_found(self.nodes.send::<History<'_>>(request).await)? {
            Some(reply) => Ok(reply.body?.revisions.into_iter().map(Revision::of).collect()),
            None => Ok(Vec::new()),
        }
    }

    /// Returns the keys under `prefix` and their values. The result is not a snapshot: keys can
    /// change while they are being listed. For a prefix under `strong/`, it asks the voters, and
    /// includes every write that was acknowledged before the call.
    ///
    /// # Errors
    /// Only the [common errors](Self#common-errors).
    pub async fn list(&self, prefix: &str) -> Result<BTreeMap<String, Value>> {
        let entries = self.list_with(prefix, ListOptions::default()).await?;
        Ok(entries.into_iter().map(|(key, entry)| (key, entry.value)).collect())
    }

    /// Like [`Self::list`], but also returns each key's version and expiry.
    ///
    /// # Errors
    /// [`Code::BadRequest`] if `options.quorum` is set for a prefix outside `strong/`,
    /// [`Code::PastUnknown`] if the node cannot tell every key's value at `options.at`, and the
    /// [common errors](Self#common-errors).
    pub async fn list_with(
        &self,
        prefix: &str,
        options: ListOptions<'_>,
    ) -> Result<BTreeMap<String, Entry>> {
        let (prefix, limit) = (parse_prefix(prefix)?, options.limit.unwrap_or(usize::MAX));
        let asks_voters = options.quorum || (prefix.is_strong() && !options.local);
        let consistency = match options.at {
            _ if asks_voters => "&consistency=quorum",
            Some(_) => "",
            None => "&consistency=local",
        };
        let path = prefix_path("scan", &prefix) + "?values=true&exact=true" + consistency;
        let path = path + &options.at.map_or_default(at_query);
        let first = options.after_key.map(|key| format!("&after_key={}", query_value(key)));
        let (mut entries, mut next) = (BTreeMap::new(), Some(first.unwrap_or_default()));
        let seen = self.nodes.seen.under(&prefix);
        while let Some(start) = next {
            let size = PAGE_KEYS_MAX.min(limit - entries.len());
            let path = format!("{path}&limit={size}{start}");
            let request = Request::new(Method::GET, path, Kind::Read, asks_voters);
            let page: ScanPage<'_> = self.nodes.send(request.after(seen.clone())).await?.body?;
            for item in page.items {
                entries.insert(item.key.to_string(), self.entry(item)?);
            }
            let after = page.next.filter(|_| entries.len() < limit);
            next = after.map(|after| format!("&after={}", query_value(&after)));
        }
        Ok(entries)
    }

    /// Runs a transaction, and returns whether its comparisons have passed and the result of each
    /// operation. The transaction never runs twice, even if the client retries the request.
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] if the write may have taken effect, and the
    /// [common errors](Self#common-errors). Strong keys that are not all in one group get
    /// [`Code::StrongPrefix`]. A failed comparison is not an error.
    pub async fn txn(&self, txn: &Txn) -> Result<Outcome> {
        txn.run(&self.nodes).await
    }

    /// Sends many gets, or many puts and deletes, of local keys in one request, and returns a result
    /// for each. This is not a transaction: each operation succeeds or fails by itself. A retry
    /// never writes twice.
    ///
    /// # Errors
    /// [`Code::TooManyOperations`] beyond the node's limit, which is 2,048 by default, and
    /// [`Code::BadRequest`] if the batch both reads and writes. Otherwise as [`Self::put`].
    pub async fn batch(&self, operations: &[Operation]) -> Result<Vec<Result<OperationResult>>> {
        batch::run(&self.nodes, operations).await
    }

    /// Appends an entry to the log under `prefix`. Returns the entry's id, which is its key, or `None`
    /// if the append succeeded but its first response was lost. A retry never appends twice.
    ///
    /// # Errors
    /// As [`Self::put`]. A prefix under `strong/` gets [`Code::StrongPrefix`].
    pub async fn append(&self, prefix: &str, value: impl Into<Value>) -> Result<Option<Key>> {
        let (path, value) = (prefix_path("log", &parse_prefix(prefix)?), value.into());
        let request = Request::new(Method::POST, path, Kind::Write, false);
        let request = request.header(CONTENT_TYPE, value.content_type).body(value.bytes);
        let reply = self.nodes.send::<Written<'_>>(request).await?;
        let Ok(Written { key, .. }) = reply.body else { return Ok(None) };
        self.nodes.seen.remember(&key, reply.seen.as_deref(), reply.node);
        Ok(Some(key))
    }

    /// Returns an endless consumer of the logs under `prefix`. The nodes must be members, not sites.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the prefix is malformed. Other errors come from [`Consumer::next`].
    pub fn consume(&self, prefix: &str) -> Result<Consumer> {
        self.consume_with(prefix, ConsumeOptions::default())
    }

    /// Like [`Self::consume`], but with options, such as stopping once the log is empty.
    ///
    /// # Errors
    /// As [`Self::consume`].
    pub fn consume_with(&self, prefix: &str, options: ConsumeOptions) -> Result<Consumer> {
        Ok(Consumer::new(LogReader::new(self.nodes.clone(), parse_prefix(prefix)?, options)))
    }

    /// Asks a member whether it has all that the sites wrote before `until`, or before now. Only the
    /// sites that may write under `prefix` count. Waits up to `wait` for the answer to be yes.
    ///
    /// # Errors
    /// Sites that are behind are not an error, so only the [common errors](Self#common-errors).
    pub async fn complete(
        &self,
        prefix: &str,
        until: Option<SystemTime>,
        wait: Duration,
    ) -> Result<Completeness> {
        complete(&self.nodes, &parse_prefix(prefix)?, until.map(timestamp), wait).await
    }

    /// Waits until `copies` nodes have this client's last write of `key` on disk, or a later write of
    /// the key, and returns how many do. After a transaction, name any key that it has written to
    /// wait for all of its writes. The client asks the node that accepted the write, once.
    ///
    /// # Errors
    /// [`Code::TooFewCopies`] after `wait`, and [`Code::BadRequest`] if the cluster has fewer nodes.
    /// [`Error::Invalid`] if the key is strong, or not among the last 10,000 that this client has
    /// written. Whatever the error, the write stands and keeps replicating.
    pub async fn wait_for_copies(&self, key: &str, copies: usize, wait: Duration) -> Result<usize> {
        let (node, token) = self.nodes.seen.last(&parse_key(key)?).ok_or_else(|| {
            Error::invalid(format!("{key} is not a local key that this client has written lately"))
        })?;
        let request =
            Request::get(&format!("/copies?min={copies}&wait={}", duration::format(wait)));
        let request =
            request.header(KVS_SEEN, token).timeout(wait.saturating_add(self.nodes.timeout));
        self.nodes.ask(node, &request).await.map(|Copies { copies }| copies)
    }

    /// Yields the current values of `prefix` and the keys under it, then `Ready`, and then
    /// each change. Current values that you have yet to read are kept in memory.
    ///
    /// # Errors
    /// Fails with one of the [common errors](Self#common-errors) if no node accepts the watch.
    /// Later errors come from [`Watch::next`].
    pub async fn watch(&self, prefix: &str) -> Result<Watch> {
        Watch::start(self.nodes.clone(), &parse_prefix(prefix)?, Purpose::Values).await
    }

    /// Like [`Self::watch`], but leaves out the current values and `Ready`. A `Reset` then says that
    /// changes may have been missed, and a `Put` has no value if that exceeds 64 KiB or is no longer
    /// stored.
    ///
    /// # Errors
    /// As [`Self::watch`].
    pub async fn watch_changes(&self, prefix: &str) -> Result<Watch> {
        Watch::start(self.nodes.clone(), &parse_prefix(prefix)?, Purpose::Changes).await
    }

    /// Returns a complete copy of `prefix` and the keys under it, which a task keeps current.
    ///
    /// # Errors
    /// Fails with one of the [common errors](Self#common-errors) if the first copy cannot be
    /// loaded. Later errors come from [`Mirror::changed`].
    pub async fn mirror(&self, prefix: &str) -> Result<Mirror> {
        Mirror::start(self.nodes.clone(), &parse_prefix(prefix)?).await
    }

    /// Waits for the lock `key`, which must be under `strong/`. If this process dies, the lock is
    /// free after `ttl`, which must be at least a second.
    ///
    /// Stop your work when [`Lock::lost`] completes, because another client may then take the lock.
    ///
    /// The wait continues through outages. Drop the future to cancel the wait. If a request that is
    /// already in flight still takes the lock, a task releases the lock again.
    ///
    /// # Errors
    /// [`Error::Invalid`] if `key` is not under `strong/` or `ttl` is too short, and
    /// [`Error::Rejected`] after a permanent error such as [`Code::Forbidden`].
    pub async fn lock(&self, key: &str, ttl: Duration) -> Result<Lock> {
        self.try_lock(key, ttl, Duration::MAX).await
    }

    /// Like [`Self::lock`], but fails with [`Error::LockTimeout`] after `timeout`. With a timeout
    /// of zero, the client tries to take the lock once, and fails like any other call if no
    /// majority of the voters is available.
    ///
    /// # Errors
    /// [`Error::LockTimeout`], or as [`Self::lock`].
    pub async fn try_lock(&self, key: &str, ttl: Duration, timeout: Duration) -> Result<Lock> {
        Lock::acquire(self.nodes.clone(), parse_key(key)?, ttl, timeout, pending())
            .await?
            .ok_or_else(|| Error::LockTimeout(key.to_owned()))
    }

    /// Like [`Self::lock`], but returns `None` if `cancel` completes first. Use this to stop
    /// waiting when the program exits. A request in flight may still take the lock, so this call
    /// waits up to two seconds for that request to finish and for the lock to be released.
    ///
    /// # Errors
    /// As [`Self::lock`].
    pub async fn lock_or_cancel(
        &self,
        key: &str,
        ttl: Duration,
        cancel: impl Future<Output = ()>,
    ) -> Result<Option<Lock>> {
        Lock::acquire(self.nodes.clone(), parse_key(key)?, ttl, Duration::MAX, cancel).await
    }

    /// Whether the node that serves this client's local keys is connected to another member (or to
    /// a hub, if the node is a site). This is false if no node answers.
    ///
    /// # Errors
    /// Fails if a node refuses the request, or its answer is not that of a kvs node.
    pub async fn is_connected(&self) -> Result<bool> {
        self.nodes.is_connected(self.nodes.starting_at(self.nodes.local())).await
    }

    /// Begins a request for which the node must have this client's last write of `key`.
    pub(crate) fn request(&self, method: Method, path: String, kind: Kind, key: &Key) -> Request {
        Request::new(method, path, kind, key.is_strong()).after(self.nodes.seen.of([key]))
    }

    async fn read_with(
        &self,
        key: &str,
        query: &str,
        retry_for: Option<Duration>,
    ) -> Result<Option<Entry>> {
        let key = parse_key(key)?;
        let path = key_path("kv", &key) + "?format=envelope&exact=true" + query;
        let request = Request { retry_for, ..self.request(Method::GET, path, Kind::Read, &key) };
        none_if_not_found(self.nodes.send(request).await)?
            .map(|reply| self.entry(reply.body?))
            .transpose()
    }

    async fn swap(
        &self,
        key: &str,
        query: &str,
        expected: &Expected,
        mut change: Fields,
    ) -> Result<Option<Version>> {
        let key = parse_key(key)?;
        change.insert("expected", expected.json());
        let path = format!("{}?exact=true{query}", key_path("cas", &key));
        let request = self.request(Method::POST, path, Kind::Write, &key);
        self.write(&key, request.json(&change)).await
    }

    async fn swap_outcome(&self, key: &str, swapped: Result<Option<Version>>) -> Result<Swap> {
        let error = match swapped {
            Ok(version) => return Ok(Swap::Won(version)),
            Err(error) => error,
        };
        let problem = error.problem().filter(|_| error.is(Code::PreconditionFailed));
        let current = match problem.ok_or(error)?.current.flatten() {
            // A large value is omitted. If the token may not read it, so is its size.
            Some(large) if large.omitted && large.size.is_some() => {
                let entry = self.read(key).await?;
                entry.map(|it| Current { value: Some(it.value), version: it.version })
            }
            found => found.map(Current::of),
        };
        Ok(Swap::Lost(current))
    }

    async fn write(&self, key: &Key, request: Request) -> Result<Option<Version>> {
        let reply = self.nodes.send::<Written<'_>>(request).await?;
        self.nodes.seen.remember(key, reply.seen.as_deref(), reply.node);
        Ok(reply.body.ok().map(|it| Version { uuid: it.uuid, timestamp: it.timestamp }))
    }

    fn entry(&self, envelope: Envelope<'_>) -> Result<Entry> {
        let missing = || self.nodes.endpoint(self.nodes.local()).bad_response("it has no value");
        Entry::of(envelope).ok_or_else(missing)
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Client").field(&self.nodes.endpoint(self.nodes.local()).url()).finish()
    }
}

fn at_query(at: SystemTime) -> String {
    format!("&at={}", query_value(&timestamp(at).rfc3339()))
}

pub(crate) fn parse_prefix(text: &str) -> Result<Prefix> {
    Prefix::parse(text).map_err(Error::invalid)
}

fn none_if_not_found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is(Code::KeyNotFound) => Ok(None),
        result => result.map(Some),
    }
}
