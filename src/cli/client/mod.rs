//! The HTTP client that commands use to talk to a node.
//!
//! It enforces timeouts and size limits, and verifies that every response really comes from a kvs
//! node. It ignores proxy settings and never follows redirects.

pub mod failover;
pub mod retry;
mod trust;

use std::error::Error as _;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use clap::builder::{OsStringValueParser, TypedValueParser as _};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::header::{
    AUTHORIZATION, CONTENT_TYPE, HeaderName, HeaderValue, LOCATION, RETRY_AFTER, TRANSFER_ENCODING,
    WWW_AUTHENTICATE,
};
use reqwest::{Method, Request, RequestBuilder, Response, Url};
use uuid::Uuid;

use self::failover::{Failover, is_in_doubt};
use super::error::{CliError, Rejection, Result};
use super::output::{self, Output};

use crate::api::{Envelope, Problem};
use crate::clock::Clock;
use crate::model::{ContentType, Key, Prefix};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Shorter than the node's idle timeout, so the node never closes a connection just as we reuse it.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// How long to wait for the response headers, and for each chunk of the body.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for slow operations such as backups and syncs.
pub const LONG_TIMEOUT: Duration = Duration::from_secs(3600);
/// Large enough for the biggest scan page after base64 encoding.
const RESPONSE_BYTES_MAX: usize = 128 << 20;
/// Large enough for an error that includes 64 KiB of the current value.
const REJECTION_BYTES_MAX: usize = 1 << 20;
/// How much of an error body to quote if it is not a problem document.
const RAW_BODY_CHARS_MAX: usize = 200;
/// Header values are truncated to this length in messages.
const HEADER_CHARS_MAX: usize = 80;
/// How much of the current value to show when a condition fails.
const CURRENT_CHARS_MAX: usize = 60;

/// Every response from a node carries the node's ID in this header.
const KVS_NODE: HeaderName = HeaderName::from_static("kvs-node");
/// How long a node may take to show that it is alive, if there is another one to try.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// Requests are built for this address, and sent to whichever node is in use by then.
const ANY_NODE: &str = "http://node";

/// Escapes everything but the unreserved characters of RFC 3986 and the separator `/`.
const PATH: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');

/// Returns the percent-encoded path for a key, e.g. `/kv/app/name`.
pub fn key_path(route: &str, key: &Key) -> String {
    format!("/{route}/{}", utf8_percent_encode(key.as_str(), PATH))
}

/// Returns the percent-encoded path for a prefix, or `/route/` if the prefix is empty.
pub fn prefix_path(route: &str, prefix: &Prefix) -> String {
    format!("/{route}/{}", utf8_percent_encode(prefix.as_str(), PATH))
}

