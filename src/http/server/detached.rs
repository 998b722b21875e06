//! Lets work finish after its client disconnects.
//!
//! hyper drops the handler when a connection closes. A write in progress must still complete, both
//! to keep its memory accounted for and so that a retry gets the right response.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use crate::http::state::App;

/// Runs `work`, moving it to [`App::detached`] if the returned future is dropped early.
pub(crate) fn to_its_end<T>(
    app: &Arc<App>,
    work: impl Future<Output = T> + Send + 'static,
) -> ToItsEnd<T> {
    ToItsEnd { work: Some(Box::pin(work)), app: Arc::clone(app) }
}

pub(crate) struct ToItsEnd<T: 'static> {
    work: Option<Pin<Box<dyn Future<Output = T> + Send>>>,
    app: Arc<App>,
}

impl<T> Future for ToItsEnd<T> {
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

impl<T> Drop for ToItsEnd<T> {
    fn drop(&mut self) {
        // Spawning is impossible once the runtime has shut down.
        let stopped = tokio::runtime::Handle::try_current().is_err();
        let Some(work) = self.work.take().filter(|_| !stopped) else { return };
        if let Ok(mut detached) = self.app.detached.lock() {
            while detached.try_join_next().is_some() {}
            detached.spawn(async move {
                let _ = work.await;
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::tests::rig;
    use crate::store::memory::Memory;

    #[tokio::test]
    async fn work_continues_after_the_client_disconnects() {
        let app = rig::app(Arc::new(Memory::default()), |_| {});
        let (go, going) = tokio::sync::oneshot::channel::<()>();
        let (done, finished) = tokio::sync::oneshot::channel();
        let mut running = to_its_end(&app, async move {
            let _ = going.await;
            let _ = done.send("done");
        });
        assert!(futures_util::poll!(&mut running).is_pending());
        drop(running);
        drop(go);
        assert_eq!(finished.await, Ok("done"));
    }
}
