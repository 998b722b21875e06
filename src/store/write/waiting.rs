//! Requests that wait for their conditions.
//!
//! The writer parks such a request and reconsiders it right after any job that changes one of its
//! keys, so later requests cannot overtake it. Requests with identical conditions form a class that
//! is evaluated once, however many are waiting. On timeout, the request is decided as if it had
//! never waited.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::oneshot::error::RecvError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::decide::{Budget, Comparison};
use super::job::{Action, Job, Request, Response, Ticket};
use crate::model::{Condition, Key};
use crate::store::families::Group;
use crate::store::families::requests::hash_of;
use crate::store::{CURRENT_BYTES_MAX, Store, WriteError};

/// How long a request may wait for its conditions.
#[derive(Clone, Debug)]
pub struct Wait {
    /// At this deadline, the request is decided whether or not its conditions hold.
    pub until: Instant,
    /// Cancelling this rejects the request with [`WriteError::ShuttingDown`].
    pub stop: CancellationToken,
}

/// The caller's side of a waiting request. Dropping it cancels the request.
pub(super) struct Waiter {
    jobs: mpsc::Sender<Job>,
    wait: Wait,
    pub ticket: Arc<Ticket>,
    pub is_over: bool,
    is_submitted: bool,
}

impl Waiter {
    pub fn new(store: &Store, wait: Wait, conditions: Vec<(Key, Condition)>) -> Self {
        static TICKETS: AtomicU64 = AtomicU64::new(0);
        let number = TICKETS.fetch_add(1, Ordering::Relaxed);
        let class = hash_of("kvs 2026-12 conditions v1", &conditions);
        let ticket = Arc::new(Ticket { number, conditions, class });
        Self { jobs: store.jobs.clone(), wait, ticket, is_over: false, is_submitted: false }
    }

    /// Waits for the writer's response, and tells the writer when the wait ends.
    pub async fn receive<T>(&mut self, mut response: oneshot::Receiver<T>) -> Result<T, RecvError> {
        self.is_submitted = true;
        let cancel = tokio::select! {
            biased;
            response = &mut response => {
                self.is_submitted = false;
                return response;
            }
            () = self.wait.stop.cancelled() => true,
            () = tokio::time::sleep_until(self.wait.until) => false,
        };
        self.is_over = true;
        // If the writer has stopped, `response` fails too.
        let _ = self.jobs.send(Job::EndWait { ticket: self.ticket.number, cancel }).await;
        let response = response.await;
        self.is_submitted = false;
        response
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        // If there is no runtime, the node has already shut down.
        if self.is_submitted
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let (jobs, ticket) = (self.jobs.clone(), self.ticket.number);
            runtime.spawn(async move {
                let _ = jobs.send(Job::EndWait { ticket, cancel: true }).await;
            });
        }
    }
}

/// See [`Ticket::class`].
type ClassId = [u8; 32];

/// The writer's side: all waiting requests by ticket number, with indexes that never contain empty
/// sets.
#[derive(Default)]
pub(super) struct Parked {
    requests: BTreeMap<u64, (Request, Arc<Ticket>)>,
    by_uuid: HashMap<Uuid, BTreeSet<u64>>,
    by_class: HashMap<ClassId, BTreeSet<u64>>,
    classes_by_key: HashMap<Key, BTreeSet<ClassId>>,
    /// Set after a failed commit. Requests may have been parked because of writes that never
    /// happened, so all must be reconsidered.
    pub is_stale: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// The conditions hold, or waiting cannot change the outcome.
    Decide,
    Wait,
    /// A value has to be compared outside the writer first.
    Compare,
}

impl Parked {
    pub fn len(&self) -> usize {
        self.requests.len()
    }

    /// Runs or parks `job`, then runs any requests that it unblocked.
    pub fn run(&mut self, group: &mut Group<'_>, job: Job, responses: &mut Vec<Response>) {
        let mut classes = BTreeSet::new();
        if std::mem::take(&mut self.is_stale) {
            classes.extend(self.by_class.keys());
        }
        if !self.requests.is_empty()
            && let Job::Request(request) = &job
        {
            // Requests waiting for a value to expire go first, even if the sweep is late.
            for key in request.keys() {
                if let Some(waiting) = self.classes_by_key.get(key)
                    && matches!(group.current(key), Ok(Some(stored)) if stored.is_due(group.now))
                {
                    classes.extend(waiting);
                }
            }
        }
        self.wake(group, classes, responses);
        let before = group.pending.feed.len();
        match job {
            Job::Run(work) => responses.extend(work(Ok(group))),
            Job::EndWait { ticket, cancel } => match self.take(ticket) {
                Some(request) if cancel => request.reject(WriteError::ShuttingDown),
                Some(request) => self.execute(group, request, responses),
                None => {}
            },
            Job::Request(mut request) => match request.ticket.take() {
                None => self.execute(group, request, responses),
                Some(_) if request.is_abandoned() => {}
                Some(ticket) => match judge_new(group, &request, &ticket) {
                    Ok(Verdict::Wait) => self.park(request, ticket),
                    // Executing it now could fail a patch's `test` that it should wait for.
                    Ok(Verdict::Compare) => responses.push(request.compare_again()),
                    // Executing it runs into the same error and reports it.
                    Ok(Verdict::Decide) | Err(_) => self.execute(group, request, responses),
                },
            },
        }
        if !self.requests.is_empty() {
            self.wake(group, self.affected(group, before), responses);
        }
    }