pub fn query_value(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

/// Sends requests to one node, and moves on to the next if that one fails.
#[derive(Clone, Debug)]
pub struct Client {
    http: reqwest::Client,
    urls: Vec<String>,
    /// The index of the node in use.
    current: Arc<AtomicUsize>,
    /// Whether that node has responded.
    has_responded: Arc<AtomicBool>,
    /// The `--ca` file, for error messages.
    ca: Option<PathBuf>,
}

impl Client {
    /// Validates the options and creates a client. Does not connect yet.
    pub fn open(connection: &Connection) -> Result<Self> {
        let listed = connection.url.split(',').map(str::trim).filter(|url| !url.is_empty());
        let mut urls = listed.map(check_url).collect::<Result<Vec<_>>>()?;
        if urls.is_empty() {
            urls.push(DEFAULT_URL.to_owned());
        }
        let token = connection.authorization()?;
        // treat an empty `KVS_CA` as unset
        let ca = connection.ca.clone().filter(|ca| !ca.as_os_str().is_empty());
        let http = reqwest::Client::builder()
            .default_headers(token.into_iter().collect())
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .pool_idle_timeout(IDLE_MAX)
            .tls_backend_preconfigured(trust::client(&urls, ca.as_deref())?)
            .build()
            .map_err(|e| CliError::Usage(format!("cannot start the HTTP client: {e}")))?;
        Ok(Self { http, urls, current: Arc::default(), has_responded: Arc::default(), ca })
    }

    /// The URL of the node in use, without a trailing `/`.
    pub fn url(&self) -> &str {
        self.urls.get(self.current.load(Relaxed)).map_or("", String::as_str)
    }

    /// The number of nodes that it may use.
    pub fn nodes(&self) -> usize {
        self.urls.len()
    }

    /// Builds a request. `path` must already be encoded and may include a query string.
    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.http.request(method, format!("{ANY_NODE}{path}"))
    }

    /// Sends a request and waits for the response headers. Any status other than 2xx is an error.
    pub async fn send(&self, request: RequestBuilder) -> Result<Response> {
        self.send_within(request, RESPONSE_TIMEOUT).await
    }

    /// Like [`Self::send`], but with a custom timeout for each node.
    pub async fn send_within(
        &self,
        request: RequestBuilder,
        wait_max: Duration,
    ) -> Result<Response> {
        let mut request = request.build().map_err(|error| self.unreachable(&error))?;
        let path = request.url().as_str().strip_prefix(ANY_NODE).unwrap_or_default().to_owned();
        let (failover, uuid) = Failover::prepare(&mut request, &path, Clock::system().uuid());
        let mut doubt = None;
        let mut nodes_left = self.urls.len();
        loop {
            let node = self.current.load(Relaxed);
            let again = request.try_clone();
            let send = async {
                if failover != Failover::Never && nodes_left > 1 {
                    self.probe(wait_max.min(PROBE_TIMEOUT)).await?;
                }
                self.send_once(request, &path, wait_max).await
            };
            let error = match send.await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            nodes_left -= 1;
            let moves_on = failover.allows(&error);
            // A strong write in doubt is not sent again, but the next request avoids the node.
            if moves_on || (uuid.is_some() && is_in_doubt(&error)) {
                // Another request may have moved on already.
                let next = (node + 1) % self.urls.len();
                let _ = self.current.compare_exchange(node, next, Relaxed, Relaxed);
                self.has_responded.store(false, Relaxed);
            }
            // Only a decision of the voters says what became of an earlier attempt.
            let is_decided = matches!(error.status(), Some(404 | 409 | 412));
            let error = doubt.take().filter(|_| !is_decided).unwrap_or(error);
            match (again.filter(|_| moves_on && nodes_left > 0), &uuid) {
                (Some(again), _) => request = again,
                (None, Some(uuid)) if is_in_doubt(&error) && !error.is_uuid_forgotten() => {
                    return Err(error.context(|cause| {
                        let cause = cause.to_string();
                        let cause = cause.split(';').next().unwrap_or_default();
                        format!("{cause}; to settle it, repeat the write with the uuid {uuid}")
                    }));
                }
                (None, _) => return Err(error),
            }
            doubt = Some(error).filter(is_in_doubt);
        }
    }

    /// Checks once that the node in use responds. A frozen node still accepts connections, and a
    /// write that it has been sent could not go to another.
    async fn probe(&self, wait_max: Duration) -> Result {
        if self.has_responded.load(Relaxed) {
            return Ok(());
        }
        let request = self.http.get(format!("{}/health/live", self.url())).send();
        let reason = match tokio::time::timeout(wait_max, request).await {
            Ok(Ok(_)) => {
                self.has_responded.store(true, Relaxed);
                return Ok(());
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => silence(wait_max),
        };
        Err(CliError::Unreachable { url: self.url().to_owned(), reason, connected: false })
    }

    async fn send_once(
        &self,
        mut request: Request,
        path: &str,
        wait_max: Duration,
    ) -> Result<Response> {
        *request.url_mut() =
            Url::parse(&format!("{}{path}", self.url())).map_err(CliError::usage)?;
        let sent = tokio::time::timeout(wait_max, self.http.execute(request)).await;
        let response = match sent {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => return Err(self.unreachable(&error)),
            Err(_) => {
                let reason = silence(wait_max);
                let url = self.url().to_owned();
                return Err(CliError::Unreachable { url, reason, connected: true });
            }
        };
        self.check_node(&response)?;
        if response.status().is_success() {
            Ok(response)
        } else {
            Err(self.rejection(response).await)
        }
    }

    /// Sends a request and returns the whole response body.
    pub async fn fetch(&self, request: RequestBuilder, timeout: Duration) -> Result<Vec<u8>> {
        self.body(self.send_within(request, timeout).await?).await
    }

    pub async fn get(&self, path: &str) -> Result<Vec<u8>> {
        self.fetch(self.request(Method::GET, path), RESPONSE_TIMEOUT).await
    }

    fn check_node(&self, response: &Response) -> Result {
        let named = response.headers().get(KVS_NODE).and_then(|value| value.to_str().ok());
        if named.is_some_and(|id| id.parse::<Uuid>().is_ok()) {
            return Ok(());
        }
        Err(CliError::NotANode {
            url: self.url().to_owned(),
            status: response.status().as_u16(),
            response: describe(response),
        })
    }

    /// Reads the next chunk of the body, or `None` at the end. `so_far` describes the progress for
    /// the error message.
    pub async fn chunk(
        &self,
        response: &mut Response,
        so_far: impl FnOnce() -> String,
    ) -> Result<Option<bytes::Bytes>> {
        let reason = match tokio::time::timeout(RESPONSE_TIMEOUT, response.chunk()).await {
            Ok(Ok(chunk)) => return Ok(chunk),
            Ok(Err(error)) => root_cause(&error),
            Err(_) => silence(RESPONSE_TIMEOUT),
        };
        Err(CliError::Cut { url: self.url().to_owned(), so_far: so_far(), reason })
    }

    pub async fn body(&self, mut response: Response) -> Result<Vec<u8>> {
        let mut body = Vec::new();
        while let Some(chunk) =
            self.chunk(&mut response, || output::size(body.len() as u64)).await?
        {
            if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
                return Err(self.bad_response("the body is too large"));
            }
            body.extend_from_slice(&chunk);
        }
        Ok(body)
    }

    pub fn parse<'a, T: serde::Deserialize<'a>>(&self, body: &'a [u8]) -> Result<T> {
        serde_json::from_slice(body)
            .map_err(|e| self.bad_response(&format!("cannot parse the body ({e})")))
    }

    /// Like [`Self::body`], but for raw values, where truncation would otherwise go unnoticed.
    pub async fn value(&self, response: Response) -> Result<Vec<u8>> {
        self.check_end(&response)?;
        self.body(response).await
    }

    /// Streams a value to the output. On a terminal, it buffers the value and only prints it if it
    /// is text.
    pub async fn copy(&self, mut response: Response, out: &mut Output<'_>) -> Result {
        self.check_end(&response)?;
        if out.is_terminal() {
            let content_type = header_text(&response, CONTENT_TYPE);
            let value = self.body(response).await?;
            return out.text_value(&value, &content_type.unwrap_or_default());
        }
        let mut copied = 0;
        while let Some(chunk) = self.chunk(&mut response, || output::size(copied)).await? {
            copied += chunk.len() as u64;
            out.raw(&chunk)?;
        }
        Ok(())
    }

    /// Rejects a body that has neither a length nor chunked encoding, because a dropped connection
    /// would look like its end.
    fn check_end(&self, response: &Response) -> Result {
        let announced = response.content_length().is_some()
            || response.headers().contains_key(TRANSFER_ENCODING);
        if announced {
            return Ok(());
        }
        Err(self.bad_response(
            "the value has no length, so it may be truncated (is there an HTTP/1.0 proxy in \
             between?)",
        ))
    }

    pub fn bad_response(&self, problem: &str) -> CliError {
        CliError::BadResponse { url: self.url().to_owned(), problem: problem.to_owned() }
    }

    fn unreachable(&self, error: &reqwest::Error) -> CliError {
        if let Some(problem) = trust::explain(error, self.ca.as_deref()) {
            return CliError::Tls { url: self.url().to_owned(), problem };
        }
        CliError::Unreachable {
            url: self.url().to_owned(),
            reason: root_cause(error),
            connected: !error.is_connect() && !error.is_builder(),
        }
    }

    async fn rejection(&self, mut response: Response) -> CliError {
        let status = response.status().as_u16();
        let retry_after = retry_after(&response);
        let challenge = response.headers().get(WWW_AUTHENTICATE).cloned();
        let mut body = Vec::new();
        // report the error status even if the body is truncated or oversized
        while let Ok(Some(chunk)) = self.chunk(&mut response, String::new).await {
            body.extend_from_slice(&chunk);
            if body.len() > REJECTION_BYTES_MAX {
                break;
            }
        }
        let challenge = challenge.as_ref().and_then(|value| value.to_str().ok());
        CliError::Rejected(Box::new(read_rejection(status, retry_after, challenge, body)))
    }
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

pub fn content_type(response: &Response) -> Option<ContentType> {
    ContentType::parse(response.headers().get(CONTENT_TYPE)?.to_str().ok()?).ok()
}

/// Returns a header value, truncated for display.
pub fn header_text(response: &Response, name: HeaderName) -> Option<String> {
    let text = response.headers().get(name)?.to_str().ok()?;
    Some(text.chars().take(HEADER_CHARS_MAX).collect())
}

/// Explains a `WWW-Authenticate` challenge. A HEAD response has no body to take the reason from.
fn token_problem(challenge: &str) -> String {
    match challenge.split_once("scope=\"").and_then(|(_, rest)| rest.split_once('"')) {
        Some((scope, _)) => format!("the token lacks the scope `{scope}`"),
        None => "a valid token is required; set KVS_TOKEN or pass --token".to_owned(),
    }
}

fn silence(waited: Duration) -> String {
    format!("no response within {:.0} s", waited.as_secs_f64().ceil())
}

fn retry_after(response: &Response) -> Option<Duration> {
    let seconds = response.headers().get(RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    Some(Duration::from_secs(seconds))
}

/// Parses an error response. `challenge` is its `WWW-Authenticate` header.
fn read_rejection(
    status: u16,
    retry_after: Option<Duration>,
    challenge: Option<&str>,
    body: Vec<u8>,
) -> Rejection {
    let problem: Option<Problem<'_>> = serde_json::from_slice(&body).ok();
    let mut message = match (&problem, challenge) {
        (Some(problem), _) => describe_problem(problem),
        (None, Some(challenge)) => format!("HTTP status {status}: {}", token_problem(challenge)),
        (None, None) if retry_after.is_some() && body.is_empty() => {
            format!("HTTP status {status}: the node is busy or not ready")
        }
        (None, None) => {
            let text = String::from_utf8_lossy(&body);
            let start: String = text.trim().chars().take(RAW_BODY_CHARS_MAX).collect();
            // quoting HTML or unknown JSON would not help the user
            let no_reason = start.is_empty() || start.starts_with(['<', '{']);
            let reason = if no_reason { "no reason given; is this a kvs node?" } else { &start };
            format!("HTTP status {status}: {reason}")
        }
    };
    if let Some(wait) = retry_after {
        message = format!("{message}; try again in {} s", wait.as_secs());
    }
    Rejection {
        status,
        code: problem.map(|problem| problem.code.into()),
        message,
        retry_after,
        body,
    }
}

fn describe_problem(Problem { code, detail, current, swapped, .. }: &Problem<'_>) -> String {
    let Some(current) = current else {
        return if code == "key_not_found" {
            detail.to_string()
        } else {
            format!("{code}: {detail}")
        };
    };
    // the rest of the detail refers to the JSON response
    let summary = detail.split(';').next().unwrap_or_default();
    let summary = if swapped.is_some() { "not swapped" } else { summary };
    let Some(current @ Envelope { uuid, timestamp, .. }) = current else {
        return format!("{summary}: the key does not exist");
    };
    let is_text = current.bytes().is_some_and(|bytes| str::from_utf8(bytes).is_ok());
    let quote = if is_text && current.data.is_none() { "\"" } else { "" };
    let value = current.preview(CURRENT_CHARS_MAX);
    format!("{summary}: the value is {quote}{value}{quote} (uuid={uuid} timestamp={timestamp})")
}

/// Returns the innermost error message, e.g. `Connection refused (os error 111)`.
fn root_cause(error: &reqwest::Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        text = cause.to_string();
        next = cause.source();
    }
    text
}

/// Checks a node's URL and removes a trailing `/`.
fn check_url(text: &str) -> Result<String> {
    let fail = |problem: &str| {
        let message =
            format!("--url (or KVS_URL) `{text}` {problem}; use a URL like {DEFAULT_URL}");
        Err(CliError::Usage(message))
    };
    let Ok(url) = Url::parse(text) else { return fail("is not a URL") };
    if !matches!(url.scheme(), "http" | "https") || !url.has_host() {
        return fail("is not an http:// or https:// URL");
    }
    if url.query().is_some() || url.fragment().is_some() {
        return fail("must not have a query or fragment");
    }
    Ok(text.trim_end_matches('/').to_owned())
}

pub const DEFAULT_URL: &str = "http://127.0.0.1:8080";

/// Global options for connecting and authenticating to a node.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Client options")]
pub struct Connection {
    /// URL of the node, or several separated by commas. Reads and requests for strong keys move on
    /// to the next if one fails, and other writes if one cannot be reached
    #[arg(long, global = true, env = "KVS_URL", value_name = "URL", default_value = DEFAULT_URL)]
    pub url: String,
    /// CA certificates (PEM) for verifying an https:// node, usually the cluster's `ca.pem`.
    /// Defaults to the system trust store
    // treat an empty `KVS_CA` as unset
    #[arg(
        long,
        global = true,
        env = "KVS_CA",
        value_name = "FILE",
        value_parser = OsStringValueParser::new().map(PathBuf::from)
    )]
    pub ca: Option<PathBuf>,
    /// Access token. Other users can see this in the process list, so prefer `KVS_TOKEN` or
    /// --token-file
    #[arg(long, global = true, value_name = "TOKEN")]
    pub token: Option<String>,
    /// Read the access token from a file. Can also be set with `KVS_TOKEN_FILE`
    #[arg(long, global = true, value_name = "FILE", conflicts_with = "token")]
    pub token_file: Option<PathBuf>,
}

