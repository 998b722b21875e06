//! No message shows a credential, wherever the user has put it.

use std::fs;

use crate::support::Testbed;
use crate::support::command::{binary, clean, finish, kvs};

#[test]
fn a_misplaced_secret_is_never_printed() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("ops.key");
    let file = file.to_str().expect("text");
    kvs(["token", "key", "--file", file]).expect(0);
    let key = fs::read_to_string(file).expect("a key");
    let new = kvs(["token", "new", "--key", file, "--scope", "admin", "--expires", "1h"]);
    let token = new.expect(0).text().trim().to_owned();
    let (claims, signature) = token.rsplit_once('.').expect("a signature");
    let (broken, option) = (format!("{claims}.\n{signature}"), format!("--key={key}"));
    let secrets = [signature, key.lines().nth(1).expect("a body"), "hunter2"];

    // No other test can be given the port 1.
    let cases: &[(&str, &[&str], i32)] = &[
        ("", &["--token-file", &token, "get", "a"], 2),
        ("", &["--token-file", &broken, "get", "a"], 2),
        ("", &["--token", &broken, "get", "a"], 2),
        ("", &["--url", &token, "get", "a"], 2),
        ("", &["--url", "https://127.0.0.1:1", "--ca", &token, "get", "a"], 2),
        ("", &["status", &token], 2),
        ("", &["config", "default", "--token", &token], 2),
        ("", &["token", "new", &option, "--scope", "admin", "--expires", "1h"], 2),
        ("", &["token", "new", "--key", &key, "--scope", "admin", "--expires", "1h"], 2),
        ("", &["config", "default", "--url", "http://me:hunter2@127.0.0.1:1"], 2),
        ("http://me:hunter2@127.0.0.1:1", &["get", "a"], 3),
        ("http://me:hunter2@127.0.0.1:1", &["get", "--help"], 0),
        ("me:hunter2@127.0.0.1:1", &["get", "a"], 2),
        ("http://me:hunter2,x@127.0.0.1:1", &["get", "a"], 2),
        ("http://127.0.0.1:1/hunter2@127.0.0.1:1", &["get", "a"], 2),
        ("http://127.0.0.1:1?token=hunter2", &["get", "a"], 2),
    ];
    for (url, arguments, status) in cases {
        for format in ["text", "json"] {
            let mut command = clean(binary());
            command.env("KVS_URL", url).args(["-o", format]).args(*arguments);
            let ended = finish(command, b"").expect(*status);
            let printed = ended.text() + &ended.err;
            assert!(!secrets.iter().any(|it| printed.contains(it)), "{url}: {printed}");
        }
    }
}

#[tokio::test]
async fn a_url_with_a_password_works_but_is_not_shown() {
    let node = Testbed::alone().node("n1", &[]).await;
    let url = node.url().replace("//", "//me:hunter2@");
    kvs(["--url", &url, "put", "a", "1"]).expect(0);
    let mut command = clean(binary());
    command.env("BROWSER", "true").args(["--url", &url, "ui"]);
    assert_eq!(finish(command, b"").expect(0).text().trim(), format!("{}/ui/", node.url()));
}
