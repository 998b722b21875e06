//! How commands talk to a node. [`kvs_client::interactive`] decides on retries and failover, and this
//! module adds the timeouts and the messages of the command line.

mod batch;
mod copies;
mod options;
mod rejection;
mod trust;

use std::path::PathBuf;
use std::time::Duration;

use reqwest::header::{CONTENT_TYPE, TRANSFER_ENCODING};
use reqwest::{Method, Response};

pub(crate) use self::batch::BATCH_KEYS_MAX;
pub(crate) use self::copies::CopiesOption;
pub(crate) use self::options::ClientOptions;
use self::rejection::read_rejection;
use super::error::{CliError, ErrorResponse, Result};
use super::output::{self, Output};
use kvs_client::Error;
pub(crate) use kvs_client::interactive::Request as NodeRequest;
use kvs_client::interactive::{self, Failure};
pub(crate) use kvs_client::transport::{header_text, key_path, prefix_path, query_value};
use kvs_core::model::ContentType;

/// How long to wait for the response headers, and for each chunk of the body.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for slow operations such as backups and syncs.
pub(crate) const LONG_TIMEOUT: Duration = Duration::from_secs(3600);

/// Sends requests to one node, and moves on to the next if that one fails.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    pub nodes: interactive::Client,
    waits: bool,
    is_pinned: bool,
    copies: CopiesOption,
    /// The `--ca` file, for error messages.
    ca: Option<PathBuf>,
}

impl Client {
    /// Validates the options and creates a client. Does not connect yet.
    pub(crate) fn open(connection: &ClientOptions) -> Result<Self> {
        let options = connection.for_library()?;
        let nodes = interactive::Client::new(&options, crate::notice)
            .map_err(|error| trust::ca_load_error(&error, options.ca.as_deref()))?;
        let copies = CopiesOption::default();
        Ok(Self { nodes, waits: true, is_pinned: false, copies, ca: options.ca })
    }

    /// Returns a client that waits for a busy node, or one that gives each node a single attempt.
    /// The second kind suits a caller that has its own loop, or can do without an answer.
    pub(crate) fn wait_if_busy(&self, waits: bool) -> Self {
        Self { waits, ..self.clone() }
    }

    /// Returns a client that never fails over if `is_pinned`.
    pub(crate) fn pinned_if(&self, is_pinned: bool) -> Self {
        Self { is_pinned, ..self.clone() }
    }

    /// The URL of the node in use, without a trailing `/`.
    pub(crate) fn url(&self) -> &str {
        self.nodes.node().url()
    }

    /// Sends a request and waits for the response headers. Any status other than 2xx is an error.
    pub(crate) async fn send(&self, request: NodeRequest) -> Result<Response> {
        self.send_within(request, RESPONSE_TIMEOUT).await
    }

    /// Like [`Self::send`], but with a custom timeout for each node.
    pub(crate) async fn send_within(
        &self,
        request: NodeRequest,
        timeout: Duration,
    ) -> Result<Response> {
        let sent = self.nodes.send(self.with_retry_policy(request, timeout)).await;
        sent.map_err(|failure| self.explain_failure(*failure))
    }

    /// Sends a request and returns the whole response body.
    pub(crate) async fn fetch(&self, request: NodeRequest, timeout: Duration) -> Result<Vec<u8>> {
        let fetched = self.nodes.fetch(self.with_retry_policy(request, timeout)).await;
        fetched.map_err(|failure| self.explain_failure(*failure))
    }

    fn with_retry_policy(&self, request: NodeRequest, timeout: Duration) -> NodeRequest {
        let request = request.timeout(timeout).pinned_if(self.is_pinned);
        if self.waits { request } else { request.retry_for(Duration::ZERO) }
    }

    pub(crate) async fn get(&self, path: &str) -> Result<Vec<u8>> {
        self.fetch(NodeRequest::get(path), RESPONSE_TIMEOUT).await
    }

