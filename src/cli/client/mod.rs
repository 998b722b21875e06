//! How commands talk to a node, on top of `kvs_client::transport`.
//!
//! A person at a terminal does not want to wait through retries, so each node gets one attempt. A
//! write to a local key is never retried if it may already have taken effect.

mod options;
mod rejection;
mod request;
pub(crate) mod retry;
mod trust;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, TRANSFER_ENCODING};
use reqwest::{Method, Response};

pub(crate) use self::options::ClientOptions;
use self::options::Token;
use self::rejection::read_rejection;
pub(crate) use self::request::NodeRequest;
use super::error::{CliError, ErrorResponse, Result};
use super::output::{self, Output};
use kvs_client::Error;
use kvs_client::api::Health;
use kvs_client::transport::Endpoint;
pub(crate) use kvs_client::transport::{header_text, key_path, prefix_path, query_value};
use kvs_core::model::ContentType;

/// How long to wait for the response headers, and for each chunk of the body.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for slow operations such as backups and syncs.
pub(crate) const LONG_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long a node may take to show that it is alive, if there is another one to try.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends requests to one node, and moves on to the next if that one fails.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    /// There is at least one.
    nodes: Vec<Endpoint>,
    token: Option<Arc<Token>>,
    /// Whether a node has accepted the token for any request.
    was_admitted: Arc<AtomicBool>,
    /// The index of the node in use.
    current: Arc<AtomicUsize>,
    /// Whether that node has responded.
    has_responded: Arc<AtomicBool>,
    /// The `--ca` file, for error messages.
    ca: Option<PathBuf>,
}

impl Client {
    /// Validates the options and creates a client. Does not connect yet.
    pub(crate) fn open(connection: &ClientOptions) -> Result<Self> {
        let urls = connection.urls()?;
        let token = connection.token()?.map(Arc::new);
        // Treat an empty `KVS_CA` as unset.
        let ca = connection.ca.clone().filter(|ca| !ca.as_os_str().is_empty());
        let nodes = trust::endpoints(&urls, ca.as_deref())?;
        Ok(Self {
            nodes,
            token,
            was_admitted: Arc::default(),
            current: Arc::default(),
            has_responded: Arc::default(),
            ca,
        })
    }

    #[expect(clippy::indexing_slicing, reason = "`current` is always below the number of nodes")]
    fn node(&self) -> &Endpoint {
        &self.nodes[self.current.load(Relaxed)]
    }

    /// The URL of the node in use, without a trailing `/`.
    pub(crate) fn url(&self) -> &str {
        self.node().url()
    }

    /// The number of nodes that it may use.
    pub(crate) fn nodes(&self) -> usize {
        self.nodes.len()
    }

    /// Sends a request and waits for the response headers. Any status other than 2xx is an error.
    pub(crate) async fn send(&self, request: NodeRequest) -> Result<Response> {
        self.send_within(request, RESPONSE_TIMEOUT).await
    }

    /// Like [`Self::send`], but with a custom timeout for each node.
    pub(crate) async fn send_within(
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
        let mut nodes_left = self.nodes.len();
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
        let next = (node + 1) % self.nodes.len();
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
        let node = self.node();
        match node.send(node.request(Method::GET, "/health/live"), wait_max).await {
            Err(Error::Unreachable { url, reason, .. }) => {
                Err(CliError::transport(Error::Unreachable { url, reason, connected: false }))
            }
            Err(error @ Error::Tls { .. }) => Err(self.explain(error, String::new)),
            _ => {
                self.has_responded.store(true, Relaxed);
                Ok(())
            }
        }
    }

    async fn send_once(&self, request: &NodeRequest, wait_max: Duration) -> Result<Response> {
        let node = self.node();
        let mut request = request.build(node);
        if let Some(token) = &self.token {
            request = request.header(AUTHORIZATION, token.header());
        }
        let response = node.send(request, wait_max).await;
        let response = response.map_err(|error| self.explain(error, String::new));
        let status = response.as_ref().err().map(CliError::status);
        self.was_admitted.fetch_or(matches!(status, None | Some(Some(404 | 412))), Relaxed);
        response
    }

    /// Returns once the node in use may be stale and another is not, and moves on to that one.
    pub(crate) async fn leave_stale_node(&self) {
        let health = async |node: &Endpoint| -> Option<Health> {
            let request = node.request(Method::GET, "/health/readable");
            let (response, mut body) = (node.send(request, PROBE_TIMEOUT).await.ok()?, Vec::new());
            node.read(response, PROBE_TIMEOUT, &mut body).await.ok()?;
            node.parse(&body).ok()
        };
        loop {
            tokio::time::sleep(PROBE_TIMEOUT).await;
            if self.nodes.len() > 1 && health(self.node()).await.is_some_and(|it| it.is_behind()) {
                for (index, node) in self.nodes.iter().enumerate() {
                    if health(node).await.is_some_and(|it| it.is_current()) {
                        return self.current.store(index, Relaxed);
                    }
                }
            }
        }
    }

