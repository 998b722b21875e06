//! The API description: `/openapi.json` (`OpenAPI` 3.1) and `kvs help api`.
//!
//! Both are generated from [`endpoints`], and from the types that the handlers parse and return.

mod endpoint;
mod endpoints;
mod reference;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use axum::response::Response;
use bytes::Bytes;
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

pub(super) use endpoint::ApiEndpoint;
#[cfg(test)]
pub(super) use endpoint::{COMMON_ERRORS, Right, Route};
use endpoint::{Field, Payload, field};
pub(super) use endpoints::ROUTES;
pub use reference::reference;

use crate::http::extract::{Anyone, NoParams, Params};
use crate::http::respond::{self, JSON, JSON_PATCH, OCTET_STREAM, PROBLEM_JSON, ProblemResponse};
use crate::ops::Error;
use kvs_client::api::Problem;
use kvs_client::api::code::Code;
use kvs_client::api::request::PatchOperation;
use kvs_client::api::schema::{NameSchema, schema_of};
use kvs_core::model::Key;

const ABOUT: &str = "Members have a full copy of the data, and sites have their share. \
    Every node serves requests \
    locally, except that a majority of the voters decides the keys under `strong/`. Each \
    response includes `Kvs-Node`, the id of the node that served it, and `X-Request-Id`, which \
    identifies the request in the log. The exception is a request that is not valid HTTP, which \
    gets an empty 400, 414 or 431 response. Key segments are separated by `/`, which \
    clients may escape as `%2F`.";

/// Stands for the content type of a stored value.
const ANY_TYPE: &str = "*/*";

pub(super) async fn serve(_: Anyone, _: Params<NoParams>) -> Response {
    static DOCUMENT: LazyLock<Bytes> = LazyLock::new(|| document().to_string().into());
    respond::ok(JSON, DOCUMENT.clone())
}

/// Returns the index in [`ROUTES`] of the route that axum has matched.
pub(super) fn route_index(matched: &str) -> Option<usize> {
    let base = matched.strip_suffix("/{*rest}").or(matched.strip_suffix('/')).unwrap_or(matched);
    ROUTES.iter().position(|route| route.base() == base)
}

fn schema_settings() -> SchemaSettings {
    let mut settings = SchemaSettings::draft2020_12();
    settings.definitions_path = "/components/schemas".into();
    settings.meta_schema = None;
    settings
}

/// Adjusts `settings` for requests, where an optional field may be absent but not `null`.
pub(super) fn for_requests(settings: SchemaSettings) -> SchemaSettings {
    settings.for_deserialize().with_transform(RecursiveTransform(forbid_null))
}

fn forbid_null(schema: &mut Schema) {
    if schema.get("default").is_some_and(Value::is_null) {
        schema.remove("default");
    }
    if let Some(Value::Array(types)) = schema.get("type")
        && let [only, null] = types.as_slice()
        && null == "null"
    {
        schema.insert("type".to_owned(), only.clone());
    }
    if let Some(Value::Array(choices)) = schema.get("anyOf")
        && let [Value::Object(only), null] = choices.as_slice()
        && *null == json!({ "type": "null" })
    {
        let only = only.clone();
        schema.remove("anyOf");
        schema.ensure_object().extend(only);
    }
}

/// Returns the name, description and schema of each query parameter of `endpoint`.
pub(super) fn query_parameters(endpoint: &ApiEndpoint) -> Vec<(String, String, Value)> {
    let Some(query) = endpoint.query else { return Vec::new() };
    let mut settings = schema_settings().for_deserialize();
    settings.inline_subschemas = true;
    let query = query(&mut settings.into_generator());
    let mut parameters = Vec::new();
    for (name, schema) in query.get("properties").and_then(Value::as_object).into_iter().flatten() {
        let mut schema = Schema::try_from(schema.clone()).unwrap_or_default();
        forbid_null(&mut schema);
        let doc = schema.remove("description").unwrap_or_default();
        let doc = doc.as_str().unwrap_or_default().replace('\n', " ");
        parameters.push((name.clone(), doc, schema.into()));
    }
    parameters
}

