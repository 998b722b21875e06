//! The feed: a [`log`] of every record change on this node, in commit order.
//!
//! Changes are stored in blocks, in the transaction that makes them, so a reader can resume after a
//! restart. The blocks still on disk are called the window. Recent changes are also broadcast
//! through an in-memory ring.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Range;

use bytes::Bytes;

use super::check::Check;
use super::codec::{FORMAT, Reader, put_number, put_slice};
use super::commits::commit_meta;
use super::log::{self, Log};
use super::stored::Stored;
use super::{Pending, WriteBatch, header, meta};
use crate::engine::{Engine, Family};
use crate::{Shared, StorageError};
use kvs_core::model::{Content, Dot, Header, Key};
use kvs_runtime::clock::Clock;

/// The most changes in one block, which bounds the cost of decoding it. This is part of the disk
/// format.
const BLOCK_ENTRIES_MAX: usize = 256;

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

/// One committed change to a record. `body`, `is_touch` and `replaced` are not stored, so they are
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
    /// The value, for small local writes. Read other values from the store.
    pub body: Option<Bytes>,
    /// Whether the value is known to be the same as in the previous version.
    pub is_touch: bool,
    /// The write that this one replaced.
    pub replaced: Option<Dot>,
}

impl FeedEntry {
    /// Creates an entry from its stored fields.
    #[must_use]
    pub fn new(position: u64, key: Key, header: Header, cause: Cause) -> Self {
        Self { position, key, header, cause, body: None, is_touch: false, replaced: None }
    }
}

/// A reader's place in the feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FeedPosition {
    /// Positions are only comparable within an epoch. A new one starts when the node's id changes,
    /// or when changes that a reader has seen may have been lost.
    pub epoch: u64,
    /// The position of the last change read, or zero at the start.
    pub position: u64,
}

impl FeedPosition {
    /// Parses the [`fmt::Display`] format.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (epoch, number) = text.split_once('-')?;
        let is_hex = |b: u8| b.is_ascii_digit() || (b'a'..=b'f').contains(&b);
        let is_number = number.bytes().all(|b| b.is_ascii_digit());
        if epoch.len() != 16 || !epoch.bytes().all(is_hex) || !is_number {
            return None;
        }
        Some(Self { epoch: u64::from_str_radix(epoch, 16).ok()?, position: number.parse().ok()? })
    }
}

impl fmt::Display for FeedPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{}", self.epoch, self.position)
    }
}

/// Encodes consecutive changes as one block. Each one omits the key prefix and the header fields
/// that it shares with its predecessor.
fn encode(entries: &[FeedEntry]) -> Vec<u8> {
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

fn decode(first: u64, block: &[u8]) -> Result<Vec<FeedEntry>, StorageError> {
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FeedBlock {
    /// The position of its first change.
    first: u64,
    /// Its encoded size in bytes.
    size: u64,
}

/// An in-memory index of the blocks on disk. It lets readers find a position, and lets the writer
/// drop old blocks without reading them.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Window {
    epoch: u64,
    /// The epoch's first position. Earlier changes are not served.
    begin: u64,
    pub log: Log,
    blocks: VecDeque<FeedBlock>,
}

/// See [`meta::FEED_EPOCH`].
pub(crate) type StoredEpoch = (u64, u64, Option<String>);

impl Window {
    /// Loads the window, and starts a new epoch if there is none or `boot` has changed. `boot` is
    /// only set when commits are not synced, in which case a reboot may have lost changes.
    ///
    /// If the feed is empty, a new epoch starts no earlier than at `begin_min`.
    pub(crate) fn open(
        engine: &dyn Engine,
        clock: &Clock,
        boot: Option<&str>,
        begin_min: u64,
    ) -> Result<Self, StorageError> {
        let mut window = Self::load(engine)?;
        let stored: Option<StoredEpoch> = meta::get(engine, meta::FEED_EPOCH)?;
        if stored.is_none_or(|(.., old_boot)| boot.is_some() && boot != old_boot.as_deref()) {
            if window.blocks.is_empty() {
                let next = window.log.next.max(begin_min);
                window.log = Log { first: next, next, bytes: 0 };
            }
            window.epoch = u64::from_be_bytes(clock.random());
            window.begin = window.log.next;
            let entry = meta::encode(&(window.epoch, window.begin, boot));
            commit_meta(engine, vec![(meta::FEED_EPOCH.into(), Some(entry))])?;
        }
        Ok(window)
    }

    pub(crate) fn load(engine: &dyn Engine) -> Result<Self, StorageError> {
        let stored: Option<StoredEpoch> = meta::get(engine, meta::FEED_EPOCH)?;
        let (epoch, begin, _) = stored.unwrap_or((0, 1, None));
        let mut blocks = VecDeque::new();
        let mut log = Log { first: begin, next: begin, bytes: 0 };
        log::read(engine, Family::Feed, 0, |first, block| {
            blocks.push_back(FeedBlock { first, size: block.len() as u64 });
            log.bytes += log::KEY_BYTES + block.len() as u64;
            Ok(true)
        })?;
        if let Some((oldest, newest)) = blocks.front().zip(blocks.back()) {
            let block = engine.get(Family::Feed, &log::entry_key(newest.first))?;
            log.first = oldest.first;
            log.next =
                newest.first + decode(newest.first, &block.unwrap_or_default())?.len() as u64;
        }
        Ok(Self { epoch, begin, log, blocks })
    }

    pub(crate) fn publish(&mut self, committed: &Pending) {
        self.log = committed.feed_log;
        self.blocks.extend(&committed.feed_blocks);
        while self.blocks.front().is_some_and(|block| block.first < self.log.first) {
            self.blocks.pop_front();
        }
    }

    pub(crate) fn latest(&self) -> FeedPosition {
        FeedPosition { epoch: self.epoch, position: self.log.next - 1 }
    }

    /// Finds the blocks with the changes after `after`, or `None` if it is outside the window.
    fn blocks_after(&self, after: FeedPosition) -> Option<Range<u64>> {
        let wanted = after.position.checked_add(1)?;
        if after.epoch != self.epoch || wanted < self.begin || wanted > self.log.next {
            return None;
        }
        if wanted == self.log.next {
            return Some(wanted..wanted);
        }
        let later = self.blocks.partition_point(|block| block.first <= wanted);
        self.blocks.get(later.checked_sub(1)?).map(|block| block.first..self.log.next)
    }
}

impl WriteBatch<'_> {
    /// Adds a change to the feed.
    pub(crate) fn announce(&mut self, key: &Key, header: &Header, cause: Cause) {
        self.pending.feed.push(self.next_change(key, header, cause));
    }

    pub(super) fn next_change(&self, key: &Key, header: &Header, cause: Cause) -> FeedEntry {
        let position = self.pending.feed_log.next + self.pending.feed.len() as u64;
        FeedEntry::new(position, key.clone(), header.clone(), cause)
    }

    /// Writes the batch's changes and drops older blocks that exceed the size limit.
    pub(super) fn finish_feed(&mut self) {
        let Pending { feed, feed_blocks, feed_log: log, .. } = &mut self.pending;
        // The newest block always stays, because the next position is recovered from it.
        if feed.is_empty() {
            return;
        }
        for entries in feed.chunks(BLOCK_ENTRIES_MAX) {
            let block = encode(entries);
            feed_blocks.push(FeedBlock { first: log.next, size: block.len() as u64 });
            log.append(&mut self.overlay, Family::Feed, entries.len() as u64, &block);
        }
        let window = self.shared.feed.window();
        let successors = window.blocks.iter().chain(&*feed_blocks).skip(1);
        for (block, next) in window.blocks.iter().zip(successors) {
            if log.bytes <= self.shared.settings.feed_bytes_max {
                break;
            }
            log.pop(&mut self.overlay, Family::Feed, next.first - block.first, block.size);
        }
    }
}

