//! What a token with few rights can do, and what it must not cost others.

use kvs_runtime::clock::Clock;
use kvs_server::ops::{Claims, SigningKey, sign_token};
use reqwest::Method;
use serde_json::{Value, json};

use super::{acquire, create_session, index_of, txn};
use crate::support::client::text;
use crate::support::command::{kvs, on};
use crate::support::guarded::{Guarded, make_key};
use crate::support::node::audited;
use crate::support::{Client, Testbed};

fn client_with(guarded: &Guarded, scopes: &[&str]) -> Client {
    Client::new(guarded.node.http).with_token(&guarded.token(scopes, "1h"))
}

async fn session_ids(client: &Client, path: &str) -> Vec<String> {
    let sessions = client.get(path).await.expect(200).json();
    sessions.as_array().unwrap().iter().map(|session| text(&session["ID"])).collect()
}

#[tokio::test]
async fn locks_and_denials_are_audited_without_the_token() {
    let mut guarded = Guarded::at(Testbed::alone().set("audit.enabled", true)).await;
    let token = guarded.token(&["read:strong/jobs", "write:strong/jobs"], "1h");
    let anyone = Client::new(guarded.node.http);
    let owner = anyone.clone().with_token(&token);
    let session = create_session(&owner, &json!({})).await;
    assert!(acquire(&owner, "strong/jobs/a", &session).await);
    txn(&owner, "get", "secret", 1).await.expect(403);
    anyone.put(&format!("/v1/kv/strong/b?acquire={session}&token={token}"), "").await.expect(403);

    let path = "/v1/kv/strong/jobs/a";
    anyone.send(Method::GET, path, &[("x-consul-token", &token)], "").await.expect(200);
    anyone.get(&format!("{path}?token={token}")).await.expect(200);
    anyone.get(path).await.expect(403);
    anyone.with_token("bad").get(path).await.expect(403);

    guarded.node.stop().await;
    let lines = audited(&guarded.node.place.data_dir(), "");
    let lines: Vec<_> = lines.iter().map(Value::to_string).collect();
    let owner = r#""sub":""#;
    for words in [[owner, "/v1/kv/{key}", "strong/jobs/a"], [owner, "/v1/txn", "forbidden"]] {
        let is_audited = lines.iter().any(|line| words.iter().all(|word| line.contains(word)));
        assert!(is_audited, "{words:?} in {lines:#?}");
    }
    assert!(!lines.concat().contains(&token) && !guarded.node.log().contains(&token));
}

#[tokio::test]
async fn lists_and_deletes_are_cut_down_to_the_scopes_first() {
    let guarded = Guarded::new().await;
    let admin = client_with(&guarded, &["admin"]);
    let names = ["app", "app-2/a", "app/a", "app/b/c", "apple", "other"];
    for name in names {
        admin.put(&format!("/kv/{name}"), "x").await.expect(201);
        admin.put(&format!("/kv/strong/{name}"), "x").await.expect(201);
    }
    let stranger = client_with(&guarded, &["metrics"]);
    stranger.get("/v1/kv/strong/?recurse").await.expect(404);
    let asked = admin.metric("kvs_quorum_requests_total", &[("kind", "list")]).await;
    assert_eq!(asked, 0, "the voters listed keys for a token that may read none");

    for base in ["", "strong/"] {
        let scopes = [("read", "app/b"), ("read", "app-2"), ("read", "app"), ("write", "app")];
        let scopes = scopes.map(|(right, name)| format!("{right}:{base}{name}"));
        let client = client_with(&guarded, &scopes.each_ref().map(String::as_str));
        let assert_lists = async |client: &Client, prefix: &str, expected: &[&str]| {
            let listed = client.get(&format!("/v1/kv/{base}{prefix}?keys")).await.expect(200);
            let expected: Vec<_> = expected.iter().map(|name| format!("{base}{name}")).collect();
            assert_eq!(listed.json(), json!(expected), "{base}{prefix}");
        };
        assert_lists(&client, "", &names[..4]).await;
        assert_lists(&client, "app/", &names[2..4]).await;
        assert_lists(&client, "app/b/", &names[3..4]).await;
        client.get(&format!("/v1/kv/{base}appl?keys")).await.expect(404);
        let index = async |query| index_of(&client.get(&format!("/v1/kv/{base}{query}")).await);
        let index = async || [index("app?recurse").await, index("a?keys&separator=p").await];
        let before = index().await;
        admin.put(&format!("/kv/{base}apple"), "changed").await.expect(200);
        assert_eq!(index().await, before, "a hidden change shows");
        client.delete(&format!("/v1/kv/{base}app?recurse")).await.expect(200);
        assert_lists(&admin, "a", &["app-2/a", "apple"]).await;
    }
}

