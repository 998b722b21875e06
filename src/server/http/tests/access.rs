//! Tests for the validity of tokens, rate limits and the audit of denials.
//!
//! `tests/it/matrix` tests who may do what. The tests of rights here are those that do not fit its
//! table, in which each request stands alone and names the keys of one prefix.

use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::hmac;
use aws_lc_rs::signature::Ed25519KeyPair;
use axum::body::Body;
use axum::response::Response;
use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use bytes::Bytes;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::rig;
use crate::http::openapi::{ROUTES, Right};
use crate::ops::{Claims, Handles, Ops, PublicKeys, SigningKey, sign_token};
use kvs_client::api::code::Code;
use kvs_runtime::clock::{Clock, Fixed};
use kvs_runtime::config::{Config, TrustedProxies};
use kvs_store::audit::Author;
use kvs_store::engine::{Changes, Engine, Family, ScanVisitor, StorageError};
use kvs_store::memory::Memory;

const NOW: u64 = 1_800_000_000;

pub(super) struct Fixture {
    pub(super) ops: Arc<Ops>,
    store: kvs_store::Store,
    key: SigningKey,
    /// The private and the public key, as PEM.
    pems: [String; 2],
    clock: Arc<Fixed>,
    keys: watch::Sender<Arc<PublicKeys>>,
}

impl Fixture {
    fn new(change: impl FnOnce(&mut Config)) -> Self {
        Self::on(Arc::new(Memory::default()), change)
    }

    pub(super) fn on(engine: Arc<dyn Engine>, change: impl FnOnce(&mut Config)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (private, public) = SigningKey::generate().unwrap();
        std::fs::write(dir.path().join("a.pem"), &public).unwrap();
        std::fs::write(dir.path().join("a.key"), &private).unwrap();
        let keys = watch::Sender::new(Arc::new(PublicKeys::read(dir.path()).unwrap()));
        let key = SigningKey::read(&dir.path().join("a.key")).unwrap();
        let clock = Fixed::still(NOW * 1_000_000, 1);
        let node = rig::handles(engine, Clock::from_source(clock.clone()), change);
        let node = Handles { keys: Some(keys.subscribe()), ..node };
        let store = node.store.clone();
        let ops = Ops::new(node);
        Self { ops, store, key, pems: [private, public], clock, keys }
    }

    pub(super) fn token(&self, scope: &str) -> String {
        self.signed(|claims| claims.scope = scope.to_owned())
    }

    fn signed(&self, change: impl FnOnce(&mut Claims)) -> String {
        let mut claims = Claims {
            sub: "a test".to_owned(),
            iat: NOW,
            exp: NOW + 3600,
            jti: "1".to_owned(),
            scope: "admin".to_owned(),
        };
        change(&mut claims);
        sign_token(&claims, &self.key)
    }

