//! `/openapi.json`: an `OpenAPI` 3.1 document generated from the routing table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::time::Duration;

use axum::http::Method;
use bytes::Bytes;
use schemars::SchemaGenerator;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use super::operation::{Endpoint, Field, Payload, Reply, Resource, endpoint, field};
use super::{RESOURCES, misroutes};
use crate::api::Problem;
use crate::api::schema::{AnySchema, schema_of};
use crate::http::access::Right;
use crate::http::answer::code::Code;
use crate::http::answer::error::{Error, PROBLEM_JSON, RefusalForm};
use crate::http::answer::{self, JSON, OCTET_STREAM};
use crate::http::request::intent;
use crate::model::duration::DurationError;
use crate::model::{Key, KeyError};

pub(super) const ABOUT: &str = "Every node has a full copy of the data and serves requests \
    locally. Each response includes `Kvs-Node`, the id of the node that served it, and \
    `X-Request-Id`, which identifies the request in the log. Key segments are separated by `/`, \
    which clients may escape as `%2F`.";

pub(crate) static OPENAPI: Endpoint = Endpoint {
    summary: "Describes this API.",
    answers: &[Reply::json::<AnySchema>("An OpenAPI document.")],
    ..endpoint("openapi", Right::Open, |_, _| {
        Box::pin(async { Ok(answer::ok(JSON, DOCUMENT.get().cloned().unwrap_or_default())) })
    })
};

/// Stands for the content type of a stored value.
const ANY_TYPE: &str = "*/*";

static DOCUMENT: OnceLock<Bytes> = OnceLock::new();

pub(super) fn describe(resources: &[&Resource]) {
    DOCUMENT.get_or_init(|| document(resources).to_string().into());
}

pub(super) fn document(resources: &[&Resource]) -> Value {
    let settings = || {
        let mut settings = SchemaSettings::draft2020_12();
        settings.definitions_path = "/components/schemas".into();
        settings.meta_schema = None;
        settings
    };
    let mut requests = settings().for_deserialize().into_generator();
    let mut answers = settings().for_serialize().into_generator();
    let mut paths = Map::new();
    for resource in resources {
        let mut path = Map::new();
        for (method, operation) in resource.operations {
            let responses = responses(operation, &mut answers);
            let described = describe_operation(resource.base, operation, responses, &mut requests);
            path.insert(method.to_ascii_lowercase(), described);
        }
        if let Some((_, name)) = resource.template.trim_end_matches('}').split_once('{') {
            let schema = schema_of::<Key>(&mut requests);
            let key = json!({ "name": name, "in": "path", "required": true, "schema": schema });
            path.insert("parameters".to_owned(), json!([key]));
        }
        paths.insert(resource.template.to_owned(), path.into());
    }
    let mut definitions = requests.take_definitions(true);
    for (name, schema) in answers.take_definitions(true) {
        let other = definitions.insert(name.clone(), schema.clone());
        assert!(other.is_none_or(|other| other == schema), "`{name}` has two schemas");
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "kvs",
            "version": env!("CARGO_PKG_VERSION"),
            "description": ABOUT,
            "license": { "name": "MIT OR Apache-2.0", "identifier": "MIT OR Apache-2.0" },
        },
        "paths": paths,
        "components": {
            "schemas": for_generators(definitions),
            "examples": error_examples(),
            "securitySchemes": {
                "token": {
                    "type": "http",
                    "scheme": "bearer",
                    "bearerFormat": "JWT",
                    "description": "Required if `auth.keys_dir` is set.",
                },
            },
        },
    })
}

/// Rewrites each top-level `oneOf` to an equivalent form that client generators understand.
fn for_generators(definitions: Map<String, Value>) -> Map<String, Value> {
    let mut all = Map::new();
    for (name, mut schema) in definitions {
        if let Some(object) = schema.as_object_mut()
            && object.contains_key("properties")
            && let Some(rules) = object.remove("oneOf")
        {
            // Generators would mistake these rules for a union and drop the properties.
            object.insert("if".to_owned(), json!({}));
            object.insert("then".to_owned(), json!({ "oneOf": rules }));
        }
        // Name each variant of a real union after its only field.
        for variant in schema.get_mut("oneOf").and_then(Value::as_array_mut).into_iter().flatten() {
            let field = variant.pointer("/required/0").and_then(Value::as_str).unwrap_or_default();
            let Some((initial, rest)) = field.split_at_checked(1) else { continue };
            let name = format!("{}{rest}{name}", initial.to_uppercase());
            let reference = json!({ "$ref": format!("#/components/schemas/{name}") });
            all.insert(name, std::mem::replace(variant, reference));
        }
        all.insert(name, schema);
    }
    all
}

