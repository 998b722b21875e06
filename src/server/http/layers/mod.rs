//! The steps that all requests share.
//!
//! - [`observe`] gives each request an id, catches panics, and feeds the log, the [`metrics`] and
//!   the audit log.
//! - [`Guard`] rejects requests from those who cause too much [`load`], and those that [`browsers`]
//!   send on behalf of foreign pages.
//! - [`mod@recheck`] withholds a response from a caller whose token is no longer valid.
//!
//! They form a single layer, because each additional layer would add about 5% to the work of a
//! read.

mod browsers;
mod load;
mod metrics;
mod observe;
mod recheck;

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use axum::Router;
use axum::extract::{MatchedPath, Request, State};
use axum::http::request::Parts;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use futures_util::FutureExt as _;

use browsers::OriginPolicy;
use load::LoadShedder;
use observe::{Observer, panic_error};
use recheck::recheck;

use crate::http::consul;
use crate::http::extract::{CallerSlot, author, bearer_token};
use crate::http::server::{ConnectionInfo, TOO_MANY_CONNECTIONS};
use crate::ops::{Error, Ops};
use kvs_core::model::client_network;

pub(super) fn wrap(routes: Router, ops: Arc<Ops>) -> Router {
    let steps = Steps { guard: Guard::new(Arc::clone(&ops)), observer: Observer::new(ops) };
    routes.layer(from_fn_with_state(Arc::new(steps), run))
}

struct Steps {
    observer: Observer,
    guard: Guard,
}

async fn run(State(steps): State<Arc<Steps>>, request: Request, next: Next) -> Response {
    let (mut parts, body) = request.into_parts();
    let observation = steps.observer.begin(&mut parts);
    let cors = steps.guard.origins.cors_headers(&parts.headers);
    let (is_read, is_consul) = (parts.method.is_safe(), consul::is_consul_path(&parts.uri));
    let result = match steps.guard.intercept(&parts).await {
        Ok(None) => {
            let caller = CallerSlot::default();
            parts.extensions.insert(caller.clone());
            let handled = AssertUnwindSafe(next.run(Request::from_parts(parts, body)));
            match (handled.catch_unwind().await, caller.0.get()) {
                (Ok(response), Some(caller)) => {
                    recheck(&steps.guard.ops, caller, is_read, response)
                }
                (Ok(response), None) => Ok(response),
                (Err(panic), _) => Ok(panic_error(&*panic).into_response()),
            }
        }
        Ok(Some(preflight)) => Ok(preflight),
        Err(error) => Err(error),
    };
    let mut response = match result {
        Ok(response) => response,
        Err(error) if is_consul => consul::ConsulError::from(error).into_response(),
        Err(error) => error.into_response(),
    };
    // A page can only read an error if it has these headers too.
    for (name, value) in cors {
        response.headers_mut().append(name, value);
    }
    steps.observer.finish(observation, &mut response);
    response
}

struct Guard {
    ops: Arc<Ops>,
    load: LoadShedder,
    origins: OriginPolicy,
}

impl Guard {
    fn new(ops: Arc<Ops>) -> Self {
        let is_loopback = ops.config().http.listen.ip().to_canonical().is_loopback();
        let origins = OriginPolicy::new(ops.config(), is_loopback);
        Self { load: LoadShedder::new(ops.clock().clone()), origins, ops }
    }

    /// Rejects the request, answers it if it is a preflight, or returns `None` to let it pass.
    async fn intercept(&self, request: &Parts) -> Result<Option<Response>, Error> {
        let is_health = browsers::is_health_check(request.uri.path());
        if !is_health && request.extensions.get().is_some_and(|it: &ConnectionInfo| it.is_surplus) {
            return Err(TOO_MANY_CONNECTIONS);
        }
        if self.load.is_overloaded().await && self.is_flood(request) {
            return Err(load::TOO_MANY_REQUESTS);
        }
        self.origins.check(request)?;
        Ok(self.origins.preflight(request))
    }

    /// Whether a request under overload comes from a sender that has had its share.
    fn is_flood(&self, request: &Parts) -> bool {
        let Parts { uri, extensions, .. } = request;
        let is_pipelined =
            extensions.get().is_some_and(|client: &ConnectionInfo| client.is_pipelined);
        // Operators need these to diagnose an overload, but no probe pipelines its requests.
        if !is_pipelined && (browsers::is_health_check(uri.path()) || uri.path() == "/metrics") {
            return false;
        }
        // Behind a proxy or on loopback, many clients have one address. So senders are told apart by
        // all that is known without checking a signature.
        let address = author(&self.ops, request).address.map(client_network);
        let route = extensions.get().map(MatchedPath::as_str);
        self.load.exceeds_share((address, sent_token(request), route, is_pipelined))
    }
}

/// Returns the token that a request has in any place that its API accepts.
fn sent_token(request: &Parts) -> Option<&str> {
    let find = if consul::is_consul_path(&request.uri) { consul::token } else { bearer_token };
    find(request).ok().flatten()
}
