//! GET and HEAD of a value, with support for conditions and byte ranges.

use std::ops::ControlFlow;
use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;

use axum::extract::Request;
use axum::http::header::{
    ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG, IF_NONE_MATCH,
};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::response::Response;
use schemars::json_schema;
use uuid::Uuid;

use crate::api::Envelope;
use crate::api::schema::schema_of;
use crate::http::access::Right;
use crate::http::access::address::ClientAddress;
use crate::http::answer::code::Code;
use crate::http::answer::envelope::ContentForm;
use crate::http::answer::error::{Error, RefusalForm};
use crate::http::answer::{self, CONTENT_FACTOR, JSON, envelope_text_bytes, positioned};
use crate::http::request::query::{EXACT, Param, Query};
use crate::http::request::{date, etag, path, range};
use crate::http::resources::operation::{
    self, EXPIRES_AT, Endpoint, Field, KEY_ERRORS, ORIGIN, POSITION, READ_ERRORS, Reply, TIMESTAMP,
    VERSION_TAG, endpoint, field,
};
use crate::http::server::hold::{AskedWait, Hold, WAIT};
use crate::http::server::limits::{AnswerPermit, LARGE_BYTES_MIN};
use crate::http::state::App;
use crate::model::condition::Current;
use crate::model::{Condition, Header, Key, Tags, Timestamp};
use crate::store::feed::Scope;
use crate::store::{CURRENT_BYTES_MAX, Entry};

const FORMAT: Param<()> = Param {
    name: "format",
    doc: "`envelope` returns the value and its version as JSON.",
    schema: |_| json_schema!({ "const": "envelope" }),
    read: |text| match text {
        "envelope" => Ok(()),
        _ => Err(Error::bad("`format` must be `envelope` or omitted")),
    },
};

const MODIFIED: Field = field("Last-Modified", "The version's timestamp, to the second.");
const RANGES: Field = field("Accept-Ranges", "Always `bytes`.");
const PART: Field = field("Content-Range", "The range returned and the value's total size.");
const VALUE_HEADERS: &[&Field] =
    &[&VERSION_TAG, &MODIFIED, &TIMESTAMP, &ORIGIN, &EXPIRES_AT, &RANGES, &POSITION];
const PART_HEADERS: &[&Field] =
    &[&VERSION_TAG, &MODIFIED, &TIMESTAMP, &ORIGIN, &EXPIRES_AT, &RANGES, &PART, &POSITION];

