//! The chain: each line of an audit log has a number, and the hash of the line before.
//!
//! So a line cannot be changed, left out or put in without every later line, and the hash of the
//! last one stands for all of them. Whoever can write the files can make the chain anew; only a
//! [head](AuditHead) that was noted elsewhere shows that. Pure: no files, no clock.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::model::Timestamp;

/// Number and hash of the last line; before the first one, zeros.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditHead {
    /// The number, from 1 on.
    pub n: u64,
    /// The BLAKE3 hash of the line, without its end.
    pub hash: [u8; 32],
}

/// A line, around what it event.
#[derive(Serialize)]
struct WrittenLine<'a, T> {
    n: u64,
    at: String,
    #[serde(flatten)]
    event: &'a T,
    prev: &'a str,
}

/// What of a line the chain consists of.
#[derive(Deserialize)]
struct ReadLine<'a> {
    n: u64,
    #[serde(borrow)]
    prev: &'a str,
}

impl AuditHead {
    /// The hash in hexadecimal digits.
    #[must_use]
    pub fn hex(&self) -> String {
        blake3::Hash::from_bytes(self.hash).to_hex().to_string()
    }

    /// Adds a line to `lines`, which becomes the last one.
    #[expect(clippy::expect_used, reason = "encoding plain data into memory cannot fail")]
    pub(in crate::store) fn append(
        &mut self,
        at: Timestamp,
        event: &impl Serialize,
        lines: &mut Vec<u8>,
    ) {
        let (n, begin) = (self.n + 1, lines.len());
        let prev = blake3::Hash::from_bytes(self.hash).to_hex();
        let line = WrittenLine { n, at: at.rfc3339(), event, prev: prev.as_str() };
        serde_json::to_writer(&mut *lines, &line).expect("plain data");
        *self = Self::of(n, lines.get(begin..).unwrap_or_default());
        lines.push(b'\n');
    }

    fn of(n: u64, line: &[u8]) -> Self {
        Self { n, hash: blake3::hash(line).into() }
    }

    /// Follows the chain by one line, given without its end.
    ///
    /// # Errors
    /// What disagrees; this stays as it is.
    pub(in crate::store) fn follow(&mut self, line: &[u8]) -> Result<(), ChainFault> {
        let (after, expected) = (self.n, self.n + 1);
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

    /// Begins with the first line that is left: the lines before it are not known.
    ///
    /// # Errors
    /// When it is no line.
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
            _ => Err("a head is N:HASH, the number of a line and its hash of 64 digits, as `GET \
                      /cluster` and the log of the node show them"
                .to_owned()),
        }
    }
}

/// Says which lines a fault is about, and "is" or "are".
pub(super) fn lines_are(first: u64, last: u64) -> String {
    if first == last { format!("line {first} is") } else { format!("lines {first} to {last} are") }
}

/// Where a chain breaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::store) enum ChainFault {
    #[error("what follows line {after} is no line of an audit log: it was changed or cut")]
    Unreadable { after: u64 },
    #[error("line {n} was changed: its hash is not the one that the log has of it")]
    Changed { n: u64 },
    #[error("{} left out", lines_are(*first, *last))]
    LeftOut { first: u64, last: u64 },
    #[error("after line {after} comes a line {n}, which was put in")]
    PutIn { after: u64, n: u64 },
    #[error(
        "line {n} is not the one that was noted: it or a line before it was changed, and the log \
         made anew from there on"
    )]
    NotAsNoted { n: u64 },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whatever_is_done_to_a_line_is_found_there() {
        let (mut head, mut text) = (AuditHead::default(), Vec::new());
        for key in ["a", "b\n", "c", "d"] {
            let event = std::collections::BTreeMap::from([("key", key)]);
            head.append(Timestamp::ZERO, &event, &mut text);
        }
        let text = String::from_utf8(text).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 4, "a line is a line, whatever the key");
        let follow = |lines: &[&str]| {
            let mut at = AuditHead::begin(lines[0].as_bytes())?;
            lines[1..].iter().try_for_each(|line| at.follow(line.as_bytes()))?;
            Ok(at)
        };
        assert_eq!(follow(&lines), Ok(head));
        assert_eq!(follow(&lines[1..]), Ok(head), "the beginning may be gone");
        let changed = lines[1].replace("\"b", "\"x");
        let (again, unlike) = (lines[1], lines[2].replace("\"n\":3", "\"n\":7"));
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
