//! The feed: a [`log`] of every record change on this node, in commit order.
//!
//! Changes are stored in blocks, in the transaction that makes them, so a reader can resume after a
//! restart. The blocks still on disk are called the window. Recent changes are also broadcast
//! through an in-memory ring.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use bytes::Bytes;

use super::check::Verifier;
use super::codec::{FORMAT, Reader, put_number, put_slice};
use super::stored::Stored;
use super::{header, log, meta};
use crate::engine::{Family, StorageError};
use kvs_core::model::{Content, Dot, Header, Key};

/// The most changes in one block, which bounds the cost of decoding it. This is part of the disk
/// format.
pub(crate) const BLOCK_ENTRIES_MAX: usize = 256;

/// Why a record changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// A client wrote it on this node.
    Client,
    /// It came from a peer and won the merge.
    Peer,
    /// It expired. The header is unchanged.
    Expiry,
    /// It is visible again, because the clock was set back or a site's scope has grown.
    Revival,
    /// It was removed while live, because a peer no longer has it or it has left a site's scope.
    ObservedRemove,
    /// It lost a merge to the next change in the feed. The header belongs to the lost write.
    Superseded {
        /// The number of the report.
        report: u64,
    },
}

/// One committed change to a record. The fields from `body` on are not stored, so they are
/// only set on entries that come from the ring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeedEntry {
    /// Its position in the feed.
    pub position: u64,
    /// The key that changed.
    pub key: Key,
    /// The record's header after the change.
    pub header: Header,
    /// Why the record changed.
    pub cause: Cause,
    /// The value, for small writes that are local or in a transaction. Read other values from the store.
    pub body: Option<Bytes>,
    /// Whether the value is known to be the same as in the previous version.
    pub is_touch: bool,
    /// The write that this one replaced.
    pub replaced: Option<Dot>,
    /// Set on the first write of a unit, which has all the writes of each of its transactions.
    pub rest_of_unit: Option<Box<[Arc<Self>]>>,
}

impl FeedEntry {
    /// Creates an entry from its stored fields.
    pub fn new(position: u64, key: Key, header: Header, cause: Cause) -> Self {
        let (body, replaced, rest_of_unit) = (None, None, None);
        Self { position, key, header, cause, body, is_touch: false, replaced, rest_of_unit }
    }

    /// Whether a new record was stored.
    pub fn is_write(&self) -> bool {
        matches!(self.cause, Cause::Client | Cause::Peer)
    }
}

/// Encodes consecutive changes as one block. Each one omits the key prefix and the header fields
/// that it shares with its predecessor.
pub(crate) fn encode_block(entries: &[FeedEntry]) -> Vec<u8> {
    let mut block = Vec::with_capacity(128 * entries.len());
    block.push(FORMAT);
    let mut last_key = &[][..];
    let mut last_header = None;
    for FeedEntry { key, header, cause, .. } in entries {
        match *cause {
            Cause::Client => block.push(0),
            Cause::Peer => block.push(1),
            Cause::Expiry => block.push(2),
            Cause::Revival => block.push(3),
            Cause::ObservedRemove => block.push(4),
            Cause::Superseded { report } => {
                block.push(5);
                put_number(&mut block, report);
            }
        }
        let key = key.as_bytes();
        let shared = key.iter().zip(last_key).take_while(|(a, b)| a == b).count();
        put_number(&mut block, shared as u64);
        put_slice(&mut block, key.split_at(shared).1);
        header::encode(&mut block, header, last_header);
        last_key = key;
        last_header = Some(header);
    }
    block
}

pub(crate) fn decode_block(first: u64, block: &[u8]) -> Result<Vec<FeedEntry>, StorageError> {
    decode_entries(first, block).ok_or_else(|| StorageError::damaged("feed", "malformed block"))
}

fn decode_entries(first: u64, block: &[u8]) -> Option<Vec<FeedEntry>> {
    let mut from = Reader(block.strip_prefix(&[FORMAT])?);
    let mut entries = Vec::<FeedEntry>::new();
    let mut key = Vec::new();
    for position in first..first.checked_add(BLOCK_ENTRIES_MAX as u64)? {
        let cause = match from.array()? {
            [0] => Cause::Client,
            [1] => Cause::Peer,
            [2] => Cause::Expiry,
            [3] => Cause::Revival,
            [4] => Cause::ObservedRemove,
            [5] => Cause::Superseded { report: from.number()? },
            _ => return None,
        };
        key.truncate(from.number()?.try_into().ok().filter(|shared| *shared <= key.len())?);
        key.extend_from_slice(from.slice()?);
        let header = header::decode(&mut from, entries.last().map(|last| &last.header))?;
        entries.push(FeedEntry::new(position, Key::from_bytes(&key).ok()?, header, cause));
        if from.0.is_empty() {
            return Some(entries);
        }
    }
    None
}

