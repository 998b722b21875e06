//! The feed in memory: an index of the blocks on disk, and a ring of recent changes.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::broadcast;

use super::watchers::Watchers;
use crate::engine::{Engine, Family, StorageError};
use crate::format::commits::commit_meta;
use crate::format::feed::decode_block;
use crate::format::{FeedEntry, Log, StoredEpoch, log, meta};
use crate::types::FeedPosition;
use kvs_runtime::clock::Clock;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FeedBlock {
    /// The position of its first change.
    pub first: u64,
    /// Its encoded size in bytes.
    pub size: u64,
}

/// An in-memory index of the blocks on disk. It lets readers find a position, and lets the writer
/// drop old blocks without reading them.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FeedWindow {
    epoch: u64,
    /// The epoch's first position. Earlier changes are not served.
    begin: u64,
    pub log: Log,
    pub blocks: VecDeque<FeedBlock>,
}

impl FeedWindow {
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
                newest.first + decode_block(newest.first, &block.unwrap_or_default())?.len() as u64;
        }
        Ok(Self { epoch, begin, log, blocks })
    }

    pub(crate) fn publish(&mut self, log: Log, added: &[FeedBlock]) {
        self.log = log;
        self.blocks.extend(added);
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

/// What `Feed` keeps in memory.
pub(crate) struct FeedState {
    window: Mutex<FeedWindow>,
    pub ring: broadcast::Sender<Arc<FeedEntry>>,
    pub watchers: Mutex<Watchers>,
}

impl FeedState {
    pub(crate) fn read(
        &self,
        engine: &dyn Engine,
        after: FeedPosition,
        entries_max: usize,
    ) -> Result<Option<Vec<FeedEntry>>, StorageError> {
        let Some(blocks) = self.window().blocks_after(after) else { return Ok(None) };
        let mut found = Vec::new();
        log::read(engine, Family::Feed, blocks.start, |first, block| {
            // A commit is on disk before it is in the window. A reader that got ahead would be reset.
            if first >= blocks.end {
                return Ok(false);
            }
            found.extend(
                decode_block(first, block)?.into_iter().filter(|e| e.position > after.position),
            );
            Ok(found.len() < entries_max)
        })?;
        // The writer may have dropped blocks since we looked them up.
        let first = found.first().map_or(blocks.end, |entry| entry.position);
        Ok((first == after.position + 1).then_some(found))
    }

    pub(crate) fn new(window: FeedWindow, ring_entries: usize) -> Self {
        Self {
            watchers: Watchers::new(window.latest()).into(),
            window: window.into(),
            ring: broadcast::Sender::new(ring_entries),
        }
    }

    pub(crate) fn window(&self) -> MutexGuard<'_, FeedWindow> {
        self.window.lock()
    }

    /// Sends the changes of one commit to the ring. `units` are ranges of `entries`, in order.
    pub(crate) fn broadcast(&self, entries: Vec<FeedEntry>, units: &[Range<usize>]) {
        let mut units = units.iter().peekable();
        let mut entries = entries.into_iter().enumerate();
        while let Some((at, mut entry)) = entries.next() {
            let mut rest = Vec::new();
            if entry.is_write()
                && let Some(unit) = units.next_if(|unit| unit.contains(&at))
            {
                rest.extend(entries.by_ref().take(unit.end - at - 1).map(|(_, it)| Arc::new(it)));
                entry.rest_of_unit =
                    Some(rest.iter().filter(|it| it.is_write()).cloned().collect());
            }
            for entry in std::iter::once(Arc::new(entry)).chain(rest) {
                // Sending only fails if there are no subscribers.
                let _ = self.ring.send(entry);
            }
        }
    }
}
