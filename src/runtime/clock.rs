//! The single source of wall time, monotonic time and entropy.
//!
//! All other code goes through a [`Clock`], so the simulator can substitute virtual time, a skewed
//! wall clock and seeded entropy.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng, TryRng};
use rustix::time::{ClockId, clock_gettime};
use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;
use tokio::time::{Instant, Sleep};
use uuid::Uuid;

use kvs_core::model::Timestamp;

/// The start of 2026. This predates kvs, so a clock that reads earlier must be wrong.
pub const EARLIEST: Timestamp = Timestamp::saturating(1_767_225_600_000_000);

/// A source of wall time and entropy.
pub trait Source: Send + Sync {
    /// Returns wall time, which may jump in either direction.
    fn now(&self) -> Timestamp;
    /// Fills `bytes` with cryptographically secure random data.
    fn fill(&self, bytes: &mut [u8]);
    /// Fills `bytes` with a unique value. Not for secrets.
    fn fill_id(&self, bytes: &mut [u8]) {
        self.fill(bytes);
    }
    /// Returns monotonic time, which is unaffected by changes to the wall clock.
    #[expect(clippy::disallowed_methods, reason = "the only place that reads monotonic time")]
    fn instant(&self) -> Instant {
        Instant::now()
    }
    /// Returns how long the machine has been suspended in all. Monotonic time leaves that out.
    fn slept(&self) -> Duration {
        Duration::ZERO
    }
}

/// Wall time, monotonic time and entropy. Cheap to clone.
#[derive(Clone)]
pub struct Clock {
    source: Arc<dyn Source>,
    /// The instant that ticks are counted from.
    origin: Instant,
    /// How long the machine had been suspended by then.
    slept_before: Duration,
    /// After [`Self::set`], the wall time at `origin` in microseconds. Otherwise 0.
    set_origin: Arc<AtomicU64>,
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Clock")
    }
}

struct System;

impl Source for System {
    #[expect(clippy::disallowed_methods, reason = "the only place that reads wall time")]
    fn now(&self) -> Timestamp {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Timestamp::ZERO.plus(since_epoch)
    }

    #[expect(clippy::expect_used, reason = "a machine without entropy cannot run TLS either")]
    fn fill(&self, bytes: &mut [u8]) {
        rand::rngs::SysRng.try_fill_bytes(bytes).expect("the system provides entropy");
    }

    /// Uses the thread-local generator. Every request needs an id, and a system call is too slow.
    #[expect(clippy::disallowed_methods, reason = "the only source of entropy")]
    fn fill_id(&self, bytes: &mut [u8]) {
        rand::rng().fill_bytes(bytes);
    }

    fn slept(&self) -> Duration {
        static MICROS: AtomicU64 = AtomicU64::new(0);
        let read = |id| Duration::try_from(clock_gettime(id)).unwrap_or_default();
        // The time between the two readings only makes the result smaller, so the greatest is best.
        let slept = read(ClockId::Boottime).saturating_sub(read(ClockId::Monotonic));
        let micros = u64::try_from(slept.as_micros()).unwrap_or_default();
        if micros > MICROS.load(Relaxed) {
            MICROS.fetch_max(micros, Relaxed);
        }
        Duration::from_micros(MICROS.load(Relaxed))
    }
}

impl Clock {
    /// Returns the real system clock.
    pub fn system() -> Self {
        Self::from_source(Arc::new(System))
    }

    /// Returns a clock backed by `source`, for the simulator and tests.
    pub fn from_source(source: Arc<dyn Source>) -> Self {
        Self {
            origin: source.instant(),
            slept_before: source.slept(),
            source,
            set_origin: Arc::default(),
        }
    }

    /// Returns wall time, which may jump in either direction.
    pub fn now(&self) -> Timestamp {
        match self.set_origin.load(Relaxed) {
            0 => self.machine_time(),
            micros => Timestamp::saturating(micros).plus(self.elapsed()),
        }
    }

    /// Returns what the machine's clock shows, regardless of [`Self::set`].
    pub fn machine_time(&self) -> Timestamp {
        self.source.now()
    }

    /// Makes this clock and its clones count on from `now`, whatever the machine's clock does.
    pub fn set(&self, now: Timestamp) {
        self.set_origin.store(now.minus(self.elapsed()).micros(), Relaxed);
    }

    /// Returns the time since this clock was made, including any for which the machine has slept.
    pub fn elapsed(&self) -> Duration {
        self.instant() - self.origin + self.slept()
    }

    /// Returns how long the machine has been suspended since this clock was made.
    pub fn slept(&self) -> Duration {
        self.source.slept().saturating_sub(self.slept_before)
    }

