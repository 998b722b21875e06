//! A tiny HTTP/1.1 server that returns canned responses, for testing client commands.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::client::{Client, ClientOptions};
use crate::error::Result;
use crate::output::{Format, Output};

#[derive(Clone, Debug, Default)]
pub(crate) struct Request {
    pub line: String,
    pub headers: Vec<String>,
    pub body: String,
}

impl Request {
    pub(crate) fn has(&self, header: &str) -> bool {
        self.headers.iter().any(|h| h.eq_ignore_ascii_case(header))
    }
}

/// Serves one request per connection, responding with whatever the callback returns.
pub(crate) struct Canned {
    pub url: String,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl Canned {
    pub(crate) fn new(response: impl Fn(&Request) -> Vec<u8> + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let requests = Arc::new(Mutex::new(Vec::new()));
        let kept = requests.clone();
        let response = Arc::new(response);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let kept = kept.clone();
                let response = response.clone();
                std::thread::spawn(move || {
                    let mut stream = stream.unwrap();
                    let Some(request) = read(&stream) else { return };
                    kept.lock().push(request.clone());
                    let _ = stream.write_all(&response(&request));
                });
            }
        });
        Self { url, requests }
    }

    pub(crate) fn client(&self) -> Client {
        open(&self.url)
    }

    /// Returns the requests without the lookups that precede a write.
    pub(crate) fn writes(&self) -> Vec<Request> {
        self.requests().into_iter().filter(|request| !request.line.starts_with("HEAD")).collect()
    }

    pub(crate) fn requests(&self) -> Vec<Request> {
        self.requests.lock().clone()
    }
}

pub(crate) fn open(url: &str) -> Client {
    let url = Some(url.to_owned());
    let ca = None;
    let token = None;
    let token_file = None;
    Client::open(&ClientOptions { url, ca, token, token_file }).unwrap()
}

fn read(stream: &TcpStream) -> Option<Request> {
    let mut from = BufReader::new(stream);
    let mut line = String::new();
    from.read_line(&mut line).ok().filter(|&n| n > 0)?;
    let mut headers = Vec::new();
    let mut length = 0;
    loop {
        let mut header = String::new();
        from.read_line(&mut header).ok()?;
        let header = header.trim_end().to_owned();
        if header.is_empty() {
            break;
        }
        if let Some(value) = header.to_ascii_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().ok()?;
        }
        headers.push(header);
    }
    let mut body = vec![0; length];
    from.read_exact(&mut body).ok()?;
    let body = String::from_utf8_lossy(&body).into_owned();
    let line = line.trim_end().trim_end_matches(" HTTP/1.1").to_owned();
    Some(Request { line, headers, body })
}

/// The header that identifies a kvs node.
pub(crate) const NODE: &str = "Kvs-Node: 01a20695-77a2-7363-9f57-468ec2e1b55d\r\n";

/// Builds a response from a node. Each extra line in `headers` must end in `\r\n`.
pub(crate) fn response(status: &str, headers: &str, body: &str) -> Vec<u8> {
    stranger(status, &format!("{NODE}{headers}"), body)
}

/// Builds a response from a server that is not a kvs node.
pub(crate) fn stranger(status: &str, headers: &str, body: &str) -> Vec<u8> {
    let length = body.len();
    format!(
        "HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n{headers}\r\n{body}"
    )
    .into_bytes()
}

/// Runs a client command and returns its output and result.
pub(crate) fn run<F>(format: Format, work: F) -> (String, Result)
where
    F: AsyncFnOnce(&mut Output<'_>) -> Result,
{
    let mut bytes = Vec::new();
    let mut out = Output::new(&mut bytes, format);
    let ended = crate::block_on(work(&mut out));
    (String::from_utf8_lossy(&bytes).into_owned(), ended)
}

pub(crate) const UUID: &str = "67e55044-10b1-426f-9247-bb680e5fe0c8";
pub(crate) const ORIGIN: &str = "01a20695-77a2-7363-9f57-468ec2e1b55d";

/// Returns JSON that is valid both as an envelope and as a write response. `more` is appended as is
/// and must start with a comma.
pub(crate) fn version(key: &str, more: &str) -> String {
    let origin = format!(r#""origin":"{ORIGIN}","origin_joined_at":"","scope":"local""#);
    format!(r#"{{"key":"{key}","uuid":"{UUID}","timestamp":7,{origin}{more}}}"#)
}

/// Returns a problem document. `more` works as in [`version`].
pub(crate) fn problem(code: &str, detail: &str, more: &str) -> String {
    format!(r#"{{"type":"","title":"","status":0,"code":"{code}","detail":"{detail}"{more}}}"#)
}

pub(crate) fn conflict(current: &str) -> String {
    problem("precondition_failed", "no", &format!(r#","current":{current}"#))
}

pub(crate) fn overloaded() -> Vec<u8> {
    response("503 Service Unavailable", "Retry-After: 1\r\n", &problem("overloaded", "busy", ""))
}
