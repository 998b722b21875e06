//! A minimal client for Valkey.

use std::collections::VecDeque;
use std::io::Write as _;
use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};

/// Takes a request, and the channel for its response.
type Pipeline = mpsc::UnboundedSender<(Vec<u8>, oneshot::Sender<String>)>;

pub enum Connection {
    Own(TcpStream, Vec<u8>),
    Shared(Pipeline),
}

impl Connection {
    pub async fn ask(&mut self, words: &[&str]) -> String {
        let mut request = Vec::with_capacity(512);
        let _ = write!(request, "*{}\r\n", words.len());
        for word in words {
            let _ = write!(request, "${}\r\n{word}\r\n", word.len());
        }
        match self {
            Self::Own(stream, buffer) => {
                stream.write_all(&request).await.expect("the server reads");
                receive(stream, buffer).await
            }
            Self::Shared(pipeline) => {
                let (sender, response) = oneshot::channel();
                pipeline.send((request, sender)).expect("the connection is open");
                response.await.expect("a response")
            }
        }
    }
}

/// Opens a connection that sends all queued requests in one write, without waiting for earlier
/// responses, as Valkey's own client GLIDE does.
pub fn pipeline(address: SocketAddr) -> Pipeline {
    let (pipeline, mut queue): (Pipeline, _) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        let mut stream = TcpStream::connect(address).await.expect("the server listens");
        stream.set_nodelay(true).expect("an option");
        let (mut batch, mut buffer) = (Vec::new(), Vec::with_capacity(1 << 16));
        let mut waiting = VecDeque::<oneshot::Sender<String>>::new();
        loop {
            tokio::select! {
                biased;
                response = receive(&mut stream, &mut buffer), if !waiting.is_empty() => {
                    let _ = waiting.pop_front().expect("a request").send(response);
                }
                count = queue.recv_many(&mut batch, usize::MAX) => {
                    if count == 0 {
                        return;
                    }
                    let (requests, senders): (Vec<_>, Vec<_>) = batch.drain(..).unzip();
                    waiting.extend(senders);
                    stream.write_all(&requests.concat()).await.expect("the server reads");
                }
            }
        }
    });
    pipeline
}

/// Returns the next response, and leaves later ones in `buffer`. This is safe to cancel.
async fn receive(stream: &mut TcpStream, buffer: &mut Vec<u8>) -> String {
    loop {
        if let Some((response, length)) = parse(buffer) {
            buffer.drain(..length);
            return response;
        }
        let read = stream.read_buf(buffer).await.expect("a response");
        assert!(read > 0, "the server closed the connection");
    }
}

/// Returns the first response and its encoded length, if it is complete. No value has a line break.
fn parse(bytes: &[u8]) -> Option<(String, usize)> {
    let mut lines = str::from_utf8(bytes).expect("a text").split_inclusive('\n');
    let mut line = || lines.next()?.strip_suffix("\r\n");
    let head = line()?;
    if head.starts_with('$') && head != "$-1" {
        let value = line()?;
        return Some((value.to_owned(), head.len() + value.len() + 4));
    }
    Some((head[1..].to_owned(), head.len() + 2))
}
