//! Checks the responses to retried requests.
//!
//! A retry must get the original response if it reaches the same node and disk while the request is
//! still remembered. Otherwise it may be executed again. If the idempotency budget is small, the
//! auditor accepts either result.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kvs_exemptions::{Exemption, judge};
use kvs_store::WriteError;
use tokio::time::Instant;
use uuid::Uuid;

use super::Audit;
use super::asked::{Answer, Asked, Attempt, Request};
use super::disks::Made;

/// Number of requests per node that clients can pick from when retrying.
const RECENT_MAX: usize = 200;

/// A request id, and the slot of the node where it was used.
pub type Name = (Uuid, usize);

/// The expected result of a request.
#[derive(Clone, Debug)]
pub enum Ticket {
    /// No client has learned the outcome yet.
    Attempt(u64),
    /// The original response must be repeated.
    Again { name: Name, first: Box<Answer> },
    /// It must be rejected, because a different request has used this id.
    Other { name: Name },
}

struct Named {
    request: Request,
    /// The number of disks the node had lost, which identifies the disk in use.
    disk: u32,
    number: u64,
    answer: Option<Answer>,
    /// Every response it has received, and from which disk.
    answers: Vec<(Answer, u32)>,
    /// When the id was first sent to this node, whichever disk it had.
    first_sent: Instant,
}

#[derive(Default)]
pub struct Retries {
    by_name: BTreeMap<Name, Named>,
    by_attempt: BTreeMap<u64, Name>,
    recent: BTreeMap<usize, VecDeque<Uuid>>,
    /// Requests whose outcome no client learned.
    unheard: BTreeMap<usize, VecDeque<Uuid>>,
    /// Nodes running on a copy of another node's disk.
    cloned: BTreeSet<usize>,
    used: BTreeSet<Uuid>,
    /// Request ids that were reused on another node or disk, or after a rejection.
    shared: BTreeSet<Uuid>,
    /// Where marked retries have been sent.
    pub marked: BTreeSet<Name>,
}

impl Retries {
    /// Whether several writes can legitimately have this uuid.
    pub fn is_shared(&self, uuid: Uuid) -> bool {
        self.shared.contains(&uuid)
    }

    /// Returns the earliest time at which the node can have decided its response to an attempt. A
    /// disk that has lost some commits, or is an older copy, may still remember the first one.
    pub fn decided_after(&self, attempt: &Attempt) -> Instant {
        let name = attempt.request.uuid().map(|uuid| (uuid, attempt.asked.slot));
        let named = name.and_then(|name| self.by_name.get(&name));
        named.map_or(attempt.began, |named| named.first_sent)
    }

    fn begin(&mut self, slot: usize, request: &Request, attempt: &Attempt, number: u64) {
        let Some(uuid) = request.uuid() else { return };
        let name = (uuid, slot);
        let before = self.by_name.remove(&name);
        if !self.used.insert(uuid) {
            self.shared.insert(uuid);
        }
        self.by_attempt.insert(number, name);
        let recent = self.recent.entry(slot).or_default();
        if before.is_none() {
            recent.push_back(uuid);
        }
        if recent.len() > RECENT_MAX {
            recent.pop_front();
        }
        let first_sent = before.as_ref().map_or(attempt.began, |before| before.first_sent);
        let (disk, answers) = (attempt.disk, before.map(|before| before.answers));
        let request = request.clone();
        let answers = answers.unwrap_or_default();
        self.by_name
            .insert(name, Named { request, disk, number, answer: None, answers, first_sent });
    }

    /// Records that an attempt went unanswered.
    pub fn is_unheard(&mut self, number: u64) {
        if let Some((uuid, slot)) = self.by_attempt.get(&number) {
            self.unheard.entry(*slot).or_default().push_back(*uuid);
        }
    }

    fn of(&mut self, number: u64) -> Option<&mut Named> {
        self.by_name.get_mut(self.by_attempt.get(&number)?)
    }
}

