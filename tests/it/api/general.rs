//! API-wide behaviour: strict JSON, routing, headers and unsupported features.

use reqwest::Method;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::support::{SOON, Testbed, client::text, ensure, eventually, raw};

#[tokio::test]
async fn json_bodies_are_parsed_strictly() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    let nested = |n: usize| format!("{}{}", "[".repeat(n), "]".repeat(n));
    let deep = format!(r#"{{"expected":{{"absent":true}},"data":{}}}"#, nested(128));
    for (body, code) in [
        ("", "bad_json"),
        ("{", "bad_json"),
        ("{} {}", "bad_json"),
        ("\u{feff}\u{feff}{}", "bad_json"),
        ("[]", "bad_request"),
        ("null", "bad_request"),
        ("{}", "bad_request"),
        // Duplicate members, at every level.
        (r#"{"expected":{"absent":true},"data":1,"data":1}"#, "bad_json"),
        (r#"{"expected":{"absent":true,"absent":true},"data":1}"#, "bad_json"),
        (r#"{"expected":{"absent":true},"data":{"a":[{"b":1,"b":2}]}}"#, "bad_json"),
        (r#"{"expected":{"absent":true},"data":1,"d\u0061ta":1}"#, "bad_json"),
        // Unknown members, at every level with a schema.
        (r#"{"expected":{"absent":true},"data":1,"Data":1}"#, "unknown_field"),
        (r#"{"expected":{"absent":true,"size":1},"data":1}"#, "unknown_field"),
        (r#"{"expected":{"absent":true},"data":1,"if":5}"#, "unknown_field"),
        // Durations.
        (r#"{"expected":{"absent":true},"data":1,"ttl":0}"#, "bad_duration"),
        (r#"{"expected":{"absent":true},"data":1,"ttl":1.5}"#, "bad_duration"),
        (r#"{"expected":{"absent":true},"data":1,"ttl":"5 s"}"#, "bad_duration"),
        (r#"{"expected":{"absent":true},"data":1,"ttl":"Keep"}"#, "bad_duration"),
        (r#"{"expected":{"absent":true},"data":1,"ttl":null}"#, "bad_duration"),
        (r#"{"expected":{"absent":true},"data":1,"ttl":"36501d"}"#, "bad_duration"),
        // Wrong types and combinations.
        (r#"{"data":1}"#, "bad_request"),
        (r#"{"expected":{},"data":1}"#, "bad_request"),
        (r#"{"expected":{"absent":true}}"#, "bad_request"),
        (r#"{"expected":[],"data":1}"#, "bad_request"),
        (r#"{"expected":null,"data":1}"#, "bad_request"),
        (r#"{"expected":{"absent":false},"data":1}"#, "bad_request"),
        (r#"{"expected":{"exists":1},"data":1}"#, "bad_request"),
        (r#"{"expected":{"absent":true,"exists":true},"data":1}"#, "bad_request"),
        (r#"{"expected":{"uuid":5},"data":1}"#, "bad_request"),
        (r#"{"expected":{"uuid":"x"},"data":1}"#, "bad_request"),
        (r#"{"expected":{"timestamp":"1"},"data":1}"#, "bad_request"),
        (r#"{"expected":{"timestamp":1.5},"data":1}"#, "bad_request"),
        (r#"{"expected":{"timestamp":9007199254740992},"data":1}"#, "bad_request"),
        (r#"{"expected":{"data":1,"data_base64":"MQ=="},"data":1}"#, "bad_request"),
        (r#"{"expected":{"absent":true},"data":1,"delete":true}"#, "bad_request"),
        (r#"{"expected":{"absent":true},"data":1,"data_base64":""}"#, "bad_request"),
        (r#"{"expected":{"absent":true},"delete":false}"#, "bad_request"),
        (r#"{"expected":{"exists":true},"delete":true,"ttl":"5s"}"#, "bad_request"),
        (r#"{"expected":{"exists":true},"delete":true,"content_type":"a/b"}"#, "bad_request"),
        (r#"{"expected":{"absent":true},"data":1,"uuid":"x"}"#, "bad_request"),
        (r#"{"expected":{"absent":true},"data":1,"uuid":null}"#, "bad_request"),
        (r#"{"expected":{"absent":true},"data":1,"content_type":"a/b"}"#, "bad_request"),
        (r#"{"expected":{"absent":true},"data_base64":"aGk"}"#, "bad_request"),
        (r#"{"expected":{"absent":true},"data_base64":"aG-_"}"#, "bad_request"),
        (r#"{"expected":{"absent":true},"data_base64":7}"#, "bad_request"),
        (r#"{"expected":{"absent":true},"data_base64":"","content_type":"x"}"#, "bad_request"),
        (deep.as_str(), "bad_json"),
    ] {
        let answer = client.post("/cas/k", body.to_owned()).await;
        assert_eq!(answer.code(), code, "{body}: {}", answer.text());
        answer.refused(400, code);
    }
    let bytes = b"{\"expected\":{\"absent\":true},\"data\":\"\xff\"}".to_vec();
    client.post("/cas/k", bytes).await.refused(400, "bad_json");
    client.get("/kv/k").await.refused(404, "key_not_found");
    // The body is parsed as JSON under any Content-Type.
    let good = format!(r#" {{"expected" : {{"absent":true}} ,"data":{}}} "#, nested(100));
    let headers = [("content-type", "text/plain")];
    client.send(Method::POST, "/cas/k", &headers, good).await.expect(200);
    assert_eq!(client.get("/kv/k").await.text(), nested(100));
}

#[tokio::test]
async fn a_path_that_only_resembles_a_route_is_not_found() {
    let node = Testbed::alone().node("n1", &[]).await;
    for path in [
        "/",
        "/nope",
        "/txn/a",
        "/historyx/a",
        "/kvx/a",
        "/KV/a",
        "/health",
        "/metrics/x",
        "/cluster/x",
        "/kv%2Fa",
    ] {
        for method in ["GET", "PUT", "DELETE"] {
            let answer = raw::ask(node.http, method, path).await;
            answer.refused(404, "no_such_route");
        }
    }
    // A valid key that looks like a route.
    raw::ask(node.http, "GET", "/kv/kv%2Fa").await.refused(404, "key_not_found");
}

#[tokio::test]
async fn every_route_rejects_unknown_parameters() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    for (method, path) in [
        (Method::GET, "/kv/a?x=1"),
        (Method::PUT, "/kv/a?x=1"),
        (Method::DELETE, "/kv/a?x=1"),
        (Method::PUT, "/kv/a?TTL=1"),
        (Method::DELETE, "/kv/a?ttl=1"),
        (Method::GET, "/kv/a?ttl=1"),
        (Method::POST, "/cas/a?ttl=1"),
        (Method::POST, "/txn?x=1"),
        (Method::GET, "/history/a?x=1"),
        (Method::GET, "/history/a?after=1"),
        (Method::POST, "/cas/a?x=1"),
        (Method::GET, "/scan?x=1"),
        (Method::GET, "/scan/a?all=true"),
        (Method::GET, "/cluster?x"),
        (Method::POST, "/cluster/sync?x=1"),
    ] {
        let problem = client.send(method, path, &[], "").await.refused(400, "unknown_field").json();
        let name = path.split(['?', '=']).nth(1).expect("a parameter");
        assert!(text(&problem["detail"]).contains(&format!("`{name}`")), "{problem}");
    }
    for bad in ["/scan?limit=1&limit=2", "/scan?limit=%", "/kv/a?format=%ff", "/history/a?limit=0"]
    {
        client.get(bad).await.refused(400, "bad_request");
    }
}

/// Load balancers and scrapers add parameters of their own.
#[tokio::test]
async fn health_and_metrics_ignore_parameters() {
    let node = Testbed::alone().node("n1", &[]).await;
    for path in ["/health/live?x=1&x=2", "/health/ready?x=%", "/metrics?x=1", "/metrics?"] {
        node.client.get(path).await.expect(200);
    }
}

/// Treating these as plain writes would silently ignore part of the request.
#[tokio::test]
async fn features_of_other_versions_are_rejected_and_change_nothing() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    let swap = json!({ "expected": { "absent": true }, "data": 1 }).to_string();
    let txn = json!({ "success": [{ "put": { "key": "a", "data": 1 } }] }).to_string();
    let writes = [
        (Method::PUT, "/kv/a", "x"),
        (Method::DELETE, "/kv/a", ""),
        (Method::POST, "/cas/a", &swap),
        (Method::POST, "/txn", &txn),
    ];
    for (header, value, names) in [
        ("if-unmodified-since", "Sun, 06 Nov 1994 08:49:37 GMT", "If-Unmodified-Since"),
        // Storing a partial body as the whole value would lose data.
        ("content-range", "bytes 0-0/5", "Content-Range"),
    ] {
        for (method, path, body) in &writes {
            let headers = [(header, value)];
            let answer = client.send(method.clone(), path, &headers, body.to_string()).await;
            let problem = answer.refused(400, "bad_request").json();
            assert!(text(&problem["detail"]).contains(names), "{problem}");
        }
    }
    // Conditions that this route would ignore.
    for header in ["if-match", "if-none-match"] {
        for (method, path, body) in &writes[2..] {
            let headers = [(header, "*")];
            let answer = client.send(method.clone(), path, &headers, body.to_string()).await;
            answer.refused(400, "bad_request");
        }
    }
    client.get("/kv/a").await.refused(404, "key_not_found");
    client.put("/kv/a/b", "x").await.expect(201);
    for path in ["/tree", "/access", "/admin"] {
        client.get(path).await.refused(404, "no_such_route");
        client.post(path, "{}").await.refused(404, "no_such_route");
    }
    assert_eq!(client.get("/kv/a/b").await.expect(200).text(), "x");
}

#[tokio::test]
async fn every_response_names_the_node_and_the_request() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    client.put("/kv/a", "x").await.expect(201);
    let answers = [
        (200, client.get("/kv/a").await),
        (404, client.get("/kv/b").await),
        (404, client.get("/nope").await),
        (405, client.post("/kv/a", "").await),
        (400, client.post("/cas/a", "{").await),
        (413, client.put("/kv/a", vec![0; (16 << 20) + 1]).await),
        (400, client.post("/txn", "{").await),
        (200, client.post("/txn", "{}").await),
        (200, client.get("/history/a").await),
        (404, client.get("/history/b").await),
        (206, client.send(Method::GET, "/kv/a", &[("range", "bytes=0-0")], "").await),
        (416, client.send(Method::GET, "/kv/a", &[("range", "bytes=9-")], "").await),
        (200, client.get("/scan").await),
        (200, client.get("/cluster").await),
        (200, client.get("/metrics").await),
        (200, client.get("/health/live").await),
        (200, client.get("/health/ready").await),
        (200, client.get("/health/readable").await),
        (400, raw::exchange(node.http, b"GET / HTTP/1.1\r\nConnection: close\r\n\r\n").await),
    ];
    let mut ids = Vec::new();
    for (status, answer) in answers {
        assert_eq!(answer.status, status, "{}", answer.text());
        assert_eq!(answer.header("kvs-node"), Some(node.id.as_str()), "{status}");
        assert_eq!(answer.header("cache-control"), Some("no-cache, no-transform"));
        ids.push(answer.header("x-request-id").expect("an id").to_owned());
        if status >= 400 {
            let code = answer.code();
            assert!(!code.is_empty());
            answer.refused(status, &code);
        }
    }
    assert!(ids.iter().all(|id| Uuid::parse_str(id).is_ok()));
    let all = ids.len();
    ids.sort();
    ids.dedup();
    assert_eq!(ids.len(), all, "each request has an id of its own");
    // The node echoes a valid request id and replaces an invalid one.
    let given = client.send(Method::GET, "/kv/a", &[("x-request-id", "mine-1")], "").await;
    assert_eq!(given.header("x-request-id"), Some("mine-1"));
    let given = client.send(Method::GET, "/kv/a", &[("x-request-id", "a b")], "").await;
    assert!(Uuid::parse_str(given.header("x-request-id").expect("an id")).is_ok());
}

#[tokio::test]
async fn health_and_metrics_are_served() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    assert_eq!(client.get("/health/live").await.expect(200).json(), json!({ "status": "live" }));
    assert_eq!(client.get("/health/ready").await.expect(200).json(), json!({ "status": "ready" }));
    // This waits until the node has founded its quorum.
    client.get("/kv/strong/a").await.expect(404);
    assert_eq!(client.get("/health/strong").await.expect(200).json(), json!({ "status": "ready" }));
    let readable = client.get("/health/readable").await.expect(200).json();
    let replication =
        json!({ "site": false, "connected": true, "caught_up": true, "strong": true });
    assert_eq!(readable, json!({ "status": "readable", "replication": replication }));
    let puts = [("method", "PUT"), ("route", "/kv/{key}"), ("status", "201")];
    assert_eq!(client.metric("kvs_http_requests_total", &puts).await, 0);
    client.put("/kv/a", "x").await.expect(201);
    assert_eq!(client.metric("kvs_http_requests_total", &puts).await, 1);
    // The record counts are updated after the responses are sent.
    let counted = async |state, expected| {
        eventually(SOON, "the records are counted", async || {
            let found = client.metric("kvs_store_records", &[("state", state)]).await;
            ensure(found == expected, || format!("{found}, not {expected}"))
        })
        .await;
    };
    counted("live", 1).await;
    client.delete("/kv/a").await.expect(200);
    counted("live", 0).await;
    counted("dead", 1).await;
    let answer = client.get("/metrics").await;
    assert!(answer.header("content-type").is_some_and(|t| t.starts_with("text/plain")));
    let open = [("accept", "application/openmetrics-text")];
    let answer = node.client.send(reqwest::Method::GET, "/metrics", &open, "").await;
    assert!(answer.text().ends_with("# EOF\n"));
    let cluster = client.cluster().await;
    assert_eq!((&cluster["keys"], &cluster["tombstones"]), (&json!(0), &json!(1)));
}

#[tokio::test]
async fn a_single_node_is_a_cluster_of_one() {
    let node = Testbed::alone().node("n1", &[]).await;
    let cluster = node.client.cluster().await;
    assert_eq!(cluster["cluster_id"], Value::Null);
    assert_eq!((&cluster["converged"], &cluster["node"]["syncing"]), (&json!(true), &json!(false)));
    let members = cluster["members"].as_array().expect("members");
    assert_eq!(members.len(), 1);
    assert_eq!((&members[0]["id"], &members[0]["state"]), (&json!(node.id), &json!("alive")));
    let fields = |object: &Value| {
        let mut names: Vec<_> = object.as_object().expect("an object").keys().cloned().collect();
        names.sort();
        names.join(" ")
    };
    let of_cluster = "cluster_id converged fingerprint keys members node tombstones unreplicated";
    let of_member = "clock_skew_ms fingerprint fingerprint_at gossip http id joined_at \
                     last_sync_at lost_writes name peer since software state unseen";
    assert_eq!([fields(&cluster), fields(&members[0])], [of_cluster, of_member]);
    assert_eq!(members[0]["http"], json!(node.http.to_string()));
    assert_eq!(node.client.sync().await, json!({ "peers": [] }));
}

#[tokio::test]
async fn an_empty_parameter_counts_as_absent() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    client.put("/kv/k?ttl=&wait=", "x").await.expect(201);
    for (path, query) in [
        ("/scan", "after=&limit=&values=&end="),
        ("/ls", "after=&wait="),
        ("/superseded", "since="),
        ("/history/k", "uuid="),
        ("/kv/k", "format=&exact="),
    ] {
        let answer = client.get(&format!("{path}?{query}")).await.expect(200);
        assert_eq!(answer.text(), client.get(path).await.text(), "{path}");
    }
    client.get("/scan?aftr=").await.refused(400, "unknown_field");
    client.delete("/scan?all=").await.refused(400, "bad_request");
    client.post("/touch/k?ttl=", "").await.refused(400, "bad_request");
}

#[tokio::test]
async fn every_write_of_one_key_returns_its_etag() {
    let node = Testbed::alone().node("n1", &[]).await;
    let merge = [("content-type", "application/merge-patch+json")];
    for (method, path, body) in [
        (Method::PUT, "/kv/k", "{}"),
        (Method::PATCH, "/kv/k", "{}"),
        (Method::POST, "/touch/k?ttl=1h", ""),
        (Method::POST, "/cas/k", r#"{"expected":{"exists":true},"delete":true}"#),
        (Method::POST, "/cas/k", r#"{"expected":{"absent":true},"data":1}"#),
        (Method::DELETE, "/kv/k", ""),
    ] {
        let answer = node.client.send(method, path, &merge, body).await;
        assert_eq!(answer.header("etag"), Some(&*format!("\"{}\"", answer.uuid())), "{path}");
    }
}

/// `tests/long.sh clients` runs real generators. This test guards what they rely on.
#[tokio::test]
async fn the_description_suits_client_generators() {
    let node = Testbed::alone().node("n1", &[]).await;
    let document = node.client.get("/openapi.json").await.json();
    let key = &document["paths"]["/kv/{key}"];
    for body in [&key["put"]["requestBody"], &key["get"]["responses"]["200"]] {
        assert_eq!(body["content"]["application/octet-stream"]["schema"]["format"], "binary");
        assert_eq!(body["content"].get("application/json"), None);
    }
    assert_eq!(key["put"]["tags"][0], "keys");
    assert!(!document.to_string().contains(r#""const":"true""#), "booleans are not strings");
    for (name, schema) in document["components"]["schemas"].as_object().unwrap() {
        let mut variants = schema["oneOf"].as_array().into_iter().flatten();
        assert!(variants.all(|variant| variant["$ref"].is_string()), "{name}");
    }
}