fn document() -> Value {
    let mut requests = for_requests(schema_settings()).into_generator();
    let mut replies = schema_settings().for_serialize().into_generator();
    let mut paths = Map::new();
    for route in ROUTES {
        let mut path = Map::new();
        for (method, endpoint) in route.endpoints {
            let responses = responses(endpoint, &mut replies);
            let described = describe_operation(route.base(), endpoint, responses, &mut requests);
            path.insert(method.to_ascii_lowercase(), described);
        }
        if let Some((_, name)) = route.template.trim_end_matches('}').split_once('{') {
            let schema = if name == "name" { schema_of::<NameSchema> } else { schema_of::<Key> };
            let schema = schema(&mut requests);
            let key = json!({ "name": name, "in": "path", "required": true, "schema": schema });
            path.insert("parameters".to_owned(), json!([key]));
        }
        paths.insert(route.template.to_owned(), path.into());
    }
    let mut definitions = requests.take_definitions(true);
    for (name, schema) in replies.take_definitions(true) {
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

/// Returns the group of operations that a route belongs to.
fn tag(base: &str) -> &'static str {
    match base.split('/').nth(1).unwrap_or_default() {
        "kv" | "touch" | "cas" | "txn" | "batch" | "history" | "resolve" | "merge" => "keys",
        "ls" | "scan" | "diff" | "watch" | "superseded" => "prefixes",
        "log" | "ack" | "complete" => "logs",
        "cluster" | "quorum" | "sites" => "cluster",
        "admin" | "access" => "admin",
        _ => "node",
    }
}

fn describe_operation(
    base: &str,
    operation: &ApiEndpoint,
    responses: Value,
    schemas: &mut SchemaGenerator,
) -> Value {
    let queries = query_parameters(operation).into_iter().map(|(name, doc, schema)| {
        json!({
            "name": name,
            "in": "query",
            "allowEmptyValue": true,
            "description": doc,
            "schema": schema,
        })
    });
    let mut parameters: Vec<_> = queries.collect();
    // OpenAPI does not allow these three headers as parameters.
    let is_param = |name: &str| !["Accept", "Content-Type", "Authorization"].contains(&name);
    parameters.extend(operation.headers.iter().filter(|field| is_param(field.name)).map(|field| {
        let schema = match header_pattern(field.name) {
            Some(pattern) => json!({ "type": "string", "pattern": pattern }),
            None => json!({ "type": "string" }),
        };
        json!({ "name": field.name, "in": "header", "description": field.doc, "schema": schema })
    }));
    let path = operation.example_path.unwrap_or(base);
    let headers: BTreeMap<_, _> = operation.example_headers.iter().copied().collect();
    json_object([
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
    let mut content = Map::new();
    let mut description = None;
    for &media_type in body.media_types {
        if media_type == ANY_TYPE {
            content.extend([binary_content()]);
            description = Some("Any `Content-Type` is accepted.".into());
        }
        if let Some(schema) = body.schema {
            let example = serde_json::from_str(body.example).ok();
            let is_first = body.media_types.first() == Some(&media_type);
            let schema = match media_type {
                JSON_PATCH => Some(schema_of::<Vec<PatchOperation>>(schemas).into()),
                // Generated clients pick a media type by the body's schema, and fail if two share one.
                _ => is_first.then(|| schema(schemas).into()),
            };
            content.insert(media_type.to_owned(), media_type_object(schema, example));
        }
    }
    json_object([
        ("description", description),
        ("content", Some(content.into())),
        ("required", Some(body.required.into())),
    ])
}

/// Describes raw bytes in the only way that all client generators recognize.
fn binary_content() -> (String, Value) {
    (OCTET_STREAM.to_owned(), json!({ "schema": { "type": "string", "format": "binary" } }))
}

/// Returns the syntax of a request header, if malformed values are rejected.
fn header_pattern(name: &str) -> Option<&'static str> {
    Some(match name {
        "If-Match" | "If-None-Match" => r#"^(\*|(W/)?"[!#-~]*"(, *(W/)?"[!#-~]*")*)$"#,
        "Kvs-Retry" => "^(true|false)$",
        "Idempotency-Key" => "^[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}$",
        _ => return None,
    })
}

/// Builds an object, skipping fields that are `None`.
fn json_object<const N: usize>(json_object: [(&str, Option<Value>); N]) -> Value {
    let present =
        json_object.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
    present.collect::<Map<_, _>>().into()
}

fn media_type_object(schema: Option<Value>, example: Option<Value>) -> Value {
    json_object([("schema", schema), ("example", example)])
}

fn responses(operation: &ApiEndpoint, schemas: &mut SchemaGenerator) -> Value {
    let errors = operation.all_errors().map(|code| code.info().status);
    let statuses: BTreeSet<_> = operation.replies.iter().map(|a| a.status).chain(errors).collect();
    statuses.iter().map(|at| (at.to_string(), response(operation, *at, schemas))).collect()
}

/// Combines all replies and errors with the same status, as the format requires.
fn response(operation: &ApiEndpoint, status: u16, schemas: &mut SchemaGenerator) -> Value {
    let mut when = Vec::new();
    let mut content = Map::new();
    let mut headers = Map::new();
    let has_example = operation.replies.first().is_some_and(|first| first.status == status);
    for reply in operation.replies.iter().filter(|reply| reply.status == status) {
        when.push(reply.when.to_owned());
        headers.extend(reply.headers.iter().map(|field| header(field)));
        let is_raw = reply.media_types.contains(&ANY_TYPE);
        if is_raw {
            content.extend([binary_content()]);
        }
        for &media_type in reply.media_types {
            let schema = match (media_type, reply.schema) {
                (JSON, Some(schema)) => schema(schemas).into(),
                (ANY_TYPE, _) => json!({}),
                // OpenAPI 3.1 cannot describe individual lines or events.
                _ => json!({ "type": "string" }),
            };
            let example = serde_json::from_str(operation.example).ok();
            let example = if has_example && media_type == JSON { example } else { None };
            // If JSON were listed for a raw value, generated clients would parse every value.
            let name = if is_raw { ANY_TYPE } else { media_type };
            content.insert(name.to_owned(), media_type_object(Some(schema), example));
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
    json_object([
        ("description", Some(when.join(" ").into())),
        ("content", if content.is_empty() { None } else { Some(content.into()) }),
        ("headers", if headers.is_empty() { None } else { Some(headers.into()) }),
    ])
}

const RETRY_AFTER: Field = field("Retry-After", "How many seconds to wait before retrying.");

fn header(field: &Field) -> (String, Value) {
    let schema = json!({ "type": "string" });
    (field.name.to_owned(), json!({ "description": field.doc, "schema": schema }))
}

/// Renders an example of each error code. Its `detail` only says when the error occurs.
fn error_examples() -> Map<String, Value> {
    let mut examples = Map::new();
    for code in Code::ALL {
        let body = ProblemResponse::from(Error::new(*code, code.info().when)).body();
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        examples.insert(code.info().name.to_owned(), json!({ "value": body }));
    }
    examples
}
