//! Help for the unit tests that use real sockets.

use std::time::Duration;

use tokio::sync::mpsc;

const STEP: Duration = Duration::from_millis(1);

/// Makes the test's timers follow real time, but count a stall of any length as a millisecond or
/// two. Pausing time is not enough, because tokio would skip to the next timer while a packet is on
/// its way. It does not skip while a blocking task runs.
pub(crate) fn ignore_stalls() {
    tokio::time::pause();
    let (tick, mut ticks) = mpsc::channel(1);
    tokio::task::spawn_blocking(move || {
        while tick.blocking_send(()).is_ok() {
            std::thread::sleep(STEP);
        }
    });
    tokio::spawn(async move {
        while ticks.recv().await.is_some() {
            tokio::time::advance(STEP).await;
        }
    });
}
