//! Checks authorization for every combination of operation and token.
//!
//! The operations come from the OpenAPI document, so none can be missed. The required scopes are
//! deliberately repeated here as an independent check.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use kvs_server::ops::{Claims, SigningKey, sign_token};
use reqwest::Method;
use ring::hmac;
use ring::signature::Ed25519KeyPair;
use serde_json::{Value, json};

use crate::support::guarded::{Guarded, make_key};

/// The key, prefix or member used in every request.
const PLACE: &str = "apple/x";
/// An unknown parameter, so that authorized requests fail validation and have no effect.
const HARMLESS: &str = "?no_such_parameter=1";

/// Scopes to try. `app` is a string prefix of [`PLACE`] but must not cover it.
const SCOPES: [&str; 17] = [
    "read:",
    "read:apple",
    "read:apple/x",
    "read:app",
    "read:apple/x/y",
    "write:",
    "write:apple",
    "write:apple/x",
    "write:app",
    "write:apple/x/y",
    "cas:",
    "cas:apple/x",
    "cas:app",
    "cas:apple/x/y",
    "metrics",
    "admin",
    "unknown:apple",
];
const READ: [&str; 4] = ["read:", "read:apple", "read:apple/x", "admin"];
const WRITE: [&str; 4] = ["write:", "write:apple", "write:apple/x", "admin"];
const SWAP: [&str; 6] = ["write:", "write:apple", "write:apple/x", "cas:", "cas:apple/x", "admin"];

/// Returns the scopes that allow an operation, without and with a version precondition, or `None`
/// if it needs no token.
fn opening(
    method: &str,
    route: &str,
) -> Option<(&'static [&'static str], &'static [&'static str])> {
    let same = |scopes: &'static [&'static str]| Some((scopes, scopes));
    match (method, route) {
        (
            "get",
            "/health/live" | "/health/ready" | "/health/readable" | "/health/strong"
            | "/openapi.json",
        ) => None,
        ("get", "/kv/{key}" | "/cas/{key}" | "/history/{key}" | "/rollout/{prefix}") => same(&READ),
        ("post", "/rollout/{prefix}") => same(&READ),
        ("get", "/ls/{prefix}" | "/scan/{prefix}" | "/watch/{prefix}" | "/superseded/{prefix}") => {
            same(&READ)
        }
        ("put" | "delete", "/kv/{key}") | ("post", "/touch/{key}") => Some((&WRITE, &SWAP)),
        // It needs `read` as well, and each of these tokens has only one scope.
        ("patch", "/kv/{key}") => same(&["admin"]),
        // The expected version is in the body.
        ("post", "/cas/{key}") => same(&SWAP),
        ("delete", "/scan/{prefix}" | "/superseded/{prefix}") => same(&WRITE),
        // A transaction's keys are in the body.
        ("post", "/txn") | ("get", "/cluster" | "/cluster/mode" | "/quorum") => same(&SCOPES),
        // It lists only what the token may read.
        ("get", "/rollouts") => same(&SCOPES),
        // A site proves who it is inside the tunnel.
        ("get", "/tunnel") => None,
        ("get", "/sites") | ("get" | "put" | "delete", "/sites/{name}") => same(&["admin"]),
        ("get", "/metrics") => same(&["metrics", "admin"]),
        ("get", "/access/revocations" | "/admin/backup") | ("put", "/cluster/mode" | "/quorum") => {
            same(&["admin"])
        }
        ("post", "/cluster/sync" | "/cluster/leave" | "/admin/backup" | "/access/revocations") => {
            same(&["admin"])
        }
        _ => panic!("who may {method} {route}? Add it here, as the contract says"),
    }
}

