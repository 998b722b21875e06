//! Blocking queries.

use reqwest::Method;
use serde_json::json;

use super::{create_session, hold, index_of};
use crate::support::Testbed;

#[tokio::test]
async fn a_query_wakes_only_for_its_own_changes() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    client.put("/v1/kv/app/a", "1").await.expect(200);
    for (query, method, path, body) in [
        ("app/a?", Method::PUT, "/kv/app/a", "2"),
        ("app/a?", Method::DELETE, "/v1/kv/app/a", ""),
        ("app/a?", Method::PUT, "/v1/kv/app/a", "3"),
        ("ap?recurse", Method::PUT, "/v1/kv/apple", "1"),
        ("ap?recurse", Method::DELETE, "/kv/apple", ""),
        ("app/?keys", Method::PUT, "/v1/kv/app/b/", ""),
        ("ap?keys&separator=/", Method::PUT, "/v1/kv/app/z/deep", "1"),
        ("ap?keys&separator=/", Method::PUT, "/v1/kv/app/z/deep", "2"),
        ("ap?keys&separator=/", Method::DELETE, "/v1/kv/app/z/deep", ""),
        ("strong/a?recurse", Method::PUT, "/kv/strong/ab", "1"),
        ("strong/ab?", Method::DELETE, "/v1/kv/strong/ab", ""),
    ] {
        let (index, held) = hold(client, query).await;
        client.put("/v1/kv/other", "x").await.expect(200);
        assert!(!held.is_finished(), "{query}");
        client.send(method, path, &[], body).await;
        assert!(index_of(&held.await.unwrap()) > index, "{query}");
    }
    let index = client.put("/kv/brief?ttl=1s", "x").await.expect(201).timestamp();
    client.get(&format!("/v1/kv/brief?index={index}")).await.expect(404);
}

#[tokio::test]
async fn a_list_of_folders_skips_no_name_and_its_index_covers_only_what_they_hold() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    // The mark `a/` is stored as `a/.folder`, between keys that may share another name.
    let names =
        ["a", "a-b/c", "a/.a", "a/.f", "a/", "a/.g", "a/b/", "a/b/c-d", "a/b0", "a0", "b/c"];
    for name in names {
        client.put(&format!("/v1/kv/{name}"), "").await.expect(200);
    }
    for prefix in ["", "a", "a/", "a/.f"] {
        for separator in ["/", "-", ".", "f", "/.", "b/"] {
            let cut = |name: &str| {
                let rest = name.strip_prefix(prefix)?;
                Some(format!("{prefix}{}", rest.split_inclusive(separator).next().unwrap_or("")))
            };
            let mut expected: Vec<_> = names.into_iter().filter_map(cut).collect();
            expected.sort();
            expected.dedup();
            let path = format!("/v1/kv/{prefix}?keys&separator={separator}");
            assert_eq!(client.get(&path).await.json(), json!(expected), "{path}");
        }
    }
    let top = "/v1/kv/?keys&separator=/";
    let index = index_of(&client.get(top).await);
    create_session(client, &json!({})).await;
    assert_eq!(index_of(&client.get(top).await), index, "a session shows");

    client.put("/kv/b/d?ttl=1s", "x").await.expect(201);
    let with_brief = index_of(&client.get(top).await);
    if with_brief != index {
        let expired = client.get(&format!("{top}&index={with_brief}&wait=10m")).await;
        assert!(index_of(&expired) > with_brief);
    }
    assert_eq!(index_of(&client.get(top).await), index);
}

#[tokio::test]
async fn a_list_wakes_for_an_older_write_that_arrives_in_a_merge() {
    let mut cluster = Testbed::clustered().cluster(2).await;
    let mut n2 = cluster.nodes.remove(1);
    let mut n1 = cluster.nodes.remove(0);
    n1.stop().await;
    n2.client.put("/v1/kv/routes/old", "written first").await.expect(200);
    // Traefik sends `consistent`, and has to work on a node that is alone.
    n2.client.get("/v1/kv/routes?recurse&consistent").await.expect(200);
    n2.stop().await;
    let n1 = n1.restart().await;
    n1.client.put("/v1/kv/routes/new", "written later").await.expect(200);

    let (index, held) = hold(&n1.client, "routes?recurse").await;
    let n2 = n2.restart().await;
    let merged = held.await.unwrap().expect(200);
    assert_eq!(merged.json()[0]["Key"], "routes/new");
    assert_eq!(merged.json()[1]["Key"], "routes/old");
    assert!(index_of(&merged) > index);

    n2.reads("/kv/routes/new", "written later").await;
    let path = format!("/v1/kv/routes?recurse&index={}&wait=1ms", index_of(&merged));
    assert_eq!(index_of(&n2.client.get(&path).await), index_of(&merged), "on another node");
    let folders = "/v1/kv/?keys&separator=/";
    assert_eq!(index_of(&n1.client.get(folders).await), index_of(&n2.client.get(folders).await));
}
