//! A site's ordered queue, and where it may be cut into units.
//!
//! The queue has the site's current records in the order of their dots. A write that has been
//! overwritten leaves a *gap*, and only its successor can stand in for it. So the queue is cut between
//! transactions up to the first gap, and the rest is one unit.
//!
//! Large values and large transactions leave the queue, so that small writes need not wait for them.
//! One that stands in for a write of the queue has to stay.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;

use super::SiteSide;
use super::outbox::Outbox;
use crate::batch::WriteBatch;
use crate::engine::StorageError;
use crate::format::{Cause, FeedEntry, Stored, history};
use crate::types::{FeedPosition, WriteError};
use kvs_core::model::{Dot, Key, Share};
use kvs_core::proto::context::{CausalContext, Run};
use kvs_core::proto::site::{Offer, PART_BYTES, Subjects};
use kvs_core::proto::unit::UnitSize;

/// The number of changes per disk read.
const READ_ENTRIES: usize = 4096;
/// A unit that could go on ends once this many large writes have left the queue.
const LEFT_MAX: usize = 256;
const FIRST_DOT: Dot = Dot { actor: 0, counter: NonZeroU64::MIN };

/// The writes of one transaction, or a single write.
type Group = Vec<(Key, Arc<Stored>)>;

/// The writes that have yet to be sent on one connection. It has no internal keys.
#[derive(Debug)]
pub struct SendQueue {
    share: Arc<Share>,
    /// How far it has followed the feed.
    position: FeedPosition,
    records: BTreeMap<Dot, Key>,
    /// The large transactions that have left the queue, by their last dots. They return if any of their
    /// records is overwritten.
    parked: BTreeMap<Dot, Vec<(Dot, Key)>>,
    /// The dot of each key in `records` and `parked`.
    dots: BTreeMap<Key, Dot>,
    gaps: CausalContext,
    /// See [`Outbox::floor`].
    floor: CausalContext,
    /// Whether a piece has been taken whose gaps have successors in the queue.
    is_split: bool,
    /// Whether a gap may have a successor that is not in the queue.
    may_lack_successor: bool,
}

/// How to cut the next unit.
#[derive(Clone, Debug, Default)]
pub struct Cut {
    /// The site's dots that the hub has seen.
    pub seen: CausalContext,
    /// The unit ends at the first chance after this many bytes. `None` takes the whole queue.
    pub bytes: Option<usize>,
    /// It ends even without a chance once its dots have more runs than this, since the hub has a cap.
    pub runs_max: usize,
    /// Each large write that leaves the queue adds a run, so none leaves once there are more than this.
    pub holes_max: usize,
    /// Whether any end of a transaction is a chance, even behind a gap.
    pub ignores_gaps: bool,
    /// Whether to send the values of touches too.
    pub sends_all_values: bool,
}

/// Records that a hub stores in one commit.
#[derive(Debug, Default)]
pub struct Unit {
    /// In the order of their dots.
    pub offers: Vec<Offer>,
    /// Who has written them.
    pub subjects: Subjects,
    /// Their dots, and those of the gaps that they stand in for.
    pub dots: CausalContext,
    /// `dots`, and the dots in between that the hub has seen or that a floor claims.
    pub covered: CausalContext,
    /// The size of `offers`.
    pub size: UnitSize,
    /// Whether it lacks no part of any of its transactions. Otherwise the hub may have the rest.
    pub is_whole: bool,
}

/// What has been taken from the queue.
#[derive(Debug, Default)]
pub struct Taken {
    /// It may have no records.
    pub unit: Unit,
    /// The keys of large values, which need no order.
    pub large_values: Vec<Key>,
    /// Large transactions, each with the size of its values. See [`SiteSide::read_txn`].
    pub large_txns: Vec<(u64, Vec<(Dot, Key)>)>,
}

