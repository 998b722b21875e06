//! The driving side of a session; see [`reconcile`](super).
//!
//! It works through a stack of tasks: differences that are known and not yet settled. Each step
//! sends the tasks on top as one request, or returns records to merge.

mod ask;
mod invariants;
mod receive;
mod sketched;

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use super::align::{Differing, align};
use super::replica::{Listed, Replica, SessionError, SessionLimits};
use super::task::{self, Task};
use crate::model::member::Report;
use crate::model::{Dot, Key, Record};
use crate::proto::context::Context;
use crate::proto::digest::{ShortId, Sum};
use crate::proto::wire::{CutRange, Mode, Outline, Outlined, Range, Request, Response, Wanted};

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

type Fallible<T, R> = Result<T, SessionError<<R as Replica>::Error>>;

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
            Phase::Ending => Request::End { report },
            Phase::Working => {
                let request = self.next_request(replica)?;
                if let Some(request) = request {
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
                let whole = |given| Outlined { given, outlines: Vec::new() };
                self.receive_all(replica, asked, given.into_iter().map(whole).collect())?;
            }
            // only where it was asked for, or the session would not end
            (Response::Outlined(given), Phase::Working)
                if asked.first().is_some_and(Self::takes_outlines) =>
            {
                self.receive_all(replica, asked, given)?;
            }
            (response, Phase::Working) => self.compare_sketched(replica, asked, response)?,
            _ => return Err(SessionError::Malformed("a response to something else".to_owned())),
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

    /// Wants all records of a range except those that this side holds.
    fn want_others<R: Replica>(&mut self, replica: &R, range: Range) -> Fallible<(), R> {
        self.tasks.extend(task::want_others(replica, range, &self.limits)?);
        Ok(())
    }

    fn compare<R: Replica>(
        &mut self,
        replica: &R,
        task: Task,
        theirs: CutRange,
    ) -> Fallible<(), R> {
        let Task::Cut(range, asked_level) = task else {
            return Err(SessionError::Malformed("cuts of something else".to_owned()));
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
