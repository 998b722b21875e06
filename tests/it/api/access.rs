//! Tokens and their keys on a real node. `matrix` tests who may do what, and the server's unit
//! tests which tokens are valid.

use reqwest::Method;

use crate::support::command::kvs;
use crate::support::guarded::{Guarded, make_key, token};
use crate::support::{SOON, Testbed, ensure, eventually};

#[tokio::test]
async fn a_revoked_token_is_rejected() {
    let guarded = Guarded::new().await;
    let (admin, worker) = (guarded.token(&["admin"], "1h"), guarded.token(&["read:"], "1h"));
    let revoke = |token: &str, what: &str| {
        kvs(["--url", guarded.node.url(), "--token", token, "token", "revoke", what])
    };
    revoke(&worker, &admin).failed(1, &["forbidden", "`admin`"]);
    let (waits, watches, said) = tokio::join!(
        guarded.ask_with(&worker, Method::GET, "/kv/none?wait=1m", &[], ""),
        guarded.ask_with(&worker, Method::GET, "/watch/", &[], ""),
        async {
            eventually(SOON, "both wait", async || {
                let metrics =
                    guarded.ask_with(&admin, Method::GET, "/metrics", &[], "").await.text();
                let shows = |line: &str| metrics.lines().any(|found| found == line);
                let both = shows("kvs_http_waiting 1") && shows("kvs_watchers 1");
                ensure(both, || "not yet".to_owned())
            })
            .await;
            revoke(&admin, &worker).expect(0).text()
        }
    );
    assert!(said.starts_with("revoked "), "{said}");
    let waits = waits.refused(401, "unauthenticated").text();
    assert!(waits.contains("revoked while the request was in progress"), "{waits}");
    assert!(watches.expect(200).text().starts_with("id: "), "the stream has an end");
    let refused = guarded.ask_with(&worker, Method::GET, "/scan/", &[], "").await;
    assert!(refused.header("www-authenticate").is_some_and(|it| it.starts_with("Bearer realm=")));
    let refused = refused.refused(401, "unauthenticated").text();
    assert!(refused.contains("the token was revoked"), "{refused}");
    guarded.ask_with(&admin, Method::GET, "/scan/", &[], "").await.expect(200);
    revoke(&admin, &worker[..worker.len() / 2]).failed(2, &["pass the full token"]);
    let id = "0191b2c4-7d3e-7a10-8c55-3f2a9e6b1d04";
    for mistake in ["till-1", "@worker.token", "-", "no/such/file", &id[..8], &id.to_uppercase()] {
        revoke(&admin, mistake).failed(2, &["nothing was revoked", "--jti"]);
    }
    revoke(&admin, id).expect(0);
    assert!(revoke(&admin, "--jti=till-1").expect(0).text().starts_with("revoked token till-1"));
    let log = guarded.node.log();
    assert!(!log.contains(&admin) && !log.contains(&worker), "no log holds a token");
}

#[tokio::test]
#[ignore = "slow"]
async fn token_keys_are_reloaded_while_a_node_runs() {
    let guarded = Guarded::new().await;
    let old = guarded.token(&["read:"], "1h");
    make_key(&guarded.dir, "new");
    let new = token(&guarded.dir, "new", &["read:"], "1h");
    let takes = async |token: &str, status: u16| {
        eventually(SOON, "the node reads its keys again", async || {
            let found = guarded.ask_with(token, Method::GET, "/scan/", &[], "").await.status;
            ensure(found == status, || format!("{found}, not {status}"))
        })
        .await;
    };
    takes(&new, 200).await;
    std::fs::remove_file(guarded.dir.path().join("ops.pub.pem")).unwrap();
    takes(&old, 401).await;
    takes(&new, 200).await;
    let last = guarded.dir.path().join("new.pub.pem");
    std::fs::write(&last, "half a copy").unwrap();
    guarded.node.logs(&["new.pub.pem contains no Ed25519", "keeping any keys"]).await;
    takes(&new, 200).await;
    std::fs::remove_file(last).unwrap();
    guarded.node.logs(&["all tokens will be rejected"]).await;
    takes(&new, 401).await;
}

#[tokio::test]
async fn the_command_line_shows_its_token() {
    let guarded = Guarded::new().await;
    let url = guarded.node.url();
    let all = guarded.token(&["write:app", "read:app"], "1h");
    kvs(["--url", url, "put", "app/a", "x"]).failed(1, &["unauthenticated", "KVS_TOKEN"]);
    kvs(["--url", url, "--token", &all, "put", "app/a", "x"]).expect(0);
    let file = guarded.dir.path().join("token");
    std::fs::write(&file, format!("{all}\n")).unwrap();
    let file = file.to_str().unwrap();
    assert_eq!(kvs(["--url", url, "--token-file", file, "get", "app/a"]).expect(0).text(), "x");
    kvs(["--url", url, "--token", &all, "get", "b"]).failed(1, &["forbidden", "`read:b`"]);
    let shown = kvs(["token", "show", &all]).expect(0).text();
    assert!(shown.contains("write:app read:app") && shown.contains("expires at"), "{shown}");
    kvs(["token", "show", "x"]).failed(2, &["not a JSON Web Token"]);
    let key = guarded.dir.path().join("ops.key").display().to_string();
    let bad = ["token", "new", "--key", &key, "--expires", "1h", "--scope", "all"];
    let said = kvs(bad).expect(2);
    assert!(said.err.contains("`all` is not a scope"), "{}", said.err);
    kvs(["token", "key", "--file", &key]).failed(2, &["--force"]);
}

#[tokio::test]
async fn disk_sizes_are_coarse_and_need_the_admin_or_metrics_scope() {
    let mut guarded =
        Guarded::at(Testbed::alone().set("storage.free_bytes_min", 1_i64 << 49)).await;
    guarded.node.place.bear("the disk is almost full");
    for (scope, is_shown) in [("admin", true), ("metrics", true), ("write:", false)] {
        let token = guarded.token(&[scope], "1h");
        let cluster = guarded.ask_with(&token, Method::GET, "/cluster", &[], "").await.expect(200);
        for field in ["free_bytes", "used_bytes"] {
            let beyond_mib =
                cluster.json()["node"]["storage"][field].as_u64().map(|n| n % (1 << 20));
            assert_eq!(beyond_mib, is_shown.then_some(0), "{scope} {field}");
        }
    }
    for path in ["/health/ready", "/health/readable"] {
        let text = guarded.node.client.get(path).await.text();
        let numbers = text.split(|c: char| !c.is_ascii_digit()).filter(|digits| digits.len() > 6);
        assert_eq!(numbers.collect::<Vec<_>>(), [(1_i64 << 49).to_string()], "{text}");
    }
}
