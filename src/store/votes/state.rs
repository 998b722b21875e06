//! The state of a register, as a proposer reads and changes it.
//!
//! | row | value |
//! |---|---|
//! | `k` key | its [`Record`]. A deleted key has no row, so nothing ever has to be collected |
//! | `m` voter | the [`DedupEntry`] of its last batch |
//! | `u` uuid, hash of the key | a [`RememberedVerdict`] response |
//! | `r` | the next configuration, only in the register that decides it |

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::request::{Selection, Verdict};
use crate::engine::{Engine, StorageError};
use crate::format::votes::{read_row, read_rows, still_has, visit_rows};
use crate::format::{Rows, checked_key};
use crate::types::Entry;
use kvs_core::model::{Content, Key, NodeId, Prefix, Record, Timestamp, Version};
use kvs_core::proto::quorum::{Ballot, Head, Proposal, Register, Vote, VoterConfig};
use kvs_core::proto::wire::{self, record_bytes};

const VALUE: &str = "k";
const DEDUP: &str = "m";
const UUID: &str = "u";
const NEXT_CONFIG: &str = "r";

/// How long a client's uuid is remembered, and how many are.
const REMEMBERED_FOR: Duration = Duration::from_secs(600);
const REMEMBERED_MAX: u64 = 10_000;
/// Forgetting reads all of them, so it waits until these limits are exceeded by a tenth.
const SLACK: u32 = 10;
/// A longer response counts as several.
const RESPONSE_BYTES: usize = 256;
/// The writes of a register can be this much later than the latest plausible time.
const AHEAD_MAX: Duration = Duration::from_secs(365 * 86_400);

/// A voter's last batch, and the results of those requests in it that have left a trace.
///
/// Its format is frozen.
#[derive(Serialize, Deserialize)]
pub(super) struct DedupEntry {
    pub(super) number: (u64, u64),
    pub(super) results: Vec<Option<(Verdict, Option<Version>)>>,
}

/// The response to a request with a client's uuid.
///
/// Its format is frozen.
#[derive(Serialize, Deserialize)]
pub(super) struct RememberedVerdict {
    /// When the request arrived, or the date in its uuid if that is later.
    pub(super) date: Timestamp,
    pub(super) uuid_date: Option<Timestamp>,
    /// A hash of the request.
    pub(super) request: [u8; 8],
    pub(super) verdict: Verdict,
}

pub(crate) struct RegisterState<'a> {
    engine: &'a dyn Engine,
    register: Register,
    /// The ballot of this node's vote, which has the rows that are not in `changed`. `None` if
    /// `changed` is the whole state.
    base: Option<Ballot>,
    pub(super) head: Head,
    changed: BTreeMap<String, Option<Bytes>>,
}

fn value_name(key: &Key) -> String {
    format!("{VALUE}{}", key.as_str())
}

fn dedup_name(voter: NodeId) -> String {
    // The other half of an id is its date.
    let random = voter.as_bytes().last_chunk().copied().map_or(0, u64::from_be_bytes);
    format!("{DEDUP}{random:x}")
}

/// `key` is `None` for a transaction.
fn uuid_name(uuid: Uuid, key: Option<&Key>) -> String {
    let hash = blake3::hash(key.map_or_default(Key::as_bytes));
    format!("{UUID}{}{:.8}", uuid.simple(), hash.to_hex().as_str())
}

fn decode<T: DeserializeOwned>(name: &str, bytes: &[u8]) -> Result<T, StorageError> {
    wire::decode(bytes).map_err(|error| StorageError::damaged(name, error.to_string()))
}

fn weight(row: &[u8]) -> u64 {
    row.len().div_ceil(RESPONSE_BYTES) as u64
}

pub(super) fn size(key: &Key, record: &Record) -> u64 {
    match record.header.content {
        Content::Tombstone => 0,
        Content::Value { .. } => {
            record_bytes(key.as_bytes().len(), record.body.len() as u64) as u64
        }
    }
}

/// Visits the values under `prefix` that a voter has accepted and that are live at `now`, in a
/// database that no store is using. They are not in key order.
///
/// # Errors
/// Fails if a vote cannot be read, or if `visit` fails.
pub fn visit_votes(
    engine: &dyn Engine,
    prefix: &Prefix,
    now: Timestamp,
    visit: &mut dyn FnMut(Key, Entry) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    visit_rows(engine, |name, row| {
        let Some(key) = name.strip_prefix(VALUE) else { return Ok(()) };
        let (key, Record { header, body }) = (checked_key(key.as_bytes())?, decode(name, row)?);
        if !prefix.covers(&key) || key.is_internal() || !header.is_live(now) {
            return Ok(());
        }
        visit(key, Entry { header, body: Some(body) })
    })
}

