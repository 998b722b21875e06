//! The one remedy for damage: copy everything that can be read into a new database.
//!
//! The indexes and the digest are derived again. The feed is dropped, and so is any history, report
//! or remembered request that cannot be read. What else happens depends on the records:
//!
//! - If all of them are there, `rebuild` keeps the node's id, context and votes.
//! - Otherwise [`repair`] gives the node a new id and an empty context. Its peers then send it what
//!   it lacks, instead of deleting their own copies. That can bring back a value that only this node
//!   knew to be deleted or replaced.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::damage::{self, Damage, survey};
use super::engine::{Engine, Family, or_damage};
use super::families::batch::Batch;
use super::families::check::Check;
use super::families::commits::{Marker, commit_meta};
use super::families::context::{Knowledge, Totals};
use super::families::identity::Identity;
use super::families::meta::{self, NodeMode};
use super::families::stored::{Body, Revisions, Stored};
use super::families::{audit, expiry, history, records, reports, requests, scan_while, votes};
use super::{Counts, StorageError};
use crate::clock::Clock;
use crate::model::member::KnownMember;
use crate::model::{Key, NodeId};
use crate::proto::digest::{ElementKey, Sum};
use crate::proto::quorum::Roster;
use crate::proto::system::SystemSet;

/// The copy is committed in steps of this size.
const STEP_BYTES: usize = 1 << 20;

/// The outcome of a repair.
#[derive(Debug, Default)]
pub struct Repaired {
    /// The records that were kept.
    pub counts: Counts,
    /// What could not be read. Keys in these ranges may be missing or have an earlier value.
    pub damage: Damage,
    /// Set if an unknown number of records may be missing.
    pub doubt: Option<StorageError>,
    /// The other kinds of data of which some was lost.
    pub dropped: BTreeSet<Family>,
    /// Where the damaged files are kept.
    pub old_files: Option<PathBuf>,
}

impl Repaired {
    /// Describes each loss in a sentence.
    pub fn losses(&self) -> impl Iterator<Item = String> {
        let doubt = self.doubt.iter().map(|why| format!("some writes may be missing: {why}"));
        let parts = self.damage.parts().map(|part| format!("could not read {part}"));
        let dropped = self.dropped.iter().map(|family| {
            let what = match family {
                Family::History => "the history of some keys",
                Family::Superseded => "some reports of superseded writes",
                Family::Requests => "the remembered requests",
                Family::Audit => "the audit lines that were still queued",
                _ => "some of the node's metadata",
            };
            format!("lost {what}")
        });
        doubt.chain(parts).chain(dropped)
    }
}

impl fmt::Display for Repaired {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "kept {} live and {} dead records", self.counts.keys, self.counts.tombstones)?;
        self.losses().take(5).try_for_each(|loss| write!(f, "; {loss}"))
    }
}

/// Checks that there is no gap in the chain of commits.
///
/// # Errors
/// Fails with [`StorageError::is_damage`] if there is, or on a storage error.
pub fn check_commits(engine: &dyn Engine) -> Result<(), StorageError> {
    Marker::load(engine).map(drop)
}

/// Rebuilds a database whose records, context and metadata are sound.
///
/// Fails with [`StorageError::is_damage`] if they are not, and changes nothing then.
pub(super) fn rebuild(engine: &dyn Engine, digest_key: &ElementKey) -> Result<(), StorageError> {
    let marker = Marker::load(engine)?;
    Knowledge::load(engine)?;
    let mut done = Repaired::default();
    engine.replace(false, &mut |target| {
        let mut copy = NewDatabase::new(target, &mut done);
        let mut sum = Sum::default();
        let mut damage = Damage::default();
        survey(engine, damage::all_keys(), &mut damage, &mut |key, stored, value| {
            sum.add(&digest_key.element(key.as_bytes(), &stored.header.hash()));
            copy.record(engine, &key, stored, value)
        })?;
        if !damage.is_empty() {
            return Err(StorageError::Corrupt(format!("cannot read {damage}")));
        }
        marker.check(Some(digest_key), sum)?;
        // The context comes last and in one commit, so that it never exists without its records.
        let mut last = Batch::new(target);
        for family in [Family::Meta, Family::Context] {
            scan_while(engine, family, &[], None, |key, value| {
                last.put(family, key, value);
                Ok(true)
            })?;
        }
        last.delete(Family::Meta, meta::FEED_EPOCH.as_bytes());
        copy.logs(engine, &mut last)?;
        copy.step()?;
        last.commit()
    })?;
    tracing::error!("rebuilt the database and reset its watchers; {done}");
    Ok(())
}