    /// Sends a request and returns the whole response body.
    pub(crate) async fn fetch(&self, request: NodeRequest, timeout: Duration) -> Result<Vec<u8>> {
        self.body(self.send_within(request, timeout).await?).await
    }

    pub(crate) async fn get(&self, path: &str) -> Result<Vec<u8>> {
        self.fetch(NodeRequest::get(path), RESPONSE_TIMEOUT).await
    }

    /// Like [`Self::get`], for what only the node in use can answer.
    pub(crate) async fn get_from_this_node(&self, path: &str) -> Result<Vec<u8>> {
        self.fetch(NodeRequest::for_this_node(Method::GET, path), RESPONSE_TIMEOUT).await
    }

    /// Reads the next chunk of the body, or `None` at the end. `so_far` describes the progress for
    /// the error message.
    pub(crate) async fn chunk(
        &self,
        response: &mut Response,
        so_far: impl FnOnce() -> String,
    ) -> Result<Option<bytes::Bytes>> {
        let chunk = self.node().chunk(response, RESPONSE_TIMEOUT).await;
        chunk.map_err(|error| self.explain(error, so_far))
    }

    /// Reads the next chunk of a stream that has heartbeats. If it breaks, or nothing comes for
    /// `silence_max`, the next request goes to another node.
    pub(crate) async fn events(
        &self,
        response: &mut Response,
        silence_max: Duration,
    ) -> Result<Option<bytes::Bytes>> {
        let node = self.current.load(Relaxed);
        self.node().chunk(response, silence_max).await.map_err(|error| {
            self.move_on_from(node);
            self.explain(error, || "some events".to_owned())
        })
    }

    pub(crate) async fn body(&self, response: Response) -> Result<Vec<u8>> {
        let mut body = Vec::new();
        let read = self.node().read(response, RESPONSE_TIMEOUT, &mut body).await;
        read.map_err(|error| self.explain(error, || output::size(body.len() as u64)))?;
        Ok(body)
    }

    pub(crate) fn parse<'a, T: serde::Deserialize<'a>>(&self, body: &'a [u8]) -> Result<T> {
        self.node().parse(body).map_err(|error| self.explain(error, String::new))
    }

    /// Like [`Self::body`], but for raw values, where truncation would otherwise go unnoticed.
    pub(crate) async fn value(&self, response: Response) -> Result<Vec<u8>> {
        self.check_end(&response)?;
        self.body(response).await
    }

    /// Streams a value to the output. On a terminal, it buffers the value and only prints it if it
    /// is text.
    pub(crate) async fn copy(&self, mut response: Response, out: &mut Output<'_>) -> Result {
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

    pub(crate) fn bad_response(&self, problem: &str) -> CliError {
        let (url, problem) = (self.url().to_owned(), problem.to_owned());
        CliError::transport(Error::BadResponse { url, problem })
    }

    /// Adds the advice for the command line. `so_far` says how much of a body has arrived.
    fn explain(&self, error: Error, so_far: impl FnOnce() -> String) -> CliError {
        let is_in_doubt = error.is_in_doubt();
        match error {
            Error::Rejected(it) => {
                let mut read =
                    read_rejection(it.status, it.retry_after, it.challenge.as_deref(), it.body);
                // A command that is under way waits for a new token in its file.
                let can_change = self.token.as_ref().is_some_and(|it| it.can_change());
                if it.status == 401 && can_change && self.was_admitted.load(Relaxed) {
                    read.retry_after = Some(retry::PAUSE_MAX);
                }
                CliError::Rejected(Box::new(ErrorResponse { is_in_doubt, ..read }))
            }
            Error::Tls { ref url, error: ref cause } => {
                let problem = trust::problem(cause, self.ca.as_deref());
                let message = format!("cannot connect securely to {url}: {problem}");
                CliError::Transport { error: error.into(), message }
            }
            Error::Cut { url, reason } => CliError::cut(url, &so_far(), reason),
            Error::Invalid(why) => CliError::Usage(why),
            _ => CliError::transport(error),
        }
    }
}

pub(crate) fn content_type(response: &Response) -> Option<ContentType> {
    ContentType::parse(response.headers().get(CONTENT_TYPE)?.to_str().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;
    use crate::tests::canned::{Canned, NODE, open, response, run, stranger};
    use kvs_core::model::{Key, Prefix};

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
        assert!(!error.is_in_doubt());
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
