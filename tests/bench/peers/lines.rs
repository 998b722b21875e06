//! Minimal clients for the protocol of each server.

use axum::http::Request;
use bytes::Bytes;
use h2::client::SendRequest;
use tokio::net::TcpStream;

use super::load::{Line, VALUE};
use super::servers::{Protocol, Server};
use super::{nats, valkey};

/// The last version a client saw, in the server's format. Initially empty.
pub type Seen = String;

/// A connection using one of the protocols.
pub enum Speaker {
    Http(Box<Line>),
    Consul(Box<Line>),
    Valkey(valkey::Connection),
    Nats(nats::Connection),
    Etcd(SendRequest<Bytes>),
}

/// How clients connect. Those of etcd, NATS and Valkey can send concurrent requests on one connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Connections {
    Separate,
    /// The clients of each member share a connection.
    Shared,
}

impl Connections {
    /// Takes the speakers of all clients, in the order of their numbers.
    pub fn apply<'a>(self, server: &Server, speakers: impl Iterator<Item = &'a mut Speaker>) {
        if self == Self::Separate {
            return;
        }
        let mut shared = vec![None; server.addresses.len()];
        let mut shared_nats = vec![None; server.addresses.len()];
        let mut pipeline = None;
        for (client, speaker) in speakers.enumerate() {
            let member = client % server.addresses.len();
            match speaker {
                Speaker::Etcd(own) => *own = shared[member].get_or_insert(own.clone()).clone(),
                Speaker::Nats(own) => *own = shared_nats[member].get_or_insert(own.clone()).clone(),
                Speaker::Valkey(own) => {
                    let open = || valkey::pipeline(server.addresses[0]);
                    *own = valkey::Connection::Shared(pipeline.get_or_insert_with(open).clone());
                }
                _ => unreachable!("the protocol cannot share a connection"),
            }
        }
    }
}

fn as_text(value: &[u8]) -> &str {
    std::str::from_utf8(value).expect("a text")
}

impl Speaker {
    pub async fn open(server: &Server, client: u32) -> Self {
        let target = server.target(client);
        if matches!(server.protocol, Protocol::Kvs | Protocol::Bare) {
            return Self::Http(Box::new(target.connect().await));
        }
        if server.protocol == Protocol::Consul {
            return Self::Consul(Box::new(target.connect().await));
        }
        if server.protocol == Protocol::Nats {
            return Self::Nats(nats::Connection::open(target.address).await);
        }
        let stream = TcpStream::connect(target.address).await.expect("the server listens");
        stream.set_nodelay(true).expect("an option");
        if server.protocol == Protocol::Etcd {
            // gRPC's own clients enlarge these windows as needed. With HTTP/2's default of 64 kB,
            // a long list would have to wait for acknowledgements.
            let mut builder = h2::client::Builder::new();
            builder.initial_window_size(16 << 20).initial_connection_window_size(16 << 20);
            let (send, connection) = builder.handshake(stream).await.expect("HTTP/2");
            tokio::spawn(connection);
            return Self::Etcd(send);
        }
        Self::Valkey(valkey::Connection::Own(stream, Vec::with_capacity(1024)))
    }

    pub async fn get(&mut self, key: &str) -> bool {
        match self {
            Self::Http(line) => match ask(line, "GET", key, "", b"").await {
                // An overloaded node serves one sender only 64 requests at a time.
                503 => return false,
                status => assert_eq!(status, 200),
            },
            Self::Consul(line) => {
                let mode = consul_mode(key);
                assert_eq!(ask_consul(line, "GET", &format!("{key}?{mode}"), b"").await, 200);
            }
            Self::Valkey(line) => assert_eq!(line.ask(&["GET", key]).await, as_text(VALUE)),
            Self::Nats(line) => return line.get(key).await.ends_with(as_text(VALUE)),
            Self::Etcd(send) => {
                etcd_get(send, key).await;
            }
        }
        true
    }

