//! What `apply` and `import` send, and what they refuse.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::symlink;
use std::process::Stdio;

use serde_json::json;

use crate::support::command::{clean, in_terminal, on};
use crate::support::fleet::Source;
use crate::support::{Testbed, skip};

#[tokio::test]
async fn a_prefix_becomes_equal_to_the_directory() {
    let node = Testbed::alone().node("n1", &[]).await;
    let source = Source::new(&[("a", "1\n2\n"), ("b", ""), (".gitignore", "*.log"), ("x.log", "")]);
    assert_eq!(source.apply(&node, &["-o", "json"]).expect(0).json()["added"], json!(["a", "b"]));
    let before = node.client.fingerprint().await;
    assert!(source.apply(&node, &["--label", "new"]).expect(0).text().contains("nothing differs"));

    source.write("a", "1\n\x1b[2J\n");
    fs::remove_file(source.path("b")).unwrap();
    source.write("b/c", "x");
    let shown = source.apply(&node, &["--dry-run"]).expect(0).text();
    assert!(shown.contains("  -2\n  +\\u{1b}[2J\ndeleted  b\nadded    b/c"), "{shown}");
    assert_eq!(node.client.fingerprint().await, before);
    source.apply(&node, &[]).expect(0);
    node.client.get("/kv/app/b").await.expect(404);

    node.client.put("/kv/app/theirs", "x").await.expect(201);
    node.client.put("/kv/app/b/c?ttl=1h", "x").await.expect(200);
    source.apply(&node, &[]).failed(1, &["app/theirs", "--yes"]);
    let done = source.apply(&node, &["--yes", "-o", "json"]).expect(0).json();
    assert_eq!([&done["changed"], &done["deleted"]], [&json!(["b/c"]), &json!(["theirs"])]);
}

#[tokio::test]
async fn of_two_racing_applies_one_fails() {
    let node = Testbed::alone().node("n1", &[]).await;
    node.client.put("/kv/app/theirs", "x").await.expect(201);
    // The question holds this one between its read and its write.
    let slow = Source::new(&[("slow", "")]);
    let mut command =
        in_terminal(node.url(), &format!("$KVS apply {} app --private", slow.path("")));
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains("[y/N]")));
    Source::new(&[("theirs", "x")]).apply(&node, &[]).expect(0);
    child.stdin.as_ref().unwrap().write_all(b"y\n").unwrap();
    assert!(lines.any(|line| line.contains("someone else has just changed app/")));
    assert_eq!(child.wait().unwrap().code(), Some(1));
    node.client.get("/kv/app/slow").await.expect(404);
}

#[tokio::test]
async fn a_tree_that_cannot_be_sent_whole_is_refused() {
    let testbed =
        Testbed::alone().set("limits.txn_operations_max", 4).set("limits.body_bytes_max", 4096);
    let node = testbed.set("limits.value_bytes_max", 1000).node("n1", &[]).await;
    for (files, status, words) in [
        (&[(".git/config", "")][..], 2, "is empty"),
        (&[("a", ""), ("v.json", "{\n\"vat\": 19,}")], 2, "v.json is not valid JSON"),
        (&[(".kvs-manifest/head", "")], 2, "reserved"),
        (&[("a", ""), ("b", ""), ("c", "")], 1, "txn_operations_max on the node to at least 5"),
        (&[("a", &"x".repeat(1001))], 1, "limits.value_bytes_max"),
        (&[("a", &"x".repeat(4000))], 1, "limits.body_bytes_max"),
    ] {
        Source::new(files).apply(&node, &[]).failed(status, &["nothing was applied", words]);
    }
    for target in ["/etc/passwd", ".git/config", ".", "nowhere"] {
        let source = Source::new(&[("a", ""), (".git/config", "")]);
        symlink(target, source.path("link")).unwrap();
        source.apply(&node, &[]).failed(2, &["link", ".kvsignore"]);
    }
    assert_eq!(node.client.cluster().await["keys"], 0);
}

#[tokio::test]
async fn an_import_leaves_out_the_repository_and_fails_without_input() {
    let node = Testbed::alone().node("n1", &[]).await;
    let source = Source::new(&[(".git/config", ""), (".gitignore", "*.log"), ("sub/x.log", "")]);
    for from in [&source.path(""), &source.path("sub"), "-"] {
        on(&node, &["import", from, "--private"]).failed(1, &["nothing to import"]);
    }
    source.write("sub/.kvsignore", "!x.log");
    on(&node, &["import", &source.path(""), "--private"]).expect(0);
    assert_eq!(node.client.cluster().await["keys"], 1);
}

