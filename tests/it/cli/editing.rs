//! Commands that edit a value in place, and the built-in documentation.

use std::fs;
use std::path::Path;

use serde_json::json;

use super::commands::on;
use crate::support::command::{Ended, binary, finish, in_terminal, kvs};
use crate::support::{Node, Testbed};

#[tokio::test]
async fn touch_gives_a_value_a_new_lifetime() {
    let node = Testbed::alone().node("n1", &[]).await;
    on(&node, &["touch", "k", "--ttl", "1h"]).failed(1, &["kvs: no such key: "]);
    on(&node, &["put", "k", "value"]).expect(0);
    let touched =
        String::from_utf8(on(&node, &["touch", "k", "--ttl", "1h"]).expect(0).out).unwrap();
    assert!(touched.starts_with("touched k ") && touched.contains("expires="), "{touched}");
    let shown = on(&node, &["history", "k"]).expect(0);
    assert!(shown.text().contains("touched once"), "{}", shown.text());
    let lasting = on(&node, &["-o", "json", "touch", "k", "--ttl", "none"]).expect(0).json();
    assert_eq!(lasting.get("expires_at"), None);
    assert!(on(&node, &["touch", "k", "--ttl", "soon"]).expect(2).err.contains("`none`"));
}

/// Runs `kvs edit` with `script` as the editor. `$1` is a temporary file under `dir`.
fn edit((node, dir): (&Node, &Path), key: &str, script: &str) -> Ended {
    let line = format!("$KVS edit {key} >$TMPDIR/out 2>$TMPDIR/err");
    let mut command = in_terminal(node.url(), &line);
    command.env("TMPDIR", dir).env("EDITOR", format!("sh -c '{script}' sh"));
    let code = finish(command, b"").code;
    let read = |name| fs::read_to_string(dir.join(name)).unwrap();
    Ended { code, out: read("out").into(), err: read("err") }
}

#[tokio::test]
async fn an_edit_is_written_unless_the_value_has_changed_and_is_never_lost() {
    let node = Testbed::alone().node("n1", &[]).await;
    on(&node, &["put", "app/limits", r#"{"n": 1}"#, "--json", "--ttl", "1h"]).expect(0);
    let dir = tempfile::tempdir().unwrap();
    let at = (&node, dir.path());
    let same = edit(at, "app/limits", "test $(basename \"$1\") = limits.json").expect(0);
    assert_eq!(same.out, b"app/limits is unchanged\n");
    // Editors add a trailing newline.
    edit(at, "app/limits", "sed -i s/1/2/ \"$1\"; echo >> \"$1\"").expect(0);
    let read = on(&node, &["-o", "json", "get", "app/limits"]).expect(0).json();
    assert_eq!((&read["data"], &read["size"]), (&json!({ "n": 2 }), &json!(8)));
    assert!(read["expires_at"].is_string(), "it keeps its expiry");

    let url = node.url();
    let race = format!("{} --url {url} put app/limits other; echo 7 > \"$1\"", binary().display());
    edit(at, "app/limits", "echo { > \"$1\"").failed(2, &["saved in", "JSON"]);
    let lost = edit(at, "app/limits", &race).expect(1);
    let (_, kept) = lost.err.split_once("saved in ").expect("the message names the file");
    let path = kept.split(". ").next().unwrap();
    assert_eq!(fs::read_to_string(path).unwrap(), "7\n");
    assert_eq!(on(&node, &["get", "app/limits"]).expect(0).out, b"other");

    edit(at, "new", "printf text > \"$1\"").expect(0);
    assert_eq!(on(&node, &["get", "new"]).expect(0).out, b"text");
    edit(at, "new", "echo > \"$1\"").failed(2, &["nothing was written", "empty"]);
    on(&node, &["edit", "new"]).failed(2, &["needs a terminal"]);
    edit(at, "new", "exit 3").failed(2, &["nothing was written"]);
}

#[test]
fn kvs_explains_itself() {
    let api = kvs(["help", "api"]).expect(0).text();
    for said in ["PUT /kv/{key}", "?ttl=", "If-Match:", "409 idempotency_mismatch"] {
        assert!(api.contains(said), "{said:?} is missing: {api}");
    }
    let put = kvs(["help", "put"]).expect(0).text();
    assert_eq!(put, kvs(["put", "--help"]).expect(0).text());
    kvs(["help", "nothing"]).expect(2);
    assert!(kvs(["help"]).expect(0).text().contains("kvs help api"));
    let page = kvs(["man", "put"]).expect(0).text();
    assert!(page.contains(".TH") && page.contains("if\\-absent"), "{page}");
    for shell in ["bash", "zsh", "fish"] {
        assert!(kvs(["completions", shell]).expect(0).text().contains("superseded"));
    }
}

#[tokio::test]
async fn a_key_keeps_its_type_if_the_value_fits() {
    let node = Testbed::alone().node("n1", &[]).await;
    let write = async |line: &str, expected: &str| {
        let warning = on(&node, &line.split(' ').collect::<Vec<_>>()).expect(0).err;
        assert_eq!(node.client.get("/kv/k").await.header("content-type"), Some(expected), "{line}");
        warning
    };
    let retried = "put k 1 --uuid 67e55044-10b1-426f-9247-bb680e5fe0c8";
    assert_eq!(write(retried, "text/plain").await, "");
    for line in ["put k true --json", "put k false", "cas k 7 --expect-value false", retried] {
        assert_eq!(write(line, "application/json").await, "");
    }
    assert!(write("put k on", "text/plain").await.contains("previous type, application/json"));
    assert_eq!(write("put k é", "text/plain; charset=utf-8").await, "");
    write("put k x --content-type image/png", "image/png").await;
    assert!(write("cas k y --expect-exists", "text/plain").await.contains("image/png"));
    let form = "application/x-www-form-urlencoded";
    write(&format!("put k on --content-type {form}"), form).await;
    assert!(write("put k é", "text/plain; charset=utf-8").await.contains(form));
}
