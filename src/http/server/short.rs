//! The short way: plain reads and writes, answered straight from the bytes of the connection.
//!
//! A request is *plain* if it is a `GET` or `PUT` of `/kv/{key}` in HTTP/1.1, has no query, has
//! only the header fields in [`PLAIN`], and fits in [`BYTES_MAX`]. Anything else takes the long
//! way, through hyper, [`Front::answer`] and the handlers. So does every request on a connection
//! that [`Short::new`] turns down.
//!
//! Both ways send the same bytes. The short way consumes a request only if it answers it, and never
//! decides where any other request ends: hyper does, and then hands the connection back.
//!
//! Pipelined responses share a send. Consecutive writes are queued together so that they can share
//! a sync, and any other request waits for the writes before it.

use std::io::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, UNIX_EPOCH};

use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use bytes::{Buf as _, Bytes};
use futures_util::FutureExt as _;
use httpdate::HttpDate;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::activity::{Activity, ConnectionState};
use super::connection::Socket;
use super::front::{Front, NO_CACHE, log_failure};
use super::turns::Contender;
use crate::api::Written;
use crate::http::answer::error::{Error, RefusalForm};
use crate::http::answer::{self, JSON};
use crate::http::request::{date, etag, headers, path};
use crate::http::resources;
use crate::model::{Condition, Content, ContentType, Key, Tags};
use crate::store::{Change, Lifetime, Queued, Write};

/// The header fields of a plain request. Each may appear once, and only `Host` is required.
const PLAIN: [(&str, Accept); 9] = [
    ("host", |head, value| (!value.is_empty()).then(|| head.host = Some(value))),
    ("content-length", |head, value| length(value).map(|bytes| head.body_bytes = bytes)),
    ("content-type", |head, value| media_type(value).map(|it| head.content_type = Some(it))),
    ("if-match", |head, value| etag::single(value).map(|uuid| head.expected = Some(uuid))),
    ("connection", |_, value| value.eq_ignore_ascii_case(b"keep-alive").then_some(())),
    ("user-agent", IGNORED),
    ("accept", IGNORED),
    ("accept-encoding", IGNORED),
    ("accept-language", IGNORED),
];
/// Records a field's value, or returns `None` if it is not plain.
type Accept = for<'a> fn(&mut Head<'a>, &'a [u8]) -> Option<()>;
const IGNORED: Accept = |_, _| Some(());

/// The limit for a request and for a value that is read. Responses are sent once they reach it too.
const BYTES_MAX: usize = 16 << 10;
/// How many writes one connection may have queued.
const WRITES_MAX: usize = 64;
/// Changing ways has a cost, so while no request is plain, hyper gets ever more, up to this many.
const LOAN_MAX: u32 = 32;
/// How long to wait for the rest of a request, since some clients send the body separately. The
/// long way has the timeouts for slower ones.
const REST_WAIT: Duration = Duration::from_millis(10);

#[derive(Default)]
struct Head<'a> {
    path: &'a str,
    is_put: bool,
    host: Option<&'a [u8]>,
    content_type: Option<ContentType>,
    expected: Option<Uuid>,
    body_bytes: usize,
}

/// Why the next request cannot be answered here.
enum Halt {
    Incomplete,
    Long,
}

/// Returns the head, body and total size of the plain request at the start of `input`.
fn parse(input: &[u8]) -> Result<(Head<'_>, &[u8], usize), Halt> {
    let is_put = match input.first_chunk().ok_or(Halt::Incomplete)? {
        b"GET /kv/" => false,
        b"PUT /kv/" => true,
        _ => return Err(Halt::Long),
    };
    let mut fields = [httparse::EMPTY_HEADER; PLAIN.len()];
    let mut request = httparse::Request::new(&mut fields);
    let head_bytes = match request.parse(input) {
        Ok(httparse::Status::Complete(bytes)) if request.version == Some(1) => bytes,
        Ok(httparse::Status::Partial) if input.len() < BYTES_MAX => return Err(Halt::Incomplete),
        _ => return Err(Halt::Long),
    };
    let is_usual = |b: u8| b.is_ascii_alphanumeric() || b"/-._~%:@+=,".contains(&b);
    let path = request.path.filter(|path| path.bytes().all(is_usual)).ok_or(Halt::Long)?;
    let (mut head, mut seen) = (Head { path, is_put, ..Head::default() }, [false; PLAIN.len()]);
    for field in &*request.headers {
        let mut unseen = PLAIN.iter().zip(&mut seen).filter(|(_, seen)| !**seen);
        let row = unseen.find(|((name, _), _)| field.name.eq_ignore_ascii_case(name));
        let ((_, accept), seen) = row.ok_or(Halt::Long)?;
        accept(&mut head, field.value).ok_or(Halt::Long)?;
        *seen = true;
    }
    // A PUT needs a body, and a GET may have neither a body nor a condition.
    let size = head_bytes + head.body_bytes;
    if size > BYTES_MAX || is_put != (head.body_bytes > 0) || (!is_put && head.expected.is_some()) {
        return Err(Halt::Long);
    }
    Ok((head, input.get(head_bytes..size).ok_or(Halt::Incomplete)?, size))
}