#[tokio::test]
async fn each_token_owns_its_sessions_up_to_a_limit() {
    let guarded = Guarded::at(Testbed::alone().set("limits.sessions_per_owner_max", 2)).await;
    let ann = client_with(&guarded, &["write:strong/ann"]);
    let bob = client_with(&guarded, &["write:strong/bob"]);
    let first = create_session(&ann, &json!({"LockDelay": "0s"})).await;
    create_session(&ann, &json!({})).await;
    let refused = ann.put("/v1/session/create", "").await.expect(429);
    assert!(refused.text().contains("limits.sessions_per_owner_max"), "{}", refused.text());

    let own = create_session(&bob, &json!({})).await;
    for path in ["/v1/session/list", "/v1/session/node/n1"] {
        assert_eq!(session_ids(&bob, path).await, [own.as_str()]);
    }
    for verb in ["renew", "destroy"] {
        bob.put(&format!("/v1/session/{verb}/{first}"), "").await.expect(403);
    }
    client_with(&guarded, &["read:app", "write:app"]).get("/v1/session/list").await.expect(403);
    let admin = client_with(&guarded, &["admin"]);
    assert_eq!(session_ids(&admin, "/v1/session/list").await.len(), 3);

    ann.put(&format!("/v1/session/destroy/{first}"), "").await.expect(200);
    create_session(&ann, &json!({})).await;
}

#[tokio::test]
async fn an_admin_can_destroy_any_session_but_cannot_touch_its_key() {
    let guarded = Guarded::new().await;
    let session = create_session(&client_with(&guarded, &["write:strong/a"]), &json!({})).await;
    let admin = client_with(&guarded, &["admin"]);
    let key = format!("strong/.consul/sessions/{session}");
    admin.delete(&format!("/kv/{key}")).await.expect(403);
    admin.delete(&format!("/v1/kv/{key}")).await.expect(403);
    admin.get(&format!("/v1/kv/{key}")).await.expect(404);
    admin.put(&format!("/v1/session/destroy/{session}"), "").await.expect(200);
    assert!(session_ids(&admin, "/v1/session/list").await.is_empty());
}

#[tokio::test]
async fn a_token_is_named_in_its_last_week_and_its_renewal_keeps_its_locks() {
    const DAY: u64 = 86_400;
    let guarded = Guarded::new().await;
    let key = |name: &str| guarded.dir.path().join(format!("{name}.key")).display().to_string();
    let now = Clock::system().now().seconds();
    let [sub, jti, scope] = ["patroni", "old", "read: write:"].map(str::to_owned);
    let claims = Claims { sub, iat: now - 24 * DAY, exp: now + 6 * DAY, jti, scope };
    let old = sign_token(&claims, &SigningKey::read(key("ops").as_ref()).unwrap());
    let client = Client::new(guarded.node.http).with_token(&old);
    let session = create_session(&client, &json!({})).await;
    assert!(acquire(&client, "strong/leader", &session).await);

    let admin = guarded.token(&["admin"], "1h");
    let status = |token: &str| on(&guarded.node, &["--token", token, "status"]).expect(0).text();
    assert!(status(&admin).contains("patroni (old) expires"), "{}", status(&admin));
    assert!(!status(&guarded.token(&["read:"], "1h")).contains("patroni"));
    let metrics = client_with(&guarded, &["metrics"]).get("/metrics").await.text();
    assert!(
        metrics.contains(r#"kvs_token_expires_seconds{sub="patroni",jti="old"} 51"#),
        "{metrics}"
    );

    make_key(&guarded.dir, "other");
    kvs(["token", "renew", &old, "--key", &key("other")]).failed(2, &["has not signed", "--sub"]);
    let new = kvs(["token", "renew", &old, "--key", &key("ops")]).expect(0).text();
    let client = Client::new(guarded.node.http).with_token(new.trim());
    client.put(&format!("/v1/session/renew/{session}"), "").await.expect(200);
    assert!(acquire(&client, "strong/leader", &session).await);
    assert!(!status(&admin).contains("patroni"), "{}", status(&admin));
}
