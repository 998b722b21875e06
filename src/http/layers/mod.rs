//! The steps that all requests share.
//!
//! - [`observe`] gives each request an id, catches panics, and feeds the log, the [`metrics`] and
//!   the audit log.
//! - [`Guard`] rejects requests while the node has too much [`load`], and those that [`browsers`]
//!   send on behalf of foreign pages.
//!
//! They form a single layer, because each further one would add about 5% to the work of a read.

mod browsers;
mod load;
mod metrics;
mod observe;

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use futures_util::FutureExt as _;

use browsers::OriginPolicy;
use load::LoadShedder;
use observe::{Observer, panicked};

use crate::http::consul;
use crate::http::server::{Client, TOO_MANY_CONNECTIONS};
use crate::ops::{Error, Ops};

pub(super) fn wrap(routes: Router, ops: Arc<Ops>) -> Router {
    let steps = Steps { guard: Guard::new(&ops), observer: Observer::new(ops) };
    routes.layer(from_fn_with_state(Arc::new(steps), run))
}

struct Steps {
    observer: Observer,
    guard: Guard,
}

async fn run(State(steps): State<Arc<Steps>>, mut request: Request, next: Next) -> Response {
    let observation = steps.observer.begin(&mut request);
    let cors = steps.guard.origins.cors_headers(request.headers());
    let (parts, body) = request.into_parts();
    let mut response = match steps.guard.intercept(&parts).await {
        Ok(None) => {
            let handled = AssertUnwindSafe(next.run(Request::from_parts(parts, body)));
            handled.catch_unwind().await.unwrap_or_else(|panic| panicked(&*panic).into_response())
        }
        Ok(Some(preflight)) => preflight,
        Err(error) if consul::serves(&parts.uri) => consul::Failure::from(error).into_response(),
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
    load: LoadShedder,
    origins: OriginPolicy,
}

impl Guard {
    fn new(ops: &Ops) -> Self {
        let is_loopback = ops.config().http.listen.ip().to_canonical().is_loopback();
        let origins = OriginPolicy::new(ops.config(), is_loopback);
        Self { load: LoadShedder::new(ops.clock().clone()), origins }
    }

    /// Rejects the request, answers it if it is a preflight, or returns `None` to let it pass.
    async fn intercept(&self, request: &Parts) -> Result<Option<Response>, Error> {
        let is_health = browsers::is_health(request.uri.path());
        if !is_health && request.extensions.get().is_some_and(|it: &Client| it.is_surplus) {
            return Err(TOO_MANY_CONNECTIONS);
        }
        // Operators need the metrics to diagnose an overload.
        if self.load.is_overloaded().await && !is_health && request.uri.path() != "/metrics" {
            return Err(load::TOO_MANY_REQUESTS);
        }
        self.origins.check(request)?;
        Ok(self.origins.preflight(request))
    }
}
