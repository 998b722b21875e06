//! A minimal client for NATS's key-value store.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::support::{SOON, ensure, eventually};

/// How long NATS's own clients wait for a reply.
const PATIENCE: Duration = Duration::from_secs(5);

struct Request {
    subject: String,
    headers: String,
    body: String,
    reply: oneshot::Sender<String>,
}

/// Like NATS's own clients, this sends all queued requests in one write, and receives all replies on
/// one subscription. Clones share the connection.
#[derive(Clone)]
pub struct Connection(mpsc::UnboundedSender<Request>);

impl Connection {
    pub async fn open(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).await.expect("the server listens");
        stream.set_nodelay(true).expect("an option");
        let (requests, queue) = mpsc::unbounded_channel();
        tokio::spawn(serve(stream, queue));
        Self(requests)
    }

    /// Creates a bucket that keeps as many versions per key as kvs does.
    pub async fn create_bucket(&self, replicas: usize) {
        let bucket = json!({
            "name": "KV_b", "subjects": ["$KV.b.>"], "max_msgs_per_subject": 9, "storage": "file",
            "num_replicas": replicas, "allow_direct": true, "allow_rollup_hdrs": true,
            "discard": "new",
        });
        // A new cluster has to elect its leader first.
        eventually(SOON, "NATS creates the bucket", async || {
            let subject = "$JS.API.STREAM.CREATE.KV_b".to_owned();
            let reply = self.ask(subject, String::new(), &bucket.to_string()).await;
            ensure(reply.contains("\"config\""), || reply)
        })
        .await;
    }

    /// Returns the headers and the value. Any replica may answer.
    pub async fn get(&self, key: &str) -> String {
        self.ask(format!("$JS.API.DIRECT.GET.KV_b.{}", subject(key)), String::new(), "").await
    }

    /// Returns the acknowledgement. Unless `revision` is empty, the key must have that revision.
    pub async fn put(&self, key: &str, revision: &str, value: &str) -> String {
        let headers = match revision {
            "" => String::new(),
            _ => format!("NATS/1.0\r\nNats-Expected-Last-Subject-Sequence: {revision}\r\n\r\n"),
        };
        self.ask(subject(key), headers, value).await
    }

    /// Returns the reply, which is empty if none has come in time.
    async fn ask(&self, subject: String, headers: String, body: &str) -> String {
        let (reply, replied) = oneshot::channel();
        let sent = self.0.send(Request { subject, headers, body: body.to_owned(), reply });
        assert!(sent.is_ok(), "the connection is open");
        timeout(PATIENCE, replied).await.map(|reply| reply.expect("a reply")).unwrap_or_default()
    }
}

fn subject(key: &str) -> String {
    format!("$KV.b.{}", key.replace('/', "."))
}

async fn serve(mut stream: TcpStream, mut queue: mpsc::UnboundedReceiver<Request>) {
    let inbox = rand::random::<u64>();
    let options = json!({ "verbose": false, "headers": true, "no_responders": true });
    let mut output = format!("CONNECT {options}\r\nSUB {inbox}.* 1\r\n").into_bytes();
    let (mut input, mut batch) = (Vec::with_capacity(1 << 16), Vec::new());
    let (mut waiting, mut number) = (BTreeMap::new(), 0_u64);
    loop {
        stream.write_all(&output).await.expect("the server reads");
        output.clear();
        tokio::select! {
            biased;
            count = queue.recv_many(&mut batch, usize::MAX) => if count == 0 { return },
            read = stream.read_buf(&mut input) => {
                assert!(read.expect("a reply") > 0, "the server closed the connection");
            }
        }
        for Request { subject, headers, body, reply } in batch.drain(..) {
            number += 1;
            waiting.insert(number, reply);
            let (size, all) = (headers.len(), headers.len() + body.len());
            let _ = match size {
                0 => write!(output, "PUB {subject} {inbox}.{number} {all}\r\n"),
                _ => write!(output, "HPUB {subject} {inbox}.{number} {size} {all}\r\n"),
            };
            let _ = write!(output, "{headers}{body}\r\n");
        }
        let mut rest = str::from_utf8(&input).expect("a text");
        while let Some((head, after)) = rest.split_once("\r\n") {
            match head.split(' ').collect::<Vec<_>>()[..] {
                ["MSG" | "HMSG", subject, .., length] => {
                    let length: usize = length.parse().expect("a length");
                    let Some(next) = after.get(length + 2..) else { break };
                    let number = subject.rsplit('.').next().and_then(|it| it.parse().ok());
                    if let Some(reply) = waiting.remove(&number.expect("a request's number")) {
                        let _ = reply.send(after[..length].to_owned());
                    }
                    rest = next;
                    continue;
                }
                ["PING"] => output.extend(b"PONG\r\n"),
                _ => assert!(head.starts_with("INFO"), "{head}"),
            }
            rest = after;
        }
        input.drain(..input.len() - rest.len());
    }
}
