//! Scans: order, prefixes, pages and cursors, content, and NDJSON lines.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures_util::{StreamExt, stream};
use reqwest::Method;
use serde_json::{Value, json};

use crate::support::client::noise;
use crate::support::{Answer, Client, SOON, Testbed, ensure, eventually};

fn keys(page: &Value) -> Vec<String> {
    let items = page["items"].as_array().expect("items");
    items.iter().map(|item| item["key"].as_str().expect("a key").to_owned()).collect()
}

async fn pages(client: &Client, path: &str, limit: usize) -> Vec<Vec<String>> {
    let (mut found, mut after) = (Vec::new(), String::new());
    loop {
        let page = client.get(&format!("{path}?limit={limit}{after}")).await.expect(200).json();
        found.push(keys(&page));
        let Some(next) = page.get("next") else { return found };
        after = format!("&after={}", next.as_str().expect("a cursor"));
    }
}

async fn lines(client: &Client, path: &str) -> Vec<Value> {
    let accept = [("accept", "application/x-ndjson")];
    let answer = client.send(Method::GET, path, &accept, "").await.expect(200);
    assert_eq!(answer.header("content-type"), Some("application/x-ndjson"));
    assert_eq!(answer.header("vary"), Some("accept"));
    let text = answer.text();
    assert!(text.is_empty() || text.ends_with('\n'));
    text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

#[tokio::test]
async fn pages_cover_a_prefix_once_and_in_order() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    let mut below: Vec<String> = (0..25).map(|n| format!("app/{n}")).collect();
    below.extend(["app/ü".to_owned(), "app/a b".to_owned(), "app/app/x".to_owned()]);
    for key in below.iter().map(String::as_str).chain(["app", "apple/x", "ap", "b", "app!"]) {
        client.put(&format!("/kv/{}", crate::support::client::escaped(key)), "x").await.expect(201);
    }
    client.put("/kv/app/gone", "x").await.expect(201);
    client.delete("/kv/app/gone").await.expect(200);
    below.sort();
    for prefix in ["/scan/app", "/scan/app/"] {
        let page = client.get(prefix).await.expect(200).json();
        assert_eq!((keys(&page), &page["prefix"]), (below.clone(), &json!("app")), "{prefix}");
        assert!(page.get("next").is_none());
        let item = &page["items"][0];
        assert!(item.get("data").is_none() && item.get("text").is_none());
        assert_eq!((&item["size"], &item["origin"]), (&json!(1), &json!(node.id)));
    }
    for limit in [1, 7, 27, 28, 29, 1000] {
        let found = pages(client, "/scan/app", limit).await;
        assert!(found.iter().rev().skip(1).all(|page| page.len() == limit));
        assert_eq!(found.concat(), below, "limit {limit}");
    }
    assert_eq!(pages(client, "/scan", 4).await.concat().len(), below.len() + 5);
    assert_eq!(client.get("/scan/none").await.expect(200).json()["items"], json!([]));
    assert_eq!(client.head("/scan").await.expect(200).body.len(), 0);
}

#[tokio::test]
async fn a_page_has_1000_items_by_default_and_at_most() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    let puts = (0..1001).map(|n| {
        let client = client.clone();
        async move { client.put(&format!("/kv/{n:04}"), "x").await.expect(201) }
    });
    stream::iter(puts).buffer_unordered(64).collect::<Vec<_>>().await;
    assert_eq!(keys(&client.get("/scan").await.json()).len(), 1000);
    assert_eq!(client.get("/ls").await.json()["children"].as_array().unwrap().len(), 1000);
    let page = client.get("/scan?limit=1000").await.json();
    assert_eq!((keys(&page).len(), page.get("next").is_some()), (1000, true));
    for bad in ["0", "1001", "-1", "x", "1.0", "99999999999999999999"] {
        client.get(&format!("/scan?limit={bad}")).await.refused(400, "bad_request");
    }
    let lines = lines(client, "/scan").await;
    assert_eq!(lines.len(), 1001, "lines have no limit");
    assert!(lines.windows(2).all(|pair| pair[0]["key"].as_str() < pair[1]["key"].as_str()));
}

#[tokio::test]
async fn a_cursor_works_only_with_the_prefix_that_it_came_from() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    for key in ["a/1", "a/2", "b/1", "b/2"] {
        client.put(&format!("/kv/{key}"), "x").await.expect(201);
    }
    let next = client.get("/scan/a?limit=1").await.json()["next"].as_str().unwrap().to_owned();
    assert_eq!(keys(&client.get(&format!("/scan/a?after={next}")).await.json()), ["a/2"]);
    client.get(&format!("/scan/b?after={next}")).await.refused(400, "bad_cursor");
    for bad in ["x", "!!!!", "a/1", "YS8v"] {
        client.get(&format!("/scan/a?after={bad}")).await.refused(400, "bad_cursor");
    }
    // A cursor stays valid after its key is deleted.
    client.delete("/kv/a/1").await.expect(200);
    client.put("/kv/a/11", "x").await.expect(201);
    assert_eq!(keys(&client.get(&format!("/scan/a?after={next}")).await.json()), ["a/11", "a/2"]);
}

