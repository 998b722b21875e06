//! The audit log's hash chain.
//!
//! Each line has a sequence number and the hash of the previous line, so changing, removing or
//! inserting a line breaks the chain. An attacker with write access could rebuild the whole chain.
//! Detecting that requires a [head](AuditHead) that was saved elsewhere.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::model::Timestamp;

/// The number and hash of the last line. All zeros for an empty log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditHead {
    /// The line number, starting at 1.
    pub n: u64,
    /// The BLAKE3 hash of the line, excluding the newline.
    pub hash: [u8; 32],
}

#[derive(Serialize)]
struct WrittenLine<'a, T> {
    n: u64,
    at: String,
    #[serde(flatten)]
    event: &'a T,
    prev: &'a str,
}

/// The fields needed to verify the chain.
#[derive(Deserialize)]
struct ReadLine<'a> {
    n: u64,
    #[serde(borrow)]
    prev: &'a str,
}

impl AuditHead {
    /// The hash as a hex string.
    #[must_use]
    pub fn hex(&self) -> String {
        blake3::Hash::from_bytes(self.hash).to_hex().to_string()
    }

    /// Appends a line for `event` to `lines` and advances the head.
    #[expect(clippy::expect_used, reason = "encoding plain data into memory cannot fail")]
    pub(in crate::store) fn append(
        &mut self,
        at: Timestamp,
        event: &impl Serialize,
        lines: &mut Vec<u8>,
    ) {
        let n = self.n + 1;
        let begin = lines.len();
        let prev = blake3::Hash::from_bytes(self.hash).to_hex();
        let line = WrittenLine { n, at: at.rfc3339(), event, prev: prev.as_str() };
        serde_json::to_writer(&mut *lines, &line).expect("plain data");
        *self = Self::of(n, lines.get(begin..).unwrap_or_default());
        lines.push(b'\n');
    }

    fn of(n: u64, line: &[u8]) -> Self {
        Self { n, hash: blake3::hash(line).into() }
    }

    /// Verifies the next line, without its newline, and advances the head if it is valid.
    pub(in crate::store) fn follow(&mut self, line: &[u8]) -> Result<(), ChainFault> {
        let after = self.n;
        let expected = self.n + 1;
        let Ok(ReadLine { n, prev }) = serde_json::from_slice(line) else {
            return Err(ChainFault::Unreadable { after });
        };
        let is_next = prev == self.hex();
        match n {
            _ if n == expected && is_next => {}
            _ if n == expected => return Err(ChainFault::Changed { n: after }),
            _ if is_next => return Err(ChainFault::Changed { n: expected }),
            _ if n > expected => {
                return Err(ChainFault::LeftOut { first: expected, last: n - 1 });
            }
            _ => return Err(ChainFault::PutIn { after, n }),
        }
        *self = Self::of(n, line);
        Ok(())
    }

    /// Starts a chain at the oldest surviving line, whose predecessor cannot be checked.
    pub(in crate::store) fn begin(line: &[u8]) -> Result<Self, ChainFault> {
        match serde_json::from_slice(line) {
            Ok(ReadLine { n: 1, .. }) => {
                let mut head = Self::default();
                head.follow(line).map_err(|_| ChainFault::Changed { n: 1 })?;
                Ok(head)
            }
            Ok(ReadLine { n, .. }) if n > 0 => Ok(Self::of(n, line)),
            _ => Err(ChainFault::Unreadable { after: 0 }),
        }
    }
}

impl fmt::Display for AuditHead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.n, self.hex())
    }
}

impl FromStr for AuditHead {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = |(n, hash): (&str, &str)| n.parse().ok().zip(blake3::Hash::from_hex(hash).ok());
        match text.split_once(':').and_then(parse) {
            Some((n, hash)) if n > 0 => Ok(Self { n, hash: hash.into() }),
            _ => Err("expected N:HASH, a line number and its 64-digit hash, as shown by `GET \
                      /cluster` and in the node's log"
                .to_owned()),
        }
    }
}

/// Formats "line 3 is" or "lines 3 to 5 are".
pub(super) fn lines_are(first: u64, last: u64) -> String {
    if first == last { format!("line {first} is") } else { format!("lines {first} to {last} are") }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::store) enum ChainFault {
    #[error("the line after line {after} is not a valid audit line: it was changed or truncated")]
    Unreadable { after: u64 },
    #[error("line {n} was changed: it does not match the hash chain")]
    Changed { n: u64 },
    #[error("{} missing", lines_are(*first, *last))]
    LeftOut { first: u64, last: u64 },
    #[error("a line numbered {n} was inserted after line {after}")]
    PutIn { after: u64, n: u64 },
    #[error("line {n} does not match the given head: the log was rewritten at or before this line")]
    NotAsNoted { n: u64 },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tampering_is_detected_at_the_affected_line() {
        let mut head = AuditHead::default();
        let mut text = Vec::new();
        for key in ["a", "b\n", "c", "d"] {
            let event = std::collections::BTreeMap::from([("key", key)]);
            head.append(Timestamp::ZERO, &event, &mut text);
        }
        let text = String::from_utf8(text).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 4, "newlines in keys must be escaped");
        let follow = |lines: &[&str]| {
            let mut at = AuditHead::begin(lines[0].as_bytes())?;
            lines[1..].iter().try_for_each(|line| at.follow(line.as_bytes()))?;
            Ok(at)
        };
        assert_eq!(follow(&lines), Ok(head));
        assert_eq!(follow(&lines[1..]), Ok(head), "a chain can start at any line");
        let changed = lines[1].replace("\"b", "\"x");
        let again = lines[1];
        let unlike = lines[2].replace("\"n\":3", "\"n\":7");
        for (lines, fault) in [
            ([lines[0], &changed, lines[2], lines[3]], ChainFault::Changed { n: 2 }),
            ([lines[0], lines[1], &unlike, lines[3]], ChainFault::Changed { n: 3 }),
            ([lines[0], lines[3], "", ""], ChainFault::LeftOut { first: 2, last: 3 }),
            ([lines[0], lines[1], again, lines[2]], ChainFault::PutIn { after: 2, n: 2 }),
            ([lines[0], &lines[1][..20], "", ""], ChainFault::Unreadable { after: 1 }),
        ] {
            assert_eq!(follow(&lines), Err(fault));
        }
        assert_eq!(head.to_string().parse(), Ok(head));
        assert!("4:ab".parse::<AuditHead>().is_err());
    }
}