    /// Returns 401 or 403 if a request is denied, and otherwise 200. A denied one must not have had
    /// its body read.
    async fn status(
        &self,
        token: Option<&str>,
        method: &str,
        path: &str,
        headers: &[(&'static str, &str)],
    ) -> u16 {
        let (was_read, mut is_read) = tokio::sync::oneshot::channel();
        let body = Body::from_stream(futures_util::stream::once(async {
            was_read.send(()).map(|()| Bytes::new()).map_err(|()| "nobody is listening")
        }));
        let mut request = rig::request(method, path, body);
        let bearer = token.map(|token| format!("Bearer {token}"));
        let authorization = bearer.as_deref().map(|bearer| ("authorization", bearer));
        for (name, value) in headers.iter().copied().chain(authorization) {
            request.headers_mut().append(name, value.parse().unwrap());
        }
        match rig::send(&self.ops, request).await.status().as_u16() {
            status @ (401 | 403) => {
                assert!(is_read.try_recv().is_err(), "{method} {path}: the body was read");
                status
            }
            _ => 200,
        }
    }

    pub(super) async fn send(&self, token: &str, method: &str, path: &str, body: Body) -> Response {
        let mut request = rig::request(method, path, body);
        request.headers_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
        rig::send(&self.ops, request).await
    }

    async fn get(&self, token: &str) -> u16 {
        self.status(Some(token), "GET", "/kv/app/x", &[]).await
    }
}

#[tokio::test]
async fn each_operation_requires_the_scope_that_its_description_names() {
    let node = Fixture::new(|config| config.clustering_enabled = false);
    let near_misses = ["read:ap", "read:apple", "write:app/x/y", ""];
    let scopes = ["read:app", "write:app/x", "cas:app", "read:app write:app", "metrics", "admin"];
    let scopes = [&scopes[..], &near_misses].concat();
    for route in ROUTES {
        let rest = if route.template == route.base() { "" } else { "/app/x" };
        let path = format!("{}{rest}", route.base());
        for (method, endpoint) in route.endpoints {
            let mut passing = Vec::new();
            for scope in &scopes {
                if node.status(Some(&node.token(scope)), method, &path, &[]).await == 200 {
                    passing.push(*scope);
                }
            }
            let expected: &[&str] = match endpoint.right {
                Right::Open | Right::Token | Right::Body => &scopes,
                Right::Read => &["read:app", "read:app write:app", "admin"],
                // Its condition is in the body, so the head alone does not rule out `cas`.
                _ if endpoint.id == "swap" => {
                    &["write:app/x", "cas:app", "read:app write:app", "admin"]
                }
                Right::Write | Right::WriteOrSwap => {
                    &["write:app/x", "read:app write:app", "admin"]
                }
                Right::Patch => &["read:app write:app", "admin"],
                Right::Metrics => &["metrics", "admin"],
                Right::Admin => &["admin"],
            };
            assert_eq!(passing, expected, "{method} {path}");
            let without = if endpoint.right == Right::Open { 200 } else { 401 };
            for token in [None, Some("nonsense")] {
                assert_eq!(
                    node.status(token, method, &path, &[]).await,
                    without,
                    "{method} {path}"
                );
            }
        }
    }
}

#[tokio::test]
async fn a_transaction_needs_a_right_for_each_of_its_keys() {
    let node = Fixture::new(|_| {});
    let token = node.token("read:app write:app write:blind");
    let send = async |txn: &Value| node.send(&token, "POST", "/txn", txn.to_string().into()).await;
    let put = |key: &str| json!({ "put": { "key": key, "data": 1 } });
    let get = |key: &str| json!({ "get": { "key": key } });
    let compare = |key: &str| json!({ "key": key, "expected": { "absent": true } });
    let patch =
        json!({ "patch": { "key": "blind", "patch": [{ "op": "increment", "path": "" }] } });
    for (list, entries, missing) in [
        ("success", json!([put("app/a"), put("apple")]), "`write:apple`"),
        ("success", json!([put("app/a"), get("apple")]), "`read:apple`"),
        ("success", json!([put("app/a"), { "delete": { "key": "apple" } }]), "`write:apple`"),
        ("success", json!([put("app/a"), patch]), "`read:blind`"),
        ("failure", json!([put("app/b"), put("apple")]), "`write:apple`"),
        ("failure", json!([get("app/b"), get("apple")]), "`read:apple`"),
        ("failure", json!([patch]), "`read:blind`"),
        ("compare", json!([compare("app/a"), compare("apple")]), ":apple`"),
    ] {
        let mut txn = json!({ "success": [put("app/a")] });
        txn[list] = entries;
        let problem = rig::json(send(&txn).await).await;
        assert_eq!(problem["code"], "forbidden", "{txn}");
        assert!(problem["detail"].as_str().unwrap().contains(missing), "{txn}: {problem}");
    }
    assert_eq!(node.store.counts().keys, 0, "nothing was written");
    let txn = json!({ "compare": [compare("app/a")], "success": [put("app/a"), get("app/a")] });
    assert_eq!(send(&txn).await.status(), 200);
}

#[tokio::test]
async fn neither_a_rejection_nor_a_replay_shows_a_writer_the_value() {
    let node = Fixture::new(|_| {});
    let (admin, writer) = (node.token("admin"), node.token("write:a"));
    let send = async |token: &str, method, path, uuid: u128, body: &'static str| {
        let mut request = rig::request(method, path, body);
        for (name, value) in [
            ("authorization", format!("Bearer {token}")),
            ("content-type", "application/merge-patch+json".to_owned()),
            ("idempotency-key", uuid::Uuid::from_u128(uuid).to_string()),
        ] {
            request.headers_mut().insert(name, value.parse().unwrap());
        }
        rig::json(rig::send(&node.ops, request).await).await
    };
    for (uuid, method, path, body) in [
        (1, "PATCH", "/kv/a", r#"{"word":"secret"}"#),
        (2, "POST", "/txn", r#"{"success":[{"patch":{"key":"a","merge":{"n":2}}}]}"#),
        (3, "POST", "/txn", r#"{"success":[{"get":{"key":"a"}}]}"#),
    ] {
        assert!(send(&admin, method, path, uuid, body).await.to_string().contains("secret"));
        assert_eq!(send(&writer, method, path, uuid, body).await["code"], "forbidden", "{body}");
    }
    let swap = r#"{"expected":{"absent":true},"data":1}"#;
    let current = &send(&writer, "POST", "/cas/a", 4, swap).await["current"];
    assert!(current["uuid"].is_string() && current["omitted"] == true, "{current}");
    assert_eq!(current.get("data"), None);
    assert_eq!(current.get("size"), None, "the size tells `true` from `false`");
}

fn der(pem: &str) -> Vec<u8> {
    let lines = pem.lines().filter(|line| !line.starts_with('-'));
    BASE64_STANDARD.decode(lines.collect::<String>()).unwrap()
}

#[tokio::test]
async fn tokens_need_a_known_key_and_valid_times() {
    let node = Fixture::new(|_| {});
    let good = node.token("admin");
    assert_eq!((node.get(&good).await, node.get(&good).await), (200, 200));
    for (what, change) in [
        ("expired", (|claims| claims.exp = NOW) as fn(&mut Claims)),
        ("made in the future", |claims| claims.iat = NOW + 61),
        ("too long", |claims| claims.exp = NOW + 31 * 86400),
        ("for ever", |claims| claims.exp = u64::MAX),
    ] {
        assert_eq!(node.get(&node.signed(change)).await, 401, "{what}");
    }
    assert_eq!(node.get(&node.signed(|claims| claims.iat = NOW + 60)).await, 200);
    // Cached tokens expire too.
    node.clock.set((NOW + 3600) * 1_000_000);
    assert_eq!(node.get(&good).await, 401);
    node.clock.set(NOW * 1_000_000);

    let other = Fixture::new(|_| {});
    assert_eq!(node.get(&other.token("admin")).await, 401, "another key");
    let (signed, signature) = good.rsplit_once('.').unwrap();
    let foreign = other.token("admin");
    for wrong in ["", &signature[1..], foreign.rsplit_once('.').unwrap().1] {
        assert_eq!(node.get(&format!("{signed}.{wrong}")).await, 401, "another signature");
    }
    let (head, rest) = good.split_once('.').unwrap();
    let header = String::from_utf8(BASE64_URL_SAFE_NO_PAD.decode(head).unwrap()).unwrap();
    for alg in ["none", "HS256", "RS256", "ES256"] {
        let header = header.replace("EdDSA", alg);
        let forged = format!("{}.{rest}", BASE64_URL_SAFE_NO_PAD.encode(header));
        assert_eq!(node.get(&forged).await, 401, "{alg}");
        let unsigned = forged.rsplit_once('.').unwrap().0;
        assert_eq!(node.get(&format!("{unsigned}.")).await, 401, "{alg}");
    }
    // A careless library would take the public key for the secret of an HMAC.
    let header = BASE64_URL_SAFE_NO_PAD.encode(header.replace("EdDSA", "HS256"));
    let signed = format!("{header}.{}", rest.split_once('.').unwrap().0);
    let public = der(&node.pems[1]);
    for secret in [node.pems[1].as_bytes(), &public, &public[public.len() - 32..]] {
        let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), signed.as_bytes());
        let forged = format!("{signed}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature));
        assert_eq!(node.get(&forged).await, 401);
    }
    let two = [("authorization", &*format!("Bearer {good}"))];
    assert_eq!(node.status(Some(&good), "GET", "/kv/a", &two).await, 401, "two tokens");
}

#[tokio::test]
async fn tokens_from_other_libraries_work_and_a_rejection_names_the_claim() {
    let node = Fixture::new(|_| {});
    let key = Ed25519KeyPair::from_pkcs8_maybe_unchecked(&der(&node.pems[0])).unwrap();
    let exp = NOW + 3600;
    let with_fraction = |seconds: u64| format!("{seconds}.5").parse::<Value>().unwrap();
    for (name, value, status) in [
        ("iat", with_fraction(NOW), 200),
        ("exp", with_fraction(exp), 200),
        ("nbf", with_fraction(NOW), 200),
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
        let mut header = json!({ "alg": "EdDSA", "kid": node.key.thumbprint() });
        let mut claims =
            json!({ "sub": "s", "iat": NOW, "exp": exp, "jti": "j", "scope": "admin" });
        let part = if matches!(name, "alg" | "crit") { &mut header } else { &mut claims };
        part[name] = value;
        let parts = [header, claims].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()));
        let signed = parts.join(".");
        let signature = BASE64_URL_SAFE_NO_PAD.encode(key.sign(signed.as_bytes()));
        let response =
            node.send(&format!("{signed}.{signature}"), "GET", "/ls", Body::empty()).await;
        assert_eq!(response.status(), status, "{name}");
        let text = rig::json(response).await.to_string();
        assert_eq!(text.contains(name), status == 401, "{name}: {text}");
        assert_eq!(text.contains("jti"), name == "jti", "only the wrong claim is named: {text}");
    }
}

#[tokio::test]
async fn anonymous_access_follows_the_settings() {
    let node = Fixture::new(|config| config.auth.allow_anonymous_read = true);
    assert_eq!(node.status(None, "GET", "/kv/a", &[]).await, 200);
    assert_eq!(node.status(None, "GET", "/scan/", &[]).await, 200);
    assert_eq!(node.status(None, "PUT", "/kv/a", &[]).await, 401);
    assert_eq!(node.status(None, "GET", "/cluster", &[]).await, 401);
    let node = Fixture::new(|config| config.auth.allow_anonymous_write = true);
    assert_eq!(node.status(None, "PUT", "/kv/a", &[]).await, 200);
    assert_eq!(node.status(None, "DELETE", "/scan/a", &[]).await, 200);
    assert_eq!(node.status(None, "GET", "/kv/a", &[]).await, 401);
}

#[tokio::test]
async fn waiting_requests_and_watches_end_with_their_token() {
    let node = Fixture::new(|_| {});
    let bearer = format!("Bearer {}", node.signed(|claims| claims.exp = NOW + 1));
    let get = |path: &'static str| {
        let mut request = rig::request("GET", path, "");
        request.headers_mut().insert("authorization", bearer.parse().unwrap());
        rig::send(&node.ops, request)
    };
    let mut waiting = Box::pin(get("/kv/a?wait=5m"));
    while node.ops.metrics().http_waiting.get() == 0 {
        assert!(futures_util::poll!(&mut waiting).is_pending());
        tokio::task::yield_now().await;
    }
    let watching = get("/watch/").await;
    assert_eq!(watching.status(), 200);
    node.clock.pass(Duration::from_secs(1));
    let soon = Duration::from_secs(60);
    let ended = tokio::time::timeout(soon, waiting).await.unwrap();
    assert_eq!(ended.status(), 401);
    let problem = rig::json(ended).await;
    assert!(problem["detail"].as_str().unwrap().contains("expired while"), "{problem}");
    let events = axum::body::to_bytes(watching.into_body(), usize::MAX);
    tokio::time::timeout(soon, events).await.expect("the stream ends").unwrap();
}

