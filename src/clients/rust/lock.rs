//! A lock is a strong key with a TTL, which its holder keeps renewing.
//!
//! A request for the lock can still succeed after its caller has given up. So a task makes the
//! requests, waits for the result of the last request, and releases the lock if the caller no
//! longer wants it.
//!
//! A renewal or a release expects the key to name its holder, which takes the permissions `read` and
//! `write`. If the token lacks one of them, the holder expects its own latest version instead.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use reqwest::Method;
use serde_json::{Value as Json, json};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use uuid::{Builder, Uuid};

use crate::api::code::Code;
use crate::api::{Envelope, Written};
use crate::error::{Error, Result};
use crate::nodes::Nodes;
use crate::request::{Kind, Request};
use crate::retry::PAUSE;
use crate::transport::key_path;
use kvs_core::model::{Key, Timestamp, duration};

/// A shorter lease could not be renewed reliably.
const TTL_MIN: Duration = Duration::from_secs(1);
/// How long one request waits on the node.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// How long a caller that gives up still waits for the last request.
const GRACE: Duration = Duration::from_secs(2);

/// A held lock, which a background task renews. Dropping the lock releases it in the background.
/// Call [`Self::release`] before the program exits, or the lock may stay taken until it expires.
#[must_use]
pub struct Lock {
    lease: Arc<Lease>,
    token: Timestamp,
    /// Until when the lock counts as held. The sender is dropped if it is lost.
    held_until: watch::Receiver<Instant>,
    task: JoinHandle<()>,
    is_released: bool,
}

struct Lease {
    nodes: Arc<Nodes>,
    key: Key,
    ttl: Duration,
    /// The key's value while this client holds it.
    holder: String,
    versions: Mutex<OwnVersions>,
    /// Starts a renewal before it is due.
    renew_now: Notify,
    /// Why the current renewal has not succeeded.
    renewal_error: Mutex<Option<Error>>,
}

/// The versions of the key that this holder has written.
struct OwnVersions {
    /// Whether requests expect `latest`, because the token may not expect the holder's name.
    are_expected: bool,
    /// Until a write has succeeded, this matches no version.
    latest: Uuid,
    /// The uuids of the requests that may have replaced `latest`.
    unconfirmed: Vec<Uuid>,
}

impl OwnVersions {
    fn new() -> Self {
        Self { are_expected: false, latest: Uuid::now_v7(), unconfirmed: Vec::new() }
    }

    fn confirm(&mut self, uuid: Uuid) {
        self.latest = uuid;
        self.unconfirmed.clear();
    }

    /// Returns the uuid for a request. It has no date, so the voters accept it whatever this
    /// machine's clock shows. If they forget it, the request's condition makes a retry harmless.
    fn next(&mut self) -> Uuid {
        let uuid = Builder::from_random_bytes(Uuid::now_v7().into_bytes()).into_uuid();
        self.unconfirmed.push(uuid);
        uuid
    }
}

impl Lock {
    pub(crate) async fn acquire(
        nodes: Arc<Nodes>,
        key: Key,
        ttl: Duration,
        timeout: Duration,
        cancel: impl Future<Output = ()>,
    ) -> Result<Option<Self>> {
        if !key.is_strong() {
            let why = format!("only a lock under strong/ holds on all nodes; use strong/{key}");
            return Err(Error::Invalid(why));
        }
        let lease = Lease::new(nodes, key, ttl)?;
        let (caller, mut outcome) = oneshot::channel();
        let task = tokio::spawn(async move {
            let lock = lease.wait(timeout, || caller.is_closed()).await;
            if let Err(Ok(Some(unwanted))) = caller.send(lock) {
                let _ = unwanted.release().await;
            }
        });
        let limit = if timeout.is_zero() { Duration::MAX } else { timeout.saturating_add(GRACE) };
        tokio::select! {
            biased;
            lock = &mut outcome => return lock.unwrap_or(Ok(None)),
            () = sleep(limit) => return Ok(None),
            () = cancel => outcome.close(),
        }
        if let Ok(lock) = outcome.try_recv() {
            return lock;
        }
        let _ = tokio::time::timeout(GRACE, task).await;
        Ok(None)
    }

