//! Tests for dates in conditions and for weak tags.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{Request, Response};

use super::rig;
use crate::ops::Ops;
use kvs_store::memory::Memory;

fn ops() -> Arc<Ops> {
    rig::ops(Arc::new(Memory::default()), |_| {})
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

async fn put(ops: &Arc<Ops>, body: &str) {
    assert_eq!(send(ops, "PUT", &[], body).await.status(), 201);
}

#[tokio::test]
async fn a_read_ignores_a_date_but_a_write_that_relies_on_one_is_rejected() {
    let ops = ops();
    put(&ops, "x").await;
    let date = ("if-unmodified-since", "Sun, 06 Nov 1994 08:49:37 GMT");
    assert_eq!(send(&ops, "GET", &[date], "").await.status(), 200);
    assert_eq!(send(&ops, "PUT", &[date], "y").await.status(), 400);
    assert_eq!(send(&ops, "PUT", &[date, ("if-match", "*")], "y").await.status(), 200);
}

#[tokio::test]
async fn a_weak_tag_of_the_live_value_is_explained() {
    let ops = ops();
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
