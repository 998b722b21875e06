//! Repeats the steps of `import`, `apply` and `revert`, which can tolerate running twice.
//!
//! The client cannot do this for them. It never sends a local write again once that is in doubt, and
//! it would resend an imported value with a TTL that is out of date.

use std::time::Duration;

use bytes::Bytes;
use reqwest::Method;
use reqwest::header::CONTENT_TYPE;

use super::{Client, LONG_TIMEOUT, NodeRequest};
use crate::error::Result;
use kvs_core::model::ContentType;
use kvs_runtime::clock::Clock;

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
