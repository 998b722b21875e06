//! The value of a register.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Ballot, Proposal, Roster};
use crate::model::{Content, Dot, Key, Receipt, Record, Timestamp};
use crate::proto::context::Run;
use crate::proto::list::{list, map};
use crate::proto::wire::{self, WireError};

/// The maximum size of a strong key's value.
pub const STRONG_VALUE_BYTES_MAX: usize = 512 << 10;
/// No write may grow the values of a register beyond this size.
pub const STATE_BYTES_MAX: usize = 2 << 20;
/// How many processes a state remembers as having changed it.
const MARKS_MAX: usize = 16;
/// How many requests with a client's uuid a state remembers.
const REMEMBERED_MAX: usize = 100;
/// The limits on the results of patches among those: for each one, and for all together.
const PATCHED_BYTES_MAX: usize = 1 << 10;
const ALL_PATCHED_BYTES_MAX: usize = 4 << 10;
/// The writes of a register can be this much later than the latest plausible time.
const AHEAD_MAX: Duration = Duration::from_secs(365 * 86_400);

/// The keys of one register. A deleted key simply leaves it, so nothing ever has to be collected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The dot of the latest write, or `None` if the register has never been used. The register is
    /// the actor, so its dots have no gaps, whichever node proposed them.
    pub last: Option<Dot>,
    /// The timestamp of the latest write. It outlives deletes, so a key's timestamps always rise.
    pub latest: Timestamp,
    /// The values, and the tombstones of the latest attempt.
    #[serde(deserialize_with = "map")]
    pub records: BTreeMap<Key, Record>,
    /// The ballot of each process's latest change, oldest first.
    #[serde(deserialize_with = "list")]
    marks: Vec<Ballot>,
    /// Oldest first.
    #[serde(deserialize_with = "list")]
    remembered: Vec<Remembered>,
    /// Only in [`Register::ROSTER`](super::Register::ROSTER).
    pub next_roster: Option<Roster>,
}

/// The response to a request with a client's uuid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Remembered {
    /// Hashes of the key and of the whole request.
    key: [u8; 4],
    request: [u8; 8],
    receipt: Receipt,
}

/// What a state says about a proposer's earlier attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    /// It contains the changes of the attempt with this index.
    Found(usize),
    /// It contains none of them.
    Absent,
    /// So many other processes have changed it since that there is no way to tell.
    Forgotten,
}

fn short_hash<const N: usize>(bytes: &[u8]) -> [u8; N] {
    let mut hash = [0; N];
    blake3::Hasher::new().update(bytes).finalize_xof().fill(&mut hash);
    hash
}

impl State {
    /// Encodes the state for the voters.
    #[must_use]
    pub fn propose(&self, ballot: Ballot) -> Proposal {
        Proposal { ballot, writes: self.writes(), state: Bytes::from(wire::encode(self)) }
    }

    /// Decodes a proposal's state.
    ///
    /// # Errors
    /// Fails if the bytes are malformed, or if a record is invalid.
    pub fn decode(proposal: &Proposal) -> Result<Self, WireError> {
        let state: Self = wire::decode(&proposal.state)?;
        let is_valid = |(key, record): (&Key, &Record)| {
            key.is_strong() && record.header.version.timestamp <= state.latest && record.is_whole()
        };
        if state.latest > Timestamp::YEAR_2201.plus(AHEAD_MAX)
            || !state.records.iter().all(is_valid)
        {
            return Err(WireError("a register contains an invalid record".to_owned()));
        }
        Ok(state)
    }

    /// The dots of all writes that have led to this state.
    #[must_use]
    pub fn writes(&self) -> Option<Run> {
        self.last.map(|last| Run(Dot::new(last.actor, 1), last.counter.get()))
    }

    /// Returns the value of `key`. It stays until an attempt deletes it, even if it has expired.
    #[must_use]
    pub fn value(&self, key: &Key) -> Option<&Record> {
        self.records.get(key).filter(|record| record.header.content != Content::Tombstone)
    }

    /// Returns the keys whose values have expired at `now`.
    pub fn expired(&self, now: Timestamp) -> impl Iterator<Item = &Key> {
        let is_over = move |record: &Record| record.header.expires_at.is_some_and(|at| at <= now);
        self.records.iter().filter(move |(_, record)| is_over(record)).map(|(key, _)| key)
    }

    /// The size that counts towards [`STATE_BYTES_MAX`].
    #[must_use]
    pub fn bytes(&self) -> usize {
        let size = |(key, record): (&Key, &Record)| {
            wire::record_bytes(key.as_bytes().len(), record.header.content.size())
        };
        self.records.iter().map(size).sum()
    }

    /// Records that the attempt with `ballot` has changed the state.
    pub fn mark(&mut self, ballot: Ballot) {
        self.marks.retain(|mark| mark.process != ballot.process);
        self.marks.push(ballot);
        self.marks.drain(..self.marks.len().saturating_sub(MARKS_MAX));
    }

    /// Looks for the marks of `attempts`, which are in the order in which they were made.
    #[must_use]
    pub fn find_mark(&self, attempts: &[Ballot]) -> Mark {
        if let Some(index) = attempts.iter().position(|ballot| self.marks.contains(ballot)) {
            return Mark::Found(index);
        }
        let is_full = self.marks.len() >= MARKS_MAX;
        match (attempts.first(), self.marks.first()) {
            (Some(first), Some(oldest)) if is_full && first < oldest => Mark::Forgotten,
            _ => Mark::Absent,
        }
    }

    /// Remembers the response to a request, and forgets the oldest ones.
    pub fn remember(&mut self, key: &Key, request: &[u8], mut receipt: Receipt) {
        receipt.patched.take_if(|value| value.len() > PATCHED_BYTES_MAX);
        let key = short_hash(key.as_bytes());
        self.remembered.push(Remembered { key, request: short_hash(request), receipt });
        self.remembered.drain(..self.remembered.len().saturating_sub(REMEMBERED_MAX));
        let mut patched_bytes = 0;
        for Remembered { receipt, .. } in self.remembered.iter_mut().rev() {
            patched_bytes += receipt.patched.as_ref().map_or(0, Bytes::len);
            receipt.patched.take_if(|_| patched_bytes > ALL_PATCHED_BYTES_MAX);
        }
    }

    /// Returns the response to an earlier request to `key` with this uuid, and whether that was the
    /// same `request`.
    #[must_use]
    pub fn recall(&self, key: &Key, uuid: Uuid, request: &[u8]) -> Option<(&Receipt, bool)> {
        let mut with_uuid = self.remembered.iter().filter(|it| it.receipt.uuid == uuid);
        let found = with_uuid.find(|it| it.key == short_hash(key.as_bytes()))?;
        Some((&found.receipt, found.request == short_hash(request)))
    }
}