    /// Also accepts a local key. The process may exit as soon as this returns, so no request is left
    /// to a background task.
    pub(crate) async fn acquire_any(
        nodes: Arc<Nodes>,
        key: Key,
        ttl: Duration,
        timeout: Duration,
    ) -> Result<Option<Self>> {
        Lease::new(nodes, key, ttl)?.wait(timeout, || false).await
    }

    /// The fencing token, which is greater than that of any earlier holder.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.token.micros()
    }

    /// Whether the lock is still held. If the lock cannot be renewed, this turns false while a
    /// third of the lease is left, so that your work has time to stop.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.held_until.has_changed().is_ok() && Instant::now() < *self.held_until.borrow()
    }

    /// Waits until [`Self::is_held`] turns false.
    pub async fn lost(&self) {
        let mut held_until = self.held_until.clone();
        while held_until.changed().await.is_ok() {}
    }

    /// The earliest time at which the lease can expire, and another client can take the lock.
    #[must_use]
    pub fn expires_at(&self) -> Instant {
        *self.held_until.borrow() + self.lease.ttl / 3
    }

    /// Says why the lock was lost. Returns `None` if it is held, or if no attempt to renew it has
    /// ended in time.
    #[must_use]
    pub fn why_lost(&self) -> Option<Error> {
        self.lease.renewal_error.lock().clone().filter(|_| !self.is_held())
    }

    /// Starts a renewal at once. Call this after the machine has been suspended, because timers
    /// stand still during a suspend, but the lease does not.
    pub fn renew_now(&self) {
        self.lease.renew_now.notify_one();
    }

    /// Releases the lock. If no node answers, the lock expires after its TTL instead.
    ///
    /// # Errors
    /// [`Error::LockLost`] if the lock was lost before this call.
    pub async fn release(self) -> Result<()> {
        let (was_held, key) = (self.is_held(), self.lease.key.to_string());
        let was_gone = self.try_release().await.is_err_and(|it| it.is(Code::PreconditionFailed));
        if was_held && !was_gone { Ok(()) } else { Err(Error::LockLost(key)) }
    }

    /// Like [`Self::release`], but returns the outcome of the request that deletes the key.
    ///
    /// # Errors
    /// [`Code::PreconditionFailed`] if the key no longer names this holder. After any other error,
    /// the lock expires after its TTL.
    pub async fn try_release(mut self) -> Result<()> {
        self.task.abort();
        let released = self.lease.clone().release().await;
        self.is_released = true;
        released
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.task.abort();
        if let (false, Ok(runtime)) = (self.is_released, Handle::try_current()) {
            runtime.spawn(self.lease.clone().release());
        }
    }
}

impl Lease {
    fn new(nodes: Arc<Nodes>, key: Key, ttl: Duration) -> Result<Arc<Self>> {
        if ttl < TTL_MIN {
            return Err(Error::invalid("`ttl` must be at least 1 s, so that it can be renewed"));
        }
        let holder = Uuid::now_v7().to_string();
        let versions = Mutex::new(OwnVersions::new());
        let (renew_now, renewal_error) = (Notify::new(), Mutex::new(None));
        Ok(Arc::new(Self { nodes, key, ttl, holder, versions, renew_now, renewal_error }))
    }

