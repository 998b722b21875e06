//! Strong keys on a node that is its own voter: the routes are the same, and the limits are not.

use reqwest::Method;
use serde_json::json;

use crate::support::client::noise;
use crate::support::command::{binary, clean, finish, on};
use crate::support::skew::Skew;
use crate::support::{Node, SOON, Testbed, ensure, eventually};

async fn start() -> Node {
    Testbed::alone().node("n1", &[]).await
}

#[tokio::test]
async fn timestamps_rise_across_deletes_and_restarts() {
    let node = start().await;
    let first = node.client.put("/kv/strong/a", "1").await.expect(201);
    assert_eq!(first.header("kvs-scope"), Some("quorum"));
    let swap = json!({"expected": {"uuid": first.uuid()}, "data": 2});
    let second = node.client.post_json("/cas/strong/a", &swap).await.expect(200);
    assert_eq!(second.json()["scope"], "quorum");
    let stale = json!({"expected": {"uuid": first.uuid()}, "data": 3});
    let lost = node.client.post_json("/cas/strong/a", &stale).await;
    assert_eq!(lost.refused(412, "precondition_failed").json()["current"]["data"], 2);
    let deleted = node.client.delete("/kv/strong/a").await.expect(200);
    let node = node.kill_and_restart().await;
    node.client.get("/kv/strong/a").await.refused(404, "key_not_found");
    let again = node.client.put("/kv/strong/a", "4").await.expect(201);
    let times = [first, second, deleted, again].map(|answer| answer.timestamp());
    assert!(times.is_sorted_by(|a, b| a < b), "{times:?}");
}

#[tokio::test]
async fn a_retry_gets_its_first_response() {
    let node = start().await;
    let headers = [
        ("content-type", "application/json-patch+json"),
        ("idempotency-key", "0c5a3f5e-8f3b-4a57-9d7c-1f2e3d4c5b6a"),
    ];
    let add = async |by: u32| {
        let patch = json!([{"op": "increment", "path": "/n", "by": by}]).to_string();
        node.client.send(Method::PATCH, "/kv/strong/n", &headers, patch).await
    };
    let first = add(1).await;
    node.client.delete("/kv/strong/n").await.expect(200);
    assert_eq!(add(1).await.json(), first.json());
    add(2).await.refused(409, "idempotency_mismatch");
    node.client.get("/kv/strong/n").await.refused(404, "key_not_found");
}

#[tokio::test]
async fn a_waiting_swap_gets_a_lock_when_it_expires() {
    let node = start().await;
    let mut take = json!({"expected": {"absent": true}, "data": 1, "ttl": "1s"});
    let first = node.client.post_json("/cas/strong/lock", &take).await.expect(200);
    take["uuid"] = json!(uuid::Uuid::from_u128(1));
    let second = node.client.post_json("/cas/strong/lock?wait=60s", &take).await.expect(200);
    assert!(second.timestamp() >= first.timestamp() + 1_000_000);
}

#[tokio::test]
async fn a_lock_passes_along_its_waiters_without_waking_them_all() {
    const WAITERS: u64 = 30;
    const PATH: &str = "/cas/strong/lock?wait=5m";
    let node = Testbed::alone().set("sync.interval", "1h").node("n1", &[]).await;
    let client = &node.client;
    let take = json!({"expected": {"absent": true}, "data": 1});
    client.post_json(PATH, &take).await.expect(200);
    let refusals = [("kind", "write"), ("outcome", "rejected")];
    let mut waiters = Vec::new();
    for count in 1..=WAITERS {
        let (waiter, take) = (client.clone(), take.clone());
        waiters.push(tokio::spawn(async move { waiter.post_json(PATH, &take).await.expect(200) }));
        eventually(SOON, "it waits", async || {
            let refused = client.metric("kvs_quorum_requests_total", &refusals).await;
            ensure(refused == count, || format!("{refused} were refused"))
        })
        .await;
    }
    // Neither a first one that leaves nor other conditions are held up by the queue.
    waiters.remove(0).abort();
    client.gauge_reaches("kvs_http_waiting", WAITERS - 1).await;
    let other = json!({"expected": {"data": 2}, "data": 1});
    let (swapped, _) = tokio::join!(client.post_json(PATH, &other), async {
        client.gauge_reaches("kvs_http_waiting", WAITERS).await;
        client.put_json("/kv/strong/lock", "2").await
    });
    swapped.expect(200);

    let requests = async || client.metric("kvs_quorum_requests_total", &[]).await;
    let before = requests().await;
    for waiter in waiters {
        client.delete("/kv/strong/lock").await.expect(200);
        waiter.await.unwrap();
    }
    let taken = requests().await - before;
    assert!(taken < 8 * WAITERS, "{taken} requests");
}

