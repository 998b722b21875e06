//! Requests that wait for their conditions.
//!
//! The writer parks such a request and reconsiders it right after any job that changes one of its
//! keys, so later requests cannot overtake it. Requests with identical conditions form a class that
//! is evaluated once, however many are waiting. On timeout, the request is decided as if it had
//! never waited.
//!
//! One change may concern thousands of classes with a thousand conditions each. The writer spends
//! only a few milliseconds on them, and sends the remaining requests back to be submitted again.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::oneshot::error::RecvError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::decide::{Comparison, Evaluation, InspectionLimit};
use super::job::{Action, ClientRequest, HeldResponse, Job, Ticket};
use super::{client, retries};
use crate::batch::WriteBatch;
use crate::types::replay::hash_of;
use crate::types::{CURRENT_BYTES_MAX, WriteError};
use kvs_core::model::{Condition, Expected, Key};

/// How much the writer works on the requests that one job wakes, in bytes of JSON to compare.
const WAKE_BYTES_MAX: usize = 1 << 20;
/// The least that a condition counts for.
const CONDITION_BYTES: usize = 64;
/// What each key of an executed request counts for.
const KEY_BYTES: usize = 256;

/// How long a request may wait for its conditions.
#[derive(Clone, Debug)]
pub struct Wait {
    /// At this deadline, the request is decided whether or not its conditions hold.
    pub until: Instant,
    /// Cancelling this rejects the request with [`WriteError::ShuttingDown`].
    pub stop: CancellationToken,
}

/// The caller's side of a waiting request. Dropping it cancels the request.
pub(crate) struct Waiter {
    jobs: mpsc::Sender<Job>,
    wait: Wait,
    pub ticket: Arc<Ticket>,
    pub is_over: bool,
    is_submitted: bool,
}

impl Waiter {
    pub(crate) fn new(
        jobs: mpsc::Sender<Job>,
        wait: Wait,
        conditions: Vec<(Key, Condition)>,
    ) -> Self {
        static TICKETS: AtomicU64 = AtomicU64::new(0);
        let number = TICKETS.fetch_add(1, Ordering::Relaxed);
        let class = hash_of("kvs 2026-12 conditions v1", &conditions);
        let ticket = Arc::new(Ticket { number, conditions, class });
        Self { jobs, wait, ticket, is_over: false, is_submitted: false }
    }

    /// Waits for the writer's response, and tells the writer when the wait ends.
    pub(crate) async fn receive<T>(
        &mut self,
        mut response: oneshot::Receiver<T>,
    ) -> Result<T, RecvError> {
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
            let jobs = self.jobs.clone();
            let ticket = self.ticket.number;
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
    requests: BTreeMap<u64, (ClientRequest, Arc<Ticket>)>,
    by_uuid: HashMap<Uuid, BTreeSet<u64>>,
    by_class: HashMap<ClassId, BTreeSet<u64>>,
    classes_by_key: HashMap<Key, BTreeSet<ClassId>>,
    /// Set after a failed commit. Requests may have been parked because of writes that never
    /// happened, so all must be reconsidered.
    pub is_stale: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WaitVerdict {
    /// The conditions hold, or waiting cannot change the outcome.
    Decide,
    Wait,
    /// It is too much work for now. The request is submitted again, with its values compared.
    Compare,
}

impl Parked {
    pub(super) fn len(&self) -> usize {
        self.requests.len()
    }

    /// Runs or parks `job`, then runs any requests that it unblocked.
    pub(super) fn run(
        &mut self,
        batch: &mut WriteBatch<'_>,
        job: Job,
        responses: &mut Vec<HeldResponse>,
    ) {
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
                    && matches!(batch.current(key), Ok(Some(stored)) if stored.is_due(batch.now))
                {
                    classes.extend(waiting);
                }
            }
        }
        self.wake(batch, &classes, responses);
        let before = batch.pending.feed.len();
        match job {
            Job::Run(work) => responses.extend(work(Ok(batch))),
            Job::EndWait { ticket, cancel } => match self.take(ticket) {
                Some(request) if cancel => request.reject(WriteError::ShuttingDown),
                Some(request) => self.execute(batch, request, responses),
                None => {}
            },
            Job::Request(mut request) => match request.ticket.take() {
                None => self.execute(batch, request, responses),
                Some(_) if request.is_abandoned() => {}
                Some(ticket) => match evaluate_new_ticket(batch, &request, &ticket) {
                    Ok(WaitVerdict::Wait) => self.park(request, ticket),
                    // Executing it now could fail a patch's `test` that it should wait for.
                    Ok(WaitVerdict::Compare) => responses.push(request.compare_again()),
                    // Executing it runs into the same error and reports it.
                    Ok(WaitVerdict::Decide) | Err(_) => self.execute(batch, request, responses),
                },
            },
        }
        if !self.requests.is_empty() {
            self.wake(batch, &self.affected(batch, before), responses);
        }
    }