impl SendQueue {
    /// Queues those of the writes in `outbox` that the site may send.
    pub fn new(share: Arc<Share>, outbox: Outbox) -> Self {
        let Outbox { records, overwritten: gaps, floor, position, .. } = outbox;
        let may_lack_successor = !gaps.is_empty();
        let mut queue = Self {
            share,
            position,
            records: BTreeMap::new(),
            parked: BTreeMap::new(),
            dots: BTreeMap::new(),
            gaps,
            floor,
            is_split: false,
            may_lack_successor,
        };
        for (dot, key) in records {
            queue.insert(dot, key);
        }
        queue
    }

    /// Whether no write is known to be waiting.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Whether the writes up to this one, or their successors, have all been taken.
    pub fn has_taken(&self, last: Option<Dot>) -> bool {
        let Some(next) = self.records.keys().next() else { return true };
        // The successor of a gap may be anywhere in the queue.
        let gap = self.gaps.runs().next();
        !self.is_split && Some(*next) > last && gap.is_none_or(|gap| Some(gap.0) > last)
    }

    fn insert(&mut self, dot: Dot, key: Key) {
        if self.share.owns(dot.actor) && self.share.may_write(&key) && !key.is_internal() {
            self.dots.insert(key.clone(), dot);
            self.records.insert(dot, key);
        }
    }

    /// Takes note of the changes up to this job. Returns `false` if the feed has dropped some.
    fn follow_feed(&mut self, batch: &WriteBatch<'_>) -> Result<bool, StorageError> {
        let committed = batch.pending.feed_log.next - 1;
        while self.position.position < committed {
            let engine = batch.shared.engine.as_ref();
            let read = batch.shared.feed.read(engine, self.position, READ_ENTRIES)?;
            let Some(entries) = read.filter(|it| !it.is_empty()) else { return Ok(false) };
            for entry in &entries {
                self.on_change(entry);
            }
        }
        batch.pending.feed.iter().for_each(|entry| self.on_change(entry));
        Ok(true)
    }

    fn on_change(&mut self, FeedEntry { position, key, header, cause, .. }: &FeedEntry) {
        self.position.position = *position;
        let waiting = self.dots.get(key).copied();
        match (cause, waiting) {
            (Cause::Client, _) => {
                if let Some(replaced) = waiting {
                    self.unpark(replaced);
                    self.make_gap(replaced);
                }
                // The search of the outbox is no snapshot, so it can have been taken for a gap.
                self.gaps.remove(&Run(header.dot, header.dot).into());
                self.insert(header.dot, key.clone());
            }
            // Reading the record shows whether it is still there.
            (Cause::Peer | Cause::ObservedRemove, Some(dot)) => self.unpark(dot),
            _ => {}
        }
    }

    /// Puts the transaction with this dot back into the queue, if it has left it.
    fn unpark(&mut self, dot: Dot) {
        let found = self.parked.range(dot..).next();
        let last = found.filter(|(_, txn)| txn.first().is_some_and(|(first, _)| *first <= dot));
        if let Some(last) = last.map(|(last, _)| *last) {
            self.records.extend(self.parked.remove(&last).unwrap_or_default());
        }
    }

    fn forget_sent_txns(&mut self, batch: &WriteBatch<'_>, cut: &Cut) {
        while let Some(txn) = self.parked.first_entry().filter(|it| !is_due(batch, cut, *it.key()))
        {
            txn.remove().iter().for_each(|(_, key)| _ = self.dots.remove(key));
        }
    }

    fn remove(&mut self, dot: Dot) {
        if let Some(key) = self.records.remove(&dot) {
            self.dots.remove(&key);
        }
    }

    fn make_gap(&mut self, dot: Dot) {
        self.remove(dot);
        self.gaps.insert(dot);
    }

