//! Operations on all keys under a prefix: `/ls` and `/scan`.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{ACCEPT, ETAG, IF_NONE_MATCH, VARY};
use axum::http::{Extensions, HeaderMap, HeaderValue, StatusCode, Uri};
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use schemars::json_schema;

use super::operation::{
    Endpoint, Field, KEY_ERRORS, POSITION, READ_ERRORS, Reply, WRITE_ERRORS, endpoint, field,
};
use crate::api::schema::schema_of;
use crate::api::{self, Child, Children, EndLine, Envelope, Erased};
use crate::http::access::Right;
use crate::http::access::address::ClientAddress;
use crate::http::answer::code::Code;
use crate::http::answer::envelope::ContentForm;
use crate::http::answer::error::Error;
use crate::http::answer::{
    self, CONTENT_FACTOR, ITEM_BYTES_MAX, JSON, NDJSON, envelope_text_bytes, positioned,
};
use crate::http::request::query::{EXACT, LIMIT, LIMIT_MAX, Param, Query, flag};
use crate::http::request::{etag, headers, path, retry};
use crate::http::server::detached;
use crate::http::server::hold::{AskedWait, Hold, WAIT};
use crate::http::server::limits::AnswerPermit;
use crate::http::state::App;
use crate::model::{Key, Prefix, Tags};
use crate::store::feed::Scope;
use crate::store::{ChildEntry, ChildPlace, Page, WriteError};

/// How much content a streaming scan reads at a time.
const STEP_BYTES_MAX: usize = 1 << 20;

const RANGE_TAG: Field = field(
    "ETag",
    "Changes only when values under the prefix change. Absent while the node cannot \
                   write.",
);
const IF_SAME: Field =
    field("If-Match", "Requires the range to have one of these ETags, for consistent paging.");
const IF_CHANGED: Field =
    field("If-None-Match", "Returns 304 if the range has one of these ETags.");
const UNCHANGED: Reply =
    Reply::raw(304, &[], "The range has not changed.").with(&[&RANGE_TAG, &POSITION]);
const PAGE_ERRORS: &[Code] = &[Code::BadCursor, Code::BadDuration, Code::PreconditionFailed];

/// Handles a range's `ETag`, conditional headers and `wait`. Runs `read` only if the client needs
/// the content.
async fn conditional(
    app: &App,
    headers: &HeaderMap,
    prefix: &Prefix,
    asked: Option<AskedWait>,
    read: impl Future<Output = Result<Response, Error>>,
) -> Response {
    let mut position = app.state.store.feed_position();
    let respond = async {
        let cached = etag::if_none_match(headers)?;
        if asked.is_some() && cached.is_none() {
            return Err(Error::bad("`wait` requires If-None-Match with the range's last ETag"));
        }
        let required = etag::if_match(headers)?;
        let mut hold = Hold::new(app, asked, Scope::Below(prefix.clone()));
        let (tag, mut response) = loop {
            // Take both before reading. A tag older than the values only costs the client an
            // extra read, but a newer one would hide a change.
            position = app.state.store.feed_position();
            let tag = app.state.store.range_tag(prefix).await?;
            let matches = |tags: &Tags| match tags {
                // Even an empty range exists.
                Tags::Any => true,
                Tags::These(tags) => tag.is_some_and(|tag| tags.contains(&tag)),
            };
            if !required.as_ref().is_none_or(matches) {
                return Err(Error::RangeChanged);
            }
            if !cached.as_ref().is_some_and(matches) {
                break (tag, read.await?);
            }
            if !hold.may_change().await? {
                break (tag, answer::response(StatusCode::NOT_MODIFIED, HeaderMap::new(), ()));
            }
        };
        response.headers_mut().extend(tag.map(|tag| (ETAG, etag::of(tag))));
        Ok(response)
    };
    let result = respond.await;
    positioned(position, result)
}

