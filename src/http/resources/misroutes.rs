//! Suggests the right route or method when a request matches none.

use axum::http::Method;

use super::operation::Resource;
use crate::http::answer::code::Code;
use crate::http::answer::error::Error;
use crate::http::request::unknown::most_alike;
use crate::model::shown;

/// Leading path segments that other APIs commonly use.
const API_PREFIXES: [&str; 5] = ["api", "v1", "v2", "v3", "rest"];

/// Route names from other systems, and their equivalents here.
const ALIASES: &[(&[&str], &str)] = &[
    (&["key", "keys", "k", "store", "value", "values", "item", "items", "data"], "/kv/{key}"),
    (&["get", "set", "put", "delete", "read", "write"], "/kv/{key}"),
    (&["swap", "compare-and-swap", "lock", "locks"], "/cas/{key}"),
    (&["transaction", "transactions", "batch", "multi", "tx"], "/txn"),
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
];

pub(super) fn no_such_route(resources: &[&Resource], path: &str) -> Error {
    let asked = shown(path);
    let clean = clean(path);
    let head = clean.split('/').next().unwrap_or_default();
    if let Some(template) = nearest(resources, &clean, head) {
        let detail = format!("no route matches `{asked}`; did you mean `{template}`?");
        return Error::new(Code::NoSuchRoute, detail);
    }
    let all: Vec<_> = resources.iter().map(|r| format!("`{}`", r.template)).collect();
    let all = all.join(", ");
    Error::new(Code::NoSuchRoute, format!("no route matches `{asked}`; the routes are {all}"))
}

/// Lowercases the path and strips empty segments and [`API_PREFIXES`].
fn clean(path: &str) -> String {
    let path = path.replace("%2F", "/").replace("%2f", "/").to_ascii_lowercase();
    let segments = path.split('/').filter(|segment| !segment.is_empty());
    let rest: Vec<_> = segments.skip_while(|segment| API_PREFIXES.contains(segment)).collect();
    rest.join("/")
}

fn nearest(resources: &[&Resource], clean: &str, head: &str) -> Option<&'static str> {
    let is_at = |resource: &&&Resource| {
        let base = resource.base.trim_start_matches('/');
        clean == base || (resource.has_rest && head == base)
    };
    if let Some(resource) = resources.iter().find(is_at) {
        return Some(resource.template);
    }
    if let Some((_, template)) = ALIASES.iter().find(|(names, _)| names.contains(&head)) {
        return Some(*template);
    }
    let alike = |resource: &&Resource| {
        let base = resource.base.trim_start_matches('/');
        let given = if base.contains('/') { clean } else { head };
        (strsim::jaro_winkler(base, given), resource.template)
    };
    most_alike(resources.iter().map(alike))
}

pub(super) fn method_not_allowed(resource: &Resource, method: &Method) -> Error {
    let (template, methods) = (resource.template, resource.allow());
    let method = shown(method.as_str());
    let instead = instead(resource.base, &method);
    Error::new(
        Code::MethodNotAllowed,
        format!("`{template}` takes {methods}, not {method}{instead}"),
    )
}

/// Returns a hint to append to a `method_not_allowed` message.
fn instead(base: &str, method: &str) -> &'static str {
    match (base, method) {
        ("/kv", "POST") => "; PUT writes a value, and POST /cas/{key} swaps one",
        ("/cas", "GET" | "HEAD") => "; GET /kv/{key} reads",
        ("/cas", "DELETE") => "; POST it with `\"delete\": true`",
        ("/cas", "PUT" | "PATCH") => "; POST the expectation and the new value as JSON",
        ("/txn", _) => "; POST the compares and operations as JSON",
        ("/ls", "DELETE") => "; DELETE /scan/{prefix} deletes every key under a prefix",
        ("/scan", "PUT" | "POST") => "; PUT /kv/{key} writes a value, and POST /txn writes several",
        ("/history", "DELETE") => {
            "; old revisions are dropped automatically (revision_history_depth)"
        }
        ("/history", "PUT" | "POST") => "; to restore a revision, PUT its bytes to /kv/{key}",
        ("/cluster", "POST") => "; POST /cluster/sync syncs with all peers",
        ("/cluster/sync", "GET" | "HEAD") => "; GET /cluster shows the members",
        _ => "",
    }
}
