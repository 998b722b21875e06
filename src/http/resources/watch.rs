//! `/watch/{prefix}`: streams changes as Server-Sent Events (HTML standard, section 9.2).
//!
//! Each event's id is a feed position from which the client can resume. The first message and the
//! heartbeats contain only an id, so that even an idle client has a recent position.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use serde::Serialize;
use tokio::sync::OwnedSemaphorePermit;

use super::operation::{Endpoint, Field, KEY_ERRORS, Reply, endpoint, field};
use crate::api::schema::schema_of;
use crate::api::{Envelope, SupersededItem};
use crate::http::access::{Grant, Right};
use crate::http::answer;
use crate::http::answer::code::Code;
use crate::http::answer::envelope::ContentForm;
use crate::http::answer::error::Error;
use crate::http::request::path;
use crate::http::request::query::{Param, Query, flag};
use crate::http::server::limits::Counted;
use crate::http::state::App;
use crate::model::{Content, Header, Key, Prefix};
use crate::store::feed::{Cause, FeedEntry, FeedPosition, Missed, WatchedChange, Watcher};
use crate::store::{CURRENT_BYTES_MAX, Causal, Entry, StorageError, Superseded};

const EVENTS: &str = "text/event-stream";
const HEARTBEAT: Duration = Duration::from_secs(15);
/// How long clients should wait before reconnecting.
const RETRY_MS: u32 = 1000;
/// A position that belongs to no node, and therefore causes a `reset`.
const NOWHERE: FeedPosition = FeedPosition { epoch: 0, position: 0 };

const SINCE: Param<FeedPosition> =
    Param { doc: "Starts after this event `id` or `Kvs-Position`.", ..super::superseded::SINCE };

const VALUES: Param<bool> = Param {
    name: "values",
    doc: "`false` omits the values.",
    schema: schema_of::<bool>,
    read: |text| flag("values", text),
};

const LAST_EVENT_ID: Field =
    field("Last-Event-ID", "Overrides `since`. Browsers send it automatically when reconnecting.");

pub(crate) static WATCH: Endpoint = Endpoint {
    summary: "Streams every change under a prefix, starting now or at `since`. `put`, `delete` \
              and `expire` events contain an envelope, and `superseded` events contain an item of \
              `/superseded`. A `reset` event means the client missed changes and must read the \
              keys again. Events are never coalesced.",
    query: &[&SINCE, &VALUES],
    headers: &[&LAST_EVENT_ID],
    answers: &[Reply::raw(200, &[EVENTS], "A stream that stays open until either side closes it.")],
    errors: &[KEY_ERRORS, &[Code::Syncing, Code::BadCursor]],
    example_path: Some("/watch/app"),
    example: "\n\nretry: 1000\n\n",
    ..endpoint("watch", Right::ReadPrefix, |app, request| {
        Box::pin(async move { watch(app, &request) })
    })
};

fn watch(app: &Arc<App>, request: &Request) -> Result<Response, Error> {
    let prefix = path::prefix(request.uri().path(), "/watch")?;
    let mut query = Query::parse(WATCH.query, request.uri().query())?;
    let since = query.take(&SINCE)?;
    let values = query.take(&VALUES)?.unwrap_or(true);
    query.finish()?;
    let last = request.headers().get(LAST_EVENT_ID.name).filter(|id| !id.is_empty());
    let last = last.map(|id| id.to_str().unwrap_or_default());
    let since = last.map(|id| FeedPosition::parse(id).unwrap_or(NOWHERE)).or(since);
    app.check_serving()?;
    let grant = Grant::of(request.extensions());
    let permits = app.waits.place(grant.address, grant.token_id(), None)?;
    let place = (permits, Counted::new(&app.state.metrics.watchers));
    let app = Arc::clone(app);
    let since = since.unwrap_or_else(|| app.state.store.feed_position());
    let watcher = app.state.store.watch(prefix, Some(since));
    let begin = Bytes::from(format!("{}retry: {RETRY_MS}\n\n", id_only(since)));
    let stream = EventStream { app, watcher, values, begin: Some(begin), grant, _place: place };
    let texts = futures_util::stream::unfold(stream, async |mut stream| {
        let text = stream.next().await?;
        Some((Ok::<_, Infallible>(text), stream))
    });
    Ok(answer::ok(EVENTS, Body::from_stream(texts)))
}

