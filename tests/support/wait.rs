//! Polling helpers, so that tests need no fixed sleeps.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Long enough for any background task to run, even on a busy machine.
pub const SOON: Duration = Duration::from_secs(60);
/// How often to check a condition.
const LOOK_AGAIN: Duration = Duration::from_millis(10);

/// Polls `condition` until it succeeds and returns its value. After `within`, panics with `what`
/// and the last error.
pub async fn eventually<T>(
    within: Duration,
    what: &str,
    mut condition: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let began = Instant::now();
    loop {
        let looked = condition().await;
        match looked {
            Ok(found) => return found,
            Err(reason) if began.elapsed() > within => {
                panic!("{what}: not within {within:?}: {reason}")
            }
            Err(_) => sleep(LOOK_AGAIN).await,
        }
    }
}

/// Waits until `count` has reached `goal`. Each increase starts a new deadline, so this fails if the
/// work stalls, but not if the machine is slow.
pub async fn counts_to(what: &str, count: &AtomicUsize, goal: usize) {
    let mut reached = count.load(SeqCst);
    while reached < goal {
        reached = eventually(SOON, what, async || {
            let now = count.load(SeqCst);
            ensure(now > reached, || format!("{now} of {goal}")).map(|()| now)
        })
        .await;
    }
}

/// Returns `reason` as an error unless the condition is true.
pub fn ensure(holds: bool, reason: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(reason()) }
}

/// Returns the `KVS_TEST_SCALE` multiplier for test length (default 1).
pub fn scale() -> usize {
    let given = std::env::var("KVS_TEST_SCALE").ok();
    given.map_or(1, |text| text.parse().expect("KVS_TEST_SCALE is a whole number"))
}
