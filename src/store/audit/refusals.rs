//! Buffers denied requests between flushes, which happen about once a second.
//!
//! The buffer is bounded. The first few requests from each address are logged individually, and the
//! rest are only counted.

use std::collections::HashMap;
use std::net::IpAddr;

use serde::Serialize;

use super::Author;
use super::chain::AuditHead;
use crate::model::Timestamp;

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

/// A summary line for requests that were only counted.
#[derive(Serialize)]
struct FurtherRejections {
    further: u64,
    /// `null` for the shared counter.
    address: Option<IpAddr>,
}

/// The requests denied since the last flush.
#[derive(Default)]
pub(super) struct RejectionWindow {
    lines: Vec<(Timestamp, RejectedAccess)>,
    /// For each address, the total number of requests and the number not logged individually.
    counts: HashMap<Option<IpAddr>, (u64, u64)>,
}

impl RejectionWindow {
    pub fn note(
        &mut self,
        now: Timestamp,
        address: Option<IpAddr>,
        rejection: impl FnOnce() -> RejectedAccess,
    ) {
        let is_known = self.counts.contains_key(&address) || self.counts.len() < ADDRESSES_MAX;
        let (all, further) = self.counts.entry(address.filter(|_| is_known)).or_default();
        *all += 1;
        if *all <= ADDRESS_LINES_MAX && self.lines.len() < LINES_MAX {
            self.lines.push((now, rejection()));
        } else {
            *further += 1;
        }
    }

    pub fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    /// Serializes the buffer as log lines and advances `head`.
    pub fn write(self, now: Timestamp, head: &mut AuditHead) -> Vec<u8> {
        let mut text = Vec::new();
        for (at, rejection) in &self.lines {
            head.append(*at, rejection, &mut text);
        }
        for (address, (_, further)) in self.counts {
            if further > 0 {
                head.append(now, &FurtherRejections { further, address }, &mut text);
            }
        }
        text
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
        assert_eq!((window.lines.len(), window.counts[&address(1)]), (10, (1000, 990)));
        for n in 0..100_000 {
            window.note(Timestamp::ZERO, address(n), rejection);
        }
        assert!(window.lines.len() <= LINES_MAX && window.counts.len() <= ADDRESSES_MAX + 1);
        let mut head = AuditHead::default();
        let lines = window.lines.len() as u64;
        let text = String::from_utf8(window.write(Timestamp::ZERO, &mut head)).unwrap();
        let further = text.lines().filter_map(|line| {
            serde_json::from_str::<serde_json::Value>(line).unwrap()["further"].as_u64()
        });
        assert_eq!(lines + further.sum::<u64>(), 101_000, "each is logged or counted");
        assert_eq!(text.lines().count() as u64, head.n);
    }
}