impl Audit {
    /// Returns a request to retry (0 is the latest), and whether reusing its id for a different
    /// request is certain to fail.
    pub fn asked_before(&self, slot: usize, latest: usize) -> Option<(Request, bool)> {
        let recent = self.retries.recent.get(&slot)?;
        let uuid = recent.iter().rev().nth(latest)?;
        let named = self.retries.by_name.get(&(*uuid, slot))?;
        let is_sure = named.answer.is_some() && self.remembers(slot, named);
        Some((named.request.clone(), is_sure))
    }

    /// Whether the node at `slot` has been sent the request, and whether it was then marked.
    pub fn was_sent(&self, slot: usize, request: &Request) -> (bool, bool) {
        let name = (request.uuid().unwrap_or_default(), slot);
        (self.retries.by_name.contains_key(&name), self.retries.marked.contains(&name))
    }

    /// Takes an unanswered request.
    pub fn unheard(&mut self, slot: usize) -> Option<Request> {
        let uuid = self.retries.unheard.get_mut(&slot)?.pop_front()?;
        Some(self.retries.by_name.get(&(uuid, slot))?.request.clone())
    }

    /// Records that a node now runs on a copy of another's disk. It would replay that node's
    /// responses, so its clients only retry their own requests from now on.
    pub fn cloned(&mut self, slot: usize) {
        self.retries.recent.remove(&slot);
        self.retries.unheard.remove(&slot);
        self.retries.by_attempt.retain(|_, (_, at)| *at != slot);
        self.retries.cloned.insert(slot);
        self.txns.cloned(slot);
    }

    /// How many requests to the node at `slot` can be retried on the node at `on`.
    pub fn asked_before_count(&self, slot: usize, on: usize) -> usize {
        if slot != on && self.retries.cloned.contains(&on) {
            return 0;
        }
        self.retries.recent.get(&slot).map_or(0, VecDeque::len)
    }

    /// Whether the node must remember the request.
    fn remembers(&self, slot: usize, named: &Named) -> bool {
        self.rules.remembers && named.disk == self.disk(slot)
    }

    /// Returns the expected result if this request has been sent before.
    pub(super) fn retry(&mut self, asked: Asked, request: &Request) -> Option<Ticket> {
        let name = (request.uuid()?, asked.slot);
        let named = self.retries.by_name.get(&name)?;
        if !self.remembers(asked.slot, named) {
            return None;
        }
        if !named.request.is(request) {
            assert!(named.answer.is_some(), "a client altered a request that was not accepted");
            return Some(Ticket::Other { name });
        }
        if let Some(first) = &named.answer {
            return Some(Ticket::Again { name, first: Box::new(first.clone()) });
        }
        let number = named.number;
        // Rejected requests are not remembered.
        let attempt = self.attempts.get_mut(&number)?;
        attempt.waiting += 1;
        attempt.was_repeated = true;
        Some(Ticket::Attempt(number))
    }

    pub(super) fn begin_named(&mut self, number: u64) {
        self.follow_earlier(number);
        if let Some(attempt) = self.attempts.get(&number) {
            self.retries.begin(attempt.asked.slot, &attempt.request, attempt, number);
        }
    }

    /// Links this attempt to an earlier unanswered one, whose response the node may replay.
    fn follow_earlier(&mut self, number: u64) {
        let Some(attempt) = self.attempts.get(&number) else { return };
        let name = attempt.request.uuid().map(|uuid| (uuid, attempt.asked.slot));
        let named = name.and_then(|name| self.retries.by_name.get(&name));
        let named =
            named.filter(|named| named.disk == attempt.disk && named.request.is(&attempt.request));
        let earlier = named.and_then(|named| self.attempts.get(&named.number));
        let Some(earlier) = earlier.filter(|earlier| earlier.is_unknown) else { return };
        let began = (earlier.before.clone(), earlier.began);
        let began = earlier.first_began.clone().unwrap_or(began);
        let Some(attempt) = self.attempts.get_mut(&number) else { return };
        attempt.first_began = Some(began);
        (attempt.was_repeated, attempt.is_unknown) = (true, true);
    }