/// Repairs any database. The node must then sync with a peer before it serves.
///
/// # Errors
/// Fails on a full disk or a storage error other than damage, and changes nothing then.
pub fn repair(engine: &dyn Engine, clock: &Clock) -> Result<Repaired, StorageError> {
    let marker = or_damage(Marker::load(engine))?;
    let mut done = Repaired { doubt: marker.clone().err(), ..Repaired::default() };
    let remains = if done.doubt.is_some() { engine.remains()? } else { None };
    let source = remains.as_deref().unwrap_or(engine);
    done.old_files = engine.replace(true, &mut |target| {
        let mut copy = NewDatabase::new(target, &mut done);
        copy.records(source)?;
        let mut last = Batch::new(target);
        copy.logs(source, &mut last)?;
        copy.metadata(source, &mut last)?;
        copy.step()?;
        last.commit()?;
        let cluster = meta::get::<Identity>(target, meta::IDENTITY)?.and_then(|old| old.cluster);
        commit_meta(target, Identity::draw(clock, cluster).entries(target)?)
    })?;
    if let Ok(marker) = marker
        && done.damage.is_empty()
    {
        done.doubt = marker.check_count(done.counts.keys + done.counts.tombstones).err();
    }
    Ok(done)
}

/// A new database that is being filled.
struct NewDatabase<'a> {
    target: &'a dyn Engine,
    batch: Batch<'a>,
    totals: Totals,
    done: &'a mut Repaired,
}

impl<'a> NewDatabase<'a> {
    fn new(target: &'a dyn Engine, done: &'a mut Repaired) -> Self {
        Self { target, batch: Batch::new(target), totals: Totals::default(), done }
    }

    fn step(&mut self) -> Result<(), StorageError> {
        std::mem::replace(&mut self.batch, Batch::new(self.target)).commit()
    }

    fn step_if_full(&mut self) -> Result<(), StorageError> {
        if self.batch.bytes < STEP_BYTES { Ok(()) } else { self.step() }
    }

    /// Copies every record that can be read, looking in the engine's remains for the others.
    fn records(&mut self, source: &dyn Engine) -> Result<(), StorageError> {
        let mut damage = Damage::default();
        survey(source, damage::all_keys(), &mut damage, &mut |key, stored, value| {
            self.foreign_record(source, &key, stored, value)
        })?;
        if !damage.is_empty()
            && let Some(remains) = source.remains()?
        {
            self.step()?;
            let mut ranges = damage.holes.clone();
            ranges.extend(damage.values.iter().map(|key| damage::only(key.as_bytes())));
            let mut again = Damage::default();
            for range in ranges {
                survey(remains.as_ref(), range, &mut again, &mut |key, stored, value| {
                    if self.target.get(Family::Records, key.as_bytes())?.is_some() {
                        return Ok(());
                    }
                    self.foreign_record(remains.as_ref(), &key, stored, value)
                })?;
            }
            self.step()?;
            let is_kept =
                |key: &Key| matches!(self.target.get(Family::Records, key.as_bytes()), Ok(Some(_)));
            damage.values.retain(|key| !is_kept(key));
        }
        self.done.damage = damage;
        Ok(())
    }

    /// Copies a record as if it had come from a peer, which is all the new id can say about it.
    fn foreign_record(
        &mut self,
        source: &dyn Engine,
        key: &Key,
        mut stored: Stored,
        value: Bytes,
    ) -> Result<(), StorageError> {
        stored.marks.named = true;
        self.record(source, key, stored, value)
    }

    /// Copies a record with its value, its history and its index entry.
    fn record(
        &mut self,
        source: &dyn Engine,
        key: &Key,
        mut stored: Stored,
        value: Bytes,
    ) -> Result<(), StorageError> {
        if or_damage(self.history(source, key, stored.revisions))?.is_err() {
            stored.revisions = Revisions::default();
            self.done.dropped.insert(Family::History);
        }
        self.put(Family::Records, key.as_bytes(), key, &stored, value);
        if let Some((family, at)) = stored.index() {
            self.batch.put(family, &expiry::expiry_key(at, key), &[]);
        }
        self.totals.add(key, &stored);
        self.done.counts.add(stored.is_dead());
        self.step_if_full()
    }