const AFTER_CHILD: Param<ChildPlace> = Param {
    name: "after",
    doc: "The `next` cursor from the previous page of the same prefix.",
    schema: |_| json_schema!({ "type": "string" }),
    read: parse_child_cursor,
};

pub(crate) static LIST: Endpoint = Endpoint {
    summary: "Lists the keys and directories directly under a prefix.",
    query: &[&LIMIT, &AFTER_CHILD, &WAIT],
    headers: &[&IF_SAME, &IF_CHANGED],
    answers: &[
        Reply::json::<Children>("Up to `limit` children (default 1,000).")
            .with(&[&RANGE_TAG, &POSITION]),
        UNCHANGED,
    ],
    errors: &[KEY_ERRORS, READ_ERRORS, PAGE_ERRORS],
    example_path: Some("/ls?limit=1"),
    example: r#"{"prefix":"","children":[{"name":"app","kind":"dir"}]}"#,
    ..endpoint("list", Right::ReadPrefix, |app, request| Box::pin(list(app, request)))
};

async fn list(app: &Arc<App>, request: Request) -> Result<Response, Error> {
    let prefix = path::prefix(request.uri().path(), "/ls")?;
    let mut query = Query::parse(LIST.query, request.uri().query())?;
    let limit = query.take(&LIMIT)?.unwrap_or(LIMIT_MAX);
    let after = query.take(&AFTER_CHILD)?;
    let asked = AskedWait::take(&mut query, request.extensions())?;
    query.finish()?;
    if after.as_ref().is_some_and(|place| !is_child(&prefix, place)) {
        return Err(Error::BAD_CURSOR);
    }
    app.check_serving()?;
    let page = async {
        let page = app.state.store.children(&prefix, after.as_ref(), limit).await?;
        let body = Children {
            prefix: prefix.as_str().to_owned(),
            children: page.items.iter().map(child).collect(),
            next: page.next.as_ref().map(child_cursor),
        };
        answer::json(&body)
    };
    Ok(conditional(app, request.headers(), &prefix, asked, page).await)
}

fn is_child(prefix: &Prefix, place: &ChildPlace) -> bool {
    prefix.covers(place.path()) && prefix.directory(place.path()).is_none()
}

/// Encodes a child's path as a cursor. Directories get a trailing `/`.
fn child_cursor(place: &ChildPlace) -> String {
    URL_SAFE_NO_PAD.encode(match place {
        ChildPlace::Key(key) => key.to_string(),
        ChildPlace::Dir(dir) => format!("{dir}/"),
    })
}

fn parse_child_cursor(text: &str) -> Result<ChildPlace, Error> {
    let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| Error::BAD_CURSOR)?;
    let key = |bytes: &[u8]| Key::from_bytes(bytes).map_err(|_| Error::BAD_CURSOR);
    match bytes.strip_suffix(b"/") {
        Some(dir) => key(dir).map(ChildPlace::Dir),
        None => key(&bytes).map(ChildPlace::Key),
    }
}

fn child(child: &ChildEntry) -> Child {
    let path = child.place.path().as_str();
    let version = child.version;
    Child {
        name: path.rsplit_once('/').map_or(path, |(_, name)| name).to_owned(),
        kind: if version.is_some() { "key" } else { "dir" }.into(),
        uuid: version.map(|version| version.uuid),
        timestamp: version.map(|version| version.timestamp),
    }
}

const AFTER: Param<Key> = Param {
    name: "after",
    doc: "The `next` cursor from the previous page of the same prefix.",
    schema: |_| json_schema!({ "type": "string" }),
    read: parse_cursor,
};

const VALUES: Param<bool> = Param {
    name: "values",
    doc: "`true` includes the values. A page then ends early at `limits.body_bytes_max`.",
    schema: schema_of::<bool>,
    read: |text| flag("values", text),
};

const END: Param<bool> = Param {
    name: "end",
    doc: "`true` ends an NDJSON response with a line such as `{\"end\":true,\"items\":12}`. If \
          that line is missing, the response was truncated.",
    schema: schema_of::<bool>,
    read: |text| flag("end", text),
};