#[tokio::test]
async fn values_are_included_on_request_and_limit_the_page() {
    let testbed = Testbed::alone().set("limits.body_bytes_max", 2 << 20);
    let node = testbed.node("n1", &[]).await;
    let client = &node.client;
    for n in 0..10 {
        client.put(&format!("/kv/{n}"), noise(500_000, n)).await.expect(201);
    }
    let (mut path, mut found) = ("/scan?values=true".to_owned(), 0);
    loop {
        let page = client.get(&path).await.expect(200).json();
        let items = page["items"].as_array().expect("items");
        assert!((1..=4).contains(&items.len()), "{} items of 500 kB", items.len());
        for item in items {
            let encoded = item["data_base64"].as_str().expect("content");
            let bytes = BASE64_STANDARD.decode(encoded).expect("base64");
            assert_eq!(bytes, noise(500_000, found));
            found += 1;
        }
        let Some(next) = page.get("next") else { break };
        path = format!("/scan?values=true&after={}", next.as_str().expect("a cursor"));
    }
    assert_eq!(found, 10);
    client.get("/scan?values=no").await.refused(400, "bad_request");
    client.get("/scan?values").await.refused(400, "bad_request");
    let lines = lines(client, "/scan?values=true").await;
    assert_eq!(lines.len(), 10);
    assert!(lines.iter().all(|line| line["data_base64"].is_string()));
}

#[tokio::test]
async fn ndjson_ends_with_the_item_count_on_request() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    assert_eq!(lines(client, "/scan?end=true").await, [json!({ "end": true, "items": 0 })]);
    for n in 0..5 {
        client.put(&format!("/kv/{n}"), "x").await.expect(201);
    }
    for (path, items) in [("/scan?end=true", 5), ("/scan?end=true&values=true&limit=3", 3)] {
        let lines = lines(client, path).await;
        assert_eq!(lines.len(), items + 1, "{path}");
        assert_eq!(lines[items], json!({ "end": true, "items": items }));
    }
    assert_eq!(lines(client, "/scan").await.len(), 5);
    client.get("/scan?end=true").await.refused(400, "bad_request");
    client.get("/scan?end=no").await.refused(400, "bad_request");
    let plain = client.get("/scan?end=false&values=false&exact=false").await.expect(200);
    assert_eq!(plain.text(), client.get("/scan").await.text());
    client.delete("/scan?all=false").await.refused(400, "bad_request");
}

#[tokio::test]
async fn lines_hold_one_envelope_each_and_exact_ones_lose_no_byte() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    let values = ["[1, 2]", "[1,\n2]", "\r[1]", "{\"a\":\"\\n\"}", "1\n", "null"];
    for (n, value) in values.iter().enumerate() {
        client.put_json(&format!("/kv/{n}"), *value).await.expect(201);
    }
    let readable = lines(client, "/scan?values=true").await;
    let exact = lines(client, "/scan?values=true&exact=true").await;
    assert_eq!((readable.len(), exact.len()), (values.len(), values.len()));
    for ((line, exact), value) in readable.iter().zip(&exact).zip(values) {
        let encoded = BASE64_STANDARD.encode(value);
        let survives = value.trim() == value && !value.contains(['\n', '\r']);
        let data: Value = serde_json::from_str(value).expect("JSON");
        assert_eq!((line.get("data"), line.get("data_base64")), (Some(&data), None), "{value:?}");
        let (data, encoded) = if survives { (Some(data), None) } else { (None, Some(encoded)) };
        assert_eq!(exact.get("data"), data.as_ref(), "{value:?}");
        assert_eq!(exact.get("data_base64"), encoded.map(Value::String).as_ref());
    }
    // Unless the client accepts NDJSON, the response is a page.
    for accept in ["*/*", "application/json", "application/x-ndjson;q=0"] {
        let answer = client.send(Method::GET, "/scan", &[("accept", accept)], "").await.expect(200);
        assert_eq!(answer.header("content-type"), Some("application/json"));
    }
}