#[tokio::test]
async fn ranges_and_transactions_leave_strong_keys_alone() {
    let node = start().await;
    for key in ["strong/a", "stronger"] {
        node.client.put(&format!("/kv/{key}"), "1").await.expect(201);
    }
    let txn = json!({"success": [{"delete": {"key": "strong/a"}}]});
    node.client.post_json("/txn", &txn).await.refused(409, "strong_prefix");
    node.client.delete("/scan/strong").await.refused(409, "strong_prefix");
    node.client.delete("/scan/?all=true").await.expect(200);
    node.client.get("/kv/stronger").await.refused(404, "key_not_found");
    for consistency in ["local", "quorum"] {
        node.client.get(&format!("/kv/strong/a?consistency={consistency}")).await.expect(200);
    }
    node.client.get("/kv/stronger?consistency=quorum").await.refused(400, "bad_request");
}

#[tokio::test]
async fn a_strong_value_has_its_own_limit() {
    let node = start().await;
    node.client.put("/kv/strong/a", noise(512 << 10, 1)).await.expect(201);
    let larger = node.client.put("/kv/strong/a", noise((512 << 10) + 1, 2)).await;
    larger.refused(413, "value_too_large");
    assert_eq!(node.client.get("/kv/strong/a").await.body, noise(512 << 10, 1));
}

#[tokio::test]
async fn an_increment_counts_once_however_many_writes_come_before_its_retry() {
    let node = start().await;
    let add = async |uuid: &str| {
        let headers = [("content-type", "application/json-patch+json"), ("idempotency-key", uuid)];
        let patch = r#"[{"op":"increment","path":"/n"}]"#;
        node.client.send(Method::PATCH, "/kv/strong/n", &headers, patch).await
    };
    let uuid = |n: u32| format!("{n:08x}-8f3b-4a57-9d7c-1f2e3d4c5b6a");
    for n in (0..120).chain([0]) {
        assert_eq!(add(&uuid(n)).await.json()["data"]["n"], n + 1);
    }
    add("7fffffff-ffff-7fff-8fff-ffffffffffff").await.refused(400, "bad_request");
    assert_eq!(node.client.get("/kv/strong/n").await.json()["n"], 120);
}

#[tokio::test]
async fn the_keys_of_a_group_change_together_and_share_their_room() {
    let node = start().await;
    let lock = node.client.put("/kv/strong/@job/lock", "me").await.expect(201).uuid();
    let put = |key: &str| json!({"put": {"key": key, "data": 1}});
    let txn = |second| {
        let holds = json!({"key": "strong/@job/lock", "expected": {"uuid": lock}});
        json!({"compare": [holds], "success": [put("strong/@job/a"), put(second)]})
    };
    node.client.post_json("/txn", &txn("strong/@other/b")).await.refused(409, "strong_prefix");
    node.client.post_json("/txn", &txn("strong/@job/b")).await.expect(200);
    node.client.delete("/kv/strong/@job/lock").await.expect(200);
    node.client.post_json("/txn", &txn("strong/@job/c")).await;
    let listed = node.client.get("/scan/strong/@job?consistency=quorum").await.expect(200).json();
    assert_eq!(listed["items"].as_array().map(Vec::len), Some(2), "{listed}");

    let fill =
        async |n| node.client.put(&format!("/kv/strong/@job/large{n}"), noise(512 << 10, n)).await;
    for n in 0..3 {
        fill(n).await.expect(201);
    }
    let full = fill(3).await.refused(503, "storage_full");
    assert!(full.text().contains("strong/@job/large0") && full.header("retry-after").is_none());
}

