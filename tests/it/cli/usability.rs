//! What people see on a terminal, and the shortcuts and hints they expect.

use super::commands::on;
use crate::support::command::{finish, in_terminal, kvs};
use crate::support::{Node, Site};

fn screen(node: &Node, script: &str) -> String {
    finish(in_terminal(node.url(), script), b"").expect(0).text()
}

#[tokio::test]
async fn invisible_characters_never_reach_a_terminal() {
    let node = Site::alone().node("n1", &[]).await;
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