#[tokio::test]
async fn revoking_a_token_or_removing_its_key_ends_a_waiting_request() {
    for (removes_key, why) in [(false, "was revoked"), (true, "had its public key removed")] {
        let node = Fixture::new(|_| {});
        let token = |jti: &str| node.signed(|claims| claims.jti = jti.to_owned());
        let with_token = |mut request: axum::http::Request<Body>, jti| {
            let bearer = format!("Bearer {}", token(jti));
            request.headers_mut().insert("authorization", bearer.parse().unwrap());
            rig::send(&node.ops, request)
        };
        let mut waiting = Box::pin(with_token(rig::request("GET", "/kv/a?wait=5m", ""), "a"));
        while node.ops.metrics().http_waiting.get() == 0 {
            assert!(futures_util::poll!(&mut waiting).is_pending());
            tokio::task::yield_now().await;
        }
        if removes_key {
            node.keys.send_replace(Arc::default());
        } else {
            let revoke = rig::request("POST", "/access/revocations", r#"{"jti":"a"}"#);
            assert_eq!(with_token(revoke, "b").await.status(), 200);
            assert_eq!(node.get(&token("b")).await, 200);
        }
        let ended = tokio::time::timeout(Duration::from_secs(60), waiting).await.unwrap();
        let problem = rig::json(ended).await;
        assert!(problem["detail"].as_str().unwrap().contains(why), "{problem}");
        assert_eq!(node.get(&token("a")).await, 401);
        assert_eq!(node.get(&token(&"a".repeat(129))).await, 401, "the id is too long to revoke");
    }
}

/// The clock jumps, so no timer has told these requests that their token has expired.
#[tokio::test]
async fn an_expired_token_gets_nothing_after_a_body_or_a_wait() {
    let node = Fixture::new(|_| {});
    tokio::spawn(node.store.maintenance().run_watch_dispatcher(CancellationToken::new()));
    let (old, new) = (node.token("admin"), node.signed(|claims| claims.exp = NOW + 7200));
    let (send_body, body) = tokio::sync::oneshot::channel::<&'static str>();
    let body = Body::from_stream(futures_util::stream::once(body));
    let read =
        r#"{"compare":[{"key":"a","expected":{"exists":true}}],"success":[{"get":{"key":"a"}}]}"#;
    let requests = futures_util::future::join_all([
        node.send(&old, "PUT", "/kv/b", body),
        node.send(&old, "GET", "/kv/a?wait=5m", Body::empty()),
        node.send(&old, "POST", "/txn?wait=5m", read.into()),
    ]);
    let expire = async {
        while node.ops.metrics().http_waiting.get() < 2 {
            tokio::task::yield_now().await;
        }
        node.clock.pass(Duration::from_secs(3600));
        assert_eq!(node.send(&new, "PUT", "/kv/a", "secret".into()).await.status(), 201);
        send_body.send("stolen").unwrap();
    };
    let (responses, ()) = futures_util::future::join(requests, expire).await;
    assert_eq!(responses.iter().map(Response::status).collect::<Vec<_>>(), [401; 3]);
    assert_eq!(node.send(&new, "GET", "/kv/b", Body::empty()).await.status(), 404);
}

/// An engine whose commits, and reads of the key `slow`, wait while a test holds the gate.
#[derive(Debug, Default)]
struct Gated {
    memory: Memory,
    gate: tokio::sync::Mutex<()>,
    is_blocked: tokio::sync::Notify,
}

impl Gated {
    fn pass(&self) {
        if self.gate.try_lock().is_err() {
            self.is_blocked.notify_one();
            drop(self.gate.blocking_lock());
        }
    }
}

impl Engine for Gated {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let found = self.memory.get(family, key)?;
        if key == b"slow" {
            self.pass();
        }
        Ok(found)
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut ScanVisitor<'_>,
    ) -> Result<(), StorageError> {
        self.memory.scan(family, from, to, visit)
    }

    fn commit(&self, changes: &Changes) -> Result<(), StorageError> {
        self.pass();
        self.memory.commit(changes)
    }

    fn reopen(&self) -> Result<(), StorageError> {
        self.memory.reopen()
    }
}

