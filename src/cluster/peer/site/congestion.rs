//! The congestion controller of a site's connection: BBR, with a limit on its window.
//!
//! Cubic takes every loss for congestion, and crawls on a radio link. But quinn's BBR often
//! overestimates a slow link many times over, and then sends whatever flow control allows. With three
//! busy streams, a link of 1 Mbit/s dropped over half of the packets, including those of small writes.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{BbrConfig, Controller, ControllerFactory};
use quinn_proto::RttEstimator;

/// Ten packets, as in RFC 9002. quinn's BBR would start with 200, a minute's worth at 32 kbit/s.
const INITIAL_WINDOW_BYTES: u64 = 12_000;
/// The limit is this multiple of the measured bandwidth-delay product, so that the rate can grow.
const GAIN: u64 = 3;
/// A connection that has been idle has no measurement, and starts from this limit. It fits into
/// a queue of 250 ms at 1 Mbit/s.
const LIMIT_BYTES_MIN: u64 = 32 << 10;
/// On a LAN, the nodes' own work takes much longer than the shortest round trip.
const DELAY_MIN: Duration = Duration::from_millis(20);

pub(super) struct Factory;

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let mut config = BbrConfig::default();
        config.initial_window(INITIAL_WINDOW_BYTES);
        Box::new(LimitedBbr { bbr: Arc::new(config).build(now, mtu), limit: Limit::new(now) })
    }
}

/// Measures the delivery rate over whole round trips, which a burst of packets cannot distort.
#[derive(Clone, Copy)]
struct Limit {
    bytes: u64,
    round_began: Instant,
    acknowledged_bytes: u64,
}

impl Limit {
    fn new(now: Instant) -> Self {
        Self { bytes: LIMIT_BYTES_MIN, round_began: now, acknowledged_bytes: 0 }
    }

    fn on_ack(&mut self, now: Instant, bytes: u64, smoothed_rtt: Duration, min_rtt: Duration) {
        let elapsed = now - self.round_began;
        if elapsed > smoothed_rtt {
            let delay = min_rtt.max(DELAY_MIN).as_nanos();
            let product = u128::from(self.acknowledged_bytes) * delay / elapsed.as_nanos();
            let limit = u64::try_from(product).unwrap_or(u64::MAX).saturating_mul(GAIN);
            *self = Self { bytes: limit.max(LIMIT_BYTES_MIN), ..Self::new(now) };
        }
        self.acknowledged_bytes += bytes;
    }
}

struct LimitedBbr {
    bbr: Box<dyn Controller>,
    limit: Limit,
}

impl Controller for LimitedBbr {
    fn window(&self) -> u64 {
        self.bbr.window().min(self.limit.bytes)
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, idle: bool, rtt: &RttEstimator) {
        self.limit.on_ack(now, bytes, rtt.get(), rtt.min());
        self.bbr.on_ack(now, sent, bytes, idle, rtt);
    }

    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.bbr.on_sent(now, bytes, last_packet_number);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, idle: bool, largest: Option<u64>) {
        self.bbr.on_end_acks(now, in_flight, idle, largest);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, persistent: bool, lost: u64) {
        self.bbr.on_congestion_event(now, sent, persistent, lost);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.bbr.on_mtu_update(new_mtu);
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { bbr: self.bbr.clone_box(), limit: self.limit })
    }

    fn initial_window(&self) -> u64 {
        self.bbr.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvs_runtime::clock::Clock;

    /// Returns the limit after a second on a link that delivers this many bytes each millisecond.
    fn limit_at(bytes_per_ms: u64, queue_ms: u64) -> u64 {
        let (began, ms) = (Clock::system().instant().into_std(), Duration::from_millis);
        let mut limit = Limit::new(began);
        for elapsed in 0..1000 {
            limit.on_ack(began + ms(elapsed), bytes_per_ms, ms(70 + queue_ms), ms(70));
        }
        limit.bytes
    }

    #[test]
    fn the_limit_follows_the_rate_but_not_the_queue() {
        assert_eq!([0, 250].map(|queue| limit_at(125, queue)), [LIMIT_BYTES_MIN; 2]);
        assert_eq!([0, 250].map(|queue| limit_at(1000, queue)), [GAIN * 70_000; 2]);
    }
}
