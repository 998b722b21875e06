//! Decides where a request may be repeated, and what the client knows in the end. The clients in the
//! other languages follow the same rules, which `tests/models/retries` checks.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use reqwest::header::CONTENT_TYPE;
use reqwest::{Method, RequestBuilder};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::api::code::Code;
use crate::error::{Error, Result};
use crate::options::{Options, Token};
use crate::seen::SeenWrites;
use crate::transport::{Endpoint, KVS_SEEN, header};
use kvs_core::model::Key;

/// A node answers within 5 s, and a watch has a heartbeat every 3 s.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(7);
/// How long a request keeps trying.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);
pub(crate) const PAUSE: Duration = Duration::from_millis(100);

/// Where a request may be repeated after an attempt that may have taken effect.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retry {
    /// Anywhere, because it has no effect.
    Read,
    /// Anywhere, because the voters know its uuid.
    Strong,
    /// A local put or delete, which has no condition that could pass twice.
    AnyNode,
    /// Any other local write, because only that node has its receipt.
    SameNode,
}

impl Retry {
    pub(crate) fn unless_strong(self, key: &Key) -> Self {
        if key.is_strong() { Self::Strong } else { self }
    }

    /// Whether `error` also tells that the earlier attempts had no effect that is still wanted.
    fn is_settled_by(self, error: &Error) -> bool {
        match error.code() {
            Some(Code::KeyNotFound) => true,
            // The voters give every attempt the same one of these answers.
            Some(Code::PreconditionFailed | Code::PatchFailed | Code::NotJson) => {
                self == Self::Strong
            }
            _ => false,
        }
    }
}

pub(crate) struct Request {
    pub(crate) method: Method,
    pub(crate) path: String,
    /// The content type and the bytes.
    pub(crate) body: Option<(String, Bytes)>,
    pub(crate) retry: Retry,
    /// The writes that the node must have.
    pub(crate) seen: Vec<String>,
    pub(crate) silence_max: Duration,
    pub(crate) patience: Duration,
}

impl Request {
    pub(crate) fn new(method: Method, path: String, retry: Retry) -> Self {
        let (silence_max, patience) = (SILENCE_MAX, PATIENCE);
        Self { method, path, body: None, retry, seen: Vec::new(), silence_max, patience }
    }

    pub(crate) fn post(path: String, json: String, retry: Retry) -> Self {
        let body = Some(("application/json".to_owned(), json.into()));
        Self { body, ..Self::new(Method::POST, path, retry) }
    }

    pub(crate) fn after(self, seen: Vec<String>) -> Self {
        Self { seen, ..self }
    }
}

pub(crate) struct Reply<T> {
    /// Fails with `already_stored` if only the lost response to an earlier attempt had the body.
    pub(crate) body: Result<T>,
    pub(crate) seen: Option<String>,
    /// Whether an earlier attempt may have taken effect.
    pub(crate) was_in_doubt: bool,
}

/// The nodes of a client, which uses one until that fails.
pub(crate) struct Nodes {
    first: Endpoint,
    others: Vec<Endpoint>,
    current: AtomicUsize,
    pub(crate) token: Token,
    pub(crate) seen: SeenWrites,
}

impl Nodes {
    pub(crate) fn new(options: &Options) -> Result<Self> {
        let roots = options.roots()?;
        let urls = options.urls();
        let mut all = urls.iter().map(|url| Endpoint::new(url, roots.as_deref()));
        Ok(Self {
            first: all.next().ok_or_else(|| Error::invalid("there is no URL"))??,
            others: all.collect::<Result<_>>()?,
            current: AtomicUsize::new(0),
            token: Token::new(options)?,
            seen: SeenWrites::default(),
        })
    }

    pub(crate) fn count(&self) -> usize {
        1 + self.others.len()
    }

    pub(crate) fn current(&self) -> usize {
        self.current.load(Relaxed)
    }

    pub(crate) fn endpoint(&self, node: usize) -> &Endpoint {
        node.checked_sub(1).and_then(|at| self.others.get(at)).unwrap_or(&self.first)
    }

