//! The congestion controller of a site's connection: BBR, with a limit on its window.
//!
//! Cubic takes every loss for congestion, and crawls on a radio link. But quinn's BBR often
//! overestimates a slow link many times over, and then sends whatever flow control allows. With three
//! busy streams, a link of 1 Mbit/s dropped over half of the packets, including those of small writes.

mod base_delay;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{BbrConfig, Controller, ControllerFactory};
use quinn_proto::RttEstimator;

use base_delay::{BaseDelay, DELAY_MIN};

/// Ten packets, as in RFC 9002. quinn's BBR would start with 200, a minute's worth at 32 kbit/s.
const INITIAL_WINDOW_BYTES: u64 = 12_000;
/// The limit is this multiple of the measured bandwidth-delay product, so that the rate can grow.
const GAIN: u64 = 3;
/// A connection that has been idle has no measurement, and starts from this limit. It fits into
/// a queue of 250 ms at 1 Mbit/s.
const LIMIT_BYTES_MIN: u64 = 32 << 10;

pub(super) struct Factory;

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let mut config = BbrConfig::default();
        config.initial_window(INITIAL_WINDOW_BYTES);
        Box::new(LimitedBbr {
            bbr: Arc::new(config).build(now, mtu),
            bbr_clock: SlowClock { real: now, shown: now, speed: 1.0 },
            base_delay: BaseDelay::new(),
            round: Round::new(now),
            limit_bytes: LIMIT_BYTES_MIN,
            mtu,
        })
    }
}

/// Measures the delivery rate over a whole round trip, which a burst of packets cannot distort.
#[derive(Clone, Copy)]
struct Round {
    began: Instant,
    acknowledged_bytes: u64,
    shortest_rtt: Duration,
}

impl Round {
    fn new(now: Instant) -> Self {
        Self { began: now, acknowledged_bytes: 0, shortest_rtt: Duration::MAX }
    }

    /// How many bytes arrive within `time`, at the rate of this round.
    fn bytes_in(&self, time: Duration, now: Instant) -> u64 {
        let product = u128::from(self.acknowledged_bytes).saturating_mul(time.as_nanos());
        u64::try_from(product / (now - self.began).as_nanos()).unwrap_or(u64::MAX)
    }
}

/// The time that BBR is told.
///
/// BBR's window is the measured rate times quinn's minimum round trip, which never rises and cannot be set.
/// So when the base delay is ten times that minimum, this clock runs at a tenth of the speed. BBR
/// then sees ten times the rate, and arrives at the right product. It ignores when a packet was sent.
#[derive(Clone, Copy)]
struct SlowClock {
    real: Instant,
    shown: Instant,
    speed: f64,
}

impl SlowClock {
    fn at(&mut self, now: Instant) -> Instant {
        self.shown += (now - self.real).mul_f64(self.speed);
        self.real = now;
        self.shown
    }
}

struct LimitedBbr {
    bbr: Box<dyn Controller>,
    bbr_clock: SlowClock,
    base_delay: BaseDelay,
    round: Round,
    limit_bytes: u64,
    mtu: u16,
}

impl LimitedBbr {
    fn end_round(&mut self, now: Instant) {
        let round = std::mem::replace(&mut self.round, Round::new(now));
        let product = round.bytes_in(self.base_delay.get().max(DELAY_MIN), now);
        self.limit_bytes = product.saturating_mul(GAIN).max(LIMIT_BYTES_MIN);
        let in_flight = round.bytes_in(round.shortest_rtt, now).min(round.acknowledged_bytes);
        self.base_delay.on_round(now, round.shortest_rtt, in_flight, self.mtu.into());
    }
}

impl Controller for LimitedBbr {
    fn window(&self) -> u64 {
        self.bbr.window().min(self.base_delay.probe_window().unwrap_or(self.limit_bytes))
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, idle: bool, rtt: &RttEstimator) {
        if self.base_delay.probe_window().is_some() {
            // The rate during a probe says nothing about the link.
            self.round = Round::new(now);
        }
        self.base_delay.on_ack(now, sent);
        if now - self.round.began > rtt.get() {
            self.end_round(now);
        }
        self.round.acknowledged_bytes += bytes;
        self.round.shortest_rtt = self.round.shortest_rtt.min(now - sent);

        let base = self.base_delay.get();
        self.bbr_clock.speed =
            if base > rtt.min() { rtt.min().div_duration_f64(base) } else { 1.0 };
        self.bbr.on_ack(self.bbr_clock.at(now), sent, bytes, idle, rtt);
    }

    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.bbr.on_sent(self.bbr_clock.at(now), bytes, last_packet_number);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, idle: bool, largest: Option<u64>) {
        self.bbr.on_end_acks(self.bbr_clock.at(now), in_flight, idle, largest);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, persistent: bool, lost: u64) {
        self.bbr.on_congestion_event(self.bbr_clock.at(now), sent, persistent, lost);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.mtu = new_mtu;
        self.bbr.on_mtu_update(new_mtu);
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { bbr: self.bbr.clone_box(), ..*self })
    }

    fn initial_window(&self) -> u64 {
        self.bbr.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
