//! Repairs a damaged database by copying everything that can be read into a new database.
//!
//! The indexes and the Merkle tree are derived again. The feed is dropped, and so is any history,
//! lost-write report or remembered request that cannot be read. What else is [`Kept`] depends on
//! what can be proved, not on which file was damaged:
//!
//! - The context is kept only if the copied records, with their values, add up to the sum in the
//!   last commit. If the context is dropped, the node's peers send it the missing records, instead
//!   of deleting their own copies. That can bring back a value that only this node knew to be
//!   deleted or replaced.
//! - The id and the votes are kept only if they can be read, and the watermark confirms that no
//!   later commit is missing. They are also dropped if records are missing although no file is
//!   unreadable, because votes could have vanished in the same way.

pub(crate) mod damage;
pub mod verify;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::engine::{Engine, Family, StorageError, or_damage};
use crate::format::commits::commit_meta;
use crate::format::values::{blob_key, owner_of};
use crate::format::{
    Body, CommitMarker, Overlay, Revisions, Stored, Totals, Verifier, context, expiry, history,
    let_go, meta, records, requests, scan_while, votes,
};
use crate::state::identity::DUPLICATE;
use crate::state::{CausalState, Identity, Usage};
use crate::types::Counts;
use damage::{Damage, scan_readable};
use kvs_core::model::member::KnownMember;
use kvs_core::model::status::NodeMode;
use kvs_core::model::{Key, NodeId, SiteNumber, Timestamp};
use kvs_core::proto::merkle::{ElementKey, Sum};
use kvs_core::proto::quorum::VoterConfig;
use kvs_core::proto::system::SystemSet;
use kvs_runtime::clock::Clock;

/// The copy is committed in steps of this size.
const STEP_BYTES: usize = 1 << 20;

/// How much of its former self a repaired node has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Kept {
    /// The records that could be read. It has a new id, and must sync before it serves.
    #[default]
    Records,
    /// The same, but with its id and votes.
    Votes,
    /// All records of some commit, and their context. Later commits may be lost, so it also has a
    /// new id and must sync.
    CausalContext,
    /// All records, the context, the id and the votes.
    Everything,
}

/// The outcome of a repair.
#[derive(Debug, Default)]
pub struct Repaired {
    /// Whether the node still has its context and id.
    pub kept: Kept,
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
                Family::Reports => "some reports of superseded writes",
                Family::Requests => "the remembered requests",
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
    CommitMarker::load(engine).map(drop)
}

/// The repair that a node makes by itself. Nobody can send a node without peers what it has lost,
/// and a backup may be the better choice, so it only makes a repair that keeps everything.
///
/// # Errors
/// Like [`repair`]. Also fails with [`StorageError::is_damage`] if the repair is left to a person.
pub fn auto_repair(
    engine: &dyn Engine,
    clock: &Clock,
    has_peers: bool,
) -> Result<Kept, StorageError> {
    let done = rebuild(engine, clock, Cause::Damage { has_peers })?;
    let outcome = match done.kept {
        Kept::Everything => "rebuilt the database with all its records",
        Kept::CausalContext => {
            "the latest commits may be lost, so this node takes a new id and syncs with a peer"
        }
        Kept::Votes => {
            "this node has lost records but no votes, so it forgets its context and syncs with a peer"
        }
        Kept::Records => {
            "this node has lost data, so it forgets its context and id and syncs with a peer"
        }
    };
    let old_files = done.old_files.as_deref().map(|path| path.display().to_string());
    tracing::error!(old_files, "{outcome}; {done}");
    Ok(done.kept)
}

/// The repair that a person orders. It never keeps the id, because the whole directory may have been
/// rolled back, together with its watermark. It also releases a directory that was sent away.
///
/// # Errors
/// Fails on a full disk or a storage error other than damage, and changes nothing then.
pub fn repair(engine: &dyn Engine, clock: &Clock) -> Result<Repaired, StorageError> {
    rebuild(engine, clock, Cause::Order)
}

/// Why a repair is made.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    Damage { has_peers: bool },
    Order,
}

