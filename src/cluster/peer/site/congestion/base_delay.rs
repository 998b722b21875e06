//! Estimates a path's round trip without queues. Unlike quinn's minimum, the estimate can rise.
//!
//! A long round trip means either a longer path, which needs a larger window, or a queue, which a
//! larger window would make worse. To tell them apart, a *probe* briefly sends less. That shortens
//! the connection's own queue, but not the path.

use std::time::{Duration, Instant};

/// On a LAN, the nodes' own work takes much longer than the shortest round trip.
pub(super) const DELAY_MIN: Duration = Duration::from_millis(20);
/// A probe cuts the bytes in flight by this factor. It exceeds the limit's gain, so that a probe
/// also lowers an estimate that is too high.
const PROBE_DIVISOR: u64 = super::GAIN + 1;
/// The pause between two probes, in round trips.
const PAUSE_ROUNDS: u32 = 8;
/// The pause if the connection's own queue was a large part of the round trip. The link is then full, and
/// probes only slow it down.
const FULL_LINK_PAUSE_ROUNDS: u32 = 64;
/// A probe has found a queue if it shortens the round trip by this fraction. The fraction is small,
/// because other sites may have filled most of the same queue.
const QUEUE_SHARE_DIVISOR: u32 = 64;

#[derive(Clone, Copy)]
pub(super) struct BaseDelay {
    estimate: Duration,
    probe: Option<Probe>,
    /// When the pause after the last probe ends, and the round trip that caused that probe.
    pause: Option<(Instant, Duration)>,
}

#[derive(Clone, Copy)]
struct Probe {
    began: Instant,
    window: u64,
    /// The shortest round trip just before the probe.
    rtt_before: Duration,
    /// The shortest round trip during the probe.
    rtt: Duration,
}

impl BaseDelay {
    pub(super) fn new() -> Self {
        Self { estimate: Duration::MAX, probe: None, pause: None }
    }

    pub(super) fn get(&self) -> Duration {
        self.estimate
    }

    /// The most bytes that may be in flight, if a probe is running.
    pub(super) fn probe_window(&self) -> Option<u64> {
        self.probe.map(|probe| probe.window)
    }

    pub(super) fn on_ack(&mut self, now: Instant, sent: Instant) {
        let rtt = now - sent;
        self.estimate = self.estimate.min(rtt);
        let Some(probe) = &mut self.probe else { return };
        probe.rtt = probe.rtt.min(rtt);
        if sent >= probe.began + probe.rtt_before {
            if probe.rtt + probe.rtt_before / QUEUE_SHARE_DIVISOR > probe.rtt_before {
                self.estimate = probe.rtt.min(probe.rtt_before);
            }
            let is_full = probe.rtt < probe.rtt_before * 3 / 4;
            let rounds = if is_full { FULL_LINK_PAUSE_ROUNDS } else { PAUSE_ROUNDS };
            self.pause = Some((now + probe.rtt_before * rounds, probe.rtt_before));
            self.probe = None;
        }
    }

    /// Starts a probe if even the shortest `rtt` of a round was far above the estimate. During
    /// a pause, it has to be far above the round trip that was last probed.
    pub(super) fn on_round(&mut self, now: Instant, rtt: Duration, in_flight: u64, mtu: u64) {
        // quinn never fills the window completely, so this lets two packets through. The
        // acknowledgement of a single packet would be delayed.
        let window = (in_flight / PROBE_DIVISOR).max(3 * mtu);
        let sends_less = in_flight > window - mtu / 2;
        let usual = self.pause.filter(|(end, _)| now < *end).map_or(self.estimate, |(_, rtt)| rtt);
        if rtt / 2 > usual.max(DELAY_MIN) && sends_less {
            self.probe = Some(Probe { began: now, window, rtt_before: rtt, rtt: Duration::MAX });
        }
    }
}
