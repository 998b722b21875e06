//! Checks that the endpoint descriptions are complete and accurate. Each example request is sent to
//! a node, and the response is compared with the example and its schema.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::body::Body;
use axum::http::Request;
use axum::http::header::CONTENT_TYPE;
use schemars::generate::SchemaSettings;
use serde_json::Value;
use tempfile::TempDir;

use super::schemas::Schemas;
use super::{listing, rig};
use crate::http::openapi::{
    ApiEndpoint, COMMON_ERRORS, ROUTES, Route, for_requests, query_parameters,
};
use crate::http::respond::JSON;
use crate::ops::Ops;
use kvs_client::api::Problem;
use kvs_client::api::code::Code;
use kvs_client::api::schema::{SchemaOf, schema_of};
use kvs_store::memory::Memory;
use kvs_store::rocks::Rocks;

fn operations() -> impl Iterator<Item = &'static ApiEndpoint> {
    ROUTES.iter().flat_map(|route| route.endpoints.iter().map(|(_, op)| *op))
}

#[test]
fn routes_and_operation_ids_are_unique() {
    let bases: BTreeSet<_> = ROUTES.iter().map(Route::base).collect();
    assert_eq!(bases.len(), ROUTES.len());
    let ids: BTreeSet<_> = operations().map(|operation| operation.id).collect();
    assert_eq!(ids.len(), operations().count());
}

#[test]
fn every_operation_is_described_in_full() {
    for operation in operations() {
        let id = operation.id;
        let sentence = |text: &str| text.ends_with('.') && text.len() > 6;
        assert!(sentence(operation.summary), "{id}");
        assert!(!operation.replies.is_empty(), "{id}");
        for (name, doc, schema) in query_parameters(operation) {
            assert!(sentence(&doc) && schema["type"].is_string(), "{id}: {name}: {schema}");
        }
        for header in operation.headers {
            assert!(sentence(header.doc) && !header.name.is_empty(), "{id}: {}", header.name);
        }
        for reply in operation.replies {
            assert!(sentence(reply.when), "{id}: {}", reply.status);
            assert!(reply.status < 400, "{id}: {} is an error", reply.status);
            assert_eq!(reply.schema.is_some(), reply.media_types.iter().any(has_schema), "{id}");
            assert!(reply.headers.iter().all(|header| sentence(header.doc)), "{id}");
        }
        if let Some(body) = &operation.body {
            assert_eq!(body.schema.is_some(), body.media_types.iter().any(has_schema), "{id}");
        }
        let errors: Vec<_> = operation.all_errors().map(|code| code.info().name).collect();
        let distinct: BTreeSet<_> = errors.iter().collect();
        assert_eq!(distinct.len(), errors.len(), "{id}: duplicate error in {errors:?}");
    }
}

fn has_schema(media_type: &&str) -> bool {
    *media_type == JSON || media_type.ends_with("ndjson") || media_type.ends_with("+json")
}

#[test]
fn every_error_code_belongs_to_an_operation_or_to_the_router() {
    let router = [Code::NoSuchRoute, Code::MethodNotAllowed];
    let declared: Vec<_> = operations().flat_map(ApiEndpoint::all_errors).chain(router).collect();
    for code in Code::ALL {
        assert!(declared.contains(code), "no operation declares {code:?}");
    }
    assert!(router.iter().all(|code| !COMMON_ERRORS.contains(code)));
}