fn rebuild(engine: &dyn Engine, clock: &Clock, cause: Cause) -> Result<Repaired, StorageError> {
    let watermark = engine.watermark().filter(|_| cause != Cause::Order);
    let mut done = Repaired::default();
    done.old_files = engine.replace(&mut |target| {
        let mut marker = or_damage(CommitMarker::load(engine))?;
        done.doubt = marker.clone().err();
        let salvaged = if marker.is_err() { engine.salvaged(&|_| true)? } else { None };
        let source = salvaged.as_deref().unwrap_or(engine);
        if salvaged.is_some() {
            marker = or_damage(CommitMarker::load(source))?;
        }
        let marker = marker.ok();
        let merkle_key = marker.and_then(|marker| marker.merkle_key());
        let mut copy = NewDatabase::new(target, merkle_key.unwrap_or_default(), &mut done);
        copy.copy_records(source)?;
        if merkle_key.is_some()
            && let Some(marker) = marker
        {
            copy.done.kept = copy.decide_kept(source, marker, watermark)?;
        }
        // Salvage skips a table that it cannot read, and that may have had votes.
        if copy.done.kept == Kept::Votes && salvaged.is_some() {
            copy.done.kept = Kept::Records;
        }
        if copy.done.kept != Kept::Everything && cause == (Cause::Damage { has_peers: false }) {
            let loss = copy.done.losses().next();
            return Err(StorageError::Corrupt(loss.unwrap_or("writes may be missing".to_owned())));
        }
        if copy.done.kept == Kept::Everything {
            return copy.finish_with_all_metadata(source).map(|()| false);
        }
        copy.finish_after_loss(source, clock, merkle_key, cause).map(|()| true)
    })?;
    Ok(done)
}

/// A new database that is being filled.
struct NewDatabase<'a> {
    target: &'a dyn Engine,
    overlay: Overlay<'a>,
    totals: Totals,
    usage: BTreeMap<SiteNumber, Usage>,
    element_key: ElementKey,
    /// The sum of the records that have been copied.
    sum: Sum,
    done: &'a mut Repaired,
}

impl<'a> NewDatabase<'a> {
    fn new(target: &'a dyn Engine, merkle_key: [u8; 32], done: &'a mut Repaired) -> Self {
        let overlay = Overlay::new(target);
        let element_key = ElementKey::new(&merkle_key);
        Self {
            target,
            overlay,
            totals: Totals::default(),
            usage: BTreeMap::new(),
            element_key,
            sum: Sum::default(),
            done,
        }
    }

    /// Decides what can be kept, once the records have been copied.
    fn decide_kept(
        &mut self,
        source: &dyn Engine,
        marker: CommitMarker,
        watermark: Option<u64>,
    ) -> Result<Kept, StorageError> {
        let mut is_sound = true;
        for verify in [meta::verify, votes::verify] {
            let read = verify(&mut Verifier::new(source, &|_| {}, &mut |_| is_sound = false));
            is_sound &= or_damage(read)?.is_ok();
        }
        let has_votes = is_sound && watermark == Some(marker.number);
        let without_context = if has_votes { Kept::Votes } else { Kept::Records };
        let summed: Result<(), StorageError> = marker.check(Some(&self.element_key), self.sum);
        if let Err(why) = summed {
            if self.done.damage.is_empty() {
                // Whatever has taken records without a trace may have taken votes too.
                self.done.doubt.get_or_insert(why);
                return Ok(Kept::Records);
            }
            return Ok(without_context);
        }
        // Whatever could not be read was out of date, or has turned up elsewhere.
        self.done.damage = Damage::default();
        if or_damage(CausalState::load(source))?.is_err() {
            self.done.dropped.insert(Family::CausalContext);
            return Ok(without_context);
        }
        if has_votes {
            self.done.doubt = None;
            return Ok(Kept::Everything);
        }
        Ok(Kept::CausalContext)
    }

    /// Completes the copy with all the metadata and the context.
    fn finish_with_all_metadata(&mut self, source: &dyn Engine) -> Result<(), StorageError> {
        self.copy_entries(source, Family::Meta, "")?;
        self.copy_entries(source, Family::CausalContext, "")?;
        let mut last = Overlay::new(self.target);
        last.delete(Family::Meta, meta::FEED_EPOCH.as_bytes());
        self.copy_logs(source, &mut last)?;
        self.commit_chunk()?;
        last.commit()
    }

