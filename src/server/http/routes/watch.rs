//! `/watch/{prefix}`: streams changes as Server-Sent Events (HTML standard, section 9.2).
//!
//! Each event's id is a feed position from which the client can resume. The first message and the
//! heartbeats contain only an id, so that even an idle client has a recent position. axum's `Sse`
//! is not used because it would render each change again for every watcher.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::envelope::{self, ContentForm::Readable};
use crate::http::extract::{Params, ReadPrefix};
use crate::http::respond::{self, EVENT_STREAM};
use crate::ops::{Error, Event, NOWHERE, Ops, WatchOptions};
use kvs_client::api::schema::PositionSchema;
use kvs_store::feed::FeedPosition;

/// How long clients should wait before reconnecting.
const RETRY_MS: u32 = 1000;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct WatchQuery {
    /// Starts after this event `id` or `Kvs-Position`.
    #[schemars(with = "PositionSchema")]
    since: Option<String>,
    /// `false` omits the values.
    values: Option<bool>,
    /// `true` starts with a `reset`, follows each `reset` with a `put` for every current value, and
    /// sends `ready` once the client is up to date. From then on, `ready` marks the end of one or
    /// more whole commits. No `put` omits its value.
    mirror: bool,
}

pub(in crate::http) async fn watch(
    State(ops): State<Arc<Ops>>,
    ReadPrefix(caller, prefix): ReadPrefix,
    Params(query): Params<WatchQuery>,
    headers: HeaderMap,
) -> Result<Response, Error> {
    let parse = |text: &str| FeedPosition::parse(text).ok_or(Error::BAD_CURSOR);
    let mut since = query.since.as_deref().map(parse).transpose()?;
    // A browser cannot change the id that it sends, so an invalid one must not be an error.
    if let Some(id) = headers.get("last-event-id").filter(|id| !id.is_empty()) {
        since = Some(FeedPosition::parse(id.to_str().unwrap_or_default()).unwrap_or(NOWHERE));
    }
    let with_values = query.values.unwrap_or(true);
    let options = WatchOptions { prefix, since, with_values, is_mirror: query.mirror, render };
    let watch = Box::new(ops.watch(caller, options)?);
    let first = Bytes::from(format!("id: {}\n\nretry: {RETRY_MS}\n\n", watch.start));
    let events = stream::unfold(watch, async |mut watch| Some((watch.next().await?, watch)));
    let messages = stream::iter([first]).chain(events).map(Ok::<_, !>);
    Ok(respond::ok(EVENT_STREAM, Body::from_stream(messages)))
}

fn render(at: FeedPosition, event: Event<'_>, to: &mut Vec<u8>) {
    match event {
        Event::Put(key, entry) => append("put", at, &envelope::of_read(key, &entry, Readable), to),
        Event::BarePut(key, header) => append("put", at, &envelope::of_header(key, header), to),
        Event::Delete(key, header) => append("delete", at, &envelope::of_delete(key, header), to),
        Event::Expire(key, header) => append("expire", at, &envelope::of_header(key, header), to),
        Event::Superseded(item) => {
            append("superseded", at, &envelope::superseded(&item, Readable), to);
        }
        Event::Reset => append("reset", at, &json!({ "position": at.to_string() }), to),
        Event::Ready => append("ready", at, &json!({ "position": at.to_string() }), to),
        Event::Heartbeat => to.extend(format!("id: {at}\n\n").as_bytes()),
    }
}

fn append(name: &str, id: FeedPosition, data: &impl Serialize, to: &mut Vec<u8>) {
    to.extend(format!("event: {name}\nid: {id}\ndata: ").as_bytes());
    let start = to.len();
    // Serializing strings and numbers cannot fail.
    let _ = serde_json::to_writer(&mut *to, data);
    // JSON has line breaks only between tokens, so spaces can replace them.
    for byte in to.iter_mut().skip(start).filter(|byte| matches!(byte, b'\n' | b'\r')) {
        *byte = b' ';
    }
    to.extend(b"\n\n");
}