fn length(value: &[u8]) -> Option<usize> {
    let digits = str::from_utf8(value).ok().filter(|text| !text.starts_with('+'))?;
    digits.parse::<u16>().ok().map(usize::from)
}

fn media_type(value: &[u8]) -> Option<ContentType> {
    headers::parse_content_type(str::from_utf8(value).ok()?).ok()
}

/// A write that has not been answered yet.
struct Put<'a> {
    key: Key,
    queued: Queued,
    contender: Option<Contender<'a>>,
    began: Instant,
    _permit: OwnedSemaphorePermit,
}

/// The short way of one connection.
pub(super) struct Short<'a> {
    front: &'a Front,
    conn: &'a ConnectionState,
    stop: &'a CancellationToken,
    route: Option<usize>,
    /// The last `Host` that the wall accepted.
    host: Option<Vec<u8>>,
    puts: Vec<Put<'a>>,
    output: Vec<u8>,
    /// The current second and its text.
    date: Option<(u64, String)>,
    /// Set once the client has closed the connection, or a response has announced its end.
    closes: bool,
    /// How often hyper has taken over since the last plain request.
    loans: u32,
    /// Whether the node was overloaded at the start of this batch.
    sheds: bool,
}

impl<'a> Short<'a> {
    /// Returns `None` if the connection's requests need tokens, rate limits, CORS or a log line, or
    /// if it is over the connection limit.
    pub(super) fn new(
        front: &'a Front,
        conn: &'a ConnectionState,
        stop: &'a CancellationToken,
    ) -> Option<Self> {
        let (route, (host, puts, output, date, closes, loans, sheds)) =
            (resources::find("/kv"), Default::default());
        (front.app.access.is_unrestricted(conn.peer)
            && front.app.state.config.http.origins.is_empty()
            && !Front::logs_requests()
            && !conn.is_surplus())
        .then_some(Self {
            front,
            conn,
            stop,
            route,
            host,
            puts,
            output,
            date,
            closes,
            loans,
            sheds,
        })
    }

    /// Serves plain requests until [`Socket::unread`] starts with one for hyper. Returns how many
    /// requests hyper should serve, or `None` if the connection should close.
    pub(super) async fn serve(&mut self, socket: &mut Socket) -> Option<u32> {
        let mut has_waited = false;
        loop {
            let mut halt = None;
            while halt.is_none() && self.has_room() {
                halt =
                    self.answer(&socket.unread).await.map(|size| socket.unread.advance(size)).err();
            }
            if self.conn.is_busy() {
                self.finish_puts(true).await;
                self.conn.enter(Activity::Flushing);
                socket.write_all(&self.output).await.ok()?;
                socket.flush().await.ok()?;
                self.output.clear();
                self.output.shrink_to(BYTES_MAX);
                has_waited = false;
            }
            let Socket { transport, unread, .. } = socket;
            unread.reserve(BYTES_MAX.saturating_sub(unread.len()));
            match halt {
                _ if self.closes => return None,
                None => {}
                Some(Halt::Incomplete) if unread.is_empty() => {
                    self.closes = transport.read_buf(unread).await.ok()? == 0;
                }
                Some(Halt::Incomplete) if !has_waited => {
                    has_waited = true;
                    self.conn.on_read();
                    timeout(REST_WAIT, transport.read_buf(unread)).await.unwrap_or(Ok(0)).ok()?;
                }
                Some(_) => {
                    self.loans = LOAN_MAX.min(self.loans + 1);
                    return Some(self.loans);
                }
            }
        }
    }

