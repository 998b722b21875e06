//! A lock is a strong key with a lifetime, which its holder keeps renewing.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value as Json, json};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout_at};
use uuid::Uuid;

use crate::api::Written;
use crate::api::code::Code;
use crate::error::{Error, Result};
use crate::retry::{Nodes, Request, Retry};
use crate::transport::key_path;
use kvs_core::model::{Key, Timestamp, duration};

/// A shorter lease could not be renewed reliably.
const TTL_MIN: Duration = Duration::from_secs(1);

/// A lock that a task renews. If it is dropped without [`Self::release`], it expires.
#[must_use]
pub struct Lock {
    lease: Arc<Lease>,
    token: Timestamp,
    /// Until when the lock counts as held. The sender is dropped if it is lost.
    held_until: watch::Receiver<Instant>,
    task: JoinHandle<()>,
}

struct Lease {
    nodes: Arc<Nodes>,
    key: Key,
    ttl: Duration,
    /// The key's value while this client holds it.
    holder: String,
}

impl Lock {
    pub(crate) async fn acquire(nodes: Arc<Nodes>, key: Key, ttl: Duration) -> Result<Self> {
        if !key.is_strong() {
            let why = format!("only a lock under strong/ holds on all nodes; use strong/{key}");
            return Err(Error::Invalid(why));
        }
        if ttl < TTL_MIN {
            return Err(Error::invalid("`ttl` must be at least 1 s, so that it can be renewed"));
        }
        let lease = Arc::new(Lease { nodes, key, ttl, holder: Uuid::now_v7().to_string() });
        let (began, token) = loop {
            if let Some(acquired) = lease.acquire().await? {
                break acquired;
            }
        };
        let (renewed, held_until) = watch::channel(began + ttl * 2 / 3);
        let task = tokio::spawn(lease.clone().keep(began, renewed));
        Ok(Self { lease, token, held_until, task })
    }

    /// The fencing token, which is greater than that of any earlier holder.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.token.micros()
    }

    /// Turns false while a third of the lease is left, so that there is time to stop.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.held_until.has_changed().is_ok() && Instant::now() < *self.held_until.borrow()
    }

    /// Waits until [`Self::is_held`] turns false.
    pub async fn lost(&self) {
        let mut held_until = self.held_until.clone();
        while held_until.changed().await.is_ok() {}
    }

    /// Frees the lock. If no node answers, it expires instead.
    ///
    /// # Errors
    /// [`Error::LockLost`] if it was not held until now.
    pub async fn release(self) -> Result<()> {
        let was_held = self.is_held();
        self.task.abort();
        let body = json!({ "expected": { "text": self.lease.holder }, "delete": true });
        let released = self.lease.swap_promptly(&body).await;
        let was_taken = released.is_err_and(|error| error.is(Code::PreconditionFailed));
        if was_held && !was_taken {
            Ok(())
        } else {
            Err(Error::LockLost(self.lease.key.to_string()))
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Lease {
    /// Returns when the lease began and its token, or `None` if another client holds the lock.
    async fn acquire(&self) -> Result<Option<(Instant, Timestamp)>> {
        let create = self.request("?wait=2s", &self.write(&json!({ "absent": true })));
        if let Err(error) = self.swap(create).await {
            let problem = error.problem().filter(|_| error.is(Code::PreconditionFailed));
            let holder = problem.ok_or(error)?.current.flatten().and_then(|it| it.text);
            // An earlier attempt may have taken the lock.
            if holder.as_deref() != Some(&self.holder) {
                return Ok(None);
            }
        }
        // It is unknown when the lease began, so begin it again.
        let began = Instant::now();
        match self.swap(self.request("", &self.renewal())).await {
            Ok(token) => Ok((began.elapsed() < self.ttl / 3).then_some((began, token))),
            Err(error) if error.is(Code::PreconditionFailed) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Renews the lease until that fails.
    async fn keep(self: Arc<Self>, mut began: Instant, held_until: watch::Sender<Instant>) {
        loop {
            sleep_until(began + self.ttl / 3).await;
            let (sent, end) = (Instant::now(), began + self.ttl * 2 / 3);
            let renewed = timeout_at(end, self.swap_promptly(&self.renewal())).await;
            // A process that was paused may get here late.
            if !matches!(renewed, Ok(Ok(_))) || Instant::now() >= end {
                return;
            }
            began = sent;
            held_until.send_replace(began + self.ttl * 2 / 3);
        }
    }

    fn write(&self, expected: &Json) -> Json {
        json!({ "expected": expected, "text": self.holder, "ttl": duration::format(self.ttl) })
    }

    fn renewal(&self) -> Json {
        self.write(&json!({ "text": self.holder }))
    }

    fn request(&self, query: &str, body: &Json) -> Request {
        Request::post(key_path("cas", &self.key) + query, body.to_string(), Retry::Strong)
    }

    async fn swap_promptly(&self, body: &Json) -> Result<Timestamp> {
        // Each node gets its share of the time, in case one of them hangs.
        let patience = self.ttl / 3;
        let silence_max = patience / u32::try_from(self.nodes.count()).unwrap_or(u32::MAX);
        self.swap(Request { silence_max, patience, ..self.request("", body) }).await
    }

    async fn swap(&self, request: Request) -> Result<Timestamp> {
        Ok(self.nodes.send::<Written<'_>>(request).await?.body?.timestamp)
    }
}