impl Shared {
    pub(crate) fn read_feed(
        &self,
        after: FeedPosition,
        entries_max: usize,
    ) -> Result<Option<Vec<FeedEntry>>, StorageError> {
        let Some(blocks) = self.feed.window().blocks_after(after) else { return Ok(None) };
        let mut found = Vec::new();
        log::read(self.engine.as_ref(), Family::Feed, blocks.start, |first, block| {
            // A commit is on disk before it is in the window. A reader that got ahead would be reset.
            if first >= blocks.end {
                return Ok(false);
            }
            found.extend(decode(first, block)?.into_iter().filter(|e| e.position > after.position));
            Ok(found.len() < entries_max)
        })?;
        // The writer may have dropped blocks since we looked them up.
        let first = found.first().map_or(blocks.end, |entry| entry.position);
        Ok((first == after.position + 1).then_some(found))
    }
}

const ADVICE: &str = "records are not affected, but clients watching this node must reread them";

/// Checks that the feed has no gaps and that each key's last change matches its record.
pub(crate) fn verify(check: &mut Check<'_>) -> Result<(), StorageError> {
    let (_, begin, _) = check.meta::<StoredEpoch>(meta::FEED_EPOCH).unwrap_or_default();
    // Hashing the keys saves memory. A collision only skips one comparison.
    let hash = |key: &Key| BuildHasherDefault::<DefaultHasher>::new().hash_one(key);
    let mut last_changes = HashMap::new();
    let mut next = None;
    log::verify(check, Family::Feed, None, ADVICE, |check, first, block| {
        let name = first.to_string();
        let entries = check.decoded(Family::Feed, name.as_bytes(), decode(first, block), ADVICE);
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
        for entry in decode(first, block).unwrap_or_default() {
            if last_changes.get(&hash(&entry.key)) == Some(&entry.position) {
                verify_last_change(check, &entry)?;
            }
        }
        Ok(true)
    })
}

fn verify_last_change(check: &mut Check<'_>, entry: &FeedEntry) -> Result<(), StorageError> {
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
                u64::from(encode(std::slice::from_ref(&entry))[1]),
                position,
                "the disk format"
            );
            entries.push(entry);
        }
        let block = encode(&entries);
        assert_eq!(decode(0, &block).unwrap(), entries);
        for (at, bit) in (0..block.len()).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
            let mut damaged = block.clone();
            damaged[at] ^= 1 << bit;
            let _ = (decode(0, &damaged), decode(0, &block[..at]));
        }
    }

    #[tokio::test]
    async fn verify_finds_missing_and_damaged_blocks() {
        let (engine, _) = filled().await;
        plant(&engine, Family::Feed, &log::entry_key(2), None, &[("feed", "")]);
        plant(&engine, Family::Feed, &log::entry_key(2), Some(b"?"), &[("feed", "2")]);
    }
}
