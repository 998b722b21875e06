//! Reads the entries of logs in order, and acknowledges them. See "The log" in `src/design/replication.md`.
//!
//! Each process of a member stores its own cursor for a writer, under `.kvs/cursors/HASH.MEMBER/ACTOR`,
//! and reads the merge of all. So neither a consumer that moves nor a rollback causes a conflict.

use std::collections::btree_map::Entry::{Occupied, Vacant};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;

use super::Store;
use crate::batch::{Stamp, WriteBatch};
use crate::engine::{ScanStep, StorageError, ValueLookup};
use crate::format::{NewValue, Stored, checked_key};
use crate::shared::{Caching, Shared};
use crate::types::{Change, Entry, WriteError};
use crate::write::append::IDLE_MAX;
use kvs_core::model::internal::CURSORS;
use kvs_core::model::log::{Cursor, EntryId, Gap, Notice, Place};
use kvs_core::model::{Content, ContentType, Key, Prefix};
use kvs_core::proto::context::Run;
use kvs_core::proto::wire;

/// What an entry counts for in a page, besides its value and its ids.
const ENTRY_BYTES: usize = 512;
const LOOKAHEAD_MAX: usize = 5000;

/// Which entries to read.
#[derive(Clone, Debug)]
pub struct LogQuery {
    /// Covers their folders.
    pub prefix: Prefix,
    /// The writer whose turn comes last.
    pub after: Option<String>,
    /// The most entries.
    pub limit: usize,
    /// The limit on [`LogPage::bytes`].
    pub bytes_max: usize,
}

/// Entries that have not been acknowledged.
#[derive(Debug, Default)]
pub struct LogPage {
    /// Those of one writer are in order.
    pub entries: Vec<(Key, Entry, Notice)>,
    /// Their size, with their ids and metadata.
    pub bytes: usize,
    /// Whether it has ended at a limit. It may then be empty.
    pub is_full: bool,
    /// Whether it leaves out entries that wait behind a gap.
    pub is_held: bool,
}

/// What an acknowledgement has done.
#[derive(Debug, Default)]
pub struct Acknowledged {
    /// The number of entries that it has deleted.
    pub deleted: u64,
    /// The gaps that it has passed, each with its writer.
    pub gaps: Vec<(String, Gap)>,
    /// Its writes.
    pub writes: Option<Run>,
}

impl Store {
    /// Reads a page. A writer's entries end at a gap, unless `has_waited` for it, which gets the id
    /// of the entry behind the gap. May block.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn read_log(
        &self,
        query: &LogQuery,
        mut has_waited: impl FnMut(&EntryId<'_>) -> Result<bool, StorageError>,
    ) -> Result<LogPage, StorageError> {
        let (shared, now) = (&*self.shared, self.shared.now());
        let (first, end) = (query.prefix.first(), query.prefix.end());
        let turn = query.after.as_deref().map(end_of).filter(|turn| turn.starts_with(&first));
        let ranges = match turn {
            Some(turn) => vec![(turn.clone(), end), (first, Some(turn))],
            None => vec![(first, end)],
        };
        let mut page = LogPage::default();
        let mut cursors = BTreeMap::new();
        for (from, end) in ranges {
            let visit = |key: Key, stored: Stored, values: &ValueLookup<'_>| {
                let Some(id) = EntryId::parse(&key) else { return Ok(ScanStep::Next) };
                // A folder can be named so that it sorts between the entries of another.
                let cursor = match cursors.entry(id.writer.to_owned()) {
                    Occupied(known) => known.into_mut(),
                    // The cursor is newer than the snapshot, so it explains every acknowledged entry.
                    Vacant(place) => place.insert(read_cursor(shared, id.writer)?.0),
                };
                let notice = cursor.advance(&id, now);
                if !notice.gaps.is_empty() && !has_waited(&id)? {
                    page.is_held = true;
                    cursors.remove(id.writer);
                    return Ok(ScanStep::Seek(end_of(id.writer)));
                }
                let size = usize::try_from(stored.header.content.size()).unwrap_or_default();
                let bytes = ENTRY_BYTES + size + (1 + notice.gaps.len()) * key.as_bytes().len();
                if page.entries.len() >= query.limit || page.bytes + bytes > query.bytes_max {
                    page.is_full = true;
                    return Ok(ScanStep::Stop);
                }
                let body = Some(shared.scanned_value(&key, &stored, values)?);
                page.bytes += bytes;
                for end in notice.gaps.iter().filter(|gap| gap.count.is_none()) {
                    shared.run_ends.lock().tell(id.writer, end.first.run, shared.clocks.uptime());
                }
                page.entries.push((key, Entry { header: stored.header, body }, notice));
                Ok(ScanStep::Next)
            };
            shared.visit_live_with((&from, end.as_deref()), now, Some(Caching::Bypass), visit)?;
            if page.is_full {
                break;
            }
        }
        Ok(page)
    }

    /// The place of the last entry that has arrived after this one, among the next few thousand. May
    /// block.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn arrived_through(&self, id: &EntryId<'_>) -> Result<Place, StorageError> {
        let (from, end) = (format!("{}{}", id.writer, id.place), end_of(id.writer));
        let (mut last, mut count) = (id.place, 0);
        self.shared.visit_live(Some(&end), from.as_bytes(), self.shared.now(), |key, _| {
            last = EntryId::parse(&key).map_or(last, |it| it.place);
            count += 1;
            if count < LOOKAHEAD_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        Ok(last)
    }

    /// Deletes those of the `keys` that are live entries, and moves their writers' cursors past them,
    /// in one transaction. `has_synced` says that this process has synced with every other member.
    ///
    /// # Errors
    /// Fails like [`Self::write`].
    pub async fn acknowledge(
        &self,
        keys: BTreeSet<Key>,
        has_synced: bool,
    ) -> Result<Acknowledged, WriteError> {
        self.run(Some("ack"), move |batch| acknowledge(batch, &keys, has_synced)).await
    }
}

