//! `/ui/`: a page for people, compiled into the binary.
//!
//! The page is plain ES modules that use the public API like any other client, so these files hold
//! no data and need no token. `app.js` is the place to start reading.

use std::sync::LazyLock;

use axum::http::header::{
    ACCEPT, CONTENT_SECURITY_POLICY, ETAG, IF_NONE_MATCH, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse as _, Redirect, Response};
use include_dir::{Dir, include_dir};

use super::respond;
use crate::ops::Error;
use kvs_client::api::code::Code;

/// Stored values share the page's origin, so `'self'` alone would not keep them from running.
/// Trusted Types without any policy removes every way to turn a string into markup or a script.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

static FILES: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/http/ui");

/// One entity tag for all files, since they only ever change together with the binary.
static TAG: LazyLock<String> = LazyLock::new(|| {
    let mut hasher = blake3::Hasher::new();
    for file in FILES.files() {
        hasher.update(file.contents());
    }
    format!("\"{:.16}\"", hasher.finalize().to_hex())
});

pub(super) async fn file(uri: Uri, request: HeaderMap) -> Result<Response, Error> {
    let name = match uri.path().strip_prefix("/ui/") {
        None => return Ok(redirect_to_page()),
        Some("") => "index.html",
        Some(name) => name,
    };
    let missing = || Error::new(Code::NoSuchRoute, "the page has no such file; open `/ui/`");
    let file = FILES.get_file(name).ok_or_else(missing)?;
    let media_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        Some("js") => "text/javascript; charset=utf-8",
        _ => return Err(missing()),
    };
    let headers = [
        (ETAG, TAG.as_str()),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "same-origin"),
    ];
    if request.get(IF_NONE_MATCH).is_some_and(|tag| tag == TAG.as_str()) {
        return Ok((StatusCode::NOT_MODIFIED, headers).into_response());
    }
    Ok((headers, respond::ok(media_type, file.contents())).into_response())
}

/// Sends a browser that asks for `/` to the page. Programs get the list of routes instead.
pub(super) fn redirect_browser(
    method: &Method,
    uri: &Uri,
    request: &HeaderMap,
) -> Option<Response> {
    let is_browser = request.get(ACCEPT)?.to_str().ok()?.contains("text/html");
    (is_browser && uri.path() == "/" && matches!(*method, Method::GET | Method::HEAD))
        .then(redirect_to_page)
}

/// The target is relative, so that it also works behind a proxy that adds a prefix.
fn redirect_to_page() -> Response {
    Redirect::temporary("ui/").into_response()
}