    /// Returns `None` once the time is up or the caller is gone.
    async fn wait(
        self: Arc<Self>,
        timeout: Duration,
        is_abandoned: impl Fn() -> bool,
    ) -> Result<Option<Lock>> {
        let (began, is_interactive) = (Instant::now(), self.nodes.is_interactive());
        let (mut may_hold, mut is_taken) = (false, false);
        let mut noted = BTreeSet::new();
        let ended = loop {
            // The user should hear at once that the lock is taken.
            let most = if is_interactive && !is_taken { Duration::ZERO } else { WAIT_MAX };
            let (sent, wait) = (Instant::now(), timeout.saturating_sub(began.elapsed()).min(most));
            let attempt = async {
                may_hold = self.create(wait, timeout).await?;
                if may_hold { self.confirm_acquired().await } else { Ok(None) }
            };
            let (why, pause_until, outcome) = match attempt.await {
                // A node that is stopping ends a wait early.
                Ok(None) => ("held by another client".to_owned(), sent + wait.min(PAUSE), Ok(None)),
                Ok(lock) => return Ok(lock),
                Err(error) => {
                    may_hold |= error.is_in_doubt();
                    if timeout.is_zero() || !self.should_retry(&error) {
                        break Err(error);
                    }
                    tracing::warn!("still waiting for the lock {}: {error}", self.key);
                    (error.to_string(), Instant::now() + 5 * PAUSE, Err(error))
                }
            };
            is_taken = outcome.is_ok() && !may_hold;
            if let Some(note) = self.nodes.note
                && (is_taken || outcome.is_err())
                && noted.insert(why.clone())
            {
                note(&format!("waiting for the lock {}: {why}", self.key));
            }
            sleep_until(pause_until).await;
            if is_abandoned() || began.elapsed() >= timeout {
                break if is_interactive { outcome } else { Ok(None) };
            }
        };
        if may_hold {
            let _ = self.release().await;
        }
        ended
    }

    /// Whether to try again. Every request names the holder, so it is safe to repeat one in doubt.
    fn should_retry(&self, error: &Error) -> bool {
        match error {
            // At a terminal, this is more likely a wrong URL than an outage.
            Error::OutcomeUnknown(cause) if self.nodes.is_interactive() => {
                self.nodes.last_answered().is_some() || !matches!(**cause, Error::NotANode { .. })
            }
            _ => error.is_in_doubt() || self.nodes.is_transient(error),
        }
    }

    /// Returns whether the key now names this holder.
    async fn create(&self, wait: Duration, timeout: Duration) -> Result<bool> {
        let mut request = self.request(&json!({ "absent": true }), self.value());
        if wait.as_millis() > 0 {
            request.path = format!("{}?wait={}", request.path, duration::format(wait));
            // A frozen node must not use up the whole wait.
            let silence = self.nodes.timeout.min(self.timeout_per_node(timeout).max(WAIT_MAX));
            request.timeout = Some(silence.saturating_add(wait));
        }
        if self.nodes.is_interactive() {
            // The health check finds a frozen node. Only the caller's loop knows when to give up.
            request = request.timeout(self.nodes.timeout + wait).retry_for(Duration::ZERO);
        }
        let Err(error) = self.swap(request).await else { return Ok(true) };
        // An earlier attempt may have taken the lock.
        if error.is(Code::PreconditionFailed) {
            Ok(self.is_held_despite(&error))
        } else {
            Err(error)
        }
    }

    /// Whether a failed condition shows that this holder has written the key's current version.
    fn is_held_despite(&self, error: &Error) -> bool {
        let current = error.problem().and_then(|problem| problem.current.flatten());
        let Some(Envelope { uuid, text, .. }) = current else { return false };
        let mut own = self.versions.lock();
        if text.as_deref() == Some(&self.holder) || own.unconfirmed.contains(&uuid) {
            own.latest = uuid;
        }
        own.latest == uuid
    }

    /// It is unknown when a new lease began, so this begins it again.
    async fn confirm_acquired(self: &Arc<Self>) -> Result<Option<Lock>> {
        let began = Instant::now();
        match self.swap_own(self.value(), None).await {
            Ok(token) if began.elapsed() < self.ttl / 3 => {
                let (renewed, held_until) = watch::channel(began + self.ttl * 2 / 3);
                let task = tokio::spawn(self.clone().keep_alive(began, renewed));
                Ok(Some(Lock { lease: self.clone(), token, held_until, task, is_released: false }))
            }
            Err(error) if !error.is(Code::PreconditionFailed) => Err(error),
            _ => Ok(None),
        }
    }

