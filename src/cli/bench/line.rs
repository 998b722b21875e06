//! A minimal HTTP/1.1 client for benchmarks.

use std::io;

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
    pub fn of(url: &str, connection: &Connection) -> Result<Self> {
        let bad = || CliError::Usage(format!("`{url}` has no host"));
        let parsed = Url::parse(url).map_err(|_| bad())?;
        let host = parsed.host_str().ok_or_else(bad)?.trim_matches(['[', ']']).to_owned();
        let port = parsed.port_or_known_default().ok_or_else(bad)?;
        let is_secure = parsed.scheme() == "https";
        let trust = trust::client(url, connection.ca.as_deref())?;
        let mut headers = format!("host: {}\r\n", parsed.authority());
        if let Some((name, value)) = connection.authorization()? {
            let value = value.to_str().unwrap_or_default();
            headers.extend([name.as_str(), ": ", value, "\r\n"]);
        }
        let trust = is_secure.then(|| Trust::from(trust));
        Ok(Self { url: url.to_owned(), host, port, trust, headers })
    }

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

    pub fn body(&self) -> &[u8] {
        self.response.get(self.body..).unwrap_or_default()
    }

    /// Starts a streaming request and waits for the response headers.
    pub async fn begin(&mut self, path: &str) -> Result {
        self.send("GET", path, "", b"").await?;
        self.until(b"\r\n\r\n").await
    }

    /// Reads and discards data until `text` appears.
    pub async fn until(&mut self, text: &[u8]) -> Result {
        while !self.response.windows(text.len()).any(|part| part == text) {
            self.read().await?;
        }
        self.response.clear();
        Ok(())
    }

    async fn send(&mut self, method: &str, path: &str, headers: &str, body: &[u8]) -> Result {
        let (length, own) = (body.len(), &self.target.headers);
        self.request.clear();
        let head =
            format!("{method} {path} HTTP/1.1\r\n{own}{headers}content-length: {length}\r\n\r\n");
        self.request.extend_from_slice(head.as_bytes());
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
    let head = response.windows(4).position(|part| part == b"\r\n\r\n")?;
    let text = std::str::from_utf8(response.get(..head)?).ok()?;
    let status = text.get(9..12)?.parse().ok()?;
    let length = text.lines().find_map(|line| line.strip_prefix("content-length: "));
    let no_body = status == 204 || status == 304;
    let length = if no_body { Some(0) } else { length.and_then(|length| length.parse().ok()) };
    Some((head + 4, status, length))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_and_length_are_parsed() {
        let head = b"HTTP/1.1 200 OK\r\ncontent-length: 12\r\n\r\n";
        assert_eq!(parse(head), Some((head.len(), 200, Some(12))));
        assert_eq!(parse(b"HTTP/1.1 304 Not Modified\r\n\r\n"), Some((29, 304, Some(0))));
        assert_eq!(parse(b"HTTP/1.1 200 OK\r\n\r\n"), Some((19, 200, None)));
        assert_eq!(parse(b"HTTP/1.1 200 OK\r\n"), None);
    }
}