    /// Backdates an accepted attempt to the first one, since the response may be a replay.
    pub(super) fn begin_earlier(&mut self, number: u64) {
        if let Some(attempt) = self.attempts.get_mut(&number)
            && let Some(first) = attempt.first_began.take()
        {
            (attempt.before, attempt.began) = first;
        }
    }

    /// Returns whether the response is a replay, in which case this attempt wrote nothing.
    pub(super) fn is_answered_before(&mut self, number: u64, answer: &Answer) -> bool {
        let Some(named) = self.retries.of(number) else { return false };
        let first = named.answer.clone().filter(|_| named.number == number);
        let same = named.answers.iter().filter(|(given, _)| answer.repeats(given));
        let (given_on, disk) = (same.map(|(_, disk)| *disk).max(), named.disk);
        let name @ (uuid, slot) = self.retries.by_attempt[&number];
        // While timestamps only count up, a disk that was rolled back can give a write the same one again.
        let is_written_again = |made: &Made| {
            !made.is_restamp && (made.header.version.uuid, made.disk) == (uuid, (slot, disk))
        };
        let was_given =
            given_on.is_some_and(|it| it == disk || !self.writes.values().any(is_written_again));
        if let Some(first) = first.filter(|first| !answer.repeats(first)) {
            self.differs(&name, &first, answer);
        }
        if was_given {
            self.tally.repeated += 1;
            if self.attempts.get(&number).is_some_and(|attempt| attempt.branch.is_none()) {
                self.settle(number, &[]);
                self.close(number);
            }
        }
        was_given
    }

    /// Checks an accepted request.
    pub(super) fn answered_named(&mut self, number: u64, answer: &Answer, was_unknown: bool) {
        let Some(named) = self.retries.of(number) else { return };
        let exemptions = [
            // A node that has lost its disk is as good as another node.
            (Exemption::RetryElsewhere, named.answers.iter().all(|(_, disk)| *disk != named.disk)),
            (Exemption::ForgottenRequest, !self.rules.remembers),
        ];
        let verdict = judge("a retry is carried out again", named.answers.is_empty(), exemptions);
        named.answers.push((answer.clone(), named.disk));
        if named.number == number {
            named.answer = Some(answer.clone());
        }
        if let Err(breach) = verdict {
            self.violated_by(&self.retries.by_attempt[&number], breach);
        }
        self.tally.resolved += u64::from(was_unknown);
    }

    pub(super) fn answered_again(
        &mut self,
        name: &Name,
        first: &Answer,
        outcome: Result<Answer, WriteError>,
    ) {
        match outcome {
            Ok(answer) if answer.repeats(first) => self.tally.repeated += 1,
            Ok(answer) => self.differs(name, first, &answer),
            Err(error) if says_nothing(&error) => {}
            Err(error) => {
                let what = format!("a retry of an accepted request was refused with {error:?}");
                self.violated_by(name, &what);
            }
        }
    }

    pub(super) fn answered_other(&mut self, name: &Name, outcome: Result<Answer, WriteError>) {
        match outcome {
            Err(WriteError::OtherRequest) => self.tally.mismatched += 1,
            Err(error) if says_nothing(&error) => {}
            outcome => {
                let what =
                    format!("another request with a used request id was answered {outcome:?}");
                self.violated_by(name, &what);
            }
        }
    }

    fn differs(&self, name: &Name, first: &Answer, answer: &Answer) -> ! {
        let (first, now) = (first.brief(), answer.brief());
        self.violated_by(
            name,
            &format!("a retry was answered {now}, but the first attempt {first}"),
        )
    }

    fn violated_by(&self, name: &Name, what: &str) -> ! {
        let request = self.retries.by_name.get(name).map(|named| &named.request);
        let key = request.and_then(|request| request.keys().pop_first());
        self.violated(key.as_ref(), &format!("{what}; the request is {request:?}"))
    }
}

/// Whether an error is about the node and not about the request.
pub(super) fn says_nothing(error: &WriteError) -> bool {
    matches!(
        error,
        WriteError::OutcomeUnknown(_)
            | WriteError::ShuttingDown
            | WriteError::StorageFull(_)
            | WriteError::Failed(_)
    )
}
