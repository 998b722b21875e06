//! Checks the API description against an outline of it, so that every API change gets reviewed.

use std::sync::Arc;

use serde_json::Value;

use super::rig;
use kvs_store::memory::Memory;

const PINNED: &str = "http/tests/api.txt";

async fn document() -> Value {
    let ops = rig::ops(Arc::new(Memory::default()), |_| {});
    let response = rig::send(&ops, rig::request("GET", "/openapi.json", "")).await;
    assert_eq!(
        (response.status().as_u16(), &response.headers()["content-type"]),
        (200, &"application/json".parse().unwrap())
    );
    rig::json(response).await
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

/// Returns a schema without its prose.
fn shape(schema: &Value) -> String {
    let mut schema = schema.clone();
    if let Some(keywords) = schema.as_object_mut() {
        keywords.remove("description");
    }
    schema.to_string().replace("#/components/schemas/", "").replace('"', "")
}

/// Returns one line for each operation and each field.
fn outline(document: &Value) -> String {
    let mut lines = Vec::new();
    for (path, methods) in entries(&document["paths"]) {
        for (method, operation) in entries(methods).filter(|(name, _)| *name != "parameters") {
            let parameters = operation["parameters"].as_array().unwrap().iter();
            let names: Vec<_> = parameters.map(|it| it["name"].as_str().unwrap()).collect();
            let statuses: Vec<_> = entries(&operation["responses"]).map(|it| &**it.0).collect();
            let method = method.to_uppercase();
            lines.push(format!("{method} {path} ({}): {}", names.join(" "), statuses.join(" ")));
        }
    }
    for (name, schema) in entries(&document["components"]["schemas"]) {
        let required = schema["required"].as_array().cloned().unwrap_or_default();
        for (field, schema) in entries(&schema["properties"]) {
            let mark = if required.iter().any(|name| name == field) { "" } else { "?" };
            lines.push(format!("{name}.{field}{mark}: {}", shape(schema)));
        }
    }
    lines.join("\n") + "\n"
}

#[tokio::test]
async fn the_description_matches_its_pinned_outline() {
    let now = outline(&document().await);
    if std::env::var_os("KVS_PIN").is_some() {
        std::fs::write(PINNED, &now).unwrap();
    }
    assert!(
        now == std::fs::read_to_string(PINNED).unwrap(),
        "the API has changed: rerun this test with KVS_PIN=1 and review the diff of {PINNED}"
    );
}

/// Calls `look` with every object in `value` and its path.
fn visit(value: &Value, path: &str, look: &mut impl FnMut(&str, &serde_json::Map<String, Value>)) {
    match value {
        Value::Object(members) => {
            look(path, members);
            members.iter().for_each(|(name, value)| visit(value, &format!("{path}/{name}"), look));
        }
        Value::Array(items) => items.iter().for_each(|item| visit(item, path, look)),
        _ => {}
    }
}

#[tokio::test]
async fn every_object_and_response_is_fully_specified() {
    let document = document().await;
    let mut open = Vec::new();
    let mut unanswered = Vec::new();
    visit(&document, "", &mut |path, members| {
        let is_schema = members.get("type").is_some_and(|name| name == "object");
        if is_schema && !members.contains_key("properties") {
            open.push(path.to_owned());
        }
        if members.contains_key("default") && path.ends_with("/responses") {
            unanswered.push(path.to_owned());
        }
    });
    assert!(open.is_empty() && unanswered.is_empty(), "{open:?} {unanswered:?}");
    let operations = document["paths"].as_object().unwrap().values();
    let described = operations.flat_map(|path| path.as_object().unwrap().keys());
    assert!(described.filter(|verb| *verb != "parameters").count() >= 25);
}
