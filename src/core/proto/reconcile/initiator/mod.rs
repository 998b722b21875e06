//! The side that drives a sync session; see [`reconcile`](super).
//!
//! The initiator keeps a stack of unresolved differences. Each step either turns the topmost tasks
//! into a request or returns records to merge.

mod sketched;
mod task;

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use self::task::{SessionTask, resume_task};
use super::replica::{Fallible, ListedRecord, Replica, SessionError, SessionLimits, Step};
use crate::model::member::StoreSummary;
use crate::model::{Dot, Header, Key, Record};
use crate::proto::context::CausalContext;
use crate::proto::merkle::{BlockSum, ShortId, Sum, Total as _};
use crate::proto::wire::{
    BlockSummary, CutRange, HeaderOnly, Range, RecordBatch, Request, Response, Wanted, WantedMode,
};

/// Session statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionTally {
    /// Requests sent.
    pub rounds: u64,
    /// Records sent to the responder.
    pub records_sent: u64,
    /// Records received from the responder.
    pub records_received: u64,
}

#[derive(Clone, Debug)]
enum Phase {
    Beginning,
    Working,
    /// All tasks are done and `End` has been sent.
    Ending,
    /// The responder has acknowledged `End`.
    Done(StoreSummary),
}

/// The state machine that drives a session.
///
/// Call [`Initiator::poll`] and carry out each [`Step`] before polling again. Only one request is
/// in flight at a time, although [`Initiator::ask_ahead`] lets it overlap with a merge. Pass the
/// same store to every call, and expect these calls to block on it.
///
/// Pass each response to [`Self::handle`]. After a merge, pass the keys that ended up absent to
/// [`Self::queue_absent`], and those with a newer local record to [`Self::queue_newer`]. Only the
/// headers of large values are sent, and each side has to fetch the values that it lacks before the
/// session counts as complete.
///
/// Drop the initiator after [`Step::Done`] or any error. Timeouts are the caller's responsibility.
#[derive(Debug)]
pub struct Initiator {
    limits: SessionLimits,
    tasks: Vec<SessionTask>,
    /// The tasks behind the pending request, in request order. They are all of the same kind.
    asked: Vec<SessionTask>,
    to_apply: Vec<(Key, Record)>,
    /// Received headers that are waiting to be merged.
    headers: Vec<HeaderOnly>,
    phase: Phase,
    /// Whether a request is in flight.
    waiting: bool,
    tally: SessionTally,
    peer: Option<StoreSummary>,
    /// The responder's reason for not accepting records. Once this is set, the session only
    /// sends tombstones.
    paused: Option<String>,
    /// The responder's context at the start of the session.
    seen: Arc<CausalContext>,
    /// The latest batch of writes that were withheld because the responder has seen them.
    doubted: BTreeSet<Dot>,
    /// Withheld writes that the responder turned out to have, possibly in another version. These
    /// are sent after all.
    twins: BTreeSet<Dot>,
    /// Keys whose record at the responder is out of date, until the local one has been sent.
    owed: BTreeSet<Key>,
    /// Keys whose local record will be replaced by one of the responder's that has already arrived.
    deferred: BTreeSet<Key>,
}

impl Initiator {
    /// Creates an initiator for a responder whose context is `seen`.
    ///
    /// # Panics
    /// Panics if `limits` is invalid.
    pub fn new(limits: SessionLimits, seen: Arc<CausalContext>) -> Self {
        limits.check_invariants();
        Self {
            limits,
            tasks: Vec::new(),
            asked: Vec::new(),
            to_apply: Vec::new(),
            headers: Vec::new(),
            phase: Phase::Beginning,
            waiting: false,
            tally: SessionTally::default(),
            peer: None,
            paused: None,
            doubted: BTreeSet::new(),
            twins: BTreeSet::new(),
            owed: BTreeSet::new(),
            deferred: BTreeSet::new(),
            seen,
        }
    }

    /// Returns the statistics so far. They remain valid after an error.
    pub fn tally(&self) -> SessionTally {
        self.tally
    }

