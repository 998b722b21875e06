//! A minimal HTTP/1.1 client for benchmarks.

use std::io::{self, BufRead as _, Write as _};
use std::path::Path;

use reqwest::Url;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_util::either::Either;

use crate::cli::client::Connection;
use crate::cli::error::{CliError, Result};
use crate::cli::trust::{self, Trust};

/// A node's address and the credentials to use with it.
#[derive(Clone)]
pub struct Target {
    url: String,
    host: String,
    port: u16,
    trust: Option<Trust>,
    /// Header lines sent with every request.
    headers: String,
}

/// An open connection and its most recent response.
pub struct Line {
    target: Target,
    stream: Either<trust::Encrypted, TcpStream>,
    request: Vec<u8>,
    response: Vec<u8>,
    /// Offset of the body in `response`.
    body: usize,
}

impl Target {
    pub(super) fn of(url: &str, connection: &Connection) -> Result<Self> {
        let mut target = Self::new(url, connection.ca.as_deref())?;
        if let Some((name, value)) = connection.authorization()? {
            let value = value.to_str().unwrap_or_default();
            target.headers.extend([name.as_str(), ": ", value, "\r\n"]);
        }
        Ok(target)
    }

    /// Describes the server at `url`. For HTTPS, `ca` replaces the system's CAs.
    ///
    /// # Errors
    /// If the URL has no host or the CAs cannot be loaded.
    pub fn new(url: &str, ca: Option<&Path>) -> Result<Self> {
        let bad = || CliError::Usage(format!("`{url}` has no host"));
        let parsed = Url::parse(url).map_err(|_| bad())?;
        let host = parsed.host_str().ok_or_else(bad)?.trim_matches(['[', ']']).to_owned();
        let port = parsed.port_or_known_default().ok_or_else(bad)?;
        let is_secure = parsed.scheme() == "https";
        let trust = trust::client(url, ca)?;
        let headers = format!("host: {}\r\n", parsed.authority());
        let trust = is_secure.then(|| Trust::from(trust));
        Ok(Self { url: url.to_owned(), host, port, trust, headers })
    }

    /// Opens a connection.
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn connect(&self) -> Result<Line> {
        let connected = async {
            let stream = TcpStream::connect((self.host.as_str(), self.port)).await?;
            stream.set_nodelay(true)?;
            let stream = match &self.trust {
                Some(trust) => Either::Left(trust::handshake(trust, &self.host, stream).await?),
                None => Either::Right(stream),
            };
            io::Result::Ok(stream)
        };
        let stream = connected.await.map_err(|error| CliError::Unreachable {
            url: self.url.clone(),
            reason: error.to_string(),
            connected: false,
        })?;
        let (request, response) = (Vec::new(), Vec::with_capacity(1024));
        Ok(Line { target: self.clone(), stream, request, response, body: 0 })
    }
}

impl Line {
    /// Sends a request, reads the response and returns its status. Each line in `headers` must end
    /// in CRLF.
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn ask(
        &mut self,
        method: &str,
        path: &str,
        headers: &str,
        body: &[u8],
    ) -> Result<u16> {
        self.send(method, path, headers, body).await?;
        loop {
            self.read().await?;
            let Some((end, status, length)) = parse(&self.response) else { continue };
            let whole = match length {
                Some(length) => self.response.len() >= end + length,
                // a chunked response ends with an empty chunk
                None => self.response.ends_with(b"0\r\n\r\n"),
            };
            if whole {
                self.body = end;
                return Ok(status);
            }
        }
    }

    /// Returns the body of the last response.
    #[must_use]
    pub fn body(&self) -> &[u8] {
        self.response.get(self.body..).unwrap_or_default()
    }

    /// Returns the first string field called `name` in the last response.
    #[must_use]
    pub fn field(&self, name: &str) -> Option<String> {
        member(self.body(), name)
    }

    /// Starts a streaming request and waits for the response headers.
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn begin(&mut self, path: &str) -> Result {
        self.send("GET", path, "", b"").await?;
        self.until(b"\r\n\r\n").await
    }

    /// Reads and discards data until `text` appears.
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn until(&mut self, text: &[u8]) -> Result {
        while !self.response.windows(text.len()).any(|part| part == text) {
            self.read().await?;
        }
        self.response.clear();
        Ok(())
    }

    async fn send(&mut self, method: &str, path: &str, headers: &str, body: &[u8]) -> Result {
        self.request.clear();
        for part in [method, " ", path, " HTTP/1.1\r\n", &self.target.headers, headers] {
            self.request.extend_from_slice(part.as_bytes());
        }
        if !body.is_empty() {
            // writing to a vector cannot fail
            let _ = write!(self.request, "content-length: {}\r\n", body.len());
        }
        self.request.extend_from_slice(b"\r\n");
        self.request.extend_from_slice(body);
        self.response.clear();
        let sent = self.stream.write_all(&self.request).await;
        sent.map_err(|error| self.cut(&error.to_string()))
    }

    async fn read(&mut self) -> Result {
        match self.stream.read_buf(&mut self.response).await {
            Ok(0) => Err(self.cut("the node closed the connection")),
            Ok(_) => Ok(()),
            Err(error) => Err(self.cut(&error.to_string())),
        }
    }

    fn cut(&self, reason: &str) -> CliError {
        let (url, so_far) = (self.target.url.clone(), format!("{} bytes", self.response.len()));
        CliError::Cut { url, so_far, reason: reason.to_owned() }
    }
}

/// Returns the body offset, status and content length, or `None` if the headers are incomplete.
fn parse(response: &[u8]) -> Option<(usize, u16, Option<usize>)> {
    let status = str::from_utf8(response.get(9..12)?).ok()?.parse().ok()?;
    let (mut rest, mut length) = (response, None);
    while !rest.starts_with(b"\r\n") {
        let start = rest;
        let line = start.get(..rest.skip_until(b'\n').ok()?)?.strip_suffix(b"\r\n")?;
        if let Some(digits) = line.strip_prefix(b"content-length: ") {
            length = str::from_utf8(digits).ok()?.parse().ok();
        }
    }
    let length = if status == 204 || status == 304 { Some(0) } else { length };
    Some((response.len() - rest.len() + 2, status, length))
}

/// Extracts the first string field called `name`. This ignores escapes, which never occur in the
/// fields we need, and is much cheaper than parsing the JSON.
fn member(response: &[u8], name: &str) -> Option<String> {
    let begin = format!("\"{name}\":\"").into_bytes();
    let at = response.windows(begin.len()).position(|part| part == begin)? + begin.len();
    let rest = response.get(at..)?;
    let end = rest.iter().position(|byte| *byte == b'"')?;
    std::str::from_utf8(rest.get(..end)?).ok().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_found_by_its_name() {
        let answer = br#"{"key":"a","uuid":"0f8f","next":"YQ"}"#;
        assert_eq!(member(answer, "uuid").as_deref(), Some("0f8f"));
        assert_eq!(member(answer, "next").as_deref(), Some("YQ"));
        assert_eq!(member(answer, "current"), None);
    }

    #[test]
    fn status_and_length_are_parsed() {
        let head = b"HTTP/1.1 200 OK\r\ncontent-length: 12\r\n\r\n";
        assert_eq!(parse(head), Some((head.len(), 200, Some(12))));
        assert_eq!(parse(b"HTTP/1.1 304 Not Modified\r\n\r\n"), Some((29, 304, Some(0))));
        assert_eq!(parse(b"HTTP/1.1 200 OK\r\n\r\n"), Some((19, 200, None)));
        assert_eq!(parse(b"HTTP/1.1 200 OK\r\n"), None);
    }
}
