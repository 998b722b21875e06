//! The types that describe the API's operations. Routing, access control, query parsing, metrics
//! and the API description all use the same descriptions.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::Method;
use axum::response::Response;
use futures_util::future::BoxFuture;
use schemars::JsonSchema;

use crate::api::schema::{SchemaOf, schema_of};
use crate::http::access::Right;
use crate::http::answer::JSON;
use crate::http::answer::code::Code;
use crate::http::answer::error::Error;
use crate::http::request::query::Parameters;
use crate::http::state::App;

pub(crate) struct Resource {
    /// The part of the path before the key or prefix.
    pub(crate) base: &'static str,
    /// The path as it appears in the API description and the `route` metric label.
    pub(crate) template: &'static str,
    /// Whether a key or prefix follows the base.
    pub(crate) has_rest: bool,
    pub(crate) operations: Methods,
}

/// The endpoint for each HTTP method. The `GET` endpoint also serves `HEAD`.
pub(crate) type Methods = &'static [(&'static str, &'static Endpoint)];

impl Resource {
    pub(crate) fn operation(&self, method: &Method) -> Option<&'static Endpoint> {
        let method = if method == Method::HEAD { "GET" } else { method.as_str() };
        self.operations.iter().find(|(name, _)| *name == method).map(|(_, endpoint)| *endpoint)
    }

    /// Returns the value of the `Allow` header.
    pub(crate) fn allow(&self) -> String {
        let methods: Vec<_> = self.operations.iter().map(|(method, _)| *method).collect();
        methods.join(", ").replace("GET", "GET, HEAD")
    }
}

type Handler = for<'a> fn(&'a Arc<App>, Request) -> BoxFuture<'a, Result<Response, Error>>;

/// One operation of the API. [`endpoint`] provides the defaults.
pub(crate) struct Endpoint {
    pub(crate) id: &'static str,
    pub(crate) right: Right,
    pub(crate) handler: Handler,
    pub(crate) summary: &'static str,
    /// The parameters the handler parses. If there are none, the router rejects any query.
    pub(crate) query: Parameters,
    /// Accept any query, because some load balancers and scrapers add their own parameters.
    pub(crate) ignores_query: bool,
    pub(crate) headers: &'static [&'static Field],
    pub(crate) body: Option<Payload>,
    /// The successful responses.
    pub(crate) answers: &'static [Reply],
    /// Possible errors in addition to [`COMMON_ERRORS`].
    pub(crate) errors: &'static [&'static [Code]],
    /// The path and query of the example request. Defaults to the resource's path.
    pub(crate) example_path: Option<&'static str>,
    pub(crate) example_headers: &'static [(&'static str, &'static str)],
    /// An example of the first of `answers`. A test checks it against a real response.
    pub(crate) example: &'static str,
}

pub(crate) const fn endpoint(id: &'static str, right: Right, handler: Handler) -> Endpoint {
    Endpoint {
        id,
        right,
        handler,
        summary: "",
        query: &[],
        ignores_query: false,
        headers: &[],
        body: None,
        answers: &[],
        errors: &[],
        example_path: None,
        example_headers: &[],
        example: "",
    }
}

impl Endpoint {
    pub(crate) fn all_errors(&self) -> impl Iterator<Item = Code> {
        COMMON_ERRORS.iter().chain(self.errors.iter().copied().flatten()).copied()
    }
}

/// Describes a request body.
pub(crate) struct Payload {
    pub(crate) media_types: &'static [&'static str],
    /// `None` for raw bytes.
    pub(crate) schema: Option<SchemaOf>,
    pub(crate) required: bool,
    pub(crate) example: &'static str,
}

impl Payload {
    pub(crate) const fn json<T: JsonSchema>(example: &'static str) -> Self {
        Self { media_types: &[JSON], schema: Some(schema_of::<T>), required: true, example }
    }

    pub(crate) const fn optional(self) -> Self {
        Self { required: false, ..self }
    }
}

/// Describes a successful response.
pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) when: &'static str,
    /// Empty if there is no body. `*/*` stands for the value's own content type.
    pub(crate) media_types: &'static [&'static str],
    /// The schema of the JSON body, or of each NDJSON line.
    pub(crate) schema: Option<SchemaOf>,
    /// Headers in addition to those on every response.
    pub(crate) headers: &'static [&'static Field],
}

impl Reply {
    pub(crate) const fn raw(status: u16, media_types: &'static [&str], when: &'static str) -> Self {
        Self { status, when, media_types, schema: None, headers: &[] }
    }

    pub(crate) const fn json<T: JsonSchema>(when: &'static str) -> Self {
        Self { schema: Some(schema_of::<T>), ..Self::raw(200, &[JSON], when) }
    }

    pub(crate) const fn with(self, headers: &'static [&'static Field]) -> Self {
        Self { headers, ..self }
    }
}

/// Describes a request or response header.
pub(crate) struct Field {
    pub(crate) name: &'static str,
    pub(crate) doc: &'static str,
}

pub(crate) const fn field(name: &'static str, doc: &'static str) -> Field {
    Field { name, doc }
}

pub(crate) const IF_MATCH: Field =
    field("If-Match", "Requires the value to have one of these ETags. `*` matches any value.");
pub(crate) const IF_NONE_MATCH: Field = field(
    "If-None-Match",
    "Requires the value to have none of these ETags, or with `*`, to be absent.",
);
pub(crate) const IDEMPOTENCY_KEY: Field = field(
    "Idempotency-Key",
    "A uuid that makes retries to the same node safe. Other nodes treat a retry as a new write.",
);
pub(crate) const VERSION_TAG: Field = field("ETag", "The version's uuid, in quotes.");
pub(crate) const POSITION: Field =
    field("Kvs-Position", "Watch from this position to see every change after this response.");
pub(crate) const TIMESTAMP: Field =
    field("Kvs-Timestamp", "The version's timestamp in microseconds.");
pub(crate) const ORIGIN: Field = field("Kvs-Origin", "The node that accepted the write.");
pub(crate) const EXPIRES_AT: Field = field("Kvs-Expires-At", "When the value expires, if ever.");

/// The errors that any operation can return.
pub(crate) const COMMON_ERRORS: &[Code] = &[
    Code::BadRequest,
    Code::UnknownField,
    Code::Unauthenticated,
    Code::Forbidden,
    Code::Misdirected,
    Code::UnsupportedMedia,
    Code::RequestTimeout,
    Code::RateLimited,
    Code::Overloaded,
    Code::ShuttingDown,
    Code::Internal,
];
pub(crate) const KEY_ERRORS: &[Code] = &[Code::BadKey, Code::KeyTooLong];
pub(crate) const READ_ERRORS: &[Code] = &[Code::Syncing, Code::StorageFull];
pub(crate) const WRITE_ERRORS: &[Code] =
    &[Code::Syncing, Code::ReadOnly, Code::StorageFull, Code::IdempotencyMismatch];
pub(crate) const BODY_ERRORS: &[Code] =
    &[Code::BadJson, Code::BadDuration, Code::BodyTooLarge, Code::ValueTooLarge];

pub(crate) const PATCH_ERRORS: &[Code] = &[
    Code::TooManyOperations,
    Code::FeatureDisabled,
    Code::PreconditionFailed,
    Code::NotJson,
    Code::PatchFailed,
];
