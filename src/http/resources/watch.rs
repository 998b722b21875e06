//! `/watch/{prefix}`: every change below a prefix, as it happens (Server-Sent Events).
//!
//! The texts are those of the HTML standard, section 9.2. Each event has the position behind it as
//! its id, so that a client that comes back goes on there; so has a block without an event, which
//! comes first and whenever nothing happens for a while.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::handler::Handler as _;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderValue};
use axum::response::Response;
use bytes::Bytes;
use schemars::json_schema;
use serde::Serialize;
use tokio::sync::OwnedSemaphorePermit;

use super::operation::{
    AnswerForm, ApiOperation, Example, HeaderField, KEY_ERRORS, Resource, Verb,
};
use super::superseded::SupersededItem;
use crate::http::access::{Grant, Right};
use crate::http::answer::code::Code;
use crate::http::answer::envelope::{AnyEnvelope, ContentForm, Envelope};
use crate::http::answer::error::Error;
use crate::http::request::path;
use crate::http::request::query::{Param, Query};
use crate::http::server::limits::Counted;
use crate::http::state::{App, Ctx};
use crate::model::{Content, Header, Key, Prefix};
use crate::store::feed::{Cause, FeedEntry, FeedPosition, Missed, WatchedChange, Watcher};
use crate::store::{CURRENT_BYTES_MAX, Causal, Entry, ReadError, Superseded};

const BASE: &str = "/watch";
const EVENTS: &str = "text/event-stream";
/// How often the position is told while nothing happens.
const HEARTBEAT: Duration = Duration::from_secs(15);
/// How long a client is to wait before it comes back, in milliseconds.
const RETRY_MS: u32 = 1000;

pub(crate) static RESOURCE: Resource =
    Resource { base: BASE, template: "/watch/{prefix}", has_rest: true, operations: &[&WATCH] };

/// Where the changes begin.
const SINCE: Param<FeedPosition> = Param {
    name: "since",
    doc: "Begins after this position: the `id` of an event, or the `Kvs-Position` of an answer.",
    schema: |_| json_schema!({ "type": "string", "pattern": "^[0-9a-f]{16}-[0-9]+$" }),
    read: |text| FeedPosition::parse(text).ok_or(Error::BadCursor),
};

/// Whether events have content.
const VALUES: Param<()> = Param {
    name: "values",
    doc: "`false` leaves out the values.",
    schema: |_| json_schema!({ "const": "false" }),
    read: |text| match text {
        "false" => Ok(()),
        _ => Err(Error::bad("`values` can only be false; otherwise leave it out")),
    },
};

const LAST_EVENT_ID: HeaderField = HeaderField {
    name: "Last-Event-ID",
    doc: "The `id` after which to go on; it counts before `since`. Browsers send it by themselves.",
};

static WATCH: ApiOperation = ApiOperation {
    id: "watch",
    verb: Verb::Get,
    right: Right::ReadPrefix,
    handler: |request, app| watch.call(request, app),
    summary: "Sends every change below a prefix as it happens, from now on or from `since`: the \
              events `put`, `delete`, `expire` and `superseded`, each with an envelope or an item \
              of `/superseded`, and `reset` where changes are lost to this client, which must \
              then read the keys again. Nothing is coalesced.",
    query: &[&SINCE, &VALUES],
    headers: &[&LAST_EVENT_ID],
    body: None,
    answers: &[AnswerForm {
        status: 200,
        when: "The stream begins, and goes on until one of the two ends it.",
        media_types: &[EVENTS],
        schema: None,
        headers: &[],
    }],
    errors: &[KEY_ERRORS, &[Code::Syncing, Code::BadCursor]],
    example: Example {
        path: "/watch/app",
        headers: &[],
        body: "",
        status: 200,
        answer: "\n\nretry: 1000\n\n",
    },
};

/// The content of a `reset`.
#[derive(Serialize)]
struct ResetData {
    /// What the keys hold now includes all changes up to here.
    position: String,
}

async fn watch(ctx: Ctx, request: Request) -> Result<Response, Error> {
    let app = &ctx.0;
    let prefix = path::prefix(request.uri().path(), BASE)?;
    let mut query = Query::parse(WATCH.query, request.uri().query())?;
    let since = query.take(&SINCE)?;
    let values = query.take(&VALUES)?.is_none();
    query.finish()?;
    let since = last_event_id(request.headers()).or(since);
    app.check_serving()?;
    let place = (app.waits.connection()?, Counted::new(&app.state.metrics.watchers));
    let grant = Grant::of(request.extensions());
    Ok(events(Arc::clone(app), &prefix, since, values, (place, grant)))
}

/// Where a client was. An id that no node gives is as good as one of another node.
fn last_event_id(headers: &HeaderMap) -> Option<FeedPosition> {
    let id = headers.get(LAST_EVENT_ID.name)?.to_str().unwrap_or_default();
    Some(FeedPosition::parse(id).unwrap_or(FeedPosition { epoch: 0, position: 0 }))
}

