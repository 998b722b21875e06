//! `--at`, `kvs revert` and `kvs import --prune`.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Stdio;

use reqwest::Method;
use serde_json::{Value, json};

use crate::support::client::{noise, text};
use crate::support::command::{in_terminal, on, on_with};
use crate::support::fleet::Source;
use crate::support::{Node, SOON, Testbed, ensure, eventually};

/// Returns a time after all writes so far, and before all later ones.
pub async fn moment(node: &Node) -> String {
    let written = node.client.put("/kv/moment", "x").await.timestamp();
    jiff::Timestamp::from_microsecond(written.try_into().unwrap()).unwrap().to_string()
}

/// Returns each key's type and exact value.
fn contents(node: &Node, arguments: &[&str]) -> BTreeMap<String, Value> {
    let export = on(node, &[&["export"], arguments].concat()).expect(0).text();
    let lines = export.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let fields = ["content_type", "size", "data", "text", "data_base64"];
    let content = |line: &Value| (text(&line["key"]), json!(fields.map(|name| &line[name])));
    lines.filter(|line| line["end"].is_null()).map(|line| content(&line)).collect()
}

/// Writes one value to the products with these numbers, or deletes them.
async fn set_products(node: &Node, numbers: std::ops::Range<u32>, price: Option<u32>) {
    let step = |n| match (format!("products/{n}"), price) {
        (key, Some(price)) => json!({ "put": { "key": key, "data": { "id": n, "price": price } } }),
        (key, None) => json!({ "delete": { "key": key } }),
    };
    for steps in numbers.map(step).collect::<Vec<_>>().chunks(1000) {
        node.client.post_json("/txn", &json!({ "success": steps })).await.expect(200);
    }
}

/// Runs a command in a terminal, calls `meanwhile` once it asks, and answers. Returns its exit
/// status and the rest of its output.
async fn answer(
    node: &Node,
    command: &str,
    meanwhile: impl AsyncFnOnce(),
    word: &str,
) -> (Option<i32>, String) {
    let mut command = in_terminal(node.url(), &format!("$KVS {command}"));
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains("[y/N]")));
    meanwhile().await;
    writeln!(child.stdin.as_ref().unwrap(), "{word}").unwrap();
    let rest = lines.collect();
    (child.wait().unwrap().code(), rest)
}

#[tokio::test]
async fn three_thousand_products_come_back_after_their_prefix_is_deleted() {
    let cluster = Testbed::clustered().cluster(2).await;
    let [node, other] = &cluster.nodes[..] else { unreachable!() };
    set_products(node, 0..3000, Some(10)).await;
    set_products(node, 0..200, Some(12)).await;
    set_products(node, 200..205, None).await;
    set_products(node, 3000..3004, Some(7)).await;
    let (right, time) = (contents(node, &["products"]), moment(node).await);
    assert_eq!(right.len(), 2999);
    on(node, &["del", "--prefix", "products"]).expect(0);

    let history = on(node, &["-o", "json", "history", "products/7"]).expect(0).json();
    assert_eq!(history["revisions"][0]["deleted"], true);
    let preview = on(node, &["revert", "products", "--to", &time, "--dry-run"]).expect(0).text();
    assert_eq!(preview.lines().filter(|line| line.starts_with("added ")).count(), 2999);
    assert!(contents(node, &["products"]).is_empty());
    assert!(contents(node, &["products", "--at", &time]) == right);
    let done = on(node, &["revert", "products", "--to", &time, "--yes"]).expect(0).text();
    assert!(done.contains("2979 more") && done.contains(": 2999 added, 0 changed"), "{done}");
    cluster.converged().await;
    assert!(contents(other, &["products"]) == right);
}

