//! The driving side of a session; see [`reconcile`](super).
//!
//! It works through a stack of tasks: differences that are known and not yet settled. Each step
//! sends the tasks on top as one request, or returns records to merge.

mod sketched;
mod task;

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use self::task::{Task, rest_of};
use super::replica::{Fallible, Listed, Replica, SessionError, SessionLimits};
use crate::model::member::Report;
use crate::model::{Dot, Key, Record};
use crate::proto::context::Context;
use crate::proto::digest::{Piece, ShortId, Sum};
use crate::proto::wire::{
    self, Child, CutRange, Given, Mode, Outline, Range, Request, Response, Wanted,
};

/// What the caller of [`Initiator::poll`] does next.
#[derive(Debug)]
pub enum Step {
    /// Send this, and pass the response to [`Initiator::handle`].
    Send(Request),
    /// Merge these, pass the keys that are left empty to [`Initiator::tell_absent`], and poll again.
    Apply(Vec<(Key, Record)>),
    /// The same; also pass the keys whose values are missing here to [`Initiator::lack`].
    ApplyOutlines(Vec<Outline>),
    /// The session is done. The report is what the responder has now.
    Done(Report),
}

/// What a session has done so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Requests sent.
    pub rounds: u64,
    /// Records sent to the responder.
    pub records_sent: u64,
    /// Records received from the responder.
    pub records_received: u64,
}

/// The request that is next.
#[derive(Clone, Debug)]
enum Phase {
    /// `Begin`.
    Beginning,
    /// Those of the tasks.
    Working,
    /// `End`: all tasks are settled.
    Ending,
    /// None: the responder answered `End`.
    Done(Report),
}

/// The driving side of a session.
///
/// - [`Initiator::poll`] and [`Initiator::handle`] move the session; both read the store and may
///   block on it. The other methods only look.
/// - Poll until a step is [`Step::Send`], send that request, and handle its response before the
///   next poll: one request is under way at a time. After [`Step::Apply`] merge the records before
///   the next poll, or the session gives back what it has just received.
/// - [`Initiator::ask_ahead`] may give the next request already while records are merged, so that
///   neither side waits for the other. Handle its response once they are merged.
/// - Pass one and the same store to all calls.
/// - The session is done after [`Step::Done`], which further polls repeat, or after the first
///   error: then drop it, and begin a new one when the difference still matters.
///
/// It needs no time. A caller that gets no response drops the session.
#[derive(Debug)]
pub struct Initiator {
    limits: SessionLimits,
    tasks: Vec<Task>,
    /// The tasks of the request under way, in its order: all cuts or all wants. None for the other
    /// kinds of requests.
    asked: Vec<Task>,
    to_apply: Vec<(Key, Record)>,
    /// The records to merge whose values have stayed behind.
    outlines: Vec<Outline>,
    /// The keys of the outlines in the request under way.
    offered: BTreeSet<Key>,
    phase: Phase,
    /// Whether a request is under way.
    waiting: bool,
    tally: Tally,
    peer: Option<Report>,
    /// Why the responder takes no records, once it said so. The session then only receives.
    paused: Option<String>,
    /// The copy of its context that the responder sent.
    seen: Arc<Context>,
    /// The last own writes that were not given because the responder has seen them.
    doubted: BTreeSet<Dot>,
    /// Such writes that it turned out to hold, perhaps in another version. They are given anyway.
    twins: BTreeSet<Dot>,
}

impl Initiator {
    /// A session with a responder that has `seen` these writes.
    ///
    /// # Panics
    /// When a limit is out of range; see [`SessionLimits`].
    #[must_use]
    pub fn new(limits: SessionLimits, seen: Arc<Context>) -> Self {
        limits.check_invariants();
        Self {
            limits,
            tasks: Vec::new(),
            asked: Vec::new(),
            to_apply: Vec::new(),
            outlines: Vec::new(),
            offered: BTreeSet::new(),
            phase: Phase::Beginning,
            waiting: false,
            tally: Tally::default(),
            peer: None,
            paused: None,
            doubted: BTreeSet::new(),
            twins: BTreeSet::new(),
            seen,
        }
    }

