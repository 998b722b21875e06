//! Common beginner mistakes and the errors they produce. The messages are spelled out so that any
//! change to them gets reviewed.

use std::sync::Arc;

use super::rig;
use kvs_store::memory::Memory;

/// Method, path, optional header, body, expected code and expected message.
type Mistake = (&'static str, &'static str, &'static str, &'static str, &'static str, &'static str);

const ROUTES: &[Mistake] = &[
    (
        "GET",
        "/kvs/app",
        "",
        "",
        "no_such_route",
        "no route matches `/kvs/app`; did you mean `/kv/{key}`?",
    ),
    (
        "PUT",
        "/v2/kv/app",
        "",
        "x",
        "no_such_route",
        "no route matches `/v2/kv/app`; did you mean `/kv/{key}`?",
    ),
    (
        "GET",
        "/KV/app",
        "",
        "",
        "no_such_route",
        "no route matches `/KV/app`; did you mean `/kv/{key}`?",
    ),
    (
        "GET",
        "/kv%2Fapp",
        "",
        "",
        "no_such_route",
        "no route matches `/kv%2Fapp`; did you mean `/kv/{key}`?",
    ),
    (
        "GET",
        "/keys/app",
        "",
        "",
        "no_such_route",
        "no route matches `/keys/app`; did you mean `/kv/{key}`?",
    ),
    (
        "GET",
        "/children/app",
        "",
        "",
        "no_such_route",
        "no route matches `/children/app`; did you mean `/ls/{prefix}`?",
    ),
    ("POST", "/txn/", "", "{}", "no_such_route", "no route matches `/txn/`; did you mean `/txn`?"),
    (
        "POST",
        "/transaction",
        "",
        "{}",
        "no_such_route",
        "no route matches `/transaction`; did you mean `/txn`?",
    ),
    (
        "GET",
        "/health",
        "",
        "",
        "no_such_route",
        "no route matches `/health`; did you mean `/health/ready`?",
    ),
    (
        "GET",
        "/healthz",
        "",
        "",
        "no_such_route",
        "no route matches `/healthz`; did you mean `/health/live`?",
    ),
    (
        "GET",
        "/cluster/member",
        "",
        "",
        "no_such_route",
        "no route matches `/cluster/member`; did you mean `/cluster`?",
    ),
    (
        "GET",
        "/",
        "",
        "",
        "no_such_route",
        "no route matches `/`; the routes are `/kv/{key}`, `/touch/{key}`, `/cas/{key}`, \
         `/txn`, `/batch`, `/copies`, `/log/{prefix}`, `/ack`, `/complete/{prefix}`, \
         `/ls/{prefix}`, `/scan/{prefix}`, `/diff/{prefix}`, `/history/{key}`, \
         `/superseded/{prefix}`, `/resolve/{key}`, `/merge`, \
         `/watch/{prefix}`, `/rollout/{prefix}`, `/rollouts`, `/cluster`, `/cluster/sync`, \
         `/cluster/mode`, `/cluster/leave`, \
         `/quorum`, `/sites`, `/sites/{name}`, `/admissions`, `/admin/backup`, \
         `/access/revocations`, `/tunnel`, \
         `/health/live`, `/health/ready`, `/health/readable`, `/health/strong`, `/metrics`, `/openapi.json`",
    ),
    (
        "POST",
        "/kv/app",
        "",
        "x",
        "method_not_allowed",
        "`/kv/{key}` takes GET, HEAD, PUT, PATCH, DELETE, not POST; PUT writes a value, and POST \
         /cas/{key} swaps one",
    ),
    (
        "PATCH",
        "/kv/app",
        "content-type: application/json",
        "{}",
        "unsupported_media",
        "a patch needs the Content-Type application/merge-patch+json (fields to set, or null to \
         remove one) or application/json-patch+json (a list of operations)",
    ),
    (
        "PUT",
        "/cas/app",
        "",
        "{}",
        "method_not_allowed",
        "`/cas/{key}` takes GET, HEAD, POST, not PUT; POST the expectation and the new value as JSON",
    ),
    (
        "DELETE",
        "/ls/app",
        "",
        "",
        "method_not_allowed",
        "`/ls/{prefix}` takes GET, HEAD, not DELETE; DELETE /scan/{prefix} deletes every key \
         under a prefix",
    ),
    (
        "GET",
        "/cluster/sync",
        "",
        "",
        "method_not_allowed",
        "`/cluster/sync` takes POST, not GET; GET /cluster shows the members",
    ),
];

