//! Sends one request to one node.
//!
//! It enforces timeouts and size limits, and verifies that every response really comes from a kvs
//! node. It ignores proxy settings and never follows redirects.

use std::error::Error as StdError;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::header::{CONTENT_TYPE, HeaderName, LOCATION, RETRY_AFTER, WWW_AUTHENTICATE};
use reqwest::{Method, RequestBuilder, Response, Url};
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};
use rustls_platform_verifier::BuilderVerifierExt as _;
use tokio::time::timeout;
use uuid::Uuid;

use crate::api::Health;
use crate::api::code::Code;
use crate::error::{Error, Rejection, Result};
use kvs_core::model::{Key, Prefix};

/// Where a node listens by default.
pub const DEFAULT_URL: &str = "http://127.0.0.1:8080";
/// Large enough for the biggest scan page after base64 encoding.
pub const RESPONSE_BYTES_MAX: usize = 128 << 20;
/// Large enough for an error that includes 64 KiB of the current value.
const REJECTION_BYTES_MAX: usize = 1 << 20;
/// Header values are truncated to this length in messages.
const HEADER_CHARS_MAX: usize = 80;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Shorter than the node's idle timeout, so the node never closes a connection just as we reuse it.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// Every response from a node carries the node's ID in this header.
const KVS_NODE: HeaderName = HeaderName::from_static("kvs-node");
/// A node also serves Consul's API, whose reads carry this header.
const CONSUL_INDEX: HeaderName = HeaderName::from_static("x-consul-index");
/// The header with which a node names a write.
pub const KVS_SEEN: HeaderName = HeaderName::from_static("kvs-seen");

/// Escapes everything but the unreserved characters of RFC 3986 and the separator `/`.
const PATH: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');

/// Returns the percent-encoded path for a key, e.g. `/kv/app/name`.
#[must_use]
pub fn key_path(route: &str, key: &Key) -> String {
    format!("/{route}/{}", utf8_percent_encode(key.as_str(), PATH))
}

/// Returns the percent-encoded path for a prefix, or `/route/` if the prefix is empty.
#[must_use]
pub fn prefix_path(route: &str, prefix: &Prefix) -> String {
    format!("/{route}/{}", utf8_percent_encode(prefix.as_str(), PATH))
}

