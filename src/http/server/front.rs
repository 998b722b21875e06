//! The steps shared by every request.
//!
//! This layer sheds load, checks access, catches panics, adds the common response headers, and
//! records logs and metrics. The cause of an internal error is logged but never sent to the client.
//! A new step must also be added to `short`, or keep the requests that need it off the short way.

use std::any::Any;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use axum::body::Body;
use axum::http::header::{
    CACHE_CONTROL, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, EXPECT, HeaderMap, HeaderName,
    HeaderValue, RETRY_AFTER,
};
use axum::http::request::Parts;
use axum::http::{Method, Request, StatusCode, Version};
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt;
use hyper::body::{Body as _, Incoming};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::activity::{ConnectionState, TrackedAnswer, TrackedBody};
use super::browsers::Wall;
use super::counts::{RequestCounts, template};
use super::pressure::Pressure;
use crate::clock::Clock;
use crate::config::Config;
use crate::http::access::address::ClientAddress;
use crate::http::access::{AccessControl, PublicKeys, Right};
use crate::http::answer::error::{Error, PROBLEM_JSON};
use crate::http::answer::uuid_header;
use crate::http::request::path;
use crate::http::resources;
use crate::http::state::{App, State};

const KVS_NODE: HeaderName = HeaderName::from_static("kvs-node");
const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
const REQUEST_ID_BYTES_MAX: usize = 128;
/// `no-transform` stops proxies from compressing responses, which weakens tags and breaks
/// `If-Match`.
pub(super) const NO_CACHE: HeaderValue = HeaderValue::from_static("no-cache, no-transform");
const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
const CLOSE: HeaderValue = HeaderValue::from_static("close");

/// The request handler shared by all connections.
pub(crate) struct Front {
    pub(crate) app: Arc<App>,
    pub(super) node: HeaderValue,
    pub(super) counts: RequestCounts,
    pub(super) wall: Wall,
    pub(super) pressure: Pressure,
    /// The `Keep-Alive` header that advertises the idle timeout.
    pub(super) keep_alive: HeaderValue,
}

impl Front {
    /// `loopback` is whether the listener is bound to a loopback address.
    pub(crate) fn new(state: State, loopback: bool, stop: CancellationToken) -> Self {
        let node = uuid_header(state.me.id.uuid());
        let counts = RequestCounts::new(&state.metrics);
        let wall = Wall::new(&state.config, loopback);
        let seconds = state.config.limits.idle_timeout.as_secs();
        let keep_alive = HeaderValue::from_str(&format!("timeout={seconds}"))
            .unwrap_or(HeaderValue::from_static("timeout=1"));
        let app = Arc::new(App::new(state, stop));
        resources::describe();
        let pressure = Pressure::default();
        Self { app, node, counts, wall, pressure, keep_alive }
    }

    pub(super) fn logs_requests() -> bool {
        tracing::enabled!(tracing::Level::DEBUG)
    }

    pub(crate) async fn answer(
        &self,
        mut request: Request<Incoming>,
        conn: &Arc<ConnectionState>,
    ) -> Response<TrackedAnswer> {
        let began = self.app.state.clock.instant();
        conn.begin();
        let id = request_id(request.headers(), &self.app.state.clock);
        let route = resources::find(request.uri().path());
        let method = request.method().clone();
        let debug = Self::logs_requests();
        let path = if debug { request.uri().path().to_owned() } else { String::new() };
        let proxies = &self.app.state.config.http.trusted_proxies;
        let client = ClientAddress::new(conn.peer, request.headers(), proxies);
        request.extensions_mut().insert(client);
        let audit = self.app.audit_denial(&request);
        let cors = self.wall.cors_headers(request.headers());
        let expects_continue = request.headers().contains_key(EXPECT);
        let (version, keeps_alive) =
            (request.version(), keeps_alive(request.version(), request.headers()));
        let mut response = self.dispatch(request, conn).await;
        let status = response.status();
        if status.is_server_error() {
            log_failure(&response, &id, &method, route);
        }
        if let Some(audit) = audit {
            audit(&response);
        }
        let took = self.app.state.clock.instant() - began;
        tracing::debug!(?id, %method, path, status = status.as_u16(), ?took, "request");
        self.counts.count(&method, route, status, took.as_secs_f64());
        self.add_common_headers(response.headers_mut(), id);
        response.headers_mut().extend(cors);
        // HTTP/1.0 ends a body of unknown length by closing the connection.
        let ends = version < Version::HTTP_11 && response.body().size_hint().exact().is_none();
        let keeps_alive = keeps_alive && !ends && conn.is_reusable(expects_continue).await;
        self.set_keep_alive(response.headers_mut(), keeps_alive && !conn.is_surplus());
        // Match the client's version, or hyper would advertise keep-alive to HTTP/1.0 clients.
        *response.version_mut() = version;
        response.map(|body| conn.send(body))
    }