    /// Like [`Self::get`], for what only the node in use can answer.
    pub(crate) async fn get_from_this_node(&self, path: &str) -> Result<Vec<u8>> {
        self.fetch(NodeRequest::for_this_node(Method::GET, path), RESPONSE_TIMEOUT).await
    }

    /// Sends a transaction to the node in use. Each attempt has the same uuid, so a retry gets the
    /// first outcome, and does not mistake its own writes for someone else's.
    pub(crate) async fn send_txn(&self, body: Vec<u8>) -> Result<Vec<u8>> {
        let request = NodeRequest::write_here(Method::POST, "/txn");
        let request = request.header(CONTENT_TYPE, ContentType::json().as_str()).body(body);
        self.fetch(request, LONG_TIMEOUT).await
    }

    /// Reads the next chunk of the body, or `None` at the end. `so_far` describes the progress for
    /// the error message.
    pub(crate) async fn read_chunk(
        &self,
        response: &mut Response,
        so_far: impl FnOnce() -> String,
    ) -> Result<Option<bytes::Bytes>> {
        let chunk = self.nodes.node().chunk(response, RESPONSE_TIMEOUT).await;
        chunk.map_err(|error| self.explain_after(error, so_far))
    }

    pub(crate) async fn read_body(&self, response: Response) -> Result<Vec<u8>> {
        let mut body = Vec::new();
        let read = self.nodes.node().read(response, RESPONSE_TIMEOUT, &mut body).await;
        read.map_err(|error| self.explain_after(error, || output::format_size(body.len() as u64)))?;
        Ok(body)
    }

    pub(crate) fn parse<'a, T: serde::Deserialize<'a>>(&self, body: &'a [u8]) -> Result<T> {
        self.nodes.node().parse(body).map_err(|error| self.explain(error))
    }

    /// Like [`Self::read_body`], but for raw values, where truncation would otherwise go unnoticed.
    pub(crate) async fn read_value(&self, response: Response) -> Result<Vec<u8>> {
        self.check_delimited(&response)?;
        self.read_body(response).await
    }

    /// Streams a value to the output. On a terminal, it buffers the value and only prints it if it
    /// is text.
    pub(crate) async fn copy_body(&self, mut response: Response, out: &mut Output<'_>) -> Result {
        self.check_delimited(&response)?;
        if out.is_terminal() {
            let content_type = header_text(&response, CONTENT_TYPE);
            let value = self.read_body(response).await?;
            return out.text_value(&value, &content_type.unwrap_or_default());
        }
        let mut copied = 0;
        while let Some(chunk) =
            self.read_chunk(&mut response, || output::format_size(copied)).await?
        {
            copied += chunk.len() as u64;
            out.raw(&chunk)?;
        }
        Ok(())
    }

