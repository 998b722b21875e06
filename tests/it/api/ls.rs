//! Listings of the direct children of a prefix.

use serde_json::{Value, json};

use crate::support::client::escaped;
use crate::support::{Client, Testbed};

/// Returns the listed names, with a trailing `/` on directories.
fn names(page: &Value) -> Vec<String> {
    let children = page["children"].as_array().expect("children");
    let name = |child: &Value| {
        let slash = if child["kind"] == "dir" { "/" } else { "" };
        assert_eq!(child.get("uuid").is_some(), slash.is_empty(), "only keys have a version");
        assert_eq!(child.get("timestamp").is_some(), slash.is_empty());
        format!("{}{slash}", child["name"].as_str().expect("a name"))
    };
    children.iter().map(name).collect()
}

async fn fill(client: &Client, keys: &[&str]) {
    for key in keys {
        client.put(&format!("/kv/{}", escaped(key)), "x").await.expect(201);
    }
}

#[tokio::test]
async fn a_listing_shows_keys_and_directories_in_the_order_of_their_names() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    fill(client, &["a", "a/b", "a/c/d", "a/c/e", "a.b", "a!/x", "b", "ü/x"]).await;
    fill(client, &["gone/x"]).await;
    client.delete("/kv/gone/x").await.expect(200);
    for root in ["/ls", "/ls/"] {
        let page = client.get(root).await.expect(200).json();
        assert_eq!(names(&page), ["a", "a!/", "a.b", "a/", "b", "ü/"], "{root}");
        assert_eq!((&page["prefix"], page.get("next")), (&json!(""), None));
    }
    assert_eq!(names(&client.get("/ls/a").await.expect(200).json()), ["b", "c/"]);
    assert_eq!(names(&client.get("/ls/a/c/").await.expect(200).json()), ["d", "e"]);
    assert_eq!(names(&client.get("/ls/none").await.expect(200).json()), [""; 0]);
    let uuid = client.get("/kv/b?format=envelope").await.expect(200).uuid();
    let page = client.get("/ls").await.json();
    assert_eq!(page["children"][4]["uuid"], json!(uuid));
}

#[tokio::test]
async fn pages_of_a_listing_skip_and_repeat_nothing() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    fill(client, &["a", "a/b/c", "a/b/d", "a.b", "b/x", "b", "c"]).await;
    let all = names(&client.get("/ls").await.json());
    for limit in 1..=7 {
        let (mut found, mut after) = (Vec::new(), String::new());
        loop {
            let page = client.get(&format!("/ls?limit={limit}{after}")).await.expect(200).json();
            found.extend(names(&page));
            // Changes before the cursor do not affect the next page.
            client.put("/kv/0", "x").await;
            client.delete("/kv/0").await.expect(200);
            let Some(next) = page["next"].as_str() else { break };
            after = format!("&after={next}");
        }
        assert_eq!(found, all, "limit {limit}");
    }
    let next = client.get("/ls/a?limit=1").await.json();
    assert!(next.get("next").is_none(), "one child");
    let next = client.get("/ls?limit=1").await.json()["next"].as_str().unwrap().to_owned();
    client.get(&format!("/ls/b?after={next}")).await.refused(400, "bad_cursor");
    client.get("/ls?after=!").await.refused(400, "bad_cursor");
    client.get("/ls?limit=0").await.refused(400, "bad_request");
    client.get("/ls?values=true").await.refused(400, "unknown_field");
}