    /// Reads a value from kvs or etcd, and returns its version.
    pub async fn get_version(&mut self, key: &str) -> Seen {
        match self {
            Self::Http(line) => {
                assert_eq!(ask(line, "GET", key, "", b"").await, 200);
                line.etag().expect("a version")
            }
            Self::Etcd(send) => etcd_get(send, key).await.to_string(),
            _ => unreachable!("they take no part in YCSB"),
        }
    }

    pub async fn put_all_in_etcd(&mut self, keys: &[String], value: fn() -> Vec<u8>) {
        let Self::Etcd(send) = self else { unreachable!("the server speaks another protocol") };
        let puts = keys.iter().flat_map(|key| field(2, &field(2, &etcd_put(key, &value()))));
        ask_etcd(send, "KV/Txn", &Vec::from_iter(puts)).await.expect("a response");
    }

    pub async fn put(&mut self, key: &str) -> bool {
        self.put_value(key, VALUE).await
    }

    /// Like [`Self::put_value`], with the content type of JSON if the server knows types.
    pub async fn put_json(&mut self, key: &str, value: &[u8]) -> bool {
        let Self::Http(line) = self else { return self.put_value(key, value).await };
        ask(line, "PUT", key, "content-type: application/json\r\n", value).await < 300
    }

    /// Like [`Self::put`], with an idempotency key if the server knows those.
    pub async fn put_once(&mut self, key: &str) -> bool {
        let Self::Http(line) = self else { return self.put(key).await };
        let header = format!("idempotency-key: {}\r\n", uuid::Uuid::now_v7());
        let status = ask(line, "PUT", key, &header, VALUE).await;
        assert!(status < 300 || status == 503, "{status}");
        status < 300
    }

    /// Each API lists its own keys, so that every server has written them exactly once.
    pub fn list_prefix(&self, prefix: &str, count: u64) -> String {
        let folder = if matches!(self, Self::Consul(_)) { "tree" } else { "list" };
        format!("{prefix}{folder}/{count}")
    }

    /// Lists the `count` keys under a prefix, with their values.
    pub async fn list(&mut self, prefix: &str, count: u64) -> bool {
        let is_strong = prefix.starts_with("strong/");
        let bytes = match self {
            Self::Http(line) => {
                let mode = if is_strong { "quorum" } else { "local" };
                let path = format!("/scan/{prefix}?values=true&consistency={mode}");
                if line.ask("GET", &path, "", b"").await == 503 {
                    return false;
                }
                line.body().len()
            }
            Self::Consul(line) => {
                let list = format!("{prefix}/?recurse&{}", consul_mode(prefix));
                if ask_consul(line, "GET", &list, b"").await >= 500 {
                    return false;
                }
                line.body().len()
            }
            Self::Etcd(send) => {
                // RangeRequest: key = 1, end = 2, serializable = 7. The character after `/` is `0`.
                let [from, end] = ["/", "0"].map(|last| [prefix, last].concat().into_bytes());
                let range =
                    [field(1, &from), field(2, &end), number(7, (!is_strong).into())].concat();
                ask_etcd(send, "KV/Range", &range).await.expect("a range").len()
            }
            _ => unreachable!("only clusters are asked for lists"),
        };
        assert!(bytes > count as usize * VALUE.len(), "the list has only {bytes} bytes");
        true
    }

    pub async fn put_value(&mut self, key: &str, value: &[u8]) -> bool {
        match self {
            Self::Http(line) => {
                let status = ask(line, "PUT", key, "", value).await;
                assert!(status < 300 || status == 503, "{status}");
                return status < 300;
            }
            Self::Consul(line) => return ask_consul(line, "PUT", key, value).await == 200,
            Self::Valkey(line) => {
                assert_eq!(line.ask(&["SET", key, as_text(value)]).await, "OK")
            }
            Self::Nats(line) => {
                let answer = line.put(key, "", as_text(value)).await;
                return answer.contains("\"seq\"") && !answer.contains("\"error\"");
            }
            Self::Etcd(send) => {
                return ask_etcd(send, "KV/Put", &etcd_put(key, value)).await.is_some();
            }
        }
        true
    }

    /// Swaps the value if its version is `seen`, then updates `seen`. Returns whether it succeeded.
    pub async fn swap(&mut self, key: &str, seen: &mut Seen) -> bool {
        self.swap_value(key, seen, VALUE).await
    }