/// Percent-encodes the value of a query parameter.
#[must_use]
pub fn query_value(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

/// Returns the path in a URL such as `unix:/run/kvs/kvs.sock`.
#[must_use]
pub fn socket_of(url: &str) -> Option<&str> {
    let (scheme, path) = url.split_once(':')?;
    Some(path).filter(|path| scheme.eq_ignore_ascii_case("unix") && !path.is_empty())
}

/// Checks a node's URL, and returns its normal form without a trailing `/`.
///
/// # Errors
/// [`Error::Invalid`], which does not quote the text, because any part of it may be a secret.
pub fn check_url(text: &str) -> Result<String> {
    let fail = |problem: &str| {
        Err(Error::Invalid(format!("a node's address {problem}; use a URL like {DEFAULT_URL}")))
    };
    if let Some(path) = socket_of(text) {
        return Ok(format!("unix:{path}"));
    }
    let Ok(url) = Url::parse(text) else { return fail("is not a URL") };
    if !matches!(url.scheme(), "http" | "https") || !url.has_host() {
        return fail("is not an http://, https:// or unix: URL");
    }
    if url.query().is_some() || url.fragment().is_some() {
        return fail("must not have a query or fragment");
    }
    // A `/` in a password would turn the rest of it into the path, which errors show.
    if url.path().contains('@') {
        return fail("must not have `@` in its path, or `/` in its password");
    }
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

/// Removes the user name and the password from a URL that has been checked.
fn without_credentials(url: &str) -> String {
    match (url.split_once(':'), url.rsplit_once('@')) {
        (Some((scheme, _)), Some((_, rest))) if socket_of(url).is_none() => {
            format!("{scheme}://{rest}")
        }
        _ => url.to_owned(),
    }
}

/// One node, and the connections to it. Cheap to clone.
#[derive(Clone)]
pub struct Endpoint {
    http: reqwest::Client,
    /// What each request's URL begins with. It may have a password for a proxy.
    base: String,
    url: String,
    /// Whether the URL has a path that has yet to pass [`Self::check_path`].
    has_unchecked_path: Arc<AtomicBool>,
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Endpoint").field(&self.url).finish()
    }
}

impl Endpoint {
    /// Creates an endpoint, without connecting yet. For HTTPS, it trusts the CAs in `roots`, or
    /// else the system's.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the URL or a certificate is invalid.
    pub fn new(url: &str, roots: Option<&[CertificateDer<'static>]>) -> Result<Self> {
        Self::with_connect_timeout(CONNECT_TIMEOUT, url, roots)
    }

    pub(crate) fn with_connect_timeout(
        limit: Duration,
        url: &str,
        roots: Option<&[CertificateDer<'static>]>,
    ) -> Result<Self> {
        let url = check_url(url)?;
        // Loading the system's CAs is slow, so skip it for plain HTTP.
        let roots = if url.starts_with("https:") { roots } else { Some([].as_slice()) };
        let tls = tls_config(roots)
            .map_err(|why| Error::Invalid(format!("cannot load the CA certificates ({why})")))?;
        let mut http = reqwest::Client::builder();
        if let Some(path) = socket_of(&url) {
            http = http.unix_socket(path);
        }
        let http = http
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(limit)
            .pool_idle_timeout(IDLE_MAX)
            .tls_backend_preconfigured(tls)
            .build()
            .map_err(|why| Error::Invalid(format!("cannot start the HTTP client: {why}")))?;
        let base = if socket_of(&url).is_some() { "http://localhost" } else { &url };
        let has_unchecked_path = Arc::new(AtomicBool::new(base.split('/').nth(3).is_some()));
        Ok(Self { http, base: base.to_owned(), url: without_credentials(&url), has_unchecked_path })
    }

    /// The node's URL, without credentials or a trailing `/`.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Begins a request. `path` must already be encoded, and may include a query string.
    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.http.request(method, format!("{}{path}", self.base))
    }

    /// Sends a request and waits for the response headers.
    ///
    /// # Errors
    /// Fails if the node is silent for `wait_max`, or if the status is not 2xx.
    pub async fn send(&self, request: RequestBuilder, wait_max: Duration) -> Result<Response> {
        let url = || self.url.clone();
        let Ok(sent) = timeout(wait_max, request.send()).await else {
            return Err(Error::Unreachable {
                url: url(),
                reason: timeout_message(wait_max),
                connected: true,
            });
        };
        let response = sent.map_err(|error| self.unreachable(&error))?;
        let status = response.status();
        if header(&response, KVS_NODE).is_none_or(|id| id.parse::<Uuid>().is_err()) {
            let response = describe(&response);
            return Err(Error::NotANode { url: url(), status: status.as_u16(), response });
        }
        if response.headers().contains_key(CONSUL_INDEX) {
            return Err(self.bad_response("it comes from Consul's API, which is under /v1"));
        }
        if status.is_success() {
            Ok(response)
        } else {
            Err(self.read_rejection(response, wait_max).await)
        }
    }

    pub(crate) fn has_unchecked_path(&self) -> bool {
        self.has_unchecked_path.load(Relaxed)
    }

    /// Checks that the URL's path leads to the root of the API, with a `probe` of `/health/live`.
    /// A proxy may serve the API under any path. But under a node's own `/v1` or `/kv`, a request
    /// would succeed with another meaning.
    pub(crate) async fn check_path(&self, probe: RequestBuilder, wait_max: Duration) -> Result<()> {
        let is_health = async {
            let (response, mut body) = (self.send(probe, wait_max).await?, Vec::new());
            // The stream of a watch would never end.
            if header(&response, CONTENT_TYPE).is_some_and(|it| it.contains("json")) {
                self.read(response, wait_max, &mut body).await?;
            }
            Ok::<_, Error>(self.parse::<Health>(&body).is_ok())
        };
        let url = self.url.clone();
        match is_health.await {
            // The caller's request has not been sent.
            Err(Error::Unreachable { reason, .. }) => {
                Err(Error::Unreachable { url, reason, connected: false })
            }
            Err(error) if error.is_temporary() && error.is_in_doubt() => {
                Err(Error::Unreachable { url, reason: error.to_string(), connected: false })
            }
            Err(error) if error.is_temporary() => Err(error),
            // A proxy need not pass on every route.
            Ok(true) | Err(Error::NotANode { .. }) => {
                self.has_unchecked_path.store(false, Relaxed);
                Ok(())
            }
            Err(error @ Error::Invalid(_)) => Err(error),
            _ => Err(Error::Invalid(format!(
                "{url} is not the root of kvs's API; remove the path from the URL"
            ))),
        }
    }

    /// Reads the next chunk of the body, or `None` at the end.
    ///
    /// # Errors
    /// [`Error::Cut`], also if the node is silent for `wait_max`.
    pub async fn chunk(&self, from: &mut Response, wait_max: Duration) -> Result<Option<Bytes>> {
        let reason = match timeout(wait_max, from.chunk()).await {
            Ok(Ok(chunk)) => return Ok(chunk),
            Ok(Err(error)) => root_cause(&error),
            Err(_) => timeout_message(wait_max),
        };
        Err(Error::Cut { url: self.url.clone(), reason })
    }

    /// Appends the whole body to `body`.
    ///
    /// # Errors
    /// As [`Self::chunk`], or if the body is larger than [`RESPONSE_BYTES_MAX`].
    pub async fn read(
        &self,
        mut from: Response,
        wait_max: Duration,
        body: &mut Vec<u8>,
    ) -> Result<()> {
        while let Some(chunk) = self.chunk(&mut from, wait_max).await? {
            if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
                return Err(self.bad_response("the body is too large"));
            }
            body.extend_from_slice(&chunk);
        }
        Ok(())
    }

    /// Parses a body that this node has sent.
    ///
    /// # Errors
    /// [`Error::BadResponse`].
    pub fn parse<'a, T: serde::Deserialize<'a>>(&self, body: &'a [u8]) -> Result<T> {
        serde_json::from_slice(body)
            .map_err(|why| self.bad_response(&format!("cannot parse the body ({why})")))
    }

    pub(crate) fn bad_response(&self, problem: &str) -> Error {
        Error::BadResponse { url: self.url.clone(), problem: problem.to_owned() }
    }

    fn unreachable(&self, error: &reqwest::Error) -> Error {
        let url = self.url.clone();
        match tls_error(error).filter(|_| error.is_connect()) {
            Some(error) => Error::Tls { url, error: error.clone() },
            None if error.is_builder() => Error::Invalid(root_cause(error)),
            None => Error::Unreachable {
                url,
                reason: root_cause(error),
                connected: !error.is_connect(),
            },
        }
    }

    async fn read_rejection(&self, mut response: Response, wait_max: Duration) -> Error {
        let seconds = header(&response, RETRY_AFTER).and_then(|text| text.parse().ok());
        let mut rejection = Rejection {
            status: response.status().as_u16(),
            code: None,
            retry_after: seconds.map(Duration::from_secs),
            challenge: header(&response, WWW_AUTHENTICATE).map(str::to_owned),
            seen: header(&response, KVS_SEEN).map(str::to_owned),
            body: Vec::new(),
        };
        // Report the error status even if the body is truncated or oversized.
        while rejection.body.len() <= REJECTION_BYTES_MAX
            && let Ok(Some(chunk)) = self.chunk(&mut response, wait_max).await
        {
            rejection.body.extend_from_slice(&chunk);
        }
        rejection.code = rejection.problem().and_then(|problem| Code::parse(&problem.code));
        Error::Rejected(Box::new(rejection))
    }
}

/// One Server-Sent Event of `/watch` (HTML standard, section 9.2).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The position from which a watch can resume.
    pub id: String,
    /// Empty for a heartbeat.
    pub name: String,
    /// JSON, or empty for a heartbeat.
    pub data: String,
}

