//! Requests that wait for a change (`?wait=`): until when, and for asked.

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
use crate::http::answer::error::{Error, Unavailable};
use crate::http::answer::refused_token::RefusedToken;
use crate::http::request::query::{Param, Query};
use crate::http::state::{App, State};
use crate::model::duration;
use crate::store::feed::{Changes, Scope};
use crate::store::{Store, Wait, Write, WriteError, Written};

/// The longest wait.
const WAIT_MAX: Duration = Duration::from_secs(300);
/// The memory of a request that waits, besides its body.
const REQUEST_BYTES: usize = 2048;

/// How long to hold an answer back.
pub(crate) const WAIT: Param<Duration> = Param {
    name: "wait",
    doc: "Holds the answer back until it can be another one, for so long at most (`30s`; up to 5 \
          min): a write until its conditions hold, a read until the key has a value, or another \
          one than `If-None-Match` names.",
    schema: |_| json_schema!({ "type": "string", "pattern": "^[1-9][0-9]*(ms|s|m)?$" }),
    read: |text| match duration::parse(text).map_err(Error::BadWait)? {
        wait if wait <= WAIT_MAX => Ok(wait),
        _ => Err(Error::bad("`wait` is at most 5 minutes; send the request again after that")),
    },
};

/// How long a request may wait, and for asked.
#[derive(Clone)]
pub(crate) struct AskedWait {
    wait: Duration,
    /// `None` for requests that are made inside this process.
    client: Option<ClientEnd>,
    grant: Grant,
}

impl AskedWait {
    /// Takes `wait` out of the query; `None` for a request that does not wait.
    pub(crate) fn take(
        query: &mut Query<'_>,
        extensions: &Extensions,
    ) -> Result<Option<Self>, Error> {
        let Some(wait) = query.take(&WAIT)? else { return Ok(None) };
        let client = extensions.get::<ClientEnd>().cloned();
        Ok(Some(Self { wait, client, grant: Grant::of(extensions) }))
    }

    /// Returns once the client has left, or may wait no longer: why the request is refused.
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
                    TokenError::UnknownKey => "lost the key that verifies it",
                    _ => "expired",
                };
                let advice = "make a new one with `kvs token new`";
                let text = format!("the token {what} while the request waited; {advice}");
                RefusedToken::Bad(text).into()
            }
        }
    }
}

/// The answer for a client that closed its side, and may still read.
const LEFT: &str = "the connection was closed for sending while the request waited, which takes \
    it back; leave it open until the answer";

/// A request that may wait. Dropping it makes room for others.
pub(crate) struct Waiting {
    wait: Wait,
    asked: AskedWait,
    _permits: [OwnedSemaphorePermit; 3],
    _counted: Counted,
}

impl App {
    /// Room for a request that holds so many bytes and waits until `until` at most.
    ///
    /// # Errors
    /// `overloaded` when too many wait, or hold too much.
    async fn waiting(
        &self,
        asked: AskedWait,
        until: Instant,
        bytes: usize,
    ) -> Result<Waiting, Error> {
        let permits = self.waits.place(REQUEST_BYTES + bytes).await?;
        let wait = Wait { until, stop: self.stop.clone() };
        let counted = Counted::new(&self.state.metrics.http_waiting);
        Ok(Waiting { wait, asked, _permits: permits, _counted: counted })
    }

    /// Room for a write that may wait for its conditions; `None` for one that need not.
    ///
    /// # Errors
    /// As [`Self::waiting`].
    pub(crate) async fn may_wait(
        &self,
        asked: Option<AskedWait>,
        has_conditions: bool,
        bytes: usize,
    ) -> Result<Option<Waiting>, Error> {
        let Some(asked) = asked.filter(|_| has_conditions) else {
            return Ok(None);
        };
        let until = self.state.clock.instant() + asked.wait;
        self.waiting(asked, until, bytes).await.map(Some)
    }
}

impl Waiting {
    /// Lets the store decide, unless the client leaves before.
    ///
    /// # Errors
    /// `bad_request` when it has left, `unauthenticated` when its token has ended; the request is
    /// then taken back.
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

/// Submits `write`, whose body has the memory `permit`, to `store`, and waits until it is durable
/// or refused.
///
/// One that may wait goes with its client, until it is decided. Any other runs to its end.
///
/// # Errors
/// As [`Waiting::decide`]; the store's answer is inside.
pub(crate) async fn submit(
    app: &Arc<App>,
    store: Store,
    write: Write,
    permit: Option<BodyPermit>,
    waiting: Option<Waiting>,
) -> Result<Result<Written, WriteError>, Error> {
    match waiting {
        Some(waiting) => {
            // its memory is counted with those that wait
            drop(permit);
            waiting.decide(|wait| store.write_within(write, Some(wait))).await
        }
        None => {
            let work = async move {
                let written = store.write(write).await;
                drop(permit);
                written
            };
            Ok(detached::to_its_end(app, work).await)
        }
    }
}

/// Holds the answer to a read back.
pub(crate) struct Hold<'a> {
    app: &'a App,
    held: Option<(Instant, Changes, AskedWait)>,
    waiting: Option<Waiting>,
}

impl<'a> Hold<'a> {
    /// Begins before the read, so that no change lies between the two.
    pub(crate) fn new(app: &'a App, asked: Option<AskedWait>, scope: Scope) -> Self {
        let State { clock, store, .. } = &app.state;
        let held = asked.map(|asked| (clock.instant() + asked.wait, store.changes(scope), asked));
        Self { app, held, waiting: None }
    }

    /// Returns `true` once the answer may be another one, and `false` when nobody waits for that.
    ///
    /// # Errors
    /// `overloaded` when too many wait; `shutting_down` when the node stops.
    pub(crate) async fn may_change(&mut self) -> Result<bool, Error> {
        let Some((until, changes, asked)) = &mut self.held else { return Ok(false) };
        if self.waiting.is_none() {
            self.waiting = Some(self.app.waiting(asked.clone(), *until, 0).await?);
        }
        tokio::select! {
            biased;
            () = self.app.stop.cancelled() => Err(Unavailable::ShuttingDown.into()),
            () = changes.next() => Ok(true),
            why = asked.left() => Err(why),
            () = tokio::time::sleep_until(*until) => Ok(false),
        }
    }
}
