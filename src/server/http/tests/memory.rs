//! Tests for the response memory budget.

use std::sync::Arc;

use axum::body::Body;
use axum::http::header::{ACCEPT, RETRY_AFTER};
use axum::response::Response;
use http_body_util::BodyExt;

use super::rig;
use crate::ops::{Ops, compute};
use kvs_store::memory::Memory;

const LARGE_BYTES_MIN: usize = 64 << 10;
const VALUE_BYTES: usize = 100 << 10;

/// The budget fits three values.
fn ops() -> Arc<Ops> {
    rig::ops(Arc::new(Memory::default()), |config| {
        config.limits.value_bytes_max = VALUE_BYTES;
        config.limits.answer_memory_bytes_max = 3 * VALUE_BYTES;
    })
}

async fn get(ops: &Arc<Ops>, path: &str) -> Response {
    rig::send(ops, rig::request("GET", path, Body::empty())).await
}

async fn put(ops: &Arc<Ops>, path: &str, bytes: usize) -> u16 {
    rig::send(ops, rig::request("PUT", path, vec![7; bytes])).await.status().as_u16()
}

/// Time is paused, so timeouts fire immediately.
#[tokio::test(start_paused = true)]
async fn slow_readers_are_limited_without_blocking_writers() {
    let ops = ops();
    assert_eq!(put(&ops, "/kv/large", VALUE_BYTES).await, 201);
    assert_eq!(put(&ops, "/kv/small", 1000).await, 201);
    let first = get(&ops, "/kv/large").await;
    let second = get(&ops, "/kv/large").await;
    let third = get(&ops, "/kv/large").await;
    for path in ["/kv/large", "/kv/large?format=envelope", "/scan/?values=true", "/scan/"] {
        let rejected = get(&ops, path).await;
        assert_eq!(rejected.status(), 503, "{path}");
        assert!(rejected.headers().contains_key(RETRY_AFTER));
        assert_eq!(rig::json(rejected).await["code"], "overloaded");
    }
    assert_eq!(get(&ops, "/kv/small").await.status(), 200, "small responses are not counted");
    assert_eq!(put(&ops, "/kv/large", VALUE_BYTES).await, 200);
    let head = rig::send(&ops, rig::request("HEAD", "/kv/large", Body::empty())).await;
    assert_eq!(head.status(), 200);

    // The body has been consumed, but part of it is still buffered.
    let buffered = first.into_body().frame().await.unwrap().unwrap().into_data().unwrap();
    let part = buffered.slice(..10);
    drop(buffered);
    assert_eq!(get(&ops, "/kv/large").await.status(), 503);
    drop(part);
    assert_eq!(rig::body(get(&ops, "/kv/large").await).await.len(), VALUE_BYTES);
    drop((second, third));
    assert_eq!(get(&ops, "/kv/large?format=envelope").await.status(), 200);
    assert_eq!(get(&ops, "/scan/?values=true").await.status(), 200);
    assert!(ops.occupy_response_memory(3 * VALUE_BYTES).await.is_ok(), "all memory was returned");
}

#[tokio::test(start_paused = true)]
async fn envelopes_and_pages_hold_the_memory_of_their_text_until_they_are_sent() {
    let ops = ops();
    assert_eq!(put(&ops, "/kv/large", VALUE_BYTES).await, 201);
    let envelope = get(&ops, "/kv/large?format=envelope").await;
    assert!(ops.occupy_response_memory(3 * VALUE_BYTES / 2).await.is_ok());
    assert!(ops.occupy_response_memory(2 * VALUE_BYTES).await.is_err());
    drop(envelope);
    let mut request = rig::request("GET", "/scan/?values=true", Body::empty());
    request.headers_mut().insert(ACCEPT, "application/x-ndjson".parse().unwrap());
    let lines = rig::send(&ops, request).await;
    assert!(ops.occupy_response_memory(3 * VALUE_BYTES / 2).await.is_ok());
    assert!(ops.occupy_response_memory(2 * VALUE_BYTES).await.is_err());
    assert!(rig::body(lines).await.ends_with(b"}\n"));
    assert!(ops.occupy_response_memory(3 * VALUE_BYTES).await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn work_on_large_content_leaves_the_reactor_thread() {
    let thread = || std::thread::current().id();
    let here = tokio::task::spawn(async move {
        let here = thread();
        assert_eq!(compute(LARGE_BYTES_MIN - 1, thread).await, here);
        assert_ne!(compute(LARGE_BYTES_MIN, thread).await, here);
    });
    here.await.unwrap();
}

/// Time is paused, so timeouts fire immediately.
#[tokio::test(start_paused = true)]
async fn a_history_omits_large_values_and_reserves_memory_for_the_rest() {
    let ops = rig::ops(Arc::new(Memory::default()), |config| {
        config.limits.value_bytes_max = 1 << 20;
        config.limits.body_bytes_max = 1 << 20;
        config.limits.answer_memory_bytes_max = 3 << 20;
    });
    let mut uuids = Vec::new();
    for bytes in [64 << 10, (64 << 10) + 1, 3, 1 << 20] {
        let put = rig::request("PUT", "/kv/k", vec![0xff; bytes]);
        let written = rig::json(rig::send(&ops, put).await).await;
        uuids.push(written["uuid"].as_str().unwrap().to_owned());
    }
    let request = || rig::request("GET", "/history/k", Body::empty());
    let shown = rig::json(rig::send(&ops, request()).await).await;
    let revisions = shown["revisions"].as_array().unwrap();
    let content = revisions.iter().map(|r| r.get("data_base64").is_some());
    assert_eq!(content.collect::<Vec<_>>(), [false, true, false, true]);
    let omitted = revisions.iter().map(|r| r.get("omitted").is_some());
    assert_eq!(omitted.collect::<Vec<_>>(), [true, false, true, false]);
    let all = ops.occupy_response_memory(3 << 20).await.unwrap();
    assert_eq!(rig::send(&ops, request()).await.status(), 503);
    let bytes = format!("/history/k?uuid={}", uuids[3]);
    assert_eq!(get(&ops, &bytes).await.status(), 503);
    drop(all);
    let bytes = rig::send(&ops, rig::request("GET", &bytes, Body::empty())).await;
    assert_eq!(rig::body(bytes).await.len(), 1 << 20);
    assert!(ops.occupy_response_memory(3 << 20).await.is_ok(), "all memory was returned");
}