    /// Changes [`SessionLimits::records_bytes_max`] for the requests that follow.
    pub fn set_records_bytes_max(&mut self, bytes: usize) {
        self.limits.records_bytes_max = bytes;
    }

    /// Returns whether any known difference is still unresolved.
    pub fn differs(&self) -> bool {
        !self.tasks.is_empty()
    }

    /// Returns the responder's initial summary, once it has arrived.
    pub fn peer(&self) -> Option<StoreSummary> {
        self.peer
    }

    /// Returns the next step. `summary` describes the local store.
    ///
    /// # Errors
    /// Fails if the store cannot be read. Returns [`SessionError::Paused`] instead of finishing if
    /// the responder rejected any records.
    ///
    /// # Panics
    /// Panics if a request is still in flight.
    pub fn poll<R: Replica>(
        &mut self,
        replica: &R,
        summary: StoreSummary,
    ) -> Fallible<Step<Request>, R> {
        assert!(!self.waiting, "polled while a request is in flight");
        if !self.to_apply.is_empty() {
            return Ok(Step::Apply(std::mem::take(&mut self.to_apply)));
        }
        if !self.headers.is_empty() {
            return Ok(Step::ApplyHeaders(std::mem::take(&mut self.headers)));
        }
        let request = match &self.phase {
            Phase::Done(summary) => return Ok(Step::Done(*summary)),
            Phase::Beginning => Request::Begin { summary, root: replica.root() },
            Phase::Working | Phase::Ending => {
                if let Some(request) = self.next_request(replica)? {
                    request
                } else if let Some(why) = &self.paused {
                    // The responder is missing records, so this session must not count as complete.
                    return Err(SessionError::Paused(why.clone()));
                } else {
                    self.phase = Phase::Ending;
                    Request::End { summary }
                }
            }
        };
        Ok(Step::Send(self.mark_in_flight(request)))
    }

    /// Handles the response to the pending request.
    ///
    /// # Errors
    /// Fails if the response doesn't match the request, the responder refuses to continue, or the
    /// store cannot be read.
    pub fn handle<R: Replica>(&mut self, replica: &R, response: Response) -> Fallible<(), R> {
        let asked = std::mem::take(&mut self.asked);
        if !std::mem::take(&mut self.waiting) {
            return Err(SessionError::Malformed("unsolicited response".to_owned()));
        }
        match (response, &self.phase) {
            (Response::Busy, _) => return Err(SessionError::Busy),
            (Response::Failed(why), _) => return Err(SessionError::Peer(why)),
            (Response::Begun { summary, root }, Phase::Beginning) => {
                self.peer = Some(summary);
                self.phase = Phase::Working;
                self.compare_roots(replica, root)?;
            }
            (Response::Ended(summary), Phase::Ending) => self.phase = Phase::Done(summary),
            (Response::Paused(why), Phase::Working) => {
                self.paused.get_or_insert(why);
            }
            (Response::Stored, Phase::Working) if asked.is_empty() => {}
            (Response::Subranges(subranges), Phase::Working) if subranges.len() == asked.len() => {
                for (task, subrange) in asked.into_iter().zip(subranges) {
                    self.compare(replica, task, subrange)?;
                }
            }
            (Response::Records(batch), Phase::Working) => {
                self.receive_all(replica, asked, batch)?;
            }
            (response, Phase::Working) => self.compare_sketched(replica, asked, response)?,
            _ => return Err(SessionError::unexpected()),
        }
        self.debug_check();
        Ok(())
    }

    fn compare_roots<R: Replica>(&mut self, replica: &R, theirs: Sum) -> Fallible<(), R> {
        let mine = replica.root();
        if mine == theirs {
            return Ok(());
        }
        if self.may_sketch(mine.count, theirs.count) {
            self.sketch_blocks(replica);
            return Ok(());
        }
        let all = all_keys();
        let level = self.cutting_level(replica, &all);
        self.queue_difference(replica, all, mine.count, theirs.count, level + 1)
    }