#[tokio::test]
async fn a_json_file_with_a_mistake_is_refused_with_its_line() {
    let node = Testbed::alone().node("n1", &[]).await;
    let source = Source::new(&[("a", ""), ("v.json", "{\n\"vat\": 19,}")]);
    let file = format!("@{}", source.path("v.json"));
    for command in [
        &["import", &source.path(""), "--private"][..],
        &["put", "k", &file],
        &["cas", "k", &file, "--expect-absent"],
    ] {
        on(&node, command).failed(2, &["v.json", "line 2"]);
    }
    assert_eq!(node.client.cluster().await["keys"], 0);
    on(&node, &["put", "k", &file, "--content-type", "text/plain"]).expect(0);
}

#[tokio::test]
async fn an_apply_deletes_nothing_of_another_one() {
    let node = Testbed::alone().node("n1", &[]).await;
    let source = Source::new(&[("a", "")]);
    let apply = |prefix| on(&node, &["apply", &source.path(""), prefix, "--private", "--yes"]);
    apply("app/one").expect(0);
    apply("app").failed(2, &["app/one/", "another rollout"]);
    apply("app/one/deep/er").failed(2, &["all of app/one/"]);
}

#[tokio::test]
async fn a_byte_order_mark_is_accepted_and_the_check_of_json_can_be_waived() {
    let node = Testbed::alone().node("n1", &[]).await;
    let source = Source::new(&[("marked.json", "\u{feff}{}")]);
    source.apply(&node, &[]).expect(0);
    assert_eq!(node.client.get("/kv/app/marked.json").await.body, "\u{feff}{}".as_bytes());
    source.write("commented.json", "{} // why");
    source.apply(&node, &[]).failed(2, &["commented.json", "--no-json-check"]);
    source.apply(&node, &["--no-json-check"]).expect(0);
    node.reads("/kv/app/commented.json", "{} // why").await;
}

#[tokio::test]
async fn what_git_tracks_is_sent_or_the_apply_is_refused() {
    let node = Testbed::alone().node("n1", &[]).await;
    let names = ["a", "build/kept", "build/stray", "kept.log", "mine", "searched", "sub/kept.log"];
    let source = Source::new(&names.map(|name| (name, "")));
    let git = |dir: &str, words: &str| {
        let mut git = clean("git");
        git.args(["-c", "user.name=A", "-c", "user.email=a@example.com"]).args(words.split(' '));
        git.current_dir(source.path(dir)).output().is_ok_and(|ended| ended.status.success())
    };
    if !git("", "init -q") {
        return skip("git is not installed");
    }
    for words in ["init -q", "add .", "commit -m first"] {
        assert!(git("sub", words));
    }
    assert!(git("", "add a build/kept kept.log mine searched sub"));
    source.write(".gitignore", "*.log\nbuild/");
    source.write("sub/.gitignore", "*.log");
    source.write(".git/info/exclude", "mine");
    source.write(".ignore", "searched");
    let sent =
        || source.apply(&node, &["--dry-run", "-o", "json"]).expect(0).json()["added"].take();
    assert_eq!(sent(), json!(["a", "build/kept", "kept.log", "mine", "searched", "sub/kept.log"]));
    source.write(".kvsignore", "*.log\nbuild/\nsearched");
    assert_eq!(sent(), json!(["a", "mine"]));

    // A clone without its submodule, and then a sparse checkout.
    fs::remove_dir_all(source.path("sub")).unwrap();
    source.write("sub/stray.log", "");
    source.apply(&node, &[]).failed(2, &["git tracks sub", "git submodule update"]);
    source.write(".kvsignore", "sub/");
    assert!(git("", "update-index --skip-worktree a"));
    fs::remove_file(source.path("a")).unwrap();
    source.apply(&node, &[]).failed(2, &["git tracks a"]);
    source.write(".kvsignore", "sub/\n/a");
    assert_eq!(sent(), json!(["build/kept", "kept.log", "mine", "searched"]));

    source.write(".git/index", "damaged");
    source.apply(&node, &[]).failed(2, &["git cannot say"]);
}

#[tokio::test]
async fn a_git_lfs_pointer_is_refused() {
    let node = Testbed::alone().node("n1", &[]).await;
    let oid = "0".repeat(64);
    let pointer = format!("version https://git-lfs.github.com/spec/v1\noid sha256:{oid}\nsize 9\n");
    for (name, text) in [("a/logo.png", &pointer), ("big.json", &pointer.replace('\n', "\r\n"))] {
        let source = Source::new(&[(name, text), ("notes", &format!("For example:\n{pointer}"))]);
        for options in [&[][..], &["--no-json-check"], &["--dry-run"]] {
            source.apply(&node, options).failed(2, &[name, "git lfs pull"]);
        }
        on(&node, &["import", &source.path("")]).failed(2, &[name, "git lfs pull"]);
        source.write(".kvsignore", name);
        source.apply(&node, &["--dry-run"]).expect(0);
    }
    assert_eq!(node.client.cluster().await["keys"], 0);
}
