//! A client of Consul's API that records everything it is told.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use http_body_util::BodyExt as _;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use tower::ServiceExt as _;
use uuid::Uuid;

use super::checker::{ACQUIRED, History, Lock, Pair, Session, Sighting, Span, TTL};
use crate::audit::Audit;
use crate::node::Api;

#[derive(Clone)]
pub struct Client {
    /// The node that gets the requests.
    pub slot: usize,
    pub stall: Option<Stall>,
    pub start: Instant,
    pub apis: Arc<Mutex<BTreeMap<usize, Api>>>,
    pub history: Arc<Mutex<History>>,
    pub audit: Arc<Mutex<Audit>>,
}

/// Freezes a request between two of its steps, as a pause of the node's process would. It then
/// continues with what it had read before.
#[derive(Clone, Copy)]
pub struct Stall {
    pub after_steps: u32,
    pub lasting: Duration,
}

/// The node is down, or has responded with an error. A write may still take effect.
#[derive(Debug, PartialEq, Eq)]
pub struct Failed;

struct Response {
    span: Span,
    status: u16,
    index: Option<u64>,
    text: String,
}

impl Response {
    fn field<T: DeserializeOwned>(&self, pointer: &str) -> T {
        let body: Value = serde_json::from_str(&self.text).expect("JSON");
        T::deserialize(body.pointer(pointer).expect("the field is there")).expect("it is valid")
    }
}