const PARAMETERS: &[Mistake] = &[
    (
        "PUT",
        "/kv/app?lease=10s",
        "",
        "x",
        "unknown_field",
        "unknown field `lease`; did you mean `ttl` (a time to live, as in `10s`)?",
    ),
    (
        "PUT",
        "/kv/app?TTL=10s",
        "",
        "x",
        "unknown_field",
        "unknown field `TTL`; did you mean `ttl` (a time to live, as in `10s`)?",
    ),
    (
        "PUT",
        "/kv/app?ttl=10 sec",
        "",
        "x",
        "bad_duration",
        "`10 sec` is not a duration; write a whole number and ms, s, m, h or d (no unit: seconds), \
         from 1ms to 36500d, as in `250ms`, `10s` or `1h30m`, or `keep` to keep the current \
         expiry; a value without `ttl` does not expire",
    ),
    (
        "PUT",
        "/kv/app?ttl=3s",
        "",
        "",
        "bad_request",
        "the request has no body and no Content-Type; nothing was written. To renew the value, \
         use `POST /touch/{key}?ttl=10s`. To store an empty value, send a Content-Type",
    ),
    (
        "PUT",
        "/kv/app?cas=7",
        "",
        "x",
        "unknown_field",
        "unknown field `cas`; send the ETag in If-Match, or use POST /cas/{key}",
    ),
    (
        "GET",
        "/kv/app?color=red",
        "",
        "",
        "unknown_field",
        "unknown field `color`; expected one of `format`, `at`, `consistency`, `exact`, `wait`",
    ),
    ("GET", "/kv/app?format=json", "", "", "bad_request", "`format` must be `envelope` or omitted"),
    (
        "GET",
        "/scan/app?count=5",
        "",
        "",
        "unknown_field",
        "unknown field `count`; did you mean `limit`?",
    ),
    (
        "GET",
        "/scan/app?cursor=abc",
        "",
        "",
        "unknown_field",
        "unknown field `cursor`; did you mean `after` (the `next` of an earlier page)?",
    ),
    (
        "GET",
        "/scan/app?prefix=x",
        "",
        "",
        "unknown_field",
        "unknown field `prefix`; the prefix belongs in the path",
    ),
    (
        "GET",
        "/history/app?version=5",
        "",
        "",
        "unknown_field",
        "unknown field `version`; did you mean `uuid` (a version from an earlier response, \
         or a new UUID to identify this request)?",
    ),
    (
        "POST",
        "/cluster/sync?force=1",
        "",
        "",
        "unknown_field",
        "unknown field `force`; this operation takes no parameters",
    ),
];

const HEADERS: &[Mistake] = &[
    (
        "PUT",
        "/kv/app",
        "if-match: 0d6a3c1e-8c0f-4e0e-a6f0-2f4f7f0c7d3b",
        "x",
        "bad_request",
        "If-Match must be `*` or a list of quoted tags, as in `\"<uuid>\"`",
    ),
    (
        "PUT",
        "/kv/app",
        "if-unmodified-since: Sun, 06 Nov 1994 08:49:37 GMT",
        "x",
        "bad_request",
        "If-Unmodified-Since is not supported for writes because dates are only accurate to a \
         second; send the ETag in If-Match",
    ),
    (
        "PUT",
        "/kv/app",
        "idempotency-key: order-7",
        "x",
        "bad_request",
        "Idempotency-Key must be a UUID with hyphens, unique to each request",
    ),
    (
        "POST",
        "/cas/app",
        "if-match: *",
        "{}",
        "bad_request",
        "If-Match is not supported on this route; use `expected`",
    ),
    (
        "PUT",
        "/kv/app",
        "if-match: *",
        "x",
        "precondition_failed",
        "the condition was not met; the key does not exist",
    ),
];

