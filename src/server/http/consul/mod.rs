//! `/v1/`: the part of Consul's HTTP API that covers keys, transactions and sessions.
//!
//! These handlers translate to `ops::consul`, which has the rules. They follow Consul's habits
//! rather than ours: unknown parameters and fields are ignored, and errors are plain text with the
//! wording that clients match.

mod kv;
mod request;
mod session;
mod txn;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::header::{RETRY_AFTER, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, put};
use serde::Serialize;
use serde_json::json;

use request::{ConsulRequest, DATACENTER};
pub(super) use request::{parameter, token};

use super::extract::Anyone;
use super::respond::{self, JSON, ProblemResponse};
use super::route_subtree;
use crate::ops::{Error, Ops};
use kvs_client::api::code::Code;
use kvs_core::model::shown;

pub(super) const BASE: &str = "/v1";
/// The version of Consul that the tests compare with. Clients choose their requests by it.
const CONSUL_VERSION: &str = "1.7.3";
/// The most milliseconds that fit into the duration of a Go client.
const LAST_CONTACT_MAX: u64 = i64::MAX.unsigned_abs() / 1_000_000;
const TEXT: &str = "text/plain; charset=utf-8";

pub(super) fn is_consul_path(uri: &Uri) -> bool {
    uri.path().strip_prefix(BASE).is_some_and(|rest| rest.starts_with('/'))
}

pub(super) fn router() -> Router<Arc<Ops>> {
    Router::new()
        .merge(route_subtree("/kv", get(kv::get).put(kv::put).delete(kv::delete)))
        .route("/txn", put(txn::txn))
        .route("/session/create", put(session::create))
        .merge(route_subtree("/session/renew", put(session::renew)))
        .merge(route_subtree("/session/destroy", put(session::destroy)))
        .merge(route_subtree("/session/info", get(session::info)))
        .merge(route_subtree("/session/node", get(session::list_for_node)))
        .route("/session/list", get(session::list))
        .route("/status/leader", get(leader))
        .route("/status/peers", get(peers))
        .route("/agent/self", get(agent))
        .route("/{*rest}", any(not_implemented))
        .method_not_allowed_fallback(method_not_allowed)
}

/// There is no leader, but clients ask for one to see whether the server works.
async fn leader(State(ops): State<Arc<Ops>>, open: Result<Anyone, Error>) -> ConsulResult {
    open?;
    json_response(&ops.member().http)
}

async fn peers(State(ops): State<Arc<Ops>>, open: Result<Anyone, Error>) -> ConsulResult {
    open?;
    json_response(&[ops.member().http])
}

async fn agent(State(ops): State<Arc<Ops>>, _: ConsulRequest) -> ConsulResult {
    let me = ops.member();
    json_response(&json!({
        "Config": {
            "Datacenter": DATACENTER,
            "NodeName": me.name,
            "NodeID": me.id.uuid(),
            "Version": CONSUL_VERSION,
        },
        "Member": { "Name": me.name, "Addr": me.http.ip(), "Port": me.http.port() },
    }))
}

async fn not_implemented(open: Result<Anyone, Error>) -> ConsulResult {
    open?;
    let text = "kvs implements only /v1/kv, /v1/txn, /v1/session, /v1/status and /v1/agent/self; \
                it has no catalogue, health checks or ACL routes";
    Err(ConsulError::new(StatusCode::NOT_IMPLEMENTED, text))
}

async fn method_not_allowed(open: Result<Anyone, Error>, method: Method) -> ConsulResult {
    open?;
    let text = format!("method {} not allowed", shown(method.as_str()));
    Err(ConsulError::new(StatusCode::METHOD_NOT_ALLOWED, text))
}

type ConsulResult = Result<Response, ConsulError>;

fn json_response(body: &impl Serialize) -> ConsulResult {
    let mut text = Vec::new();
    respond::write_json(body, &mut text)?;
    Ok(respond::ok(JSON, text))
}

/// Adds the headers that every read has, even if it has found nothing.
fn with_index(mut response: Response, index: u64, staleness: Option<Duration>) -> Response {
    let millis = |it: Duration| u64::try_from(it.as_millis()).unwrap_or(u64::MAX);
    let last_contact = staleness.map_or(0, |it| millis(it).clamp(1, LAST_CONTACT_MAX));
    let knows_leader = if staleness.is_none() { "true" } else { "false" };
    let mut add = |name, value| response.headers_mut().insert(HeaderName::from_static(name), value);
    add("x-consul-index", index.into());
    add("x-consul-knownleader", HeaderValue::from_static(knows_leader));
    add("x-consul-lastcontact", last_contact.into());
    response
}

/// An error as Consul reports it.
pub(super) struct ConsulError {
    status: StatusCode,
    text: String,
    cause: Option<Box<Error>>,
}

impl ConsulError {
    fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self { status, text: text.into(), cause: None }
    }

    /// Consul reports several mistakes of the client with status 500, and clients rely on that.
    fn with_500(text: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    }
}

impl From<Error> for ConsulError {
    fn from(error: Error) -> Self {
        let info = error.code.info();
        let (status, lead) = match error.code {
            Code::Unauthenticated => (403, "ACL not found"),
            Code::Forbidden | Code::OutOfScope => (403, "Permission denied"),
            Code::NoQuorum => (500, "No cluster leader"),
            Code::OutcomeUnknown => (500, info.title),
            // OpenTofu splits its state when it reads "too large".
            Code::ValueTooLarge | Code::BodyTooLarge => (413, info.title),
            Code::KeyTooLong => (400, ""),
            // Consul's clients retry after a 500, but give up their locks after a 503.
            _ if info.status == 503 => (500, ""),
            _ => (info.status, ""),
        };
        let detail = match error.code {
            // The native advice names a header that this API does not have.
            Code::OutcomeUnknown => {
                "the write may have taken effect, or may still do so; retry it only with `?cas`"
            }
            _ => &error.detail,
        };
        Self {
            status: StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
            text: if lead.is_empty() { detail.to_owned() } else { format!("{lead}: {detail}") },
            cause: Some(Box::new(error)),
        }
    }
}

impl IntoResponse for ConsulError {
    fn into_response(self) -> Response {
        let mut response = respond::ok(TEXT, self.text);
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        if let Some(error) = self.cause {
            headers.extend(error.retry_after().map(|seconds| (RETRY_AFTER, seconds.into())));
            ProblemResponse::attach_error(&mut response, *error);
        }
        response
    }
}
