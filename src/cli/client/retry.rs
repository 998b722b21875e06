//! Repeats the steps of `import` and `apply`, which can tolerate running twice.
//!
//! The client cannot do this for them. It never sends a local write again once that is in doubt, and
//! it would resend an imported value with a TTL that is out of date.

use std::time::Duration;

use crate::error::Result;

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