/// Returns the group of operations that a resource belongs to.
fn tag(base: &str) -> &'static str {
    match base.split('/').nth(1).unwrap_or_default() {
        "kv" | "touch" | "cas" | "txn" | "history" => "keys",
        "ls" | "scan" | "watch" | "superseded" => "prefixes",
        "cluster" => "cluster",
        "admin" | "access" => "admin",
        _ => "node",
    }
}

fn describe_operation(
    base: &str,
    operation: &Endpoint,
    responses: Value,
    schemas: &mut SchemaGenerator,
) -> Value {
    let queries = operation.query.iter().map(|param| {
        json!({
            "name": param.name(),
            "in": "query",
            "allowEmptyValue": true,
            "description": param.doc(),
            "schema": param.schema(schemas),
        })
    });
    let mut parameters: Vec<_> = queries.collect();
    // OpenAPI does not allow these three headers as parameters.
    let is_param = |name: &str| !["Accept", "Content-Type", "Authorization"].contains(&name);
    parameters.extend(operation.headers.iter().filter(|field| is_param(field.name)).map(|field| {
        let schema = match pattern(field.name) {
            Some(pattern) => json!({ "type": "string", "pattern": pattern }),
            None => json!({ "type": "string" }),
        };
        json!({ "name": field.name, "in": "header", "description": field.doc, "schema": schema })
    }));
    let path = operation.example_path.unwrap_or(base);
    let headers: BTreeMap<_, _> = operation.example_headers.iter().copied().collect();
    members([
        ("operationId", Some(operation.id.into())),
        ("tags", Some(json!([tag(base)]))),
        ("summary", Some(operation.summary.into())),
        ("description", operation.right.scope().map(|scope| format!("Requires {scope}.").into())),
        ("security", operation.right.scope().map(|_| json!([{ "token": [] }, {}]))),
        ("parameters", Some(parameters.into())),
        ("requestBody", operation.body.as_ref().map(|body| request_body(body, schemas))),
        ("responses", Some(responses)),
        ("x-example", Some(json!({ "path": path, "headers": headers }))),
    ])
}

fn request_body(body: &Payload, schemas: &mut SchemaGenerator) -> Value {
    let (mut content, mut description) = (Map::new(), None);
    for &media_type in body.media_types {
        if media_type == ANY_TYPE {
            content.extend([binary()]);
            description = Some("Any `Content-Type` is accepted.".into());
        }
        if let Some(schema) = body.schema {
            let example = serde_json::from_str(body.example).ok();
            // Generated clients pick a media type by the body's schema, and fail if two share one.
            let is_first = body.media_types.first() == Some(&media_type);
            let schema = is_first.then(|| schema(schemas).into());
            content.insert(media_type.to_owned(), media(schema, example));
        }
    }
    members([
        ("description", description),
        ("content", Some(content.into())),
        ("required", Some(body.required.into())),
    ])
}

/// Describes raw bytes in the only way that all client generators recognize.
fn binary() -> (String, Value) {
    (OCTET_STREAM.to_owned(), json!({ "schema": { "type": "string", "format": "binary" } }))
}

/// Returns the syntax of a request header, if malformed values are rejected.
fn pattern(name: &str) -> Option<&'static str> {
    Some(match name {
        "If-Match" | "If-None-Match" => r#"^(\*|(W/)?"[!#-~]*"(, *(W/)?"[!#-~]*")*)$"#,
        "Idempotency-Key" => "^[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}$",
        _ => return None,
    })
}

/// Builds an object, skipping fields that are `None`.
fn members<const N: usize>(members: [(&str, Option<Value>); N]) -> Value {
    let present = members.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
    present.collect::<Map<_, _>>().into()
}

fn media(schema: Option<Value>, example: Option<Value>) -> Value {
    members([("schema", schema), ("example", example)])
}

fn responses(operation: &Endpoint, schemas: &mut SchemaGenerator) -> Value {
    let errors = operation.all_errors().map(|code| code.info().status.as_u16());
    let statuses: BTreeSet<_> = operation.answers.iter().map(|a| a.status).chain(errors).collect();
    statuses.iter().map(|at| (at.to_string(), response(operation, *at, schemas))).collect()
}