/// Returns forged admin tokens.
fn forged(guarded: &Guarded) -> Vec<(&'static str, String)> {
    let read = |name: &str| SigningKey::read(&guarded.dir.path().join(name)).expect("a key");
    let seconds = std::time::SystemTime::UNIX_EPOCH.elapsed().expect("after 1970").as_secs();
    let claims = |iat, exp| Claims {
        sub: "s".to_owned(),
        iat,
        exp,
        jti: "j".to_owned(),
        scope: "admin".to_owned(),
    };
    let sign = |claims: &Claims, key: &SigningKey| sign_token(claims, key);
    let own = read("ops.key");
    let good = sign(&claims(seconds, seconds + 3600), &own);
    // The node does not have the matching public key.
    make_key(&guarded.dir, "other");
    std::fs::remove_file(guarded.dir.path().join("other.pub.pem")).expect("it was made");
    let other = sign(&claims(seconds, seconds + 3600), &read("other.key"));
    let parts = |token: &str| token.split('.').map(str::to_owned).collect::<Vec<_>>();
    let (good, other_parts) = (parts(&good), parts(&other));
    let header = |alg: &str| {
        let header = json!({ "typ": "JWT", "alg": alg, "kid": own.thumbprint() });
        BASE64_URL_SAFE_NO_PAD.encode(header.to_string())
    };
    let pem =
        std::fs::read_to_string(guarded.dir.path().join("ops.pub.pem")).expect("a public key");
    let secret = |secret: &[u8]| {
        let signed = format!("{}.{}", header("HS256"), good[1]);
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
        let signature = hmac::sign(&key, signed.as_bytes());
        format!("{signed}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature))
    };
    let der = pem.lines().filter(|line| !line.starts_with('-')).collect::<String>();
    let der = base64::prelude::BASE64_STANDARD.decode(der).expect("PEM");
    vec![
        ("no token at all", String::new()),
        ("expired", sign(&claims(seconds - 7200, seconds - 3600), &own)),
        ("made tomorrow", sign(&claims(seconds + 86400, seconds + 90000), &own)),
        ("for a hundred years", sign(&claims(seconds, seconds + 3_153_600_000), &own)),
        ("of another key", other),
        ("signed by another key", format!("{}.{}.{}", good[0], good[1], other_parts[2])),
        ("alg none", format!("{}.{}.", header("none"), good[1])),
        ("alg none with a signature", format!("{}.{}.{}", header("none"), good[1], good[2])),
        ("HS256 with the public key", secret(pem.as_bytes())),
        ("HS256 with the key's DER", secret(&der)),
        ("HS256 with the key's bytes", secret(&der[der.len() - 32..])),
        ("without its signature", format!("{}.{}.", good[0], good[1])),
    ]
}

#[tokio::test]
async fn each_operation_requires_its_scopes_and_rejects_forged_tokens() {
    let guarded = Guarded::new().await;
    let tokens = SCOPES.map(|scope| {
        // An unknown scope, perhaps from a later release, does not invalidate the token.
        let known = if scope.starts_with("unknown") { "read:elsewhere" } else { scope };
        (scope, guarded.token(&[known], "1h"))
    });
    let forged = forged(&guarded);
    let described = guarded.node.client.get("/openapi.json").await.expect(200).json();
    let routes = described["paths"].as_object().expect("paths");
    let mut count = 0;
    for (route, operations) in routes {
        let path =
            route.replace("{key}", PLACE).replace("{name}", "van").replace("{prefix}", PLACE);
        let path = path + HARMLESS;
        let verbs = operations.as_object().expect("operations").keys();
        for verb in verbs.filter(|verb| *verb != "parameters") {
            count += 1;
            let method: Method = verb.to_uppercase().parse().expect("a method");
            let status = async |token: &str, headers: &[(&str, &str)]| {
                let answer = guarded.ask_with(token, method.clone(), &path, headers, "").await;
                assert!(
                    matches!(answer.status, 200 | 400 | 401 | 403),
                    "{verb} {path}: {}",
                    answer.text()
                );
                answer.status
            };
            let Some((plain, named)) = opening(verb, route) else {
                assert!(matches!(status("", &[]).await, 200 | 400), "{verb} {path} is open");
                continue;
            };
            for (headers, opens) in [(&[][..], plain), (&[("if-none-match", "*")], named)] {
                for (scope, token) in &tokens {
                    let passes = !matches!(status(token, headers).await, 401 | 403);
                    assert_eq!(passes, opens.contains(scope), "{verb} {path} {headers:?}: {scope}");
                }
            }
            for (what, token) in &forged {
                assert_eq!(status(token, &[]).await, 401, "{verb} {path}: {what}");
            }
        }
    }
    assert!(count > 20, "{count} operations");
    assert!(!forged.iter().any(|(_, token)| token.len() > 9 && guarded.node.log().contains(token)));
}

/// Sends a request and asserts that the response leaks no value.
async fn blind(
    guarded: &Guarded,
    token: &str,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &Value,
) -> (u16, Value) {
    let method: Method = method.parse().expect("a method");
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let answer = guarded.ask_with(token, method, path, headers, body).await;
    assert!(!answer.text().contains("secret"), "{path} {headers:?}: {}", answer.text());
    (answer.status, answer.json())
}

#[tokio::test]
async fn whoever_may_write_and_not_read_sees_no_value_in_any_answer() {
    let guarded = Guarded::new().await;
    let (admin, writer) = (guarded.token(&["admin"], "1h"), guarded.token(&["write:app"], "1h"));
    let merge = ("content-type", "application/merge-patch+json");
    let secret = json!({ "word": "secret" });
    let json = [("content-type", "application/json")];
    guarded.ask_with(&admin, Method::PUT, "/kv/app/a", &json, secret.to_string()).await.expect(201);

    // The error reveals the current version but not its value.
    let absent = ("if-none-match", "*");
    let swap = json!({ "expected": { "absent": true }, "data": 1 });
    for (method, path, headers, body) in [
        ("PUT", "/kv/app/a", &[absent][..], &swap),
        ("DELETE", "/kv/app/a", &[absent], &Value::Null),
        ("POST", "/touch/app/a?ttl=1h", &[absent], &Value::Null),
        ("POST", "/cas/app/a", &[], &swap),
    ] {
        let (status, told) = blind(&guarded, &writer, method, path, headers, body).await;
        assert_eq!((status, &told["current"]["omitted"]), (412, &json!(true)), "{path}: {told}");
        assert_eq!(told["current"].get("size"), None, "the size tells `true` from `false`");
    }

    // Replaying another client's request must not reveal the values it read.
    let uuid = "67e55044-10b1-426f-9247-bb680e5fe0c8";
    let again = [("idempotency-key", uuid), merge];
    let change = json!({ "n": 1 });
    let first =
        guarded.ask_with(&admin, Method::PATCH, "/kv/app/a", &again, change.to_string()).await;
    assert_eq!(first.expect(200).json()["data"], json!({ "word": "secret", "n": 1 }));
    let (status, told) = blind(&guarded, &writer, "PATCH", "/kv/app/a", &again, &change).await;
    assert_eq!(status, 403, "{told}");

    let uuid = "67e55044-10b1-426f-9247-bb680e5fe0c9";
    let patch = json!({ "patch": { "key": "app/a", "merge": { "n": 2 } } });
    let txn = json!({ "uuid": uuid, "success": [patch] });
    let first = guarded.ask(&admin, Method::POST, "/txn", &txn).await.expect(200);
    assert!(first.text().contains("secret"), "{}", first.text());
    let (status, told) = blind(&guarded, &writer, "POST", "/txn", &[], &txn).await;
    assert_eq!(status, 403, "{told}");

    let uuid = "67e55044-10b1-426f-9247-bb680e5fe0ca";
    let txn = json!({ "uuid": uuid, "success": [{ "get": { "key": "app/a" } }] });
    assert!(
        guarded.ask(&admin, Method::POST, "/txn", &txn).await.expect(200).text().contains("secret")
    );
    assert_eq!(blind(&guarded, &writer, "POST", "/txn", &[], &txn).await.0, 403);
}

#[tokio::test]
async fn a_transaction_needs_a_right_for_each_of_its_keys() {
    let guarded = Guarded::new().await;
    let (admin, token) =
        (guarded.token(&["admin"], "1h"), guarded.token(&["write:app", "read:app"], "1h"));
    let put = |key: &str| json!({ "put": { "key": key, "data": 1 } });
    let get = |key: &str| json!({ "get": { "key": key } });
    let compare = |key: &str| json!({ "key": key, "expected": { "absent": true } });
    for txn in [
        json!({ "success": [put("app/a"), put("apple/a")] }),
        json!({ "success": [put("app/a"), get("apple/a")] }),
        json!({ "success": [put("app/a"), { "delete": { "key": "apple/a" } }] }),
        json!({ "success": [put("app/a")], "failure": [put("app/b"), put("apple/a")] }),
        json!({ "success": [put("app/a")], "failure": [get("app/b"), get("apple/a")] }),
        json!({ "compare": [compare("app/a"), compare("apple/a")], "success": [put("app/a")] }),
    ] {
        let refused =
            guarded.ask(&token, Method::POST, "/txn", &txn).await.refused(403, "forbidden");
        assert!(refused.text().contains(":apple/a`"), "{txn}: {}", refused.text());
    }
    let found = guarded.ask(&admin, Method::GET, "/scan/", &json!(null)).await.expect(200).json();
    assert_eq!(found["items"], json!([]), "nothing was written");
    let txn = json!({ "compare": [compare("app/a")], "success": [put("app/a"), get("app/a")] });
    guarded.ask(&token, Method::POST, "/txn", &txn).await.expect(200);
}

#[tokio::test]
async fn tokens_from_other_libraries_work_and_a_rejection_names_the_claim() {
    let guarded = Guarded::new().await;
    let file = guarded.dir.path().join("ops.key");
    let kid = SigningKey::read(&file).unwrap().thumbprint();
    let pem = std::fs::read_to_string(file).unwrap();
    let der = base64::prelude::BASE64_STANDARD.decode(pem.lines().nth(1).unwrap()).unwrap();
    let key = Ed25519KeyPair::from_pkcs8_maybe_unchecked(&der).unwrap();
    let now = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap();
    let (iat, exp, exact) = (now.as_secs(), now.as_secs() + 3600, now.as_secs_f64());
    for (name, value, status) in [
        ("iat", json!(exact), 200),
        ("exp", json!(exact + 3600.0), 200),
        ("nbf", json!(exact), 200),
        ("alg", json!("Ed25519"), 200),
        ("alg", json!("Ed448"), 401),
        ("crit", json!(["x"]), 401),
        ("sub", json!(null), 401),
        ("jti", json!(7), 401),
        ("scope", json!(["admin"]), 401),
        ("iat", json!("now"), 401),
        ("iat", json!(exp), 401),
        ("exp", json!(-1), 401),
        ("nbf", json!(exp), 401),
        ("nbf", json!("soon"), 401),
        ("aud", json!("other"), 401),
    ] {
        let mut header = json!({ "alg": "EdDSA", "kid": kid });
        let mut claims = json!({ "sub": "s", "iat": iat, "exp": exp, "jti": "j" });
        claims["scope"] = json!("admin");
        let part = if matches!(name, "alg" | "crit") { &mut header } else { &mut claims };
        part[name] = value;
        let parts = [header, claims].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()));
        let signed = parts.join(".");
        let signature = BASE64_URL_SAFE_NO_PAD.encode(key.sign(signed.as_bytes()));
        let token = format!("{signed}.{signature}");
        let text =
            guarded.ask_with(&token, Method::GET, "/ls", &[], "").await.expect(status).text();
        assert_eq!(text.contains(name), status == 401, "{name}: {text}");
        assert_eq!(text.contains("jti"), name == "jti", "only the wrong claim is named: {text}");
    }
}