const FORMAT: Field = field("Accept", "`application/x-ndjson` streams one envelope per line.");
const SCAN_HEADERS: &[&Field] = &[&field("Vary", "Includes `accept`."), &RANGE_TAG, &POSITION];

pub(crate) static SCAN: Endpoint = Endpoint {
    summary: "Lists all keys under a prefix, in order.",
    query: &[&LIMIT, &AFTER, &VALUES, &EXACT, &END, &WAIT],
    headers: &[&FORMAT, &IF_SAME, &IF_CHANGED],
    answers: &[
        Reply::json::<api::Page<'_>>("Up to `limit` items (default 1,000).").with(SCAN_HEADERS),
        Reply {
            media_types: &[NDJSON],
            headers: SCAN_HEADERS,
            ..Reply::json::<Envelope<'_>>(
                "With `Accept: application/x-ndjson`, one envelope per line and no default limit. \
                 The connection is reset if the scan fails partway.",
            )
        },
        UNCHANGED,
    ],
    errors: &[KEY_ERRORS, READ_ERRORS, PAGE_ERRORS],
    example_path: Some("/scan/app?limit=1&values=true"),
    example: r#"{"prefix":"app","items":[{"key":"app/config",
        "uuid":"6f3c9a52-7c3c-4b6f-9d11-0f5f0c2b9a10","timestamp":1700000000000001,
        "origin":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f",
        "origin_joined_at":"2023-11-01T00:00:00.000000Z","parent":null,"expires_at":null,
        "content_type":"application/json","size":7,"data":{"a":1}}],"next":"YXBwL2NvbmZpZw"}"#,
    ..endpoint("scan", Right::ReadPrefix, |app, request| Box::pin(scan(app, request)))
};

struct ScanQuery {
    prefix: Prefix,
    limit: Option<usize>,
    after: Option<Key>,
    values: bool,
    form: ContentForm,
    end: bool,
    asked: Option<AskedWait>,
    client: Option<ClientAddress>,
}

impl ScanQuery {
    fn parse(uri: &Uri, extensions: &Extensions) -> Result<Self, Error> {
        let prefix = path::prefix(uri.path(), "/scan")?;
        let mut query = Query::parse(SCAN.query, uri.query())?;
        let limit = query.take(&LIMIT)?;
        let after = query.take(&AFTER)?;
        if after.as_ref().is_some_and(|key| !prefix.covers(key)) {
            return Err(Error::BAD_CURSOR);
        }
        let values = query.take(&VALUES)?.unwrap_or(false);
        let form = query.take(&EXACT)?.unwrap_or_default();
        let end = query.take(&END)?.unwrap_or(false);
        let asked = AskedWait::take(&mut query, extensions)?;
        query.finish()?;
        let client = ClientAddress::of(extensions);
        Ok(Self { prefix, limit, after, values, form, end, asked, client })
    }
}

async fn scan(app: &Arc<App>, request: Request) -> Result<Response, Error> {
    let query = ScanQuery::parse(request.uri(), request.extensions())?;
    let wants_lines = wants_lines(request.headers());
    if query.end && !wants_lines {
        return Err(Error::bad("`end` requires `Accept: application/x-ndjson`"));
    }
    app.check_serving()?;
    let (prefix, asked) = (query.prefix.clone(), query.asked.clone());
    let read = async { if wants_lines { lines(app, query).await } else { page(app, query).await } };
    let mut response = conditional(app, request.headers(), &prefix, asked, read).await;
    response.headers_mut().insert(VARY, HeaderValue::from_static("accept"));
    Ok(response)
}

