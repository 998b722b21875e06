//! Decides on which nodes a request may be retried, and whether a failed write may have taken
//! effect. The clients in the other languages follow the same rules, which `tests/models/retries`
//! checks.

use std::collections::BTreeMap;
use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use reqwest::Response;
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::api::code::Code;
use crate::error::{Error, Result};
use crate::lanes::Lanes;
use crate::nodes::Nodes;
use crate::request::{Kind, Request};
use crate::transport::{Endpoint, KVS_SEEN, header};

pub(crate) const PAUSE: Duration = Duration::from_millis(100);
/// How often the pause doubles for a patient request.
const DOUBLINGS_MAX: usize = 5;
/// How long an interactive client gives a node to show that it is alive.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// The part of a response that must arrive for an attempt to succeed.
pub(crate) trait Body: Sized {
    fn read(
        endpoint: &Endpoint,
        response: Response,
        timeout: Duration,
    ) -> impl Future<Output = Result<Self>> + Send;
}

impl Body for Response {
    async fn read(_: &Endpoint, response: Response, _: Duration) -> Result<Self> {
        Ok(response)
    }
}

impl Body for Vec<u8> {
    async fn read(endpoint: &Endpoint, response: Response, timeout: Duration) -> Result<Self> {
        let mut body = Self::new();
        endpoint.read(response, timeout, &mut body).await?;
        Ok(body)
    }
}

/// A JSON body, and the `Kvs-Seen` header.
struct Parsed<T>(T, Option<String>);

impl<T: DeserializeOwned> Body for Parsed<T> {
    async fn read(endpoint: &Endpoint, response: Response, timeout: Duration) -> Result<Self> {
        let seen = header(&response, KVS_SEEN).map(str::to_owned);
        let body = <Vec<u8> as Body>::read(endpoint, response, timeout).await?;
        Ok(Self(endpoint.parse(&body)?, seen))
    }
}

/// What is known about a request that the client has given up on.
pub(crate) struct Failed {
    pub(crate) error: Error,
    /// The error of the first attempt that may have taken effect, unless `error` settles that.
    pub(crate) doubt: Option<Error>,
    /// The latest error of each node. Empty if `error` is a final answer.
    pub(crate) errors: BTreeMap<usize, Error>,
    pub(crate) uuid: Option<Uuid>,
    /// The node that has given a final answer.
    node: usize,
}

pub(crate) struct Reply<T> {
    /// Fails with `already_stored` if only the lost response to an earlier attempt had the body.
    pub(crate) body: Result<T>,
    pub(crate) seen: Option<String>,
    /// The node that has answered.
    pub(crate) node: usize,
    /// Whether an earlier attempt may have taken effect.
    pub(crate) was_in_doubt: bool,
}

