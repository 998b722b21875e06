//! Decides whether a request that failed may be sent to the next node in `--url`.

use reqwest::header::IF_MATCH;
use reqwest::{Method, Request};
use serde_json::Value;
use uuid::Uuid;

use super::IDEMPOTENCY_KEY;
use crate::cli::error::CliError;

/// The routes that write one key.
const KEY_ROUTES: [&str; 3] = ["kv", "touch", "cas"];
/// The other writes that do not concern a certain node.
const DATA_ROUTES: [&str; 3] = ["txn", "scan", "quorum"];
/// The reads that are about one certain node.
const NODE_PATHS: [&str; 4] = ["/health/", "/cluster/mode", "/superseded/", "/admin/"];

/// When a request may be repeated on another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failover {
    /// It is about the node itself, such as a change of mode. Or it is a local write with a uuid,
    /// which may be the retry of one that only this node remembers.
    Never,
    /// A local write. Another node could not tell that it is a retry.
    IfUnsent,
    /// A strong write. If the next node refused it, the first try could still take effect.
    IfUnwritten,
    /// A read, or a strong write that replaces one certain version.
    Always,
}

impl Failover {
    /// Classifies a request for `path`. A strong write gets `uuid` unless it has one, and its uuid
    /// is returned, so that the user can repeat it.
    pub(super) fn prepare(request: &mut Request, path: &str, uuid: Uuid) -> (Self, Option<String>) {
        let route = path.split(['/', '?']).nth(1).unwrap_or_default();
        if [Method::GET, Method::HEAD].contains(request.method()) {
            let is_about_node = NODE_PATHS.iter().any(|start| path.starts_with(start));
            return (if is_about_node { Self::Never } else { Self::Always }, None);
        }
        let is_json = ["cas", "txn"].contains(&route);
        let body = request.body().and_then(|body| body.as_bytes()).filter(|_| is_json);
        let body: Value =
            body.and_then(|body| serde_json::from_slice(body).ok()).unwrap_or_default();
        let headers = request.headers_mut();
        let given = headers.get(IDEMPOTENCY_KEY).and_then(|value| value.to_str().ok());
        let given = given.or(body.get("uuid").and_then(Value::as_str));
        if !KEY_ROUTES.contains(&route) || !path.starts_with(&format!("/{route}/strong/")) {
            let is_data = KEY_ROUTES.contains(&route) || DATA_ROUTES.contains(&route);
            return (if is_data && given.is_none() { Self::IfUnsent } else { Self::Never }, None);
        }
        let names_version = headers.get(IF_MATCH).is_some_and(|tag| tag != "*")
            || body.pointer("/expected/uuid").or(body.pointer("/expected/timestamp")).is_some();
        let uuid = given.map_or_else(|| uuid.to_string(), str::to_owned);
        if let Ok(value) = uuid.parse() {
            headers.insert(IDEMPOTENCY_KEY, value);
        }
        (if names_version { Self::Always } else { Self::IfUnwritten }, Some(uuid))
    }

    pub(super) fn allows(self, error: &CliError) -> bool {
        let is_unsent =
            matches!(error, CliError::Unreachable { connected: false, .. } | CliError::Tls { .. });
        let is_unwritten = is_unsent || error.status() == Some(503);
        match self {
            Self::Never => false,
            Self::IfUnsent => is_unsent,
            Self::IfUnwritten => is_unwritten,
            Self::Always => is_unwritten || is_in_doubt(error),
        }
    }
}

/// Whether a write that failed with `error` may have happened all the same.
pub fn is_in_doubt(error: &CliError) -> bool {
    if let CliError::Context { cause, .. } = error {
        return is_in_doubt(cause);
    }
    let is_silent = matches!(
        error,
        CliError::Unreachable { connected: true, .. }
            | CliError::Cut { .. }
            | CliError::NotANode { status: 502..=504, .. }
    );
    is_silent || error.code() == "outcome_unknown"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn classify(
        method: Method,
        path: &str,
        if_match: Option<&str>,
        body: &'static str,
    ) -> Failover {
        let mut request = Request::new(method, format!("http://h{path}").parse().unwrap());
        *request.body_mut() = Some(body.into());
        request.headers_mut().extend(if_match.map(|tag| (IF_MATCH, tag.parse().unwrap())));
        Failover::prepare(&mut request, path, Uuid::nil()).0
    }

    #[test]
    fn only_requests_that_cannot_count_twice_move_on_when_in_doubt() {
        use Failover::{Always, IfUnsent, IfUnwritten, Never};
        let cases = [
            (Method::GET, "/kv/a", None, "", Always),
            (Method::PUT, "/kv/a", Some("\"v\""), "", IfUnsent),
            (Method::PUT, "/kv/strong?ttl=1s", None, "", IfUnsent),
            (Method::POST, "/txn", None, "{}", IfUnsent),
            (Method::POST, "/cas/a", None, r#"{"uuid":"u"}"#, Never),
            (Method::GET, "/health/ready", None, "", Never),
            (Method::PUT, "/cluster/mode", None, "{}", Never),
            (Method::PATCH, "/kv/strong/n", None, "[]", IfUnwritten),
            (Method::PATCH, "/kv/strong/n", Some("*"), "[]", IfUnwritten),
            (Method::POST, "/touch/strong/n?ttl=1s", Some("\"v\""), "", Always),
            (Method::POST, "/cas/strong/n", None, r#"{"expected":{"absent":true}}"#, IfUnwritten),
            (Method::POST, "/cas/strong/n", None, r#"{"expected":{"timestamp":1}}"#, Always),
        ];
        for (method, path, if_match, body, expected) in cases {
            assert_eq!(classify(method, path, if_match, body), expected, "{path} {body}");
        }
    }
}
