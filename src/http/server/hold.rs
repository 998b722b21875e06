//! Long polling for requests with `?wait=`.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Extensions;
use schemars::json_schema;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::connection::ClientEnd;
use super::detached;
use super::limits::{BodyPermit, Counted};
use crate::http::access::{Grant, TokenError};
use crate::http::answer::error::Error;
use crate::http::request::query::{Param, Query};
use crate::http::state::{App, State};
use crate::model::duration;
use crate::store::feed::{Changes, Scope};
use crate::store::{Store, Wait, Write, WriteError, Written};

const WAIT_MAX: Duration = Duration::from_secs(300);
/// Estimated memory use of a waiting request, excluding its body.
const REQUEST_BYTES: usize = 2048;

pub(crate) const WAIT: Param<Duration> = Param {
    name: "wait",
    doc: "Blocks for up to this long, such as `30s` (max 5 minutes). A write waits until its \
          conditions are met. A read waits until the key exists or no longer matches \
          `If-None-Match`.",
    schema: |_| json_schema!({ "type": "string", "pattern": "^[1-9][0-9]*(ms|s|m)?$" }),
    read: |text| match duration::parse(text).map_err(Error::BadWait)? {
        wait if wait <= WAIT_MAX => Ok(wait),
        _ => Err(Error::bad("`wait` can be at most 5 minutes; repeat the request to wait longer")),
    },
};

/// A requested wait, along with the connection and token that can cut it short.
#[derive(Clone)]
pub(crate) struct AskedWait {
    wait: Duration,
    /// `None` for in-process requests.
    client: Option<ClientEnd>,
    grant: Grant,
}

impl AskedWait {
    /// Takes the `wait` parameter from the query, if present.
    pub(crate) fn take(
        query: &mut Query<'_>,
        extensions: &Extensions,
    ) -> Result<Option<Self>, Error> {
        let Some(wait) = query.take(&WAIT)? else { return Ok(None) };
        let client = extensions.get::<ClientEnd>().cloned();
        Ok(Some(Self { wait, client, grant: Grant::of(extensions) }))
    }

    /// Waits until the client disconnects or its token becomes invalid, and returns the error to
    /// send.
    async fn left(&self) -> Error {
        let left = async {
            match &self.client {
                Some(client) => client.left().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = left => Error::bad(LEFT),
            why = self.grant.ended() => {
                let what = match why {
                    TokenError::Revoked => "was revoked",
                    TokenError::UnknownKey => "had its public key removed",
                    _ => "expired",
                };
                let advice = "create a new one with `kvs token new`";
                let text = format!("the token {what} while the request was waiting; {advice}");
                Error::BadToken(text)
            }
        }
    }
}

/// Sent to a client that has half-closed the connection and may still be reading.
const LEFT: &str = "the waiting request was cancelled because the client closed its side of the \
                    connection; keep it open until the response arrives";

/// Capacity reserved for a waiting request. Released on drop.
pub(crate) struct Waiting {
    wait: Wait,
    asked: AskedWait,
    _permits: Vec<OwnedSemaphorePermit>,
    _counted: Counted,
}

impl App {
    /// Reserves capacity for a request with a body of `bytes`, or fails with `overloaded`.
    fn waiting(&self, asked: AskedWait, until: Instant, bytes: usize) -> Result<Waiting, Error> {
        let (grant, bytes) = (&asked.grant, Some(REQUEST_BYTES + bytes));
        let permits = self.waits.place(grant.address, grant.token_id(), bytes)?;
        let wait = Wait { until, stop: self.stop.clone() };
        let counted = Counted::new(&self.state.metrics.http_waiting);
        Ok(Waiting { wait, asked, _permits: permits, _counted: counted })
    }

    /// Reserves capacity for a conditional write with `?wait=`, or fails with `overloaded`. Returns
    /// `None` for writes that will not wait.
    pub(crate) fn may_wait(
        &self,
        asked: Option<AskedWait>,
        has_conditions: bool,
        bytes: usize,
    ) -> Result<Option<Waiting>, Error> {
        let Some(asked) = asked.filter(|_| has_conditions) else {
            return Ok(None);
        };
        let until = self.state.clock.instant() + asked.wait;
        self.waiting(asked, until, bytes).map(Some)
    }
}

impl Waiting {
    /// Waits for the store's decision.
    ///
    /// # Errors
    /// Cancels the write and returns `bad_request` if the client disconnects, or `unauthenticated`
    /// if its token becomes invalid.
    pub(crate) async fn decide<F: Future>(
        &self,
        decided: impl FnOnce(Wait) -> F,
    ) -> Result<F::Output, Error> {
        tokio::select! {
            biased;
            decided = decided(self.wait.clone()) => Ok(decided),
            why = self.asked.left() => Err(why),
        }
    }
}

/// Submits `write` and waits until it is durable or rejected.
///
/// A waiting write is cancelled if its client disconnects before the decision (see
/// [`Waiting::decide`]). Any other write runs to completion. The inner result comes from the store.
pub(crate) async fn submit(
    app: &Arc<App>,
    store: Store,
    write: Write,
    permit: Option<BodyPermit>,
    waiting: Option<Waiting>,
) -> Result<Result<Written, WriteError>, Error> {
    if let Some(waiting) = waiting {
        // The body now counts against the budget for waiting requests.
        drop(permit);
        return waiting.decide(|wait| store.write_within(write, Some(wait))).await;
    }
    let shared = Arc::clone(app);
    let work = async move {
        let contender = shared.turns.enter(&write);
        let mut written = store.write(write).await;
        if let Some(contender) = contender {
            written = contender.settle(&store, written).await;
        }
        drop(permit);
        written
    };
    Ok(detached::to_its_end(app, work).await)
}

/// Delays the response to a read until the data changes.
pub(crate) struct Hold<'a> {
    app: &'a App,
    held: Option<(Instant, Changes, AskedWait)>,
    waiting: Option<Waiting>,
}

impl<'a> Hold<'a> {
    /// Subscribes to changes. Call this before reading, so that none are missed.
    pub(crate) fn new(app: &'a App, asked: Option<AskedWait>, scope: Scope) -> Self {
        let State { clock, store, .. } = &app.state;
        let held = asked.map(|asked| (clock.instant() + asked.wait, store.changes(scope), asked));
        Self { app, held, waiting: None }
    }

    /// Returns `true` when the data may have changed, or `false` on timeout or if no wait was
    /// requested.
    ///
    /// # Errors
    /// `overloaded` if too many requests are waiting, and `shutting_down` during shutdown.
    pub(crate) async fn may_change(&mut self) -> Result<bool, Error> {
        let Some((until, changes, asked)) = &mut self.held else { return Ok(false) };
        if self.waiting.is_none() {
            self.waiting = Some(self.app.waiting(asked.clone(), *until, 0)?);
        }
        tokio::select! {
            biased;
            () = self.app.stop.cancelled() => Err(Error::SHUTTING_DOWN),
            () = changes.next() => Ok(true),
            why = asked.left() => Err(why),
            () = tokio::time::sleep_until(*until) => Ok(false),
        }
    }
}
