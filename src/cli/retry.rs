//! When a command sends a request again that failed. Harmless where it asks for the same, as an
//! import does, which stores the same values.

use std::time::Duration;

use super::error::{CliError, Result};

/// How often a request is repeated.
const RETRIES_MAX: u32 = 6;
/// The wait before the first retry. It doubles each time; a longer Retry-After of the node wins.
pub const RETRY_WAIT: Duration = Duration::from_millis(100);
/// The longest wait before a retry, even if the node asks for more.
pub const RETRY_WAIT_MAX: Duration = Duration::from_secs(10);

/// The longest pause of a command that waits for something else than an answer.
pub const PAUSE_MAX: Duration = Duration::from_secs(1);

/// How long to wait before a request is sent again that failed with `error`; `None` where that
/// would not help. `reached` is true once the node has answered.
pub fn retry_after(error: &CliError, reached: bool, wait: Duration) -> Option<Duration> {
    match error {
        CliError::Refused(refusal) if matches!(refusal.status, 429 | 503) => refusal.retry_after,
        CliError::Unreachable { connected, .. } if *connected || reached => Some(wait),
        // a proxy says that the node behind it does not answer now
        CliError::NotANode { status: 502..=504, .. } if reached => Some(wait),
        CliError::Cut { .. } => Some(wait),
        _ => None,
    }
}

/// Runs `attempt`, retrying with exponential backoff if the node is busy or the connection drops.
pub async fn with_retries<T>(reached: bool, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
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