    pub async fn swap_value(&mut self, key: &str, seen: &mut Seen, value: &[u8]) -> bool {
        match self {
            Self::Http(line) => {
                let condition = match seen.as_str() {
                    "" => String::new(),
                    seen => format!("if-match: \"{seen}\"\r\n"),
                };
                let status = ask(line, "PUT", key, &condition, value).await;
                if status == 503 {
                    return false;
                }
                assert!(status < 300 || status == 412, "{status}");
                *seen = line.field("uuid").expect("a version");
                status < 300
            }
            // A write does not tell its index, so each swap has to begin with a read.
            Self::Consul(line) => {
                ask_consul(line, "GET", key, b"").await;
                let swap = format!("{key}?cas={}", line.number("ModifyIndex").unwrap_or(0));
                ask_consul(line, "PUT", &swap, value).await == 200
                    && line.body().starts_with(b"true")
            }
            Self::Valkey(line) => {
                // Valkey compares values instead of versions, so each must be new.
                let new = format!("{:01$}", rand::random::<u64>(), value.len());
                let words = ["SET", key, &new, "IFEQ", seen];
                let words = if seen.is_empty() { &words[..3] } else { &words };
                assert_eq!(line.ask(words).await, "OK", "no other client swaps this key");
                *seen = new;
                true
            }
            Self::Nats(line) => {
                let answer = line.put(key, seen, as_text(value)).await;
                let number = |after: &str| {
                    let (_, rest) = answer.split_once(after)?;
                    rest.split(|letter: char| !letter.is_ascii_digit()).next().map(str::to_owned)
                };
                let written = number("\"seq\":").filter(|_| !answer.contains("\"error\""));
                let done = written.is_some();
                if let Some(revision) = written.or_else(|| number("wrong last sequence: ")) {
                    *seen = revision;
                }
                done
            }
            Self::Etcd(send) => {
                // TxnRequest: compare = 1, success = 2, failure = 3. RequestOp: range = 1, put = 2
                let mut txn = field(2, &field(2, &etcd_put(key, value)));
                if let Ok(revision) = seen.parse() {
                    // Compare: target = 2 (the revision), key = 3, revision = 6
                    let same = [number(2, 2), field(3, key.as_bytes()), number(6, revision)];
                    txn.extend(field(1, &same.concat()));
                    txn.extend(field(3, &field(1, &field(1, key.as_bytes()))));
                }
                let answer = ask_etcd(send, "KV/Txn", &txn).await.expect("a response");
                // The revision is in the header, or else in the value that the failure has read.
                let done = find_number(&answer, &[2]).is_some();
                let revision = find_number(&answer, if done { &[1, 3] } else { &[3, 1, 2, 3] });
                *seen = revision.expect("a revision").to_string();
                done
            }
        }
    }

    /// Returns whether this is etcd's leader.
    pub async fn leads(&mut self) -> bool {
        let Self::Etcd(send) = self else { return false };
        // StatusResponse: header = 1 (member = 2), leader = 4
        let status = ask_etcd(send, "Maintenance/Status", &[]).await.expect("a status");
        find_number(&status, &[1, 2]) == find_number(&status, &[4])
    }

    /// Like [`Self::swap`], but asks kvs to let the clients of a contended key take turns.
    pub async fn swap_in_turn(&mut self, key: &str, seen: &mut Seen) -> bool {
        // The first write has no condition, so there is nothing to queue for.
        if matches!(self, Self::Http(_)) && !seen.is_empty() {
            return self.swap(&format!("{key}?queue=true"), seen).await;
        }
        self.swap(key, seen).await
    }

    /// Increments a counter, or swaps if the server has no increment. Returns whether it succeeded.
    pub async fn increment(&mut self, key: &str, seen: &mut Seen) -> bool {
        let Self::Http(line) = self else { return self.swap(key, seen).await };
        let add = r#"[{"op":"increment","path":""}]"#;
        let typed = "content-type: application/json-patch+json\r\n";
        assert!(ask(line, "PATCH", key, typed, add.as_bytes()).await < 300);
        true
    }