/// A node with the two keys and the lost write that the examples expect.
async fn node() -> Arc<Ops> {
    let ops = rig::ops(Arc::new(Memory::default()), |config| config.clustering_enabled = false);
    for (key, value) in [("app/config", r#"{"a":1}"#), ("app/other", "1")] {
        let mut put = rig::request("PUT", &format!("/kv/{key}"), value);
        put.headers_mut().insert(CONTENT_TYPE, JSON.parse().unwrap());
        assert_eq!(rig::send(&ops, put).await.status(), 201);
    }
    listing::lose(&ops, "lost/config", r#"{"a":1}"#, None).await;
    ops
}

/// A disk-backed node with one backup.
async fn with_backup(home: &TempDir) -> Arc<Ops> {
    let dir = home.path().join("backups");
    let _ = std::fs::remove_dir_all(&dir);
    let data = tempfile::tempdir_in(home.path()).unwrap().keep();
    let engine = Arc::new(Rocks::open(&data, 1 << 20, false).unwrap());
    let ops = rig::ops(engine, |config| config.backup.dir = Some(dir.clone()));
    crate::ops::Backups::new(&ops).make(&dir, "first", false).await.unwrap();
    ops
}

fn request(operation: &ApiEndpoint) -> Request<Body> {
    let mut routes = ROUTES.iter().flat_map(|r| r.endpoints.iter().map(|op| (r.base(), op)));
    let (base, (method, _)) = routes.find(|(_, (_, op))| op.id == operation.id).unwrap();
    let body = operation.body.as_ref().map_or("", |body| body.example);
    let mut request = rig::request(method, operation.example_path.unwrap_or(base), body);
    for (name, value) in operation.example_headers {
        request.headers_mut().insert(*name, value.parse().unwrap());
    }
    request
}

fn reply_schema(schema: SchemaOf) -> Schemas {
    Schemas::new(SchemaSettings::draft2020_12().for_serialize(), schema)
}

#[tokio::test]
async fn examples_match_real_responses() {
    let home = tempfile::tempdir().unwrap();
    // The API description and the tunnel are tested separately.
    for operation in operations().filter(|operation| !["openapi", "tunnel"].contains(&operation.id))
    {
        let id = operation.id;
        let status = operation.replies[0].status;
        let ops = match id {
            "leave" => {
                rig::ops(Arc::new(Memory::default()), |config| config.clustering_enabled = true)
            }
            "put_site" => rig::hub(),
            "sites" | "site" | "remove_site" | "admissions" | "admit" | "complete" => {
                let ops = rig::hub();
                rig::send(&ops, request(operations().find(|it| it.id == "put_site").unwrap()))
                    .await;
                ops
            }
            "backups" | "back_up" => with_backup(&home).await,
            _ => node().await,
        };
        if id == "watch" {
            // Otherwise the response would never end.
            ops.stop();
        }
        if id == "set_voters" {
            // A strong read waits until the quorum has been founded.
            let read = rig::send(&ops, rig::request("GET", "/kv/strong/a", "")).await;
            assert_eq!(read.status(), 404);
        }
        let response = rig::send(&ops, request(operation)).await;
        assert_eq!(response.status(), status, "{id}");
        if status == 204 {
            continue;
        }
        let media_type = response.headers()[CONTENT_TYPE].to_str().unwrap().to_owned();
        let form = operation.replies.iter().find(|reply| {
            reply.status == status && reply.media_types.contains(&media_type.as_str())
        });
        let form = form.unwrap_or_else(|| panic!("{id}: undeclared media type {media_type}"));
        let body = rig::body(response).await;
        let Some(schema) = form.schema else {
            let text = String::from_utf8(body.to_vec()).unwrap();
            assert!(text.ends_with(operation.example), "{id}: {text}");
            continue;
        };
        let reply: Value = serde_json::from_slice(&body).unwrap();
        let shown: Value = serde_json::from_str(operation.example).unwrap();
        assert!(alike(&shown, &reply), "{id}: {reply}");
        let schemas = reply_schema(schema);
        assert_eq!(schemas.problem(&reply), None, "{id}: the response");
        assert_eq!(schemas.problem(&shown), None, "{id}: the example");
    }
}

/// Whether two JSON values have the same fields and types.
fn alike(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Object(a), Value::Object(b)) => {
            a.len() == b.len() && a.iter().all(|(name, a)| b.get(name).is_some_and(|b| alike(a, b)))
        }
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| alike(a, b))
        }
        (a, b) => std::mem::discriminant(a) == std::mem::discriminant(b),
    }
}

fn body_schema(id: &str) -> Schemas {
    let operation = operations().find(|operation| operation.id == id).expect("a known id");
    let schema = operation.body.as_ref().and_then(|body| body.schema).expect("a JSON body");
    Schemas::new(for_requests(SchemaSettings::draft2020_12()), schema)
}

