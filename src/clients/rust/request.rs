//! A request, and what decides whether it may be repeated or sent to another node.

use std::time::Duration;

use bytes::Bytes;
use reqwest::Method;
use reqwest::header::{CONTENT_TYPE, HeaderName, IF_MATCH};
use serde::Serialize;
use uuid::Uuid;

use crate::api::code::Code;
use crate::error::Error;
use crate::seen::Tokens;
use kvs_core::model::Key;

/// Buffers hide the progress of an upload, so a body gets the time that it needs at this rate.
const UPLOAD_BYTES_PER_SECOND: u32 = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Read,
    /// If its key is local, only the node that got it knows whether it has run.
    Write,
    /// A write that is never sent again once it may have taken effect.
    Once,
    /// A local write that does no harm if two nodes store it, so it can leave a node that has failed.
    Repeatable,
}

/// Makes the path and the body of an attempt.
type Builder = Box<dyn Fn() -> (String, Bytes) + Send + Sync>;

/// A request to any route. Its path must already be encoded, and may include a query string.
#[must_use]
#[expect(clippy::struct_excessive_bools, reason = "each answers another question")]
pub struct Request {
    pub(crate) method: Method,
    pub(crate) path: String,
    pub(crate) kind: Kind,
    pub(crate) is_strong: bool,
    /// Whether only the node in use may get the request.
    pub(crate) is_pinned: bool,
    /// The node to try first, instead of the node in use.
    pub(crate) first_node: Option<usize>,
    pub(crate) headers: Vec<(HeaderName, String)>,
    pub(crate) body: Option<Bytes>,
    pub(crate) builder: Option<Builder>,
    /// Whether its time for retries begins again once it is in doubt, whatever its node has said before.
    pub(crate) is_patient: bool,
    /// Whether it continues a write that some node may have stored.
    pub(crate) is_retry: bool,
    /// The caller's idempotency key.
    pub(crate) uuid: Option<Uuid>,
    /// Whether the client makes up an idempotency key if the caller has none.
    pub(crate) needs_uuid: bool,
    /// The writes that the node must have.
    pub(crate) seen: Tokens,
    /// These two replace the client's settings.
    pub(crate) timeout: Option<Duration>,
    pub(crate) retry_for: Option<Duration>,
}

impl Request {
    pub(crate) fn new(method: Method, path: String, kind: Kind, is_strong: bool) -> Self {
        Self {
            method,
            path,
            kind,
            is_strong,
            is_pinned: false,
            first_node: None,
            headers: Vec::new(),
            body: None,
            builder: None,
            is_patient: false,
            is_retry: false,
            uuid: None,
            needs_uuid: kind == Kind::Write,
            seen: Tokens::default(),
            timeout: None,
            retry_for: None,
        }
    }

    /// A read that any node can answer.
    pub fn get(path: &str) -> Self {
        Self::new(Method::GET, path.to_owned(), Kind::Read, false)
    }

    /// Like [`Self::get`], but only asks for the headers.
    pub fn head(path: &str) -> Self {
        Self::new(Method::HEAD, path.to_owned(), Kind::Read, false)
    }

    /// Like [`Self::get`], for a read that is described in its body.
    pub fn post_read(path: &str) -> Self {
        Self::new(Method::POST, path.to_owned(), Kind::Read, false)
    }

    /// A request about the node in use, such as a change of mode. It gets a single attempt.
    pub fn for_this_node(method: Method, path: &str) -> Self {
        Self { is_pinned: true, ..Self::write(method, path) }.retry_for(Duration::ZERO)
    }

    /// A write that any node can take. It is never sent again once it may have taken effect.
    pub fn write(method: Method, path: &str) -> Self {
        Self::new(method, path.to_owned(), Kind::Once, false)
    }

    /// A write of one key, which gets a uuid. For a local key, it is otherwise the same as
    /// [`Self::write`]. The voters recognize the retry of a strong write, so that can be repeated on
    /// any node.
    pub fn write_key(method: Method, path: &str, key: &Key) -> Self {
        let kind = if key.is_strong() { Kind::Write } else { Kind::Once };
        Self::new(method, path.to_owned(), kind, key.is_strong()).needs_uuid(true)
    }

    /// A write of local keys for the node in use. It is repeated there until its outcome is known.
    pub fn write_here(method: Method, path: &str) -> Self {
        let request = Self::new(method, path.to_owned(), Kind::Write, false);
        Self { is_pinned: true, is_patient: true, ..request }
    }

    /// A write of local keys that does no harm if two nodes store it. Unlike any other, it moves to
    /// the next node while it is in doubt, if its own has stopped answering. `is_retry` says that an
    /// earlier request with this `uuid` may have stored it.
    pub fn repeatable(method: Method, path: &str, uuid: Uuid, is_retry: bool) -> Self {
        let request = Self::new(method, path.to_owned(), Kind::Repeatable, false);
        Self { uuid: Some(uuid), is_patient: true, is_retry, ..request }
    }