struct EventStream {
    app: Arc<App>,
    watcher: Watcher,
    values: bool,
    begin: Option<Bytes>,
    grant: Grant,
    /// Counts this stream against the connection limit for watches.
    _place: (Vec<OwnedSemaphorePermit>, Counted),
}

impl EventStream {
    /// Returns the next message, or `None` if the node is stopping or the token is no longer valid.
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
            () = tokio::time::sleep(HEARTBEAT) => {
                return Some(id_only(self.watcher.position()).into());
            }
        };
        Some(self.reset(missed))
    }

    fn reset(&mut self, Missed { entries }: Missed) -> Bytes {
        self.app.state.metrics.watch_resets.inc();
        tracing::debug!(entries, "a watcher missed changes; sending a reset");
        let position = self.watcher.position();
        event("reset", position, &serde_json::json!({ "position": position.to_string() }))
    }

    /// Returns the event for a change, rendering it only once for all watchers.
    async fn text(&self, change: &WatchedChange) -> Bytes {
        let cell = if self.values { &change.whole } else { &change.bare };
        let text = cell.get_or_init(|| render(&self.app, &change.entry, change.at, self.values));
        text.await.clone()
    }
}

/// Renders a change. If its value cannot be read, the event is still sent without it.
async fn render(app: &App, entry: &FeedEntry, position: FeedPosition, values: bool) -> Bytes {
    let FeedEntry { key, header, cause, .. } = entry;
    match (cause, &header.content) {
        (Cause::Superseded { report }, _) => {
            let item = lost(app, *report, key, header, values).await;
            event("superseded", position, &SupersededItem::of(&item, ContentForm::Readable))
        }
        (Cause::Expiry, _) => event("expire", position, &Envelope::bare(key, header)),
        (Cause::LetGo, _) | (_, Content::Tombstone) => {
            event("delete", position, &Envelope::of_delete(key, header))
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
            event("put", position, &Envelope::of_read(key, &whole, ContentForm::Readable))
        }
    }
}

/// Loads the value of this exact version, if it is small and still stored.
async fn value(app: &App, key: &Key, header: &Header) -> Option<Bytes> {
    if header.content.size() > CURRENT_BYTES_MAX {
        return None;
    }
    let found = app.state.store.revision(key, header.version.uuid).await;
    found.inspect_err(log_unreadable).ok()?.filter(|revision| revision.header == *header)?.body
}

/// Loads the report of a lost write, omitting large values.
async fn lost(app: &App, report: u64, key: &Key, header: &Header, values: bool) -> Superseded {
    let store = &app.state.store;
    let epoch = store.feed_position().epoch;
    let before = FeedPosition { epoch, position: report.saturating_sub(1) };
    let bytes_max = usize::try_from(CURRENT_BYTES_MAX).unwrap_or(usize::MAX);
    let page = store.superseded(&Prefix::all(), Some(before), 1, bytes_max).await;
    let page = page.inspect_err(log_unreadable).ok();
    let item = page.filter(|page| page.next.position == report);
    let item = item.and_then(|page| page.items.into_iter().next());
    let mut item = item.unwrap_or_else(|| Superseded {
        // The report was dismissed, or evicted to make room for newer ones.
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

fn log_unreadable(error: &StorageError) {
    tracing::warn!(%error, "cannot read a value; sending the watch event without it");
}

/// Formats a message that updates the client's position without dispatching an event.
fn id_only(position: FeedPosition) -> String {
    format!("id: {position}\n\n")
}

/// Formats an event. JSON has line breaks only between tokens, so spaces can replace them.
fn event<T: Serialize>(name: &str, position: FeedPosition, data: &T) -> Bytes {
    // Serializing strings and numbers cannot fail.
    let data = serde_json::to_string(data).unwrap_or_default().replace(['\n', '\r'], " ");
    format!("event: {name}\nid: {position}\ndata: {data}\n\n").into()
}