#[tokio::test]
async fn only_what_differs_is_written_and_the_revert_can_be_undone() {
    // The writes have to be split to fit these limits.
    let testbed = Testbed::alone().set("limits.txn_operations_max", 3);
    let node = testbed.node("n1", &[]).await;
    let put = async |key: &str, kind, value: &[u8]| {
        let (path, kind) = (format!("/kv/{key}"), [("content-type", kind)]);
        node.client.send(Method::PUT, &path, &kind, value.to_vec()).await.uuid()
    };
    let spaced = b" {\"n\": 1.0e0}\n";
    put("app/json", "application/json", spaced).await;
    put("app/large", "image/png", &noise(5 << 20, 1)).await;
    put("app/empty", "text/plain", b"").await;
    put("app/typed", "text/csv", b"a").await;
    put("app/same", "text/plain", b"a").await;
    let (before, time) = (contents(&node, &["app"]), moment(&node).await);
    put("app/json", "application/json", b"2").await;
    put("app/typed", "text/plain", b"a").await;
    put("app/new", "text/plain", b"a").await;
    put("apple/x", "text/plain", b"a").await;
    let same = put("app/same", "text/plain", b"a").await;
    on(&node, &["del", "app/large", "app/empty"]).expect(0);
    let after = contents(&node, &["app"]);

    assert_eq!(on(&node, &["get", "app/json", "--at", &time]).expect(0).out, spaced);
    on(&node, &["get", "app/new", "--at", &time]).failed(1, &["app/new"]);
    let revert = ["revert", "app", "--to", &time];
    assert!(on(&node, &revert).failed(1, &["--yes"]).text().contains("deleted  app/new"));
    assert!(contents(&node, &["app"]) == after);
    let revert = [&revert[..], &["--yes", "-o", "json"]].concat();
    let done = on(&node, &revert).expect(0).json();
    assert_eq!(
        json!([done["added"], done["changed"], done["deleted"]]),
        json!([["app/empty", "app/large"], ["app/json", "app/typed"], ["app/new"]])
    );
    assert!(contents(&node, &["app"]) == before);
    assert_eq!(node.client.get("/kv/app/same?format=envelope").await.uuid(), same);
    node.client.get("/kv/apple/x").await.expect(200);
    assert_eq!(on(&node, &revert).expect(0).json()["reverted"], false);

    let undo = text(&done["undo"]);
    on(&node, &undo.split(' ').skip(1).chain(["--yes"]).collect::<Vec<_>>()).expect(0);
    assert!(contents(&node, &["app"]) == after);
}

#[tokio::test]
async fn a_write_that_arrives_after_the_preview_is_kept_and_the_rest_is_reverted() {
    let node = Testbed::alone().node("n1", &[]).await;
    set_products(&node, 0..4, Some(1)).await;
    let time = moment(&node).await;
    set_products(&node, 0..2, None).await;
    set_products(&node, 2..6, Some(2)).await;
    let command = format!("revert products --to {time}");
    let fingerprint = node.client.fingerprint().await;
    assert_eq!(answer(&node, &command, async || {}, "n").await.0, Some(1));
    assert_eq!(node.client.fingerprint().await, fingerprint);

    let meanwhile = async || {
        set_products(&node, 1..3, Some(3)).await;
        set_products(&node, 4..5, Some(3)).await;
    };
    let (status, said) = answer(&node, &command, meanwhile, "y").await;
    assert!(status == Some(1) && said.contains("products/1, products/2, products/4"), "{said}");
    let prices: Vec<_> =
        contents(&node, &["products"]).values().map(|it| it[2]["price"].clone()).collect();
    assert_eq!(prices, [1, 3, 3, 1, 3]);
}

#[tokio::test]
async fn a_key_whose_past_is_unknown_is_named_and_stops_everything() {
    let node = Testbed::alone().set("revision_history_depth", 2).node("n1", &[]).await;
    set_products(&node, 0..2, Some(1)).await;
    let time = moment(&node).await;
    set_products(&node, 0..1, Some(2)).await;
    for price in 2..7 {
        set_products(&node, 1..2, Some(price)).await;
    }
    let words = ["for products/1;", "the earliest time"];
    on(&node, &["get", "products/1", "--at", &time]).failed(1, &words);
    assert_eq!(on(&node, &["export", "products", "--at", &time]).failed(1, &words).text(), "");
    let fingerprint = node.client.fingerprint().await;
    let revert = ["revert", "products", "--yes", "--to", &time];
    on(&node, &revert).failed(1, &[words[0], words[1], "--skip-unknown"]);
    assert_eq!(node.client.fingerprint().await, fingerprint);

    let done = on(&node, &[&revert[..], &["--skip-unknown"]].concat()).expect(0).text();
    assert!(done.contains("1 changed, 0 deleted; 1 unknown key skipped"), "{done}");
    assert_eq!(node.client.get("/kv/products/0").await.json()["price"], 1);
    assert_eq!(node.client.get("/kv/products/1").await.json()["price"], 6);
}