async fn page(app: &App, mut query: ScanQuery) -> Result<Response, Error> {
    let limit = query.limit.unwrap_or(LIMIT_MAX);
    let content = query.values.then_some(app.state.config.limits.body_bytes_max);
    let (page, permit) = loop {
        let (page, permit) = read(app, &query, limit, content).await?;
        // Values deleted during the read are skipped. Keep reading if none are left, because an
        // empty page would look like the last one.
        match page.next {
            Some(next) if page.items.is_empty() => query.after = Some(next),
            _ => break (page, permit),
        }
    };
    let (prefix, form, size) = (query.prefix, query.form, content_bytes(&page));
    let text = move || {
        let body = api::Page {
            prefix: prefix.as_str().to_owned(),
            items: page.items.iter().map(|(key, e)| Envelope::of(key, e, form)).collect(),
            next: page.next.as_ref().map(cursor),
        };
        answer::to_json(&body, text_bytes(&page))
    };
    app.large_json(size, permit, text).await
}

/// Reserves memory, then reads up to `limit` items with about `content` bytes of values. With
/// `None`, reads metadata only.
async fn read(
    app: &App,
    query: &ScanQuery,
    limit: usize,
    content: Option<usize>,
) -> Result<(Page, Option<AnswerPermit>), Error> {
    // A page always has room for one value, however large.
    let value_bytes_max = app.state.config.limits.value_bytes_max;
    let all = limit.saturating_mul(value_bytes_max);
    let most = content.map_or(0, |max| all.min(max.max(value_bytes_max)));
    let bytes = CONTENT_FACTOR * most + limit * ITEM_BYTES_MAX;
    if let Some(content) = content
        && !app.answers.has_room(bytes)
        && let Some(read) = read_measured(app, query, limit, content).await?
    {
        return Ok(read);
    }
    let permit = app.answers.permit(query.client, bytes).await?;
    let page = app.state.store.scan(&query.prefix, query.after.as_ref(), limit, content).await?;
    Ok((page, permit))
}

/// Measures a page first, so that a small one does not wait for the memory of the largest. Returns
/// `None` if its values exceed `most` bytes or have grown in the meantime.
async fn read_measured(
    app: &App,
    query: &ScanQuery,
    limit: usize,
    most: usize,
) -> Result<Option<(Page, Option<AnswerPermit>)>, Error> {
    let scan = |content| app.state.store.scan(&query.prefix, query.after.as_ref(), limit, content);
    let permit = app.answers.permit(query.client, limit * ITEM_BYTES_MAX).await?;
    let items = scan(None).await?.items;
    let size: usize = items.iter().map(|(_, entry)| answer::content_bytes(&entry.header)).sum();
    drop((items, permit));
    if size >= most {
        return Ok(None);
    }
    let bytes = CONTENT_FACTOR * size + limit * ITEM_BYTES_MAX;
    let permit = app.answers.permit(query.client, bytes).await?;
    // A page ends as soon as it reaches its size, so allow one more byte.
    let page = scan(Some(size + 1)).await?;
    Ok((content_bytes(&page) <= size).then_some((page, permit)))
}

fn content_bytes(page: &Page) -> usize {
    page.items.iter().map(|(_, entry)| entry.content_bytes()).sum()
}

fn text_bytes(page: &Page) -> usize {
    page.items.iter().map(|(_, entry)| envelope_text_bytes(entry.content_bytes())).sum()
}

/// Streams the scan as NDJSON. The first batch is read up front so that an early failure gets a
/// proper error response. Later failures can only reset the connection.
async fn lines(app: &Arc<App>, query: ScanQuery) -> Result<Response, Error> {
    let left = query.limit.unwrap_or(usize::MAX);
    let mut lines = Lines { app: Arc::clone(app), query, left, items: 0, ended: false };
    let first = lines.step().await?;
    let stream = futures_util::stream::try_unfold((first, lines), async |(ready, mut lines)| {
        let chunk = match ready {
            Some(chunk) => Some(chunk),
            None => match lines.step().await {
                Ok(chunk) => chunk,
                Err(error) => return Err(cut(error).await),
            },
        };
        Ok(chunk.map(|chunk| (chunk, (None, lines))))
    });
    Ok(answer::ok(NDJSON, Body::from_stream(stream)))
}