    /// Acquires and releases a lock, or swaps if the server has no blocking requests.
    pub async fn lock(&mut self, key: &str, seen: &mut Seen) -> bool {
        let Self::Http(line) = self else { return self.swap(key, seen).await };
        let waiting = format!("{key}?wait=30s");
        assert_eq!(ask(line, "PUT", &waiting, "if-none-match: *\r\n", b"held").await, 201);
        assert!(ask(line, "DELETE", key, "", b"").await < 300);
        true
    }
}

async fn ask(line: &mut Line, method: &str, key: &str, headers: &str, body: &[u8]) -> u16 {
    line.ask(method, &["/kv/", key].concat(), headers, body).await
}

fn consul_mode(key: &str) -> &'static str {
    if key.starts_with("strong/") { "consistent" } else { "stale" }
}

pub async fn ask_consul(line: &mut Line, method: &str, key: &str, body: &[u8]) -> u16 {
    line.ask(method, &["/v1/kv/", key].concat(), "", body).await
}

fn varint(value: u64) -> Vec<u8> {
    let low = (value & 0x7f) as u8;
    if value < 0x80 { vec![low] } else { [vec![low | 0x80], varint(value >> 7)].concat() }
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let byte = *bytes.split_off_first()?;
    let high = if byte < 0x80 { 0 } else { take_varint(bytes)? };
    Some(high << 7 | u64::from(byte & 0x7f))
}

/// Encodes a length-delimited protobuf field.
fn field(tag: u8, bytes: &[u8]) -> Vec<u8> {
    [&[tag << 3 | 2][..], &varint(bytes.len() as u64), bytes].concat()
}

/// Encodes a numeric protobuf field.
fn number(tag: u8, value: u64) -> Vec<u8> {
    [vec![tag << 3], varint(value)].concat()
}

/// Returns the number at a path of tags in a protobuf message.
fn find_number(mut message: &[u8], path: &[u64]) -> Option<u64> {
    loop {
        let (head, value) = (take_varint(&mut message)?, take_varint(&mut message)?);
        let is_nested = head & 7 == 2;
        let inner = message.split_off(..if is_nested { value as usize } else { 0 })?;
        if head >> 3 == path[0] {
            return if is_nested { find_number(inner, &path[1..]) } else { Some(value) };
        }
    }
}

/// Reads a value, and returns its revision.
async fn etcd_get(send: &mut SendRequest<Bytes>, key: &str) -> u64 {
    // RangeRequest: key = 1, serializable = 7. RangeResponse: values = 2 (revision = 3)
    let message = [field(1, key.as_bytes()), number(7, (!key.starts_with("strong/")).into())];
    let answer = ask_etcd(send, "KV/Range", &message.concat()).await.expect("a range");
    find_number(&answer, &[2, 3]).expect("the key has a value")
}

fn etcd_put(key: &str, value: &[u8]) -> Vec<u8> {
    // PutRequest: key = 1, value = 2
    [field(1, key.as_bytes()), field(2, value)].concat()
}

/// Calls one of etcd's gRPC methods and returns the response, or `None` if it refuses.
async fn ask_etcd(send: &mut SendRequest<Bytes>, method: &str, message: &[u8]) -> Option<Vec<u8>> {
    let request = Request::post(format!("http://127.0.0.1/etcdserverpb.{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())
        .expect("a request");
    let length = u32::try_from(message.len()).expect("a short message");
    let frame = [&[0], &length.to_be_bytes()[..], message].concat();
    let mut ready = send.clone().ready().await.expect("the connection is open");
    let (answer, mut body) = ready.send_request(request, false).expect("the server reads");
    body.send_data(frame.into(), true).expect("the server reads");
    let mut body = answer.await.expect("an answer").into_body();
    let mut read = Vec::new();
    while let Some(part) = body.data().await {
        let part = part.expect("an answer");
        read.extend_from_slice(&part);
        // The stream may have ended already.
        let _ = body.flow_control().release_capacity(part.len());
    }
    let trailers = body.trailers().await.expect("trailers");
    // Five bytes of framing come before the message.
    (trailers?.get("grpc-status")? == "0").then(|| read.split_off(5))
}