    /// Completes the copy with the votes or a new id, and with the context if it is kept.
    fn finish_after_loss(
        &mut self,
        source: &dyn Engine,
        clock: &Clock,
        merkle_key: Option<[u8; 32]>,
        cause: Cause,
    ) -> Result<(), StorageError> {
        let target = self.target;
        let mut last = Overlay::new(target);
        self.copy_logs(source, &mut last)?;
        self.copy_metadata(source, &mut last, cause)?;
        let name = last.meta::<String>(meta::NAME)?;
        if cause == Cause::Order && name.is_some_and(|name| name.starts_with(DUPLICATE)) {
            last.delete(Family::Meta, meta::NAME.as_bytes());
        }
        self.commit_chunk()?;
        last.commit()?;
        let old = meta::get::<Identity>(target, meta::IDENTITY)?;
        let cluster = old.and_then(|old| old.cluster);
        let identity = match old {
            Some(old) if self.done.kept == Kept::Votes => {
                self.copy_entries(source, Family::Meta, votes::ALL_VOTES)?;
                self.copy_entries(source, Family::Meta, votes::START)?;
                old
            }
            _ => Identity::renew(old, clock, cluster),
        };
        commit_meta(target, identity.entries(target)?)?;
        if self.done.kept == Kept::CausalContext {
            for run in CausalState::load(source)?.context.runs() {
                context::put_run(&mut self.overlay, run);
            }
        }
        if let Some(key) = merkle_key {
            CommitMarker::load(target)?.verify_sum(key, self.sum)?.advance(&mut self.overlay);
        }
        self.commit_chunk()
    }

    /// Copies the entries whose keys start with `prefix`.
    fn copy_entries(
        &mut self,
        source: &dyn Engine,
        family: Family,
        prefix: &str,
    ) -> Result<(), StorageError> {
        scan_while(source, family, prefix.as_bytes(), None, |key, value| {
            if !key.starts_with(prefix.as_bytes()) {
                return Ok(false);
            }
            self.overlay.put(family, key, value);
            self.commit_chunk_if_full().map(|()| true)
        })
    }

    fn commit_chunk(&mut self) -> Result<(), StorageError> {
        std::mem::replace(&mut self.overlay, Overlay::new(self.target)).commit()
    }

    fn commit_chunk_if_full(&mut self) -> Result<(), StorageError> {
        if self.overlay.bytes < STEP_BYTES { Ok(()) } else { self.commit_chunk() }
    }

    /// Copies every record that can be read, and tries to salvage the others.
    fn copy_records(&mut self, source: &dyn Engine) -> Result<(), StorageError> {
        let mut damage = Damage::default();
        scan_readable(source, damage::all_keys(), &mut damage, &mut |key, stored, value| {
            self.copy_record(source, &key, stored, value)
        })?;
        let mut ranges = damage.ranges.clone();
        ranges.extend(damage.values.iter().map(|key| damage::key_range(key.as_bytes())));
        if !damage.is_empty()
            && let Some(salvaged) =
                source.salvaged(&|blob| ranges.contains(&owner_of(blob).to_vec()))?
        {
            self.commit_chunk()?;
            let mut again = Damage::default();
            for range in ranges {
                scan_readable(salvaged.as_ref(), range, &mut again, &mut |key, stored, value| {
                    if self.target.get(Family::Records, key.as_bytes())?.is_some() {
                        return Ok(());
                    }
                    self.copy_record(salvaged.as_ref(), &key, stored, value)
                })?;
            }
            self.commit_chunk()?;
            let is_kept =
                |key: &Key| matches!(self.target.get(Family::Records, key.as_bytes()), Ok(Some(_)));
            damage.values.retain(|key| !is_kept(key));
        }
        self.done.damage = damage;
        Ok(())
    }

    /// Copies a record with its value, its history and its index entry.
    fn copy_record(
        &mut self,
        source: &dyn Engine,
        key: &Key,
        mut stored: Stored,
        value: Bytes,
    ) -> Result<(), StorageError> {
        // Only a record from a peer may be missing from the context.
        stored.flags.named = true;
        // After lost commits, a slot may hold a revision from before the key was last dropped.
        stored.revisions.large = stored.revisions.count;
        if or_damage(self.copy_history(source, key, stored.revisions))?.is_err() {
            stored.revisions = Revisions::default();
            self.done.dropped.insert(Family::History);
        }
        self.put(Family::Records, key.as_bytes(), key, &stored, value);
        expiry::update_indexes(&mut self.overlay, key, None, Some(&stored));
        self.totals.add(key, &stored);
        if let Some(site) = stored.payer() {
            self.usage.entry(site).or_default().change(key, &stored, u64::saturating_add);
        }
        self.sum.add(&self.element_key.element(key.as_bytes(), &stored.header.hash()));
        self.done.counts.add(key.as_bytes(), stored.is_dead());
        self.commit_chunk_if_full()
    }

    /// Copies a key's history, or nothing if part of it is damaged.
    fn copy_history(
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
        self.overlay.set(family, at.to_vec(), Some(stored.encode()));
        if let Body::Apart(name) = &stored.body {
            self.overlay.set(Family::Values, blob_key(key, name), Some(value));
        }
    }