    /// Returns the lowest level at which the range's local blocks fit in one frame.
    fn cutting_level<R: Replica>(&self, replica: &R, range: &Range) -> u8 {
        let level = lowest_level(replica, range, self.limits.children_max / 4);
        level.min(replica.height().max(1))
    }

    /// Queues the next task for a differing range that was last cut at `level`. `mine` and `theirs`
    /// are the record counts on each side.
    fn queue_difference<R: Replica>(
        &mut self,
        replica: &R,
        range: Range,
        mine: u64,
        theirs: u64,
        level: u8,
    ) -> Fallible<(), R> {
        let few = self.limits.listed_max;
        if theirs == 0 {
            self.tasks.push(SessionTask::SendAllBut(range, BTreeSet::new()));
        } else if mine <= few || (level <= 1 && theirs > few) {
            self.want_others(replica, range)?;
        } else {
            // If the responder has few records there, it lists their ids regardless of the level.
            self.tasks.push(SessionTask::Cut(range, level.saturating_sub(1)));
        }
        Ok(())
    }

    fn compare<R: Replica>(
        &mut self,
        replica: &R,
        task: SessionTask,
        theirs: CutRange,
    ) -> Fallible<(), R> {
        let SessionTask::Cut(range, asked_level) = task else {
            return Err(SessionError::unexpected());
        };
        match theirs {
            CutRange::Ids(ids) => self.compare_ids(replica, range, ids),
            CutRange::Children { level, children } => {
                // Level 0 has no blocks.
                let level = level.max(1);
                let from = &*range.from;
                let mine = replica.subranges(level, from, range.to.as_deref());
                let mine = mine.map_err(SessionError::Store)?;
                for differing in align(replica, &range, &mine, &children) {
                    if differing.range == range && (level > asked_level || level <= 1) {
                        // There is no common boundary and the next cut would be no finer, so
                        // cutting again would loop forever.
                        self.want_others(replica, differing.range)?;
                        continue;
                    }
                    let Differing { range, mine, theirs } = differing;
                    self.queue_difference(replica, range, mine, theirs, level)?;
                }
                Ok(())
            }
        }
    }

