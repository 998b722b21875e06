//! A minimal HTTP/1.1 client, kept lightweight because it shares the CPU with the node.

use std::net::SocketAddr;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

/// A connection and its latest response.
pub struct Line {
    stream: Either<TcpStream, Box<TlsStream<TcpStream>>>,
    answer: Vec<u8>,
}

impl Line {
    pub async fn open(node: SocketAddr) -> Self {
        let stream = TcpStream::connect(node).await.expect("the node listens");
        stream.set_nodelay(true).expect("an option");
        Self { stream: Either::Left(stream), answer: Vec::with_capacity(1024) }
    }

    /// Upgrades to TLS. The node's certificate must cover 127.0.0.1.
    #[allow(dead_code, reason = "one benchmark compares both")]
    pub async fn secure(self, tls: &Arc<ClientConfig>) -> Self {
        let Either::Left(stream) = self.stream else { panic!("it is secure") };
        let name = ServerName::try_from("127.0.0.1").expect("an address");
        let stream = TlsConnector::from(Arc::clone(tls)).connect(name, stream).await;
        Self { stream: Either::Right(Box::new(stream.expect("a handshake"))), ..self }
    }

    /// Sends a request, reads the response and returns its status.
    pub async fn ask(&mut self, request: &[u8]) -> u16 {
        self.stream.write_all(request).await.expect("the node reads");
        self.answer.clear();
        loop {
            let read = self.stream.read_buf(&mut self.answer).await.expect("an answer");
            assert!(read > 0, "the node ended a connection");
            let text = &self.answer;
            let Some(head) = text.windows(4).position(|part| part == b"\r\n\r\n") else { continue };
            let shown = std::str::from_utf8(&text[..head]).expect("a head is text");
            let length = shown.lines().find_map(|line| line.strip_prefix("content-length: "));
            let length: usize = length.map_or(0, |length| length.parse().expect("a number"));
            if text.len() >= head + 4 + length {
                return shown[9..12].parse().expect("a status");
            }
        }
    }

    /// Returns the response bytes received so far.
    pub fn answer(&self) -> &[u8] {
        &self.answer
    }

    /// Sends a streaming request and waits for the response headers.
    pub async fn begin(&mut self, request: &[u8]) {
        self.stream.write_all(request).await.expect("the node reads");
        self.answer.clear();
        self.until("\r\n\r\n").await;
    }

    /// Reads and discards data until `text` appears.
    pub async fn until(&mut self, text: &str) {
        while !self.answer.windows(text.len()).any(|part| part == text.as_bytes()) {
            let read = self.stream.read_buf(&mut self.answer).await.expect("an answer");
            assert!(read > 0, "the node ended a connection");
        }
        self.answer.clear();
    }
}
