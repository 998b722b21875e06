//! Jobs for the writer. Most are closures; client requests are data, because the writer may have to
//! park them until their conditions hold.

use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::client;
use super::decide::{Comparison, InspectionLimit};
use crate::batch::{CommitError, WriteBatch};
use crate::state::Author;
use crate::types::{RequestId, Txn, TxnDone, Write, WriteError};
use kvs_core::model::{Condition, Key, Receipt};

pub(crate) type ResultSender<T> = oneshot::Sender<Result<T, WriteError>>;
/// Asks a question about a request's client. Must not block.
pub(crate) type Probe = Arc<dyn Fn() -> bool + Send + Sync>;
/// Counts a finished job by kind and outcome.
type Count<'a> = dyn FnMut(&'static str, &'static str) + 'a;
/// Sends a job's result. The writer calls it after the commit, with the error if that failed.
pub(crate) type HeldResponse = Box<dyn FnOnce(Option<&CommitError>, &mut Count<'_>) + Send>;
/// Receives either the batch to work in or the reason why the job is rejected.
type JobWork =
    Box<dyn FnOnce(Result<&mut WriteBatch<'_>, WriteError>) -> Option<HeldResponse> + Send>;

#[expect(clippy::large_enum_variant, reason = "boxing would cost an allocation per write")]
pub(crate) enum Job {
    Request(ClientRequest),
    /// Ends a parked request's wait. It is rejected if `cancel` is set, and decided otherwise.
    EndWait {
        ticket: u64,
        cancel: bool,
    },
    Run(JobWork),
}

pub(crate) struct ClientRequest {
    pub action: Action,
    /// Set if the client supplied a uuid.
    pub id: Option<RequestId>,
    /// Set if the request must be dropped once its client has hung up.
    pub has_hung_up: Option<Probe>,
    /// If `None`, the writer compares values itself.
    pub comparisons: Option<Vec<Comparison>>,
    pub author: Option<Arc<Author>>,
    /// Set if the request may wait for its conditions.
    pub ticket: Option<Arc<Ticket>>,
    /// `None` if the request must not be rejected under overload.
    pub arrived_at: Option<Instant>,
}

/// A reply of `None` asks the caller to redo its comparisons and resubmit.
pub(crate) enum Action {
    Write(Write, ResultSender<Option<Receipt>>),
    Txn(Arc<Txn>, ResultSender<Option<TxnDone>>),
}

/// A request's place among those that wait.
pub(crate) struct Ticket {
    /// Increases in order of arrival.
    pub number: u64,
    pub conditions: Vec<(Key, Condition)>,
    /// A hash of `conditions`.
    pub class: [u8; 32],
}

impl ClientRequest {
    /// Executes the request and returns whether it was accepted.
    pub(crate) fn execute(
        self,
        batch: &mut WriteBatch<'_>,
        responses: &mut Vec<HeldResponse>,
    ) -> bool {
        // The process can stall at any earlier point. From here on, a stall does no harm, because
        // the batch has read its clock, and no newer write can be merged before this one.
        if self.has_hung_up.as_ref().is_some_and(|has_hung_up| has_hung_up()) {
            self.reject(WriteError::ShuttingDown);
            return false;
        }
        batch.author = self.author;
        let limit = batch.shared.settings.compared_bytes_max;
        let budget = &mut InspectionLimit::new(limit, self.comparisons.as_deref());
        let (is_accepted, response) = match self.action {
            Action::Write(write, reply) => {
                let result = client::write(batch, &write, self.id.as_ref(), budget);
                let kind = if write.conditions.is_empty() { "write" } else { "swap" };
                (matches!(result, Ok(Some(_))), respond(Some(kind), reply, result))
            }
            Action::Txn(txn, reply) => {
                let result = client::txn(batch, &txn, self.id.as_ref(), budget);
                (matches!(result, Ok(Some(_))), respond(Some("txn"), reply, result))
            }
        };
        responses.push(response);
        is_accepted
    }

    pub(crate) fn compare_again(self) -> HeldResponse {
        match self.action {
            Action::Write(_, reply) => respond(Some("write"), reply, Ok(None)),
            Action::Txn(_, reply) => respond(Some("txn"), reply, Ok(None)),
        }
    }

    pub(crate) fn reject(self, why: WriteError) {
        match self.action {
            Action::Write(_, reply) => drop(reply.send(Err(why))),
            Action::Txn(_, reply) => drop(reply.send(Err(why))),
        }
    }

    /// Whether the client has stopped waiting for the response.
    pub(crate) fn is_abandoned(&self) -> bool {
        match &self.action {
            Action::Write(_, reply) => reply.is_closed(),
            Action::Txn(_, reply) => reply.is_closed(),
        }
    }

    pub(crate) fn keys(&self) -> Vec<&Key> {
        match &self.action {
            Action::Write(write, _) => vec![&write.key],
            Action::Txn(txn, _) => txn.keys().collect(),
        }
    }
}

pub(crate) fn respond<T: Send + 'static>(
    kind: Option<&'static str>,
    reply: ResultSender<T>,
    result: Result<T, WriteError>,
) -> HeldResponse {
    Box::new(move |failure, count| {
        // A failed commit overrides rejections too, since they may depend on an earlier write in
        // the batch.
        let result = match failure {
            None => result,
            Some(CommitError::Nothing(error)) => Err(WriteError::Failed(error.clone())),
            Some(CommitError::Unknown(error) | CommitError::NoDescriptor { error, .. }) => {
                Err(WriteError::OutcomeUnknown(error.to_string()))
            }
        };
        if let Some(kind) = kind {
            count(kind, result.as_ref().map_or_else(WriteError::label, |_| "done"));
        }
        let _ = reply.send(result);
    })
}
