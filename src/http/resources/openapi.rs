//! `/openapi.json`: the tables of all resources as one document of `OpenAPI` 3.1, from which
//! clients can be generated and against which requests can be checked.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use axum::handler::Handler as _;
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use bytes::Bytes;
use schemars::SchemaGenerator;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use super::error_examples;
use super::operation::{
    AnswerForm, ApiOperation, COMMON_ERRORS, Example, HeaderField, Resource, Verb,
};
use crate::http::access::Right;
use crate::http::answer::code::Code;
use crate::http::answer::error::Error;
use crate::http::answer::problem::{PROBLEM_JSON, Problem};
use crate::http::answer::schema::{AnySchema, schema_of};
use crate::http::answer::text::{self, JSON};
use crate::http::request::query::Query;

pub(super) const ABOUT: &str = "Every node answers by itself, from all the data. Every answer has \
    the header fields `Kvs-Node`, the node that gave it, and `X-Request-Id`, which finds it in the \
    log. Segments of a key are joined by `/`, which a client may escape as `%2F`.";

pub(crate) static RESOURCE: Resource = Resource {
    base: "/openapi.json",
    template: "/openapi.json",
    has_rest: false,
    operations: &[&READ],
};

static READ: ApiOperation = ApiOperation {
    id: "openapi",
    verb: Verb::Get,
    right: Right::Open,
    handler: |request, app| read.call(request, app),
    summary: "Describes this API.",
    query: &[],
    headers: &[],
    body: None,
    answers: &[AnswerForm {
        status: 200,
        when: "An OpenAPI document.",
        media_types: &[JSON],
        schema: Some(schema_of::<AnySchema>),
        headers: &[],
    }],
    errors: &[],
    example: Example { path: "/openapi.json", headers: &[], body: "", status: 200, answer: "" },
};

static DOCUMENT: OnceLock<Bytes> = OnceLock::new();

/// Makes the document, once.
pub(super) fn describe(resources: &[&Resource]) -> &'static Bytes {
    DOCUMENT.get_or_init(|| document(resources).to_string().into())
}

async fn read(uri: Uri) -> Result<Response, Error> {
    Query::parse(READ.query, uri.query())?.finish()?;
    Ok(text::json_bytes(StatusCode::OK, DOCUMENT.get().cloned().unwrap_or_default()))
}

/// The schemas of requests and of answers; both go to the components of the document.
struct Schemas {
    requests: SchemaGenerator,
    answers: SchemaGenerator,
}

fn document(resources: &[&Resource]) -> Value {
    let settings = || {
        let mut settings = SchemaSettings::draft2020_12();
        settings.definitions_path = "/components/schemas".into();
        settings.meta_schema = None;
        settings
    };
    let mut schemas = Schemas {
        requests: settings().for_deserialize().into_generator(),
        answers: settings().for_serialize().into_generator(),
    };
    let paths: Map<_, _> = resources
        .iter()
        .map(|resource| (resource.template.to_owned(), path(resource, &mut schemas)))
        .collect();
    let mut definitions = schemas.requests.take_definitions(true);
    for (name, schema) in schemas.answers.take_definitions(true) {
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
            "schemas": definitions,
            "examples": error_examples::all(),
            "securitySchemes": {
                "token": {
                    "type": "http",
                    "scheme": "bearer",
                    "bearerFormat": "JWT",
                    "description": "Needed where the node has `auth.keys_dir`.",
                },
            },
        },
    })
}

fn path(resource: &Resource, schemas: &mut Schemas) -> Value {
    let operations = resource.operations.iter().map(|operation| {
        (operation.verb.name().to_ascii_lowercase(), describe_operation(operation, schemas))
    });
    let mut path: Map<_, _> = operations.collect();
    let name = resource.template.split_once('{').and_then(|(_, rest)| rest.strip_suffix('}'));
    if let Some(name) = name {
        let schema = json!({ "type": "string", "minLength": 1, "maxLength": 1024 });
        let parameter = json!({ "name": name, "in": "path", "required": true, "schema": schema });
        path.insert("parameters".to_owned(), json!([parameter]));
    }
    path.into()
}

