//! Generates load, either as fast as possible or at a fixed rate, and records its latency.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use hdrhistogram::Histogram;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::clock::Clock;

/// Significant digits in the latency histogram.
const DIGITS: u8 = 3;

/// The latencies of successful requests in microseconds, plus error counts.
pub struct Measured {
    pub(super) times: Histogram<u64>,
    /// Number of error responses by status.
    pub(super) others: BTreeMap<u16, u64>,
    pub(super) span: Duration,
}

impl Measured {
    #[expect(clippy::expect_used, reason = "the number of digits is a constant")]
    pub(super) fn new(span: Duration) -> Self {
        let times = Histogram::new(DIGITS).expect("three digits");
        Self { times, others: BTreeMap::new(), span }
    }

    pub(super) fn took(&mut self, time: Duration) {
        let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        // the histogram resizes itself, so this cannot fail for any realistic latency
        let _ = self.times.record(micros.max(1));
    }

    fn note(&mut self, status: u16, time: Duration) {
        if status < 400 { self.took(time) } else { *self.others.entry(status).or_default() += 1 }
    }

    fn add(&mut self, other: &Self) {
        // cannot fail, because both histograms resize automatically
        let _ = self.times.add(&other.times);
        for (status, count) in &other.others {
            *self.others.entry(*status).or_default() += count;
        }
    }

    #[expect(clippy::cast_precision_loss, reason = "request counts are far below 2^52")]
    pub(super) fn per_second(&self, count: u64) -> f64 {
        count as f64 / self.span.as_secs_f64()
    }

    /// Returns the number of successful requests.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.times.len()
    }

    /// Returns successful requests per second.
    #[must_use]
    pub fn rate(&self) -> f64 {
        self.per_second(self.count())
    }

    /// Returns error responses per second.
    #[must_use]
    pub fn refused(&self) -> f64 {
        self.per_second(self.others.values().sum())
    }

    /// Returns the latency that `percent` of the successful requests stayed within.
    #[must_use]
    pub fn percentile(&self, percent: f64) -> Duration {
        Duration::from_micros(self.times.value_at_percentile(percent))
    }
}

/// A client that sends one request at a time.
pub trait Caller: Send + 'static {
    /// A failure that ends the run.
    type Error: Send;

    /// Sends a request and returns the HTTP status of its response.
    fn call(&mut self) -> impl Future<Output = Result<u16, Self::Error>> + Send;
}

/// Runs all callers for `span`, at a total of `rate` requests per second if given, and waits for
/// their last responses.
///
/// # Errors
/// The first error of any caller.
pub async fn drive<C: Caller>(
    callers: &mut Vec<C>,
    span: Duration,
    rate: Option<u32>,
    clock: &Clock,
) -> Result<Measured, C::Error> {
    let (schedule, mut tasks) = (Schedule::start(span, rate, clock), JoinSet::new());
    for mut caller in callers.drain(..) {
        let (schedule, mut measured) = (Arc::clone(&schedule), Measured::new(span));
        tasks.spawn(async move {
            let mut first = true;
            while let Some(began) = schedule.next(std::mem::take(&mut first)).await {
                let status = caller.call().await?;
                measured.note(status, schedule.clock.instant() - began);
            }
            Ok::<_, C::Error>((measured, caller))
        });
    }
    let mut all = Measured::new(span);
    while let Some(ended) = tasks.join_next().await {
        let (measured, caller) =
            ended.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))?;
        all.add(&measured);
        callers.push(caller);
    }
    all.span = span.max(clock.instant() - schedule.begin);
    Ok(all)
}

/// Determines when each request should be sent.
struct Schedule {
    clock: Clock,
    begin: Instant,
    end: Instant,
    /// At a fixed rate, the interval between requests.
    pause: Option<Duration>,
    /// The number of requests that clients have claimed.
    claimed: AtomicU32,
    /// Gains a permit whenever a request is due.
    due: Semaphore,
}

impl Schedule {
    fn start(span: Duration, rate: Option<u32>, clock: &Clock) -> Arc<Self> {
        let (begin, pause) = (clock.instant(), rate.map(|rate| Duration::from_secs(1) / rate));
        let (clock, claimed, due) = (clock.clone(), AtomicU32::new(0), Semaphore::new(0));
        let schedule = Arc::new(Self { clock, begin, end: begin + span, pause, claimed, due });
        if let Some(pause) = pause {
            // tokio's timers tick once a millisecond, which would send the requests in bursts
            let (schedule, mut at) = (Arc::clone(&schedule), begin);
            std::thread::spawn(move || {
                while at < schedule.end {
                    std::thread::sleep(at - schedule.clock.instant());
                    schedule.due.add_permits(1);
                    at += pause;
                }
                schedule.due.close();
            });
        }
        schedule
    }

    /// Waits until the next request is due and returns the time from which its latency counts.
    async fn next(&self, first: bool) -> Option<Instant> {
        let now = self.clock.instant();
        // every client sends at least one request, however late it gets to run
        let Some(pause) = self.pause else { return (first || now < self.end).then_some(now) };
        let due = self.begin + pause * self.claimed.fetch_add(1, Ordering::Relaxed);
        if due >= self.end {
            return None;
        }
        if let Ok(permit) = self.due.acquire().await {
            permit.forget();
        }
        // Waiting for a free connection is the server's delay, and ignoring it would be coordinated
        // omission. Waking up late is the client's own delay.
        Some(if due < now { due } else { self.clock.instant() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Slow;

    impl Caller for Slow {
        type Error = ();

        async fn call(&mut self) -> Result<u16, ()> {
            tokio::time::sleep(Duration::from_millis(5)).await;
            Ok(200)
        }
    }

    #[tokio::test]
    async fn at_a_fixed_rate_every_request_is_sent_and_its_wait_counts() {
        let span = Duration::from_millis(10);
        let measured = drive(&mut vec![Slow], span, Some(1000), &Clock::system()).await.unwrap();
        assert_eq!(measured.count(), 10);
        assert!(measured.percentile(100.0) >= Duration::from_millis(40));
    }
}
