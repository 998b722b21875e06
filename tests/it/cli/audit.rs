//! `kvs audit verify` detects tampering.

use std::fs;

use crate::support::Site;
use crate::support::command::kvs;

#[tokio::test]
async fn a_log_that_was_edited_or_cut_is_found() {
    let mut node = Site::alone().set("audit.enabled", true).node("n1", &[]).await;
    for key in ["a", "b", "c", "d"] {
        node.client.put(&format!("/kv/{key}"), "x").await.expect(201);
    }
    let last = node.client.cluster().await["node"]["audit"].clone();
    let head = format!("4:{}", last["hash"].as_str().expect("a hash"));
    node.stop().await;
    let dir = node.place.data_dir().join("audit");
    let verify =
        |more: &[&str]| kvs([&["audit", "verify", dir.to_str().expect("text")], more].concat());
    let whole = verify(&["--head", &head]).expect(0).text();
    assert!(whole.starts_with(&format!("writes: lines 1 to {head}\n")), "{whole}");

    let file = dir.join("writes-000000000001.ndjson");
    let text = fs::read_to_string(&file).expect("read");
    let edited = text.replace(r#""key":"b""#, r#""key":"e""#);
    let without: String = text.split_inclusive('\n').filter(|l| !l.contains(r#""n":2,"#)).collect();
    let cut: String = text.split_inclusive('\n').take(3).collect();
    for (text, arguments, code, words) in [
        (&edited, &[][..], 1, "line 2 was changed"),
        (&without, &[], 1, "line 2 is missing"),
        (&text[..text.len() - 5].to_owned(), &[], 1, "line 4 is incomplete"),
        (&cut, &[], 0, "use --head to also detect a truncated"),
        (&cut, &["--head", &head], 1, "line 4 is missing at the end"),
    ] {
        fs::write(&file, text).expect("written");
        let found = verify(arguments).expect(code).text();
        assert!(found.contains(words), "{words}: {found}");
    }
    let nothing = node.place.dir.to_str().expect("text");
    kvs(["audit", "verify", nothing]).failed(2, &["has no audit log"]);
}