#[tokio::test]
async fn a_value_keeps_its_expiry_and_stays_away_once_that_has_passed() {
    let node = Testbed::alone().node("n1", &[]).await;
    let put = |key, ttl| json!({ "put": { "key": key, "data": 1, "ttl": ttl } });
    let both = json!({ "success": [put("app/long", "1h"), put("app/short", "200ms")] });
    let done = node.client.post_json("/txn", &both).await.expect(200).json();
    let written = done["results"][1]["put"]["timestamp"].as_i64().unwrap();
    let time = jiff::Timestamp::from_microsecond(written).unwrap();
    node.client.put("/kv/app/long", "2").await.expect(200);
    eventually(SOON, "the value expires", async || {
        let found = on(&node, &["get", "app/short"]);
        ensure(found.code == 1, || found.text())
    })
    .await;
    let done = on(&node, &["revert", "app", "--to", &time.to_string(), "--yes"]).expect(0);
    assert!(done.text().contains("expired  app/short") && done.err.contains("expiry"), "{done:?}");
    node.client.get("/kv/app/short").await.expect(404);
    let long = node.client.get("/kv/app/long").await;
    let expiry: jiff::Timestamp = long.header("kvs-expires-at").unwrap().parse().unwrap();
    assert_eq!((long.text().as_str(), expiry.duration_since(time).as_hours()), ("1", 1));
}

#[tokio::test]
async fn an_import_prunes_only_after_a_whole_input() {
    let node = Testbed::alone().node("n1", &[]).await;
    set_products(&node, 0..3, Some(1)).await;
    let export = on(&node, &["export", "products"]).expect(0).text();
    let before = contents(&node, &["products"]);
    set_products(&node, 0..1, None).await;
    set_products(&node, 2..5, Some(2)).await;
    node.client.put("/kv/other", "x").await.expect(201);
    let fingerprint = node.client.fingerprint().await;
    let import = |input: &str, options: &[&str]| {
        on_with(&node, &[&["import", "-"], options].concat(), input.as_bytes())
    };
    let prune = ["--prune=products", "--yes"];
    let lines: Vec<_> = export.lines().collect();
    for (input, status, words) in [
        (lines[..2].join("\n"), 2, "cut short"),
        (lines[1..].join("\n"), 2, "should have 3 records"),
        (export.replacen("data", "dada", 1), 2, "unknown field"),
        (export.replacen("products/", "produce/", 1), 2, "not under products/"),
        (r#"{"end":true,"items":0}"#.to_owned(), 1, "nothing to import"),
    ] {
        import(&input, &prune).failed(status, &[words]);
    }
    import(&export, &["--prune", "--yes"]).failed(2, &["--prune=PREFIX"]);
    import(&export, &prune[..1]).failed(1, &["--yes", "2 keys"]);
    let preview = import(&export, &[prune[0], "--dry-run"]).expect(0).text();
    let changes = "added    products/0 (18 B)\nchanged  products/2 (18 B)\ndeleted  products/3\n";
    assert!(preview.starts_with(changes), "{preview}");
    assert_eq!(node.client.fingerprint().await, fingerprint);

    let done = import(&export, &prune).expect(0).text();
    assert!(done.contains("imported 2 records, 0 skipped, 1 unchanged, 2 deleted"), "{done}");
    assert_eq!(contents(&node, &["products"]), before);
    node.client.get("/kv/other").await.expect(200);
}

#[tokio::test]
async fn pruning_spares_a_skipped_file_a_later_write_and_an_apply() {
    let node = Testbed::alone().node("n1", &[]).await;
    set_products(&node, 0..3, Some(1)).await;
    let source = Source::new(&[("0", "new"), ("1", "new")]);
    let prune =
        |prefix| on(&node, &["import", &source.path(""), "--prefix", prefix, "--prune", "-y"]);
    source.set_mode("1", 0o600);
    prune("products").failed(2, &["not world-readable"]);

    std::fs::remove_file(source.path("1")).unwrap();
    let command = format!("import {} --prefix products --prune", source.path(""));
    let meanwhile = async || set_products(&node, 2..3, Some(2)).await;
    let (status, said) = answer(&node, &command, meanwhile, "y").await;
    assert!(status == Some(1) && said.contains("just written: products/2"), "{said}");
    assert!(contents(&node, &["products"]).keys().eq(["products/0", "products/2"]));

    Source::new(&[("sub/a", "")]).apply_to(&node, "config/app", &[]).expect(0);
    for prefix in ["config", "config/app", "config/app/sub"] {
        prune(prefix).failed(2, &["config/app/ has a manifest"]);
    }
}
