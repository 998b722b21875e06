//! Detects overload, so the node can reject some requests quickly and serve the rest on time.
//!
//! Excess requests queue up invisibly in socket buffers. Like `toobusy-js`, we detect this by
//! timing one cycle of the scheduler, in which every ready connection runs once. A slow cycle that
//! serves few requests is ignored, since it means the machine is busy with something else.
//!
//! Only the clients that cause the overload are rejected: each sender keeps a share of every cycle.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::ops::Error;
use kvs_client::api::code::Code;
use kvs_runtime::clock::Clock;
use kvs_store::OverloadDetector;

/// Cycles longer than this indicate overload.
const CYCLE_MAX: Duration = Duration::from_millis(10);
/// Cycles that serve fewer requests than this are ignored.
const REQUESTS_MIN: u64 = 100;
/// How many requests of one sender are served in each cycle, even under overload.
const SHARE: u32 = 64;
const MEASURE_INTERVAL: Duration = Duration::from_millis(5);

pub(super) const TOO_MANY_REQUESTS: Error =
    Error::fixed(Code::Overloaded, "too many requests; retry with backoff");

pub(super) struct LoadShedder {
    clock: Clock,
    requests: AtomicU64,
    is_shedding: AtomicBool,
    /// Locked during a measurement.
    lag: Mutex<SchedulerLag>,
    /// The requests since the last measurement, by the hash of their sender. Only counted under
    /// overload.
    senders: parking_lot::Mutex<HashMap<u64, u32>>,
}

#[derive(Default)]
struct SchedulerLag {
    measured_at: Option<Instant>,
    overload: OverloadDetector,
}

impl LoadShedder {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            clock,
            requests: 0.into(),
            is_shedding: false.into(),
            lag: Mutex::default(),
            senders: HashMap::new().into(),
        }
    }

    /// Counts a request under overload, and returns whether its sender has had its share.
    pub(super) fn exceeds_share(&self, sender: impl Hash) -> bool {
        let mut senders = self.senders.lock();
        let hash = senders.hasher().hash_one(sender);
        let requests = senders.entry(hash).or_default();
        *requests += 1;
        *requests > SHARE
    }

    /// Counts a request and returns whether the node is under sustained overload. Requests take the
    /// measurements themselves, so an idle node does no work.
    pub(super) async fn is_overloaded(&self) -> bool {
        let clock = &self.clock;
        self.requests.fetch_add(1, Ordering::Relaxed);
        if let Ok(mut lag) = self.lag.try_lock()
            && lag.measured_at.is_none_or(|at| clock.instant() - at >= MEASURE_INTERVAL)
        {
            let began = clock.instant();
            let before = self.requests.load(Ordering::Relaxed);
            tokio::task::yield_now().await;
            let served = self.requests.load(Ordering::Relaxed) - before;
            let now = clock.instant();
            let is_high = now - began > CYCLE_MAX && served >= REQUESTS_MIN;
            lag.overload.note(is_high, now);
            let is_shedding = is_high && lag.overload.is_sustained(now);
            if is_shedding {
                lag.overload.note_rejection(now);
            }
            self.is_shedding.store(is_shedding, Ordering::Relaxed);
            self.senders.lock().clear();
            lag.measured_at = Some(now);
        }
        self.is_shedding.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use kvs_runtime::clock::Fixed;

    /// Simulates 200 ms cycles and returns whether the first request of the last one was rejected.
    async fn serve(cycles: usize, requests: u64) -> bool {
        let source = Fixed::still(0, 1);
        let shedder = Arc::new(LoadShedder::new(Clock::from_source(source.clone())));
        let mut is_rejected = false;
        for _ in 0..cycles {
            let is_overloaded = |took| {
                let shedder = shedder.clone();
                let source = source.clone();
                tokio::spawn(async move {
                    source.pass(took);
                    shedder.is_overloaded().await
                })
            };
            // The other requests run while the first one is measuring the cycle.
            let first = is_overloaded(MEASURE_INTERVAL);
            let took = Duration::from_millis(200) / u32::try_from(requests).unwrap();
            let others: Vec<_> = (0..requests).map(|_| is_overloaded(took)).collect();
            is_rejected = first.await.unwrap();
            futures_util::future::join_all(others).await;
        }
        is_rejected
    }

    #[tokio::test]
    async fn requests_are_rejected_while_long_cycles_serve_many() {
        assert!(!serve(3, 2 * REQUESTS_MIN).await, "a burst may wait");
        assert!(serve(6, 2 * REQUESTS_MIN).await);
        assert!(!serve(6, REQUESTS_MIN / 2).await, "the load comes from elsewhere");
    }
}