    async fn dispatch(&self, request: Request<Incoming>, conn: &Arc<ConnectionState>) -> Response {
        let request = request.map(|body| {
            if body.is_end_stream() {
                return Body::empty();
            }
            Body::new(TrackedBody::new(body, Arc::clone(conn)))
        });
        let (mut parts, body) = request.into_parts();
        let admitted = self.admit(parts.uri.path(), conn).await;
        if let Err(error) = admitted.and_then(|()| self.wall.check(&parts)) {
            return error.into_response();
        }
        if let Some(answer) = self.wall.preflight(&parts) {
            return answer;
        }
        let (right, base) = resources::right(&parts).unwrap_or((Right::Open, ""));
        // Check this before the token, so that shedding load stays cheap.
        if right.writes()
            && let Err(error) = self.app.check_taking_writes()
        {
            return error.into_response();
        }
        match self.app.access.admit(right, base, &parts) {
            Ok(grant) => parts.extensions.insert(grant),
            Err(error) => return error.into_response(),
        };
        let request = Request::from_parts(parts, body);
        let answer = AssertUnwindSafe(resources::answer(&self.app, request)).catch_unwind().await;
        answer.unwrap_or_else(|panic| Error::internal(panic_text(&*panic)).into_response())
    }

    /// Sheds load and fails readiness checks during shutdown. Health checks are never shed.
    async fn admit(&self, path: &str, conn: &ConnectionState) -> Result<(), Error> {
        let is_health = path::is_health(path);
        if self.app.stop.is_cancelled() && is_health && path != "/health/live" {
            return Err(Error::SHUTTING_DOWN);
        }
        if conn.is_surplus() && !is_health {
            return Err(Error::TOO_MANY_CONNECTIONS);
        }
        // Operators need the metrics to diagnose an overload.
        let is_exempt = is_health || path == "/metrics";
        if self.pressure.is_overloaded(&self.app.state.clock).await && !is_exempt {
            return Err(Error::TooManyRequests);
        }
        Ok(())
    }

    fn set_keep_alive(&self, headers: &mut HeaderMap, keeps_alive: bool) {
        if keeps_alive && !self.app.stop.is_cancelled() {
            headers.insert(CONNECTION, HeaderValue::from_static("keep-alive"));
            headers.insert(KEEP_ALIVE, self.keep_alive.clone());
        } else {
            headers.insert(CONNECTION, CLOSE);
        }
    }

    fn add_common_headers(&self, headers: &mut HeaderMap, id: HeaderValue) {
        headers.insert(KVS_NODE, self.node.clone());
        headers.insert(REQUEST_ID, id);
        headers.insert(CACHE_CONTROL, NO_CACHE);
    }