    /// Returns monotonic time. This is tokio's clock, so it is virtual in a paused runtime.
    pub fn instant(&self) -> Instant {
        self.source.instant()
    }

    /// Returns the time until the next multiple of `period`, which is at most `period`.
    pub fn until_tick(&self, period: Duration) -> Duration {
        let passed = (self.instant() - self.origin).as_nanos() % period.as_nanos().max(1);
        period.saturating_sub(Duration::from_nanos(u64::try_from(passed).unwrap_or_default()))
    }

    /// Sleeps until the next multiple of `period`. Periodic tasks use this to wake up together,
    /// because waking up costs an idle node more than the work itself.
    pub fn tick(&self, period: Duration) -> Sleep {
        tokio::time::sleep(self.until_tick(period))
    }

    /// Returns `N` cryptographically secure random bytes.
    pub fn random<const N: usize>(&self) -> [u8; N] {
        let mut bytes = [0; N];
        self.source.fill(&mut bytes);
        bytes
    }

    /// Returns a new actor id. Both clocks are mixed in because a virtual machine resumed from a
    /// snapshot also resumes its random state.
    pub fn actor(&self, since: Instant) -> u64 {
        let nanos = u64::from((self.instant() - since).subsec_nanos());
        u64::from_le_bytes(self.random()) ^ self.now().micros() ^ (nanos << 32)
    }

    /// Returns a freshly seeded generator. Not for secrets.
    pub fn rng(&self) -> StdRng {
        StdRng::from_seed(self.random())
    }

    /// Returns a new version 7 UUID (RFC 9562).
    pub fn uuid(&self) -> Uuid {
        let (millis, mut random) = (self.now().micros() / 1000, [0; 10]);
        self.source.fill_id(&mut random);
        uuid::Builder::from_unix_timestamp_millis(millis, &random).into_uuid()
    }
}

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(unix_time(self.now()))
    }
}

/// Converts a timestamp for rustls.
pub fn unix_time(now: Timestamp) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_micros(now.micros()))
}

/// A test source with seeded entropy and a wall clock that moves only when told to.
#[cfg(any(test, feature = "test-util"))]
#[derive(Debug)]
pub struct Fixed {
    now: AtomicU64,
    /// Microseconds added by [`Self::pass`].
    passed: AtomicU64,
    /// The instant at which monotonic time is frozen, if it is.
    stands: Option<Instant>,
    rng: parking_lot::Mutex<StdRng>,
}

#[cfg(any(test, feature = "test-util"))]
#[allow(clippy::expect_used, reason = "only tests use this")]
impl Fixed {
    /// Starts the wall clock at `now` microseconds since 1970.
    pub fn new(now: u64, seed: u64) -> Arc<Self> {
        Arc::new(Self::with(now, seed, None))
    }

    /// Like [`Self::new`], but also freezes monotonic time.
    #[expect(clippy::disallowed_methods, reason = "the only place that reads monotonic time")]
    pub fn still(now: u64, seed: u64) -> Arc<Self> {
        Arc::new(Self::with(now, seed, Some(Instant::now())))
    }

    fn with(now: u64, seed: u64, stands: Option<Instant>) -> Self {
        let rng = parking_lot::Mutex::new(StdRng::seed_from_u64(seed));
        Self { now: now.into(), passed: 0.into(), stands, rng }
    }

    /// Sets the wall clock to `now` microseconds since 1970 without affecting monotonic time.
    pub fn set(&self, now: u64) {
        self.now.store(now, std::sync::atomic::Ordering::SeqCst);
    }

    /// Advances both clocks.
    pub fn pass(&self, span: Duration) {
        let micros = u64::try_from(span.as_micros()).expect("a short span");
        self.now.fetch_add(micros, std::sync::atomic::Ordering::SeqCst);
        self.passed.fetch_add(micros, std::sync::atomic::Ordering::SeqCst);
    }
}

#[cfg(any(test, feature = "test-util"))]
#[allow(clippy::expect_used, reason = "only tests use this")]
impl Source for Fixed {
    fn now(&self) -> Timestamp {
        Timestamp::saturating(self.now.load(std::sync::atomic::Ordering::SeqCst))
    }
    fn fill(&self, bytes: &mut [u8]) {
        self.rng.lock().fill_bytes(bytes);
    }
    #[expect(clippy::disallowed_methods, reason = "the only place that reads monotonic time")]
    fn instant(&self) -> Instant {
        let passed = self.passed.load(std::sync::atomic::Ordering::SeqCst);
        self.stands.unwrap_or_else(Instant::now) + Duration::from_micros(passed)
    }
}
