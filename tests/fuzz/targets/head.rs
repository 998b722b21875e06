//! Fuzzes the request headers of a loopback node that requires tokens.
//!
//! Accepted requests are rechecked with simpler rules. Foreign origins, foreign host names, forged
//! tokens and out-of-scope keys must all be rejected.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, OnceLock};

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Request, StatusCode};
use kvs_core::model::Key;
use kvs_runtime::config::Config;
use kvs_server::ops::{Claims, Handles, Ops, PublicKeys, SigningKey, sign_token};
use tokio::sync::watch;
use tower::ServiceExt as _;

use super::http::escaped;
use super::script::{Pen, Script};
use super::session::{Side, Still};

/// The keys of RFC 8410, section 10.
const PRIVATE: &str = "-----BEGIN PRIVATE KEY-----
MC4CAQAwBQYDK2VwBCIEINTuctv5E1hK1bbY8fdp+K06/nwoy/HU++CXqI9EdVhC
-----END PRIVATE KEY-----
";
const PUBLIC: &str = "-----BEGIN PUBLIC KEY-----
MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=
-----END PUBLIC KEY-----
";
const NOW: u64 = 1_800_000_000;
const FIELDS: [&str; 6] =
    ["host", "origin", "sec-fetch-site", "sec-fetch-mode", "authorization", "x-forwarded-for"];
const FIELDS_MAX: usize = 12;
const ORIGIN: &str = "https://app.example";

struct Setup {
    config: Arc<Config>,
    keys: Arc<PublicKeys>,
    /// The only valid token, which has the scope `read:app`.
    token: String,
}

fn setup() -> &'static Setup {
    static SETUP: OnceLock<Setup> = OnceLock::new();
    SETUP.get_or_init(|| {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("key.pem");
        std::fs::write(&file, PRIVATE).expect("writable");
        let key = SigningKey::read(&file).expect("a private key");
        std::fs::write(&file, PUBLIC).expect("writable");
        let keys = PublicKeys::read(dir.path()).expect("a public key");
        let (sub, jti, scope) = ("s".to_owned(), "j".to_owned(), "read:app".to_owned());
        let claims = Claims { sub, iat: NOW, exp: NOW + 3600, jti, scope };
        let mut config = Config::defaults().expect("they are sane");
        config.http.hosts = vec!["kvs.example".to_owned()];
        config.http.origins = vec![ORIGIN.to_owned()];
        Setup { config: Arc::new(config), keys: Arc::new(keys), token: sign_token(&claims, &key) }
    })
}

/// Sends the request to an empty node, and returns whether it reached the store.
fn is_admitted(head: &Parts) -> bool {
    let mut status = StatusCode::OK;
    super::block_on(async {
        let Setup { config, keys, .. } = setup();
        let store = Side::new(1).store;
        let me = super::frame::member();
        let node = super::standalone(store, config.clone(), Still::clock(3), me);
        let node = Handles { keys: Some(watch::channel(keys.clone()).1), ..node };
        let router = kvs_server::http::router(Ops::new(node));
        let response = router.oneshot(Request::from_parts(head.clone(), Body::from("x"))).await;
        status = response.expect("infallible").status();
    });
    assert!(!status.is_server_error(), "{status}");
    status.is_success() || status == StatusCode::NOT_FOUND
}

/// Reads a key and header fields, and sends them.
pub fn run(data: &[u8]) {
    let mut script = Script::new(data);
    let (reads, key) = (script.byte().is_multiple_of(2), script.text());
    let method = if reads { Method::GET } else { Method::PUT };
    let mut request = Request::builder().method(method).uri(format!("/kv/{}", escaped(&key)));
    for _ in 0..FIELDS_MAX {
        let name = script.pick(&FIELDS);
        if let Ok(value) = HeaderValue::from_bytes(script.bytes())
            && !script.is_over()
        {
            request = request.header(name, value);
        }
    }
    let Ok(request) = request.body(()) else { return };
    let (head, ()) = request.into_parts();
    if !is_admitted(&head) {
        return;
    }
    let fields = Fields(&head);
    let host = name_of(fields.one("host").expect("HTTP/1.1 has one host"));
    assert!(is_home(&host), "{host} is no name of this machine");
    assert!(fields.is_no_stranger(&host, reads), "{:?}", head.headers);
    if let Ok(key) = Key::parse(&key) {
        let shown = fields.one("authorization").expect("a token");
        let (kind, shown) = shown.split_once(' ').expect("a kind and a token");
        assert!(kind.eq_ignore_ascii_case("bearer") && shown.trim() == setup().token, "{shown}");
        assert!(reads, "the token writes nothing");
        assert!(key.as_str() == "app" || key.as_str().starts_with("app/"), "{}", key.as_str());
    }
}