    /// Has `build` make the path and the body of each attempt, for a write whose TTL runs down. A
    /// node that has stored an earlier attempt then answers `idempotency_mismatch`.
    pub fn built_by(self, build: impl Fn() -> (String, Bytes) + Send + Sync + 'static) -> Self {
        Self { builder: Some(Box::new(build)), is_patient: true, ..self }
    }

    /// Sets whether the write gets a uuid if the caller gives none. A node remembers a write with a
    /// uuid, and drops it if the client has hung up by the time that it would be stored.
    pub fn needs_uuid(self, needs_uuid: bool) -> Self {
        Self { needs_uuid, ..self }
    }

    /// Adds a header.
    pub fn header(mut self, name: HeaderName, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    /// Sets the body.
    pub fn body(self, body: impl Into<Bytes>) -> Self {
        Self { body: Some(body.into()), ..self }
    }

    /// Sets the write's idempotency key, if one is given. A local write then never fails over,
    /// because it may be the retry of a write that only one node remembers.
    pub fn uuid(mut self, uuid: Option<Uuid>) -> Self {
        let Some(uuid) = uuid else { return self };
        self.uuid = Some(uuid);
        self.is_pinned |= !self.is_strong;
        // A uuid without a date looks new to voters that have forgotten it.
        if uuid.get_version_num() != 7 {
            self.kind = Kind::Once;
        }
        self
    }

    /// Keeps the request from failing over if `is_pinned`.
    pub fn pinned_if(self, is_pinned: bool) -> Self {
        Self { is_pinned: self.is_pinned || is_pinned, ..self }
    }

    /// Makes the request depend on a version, if one is given.
    pub fn if_uuid(self, uuid: Option<Uuid>) -> Self {
        match uuid {
            Some(uuid) => self.header(IF_MATCH, format!("\"{uuid}\"")),
            None => self,
        }
    }

    /// Sets how long a node may be silent, instead of [`Options::timeout`](crate::Options::timeout).
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// Sets how long to keep retrying, instead of [`Options::retry_for`](crate::Options::retry_for).
    pub fn retry_for(self, retry_for: Duration) -> Self {
        Self { retry_for: Some(retry_for), ..self }
    }

    /// Sets a body in JSON.
    pub fn json(self, body: &impl Serialize) -> Self {
        let body = serde_json::to_vec(body).unwrap_or_default();
        self.header(CONTENT_TYPE, "application/json").body(body)
    }

    /// Brings the path and the body up to date.
    pub(crate) fn build(&mut self) {
        if let Some((path, body)) = self.builder.as_ref().map(|build| build()) {
            (self.path, self.body) = (path, Some(body));
        }
    }

    pub(crate) fn after(self, seen: Tokens) -> Self {
        Self { seen, ..self }
    }

    pub(crate) fn starting_at(self, node: usize) -> Self {
        Self { first_node: Some(node), ..self }
    }

    pub(crate) fn upload_time(&self) -> Duration {
        let bytes = self.body.as_ref().map_or(0, Bytes::len);
        Duration::from_secs(bytes as u64) / UPLOAD_BYTES_PER_SECOND
    }

    /// Whether `error` also tells that the earlier attempts had no effect that is still wanted.
    pub(crate) fn is_resolved_by(&self, error: &Error) -> bool {
        match error.code() {
            Some(Code::KeyNotFound | Code::ReportNotFound) => true,
            Some(Code::PreconditionFailed | Code::AlreadyStored | Code::IdempotencyMismatch)
                if self.kind == Kind::Repeatable =>
            {
                true
            }
            Some(Code::IdempotencyMismatch) => self.builder.is_some(),
            // The voters give every attempt the same one of these answers.
            Some(Code::PreconditionFailed | Code::PatchFailed | Code::NotJson) => self.is_strong,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_is_repeated_only_if_it_cannot_count_twice() {
        let rules = |key, uuid| {
            let put = Request::write_key(Method::PUT, "/", &Key::parse(key).unwrap()).uuid(uuid);
            (put.kind, put.is_pinned)
        };
        let (dated, undated) = (Some(Uuid::now_v7()), Some(Uuid::nil()));
        assert_eq!(rules("strong", None), (Kind::Once, false));
        assert_eq!(rules("a", dated), (Kind::Once, true));
        assert_eq!(rules("strong/n", None), (Kind::Write, false));
        assert_eq!(rules("strong/n", dated), (Kind::Write, false));
        assert_eq!(rules("strong/n", undated), (Kind::Once, false));
    }
}
