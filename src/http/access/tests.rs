//! Tests for authentication, authorization and rate limits.

use std::sync::Arc;
use std::time::Duration;

use axum::http::request::Parts;
use axum::http::{Method, Request};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use tokio::sync::watch;

use super::*;
use crate::clock::Fixed;
use crate::http::answer::code::Code;
use crate::http::resources;
use crate::http::tests::rig;
use crate::store::memory::Memory;

const NOW: u64 = 1_700_000_000;

struct Fixture {
    access: AccessControl,
    key: SigningKey,
    clock: Arc<Fixed>,
    dir: tempfile::TempDir,
    system: watch::Sender<Arc<SystemSet>>,
    keys: watch::Sender<Arc<PublicKeys>>,
}

impl Fixture {
    fn new(change: impl FnOnce(&mut Config)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (private, public) = SigningKey::make().unwrap();
        std::fs::write(dir.path().join("a.pem"), public).unwrap();
        std::fs::write(dir.path().join("a.key"), private).unwrap();
        let keys = watch::Sender::new(Arc::new(PublicKeys::read(dir.path()).unwrap()));
        let mut config = Config::defaults().unwrap();
        change(&mut config);
        let clock = Fixed::still(NOW * 1_000_000, 1);
        let source = Clock::from_source(clock.clone());
        let system = watch::Sender::default();
        let access =
            AccessControl::new(Some(keys.subscribe()), system.subscribe(), &config, &source);
        let key = SigningKey::read(&dir.path().join("a.key")).unwrap();
        Self { access, key, clock, dir, system, keys }
    }

    fn token(&self, scope: &str) -> String {
        self.signed(|claims| claims.scope = scope.to_owned())
    }

    fn signed(&self, change: impl FnOnce(&mut token::Claims)) -> String {
        let mut claims = token::Claims {
            sub: "a test".to_owned(),
            iat: NOW,
            exp: NOW + 3600,
            jti: "1".to_owned(),
            scope: "admin".to_owned(),
        };
        change(&mut claims);
        token::sign(&claims, &self.key).unwrap()
    }

    /// Returns the error status for a request, or 200 if it is admitted.
    fn status(
        &self,
        token: Option<&str>,
        verb: &Method,
        path: &str,
        headers: &[(&str, &str)],
    ) -> u16 {
        let parts = parts(token, verb, path, headers);
        let (right, base) = resources::right(&parts).expect("an operation");
        let admitted = self.access.admit(right, base, &parts);
        admitted.map_or_else(|error| error.code().info().status.as_u16(), |_| 200)
    }

    fn get(&self, token: &str) -> u16 {
        self.status(Some(token), &Method::GET, "/kv/app/x", &[])
    }
}

