//! The HTTP client that commands use to talk to a node.
//!
//! It enforces timeouts and size limits, and verifies that every response really comes from a kvs
//! node. It ignores proxy settings and never follows redirects.

mod options;
mod rejection;
mod request;
pub mod retry;
mod trust;

use std::error::Error as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::header::{
    CONTENT_TYPE, HeaderName, LOCATION, RETRY_AFTER, TRANSFER_ENCODING, WWW_AUTHENTICATE,
};
use reqwest::{Method, Response};
use uuid::Uuid;

pub use self::options::ClientOptions;
use self::options::socket_of;
use self::rejection::read_rejection;
pub use self::request::NodeRequest;
use super::error::{CliError, Result};
use super::output::{self, Output};
use kvs_core::model::{ContentType, Key, Prefix};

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
/// Header values are truncated to this length in messages.
const HEADER_CHARS_MAX: usize = 80;

/// Every response from a node carries the node's ID in this header.
const KVS_NODE: HeaderName = HeaderName::from_static("kvs-node");
/// How long a node may take to show that it is alive, if there is another one to try.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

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
    pub fn open(connection: &ClientOptions) -> Result<Self> {
        let urls = connection.urls()?;
        let token = connection.authorization()?;
        // Treat an empty `KVS_CA` as unset.
        let ca = connection.ca.clone().filter(|ca| !ca.as_os_str().is_empty());
        let mut http = reqwest::Client::builder();
        if let Some(path) = urls.first().and_then(|url| socket_of(url)) {
            http = http.unix_socket(path);
        }
        let http = http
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

    /// What the paths of requests are appended to.
    fn base(&self) -> &str {
        if socket_of(self.url()).is_some() { "http://localhost" } else { self.url() }
    }

    /// The number of nodes that it may use.
    pub fn nodes(&self) -> usize {
        self.urls.len()
    }

    /// Sends a request and waits for the response headers. Any status other than 2xx is an error.
    pub async fn send(&self, request: NodeRequest) -> Result<Response> {
        self.send_within(request, RESPONSE_TIMEOUT).await
    }

    /// Like [`Self::send`], but with a custom timeout for each node.
    pub async fn send_within(
        &self,
        mut request: NodeRequest,
        wait_max: Duration,
    ) -> Result<Response> {
        let sent = self.send_to_each(&mut request, wait_max).await;
        sent.map_err(|error| match request.strong_uuid() {
            Some(uuid) => error.with_uuid_to_repeat(uuid),
            None => error,
        })
    }

    /// Tries the nodes in turn, for as long as the request allows that.
    async fn send_to_each(
        &self,
        request: &mut NodeRequest,
        wait_max: Duration,
    ) -> Result<Response> {
        let mut doubt = None;
        let mut nodes_left = self.urls.len();
        loop {
            let node = self.current.load(Relaxed);
            nodes_left -= 1;
            let send = async {
                if !request.is_for_this_node() && nodes_left > 0 {
                    self.probe(wait_max.min(PROBE_TIMEOUT)).await?;
                }
                self.send_once(request, wait_max).await
            };
            let mut error = match send.await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            if doubt.is_none() && request.take_fresh_uuid(&error) {
                nodes_left += 1;
                continue;
            }
            let moves_on = request.may_move_on(&error);
            // A strong write in doubt is not sent again, but the next request avoids the node.
            if moves_on || (request.strong_uuid().is_some() && error.is_in_doubt()) {
                self.move_on_from(node);
            }
            // Only a decision of the voters says what became of an earlier attempt.
            if let Some(earlier) = doubt.take()
                && !matches!(error.status(), Some(404 | 409 | 412))
            {
                error = earlier;
            }
            if !moves_on || nodes_left == 0 {
                return Err(error);
            }
            if error.is_in_doubt() {
                doubt = Some(error);
            }
        }
    }

    fn move_on_from(&self, node: usize) {
        let next = (node + 1) % self.urls.len();
        // Another request may have moved on already.
        let _ = self.current.compare_exchange(node, next, Relaxed, Relaxed);
        self.has_responded.store(false, Relaxed);
    }

    /// Checks once that the node in use responds. A frozen node still accepts connections, and a
    /// write that it has been sent could not go to another.
    async fn probe(&self, wait_max: Duration) -> Result {
        if self.has_responded.load(Relaxed) {
            return Ok(());
        }
        let request = self.http.get(format!("{}/health/live", self.base())).send();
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

    async fn send_once(&self, request: &NodeRequest, wait_max: Duration) -> Result<Response> {
        let sent =
            tokio::time::timeout(wait_max, request.build(&self.http, self.base()).send()).await;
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
    pub async fn fetch(&self, request: NodeRequest, timeout: Duration) -> Result<Vec<u8>> {
        self.body(self.send_within(request, timeout).await?).await
    }

    pub async fn get(&self, path: &str) -> Result<Vec<u8>> {
        self.fetch(NodeRequest::get(path), RESPONSE_TIMEOUT).await
    }

    /// Like [`Self::get`], for what only the node in use can answer.
    pub async fn get_from_this_node(&self, path: &str) -> Result<Vec<u8>> {
        self.fetch(NodeRequest::for_this_node(Method::GET, path), RESPONSE_TIMEOUT).await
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

    /// Reads the next chunk of a stream that has heartbeats. If nothing comes for `silence_max`, the
    /// next request goes to another node.
    pub async fn events(
        &self,
        response: &mut Response,
        silence_max: Duration,
    ) -> Result<Option<bytes::Bytes>> {
        let so_far = || "some events".to_owned();
        if let Ok(chunk) = tokio::time::timeout(silence_max, self.chunk(response, so_far)).await {
            return chunk;
        }
        let url = self.url().to_owned();
        self.move_on_from(self.current.load(Relaxed));
        Err(CliError::Cut { url, so_far: so_far(), reason: silence(silence_max) })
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
        // Report the error status even if the body is truncated or oversized.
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

fn silence(waited: Duration) -> String {
    format!("no response within {:.0} s", waited.as_secs_f64().ceil())
}

fn retry_after(response: &Response) -> Option<Duration> {
    let seconds = response.headers().get(RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    Some(Duration::from_secs(seconds))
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;
    use crate::tests::canned::{Canned, NODE, open, response, run, stranger};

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
            client.send(NodeRequest::get(&key(&text))).await.map(|_| ())
        });
        assert!(ended.is_ok(), "{ended:?}");
        let request = &node.requests()[0];
        let path = request.line.strip_prefix("GET /kv/").unwrap();
        let decoded = percent_encoding::percent_decode_str(path).decode_utf8().unwrap();
        assert_eq!(decoded, text);
    }

    #[test]
    fn an_unreachable_node_gives_status_3_and_its_url() {
        // No other test can be given this port.
        let url = "http://127.0.0.1:1";
        let client = open(url);
        let (_, ended) = run(Format::Text, async |_| {
            client.send(NodeRequest::get("/cluster")).await.map(|_| ())
        });
        let error = ended.expect_err("port is closed");
        let text = error.to_string();
        assert_eq!(error.exit_code(), 3);
        assert!(
            text.contains(url) && text.contains("refused") && text.contains("KVS_URL"),
            "{text}"
        );
        assert!(matches!(error, CliError::Unreachable { connected: false, .. }));
    }

    #[test]
    fn a_redirect_is_not_followed() {
        let node = Canned::new(|_| stranger("307 Temporary Redirect", "Location: /other\r\n", ""));
        let (_, ended) = run(Format::Text, async |_| {
            let client = node.client();
            client.send(NodeRequest::for_this_node(Method::PUT, "/kv/a")).await.map(|_| ())
        });
        let error = ended.expect_err("a redirect");
        assert!(error.to_string().contains("a redirect to /other") && error.exit_code() == 3);
        assert_eq!(node.requests().len(), 1);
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
                client.send(NodeRequest::get("/cluster")).await.map(|_| ())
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
        // With an HTTP/1.0 proxy, a truncated body looks the same as a complete one.
        let node = Canned::new(|_| format!("HTTP/1.0 200 OK\r\n{NODE}\r\nhalf").into_bytes());
        let client = node.client();
        let (text, ended) = run(Format::Text, async |out| {
            let response = client.send(NodeRequest::get("/kv/a")).await?;
            client.copy(response, out).await
        });
        let error = ended.expect_err("may be truncated");
        assert_eq!((text.as_str(), error.exit_code()), ("", 3));
        assert!(error.to_string().contains("HTTP/1.0"), "{error}");
        let (_, ended) = run(Format::Text, async |_| {
            let response = client.send(NodeRequest::get("/kv/a")).await?;
            client.value(response).await.map(|_| ())
        });
        assert!(ended.is_err());
    }
}
