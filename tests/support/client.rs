//! An HTTP client for tests.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use reqwest::Method;
use reqwest::header::HeaderMap;
use rustls::ALL_VERSIONS;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::Value;

use super::wait::{SOON, ensure, eventually};

/// Longer than any request should take.
const ANSWER_WAIT: Duration = Duration::from_secs(60);

/// A client for one node. Clones are cheap and share a connection pool.
#[derive(Clone, Debug)]
pub struct Client {
    http: reqwest::Client,
    base: String,
    /// The value of `Authorization` in each request.
    authorization: Option<String>,
}

/// Builds a TLS configuration that trusts the CAs in `ca` (PEM).
pub fn trusting(
    ca: &str,
    versions: &[&'static rustls::SupportedProtocolVersion],
) -> rustls::ClientConfig {
    let mut roots = rustls::RootCertStore::empty();
    for authority in CertificateDer::pem_slice_iter(ca.as_bytes()) {
        roots.add(authority.expect("a certificate")).expect("an authority");
    }
    let provider = kvs_runtime::certificate::files::provider();
    let builder = rustls::ClientConfig::builder_with_provider(provider);
    let builder = builder.with_protocol_versions(versions).expect("a cipher for each");
    builder.with_root_certificates(roots).with_no_client_auth()
}

fn build(tls: rustls::ClientConfig) -> reqwest::Client {
    builder(tls).build().expect("a client")
}

fn builder(tls: rustls::ClientConfig) -> reqwest::ClientBuilder {
    let builder = reqwest::Client::builder().no_proxy().tls_backend_preconfigured(tls);
    // Drop idle connections before the node does, or it might close one as we send a request.
    builder.pool_idle_timeout(Duration::from_secs(30))
}

pub fn plain_client() -> reqwest::Client {
    build(trusting("", ALL_VERSIONS))
}

/// A fully read response.
#[derive(Clone, Debug)]
pub struct Answer {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl Client {
    pub fn new(address: SocketAddr) -> Self {
        Self { http: plain_client(), base: format!("http://{address}"), authorization: None }
    }

    /// Creates an HTTPS client that trusts the CAs in `ca` (PEM).
    pub fn secure(address: SocketAddr, ca: &str) -> Self {
        let http = build(trusting(ca, ALL_VERSIONS));
        Self { http, base: format!("https://{address}"), authorization: None }
    }

    /// Creates a client of a Unix socket.
    pub fn on_socket(path: &Path) -> Self {
        let http = builder(trusting("", ALL_VERSIONS)).unix_socket(path).build().expect("a client");
        Self { http, base: "http://localhost".to_owned(), authorization: None }
    }

    #[must_use]
    pub fn with_token(self, token: &str) -> Self {
        Self { authorization: Some(format!("Bearer {token}")), ..self }
    }

    /// The value of `Authorization` in each request.
    pub fn authorization(&self) -> Option<&str> {
        self.authorization.as_deref()
    }

    pub fn url(&self) -> &str {
        &self.base
    }

    /// Sends a request and reads the whole response. Fails only on transport errors.
    pub async fn try_send(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> Result<Answer, reqwest::Error> {
        let request = self.http.request(method, format!("{}{path}", self.base));
        let mut request = request.timeout(ANSWER_WAIT);
        let own = self.authorization.iter().map(|value| ("authorization", value.as_str()));
        for (name, value) in own.chain(headers.iter().copied()) {
            request = request.header(name, value);
        }
        let body: Bytes = body.into();
        if !body.is_empty() {
            request = request.body(body);
        }
        let response = request.send().await?;
        let (status, headers) = (response.status().as_u16(), response.headers().clone());
        Ok(Answer { status, headers, body: response.bytes().await? })
    }

    /// Like [`Self::get`], for a stream: it stops reading once `end` has arrived.
    pub async fn get_until(&self, path: &str, end: &str) -> Answer {
        let mut request = self.http.get(format!("{}{path}", self.base)).timeout(ANSWER_WAIT);
        if let Some(value) = &self.authorization {
            request = request.header("authorization", value);
        }
        let mut response = request.send().await.expect("an answer");
        let mut body = Vec::new();
        while !String::from_utf8_lossy(&body).contains(end)
            && let Some(chunk) = response.chunk().await.expect("more of it")
        {
            body.extend(chunk);
        }
        let (status, headers) = (response.status().as_u16(), response.headers().clone());
        Answer { status, headers, body: body.into() }
    }

    /// Sends a request and panics on transport errors.
    pub async fn send(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> Answer {
        let answer = self.try_send(method.clone(), path, headers, body).await;
        answer.unwrap_or_else(|e| panic!("{method} {path}: no answer from {}: {e:?}", self.base))
    }

    pub async fn get(&self, path: &str) -> Answer {
        self.send(Method::GET, path, &[], Bytes::new()).await
    }

    pub async fn head(&self, path: &str) -> Answer {
        self.send(Method::HEAD, path, &[], Bytes::new()).await
    }

    pub async fn put(&self, path: &str, body: impl Into<Bytes>) -> Answer {
        self.send(Method::PUT, path, &[], body).await
    }

    pub async fn put_json(&self, path: &str, body: impl Into<Bytes>) -> Answer {
        self.send(Method::PUT, path, &[("content-type", "application/json")], body).await
    }

    pub async fn delete(&self, path: &str) -> Answer {
        self.send(Method::DELETE, path, &[], Bytes::new()).await
    }

    pub async fn post(&self, path: &str, body: impl Into<Bytes>) -> Answer {
        self.send(Method::POST, path, &[], body).await
    }

    pub async fn post_json(&self, path: &str, body: &Value) -> Answer {
        self.post(path, body.to_string()).await
    }

    /// `GET /cluster`.
    pub async fn cluster(&self) -> Value {
        self.get("/cluster").await.expect(200).json()
    }

    pub async fn fingerprint(&self) -> String {
        text(&self.cluster().await["fingerprint"])
    }

    /// Runs a session with every peer now; panics if one fails.
    pub async fn sync(&self) -> Value {
        let answer = self.post("/cluster/sync", "").await.expect(200).json();
        let peers = answer["peers"].as_array().expect("peers");
        assert!(peers.iter().all(|peer| peer.get("error").is_none()), "a session failed: {answer}");
        answer
    }

    /// The sum of the samples of `name` with all of `labels`; 0 if there are none.
    pub async fn metric(&self, name: &str, labels: &[(&str, &str)]) -> u64 {
        let text = self.get("/metrics").await.expect(200).text();
        let wanted: Vec<_> = labels.iter().map(|(k, v)| format!("{k}=\"{v}\"")).collect();
        let samples = text.lines().filter_map(|line| {
            let (sample, value) = line.rsplit_once(' ')?;
            let (found, rest) = sample.split_once('{').unwrap_or((sample, ""));
            let given: Vec<_> = rest.trim_end_matches('}').split(',').collect();
            let all = wanted.iter().all(|label| given.contains(&label.as_str()));
            (found == name && all)
                .then(|| value.trim_end_matches(".0").parse::<u64>().expect("a whole number"))
        });
        samples.sum()
    }

    /// Waits until a gauge has the `wanted` value.
    pub async fn gauge_reaches(&self, name: &str, wanted: u64) {
        eventually(SOON, name, async || {
            let found = self.metric(name, &[]).await;
            ensure(found == wanted, || format!("{found}, not {wanted}"))
        })
        .await;
    }
}

impl Answer {
    /// Asserts the status.
    #[track_caller]
    pub fn expect(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{}", self.shown());
        self
    }

    /// Asserts that this is a well-formed error with the given status and code.
    #[track_caller]
    pub fn refused(self, status: u16, code: &str) -> Self {
        assert_eq!((self.status, self.code().as_str()), (status, code), "{}", self.shown());
        let problem = self.json();
        assert_eq!(self.header("content-type"), Some("application/problem+json"));
        assert_eq!(problem["type"], format!("urn:kvs:{code}"));
        assert_eq!(problem["status"].as_u64(), Some(u64::from(status)));
        for member in ["title", "detail"] {
            assert!(problem[member].as_str().is_some_and(|t| !t.is_empty()), "{problem}");
        }
        let waits = matches!(status, 429 | 503) && code != "read_only";
        // Whether waiting helps depends on what is full.
        if code != "storage_full" || self.text().contains("disk") {
            assert_eq!(self.header("retry-after").is_some(), waits, "{:?}", self.headers);
        }
        self
    }

    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body)
            .unwrap_or_else(|e| panic!("no JSON ({e}): {}", self.shown()))
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns the error `code`, or an empty string on success.
    pub fn code(&self) -> String {
        let body: Option<Value> = serde_json::from_slice(&self.body).ok();
        body.and_then(|body| body["code"].as_str().map(str::to_owned)).unwrap_or_default()
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    /// The `uuid` of an accepted write.
    #[track_caller]
    pub fn uuid(&self) -> String {
        text(&self.json()["uuid"])
    }

    #[track_caller]
    pub fn timestamp(&self) -> u64 {
        self.json()["timestamp"].as_u64().expect("a timestamp")
    }

    fn shown(&self) -> String {
        let body: String = self.text().chars().take(600).collect();
        format!("status {}: {body}", self.status)
    }
}

#[track_caller]
pub fn text(value: &Value) -> String {
    value.as_str().unwrap_or_else(|| panic!("{value} is no text")).to_owned()
}

/// Percent-encodes everything except unreserved characters and `/`.
pub fn escaped(text: &str) -> String {
    let plain = |b: u8| b.is_ascii_alphanumeric() || b"-._~/".contains(&b);
    let one = |b: u8| if plain(b) { char::from(b).to_string() } else { format!("%{b:02X}") };
    text.bytes().map(one).collect()
}

/// Generates incompressible bytes from `seed`.
pub fn noise(bytes: usize, seed: u64) -> Bytes {
    let mut noise = vec![0; bytes];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut noise);
    noise.into()
}