    /// Whether another request can join the batch. None can follow a swap, because its refusal may
    /// be large and its turn may decide it again. Pipelines must not fill the writer's queue.
    fn has_room(&self) -> bool {
        self.output.len() < BYTES_MAX
            && self.puts.len() < WRITES_MAX
            && self.puts.last().is_none_or(|put| {
                put.contender.is_none() && !self.front.app.state.store.has_backlog()
            })
    }

    /// Answers or queues the request at the start of `input`, and returns its size.
    async fn answer(&mut self, input: &[u8]) -> Result<usize, Halt> {
        let (head, body, size) = parse(input)?;
        let Front { app, wall, pressure, .. } = self.front;
        let key = path::key(head.path, "/kv").map_err(|_| Halt::Long)?;
        if self.host.as_deref() != head.host {
            self.host = head.host.filter(|host| wall.accepts(host)).map(<[u8]>::to_vec);
        }
        if self.host.is_none() || self.stop.is_cancelled() || app.check_serving().is_err() {
            return Err(Halt::Long);
        }
        let began = app.state.clock.instant();
        let is_first = !self.conn.is_busy();
        self.conn.enter(Activity::Handling);
        // A long pipeline must not starve other connections.
        tokio::task::consume_budget().await;
        // A batch counts once, so that one client cannot pass for a crowd.
        if is_first {
            self.sheds = pressure.is_overloaded(&app.state.clock).await;
        }
        let admitted = match self.sheds {
            true => Err(Error::TooManyRequests),
            false if head.is_put => app.check_taking_writes(),
            false => Ok(()),
        };
        if let Err(error) = admitted {
            self.finish_puts(false).await;
            let method = if head.is_put { Method::PUT } else { Method::GET };
            self.refuse(&method, error.into_response(), began);
        } else if head.is_put {
            self.queue_put(key, head, body, began).ok_or(Halt::Long)?;
        } else {
            self.finish_puts(false).await;
            self.get(key, began).ok_or(Halt::Long)?;
        }
        // Some clients send an empty line after a body (RFC 9112, section 2.2).
        Ok(if input.get(size..size + 2) == Some(b"\r\n") { size + 2 } else { size })
    }

    /// Returns `None` if the value is large or cannot be read.
    fn get(&mut self, key: Key, began: Instant) -> Option<()> {
        let state = &self.front.app.state;
        let position = state.store.feed_position();
        let found = catch_unwind(AssertUnwindSafe(|| state.store.peek(&key))).ok()?.ok()?;
        let Some(entry) = found else {
            let missing = answer::positioned(position, Err(Error::KeyNotFound(key)));
            self.refuse(&Method::GET, missing, began);
            return Some(());
        };
        let (header, body) = (&entry.header, entry.body.filter(|body| body.len() <= BYTES_MAX)?);
        let Content::Value { content_type, .. } = &header.content else { return None };
        let written_at = header.version.timestamp;
        self.begin(StatusCode::OK, content_type.as_str(), header.version.uuid);
        let modified = http_date(date::second(written_at.min(state.clock.now())));
        // Writing to a vector cannot fail.
        let _ = write!(self.output, "\r\nlast-modified: {modified}");
        self.push("\r\nkvs-timestamp: ", itoa::Buffer::new().format(written_at.micros()));
        self.push_uuid("\r\nkvs-origin: ", header.origin.uuid());
        if let Some(at) = header.expires_at {
            self.push("\r\nkvs-expires-at: ", at.rfc3339());
        }
        self.push("\r\nx-content-type-options: ", "nosniff");
        self.push("\r\ncontent-security-policy: ", "sandbox");
        let _ = write!(self.output, "\r\naccept-ranges: bytes\r\nkvs-position: {position}");
        self.end(&Method::GET, StatusCode::OK, state.clock.uuid(), &body, began);
        Some(())
    }

    /// Returns `None` if the write is audited or not allowed, or would have to wait for room.
    fn queue_put(&mut self, key: Key, head: Head<'_>, body: &[u8], began: Instant) -> Option<()> {
        let app = &self.front.app;
        if app.state.store.is_audited() || body.len() > app.state.config.limits.value_bytes_max {
            return None;
        }
        app.check_cas(head.expected.is_some()).ok()?;
        let permit = app.bodies.small_now(body.len())?;
        let content_type = head.content_type.unwrap_or_else(ContentType::octet_stream);
        let change = Change::put(content_type, Bytes::copy_from_slice(body), Lifetime::Unbounded);
        let conditions =
            head.expected.iter().map(|uuid| Condition::Match(Tags::These(vec![*uuid])));
        let write =
            Write { key: key.clone(), change, conditions: conditions.collect(), uuid: None };
        let contender = app.turns.enter(&write);
        let queued = app.state.store.try_queue(write, began)?;
        self.puts.push(Put { key, queued, contender, began, _permit: permit });
        Some(())
    }