impl Nodes {
    /// Like [`Self::retry`], for a response in JSON.
    pub(crate) async fn send<T: DeserializeOwned + Send + 'static>(
        self: &Arc<Self>,
        request: Request,
    ) -> Result<Reply<T>> {
        // A caller may stop polling some calls while it awaits another, as a buffered stream does.
        // They would keep their slots for ever, so each runs in a task, which ends with its caller.
        let (nodes, mut task) = (Arc::clone(self), JoinSet::new());
        task.spawn(async move { nodes.send_through(request, Some(&nodes.lanes)).await });
        match task.join_next().await {
            Some(Ok(reply)) => reply,
            Some(Err(ended)) if ended.is_panic() => std::panic::resume_unwind(ended.into_panic()),
            _ => Err(Error::OutcomeUnknown(Box::new(Error::invalid("the runtime has shut down")))),
        }
    }

    /// Like [`Self::send`], but never queues. A lock's renewal cannot wait, and a wait for a lock
    /// would hold up the queue.
    pub(crate) async fn send_at_once<T: DeserializeOwned>(
        self: &Arc<Self>,
        request: Request,
    ) -> Result<Reply<T>> {
        self.send_through(request, None).await
    }

    async fn send_through<T: DeserializeOwned>(
        self: &Arc<Self>,
        mut request: Request,
        lanes: Option<&Lanes>,
    ) -> Result<Reply<T>> {
        let Failed { error, doubt, node, .. } = match self.retry(&mut request, lanes).await {
            Ok((Parsed(body, seen), node, was_in_doubt)) => {
                return Ok(Reply { body: Ok(body), seen, node, was_in_doubt });
            }
            Err(failed) => *failed,
        };
        if let Error::Rejected(rejection) = &error
            && error.is(Code::AlreadyStored)
        {
            let seen = rejection.seen.clone();
            return Ok(Reply { body: Err(error), seen, node, was_in_doubt: true });
        }
        Err(if doubt.is_some() { Error::OutcomeUnknown(Box::new(error)) } else { error })
    }

    /// Repeats a request until a node answers, as far as that is safe. Also returns that node, and
    /// whether an earlier attempt may have taken effect. Each attempt queues in one of the `lanes`.
    pub(crate) async fn retry<B: Body>(
        self: &Arc<Self>,
        request: &mut Request,
        lanes: Option<&Lanes>,
    ) -> Result<(B, usize, bool), Box<Failed>> {
        let Request { kind, is_strong, is_pinned, .. } = *request;
        let (mut began, is_interactive) = (Instant::now(), self.is_interactive());
        let retry_for = request.retry_for.unwrap_or(self.retry_for);
        let has_own_uuid = request.uuid.is_none() && request.needs_uuid;
        let (mut uuid, mut node) = (request.uuid, self.current(is_strong));
        let choices = if is_pinned { 1 } else { self.count() };
        let (mut doubt, mut errors) = (None, BTreeMap::new());
        let (mut failures, mut is_redated) = (0, false);
        let mut error = loop {
            let mut slot = None;
            if let Some(lane) = lanes.map(|it| it.of(is_strong, doubt.is_some())) {
                match lane.enter(&mut began, retry_for, self.timeout).await {
                    Ok(entered) => slot = Some(entered),
                    Err(reason) => {
                        let url = self.endpoint(node).url().to_owned();
                        break Error::Unreachable { url, reason, connected: false };
                    }
                }
            }
            // Neither of these may grow stale in the queue.
            if failures == 0 && !is_redated {
                node = request.first_node.unwrap_or_else(|| self.current(is_strong));
                // The date in this kind of uuid lets the voters refuse a retry they have forgotten.
                uuid = has_own_uuid.then(Uuid::now_v7).or(uuid);
            }
            // The last node to get its turn may be slow, unless an earlier one has asked for a retry.
            let has_alternative = choices > 1
                && (failures + 1 != choices
                    || self
                        .most_hopeful_error(&errors)
                        .is_some_and(|it| self.is_worth_retrying(it)));
            let may_leave_in_doubt = kind == Kind::Repeatable && choices > 1 && doubt.is_some();
            let needs_check = may_leave_in_doubt
                || is_interactive && has_alternative && self.last_answered() != Some(node);
            request.build();
            // Otherwise a caller that drops its calls after a short time would never leave a frozen node.
            let unfinished = DropGuard::new(node, |node| self.mark_suspect(node, is_strong));
            let attempt = self.attempt(node, request, uuid, doubt.is_some(), needs_check).await;
            DropGuard::dismiss(unfinished);
            if let Some(slot) = &slot {
                slot.report(attempt.as_ref().err());
            }
            let error = match attempt {
                Ok(body) => return Ok((body, node, doubt.is_some())),
                Err(error) => error,
            };
            let is_unsettled = request.is_patient && error.is_in_doubt();
            if is_unsettled && doubt.is_none() {
                began = Instant::now();
            }
            let is_late = began.elapsed() >= retry_for;
            let fresh_uuid = error.fresh_uuid().filter(|_| has_own_uuid);
            if fresh_uuid.is_some() && doubt.is_none() && !(is_late && is_redated) {
                (uuid, is_redated) = (fresh_uuid, true);
                continue;
            }
            if kind != Kind::Read && error.is_in_doubt() {
                doubt.get_or_insert_with(|| error.clone());
            }
            let awaits_token =
                is_interactive && error.status() == Some(401) && self.is_transient(&error);
            // Another node may have what this one cannot read, or the room that this one lacks.
            let suits_another = is_interactive
                && (kind == Kind::Read && error.is(Code::Internal)
                    || is_strong && error.is(Code::Overloaded));
            if !(error.is_temporary() || awaits_token || suits_another) {
                errors.clear();
                break error;
            }
            failures += 1;
            errors.insert(node, error.clone());
            let is_first_round = is_interactive && failures < choices;
            let is_hopeless = is_interactive
                && !is_unsettled
                && !self.is_worth_retrying(self.most_hopeful_error(&errors).unwrap_or(&error));
            let is_over = !is_first_round && (is_late || is_hopeless);
            if doubt.is_some() && kind == Kind::Once {
                break error;
            } else if doubt.is_some() && !is_strong && (!may_leave_in_doubt || is_unsettled) {
                if is_over && !is_pinned {
                    self.fail_over(node, false);
                } else {
                    self.mark_suspect(node, false);
                }
                // A proxy that has lost its node would send the retry to another.
                if matches!(error, Error::NotANode { .. }) && !request.is_patient {
                    break error;
                }
            } else if !is_pinned && (suits_another || !(awaits_token || error.is_busy())) {
                // A node that lacks one of our writes is still right for the other keys.
                if !error.is(Code::NotSeenYet) {
                    self.fail_over(node, is_strong);
                }
                node = self.next_after(node);
            }
            if is_over {
                break error;
            }
            // Only now, so that the next attempt in the queue avoids a node that has failed.
            drop(slot);
            if !is_first_round {
                // A patient request can be large, and its node may be busy with an earlier attempt.
                let doublings = if is_unsettled { (failures - 1).min(DOUBLINGS_MAX) } else { 0 };
                sleep(PAUSE * (1 << doublings)).await;
            }
        };
        let doubt = doubt.filter(|_| !request.is_resolved_by(&error));
        if is_interactive && let Some(answer) = self.most_hopeful_error(&errors) {
            error = answer.clone();
        }
        self.last_errors.lock().clone_from(&errors);
        Err(Box::new(Failed { error, doubt, errors, uuid, node }))
    }

    /// Sends a read to one node, once.
    pub(crate) async fn ask<T: DeserializeOwned>(
        &self,
        node: usize,
        request: &Request,
    ) -> Result<T> {
        self.attempt(node, request, None, false, false).await.map(|Parsed(body, _)| body)
    }

    /// Returns the answer that gives the most reason to wait. A dead host must neither get the blame
    /// for the nodes that are running, nor delay their answer.
    fn most_hopeful_error<'a>(&self, errors: &'a BTreeMap<usize, Error>) -> Option<&'a Error> {
        let answers = errors.values().filter(|it| matches!(it, Error::Rejected(_)));
        answers.min_by_key(|it| (!self.is_worth_retrying(it), !self.is_transient(it)))
    }

    /// A lost majority or a full disk usually needs an operator, who should hear of it at once.
    fn is_worth_retrying(&self, error: &Error) -> bool {
        self.is_transient(error)
            && !matches!(error.code(), Some(Code::NoQuorum | Code::StorageFull))
    }

    async fn attempt<B: Body>(
        &self,
        node: usize,
        request: &Request,
        uuid: Option<Uuid>,
        in_doubt: bool,
        needs_check: bool,
    ) -> Result<B> {
        let (endpoint, timeout) = (self.endpoint(node), request.timeout.unwrap_or(self.timeout));
        // A frozen node would otherwise look like a slow upload.
        let check_timeout = if needs_check { timeout.min(CHECK_TIMEOUT) } else { timeout };
        if needs_check || request.upload_time() > timeout {
            self.check_alive(node, check_timeout).await?;
        }
        let mut built = self.request_to(node, request.method.clone(), &request.path).await;
        if let Some(uuid) = uuid {
            built = built.header("idempotency-key", uuid.to_string());
        }
        if in_doubt || request.is_retry {
            built = built.header("kvs-retry", "true");
        }
        if let Some(tokens) = request.seen.header() {
            built = built.header(KVS_SEEN, tokens);
        }
        for (name, value) in &request.headers {
            built = built.header(name, value);
        }
        if let Some(bytes) = &request.body {
            built = built.body(bytes.clone());
        }
        let response =
            self.send_to(node, built, timeout.saturating_add(request.upload_time())).await;
        let response = response.map_err(|error| match &error {
            // Only a raw request, such as a HEAD, can get an error that has no body.
            Error::Rejected(it) if !self.is_interactive() && it.problem().is_none() => {
                Error::Cut { url: endpoint.url().to_owned(), reason: error.to_string() }
            }
            _ => error,
        })?;
        B::read(endpoint, response, timeout).await
    }
}