    /// Rejects a body that has neither a length nor chunked encoding, because a dropped connection
    /// would look like its end.
    fn check_delimited(&self, response: &Response) -> Result {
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

    /// Explains why a watch or a lock has failed, with the error of each node that it has tried.
    pub(crate) fn explain_for_each_node(&self, error: Error) -> CliError {
        self.explain_failure(self.nodes.failure(error))
    }

    fn explain_failure(&self, failure: Failure) -> CliError {
        let Failure { error, nodes, is_in_doubt, may_pass, uuid } = failure;
        let mut error = self.explain(error);
        if let Some(uuid) = uuid.filter(|_| is_in_doubt) {
            error = error.with_uuid_to_repeat(uuid);
        } else if nodes.len() > 1 && !is_in_doubt {
            let describe = |(url, error): (String, Error)| match error {
                Error::Rejected(_) => format!("{url}: {}", self.explain(error)),
                Error::Tls { .. } => self.explain(error).to_string(),
                _ => error.to_string(),
            };
            let each: Vec<_> = nodes.into_iter().map(describe).collect();
            error = error.context(|_| format!("no node took the request: {}", each.join(". ")));
        }
        if may_pass { CliError::Temporary(Box::new(error)) } else { error }
    }

    /// Like [`Self::explain`], while reading a body. `so_far` says how much of it has arrived.
    fn explain_after(&self, error: Error, so_far: impl FnOnce() -> String) -> CliError {
        match error {
            Error::Cut { url, reason } => CliError::truncated(url, &so_far(), reason),
            _ => self.explain(error),
        }
    }

    /// Adds the advice for the command line.
    pub(crate) fn explain(&self, error: Error) -> CliError {
        let is_in_doubt = error.is_in_doubt();
        match error {
            Error::Rejected(it) => {
                let read =
                    read_rejection(it.status, it.retry_after, it.challenge.as_deref(), it.body);
                CliError::Rejected(Box::new(ErrorResponse { is_in_doubt, ..read }))
            }
            Error::Tls { ref url, error: ref cause } => {
                let problem = trust::explain_tls_error(cause, self.ca.as_deref());
                let message = format!("cannot connect securely to {url}: {problem}");
                CliError::Transport { error: error.into(), message }
            }
            Error::OutcomeUnknown(cause) => self.explain(*cause),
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
    use crate::tests::canned::{Canned, NODE, open, overloaded, problem, response, run, stranger};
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

    #[tokio::test]
    async fn a_read_fails_over_from_a_node_with_an_internal_error() {
        let broken = Canned::new(|_| response("500 Oops", "", &problem("internal", "no", "")));
        let healthy = Canned::new(|_| response("200 OK", "", "value"));
        let client = open(&format!("{},{}", broken.url, healthy.url));
        assert_eq!(client.get("/kv/a").await.unwrap(), b"value");
    }

    #[tokio::test]
    async fn only_a_strong_write_fails_over_from_an_overloaded_node() {
        for (key, fails_over) in [("a", false), ("strong/a", true)] {
            let busy = Canned::new(|_| overloaded());
            let idle = Canned::new(|_| response("200 OK", "", ""));
            let client = open(&format!("{},{}", busy.url, idle.url)).wait_if_busy(false);
            let put = NodeRequest::write_key(Method::PUT, "/", &Key::parse(key).unwrap());
            assert_eq!(client.send(put).await.is_ok(), fails_over, "{key}");
        }
    }

    #[tokio::test]
    async fn a_read_that_fails_everywhere_names_every_node() {
        let proxy = Canned::new(|_| stranger("502 Bad Gateway", "", ""));
        let client = open(&format!("http://127.0.0.1:1,{}", proxy.url));
        let text = client.get("/kv/a").await.unwrap_err().to_string();
        assert!(text.contains("refused") && text.contains("502"), "{text}");
    }

    #[tokio::test]
    async fn the_last_token_is_kept_while_its_file_is_unusable() {
        let (node, dir) =
            (Canned::new(|_| response("200 OK", "", "")), tempfile::tempdir().unwrap());
        let (url, file) = (Some(node.url.clone()), dir.path().join("token"));
        std::fs::write(&file, "old\n").unwrap();
        let options = ClientOptions { url, ca: None, token: None, token_file: Some(file.clone()) };
        let client = Client::open(&options).unwrap();
        for (text, sent) in [("", "old"), ("old\nnew\n", "old"), ("new\n", "new")] {
            std::fs::write(&file, text).unwrap();
            client.get("/kv/a").await.unwrap();
            assert!(node.requests().pop().unwrap().has(&format!("authorization: Bearer {sent}")));
        }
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
            client.copy_body(response, out).await
        });
        let error = ended.expect_err("may be truncated");
        assert_eq!((text.as_str(), error.exit_code()), ("", 3));
        assert!(error.to_string().contains("HTTP/1.0"), "{error}");
        let (_, ended) = run(Format::Text, async |_| {
            let response = client.send(NodeRequest::get("/kv/a")).await?;
            client.read_value(response).await.map(|_| ())
        });
        assert!(ended.is_err());
    }
}
