//! Gives each request an id, and records its outcome.
//!
//! The cause of an internal error is logged with that id, but never sent to the client.

use std::any::Any;
use std::sync::Arc;

use axum::extract::MatchedPath;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method};
use axum::response::Response;
use tokio::time::Instant;

use super::metrics::{RequestMetrics, label_index, route_label};
use super::sent_token;
use crate::http::extract::{RouteName, author};
use crate::http::respond::{ProblemResponse, REQUEST_ID, add_common_headers, uuid_header};
use crate::ops::{Error, Extra, Ops};
use kvs_runtime::clock::Clock;
use kvs_store::audit::Author;

const REQUEST_ID_BYTES_MAX: usize = 128;

pub(super) struct Observer {
    ops: Arc<Ops>,
    node: HeaderValue,
    metrics: RequestMetrics,
}

/// What has to be remembered of a request until its response is ready.
pub(super) struct Observation {
    began: Instant,
    id: HeaderValue,
    method: Method,
    route: Option<usize>,
    /// Only copied if it may be logged.
    path: String,
    /// The sender and its token, if there is an audit log.
    sender: Option<Box<(Author, Option<String>)>>,
}

impl Observer {
    pub(super) fn new(ops: Arc<Ops>) -> Self {
        let node = uuid_header(ops.node_id().uuid());
        Self { node, metrics: RequestMetrics::new(ops.metrics()), ops }
    }

    pub(super) fn begin(&self, request: &mut Parts) -> Observation {
        let ops = &self.ops;
        let matched = request.extensions.get::<MatchedPath>();
        let route = matched.and_then(|matched| label_index(matched.as_str()));
        let mut sender = None;
        if ops.authenticator().is_audited() {
            request.extensions.insert(RouteName(route_label(route)));
            let token = sent_token(request).map(str::to_owned);
            sender = Some(Box::new((author(ops, request), token)));
        }
        let needs_path =
            ops.authenticator().is_audited() || tracing::enabled!(tracing::Level::DEBUG);
        Observation {
            began: ops.clock().instant(),
            id: request_id(&request.headers, ops.clock()),
            method: request.method.clone(),
            route,
            path: if needs_path { request.uri.path().to_owned() } else { String::new() },
            sender,
        }
    }

    pub(super) fn finish(&self, observation: Observation, response: &mut Response) {
        let Observation { began, id, method, route, path, sender } = observation;
        let status = response.status().as_u16();
        if let Some(error) = ProblemResponse::attached_error(response) {
            if let Extra::Cause(cause) = &error.extra {
                let route = route_label(route);
                tracing::error!(?id, %method, route, status, cause, "request failed");
            }
            if let Some((author, token)) = sender.map(|sender| *sender) {
                self.ops.authenticator().audit_denial(error, token.as_deref(), author, &path);
            }
        }
        let took = self.ops.clock().instant() - began;
        tracing::debug!(?id, %method, path, status, ?took, "request");
        self.metrics.count(&method, route, response.status(), took.as_secs_f64());
        add_common_headers(response.headers_mut(), self.node.clone(), id);
    }
}

/// Reuses the client's request id so that logs can be correlated. Generates one if it is missing,
/// too long or unprintable.
fn request_id(headers: &HeaderMap, clock: &Clock) -> HeaderValue {
    if let Some(id) = headers.get(REQUEST_ID)
        && (1..=REQUEST_ID_BYTES_MAX).contains(&id.len())
        && id.as_bytes().iter().all(u8::is_ascii_graphic)
    {
        return id.clone();
    }
    uuid_header(clock.uuid())
}

pub(super) fn panic_error(panic: &(dyn Any + Send)) -> Error {
    let text = panic.downcast_ref::<&str>().copied();
    let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    Error::internal(format!("a handler panicked: {}", text.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_printable_request_id_is_returned_and_any_other_replaced() {
        let clock = Clock::system();
        let given = |id: &[u8]| {
            let mut headers = HeaderMap::new();
            headers.insert(REQUEST_ID, HeaderValue::from_bytes(id).unwrap());
            request_id(&headers, &clock).as_bytes() == id
        };
        assert!(given(b"abc-1") && given(&[b'x'; 128]));
        assert!(!given(b"") && !given(b"a b") && !given(b"\xff") && !given(&[b'x'; 129]));
        assert_eq!(request_id(&HeaderMap::new(), &clock).len(), 36);
    }
}
