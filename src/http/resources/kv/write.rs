//! PUT, PATCH, DELETE and touch.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use serde_json::value::RawValue;
use uuid::Uuid;

use crate::api::Written;
use crate::api::schema::{AnySchema, LifetimeTextSchema, TouchSchema, schema_of};
use crate::http::access::{Grant, Right};
use crate::http::answer;
use crate::http::answer::code::Code;
use crate::http::answer::envelope;
use crate::http::answer::error::{Error, RefusalForm};
use crate::http::request::intent::TTL;
use crate::http::request::query::{EXACT, Param, Query};
use crate::http::request::{body, etag, headers, patch, path, retry};
use crate::http::resources::operation::{
    BODY_ERRORS, Endpoint, Field, IDEMPOTENCY_KEY, KEY_ERRORS, PATCH_ERRORS, Payload, Reply,
    VERSION_TAG, WRITE_ERRORS, endpoint, field,
};
use crate::http::resources::operation::{IF_MATCH, IF_NONE_MATCH};
use crate::http::server::hold::{self, AskedWait, WAIT};
use crate::http::server::limits::BodyPermit;
use crate::http::state::App;
use crate::model::{Condition, Key, duration};
use crate::store::{Change, Lifetime, PatchChange, Store, Write};

/// The parts of a request that all single-key writes share.
struct KeyWrite {
    key: Key,
    lifetime: Option<Lifetime>,
    conditions: Vec<Condition>,
    /// Whether the body is a patch with a `test`, which counts as a condition.
    has_test: bool,
    uuid: Option<Uuid>,
    wait: Option<AskedWait>,
    form: RefusalForm,
    store: Store,
}

impl KeyWrite {
    fn parse(
        app: &App,
        request: &Request,
        base: &str,
        endpoint: &Endpoint,
        ttl: Option<&Param<Lifetime>>,
    ) -> Result<Self, Error> {
        let key = path::key(request.uri().path(), base)?;
        let mut query = Query::parse(endpoint.query, request.uri().query())?;
        let lifetime = ttl.map_or(Ok(None), |ttl| query.take(ttl))?;
        let wait = AskedWait::take(&mut query, request.extensions())?;
        let content = query.take(&EXACT)?.unwrap_or_default();
        let content = Grant::of(request.extensions()).shows(&key, content);
        query.finish()?;
        headers::check_supported(request.headers())?;
        let conditions = etag::conditions(request.headers())?;
        app.check_cas(!conditions.is_empty())?;
        let weak = etag::weak_if_match(request.headers());
        let form = RefusalForm { content, weak, ..RefusalForm::default() };
        let uuid = retry::header(request.headers())?;
        let store = app.store_for(request);
        Ok(Self { key, lifetime, conditions, has_test: false, uuid, wait, form, store })
    }

    /// Applies `change` and responds once it is durable. `size` and `permit` belong to the
    /// request body.
    async fn submit(
        self,
        app: &Arc<App>,
        change: Change,
        size: usize,
        permit: Option<BodyPermit>,
    ) -> Result<Response, Error> {
        let Self { key, conditions, uuid, wait, form, store, .. } = self;
        let (is_patch, deleted) =
            (matches!(change, Change::Patch(_)), matches!(change, Change::Delete));
        let is_conditional = !conditions.is_empty() || self.has_test;
        let waiting = app.may_wait(wait, is_conditional, size)?;
        let write = Write { key: key.clone(), change, conditions, uuid };
        let written = hold::submit(app, store, write, permit, waiting).await?;
        let written = written.map_err(|error| Error::of_write(error, &key, form.clone()))?;
        let mut body = Written { deleted, ..Written::of(key, &written) };
        if is_patch {
            body.data = envelope::patched(written.patched.as_ref(), form.content);
            body.omitted = body.data.is_none();
        }
        let mut response = answer::written(&body)?;
        if !deleted && written.previous.is_none() {
            *response.status_mut() = StatusCode::CREATED;
        }
        Ok(response)
    }
}

const UPDATED: Reply =
    Reply::json::<Written<'_>>("The key was updated. The write is durable.").with(&[&VERSION_TAG]);
const CREATED: Reply =
    Reply { status: 201, when: "The key was created. The write is durable.", ..UPDATED };
const VALUE_TYPE: Field =
    field("Content-Type", "The value's type. Required if the value is empty.");