#[tokio::test]
async fn a_write_that_is_under_way_reports_its_outcome() {
    let swap = r#"{"expected":{"absent":true},"data":1}"#;
    let txn = r#"{"compare":[{"key":"a","expected":{"absent":true}}],"success":[{"put":{"key":"a","data":1}}]}"#;
    for (path, body) in [
        ("/cas/a", swap),
        ("/cas/a?wait=5m", swap),
        ("/cas/strong/a?wait=5m", swap),
        ("/txn?wait=5m", txn),
    ] {
        assert!(invalidated_at_the_gate(path, body).await.is_success(), "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_is_still_being_prepared_is_refused() {
    let txn = r#"{"compare":[{"key":"slow","expected":{"data":1}}],"success":[{"put":{"key":"a","data":1}}]}"#;
    for path in ["/txn", "/txn?wait=5m"] {
        assert_eq!(invalidated_at_the_gate(path, txn).await, 401, "{path}");
    }
}

/// Invalidates the token of a write while the engine holds that write up.
async fn invalidated_at_the_gate(path: &str, body: &'static str) -> axum::http::StatusCode {
    let engine = Arc::new(Gated::default());
    let node = Fixture::on(engine.clone(), |_| {});
    let token = node.token("admin");
    // The first strong write founds the quorum.
    for path in ["/kv/strong/b", "/kv/slow"] {
        assert_eq!(node.send(&token, "PUT", path, "1".into()).await.status(), 201);
    }
    let gate = engine.gate.lock().await;
    let mut write = Box::pin(node.send(&token, "POST", path, body.into()));
    tokio::select! {
        biased;
        _ = &mut write => panic!("{path} was not held up"),
        () = engine.is_blocked.notified() => {}
    }
    node.keys.send_replace(Arc::default());
    // The write must see the new keys before it goes on. It may be refused at once.
    if let std::task::Poll::Ready(response) = futures_util::poll!(&mut write) {
        assert_eq!(response.status(), 401, "{path} is answered while the disk holds it up");
        return response.status();
    }
    drop(gate);
    write.await.status()
}

#[tokio::test(flavor = "multi_thread")]
async fn denied_requests_are_logged_with_a_reason() {
    let dir = tempfile::tempdir().unwrap();
    let node = Fixture::new(|config| {
        config.audit.enabled = true;
        config.node.data_dir = dir.path().into();
    });
    let token = node.token("cas:b");
    let mut rebound = rig::request("GET", "/kv/a", "");
    rebound.headers_mut().insert("host", "rebound.example".parse().unwrap());
    rig::send(&node.ops, rebound).await;
    node.status(None, "GET", "/kv/a", &[]).await;
    node.get(&token).await;
    node.status(Some(&token), "PUT", "/kv/b", &[]).await;
    node.status(Some(&token), "GET", "/kv/a//b", &[]).await;
    let stopped = CancellationToken::new();
    stopped.cancel();
    node.ops.handles().store.maintenance().run_audit_log(stopped).await;
    let text =
        std::fs::read_to_string(dir.path().join("audit/refusals-000000000001.ndjson")).unwrap();
    let logged = text.lines().map(|line| {
        let line: Value = serde_json::from_str(line).unwrap();
        json!([line["code"], line["missing_scope"], line["sub"], line["route"]])
    });
    let expected = json!([
        ["misdirected", null, null, "/kv/{key}"],
        ["unauthenticated", null, null, "/kv/{key}"],
        ["forbidden", "read:app/x", "a test", "/kv/{key}"],
        ["forbidden", "write:b", "a test", "/kv/{key}"],
    ]);
    assert_eq!(logged.collect::<Value>(), expected);
}

/// Authenticates `tries` times and counts the `rate_limited` errors. An empty token is omitted.
fn limited(node: &Fixture, tries: usize, address: &str, token: &str) -> usize {
    let token = Some(token).filter(|token| !token.is_empty());
    let is_limited = |_: &usize| {
        let author = Author { address: address.parse().ok(), ..Author::default() };
        let error = node.ops.authenticator().authenticate(token, false, author, None).err();
        error.is_some_and(|error| error.code == Code::RateLimited)
    };
    (0..tries).filter(is_limited).count()
}

#[test]
fn rates_are_limited_by_token_or_else_by_address() {
    let node = Fixture::new(|config| {
        config.limits.requests_per_second = 5;
        config.auth.allow_anonymous_read = true;
        let proxies = vec!["10.0.0.0/8".to_owned()];
        config.http.trusted_proxies = TrustedProxies::try_from(proxies).unwrap();
    });
    let one = node.token("read:app");
    let other =
        node.signed(|claims| (claims.jti, claims.scope) = ("2".into(), "read:apple".into()));
    assert_eq!(limited(&node, 4, "192.0.2.1", &one), 0);
    assert_eq!(limited(&node, 4, "192.0.2.2", &one), 3);
    assert_eq!(limited(&node, 2, "127.0.0.1", &one), 2, "a token is limited anywhere");
    assert_eq!(limited(&node, 7, "192.0.2.1", &other), 2, "denied requests count");
    assert_eq!(limited(&node, 7, "192.0.2.1", ""), 2);
    assert_eq!(limited(&node, 3, "2001:db8::1", ""), 0);
    assert_eq!(limited(&node, 3, "2001:db8::2", ""), 1, "one network is one client");
    for spared in ["127.0.0.1", "::1", "10.1.2.3"] {
        assert_eq!(limited(&node, 100, spared, ""), 0, "{spared}");
    }
}

#[test]
fn invalid_tokens_are_throttled_by_address() {
    let node = Fixture::new(|_| {});
    let known = node.token("read:app");
    let new = node.signed(|claims| claims.jti = "2".into());
    let wrong = Fixture::new(|_| {}).token("admin");
    assert_eq!(limited(&node, 1, "192.0.2.1", &known), 0);
    assert_eq!(limited(&node, 10, "192.0.2.1", &wrong), 0);
    let held_up = limited(&node, 800, "192.0.2.1", &wrong);
    assert!((600..800).contains(&held_up), "one in eight is checked: {held_up}");
    let author = Author { address: "192.0.2.1".parse().ok(), ..Author::default() };
    let refusal =
        || node.ops.authenticator().authenticate(Some(&wrong), false, author.clone(), None).err();
    assert!(std::iter::from_fn(refusal).take(20).any(|it| it.detail.contains("invalid tokens")));
    assert_eq!(limited(&node, 100, "192.0.2.1", &known), 0, "already cached");
    assert!(limited(&node, 800, "192.0.2.1", &new) < 800, "new token in a flood");
    assert_eq!(limited(&node, 10, "192.0.2.2", &wrong), 0, "another address");
    assert_eq!(limited(&node, 100, "127.0.0.1", &wrong), 0, "loopback");
}