impl Client {
    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().expect("one thread")
    }

    pub async fn create(&self, lock: Lock, delay: Duration) -> Result<Uuid, Failed> {
        let terms = json!({
            "TTL": format!("{}s", TTL.as_secs()),
            "LockDelay": delay.as_secs(),
            "Behavior": lock.behavior(),
        });
        let response = self.send(lock, "PUT", "session/create", &terms.to_string()).await?;
        let id = response.field("/ID");
        let session = Session {
            lock,
            delay,
            renewed: response.span.sent,
            seen_live: response.span.sent,
            seen_ended: None,
            destroyed: None,
            releases: Vec::new(),
        };
        self.history().sessions.insert(id, session);
        Ok(id)
    }

    /// Returns whether the session is live.
    pub async fn renew(&self, id: Uuid) -> Result<bool, Failed> {
        let lock = self.history().session(id).lock;
        let response = self.send(lock, "PUT", &format!("session/renew/{id}"), "").await?;
        let mut history = self.history();
        let session = history.session(id);
        if response.status == 404 {
            session.seen_ended.get_or_insert(response.span.answered);
            return Ok(false);
        }
        session.renewed = response.span.sent;
        session.seen_live = response.span.sent;
        history.count("renewals");
        Ok(true)
    }

    pub async fn destroy(&self, id: Uuid) -> Result<(), Failed> {
        let lock = self.history().session(id).lock;
        self.history().session(id).destroyed.get_or_insert(self.start.elapsed());
        let response = self.send(lock, "PUT", &format!("session/destroy/{id}"), "").await?;
        self.history().session(id).seen_ended.get_or_insert(response.span.answered);
        Ok(())
    }

    pub async fn acquire(&self, id: Uuid) -> Result<bool, Failed> {
        let lock = self.history().session(id).lock;
        let verb = json!({"Verb": "lock", "Session": id, "Flags": ACQUIRED});
        let response = self.write(lock, verb, Some(id)).await?;
        let is_granted = response.status == 200;
        let mut history = self.history();
        if response.text.contains("invalid session") {
            history.session(id).seen_ended.get_or_insert(response.span.answered);
        } else {
            history.session(id).seen_live = response.span.sent;
            history.count(if is_granted { "grants" } else { "refusals" });
        }
        Ok(is_granted)
    }

    /// Tries once to acquire the lock with a new session.
    pub async fn take(&self, lock: Lock, delay: Duration) -> Option<Uuid> {
        let id = self.create(lock, delay).await.ok()?;
        if self.acquire(id).await == Ok(true) { Some(id) } else { None }
    }

    pub async fn release(&self, id: Uuid) -> Result<(), Failed> {
        let lock = self.history().session(id).lock;
        self.history().session(id).releases.push(self.start.elapsed());
        self.write(lock, json!({"Verb": "unlock", "Session": id}), None).await.map(drop)
    }

    pub async fn overwrite(&self, lock: Lock) -> Result<(), Failed> {
        self.write(lock, json!({"Verb": "set"}), None).await.map(drop)
    }

    pub async fn read(&self, lock: Lock, query: &str) -> Result<Option<Pair>, Failed> {
        let response = self.send(lock, "GET", &format!("kv/{}?{query}", lock.key()), "").await?;
        let pair = if response.status == 404 { None } else { response.field("/0") };
        let mut history = self.history();
        history.sightings.push(Sighting { lock, span: response.span, pair, granted: None });
        history.count("reads");
        Ok(pair)
    }

    /// Reads the key, and then waits for it to change.
    pub async fn watch(&self, lock: Lock, wait: &str) -> Result<Option<Pair>, Failed> {
        let Some(pair) = self.read(lock, "").await? else { return Ok(None) };
        self.read(lock, &format!("index={}&wait={wait}", pair.modify_index)).await
    }

    /// Sends a query, and then waits for its result to change.
    pub async fn hold(self, query: String) -> Result<(), Failed> {
        let index = self.send(Lock::Release, "GET", &query, "").await?.index.expect("an index");
        self.send(Lock::Release, "GET", &format!("{query}&index={index}"), "").await.map(drop)
    }

    /// Uses a transaction, because a plain PUT does not say which version it has written.
    async fn write(
        &self,
        lock: Lock,
        mut verb: Value,
        granted: Option<Uuid>,
    ) -> Result<Response, Failed> {
        verb["Key"] = lock.key().as_str().into();
        let response = self.send(lock, "PUT", "txn", &json!([{"KV": verb}]).to_string()).await?;
        if response.status == 200 {
            let pair = response.field("/Results/0/KV");
            self.history().sightings.push(Sighting { lock, span: response.span, pair, granted });
        }
        Ok(response)
    }

    async fn send(
        &self,
        lock: Lock,
        method: &str,
        path: &str,
        body: &str,
    ) -> Result<Response, Failed> {
        let api = self.apis.lock().expect("one thread").get(&self.slot).cloned().ok_or(Failed)?;
        let request = Request::builder().method(method).uri(format!("/v1/{path}"));
        let request = request.header("host", "localhost").body(Body::from(body.to_owned()));
        let sent = self.start.elapsed();
        let handled = self.stalled(api.router.oneshot(request.expect("a valid request")));
        let Ok(response) = api.ended.run_until_cancelled(handled).await.ok_or(Failed)?;
        let status = response.status().as_u16();
        let index = response.headers().get("x-consul-index");
        let index = index.and_then(|it| it.to_str().ok()?.parse().ok());
        let bytes = response.into_body().collect().await.expect("it is whole").to_bytes();
        let text = String::from_utf8_lossy(&bytes).into_owned();
        let line =
            format!("node {} at {sent:?}: {method} {path} {body}: {status} {text}", self.slot);
        assert!(matches!(status, 200 | 404 | 409 | 500 | 507), "{line}");
        crate::client::lock(&self.audit).timeline.add(Some(&lock.key()), line);
        if status >= 500 {
            self.history().count("errors");
            return Err(Failed);
        }
        Ok(Response { span: Span { sent, answered: self.start.elapsed() }, status, index, text })
    }

    async fn stalled<T>(&self, request: impl Future<Output = T>) -> T {
        let mut request = Box::pin(request);
        let Some(stall) = self.stall else { return request.await };
        let mut steps = 0;
        let first_steps = poll_fn(|context| {
            steps += 1;
            match request.as_mut().poll(context) {
                Poll::Pending if steps >= stall.after_steps => Poll::Ready(None),
                polled => polled.map(Some),
            }
        });
        if let Some(response) = first_steps.await {
            return response;
        }
        self.history().count("stalls");
        sleep(stall.lasting).await;
        request.await
    }
}