fn describe_operation(operation: &ApiOperation, schemas: &mut Schemas) -> Value {
    let queries = operation.query.iter().map(|param| {
        json!({
            "name": param.name(),
            "in": "query",
            "description": param.doc(),
            "schema": param.schema(&mut schemas.requests),
        })
    });
    let mut parameters: Vec<_> = queries.collect();
    // these three are not for parameters, says the standard
    let is_own = |name: &str| !["Accept", "Content-Type", "Authorization"].contains(&name);
    parameters.extend(operation.headers.iter().filter(|field| is_own(field.name)).map(|field| {
        let schema = match form(field.name) {
            Some(form) => json!({ "type": "string", "pattern": form }),
            None => json!({ "type": "string" }),
        };
        json!({ "name": field.name, "in": "header", "description": field.doc, "schema": schema })
    }));
    let body = operation.body.as_ref().map(|body| {
        let content = body.media_types.iter().map(|media_type| {
            let schema = body.schema.map(|schema| schema(&mut schemas.requests));
            let example = serde_json::from_str::<Value>(operation.example.body).ok();
            ((*media_type).to_owned(), media(schema.map(Value::from), example))
        });
        json!({ "content": content.collect::<Map<_, _>>(), "required": body.required })
    });
    let Example { path, headers, .. } = &operation.example;
    let headers: BTreeMap<_, _> = headers.iter().copied().collect();
    members([
        ("operationId", Some(operation.id.into())),
        ("summary", Some(operation.summary.into())),
        ("description", operation.right.scope().map(|scope| format!("Needs {scope}.").into())),
        ("security", operation.right.scope().map(|_| json!([{ "token": [] }, {}]))),
        ("parameters", Some(parameters.into())),
        ("requestBody", body),
        ("responses", Some(responses(operation, schemas))),
        ("x-example", Some(json!({ "path": path, "headers": headers }))),
    ])
}

/// The form of a header field of requests, where one of another form is refused.
fn form(name: &str) -> Option<&'static str> {
    Some(match name {
        "If-Match" | "If-None-Match" => r#"^(\*|(W/)?"[!#-~]*"(, *(W/)?"[!#-~]*")*)$"#,
        "Idempotency-Key" => "^[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}$",
        _ => return None,
    })
}

/// An object of those members that there are.
fn members<const N: usize>(members: [(&str, Option<Value>); N]) -> Value {
    let there = members.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
    there.collect::<Map<_, _>>().into()
}

fn media(schema: Option<Value>, example: Option<Value>) -> Value {
    members([("schema", schema), ("example", example)])
}

/// What comes back with one status.
#[derive(Default)]
struct StatusAnswer {
    when: Vec<String>,
    content: Map<String, Value>,
    headers: Map<String, Value>,
    /// The examples of errors.
    problems: Map<String, Value>,
}

fn responses(operation: &ApiOperation, schemas: &mut Schemas) -> Value {
    let mut all: BTreeMap<u16, StatusAnswer> = BTreeMap::new();
    for answer in operation.answers {
        let response = all.entry(answer.status).or_default();
        response.when.push(answer.when.to_owned());
        response.headers.extend(answer.headers.iter().map(|field| header(field)));
        for media_type in answer.media_types {
            // a schema is for one JSON text, and not for lines of such
            let schema = answer.schema.filter(|_| *media_type == JSON);
            let schema = schema.map(|schema| schema(&mut schemas.answers).into());
            let is_shown = *media_type == JSON && answer.status == operation.example.status;
            let example = serde_json::from_str(operation.example.answer).ok();
            let example = example.filter(|_| is_shown);
            response.content.insert((*media_type).to_owned(), media(schema, example));
        }
    }
    let errors = COMMON_ERRORS.iter().chain(operation.errors.iter().copied().flatten());
    for info in errors.map(|code: &Code| code.info()) {
        let response = all.entry(info.status.as_u16()).or_default();
        response.when.push(format!("`{}`: {}", info.name, info.when));
        let example = json!({ "$ref": format!("#/components/examples/{}", info.name) });
        response.problems.insert(info.name.to_owned(), example);
        if info.retry_after.is_some() {
            response.headers.extend([header(&RETRY_AFTER)]);
        }
    }
    let described = all.into_iter().map(|(status, response)| {
        let StatusAnswer { when, mut content, headers, problems } = response;
        if !problems.is_empty() {
            let schema: Value = schema_of::<Problem<'static>>(&mut schemas.answers).into();
            let problem = json!({ "schema": schema, "examples": problems });
            content.insert(PROBLEM_JSON.to_owned(), problem);
        }
        let some = |members: Map<String, Value>| (!members.is_empty()).then(|| members.into());
        let described = members([
            ("description", Some(when.join(" ").into())),
            ("content", some(content)),
            ("headers", some(headers)),
        ]);
        (status.to_string(), described)
    });
    described.collect::<Map<_, _>>().into()
}

const RETRY_AFTER: HeaderField =
    HeaderField { name: "Retry-After", doc: "The seconds after which to try again." };

fn header(field: &HeaderField) -> (String, Value) {
    let schema = json!({ "type": "string" });
    (field.name.to_owned(), json!({ "description": field.doc, "schema": schema }))
}