async fn cut(error: Error) -> std::io::Error {
    tracing::error!(?error, "a scan failed partway; resetting the connection");
    // Let hyper flush the buffered lines before the connection closes.
    tokio::task::yield_now().await;
    std::io::Error::other("the scan failed and the response is incomplete")
}

/// The state of a streaming scan.
struct Lines {
    app: Arc<App>,
    query: ScanQuery,
    left: usize,
    /// The number of lines produced so far.
    items: usize,
    ended: bool,
}

impl Lines {
    /// Returns the next batch of lines, or `None` at the end.
    async fn step(&mut self) -> Result<Option<Bytes>, Error> {
        // A batch can be empty mid-scan if all its values were deleted during the read.
        while !self.ended && self.left > 0 {
            let content = self.query.values.then_some(STEP_BYTES_MAX);
            let limit = self.left.min(LIMIT_MAX);
            let (page, permit) = match read(&self.app, &self.query, limit, content).await {
                // It is too late to return an error, so keep waiting for memory.
                Err(Error::OutOfMemory) if self.items > 0 => continue,
                read => read?,
            };
            self.left -= page.items.len().min(self.left);
            self.items += page.items.len();
            self.ended = page.next.is_none();
            self.query.after.clone_from(&page.next);
            let (bytes, form) = (content_bytes(&page), self.query.form);
            let lines = self.app.work(bytes, move || render(&page, form)).await?;
            if !lines.is_empty() {
                return Ok(Some(answer::with_fitting_permit(&self.app.answers, lines, permit)));
            }
        }
        if !std::mem::take(&mut self.query.end) {
            return Ok(None);
        }
        let mut line = Vec::new();
        answer::write_line(&EndLine { end: true, items: self.items as u64 }, &mut line)?;
        Ok(Some(line.into()))
    }
}

fn render(page: &Page, form: ContentForm) -> Result<Vec<u8>, Error> {
    let mut lines = Vec::with_capacity(text_bytes(page));
    for (key, entry) in &page.items {
        answer::write_line(&Envelope::of_line(key, entry, form), &mut lines)?;
    }
    Ok(lines)
}

fn cursor(key: &Key) -> String {
    URL_SAFE_NO_PAD.encode(key.as_bytes())
}

fn parse_cursor(text: &str) -> Result<Key, Error> {
    let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| Error::BAD_CURSOR)?;
    Key::from_bytes(&bytes).map_err(|_| Error::BAD_CURSOR)
}

/// Whether `Accept` lists NDJSON with at least the weight of JSON.
fn wants_lines(headers: &HeaderMap) -> bool {
    let ranges = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let ranges: Vec<_> = ranges.flat_map(|value| value.split(',')).map(weighted).collect();
    let weight = |wanted: &str| {
        let named = ranges.iter().filter(|(name, _)| name.eq_ignore_ascii_case(wanted));
        named.map(|(_, weight)| *weight).fold(0.0, f32::max)
    };
    weight(NDJSON) > 0.0 && weight(NDJSON) >= weight(JSON)
}

/// Splits an `Accept` entry into its media type and weight (RFC 9110, section 12.5.1).
fn weighted(range: &str) -> (&str, f32) {
    let mut parts = range.split(';').map(str::trim);
    let name = parts.next().unwrap_or_default();
    let weight = parts.find_map(|part| part.strip_prefix("q=").or(part.strip_prefix("Q=")));
    (name, weight.and_then(|weight| weight.parse().ok()).unwrap_or(1.0))
}

const ALL: Param<bool> = Param {
    name: "all",
    doc: "Must be `true` to delete every key with an empty prefix.",
    schema: schema_of::<bool>,
    read: |text| flag("all", text),
};