    fn leave(&self, node: usize) -> usize {
        let next = (node + 1) % self.count();
        // Another request may have moved on already.
        let _ = self.current.compare_exchange(node, next, Relaxed, Relaxed);
        next
    }

    pub(crate) async fn begin(&self, node: usize, method: Method, path: &str) -> RequestBuilder {
        let request = self.endpoint(node).request(method, path);
        match self.token.current().await {
            Some(token) => request.bearer_auth(token),
            None => request,
        }
    }

    /// Repeats a request until a node answers, as far as its [`Retry`] allows.
    pub(crate) async fn send<T: DeserializeOwned>(&self, request: Request) -> Result<Reply<T>> {
        let deadline = Instant::now() + request.patience;
        // The date in this kind of uuid lets the voters refuse a retry that they have forgotten.
        let mut uuid = (request.retry != Retry::Read).then(Uuid::now_v7);
        let (mut node, mut in_doubt) = (self.current(), false);
        // Once a node has lacked our writes, each of the others gets one attempt.
        let (mut unseen, mut untried) = (None, self.count());
        let error = loop {
            let error = match self.attempt(node, &request, uuid, in_doubt).await {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            if let Error::Rejected(rejection) = &error
                && error.is(Code::AlreadyStored)
            {
                let seen = rejection.seen.clone();
                return Ok(Reply { body: Err(error), seen, was_in_doubt: true });
            }
            let mut is_over = Instant::now() > deadline;
            let fresh_uuid = error.problem().and_then(|problem| problem.fresh_uuid);
            if fresh_uuid.is_some() && !in_doubt && !is_over {
                uuid = fresh_uuid;
                continue;
            }
            in_doubt |= uuid.is_some() && error.is_in_doubt();
            let must_stay = in_doubt && request.retry == Retry::SameNode;
            // A proxy that has lost its node would send the retry to another.
            if !error.is_temporary() || (must_stay && matches!(error, Error::NotANode { .. })) {
                break error;
            }
            if let Error::Rejected(rejection) = &error
                && error.is(Code::NotSeenYet)
            {
                unseen = Some(rejection.clone());
            }
            // Local keys are best written on one node, so wait for one that is only busy.
            let is_busy = error.is(Code::RateLimited) || error.is(Code::Overloaded);
            if !is_busy && (is_over || !must_stay) {
                node = self.leave(node);
                if unseen.is_some() && !must_stay {
                    (untried, is_over) = (untried - 1, false);
                }
            }
            if let Some(rejection) = unseen.take_if(|_| untried == 0) {
                // The writes may have died with their node.
                self.seen.forget(&request.seen);
                break Error::Rejected(rejection);
            }
            if is_over {
                break error;
            }
            sleep(PAUSE).await;
        };
        if in_doubt && !request.retry.is_settled_by(&error) {
            return Err(Error::OutcomeUnknown(Box::new(error)));
        }
        Err(error)
    }

    async fn attempt<T: DeserializeOwned>(
        &self,
        node: usize,
        request: &Request,
        uuid: Option<Uuid>,
        in_doubt: bool,
    ) -> Result<Reply<T>> {
        let mut built = self.begin(node, request.method.clone(), &request.path).await;
        if let Some(uuid) = uuid {
            built = built.header("idempotency-key", uuid.to_string());
        }
        if in_doubt {
            built = built.header("kvs-retry", "true");
        }
        if !request.seen.is_empty() {
            built = built.header(KVS_SEEN, request.seen.join(","));
        }
        if let Some((content_type, bytes)) = &request.body {
            built = built.header(CONTENT_TYPE, content_type).body(bytes.clone());
        }
        let endpoint = self.endpoint(node);
        let response = endpoint.send(built, request.silence_max).await?;
        let seen = header(&response, KVS_SEEN).map(str::to_owned);
        let mut body = Vec::new();
        endpoint.read(response, request.silence_max, &mut body).await?;
        Ok(Reply { body: Ok(endpoint.parse(&body)?), seen, was_in_doubt: in_doubt })
    }
}