/// Combines all replies and errors with the same status, as the format requires.
fn response(operation: &Endpoint, status: u16, schemas: &mut SchemaGenerator) -> Value {
    let (mut when, mut content, mut headers) = (Vec::new(), Map::new(), Map::new());
    let has_example = operation.answers.first().is_some_and(|first| first.status == status);
    for reply in operation.answers.iter().filter(|reply| reply.status == status) {
        when.push(reply.when.to_owned());
        headers.extend(reply.headers.iter().map(|field| header(field)));
        let is_raw = reply.media_types.contains(&ANY_TYPE);
        content.extend(is_raw.then(binary));
        for &media_type in reply.media_types {
            let schema = match (media_type, reply.schema) {
                (JSON, Some(schema)) => schema(schemas).into(),
                (ANY_TYPE, _) => json!({}),
                // OpenAPI 3.1 cannot describe individual lines or events.
                _ => json!({ "type": "string" }),
            };
            let example = serde_json::from_str(operation.example).ok();
            let example = example.filter(|_| has_example && media_type == JSON);
            // If JSON were listed for a raw value, generated clients would parse every value.
            let name = if is_raw { ANY_TYPE } else { media_type };
            content.insert(name.to_owned(), media(Some(schema), example));
        }
    }
    let mut examples = Map::new();
    for info in operation.all_errors().map(Code::info).filter(|info| info.status == status) {
        when.push(format!("`{}`: {}", info.name, info.when));
        let example = json!({ "$ref": format!("#/components/examples/{}", info.name) });
        examples.insert(info.name.to_owned(), example);
        headers.extend(info.retry_after.map(|_| header(&RETRY_AFTER)));
    }
    if !examples.is_empty() {
        let problem = json!({ "schema": schema_of::<Problem<'_>>(schemas), "examples": examples });
        content.insert(PROBLEM_JSON.to_owned(), problem);
    }
    members([
        ("description", Some(when.join(" ").into())),
        ("content", (!content.is_empty()).then(|| content.into())),
        ("headers", (!headers.is_empty()).then(|| headers.into())),
    ])
}

const RETRY_AFTER: Field = field("Retry-After", "How many seconds to wait before retrying.");

fn header(field: &Field) -> (String, Value) {
    let schema = json!({ "type": "string" });
    (field.name.to_owned(), json!({ "description": field.doc, "schema": schema }))
}

/// Renders an example of each error code, using the same code as real responses.
fn error_examples() -> Map<String, Value> {
    let one = |code: &Code| {
        let (_, body) = sample(*code).problem();
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        (code.info().name.to_owned(), json!({ "value": body }))
    };
    Code::ALL.iter().map(one).collect()
}

fn sample(code: Code) -> Error {
    match code {
        Code::BadRequest => Error::bad("specify exactly one of `data`, `text` and `data_base64`"),
        Code::BadKey => Error::Key(KeyError::EmptySegment),
        Code::BadJson => Error::BadJson("expected `,` or `}` at line 1 column 8".to_owned()),
        Code::BadDuration => intent::bad_duration(DurationError("1w".to_owned())),
        Code::BadCursor => Error::BAD_CURSOR,
        Code::UnknownField => {
            let (nearest, known) = (Some("ttl"), vec!["ttl", "exact", "wait"]);
            Error::UnknownField { name: "tll".to_owned(), nearest, hint: None, known }
        }
        Code::Unauthenticated => Error::MissingToken,
        Code::Forbidden => Error::FOREIGN_ORIGIN,
        Code::KeyNotFound => Key::parse("flags/zz").map_or_else(Error::Key, Error::KeyNotFound),
        Code::RevisionNotFound => Error::new(code, "this revision is a delete and has no value"),
        Code::NoSuchRoute => misroutes::no_such_route(&RESOURCES, "/kvs/app"),
        Code::MethodNotAllowed => misroutes::method_not_allowed(RESOURCES[0], &Method::POST),
        Code::RequestTimeout => Error::REQUEST_TIMEOUT,
        Code::IdempotencyMismatch => Error::IDEMPOTENCY_MISMATCH,
        Code::NotReplicated => super::admin::not_replicated("no other member is alive"),
        Code::PreconditionFailed => {
            Error::PreconditionFailed { current: None, form: RefusalForm::default() }
        }
        Code::ValueTooLarge => Error::ValueTooLarge(16 << 20),
        Code::BodyTooLarge => Error::BodyTooLarge(32 << 20),
        Code::KeyTooLong => Error::Key(KeyError::TooLong { bytes: 1025 }),
        Code::TooManyOperations => Error::TooManyOperations { list: "success", max: 1024 },
        Code::NotJson => Error::NOT_JSON,
        Code::PatchFailed => Error::PatchFailed(0, "`/old` does not exist".to_owned()),
        Code::UnsupportedMedia => Error::UNSUPPORTED_MEDIA,
        Code::RangeNotSatisfiable => Error::RangeNotSatisfiable(7),
        Code::Misdirected => Error::Misdirected("kvs.example:8080".to_owned()),
        Code::RateLimited => Error::RequestRate(Duration::from_millis(20)),
        Code::FeatureDisabled => Error::FeatureDisabled("cas_enabled = true"),
        Code::Syncing => Error::Syncing(String::new()),
        Code::StorageFull => Error::STORAGE_FULL,
        Code::ReadOnly => Error::READ_ONLY,
        Code::ShuttingDown => Error::SHUTTING_DOWN,
        Code::Overloaded => Error::OutOfMemory,
        Code::Internal => Error::internal("never sent to the client"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_code_has_an_example_of_its_own() {
        for code in Code::ALL {
            assert_eq!(sample(*code).code(), *code);
        }
        assert_eq!(error_examples().len(), Code::ALL.len());
    }
}
