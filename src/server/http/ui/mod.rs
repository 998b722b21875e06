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

use super::respond;
use crate::api::code::Code;
use crate::ops::Error;

/// Stored values share the page's origin, so `'self'` alone would not keep them from running.
/// Trusted Types without any policy removes every way to turn a string into markup or a script.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

macro_rules! files {
    ($($name:literal),* $(,)?) => { &[$(($name, include_str!($name))),*] };
}

const FILES: &[(&str, &str)] = files![
    "index.html",
    "icon.svg",
    "style.css",
    "keys.css",
    "api.js",
    "app.js",
    "charts.js",
    "cluster.js",
    "command.js",
    "diagnose.js",
    "diff.js",
    "dom.js",
    "editor.js",
    "erase.js",
    "folder.js",
    "format.js",
    "history.js",
    "key.js",
    "keys.js",
    "links.js",
    "lost.js",
    "map.js",
    "merge.js",
    "rollout.js",
    "search.js",
    "session.js",
    "site.js",
    "sites.js",
    "status.js",
    "tree.js",
    "value.js",
    "write.js",
];

/// One entity tag for all files, since they only ever change together with the binary.
static TAG: LazyLock<String> = LazyLock::new(|| {
    let mut hasher = blake3::Hasher::new();
    for (_, text) in FILES {
        hasher.update(text.as_bytes());
    }
    format!("\"{:.16}\"", hasher.finalize().to_hex())
});

pub(super) async fn file(uri: Uri, request: HeaderMap) -> Result<Response, Error> {
    let name = match uri.path().strip_prefix("/ui/") {
        None => return Ok(to_page()),
        Some("") => "index.html",
        Some(name) => name,
    };
    let Some((_, text)) = FILES.iter().find(|(known, _)| *known == name) else {
        return Err(Error::new(Code::NoSuchRoute, "the page has no such file; open `/ui/`"));
    };
    let media_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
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
    Ok((headers, respond::ok(media_type, lean(text))).into_response())
}

/// Leaves out the indentation and the lines that are only JavaScript comments, which are a fifth of
/// the page. Line numbers stay as they are.
fn lean(text: &str) -> String {
    let mut lean = String::with_capacity(text.len());
    let mut is_in_comment = false;
    for mut line in text.lines().map(str::trim_start) {
        if is_in_comment || line.starts_with("/**") {
            is_in_comment = !line.contains("*/");
            line = line.split_once("*/").map_or("", |(_, code)| code);
        }
        if !line.starts_with("// ") {
            lean.push_str(line);
        }
        lean.push('\n');
    }
    lean
}

/// Sends a browser that asks for `/` to the page. Programs get the list of routes instead.
pub(super) fn welcome(method: &Method, uri: &Uri, request: &HeaderMap) -> Option<Response> {
    let is_browser = request.get(ACCEPT)?.to_str().ok()?.contains("text/html");
    (is_browser && uri.path() == "/" && matches!(*method, Method::GET | Method::HEAD)).then(to_page)
}

/// The target is relative, so that it also works behind a proxy that adds a prefix.
fn to_page() -> Response {
    Redirect::temporary("ui/").into_response()
}
