//! Virtual time, an adjustable wall clock and seeded randomness.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use kvs_core::model::{Header, Timestamp};
use kvs_runtime::clock::Source;
use rand::Rng;
use rand::rngs::StdRng;
use tokio::time::Instant;

/// The time at which each simulation begins: January 2027.
pub const EPOCH_US: i64 = 1_800_000_000_000_000;

/// The start of the year 2200.
const LATEST_US: u64 = 7_258_118_400_000_000;

/// Returns whether a node would trust this clock reading.
pub fn is_plausible(now: Timestamp) -> bool {
    kvs_runtime::clock::EARLIEST <= now && now.micros() <= LATEST_US
}

/// Whether a value had expired by the time of an `earlier` write, which only a slow clock can cause.
pub fn had_expired_before(value: &Header, earlier: &Header) -> bool {
    value.expires_at.is_some_and(|end| end < earlier.version.timestamp)
}

pub struct SimClock {
    start: Instant,
    /// Each adjustment's time and the resulting skew in microseconds. Never empty.
    skews: Mutex<Vec<(Instant, i64)>>,
    slept: Mutex<Duration>,
    rng: Mutex<StdRng>,
}

impl SimClock {
    pub fn new(start: Instant, skew_us: i64, rng: StdRng) -> Arc<Self> {
        Arc::new(Self {
            start,
            skews: Mutex::new(vec![(start, skew_us)]),
            slept: Mutex::default(),
            rng: Mutex::new(rng),
        })
    }

    fn skews(&self) -> MutexGuard<'_, Vec<(Instant, i64)>> {
        self.skews.lock().expect("one thread")
    }

    fn skew_us(&self) -> i64 {
        self.skews().last().expect("never empty").1
    }

    /// Sets the wall clock forward or back.
    pub fn step(&self, by_us: i64) {
        self.set(self.skew_us() + by_us);
    }

    /// Wakes up from a sleep of this length, which monotonic time has missed.
    pub fn wake(&self, slept: Duration) {
        *self.slept.lock().expect("one thread") += slept;
        self.step(i64::try_from(slept.as_micros()).expect("a short sleep"));
    }

    /// Sets the wall clock this far ahead of the true time.
    pub fn set(&self, skew_us: i64) {
        self.skews().push((Instant::now(), skew_us));
    }

    /// Returns the skews in effect during the `span` before `at`.
    pub fn skews_within(&self, span: Duration, at: Instant) -> Vec<i64> {
        let skews = self.skews();
        let first = skews.iter().rposition(|(set, _)| at - *set > span).unwrap_or_default();
        skews[first..].iter().filter(|(set, _)| *set <= at).map(|(_, skew)| *skew).collect()
    }

    /// Returns the time at `at` plus the largest skew up to that point.
    pub fn furthest(&self, at: Instant) -> Timestamp {
        self.shows(at, self.skews_within(Duration::MAX, at).into_iter().max().expect("never empty"))
    }

    /// Returns how long the clock had been at least `skew_us` ahead by `at`, in total.
    pub fn time_ahead(&self, skew_us: i64, at: Instant) -> Duration {
        let skews = self.skews();
        let ends = skews.iter().skip(1).map(|(set, _)| *set).chain([at]);
        let spells = skews.iter().zip(ends).filter(|((_, skew), _)| *skew >= skew_us);
        spells.map(|((set, _), end)| end.min(at) - *set).sum()
    }

    /// Returns the skew with which a clock shows `time` at `at`.
    pub fn skew_for(&self, time: Timestamp, at: Instant) -> i64 {
        time.micros().cast_signed() - self.shows(at, 0).micros().cast_signed()
    }

    /// Returns bounds on the clock's readings after `since`.
    pub fn range(&self, since: Instant) -> (Timestamp, Timestamp) {
        let mut skews = self.skews_within(since.elapsed(), Instant::now());
        skews.sort_unstable();
        (self.shows(since, skews[0]), self.shows(Instant::now(), skews[skews.len() - 1]))
    }

    fn shows(&self, at: Instant, skew_us: i64) -> Timestamp {
        let passed_us = i64::try_from((at - self.start).as_micros()).expect("short runs");
        Timestamp::saturating(u64::try_from(EPOCH_US + passed_us + skew_us).unwrap_or_default())
    }
}

impl Source for SimClock {
    fn now(&self) -> Timestamp {
        self.shows(Instant::now(), self.skew_us())
    }

    fn slept(&self) -> Duration {
        *self.slept.lock().expect("one thread")
    }

    fn fill(&self, bytes: &mut [u8]) {
        self.rng.lock().expect("one thread").fill_bytes(bytes);
    }
}