impl Connection {
    /// Builds the `Authorization` header. Options take precedence over environment variables.
    fn authorization(&self) -> Result<Option<(HeaderName, HeaderValue)>> {
        let token = match (&self.token, &self.token_file) {
            (None, None) => match (variable("KVS_TOKEN"), variable("KVS_TOKEN_FILE")) {
                (Some(token), _) => token.to_string_lossy().into_owned(),
                (None, Some(path)) => read_token_file(Path::new(&path))?,
                (None, None) => return Ok(None),
            },
            (Some(token), _) => token.clone(),
            (None, Some(path)) => read_token_file(path)?,
        };
        if token.trim().is_empty() {
            return Err(CliError::usage("the token is empty; create one with `kvs token new`"));
        }
        let bad = |_| CliError::usage("the token contains invalid characters");
        let mut value = HeaderValue::from_str(&format!("Bearer {}", token.trim())).map_err(bad)?;
        value.set_sensitive(true);
        Ok(Some((AUTHORIZATION, value)))
    }
}

/// Reads an environment variable, treating an empty one as unset.
fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

fn read_token_file(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).map_err(CliError::file("read", path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::output::Format;
    use crate::cli::tests::canned::{
        Canned, NODE, UUID, conflict, open, problem, response, run, stranger, version,
    };

    fn key(text: &str) -> String {
        key_path("kv", &Key::parse(text).unwrap())
    }

    #[test]
    fn keys_are_encoded_segment_by_segment() {
        for (text, path) in [
            ("app/name", "/kv/app/name"),
            ("a b/c", "/kv/a%20b/c"),
            ("ü/日本", "/kv/%C3%BC/%E6%97%A5%E6%9C%AC"),
            ("100%", "/kv/100%25"),
            ("%2F", "/kv/%252F"),
            ("a?b#c+d", "/kv/a%3Fb%23c%2Bd"),
            ("a&b=c;d", "/kv/a%26b%3Dc%3Bd"),
            ("a\\b\t\n", "/kv/a%5Cb%09%0A"),
            (".../-._~", "/kv/.../-._~"),
            ("%2e%2e", "/kv/%252e%252e"),
        ] {
            assert_eq!(key(text), path, "{text}");
        }
        assert_eq!(prefix_path("scan", &Prefix::parse("a b/").unwrap()), "/scan/a%20b");
        assert_eq!(prefix_path("scan", &Prefix::all()), "/scan/");
    }

    #[test]
    fn an_encoded_key_reaches_the_wire_unchanged() {
        let node = Canned::new(|_| response("200 OK", "", ""));
        let text = "a b/%2e%2e/..%/\\//?#+ü\t".replace("//", "/");
        let (_, ended) = run(Format::Text, async |_| {
            let client = node.client();
            client.send(client.request(Method::GET, &key(&text))).await.map(|_| ())
        });
        assert!(ended.is_ok(), "{ended:?}");
        let request = &node.requests()[0];
        let path = request.line.strip_prefix("GET /kv/").unwrap();
        let decoded = percent_encoding::percent_decode_str(path).decode_utf8().unwrap();
        assert_eq!(decoded, text);
    }

    #[test]
    fn urls_are_checked_before_anything_is_sent() {
        assert_eq!(check_url("http://h:1/").unwrap(), "http://h:1");
        assert_eq!(check_url("http://[::1]:1/base/").unwrap(), "http://[::1]:1/base");
        assert_eq!(check_url("https://h").unwrap(), "https://h");
        for bad in ["h:1", "127.0.0.1:1", "ftp://h", "http://", "http://h/?q", "http://h#f"] {
            let error = check_url(bad).expect_err(bad);
            assert!(error.exit_code() == 2 && error.to_string().contains(DEFAULT_URL), "{error}");
        }
    }

    #[test]
    fn an_unreachable_node_gives_status_3_and_its_url() {
        // dropping the listener leaves a port that refuses connections
        let url = {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            format!("http://{}", listener.local_addr().unwrap())
        };
        let client = open(&url);
        let (_, ended) = run(Format::Text, async |_| {
            client.send(client.request(Method::GET, "/cluster")).await.map(|_| ())
        });
        let error = ended.expect_err("port is closed");
        let text = error.to_string();
        assert_eq!(error.exit_code(), 3);
        assert!(
            text.contains(&url) && text.contains("refused") && text.contains("KVS_URL"),
            "{text}"
        );
        assert!(matches!(error, CliError::Unreachable { connected: false, .. }));
    }

    #[test]
    fn every_form_of_rejection_is_read() {
        let read = |status, body: &str| {
            read_rejection(status, Some(Duration::from_secs(1)), None, body.as_bytes().to_vec())
        };
        let busy = read(503, &problem("syncing", "not yet", ""));
        assert_eq!(busy.message, "syncing: not yet; try again in 1 s");
        let current = read(412, &conflict(&version("k", r#","data":1"#))).message;
        assert!(current.contains(&format!("the value is 1 (uuid={UUID} timestamp=7);")));
        assert!(read(412, &conflict("null")).message.contains(": the key does not exist"));
        assert_eq!(read(412, "no").message, "HTTP status 412: no; try again in 1 s");
        let text = "x".repeat(5000);
        assert!(read(502, &text).message.len() < 300);
        for no_reason in ["", "<html><title>Bad gateway</title>"] {
            let rejection = read_rejection(404, None, None, no_reason.into());
            assert!(rejection.message.contains("is this a kvs node?"));
        }
    }

    #[test]
    fn a_redirect_is_not_followed() {
        let node = Canned::new(|_| stranger("307 Temporary Redirect", "Location: /other\r\n", ""));
        let (_, ended) = run(Format::Text, async |_| {
            let client = node.client();
            client.send(client.request(Method::PUT, "/kv/a")).await.map(|_| ())
        });
        let error = ended.expect_err("a redirect");
        assert!(error.to_string().contains("a redirect to /other") && error.exit_code() == 3);
        assert_eq!(node.requests().len(), 1);
    }

    #[test]
    fn a_rejection_is_understood_with_any_current_value() {
        for data in [r#"{"$serde_json::private::Number":"x"}"#, "1E400", r#"{"a":[null]}"#] {
            let body = conflict(&version("k", &format!(r#","data":{data}"#)));
            let rejection = read_rejection(412, None, None, body.into_bytes());
            assert_eq!(rejection.code.as_deref(), Some("precondition_failed"), "{data}");
            assert!(rejection.message.contains("timestamp=7"), "{data}");
        }
    }

    #[test]
    fn other_servers_are_detected_and_their_bodies_not_quoted() {
        let long = format!("<html>{}</html>", "secret page ".repeat(1000));
        for (status, headers, words) in [
            ("200 OK", "Content-Type: text/html; charset=utf-8\r\n", "200 OK with an HTML page"),
            ("200 OK", "Content-Type: application/json\r\n", "200 OK with application/json"),
            ("200 OK", "Kvs-Node: nonsense\r\n", "200 OK"),
            ("502 Bad Gateway", "Content-Type: text/html\r\n", "502 Bad Gateway with an HTML"),
            ("404 Not Found", "", "404 Not Found"),
            (
                "401 Unauthorized",
                "Content-Type: text/plain\r\n",
                "401 Unauthorized with text/plain",
            ),
        ] {
            let long = long.clone();
            let server = Canned::new(move |_| stranger(status, headers, &long));
            let client = server.client();
            let (_, ended) = run(Format::Text, async |_| {
                client.send(client.request(Method::GET, "/cluster")).await.map(|_| ())
            });
            let error = ended.expect_err(status);
            let text = error.to_string();
            assert!(text.starts_with("not a kvs node: ") && text.contains(words), "{text}");
            assert!(!text.contains("secret page") && text.len() < 300, "{text}");
            assert_eq!((error.exit_code(), error.code()), (3, "no_kvs_node"));
        }
    }

    #[test]
    fn a_value_without_a_length_is_rejected() {
        // with an HTTP/1.0 proxy, a truncated body looks the same as a complete one
        let node = Canned::new(|_| format!("HTTP/1.0 200 OK\r\n{NODE}\r\nhalf").into_bytes());
        let client = node.client();
        let (text, ended) = run(Format::Text, async |out| {
            let response = client.send(client.request(Method::GET, "/kv/a")).await?;
            client.copy(response, out).await
        });
        let error = ended.expect_err("may be truncated");
        assert_eq!((text.as_str(), error.exit_code()), ("", 3));
        assert!(error.to_string().contains("HTTP/1.0"), "{error}");
        let (_, ended) = run(Format::Text, async |_| {
            let response = client.send(client.request(Method::GET, "/kv/a")).await?;
            client.value(response).await.map(|_| ())
        });
        assert!(ended.is_err());
    }
}