#[tokio::test]
async fn every_patch_needs_the_right_to_read() {
    let guarded = Guarded::new().await;
    let (writer, reader) =
        (guarded.token(&["write:"], "1h"), guarded.token(&["write:", "read:k"], "1h"));
    let list = [("content-type", "application/json-patch+json")];
    guarded.ask(&writer, Method::PUT, "/kv/k", &json!({ "n": 7, "o": {} })).await.expect(201);
    for patch in [
        json!([{ "op": "test", "path": "/n", "value": 7 }]),
        json!([{ "op": "add", "path": "/o/a", "value": 1 }]),
        json!([{ "op": "increment", "path": "/n" }]),
        json!([{ "op": "copy", "from": "/n", "path": "/a" }]),
        json!([{ "op": "move", "from": "/a", "path": "/b" }]),
    ] {
        let send =
            |token| guarded.ask_with(token, Method::PATCH, "/kv/k", &list, patch.to_string());
        assert!(send(&writer).await.refused(403, "forbidden").text().contains("`read:k`"));
        for branch in ["success", "failure"] {
            let txn = json!({ branch: [{ "patch": { "key": "k", "patch": patch } }] });
            guarded.ask(&writer, Method::POST, "/txn", &txn).await.refused(403, "forbidden");
        }
        send(&reader).await.expect(200);
    }
}
