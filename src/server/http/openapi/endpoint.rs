//! The types that describe the API.

use std::sync::Arc;

use axum::routing::MethodRouter;
use schemars::JsonSchema;

use crate::http::respond::JSON;
use crate::ops::Ops;
use kvs_client::api::code::Code;
use kvs_client::api::schema::{SchemaOf, schema_of};

pub(in crate::http) struct Route {
    /// The path as it appears in the API description and the `route` metric label.
    pub(in crate::http) template: &'static str,
    /// The endpoint for each HTTP method. The `GET` endpoint also serves `HEAD`.
    pub(in crate::http) endpoints: &'static [(&'static str, &'static ApiEndpoint)],
    pub(in crate::http) handlers: fn() -> MethodRouter<Arc<Ops>>,
}

impl Route {
    /// Returns the part of the path before the key or prefix.
    pub(in crate::http) fn base(&self) -> &'static str {
        let path = self.template;
        path.strip_suffix("/{key}").or(path.strip_suffix("/{prefix}")).unwrap_or(path)
    }
}

/// The permission that an endpoint requires. A test checks that `ops` agrees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::http) enum Right {
    Open,
    Token,
    Read,
    Write,
    WriteOrSwap,
    Patch,
    /// Depends on the keys in the body.
    Body,
    Metrics,
    Admin,
}

impl Right {
    pub(super) fn scope(self) -> Option<&'static str> {
        Some(match self {
            Self::Open => return None,
            Self::Token => "any valid token",
            Self::Read => "`read`",
            Self::Write => "`write`",
            Self::WriteOrSwap => {
                "`write`, or `cas` if the request specifies the version to replace"
            }
            Self::Patch => {
                "`read`, and `write` or, if the request specifies the version to replace, `cas`"
            }
            Self::Body => "the scopes required by its compares and operations",
            Self::Metrics => "`metrics`",
            Self::Admin => "`admin`",
        })
    }
}

/// One operation of the API. [`endpoint`] provides the defaults.
pub(in crate::http) struct ApiEndpoint {
    pub(in crate::http) id: &'static str,
    pub(in crate::http) right: Right,
    pub(in crate::http) summary: &'static str,
    /// The struct that the handler parses the query into.
    pub(in crate::http) query: Option<SchemaOf>,
    pub(in crate::http) headers: &'static [&'static Field],
    pub(in crate::http) body: Option<Payload>,
    /// The successful responses.
    pub(in crate::http) replies: &'static [Success],
    /// Possible errors in addition to [`COMMON_ERRORS`].
    pub(in crate::http) errors: &'static [&'static [Code]],
    /// The path and query of the example request. Defaults to the route's base.
    pub(in crate::http) example_path: Option<&'static str>,
    pub(in crate::http) example_headers: &'static [(&'static str, &'static str)],
    /// An example of the first of `replies`. A test checks it against a real response.
    pub(in crate::http) example: &'static str,
}

pub(super) const fn endpoint(id: &'static str, right: Right) -> ApiEndpoint {
    ApiEndpoint {
        id,
        right,
        summary: "",
        query: None,
        headers: &[],
        body: None,
        replies: &[],
        errors: &[],
        example_path: None,
        example_headers: &[],
        example: "",
    }
}

impl ApiEndpoint {
    pub(in crate::http) fn all_errors(&self) -> impl Iterator<Item = Code> {
        COMMON_ERRORS.iter().chain(self.errors.iter().copied().flatten()).copied()
    }
}

/// Describes a request body.
pub(in crate::http) struct Payload {
    pub(in crate::http) media_types: &'static [&'static str],
    /// `None` for raw bytes.
    pub(in crate::http) schema: Option<SchemaOf>,
    pub(in crate::http) required: bool,
    pub(in crate::http) example: &'static str,
}

impl Payload {
    pub(super) const fn json<T: JsonSchema>(example: &'static str) -> Self {
        Self { media_types: &[JSON], schema: Some(schema_of::<T>), required: true, example }
    }

    pub(super) const fn optional(self) -> Self {
        Self { required: false, ..self }
    }
}

/// Describes a successful response.
pub(in crate::http) struct Success {
    pub(in crate::http) status: u16,
    pub(in crate::http) when: &'static str,
    /// Empty if there is no body. `*/*` stands for the value's own content type.
    pub(in crate::http) media_types: &'static [&'static str],
    /// The schema of the JSON body, or of each NDJSON line.
    pub(in crate::http) schema: Option<SchemaOf>,
    /// Headers in addition to those on every response.
    pub(in crate::http) headers: &'static [&'static Field],
}

impl Success {
    pub(super) const fn raw(status: u16, media_types: &'static [&str], when: &'static str) -> Self {
        Self { status, when, media_types, schema: None, headers: &[] }
    }

    pub(super) const fn json<T: JsonSchema>(when: &'static str) -> Self {
        Self { schema: Some(schema_of::<T>), ..Self::raw(200, &[JSON], when) }
    }

    pub(super) const fn with(self, headers: &'static [&'static Field]) -> Self {
        Self { headers, ..self }
    }
}

/// Describes a request or response header.
pub(in crate::http) struct Field {
    pub(in crate::http) name: &'static str,
    pub(in crate::http) doc: &'static str,
}

pub(super) const fn field(name: &'static str, doc: &'static str) -> Field {
    Field { name, doc }
}

/// The errors that any operation can return.
pub(in crate::http) const COMMON_ERRORS: &[Code] = &[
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
    Code::NotSeenYet,
    Code::Internal,
];
