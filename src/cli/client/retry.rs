//! Repeats the steps of `import`, `apply` and `revert`, each with the uuid of its first attempt.
//!
//! The client cannot do this for them. It never sends a local write again once that is in doubt, and
//! it would resend an imported value with a TTL that is out of date.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use reqwest::Method;
use reqwest::header::{CONTENT_TYPE, HeaderName};
use uuid::Uuid;

use super::{Client, LONG_TIMEOUT, NodeRequest};
use crate::error::{CliError, Result};
use kvs_core::model::ContentType;
use kvs_runtime::clock::Clock;

/// How long a node may take to show that it is alive.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRIES_MAX: u32 = 7;
/// The first pause, which doubles after each attempt.
const PAUSE: Duration = Duration::from_millis(100);

/// Runs `attempt` again if the node is busy or the response is lost. The requests of `attempt` should
/// not wait for the node themselves.
pub(crate) async fn with_retries<T>(attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    for retry in 0..RETRIES_MAX {
        match attempt().await {
            Err(error) if error.is_transient() || error.is_unanswered() => {}
            ended => return ended,
        }
        tokio::time::sleep(PAUSE * 2_u32.pow(retry)).await;
    }
    attempt().await
}

/// The attempts at some writes of different local keys. They share a uuid, by which a node
/// recognises a write that it has stored.
#[derive(Clone)]
pub(crate) struct Attempts {
    uuid: Uuid,
    is_in_doubt: Cell<bool>,
}

impl Attempts {
    pub(crate) fn new() -> Self {
        Self { uuid: Clock::system().uuid(), is_in_doubt: Cell::new(false) }
    }

    /// Like [`with_retries`], for an `attempt` that makes its write with [`Self::request`].
    pub(crate) async fn run<T>(
        &self,
        client: &Client,
        attempt: impl AsyncFn() -> Result<T>,
    ) -> Result<T> {
        let note = |error: &CliError| self.is_in_doubt.update(|was| was || error.is_in_doubt());
        with_retries(async || {
            if self.is_in_doubt.get() {
                // A write in doubt never leaves its node, but a read fails over if that is frozen.
                client.fetch(NodeRequest::get("/health/live"), PROBE_TIMEOUT).await?;
            }
            attempt().await.inspect_err(note)
        })
        .await
    }

    /// Unlike a request with [`NodeRequest::uuid`], this one fails over.
    pub(crate) fn request(&self, method: Method, path: &str) -> NodeRequest {
        let request = NodeRequest::write(method, path)
            .header(HeaderName::from_static("idempotency-key"), self.uuid.to_string());
        if self.is_in_doubt.get() {
            request.header(HeaderName::from_static("kvs-retry"), "true")
        } else {
            request
        }
    }

    /// Whether `error` shows that an earlier attempt was stored. That may have had a longer TTL.
    pub(crate) fn has_stored(&self, error: &CliError) -> bool {
        // Another node checks the condition first, which the earlier attempt may have ended.
        let is_current = error.current_uuid() == Some(self.uuid);
        self.is_in_doubt.get()
            && (is_current || matches!(error.code(), "already_stored" | "idempotency_mismatch"))
    }
}

/// Sends a transaction to the node in use. Each attempt has the same uuid, so a retry gets the first
/// outcome, and does not mistake its own writes for someone else's.
pub(crate) async fn send_txn(client: &Client, body: Bytes) -> Result<Vec<u8>> {
    let uuid = Clock::system().uuid();
    with_retries(async || {
        let request = NodeRequest::for_this_node(Method::POST, "/txn").uuid(Some(uuid));
        let request = request.header(CONTENT_TYPE, ContentType::json().as_str());
        client.fetch(request.body(body.clone()), LONG_TIMEOUT).await
    })
    .await
}