struct Fields<'a>(&'a Parts);

impl Fields<'_> {
    fn all(&self, name: &str) -> Vec<&str> {
        let values = self.0.headers.get_all(name).iter();
        values.map(|value| value.to_str().unwrap_or("no text")).collect()
    }

    /// Returns a header's value. Panics if the header is repeated.
    fn one(&self, name: &str) -> Option<&str> {
        let all = self.all(name);
        assert!(all.len() < 2, "{name} twice");
        all.first().copied()
    }

    /// Returns whether the request is same-origin or from an allowed origin.
    fn is_no_stranger(&self, host: &str, reads: bool) -> bool {
        let is_friend = |origin: &str| {
            let parts = origin.split_once("://");
            parts.is_some_and(|(scheme, place)| {
                scheme.eq_ignore_ascii_case("https") && name_of(place) == "app.example"
            })
        };
        let (sites, origins) = (self.all("sec-fetch-site"), self.all("origin"));
        if let [origin] = origins[..]
            && is_friend(origin)
        {
            return true;
        }
        if sites.is_empty() {
            let at_home = |origin: &str| {
                origin.split_once("://").is_some_and(|(_, place)| name_of(place) == host)
            };
            return origins.is_empty() || (origins.len() == 1 && at_home(origins[0]));
        }
        let modes = self.all("sec-fetch-mode");
        let navigates = !modes.is_empty() && modes.iter().all(|mode| *mode == "navigate");
        sites.iter().all(|site| ["same-origin", "none"].contains(site)) || (reads && navigates)
    }
}

/// Extracts and normalises the host from `host:port`.
fn name_of(place: &str) -> String {
    let inner = place.strip_prefix('[').and_then(|rest| rest.split_once(']'));
    if let Some(address) = inner.and_then(|(inner, _)| inner.parse::<Ipv6Addr>().ok()) {
        return address.to_canonical().to_string();
    }
    let name = place.split(':').next().unwrap_or_default();
    name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase()
}

fn is_home(host: &str) -> bool {
    let loopback = [IpAddr::V6(Ipv6Addr::LOCALHOST), IpAddr::V4(Ipv4Addr::LOCALHOST)];
    let address = host.parse::<IpAddr>().ok();
    let is_loopback = |address: IpAddr| loopback.contains(&address) || host.starts_with("127.");
    host == "localhost"
        || host.ends_with(".localhost")
        || host == "kvs.example"
        || address.is_some_and(is_loopback)
}

pub fn seeds() -> Vec<Vec<u8>> {
    let bearer = format!("Bearer {}", setup().token);
    let head = |key: &str, fields: &[(&str, &str)]| {
        let pen = Pen::default().byte(0).bytes(key.as_bytes());
        let pen = fields.iter().fold(pen, |pen, (name, value)| {
            let at = FIELDS.iter().position(|field| field == name).expect("a known field");
            pen.byte(u8::try_from(at).expect("few fields")).bytes(value.as_bytes())
        });
        pen.byte(5).bytes(b"").done()
    };
    let passes = Request::get("/kv/app/x").header("host", "localhost");
    let passes = passes.header("authorization", &bearer).body(()).expect("a sane request");
    assert!(is_admitted(&passes.into_parts().0), "the valid token is rejected");
    let (host, token) = (("host", "localhost:8080"), ("authorization", bearer.as_str()));
    vec![
        head("app/x", &[host, token]),
        head("app", &[("host", "[::1]:1"), token]),
        head("apple", &[host, token]),
        head("app/x", &[host, token, ("origin", ORIGIN), ("sec-fetch-site", "cross-site")]),
        head("app/x", &[host, token, ("origin", "http://localhost:8080")]),
        head("app/x", &[host, token, ("sec-fetch-mode", "navigate"), ("sec-fetch-site", "none")]),
        head("app/x", &[("host", "rebound.evil.example"), token]),
        head("app/x", &[("host", "KVS.example."), token, ("x-forwarded-for", "127.0.0.1")]),
        head("app/x", &[host, ("authorization", "Bearer eyJhbGciOiJub25lIn0.e30.")]),
    ]
}