const BODIES: &[Mistake] = &[
    (
        "POST",
        "/cas/app",
        "",
        r#"{"expected":{"absent":true},"value":1}"#,
        "unknown_field",
        "unknown field `value`; did you mean `data` (any JSON; use `data_base64` for binary \
         data)?",
    ),
    (
        "POST",
        "/cas/app",
        "",
        r#"{"expect":{"absent":true},"data":1}"#,
        "unknown_field",
        "unknown field `expect`; did you mean `expected` (the key's current state, such as \
         `{\"absent\": true}` or `{\"uuid\": \"...\"}`)?",
    ),
    (
        "POST",
        "/cas/app",
        "",
        r#"{"expected":null,"data":1}"#,
        "bad_request",
        "in `expected`: invalid type: null, expected a JSON object (the key's current state, such \
         as `{\"absent\": true}` or `{\"uuid\": \"...\"}`)",
    ),
    (
        "POST",
        "/cas/app",
        "",
        r#"{"data":1}"#,
        "bad_request",
        "`expected` is missing (the key's current state, such as `{\"absent\": true}` or \
         `{\"uuid\": \"...\"}`)",
    ),
    (
        "POST",
        "/cas/app",
        "",
        r#"{"expected":{"version":7},"data":1}"#,
        "unknown_field",
        "in `expected`: unknown field `version`; did you mean `uuid` (a version from an earlier \
         response, or a new UUID to identify this request)?",
    ),
    (
        "POST",
        "/cas/app",
        "",
        r#"{"key":"app","expected":{"absent":true},"data":1}"#,
        "unknown_field",
        "unknown field `key`; the key belongs in the path",
    ),
    (
        "POST",
        "/cas/app",
        "",
        r#"{"expected":{"absent":true},"ttl":"3s"}"#,
        "bad_request",
        "specify exactly one of `data`, `text`, `data_base64` and `\"delete\": true`",
    ),
    (
        "POST",
        "/txn",
        "",
        r#"{"ops":[]}"#,
        "unknown_field",
        "unknown field `ops`; did you mean `success`?",
    ),
    (
        "POST",
        "/txn",
        "",
        r#"{"success":[{"set":{"key":"a","data":1}}]}"#,
        "unknown_field",
        "in `success[0]`: unknown field `set`; did you mean `put`?",
    ),
    (
        "POST",
        "/txn",
        "",
        r#"{"success":[{"put":{"key":"a","value":1}}]}"#,
        "unknown_field",
        "in `success[0].put`: unknown field `value`; did you mean `data` (any JSON; use \
         `data_base64` for binary data)?",
    ),
    (
        "POST",
        "/txn",
        "",
        r#"{"success":[{"op":"put","key":"a"}]}"#,
        "unknown_field",
        "in `success[0]`: unknown field `op`; expected one of `put`, `patch`, `delete`, `get`, \
         `append`",
    ),
    (
        "POST",
        "/txn",
        "",
        r#"{"compare":[{"key":"a","uuid":"x"}]}"#,
        "unknown_field",
        "in `compare[0]`: unknown field `uuid`; did you mean `expected` (the key's current \
         state, such as `{\"absent\": true}` or `{\"uuid\": \"...\"}`)?",
    ),
];

#[tokio::test]
async fn common_mistakes_get_helpful_errors() {
    let ops = rig::ops(Arc::new(Memory::default()), |config| config.clustering_enabled = false);
    let all = [ROUTES, PARAMETERS, HEADERS, BODIES].concat();
    assert!(all.len() >= 30);
    let mut wrong = Vec::new();
    for (method, path, header, body, code, text) in all {
        let path = path.replace(' ', "%20");
        let mut request = rig::request(method, &path, body);
        if let Some((name, value)) = header.split_once(": ") {
            let name: axum::http::HeaderName = name.parse().unwrap();
            request.headers_mut().insert(name, value.parse().unwrap());
        }
        let told = rig::json(rig::send(&ops, request).await).await;
        if told["code"] != code || told["detail"] != text {
            wrong.push(format!("{method} {path} {header} {body}\n  returned {told}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    let untouched = rig::send(&ops, rig::request("GET", "/kv/app", "")).await;
    assert_eq!(untouched.status(), 404, "a mistake writes nothing");
}

#[tokio::test]
async fn the_router_allows_exactly_the_described_methods() {
    let ops = rig::ops(Arc::new(Memory::default()), |_| {});
    for route in crate::http::openapi::ROUTES {
        let rejected = rig::send(&ops, rig::request("BREW", route.base(), "")).await;
        assert_eq!(rejected.status(), 405, "{}", route.base());
        let allow = rejected.headers()["allow"].to_str().unwrap().to_owned();
        let detail = rig::json(rejected).await["detail"].as_str().unwrap().to_owned();
        let mut allowed: Vec<_> = allow.split(',').map(str::trim).collect();
        assert!(allowed.iter().all(|method| detail.contains(method)), "{allow}: {detail}");
        allowed.retain(|method| *method != "HEAD");
        assert!(route.endpoints.iter().map(|(method, _)| method).eq(&allowed), "{allow}");
    }
}