/// Splits the body of one response into events.
#[derive(Debug, Default)]
pub struct EventParser {
    unfinished: Vec<u8>,
}

impl EventParser {
    /// Returns the events that the next `chunk` completes.
    ///
    /// # Errors
    /// Fails if an event is larger than [`RESPONSE_BYTES_MAX`].
    pub fn push(&mut self, chunk: &[u8]) -> Result<Vec<Event>, &'static str> {
        let mut events = Vec::new();
        for line in chunk.split_inclusive(|byte| *byte == b'\n') {
            self.unfinished.extend_from_slice(line);
            if self.unfinished.ends_with(b"\n\n") {
                events.extend(parse_event(&String::from_utf8_lossy(&self.unfinished)));
                self.unfinished.clear();
            }
        }
        if self.unfinished.len() > RESPONSE_BYTES_MAX {
            return Err("an event is too large");
        }
        Ok(events)
    }
}

fn parse_event(text: &str) -> Option<Event> {
    let field = |name| text.lines().find_map(|line| line.strip_prefix(name)).map(str::to_owned);
    Some(Event {
        id: field("id: ")?,
        name: field("event: ").unwrap_or_default(),
        data: field("data: ").unwrap_or_default(),
    })
}

fn tls_config(roots: Option<&[CertificateDer<'static>]>) -> Result<ClientConfig, rustls::Error> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let Some(roots) = roots else {
        return Ok(builder.with_platform_verifier()?.with_no_client_auth());
    };
    let mut store = RootCertStore::empty();
    roots.iter().try_for_each(|root| store.add(root.clone()))?;
    Ok(builder.with_root_certificates(store).with_no_client_auth())
}