pub(crate) static READ: Endpoint = Endpoint {
    summary: "Reads a key's value.",
    query: &[&FORMAT, &EXACT, &WAIT],
    headers: &[
        &operation::IF_MATCH,
        &operation::IF_NONE_MATCH,
        &field("If-Modified-Since", "Returns 304 if unchanged. Ignored with `If-None-Match`."),
        &field("If-Unmodified-Since", "Returns 412 if changed. Ignored with `If-Match`."),
        &field("Range", "Requests a single byte range of the value."),
        &field("If-Range", "Ignores `Range` unless the value has this ETag."),
    ],
    answers: &[
        Reply {
            // A raw JSON value can have any shape.
            schema: Some(|all| json_schema!({ "anyOf": [schema_of::<Envelope<'_>>(all), {}] })),
            ..Reply::raw(200, &["*/*", JSON], "The raw value or its envelope.").with(VALUE_HEADERS)
        },
        Reply::raw(206, &["*/*"], "The requested byte range.").with(PART_HEADERS),
        Reply::raw(304, &[], "The value has not changed.").with(VALUE_HEADERS),
    ],
    errors: &[
        KEY_ERRORS,
        READ_ERRORS,
        &[
            Code::KeyNotFound,
            Code::PreconditionFailed,
            Code::RangeNotSatisfiable,
            Code::BadDuration,
        ],
    ],
    example_path: Some("/kv/app/config?format=envelope"),
    example: r#"{"key":"app/config","uuid":"6f3c9a52-7c3c-4b6f-9d11-0f5f0c2b9a10",
        "timestamp":1700000000000001,"origin":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f",
        "origin_joined_at":"2023-11-01T00:00:00.000000Z","parent":null,"expires_at":null,
        "content_type":"application/json","size":7,"data":{"a":1}}"#,
    ..endpoint("read", Right::ReadKey, |app, request| Box::pin(read(app, request)))
};

/// A read's preconditions. Tags take precedence over dates (RFC 9110, section 13.2.2).
#[derive(Default)]
struct ReadConditions {
    matches: Option<Tags>,
    unmodified_since: Option<u64>,
    differs: Option<Tags>,
    modified_since: Option<u64>,
    /// The versions that `If-Match` listed as weak tags.
    weak: Vec<Uuid>,
}

impl ReadConditions {
    fn parse(headers: &HeaderMap, now: Timestamp) -> Result<Self, Error> {
        // Most reads are unconditional, and one pass is cheaper than four lookups.
        if !headers.keys().any(|name| name.as_str().starts_with("if-")) {
            return Ok(Self::default());
        }
        let matches = etag::if_match(headers)?;
        let differs = etag::if_none_match(headers)?;
        let unmodified_since =
            if matches.is_none() { date::if_unmodified_since(headers) } else { None };
        let modified_since =
            if differs.is_none() { date::if_modified_since(headers) } else { None };
        // This node never sends a future date, so such a date comes from a bad clock.
        let modified_since = modified_since.filter(|at| *at <= date::second(now));
        let weak = etag::weak_if_match(headers);
        Ok(Self { matches, unmodified_since, differs, modified_since, weak })
    }

    fn is_any(&self) -> bool {
        self.must_hold() || self.differs.is_some() || self.modified_since.is_some()
    }

    /// Whether any condition can cause a 412.
    fn must_hold(&self) -> bool {
        self.matches.is_some() || self.unmodified_since.is_some()
    }
}

struct ReadQuery {
    key: Key,
    envelope: bool,
    form: ContentForm,
    wait: Option<AskedWait>,
}

impl ReadQuery {
    fn parse(request: &Parts) -> Result<Self, Error> {
        let key = path::key(request.uri.path(), "/kv")?;
        let mut query = Query::parse(READ.query, request.uri.query())?;
        let envelope = query.take(&FORMAT)?.is_some();
        let form = query.take(&EXACT)?.unwrap_or_default();
        let wait = AskedWait::take(&mut query, &request.extensions)?;
        query.finish()?;
        Ok(Self { key, envelope, form, wait })
    }
}

async fn read(app: &Arc<App>, request: Request) -> Result<Response, Error> {
    let request = request.into_parts().0;
    let asked = match ReadQuery::parse(&request) {
        Ok(asked) => asked,
        Err(error) => return Ok(positioned(app.state.store.feed_position(), Err(error))),
    };
    let blocks_on = if request.headers.contains_key(IF_NONE_MATCH) {
        StatusCode::NOT_MODIFIED
    } else {
        StatusCode::NOT_FOUND
    };
    let mut hold = Hold::new(app, asked.wait.clone(), Scope::Key(asked.key.clone()));
    loop {
        let position = app.state.store.feed_position();
        let answer = positioned(position, read_value(app, &asked, &request).await);
        if answer.status() != blocks_on {
            return Ok(answer);
        }
        match hold.may_change().await {
            Ok(true) => {}
            Ok(false) => return Ok(answer),
            Err(error) => return Ok(positioned(position, Err(error))),
        }
    }
}

async fn read_value(app: &Arc<App>, asked: &ReadQuery, request: &Parts) -> Result<Response, Error> {
    let ReadQuery { key, envelope, form, .. } = asked;
    let (envelope, form) = (*envelope, *form);
    let conditions = ReadConditions::parse(&request.headers, app.state.clock.now())?;
    app.check_serving()?;
    let missing = || Error::KeyNotFound(key.clone());
    let (entry, permit) = loop {
        let mut decided = None;
        if conditions.is_any() {
            match decide(app, key, &conditions, form).await? {
                Break(answer) => return Ok(answer),
                Continue(uuid) => decided = uuid,
            }
        }
        // If the value changed after the check, check again. Otherwise a client could end up
        // joining byte ranges from different versions.
        let is_other = |header: Option<&Header>| {
            conditions.must_hold() && decided != header.map(|header| header.version.uuid)
        };
        if request.method == Method::HEAD && !envelope {
            let header = app.state.store.head(key)?;
            if is_other(header.as_ref()) {
                continue;
            }
            let header = header.ok_or_else(missing)?;
            let mut headers = raw_headers(app, &header);
            headers.insert(CONTENT_LENGTH, HeaderValue::from(header.content.size()));
            return Ok(answer::response(StatusCode::OK, headers, ()));
        }
        let client = ClientAddress::of(&request.extensions);
        match fetch(app, client, key, if envelope { CONTENT_FACTOR } else { 1 }).await {
            Ok((entry, _)) if is_other(Some(&entry.header)) => {}
            Err(Error::KeyNotFound(_)) if is_other(None) => {}
            fetched => break fetched?,
        }
    };
    let tag = etag::of(entry.header.version.uuid);
    if envelope {
        let size = entry.content_bytes();
        let key = key.clone();
        let text =
            move || answer::to_json(&Envelope::of(&key, &entry, form), envelope_text_bytes(size));
        let mut response = app.large_json(size, permit, text).await?;
        response.headers_mut().insert(ETAG, tag);
        return Ok(response);
    }
    let size = entry.content_bytes();
    let part = range::part(&request.headers, size, &tag)?;
    let mut headers = raw_headers(app, &entry.header);
    let body = answer::with_permit(entry.body.unwrap_or_default(), permit);
    let Some(part) = part else {
        return Ok(answer::response(StatusCode::OK, headers, body));
    };
    let (first, last) = (part.start, part.end.saturating_sub(1));
    headers.insert(CONTENT_RANGE, answer::header_value(format!("bytes {first}-{last}/{size}")));
    Ok(answer::response(StatusCode::PARTIAL_CONTENT, headers, body.slice(part)))
}

fn raw_headers(app: &App, header: &Header) -> HeaderMap {
    let mut headers = answer::value_headers(header, app.state.clock.now());
    headers.insert(ACCEPT_RANGES, const { HeaderValue::from_static("bytes") });
    headers
}

/// Reads a value. For a large one, first reserves `factor` times its size for the response.
async fn fetch(
    app: &App,
    client: Option<ClientAddress>,
    key: &Key,
    factor: usize,
) -> Result<(Entry, Option<AnswerPermit>), Error> {
    let missing = || Error::KeyNotFound(key.clone());
    loop {
        let found = app.state.store.peek(key)?.ok_or_else(missing)?;
        let size = answer::content_bytes(&found.header);
        let bytes = size.saturating_mul(factor);
        if found.body.is_some() && bytes < LARGE_BYTES_MIN {
            return Ok((found, None));
        }
        drop(found);
        let permit = app.answers.permit(client, bytes).await?;
        let entry = app.state.store.get(key).await?.ok_or_else(missing)?;
        // Retry with a bigger permit if the value grew in the meantime.
        if entry.content_bytes() <= size {
            return Ok((entry, permit));
        }
    }
}

/// Evaluates the conditions without loading the value. Breaks with a 304 response, or continues
/// with the version that passed, if the key exists.
async fn decide(
    app: &App,
    key: &Key,
    conditions: &ReadConditions,
    form: ContentForm,
) -> Result<ControlFlow<Response, Option<Uuid>>, Error> {
    let header = app.state.store.head(key)?;
    let current =
        header.as_ref().map(|header| Current { header, displaced_twin: false, body: None });
    let mut holds = conditions.matches.clone().is_none_or(|t| Condition::Match(t).holds(current));
    if let (Some(header), Some(since)) = (&header, conditions.unmodified_since) {
        holds = is_unchanged(app, key, header, since).await?;
    }
    if !holds {
        let current = match &header {
            Some(header) => Some((key.clone(), Box::new(current_entry(app, key, header).await?))),
            None => None,
        };
        let form =
            RefusalForm { swap: false, content: form, weak: conditions.weak.clone(), failed: None };
        return Err(Error::PreconditionFailed { current, form });
    }
    let Some(header) = &header else { return Ok(Continue(None)) };
    let is_known = match (conditions.differs.clone(), conditions.modified_since) {
        (Some(tags), _) => !Condition::NoneMatch(tags).holds(current),
        (None, Some(since)) => is_unchanged(app, key, header, since).await?,
        (None, None) => false,
    };
    if !is_known {
        return Ok(Continue(Some(header.version.uuid)));
    }
    let mut headers = answer::value_headers(header, app.state.clock.now());
    headers.remove(CONTENT_TYPE);
    Ok(Break(answer::response(StatusCode::NOT_MODIFIED, headers, ())))
}

/// Returns whether the value is definitely unchanged since the given second. If two versions were
/// written in that second, the client might have either, so this returns `false`.
async fn is_unchanged(app: &App, key: &Key, header: &Header, since: u64) -> Result<bool, Error> {
    let written = date::second(header.version.timestamp);
    if written != since {
        return Ok(written < since);
    }
    let revisions = app.state.store.history(key, 2, 0).await?;
    let is_current = revisions.first().is_some_and(|r| r.header.version == header.version);
    let is_alone = match revisions.get(1) {
        Some(earlier) => date::second(earlier.header.version.timestamp) < since,
        // Without history, the parent might have been written in the same second.
        None => header.parent.is_none(),
    };
    Ok(is_current && is_alone)
}

/// Loads the current entry for a 412, including its value if it is small.
async fn current_entry(app: &App, key: &Key, header: &Header) -> Result<Entry, Error> {
    if header.content.size() <= CURRENT_BYTES_MAX
        && let Some(entry) = app.state.store.get(key).await?
    {
        return Ok(entry);
    }
    Ok(Entry { header: header.clone(), body: None })
}