pub(crate) static PUT: Endpoint = Endpoint {
    summary: "Creates or replaces a value. Conditions are checked on this node only. Two nodes \
              can both accept a write with the same condition, so send all clients of a key to one \
              node.",
    query: &[&TTL, &EXACT, &WAIT],
    headers: &[&VALUE_TYPE, &IF_MATCH, &IF_NONE_MATCH, &IDEMPOTENCY_KEY],
    body: Some(Payload { media_types: &["*/*"], schema: None, required: false, example: "hello" }),
    answers: &[CREATED, UPDATED],
    errors: &[
        KEY_ERRORS,
        WRITE_ERRORS,
        &[Code::BadDuration, Code::PreconditionFailed, Code::ValueTooLarge, Code::FeatureDisabled],
    ],
    example_path: Some("/kv/app/new?ttl=1h"),
    example_headers: &[("content-type", "text/plain"), ("if-none-match", "*")],
    example: r#"{"key":"app/new","uuid":"0d6a3c1e-8c0f-4e0e-a6f0-2f4f7f0c7d3b",
        "timestamp":1700000000000002,"origin":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f",
        "scope":"local","expires_at":"2023-11-14T23:13:20.000002Z"}"#,
    ..endpoint("put", Right::WriteKey, |app, request| Box::pin(put(app, request)))
};

async fn put(app: &Arc<App>, request: Request) -> Result<Response, Error> {
    let write = KeyWrite::parse(app, &request, "/kv", &PUT, Some(&TTL))?;
    headers::check_encoding(request.headers())?;
    let has_type = request.headers().contains_key(CONTENT_TYPE);
    let content_type = headers::content_type(request.headers())?;
    app.check_serving()?;
    let (body, permit) = body::value(app, request).await?;
    if body.is_empty() && !has_type {
        // The client probably wanted to renew the value, not erase it.
        return Err(Error::bad(
            "the request has no body and no Content-Type; nothing was written. To renew the \
             value, use `POST /touch/{key}?ttl=10s`. To store an empty value, send a Content-Type",
        ));
    }
    let (size, lifetime) = (body.len(), write.lifetime.unwrap_or_default());
    let change = app.work(size, move || Change::put(content_type, body, lifetime)).await;
    write.submit(app, change, size, Some(permit)).await
}

pub(crate) static DELETE: Endpoint = Endpoint {
    summary: "Deletes a key. Conditions are checked on this node only.",
    query: &[&EXACT, &WAIT],
    headers: &[&IF_MATCH, &IF_NONE_MATCH, &IDEMPOTENCY_KEY],
    answers: &[Reply::json::<Written<'_>>("The delete is durable.").with(&[&VERSION_TAG])],
    errors: &[
        KEY_ERRORS,
        WRITE_ERRORS,
        &[Code::KeyNotFound, Code::PreconditionFailed, Code::FeatureDisabled, Code::BadDuration],
    ],
    example_path: Some("/kv/app/config"),
    example: r#"{"key":"app/config","uuid":"4b0a7d2e-3a54-4c1c-9b5e-7e1d6a9f3c21",
        "timestamp":1700000000000003,"origin":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f",
        "scope":"local","deleted":true}"#,
    ..endpoint("delete", Right::WriteKey, |app, request| Box::pin(delete(app, request)))
};

async fn delete(app: &Arc<App>, request: Request) -> Result<Response, Error> {
    let write = KeyWrite::parse(app, &request, "/kv", &DELETE, None)?;
    app.check_serving()?;
    write.submit(app, Change::Delete, 0, None).await
}

const TOUCH_TTL: Param<Lifetime> = Param {
    name: "ttl",
    doc: "Required. The new time to live, such as `10s`, or `none` to never expire.",
    schema: schema_of::<TouchSchema>,
    read: |text| match text {
        "none" => Ok(Lifetime::Unbounded),
        _ => duration::parse(text).map(Lifetime::For).map_err(|error| {
            Error::BadDuration(error, "or `none` for a value that does not expire")
        }),
    },
};

pub(crate) static TOUCH: Endpoint = Endpoint {
    summary: "Changes a value's time to live. This creates a new version without transferring or \
              storing the value again. Conditions are checked on this node only.",
    query: &[&TOUCH_TTL, &EXACT, &WAIT],
    headers: &[&IF_MATCH, &IF_NONE_MATCH, &IDEMPOTENCY_KEY],
    answers: &[UPDATED],
    errors: &[
        KEY_ERRORS,
        WRITE_ERRORS,
        &[Code::KeyNotFound, Code::PreconditionFailed, Code::FeatureDisabled, Code::BadDuration],
    ],
    example_path: Some("/touch/app/config?ttl=1h"),
    example: r#"{"key":"app/config","uuid":"0d6a3c1e-8c0f-4e0e-a6f0-2f4f7f0c7d3b",
        "timestamp":1700000000000002,"origin":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f",
        "scope":"local","expires_at":"2023-11-14T23:13:20.000002Z"}"#,
    ..endpoint("touch", Right::WriteKey, |app, request| Box::pin(touch(app, request)))
};