    /// Copies the reports and the remembered requests. Their extents go to `last`.
    fn copy_logs(
        &mut self,
        source: &dyn Engine,
        last: &mut Overlay<'_>,
    ) -> Result<(), StorageError> {
        if !let_go::copy(source, &mut self.overlay, last)? {
            self.done.dropped.insert(Family::Reports);
        }
        let mut is_sound = true;
        let read = requests::verify(&mut Verifier::new(source, &|_| {}, &mut |_| is_sound = false));
        if or_damage(read)?.is_ok() && is_sound {
            self.copy_entries(source, Family::Requests, "")?;
            let name = meta::REQUESTS.as_bytes();
            last.set(Family::Meta, name.to_vec(), source.get(Family::Meta, name)?);
        } else {
            self.done.dropped.insert(Family::Requests);
            last.delete(Family::Meta, meta::REQUESTS.as_bytes());
        }
        Ok(())
    }

    /// Copies the metadata that does not depend on the context.
    fn copy_metadata(
        &mut self,
        source: &dyn Engine,
        last: &mut Overlay<'_>,
        cause: Cause,
    ) -> Result<(), StorageError> {
        // Without the identity, there is no telling which cluster the configuration is from.
        if self.copy_meta_entry::<Identity>(source, last, meta::IDENTITY)?.is_some() {
            self.copy_meta_entry::<VoterConfig>(source, last, votes::CONFIG)?;
        }
        self.copy_meta_entry::<Vec<NodeId>>(source, last, meta::FORMER_IDS)?;
        self.copy_meta_entry::<String>(source, last, meta::NAME)?;
        self.copy_meta_entry::<Vec<KnownMember>>(source, last, meta::MEMBERS)?;
        self.copy_meta_entry::<SystemSet>(source, last, meta::SYSTEM)?;
        self.copy_meta_entry::<Timestamp>(source, last, meta::RESTORED_AT)?;
        self.copy_meta_entry::<NodeMode>(source, last, meta::MODE)?;
        self.copy_meta_entry::<(u64, String)>(source, last, meta::COPIED_VOTER)?;
        // A site may be cut off for weeks, so it goes on serving what it has.
        if let Some(grant) = self.copy_meta_entry::<meta::Grant>(source, last, meta::GRANT)? {
            // If the commit that opened its prefixes is lost, it would refuse every client as ready.
            if grant.served.prefixes().next().is_some() {
                self.copy_meta_entry::<()>(source, last, meta::BOOTSTRAPPED)?;
            }
            self.copy_meta_entry::<Timestamp>(source, last, meta::UNCHECKED_SINCE)?;
            self.copy_meta_entry::<Duration>(source, last, meta::MACHINE_AHEAD)?;
            self.copy_meta_entry::<bool>(source, last, meta::MACHINE_WAS_RIGHT)?;
        }
        // An operator's repair counts commits as lost only because nothing can vouch for them.
        if self.done.kept == Kept::CausalContext && cause == Cause::Order {
            self.copy_meta_entry::<Option<Timestamp>>(source, last, meta::DATA_LOST)?;
        } else {
            last.put_meta(meta::DATA_LOST, &None::<Timestamp>);
        }
        for (site, usage) in &self.usage {
            last.put_meta(&Usage::meta_name(*site), usage);
        }
        // Writes that peers may already have must not be restamped.
        if let Some(old) = self.copy_meta_entry::<Totals>(source, last, meta::TOTALS)? {
            self.totals.raise_high_water(old.high_water);
            self.totals.clock = old.clock;
            self.totals.before_jump = old.before_jump;
            self.totals.horizon = old.horizon;
            self.totals.site_actor = old.site_actor;
        }
        last.put_meta(meta::TOTALS, &self.totals);
        last.put_meta(meta::MUST_SYNC, &());
        Ok(())
    }

    /// Copies and returns a meta entry, if it can be read.
    fn copy_meta_entry<T: Serialize + DeserializeOwned>(
        &mut self,
        source: &dyn Engine,
        last: &mut Overlay<'_>,
        name: &str,
    ) -> Result<Option<T>, StorageError> {
        let Ok(found) = or_damage(meta::get::<T>(source, name))? else {
            self.done.dropped.insert(Family::Meta);
            return Ok(None);
        };
        if let Some(value) = &found {
            last.put_meta(name, value);
        }
        Ok(found)
    }
}
