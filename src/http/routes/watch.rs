//! `/watch/{prefix}`: streams changes as Server-Sent Events (HTML standard, section 9.2).
//!
//! Each event's id is a feed position from which the client can resume. The first message and the
//! heartbeats contain only an id, so that even an idle client has a recent position. axum's `Sse`
//! is not used because it would render each change again for every watcher.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{json, to_string};

use super::superseded::parse_position;
use crate::api::envelope::ContentForm::Readable;
use crate::api::schema::PositionSchema;
use crate::api::{Envelope, SupersededItem};
use crate::http::extract::{Params, ReadPrefix};
use crate::http::respond::{self, EVENT_STREAM};
use crate::ops::{Error, Event, Ops};
use crate::store::feed::FeedPosition;

/// How long clients should wait before reconnecting.
const RETRY_MS: u32 = 1000;
/// A position that belongs to no node, and therefore causes a `reset`.
const NOWHERE: FeedPosition = FeedPosition { epoch: 0, position: 0 };

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct WatchQuery {
    /// Starts after this event `id` or `Kvs-Position`.
    #[schemars(with = "PositionSchema")]
    since: Option<String>,
    /// `false` omits the values.
    values: Option<bool>,
}

pub(in crate::http) async fn watch(
    State(ops): State<Arc<Ops>>,
    ReadPrefix(caller, prefix): ReadPrefix,
    Params(query): Params<WatchQuery>,
    headers: HeaderMap,
) -> Result<Response, Error> {
    let mut since = query.since.as_deref().map(parse_position).transpose()?;
    // A browser cannot change the id that it sends, so an invalid one must not be an error.
    if let Some(id) = headers.get("last-event-id").filter(|id| !id.is_empty()) {
        since = Some(parse_position(id.to_str().unwrap_or_default()).unwrap_or(NOWHERE));
    }
    let watch = ops.watch(caller, prefix, since, query.values.unwrap_or(true))?;
    let first = Bytes::from(format!("id: {}\n\nretry: {RETRY_MS}\n\n", watch.start));
    let events = stream::unfold(watch, async |mut watch| Some((watch.next(render).await?, watch)));
    let messages = stream::iter([first]).chain(events).map(Ok::<_, Infallible>);
    Ok(respond::ok(EVENT_STREAM, Body::from_stream(messages)))
}

fn render(position: FeedPosition, event: Event<'_>) -> Bytes {
    let (name, data) = match event {
        Event::Put(key, entry) => ("put", to_string(&Envelope::of_read(key, &entry, Readable))),
        Event::BarePut(key, header) => ("put", to_string(&Envelope::bare(key, header))),
        Event::Delete(key, header) => ("delete", to_string(&Envelope::of_delete(key, header))),
        Event::Expire(key, header) => ("expire", to_string(&Envelope::bare(key, header))),
        Event::Superseded(item) => ("superseded", to_string(&SupersededItem::of(&item, Readable))),
        Event::Reset => ("reset", to_string(&json!({ "position": position.to_string() }))),
        Event::Heartbeat => return format!("id: {position}\n\n").into(),
    };
    // Serializing strings and numbers cannot fail. JSON has line breaks only between tokens, so
    // spaces can replace them.
    let data = data.unwrap_or_default().replace(['\n', '\r'], " ");
    format!("event: {name}\nid: {position}\ndata: {data}\n\n").into()
}
