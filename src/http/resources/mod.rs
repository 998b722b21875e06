//! One file a resource, and the table of all of them.
//!
//! A further resource is one file with a [`Resource`] and one line in [`RESOURCES`]. Its operations
//! and their forms are described in [`operation`]. The templates are the only values of the metric
//! label `route`: clients that invent paths cannot add more.

mod agreement;
mod backup;
mod cas;
mod cluster;
mod erase;
mod error_examples;
mod health;
mod history;
mod import;
mod kv;
mod leave;
mod ls;
mod metrics;
mod misroutes;
mod mode;
mod openapi;
pub(crate) mod operation;
mod range;
pub(super) mod reference;
mod revocations;
mod scan;
pub(crate) mod superseded;
mod sync;
mod touch;
mod txn;
mod watch;

use std::sync::Arc;

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::header::{ALLOW, CONTENT_LENGTH};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse as _, Response};

use operation::Resource;

use super::access::{Grant, Right};
use super::state::App;

/// All resources.
pub(crate) static RESOURCES: [&Resource; 21] = [
    &kv::RESOURCE,
    &touch::RESOURCE,
    &cas::RESOURCE,
    &txn::RESOURCE,
    &ls::RESOURCE,
    &scan::RESOURCE,
    &history::RESOURCE,
    &superseded::RESOURCE,
    &watch::RESOURCE,
    &cluster::RESOURCE,
    &sync::RESOURCE,
    &mode::RESOURCE,
    &leave::RESOURCE,
    &import::RESOURCE,
    &backup::RESOURCE,
    &revocations::RESOURCE,
    &health::LIVE_RESOURCE,
    &health::READY_RESOURCE,
    &health::READABLE_RESOURCE,
    &metrics::RESOURCE,
    &openapi::RESOURCE,
];

/// The position of the resource at `path` in [`RESOURCES`].
pub(crate) fn find(path: &str) -> Option<usize> {
    RESOURCES.iter().position(|resource| match path.strip_prefix(resource.base) {
        Some("") => true,
        Some(rest) => resource.has_rest && rest.starts_with('/'),
        None => false,
    })
}

/// What a request needs, and the path before its key or prefix; `None` for one that no operation
/// answers.
pub(crate) fn right(request: &Parts) -> Option<(Right, &'static str)> {
    let resource = RESOURCES.get(find(request.uri.path())?)?;
    Some((resource.operation(&request.method)?.right, resource.base))
}

/// Makes the description of the API, which takes a moment. Do it before the first request.
pub(crate) fn describe() {
    openapi::describe(&RESOURCES);
}

/// Lets the operation of a request answer it, or says why there is none.
pub(crate) async fn answer(app: &Arc<App>, request: Request) -> Response {
    let (method, path) = (request.method(), request.uri().path());
    let Some(resource) = find(path).and_then(|at| RESOURCES.get(at)) else {
        return misroutes::no_such_route(&RESOURCES, path).into_response();
    };
    let Some(operation) = resource.operation(method) else {
        let mut refusal = misroutes::method_not_allowed(resource, method).into_response();
        if let Ok(methods) = HeaderValue::try_from(resource.methods().join(", ")) {
            refusal.headers_mut().insert(ALLOW, methods);
        }
        return refusal;
    };
    let is_head = method == Method::HEAD;
    let response = (operation.handler)(request, Arc::clone(app)).await;
    if is_head { without_body(response) } else { response }
}

/// As [`answer`], for requests that are made inside this process: they may do everything.
pub(crate) async fn answer_trusted(app: &Arc<App>, mut request: Request) -> Response {
    request.extensions_mut().insert(Grant::everything());
    answer(app, request).await
}

/// The answer to HEAD: that to GET with its length, and without its bytes.
fn without_body(response: Response) -> Response {
    let (mut head, body) = response.into_parts();
    // a 304 gives the length of the value or none, and never its own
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
