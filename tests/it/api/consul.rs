//! What a token with few rights can do through Consul's API, and what it must not cost others.
//! `tests/outside/consul` compares the responses with those of a real Consul.

use futures_util::{StreamExt as _, stream};
use serde_json::{Value, json};

use crate::support::client::{Client, text};
use crate::support::guarded::Guarded;
use crate::support::{SOON, Site, ensure, eventually};

/// A node that gives the quorum time, however busy the machine is.
fn patient_site() -> Site {
    Site::alone().set("quorum.timeout", "60s")
}

fn client_with(guarded: &Guarded, scopes: &[&str]) -> Client {
    Client::new(guarded.node.http).with_token(&guarded.token(scopes, "1h"))
}

async fn create_session(client: &Client, session: &Value) -> String {
    text(&client.put("/v1/session/create", session.to_string()).await.expect(200).json()["ID"])
}

async fn session_ids(client: &Client, path: &str) -> Vec<String> {
    let sessions = client.get(path).await.expect(200).json();
    sessions.as_array().unwrap().iter().map(|session| text(&session["ID"])).collect()
}

#[tokio::test]
async fn a_transaction_cannot_name_a_tree() {
    let node = Site::alone().node("n1", &[]).await;
    for verb in ["get-tree", "delete-tree"] {
        let txn = json!([{"KV": {"Verb": "set", "Key": "a"}}, {"KV": {"Verb": verb, "Key": "b"}}]);
        let refused = node.client.put("/v1/txn", txn.to_string()).await.expect(400);
        assert!(refused.text().contains("?recurse"), "{}", refused.text());
    }
    node.client.get("/kv/a").await.expect(404);
}

#[tokio::test]
async fn lists_and_deletes_are_cut_down_to_the_scopes_first() {
    let guarded = Guarded::at(patient_site()).await;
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
        client.delete(&format!("/v1/kv/{base}app?recurse")).await.expect(200);
        assert_lists(&admin, "a", &["app-2/a", "apple"]).await;
    }
}

#[tokio::test]
async fn each_token_owns_its_sessions_up_to_a_limit() {
    let guarded = Guarded::at(patient_site().set("limits.sessions_per_owner_max", 2)).await;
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
    let admin = client_with(&guarded, &["admin"]);
    assert_eq!(session_ids(&admin, "/v1/session/list").await.len(), 3);

    ann.put(&format!("/v1/session/destroy/{first}"), "").await.expect(200);
    create_session(&ann, &json!({})).await;
}

#[tokio::test]
async fn passing_trouble_has_the_status_that_clients_retry() {
    let node = patient_site().node("n1", &[]).await;
    let session = create_session(&node.client, &json!({})).await;
    node.client.put("/cluster/mode", r#"{"mode": "read_only"}"#).await.expect(200);
    for path in [&format!("/v1/session/renew/{session}"), "/v1/kv/a"] {
        let refused = node.client.put(path, "").await.expect(500);
        assert!(refused.text().contains("read_only"), "{}", refused.text());
    }
}

#[tokio::test]
async fn any_number_of_strong_keys_is_listed_deleted_and_freed() {
    const KEYS: usize = 1010;
    let node = patient_site().node("n1", &[]).await;
    let client = &node.client;
    let session = create_session(client, &json!({"Behavior": "delete", "LockDelay": "0s"})).await;
    let write = async |path: String| assert_eq!(client.put(&path, "x").await.text(), "true");
    let plain = (0..KEYS).map(|n| format!("/v1/kv/strong/plain/{n}"));
    let held = (0..70).map(|n| format!("/v1/kv/strong/held/{n}?acquire={session}"));
    stream::iter(plain.chain(held)).for_each_concurrent(16, write).await;

    let listed = client.get("/v1/kv/strong/plain/?recurse").await.expect(200).json();
    assert_eq!(listed.as_array().unwrap().len(), KEYS);
    client.delete("/v1/kv/strong/plain/?recurse").await.expect(200);
    client.put(&format!("/v1/session/destroy/{session}"), "").await.expect(200);
    // The native API frees nothing.
    eventually(SOON, "the keys go by themselves", async || {
        let left = client.get("/scan/strong?limit=1").await.expect(200).json();
        ensure(left["items"] == json!([]), || left.to_string())
    })
    .await;
}

#[tokio::test]
async fn only_a_prefix_under_strong_deletes_strong_keys() {
    let node = patient_site().node("n1", &[]).await;
    node.client.put("/kv/strong/lock", "x").await.expect(201);
    for prefix in ["", "str", "strong"] {
        node.client.put("/kv/stronger", "x").await.expect(201);
        node.client.delete(&format!("/v1/kv/{prefix}?recurse")).await.expect(200);
        assert_eq!(node.client.get("/v1/kv/?keys").await.json(), json!(["strong/lock"]));
    }
    node.client.delete("/v1/kv/strong/?recurse").await.expect(200);
    node.client.get("/kv/strong/lock").await.expect(404);
}

#[tokio::test]
async fn a_list_waits_on_its_newest_modify_index() {
    let node = Site::alone().node("n1", &[]).await;
    let client = &node.client;
    let older = client.put("/kv/app/a", "x").await.expect(201).timestamp();
    let newest = client.put("/kv/app/b", "x").await.expect(201).timestamp();
    let list = async |index: u64, wait: &str| {
        let began = tokio::time::Instant::now();
        client.get(&format!("/v1/kv/app?recurse&index={index}&wait={wait}")).await.expect(200);
        began.elapsed().as_millis()
    };
    assert!(list(older, "10m").await < 10_000, "there is news for this client");
    assert!(list(newest, "300ms").await >= 300);
    // A client that remembers the highest index it has seen must not spin either.
    client.delete("/kv/app/b").await.expect(200);
    assert!(list(newest, "300ms").await >= 300);
}