pub(crate) static ERASE: Endpoint = Endpoint {
    summary: "Deletes all keys under a prefix. With `If-Match` the delete is atomic. Otherwise it \
              runs in batches and skips keys written in the meantime.",
    query: &[&ALL],
    headers: &[&field("If-Match", "Deletes atomically if the range has one of these ETags.")],
    answers: &[Reply::json::<Erased>("The deletes are durable.")],
    errors: &[
        KEY_ERRORS,
        WRITE_ERRORS,
        &[Code::PreconditionFailed, Code::TooManyOperations, Code::FeatureDisabled],
    ],
    example_path: Some("/scan/app"),
    example: r#"{"deleted":1}"#,
    ..endpoint("delete_range", Right::WritePrefix, |app, request| Box::pin(erase(app, request)))
};

async fn erase(app: &Arc<App>, request: Request) -> Result<Response, Error> {
    let prefix = path::prefix(request.uri().path(), "/scan")?;
    let mut query = Query::parse(ERASE.query, request.uri().query())?;
    let all = query.take(&ALL)?.unwrap_or(false);
    query.finish()?;
    if prefix.as_str().is_empty() && !all {
        return Err(Error::bad(
            "this would delete every key; add a prefix, or confirm with `?all=true`",
        ));
    }
    // Reject headers that have no effect here, since the client may be relying on them.
    headers::check_supported(request.headers())?;
    if request.headers().contains_key(IF_NONE_MATCH) {
        return Err(Error::bad("a prefix delete does not support If-None-Match; use If-Match"));
    }
    if retry::header(request.headers())?.is_some() {
        return Err(Error::bad(
            "a prefix delete does not support Idempotency-Key; a retry deletes the remaining keys",
        ));
    }
    let tags = etag::if_match(request.headers())?;
    app.check_cas(tags.is_some())?;
    app.check_serving()?;
    let most = app.state.config.limits.range_operations_max;
    let store = app.store_for(&request);
    let deleted = detached::to_its_end(app, async move {
        match tags {
            Some(tags) => store.delete_range(prefix, tags, most).await,
            None => store.delete_below(&prefix).await,
        }
    });
    let deleted = deleted.await.map_err(|error| match error {
        WriteError::PreconditionFailed { .. } => Error::RangeChanged,
        WriteError::RangeTooLarge => Error::new(
            Code::TooManyOperations,
            format!(
                "the prefix has more than {most} keys (limits.range_operations_max); use a \
                     narrower prefix, or omit If-Match to delete in batches"
            ),
        ),
        error => error.into(),
    })?;
    answer::json(&Erased { deleted })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::tests::rig;
    use crate::store::tests::racing::Racing;

    fn parse(path: &str, query: &str) -> Result<ScanQuery, Error> {
        let uri = format!("{path}?{query}").parse().unwrap();
        ScanQuery::parse(&uri, &Extensions::new())
    }

    #[test]
    fn parameters_are_checked() {
        let plain = parse("/scan", "").unwrap();
        assert!(plain.limit.is_none() && plain.after.is_none() && !plain.values && !plain.end);
        assert!(parse("/scan", "end=true").unwrap().end);
        let full = parse("/scan/a", "limit=1000&values=true&after=YS9i").unwrap();
        assert_eq!((full.limit, full.values), (Some(1000), true));
        assert_eq!(full.after.unwrap().as_str(), "a/b");
        assert_eq!(plain.form, ContentForm::Readable);
        assert_eq!(parse("/scan", "exact=true").unwrap().form, ContentForm::Exact);
        for bad in
            ["limit=0", "limit=1001", "limit=x", "limit=+1", "limit", "values=1", "values", "end=1"]
        {
            assert!(matches!(parse("/scan", bad), Err(Error::BadRequest(_))), "{bad}");
        }
        for bad in ["exact", "exact=1", "exact=no"] {
            assert!(matches!(parse("/scan", bad), Err(Error::BadRequest(_))), "{bad}");
        }
        assert!(matches!(parse("/scan", "x=1"), Err(Error::UnknownField { .. })));
    }

    #[test]
    fn a_cursor_is_a_key_below_the_prefix() {
        let key = Key::parse("a/ü").unwrap();
        let after = |cursor: &str| parse("/scan/a", &format!("after={cursor}")).map(|q| q.after);
        assert_eq!(after(&cursor(&key)).unwrap(), Some(key));
        let other = cursor(&Key::parse("b/c").unwrap());
        for bad in ["!", "YQ", "a/b", "YS9i=", "YS8v", &other] {
            assert!(matches!(after(bad), Err(Error::Other(Code::BadCursor, _))), "{bad}");
        }
    }

    #[test]
    fn only_an_accept_that_names_ndjson_gets_lines() {
        let wants = |accept: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(ACCEPT, accept.parse().unwrap());
            wants_lines(&headers)
        };
        assert!(wants("application/x-ndjson"));
        assert!(wants("application/json;q=0.5, application/x-ndjson"));
        assert!(!wants("application/json, application/x-ndjson;q=0.5"));
        assert!(wants("application/json;q=0.5, Application/X-NDJSON; q=1"));
        assert!(!wants("*/*") && !wants("application/json") && !wants("application/x-ndjson;q=0"));
        assert!(!wants_lines(&HeaderMap::new()));
    }

    /// Stores five values that are too large to be inlined.
    async fn five(engine: &Arc<Racing>) -> Arc<App> {
        let app = rig::app(engine.clone(), |config| config.limits.body_bytes_max = 10_000);
        for n in 0..5 {
            let put = rig::request("PUT", &format!("/kv/p/{n}"), vec![n; 5000]);
            assert_eq!(rig::send(&app, put).await.status(), 201);
        }
        app
    }

    fn keys(listing: &serde_json::Value) -> Vec<String> {
        let items = listing["items"].as_array().unwrap().iter();
        items.map(|item| item["key"].as_str().unwrap().to_owned()).collect()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_page_whose_values_die_while_it_is_read_is_not_the_end() {
        let engine = Arc::new(Racing::default());
        let app = five(&engine).await;
        engine.remove_after_scan(&[]);
        engine.remove_after_scan(&["p/1"]);
        let first = rig::request("GET", "/scan/p?values=true", Body::empty());
        let first = rig::json(rig::send(&app, first).await).await;
        assert_eq!(keys(&first), ["p/0"]);
        let next = first["next"].as_str().expect("there is more");
        engine.remove_after_scan(&[]);
        engine.remove_after_scan(&["p/2", "p/3"]);
        let path = format!("/scan/p?values=true&after={next}");
        let rest =
            rig::json(rig::send(&app, rig::request("GET", &path, Body::empty())).await).await;
        assert_eq!(keys(&rest), ["p/4"], "an empty page is skipped");
        assert!(rest.get("next").is_none());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stream_continues_after_an_empty_batch() {
        let engine = Arc::new(Racing::default());
        let app = rig::app(engine.clone(), |_| ());
        for n in 0..4 {
            let put = rig::request("PUT", &format!("/kv/p/{n}"), vec![n; STEP_BYTES_MAX / 2]);
            assert_eq!(rig::send(&app, put).await.status(), 201);
        }
        engine.remove_after_scan(&[]);
        engine.remove_after_scan(&["p/0", "p/1"]);
        let mut request = rig::request("GET", "/scan/p?values=true", Body::empty());
        request.headers_mut().insert(ACCEPT, HeaderValue::from_static(NDJSON));
        let text = rig::body(rig::send(&app, request).await).await;
        let keys: Vec<_> = text
            .split(|b| *b == b'\n')
            .filter(|line| !line.is_empty())
            .map(|line| serde_json::from_slice::<serde_json::Value>(line).unwrap()["key"].clone())
            .collect();
        assert_eq!(keys, ["p/2", "p/3"]);
    }
}
