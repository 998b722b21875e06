//! What people see on a terminal, and the shortcuts and hints they expect.

use super::commands::on;
use crate::support::command::{finish, in_terminal, kvs};
use crate::support::{Node, Testbed};

fn screen(node: &Node, script: &str) -> String {
    finish(in_terminal(node.url(), script), b"").expect(0).text()
}

#[tokio::test]
async fn invisible_characters_never_reach_a_terminal() {
    let node = Testbed::alone().node("n1", &[]).await;
    let (key, value) = ("a\u{202e}\u{9b}b", "\"c\u{202e}d\"");
    on(&node, &["put", key, value, "--json"]).expect(0);
    let (get, refused) = (format!("get {key}"), format!("-o json get {key}x || true"));
    for command in ["ls", "-o json ls", "scan --values", "export", &get, &refused] {
        let shown = screen(&node, &format!("$KVS {command}"));
        assert!(shown.is_ascii() && shown.contains("202e"), "{command}: {shown:?}");
    }
    let json: serde_json::Value = serde_json::from_str(&screen(&node, "$KVS -o json ls")).unwrap();
    assert_eq!(json["name"], key);
    assert_eq!(on(&node, &["get", key]).text(), value);
}

#[test]
fn a_token_that_nodes_would_reject_comes_with_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("ops.key").display().to_string();
    kvs(["token", "key", "--file", &key]).expect(0);
    let new = |life| kvs(["token", "new", "--key", &key, "--scope", "admin", "--expires", life]);
    assert!(kvs(["config", "default"]).text().contains(r#"token_lifetime_max = "30d""#));
    assert_eq!(new("30d").expect(0).err, "");
    assert!(new("90d").expect(0).err.contains("auth.token_lifetime_max"));
}

#[test]
fn a_typo_never_suggests_leaving_the_cluster() {
    for typo in ["lease", "leav", "live"] {
        assert!(!kvs([typo]).expect(2).err.contains("leave"), "{typo}");
    }
}

#[test]
fn only_commands_that_connect_have_client_options() {
    let run = |line: String| kvs(line.split(' '));
    for command in ["serve", "cert ca", "token new", "config default"] {
        assert!(!run(format!("help {command}")).expect(0).text().contains("--token-file"));
        assert!(run(format!("{command} --url http://h")).expect(2).err.contains("--url"));
    }
    for command in ["get", "token revoke"] {
        assert!(run(format!("{command} --help")).expect(0).text().contains("--token-file"));
    }
    // A shell alias may put them in front of any command.
    kvs(["--url", "http://h", "--ca", "ca.pem", "config", "default"]).expect(0);
}

#[test]
fn the_api_reference_lists_the_fields_of_bodies() {
    let api = kvs(["help", "api"]).expect(0).text();
    for text in ["(SwapBody)", "\nSwapBody\n", "\n  expected ", "\n  ttl? ", "(array of Member)"] {
        assert!(api.contains(text), "{text:?} is missing: {api}");
    }
}

#[tokio::test]
async fn get_and_rm_take_several_keys() {
    let node = Testbed::alone().node("n1", &[]).await;
    on(&node, &["put", "a", "1"]).expect(0);
    on(&node, &["put", "b", "2"]).expect(0);
    assert_eq!(on(&node, &["get", "a", "b"]).expect(0).text(), "1\n2\n");
    assert_eq!(on(&node, &["rm", "a", "zz", "b"]).expect(1).err, "kvs: no such key: zz\n");
    assert_eq!(on(&node, &["ls"]).expect(0).text(), "");
}

#[tokio::test]
async fn patch_prints_the_new_number() {
    let node = Testbed::alone().node("n1", &[]).await;
    on(&node, &["put", "k", r#"{"a/b": [18446744073709551616]}"#, "--json"]).expect(0);
    for (key, path, shown) in [("n", "", " value=1 "), ("k", "/a~1b/0", "=18446744073709551617 ")] {
        let patch = format!(r#"[{{"op": "increment", "path": "{path}"}}]"#);
        let text = on(&node, &["patch", key, &patch]).expect(0).text();
        assert!(text.contains(shown), "{text}");
    }
}

#[tokio::test]
async fn history_fits_a_terminal_and_its_short_ids_can_be_used() {
    let node = Testbed::alone().node("n1", &[]).await;
    let value = "postgres://db.example:5432/app";
    on(&node, &["put", "k", value, "--ttl", "1h30m"]).expect(0);
    on(&node, &["put", "k", "new"]).expect(0);
    let shown = screen(&node, "$KVS history k");
    let row = shown.lines().last().unwrap();
    assert!(
        row.len() <= 80 && [" s ago", " min", value].iter().all(|s| row.contains(s)),
        "{shown}"
    );
    assert!(on(&node, &["del", "k", "--if-uuid", &row[..8]]).expect(2).err.contains("--wide"));
    on(&node, &["history", "k", "--restore", &row[..8]]).expect(0);
    assert_eq!(on(&node, &["get", "k"]).text(), value);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_is_down_is_shown_in_red() {
    let mut cluster = Testbed::clustered().detecting_failures().cluster(2).await;
    cluster.nodes[1].kill();
    let node = &cluster.nodes[0];
    node.shows(&cluster.nodes[1].id, "down").await;
    for command in ["status", "members"] {
        let shown = screen(node, &format!("$KVS {command}"));
        let red: Vec<_> = shown.lines().filter(|line| line.starts_with("\x1b[31m")).collect();
        assert!(red.len() == 1 && red[0].contains("down"), "{shown}");
        assert!(!screen(node, &format!("NO_COLOR=1 $KVS {command}")).contains('\x1b'));
        assert!(!on(node, &[command]).text().contains('\x1b'));
    }
}

#[tokio::test]
async fn a_swap_that_expects_the_value_in_another_form_is_told_so() {
    let node = Testbed::alone().node("n1", &[]).await;
    for (stored, expected, why) in [
        ("red", r#"{"data":"red"}"#, "expect it as `text`"),
        ("10", r#"{"data":"10"}"#, "expect it as `text`"),
        ("red\n", r#"{"text":"red"}"#, "line breaks"),
        ("red", r#"{"data":"green"}"#, "the condition was not met"),
        (r#""blue""#, r#"{"text":"blue"}"#, "the quotes are part of it"),
    ] {
        node.client.put("/kv/k", stored).await;
        let swap = format!(r#"{{"expected":{expected},"delete":true}}"#);
        let problem = node.client.post("/cas/k", swap).await.expect(412).text();
        assert!(problem.contains(why), "{problem}");
    }
    on(&node, &["cas", "k", "red", "--expect-value", "blue"]).failed(1, &["quotes are part of it"]);
}