/// See [`meta::FEED_EPOCH`].
pub(crate) type StoredEpoch = (u64, u64, Option<String>);

const ADVICE: &str = "records are not affected, but clients watching this node must reread them";

/// Checks that the feed has no gaps and that each key's last change matches its record.
pub(crate) fn verify(check: &mut Verifier<'_>) -> Result<(), StorageError> {
    let (_, begin, _) = check.meta::<StoredEpoch>(meta::FEED_EPOCH).unwrap_or_default();
    // Hashing the keys saves memory. A collision only skips one comparison.
    let hash = |key: &Key| BuildHasherDefault::<DefaultHasher>::new().hash_one(key);
    let mut last_changes = HashMap::new();
    let mut next = None;
    log::verify(check, Family::Feed, None, ADVICE, |check, first, block| {
        let name = first.to_string();
        let entries =
            check.decoded(Family::Feed, name.as_bytes(), decode_block(first, block), ADVICE);
        for entry in entries.iter().flatten() {
            check.done.changes += 1;
            if !matches!(entry.cause, Cause::Superseded { .. }) {
                last_changes.insert(hash(&entry.key), entry.position);
            }
        }
        let count = entries.map(|entries| entries.len() as u64);
        next = count.map(|count| first + count);
        Ok(count)
    })?;
    if next.is_some_and(|next| next < begin) {
        let problem = format!("the epoch starts at {begin}, after the last change");
        check.found(Family::Feed, b"", &problem, ADVICE);
    }
    log::read(check.engine, Family::Feed, begin, |first, block| {
        for entry in decode_block(first, block).unwrap_or_default() {
            if last_changes.get(&hash(&entry.key)) == Some(&entry.position) {
                verify_last_change(check, &entry)?;
            }
        }
        Ok(true)
    })
}

fn verify_last_change(check: &mut Verifier<'_>, entry: &FeedEntry) -> Result<(), StorageError> {
    let FeedEntry { key, header, cause, position, .. } = entry;
    let raw = check.engine.get(Family::Records, key.as_bytes())?;
    let problem = match raw.map(|raw| Stored::decode_for(key.as_bytes(), &raw)) {
        // Dead records are dropped without a feed entry.
        None if header.content == Content::Tombstone => return Ok(()),
        None if matches!(cause, Cause::Expiry | Cause::ObservedRemove) => return Ok(()),
        None => "refers to a missing record",
        Some(Ok(stored)) if stored.header != *header || *cause == Cause::ObservedRemove => {
            "does not match the record"
        }
        Some(Ok(stored)) if stored.flags.expired != (*cause == Cause::Expiry) => {
            "does not match the record's expiry mark"
        }
        // The records pass reports records that cannot be decoded.
        Some(_) => return Ok(()),
    };
    let problem = format!("the key's last change ({position}) {problem}");
    check.found(Family::Feed, key.as_bytes(), &problem, ADVICE);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verify::tests::{filled, plant};

    #[test]
    fn blocks_round_trip_and_damaged_ones_cause_no_panic() {
        use crate::tests::{START, foreign, key};
        use Cause::{Client, Expiry, ObservedRemove, Peer, Revival, Superseded};
        let causes = [Client, Peer, Expiry, Revival, ObservedRemove, Superseded { report: 300 }];
        // The third and fourth keys share half a character.
        let keys = ["a/b", "a", "ä", "ö", "ö", "z"];
        let mut entries = Vec::new();
        for ((position, cause), name) in (0..).zip(causes).zip(keys) {
            let entry = FeedEntry::new(position, key(name), foreign(START, 9, None).header, cause);
            assert_eq!(
                u64::from(encode_block(std::slice::from_ref(&entry))[1]),
                position,
                "the disk format"
            );
            entries.push(entry);
        }
        let block = encode_block(&entries);
        assert_eq!(decode_block(0, &block).unwrap(), entries);
        for (at, bit) in (0..block.len()).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
            let mut damaged = block.clone();
            damaged[at] ^= 1 << bit;
            let _ = (decode_block(0, &damaged), decode_block(0, &block[..at]));
        }
    }

    #[tokio::test]
    async fn verify_finds_missing_and_damaged_blocks() {
        let (engine, _) = filled().await;
        plant(&engine, Family::Feed, &log::entry_key(2), None, &[("feed", "")]);
        plant(&engine, Family::Feed, &log::entry_key(2), Some(b"?"), &[("feed", "2")]);
    }
}