impl<'a> RegisterState<'a> {
    /// The state that this node has accepted in its `vote`. What is read from it only counts if it
    /// [is still there](Self::is_intact) afterwards.
    pub(crate) fn own(engine: &'a dyn Engine, register: Register, vote: Vote) -> Self {
        Self { engine, register, base: vote.accepted, head: vote.head, changed: BTreeMap::new() }
    }

    pub(crate) fn whole(engine: &'a dyn Engine, register: Register, state: Proposal) -> Self {
        let changed = state.rows.into_iter().collect();
        Self { engine, register, base: None, head: state.head, changed }
    }

    pub(crate) fn is_intact(&self) -> Result<bool, StorageError> {
        self.base.map_or(Ok(true), |ballot| still_has(self.engine, self.register, ballot))
    }

    /// Fails unless there is room for more writes, which only a faulty voter can prevent.
    pub(super) fn check_head(&self) -> Result<(), StorageError> {
        let Head { latest, .. } = self.head;
        if latest > Timestamp::YEAR_2201.plus(AHEAD_MAX) || self.head.count() > u64::MAX / 2 {
            return Err(StorageError::damaged("a register", "its last write is out of range"));
        }
        Ok(())
    }

    pub(crate) fn propose(mut self, ballot: Ballot) -> Proposal {
        if self.base.is_none() {
            self.changed.retain(|_, value| value.is_some());
        }
        let rows = self.changed.into_iter().collect();
        Proposal { ballot, base: self.base, head: self.head, rows }
    }

    fn get<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, StorageError> {
        let row = match self.changed.get(name) {
            Some(changed) => changed.clone(),
            None if self.base.is_some() => read_row(self.engine, self.register, name)?,
            None => None,
        };
        row.map(|row| decode(name, &row)).transpose()
    }

    fn rows_with_prefix(&self, prefix: &str) -> Result<Rows, StorageError> {
        let mut rows = if self.base.is_some() {
            read_rows(self.engine, self.register, prefix)?
        } else {
            Rows::new()
        };
        for (name, value) in self.changed.iter().filter(|(name, _)| name.starts_with(prefix)) {
            match value {
                Some(value) => rows.insert(name.clone(), value.clone()),
                None => rows.remove(name),
            };
        }
        Ok(rows)
    }

    fn set(&mut self, name: String, value: &impl Serialize) {
        self.changed.insert(name, Some(wire::encode(value).into()));
    }

    fn checked(&self, key: &Key, record: Record) -> Result<Record, StorageError> {
        let Record { header, .. } = &record;
        let is_valid = key.is_strong()
            && header.content != Content::Tombstone
            && header.version.timestamp <= self.head.latest
            && record.is_intact();
        if is_valid { Ok(record) } else { Err(StorageError::damaged(key.as_str(), "invalid vote")) }
    }

    /// Returns the value of `key`. It stays until an attempt deletes it, even if it has expired.
    pub(super) fn value(&self, key: &Key) -> Result<Option<Record>, StorageError> {
        self.get(&value_name(key))?.map(|record| self.checked(key, record)).transpose()
    }

    /// Returns the values whose keys start with `prefix`.
    pub(super) fn values(&self, prefix: &str) -> Result<Vec<(Key, Record)>, StorageError> {
        let mut values = Vec::new();
        for (name, row) in self.rows_with_prefix(&format!("{VALUE}{prefix}"))? {
            let key = checked_key(name.get(VALUE.len()..).unwrap_or_default().as_bytes())?;
            let record = self.checked(&key, decode(&name, &row)?)?;
            values.push((key, record));
        }
        Ok(values)
    }

    pub(crate) fn select(&self, selection: &Selection) -> Result<Vec<(Key, Record)>, StorageError> {
        let find = |key: &Key| Ok(self.value(key)?.map(|it| (key.clone(), it)));
        match selection {
            Selection::Key(key) => find(key).map(Vec::from_iter),
            Selection::Keys(keys) => keys.iter().map(find).filter_map(Result::transpose).collect(),
            Selection::Starting(prefix) => self.values(prefix.as_str()),
        }
    }

