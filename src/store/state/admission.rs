//! The switches in memory that stop clients' writes.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// After shedding load, new writes are rejected up front for this long. Otherwise the node would
/// stay saturated and requests would simply queue in front of it.
pub(crate) const COOLDOWN: Duration = Duration::from_millis(60);

/// What `WriteAdmission` keeps in memory. The mode is not here, because it changes with a commit.
pub(crate) struct AdmissionState {
    pub is_leaving: AtomicBool,
    pub cooldown: Cooldown,
}

impl AdmissionState {
    pub(crate) fn new(now: Instant) -> Self {
        Self { is_leaving: false.into(), cooldown: Cooldown::new(now) }
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::Relaxed)
    }
}

/// A period during which new writes are rejected immediately.
#[derive(Debug)]
pub(crate) struct Cooldown {
    opened_at: Instant,
    /// When it ends, in microseconds after `opened_at`.
    end_us: AtomicU64,
}

impl Cooldown {
    pub(crate) fn new(now: Instant) -> Self {
        Self { opened_at: now, end_us: AtomicU64::new(0) }
    }

    pub(crate) fn begin(&self, now: Instant) {
        let end = (now + COOLDOWN - self.opened_at).as_micros();
        self.end_us.store(u64::try_from(end).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub(crate) fn is_active(&self, now: Instant) -> bool {
        let end_us = self.end_us.load(Ordering::Relaxed);
        (now - self.opened_at).as_micros() < u128::from(end_us)
    }
}
