//! Refusals: why a peer is turned away. Counts every one and logs at a bounded rate.
//!
//! Promises that a flood of garbage fills neither the log nor the memory. Must not know what a
//! connection carries.

use std::time::Duration;

use quinn::{Connection, VarInt};
use tokio::time::Instant;

use super::framing::FrameError;

/// Refusals logged per [`LOG_SPAN`]; further ones are only counted.
const LOGGED_MAX: u32 = 10;
const LOG_SPAN: Duration = Duration::from_secs(10);
/// Characters of a peer's text that a log line or an error repeats.
const QUOTED_CHARS_MAX: usize = 400;

/// Why a peer is refused: the `reason` label of `peer_refused`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    /// One side rejects the other's certificate.
    Tls,
    /// The peer does not know the cluster's secret.
    Secret,
    /// The peer's name or id is not what its certificate or this node's member list says.
    Name,
    /// The peer broke the protocol.
    Malformed,
    /// The peer announced a frame above the limit.
    Oversized,
    /// The peer missed a deadline.
    Timeout,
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
        }
    }

    /// The QUIC code that closes the connection or the stream; 0 is an orderly end.
    pub(super) fn code(self) -> u32 {
        match self {
            Self::Tls => 1,
            Self::Secret => 2,
            Self::Name => 3,
            Self::Malformed => 4,
            Self::Oversized => 5,
            Self::Timeout => 6,
        }
    }
}

/// One refusal. `detail` says what is wrong and what to do; text from the peer appears in it only
/// escaped and bounded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Refusal {
    pub(super) reason: Reason,
    pub(super) detail: String,
}

impl Refusal {
    pub(super) fn new(reason: Reason, detail: impl Into<String>) -> Self {
        Self { reason, detail: detail.into() }
    }

    /// Closes the connection for this reason, and tells the peer why, unless it does not know the
    /// cluster's secret: a stranger learns nothing.
    pub(super) fn close(&self, connection: &Connection) {
        let said = match self.reason {
            Reason::Secret => &[],
            _ => self.detail.as_bytes(),
        };
        connection.close(VarInt::from_u32(self.reason.code()), said);
    }
}

/// Why no connection was made.
#[derive(Debug)]
pub(super) enum Failure {
    /// This node refuses the peer.
    Refused(Refusal),
    /// The peer refuses this node, for this reason.
    RefusedByPeer(String),
    /// The connection broke, or the peer cannot be reached.
    Lost(String),
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<FrameError> for Failure {
    fn from(error: FrameError) -> Self {
        let detail = format!("the hello cannot be read: {error}");
        match error {
            FrameError::Truncated | FrameError::Damaged(_) => {
                Refusal::new(Reason::Malformed, detail).into()
            }
            FrameError::Oversized { .. } => Refusal::new(Reason::Oversized, detail).into(),
            _ => Self::Lost(error.to_string()),
        }
    }
}

/// Makes a peer's text fit for a log line or an error: bounded, without control characters.
#[must_use]
pub fn printable(text: &str) -> String {
    let shown = |c: char| if c.is_control() { char::REPLACEMENT_CHARACTER } else { c };
    text.chars().take(QUOTED_CHARS_MAX).map(shown).collect()
}

/// What was logged in the current span. `logged` is at most [`LOGGED_MAX`].
pub(super) struct LogWindow {
    began: Instant,
    logged: u32,
    silenced: u64,
}

impl LogWindow {
    pub(super) fn new(began: Instant) -> Self {
        Self { began, logged: 0, silenced: 0 }
    }

    /// Whether to log a refusal at `now`, and how many the span before it left out.
    pub(super) fn admit(&mut self, now: Instant) -> (bool, u64) {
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
    use crate::clock::Clock;

    #[test]
    fn the_text_of_a_peer_is_bounded_and_prints_on_one_line() {
        assert_eq!(printable("no\n\u{1b}[31m \"n1\""), "no\u{fffd}\u{fffd}[31m \"n1\"");
        assert_eq!(printable(&"é".repeat(1000)).chars().count(), 400);
    }

    #[test]
    fn a_flood_of_refusals_is_logged_at_a_bounded_rate_and_summed_up_later() {
        let start = Clock::system().instant();
        let mut window = LogWindow::new(start);
        let logged = (0..1000).filter(|_| window.admit(start).0).count();
        assert_eq!(logged, 10);
        assert_eq!(window.admit(start + LOG_SPAN), (true, 990));
        assert_eq!(window.admit(start + LOG_SPAN), (true, 0));
    }
}
