//! The routing table and the request handlers.
//!
//! To add an operation, define an [`operation::Endpoint`] next to its handler and list it in
//! [`RESOURCES`]. Metrics are labeled by route template, so clients cannot create new labels.

mod admin;
mod cas;
mod cluster;
mod history;
mod kv;
mod misroutes;
mod openapi;
pub(crate) mod operation;
mod range;
pub(super) mod reference;
pub(crate) mod superseded;
mod txn;
mod watch;

use std::sync::Arc;

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::header::{ALLOW, CONTENT_LENGTH};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse as _, Response};

use super::access::{Grant, Right};
use super::request::query::Query;
use super::state::App;
use kv::{read, write};
use operation::{Methods, Resource};

pub(crate) static RESOURCES: [&Resource; 20] = [
    &keyed(
        "/kv",
        "/kv/{key}",
        &[
            ("GET", &read::READ),
            ("PUT", &write::PUT),
            ("PATCH", &write::PATCH),
            ("DELETE", &write::DELETE),
        ],
    ),
    &keyed("/touch", "/touch/{key}", &[("POST", &write::TOUCH)]),
    &keyed("/cas", "/cas/{key}", &[("POST", &cas::SWAP)]),
    &fixed("/txn", &[("POST", &txn::TXN)]),
    &keyed("/ls", "/ls/{prefix}", &[("GET", &range::LIST)]),
    &keyed("/scan", "/scan/{prefix}", &[("GET", &range::SCAN), ("DELETE", &range::ERASE)]),
    &keyed("/history", "/history/{key}", &[("GET", &history::HISTORY)]),
    &keyed(
        "/superseded",
        "/superseded/{prefix}",
        &[("GET", &superseded::SUPERSEDED), ("DELETE", &superseded::DISMISS)],
    ),
    &keyed("/watch", "/watch/{prefix}", &[("GET", &watch::WATCH)]),
    &fixed("/cluster", &[("GET", &cluster::CLUSTER)]),
    &fixed("/cluster/sync", &[("POST", &admin::SYNC)]),
    &fixed("/cluster/mode", &[("GET", &admin::MODE), ("PUT", &admin::SET_MODE)]),
    &fixed("/cluster/leave", &[("POST", &admin::LEAVE)]),
    &fixed("/admin/backup", &[("GET", &admin::BACKUPS), ("POST", &admin::BACK_UP)]),
    &fixed("/access/revocations", &[("GET", &admin::REVOCATIONS), ("POST", &admin::REVOKE)]),
    &fixed("/health/live", &[("GET", &cluster::LIVE)]),
    &fixed("/health/ready", &[("GET", &cluster::READY)]),
    &fixed("/health/readable", &[("GET", &cluster::READABLE)]),
    &fixed("/metrics", &[("GET", &cluster::METRICS)]),
    &fixed("/openapi.json", &[("GET", &openapi::OPENAPI)]),
];

const fn keyed(base: &'static str, template: &'static str, operations: Methods) -> Resource {
    Resource { base, template, has_rest: true, operations }
}

const fn fixed(path: &'static str, operations: Methods) -> Resource {
    Resource { base: path, template: path, has_rest: false, operations }
}

/// Returns the index in [`RESOURCES`] of the resource at `path`.
pub(crate) fn find(path: &str) -> Option<usize> {
    RESOURCES.iter().position(|resource| match path.strip_prefix(resource.base) {
        Some("") => true,
        Some(rest) => resource.has_rest && rest.starts_with('/'),
        None => false,
    })
}

/// Returns the right a request requires and its resource's base path, or `None` if no route
/// matches.
pub(crate) fn right(request: &Parts) -> Option<(Right, &'static str)> {
    let resource = RESOURCES.get(find(request.uri.path())?)?;
    Some((resource.operation(&request.method)?.right, resource.base))
}

/// Builds the API description. This takes a moment, so it runs at startup.
pub(crate) fn describe() {
    openapi::describe(&RESOURCES);
}

/// Routes an authorized request to its handler.
pub(crate) async fn answer(app: &Arc<App>, request: Request) -> Response {
    let (method, path) = (request.method(), request.uri().path());
    let Some(resource) = find(path).and_then(|at| RESOURCES.get(at)) else {
        return misroutes::no_such_route(&RESOURCES, path).into_response();
    };
    let Some(operation) = resource.operation(method) else {
        let mut refusal = misroutes::method_not_allowed(resource, method).into_response();
        if let Ok(methods) = HeaderValue::try_from(resource.allow()) {
            refusal.headers_mut().insert(ALLOW, methods);
        }
        return refusal;
    };
    let is_head = method == Method::HEAD;
    let handle = async {
        if operation.query.is_empty() && !operation.ignores_query {
            Query::parse(&[], request.uri().query())?.finish()?;
        }
        (operation.handler)(app, request).await
    };
    let response = handle.await.into_response();
    if is_head { without_body(response) } else { response }
}

/// Like [`answer`], but grants full access. For in-process requests only.
pub(crate) async fn answer_trusted(app: &Arc<App>, mut request: Request) -> Response {
    request.extensions_mut().insert(Grant::everything());
    answer(app, request).await
}

/// Turns a GET response into a HEAD response.
fn without_body(response: Response) -> Response {
    let (mut head, body) = response.into_parts();
    // On a 304, `Content-Length` would describe the value rather than the empty body.
    if head.status != StatusCode::NOT_MODIFIED
        && let Some(length) = body.size_hint().exact()
    {
        head.headers.entry(CONTENT_LENGTH).or_insert_with(|| HeaderValue::from(length));
    }
    Response::from_parts(head, Body::empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_path_belongs_to_at_most_one_resource() {
        let template = |path| find(path).map(|at| RESOURCES[at].template);
        assert_eq!(template("/kv/a/b"), Some("/kv/{key}"));
        assert_eq!(template("/kv"), Some("/kv/{key}"));
        assert_eq!(template("/scan/"), Some("/scan/{prefix}"));
        assert_eq!(template("/cluster"), Some("/cluster"));
        assert_eq!(template("/cluster/sync"), Some("/cluster/sync"));
        assert_eq!(template("/txn"), Some("/txn"));
        assert_eq!(template("/history/a/b"), Some("/history/{key}"));
        assert_eq!(template("/superseded"), Some("/superseded/{prefix}"));
        for path in
            ["", "/", "/txn/", "/txn/a", "/kvs/a", "/cluster/", "/cluster/x", "/metrics/x", "*"]
        {
            assert_eq!(template(path), None, "{path}");
        }
    }
}