    /// Replaces `old`, the value of `key`, with the register's next write.
    pub(super) fn write(&mut self, key: &Key, old: Option<&Record>, record: &Record) {
        let head = &mut self.head;
        let header = &record.header;
        head.last = Some(header.dot);
        head.latest = header.version.timestamp;
        head.bytes = head.bytes.saturating_sub(old.map_or(0, |old| size(key, old)));
        head.bytes = head.bytes.saturating_add(size(key, record));
        head.ends = head.ends.into_iter().chain(header.expires_at).min();
        if header.content == Content::Tombstone {
            self.changed.insert(value_name(key), None);
        } else {
            self.set(value_name(key), record);
        }
    }

    /// Removes everything but the remembered uuids.
    pub(crate) fn clear(&mut self) {
        debug_assert!(self.base.is_none(), "only a whole state can be cleared");
        self.changed.retain(|name, _| name.starts_with(UUID));
        self.head = Head { last: None, bytes: 0, ends: None, ..self.head };
    }

    pub(super) fn dedup(&self, voter: NodeId) -> Result<Option<DedupEntry>, StorageError> {
        self.get(&dedup_name(voter))
    }

    pub(super) fn set_dedup(&mut self, voter: NodeId, dedup: &DedupEntry) {
        self.set(dedup_name(voter), dedup);
    }

    /// Drops the dedup entries of the nodes whose batches are no longer valid.
    pub(crate) fn drop_dedup_entries(&mut self, config: &VoterConfig) -> Result<(), StorageError> {
        let voters = config.voters.iter().chain(&config.previous);
        let kept: Vec<_> = voters.map(|voter| dedup_name(voter.id)).collect();
        let stale = self.rows_with_prefix(DEDUP)?.into_keys().filter(|name| !kept.contains(name));
        self.changed.extend(stale.map(|name| (name, None)));
        Ok(())
    }

    pub(super) fn recall(
        &self,
        uuid: Uuid,
        key: Option<&Key>,
    ) -> Result<Option<RememberedVerdict>, StorageError> {
        self.get(&uuid_name(uuid, key))
    }

    pub(super) fn remember(&mut self, uuid: Uuid, key: Option<&Key>, response: &RememberedVerdict) {
        let head = &mut self.head;
        let row = wire::encode(response);
        head.remembered = head.remembered.saturating_add(weight(&row));
        head.remembered_since = head.remembered_since.into_iter().chain([response.date]).min();
        self.changed.insert(uuid_name(uuid, key), Some(row.into()));
    }

    /// Whether [`Self::forget_old_uuids`] has work to do.
    pub(crate) fn is_forgetting_due(head: &Head, now: Timestamp) -> bool {
        let is_old = |since| now.since(since) > REMEMBERED_FOR + REMEMBERED_FOR / SLACK;
        head.remembered > REMEMBERED_MAX + REMEMBERED_MAX / u64::from(SLACK)
            || head.remembered_since.is_some_and(is_old)
    }

    /// Forgets the earliest uuids until the rest are within the limits.
    pub(super) fn forget_old_uuids(&mut self, now: Timestamp) -> Result<(), StorageError> {
        let mut all = Vec::new();
        for (name, row) in self.rows_with_prefix(UUID)? {
            let RememberedVerdict { date, uuid_date, .. } = decode(&name, &row)?;
            all.push((date, uuid_date, weight(&row), name));
        }
        all.sort_unstable();
        let head = &mut self.head;
        head.remembered = all.iter().map(|(_, _, weight, _)| weight).sum();
        head.remembered_since = None;
        for (date, uuid_date, weight, name) in all {
            if head.remembered <= REMEMBERED_MAX && now.since(date) <= REMEMBERED_FOR {
                head.remembered_since = Some(date);
                break;
            }
            head.remembered -= weight;
            head.forgotten = head.forgotten.max(uuid_date.unwrap_or_default());
            self.changed.insert(name, None);
        }
        Ok(())
    }

    pub(crate) fn next_config(&self) -> Result<Option<VoterConfig>, StorageError> {
        self.get(NEXT_CONFIG)
    }

    pub(super) fn set_next_config(&mut self, next: &VoterConfig) {
        self.set(NEXT_CONFIG.to_owned(), next);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_schema_is_pinned() {
        let (uuid, key) = (Uuid::from_u128(1), Key::parse("strong/a").unwrap());
        kvs_schema::Schema::default()
            .bincode::<DedupEntry>()
            .bincode::<RememberedVerdict>()
            .value("prefixes of rows", [VALUE, DEDUP, UUID, NEXT_CONFIG])
            .value("row of a dedup entry", dedup_name(NodeId::from_u128(0xabc)))
            .value("row of a write's uuid", uuid_name(uuid, Some(&key)))
            .value("row of a transaction's uuid", uuid_name(uuid, None))
            .check("registers");
    }
}