    /// Waits for the queued writes and answers them. `may_close` is whether no response follows.
    async fn finish_puts(&mut self, may_close: bool) {
        let (state, mut puts) = (&self.front.app.state, std::mem::take(&mut self.puts));
        for (left, put) in (0..puts.len()).rev().zip(puts.drain(..)) {
            let mut result = put.queued.result().await;
            if let Some(contender) = put.contender {
                result = Box::pin(contender.settle(&state.store, result)).await;
            }
            self.closes = may_close && left == 0 && self.stop.is_cancelled();
            let result =
                result.map_err(|why| Error::of_write(why, &put.key, RefusalForm::default()));
            let answered = result.and_then(|written| {
                let body = answer::to_json(&Written::of(put.key, &written), 256)?;
                let status = written.previous.map_or(StatusCode::CREATED, |_| StatusCode::OK);
                self.begin(status, JSON, written.header.version.uuid);
                self.end(&Method::PUT, status, state.clock.uuid(), &body, put.began);
                Ok(())
            });
            if let Err(error) = answered {
                self.refuse(&Method::PUT, error.into_response(), put.began);
            }
        }
        self.puts = puts;
    }

    fn refuse(&mut self, method: &Method, response: Response, began: Instant) {
        let (status, id) = (response.status(), self.front.app.state.clock.uuid());
        if status.is_server_error() {
            log_failure(&response, &answer::uuid_header(id), method, self.route);
        }
        self.push_status(status);
        for (name, value) in response.headers() {
            self.push("\r\n", name);
            self.push(": ", value);
        }
        let body = axum::body::to_bytes(response.into_body(), usize::MAX).now_or_never();
        let Some(Ok(body)) = body else { unreachable!("the body of an error is in memory") };
        self.end(method, status, id, &body, began);
    }

    fn begin(&mut self, status: StatusCode, content_type: &str, version: Uuid) {
        self.push_status(status);
        self.push("\r\ncontent-type: ", content_type);
        self.push_uuid("\r\netag: \"", version);
        self.output.push(b'"');
    }

    /// Adds the fields that all responses have and the body, and counts the response.
    fn end(&mut self, method: &Method, status: StatusCode, id: Uuid, body: &[u8], began: Instant) {
        let Front { app, node, keep_alive, counts, .. } = self.front;
        self.push("\r\nkvs-node: ", node);
        self.push_uuid("\r\nx-request-id: ", id);
        self.push("\r\ncache-control: ", NO_CACHE);
        if self.closes {
            self.push("\r\nconnection: ", "close");
        } else {
            self.push("\r\nconnection: keep-alive\r\nkeep-alive: ", keep_alive);
        }
        self.push("\r\ncontent-length: ", itoa::Buffer::new().format(body.len()));
        let second = date::second(app.state.clock.now());
        let date = self.date.take().filter(|(at, _)| *at == second);
        let date = date.unwrap_or_else(|| (second, http_date(second).to_string()));
        self.push("\r\ndate: ", &date.1);
        self.date = Some(date);
        self.push("\r\n\r\n", body);
        counts.count(method, self.route, status, (app.state.clock.instant() - began).as_secs_f64());
        app.state.metrics.http_plain_requests.inc();
        self.loans = 0;
    }

    fn push_status(&mut self, status: StatusCode) {
        self.push("HTTP/1.1 ", status.as_str());
        self.push(" ", status.canonical_reason().unwrap_or_default());
    }

    fn push_uuid(&mut self, before: &str, uuid: Uuid) {
        self.push(before, uuid.hyphenated().encode_lower(&mut Uuid::encode_buffer()));
    }

    #[inline]
    fn push(&mut self, before: &str, value: impl AsRef<[u8]>) {
        self.output.extend_from_slice(before.as_bytes());
        self.output.extend_from_slice(value.as_ref());
    }
}

fn http_date(second: u64) -> HttpDate {
    HttpDate::from(UNIX_EPOCH + Duration::from_secs(second))
}
