//! The client of the `kvs` command, which sends raw requests for a person at a terminal.
//!
//! It shares its retries, failover, watches and locks with [`crate::Client`], with these differences:
//!
//! - Every node gets one attempt, however long that takes. After that, a call only keeps retrying if
//!   a node has asked for a retry, or if a node has answered before. A wrong URL thus fails at once.
//! - A node must pass a short health check before its first request, if there is another to try.
//! - Local and strong keys use the same node, and the client never returns to an earlier node by
//!   itself. The requests of one command therefore stay together.
//! - A read fails over after an internal error, and a strong write leaves an overloaded node.
//! - A local write that is [repeatable](Request::repeatable) can leave its node while in doubt.
//! - A lock may be a local key.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use reqwest::Response;
use uuid::Uuid;

use crate::api::log::Completeness;
use crate::complete::complete;
use crate::error::{Error, Result};
use crate::lock::Lock;
use crate::log_reader::ConsumeOptions;
pub use crate::log_reader::LogReader;
use crate::nodes::Nodes;
use crate::options::Options;
pub use crate::request::Request;
use crate::retry::Body;
use crate::transport::{Endpoint, Event};
use crate::watch::{Purpose, Watch};
use kvs_core::model::{Key, Prefix, Timestamp};

/// Sends requests to one node, and fails over to the next. Clones share the node in use.
#[derive(Clone)]
pub struct Client {
    nodes: Arc<Nodes>,
}

/// Why a request has failed.
#[derive(Debug)]
pub struct Failure {
    /// The error that decides the outcome. If a write may have taken effect, this is the error of
    /// the first attempt that is in doubt. Otherwise a node's answer takes precedence over a
    /// failure to connect.
    pub error: Error,
    /// The URL and the latest error of each node that was tried. Empty after a final answer.
    pub nodes: Vec<(String, Error)>,
    /// Whether the request is a write that may have taken effect.
    pub is_in_doubt: bool,
    /// Whether the same request may succeed later.
    pub may_pass: bool,
    /// The uuid of a strong write, with which it can be repeated on any node.
    pub uuid: Option<Uuid>,
}

impl Client {
    /// Creates a client, without connecting to a node yet. A watch or a lock calls `note` to say
    /// why it is waiting.
    ///
    /// # Errors
    /// [`Error::Invalid`] if an option is invalid, or names a file that cannot be read.
    pub fn new(options: &Options, note: fn(&str)) -> Result<Self> {
        Ok(Self { nodes: Arc::new(Nodes::new(options, Some(note))?) })
    }

    /// The node in use.
    #[must_use]
    pub fn node(&self) -> &Endpoint {
        self.nodes.endpoint(self.nodes.local())
    }

    /// Sends a request, and returns once the response headers have arrived.
    ///
    /// # Errors
    /// Fails if no node answers with a status of 2xx.
    pub async fn send(&self, request: Request) -> Result<Response, Box<Failure>> {
        self.retry(request).await
    }

    /// Sends a request, and returns the whole body of the response.
    ///
    /// # Errors
    /// As [`Self::send`], or if the body is cut short.
    pub async fn fetch(&self, request: Request) -> Result<Vec<u8>, Box<Failure>> {
        self.retry(request).await
    }

    /// Like [`crate::Client::watch`], or with `changes_only` like [`crate::Client::watch_changes`],
    /// but yields the node's events unparsed. The watch resumes after the event whose id is `since`.
    ///
    /// # Errors
    /// Fails if no node is running, or if a node refuses the watch.
    pub async fn watch(
        &self,
        prefix: &Prefix,
        since: Option<String>,
        changes_only: bool,
    ) -> Result<Watch<Event>> {
        let purpose = if changes_only { Purpose::Changes } else { Purpose::Values };
        let unparsed = |event: &Event| Ok(Some(event.clone()));
        Watch::resume(self.nodes.clone(), prefix, purpose, since, unparsed).await
    }

    /// Like [`crate::Client::try_lock`], but returns `None` if another client still holds the lock
    /// after `timeout`. All requests for a lock on a local key go to the node in use.
    ///
    /// # Errors
    /// Fails after a permanent error, or if the last attempt before the timeout has failed.
    pub async fn lock(&self, key: &Key, ttl: Duration, timeout: Duration) -> Result<Option<Lock>> {
        Lock::acquire_any(self.nodes.clone(), key.clone(), ttl, timeout).await
    }

    /// Like [`crate::Client::consume_with`], but yields whole pages.
    #[must_use]
    pub fn read_log(&self, prefix: &Prefix, options: ConsumeOptions) -> LogReader {
        LogReader::new(self.nodes.clone(), prefix.clone(), options)
    }

    /// Like [`crate::Client::complete`].
    ///
    /// # Errors
    /// Fails if no node is running, or if a node refuses the request.
    pub async fn complete(
        &self,
        prefix: &Prefix,
        until: Option<Timestamp>,
        wait: Duration,
    ) -> Result<Completeness> {
        complete(&self.nodes, prefix, until, wait).await
    }

    /// Adds the other nodes' errors to the `error` with which a watch or a lock has just failed.
    #[must_use]
    pub fn failure(&self, error: Error) -> Failure {
        let nodes = self.by_url(self.nodes.last_errors.lock().clone());
        Failure { error, nodes, is_in_doubt: false, may_pass: false, uuid: None }
    }

    fn by_url(&self, errors: BTreeMap<usize, Error>) -> Vec<(String, Error)> {
        let url = |node| self.nodes.endpoint(node).url().to_owned();
        errors.into_iter().map(|(node, error)| (url(node), error)).collect()
    }

    async fn retry<B: Body>(&self, mut request: Request) -> Result<B, Box<Failure>> {
        let failed = match self.nodes.retry(&mut request, None).await {
            Ok((body, ..)) => return Ok(body),
            Err(failed) => *failed,
        };
        Err(Box::new(Failure {
            is_in_doubt: failed.doubt.is_some(),
            may_pass: self.nodes.is_transient(&failed.error),
            error: failed.doubt.unwrap_or(failed.error),
            nodes: self.by_url(failed.errors),
            uuid: failed.uuid.filter(|_| request.is_strong),
        }))
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Client").field(&self.node().url()).finish()
    }
}
