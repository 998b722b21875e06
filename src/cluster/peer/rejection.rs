//! Reasons for rejecting a peer, and the rate limit that keeps rejections from flooding the log.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{Connection, ConnectionError, VarInt};
use tokio::time::Instant;

use super::PeerError;
use kvs_runtime::clock::Clock;
use kvs_runtime::telemetry::Metrics;

/// The maximum number of rejections logged per [`LOG_SPAN`].
const LOGGED_MAX: u32 = 10;
const LOG_SPAN: Duration = Duration::from_secs(10);
/// The length at which text from a peer is truncated in logs and errors.
const QUOTED_CHARS_MAX: usize = 400;

/// The `reason` label of the `peer_refused` metric. The numbers are sent to the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    /// One side rejected the other's certificate.
    Tls = 1,
    /// The peer does not know the cluster's secret.
    Secret = 2,
    /// The peer's name or id doesn't match its certificate or the member list.
    Name = 3,
    /// The peer violated the protocol.
    Malformed = 4,
    /// The peer announced a frame that exceeds the size limit.
    Oversized = 5,
    /// The peer missed a deadline.
    Timeout = 6,
    /// A site was turned away.
    Site = 7,
}

impl Reason {
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Tls => "tls",
            Self::Secret => "secret",
            Self::Name => "name",
            Self::Malformed => "malformed",
            Self::Oversized => "oversized",
            Self::Timeout => "timeout",
            Self::Site => "site",
        }
    }

    /// Returns the QUIC error code to close with. Zero is reserved for a graceful close.
    pub(super) fn code(self) -> u32 {
        self as u32
    }
}

/// A rejection with advice for the operator. Any text from the peer must be escaped and truncated
/// before it goes into `detail`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rejection {
    pub(super) reason: Reason,
    pub(super) detail: String,
}

impl Rejection {
    pub(super) fn new(reason: Reason, detail: impl Into<String>) -> Self {
        Self { reason, detail: detail.into() }
    }

    /// Closes the connection. The details are withheld from peers that failed to prove the cluster
    /// secret.
    pub(super) fn close(&self, connection: &Connection) {
        let said = match self.reason {
            Reason::Secret => &[],
            _ => self.detail.as_bytes(),
        };
        connection.close(VarInt::from_u32(self.reason.code()), said);
    }
}

/// The reason a connection could not be established.
#[derive(Debug)]
pub(super) enum ConnectError {
    Rejected(Rejection),
    RejectedByPeer(String),
    /// The connection broke, or the peer cannot be reached.
    Lost(String),
}

impl From<Rejection> for ConnectError {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

/// Returns the hub's reason if it has turned this site away.
pub(super) fn hub_rejection(error: &ConnectionError) -> Option<PeerError> {
    let ConnectionError::ApplicationClosed(close) = error else { return None };
    let said = printable(&String::from_utf8_lossy(&close.reason));
    (close.error_code == Reason::Site.code().into()).then_some(PeerError::Rejected(said))
}

/// Sanitizes text from a peer by truncating it and replacing control characters.
pub fn printable(text: &str) -> String {
    text.chars()
        .take(QUOTED_CHARS_MAX)
        .map(|c| if c.is_control() { char::REPLACEMENT_CHARACTER } else { c })
        .collect()
}

/// Counts every rejection, and logs as many as a [`LogWindow`] admits.
pub(super) struct RejectionLog {
    /// What the log calls the rejected party: "peer" or "site".
    party: &'static str,
    window: Mutex<LogWindow>,
    clock: Clock,
    metrics: Arc<Metrics>,
}

impl RejectionLog {
    pub(super) fn new(party: &'static str, clock: Clock, metrics: Arc<Metrics>) -> Self {
        Self { party, window: Mutex::new(LogWindow::new(clock.instant())), clock, metrics }
    }

    pub(super) fn record(&self, address: SocketAddr, rejection: &Rejection) {
        let Rejection { reason, detail } = rejection;
        self.metrics.peer_refused.get_or_create(&[("reason", reason.label())]).inc();
        let mut window = self.window.lock();
        let (admitted, silenced) = window.should_log(self.clock.instant());
        drop(window);
        let party = self.party;
        if silenced > 0 {
            tracing::warn!("suppressed {silenced} more warnings about refused {party}s");
        }
        if admitted {
            tracing::warn!(reason = reason.label(), "refused the {party} at {address}: {detail}");
        }
    }
}

/// A fixed-window rate limiter for log lines.
struct LogWindow {
    began: Instant,
    logged: u32,
    silenced: u64,
}

impl LogWindow {
    fn new(began: Instant) -> Self {
        Self { began, logged: 0, silenced: 0 }
    }

    /// Returns whether to log a rejection at `now`, and how many were suppressed if a window has
    /// just ended.
    fn should_log(&mut self, now: Instant) -> (bool, u64) {
        let mut silenced = 0;
        if now.duration_since(self.began) >= LOG_SPAN {
            silenced = self.silenced;
            *self = Self::new(now);
        }
        let admitted = self.logged < LOGGED_MAX;
        if admitted {
            self.logged += 1;
        } else {
            self.silenced += 1;
        }
        (admitted, silenced)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_a_peer_is_bounded_and_prints_on_one_line() {
        assert_eq!(printable("no\n\u{1b}[31m \"n1\""), "no\u{fffd}\u{fffd}[31m \"n1\"");
        assert_eq!(printable(&"é".repeat(1000)).chars().count(), 400);
    }

    #[test]
    fn a_flood_of_rejections_is_logged_at_a_bounded_rate_and_summed_up_later() {
        let start = Clock::system().instant();
        let mut window = LogWindow::new(start);
        let logged = (0..1000).filter(|_| window.should_log(start).0).count();
        assert_eq!(logged, 10);
        assert_eq!(window.should_log(start + LOG_SPAN), (true, 990));
        assert_eq!(window.should_log(start + LOG_SPAN), (true, 0));
    }
}
