//! The retry policy for idempotent requests.

use std::time::Duration;

use crate::error::{CliError, Result};
use kvs_client::Error;

const RETRIES_MAX: u32 = 6;
/// The initial backoff, which doubles after each attempt. A longer `Retry-After` takes precedence.
pub(crate) const RETRY_WAIT: Duration = Duration::from_millis(100);
/// The maximum backoff, regardless of `Retry-After`.
pub(crate) const RETRY_WAIT_MAX: Duration = Duration::from_secs(10);

/// The maximum backoff for `wait` and `lock`, which need to react quickly.
pub(crate) const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Returns how long to wait before retrying, or `None` if the error is permanent.
///
/// `reached` means the node has responded before. Until then, connection errors are not retried, so
/// that a wrong URL fails immediately.
pub(crate) fn retry_after(error: &CliError, reached: bool, wait: Duration) -> Option<Duration> {
    match error {
        CliError::Rejected(rejection) if matches!(rejection.status, 401 | 429 | 503) => {
            rejection.retry_after
        }
        CliError::Transport { error, .. } => match **error {
            Error::Unreachable { connected, .. } if connected || reached => Some(wait),
            // A proxy is reporting that the node is temporarily down.
            Error::NotANode { status: 408 | 499.., .. } if reached => Some(wait),
            Error::Cut { .. } => Some(wait),
            _ => None,
        },
        CliError::Rejected(_) if error.code() == "outcome_unknown" => Some(wait),
        CliError::Context { cause, .. } => retry_after(cause, reached, wait),
        _ => None,
    }
}

/// Runs `attempt`, retrying with exponential backoff if the node is busy or the connection drops.
pub(crate) async fn with_retries<T>(
    reached: bool,
    attempt: impl AsyncFn() -> Result<T>,
) -> Result<T> {
    for retry in 0..RETRIES_MAX {
        let error = match attempt().await {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };
        let backoff = RETRY_WAIT * 2_u32.pow(retry);
        let pause = retry_after(&error, reached, backoff).ok_or(error)?;
        tokio::time::sleep(pause.max(backoff).min(RETRY_WAIT_MAX)).await;
    }
    attempt().await
}