fn tls_error(error: &reqwest::Error) -> Option<&rustls::Error> {
    let mut cause: &(dyn StdError + 'static) = error;
    loop {
        if let Some(found) = cause.downcast_ref() {
            return Some(found);
        }
        // `io::Error::source` skips the wrapped error, so unwrap it explicitly.
        cause = match cause.downcast_ref::<io::Error>() {
            Some(outer) => outer.get_ref()?,
            None => cause.source()?,
        };
    }
}

/// Returns the innermost error message, e.g. `Connection refused (os error 111)`.
fn root_cause(error: &reqwest::Error) -> String {
    let mut cause: &dyn StdError = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    cause.to_string()
}

/// Summarizes a response without quoting its body, e.g. `200 OK with an HTML page`.
fn describe(response: &Response) -> String {
    let status = response.status();
    if status.is_redirection()
        && let Some(to) = header_text(response, LOCATION)
    {
        return format!("{status}, a redirect to {to}");
    }
    let content_type = header_text(response, CONTENT_TYPE);
    match content_type.as_deref().map(|text| text.split(';').next().unwrap_or_default()) {
        Some("text/html") => format!("{status} with an HTML page"),
        Some(other) => format!("{status} with {other}"),
        None => status.to_string(),
    }
}

pub(crate) fn header(response: &Response, name: HeaderName) -> Option<&str> {
    response.headers().get(name)?.to_str().ok()
}

/// Returns a header value, truncated for display.
#[must_use]
pub fn header_text(response: &Response, name: HeaderName) -> Option<String> {
    Some(header(response, name)?.chars().take(HEADER_CHARS_MAX).collect())
}

fn timeout_message(waited: Duration) -> String {
    format!("no response within {:.0} s", waited.as_secs_f64().ceil())
}

/// Picks the events of a mirror's stream that a watch shows. A node begins with a `reset`, and sends
/// `ready` after every commit, but a watch only needs them around a list of values.
#[derive(Debug)]
pub struct MarkerFilter {
    is_new: bool,
    is_ready: bool,
}

impl MarkerFilter {
    /// `is_new` says that the stream begins with the current values.
    #[must_use]
    pub fn new(is_new: bool) -> Self {
        Self { is_new, is_ready: false }
    }

    /// Whether to show the stream's next event.
    pub fn should_yield(&mut self, event: &Event) -> bool {
        let is_shown = match event.name.as_str() {
            "" => false,
            "reset" => {
                self.is_ready = false;
                !self.is_new
            }
            "ready" => !std::mem::replace(&mut self.is_ready, true),
            _ => true,
        };
        self.is_new &= !is_shown;
        is_shown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_the_same_wherever_the_stream_is_split() {
        let stream = "id: e-1\n\nretry: 1000\n\nevent: put\nid: e-2\ndata: \"ü: \"\n\nid: e-3\n";
        for size in 1..=stream.len() {
            let mut parser = EventParser::default();
            let events = stream.as_bytes().chunks(size).flat_map(|it| parser.push(it).unwrap());
            let events: Vec<_> = events.map(|it| [it.id, it.name, it.data]).collect();
            assert_eq!(events, [["e-1", "", ""], ["e-2", "put", "\"ü: \""]]);
        }
    }
}
