//! `kvs superseded --keep merged`.

use crate::support::command::on;
use crate::support::relay::Relay;
use crate::support::{SOON, Testbed, ensure, eventually, site};

#[tokio::test]
async fn edits_of_different_fields_are_merged_and_a_field_in_conflict_is_named() {
    let hub = Testbed::clustered().node("office", &[]).await;
    let link = Relay::to(hub.peer.unwrap()).await;
    let base = r#"{"price":1,"stock":1,"id":18446744073709551617}"#;
    let edited = |from, to| base.replace(from, to);
    for key in ["/kv/p/a", "/kv/p/a/b"] {
        hub.client.put_json(key, base).await.expect(201);
    }
    let shop =
        site::start(&hub, "shop", &["--write", "p", "--hub", &link.address.to_string()]).await;
    shop.reads("/kv/p/a/b", base).await;
    shop.reads("/kv/p/a", base).await;
    link.set_open(false);
    shop.client.put_json("/kv/p/a", edited(r#"stock":1"#, r#"stock":2"#)).await.expect(200);
    shop.client.put_json("/kv/p/a/b", edited(r#"price":1"#, r#"price":2"#)).await.expect(200);
    for key in ["/kv/p/a", "/kv/p/a/b"] {
        hub.client.put_json(key, edited(r#"price":1"#, r#"price":3"#)).await.expect(200);
    }
    link.set_open(true);
    let list = || on(&hub, &["superseded"]).expect(0).text();
    eventually(SOON, "both reports arrive", async || ensure(list().lines().count() == 3, list))
        .await;
    let listed = list();
    assert!(listed.lines().skip(1).all(|it| it.contains(" shop ") && it.contains(" office ")));

    let resolve =
        |key, options: &[&str]| on(&hub, &[&["superseded", "--resolve", key], options].concat());
    let shown = resolve("p/a/b", &[]).expect(0);
    assert!(shown.err.contains("changed /price") && !shown.err.contains("merged"), "{shown:?}");
    resolve("p/a/b", &["--keep", "merged"]).failed(1, &["nothing was written", "/price"]);
    assert_eq!(resolve("p/a", &["--get", "base"]).expect(0).text(), base);
    assert!(resolve("p/a", &[]).expect(0).err.contains("--keep merged"));
    // An edit after the conflict survives too.
    on(&hub, &["patch", "p/a", r#"{"price":4}"#]).expect(0);
    assert_eq!(resolve("p/a", &["--keep", "merged"]).expect(0).text(), "resolved p/a\n");
    shop.reads("/kv/p/a", r#"{"price":4,"stock":2,"id":18446744073709551617}"#).await;
    resolve("p/a", &[]).failed(1, &["no such superseded write"]);
    assert_eq!(list().lines().count(), 2);
}