    /// Reads the first transaction that is due, and leaves it in the queue.
    fn peek(&mut self, batch: &mut WriteBatch<'_>, cut: &Cut) -> Result<Group, StorageError> {
        let mut group = Group::new();
        let mut from = FIRST_DOT;
        while let Some((&dot, key)) = self.records.range(from..).next() {
            let key = key.clone();
            from = dot.next();
            let stored = batch.current(&key)?.filter(|it| it.header.dot == dot);
            let Some(stored) = stored else {
                self.may_lack_successor = true;
                self.make_gap(dot);
                continue;
            };
            if !is_due(batch, cut, dot) || !self.share.may_push(&key, &stored.header) {
                self.may_lack_successor = true;
                self.remove(dot);
                continue;
            }
            let (header, is_in_txn) = (&stored.header, stored.header.is_in_txn());
            if group
                .first()
                .is_some_and(|(_, it)| !is_in_txn || it.header.version.uuid != header.version.uuid)
            {
                break;
            }
            group.push((key, stored));
            if !is_in_txn {
                break;
            }
        }
        Ok(group)
    }

    fn take(&mut self, batch: &mut WriteBatch<'_>, cut: &Cut) -> Result<Taken, StorageError> {
        let mut taken = Taken::default();
        // Set once a gap has been passed, whose successor may be anywhere in the queue.
        let mut is_open = std::mem::take(&mut self.is_split);
        let mut reached = None;
        taken.unit.is_whole = !is_open;
        loop {
            let group = self.peek(batch, cut)?;
            let Some(Run(_, last)) = dots_of(&group) else {
                // A gap alone is left to the next unit, or to a claim.
                if reached.is_some() {
                    self.cover(batch, cut, &mut taken.unit, (&mut reached, None));
                }
                break;
            };
            // The gap after a transaction may be a part of it.
            let end = if is_txn(&group) { last.next() } else { last };
            let opens = self.gaps.runs().next().is_some_and(|gap| gap.0 <= end);
            if taken.ends_here(cut, is_open, opens) {
                batch.shared.metrics.backlogs_split.inc_by(is_open.into());
                self.is_split = is_open;
                break;
            }
            is_open |= opens;
            let may_leave = cut.holes_max > 0 && taken.unit.covered.len() <= cut.holes_max;
            if may_leave && self.leave(batch, &group, cut, &mut taken)? {
                continue;
            }
            for (key, stored) in group {
                // Only a transaction that is too large on its own is cut.
                if taken.unit.size.is_too_large() {
                    is_open = true;
                    break;
                }
                self.remove(stored.header.dot);
                self.cover(batch, cut, &mut taken.unit, (&mut reached, Some(stored.header.dot)));
                // Behind a gap, the hub may never have got the value that was touched.
                let is_small = stored.header.content.size() <= PART_BYTES as u64;
                taken.unit.add(
                    batch,
                    key,
                    &stored,
                    cut.sends_all_values || (is_open && is_small),
                )?;
            }
        }
        if let Some(reached) = reached {
            self.gaps.remove(&Run(FIRST_DOT, reached).into());
        }
        taken.unit.is_whole &= !(self.is_split || (is_open && self.may_lack_successor));
        self.may_lack_successor &= !(self.records.is_empty() && self.gaps.is_empty());
        Ok(taken)
    }

    /// Adds the gaps to the unit, from where it has `reached` up to a dot or to the end.
    fn cover(
        &self,
        batch: &WriteBatch<'_>,
        cut: &Cut,
        unit: &mut Unit,
        (reached, up_to): (&mut Option<Dot>, Option<Dot>),
    ) {
        let Run(first, last) = self.share.number().into();
        let from = reached.replace(up_to.unwrap_or(last));
        if from.map(Dot::next) == up_to && up_to.is_some() {
            return;
        }
        let between = CausalContext::from(Run(from.unwrap_or(first), up_to.unwrap_or(last)));
        let gaps = between.intersection(&self.gaps);
        // A dot that has left the outbox must never be claimed.
        let mut unsent = gaps.intersection(&batch.context);
        unsent.unite(&gaps.intersection(&batch.pending.seen));
        unsent.remove(&batch.pending.forgotten);
        let mut known = unsent.clone();
        if from.is_some() && up_to.is_some() {
            known.unite(&between.intersection(&cut.seen));
            // At the cap, a hub takes a claim of these only once it has the record before them.
            known.unite(&between.intersection(&self.floor));
        }
        // Gaps that lie scattered among forbidden writes would not fit the hub's cap.
        for run in known.runs() {
            if unit.covered.len() <= cut.runs_max || unit.covered.touches(run) {
                unit.covered.extend([run]);
                unit.dots.unite(&CausalContext::from(run).intersection(&unsent));
            }
        }
    }

