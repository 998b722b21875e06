//! Watch events and resumption.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::support::{Client, Events, Node, SOON, Testbed, ensure, eventually, scale};

const INVENTED: &str = "00000000000000ff-3";
const MIRROR: &str = "/watch/app?mirror=true";

/// Writes `count` keys under `prefix` using transactions.
async fn write_many(client: &Client, prefix: &str, count: usize) {
    let keys: Vec<_> = (0..count).map(|n| format!("{prefix}/{n:05}")).collect();
    for keys in keys.chunks(1000) {
        let puts = keys.iter().map(|key| json!({ "put": { "key": key, "data": 1 } }));
        let txn = json!({ "success": puts.collect::<Vec<Value>>() });
        client.post_json("/txn", &txn).await.expect(200);
    }
}

#[tokio::test]
async fn a_watch_reports_each_change_under_its_prefix_in_order() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    let mut events = Events::open(node.http, "/watch/app", None).await;
    let mut bare = Events::open(node.http, "/watch/app?values=false", None).await;
    client.put("/kv/other", "x").await.expect(201);
    let first = client.put_json("/kv/app/a", r#"{"n":1}"#).await.expect(201);
    client.put("/kv/apple", "not below it").await.expect(201);
    client.put("/kv/app/a?ttl=50ms", "text").await.expect(200);
    let told = events.next().await.unwrap();
    assert_eq!((told.name.as_str(), &told.data["data"]), ("put", &json!({ "n": 1 })));
    assert_eq!(told.data["uuid"], first.json()["uuid"]);
    let told = events.next().await.unwrap();
    assert_eq!((told.name.as_str(), &told.data["text"]), ("put", &json!("text")));
    let told = events.next().await.unwrap();
    assert_eq!((told.name.as_str(), &told.data["key"]), ("expire", &json!("app/a")));
    assert!(told.data.get("text").is_none() && told.data["expires_at"].is_string());

    client.put("/kv/app", vec![7; 100 << 10]).await.expect(201);
    client.delete("/kv/app").await.expect(200);
    let told = events.next().await.unwrap();
    assert_eq!((told.name.as_str(), &told.data["omitted"]), ("put", &json!(true)));
    let told = events.next().await.unwrap();
    assert_eq!((told.name.as_str(), &told.data["deleted"]), ("delete", &json!(true)));
    assert_eq!(events.last_id, client.get("/kv/none").await.header("kvs-position").unwrap());

    for expected in ["put app/a", "put app/a", "expire app/a", "put app", "delete app"] {
        let told = bare.next().await.unwrap();
        assert_eq!(format!("{} {}", told.name, told.data["key"].as_str().unwrap()), expected);
        assert!(told.data.get("data").is_none() && told.data.get("text").is_none());
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_reconnecting_watcher_gets_missed_events_even_after_a_kill() {
    let mut node = Testbed::alone().node("n1", &[]).await;
    let mut events = Events::open(node.http, "/watch/app", None).await;
    node.client.put("/kv/app/first", "x").await.expect(201);
    assert_eq!(events.told().await, "put app/first");
    let last_id = events.last_id.clone();
    drop(events);
    let missed = 5000 * scale();
    write_many(&node.client, "app", missed).await;
    node = node.kill_and_restart().await;
    // `Last-Event-ID` takes precedence over `since`.
    let path = format!("/watch/app?since={INVENTED}");
    let mut events = Events::open(node.http, &path, Some(&last_id)).await;
    for n in 0..missed {
        assert_eq!(events.told().await, format!("put app/{n:05}"));
    }
    node.client.delete("/kv/app/first").await.expect(200);
    assert_eq!(events.told().await, "delete app/first");

    // A read followed by a watch from its position misses nothing.
    let read = node.client.get("/kv/app/first").await.refused(404, "key_not_found");
    node.client.put("/kv/app/first", "y").await.expect(201);
    let since = format!("/watch/app?since={}", read.header("kvs-position").unwrap());
    assert_eq!(Events::open(node.http, &since, None).await.told().await, "put app/first");
    node.stop().await;
    assert!(events.next().await.is_none_or(|event| event.name == "put"));
    assert!(events.next().await.is_none(), "a watch ends with its node");
}

#[tokio::test]
#[ignore = "slow"]
async fn an_expired_or_foreign_position_causes_a_reset() {
    let testbed = Testbed::alone().set("storage.feed_bytes_max", 1 << 20);
    let node = testbed.node("n1", &[]).await;
    let first = node.client.get("/kv/none").await.header("kvs-position").unwrap().to_owned();
    write_many(&node.client, "app", 20_000).await;
    for position in [first.as_str(), INVENTED, "nonsense"] {
        let mut events = Events::open(node.http, "/watch", Some(position)).await;
        let told = events.next().await.unwrap();
        assert_eq!(told.name, "reset", "{position}");
        assert_eq!(told.data["position"], json!(events.last_id));
        node.client.put("/kv/new", "x").await;
        assert_eq!(events.told().await, "put new");
    }
    let since = format!("/watch?since={INVENTED}");
    assert_eq!(Events::open(node.http, &since, None).await.next().await.unwrap().name, "reset");
    node.client.get("/watch?since=nonsense").await.refused(400, "bad_cursor");
    node.client.get("/watch?values=yes").await.refused(400, "bad_request");
}

/// A copy of the `app` prefix.
struct Mirror {
    copy: BTreeMap<String, Value>,
    events: Events,
    resets: usize,
}

impl Mirror {
    async fn begin(node: &Node) -> Self {
        let events = Events::open(node.http, MIRROR, None).await;
        let mut mirror = Self { copy: BTreeMap::new(), events, resets: 0 };
        assert!(mirror.follow("ready").await);
        mirror
    }

    async fn move_to(&mut self, node: &Node) {
        self.events = Events::open(node.http, MIRROR, Some(&self.events.last_id)).await;
    }

    /// Applies events until one has the name `last`, or puts that key. Returns `false` if the node
    /// stops first.
    async fn follow(&mut self, last: &str) -> bool {
        while let Some(event) = self.events.next().await {
            let key = event.data["key"].as_str().unwrap_or_default().to_owned();
            assert!(event.data.get("omitted").is_none(), "{key}");
            match event.name.as_str() {
                name if name == last => return true,
                "put" if key == last => return true,
                "put" => drop(self.copy.insert(key, event.data["data"].clone())),
                "delete" | "expire" => drop(self.copy.remove(&key)),
                "reset" => {
                    self.copy.clear();
                    self.resets += 1;
                }
                other => assert!(["superseded", "ready"].contains(&other), "{other}"),
            }
        }
        false
    }
}

#[tokio::test]
async fn a_mirror_gets_all_values_and_starts_over_on_another_node() {
    let testbed = Testbed::alone().set("revision_history_enabled", false);
    let node = testbed.node("n1", &[]).await;
    let large = |letter: &str| json!(letter.repeat(100 << 10));
    write_many(&node.client, "app", 2500).await;
    node.client.put_json("/kv/app", large("a").to_string()).await.expect(201);
    node.client.put_json("/kv/apple", "1").await.expect(201);
    let mut mirror = Mirror::begin(&node).await;
    assert_eq!((mirror.copy.len(), &mirror.copy["app"]), (2501, &large("a")));

    // It resumes without a new list, although the first of these versions is gone by then.
    for letter in ["b", "c"] {
        node.client.put_json("/kv/app", large(letter).to_string()).await.expect(200);
    }
    mirror.move_to(&node).await;
    assert!(mirror.follow("ready").await);
    assert_eq!((mirror.resets, &mirror.copy["app"]), (1, &large("c")));

    let other = testbed.node("n2", &[]).await;
    mirror.move_to(&other).await;
    assert!(mirror.follow("ready").await);
    assert!(mirror.copy.is_empty());

    // A list that was cut off begins again.
    mirror.move_to(&node).await;
    assert!(mirror.follow("app/01200").await);
    mirror.move_to(&node).await;
    assert!(mirror.follow("ready").await);
    assert_eq!(mirror.copy.len(), 2501);
}

#[tokio::test]
async fn a_mirror_gets_the_current_value_for_a_version_that_is_gone() {
    let node = Testbed::alone().node("n1", &[]).await;
    let mut mirror = Mirror::begin(&node).await;
    // The history keeps only the later ones.
    for n in 0..=20 {
        node.client.put_json("/kv/app/n", n.to_string()).await;
    }
    mirror.move_to(&node).await;
    assert_eq!(mirror.events.next().await.unwrap().data["data"], 20);
    assert_eq!(mirror.events.told().await, "ready -");
    node.client.delete("/kv/app/n").await.expect(200);
    assert_eq!(mirror.events.told().await, "delete app/n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_is_ready_only_between_commits() {
    // Without a history, the versions that a slow mirror reads from the disk are gone.
    let node = Testbed::alone().set("revision_history_enabled", false).node("n1", &[]).await;
    let mut mirror = Mirror::begin(&node).await;
    for (keys, rounds) in [(10, 0..30), (300, 30..36)] {
        let (client, last) = (node.client.clone(), json!(rounds.end - 1));
        tokio::spawn(async move {
            for round in rounds {
                let put = |n| json!({ "put": { "key": format!("app/{n}"), "data": round } });
                let puts: Vec<_> = (0..keys).map(put).collect();
                client.post_json("/txn", &json!({ "success": puts })).await.expect(200);
            }
        });
        while mirror.copy.get("app/0") != Some(&last) {
            assert!(mirror.follow("ready").await);
            let copy = &mirror.copy;
            assert!(copy.len() == keys && copy.values().all(|it| *it == copy["app/0"]), "{copy:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_mirror_that_is_ready_never_goes_back_in_time() {
    let node = Testbed::alone().node("n1", &[]).await;
    write_many(&node.client, "app", 5000).await;
    // This key is listed last, so it changes between the start of the list and its turn.
    node.client.put_json("/kv/app/z", "0").await.expect(201);
    let client = node.client.clone();
    let writer = tokio::spawn(async move {
        for n in 1..u32::MAX {
            client.put_json("/kv/app/z", n.to_string()).await.expect(200);
        }
    });
    for _ in 0..3 {
        let mut mirror = Mirror::begin(&node).await;
        let next = mirror.events.next().await.unwrap();
        assert!(next.data["data"].as_u64() > mirror.copy["app/z"].as_u64(), "{next:?}");
    }
    writer.abort();
}

/// Sends random puts, TTLs and deletes to 20 keys.
async fn write_randomly(client: Client, seed: u64) {
    use rand::{RngExt, SeedableRng};
    let mut rng = rand::rngs::StdRng::seed_from_u64(seed);
    for n in 0..400 {
        let path = format!("/kv/app/{}", rng.random_range(0..20));
        let done = match rng.random_range(0..4) {
            0 => client.try_send(reqwest::Method::DELETE, &path, &[], "").await,
            1 => {
                let path = format!("{path}?ttl={}ms", rng.random_range(1..200));
                client.try_send(reqwest::Method::PUT, &path, &[], "x").await
            }
            _ => {
                let json = [("content-type", "application/json")];
                client.try_send(reqwest::Method::PUT, &path, &json, format!("[{seed},{n}]")).await
            }
        };
        if done.is_err() {
            // The node is being killed.
            return;
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_mirror_ends_equal_whatever_happens_to_its_node() {
    let mut cluster = Testbed::clustered().cluster(2).await;
    let mut mirror = Mirror::begin(&cluster.nodes[0]).await;
    for round in 0..3 {
        let clients = (0..4).map(|n| {
            let client = cluster.nodes[n % 2].client.clone();
            tokio::spawn(write_randomly(client, 4 * round + n as u64))
        });
        let clients: Vec<_> = clients.collect();
        if round == 1 {
            // The nodes write independently and merge later.
            cluster.nodes[1].pause();
            tokio::time::sleep(std::time::Duration::from_millis(300)).await;
            cluster.nodes[1].resume();
        }
        if round == 2 {
            cluster.replace(0, Node::kill_and_restart).await;
        }
        for client in clients {
            client.await.unwrap();
        }
        cluster.converged().await;
        let client = &cluster.nodes[0].client;
        eventually(SOON, "all lifetimes are over", async || {
            let items =
                client.get("/scan/app?limit=1000").await.expect(200).json()["items"].clone();
            let mut items = items.as_array().unwrap().iter();
            ensure(items.all(|item| item["expires_at"].is_null()), || "some live on".to_owned())
        })
        .await;
        let last = format!("app/last{round}");
        client.put_json(&format!("/kv/{last}"), "0").await.expect(201);
        while !mirror.follow(&last).await {
            mirror.move_to(&cluster.nodes[0]).await;
        }
        client.delete(&format!("/kv/{last}")).await.expect(200);
    }
    assert_eq!(mirror.resets, 1, "nothing was missed");
    // If a value expired during the last scan, its event arrives slightly later.
    let client = &cluster.nodes[0].client;
    eventually(SOON, "the mirror is equal", async || {
        client.put_json("/kv/app/end", "0").await;
        assert!(mirror.follow("app/end").await, "the node runs");
        client.delete("/kv/app/end").await.expect(200);
        let copy = Mirror::begin(&cluster.nodes[0]).await.copy;
        ensure(mirror.copy == copy, || format!("{:?} is not {copy:?}", mirror.copy))
    })
    .await;
}
