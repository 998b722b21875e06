//! A request, and whether it may fail over to the next node in `--url` if it fails.

use bytes::Bytes;
use reqwest::header::{HeaderName, IF_MATCH};
use reqwest::{Method, RequestBuilder};
use uuid::Uuid;

use crate::error::CliError;
use kvs_client::Error;
use kvs_client::transport::Endpoint;
use kvs_core::model::Key;
use kvs_runtime::clock::Clock;

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// A request for whichever node is in use when it is sent. Its path must already be encoded, and
/// may include a query string.
#[must_use]
pub(crate) struct NodeRequest {
    method: Method,
    path: String,
    headers: Vec<(HeaderName, String)>,
    body: Option<Bytes>,
    failover: Failover,
    uuid: Option<Uuid>,
    /// Whether the uuid was made for this request, by this machine's clock.
    has_own_uuid: bool,
}

/// When a request may be repeated on another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failover {
    Never,
    /// A local write. Another node could not tell that it is a retry. It also moves on from a node
    /// that refuses it because that node is starting or stopping.
    IfUnsent,
    /// A strong write. It could count twice if its uuid has no date and has been forgotten.
    IfUnwritten,
    /// A read, or a strong write that replaces one certain version.
    Always,
}

impl NodeRequest {
    fn new(method: Method, path: &str, failover: Failover) -> Self {
        Self {
            method,
            path: path.to_owned(),
            headers: Vec::new(),
            body: None,
            failover,
            uuid: None,
            has_own_uuid: false,
        }
    }

    /// A read that any node can answer.
    pub(crate) fn get(path: &str) -> Self {
        Self::new(Method::GET, path, Failover::Always)
    }

    pub(crate) fn head(path: &str) -> Self {
        Self::new(Method::HEAD, path, Failover::Always)
    }

    /// A request that no other node may get instead, such as a change of mode.
    pub(crate) fn for_this_node(method: Method, path: &str) -> Self {
        Self::new(method, path, Failover::Never)
    }

    /// A write that any node can take, but only one should.
    pub(crate) fn write(method: Method, path: &str) -> Self {
        Self::new(method, path, Failover::IfUnsent)
    }

    /// A write of one key. A strong one always has a uuid, by which the voters recognize a retry.
    pub(crate) fn write_key(method: Method, path: &str, key: &Key) -> Self {
        if key.is_strong() {
            let uuid = Some(Clock::system().uuid());
            Self { uuid, has_own_uuid: true, ..Self::new(method, path, Failover::IfUnwritten) }
        } else {
            Self::write(method, path)
        }
    }

    pub(crate) fn header(mut self, name: HeaderName, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    pub(crate) fn body(self, body: impl Into<Bytes>) -> Self {
        Self { body: Some(body.into()), ..self }
    }

    /// Sets the write's idempotency key, if one is given.
    pub(crate) fn uuid(mut self, uuid: Option<Uuid>) -> Self {
        // This may be the retry of a local write, which only one node remembers.
        if uuid.is_some() && self.failover == Failover::IfUnsent {
            self.failover = Failover::Never;
        }
        self.uuid = uuid.or(self.uuid);
        self.has_own_uuid &= uuid.is_none();
        self
    }

    /// Takes the uuid that `error` offers, once. A caller's uuid stays, since this may be a retry.
    pub(super) fn take_fresh_uuid(&mut self, error: &CliError) -> bool {
        let Some(fresh) = error.fresh_uuid().filter(|_| self.has_own_uuid) else { return false };
        self.uuid = Some(fresh);
        self.has_own_uuid = false;
        true
    }

    /// Makes the request depend on a version, if one is given.
    pub(crate) fn if_uuid(self, uuid: Option<Uuid>) -> Self {
        match uuid {
            Some(uuid) => self.if_match(&format!("\"{uuid}\"")),
            None => self,
        }
    }

    pub(crate) fn if_match(self, etag: &str) -> Self {
        self.header(IF_MATCH, etag).replacing_one_version()
    }

    /// Declares that the write expects one certain version, so it cannot take effect twice.
    pub(crate) fn replacing_one_version(mut self) -> Self {
        if self.failover == Failover::IfUnwritten {
            self.failover = Failover::Always;
        }
        self
    }

    pub(super) fn build(&self, node: &Endpoint) -> RequestBuilder {
        let mut request = node.request(self.method.clone(), &self.path);
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }
        if let Some(uuid) = self.uuid {
            request = request.header(IDEMPOTENCY_KEY, uuid.to_string());
        }
        if let Some(body) = &self.body {
            request = request.body(body.clone());
        }
        request
    }

    pub(super) fn is_for_this_node(&self) -> bool {
        self.failover == Failover::Never
    }

    /// The uuid with which the write can be repeated on any node. Only strong writes have one.
    pub(super) fn strong_uuid(&self) -> Option<Uuid> {
        if self.is_for_this_node() { None } else { self.uuid }
    }

    pub(super) fn may_move_on(&self, error: &CliError) -> bool {
        let is_unsent = matches!(
            error.as_transport(),
            Some(Error::Unreachable { connected: false, .. } | Error::Tls { .. })
        );
        let is_unwritten = is_unsent || error.status() == Some(503);
        match self.failover {
            Failover::Never => false,
            Failover::IfUnsent => is_unsent || matches!(error.code(), "syncing" | "shutting_down"),
            Failover::IfUnwritten => is_unwritten,
            Failover::Always => is_unwritten || error.is_in_doubt(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &str) -> NodeRequest {
        NodeRequest::write_key(Method::PUT, "/", &Key::parse(key).unwrap())
    }

    #[test]
    fn only_writes_that_cannot_count_twice_move_on_when_in_doubt() {
        let uuid = Some(Uuid::nil());
        assert_eq!(put("a").uuid(None).if_uuid(uuid).failover, Failover::IfUnsent);
        assert_eq!(put("a").uuid(uuid).failover, Failover::Never);
        assert_eq!(put("strong").failover, Failover::IfUnsent);
        assert_eq!(put("strong/n").uuid(uuid).if_uuid(None).failover, Failover::IfUnwritten);
        assert_eq!(put("strong/n").if_uuid(uuid).failover, Failover::Always);
    }

    #[test]
    fn only_a_strong_write_can_be_settled_on_any_node() {
        let uuid = Some(Uuid::nil());
        assert_eq!(put("a").uuid(uuid).strong_uuid(), None);
        assert_eq!(put("strong/n").uuid(uuid).strong_uuid(), uuid);
        assert!(put("strong/n").uuid(None).strong_uuid().is_some());
    }
}