    /// Takes a large write or transaction out of the order, unless a write in the queue needs it.
    fn leave(
        &mut self,
        batch: &mut WriteBatch<'_>,
        group: &Group,
        cut: &Cut,
        taken: &mut Taken,
    ) -> Result<bool, StorageError> {
        let sent = group.iter().filter(|(_, it)| is_value_sent(it, cut.sends_all_values));
        let bytes: u64 = sent.map(|(_, it)| it.header.content.size()).sum();
        let Some(Run(first, last)) = dots_of(group).filter(|_| bytes > PART_BYTES as u64) else {
            return Ok(false);
        };
        let mut size = UnitSize::default();
        for (key, stored) in group {
            size.add(key, stored.header.content.size());
        }
        if is_txn(group) && (self.gaps.touches(Run(first, last)) || size.is_too_large()) {
            return Ok(false);
        }
        let mut replaced = CausalContext::default();
        for (key, stored) in group {
            if !replaced_only_large_values(batch, (key, stored), &self.gaps, &mut replaced)? {
                return Ok(false);
            }
        }
        if replaced.len() > cut.runs_max {
            return Ok(false);
        }
        // The hub must not count them as seen before it has their successors.
        for dots in [&mut self.gaps, &mut taken.unit.dots, &mut taken.unit.covered] {
            dots.remove(&replaced);
        }
        let writes: Vec<_> = group.iter().map(|(key, it)| (it.header.dot, key.clone())).collect();
        if is_txn(group) {
            for (dot, _) in &writes {
                self.records.remove(dot);
            }
            self.parked.insert(last, writes.clone());
            taken.large_txns.push((bytes, writes));
        } else {
            self.remove(last);
            taken.large_values.extend(writes.into_iter().map(|(_, key)| key));
        }
        Ok(true)
    }
}

impl Taken {
    /// Whether the unit ends before the next transaction. `is_open` says that it has passed a gap, and
    /// `opens` that it would with that transaction.
    fn ends_here(&self, cut: &Cut, is_open: bool, opens: bool) -> bool {
        let Unit { offers, covered, size, .. } = &self.unit;
        let is_too_much = size.is_too_large() || covered.len() > cut.runs_max;
        if is_open && !cut.ignores_gaps {
            return is_too_much;
        }
        let is_enough = |bytes| {
            size.bytes() >= bytes
                || self.large_values.len() + self.large_txns.len() >= LEFT_MAX
                || covered.len() > cut.holes_max.max(1)
                || (opens && !is_open && !offers.is_empty())
        };
        is_too_much || cut.bytes.is_some_and(is_enough)
    }
}

impl Unit {
    fn add(
        &mut self,
        batch: &mut WriteBatch<'_>,
        key: Key,
        stored: &Stored,
        sends_all_values: bool,
    ) -> Result<(), StorageError> {
        if stored.may_be_restamped(batch.shared.causal_state.lock().stored.high_water) {
            return Err(StorageError::Unconfirmed);
        }
        let is_sent = is_value_sent(stored, sends_all_values);
        let body = is_sent.then(|| batch.value(&key, stored)).transpose()?;
        self.size.add(&key, body.as_ref().map_or(0, |it| it.len() as u64));
        // What another hub has acknowledged is only sent again as far as this one lacks it.
        self.is_whole &= is_unsent(batch, stored.header.dot);
        self.dots.insert(stored.header.dot);
        self.covered.insert(stored.header.dot);
        let subject = batch.overlay.subject(&key)?.of(stored.header.version.uuid);
        self.subjects.extend(subject.map(|subject| (stored.header.dot, subject)));
        self.offers.push(Offer { key, header: stored.header.clone(), body });
        Ok(())
    }
}