fn parts(token: Option<&str>, verb: &Method, path: &str, headers: &[(&str, &str)]) -> Parts {
    let mut request = Request::builder().method(verb).uri(path);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    if let Some(token) = token {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    request.body(()).unwrap().into_parts().0
}

/// One request per operation, using `app/x` as the key or prefix.
fn operations() -> Vec<(Right, Method, String)> {
    let mut all = Vec::new();
    for resource in resources::RESOURCES {
        for (method, operation) in resource.operations {
            let method = method.parse().unwrap();
            let rest = if resource.has_rest { "/app/x" } else { "" };
            all.push((operation.right, method, format!("{}{rest}", resource.base)));
        }
    }
    assert!(all.len() > 20 && resources::RESOURCES[0].operations[0].0 == "GET");
    all
}

#[test]
fn each_operation_asks_for_its_scope_and_no_other_opens_it() {
    let node = Fixture::new(|_| {});
    let scopes = [
        "read:app",
        "write:app/x",
        "cas:app",
        "metrics",
        "admin",
        "read:ap",
        "read:apple",
        "write:app/x/y",
        "",
    ];
    for (right, method, path) in operations() {
        let status = |token: Option<&str>| node.status(token, &method, &path, &[]);
        let passing: Vec<_> =
            scopes.into_iter().filter(|scope| status(Some(&node.token(scope))) == 200).collect();
        let expected: &[&str] = match right {
            Right::Open | Right::Token | Right::Body => &scopes,
            Right::ReadKey | Right::ReadPrefix => &["read:app", "admin"],
            Right::WriteKey | Right::WritePrefix => &["write:app/x", "admin"],
            Right::SwapKey => &["write:app/x", "cas:app", "admin"],
            Right::Metrics => &["metrics", "admin"],
            Right::Admin => &["admin"],
        };
        assert_eq!(passing, expected, "{method} {path}");
        let without = if right == Right::Open { 200 } else { 401 };
        assert_eq!(status(None), without, "{method} {path}");
        assert_eq!(status(Some("nonsense")), without, "{method} {path}");
    }
}

#[test]
fn a_cas_token_writes_only_over_a_version_that_it_names() {
    let node = Fixture::new(|_| {});
    let token = node.token("cas:app");
    let tag = "\"67e55044-10b1-426f-9247-bb680e5fe0c8\"";
    let weak = format!("W/{tag}");
    for (headers, status) in [
        (&[("if-match", tag)][..], 200),
        (&[("if-none-match", "*")], 200),
        (&[("if-match", "*")], 403),
        (&[("if-match", &weak)], 403),
        (&[("if-none-match", tag)], 403),
        (&[], 403),
    ] {
        for method in [Method::PUT, Method::DELETE, Method::PATCH] {
            let found = node.status(Some(&token), &method, "/kv/app/x", headers);
            assert_eq!(found, status, "{method} {headers:?}");
        }
        assert_eq!(node.status(Some(&token), &Method::PUT, "/kv/apple", headers), 403);
    }
}

#[test]
fn tokens_need_a_known_key_and_valid_times() {
    let node = Fixture::new(|_| {});
    let good = node.token("admin");
    assert_eq!((node.get(&good), node.get(&good)), (200, 200));
    for (what, change) in [
        ("expired", (|claims| claims.exp = NOW) as fn(&mut token::Claims)),
        ("made in the future", |claims| claims.iat = NOW + 61),
        ("too long", |claims| claims.exp = NOW + 31 * 86400),
        ("for ever", |claims| claims.exp = u64::MAX),
    ] {
        assert_eq!(node.get(&node.signed(change)), 401, "{what}");
    }
    assert_eq!(node.get(&node.signed(|claims| claims.iat = NOW + 60)), 200);
    // Cached tokens expire too.
    node.clock.set((NOW + 3600) * 1_000_000);
    assert_eq!(node.get(&good), 401);
    node.clock.set(NOW * 1_000_000);

    let other = Fixture::new(|_| {});
    assert_eq!(node.get(&other.token("admin")), 401, "another key");
    let mut cut = good.clone();
    cut.pop();
    assert_eq!(node.get(&cut), 401, "another signature");
    let (head, rest) = good.split_once('.').unwrap();
    let header = String::from_utf8(BASE64_URL_SAFE_NO_PAD.decode(head).unwrap()).unwrap();
    for alg in ["none", "HS256", "RS256", "ES256"] {
        let header = header.replace("EdDSA", alg);
        let forged = format!("{}.{rest}", BASE64_URL_SAFE_NO_PAD.encode(header));
        assert_eq!(node.get(&forged), 401, "{alg}");
        let unsigned = forged.rsplit_once('.').unwrap().0;
        assert_eq!(node.get(&format!("{unsigned}.")), 401, "{alg}");
    }
    let two = [("authorization", &*format!("Bearer {good}"))];
    assert_eq!(node.status(Some(&good), &Method::GET, "/kv/a", &two), 401, "two tokens");
    assert!(node.dir.path().exists());
}

#[tokio::test]
async fn revocation_ends_requests_in_progress() {
    let node = Fixture::new(|_| {});
    let token = |jti: &str| node.signed(|claims| claims.jti = jti.to_owned());
    let (revoked, other) = (token("a"), token("b"));
    let parts = parts(Some(&revoked), &Method::GET, "/watch/", &[]);
    let grant = node.access.admit(Right::Admin, "/watch", &parts).unwrap();
    let mut system = SystemSet::default();
    let id = "a".to_owned().try_into().unwrap();
    system.revoke(id, node.access.clock.now(), 1).unwrap();
    node.system.send_replace(Arc::new(system));
    let ended = tokio::time::timeout(Duration::from_secs(20), grant.ended()).await;
    assert_eq!(ended, Ok(TokenError::Revoked));
    assert_eq!((node.get(&revoked), node.get(&other)), (401, 200));
    let refused = node.access.admit(Right::Admin, "/watch", &parts).unwrap_err();
    assert!(format!("{refused:?}").contains("was revoked"), "{refused:?}");
    assert_eq!(node.get(&token(&"a".repeat(129))), 401, "the id is too long to revoke");
}

#[tokio::test]
async fn removing_a_key_ends_requests_in_progress() {
    let node = Fixture::new(|_| {});
    let parts = parts(Some(&node.token("admin")), &Method::GET, "/watch/", &[]);
    let grant = node.access.admit(Right::Admin, "/watch", &parts).unwrap();
    node.keys.send_replace(Arc::default());
    let ended = tokio::time::timeout(Duration::from_secs(20), grant.ended()).await;
    assert_eq!(ended, Ok(TokenError::UnknownKey));
    assert!(node.access.admit(Right::Admin, "/watch", &parts).is_err());
}

#[test]
fn unconditional_writes_with_a_cas_token_get_a_hint() {
    let node = Fixture::new(|_| {});
    let put = |headers| parts(Some(&node.token("cas:app")), &Method::PUT, "/kv/app/x", headers);
    assert!(node.access.admit(Right::WriteKey, "/kv", &put(&[("if-none-match", "*")])).is_ok());
    let refused = node.access.admit(Right::WriteKey, "/kv", &put(&[])).unwrap_err();
    assert!(format!("{refused:?}").contains("OnlySwaps(\"write:app/x\")"), "{refused:?}");
}

#[test]
fn anonymous_access_follows_the_settings() {
    let node = Fixture::new(|config| config.auth.allow_anonymous_read = true);
    assert_eq!(node.status(None, &Method::GET, "/kv/a", &[]), 200);
    assert_eq!(node.status(None, &Method::GET, "/scan/", &[]), 200);
    assert_eq!(node.status(None, &Method::PUT, "/kv/a", &[]), 401);
    assert_eq!(node.status(None, &Method::GET, "/cluster", &[]), 401);
    let node = Fixture::new(|config| config.auth.allow_anonymous_write = true);
    assert_eq!(node.status(None, &Method::PUT, "/kv/a", &[]), 200);
    assert_eq!(node.status(None, &Method::DELETE, "/scan/a", &[]), 200);
    assert_eq!(node.status(None, &Method::GET, "/kv/a", &[]), 401);
    let open = AccessControl::new(
        None,
        watch::Sender::default().subscribe(),
        &Config::defaults().unwrap(),
        &Clock::system(),
    );
    let parts = parts(None, &Method::POST, "/cluster/leave", &[]);
    assert!(open.admit(Right::Admin, "/cluster/leave", &parts).is_ok(), "authentication is off");
}

const METHODS: [&str; 9] =
    ["GET", "HEAD", "PUT", "POST", "PATCH", "DELETE", "OPTIONS", "TRACE", "X"];

#[tokio::test]
async fn routes_without_a_right_are_not_served() {
    let app = rig::app(Arc::new(Memory::default()), |_| {});
    let (mut refused, mut known) = (0, 0);
    for resource in resources::RESOURCES {
        for rest in ["", "/", "/a", "/a/b", "//", "/%2F", "/.", "x", "/?a", "%2Fa", "/a/"] {
            for method in METHODS {
                let path = format!("{}{rest}", resource.base);
                let parts = parts(None, &method.parse().unwrap(), &path, &[]);
                if resources::right(&parts).is_some() {
                    known += 1;
                    continue;
                }
                let request = Request::from_parts(parts, axum::body::Body::empty());
                let status = rig::send(&app, request).await.status().as_u16();
                assert!(matches!(status, 404 | 405), "{method} {path}: {status}");
                refused += 1;
            }
        }
    }
    assert!(refused > 500 && known > 100, "{refused} {known}");
}

/// Builds a request from `address`. An empty token is omitted.
fn from(address: &str, token: &str) -> Parts {
    let token = Some(token).filter(|token| !token.is_empty());
    let mut parts = parts(token, &Method::GET, "/kv/app/x", &[]);
    parts.extensions.insert(ClientAddress(address.parse().unwrap()));
    parts
}

/// Sends the request `tries` times and counts the `rate_limited` responses.
fn limited(node: &Fixture, tries: usize, parts: &Parts) -> usize {
    let is_limited = |_: &usize| {
        let refused = node.access.admit(Right::ReadKey, "/kv", parts).err();
        refused.is_some_and(|error| error.code() == Code::RateLimited)
    };
    (0..tries).filter(is_limited).count()
}

#[test]
fn each_token_has_its_limit_wherever_it_comes_from_and_each_address_without_one() {
    let node = Fixture::new(|config| {
        config.limits.requests_per_second = 5;
        config.auth.allow_anonymous_read = true;
        let proxies = vec!["10.0.0.0/8".to_owned()];
        config.http.trusted_proxies = TrustedProxies::try_from(proxies).unwrap();
    });
    let one = node.token("read:app");
    let other =
        node.signed(|claims| (claims.jti, claims.scope) = ("2".into(), "read:apple".into()));
    assert_eq!(limited(&node, 4, &from("192.0.2.1", &one)), 0);
    assert_eq!(limited(&node, 4, &from("192.0.2.2", &one)), 3);
    assert_eq!(limited(&node, 2, &from("127.0.0.1", &one)), 2, "a token is limited anywhere");
    assert_eq!(limited(&node, 7, &from("192.0.2.1", &other)), 2, "denied requests count");
    assert_eq!(limited(&node, 7, &from("192.0.2.1", "")), 2);
    assert_eq!(limited(&node, 3, &from("2001:db8::1", "")), 0);
    assert_eq!(limited(&node, 3, &from("2001:db8::2", "")), 1, "one network is one client");
    for spared in ["127.0.0.1", "::1", "10.1.2.3"] {
        assert_eq!(limited(&node, 100, &from(spared, "")), 0, "{spared}");
    }
    let mut health = from("192.0.2.1", "");
    health.uri = "/health/live".parse().unwrap();
    assert!((0..100).all(|_| node.access.admit(Right::Open, "/health/live", &health).is_ok()));
}

#[test]
fn invalid_tokens_are_throttled_by_address() {
    let node = Fixture::new(|_| {});
    let (known, new) = (node.token("read:app"), node.signed(|claims| claims.jti = "2".into()));
    let wrong = Fixture::new(|_| {}).token("admin");
    assert_eq!(limited(&node, 1, &from("192.0.2.1", &known)), 0);
    assert_eq!(limited(&node, 10, &from("192.0.2.1", &wrong)), 0);
    let held_up = limited(&node, 800, &from("192.0.2.1", &wrong));
    assert!((600..800).contains(&held_up), "one in eight is checked: {held_up}");
    assert_eq!(limited(&node, 100, &from("192.0.2.1", &known)), 0, "already cached");
    assert!(limited(&node, 800, &from("192.0.2.1", &new)) < 800, "new token in a flood");
    assert_eq!(limited(&node, 10, &from("192.0.2.2", &wrong)), 0, "another address");
    assert_eq!(limited(&node, 100, &from("127.0.0.1", &wrong)), 0, "loopback");
}