    /// Rejects a job, or the parked request that it refers to.
    pub fn reject(&mut self, job: Job, why: WriteError) {
        match job {
            Job::Run(work) => drop(work(Err(why))),
            Job::Request(request) => request.reject(why),
            Job::EndWait { ticket, .. } => {
                if let Some(request) = self.take(ticket) {
                    request.reject(why);
                }
            }
        }
    }

    /// Executes a request and, if it is accepted, any parked retries of it.
    fn execute(&mut self, group: &mut Group<'_>, request: Request, responses: &mut Vec<Response>) {
        let retries = request.id.and_then(|id| self.by_uuid.get(&id.uuid)).cloned();
        if request.execute(group, responses) {
            for retry in retries.into_iter().flatten().filter_map(|ticket| self.take(ticket)) {
                retry.execute(group, responses);
            }
        }
    }

    /// Executes the ready requests in `classes`, oldest first, and any that those unblock in turn.
    fn wake(
        &mut self,
        group: &mut Group<'_>,
        mut classes: BTreeSet<ClassId>,
        responses: &mut Vec<Response>,
    ) {
        while !classes.is_empty() {
            let mut oldest = u64::MAX;
            for class in std::mem::take(&mut classes) {
                let Some(numbers) = self.by_class.get(&class) else { continue };
                let first = numbers.first().and_then(|number| self.requests.get(number));
                let Some((_, ticket)) = first else { continue };
                match judge(group, ticket, None) {
                    Ok(Verdict::Wait) => {}
                    Ok(Verdict::Compare) => {
                        for number in numbers.clone() {
                            responses.extend(self.take(number).map(Request::compare_again));
                        }
                    }
                    Ok(Verdict::Decide) | Err(_) => {
                        oldest = oldest.min(ticket.number);
                        classes.insert(class);
                    }
                }
            }
            if let Some(mut request) = self.take(oldest).filter(|it| !it.is_abandoned()) {
                // The values have changed, and are small enough for the writer to compare.
                request.comparisons = None;
                let before = group.pending.feed.len();
                self.execute(group, request, responses);
                classes.extend(self.affected(group, before));
            }
        }
    }

    /// Returns the classes affected by the group's changes, starting at index `from`.
    fn affected(&self, group: &Group<'_>, from: usize) -> BTreeSet<ClassId> {
        let changes = group.pending.feed.iter().skip(from);
        changes.filter_map(|it| self.classes_by_key.get(&it.key)).flatten().copied().collect()
    }

    fn park(&mut self, request: Request, ticket: Arc<Ticket>) {
        for (key, _) in &ticket.conditions {
            self.classes_by_key.entry(key.clone()).or_default().insert(ticket.class);
        }
        self.by_class.entry(ticket.class).or_default().insert(ticket.number);
        if let Some(id) = request.id {
            self.by_uuid.entry(id.uuid).or_default().insert(ticket.number);
        }
        self.requests.insert(ticket.number, (request, ticket));
    }

    fn take(&mut self, number: u64) -> Option<Request> {
        let (request, ticket) = self.requests.remove(&number)?;
        if let Some(id) = request.id {
            remove(&mut self.by_uuid, &id.uuid, &number);
        }
        remove(&mut self.by_class, &ticket.class, &number);
        if !self.by_class.contains_key(&ticket.class) {
            for (key, _) in &ticket.conditions {
                remove(&mut self.classes_by_key, key, &ticket.class);
            }
        }
        Some(request)
    }
}

fn remove<K: Hash + Eq, V: Ord>(index: &mut HashMap<K, BTreeSet<V>>, key: &K, value: &V) {
    if let Some(values) = index.get_mut(key) {
        values.remove(value);
        if values.is_empty() {
            index.remove(key);
        }
    }
}

/// Like [`judge`], but a retry or a request that the node would reject anyway does not wait.
fn judge_new(
    group: &mut Group<'_>,
    request: &Request,
    ticket: &Ticket,
) -> Result<Verdict, WriteError> {
    let key = match &request.action {
        Action::Write(write, _) => group.admit([&write.change]).map(|()| Some(&write.key))?,
        Action::Txn(txn, _) => group.admit(txn.changes()).map(|()| None)?,
    };
    match &request.id {
        Some(id) if group.remembers(id, key)? => Ok(Verdict::Decide),
        _ => judge(group, ticket, request.comparisons.as_deref()),
    }
}

/// Evaluates a ticket's conditions against the current records.
fn judge(
    group: &mut Group<'_>,
    ticket: &Ticket,
    comparisons: Option<&[Comparison]>,
) -> Result<Verdict, WriteError> {
    let mut budget = Budget::new(group.shared.settings.compared_bytes_max, comparisons);
    let mut verdict = Verdict::Decide;
    for (key, condition) in &ticket.conditions {
        let current = group.current(key)?;
        let header = current.as_ref().map(|stored| &stored.header);
        let is_large = header.is_some_and(|header| header.content.size() > CURRENT_BYTES_MAX);
        if is_large && budget.needs_value(condition) {
            return Ok(Verdict::Compare);
        }
        match group.holds(key, condition, &mut budget)? {
            Some(true) => {}
            Some(false) if header.is_some_and(|header| condition.is_past(header)) => {
                return Ok(Verdict::Decide);
            }
            Some(false) => verdict = Verdict::Wait,
            None => return Ok(Verdict::Compare),
        }
    }
    Ok(verdict)
}
