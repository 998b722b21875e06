//! Tests for date conditions, weak tags and empty PUTs.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use axum::body::Body;
use axum::http::{Request, Response};

use super::rig;
use crate::ops::Ops;
use crate::store::memory::Memory;

fn ops(depth: u32) -> Arc<Ops> {
    rig::ops(Arc::new(Memory::default()), |config| {
        config.revision_history_depth = depth;
        config.revision_history_enabled = depth > 0;
    })
}

async fn send(
    ops: &Arc<Ops>,
    method: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> Response<Body> {
    let mut request: Request<Body> = rig::request(method, "/kv/k", body.to_owned());
    for (name, value) in headers {
        let name: axum::http::HeaderName = name.parse().unwrap();
        request.headers_mut().append(name, value.parse().unwrap());
    }
    rig::send(ops, request).await
}

/// Puts a value and returns its timestamp in seconds.
async fn put(ops: &Arc<Ops>, body: &str) -> u64 {
    let written = rig::json(send(ops, "PUT", &[], body).await).await;
    written["timestamp"].as_u64().unwrap() / 1_000_000
}

fn date(second: u64) -> String {
    httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(second))
}

async fn read(ops: &Arc<Ops>, header: &str, second: u64) -> u16 {
    let statuses = [
        send(ops, "GET", &[(header, &date(second))], "").await.status(),
        send(ops, "HEAD", &[(header, &date(second))], "").await.status(),
    ];
    assert_eq!(statuses[0], statuses[1]);
    statuses[0].as_u16()
}

#[tokio::test]
async fn a_value_that_has_not_changed_since_a_date_is_not_sent_again() {
    let ops = ops(8);
    assert_eq!(read(&ops, "if-modified-since", 1).await, 404);
    let written = put(&ops, "x").await;
    assert_eq!(read(&ops, "if-modified-since", written).await, 304);
    assert_eq!(read(&ops, "if-modified-since", written - 1).await, 200);
    // Future dates are ignored.
    assert_eq!(read(&ops, "if-modified-since", written + 1000).await, 200);
    let since = date(written);
    let not_modified = send(&ops, "GET", &[("if-modified-since", &since)], "").await;
    assert!(not_modified.headers().contains_key("etag"));
    assert!(!not_modified.headers().contains_key("content-type"));
    // An ETag takes precedence over a date.
    let both = [("if-modified-since", since.as_str()), ("if-none-match", "\"other\"")];
    assert_eq!(send(&ops, "GET", &both, "").await.status(), 200);
    let twice = [("if-modified-since", since.as_str()); 2];
    for ignored in [&[("if-modified-since", "yesterday")][..], &twice] {
        assert_eq!(send(&ops, "GET", ignored, "").await.status(), 200, "{ignored:?}");
    }
}

/// Two versions written in the same second have the same date.
#[tokio::test]
async fn a_change_within_the_same_second_is_a_change() {
    for depth in [0, 1, 8] {
        let ops = ops(depth);
        let (first, second) = loop {
            let (first, second) = (put(&ops, "old").await, put(&ops, "new").await);
            if first == second {
                break (first, second);
            }
        };
        assert_eq!(read(&ops, "if-modified-since", second).await, 200, "depth {depth}");
        assert_eq!(read(&ops, "if-unmodified-since", second).await, 412, "depth {depth}");
        assert_eq!(read(&ops, "if-unmodified-since", first - 1).await, 412);
        assert_eq!(read(&ops, "if-unmodified-since", second + 1).await, 200);
    }
}

#[tokio::test]
async fn if_unmodified_since_guards_a_read() {
    let ops = ops(8);
    assert_eq!(read(&ops, "if-unmodified-since", 1).await, 404);
    let written = put(&ops, "x").await;
    assert_eq!(read(&ops, "if-unmodified-since", written).await, 200);
    assert_eq!(read(&ops, "if-unmodified-since", written - 1).await, 412);
    let early = date(written - 1);
    let both = [("if-unmodified-since", early.as_str()), ("if-match", "*")];
    assert_eq!(send(&ops, "GET", &both, "").await.status(), 200, "the ETag takes precedence");
    assert_eq!(send(&ops, "PUT", &both, "y").await.status(), 200);
    // A date is too imprecise to guard a write.
    assert_eq!(send(&ops, "PUT", &both[..1], "z").await.status(), 400);
}

#[tokio::test]
async fn an_empty_put_needs_a_content_type() {
    let ops = ops(8);
    put(&ops, "x").await;
    let rejected = send(&ops, "PUT", &[], "").await;
    assert_eq!(rejected.status(), 400);
    let problem = rig::json(rejected).await;
    let detail = problem["detail"].as_str().unwrap();
    assert!(detail.contains("/touch/") && detail.contains("Content-Type"), "{detail}");
    let read = send(&ops, "GET", &[], "").await;
    assert_eq!(rig::body(read).await, "x");
    let stored = send(&ops, "PUT", &[("content-type", "text/plain")], "").await;
    assert_eq!(stored.status(), 200);
    assert!(rig::body(send(&ops, "GET", &[], "").await).await.is_empty());
}

#[tokio::test]
async fn a_weak_tag_of_the_live_value_is_explained() {
    let ops = ops(8);
    put(&ops, "x").await;
    let tag = send(&ops, "GET", &[], "").await.headers()["etag"].to_str().unwrap().to_owned();
    let weak = format!("W/{tag}");
    for method in ["GET", "HEAD", "PUT", "DELETE"] {
        let rejected = send(&ops, method, &[("if-match", &weak)], "y").await;
        assert_eq!(rejected.status(), 412, "{method}");
        if method != "HEAD" {
            let detail = rig::json(rejected).await["detail"].as_str().unwrap().to_owned();
            assert!(detail.contains("weak tag") && detail.contains("proxy"), "{detail}");
        }
    }
    let other = "W/\"00000000-0000-0000-0000-000000000001\"";
    let rejected = rig::json(send(&ops, "PUT", &[("if-match", other)], "y").await).await;
    assert!(!rejected["detail"].as_str().unwrap().contains("weak"), "{rejected}");
    assert_eq!(send(&ops, "PUT", &[("if-match", &tag)], "y").await.status(), 200);
}