    /// Copies a key's history, or nothing if part of it is damaged.
    fn history(
        &mut self,
        source: &dyn Engine,
        key: &Key,
        ring: Revisions,
    ) -> Result<(), StorageError> {
        let revisions = history::read(source, key, ring)?;
        let values = revisions.iter().map(|(_, stored)| records::read_value(source, key, stored));
        let values: Vec<_> = values.collect::<Result<_, _>>()?;
        for ((at, stored), value) in revisions.iter().zip(values) {
            self.put(Family::History, at, key, stored, value);
        }
        Ok(())
    }

    /// Stores a record or revision of `key` in the entry `at`, together with its value.
    fn put(&mut self, family: Family, at: &[u8], key: &Key, stored: &Stored, value: Bytes) {
        self.batch.set(family, at.to_vec(), Some(stored.encode()));
        if let Body::Apart(name) = &stored.body {
            self.batch.set(Family::Values, records::blob_key(key, name), Some(value));
        }
    }

    /// Copies the reports, the remembered requests and the audit queue. Their extents go to `last`.
    fn logs(&mut self, source: &dyn Engine, last: &mut Batch<'_>) -> Result<(), StorageError> {
        let (log, is_complete) = reports::copy(source, &mut self.batch)?;
        last.put(Family::Meta, meta::REPORTS.as_bytes(), &meta::encode(&log));
        if !is_complete {
            self.done.dropped.insert(Family::Superseded);
        }
        if self.log(source, Family::Requests, requests::verify)? {
            copy_meta(source, last, meta::REQUESTS)?;
        } else {
            last.delete(Family::Meta, meta::REQUESTS.as_bytes());
        }
        if self.log(source, Family::Audit, audit::verify)? {
            copy_meta(source, last, meta::AUDIT)?;
        } else {
            last.put(Family::Meta, meta::AUDIT.as_bytes(), &audit::empty_queue(source));
        }
        Ok(())
    }

    /// Copies a log if `verify` finds nothing wrong with it, and returns whether it did.
    fn log(
        &mut self,
        source: &dyn Engine,
        family: Family,
        verify: fn(&mut Check<'_>) -> Result<(), StorageError>,
    ) -> Result<bool, StorageError> {
        let mut is_sound = true;
        let read = verify(&mut Check::new(source, &|_| {}, &mut |_| is_sound = false));
        if or_damage(read)?.is_err() || !is_sound {
            self.done.dropped.insert(family);
            return Ok(false);
        }
        scan_while(source, family, &[], None, |key, value| {
            self.batch.put(family, key, value);
            self.step_if_full().map(|()| true)
        })?;
        Ok(true)
    }

    /// Copies the metadata that does not depend on the context.
    fn metadata(&mut self, source: &dyn Engine, last: &mut Batch<'_>) -> Result<(), StorageError> {
        // Without the identity, there is no telling which cluster the roster is from.
        if self.entry::<Identity>(source, last, meta::IDENTITY)?.is_some() {
            self.entry::<Roster>(source, last, votes::ROSTER)?;
        }
        self.entry::<Vec<NodeId>>(source, last, meta::FORMER_IDS)?;
        self.entry::<String>(source, last, meta::NAME)?;
        self.entry::<Vec<KnownMember>>(source, last, meta::MEMBERS)?;
        self.entry::<SystemSet>(source, last, meta::SYSTEM)?;
        self.entry::<NodeMode>(source, last, meta::MODE)?;
        // Writes that peers may already have must not be dated again.
        if let Some(old) = self.entry::<Totals>(source, last, meta::TOTALS)? {
            self.totals.raise(old.high);
            self.totals.clock = old.clock;
            self.totals.belief = old.belief;
        }
        last.put(Family::Meta, meta::TOTALS.as_bytes(), &meta::encode(&self.totals));
        last.put(Family::Meta, meta::MUST_SYNC.as_bytes(), &meta::encode(&()));
        Ok(())
    }

    /// Copies and returns a meta entry, if it can be read.
    fn entry<T: Serialize + DeserializeOwned>(
        &mut self,
        source: &dyn Engine,
        last: &mut Batch<'_>,
        name: &str,
    ) -> Result<Option<T>, StorageError> {
        let Ok(found) = or_damage(meta::get::<T>(source, name))? else {
            self.done.dropped.insert(Family::Meta);
            return Ok(None);
        };
        if let Some(value) = &found {
            last.put(Family::Meta, name.as_bytes(), &meta::encode(value));
        }
        Ok(found)
    }
}

fn copy_meta(source: &dyn Engine, to: &mut Batch<'_>, name: &str) -> Result<(), StorageError> {
    let name = name.as_bytes();
    to.set(Family::Meta, name.to_vec(), source.get(Family::Meta, name)?);
    Ok(())
}