fn events(
    app: Arc<App>,
    prefix: &Prefix,
    since: Option<FeedPosition>,
    values: bool,
    (place, grant): ((OwnedSemaphorePermit, Counted), Grant),
) -> Response {
    let since = since.unwrap_or_else(|| app.state.store.feed_position());
    let watcher = app.state.store.watch(prefix.clone(), Some(since));
    let begin = Bytes::from(format!("{}retry: {RETRY_MS}\n\n", alone(since)));
    let stream = EventStream { app, watcher, values, begin: Some(begin), grant, _place: place };
    let texts = futures_util::stream::unfold(stream, async |mut stream| {
        let text = stream.next().await?;
        Some((Ok::<_, Infallible>(text), stream))
    });
    let mut response = Response::new(Body::from_stream(texts));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(EVENTS));
    response
}

/// One client's events.
struct EventStream {
    app: Arc<App>,
    watcher: Watcher,
    values: bool,
    begin: Option<Bytes>,
    grant: Grant,
    /// One of the connections that watches may hold.
    _place: (OwnedSemaphorePermit, Counted),
}

impl EventStream {
    /// The next text; `None` when this node stops, or the token has ended.
    async fn next(&mut self) -> Option<Bytes> {
        if let Some(begin) = self.begin.take() {
            return Some(begin);
        }
        let missed = tokio::select! {
            biased;
            () = self.app.stop.cancelled() => return None,
            _ = self.grant.ended() => return None,
            change = self.watcher.next() => match change {
                Ok(change) => return Some(self.text(&change).await),
                Err(missed) => missed,
            },
            () = tokio::time::sleep(HEARTBEAT) => return Some(alone(self.watcher.position()).into()),
        };
        Some(self.reset(missed))
    }

    fn reset(&mut self, Missed { entries }: Missed) -> Bytes {
        self.app.state.metrics.watch_resets.inc();
        tracing::debug!(entries, "a watcher missed changes and is told to read again");
        let position = self.watcher.position();
        event("reset", position, &ResetData { position: position.to_string() })
    }

    /// The event of a change, made once for all who get it.
    async fn text(&self, change: &WatchedChange) -> Bytes {
        let cell = if self.values { &change.whole } else { &change.bare };
        let text = cell.get_or_init(|| shown(&self.app, &change.entry, change.at, self.values));
        text.await.clone()
    }
}

/// The text of a change. What cannot be read is left out of it; the event never is.
async fn shown(app: &App, entry: &FeedEntry, position: FeedPosition, values: bool) -> Bytes {
    let FeedEntry { key, header, cause, .. } = entry;
    match (cause, &header.content) {
        (Cause::Superseded { report }, _) => {
            let item = lost(app, *report, key, header, values).await;
            event("superseded", position, &SupersededItem::of(&item, ContentForm::Readable))
        }
        (Cause::Expiry, _) => event("expire", position, &Envelope::bare(key, header)),
        (Cause::LetGo, _) | (_, Content::Tombstone) => {
            event("delete", position, &AnyEnvelope::deleted(key, header))
        }
        (_, Content::Value { .. }) if !values => {
            event("put", position, &Envelope::bare(key, header))
        }
        (_, Content::Value { .. }) => {
            let body = match &entry.body {
                Some(body) => Some(body.clone()),
                None => value(app, key, header).await,
            };
            let whole = Entry { header: header.clone(), body };
            event("put", position, &AnyEnvelope::of(key, &whole, ContentForm::Readable))
        }
    }
}

/// The value of this very version, where it is small and this node still keeps it.
async fn value(app: &App, key: &Key, header: &Header) -> Option<Bytes> {
    if header.content.size() > CURRENT_BYTES_MAX {
        return None;
    }
    match app.state.store.revision(key, header.version.uuid).await {
        Ok(found) => found.filter(|revision| revision.header == *header)?.body,
        Err(error) => {
            unread(&error);
            None
        }
    }
}

/// The report of a lost write, with values where they are small.
async fn lost(app: &App, report: u64, key: &Key, header: &Header, values: bool) -> Superseded {
    let store = &app.state.store;
    let epoch = store.feed_position().epoch;
    let before = FeedPosition { epoch, position: report.saturating_sub(1) };
    let bytes_max = usize::try_from(CURRENT_BYTES_MAX).unwrap_or(usize::MAX);
    let page = store.superseded(&Prefix::all(), Some(before), 1, bytes_max).await;
    let page = page.inspect_err(unread).ok();
    let item = page.filter(|page| page.next.position == report);
    let item = item.and_then(|page| page.items.into_iter().next());
    let mut item = item.unwrap_or_else(|| Superseded {
        // it was dropped for newer ones
        key: key.clone(),
        at: app.state.clock.now(),
        causal: Causal::Unknown,
        txn: None,
        lost: Entry { header: header.clone(), body: None },
        winner: None,
    });
    for entry in std::iter::once(&mut item.lost).chain(&mut item.winner) {
        if !values || entry.header.content.size() > CURRENT_BYTES_MAX {
            entry.body = None;
        }
    }
    item
}

fn unread(error: &ReadError) {
    tracing::warn!(%error, "a watcher gets a change without its value");
}

/// A block that says where to go on, and dispatches no event.
fn alone(position: FeedPosition) -> String {
    format!("id: {position}\n\n")
}

/// An event. JSON has line breaks between tokens only, where a space does as well.
fn event<T: Serialize>(name: &str, position: FeedPosition, data: &T) -> Bytes {
    // plain texts and numbers always serialize
    let data = serde_json::to_string(data).unwrap_or_default().replace(['\n', '\r'], " ");
    format!("event: {name}\nid: {position}\ndata: {data}\n\n").into()
}
