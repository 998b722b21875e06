//! Lets work finish after its client disconnects.
//!
//! A server drops the request's future when the connection fails. A write in progress must still
//! complete, both to keep its memory accounted for and so that a retry gets the right response.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use tokio_util::task::TaskTracker;

/// Runs `work`, and moves it to `tasks` if the returned future is dropped early. Spawning it at
/// once would cost every write two more wake-ups.
pub(in crate::ops) fn run_to_completion<T>(
    tasks: &TaskTracker,
    work: impl Future<Output = T> + Send + 'static,
) -> Detachable<'_, T> {
    Detachable { work: Some(Box::pin(work)), tasks }
}

pub(in crate::ops) struct Detachable<'a, T: 'static> {
    work: Option<BoxFuture<'static, T>>,
    tasks: &'a TaskTracker,
}

impl<T> Future for Detachable<'_, T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        // Take the future out while polling, so it is not detached after a panic.
        let Some(mut work) = self.work.take() else { return Poll::Pending };
        let polled = work.as_mut().poll(cx);
        if polled.is_pending() {
            self.work = Some(work);
        }
        polled
    }
}

impl<T> Drop for Detachable<'_, T> {
    fn drop(&mut self) {
        // Spawning is impossible once the runtime has shut down.
        if let Some(work) = self.work.take()
            && tokio::runtime::Handle::try_current().is_ok()
        {
            self.tasks.spawn(async move { drop(work.await) });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn work_continues_after_the_client_disconnects() {
        let tasks = TaskTracker::new();
        let (go, going) = tokio::sync::oneshot::channel::<()>();
        let (done, finished) = tokio::sync::oneshot::channel();
        let mut running = run_to_completion(&tasks, async move {
            let _ = going.await;
            let _ = done.send("done");
        });
        assert!(futures_util::poll!(&mut running).is_pending());
        drop(running);
        drop(go);
        assert_eq!(finished.await, Ok("done"));
    }
}