    /// Rejects a job, or the parked request that it refers to.
    pub(super) fn reject(&mut self, job: Job, why: WriteError) {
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
    fn execute(
        &mut self,
        batch: &mut WriteBatch<'_>,
        request: ClientRequest,
        responses: &mut Vec<HeldResponse>,
    ) {
        let retries = request.id.and_then(|id| self.by_uuid.get(&id.uuid)).cloned();
        if request.execute(batch, responses) {
            for retry in retries.into_iter().flatten().filter_map(|ticket| self.take(ticket)) {
                retry.execute(batch, responses);
            }
        }
    }

    /// Executes the ready requests in `classes`, oldest first, and any that those unblock in turn.
    fn wake(
        &mut self,
        batch: &mut WriteBatch<'_>,
        classes: &BTreeSet<ClassId>,
        responses: &mut Vec<HeldResponse>,
    ) {
        let mut bytes_left = WAKE_BYTES_MAX;
        let mut due: BTreeSet<_> = classes.iter().filter_map(|class| self.oldest(class)).collect();
        while let Some((number, class)) = due.pop_first() {
            let verdict = match self.requests.get(&number) {
                Some((_, ticket)) => evaluate_ticket(batch, ticket, None, &mut bytes_left),
                // It was a retry of one that has just been executed, so its class moves on.
                None => Ok(WaitVerdict::Decide),
            };
            match verdict {
                Ok(WaitVerdict::Wait) => continue,
                Ok(WaitVerdict::Compare) => {
                    responses.extend(self.take(number).map(ClientRequest::compare_again));
                }
                Ok(WaitVerdict::Decide) | Err(_) => {
                    if let Some(mut request) = self.take(number).filter(|it| !it.is_abandoned()) {
                        // The values have changed, and are small enough for the writer to compare.
                        request.comparisons = None;
                        let keys = request.keys().len();
                        let before = batch.pending.feed.len();
                        self.execute(batch, request, responses);
                        let affected = self.affected(batch, before);
                        let cost = KEY_BYTES * keys + CONDITION_BYTES * affected.len();
                        bytes_left = bytes_left.saturating_sub(cost);
                        due.extend(affected.iter().filter_map(|class| self.oldest(class)));
                    }
                }
            }
            due.extend(self.oldest(&class));
        }
    }

    /// Returns the number of the oldest request in `class`, with the class.
    fn oldest(&self, class: &ClassId) -> Option<(u64, ClassId)> {
        Some((*self.by_class.get(class)?.first()?, *class))
    }

    /// Returns the classes affected by the batch's changes, starting at index `from`.
    fn affected(&self, batch: &WriteBatch<'_>, from: usize) -> BTreeSet<ClassId> {
        let changes = batch.pending.feed.iter().skip(from);
        changes.filter_map(|it| self.classes_by_key.get(&it.key)).flatten().copied().collect()
    }

    fn park(&mut self, request: ClientRequest, ticket: Arc<Ticket>) {
        for (key, _) in &ticket.conditions {
            self.classes_by_key.entry(key.clone()).or_default().insert(ticket.class);
        }
        self.by_class.entry(ticket.class).or_default().insert(ticket.number);
        if let Some(id) = request.id {
            self.by_uuid.entry(id.uuid).or_default().insert(ticket.number);
        }
        self.requests.insert(ticket.number, (request, ticket));
    }

    fn take(&mut self, number: u64) -> Option<ClientRequest> {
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

/// Like [`evaluate_ticket`], but a retry or a request that the node would reject does not wait.
fn evaluate_new_ticket(
    batch: &mut WriteBatch<'_>,
    request: &ClientRequest,
    ticket: &Ticket,
) -> Result<WaitVerdict, WriteError> {
    let key = match &request.action {
        Action::Write(write, _) => batch.admit([&write.change]).map(|()| Some(&write.key))?,
        Action::Txn(txn, _) => batch.admit(txn.changes()).map(|()| None)?,
    };
    // Its values have been compared already, and the rest is bounded by the size of one request.
    let mut bytes_left = usize::MAX;
    match &request.id {
        Some(id) if retries::remembers(&mut batch.overlay, id, key)? => Ok(WaitVerdict::Decide),
        _ => evaluate_ticket(batch, ticket, request.comparisons.as_deref(), &mut bytes_left),
    }
}

/// Evaluates a ticket's conditions against the current records, as far as `bytes_left` allows.
fn evaluate_ticket(
    batch: &mut WriteBatch<'_>,
    ticket: &Ticket,
    comparisons: Option<&[Comparison]>,
    bytes_left: &mut usize,
) -> Result<WaitVerdict, WriteError> {
    let mut budget = InspectionLimit::new(batch.shared.settings.compared_bytes_max, comparisons);
    let mut verdict = WaitVerdict::Decide;
    for (key, condition) in &ticket.conditions {
        let current = batch.current(key)?;
        let header = current.as_ref().map(|stored| &stored.header);
        let inspected = match header {
            Some(header) if budget.needs_value(condition) => header.content.size(),
            _ => 0,
        };
        let cost = cost(condition) + usize::try_from(inspected).unwrap_or_default();
        if inspected > CURRENT_BYTES_MAX || cost > *bytes_left {
            return Ok(WaitVerdict::Compare);
        }
        budget.patch_bytes = *bytes_left - cost;
        let holds = client::evaluate(batch, key, condition, &mut budget);
        *bytes_left = budget.patch_bytes;
        match holds? {
            Evaluation::Holds => {}
            Evaluation::Fails if header.is_some_and(|header| condition.is_past(header)) => {
                return Ok(WaitVerdict::Decide);
            }
            Evaluation::Fails => verdict = WaitVerdict::Wait,
            Evaluation::Unknown => return Ok(WaitVerdict::Compare),
        }
    }
    Ok(verdict)
}

/// Returns the work that `condition` takes, besides going through the stored value.
fn cost(condition: &Condition) -> usize {
    CONDITION_BYTES
        + match condition {
            Condition::Expect(Expected::Json(json)) => json.as_str().len(),
            Condition::Expect(Expected::Bytes(bytes)) => bytes.len(),
            _ => 0,
        }
}