#[tokio::test]
async fn a_refusal_is_final() {
    const KEY: &str = "/kv/strong/@g/k";
    let node = start().await;
    let (swap, held) = (json!({"expected": {"data": {"n": 1}}, "data": 2}), json!({"n": "held"}));
    let test = json!([{"op": "test", "path": "/n", "value": 1}]);
    let txn = json!({"success": [{"patch": {"key": "strong/@g/k", "patch": test}}]});
    for (method, path, body, status) in [
        (Method::POST, "/cas/strong/@g/k", swap.to_string(), 412),
        (Method::POST, "/cas/strong/@g/k?wait=10ms", swap.to_string(), 412),
        (Method::PATCH, KEY, test.to_string(), 412),
        (Method::PATCH, KEY, json!([{"op": "increment", "path": "/n"}]).to_string(), 409),
        (Method::DELETE, KEY, String::new(), 404),
        (Method::POST, "/txn", txn.to_string(), 412),
    ] {
        node.client.put_json(KEY, held.to_string()).await;
        if status == 404 {
            node.client.delete(KEY).await.expect(200);
        }
        let uuid = uuid::Builder::from_random_bytes(rand::random()).into_uuid().to_string();
        let headers = [("content-type", "application/json-patch+json"), ("idempotency-key", &uuid)];
        let first = node.client.send(method.clone(), path, &headers, body.clone()).await;
        node.client.put_json(KEY, r#"{"n":1}"#).await;
        // There is nothing left to wait for.
        let late = node.client.send(method, &path.replace("10ms", "5m"), &headers, body).await;
        assert_eq!(late.json(), first.expect(status).json(), "{path}");
    }
}

#[tokio::test]
async fn the_clock_of_the_command_line_does_not_matter() {
    let node = start().await;
    let Ok(skew) = Skew::build(&node.place.dir) else { return };
    let clock = skew.clock(&node.place.dir.join("clock"));
    node.client.put("/kv/strong/a", "1").await.expect(201);
    // The voters now turn away every uuid that is dated earlier.
    on(&node, &["quorum", "recover", "n1", "--force"]).expect(0);
    for millis in [90_000, -3_600_000] {
        clock.set(millis);
        for arguments in ["put strong/a 2", "lock strong/lock --ttl 5m -- true"] {
            let mut command = clean(binary());
            command.envs(clock.environment.clone()).env("KVS_URL", node.url());
            command.args(arguments.split(' '));
            finish(command, b"").expect(0);
        }
        node.client.get("/kv/strong/lock").await.expect(404);
    }
    let old = "01000000-0000-7000-8000-000000000000";
    let retry = on(&node, &["put", "strong/a", "3", "--uuid", old]);
    assert!(retry.err.contains("older than what the voters remember"), "{}", retry.err);
    assert_eq!(node.client.get("/kv/strong/a").await.text(), "2");
}

#[tokio::test]
async fn a_uuid_is_remembered_from_its_arrival() {
    let node = start().await;
    let old = [("idempotency-key", "01000000-0000-7000-8000-000000000000")];
    for _ in 0..2 {
        node.client.send(Method::PUT, "/kv/strong/a", &old, "1").await.expect(201);
    }
}

#[tokio::test]
async fn a_transaction_that_only_reads_leaves_no_trace() {
    let node = start().await;
    let client = &node.client;
    for key in ["strong/@g/k", "local"] {
        let path = format!("/kv/{key}");
        let read = json!({
            "compare": [{"key": key, "expected": {"data": 1}}],
            "success": [{"get": {"key": key}}],
            "failure": [{"get": {"key": key}}],
            "uuid": uuid::Uuid::from_u128(1),
        });
        for value in [1, 2] {
            client.put_json(&path, value.to_string()).await;
            let told = client.post_json("/txn?wait=10ms", &read).await.expect(200).json();
            assert_eq!(told["succeeded"], value == 1, "{key}");
            assert_eq!(told["results"][0]["get"]["data"], value, "{key}");
        }
        let (waited, _) = tokio::join!(client.post_json("/txn?wait=1m", &read), async {
            client.gauge_reaches("kvs_http_waiting", 1).await;
            client.put_json(&path, "1").await
        });
        assert_eq!(waited.json()["succeeded"], true, "{key}");
    }
    let writes = [("kind", "write"), ("outcome", "done")];
    assert_eq!(client.metric("kvs_quorum_requests_total", &writes).await, 3);
}

#[tokio::test]
async fn a_quorum_list_of_any_length_comes_in_pages() {
    let testbed = Testbed::alone().set("limits.body_bytes_max", "2MiB");
    let node = testbed.set("limits.value_bytes_max", "1MiB").node("n1", &[]).await;
    let many: Vec<_> = (0..1100).map(|n| format!("strong/many/dir/{n:04}")).collect();
    let large: Vec<_> = (0..6).map(|n| format!("strong/large/{n}")).collect();
    let grouped: Vec<_> = (0..1001).map(|n| format!("strong/@group/{n:04}")).collect();
    let puts: Vec<_> = grouped.iter().map(|key| json!({"put": {"key": key, "data": 1}})).collect();
    node.client.post_json("/txn", &json!({"success": puts})).await.expect(200);
    let put = async |key: &str, bytes| {
        node.client.put(&format!("/kv/{key}"), vec![b'x'; bytes]).await.expect(201);
    };
    // These sort before the groups, and fill more than a page.
    let early: Vec<_> = (0..1100).map(|n| format!("strong/0/{n:04}")).collect();
    for keys in many.chunks(50).chain(early.chunks(50)) {
        futures_util::future::join_all(keys.iter().map(|key| put(key, 1))).await;
    }
    for key in &large {
        put(key, 400_000).await;
    }
    put("strong/many/last", 1).await;
    let many = [many, vec!["strong/many/last".to_owned()]].concat();
    let all = [&early[..], &grouped, &large, &many].concat();
    for (prefix, keys) in [("/many", &many), ("/large", &large), ("/@group", &grouped), ("", &all)]
    {
        let path = format!("/scan/strong{prefix}?consistency=quorum&values=true");
        let (mut listed, mut after) = (Vec::new(), String::new());
        loop {
            let page = node.client.get(&format!("{path}{after}")).await.expect(200).json();
            listed.extend(
                page["items"].as_array().expect("items").iter().map(|it| it["key"].clone()),
            );
            let Some(next) = page["next"].as_str() else { break };
            after = format!("&after={next}");
        }
        assert_eq!(json!(listed), json!(keys), "{path}");
        let stream =
            node.client.send(Method::GET, &path, &[("accept", "application/x-ndjson")], "");
        assert_eq!(stream.await.expect(200).text().matches("\"key\"").count(), keys.len());
        let conditional = node.client.send(Method::GET, &path, &[("if-none-match", "*")], "");
        conditional.await.refused(413, "too_many_operations");
    }
    for query in ["/many?", "?", "?limit=2&", "/@group?limit=1000&"] {
        let ls = async |by| node.client.get(&format!("/ls/strong{query}consistency={by}")).await;
        assert_eq!(ls("quorum").await.expect(200).json(), ls("local").await.json(), "{query}");
    }
}