fn acknowledge(
    batch: &mut WriteBatch<'_>,
    keys: &BTreeSet<Key>,
    has_synced: bool,
) -> Result<Acknowledged, WriteError> {
    batch.admit([&Change::Delete])?;
    let mut done = Acknowledged::default();
    let (mut writes, actor) = (Vec::new(), batch.next_dot().actor);
    let mut ids: Vec<_> = keys.iter().filter_map(|key| Some((key, EntryId::parse(key)?))).collect();
    // A folder can be named so that it sorts between the entries of another.
    ids.sort_by_key(|(_, id)| id.writer);
    for of_writer in ids.chunk_by(|(_, a), (_, b)| a.writer == b.writer) {
        let Some((_, EntryId { writer, .. })) = of_writer.first() else { continue };
        let member = format!("{}{}", cursors_of(writer), batch.shared.settings.name);
        let own = checked_key(format!("{member}/{actor:016x}").as_bytes())?;
        let (mut cursor, mut earlier) = read_cursor(batch.shared, writer)?;
        // After a rollback, another member may have a later version, which the delete would beat.
        let is_of_member = |key: &Key| {
            key.as_str()
                .strip_prefix(&member)
                .is_some_and(|it| it.is_empty() || it.starts_with('/'))
        };
        earlier.retain(|key| has_synced && *key != own && is_of_member(key));
        // An earlier job of this batch may have moved it.
        let old = batch.current(&own)?;
        if let Some(old) = old.as_ref().filter(|it| it.is_live(batch.now)) {
            cursor.merge(&wire::decode(&batch.value(&own, old)?).unwrap_or_default());
        }
        let count = writes.len();
        for (key, id) in of_writer {
            let Some(stored) = batch.live(key)? else { continue };
            for gap in cursor.advance(id, batch.now).gaps {
                let is_told = gap.count.is_some()
                    || batch.shared.run_ends.lock().pass(writer, gap.first.run, batch.uptime);
                if !is_told {
                    cursor.reopen(gap.first.run);
                    continue;
                }
                // The consumer may just have acknowledged out of order.
                if !has_entry(batch.shared, format!("{writer}{}", gap.first).as_bytes(), key)? {
                    done.gaps.push((id.writer.to_owned(), gap));
                }
            }
            done.deleted += 1;
            writes.push((Key::clone(key), Some(stored), None));
        }
        if writes.len() > count {
            writes.push((own, old, Some(Bytes::from(wire::encode(&cursor)))));
            for key in earlier {
                writes.extend(batch.live(&key)?.map(|stored| (key, Some(stored), None)));
            }
        }
    }
    let mut stamp = Stamp { has_siblings: true, ..batch.stamp(None, true) };
    let (start, first) = (batch.pending.feed.len(), stamp.dot);
    for (key, old, cursor) in writes {
        let (content, expires_at) = match &cursor {
            Some(cursor) => {
                let content = Content::value(ContentType::octet_stream(), cursor);
                (content, Some(stamp.write_time.plus(2 * IDLE_MAX)))
            }
            None => (Content::Tombstone, None),
        };
        let kind = if key.is_internal() { "cursor" } else { "ack" };
        let header = stamp.header(old.as_deref(), content, expires_at);
        batch.put_local(
            &key,
            stamp.draft(header, NewValue::Bytes(cursor.unwrap_or_default())),
            kind,
        );
        done.writes = Some(Run(first, stamp.dot));
        stamp.dot = stamp.dot.next();
    }
    batch.end_unit(start);
    Ok(done)
}

/// The least string that is greater than all that begin with `start`, which ends in ASCII.
fn end_of(start: &str) -> Vec<u8> {
    let mut end = start.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        *last = last.saturating_add(1);
    }
    end
}

/// How the keys of a writer's cursors begin.
fn cursors_of(writer: &str) -> String {
    format!("{CURSORS}/{:.32}.", blake3::hash(writer.as_bytes()).to_hex().as_str())
}

fn has_entry(shared: &Shared, from: &[u8], before: &Key) -> Result<bool, StorageError> {
    let mut is_found = false;
    if from < before.as_bytes() {
        shared.visit_live(Some(before.as_bytes()), from, shared.now(), |_, _| {
            is_found = true;
            ControlFlow::Break(())
        })?;
    }
    Ok(is_found)
}

/// Merges a writer's committed cursors, and lists their keys.
fn read_cursor(shared: &Shared, writer: &str) -> Result<(Cursor, Vec<Key>), StorageError> {
    let (start, now) = (cursors_of(writer), shared.now());
    let (mut cursor, mut keys) = (Cursor::default(), Vec::new());
    shared.scan_with_values(start.as_bytes(), Some(&end_of(&start)), |key, raw, values| {
        let stored = Stored::decode_scanned(key, raw)?;
        if stored.is_live(now) {
            let key = checked_key(key)?;
            let value = shared.scanned_value(&key, &stored, values)?;
            cursor.merge(&wire::decode(&value).unwrap_or_default());
            keys.push(key);
        }
        Ok(ScanStep::Next)
    })?;
    Ok((cursor, keys))
}