async fn touch(app: &Arc<App>, request: Request) -> Result<Response, Error> {
    let write = KeyWrite::parse(app, &request, "/touch", &TOUCH, Some(&TOUCH_TTL))?;
    let missing = Error::bad("`ttl` is required, such as `?ttl=10s`, or `?ttl=none` for no expiry");
    let change = Change::Touch(write.lifetime.ok_or(missing)?);
    app.check_serving()?;
    write.submit(app, change, 0, None).await
}

const MERGE_PATCH: &str = "application/merge-patch+json";
const JSON_PATCH: &str = "application/json-patch+json";

const PATCH_TYPE: Field =
    field("Content-Type", "`application/merge-patch+json` or `application/json-patch+json`.");

const PATCH_TTL: Param<Lifetime> = Param {
    name: "ttl",
    doc: "The new time to live, such as `10s`. By default the expiry is unchanged.",
    schema: schema_of::<LifetimeTextSchema>,
    read: |text| match text {
        "keep" => Ok(Lifetime::Keep),
        _ => duration::parse(text)
            .map(Lifetime::For)
            .map_err(|error| Error::BadDuration(error, "or omit `ttl` to keep the current expiry")),
    },
};

pub(crate) static PATCH: Endpoint = Endpoint {
    summary: "Edits a JSON value atomically, so clients of this node can change different fields \
              or increment a counter without losing updates. Untouched parts keep their exact \
              text. A missing key is treated as `{}`. `test`, `copy` and `move` also require the \
              `read` scope. So does `increment`, unless `by` fits in 64 bits. Without that \
              scope, size limits count each number, boolean and null as at least 40 bytes.",
    query: &[&PATCH_TTL, &EXACT, &WAIT],
    headers: &[&PATCH_TYPE, &IF_MATCH, &IF_NONE_MATCH, &IDEMPOTENCY_KEY],
    body: Some(Payload {
        media_types: &[MERGE_PATCH, JSON_PATCH],
        ..Payload::json::<AnySchema>(r#"[{"op":"increment","path":"/a"}]"#)
    }),
    answers: &[UPDATED, CREATED],
    errors: &[KEY_ERRORS, WRITE_ERRORS, BODY_ERRORS, PATCH_ERRORS],
    example_path: Some("/kv/app/config"),
    example_headers: &[("content-type", JSON_PATCH)],
    example: r#"{"key":"app/config","uuid":"0d6a3c1e-8c0f-4e0e-a6f0-2f4f7f0c7d3b",
        "timestamp":1700000000000002,"origin":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f",
        "scope":"local","data":{"a":2}}"#,
    ..endpoint("patch", Right::WriteKey, |app, request| Box::pin(patch(app, request)))
};

async fn patch(app: &Arc<App>, request: Request) -> Result<Response, Error> {
    let mut write = KeyWrite::parse(app, &request, "/kv", &PATCH, Some(&PATCH_TTL))?;
    headers::check_encoding(request.headers())?;
    let is_list = is_json_patch(request.headers())?;
    let grant = Grant::of(request.extensions());
    app.check_serving()?;
    let limits = &app.state.config.limits;
    let entries_max = limits.txn_operations_max;
    let parse = move |body: &Bytes| {
        let raw: &RawValue =
            serde_json::from_slice(body).map_err(|error| Error::BadJson(error.to_string()))?;
        let patch = if is_list {
            patch::operations(raw, body, "the patch", entries_max)
        } else {
            patch::merge(raw, body)
        };
        Ok((patch?, body.len()))
    };
    let entries = if is_list { entries_max } else { 0 };
    let ((patch, size), permit) = body::parsed(app, request, entries, parse).await?;
    if patch.reveals_value() {
        grant.check_read(&write.key)?;
    }
    write.has_test = patch.has_test();
    app.check_cas(write.has_test)?;
    let lifetime = write.lifetime.unwrap_or(Lifetime::Keep);
    let mut change = PatchChange::new(patch, lifetime, limits.value_bytes_max);
    change.is_blind = !grant.reads(&write.key);
    write.submit(app, Change::Patch(Box::new(change)), size, Some(permit)).await
}

/// Returns `true` for a JSON patch (RFC 6902) and `false` for a merge patch (RFC 7396).
fn is_json_patch(headers: &HeaderMap) -> Result<bool, Error> {
    let given = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let essence = given.and_then(|text| text.split(';').next()).unwrap_or_default().trim();
    match essence {
        _ if essence.eq_ignore_ascii_case(JSON_PATCH) => Ok(true),
        _ if essence.eq_ignore_ascii_case(MERGE_PATCH) => Ok(false),
        _ => Err(Error::new(
            Code::UnsupportedMedia,
            "a patch needs the Content-Type application/merge-patch+json (fields to set, or null \
             to remove one) or application/json-patch+json (a list of operations)",
        )),
    }
}