#[tokio::test]
async fn a_range_etag_changes_only_with_its_values() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    for key in ["app/a", "app/b", "app", "apple/c"] {
        client.put(&format!("/kv/{key}"), "x").await.expect(201);
    }
    let tag = |answer: &Answer| answer.header("etag").expect("a tag").to_owned();
    let ask = async |path: &str, tag: &str| {
        let answer = client.send(Method::GET, path, &[("if-none-match", tag)], "").await;
        assert!(answer.header("kvs-position").is_some() && answer.header("etag").is_some());
        answer
    };
    let first = tag(&client.get("/scan/app").await.expect(200));
    for path in ["/scan/app", "/scan/app/?values=true", "/scan/app?limit=1", "/ls/app"] {
        assert_eq!(ask(path, &first).await.expect(304).body.len(), 0, "{path}");
        ask(path, "*").await.expect(304);
    }
    // Changes outside the prefix have no effect.
    client.put("/kv/app", "y").await.expect(200);
    client.put("/kv/apple/d?ttl=1ms", "x").await.expect(201);
    client.delete("/kv/apple/c").await.expect(200);
    ask("/scan/app", &first).await.expect(304);
    ask("/scan", &first).await.expect(200);

    let mut seen = vec![first];
    for (method, path) in [
        (Method::PUT, "/kv/app/a"),
        (Method::PUT, "/kv/app/c"),
        (Method::DELETE, "/kv/app/b"),
        (Method::PUT, "/kv/app/d/e"),
    ] {
        client.send(method, path, &[], "x").await;
        let answer = ask("/scan/app", &seen.join(",")).await.expect(200);
        seen.push(tag(&answer));
    }
    client.post("/touch/app/c?ttl=300ms", "").await.expect(200);
    let touched = client.get("/scan/app").await;
    // On a busy machine, the value may have expired already.
    if touched.text().contains("app/c") {
        seen.push(tag(&touched));
    }
    eventually(SOON, "the expiry moves the tag", async || {
        let answer = ask("/scan/app", &seen.join(",")).await;
        ensure(answer.status == 200, || "not yet".to_owned())
    })
    .await;
    let page = client.get("/scan/app").await;
    assert_eq!(keys(&page.json()), ["app/a", "app/d/e"]);
    // The next page either comes from the same state or fails.
    for (now, status) in [(tag(&page), 200), (seen.join(","), 412)] {
        for path in ["/scan/app?limit=1", "/ls/app"] {
            client.send(Method::GET, path, &[("if-match", &now)], "").await.expect(status);
        }
    }
}

#[tokio::test]
async fn a_prefix_is_deleted_unconditionally_or_if_its_etag_matches() {
    let node = Testbed::alone().set("limits.range_operations_max", 1000).node("n1", &[]).await;
    let client = &node.client;
    let fill = async |count: usize| {
        let puts =
            (0..count).map(|n| json!({ "put": { "key": format!("app/{n:04}"), "data": n } }));
        let puts: Vec<_> = puts.collect();
        for success in puts.chunks(1000) {
            client.post_json("/txn", &json!({ "success": success })).await.expect(200);
        }
    };
    fill(1001).await;
    for key in ["app", "apple"] {
        client.put(&format!("/kv/{key}"), "x").await.expect(201);
    }
    let delete = async |path: &str, tag: &str| {
        client.send(Method::DELETE, path, &[("if-match", tag)], "").await
    };
    let tag = client.get("/scan/app").await.header("etag").unwrap().to_owned();
    delete("/scan/app", &tag).await.refused(413, "too_many_operations");
    client.delete("/kv/app/0500").await.expect(200);
    let refused = delete("/scan/app", &tag).await.refused(412, "precondition_failed");
    assert_eq!(refused.json()["current"], Value::Null);
    let scans = client.metric("kvs_store_writes_total", &[("kind", "delete_range")]).await;
    assert_eq!(scans, 0, "a delete that was in vain held the writer");
    let tag = client.get("/scan/app").await.header("etag").unwrap().to_owned();
    assert_eq!(delete("/scan/app", &tag).await.expect(200).json(), json!({ "deleted": 1000 }));
    assert_eq!(keys(&client.get("/scan").await.json()), ["app", "apple"]);

    fill(700).await;
    assert_eq!(client.delete("/scan/app").await.expect(200).json(), json!({ "deleted": 700 }));
    assert_eq!(client.delete("/scan/app").await.expect(200).json(), json!({ "deleted": 0 }));
    client.delete("/scan").await.refused(400, "bad_request");
    let again = [("idempotency-key", "00000000-0000-0000-0000-00000000000a")];
    client.send(Method::DELETE, "/scan/app", &again, "").await.refused(400, "bad_request");
    assert_eq!(client.delete("/scan?all=true").await.expect(200).json(), json!({ "deleted": 2 }));
    assert_eq!(client.cluster().await["keys"], 0);
}

#[tokio::test]
async fn a_scan_can_list_just_the_values_that_are_json() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    for (key, value) in [("b", r#"{"targets": ["b:1"]}"#), ("a", "{\"n\":\n1.10}"), ("c", "text")] {
        client.put(&format!("/v1/kv/sd/{key}"), value).await.expect(200);
    }
    let path = "/scan/sd?format=values";
    let listed = client.get(path).await.expect(200);
    assert_eq!(listed.text(), "[{\"n\":\n1.10},{\"targets\": [\"b:1\"]}]");
    let tag = listed.header("etag").unwrap();
    assert_eq!(client.get("/scan/sd").await.header("etag"), Some(tag));
    client.send(Method::GET, path, &[("if-none-match", tag)], "").await.expect(304);
    client.get(&format!("{path}&limit=1")).await.expect(400);
    assert_eq!(client.get("/scan/strong/none?format=values&consistency=quorum").await.text(), "[]");
}