    /// Renews the lease until that fails.
    async fn keep_alive(self: Arc<Self>, mut began: Instant, held_until: watch::Sender<Instant>) {
        loop {
            let _ = timeout_at(began + self.ttl / 3, self.renew_now.notified()).await;
            let (sent, end) = (Instant::now(), began + self.ttl * 2 / 3);
            // A process that was paused may get here late.
            if timeout_at(end, self.renew()).await != Ok(true) || Instant::now() >= end {
                return;
            }
            began = sent;
            held_until.send_replace(began + self.ttl * 2 / 3);
        }
    }

    /// Returns false after a permanent error.
    async fn renew(&self) -> bool {
        loop {
            let error = self.swap_own(self.value(), Some(self.ttl / 3)).await.err();
            self.renewal_error.lock().clone_from(&error);
            let Some(error) = error else { return true };
            let is_final = if self.nodes.is_interactive() {
                // Stopping a command is costly, and the lease holds whatever else a node says.
                error.is(Code::PreconditionFailed)
            } else {
                // A node in `read_only` mode may be back to normal in time.
                !self.should_retry(&error) && !error.is_temporary()
            };
            if is_final {
                return false;
            }
            sleep(PAUSE).await;
        }
    }

    async fn release(self: Arc<Self>) -> Result<()> {
        let limit = (self.ttl / 3).min(self.nodes.retry_for.max(self.nodes.timeout));
        self.swap_own(json!({ "delete": true }), Some(limit)).await.map(drop)
    }

    fn value(&self) -> Json {
        json!({ "text": self.holder, "ttl": duration::format(self.ttl) })
    }

    fn request(&self, expected: &Json, mut change: Json) -> Request {
        if let Json::Object(fields) = &mut change {
            fields.insert("expected".to_owned(), expected.clone());
        }
        let (path, is_strong) = (key_path("cas", &self.key), self.key.is_strong());
        let request = Request::new(Method::POST, path, Kind::Write, is_strong).json(&change);
        // Another node would grant a local lock a second time.
        Request { is_pinned: !is_strong, ..request }
    }

    /// Each node gets its share of the time, in case one of them hangs.
    fn timeout_per_node(&self, time: Duration) -> Duration {
        let nodes = if self.key.is_strong() { self.nodes.count() } else { 1 };
        time / u32::try_from(nodes).unwrap_or(u32::MAX)
    }

    /// Makes a change if this client still holds the lock. `limit` replaces the client's timeouts.
    async fn swap_own(&self, change: Json, limit: Option<Duration>) -> Result<Timestamp> {
        let timeout = limit.map(|limit| self.timeout_per_node(limit));
        loop {
            let (version, uuid) = {
                let mut own = self.versions.lock();
                own.are_expected.then(|| (own.latest, own.next())).unzip()
            };
            let expected =
                version.map_or_else(|| json!({ "text": self.holder }), |it| json!({ "uuid": it }));
            let request = self.request(&expected, change.clone());
            match self.swap(Request { uuid, timeout, retry_for: limit, ..request }).await {
                Err(error) if version.is_none() && error.is(Code::Forbidden) => {
                    self.versions.lock().are_expected = true;
                }
                // A renewal has succeeded, although its response was lost.
                Err(error)
                    if self.is_held_despite(&error)
                        && version.is_some_and(|it| it != self.versions.lock().latest) => {}
                swapped => return swapped,
            }
        }
    }

    async fn swap(&self, request: Request) -> Result<Timestamp> {
        let written = self.nodes.send_at_once::<Written<'_>>(request).await?.body?;
        self.versions.lock().confirm(written.uuid);
        Ok(written.timestamp)
    }
}