    /// What the session has done so far; after an error too.
    #[must_use]
    pub fn tally(&self) -> Tally {
        self.tally
    }

    /// Whether a difference is known that is not settled yet.
    #[must_use]
    pub fn differs(&self) -> bool {
        !self.tasks.is_empty()
    }

    /// What the responder reported at the beginning; `None` until then.
    #[must_use]
    pub fn peer(&self) -> Option<Report> {
        self.peer
    }

    /// The next step. `report` is what this side reports about its store, if the step does.
    ///
    /// # Errors
    /// When the store cannot be read; [`SessionError::Paused`] in the place of the end, when the
    /// responder did not take what it was given.
    ///
    /// # Panics
    /// When a request is under way.
    pub fn poll<R: Replica>(&mut self, replica: &R, report: Report) -> Fallible<Step, R> {
        assert!(!self.waiting, "the response to the request under way comes first");
        if !self.to_apply.is_empty() {
            return Ok(Step::Apply(std::mem::take(&mut self.to_apply)));
        }
        if !self.outlines.is_empty() {
            return Ok(Step::ApplyOutlines(std::mem::take(&mut self.outlines)));
        }
        let request = match &self.phase {
            Phase::Done(report) => return Ok(Step::Done(*report)),
            Phase::Beginning => Request::Begin { report, root: replica.root() },
            Phase::Working | Phase::Ending => {
                if let Some(request) = self.next_request(replica)? {
                    request
                } else if let Some(why) = &self.paused {
                    // not ended: the responder lacks what it did not take
                    return Err(SessionError::Paused(why.clone()));
                } else {
                    self.phase = Phase::Ending;
                    Request::End { report }
                }
            }
        };
        Ok(Step::Send(self.under_way(request)))
    }