/// The hub usually has the value of a touch.
fn is_value_sent(stored: &Stored, sends_all_values: bool) -> bool {
    sends_all_values || stored.touched.is_none()
}

fn is_due(batch: &WriteBatch<'_>, cut: &Cut, dot: Dot) -> bool {
    is_unsent(batch, dot) || !cut.seen.contains(dot)
}

fn is_unsent(batch: &WriteBatch<'_>, dot: Dot) -> bool {
    batch.has_seen(dot) && !batch.pending.forgotten.contains(dot)
}

fn is_txn(group: &Group) -> bool {
    group.first().is_some_and(|(_, it)| it.header.is_in_txn())
}

fn dots_of(group: &Group) -> Option<Run> {
    Some(Run(group.first()?.1.header.dot, group.last()?.1.header.dot))
}

/// Whether those of the `gaps` that a record stands in for were all large single writes, as far as its
/// history shows. Adds them to `replaced`.
fn replaced_only_large_values(
    batch: &mut WriteBatch<'_>,
    (key, current): (&Key, &Stored),
    gaps: &CausalContext,
    replaced: &mut CausalContext,
) -> Result<bool, StorageError> {
    let Some(Run(first_gap, _)) = gaps.runs().next() else { return Ok(true) };
    let mut is_proven = false;
    history::find_version(&mut batch.overlay, key, current, |version| {
        let header = &version.header;
        if header.dot != current.header.dot {
            if !gaps.contains(header.dot) {
                is_proven = true;
                return true;
            }
            if header.is_in_txn() || header.content.size() <= PART_BYTES as u64 {
                return true;
            }
            replaced.insert(header.dot);
        }
        is_proven = header.parent.is_none() || header.dot <= first_gap;
        // A touch leaves no revision of the version that it replaces.
        is_proven || version.touched.is_some()
    })?;
    Ok(is_proven)
}

impl SiteSide<'_> {
    /// The runs that a unit may have. A hub has room for those of a few units.
    pub fn unit_runs_max(self) -> usize {
        self.store.shared.settings.site_runs_max.div_ceil(4)
    }

    /// Takes the next unit. The writer does this, so all of it is from one moment. Returns `None` if
    /// the queue has fallen behind the feed, and has to be made again.
    ///
    /// # Errors
    /// Fails if a record may yet be restamped, on shutdown or on a storage error.
    pub async fn take_unit(
        self,
        mut queue: SendQueue,
        cut: Cut,
    ) -> Result<Option<(SendQueue, Taken)>, WriteError> {
        let job = self.store.run(None, move |batch| {
            if !queue.follow_feed(batch)? {
                return Ok(None);
            }
            queue.forget_sent_txns(batch, &cut);
            let taken = queue.take(batch, &cut)?;
            Ok(Some((queue, taken)))
        });
        job.await
    }

    /// Reads a large transaction. Returns `None` if a part of it has been overwritten, which puts it
    /// back into the queue.
    ///
    /// # Errors
    /// See [`Self::take_unit`].
    pub async fn read_txn(self, writes: Vec<(Dot, Key)>) -> Result<Option<Unit>, WriteError> {
        let job = self.store.run(None, move |batch| {
            let mut unit = Unit { is_whole: true, ..Unit::default() };
            for (dot, key) in writes {
                let stored = batch.current(&key)?.filter(|it| it.header.dot == dot);
                let Some(stored) = stored else { return Ok(None) };
                unit.add(batch, key, &stored, true)?;
            }
            Ok(Some(unit))
        });
        job.await
    }
}