    /// Queues the tasks for a range in which the responder has exactly `ids`.
    fn compare_ids<R: Replica>(
        &mut self,
        replica: &R,
        range: Range,
        ids: Vec<ShortId>,
    ) -> Fallible<(), R> {
        let mut missing: BTreeSet<ShortId> = ids.iter().copied().collect();
        let walk = &mut |listed: ListedRecord<'_>| {
            missing.remove(&listed.id);
            ControlFlow::Continue(())
        };
        replica.list(&range.from, range.to.as_deref(), walk).map_err(SessionError::Store)?;
        // Push this first so that it runs last. Incoming records may replace the ones we would
        // send.
        self.tasks.push(SessionTask::SendAllBut(range.clone(), ids.into_iter().collect()));
        if !missing.is_empty() {
            let ids = missing.into_iter().collect();
            let wanted = Wanted { range, ids, mode: WantedMode::Only };
            self.tasks.push(SessionTask::Want { wanted, mine: Vec::new() });
        }
        Ok(())
    }

    /// Handles the records returned for `asked`, which may cover only the first few tasks.
    fn receive_all<R: Replica>(
        &mut self,
        replica: &R,
        asked: Vec<SessionTask>,
        batch: Vec<RecordBatch>,
    ) -> Fallible<(), R> {
        if batch.is_empty() || batch.len() > asked.len() {
            return Err(SessionError::Malformed("wrong number of ranges".to_owned()));
        }
        let mut batch = batch.into_iter();
        for task in asked {
            match batch.next() {
                Some(batch) => self.receive(replica, task, batch)?,
                // The frame was full, so ask again.
                None => self.tasks.push(task),
            }
        }
        Ok(())
    }

    /// Handles the records for one range and queues any follow-up tasks.
    fn receive<R: Replica>(
        &mut self,
        replica: &R,
        task: SessionTask,
        batch: RecordBatch,
    ) -> Fallible<(), R> {
        let SessionTask::Want { wanted, mine } = task else {
            return Err(SessionError::unexpected());
        };
        let unknown = batch.unknown.clone();
        let resume = batch.resume.clone();
        // The ids only serve to filter local records, and computing them is expensive.
        let theirs = if mine.is_empty() { BTreeSet::new() } else { ids_of(replica, &batch) };
        self.queue_records(replica, batch)?;
        if wanted.mode == WantedMode::Only && (resume.is_some() || !unknown.is_empty()) {
            // A requested record may have been replaced anywhere in the range. Asking by id again
            // could keep missing a key that changes constantly.
            self.tasks.push(SessionTask::WantOthers(wanted.range));
            return Ok(());
        }
        // Keys from `resume` onward have not been compared yet.
        let missing = unknown.iter().filter_map(|at| mine.get(usize::try_from(*at).ok()?));
        let keys: Vec<Key> = missing
            .filter(|key| resume.as_ref().is_none_or(|from| key.as_bytes() < from))
            .cloned()
            .collect();
        if let Some(from) = resume {
            if from <= wanted.range.from {
                return Err(SessionError::Malformed("the response made no progress".to_owned()));
            }
            self.tasks.push(resume_task(&wanted, &mine, from));
        }
        if !keys.is_empty() {
            self.tasks.push(SessionTask::Send { keys, theirs });
        }
        Ok(())
    }

    /// Validates records and queues them for merging.
    fn queue_records<R: Replica>(&mut self, replica: &R, batch: RecordBatch) -> Fallible<(), R> {
        let mut keys = Vec::new();
        let mut theirs = BTreeSet::new();
        for (key, header) in headers_of(&batch) {
            self.tally.records_received += 1;
            if self.doubted.remove(&header.dot) {
                self.twins.insert(header.dot);
                keys.push(key.clone());
                theirs.insert(replica.id(key, header));
            }
        }
        if !keys.is_empty() {
            self.tasks.push(SessionTask::Send { keys, theirs });
        }
        self.headers.extend(batch.headers);
        for record in batch.records {
            self.to_apply.push(record.checked()?);
        }
        Ok(())
    }

    /// Queues a notice that these keys are absent locally, because this node has already seen and
    /// discarded the records that the responder sent.
    pub fn queue_absent(&mut self, keys: &[Key]) {
        for keys in keys.chunks(self.limits.ids_max) {
            self.tasks.push(SessionTask::Send { keys: keys.to_vec(), theirs: BTreeSet::new() });
        }
    }

    /// Makes sure that the responder hears of these keys, for which it has sent an older record than
    /// the local one. A listing would miss a tombstone that is dropped before its turn comes.
    pub fn queue_newer(&mut self, keys: &[Key]) {
        self.owed.extend(keys.iter().cloned());
    }

    /// The keys for which the merge of the responder's record has been deferred. The caller keeps this
    /// up to date, or each such record is asked for a second time.
    pub fn deferred(&mut self) -> &mut BTreeSet<Key> {
        &mut self.deferred
    }

    /// Checks the invariants in debug builds, including the simulator.
    fn debug_check(&self) {
        if cfg!(debug_assertions) {
            self.check_invariants();
        }
    }

    /// Checks the internal invariants, which hold after every successful call. Runs in linear time.
    ///
    /// # Panics
    /// Panics if one is violated.
    pub fn check_invariants(&self) {
        let Self { limits, tasks, asked, phase, waiting, tally, peer, paused, .. } = self;
        let merges = !self.to_apply.is_empty() || !self.headers.is_empty();
        limits.check_invariants();
        let begins = matches!(phase, Phase::Beginning);
        assert_eq!(peer.is_none(), begins, "the peer's summary does not match the phase");
        if !matches!(phase, Phase::Working) {
            let idle = tasks.is_empty() && asked.is_empty() && !merges;
            assert!(idle, "unexpected work in phase {phase:?}");
        }
        assert!(!*waiting || !matches!(phase, Phase::Done(_)), "a request was sent after the end");
        assert!(tally.rounds > 0 || (begins && !*waiting), "a request was not counted");
        assert!(*waiting || asked.is_empty(), "pending tasks without a request");
        assert!(!*waiting || !merges, "a request was sent before merging");
        assert!(asked.len() <= limits.ranges_max, "a request asks for too many ranges");
        let ends = matches!(phase, Phase::Ending | Phase::Done(_));
        assert!(paused.is_none() || !ends, "a paused session must not end as complete");
        let cuts = asked.iter().filter(|task| matches!(task, SessionTask::Cut(..))).count();
        let wants = asked.iter().filter(|task| matches!(task, SessionTask::Want { .. })).count();
        let is_alike = asked.len() <= 1 || cuts == asked.len() || wants == asked.len();
        assert!(is_alike, "a request mixes kinds of tasks");
        tasks.iter().chain(asked).for_each(|task| task.check_invariants(limits));
    }
}

