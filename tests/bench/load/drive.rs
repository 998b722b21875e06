//! Generates load, either as fast as possible or at a fixed rate, and records its latency.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::support::SOON;

/// Significant digits in the latency histogram.
const DIGITS: u8 = 3;

/// The outcome of a run.
pub struct Measured {
    /// The latencies of successful requests, in microseconds.
    times: Histogram<u64>,
    rejections: u64,
    span: Duration,
}

impl Measured {
    pub fn new(span: Duration) -> Self {
        Self { times: Histogram::new(DIGITS).expect("a histogram"), rejections: 0, span }
    }

    /// Records a successful request.
    pub fn took(&mut self, time: Duration) {
        self.times.record((time.as_micros() as u64).max(1)).expect("the histogram grows");
    }

    /// Records the requests of `other`, too.
    pub fn add(&mut self, other: &Self) {
        self.times.add(&other.times).expect("the histogram grows");
        self.rejections += other.rejections;
    }

    /// Returns the number of successful requests.
    pub fn count(&self) -> u64 {
        self.times.len()
    }

    /// Returns successful requests per second.
    pub fn rate(&self) -> f64 {
        self.count() as f64 / self.span.as_secs_f64()
    }

    /// Returns error responses per second.
    pub fn rejected(&self) -> f64 {
        self.rejections as f64 / self.span.as_secs_f64()
    }

    /// Returns the latency that `percent` of the successful requests stayed within.
    pub fn percentile(&self, percent: f64) -> Duration {
        Duration::from_micros(self.times.value_at_percentile(percent))
    }
}

/// A client that sends one request at a time.
pub trait Caller: Send + 'static {
    /// Sends a request and returns whether it succeeded.
    fn call(&mut self) -> impl Future<Output = bool> + Send;
}

/// Runs all callers for `span`, at a total of `rate` requests per second if given, and waits for
/// their last responses. Panics if the server hangs.
pub async fn run(callers: &mut Vec<impl Caller>, span: Duration, rate: Option<u32>) -> Measured {
    let schedule = Schedule::start(span, rate);
    let mut tasks = JoinSet::new();
    for mut caller in callers.drain(..) {
        let schedule = Arc::clone(&schedule);
        tasks.spawn(async move {
            let mut measured = Measured::new(span);
            let mut is_first = true;
            while let Some(began) = schedule.next(is_first).await {
                is_first = false;
                if caller.call().await {
                    measured.took(began.elapsed());
                } else {
                    measured.rejections += 1;
                }
            }
            (measured, caller)
        });
    }
    let ended = tokio::time::timeout(span + SOON, tasks.join_all()).await;
    let mut all = Measured::new(span.max(schedule.begin.elapsed()));
    for (measured, caller) in ended.expect("the server responds") {
        all.add(&measured);
        callers.push(caller);
    }
    all
}

/// Determines when each request should be sent.
struct Schedule {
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
    fn start(span: Duration, rate: Option<u32>) -> Arc<Self> {
        let begin = Instant::now();
        let schedule = Arc::new(Self {
            begin,
            end: begin + span,
            pause: rate.map(|rate| Duration::from_secs(1) / rate),
            claimed: AtomicU32::new(0),
            due: Semaphore::new(0),
        });
        if let Some(pause) = schedule.pause {
            // Tokio's timers tick once a millisecond, which would send the requests in bursts.
            let schedule = Arc::clone(&schedule);
            std::thread::spawn(move || {
                let mut at = begin;
                while at < schedule.end {
                    std::thread::sleep(at.saturating_duration_since(Instant::now()));
                    schedule.due.add_permits(1);
                    at += pause;
                }
                schedule.due.close();
            });
        }
        schedule
    }

    /// Waits until the next request is due and returns the time from which its latency counts.
    async fn next(&self, is_first: bool) -> Option<Instant> {
        let now = Instant::now();
        // Every client sends at least one request, however late it gets to run.
        let Some(pause) = self.pause else { return (is_first || now < self.end).then_some(now) };
        let due = self.begin + pause * self.claimed.fetch_add(1, Ordering::Relaxed);
        if due >= self.end {
            return None;
        }
        if let Ok(permit) = self.due.acquire().await {
            permit.forget();
        }
        // Waiting for a free connection is the server's delay, and ignoring it would be coordinated
        // omission. Waking up late is the client's own delay.
        Some(if due < now { due } else { Instant::now() })
    }
}
