//! Checks the API description against a snapshot, so that every API change gets reviewed.

use std::sync::Arc;

use serde_json::Value;

use super::rig;
use crate::store::memory::Memory;

const PINNED: &str = "src/http/tests/openapi.json";

async fn document() -> Value {
    let app = rig::app(Arc::new(Memory::default()), |_| {});
    let response = rig::send(&app, rig::request("GET", "/openapi.json", "")).await;
    assert_eq!(
        (response.status().as_u16(), &response.headers()["content-type"]),
        (200, &"application/json".parse().unwrap())
    );
    rig::json(response).await
}

#[tokio::test]
async fn the_description_is_the_pinned_one() {
    let now = document().await;
    if std::env::var_os("KVS_PIN").is_some() {
        let text = serde_json::to_string_pretty(&now).unwrap();
        std::fs::write(PINNED, text + "\n").unwrap();
    }
    let pinned: Value = serde_json::from_str(&std::fs::read_to_string(PINNED).unwrap()).unwrap();
    assert!(
        now == pinned,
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
    let (mut open, mut unanswered) = (Vec::new(), Vec::new());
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
    assert!(described.filter(|verb| *verb != "parameters").count() >= 26);
}