/// Iterates over the records in a response, whether or not they came with their values.
fn headers_of(batch: &RecordBatch) -> impl Iterator<Item = (&Key, &Header)> {
    let without_values =
        batch.headers.iter().filter_map(|(key, header)| Some((key, header.as_ref()?)));
    batch.records.iter().map(|record| (&record.key, &record.header)).chain(without_values)
}

/// Computes the short ids of the records and headers in a response.
fn ids_of<R: Replica>(replica: &R, batch: &RecordBatch) -> BTreeSet<ShortId> {
    headers_of(batch).map(|(key, header)| replica.id(key, header)).collect()
}

fn all_keys() -> Range {
    Range { from: Bytes::new(), to: None }
}

/// Returns the lowest level with at most `most` boundaries inside the range.
fn lowest_level<R: Replica>(replica: &R, Range { from, to }: &Range, most: usize) -> u8 {
    (1..u8::MAX)
        .find(|level| replica.boundaries(*level, from, to.as_deref(), most + 1) <= most)
        .unwrap_or(1)
}

/// A range that differs, with each side's record count.
struct Differing {
    range: Range,
    mine: u64,
    /// Untrusted, so it may be arbitrarily large.
    theirs: u64,
}

/// Lines up the boundaries that both sides share and returns the ranges that differ. A collision
/// between short hashes only causes extra comparisons.
fn align<R: Replica>(
    replica: &R,
    range: &Range,
    mine: &[BlockSum],
    theirs: &[BlockSummary],
) -> Vec<Differing> {
    let names: Vec<u32> = mine.iter().map(|(start, _)| replica.place(start).short).collect();
    let mut differing = Vec::new();
    let mut at_mine = 0;
    let mut at_theirs = 0;
    let mut from = range.from.clone();
    while at_mine < mine.len() || at_theirs < theirs.len() {
        // Find the next common boundary.
        let mut end_mine = mine.len();
        let mut end_theirs = theirs.len();
        for (at, child) in theirs.iter().enumerate().skip(at_theirs + 1) {
            let ahead = names.iter().enumerate().skip(at_mine + 1);
            if let Some((found, _)) = ahead.into_iter().find(|(_, name)| **name == child.short) {
                end_mine = found;
                end_theirs = at;
                break;
            }
        }
        let mut sum = Sum::default();
        mine.iter().take(end_mine).skip(at_mine).for_each(|(_, subrange)| sum.add_all(subrange));
        // These values are untrusted, so the arithmetic must not overflow.
        let mut low = 0_u128;
        let mut count = 0_u64;
        for child in theirs.iter().take(end_theirs).skip(at_theirs) {
            low = low.wrapping_add(u128::from_le_bytes(child.low));
            count = count.saturating_add(child.count);
        }
        let end = mine.get(end_mine).map(|(start, _)| Bytes::copy_from_slice(start));
        if sum.low() != low || sum.count != count {
            let to = end.clone().or_else(|| range.to.clone());
            differing.push(Differing {
                range: Range { from: from.clone(), to },
                mine: sum.count,
                theirs: count,
            });
        }
        at_mine = end_mine;
        at_theirs = end_theirs;
        from = end.unwrap_or_default();
    }
    differing
}
