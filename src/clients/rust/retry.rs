//! Decides on which nodes a request may be retried, and whether a failed write may have taken
//! effect. The clients in the other languages follow the same rules, which `tests/models/retries`
//! checks.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use reqwest::Method;
use reqwest::header::{CONTENT_TYPE, HeaderName};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::api::code::Code;
use crate::error::{Error, Result};
use crate::nodes::Nodes;
use crate::seen::Tokens;
use crate::transport::{KVS_SEEN, header};

pub(crate) const PAUSE: Duration = Duration::from_millis(100);
/// Buffers hide the progress of an upload, so a body gets the time that it needs at this rate.
const UPLOAD_BYTES_PER_SECOND: u32 = 10_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Read,
    /// A put or a delete, which has no condition that could pass twice.
    Write,
    /// Any other write. If its key is local, only the node that got it knows whether it has run.
    Conditional,
}

pub(crate) struct Request {
    pub(crate) method: Method,
    pub(crate) path: String,
    pub(crate) kind: Kind,
    pub(crate) is_strong: bool,
    /// The content type and the bytes.
    pub(crate) body: Option<(String, Bytes)>,
    /// The writes that the node must have.
    pub(crate) seen: Tokens,
    /// A header whose value is `*`.
    pub(crate) condition: Option<HeaderName>,
    /// These two replace the client's settings.
    pub(crate) timeout: Option<Duration>,
    pub(crate) retry_for: Option<Duration>,
}

impl Request {
    pub(crate) fn new(method: Method, path: String, kind: Kind, is_strong: bool) -> Self {
        let (seen, timeout, retry_for) = (Tokens::default(), None, None);
        Self {
            method,
            path,
            kind,
            is_strong,
            body: None,
            seen,
            condition: None,
            timeout,
            retry_for,
        }
    }

    pub(crate) fn json(self, body: &serde_json::Value) -> Self {
        Self { body: Some(("application/json".to_owned(), body.to_string().into())), ..self }
    }

    pub(crate) fn after(self, seen: Tokens) -> Self {
        Self { seen, ..self }
    }

    fn upload_time(&self) -> Duration {
        let bytes = self.body.as_ref().map_or(0, |(_, bytes)| bytes.len());
        Duration::from_secs(bytes as u64) / UPLOAD_BYTES_PER_SECOND
    }

    /// Whether `error` also tells that the earlier attempts had no effect that is still wanted.
    fn is_settled_by(&self, error: &Error) -> bool {
        match error.code() {
            Some(Code::KeyNotFound) => true,
            // The voters give every attempt the same one of these answers.
            Some(Code::PreconditionFailed | Code::PatchFailed | Code::NotJson) => self.is_strong,
            _ => false,
        }
    }
}

pub(crate) struct Reply<T> {
    /// Fails with `already_stored` if only the lost response to an earlier attempt had the body.
    pub(crate) body: Result<T>,
    pub(crate) seen: Option<String>,
    /// Whether an earlier attempt may have taken effect.
    pub(crate) was_in_doubt: bool,
}

/// Notices if the caller drops a call during an attempt. Otherwise a caller with a short deadline
/// would never leave a frozen node.
struct Unfinished<'a> {
    nodes: &'a Arc<Nodes>,
    node: usize,
    is_strong: bool,
}

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        self.nodes.suspect(self.node, self.is_strong);
    }
}

impl Nodes {
    /// Repeats a request until a node answers, as far as that is safe.
    pub(crate) async fn send<T: DeserializeOwned>(
        self: &Arc<Self>,
        request: Request,
    ) -> Result<Reply<T>> {
        let Request { kind, is_strong, .. } = request;
        let began = Instant::now();
        // The date in this kind of uuid lets the voters refuse a retry that they have forgotten.
        let mut uuid = (kind != Kind::Read).then(Uuid::now_v7);
        let mut node = if is_strong { self.strong() } else { self.local() };
        let (mut in_doubt, mut is_redated) = (false, false);
        let error = loop {
            let unfinished = Unfinished { nodes: self, node, is_strong };
            let attempt = self.attempt(node, &request, uuid, in_doubt).await;
            std::mem::forget(unfinished);
            let error = match attempt {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            if let Error::Rejected(rejection) = &error
                && error.is(Code::AlreadyStored)
            {
                let seen = rejection.seen.clone();
                return Ok(Reply { body: Err(error), seen, was_in_doubt: true });
            }
            let is_over = began.elapsed() >= request.retry_for.unwrap_or(self.retry_for);
            let fresh_uuid = error.problem().and_then(|problem| problem.fresh_uuid);
            if fresh_uuid.is_some() && !in_doubt && !(is_over && is_redated) {
                (uuid, is_redated) = (fresh_uuid, true);
                continue;
            }
            in_doubt |= kind != Kind::Read && error.is_in_doubt();
            if !error.is_temporary() {
                break error;
            }
            if in_doubt && kind == Kind::Conditional && !is_strong {
                if is_over {
                    self.leave(node, false);
                } else {
                    self.suspect(node, false);
                }
                // A proxy that has lost its node would send the retry to another.
                if matches!(error, Error::NotANode { .. }) {
                    break error;
                }
            } else if !error.is_busy() {
                // A node that lacks one of our writes is still right for the other keys.
                if !error.is(Code::NotSeenYet) {
                    self.leave(node, is_strong);
                }
                node = self.after(node);
            }
            if is_over {
                break error;
            }
            sleep(PAUSE).await;
        };
        if in_doubt && !request.is_settled_by(&error) {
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
        let (endpoint, timeout) = (self.endpoint(node), request.timeout.unwrap_or(self.timeout));
        // A frozen node would otherwise look like a slow upload.
        if request.upload_time() > timeout
            && let Err(Error::Unreachable { url, reason, .. }) = self.health(node, timeout).await
        {
            return Err(Error::Unreachable { url, reason, connected: false });
        }
        let mut built = self.begin(node, request.method.clone(), &request.path).await;
        if let Some(uuid) = uuid {
            built = built.header("idempotency-key", uuid.to_string());
        }
        if in_doubt {
            built = built.header("kvs-retry", "true");
        }
        if let Some(tokens) = request.seen.header() {
            built = built.header(KVS_SEEN, tokens);
        }
        if let Some(name) = &request.condition {
            built = built.header(name, "*");
        }
        if let Some((content_type, bytes)) = &request.body {
            built = built.header(CONTENT_TYPE, content_type).body(bytes.clone());
        }
        let response = endpoint.send(built, timeout.saturating_add(request.upload_time())).await;
        let response = response.map_err(|error| match &error {
            Error::Rejected(it) if it.code.is_none() && it.problem().is_none() => {
                Error::Cut { url: endpoint.url().to_owned(), reason: error.to_string() }
            }
            _ => error,
        })?;
        let seen = header(&response, KVS_SEEN).map(str::to_owned);
        let mut body = Vec::new();
        endpoint.read(response, timeout, &mut body).await?;
        Ok(Reply { body: Ok(endpoint.parse(&body)?), seen, was_in_doubt: in_doubt })
    }
}