    /// Handles the response to the request under way.
    ///
    /// # Errors
    /// [`SessionError::Malformed`] for a response to something else, [`SessionError::Busy`] and
    /// [`SessionError::Peer`] when the responder refuses, [`SessionError::Store`] when the store
    /// cannot be read.
    pub fn handle<R: Replica>(&mut self, replica: &R, response: Response) -> Fallible<(), R> {
        let (asked, offered) = (std::mem::take(&mut self.asked), std::mem::take(&mut self.offered));
        if !std::mem::take(&mut self.waiting) {
            return Err(SessionError::Malformed("a response without a request".to_owned()));
        }
        match (response, &self.phase) {
            (Response::Busy, Phase::Beginning) => return Err(SessionError::Busy),
            (Response::Failed(why), _) => return Err(SessionError::Peer(why)),
            (Response::Begun { report, root }, Phase::Beginning) => {
                self.peer = Some(report);
                self.phase = Phase::Working;
                self.compare_roots(replica, root)?;
            }
            (Response::Ended(report), Phase::Ending) => self.phase = Phase::Done(report),
            (Response::Paused(why), Phase::Working) => {
                self.paused.get_or_insert(why);
            }
            (Response::Taken, Phase::Working) if asked.is_empty() && offered.is_empty() => {}
            (Response::Accepted { lacking }, Phase::Working)
                if !offered.is_empty() && lacking.iter().all(|key| offered.contains(key)) =>
            {
                self.tally.records_sent += offered.len().saturating_sub(lacking.len()) as u64;
                let theirs = BTreeSet::new();
                self.tasks.push(Task::Give { keys: lacking, theirs, whole: true });
            }
            (Response::Pieces(pieces), Phase::Working) if pieces.len() == asked.len() => {
                for (task, piece) in asked.into_iter().zip(pieces) {
                    self.compare(replica, task, piece)?;
                }
            }
            (Response::Given(given), Phase::Working) => {
                self.receive_all(replica, asked, given)?;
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
        self.settle(replica, all, mine.count, theirs.count, level + 1)
    }

    /// The lowest level that cuts this side's records of a range into few enough blocks for a
    /// frame.
    fn cutting_level<R: Replica>(&self, replica: &R, range: &Range) -> u8 {
        let level = lowest_level(replica, range, self.limits.children_max / 4);
        level.min(replica.height().max(1))
    }

    /// Makes the next task of a range that differs. This side holds `mine` records there and the
    /// responder `theirs`; the range was last cut at `level`.
    fn settle<R: Replica>(
        &mut self,
        replica: &R,
        range: Range,
        mine: u64,
        theirs: u64,
        level: u8,
    ) -> Fallible<(), R> {
        let few = self.limits.listed_max;
        if theirs == 0 {
            self.tasks.push(Task::GiveAllBut(range, BTreeSet::new()));
        } else if mine <= few || (level <= 1 && theirs > few) {
            self.want_others(replica, range)?;
        } else {
            // A responder with few records there answers with their ids, at any level.
            self.tasks.push(Task::Cut(range, level.saturating_sub(1)));
        }
        Ok(())
    }

    fn compare<R: Replica>(
        &mut self,
        replica: &R,
        task: Task,
        theirs: CutRange,
    ) -> Fallible<(), R> {
        let Task::Cut(range, asked_level) = task else {
            return Err(SessionError::unexpected());
        };
        match theirs {
            CutRange::Ids(ids) => self.compare_ids(replica, range, ids),
            CutRange::Children { level, children } => {
                // at level 0 each record is a block
                let (level, from) = (level.max(1), &*range.from);
                let mine = replica.pieces(level, from, range.to.as_deref());
                let mine = mine.map_err(SessionError::Store)?;
                for differing in align(replica, &range, &mine, &children) {
                    if differing.range == range && (level > asked_level || level <= 1) {
                        // The sides have no boundary in common here, and the next cut would be
                        // no finer: cutting would not end.
                        self.want_others(replica, differing.range)?;
                        continue;
                    }
                    let Differing { range, mine, theirs } = differing;
                    self.settle(replica, range, mine, theirs, level)?;
                }
                Ok(())
            }
        }
    }

    /// Makes the tasks of a range in which the responder holds exactly `ids`.
    fn compare_ids<R: Replica>(
        &mut self,
        replica: &R,
        range: Range,
        ids: Vec<ShortId>,
    ) -> Fallible<(), R> {
        let mut missing: BTreeSet<ShortId> = ids.iter().copied().collect();
        let walk = &mut |listed: Listed<'_>| {
            missing.remove(&listed.id);
            ControlFlow::Continue(())
        };
        replica.list(&range.from, range.to.as_deref(), walk).map_err(SessionError::Store)?;
        // Below the want, so that it is settled later: a record received for a key decides whether
        // there is one to give.
        self.tasks.push(Task::GiveAllBut(range.clone(), ids.into_iter().collect()));
        if !missing.is_empty() {
            let ids = missing.into_iter().collect();
            let wanted = Wanted { range, ids, mode: Mode::Only };
            self.tasks.push(Task::Want { wanted, mine: Vec::new() });
        }
        Ok(())
    }

    /// Takes what the responder gives for the tasks `asked`, as far as the frame held it.
    fn receive_all<R: Replica>(
        &mut self,
        replica: &R,
        asked: Vec<Task>,
        given: Vec<Given>,
    ) -> Fallible<(), R> {
        if given.is_empty() || given.len() > asked.len() {
            return Err(SessionError::Malformed("records of other ranges".to_owned()));
        }
        let mut given = given.into_iter();
        for task in asked {
            match given.next() {
                Some(given) => self.receive(replica, task, given)?,
                // The frame was full: ask again.
                None => self.tasks.push(task),
            }
        }
        Ok(())
    }

    /// Takes the records given for a wanted range, and makes the tasks that remain of it.
    fn receive<R: Replica>(&mut self, replica: &R, task: Task, given: Given) -> Fallible<(), R> {
        let Task::Want { wanted, mine } = task else {
            return Err(SessionError::unexpected());
        };
        if wanted.ids.is_empty() && !given.outlines.is_empty() {
            // These records were requested in full. Accepting outlines could loop forever.
            return Err(SessionError::unexpected());
        }
        let (unknown, resume) = (given.unknown.clone(), given.resume.clone());
        let theirs = self.take(replica, given)?;
        if wanted.mode == Mode::Only && (resume.is_some() || !unknown.is_empty()) {
            // A wanted record may have been replaced anywhere in the range. Asking by ids again
            // could miss a key that changes all the time.
            self.tasks.push(Task::WantOthers(wanted.range));
            return Ok(());
        }
        // what the responder has of the later keys is known when the rest has come
        let is_told = |key: &&Key| resume.as_ref().is_none_or(|from| key.as_bytes() < from);
        let missing = unknown.iter().filter_map(|at| mine.get(usize::try_from(*at).ok()?));
        let keys: Vec<Key> = missing.filter(is_told).cloned().collect();
        if let Some(from) = resume {
            if from <= wanted.range.from {
                return Err(SessionError::Malformed("an answer without progress".to_owned()));
            }
            self.tasks.push(rest_of(&wanted, &mine, from));
        }
        if !keys.is_empty() {
            self.tasks.push(Task::Give { keys, theirs, whole: false });
        }
        Ok(())
    }

    /// Takes records to merge them. Returns their short ids.
    fn take<R: Replica>(&mut self, replica: &R, given: Given) -> Fallible<BTreeSet<ShortId>, R> {
        let Given { records, outlines, .. } = given;
        wire::check_outlines(&outlines)?;
        let mut ids: BTreeSet<ShortId> = outlines
            .iter()
            .filter_map(|(key, header)| Some(replica.id(key, header.as_ref()?)))
            .collect();
        self.tally.records_received += (records.len() + ids.len()) as u64;
        let headers = outlines.iter().filter_map(|(key, header)| Some((key, header.as_ref()?)));
        let (mut keys, mut theirs) = (Vec::new(), BTreeSet::new());
        for (key, header) in records.iter().map(|r| (&r.key, &r.header)).chain(headers) {
            if self.doubted.remove(&header.dot) {
                self.twins.insert(header.dot);
                keys.push(key.clone());
                theirs.insert(replica.id(key, header));
            }
        }
        if !keys.is_empty() {
            self.tasks.push(Task::Give { keys, theirs, whole: true });
        }
        self.outlines.extend(outlines);
        for record in records {
            let (key, record) = record.checked()?;
            ids.insert(replica.id(&key, &record.header));
            self.to_apply.push((key, record));
        }
        Ok(ids)
    }

    /// Notes that this side holds nothing for these keys although the responder sent a record: it
    /// had let that go, and the responder has to learn it.
    pub fn tell_absent(&mut self, keys: &[Key]) {
        for keys in keys.chunks(self.limits.ids_max) {
            self.tasks.push(Task::Give {
                keys: keys.to_vec(),
                theirs: BTreeSet::new(),
                whole: false,
            });
        }
    }

    /// Notes that this side lacks the values of these records, which came as outlines, and needs
    /// them whole.
    pub fn lack(&mut self, keys: Vec<Key>) {
        self.tally.records_received = self.tally.records_received.saturating_sub(keys.len() as u64);
        for key in keys {
            let from = Bytes::copy_from_slice(key.as_bytes());
            let to = Some([key.as_bytes(), &[0]].concat().into());
            let wanted = Wanted { range: Range { from, to }, ids: Vec::new(), mode: Mode::AllBut };
            self.tasks.push(Task::Want { wanted, mine: Vec::new() });
        }
    }

    /// Runs [`Self::check_invariants`] in tests and in the simulator, which cannot reach this
    /// machine inside of a node.
    fn debug_check(&self) {
        if cfg!(debug_assertions) {
            self.check_invariants();
        }
    }

    /// Checks that phase, tasks and the request under way fit together, in time linear in the tasks
    /// and their ids. Holds between any two calls, but not after an error.
    ///
    /// # Panics
    /// When an invariant does not hold: a bug.
    pub fn check_invariants(&self) {
        let Self { limits, tasks, asked, phase, waiting, tally, peer, paused, .. } = self;
        let merges = !self.to_apply.is_empty() || !self.outlines.is_empty();
        limits.check_invariants();
        let begins = matches!(phase, Phase::Beginning);
        assert_eq!(peer.is_none(), begins, "the responder reports as the session begins");
        if !matches!(phase, Phase::Working) {
            let idle = tasks.is_empty() && asked.is_empty() && !merges;
            assert!(idle, "there is work in the phase {phase:?}");
        }
        assert!(!*waiting || !matches!(phase, Phase::Done(_)), "a request follows the last one");
        assert!(tally.rounds > 0 || (begins && !*waiting), "a request was not counted");
        assert!(*waiting || asked.is_empty(), "tasks wait for the response to no request");
        assert!(!*waiting || !merges, "a request overtakes records to merge");
        assert!(
            *waiting || self.offered.is_empty(),
            "outlines wait for the response to no request"
        );
        assert!(asked.len() <= limits.ranges_max, "a request asks for too many ranges");
        let ends = matches!(phase, Phase::Ending | Phase::Done(_));
        assert!(paused.is_none() || !ends, "the end claims what the responder did not take");
        let cuts = asked.iter().filter(|task| matches!(task, Task::Cut(..))).count();
        let wants = asked.iter().filter(|task| matches!(task, Task::Want { .. })).count();
        let is_alike = asked.len() <= 1 || cuts == asked.len() || wants == asked.len();
        assert!(is_alike, "a request mixes kinds of tasks");
        tasks.iter().chain(asked).for_each(|task| task.check_invariants(limits));
    }
}

/// The range of all keys.
fn all_keys() -> Range {
    Range { from: Bytes::new(), to: None }
}

/// The lowest level with at most `most` boundaries inside a range.
fn lowest_level<R: Replica>(replica: &R, Range { from, to }: &Range, most: usize) -> u8 {
    let few = |level: &u8| replica.boundaries(*level, from, to.as_deref(), most + 1) <= most;
    (1..u8::MAX).find(few).unwrap_or(1)
}

/// A range that differs, and how many records each side holds there.
struct Differing {
    range: Range,
    /// How many records this side holds there.
    mine: u64,
    /// How many records the responder claims to hold there: any number, as it comes from outside.
    theirs: u64,
}

/// Matches the boundaries of both sides, and returns the ranges between common ones that differ.
/// Two keys with one short name cannot lose a record: they only make ranges differ.
fn align<R: Replica>(
    replica: &R,
    range: &Range,
    mine: &[Piece],
    theirs: &[Child],
) -> Vec<Differing> {
    let names: Vec<u32> = mine.iter().map(|(start, _)| replica.place(start).short).collect();
    let mut differing = Vec::new();
    let (mut at_mine, mut at_theirs) = (0, 0);
    let mut from = range.from.clone();
    while at_mine < mine.len() || at_theirs < theirs.len() {
        // The next boundary that both sides have.
        let (mut end_mine, mut end_theirs) = (mine.len(), theirs.len());
        for (at, child) in theirs.iter().enumerate().skip(at_theirs + 1) {
            let ahead = names.iter().enumerate().skip(at_mine + 1);
            if let Some((found, _)) = ahead.into_iter().find(|(_, name)| **name == child.short) {
                (end_mine, end_theirs) = (found, at);
                break;
            }
        }
        let mut sum = Sum::default();
        mine.iter().take(end_mine).skip(at_mine).for_each(|(_, piece)| sum.add_sum(piece));
        // These come from the wire: a sum wraps as sums do, and a count that saturates differs.
        let (mut low, mut count) = (0_u128, 0_u64);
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
        (at_mine, at_theirs) = (end_mine, end_theirs);
        from = end.unwrap_or_default();
    }
    differing
}
