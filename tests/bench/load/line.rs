//! A minimal HTTP/1.1 client, so that the server is the bottleneck. It panics on any I/O error.

use std::io::{BufRead as _, Write as _};
use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::Node;

const LENGTH: &[u8] = b"content-length: ";

/// A server's address and the credentials to use with it.
#[derive(Clone)]
pub struct Target {
    pub address: SocketAddr,
    /// The value of `Authorization` in each request.
    pub authorization: Option<String>,
}

/// An open connection and its most recent response.
pub struct Line {
    stream: TcpStream,
    /// Header lines sent with every request.
    headers: String,
    request: Vec<u8>,
    response: Vec<u8>,
    /// Offset of the body in `response`.
    body: usize,
}

impl Target {
    /// Describes a node, including the token of its testbed.
    pub fn of(node: &Node) -> Self {
        let authorization = node.client.authorization().map(str::to_owned);
        Self { address: node.http, authorization }
    }

    pub async fn connect(&self) -> Line {
        let stream = TcpStream::connect(self.address).await.expect("the server listens");
        stream.set_nodelay(true).expect("an option");
        let mut headers = format!("host: {}\r\n", self.address);
        if let Some(value) = &self.authorization {
            headers.extend(["authorization: ", value, "\r\n"]);
        }
        Line { stream, headers, request: Vec::new(), response: Vec::with_capacity(1024), body: 0 }
    }
}

impl Line {
    /// Sends a request, reads the response and returns its status. Each line in `headers` must end
    /// in CRLF.
    pub async fn ask(&mut self, method: &str, path: &str, headers: &str, body: &[u8]) -> u16 {
        self.send(method, path, headers, body).await;
        loop {
            self.read().await;
            let Some((end, status, length)) = parse(&self.response) else { continue };
            let whole = match length {
                Some(length) => self.response.len() >= end + length,
                // A chunked response ends with an empty chunk.
                None => self.response.ends_with(b"0\r\n\r\n"),
            };
            if whole {
                self.body = end;
                return status;
            }
        }
    }

    /// Returns the body of the last response.
    pub fn body(&self) -> &[u8] {
        &self.response[self.body..]
    }

    /// Returns the entity tag of the last response, without its quotes.
    pub fn etag(&self) -> Option<String> {
        let (_, rest) = str::from_utf8(&self.response[..self.body]).ok()?.split_once("etag: \"")?;
        Some(rest.split_once('"')?.0.to_owned())
    }

    /// Returns the first string field called `name` in the last response. This ignores escapes,
    /// which never occur in the fields we need, and is much cheaper than parsing the JSON.
    pub fn field(&self, name: &str) -> Option<String> {
        let start = format!("\"{name}\":\"");
        let (_, rest) = str::from_utf8(self.body()).ok()?.split_once(&start)?;
        let (value, _) = rest.split_once('"')?;
        Some(value.to_owned())
    }

    /// Like [`Self::field`], for a whole number.
    pub fn number(&self, name: &str) -> Option<u64> {
        let (_, rest) = str::from_utf8(self.body()).ok()?.split_once(&format!("\"{name}\":"))?;
        rest.split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok()
    }

    async fn send(&mut self, method: &str, path: &str, headers: &str, body: &[u8]) {
        self.request.clear();
        for part in [method, " ", path, " HTTP/1.1\r\n", &self.headers, headers] {
            self.request.extend_from_slice(part.as_bytes());
        }
        if !body.is_empty() {
            write!(self.request, "content-length: {}\r\n", body.len()).expect("a vector grows");
        }
        self.request.extend_from_slice(b"\r\n");
        self.request.extend_from_slice(body);
        self.response.clear();
        self.stream.write_all(&self.request).await.expect("the server reads");
    }

    async fn read(&mut self) {
        let read = self.stream.read_buf(&mut self.response).await.expect("a response");
        assert!(read > 0, "the server closed the connection");
    }
}

/// Returns the body offset, status and content length, or `None` if the headers are incomplete.
fn parse(response: &[u8]) -> Option<(usize, u16, Option<usize>)> {
    let status = str::from_utf8(response.get(9..12)?).ok()?.parse().ok()?;
    let mut rest = response;
    let mut length = None;
    while !rest.starts_with(b"\r\n") {
        let start = rest;
        let line = start.get(..rest.skip_until(b'\n').ok()?)?.strip_suffix(b"\r\n")?;
        if let Some((name, digits)) = line.split_at_checked(LENGTH.len())
            && name.eq_ignore_ascii_case(LENGTH)
        {
            length = str::from_utf8(digits).ok()?.parse().ok();
        }
    }
    let length = if status == 204 || status == 304 { Some(0) } else { length };
    Some((response.len() - rest.len() + 2, status, length))
}
