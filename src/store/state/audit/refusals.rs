//! Buffers denied requests between flushes, which happen about once a second.
//!
//! The buffer is bounded. The first few requests from each address are logged individually, and the
//! rest are only counted.

use std::collections::HashMap;
use std::net::IpAddr;

use serde::Serialize;

use super::Author;
use kvs_core::model::Timestamp;

/// The maximum number of individual lines per address and flush.
const ADDRESS_LINES_MAX: u64 = 10;
/// The maximum number of individual lines per flush.
const LINES_MAX: usize = 100;
/// Addresses beyond this limit share a single counter.
const ADDRESSES_MAX: usize = 100;

/// A denied request.
#[derive(Clone, Debug, Default, Serialize)]
pub struct RejectedAccess {
    /// The HTTP status of the response.
    pub status: u16,
    /// The error code in the response.
    pub code: &'static str,
    /// The required scope, if the token lacked it.
    pub missing_scope: Option<String>,
    /// The client. Token claims are only included if the signature is valid.
    #[serde(flatten)]
    pub author: Author,
    /// The raw request path.
    pub path: String,
}

#[derive(Serialize)]
#[serde(untagged)]
pub(crate) enum RejectionLine {
    One {
        at: String,
        #[serde(flatten)]
        rejection: Box<RejectedAccess>,
    },
    /// The requests that were only counted. The shared counter has no address.
    Further { at: String, further: u64, address: Option<IpAddr> },
}

/// The requests denied since the last flush.
#[derive(Default)]
pub(crate) struct RejectionWindow {
    lines: Vec<RejectionLine>,
    counts: HashMap<Option<IpAddr>, RejectionCounts>,
}

#[derive(Default)]
struct RejectionCounts {
    logged: u64,
    further: u64,
}

impl RejectionWindow {
    pub(crate) fn note(
        &mut self,
        now: Timestamp,
        address: Option<IpAddr>,
        rejection: impl FnOnce() -> RejectedAccess,
    ) {
        let has_room = self.counts.contains_key(&address) || self.counts.len() < ADDRESSES_MAX;
        let counts = self.counts.entry(if has_room { address } else { None }).or_default();
        if counts.logged < ADDRESS_LINES_MAX && self.lines.len() < LINES_MAX {
            counts.logged += 1;
            let rejection = Box::new(rejection());
            self.lines.push(RejectionLine::One { at: now.rfc3339(), rejection });
        } else {
            counts.further += 1;
        }
    }

    pub(crate) fn into_lines(mut self, now: Timestamp) -> Vec<RejectionLine> {
        for (address, RejectionCounts { further, .. }) in self.counts {
            if further > 0 {
                self.lines.push(RejectionLine::Further { at: now.rfc3339(), further, address });
            }
        }
        self.lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_counted_and_takes_bounded_room() {
        let mut window = RejectionWindow::default();
        let rejection = RejectedAccess::default;
        let address = |n: u32| Some(IpAddr::from(n.to_be_bytes()));
        for _ in 0..1000 {
            window.note(Timestamp::ZERO, address(1), rejection);
        }
        assert_eq!((window.lines.len(), window.counts[&address(1)].further), (10, 990));
        for n in 0..100_000 {
            window.note(Timestamp::ZERO, address(n), rejection);
        }
        assert!(window.lines.len() <= LINES_MAX && window.counts.len() <= ADDRESSES_MAX + 1);
        let requests = window.into_lines(Timestamp::ZERO).into_iter().map(|line| match line {
            RejectionLine::One { .. } => 1,
            RejectionLine::Further { further, .. } => further,
        });
        assert_eq!(requests.sum::<u64>(), 101_000, "each is logged or counted");
    }
}
