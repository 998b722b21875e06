//! Suggests the right route or method when a request matches none.

use axum::extract::MatchedPath;
use axum::http::{HeaderMap, Method, Uri};
use axum::response::Response;

use super::extract::Anyone;
use super::openapi::{ROUTES, route_index};
use super::ui;
use crate::ops::Error;
use kvs_client::api::code::Code;
use kvs_core::model::{nearest_name, shown};

/// Leading path segments that other APIs commonly use.
const API_PREFIXES: [&str; 5] = ["api", "v1", "v2", "v3", "rest"];

/// Route names from other systems, and their equivalents here.
const ALIASES: &[(&[&str], &str)] = &[
    (&["key", "keys", "k", "store", "value", "values", "item", "items", "data"], "/kv/{key}"),
    (&["get", "set", "put", "delete", "read", "write"], "/kv/{key}"),
    (&["swap", "compare-and-swap", "lock", "locks"], "/cas/{key}"),
    (&["transaction", "transactions", "multi", "tx"], "/txn"),
    (&["bulk", "mget", "mset"], "/batch"),
    (&["list", "tree", "dir", "children"], "/ls/{prefix}"),
    (&["range", "search", "export", "prefix"], "/scan/{prefix}"),
    (&["subscribe", "events", "changes", "stream"], "/watch/{prefix}"),
    (&["revisions", "versions", "log"], "/history/{key}"),
    (&["lost", "conflicts", "conflict", "siblings"], "/superseded/{prefix}"),
    (&["member", "members", "nodes", "peers", "status", "info"], "/cluster"),
    (&["sync"], "/cluster/sync"),
    (&["health", "ready", "readyz", "readiness"], "/health/ready"),
    (&["healthz", "live", "livez", "liveness", "ping"], "/health/live"),
    (&["metric", "stats", "prometheus"], "/metrics"),
    (&["ui", "dashboard", "console", "index.html"], "/ui/"),
];

pub(super) async fn no_such_route(
    _: Anyone,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Error> {
    if let Some(redirect) = ui::redirect_browser(&method, &uri, &headers) {
        return Ok(redirect);
    }
    let advice = if let Some(template) = nearest_route(&normalize_path(uri.path())) {
        format!("did you mean `{template}`?")
    } else {
        let all: Vec<_> = ROUTES.iter().map(|route| route.template).collect();
        format!("the routes are `{}`", all.join("`, `"))
    };
    let detail = format!("no route matches `{}`; {advice}", shown(uri.path()));
    Err(Error::new(Code::NoSuchRoute, detail))
}

/// Lowercases the path and strips empty segments and [`API_PREFIXES`].
fn normalize_path(path: &str) -> String {
    let path = path.replace("%2F", "/").replace("%2f", "/").to_ascii_lowercase();
    let segments = path.split('/').filter(|segment| !segment.is_empty());
    let rest: Vec<_> = segments.skip_while(|segment| API_PREFIXES.contains(segment)).collect();
    rest.join("/")
}

fn nearest_route(path: &str) -> Option<&'static str> {
    let head = path.split('/').next().unwrap_or_default();
    let names = || ROUTES.iter().map(|route| route.base().trim_start_matches('/'));
    let template = |name: &str| Some(ROUTES.get(route_index(&format!("/{name}"))?)?.template);
    let alias = ALIASES.iter().find(|(names, _)| names.contains(&head));
    template(path)
        .or_else(|| template(head))
        .or_else(|| Some(alias?.1))
        .or_else(|| template(nearest_name(head, names()).or(nearest_name(path, names()))?))
}

/// axum adds the `Allow` header.
pub(super) async fn method_not_allowed(_: Anyone, method: Method, path: MatchedPath) -> Error {
    let method = shown(method.as_str());
    let detail = match route_index(path.as_str()).and_then(|index| ROUTES.get(index)) {
        Some(route) => {
            let methods: Vec<_> = route.endpoints.iter().map(|(method, _)| *method).collect();
            let methods = methods.join(", ").replace("GET", "GET, HEAD");
            let instead = method_hint(route.base(), &method);
            format!("`{}` takes {methods}, not {method}{instead}", route.template)
        }
        None => format!("this route does not take {method}; see `Allow`"),
    };
    Error::new(Code::MethodNotAllowed, detail)
}

/// Returns a hint to append to a `method_not_allowed` message.
fn method_hint(base: &str, method: &str) -> &'static str {
    match (base, method) {
        ("/kv", "POST") => "; PUT writes a value, and POST /cas/{key} swaps one",
        ("/cas", "DELETE") => "; POST it with `\"delete\": true`",
        ("/cas", "PUT" | "PATCH") => "; POST the expectation and the new value as JSON",
        ("/txn", _) => "; POST the compares and operations as JSON",
        ("/ls", "DELETE") => "; DELETE /scan/{prefix} deletes every key under a prefix",
        ("/scan", "PUT" | "POST") => "; PUT /kv/{key} writes a value, and POST /batch writes many",
        ("/history", "DELETE") => {
            "; old revisions are dropped automatically (revision_history_depth)"
        }
        ("/history", "PUT" | "POST") => "; to restore a revision, PUT its bytes to /kv/{key}",
        ("/cluster", "POST") => "; POST /cluster/sync syncs with all peers",
        ("/cluster/sync", "GET" | "HEAD") => "; GET /cluster shows the members",
        _ => "",
    }
}