#[tokio::test]
async fn schema_and_parser_of_a_body_agree() {
    for operation in operations() {
        if let Some(body) = operation.body.as_ref().filter(|body| body.schema.is_some()) {
            let example: Value = serde_json::from_str(body.example).unwrap();
            assert_eq!(body_schema(operation.id).problem(&example), None, "{}", operation.id);
        }
    }
    let ops = node().await;
    for (id, path, body) in [
        ("swap", "/cas/k", r#"{"expected":{"absent":true},"data_base64":"aGk=","x":1}"#),
        ("swap", "/cas/k", r#"{"data":1}"#),
        ("swap", "/cas/k", r#"{"expected":{"absent":true}}"#),
        ("swap", "/cas/k", r#"{"expected":{},"data":1}"#),
        ("swap", "/cas/k", r#"{"expected":{"absent":false},"data":1}"#),
        ("swap", "/cas/k", r#"{"expected":{"absent":true,"exists":true},"data":1}"#),
        ("swap", "/cas/k", r#"{"expected":{"timestamp":-1},"data":1}"#),
        ("swap", "/cas/k", r#"{"expected":{"timestamp":9007199254740992},"data":1}"#),
        ("swap", "/cas/k", r#"{"expected":{"absent":true},"data":1,"delete":true}"#),
        ("swap", "/cas/k", r#"{"expected":{"exists":true},"delete":true,"ttl":"1s"}"#),
        ("swap", "/cas/k", r#"{"expected":{"absent":true},"data":1,"content_type":"a/b"}"#),
        ("swap", "/cas/k", r#"{"expected":{"absent":true},"data":1,"uuid":7}"#),
        ("swap", "/cas/k", r#"{"expected":{"absent":true},"data":1,"ttl":0}"#),
        ("swap", "/cas/k", r#"{"expected":{"absent":true},"text":null}"#),
        ("swap", "/cas/k", r#"{"expected":{"absent":true},"data":1,"uuid":null}"#),
        ("back_up", "/admin/backup", r#"{"path":null}"#),
        ("leave", "/cluster/leave", r#"{"force":true}"#),
        ("leave", "/cluster/leave", r#"{"name":1}"#),
        ("leave", "/cluster/leave", r#"{"name":"n1","force":1}"#),
        ("txn", "/txn", r#"{"successes":[]}"#),
        ("txn", "/txn", r#"{"compare":{}}"#),
        ("txn", "/txn", r#"{"compare":[{"key":"k"}]}"#),
        ("txn", "/txn", r#"{"success":[{}]}"#),
        ("txn", "/txn", r#"{"success":[{"get":{"key":"k"},"delete":{"key":"k"}}]}"#),
        ("txn", "/txn", r#"{"success":[{"get":{}}]}"#),
        ("txn", "/txn", r#"{"success":[{"put":{"key":"k"}}]}"#),
        ("txn", "/txn", r#"{"success":[{"put":{"key":"k","data":1,"data_base64":""}}]}"#),
    ] {
        let value = serde_json::from_str(body).unwrap();
        assert!(body_schema(id).problem(&value).is_some(), "the schema accepts {body}");
        let status = rig::send(&ops, rig::request("POST", path, body)).await.status();
        assert_eq!(status, 400, "the parser accepts {body}");
    }
}

#[tokio::test]
async fn errors_have_the_schema_of_a_problem() {
    let ops = node().await;
    let schemas = reply_schema(schema_of::<Problem<'static>>);
    let mut rejected = rig::request("PUT", "/kv/app/config", "x");
    rejected.headers_mut().insert("if-none-match", "*".parse().unwrap());
    let swap = rig::request("POST", "/cas/none", r#"{"expected":{"exists":true},"data":1}"#);
    for (request, code) in [
        (rejected, "precondition_failed"),
        (swap, "precondition_failed"),
        (rig::request("GET", "/nothing", ""), "no_such_route"),
        (rig::request("DELETE", "/ls/app", ""), "method_not_allowed"),
    ] {
        let problem = rig::json(rig::send(&ops, request).await).await;
        assert_eq!(problem["code"], code);
        assert_eq!(schemas.problem(&problem), None);
    }
}

#[tokio::test]
async fn a_node_leaves_only_under_its_own_name() {
    let ops = rig::ops(Arc::new(Memory::default()), |config| config.clustering_enabled = true);
    for (body, part) in [("", "`name` is missing"), (r#"{"name":"n2","force":true}"#, "is n1")] {
        let rejected = rig::send(&ops, rig::request("POST", "/cluster/leave", body)).await;
        let problem = rig::json(rejected).await;
        assert_eq!(problem["code"], "bad_request");
        assert!(problem["detail"].as_str().unwrap().contains(part), "{problem}");
    }
}

#[tokio::test]
async fn handlers_take_exactly_the_described_parameters() {
    let ops = node().await;
    ops.stop();
    for operation in operations() {
        let path = request(operation).uri().path().to_owned();
        let code = async |name: &str| {
            let mut request = request(operation);
            *request.uri_mut() = format!("{path}?{name}=?").parse().unwrap();
            let body = rig::body(rig::send(&ops, request).await).await;
            serde_json::from_slice::<Value>(&body).unwrap_or_default()["code"].clone()
        };
        let ignores_query = path.starts_with("/health/") || path == "/metrics";
        assert_eq!(code("zz").await != "unknown_field", ignores_query, "{path}");
        for (name, ..) in query_parameters(operation) {
            assert_ne!(code(&name).await, "unknown_field", "{path} {name}");
        }
    }
}
