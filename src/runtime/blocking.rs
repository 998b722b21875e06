//! Keeps slow work, such as a disk read or hashing a large value, from stalling other tasks.

/// Runs `work` on a blocking thread, or inline on a single-threaded runtime such as the simulator's.
pub async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let runtime = tokio::runtime::Handle::current();
    if runtime.runtime_flavor() == tokio::runtime::RuntimeFlavor::CurrentThread {
        return work();
    }
    match runtime.spawn_blocking(work).await {
        Ok(result) => result,
        Err(failed) => match failed.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            // The runtime is shutting down and will not poll this future again.
            Err(_) => std::future::pending().await,
        },
    }
}