    /// Serializes an error response for a request that could not be parsed.
    pub(crate) fn raw_refusal(&self, error: &Error) -> Vec<u8> {
        let (status, body) = error.problem();
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(PROBLEM_JSON));
        headers.insert(CONTENT_LENGTH, HeaderValue::from(body.len()));
        headers.insert(CONNECTION, CLOSE);
        if let Some(seconds) = error.retry_after() {
            headers.insert(RETRY_AFTER, HeaderValue::from(seconds));
        }
        self.add_common_headers(&mut headers, uuid_header(self.app.state.clock.uuid()));
        let mut bytes = format!("HTTP/1.1 {status}\r\n").into_bytes();
        for (name, value) in &headers {
            bytes.extend_from_slice(name.as_str().as_bytes());
            bytes.extend_from_slice(b": ");
            bytes.extend_from_slice(value.as_bytes());
            bytes.extend_from_slice(b"\r\n");
        }
        bytes.extend_from_slice(b"\r\n");
        bytes.extend_from_slice(&body);
        bytes
    }
}

/// Whether the client wants a persistent connection.
fn keeps_alive(version: Version, headers: &HeaderMap) -> bool {
    let has = |wanted: &str| {
        let options = headers.get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok());
        let mut options = options.flat_map(|value| value.split(','));
        options.any(|option| option.trim().eq_ignore_ascii_case(wanted))
    };
    !has("close") && (version >= Version::HTTP_11 || has("keep-alive"))
}

/// Reuses the client's request id so that logs can be correlated. Generates one if it is missing,
/// too long or unprintable.
fn request_id(headers: &HeaderMap, clock: &Clock) -> HeaderValue {
    let sane = |id: &&HeaderValue| {
        let id = id.as_bytes();
        (1..=REQUEST_ID_BYTES_MAX).contains(&id.len()) && id.iter().all(u8::is_ascii_graphic)
    };
    headers.get(REQUEST_ID).filter(sane).cloned().unwrap_or_else(|| uuid_header(clock.uuid()))
}

pub(super) fn log_failure(
    response: &Response,
    id: &HeaderValue,
    method: &Method,
    route: Option<usize>,
) {
    let cause = Error::behind(response).and_then(Error::internal_cause).unwrap_or_default();
    let (route, status) = (template(route), response.status().as_u16());
    if response.status() == StatusCode::INTERNAL_SERVER_ERROR {
        tracing::error!(?id, %method, route, status, cause, "request failed");
    } else {
        // The response already explains the reason.
        tracing::debug!(?id, %method, route, status, "request refused");
    }
}

fn panic_text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    let text = text.or_else(|| panic.downcast_ref::<String>().cloned());
    format!("a handler panicked: {}", text.unwrap_or_default())
}

/// Runs the server's browser and token checks without a connection, for fuzzing.
pub struct HeadCheck {
    wall: Wall,
    access: AccessControl,
}

impl HeadCheck {
    /// Simulates a node that listens on loopback and trusts `keys`.
    #[must_use]
    pub fn new(config: &Config, keys: PublicKeys, clock: &Clock) -> Self {
        let keys = watch::channel(Arc::new(keys)).1;
        let system = watch::Sender::default().subscribe();
        let access = AccessControl::new(Some(keys), system, config, clock);
        Self { wall: Wall::new(config, true), access }
    }

    /// Returns the error code for a request, or `None` if it is admitted.
    #[must_use]
    pub fn refusal(&self, head: &Parts) -> Option<&'static str> {
        let admit = |()| match resources::right(head) {
            Some((right, base)) => self.access.admit(right, base, head).map(drop),
            None => Ok(()),
        };
        self.wall.check(head).and_then(admit).err().map(|error| error.code().info().name)
    }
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

    #[test]
    fn keep_alive_follows_the_connection_header() {
        let asks = |version, values: &[&'static str]| {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append(CONNECTION, HeaderValue::from_static(value));
            }
            keeps_alive(version, &headers)
        };
        assert!(asks(Version::HTTP_11, &[]) && asks(Version::HTTP_11, &["keep-alive, te"]));
        assert!(!asks(Version::HTTP_11, &["te, Close"]));
        assert!(!asks(Version::HTTP_11, &["keep-alive", "close"]));
        assert!(asks(Version::HTTP_10, &["Keep-Alive"]) && !asks(Version::HTTP_10, &[]));
    }
}
